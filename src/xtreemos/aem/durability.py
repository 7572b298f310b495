"""Decides which jobs succeed only once their results are on the disks. Pure."""

from __future__ import annotations

from typing import Protocol

from xtreemos.aem.jobspec import Anchor, Part


class Job(Protocol):
    """The fields that a job's specification and a node's attempt have in common."""

    @property
    def detached(self) -> bool: ...

    @property
    def anchor(self) -> Anchor | None: ...

    @property
    def subleased(self) -> bool: ...

    @property
    def keep_s(self) -> float | None: ...

    @property
    def part(self) -> Part | None: ...

    @property
    def copy(self) -> str: ...


def needs_sync(job: Job) -> bool:
    """Tell whether the grid acts on a job's success.

    Such a job is detached, works for a detached job, has checkpoints to delete, or has a record to close in a copied folder.
    A `subleased` child works for a job that may have periodic checkpoints, which sync only that job's own changes.
    """
    return job.detached or job.anchor is not None or job.subleased or (job.part or job).keep_s is not None or bool(job.copy)
