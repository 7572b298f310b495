"""What is left of ended jobs on a node's disk, and how long: a folder per attempt, JOBS/JOB.ATTEMPT.

A foreground job's folder goes as soon as its agent has everything; a detached job's output stays for `xos logs`, KEEP_S long and
for the KEEP_MAX latest, or UNSAVED_MAX if it has no copy yet. Output that is older than SURE_S stays only within OLD_BYTES_MAX. What a crash left behind goes after STRAY_S. A folder that jobd or xosd still knows is never touched.

Output of any age may take a part of the space that would be free without it. Beyond that, the member with the most loses the
largest output first. Jobd bounds the output of running jobs (`foundation/jobd/spool.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Collection, Container, Hashable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from xtreemos.foundation.jobd.spool import ASSURED_BYTES, SPOOL_NAMES, bound_bytes, free_bytes_of
from xtreemos.foundation.util.async_tasks import Tasks, wait_and_clear
from xtreemos.foundation.util.shares import in_turns
from xtreemos.xtreemfs.model import free_beside_servers

log = logging.getLogger(__name__)

KEEP_S = 7 * 24 * 3600.0
SURE_S = 24 * 3600.0
OLD_BYTES_MAX = 1 << 30
KEEP_MAX = 2000
UNSAVED_MAX = 20_000
DISK_PART = 10
"""On a small disk, OLD_BYTES_MAX and UNSAVED_MAX shrink to this fraction of its size."""
FOLDER_BYTES = 16 << 10  # the blocks of a folder with one line of output
STRAY_S = 600.0
SAVE_S = 60.0
SCARCE_BYTES = 1 << 30
"""Output that waits for its copy in the home is deleted to free space only after SAVE_S, and if less than this is free."""
SWEEP_S = 120.0
SPARED_SWEEP_S = 5.0  # after a sweep that has spared much output for its copy
UNSWEPT_PART = 32
"""A sweep comes early when jobs have ended with this fraction of the free space as their output."""
LOOK_S = 0.5
MARKER = "jobd.json"  # there as long as jobd knows the job
UNSAVED = "unsaved"  # there until the output has a copy in its user's home


@dataclass(frozen=True, slots=True)
class Folder:
    """One attempt's folder: `key` is JOB.ATTEMPT, `at` when it was last written to, `spooled` whether `xos logs` may ask for it."""

    key: str
    at: float
    spooled: bool
    size_bytes: int = 0
    is_unsaved: bool = False

    def is_being_saved(self, now_at: float) -> bool:
        return self.is_unsaved and now_at - self.at <= SAVE_S


def superfluous(
    folders: Iterable[Folder],
    now_at: float,
    *,
    keep_s: float = KEEP_S,
    keep_max: int = KEEP_MAX,
    disk_bytes: float = math.inf,
    owners: Callable[[], Mapping[str, Hashable]] = dict,
) -> list[str]:
    """Return the keys of folders that nobody needs any more. Members fill the bounds in turn; for `owners` see `beyond_bound`."""
    newest = sorted(folders, key=lambda one: -one.at)
    spooled = [one for one in newest if one.spooled]
    gone = [one.key for one in newest if not one.spooled and now_at - one.at > STRAY_S]
    unsaved_max = max(keep_max, min(UNSAVED_MAX, disk_bytes / DISK_PART / FOLDER_BYTES))
    old_bytes, old_bytes_max = 0, min(OLD_BYTES_MAX, disk_bytes / DISK_PART)
    if len(spooled) > keep_max or sum(one.size_bytes for one in spooled) > old_bytes_max:
        owner_of = owners()
        spooled = in_turns(spooled, lambda one: owner_of.get(one.key))
    for place, one in enumerate(spooled):
        needs_bytes = one.size_bytes if now_at - one.at > SURE_S else 0
        if (
            place >= (unsaved_max if one.is_unsaved else keep_max)
            or now_at - one.at > keep_s
            or old_bytes + needs_bytes > old_bytes_max
        ):
            gone.append(one.key)
        else:
            old_bytes += needs_bytes
    return gone


def beyond_bound(
    folders: Iterable[Folder], now_at: float, free_bytes: int, owners: Callable[[], Mapping[str, Hashable]], reserve_bytes: int = 0
) -> list[str]:
    """Return the keys of the output that must go for its size. `owners` returns the member of each key, and is called only then."""
    is_scarce = free_bytes < SCARCE_BYTES
    deletable = (one for one in folders if not (one.is_being_saved(now_at) if is_scarce else one.is_unsaved))
    counted = sorted(deletable, key=lambda one: one.size_bytes)
    total_bytes = sum(one.size_bytes for one in counted)
    excess_bytes = total_bytes - bound_bytes(free_bytes + total_bytes, reserve_bytes)
    if excess_bytes <= 0:
        return []
    owner_of = owners()
    held: Counter[Hashable] = Counter()
    owned: dict[Hashable, list[Folder]] = {}
    for one in counted:
        held[owner_of.get(one.key)] += one.size_bytes
        owned.setdefault(owner_of.get(one.key), []).append(one)
    gone = []
    while excess_bytes > 0:
        ((member, _held_bytes),) = held.most_common(1)
        largest = owned[member].pop()
        if largest.size_bytes <= ASSURED_BYTES:  # something else has filled the disk
            break
        gone.append(largest.key)
        held[member] -= largest.size_bytes
        excess_bytes -= largest.size_bytes
    return gone


def servers_bytes(jobs: Path) -> int:
    """Return the free space that file servers on the disk of the jobs' folders need in order to work."""
    return -free_beside_servers(shutil.disk_usage(jobs).total, 0)


def output_bytes(jobs: Path, key: str) -> int:
    """Return the size of the output of an attempt; 0 if its program never ran."""
    try:
        return sum([os.stat(f"{jobs}/{key}/spool/{name}").st_size for name in SPOOL_NAMES.values()])
    except FileNotFoundError:
        return 0


def scan(jobs: Path, known: Container[str]) -> list[Folder]:
    """Return the folders that neither jobd nor the caller (`known` keys) knows. Blocks: for a thread."""
    found = []
    with os.scandir(jobs) as entries:
        for entry in entries:
            marker, spool = Path(entry.path, MARKER), Path(entry.path, "spool", "stdout")
            with contextlib.suppress(FileNotFoundError):  # it went while we looked
                if entry.name not in known and entry.is_dir(follow_symlinks=False) and not marker.exists():
                    size_bytes = sum(one.stat().st_size for one in spool.parent.iterdir()) if spool.exists() else 0
                    at, is_unsaved = entry.stat(follow_symlinks=False).st_mtime, Path(entry.path, UNSAVED).exists()
                    found.append(Folder(entry.name, at, spool.exists(), size_bytes, is_unsaved))
    return found


def remove_if_bare(jobs: Path, key: str) -> bool:
    """Delete a folder that holds only an exit record, and tell whether it did. This is cheaper than handing it to a thread."""
    try:
        os.unlink(f"{jobs}/{key}/exit.json")
        os.rmdir(f"{jobs}/{key}")
    except OSError:
        return False
    return True


def remove(jobs: Path, keys: Iterable[str]) -> None:
    """Delete folders; one that is gone is fine. Blocks: for a thread."""
    for key in keys:
        shutil.rmtree(jobs / key, ignore_errors=True)  # what stays for a full or broken disk goes at the next sweep


class Sweeper:
    """Deletes the folders of ended jobs. `live` has the keys of the others; for `owners` see `beyond_bound`."""

    def __init__(self, jobs: Path, live: Collection[str], owners: Callable[[], Mapping[str, Hashable]], tasks: Tasks) -> None:
        self._jobs = jobs
        self._live = live
        self._owners = owners
        self._tasks = tasks
        self._is_due = asyncio.Event()
        self._unswept_bytes = self._unswept_bytes_max = 0

    def keep(self, key: str, *, is_unwanted: bool) -> None:
        """Take over the output of an ended attempt. If it `is_unwanted`, it stays only until the home has its copy."""
        if is_unwanted:
            self._tasks.start(self._remove_when_saved(key), f"free the output of {key}")
        self._unswept_bytes += output_bytes(self._jobs, key)
        if self._unswept_bytes > self._unswept_bytes_max:
            self._is_due.set()

    async def _remove_when_saved(self, key: str) -> None:
        end_s = time.monotonic() + SAVE_S
        while (self._jobs / key / UNSAVED).exists() and time.monotonic() < end_s:
            await asyncio.sleep(LOOK_S)
        await asyncio.to_thread(remove, self._jobs, [key])

    async def run(self) -> None:
        """Sweep for ever."""
        while True:
            self._unswept_bytes, self._unswept_bytes_max = 0, free_bytes_of(self._jobs) // UNSWEPT_PART
            folders = await asyncio.to_thread(scan, self._jobs, set(self._live))
            if gone := [key for key in await asyncio.to_thread(self._superfluous, folders) if key not in self._live]:
                log.info("%d folders of ended jobs are deleted", len(gone))
                await asyncio.to_thread(remove, self._jobs, gone)
            await asyncio.sleep(LOOK_S)
            spared_bytes = sum(one.size_bytes for one in folders if one.is_being_saved(time.time()))
            await wait_and_clear(self._is_due, SPARED_SWEEP_S if spared_bytes > self._unswept_bytes_max else SWEEP_S)

    def _superfluous(self, folders: list[Folder]) -> set[str]:
        """Return the keys of the folders that are too old, too many or too large. Blocks: for a thread."""
        now_at = time.time()
        disk_bytes = shutil.disk_usage(self._jobs).total or math.inf  # some file systems state no size
        old = set(superfluous(folders, now_at, disk_bytes=disk_bytes, owners=self._owners))
        free_bytes = free_bytes_of(self._jobs) + sum(one.size_bytes for one in folders if one.key in old)
        recent = [one for one in folders if one.key not in old]
        return old.union(beyond_bound(recent, now_at, free_bytes, self._owners, servers_bytes(self._jobs)))
