"""What a job demands of a node, and who said so. Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from xtreemos.aem.agent.runs.submitting import options_of_driver
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.options import RunOptions
from xtreemos.aem.scheduling import holds
from xtreemos.aem.scheduling.explanation import Need
from xtreemos.aem.scheduling.fit import names_text
from xtreemos.aem.scheduling.model import Request, memory_text
from xtreemos.foundation import filescope, gpus, query

_LIMITS: Final[tuple[tuple[str, str, Callable[[Any], str]], ...]] = (
    ("--cpus", "cpus", "{:g}".format),
    ("--memory", "memory_bytes", memory_text),
    ("--time", "wall_s", lambda seconds: f"{round(seconds, 1):.10g}s"),
)
"""The option, its field in both `RunOptions` and `JobSpec`, and how its value is written."""


def _typed_where(spec: JobSpec, standing: str) -> str | None:
    """Return the query of a submitted job without the conditions that other options and the standing `--on` have added."""
    if (of_driver := options_of_driver(spec)) is not None:
        return of_driver.get("--on")
    where = spec.where or ""
    if where.startswith(prefix := f"({standing}) and (") and where.endswith(")"):
        where = where[len(prefix) : -1]
    added = (  # the last one first
        (filescope.FACT, spec.volumes is not None),
        ("checkpoints", spec.keep_s is not None),
        (holds.query(spec.user, spec.reservation), bool(spec.reservation)),
    )
    for condition, is_added in added:
        if is_added and where.startswith("(") and where.endswith(suffix := f") and {condition}"):
            where = where[1 : -len(suffix)]
        elif is_added and where == condition:
            return None
    return None if where == standing else where


def needs_of(spec: JobSpec, options: RunOptions | None, parent: JobSpec | None, standing: str) -> list[Need]:
    """Return the demands of a job.

    Args:
        spec: the job with all that it has inherited.
        options: its command line. None if only the job is known.
        parent: the job that has started it, if `options` are known.
        standing: the user's standing `--on`.
    """
    inherited = "parent", f"parent job {spec.ancestors[-1].job}" if spec.ancestors else ""
    if options is None:
        is_step = spec.course is not None and spec.course.step is not None
        kind, words = ("workflow", "the workflow's step") if is_step else spec.stated_in or ("submission", "as submitted")
        given = kind, words + (f", within the limits of {inherited[1]}" if spec.ancestors else "")
    else:
        given = ("catalogue", options.catalogue) if options.catalogue else ("option", "option")

    def source(name: str) -> tuple[str, str]:
        return inherited if options is not None and parent is not None and getattr(options, name) != getattr(spec, name) else given

    needs = [
        Need(option, None, "default", "default")
        if (value := getattr(spec, name)) is None
        else Need(option, text(value), *source(name))
        for option, name, text in _LIMITS
    ]
    if (guess := spec.expected) is not None:
        booked = Request.of(spec).expected
        for at, (amount, (kind, words)) in enumerate(
            ((booked.cpus, guess.cpus_source), (booked.memory_bytes, guess.memory_source))
        ):
            if amount:
                needs[at] = Need(_LIMITS[at][0], _LIMITS[at][2](amount), kind, f"{words}; booked, not a limit", is_limit=False)
    parts = spec.part.count if spec.part else spec.course.parts.count if spec.course and spec.course.parts else 0
    has_standing = query.narrowed(spec.where, standing) == spec.where
    rows: list[tuple[str, object, tuple[str, str]]] = [("--nodes", parts, given), ("--node", spec.node, given)]
    each = spec.course and spec.course.parts
    count, wanted = (each.gpus, each.gpu_query) if each else (spec.gpus or 0, spec.gpu_query)
    rows.append(("--gpus", count and gpus.request_text(count, wanted), given))
    within = spec.within.partition(".")[0]
    unasked = inherited if not within or (parent and parent.volumes is not None) else (given[0], f"temporary VO {within}")
    rows.append(("--within", within, inherited if parent and parent.within else given))
    volumes = None if spec.volumes is None else filescope.text_of(spec.volumes)
    if options is None:
        rows += [
            ("--on", _typed_where(spec, standing), given),
            ("--on", "checkpoints" if spec.keep_s is not None else None, (given[0], f"{given[1]}: --keep")),
            ("--files", volumes, given),
            ("--reservation", spec.reservation, given),
        ]
    else:
        rows += [
            ("--on", options.where, given),
            ("--on", options.needs, ("shell", "the grid shell")),
            ("--on", "checkpoints" if options.keep_s is not None else None, (given[0], f"{given[1]}: --keep")),
            ("--on", parent and parent.where, inherited),
            ("--files", volumes, unasked if options.files is None else given),
            ("--reservation", spec.reservation, source("reservation")),
        ]
    is_named = options is None or options.image
    unnamed = inherited if parent and parent.image else ("default", "XOS_IMAGE, or the VO's default image")
    rows.append(("--image", spec.image and spec.image.name, given if is_named else unnamed))
    rows.append(("--on", has_standing and standing, ("standing-on", "your standing --on")))
    if spec.data is not None:
        sites = f" at {', '.join(spec.data.sites)}" if spec.data.sites else ""
        where = f"on {names_text(spec.data.nodes)}{sites}"
        needs.append(Need("data", where, "files", "the large files that it names; a preference", is_limit=False))
    return needs + [Need(option, str(value), *origin) for option, value, origin in rows if value]
