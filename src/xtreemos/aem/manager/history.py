"""Decides when the manager forgets ended jobs. Pure, and rebuilt from the rows.

The latest jobs stay whoever ran them, so that the largest array can be awaited as a whole. Older jobs share a second allowance.
There the user with the most jobs loses first, from the kind of which that user has most: single jobs, small arrays or large arrays.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from xtreemos.aem.manager.model import Row
from xtreemos.aem.manager.placement import Job
from xtreemos.names import array_of

OLDER_MAX: Final = 10_000
SMALL_ARRAY_TASKS: Final = 100
EXPIRED_MAX: Final = 5000
"""So many jobs expire at a time, because their names must fit into one message of the log."""
OUTBOXES_MAX: Final = 64
"""For each user. Beyond that, the outbox that has sent nothing for the longest time loses its row."""

_Line = deque[tuple[float, Job]]
"""Jobs with the times of their ends, oldest first."""


@dataclass(slots=True)
class _Array:
    """Counts the ended tasks of an array: all of them, and those among the latest jobs."""

    ended: int = 0
    latest: int = 0


class History:
    """Ended jobs, each for at most `keep_s`."""

    def __init__(self, latest_max: int, keep_s: float) -> None:
        self._latest_max, self._keep_s = latest_max, keep_s
        self._latest = _Line()
        self._arrays: dict[str, _Array] = {}
        self._older: dict[str, tuple[_Line, _Line, _Line]] = {}
        """By user: single jobs, tasks of small arrays, and tasks of large arrays."""

    def __iter__(self) -> Iterator[Job]:
        lines = [self._latest, *(line for kinds in self._older.values() for line in kinds)]
        return (job for line in lines for _ended_s, job in line)

    def add(self, job: Job, now_s: float) -> None:
        """Take a job that has just ended."""
        self._latest.append((now_s, job))
        array = self._arrays.setdefault(array_of(job.row.job), _Array())
        array.ended += 1
        array.latest += 1

    def take_expired(self, now_s: float) -> list[Job]:
        """Remove and return jobs that are too old or too many."""
        while self._latest and (len(self._latest) > self._latest_max or now_s - self._latest[0][0] > self._keep_s):
            self._demote(*self._latest.popleft())
        expired: list[Job] = []
        for line in (line for kinds in self._older.values() for line in kinds):
            while line and now_s - line[0][0] > self._keep_s and len(expired) < EXPIRED_MAX:
                expired.append(line.popleft()[1])
        self._older = {user: kinds for user, kinds in self._older.items() if any(kinds)}
        return expired + self._take_excess(EXPIRED_MAX - len(expired))

    def _demote(self, ended_s: float, job: Job) -> None:
        array = self._arrays[name := array_of(job.row.job)]
        array.latest -= 1
        if not array.latest:
            del self._arrays[name]
        kinds = self._older.setdefault(job.user, (_Line(), _Line(), _Line()))
        kinds[(array.ended > 1) + (array.ended > SMALL_ARRAY_TASKS)].append((ended_s, job))

    def _take_excess(self, count_max: int) -> list[Job]:
        counts = {user: sum(map(len, kinds)) for user, kinds in self._older.items()}
        largest = sorted((-count, user) for user, count in counts.items())  # a sorted list is a heap
        excess = []
        for _ in range(min(count_max, sum(counts.values()) - OLDER_MAX)):
            rank, user = largest[0]
            excess.append(max(self._older[user], key=len).popleft()[1])
            heapq.heapreplace(largest, (rank + 1, user))
        return excess


class Outboxes:
    """Keeps the latest job of each outbox (`xos sub --later`) from being forgotten.

    An outbox sends one job at a time, so only its latest can be in doubt. While that job has a row, a repetition of it counts for nothing.
    """

    def __init__(self) -> None:
        self._latest: dict[str, dict[str, tuple[int, str]]] = {}
        """By user and outbox: the rank and the id of a job."""

    def add(self, row: Row) -> None:
        """Take a new or restored row, in any order."""
        if not row.outbox:
            return
        latest = self._latest.setdefault(row.user, {})
        latest[row.outbox] = max(latest.get(row.outbox, (0, "")), (row.rank, row.job))
        if len(latest) > OUTBOXES_MAX:
            del latest[min(latest, key=latest.__getitem__)]

    def needs(self, row: Row) -> bool:
        """Tell whether an outbox may still ask about this job."""
        return self._latest.get(row.user, {}).get(row.outbox) == (row.rank, row.job)
