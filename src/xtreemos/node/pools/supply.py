"""When to start a further worker for waiting jobs, and when to remove one that has ended. Pure.

A *worker* is a machine of a pool, or a pilot of a Slurm cluster. Failures lead to growing pauses, during which one worker is tried
at a time.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, Literal

import msgspec

SETTLE_S: Final = 2.0
"""Jobs must have waited so long, also after a worker has begun to work: the manager's word is up to a second old."""
REMOVE_AGAIN_S: Final = 60.0
TRIES: Final = 3
RETRY_S: Final = 15.0
PAUSE_S: Final = 600.0
PAUSE_S_MAX: Final = 4 * 3600.0


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a worker. It has `ended` only when its jobs are dead."""

    phase: Literal["starting", "serving", "ended"]
    has_worked: bool = False
    trouble: str = ""


@dataclass(frozen=True, slots=True)
class Look:
    """Time has passed. `wanted`: for how many further workers jobs wait; None while the manager is away."""

    wanted: int | None
    reports: Mapping[str, Report]


@dataclass(frozen=True, slots=True)
class Submitted:
    """The result of `Submit`. With `trouble`, a `key` means that the worker may exist all the same. `job` is Slurm's id."""

    key: str
    job: str = ""
    trouble: str = ""


@dataclass(frozen=True, slots=True)
class Removed:
    """A `Remove` has succeeded."""

    key: str


@dataclass(frozen=True, slots=True)
class Submit:
    """Start a worker."""


@dataclass(frozen=True, slots=True)
class Remove:
    """Take a worker's node or token out of the VO. With `cancel`, the worker has not ended by itself. Repeated until `Removed`."""

    key: str
    cancel: bool


@dataclass(slots=True)
class Worker:
    """`name` is for messages. `failures` is the count at its start, so that workers that fail together count once."""

    name: str
    failures: int = 0
    report: Report | None = None

    @property
    def has_worked(self) -> bool:
        return self.report is not None and self.report.has_worked


class Supply:
    """The workers of one pool or cluster. `keys`: those that an earlier daemon has left. `submit_s`: between two starts."""

    def __init__(self, *, workers_max: int, submit_s: float, keys: Iterable[str] = ()) -> None:
        self._workers_max, self._interval_s = workers_max, submit_s
        self._workers = {key: Worker(self._name(Submitted(key))) for key in keys}
        self._removals: dict[str, tuple[float, Remove]] = {}
        self._wanted: int | None = None
        self._since_s = self._submit_s = -math.inf
        self._failures = 0
        self.trouble = ""
        """Why the latest start has failed; empty once a worker has worked."""

    @property
    def keys(self) -> list[str]:
        """The workers that have not ended."""
        return list(self._workers)

    @property
    def pause_s(self) -> float:
        """How long starts pause after the latest failure."""
        return RETRY_S if self._failures < TRIES else min(PAUSE_S_MAX, PAUSE_S * (1 << min(16, self._failures - TRIES)))

    @property
    def is_failing(self) -> bool:
        """Whether `trouble` keeps jobs waiting, or has occurred several times."""
        return self._failures >= (1 if self._wanted else TRIES)

    def _name(self, submitted: Submitted) -> str:
        return submitted.key

    def _rename(self, submitted: Submitted) -> None:
        self._workers[submitted.key].name = self._name(submitted)

    def look(self, event: Look, now_s: float) -> list[Remove | Submit]:
        """Return what is due. The driver answers a `Submit` before the next look."""
        self._hear(event, now_s)
        return [*self._due_removals(now_s), *self._due_submissions(now_s)]

    def submitted(self, event: Submitted, now_s: float) -> None:
        """Take the result of a `Submit`."""
        worker, self._submit_s = Worker(self._name(event), self._failures), now_s + self._interval_s
        if event.key:
            self._workers[event.key] = worker
        if event.trouble:
            self._fail(worker, event.trouble, now_s)
        if event.trouble and event.key:
            self._remove(event.key, now_s, cancel=True)

    def removed(self, event: Removed) -> None:
        """Take the success of a `Remove`."""
        del self._removals[event.key]

    def _hear(self, event: Look, now_s: float) -> None:
        if (event.wanted is None, not event.wanted) != (self._wanted is None, not self._wanted):
            self._since_s = now_s
        self._wanted = event.wanted
        self._take(event.reports, now_s)

    def _due_removals(self, now_s: float) -> list[Remove]:
        removals = [removal for due_s, removal in self._removals.values() if due_s <= now_s]
        self._removals |= {one.key: (now_s + REMOVE_AGAIN_S, one) for one in removals}
        return removals

    def _due_submissions(self, now_s: float) -> list[Submit]:
        wanted = min(self._wanted or 0, 1 if self._failures else self._workers_max)
        coming = sum(not one.has_worked for one in self._workers.values())
        is_due = coming < wanted and now_s >= max(self._since_s + SETTLE_S, self._submit_s)
        return [Submit()] if is_due and len(self._workers) + len(self._removals) < self._workers_max else []

    def _take(self, reports: Mapping[str, Report], now_s: float) -> None:
        for key in sorted(reports.keys() & self._workers.keys()):
            worker, report = self._workers[key], reports[key]
            if report.has_worked and not worker.has_worked:
                self._failures, self.trouble, self._submit_s = 0, "", max(self._submit_s, now_s + SETTLE_S)
            worker.report = report
            if report.phase == "ended":
                self._ended(key, now_s)

    def _ended(self, key: str, now_s: float) -> None:
        worker = self._workers[key]
        if worker.has_worked:  # its place is free again, under a limit such as MaxSubmitJobs or a provider's quota
            self._failures, self.trouble, self._submit_s = 0, "", min(self._submit_s, now_s + self._interval_s)
        elif self._wanted:
            trouble = worker.report and worker.report.trouble
            self._fail(
                worker, f"{worker.name} has failed: {trouble}" if trouble else f"{worker.name} ended without running a job", now_s
            )
        self._remove(key, now_s, cancel=False)

    def _remove(self, key: str, now_s: float, *, cancel: bool) -> None:
        del self._workers[key]
        self._removals[key] = now_s, Remove(key, cancel)

    def _fail(self, worker: Worker, trouble: str, now_s: float) -> None:
        self._failures, self.trouble = max(self._failures, worker.failures + 1), trouble
        self._submit_s = now_s + self.pause_s
