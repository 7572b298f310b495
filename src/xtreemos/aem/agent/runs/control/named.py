"""What users call their jobs, as job ids: an id, a task as `ARRAY.7`, or a whole array.

Every command that takes jobs understands them by `resolve`; who only needs the ids takes `ids_of` of it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass

from xtreemos import urls
from xtreemos.aem.status import OF_LISTING, JobStatus
from xtreemos.errors import NotFound
from xtreemos.names import BadName, array_of, split_name, task_index

TasksOf = Callable[[str], Awaitable[list[str]]]
"""Name of an array -> its job ids in order, [] if there is none of the user's (`Detached.tasks`)."""


@dataclass(frozen=True, slots=True)
class Named:
    """One word that a user typed: `jobs` has one id, or those of all tasks of `array`."""

    word: str
    jobs: tuple[str, ...]
    array: str = ""


async def resolve(words: Iterable[str], tasks_of: TasksOf, vo: str) -> list[Named]:
    """Understand names of jobs of `vo`, short or as `xos://VO/jobs/NAME`, in their order.

    Raises:
        BadName: a word is none. NotFound: there is no such array.
    """
    found = []
    for given in words:
        try:
            word = urls.short(given, "jobs", lambda: vo)
        except ValueError as error:
            raise BadName(str(error)) from error
        job, array = split_name(word)
        jobs = (job,) if job else tuple(await tasks_of(array))
        if not jobs:
            raise NotFound(f"there is no array {array} of yours", "see `xos ps -a`")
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
