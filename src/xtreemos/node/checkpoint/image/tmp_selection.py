"""Chooses the entries of a user's shared /tmp and /var/tmp that a saved job goes without. Pure; `tmp_archive.py` imports it.

An *entry* is a name directly in one of these directories, with all that is below it. It is taken or left out whole, because a job
would not notice that half of a data set is missing. An entry is left out only if it is large, and the job has provably opened none
of its files. The job may still need it, because another job may have staged it, so some such entries are taken within an allowance.
If the job keeps running, only those are taken that are older than the job: a neighbour must not enlarge every checkpoint.
A migration or a preemption also takes newer ones, since the job would have found them if it had stayed.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

SMALL_BYTES: Final = 16 << 20
"""An entry up to this size is always taken."""
STAGED_BYTES_MAX: Final = 1 << 30
"""Of all larger entries that the job has not used so far. Release 0.5 took every /tmp up to this size whole."""
CLOCK_SLACK_S: Final = 0.02
"""The times of files come from a clock that lags by up to a tick."""


class Times(NamedTuple):
    """When a file was created, last changed and last read, in seconds since 1970."""

    born_at: float
    changed_at: float
    read_at: float


class Usage(NamedTuple):
    """What is known of the files that a job has opened: see `tmp_watch.py`. By default nothing is."""

    opened_at: Mapping[int, float] = {}
    """Inode -> a time after the job last opened or closed it. A file that was born later merely has the same number."""
    blind_from_at: float = 0.0
    blind_until_at: float = math.inf
    """Between these times the job may have opened files unobserved."""

    def may_include(self, inode: int, times: Times) -> bool:
        """Tell whether the job may have created, changed or read a file."""
        is_unobserved = any(self.blind_from_at - CLOCK_SLACK_S <= at <= self.blind_until_at for at in times)
        return is_unobserved or times.born_at <= self.opened_at.get(inode, -math.inf)


class Entry(NamedTuple):
    """`is_used`: the job may have used one of its files. `largest`: the size and name of its largest file."""

    name: str
    size_bytes: int
    is_used: bool
    is_older: bool
    largest: tuple[int, str]


def left_out(entries: Iterable[Entry], spare_bytes: float, memory_bytes: int = 0, *, keeps_running: bool = False) -> list[Entry]:
    """Return the entries to leave out, the largest first. `spare_bytes`: the space for the entries and the job's `memory_bytes`.

    If not all fit, older and smaller ones are preferred, and space is kept for the job's next checkpoint.
    """
    ordered = sorted(entries, key=lambda one: (not one.is_older, one.size_bytes))
    unused = [one for one in ordered if not one.is_used and one.size_bytes > SMALL_BYTES]
    needed_bytes = memory_bytes + _bytes_of(ordered) - _bytes_of(unused)
    left = [one for one in unused if keeps_running and not one.is_older]
    staged = [one for one in unused if one not in left]
    if _bytes_of(staged) > min(STAGED_BYTES_MAX, spare_bytes - needed_bytes):
        allowance_bytes = min(STAGED_BYTES_MAX, spare_bytes - 2 * needed_bytes)
        for one in staged:
            if one.size_bytes <= allowance_bytes:
                allowance_bytes -= one.size_bytes
            else:
                left.append(one)
    return sorted(left, key=lambda one: -one.size_bytes)


def _bytes_of(entries: Iterable[Entry]) -> int:
    return sum(one.size_bytes for one in entries)
