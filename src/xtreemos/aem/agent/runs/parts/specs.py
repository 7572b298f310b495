"""The descriptions of a parallel job's parts, at its start and after a restore."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from xtreemos.aem.jobspec import (
    PREDECESSORS_MAX,
    RETRY_MAX,
    JobSpec,
    Part,
    both,
)
from xtreemos.foundation import releases
from xtreemos.foundation.jobd.model import Seen
from xtreemos.names import job_id


class Saved(NamedTuple):
    """A complete checkpoint. `parts`: the numbers of its parts. `ran_s`: how much of its time limit the job had used."""

    name: str
    parts: tuple[int, ...]
    ran_s: float = 0.0


def charged(spec: JobSpec, *, of_driver: bool) -> JobSpec:
    """Return a job's child with `Part.is_charged` set, if it is a part. `of_driver`: the parent holds a detached parallel job."""
    if spec.part is None:
        return spec
    return msgspec.structs.replace(spec, part=msgspec.structs.replace(spec.part, is_charged=spec.part.is_late or not of_driver))


def needs_checkpoint(spec: JobSpec) -> bool:
    """Tell whether a part may start again only from a checkpoint that is yet to be made. `--keep` without `--retry` gives RETRY_MAX."""
    return part_of(spec).keep_s is not None and spec.retry == RETRY_MAX and not (spec.resume or spec.baseline)


def named(specs: Sequence[JobSpec], job: str) -> list[JobSpec]:
    """Return the parts of a job, in their order, as those of a job of another name. The first one leads."""
    leader = part_of(specs[0]).index
    able = releases.query_for(releases.Feature.LEADING_PARTS)
    return [
        msgspec.structs.replace(
            spec,
            job=job_id(os.urandom(8)) if at else job,
            part=msgspec.structs.replace(part_of(spec), of=job, leader=leader),
            where=both(spec.where, able) if leader and not part_of(spec).leader else spec.where,
        )
        for at, spec in enumerate(specs)
    ]


def part_of(spec: JobSpec) -> Part:
    """Return the `part` of a job that has one."""
    assert spec.part is not None
    return spec.part


def restored(specs: list[JobSpec], saved: Saved | None, job: str) -> list[JobSpec]:
    """Return the parts of the job `job` that goes on from a checkpoint of `specs`, or begins anew. Pure but for the parts' random ids."""
    chosen = [one for one in specs if saved is None or (one.part is not None and one.part.index in saved.parts)]
    changed = [
        msgspec.structs.replace(
            one,
            resume=saved.name if saved else one.resume,
            generation=0,
            seen=one.seen if one.resume and not saved else Seen(anew=one.tty is not None),  # the same offsets as before
            wall_s=max(1.0, one.wall_s - saved.ran_s) if one.wall_s and saved else one.wall_s,
        )
        for one in chosen
    ]
    return named(changed, job)


def restarted(specs: list[JobSpec], earlier: Mapping[int, JobSpec]) -> list[JobSpec]:
    """Return those of a new driver's parts that the checkpoint of `xos restart` has. `earlier`: its parts by their numbers."""
    remaining = [
        msgspec.structs.replace(one, seen=Seen(anew=True), predecessors=(*old.predecessors, old.job)[-PREDECESSORS_MAX:])
        for one in specs
        if one.part is not None and (old := earlier.get(one.part.index)) is not None
    ]
    return named(remaining, specs[0].job)
