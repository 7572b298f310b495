"""Answers `sync` and `syncfs`: makes all changes of the calling user durable, or fails.

The request comes as SYNCFS where the kernel offers that, and on all kernels as an ioctl from the `sync` of jobs (`native/sync.c`).
The ioctl waits for an absent server like any other call. SYNCFS never waits long, because every `sync` of the machine sends it,
including that of a shutdown. Anybody may call: a user neither waits for the files of others, nor hears of their errors. Root syncs all.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import Awaitable
from typing import Final

from xtreemos.xtreemfs.client.cache.attributes import Changed
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.cache.kernel import WHOLE
from xtreemos.xtreemfs.client.jobs.results import ResultSync
from xtreemos.xtreemfs.client.operations.table import Operations
from xtreemos.xtreemfs.client.session.connection import DEADLINE_S, within
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import FuseError, SessionEnded
from xtreemos.xtreemfs.model import volume_of

SYNC_MOUNT: Final = 0x5802
"""_IO('X', 2)"""
OWNER_WAIT_S: Final = 5.0
"""The bound of SYNCFS for root and for the other accounts that are no members."""
MEMBER_WAIT_S: Final = DEADLINE_S


class Syncing:
    """Adds SYNCFS and the ioctl to a mount's operations."""

    def __init__(self, operations: Operations) -> None:
        self._client = operations.client
        self._reported: dict[int, dict[int, int]] = {}
        """Uid -> inode -> how many of its losses that user's `sync` has reported. `fsync` reports them independently."""
        operations.add({"syncfs": self._syncfs})
        operations.offer_ioctl(SYNC_MOUNT, self._ioctl)

    def _syncfs(self, q: m.SyncFs) -> Awaitable[None]:
        is_member = q.uid and not self._client.identities.plain and self._client.identities.name_of("u", q.uid)
        return within(MEMBER_WAIT_S if is_member else OWNER_WAIT_S, self._sync(q))

    async def _ioctl(self, q: m.Ioctl) -> m.IoctlReply:
        await self._sync(q)
        return m.IoctlReply()

    async def _sync(self, q: m.Request) -> None:
        """FuseError: a change could not be stored, now or since the user's last `sync`."""
        client = self._client
        uid = 0 if client.identities.plain else q.uid
        files = ResultSync(client, client.stakes.task_of(q.pid), uid=uid, since_at=0.0)
        await files.adopt_inherited()
        volumes = client.directory.state
        written = [one for one in client.inodes if _is_written(one, uid) and volumes.volume_by_id(volume_of(one.ino)) is not None]
        with contextlib.suppress(SessionEnded):
            for inode in [one for one in written if one.opened.mappers and one.kernel.pages and client.kernel is not None]:
                await client.pages.drop(inode, [WHOLE])  # the kernel first writes back the stores into mappings
        outboxes = [session.outbox for session in client.sessions.values()]
        awaited = [outbox for outbox in outboxes if any(uid in (0, made.what.request.uid) for made in outbox.ahead)]
        failed, *_none = await asyncio.gather(files.sync_files([one.ino for one in written]), *(one.settled() for one in awaited))
        lost_names = [outbox.losses.tell_user(uid) for outbox in outboxes]
        if number := self._report_lost_bytes(uid, written) or (errno.EIO if failed or any(lost_names) else 0):
            raise FuseError(number)

    def _report_lost_bytes(self, uid: int, written: list[Inode]) -> int:
        """Return the errno of a loss of which neither an `fsync` nor the user's `sync` has told yet, or 0."""
        lost = {one.ino: one.data for one in written if one.data is not None and one.data.errors > one.data.told_synced}
        before = self._reported.pop(uid, {})
        if lost:
            self._reported[uid] = {ino: data.errors for ino, data in lost.items()}
        return next((data.error for ino, data in lost.items() if before.get(ino) != data.errors), 0)


def _is_written(inode: Inode, uid: int) -> bool:
    """Tell whether an inode may have changes of a user that are unsynced, or lost."""
    data = inode.data
    has_bytes = data is not None and (data.is_unsynced or data.errors > data.told_synced)
    has_changes = has_bytes or inode.opened.mappers or inode.changed & ~Changed.ATIME
    return bool(has_changes and inode.attr.nlink) and (not uid or inode.opened.may_be_written_by(uid))
