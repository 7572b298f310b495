"""Records which files of the user's shared /tmp and /var/tmp each job opens, so that it can be saved without its neighbours' files.

Each sandbox has its own mounts of these directories, and fanotify(7) reports the inodes that are opened or closed through one mount.
The watch begins shortly after the job's start, which therefore does not wait for it. A job without a complete record counts as the
user of every file that existed meanwhile. That is so after a restart of xosd, and always for a job that may run containers, since
these have further mounts.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import logging
import os
import struct
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from xtreemos.aem.jobspec import parents_in
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.foundation.util.shares import may_take
from xtreemos.node.checkpoint.image.tmp_archive import PLACES
from xtreemos.node.checkpoint.image.tmp_selection import Usage
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.sandbox import scratch
from xtreemos.node.volumes import thread_pools

log = logging.getLogger(__name__)

BEGIN_AFTER_S: Final = 0.1
"""A shorter job costs only a timer."""
WATCHES_MAX: Final = 96
"""The kernel gives root 128 fanotify groups by default, and the machine's owner may need some."""
INODES_MAX: Final = 50_000
ALL_INODES_MAX: Final = 300_000
"""Of all watches together: about 30 MiB of xosd's memory."""
LOOK_S_MAX: Final = 0.01
"""Jobs decide how many events there are, so one look ends after this time. A queue that overflows meanwhile loses no file."""
READ_BYTES: Final = 1 << 20
"""More than the kernel's queue of 16,384 events."""

# Source: linux/fanotify.h
_INIT_FLAGS: Final = 0x1 | 0x2 | 0x200  # FAN_CLOEXEC, FAN_NONBLOCK, FAN_REPORT_FID
_MARK_FLAGS: Final = 0x1 | 0x10  # FAN_MARK_ADD, FAN_MARK_MOUNT
_MASK: Final = 0x8 | 0x10 | 0x20 | 0x4000_0000  # FAN_CLOSE_WRITE, FAN_CLOSE_NOWRITE, FAN_OPEN, FAN_ONDIR
_EVENT: Final = struct.Struct("=I20x20xI4x")
"""The length of an event, and the inode in its file handle of ext4."""


def inodes_in(events: bytes) -> set[int] | None:
    """Return the inodes that some events name; None if one has another form, as the report of an overflow has. Pure."""
    rows = set() if len(events) % _EVENT.size else set(_EVENT.iter_unpack(events))
    return {inode for _length, inode in rows} if {length for length, _inode in rows} == {_EVENT.size} else None


def open_group(root: str, disk: Path) -> int | None:
    """Return a descriptor that reports the use of the mounts below `root`; None unless they show `disk`. Raises OSError. Blocks."""
    libc = ctypes.CDLL(None, use_errno=True)
    if not all((disk / name).is_dir() and (disk / name).samefile(root + place) for name, place in PLACES.items()):
        return None
    if (fd := int(libc.fanotify_init(_INIT_FLAGS, os.O_RDONLY))) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    for place in PLACES.values():
        if libc.fanotify_mark(fd, _MARK_FLAGS, ctypes.c_uint64(_MASK), -1, os.fsencode(root + place)):
            number = ctypes.get_errno()
            os.close(fd)
            raise OSError(number, os.strerror(number))
    return fd


@dataclass(slots=True)
class Watch:
    """The record of one attempt. `fd`: its fanotify group, if it has one."""

    fd: int | None = None
    usage: Usage = field(default_factory=Usage)
    opened_at: dict[int, float] = field(default_factory=dict)
    has_relatives: bool = False
    """A child or another part has run on this node. It has other mounts, but its files belong to the same work."""
    left_out: Sequence[str] = ()
    """The entries that the save under way may leave out."""
    has_warned: bool = False

    def begin(self, fd: int, blind_from_at: float) -> None:
        """Take a group whose marks have just been set."""
        self.fd, self.usage = fd, Usage(self.opened_at, blind_from_at, time.time())

    def forget(self) -> None:
        """Drop the record, so that all files that exist now count as used."""
        self.opened_at.clear()
        self.usage = Usage(self.opened_at, 0.0, time.time())

    def leave_out(self, names: Sequence[str], *, is_checkpoint: bool) -> bool:
        """Note the choice of a save, and return whether to warn. Neighbours come and go, so only one checkpoint warns; each restore does."""
        is_news = bool(names) and not (is_checkpoint and self.has_warned)
        self.left_out, self.has_warned = names, self.has_warned or (is_news and is_checkpoint)
        return is_news

    def read(self) -> Usage:
        """Take the events that wait, and return all that is known."""
        if self.fd is None or self.has_relatives:
            return Usage()
        try:
            events = os.read(self.fd, READ_BYTES)
        except BlockingIOError:
            return self.usage
        inodes = inodes_in(events)
        if inodes is None or len(events) > READ_BYTES - 2 * _EVENT.size or len(self.opened_at) > INODES_MAX:
            self.forget()
        else:
            self.opened_at.update(dict.fromkeys(inodes, time.time()))
        return self.usage


class TmpWatches:
    """The watches of one node's jobs."""

    def __init__(self, jobs: LocalJobs) -> None:
        self._jobs = jobs
        self._watches: dict[str, Watch] = {}
        self._opening: list[str] = []  # attempts
        self._beside = Tasks()

    def of(self, running: RunningAttempt) -> Watch:
        """Return the watch of an attempt, which may know nothing."""
        return self._watches.setdefault(running.key, Watch())

    def expect(self, running: RunningAttempt) -> None:
        """Watch an attempt that is starting, unless it ends at once."""
        self._end(running.key)  # of an earlier start under this name
        self._note_relatives(running)
        asyncio.get_running_loop().call_later(BEGIN_AFTER_S, self._begin_when_started, running, running.started_at)

    def recover(self) -> None:
        """Watch the attempts that an earlier xosd has started."""
        for running in [one for one in self._jobs.live.values() if one.started.is_set() and self.of(one).fd is None]:
            self._note_relatives(running)
            self._begin_when_started(running, 0.0)

    def _note_relatives(self, running: RunningAttempt) -> None:
        whole = running.part.of if running.part else ""
        served = {running.into, whole, *(one.job for one in parents_in(running.ancestors))} - {""}
        for other in self._jobs.live.values() if served else ():
            is_sibling = other.part is not None and other.part.of == whole
            if other is not running and (is_sibling or other.job in served):
                self.of(other).has_relatives = True
                self.of(running).has_relatives |= is_sibling

    def _begin_when_started(self, running: RunningAttempt, blind_from_at: float) -> None:
        is_never_saved = (
            running.array
            or (running.cards and running.keep_s is None)
            or running.has_display
            or running.into
            or running.own_streams
        )
        if is_never_saved or running.exit is not None or self._jobs.live.get(running.key) is not running:
            return
        if running.started.is_set():
            self._beside.start(self._begin(running, blind_from_at), f"watch the /tmp of {running.key}")
        else:
            asyncio.get_running_loop().call_later(BEGIN_AFTER_S, self._begin_when_started, running, blind_from_at)

    def _has_room(self, running: RunningAttempt) -> bool:
        keys = [*self._opening, *(key for key, one in self._watches.items() if one.fd is not None)]
        own = sum((one.vo, one.user) == (running.vo, running.user) for one in filter(None, map(self._jobs.live.get, keys)))
        return may_take(own, WATCHES_MAX - len(keys))

    async def _begin(self, running: RunningAttempt, blind_from_at: float) -> None:
        if not self._has_room(running):
            return
        disk = scratch.disk_of(self._jobs.paths, self._jobs.accounts.uid_for(running.user, running.vo))
        self._opening.append(running.key)
        try:
            fd = await thread_pools.locally(self._open, running, disk)
        except OSError as error:  # it has ended, or the kernel is older than 5.1
            log.debug("the /tmp of %s is not watched: %s", running.key, error)
            return
        finally:
            self._opening.remove(running.key)
        if fd is not None and self._jobs.live.get(running.key) is running and self.of(running).fd is None:
            self.of(running).begin(fd, blind_from_at)
        elif fd is not None:
            await thread_pools.locally(os.close, fd)

    def _open(self, running: RunningAttempt, disk: Path) -> int | None:
        config = json.loads((self._jobs.bundle_of(running) / "config.json").read_bytes())
        pids = self._jobs.cgroups.pids(self._jobs.group_of(running))
        may_run_containers = not config["linux"]["readonlyPaths"]
        return None if may_run_containers or not pids else open_group(f"/proc/{min(pids)}/root", disk)

    def look(self) -> None:
        """Empty the kernel's queues, and end the watches of attempts that are over."""
        until_s = time.monotonic() + LOOK_S_MAX
        for key, watch in list(self._watches.items()):
            if key not in self._jobs.live:
                self._end(key)
            elif time.monotonic() < until_s:
                watch.read()
                self._watches[key] = self._watches.pop(key)  # the others come first next time
        while sum(len(one.opened_at) for one in self._watches.values()) > ALL_INODES_MAX:
            max(self._watches.values(), key=lambda one: len(one.opened_at)).forget()

    def _end(self, key: str) -> None:
        if (watch := self._watches.pop(key, None)) is not None and watch.fd is not None:
            self._beside.start(thread_pools.locally(os.close, watch.fd), f"end the watch of {key}")  # that takes milliseconds
