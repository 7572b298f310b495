"""A job description of radical.saga as one of `xtreemos.saga`, without radical.saga. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any

from xtreemos.saga.description import Description, environment

ATTRIBUTES = (
    "Name", "Executable", "Arguments", "Environment", "PreExec", "PostExec", "WorkingDirectory", "Input", "Output", "Error", "WallTimeLimit",
    "TotalCPUCount", "ThreadsPerProcess", "NumberOfProcesses", "TotalPhysicalMemory", "CandidateHosts", "ProcessesPerHost", "SPMDVariation",
    "FileTransfer", "Cleanup", "JobStartTime", "Queue", "Project", "JobContact",
)  # fmt: skip
"""What a description may have; radical.saga refuses the others by itself. The last three have no effect."""
_PLACES = ("WorkingDirectory", "Input", "Output", "Error")


def is_launched(given: Mapping[str, Any]) -> bool:
    """Tell whether staging or a launcher surrounds the command line. Then the job as a whole enters its folder and opens its files."""
    has_several = max(given.get("NumberOfProcesses") or 1, given.get("ProcessesPerHost") or 1) > 1
    return has_several or bool(given.get("SPMDVariation") or given.get("FileTransfer"))


def description(given: Mapping[str, Any]) -> Description:
    """Return what the attributes of a description mean. In radical.saga the time limit is minutes."""
    around = {name: given.get(name) or "" for name in _PLACES} if is_launched(given) else {}
    return Description(
        executable="sh",
        arguments=["-c", _script({name: value for name, value in given.items() if name not in around})],
        working_directory=around.get("WorkingDirectory", ""),
        input=around.get("Input", ""),
        output=around.get("Output", ""),
        error=around.get("Error", ""),
        spmd_variation=given.get("SPMDVariation") or "",
        processes_per_host=given.get("ProcessesPerHost"),
        file_transfer=list(given.get("FileTransfer") or []),
        cleanup=str(bool(given.get("Cleanup"))),
        job_start_time=given.get("JobStartTime"),
        name=str(given.get("Name") or given["Executable"].rpartition("/")[2]),
        environment=environment(given.get("Environment") or {}),
        total_cpu_count=given.get("TotalCPUCount"),
        threads_per_process=given.get("ThreadsPerProcess"),
        number_of_processes=given.get("NumberOfProcesses"),
        total_physical_memory=given.get("TotalPhysicalMemory"),
        wall_time_limit=60 * given["WallTimeLimit"] if given.get("WallTimeLimit") else None,
        candidate_hosts=list(given.get("CandidateHosts") or []),
    )


def _script(given: Mapping[str, Any]) -> str:
    """Programs for radical.saga count on a shell that reads their command line (`$FILE`), and on a working folder that is made for them."""
    lines = []
    if folder := given.get("WorkingDirectory"):
        lines.append(f"mkdir -p -- {shlex.quote(folder)} && cd -- {shlex.quote(folder)} || exit")
    lines += given.get("PreExec") or []
    words = [given["Executable"], *map(str, given.get("Arguments") or [])]
    words += [sign + shlex.quote(given[name]) for name, sign in (("Input", "<"), ("Output", ">")) if given.get(name)]
    if error := given.get("Error"):
        words.append("2>&1" if error == given.get("Output") else f"2>{shlex.quote(error)}")
    lines.append(" ".join(words))
    if after := given.get("PostExec"):
        lines += ["_code=$?", *after, "exit $_code"]
    return "\n".join(lines)
