"""Limits how many tasks of an array run at once (`Course.at_once`). Pure, and built again from the rows and the submissions.

A task holds one of its array's places from the moment at which it enters the queue until it has ended. It keeps the place while its
node is silent and while it is retried.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field

from xtreemos.aem.manager.model import Row, State
from xtreemos.aem.manager.placement import Job
from xtreemos.names import array_of


@dataclass(slots=True, eq=False)
class _Array:
    limit: int
    admitted: set[str] = field(default_factory=set)
    held: OrderedDict[str, Job] = field(default_factory=OrderedDict)


def _key(row: Row) -> tuple[str, str]:
    return row.user, array_of(row.job)


class Throttle:
    """The limited arrays of one VO that have live tasks."""

    def __init__(self) -> None:
        self._arrays: dict[tuple[str, str], _Array] = {}
        self._due: dict[_Array, None] = {}

    def add(self, job: Job) -> bool:
        """Take a live job that waits for no other job; tell whether it is held until `take` yields it."""
        if job.course is None or not job.course.at_once:
            return False
        array = self._arrays.setdefault(_key(job.row), _Array(job.course.at_once))
        array.limit = job.course.at_once  # the latest submission decides
        if job.row.state is not State.QUEUED:
            array.admitted.add(job.row.job)
            return False
        array.held[job.row.job] = job
        self._due[array] = None
        return True

    def ended(self, row: Row) -> None:
        """Free the place of a job that has ended."""
        if (array := self._arrays.get(_key(row))) is None:
            return
        array.admitted.discard(row.job)
        array.held.pop(row.job, None)
        self._due[array] = None
        if not array.admitted and not array.held:
            del self._arrays[_key(row)]

    def take(self) -> Iterator[Job]:
        """Yield the held tasks for which there is a place now, in the order in which they came."""
        due, self._due = self._due, {}
        for array in due:
            while array.held and len(array.admitted) < array.limit:
                name, job = array.held.popitem(last=False)
                array.admitted.add(name)
                yield job

    def why(self, row: Row) -> str:
        """Return why a task is held; "" if it is not."""
        array = self._arrays.get(_key(row))
        return f"waiting: its array is limited by --at-once {array.limit}" if array and row.job in array.held else ""
