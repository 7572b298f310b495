"""What a job demands of a node, and who said so. Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from xtreemos.aem.definition import legacy, table
from xtreemos.aem.definition.constraints import implied
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling.explanation import Need
from xtreemos.aem.scheduling.fit import names_text
from xtreemos.aem.scheduling.model import Request, memory_text
from xtreemos.foundation import gpus, query

_LIMITS: Final[tuple[tuple[str, str, Callable[[Any], str]], ...]] = (
    ("--cpus", "cpus", "{:g}".format),
    ("--memory", "memory_bytes", memory_text),
    ("--time", "wall_s", lambda seconds: f"{round(seconds, 1):.10g}s"),
)
"""The option, its field in both `JobDefinition` and `JobSpec`, and how its value is written."""


def _stated_by(spec: JobSpec, options: JobDefinition | None, parent: str) -> tuple[str, str]:
    if options is not None:
        return ("catalogue", options.catalogue) if options.catalogue else ("option", "option")
    is_step = spec.course is not None and spec.course.step is not None
    kind, words = ("workflow", "the workflow's step") if is_step else spec.stated_in or ("submission", "as submitted")
    return kind, words + (f", within the limits of {parent}" if parent else "")


def needs_of(spec: JobSpec, options: JobDefinition | None, parent: JobSpec | None, standing: str) -> list[Need]:
    """Return the demands of a job.

    Args:
        spec: the job with all that it has inherited.
        options: its command line. None if only the job is known.
        parent: the job that has started it, if `options` are known.
        standing: the user's standing `--on`.
    """
    job = legacy.definition_of(spec)
    inherited = "parent", f"parent job {spec.ancestors[-1].job}" if spec.ancestors else ""
    given = _stated_by(spec, options, inherited[1])

    def source(name: str) -> tuple[str, str]:
        is_unstated = options is not None and getattr(options, name) is None and getattr(parent, name, None) is None
        if is_unstated or name in (options or job).defaulted:
            return "default", "the default of your VO or group"
        return inherited if options is not None and parent is not None and getattr(options, name) != getattr(spec, name) else given

    needs = [
        Need(option, None, "default", "default")
        if (value := getattr(job, name) or getattr(spec, name)) is None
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
    parts = spec.part.count if spec.part else job.nodes
    has_standing = query.narrowed(spec.where, standing) == spec.where
    rows: list[tuple[str, object, tuple[str, str]]] = [("--nodes", parts, given), ("--node", spec.node, given)]
    rows.append(("--gpus", job.gpus and gpus.request_text(job.gpus, job.gpu_query), given))
    within = spec.within.partition(".")[0]
    unasked = inherited if not within or (parent and parent.volumes is not None) else (given[0], f"temporary VO {within}")
    rows.append(("--within", within, inherited if parent and parent.within else given))
    demanding = {option.shown for option in table.OPTIONS if option.requires} - {"--files"}  # which has its own row
    added = [
        ("--on", text, (given[0], f"{given[1]}: {flag}")) for text, flag in implied(options or job, spec.user) if flag in demanding
    ]
    if options is None:
        rows += [
            ("--on", query.without(job.where, [standing] * has_standing), given),
            *added,
            ("--files", job.files, given),
            ("--reservation", spec.reservation, given),
        ]
    else:
        rows += [
            ("--on", options.where, given),
            ("--on", options.needs, ("shell", "the grid shell")),
            *added,
            ("--on", parent and legacy.handed_down(parent, spec.where), inherited),
            ("--files", job.files, unasked if options.files is None else given),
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
