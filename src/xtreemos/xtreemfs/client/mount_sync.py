"""Answers the `sync` command of jobs (`native/sync.c`): makes all changes of the calling user durable, or fails.

The request is an ioctl, which waits for an absent server like any other call. Anybody may call: a user neither waits for the
files of others, nor hears of their errors. Root syncs all.

The mount does not ask the kernel for SYNCFS. sync(2) visits every file system of the machine, in all mount namespaces, and waits
for that answer without a timeout. A stopped mount process would therefore block the owner's `sync` and shutdown.
Source: ksys_sync in the kernel's fs/sync.c; fuse_sync_fs and fuse_syncfs_enable in fs/fuse/inode.c.

A job that has lost a change is told so at every call, from the record that also fails the job. For other programs see `user_losses`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import time
from typing import Final

from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.values.attempt_names import main_process_of
from xtreemos.xtreemfs.client.cache.attributes import Changed
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.cache.kernel import WHOLE
from xtreemos.xtreemfs.client.callers import process_began_s
from xtreemos.xtreemfs.client.jobs.results import ResultSync
from xtreemos.xtreemfs.client.operations.table import Operations
from xtreemos.xtreemfs.client.user_losses import Login
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import FuseError, SessionEnded
from xtreemos.xtreemfs.model import volume_of

SYNC_MOUNT: Final = 0x5802
"""_IO('X', 2)"""


class MountSync:
    """Adds the ioctl to a mount's operations."""

    def __init__(self, operations: Operations) -> None:
        self._client = operations.client
        operations.offer_ioctl(SYNC_MOUNT, self._sync)

    async def _sync(self, q: m.Ioctl) -> m.IoctlReply:
        """FuseError: a change could not be stored, now or earlier."""
        stakes, asked_s = self._client.stakes, boot_clock_s()
        uid, task, losses = 0 if self._client.identities.plain else q.uid, stakes.task_of(q.pid), stakes.user_losses
        is_stored = await self._store(uid, task)
        if task:
            began_at = await _job_began_at(q.pid)
            has_lost = losses.has_lost(uid, asked_s) or stakes.loss_of(task, began_at) is not None
        else:
            has_lost = losses.has_news(login := await _login_of(uid, q.pid))
            if has_lost:
                losses.note_told(login, boot_clock_s())
        if has_lost or not is_stored:
            raise FuseError(errno.EIO)
        return m.IoctlReply()

    async def _store(self, uid: int, task: str) -> bool:
        """Wait until a user's changes are durable or lost. False: a file could not be synced."""
        client = self._client
        files = ResultSync(client, task, uid=uid, since_at=0.0)
        await files.adopt_inherited()
        volumes = client.directory.state
        written = [one for one in client.inodes if _is_written(one, uid) and volumes.volume_by_id(volume_of(one.ino)) is not None]
        with contextlib.suppress(SessionEnded):
            for inode in [one for one in written if one.opened.mappers and one.kernel.pages and client.kernel is not None]:
                await client.pages.drop(inode, [WHOLE])  # the kernel first writes back the stores into mappings
        outboxes = [session.outbox for session in client.sessions.values()]
        awaited = [outbox for outbox in outboxes if any(uid in (0, made.what.request.uid) for made in outbox.ahead)]
        failed, *_none = await asyncio.gather(files.sync_files([one.ino for one in written]), *(one.settled() for one in awaited))
        return not failed


async def _job_began_at(thread: int) -> float:
    """Return when a thread's job began, in seconds since 1970; the time of the boot if that is not known."""
    booted_at = time.time() - boot_clock_s()
    try:
        return booted_at + (await process_began_s(main_process_of(thread)) or 0.0)
    except OSError:
        return booted_at


async def _login_of(uid: int, thread: int) -> Login:
    """Return a thread's login. One whose first process has ended counts as old as the boot."""
    try:
        session = os.getsid(thread) if thread else 0
    except ProcessLookupError:
        session = 0
    return Login(uid, session, await process_began_s(session) or 0.0)


def _is_written(inode: Inode, uid: int) -> bool:
    """Tell whether an inode may have changes of a user that are unsynced."""
    data = inode.data
    has_bytes = data is not None and data.is_unsynced
    has_changes = has_bytes or inode.opened.mappers or inode.changed & ~Changed.ATIME
    return bool(has_changes and inode.attr.nlink) and (not uid or inode.opened.may_be_written_by(uid))
