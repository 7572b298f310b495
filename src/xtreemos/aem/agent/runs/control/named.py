"""What users call their jobs, as job ids: an id, a task as `ARRAY.7`, a whole array, or `NUMBER` and `NUMBER_TASK` of `sbatch`.

Every command that takes jobs understands them by `resolve`; who only needs the ids takes `ids_of` of it.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from xtreemos import urls
from xtreemos.aem.status import OF_LISTING, JobStatus
from xtreemos.errors import NotFound
from xtreemos.names import BadName, array_of, split_name, task_index

_BATCH_TASK = re.compile(r"([0-9]{1,14})_([0-9]{1,15})")


class KnownJobs(Protocol):
    """The user's detached jobs (`Detached`)."""

    async def tasks(self, array: str) -> list[str]:
        """Return the job ids of an array in order; [] if there is none."""

    async def statuses_of(self, jobs: Iterable[str]) -> list[JobStatus]:
        """Return those of `jobs` that exist."""


class Meaning(NamedTuple):
    """A word in its short form, and the `job` or `array` that it names. `task` selects one task by the number that `sbatch` gave it."""

    word: str
    job: str
    array: str
    task: int | None = None

    def covers(self, status: JobStatus) -> bool:
        """Tell whether the word names this job."""
        if self.job:
            return status.job == self.job
        return array_of(status.job) == self.array and (self.task is None or self.place(status) == task_index(status.job))

    def place(self, member: JobStatus) -> int | None:
        """Return the index of `task` in the array of `member`; None if the array has no such task."""
        from xtreemos.aem.definition import labels  # a plain start does not need it

        tasks = labels.Label.of(member.notes, member.wrapper, member.command).tasks
        before = 0
        for span in labels.ranges(tasks) if tasks else ():
            if self.task is not None and self.task in span:
                return before + span.index(self.task)
            before += len(span)
        return None


def meaning_of(given: str, vo: str) -> Meaning:
    """Read the name of a job of `vo`, short or as `xos://VO/jobs/NAME`. Raises BadName."""
    try:
        word = urls.short(given, "jobs", lambda: vo)
    except ValueError as error:
        raise BadName(str(error)) from error
    if found := _BATCH_TASK.fullmatch(word):
        return Meaning(word, *split_name(found[1]), int(found[2]))
    return Meaning(word, *split_name(word))


@dataclass(frozen=True, slots=True)
class Named:
    """One word that a user typed: `jobs` has one id, or those of all tasks of `array`."""

    word: str
    jobs: tuple[str, ...]
    array: str = ""


async def resolve(words: Iterable[str], known: KnownJobs, vo: str) -> list[Named]:
    """Understand names of jobs of `vo`, short or as `xos://VO/jobs/NAME`, in their order.

    Raises:
        BadName: a word is none. NotFound: there is no such array.
    """
    found = []
    for given in words:
        word, job, array, task = meant = meaning_of(given, vo)
        jobs = (job,) if job else tuple(await known.tasks(array))
        if task is not None:
            places = [meant.place(status) for status in await known.statuses_of(jobs[:1])]
            jobs, array = tuple(one for one in jobs if task_index(one) in places), ""
        elif word.isdigit() and len(jobs) == 1:  # the number of a single job is that of an array of one
            word, array = jobs[0], ""
        if not jobs:
            what = f"job {word}" if word[0].isdigit() else f"array {array}"
            raise NotFound(f"there is no {what} of yours", "see `xos ps -a`")
        found.append(Named(word, jobs, array))
    return found


def ids_of(named: Iterable[Named]) -> list[str]:
    """Return all their job ids, each once."""
    return list(dict.fromkeys(job for one in named for job in one.jobs))


def mark_arrays(statuses: Sequence[JobStatus], known: Iterable[str] = ()) -> list[JobStatus]:
    """Return the statuses with `array` and `index` filled in; both are None for a job that is no task of an array.

    Tasks are known by what their ids have in common: by chance one pair of jobs in 2**45 does. `known`: arrays of which only one task may be listed.
    """
    arrays = [array_of(status.job) for status in statuses]
    count = Counter(arrays)
    count.update(dict.fromkeys(known, 2))
    return [
        status.having(array=array, index=task_index(status.job))
        if count[array] > 1
        else (status if status.reported is OF_LISTING else status.having(array=None, index=None))
        for status, array in zip(statuses, arrays, strict=True)
    ]
