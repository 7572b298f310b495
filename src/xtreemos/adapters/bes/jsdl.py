"""A JSDL document as a job of the grid. Pure. What the grid cannot do is refused by name, as the standard wants it: nothing is passed over in silence."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator
from xml.etree.ElementTree import Element

from xtreemos.jobs.script import Wanted
from xtreemos.saga.description import MEGABYTE, Description, wanted
from xtreemos.saga.errors import BadParameter, NotThere

JSDL = "http://schemas.ggf.org/jsdl/2005/11/jsdl"
SPACES = (JSDL, f"{JSDL}-posix", "http://schemas.ggf.org/jsdl/2006/07/jsdl-hpcpa")

_PROGRAM = {"Executable", "Argument", "Input", "Output", "Error", "WorkingDirectory", "Environment"}
_AMOUNTS = {"TotalCPUCount", "IndividualCPUCount", "TotalPhysicalMemory", "IndividualPhysicalMemory", "TotalResourceCount"}
CHILDREN: dict[str, set[str]] = {
    "JobDefinition": {"JobDescription"},
    "JobDescription": {"JobIdentification", "Application", "Resources"},
    "JobIdentification": {"JobName", "Description", "JobAnnotation", "JobProject"},
    "Application": {"ApplicationName", "ApplicationVersion", "Description", "POSIXApplication", "HPCProfileApplication"},
    "POSIXApplication": {*_PROGRAM, "WallTimeLimit", "MemoryLimit"},
    "HPCProfileApplication": _PROGRAM,
    "Resources": {"CandidateHosts", "ExclusiveExecution", "OperatingSystem", "CPUArchitecture", *_AMOUNTS},
    "CandidateHosts": {"HostName"},
    "OperatingSystem": {"OperatingSystemType", "Description"},
    "OperatingSystemType": {"OperatingSystemName"},
    "CPUArchitecture": {"CPUArchitectureName"},
    **{name: {"Exact", "LowerBoundedRange", "Range"} for name in _AMOUNTS},
    "Range": {"LowerBound", "UpperBound"},
}
"""The elements that are understood, by their parents."""


def read(definition: Element) -> Wanted:
    """Return the job of a `JobDefinition`.

    Raises:
        BadParameter: a value is wrong or missing. NotThere: the grid has no such thing.
    """
    found: dict[str, list[Element]] = {}
    for one in _known(definition):
        found.setdefault(_name(one), []).append(one)

    def texts(name: str) -> list[str]:
        return [(one.text or "").strip() for one in found.get(name, [])]

    def text(name: str) -> str:
        return next(iter(texts(name)), "")

    def least(*names: str) -> int | None:
        return max((_least(one) for name in names for one in found.get(name, [])), default=None)

    if any(len(found.get(name, [])) > 1 for name in ("JobDescription", "Executable")):
        raise BadParameter("a document describes one job")
    if (least("TotalResourceCount") or 1) > 1:
        raise NotThere("TotalResourceCount is above 1", "a job runs on one machine")
    if text("ExclusiveExecution") in {"true", "1"}:
        raise NotThere("ExclusiveExecution is not supported", "jobs share machines")
    memory_bytes = least("TotalPhysicalMemory", "IndividualPhysicalMemory", "MemoryLimit")
    description = Description(
        executable=text("Executable"),
        arguments=[one.text or "" for one in found.get("Argument", [])],
        environment={one.get("name", ""): one.text or "" for one in found.get("Environment", [])},
        working_directory=text("WorkingDirectory"),
        input=text("Input"),
        output=text("Output"),
        error=text("Error"),
        name=text("JobName"),
        total_cpu_count=least("TotalCPUCount", "IndividualCPUCount"),
        total_physical_memory=memory_bytes and -(-memory_bytes // MEGABYTE),
        wall_time_limit=least("WallTimeLimit"),
        candidate_hosts=texts("HostName"),
        cpu_architecture=texts("CPUArchitectureName"),
        operating_system_type=texts("OperatingSystemName"),
    )
    return dataclasses.replace(wanted(description), kind="bes", inherit=False)


def _name(element: Element) -> str:
    """Return the name of an element of JSDL; others keep their name spaces."""
    space, _, name = element.tag[1:].partition("}")
    return name if space in SPACES else f"{element.tag} (no JSDL)"


def _known(element: Element) -> Iterator[Element]:
    """Go through all that is in an element, in the document's order."""
    for child in element:
        if _name(child) not in CHILDREN.get(_name(element), ()):
            instead = "your home and the volumes are on every machine: name the files by their paths"
            raise NotThere(f"{_name(child)} in {_name(element)} is not supported", instead if _name(child) == "DataStaging" else "")
        if "filesystemName" in child.attrib:
            raise NotThere(f"filesystemName of {_name(child)} is not supported", "write the whole path")
        yield child
        yield from _known(child)


def _least(element: Element) -> int:
    """Return the smallest whole number that will do for a number or a range."""
    bounds = [one for one in element.iter() if len(one) == 0 and _name(one) != "UpperBound"]
    try:
        return min(
            math.floor(value) + 1 if one.get("exclusiveBound") in {"true", "1"} else math.ceil(value)
            for one in bounds
            for value in [float(one.text or "")]
        )
    except (ValueError, OverflowError):
        raise BadParameter(f"{_name(element)} is no number") from None
