"""New limits for a submitted job, and the job that results. Pure; `manager/signed.py` signs and checks amendments.

An amendment can say nothing but limits, so its signer never vouches for a program that somebody else has submitted.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Annotated, Any, Final

import msgspec

from xtreemos.aem.definition import prologue, wrappers
from xtreemos.aem.definition.labels import Label
from xtreemos.aem.jobspec import DRIVER_VARIABLE, NOTES_BYTES_MAX, BadSpec, JobSpec
from xtreemos.foundation.words import bytes_of, text_of
from xtreemos.names import ARRAY_TASKS_MAX, task_index

WALL_S_MAX: Final = 1e10
_BATCH_SYSTEMS: Final = ("slurm", "pbs", "sge")
_Index = Annotated[int, msgspec.Meta(ge=0)]


class Limits(msgspec.Struct, frozen=True, omit_defaults=True):
    """Values that replace those of a submission. None leaves a value as it is."""

    wall_s: float | None = None
    cpus: float | None = None
    memory_bytes: int | None = None

    def __post_init__(self) -> None:
        if self.wall_s is not None and not 0 < self.wall_s <= WALL_S_MAX:
            raise BadSpec(f"--time must be above zero, and at most {WALL_S_MAX:.0f}s")

    def given(self) -> dict[str, Any]:
        """Return the values that are set, by the names of `JobSpec`."""
        return {name: value for name, value in msgspec.structs.asdict(self).items() if value is not None}

    def over(self, earlier: Limits) -> Limits:
        """Return these values, and the earlier ones that they do not replace."""
        return Limits(**earlier.given() | self.given())


class Changes(msgspec.Struct, frozen=True, kw_only=True):
    """All that a user can ask to change in submitted jobs. None leaves a value as it is."""

    is_held: bool | None = None
    priority: int | None = None
    limits: Limits = Limits()
    more_s: float = 0.0
    """Time to add to each job's present limit."""


class Amendment(msgspec.Struct, frozen=True, kw_only=True):
    """What a user signs to change some tasks of one submission. Its `limits` include those of earlier amendments."""

    digest: bytes
    """SHA-256 of the submission's record."""
    tasks: Annotated[tuple[tuple[_Index, _Index], ...], msgspec.Meta(max_length=ARRAY_TASKS_MAX)]
    """Rows of (first, last) task index."""
    follows: int
    """The tasks' present `Change.asked_seq`, or else their `Row.seq`. So an amendment counts once, even if it is sent again."""
    signed_at: Annotated[float, msgspec.Meta(ge=0, le=1e11)]
    limits: Limits

    def covers(self, job: str) -> bool:
        """Tell whether the amendment is for this job of its submission."""
        index = task_index(job)
        return any(first <= index <= last for first, last in self.tasks)


def spans_of(jobs: Iterable[str]) -> tuple[tuple[int, int], ...]:
    """Return `Amendment.tasks` for some jobs of one submission."""
    spans: list[tuple[int, int]] = []
    for index in sorted(set(map(task_index, jobs))):
        spans.append((spans.pop()[0] if spans and spans[-1][1] == index - 1 else index, index))
    return tuple(spans)


def amended(spec: JobSpec, limits: Limits) -> JobSpec:
    """Return a submitted job with other limits. Raises BadSpec: a value is out of bounds, or cannot be changed for this job."""
    given, is_batch = limits.given(), Label.of(spec.notes, " ".join(spec.argv), "").kind in _BATCH_SYSTEMS
    if given.keys() - {"wall_s"} and (spec.drives_parts or DRIVER_VARIABLE in spec.env):
        raise BadSpec("the cores and memory of a parallel job cannot be changed", "submit it again")
    if limits.cpus is not None and is_batch:
        raise BadSpec("the cores of a batch script cannot be changed, because its variables state them", "submit it again")
    more_s = 0.0 if limits.wall_s is None else limits.wall_s - (spec.wall_s or 0.0)
    fields = given | {"added_s": spec.added_s + more_s, "defaulted": tuple(one for one in spec.defaulted if one not in given)}
    if is_batch:
        fields |= {"notes": _batch_notes(spec, limits), **_batch_script(spec, more_s)}
    return msgspec.structs.replace(spec, **fields)


def _batch_notes(spec: JobSpec, limits: Limits) -> dict[str, str]:
    """Return the notes from which the batch commands list a job's limits. A long comment gives way to them."""
    figures = {"time": limits.wall_s, "mem": limits.memory_bytes and limits.memory_bytes / (1 << 20)}
    notes = spec.notes | {name: str(math.ceil(value)) for name, value in figures.items() if value}
    if (excess := len(repr(notes).encode()) - NOTES_BYTES_MAX) > 0 and "comment" in notes:
        notes["comment"] = notes["comment"][:-excess]
    return notes


def _batch_script(spec: JobSpec, more_s: float) -> dict[str, Any]:
    """Return the field that has a batch job's script, with the times that follow from its limit."""
    if (script := spec.env.get(wrappers.SCRIPT_VARIABLE)) is not None:
        return {"env": spec.env | {wrappers.SCRIPT_VARIABLE: text_of(prologue.retimed(bytes_of(script), more_s))}}
    return {"input": spec.input and msgspec.structs.replace(spec.input, data=prologue.retimed(spec.input.data, more_s))}
