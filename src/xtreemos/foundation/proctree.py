"""What a process tree uses, by /proc: for the tasks of an array, whose processes share one control group.

CPU time is exact: that of children which ended is in their parent's books as soon as it has waited for them. Memory is the sum of
resident sets, so pages that processes share count once for each.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

_TICKS = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGESIZE")
_GONE = (FileNotFoundError, ProcessLookupError)


@dataclass(frozen=True, slots=True)
class Usage:
    """CPU time is a total since the start; the rest is now."""

    cpu_s: float = 0.0
    memory_bytes: int = 0
    pids: int = 0


def usage_below(pid: int, proc: Path = Path("/proc")) -> Usage:
    """Return what all processes below `pid` use, and used that it has buried; not what it uses itself. Nothing of one that is gone."""
    ticks, pages, count = 0, 0, 0
    waiting = [pid]
    while waiting:
        at = waiting.pop()
        try:
            own, buried, resident = _stat(proc / str(at))
            waiting += _children(proc / str(at))
        except _GONE:
            continue  # it ended while we looked
        ticks += buried
        if at != pid:
            ticks, pages, count = ticks + own, pages + resident, count + 1
    return Usage(ticks / _TICKS, pages * _PAGE_BYTES, count)


def pids_below(pid: int, proc: Path = Path("/proc")) -> list[int]:
    """Return the descendants of a process."""
    found = [pid]
    for at in found:  # it grows meanwhile
        try:
            found += _children(proc / str(at))
        except _GONE:
            continue
    return found[1:]


def _stat(folder: Path) -> tuple[int, int, int]:
    """Return CPU ticks of a process, those of the children that it waited for, and its resident pages. Source: proc_pid_stat(5)."""
    fields = (folder / "stat").read_bytes().rpartition(b")")[2].split()  # the name before may hold anything
    user, system, buried_user, buried_system = map(int, fields[11:15])
    return user + system, buried_user + buried_system, int(fields[21])


def _children(folder: Path) -> list[int]:
    """Return a process's children: the kernel lists them by the thread that forked them."""
    found: list[int] = []
    for thread in os.listdir(folder / "task"):
        try:
            found += map(int, (folder / "task" / thread / "children").read_bytes().split())
        except _GONE:
            continue
    return found
