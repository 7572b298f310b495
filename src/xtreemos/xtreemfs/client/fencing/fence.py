"""A lock may protect any file, so whoever has lost a lock changes nothing in the mount any more.

A job that has lost a lock is refused as a whole, and killed (`jobs.lockholders`). Outside jobs the rule applies to the processes
that share the lock (`sharers`), until they have closed the locked file:

- their changes fail with EIO, including those that were waiting for the server;
- their changes at other MRCs wait while it is uncertain whether the lock still stands.

In both cases, the pages that the holders store through shared mappings are never written back. All mappings of a file on a node
share their pages, so the stores of other programs into that file are lost too, and reported. For SQLite see `wal_index`. The bytes
and names that the mount had accepted before the outage are the subject of `JobWrites.lost_locks`.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import inspect
import logging
import os
import sys
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, Final, NamedTuple

from xtreemos.xtreemfs.client.access import CHANGES
from xtreemos.xtreemfs.client.fencing.handle_program import GET_HANDLE
from xtreemos.xtreemfs.client.fencing.sharers import Sharers
from xtreemos.xtreemfs.client.ledger import job_key
from xtreemos.xtreemfs.client.operations.table import Operations
from xtreemos.xtreemfs.client.session.session import LOSING_S
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.constants import WRITE_CACHE
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.replies import ROUTES
from xtreemos.xtreemfs.fuse.slow import SlowRequest
from xtreemos.xtreemfs.model import volume_of

log = logging.getLogger(__name__)

FENCED: Final = CHANGES | {"open", "copy_file_range"}
FENCED_OPCODES: Final = frozenset(op for op, (name, _encode) in ROUTES.items() if name in FENCED)
LOOK_S: Final = 0.25
SEARCH_S: Final = LOSING_S / 2  # a loss takes two searches
"""A process that cannot be examined within this time counts as a holder of its own user's locks."""
BYSTANDERS_MAX: Final = 4096


class Suspects(NamedTuple):
    """The open files of programs outside jobs whose locks are lost, or may be."""

    lost: frozenset[int]
    uncertain: frozenset[int]


def is_reading(q: m.Request) -> bool:
    """Tell whether a request of a FENCED kind changes nothing."""
    return isinstance(q, m.Open) and not q.flags & (os.O_ACCMODE | os.O_TRUNC)


class Fence:
    """Stands directly before the operations that change something."""

    def __init__(self, operations: Operations, mountpoint: Path) -> None:
        self._client, self._handles, self._files = operations.client, operations.handles, operations.handles.files
        self._sharers = functools.cache(functools.partial(Sharers, mountpoint, self._files))
        """By uid."""
        self._losing: list[Collection[int]] = []
        """Open files whose loss the lock book is about to record."""
        self._bystanders: dict[tuple[int, tuple[int, int] | None], frozenset[int]] = {}
        """(thread, `_life_of`) -> the open files whose locks it is known not to share."""
        for name in FENCED:
            setattr(operations, name, self._fenced(getattr(operations, name)))
        operations.offer_ioctl(GET_HANDLE, lambda q: m.IoctlReply(data=q.fh.to_bytes(8, sys.byteorder)))
        self._client.recall.on_losing_locks(self._stop_holders)

    def _fenced(self, handler: Callable[[Any], Any]) -> Callable[[Any], Any]:
        book, sessions = self._client.locks, self._client.sessions

        def fenced(q: Any) -> Any:
            may_apply = book.has_lost or self._losing or (len(sessions) > 1 and len(book))
            return self._check(q, handler) if may_apply and self._needs_search(q) else handler(q)

        return fenced

    def _suspects(self, q: m.Request) -> Suspects:
        """A change at a lock's own MRC need not be held back, because it waits for the session."""
        client = self._client
        lapsed = [mrc for mrc, session in client.sessions.items() if not session.valid_ns()]
        volume = client.directory.state.volume_by_id(volume_of(client.ino_of(q.nodeid))) if lapsed else None
        elsewhere = [mrc for mrc in lapsed if volume is None or mrc != volume.mrc]
        uncertain = client.locks.handles_of(row for mrc in elsewhere for row in client.locks.rows(mrc))
        return Suspects(self._outside_jobs(client.locks.lost_handles().union(*self._losing)), self._outside_jobs(uncertain))

    def _outside_jobs(self, handles: Collection[int]) -> frozenset[int]:
        return frozenset(fh for fh in handles if not self._client.ledger.locker(fh))

    def _needs_search(self, q: m.Request) -> bool:
        if is_reading(q) or not q.pid:
            return False
        if isinstance(q, m.Write) and (q.write_flags & WRITE_CACHE or q.fh in self._client.locks.lost_handles()):
            return False  # the handler judges these by their open files
        lost, uncertain = self._suspects(q)
        return bool(lost or uncertain) and not lost | uncertain <= self._bystanders.get((q.pid, _life_of(q.pid)), frozenset())

    async def _check(self, q: m.Request, handler: Callable[[Any], Any]) -> Any:
        while self._needs_search(q):
            suspects = self._suspects(q)
            handles = suspects.lost | suspects.uncertain
            shared = await self._shared_by(q.uid, q.pid, handles)
            if shared & suspects.lost:
                raise FuseError(errno.EIO)
            if not shared:
                if len(self._bystanders) >= BYSTANDERS_MAX:
                    self._bystanders.clear()
                self._bystanders[q.pid, _life_of(q.pid)] = handles
            while shared and self._suspects(q) == suspects:
                await asyncio.sleep(LOOK_S)
        answer = handler(q)
        return await answer if inspect.isawaitable(answer) else answer

    async def _shared_by(self, uid: int, thread: int, handles: Collection[int]) -> set[int]:
        if not handles or self._client.stakes.job_of(thread):
            return set()
        uid = 0 if self._client.identities.plain else uid
        try:
            async with asyncio.timeout(SEARCH_S):
                return await self._sharers(uid).shared_by(thread, handles)
        except TimeoutError:
            log.warning("process %d could not be examined in time, and counts as the holder of its user's lost locks", thread)
            return self._opened_by(uid, handles)

    def _opened_by(self, uid: int, handles: Collection[int]) -> set[int]:
        return {fh for fh in handles if fh in self._files and self._files[fh].uid == uid}

    async def _stop_holders(self, handles: Collection[int]) -> None:
        """These open files lose their locks. Fail the holders' waiting changes before the reopened session would carry them out."""
        self._losing.append(handles)
        try:
            users = {self._files[fh].uid for fh in handles if fh in self._files}
            await asyncio.gather(*(self._fence_mappings(uid, self._opened_by(uid, handles)) for uid in users))
            kernel, outside = self._client.kernel, self._outside_jobs(handles)
            if kernel is not None:
                kernel.start_all_requests()
                threads = {call.pid: call.uid for call in kernel.slow_requests() if _is_change(call)}
                shared = await asyncio.gather(*(self._shared_by(uid, thread, outside) for thread, uid in threads.items()))
                holders = {thread for thread, found in zip(threads, shared, strict=True) if found}
                kernel.abort(lambda call: _is_change(call) and call.pid in holders, errno.EIO)
        finally:
            self._losing.remove(handles)

    async def _fence_mappings(self, uid: int, handles: Collection[int]) -> None:
        """Mark a user's open files through which the holders may have shared mappings. Write-back names no process."""
        openers = {fh: handle.opener for fh, handle in self._files.items() if handle.maps and handle.uid == uid}
        try:
            async with asyncio.timeout(SEARCH_S):
                held = await self._held(uid, openers, handles) if openers else set()
        except TimeoutError:
            log.warning("the mappings of a lost lock's holders were not found in time; no mapping of uid %d is written", uid)
            held = set(openers)
        for fh in held & self._files.keys():
            self._handles.fence(fh)

    async def _held(self, uid: int, openers: dict[int, int], locks: Collection[int]) -> set[int]:
        """Return the open files that a holder of `locks` has opened, or has a descriptor of. A mapping outlasts its descriptor."""
        descriptors = await self._sharers(uid).all_descriptors(openers)
        jobs, outside = {self._client.ledger.locker(fh) for fh in locks}, self._outside_jobs(locks)
        holders = set()
        for thread in {*openers.values(), *(one.pid for one in descriptors)} - {0}:
            task = self._client.stakes.task_of(thread)
            if job_key(task) in jobs if task else await self._shared_by(uid, thread, outside):
                holders.add(thread)
        held = {fh for fh, thread in openers.items() if thread in holders}
        for descriptor in descriptors:
            if descriptor.pid in holders and (rest := openers.keys() - held):
                held |= await self._sharers(uid).handles_of(descriptor, rest)
        return held


def _life_of(thread: int) -> tuple[int, int] | None:
    """Tell a thread from later ones with its id, by the inode of its folder in /proc. Its start time could not be read without waiting.

    If the kernel evicts that inode, the thread is only examined again.
    """
    try:
        folder = os.stat(f"/proc/{thread}")
    except (FileNotFoundError, ProcessLookupError):
        return None
    return folder.st_ino, folder.st_ctime_ns


def _is_change(call: SlowRequest) -> bool:
    return call.opcode in FENCED_OPCODES and call.has_caller and call.pid != 0
