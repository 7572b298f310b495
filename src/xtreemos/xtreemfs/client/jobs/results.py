"""Syncs the files that one job has changed, as if the job had called `fsync` on each. Losses reach `JobWrites` as from any sync."""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from xtreemos.foundation.util.async_tasks import side_by_side, until_one_ends
from xtreemos.xtreemfs.client.cache.attributes import Changed
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.mount import Client
from xtreemos.xtreemfs.client.operations.files import sync_bytes
from xtreemos.xtreemfs.client.unsynced import Change
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.model import Request
from xtreemos.xtreemfs.model import Level

log = logging.getLogger(__name__)

AT_ONCE_MAX: Final = 32  # files of one job
AGAIN_S: Final = 1.0
ROUNDS_MAX: Final = 3
STALLED_S: Final = 15.0
GONE: Final = frozenset({errno.ENOENT, errno.ESTALE})


class ResultSync:
    """One request to sync the changes that a job has made since a time. `uid` is the job's local user."""

    def __init__(self, client: Client, job: str, *, uid: int, since_at: float) -> None:
        self._client, self._unsynced = client, client.stakes.unsynced
        self._job, self._uid, self._since_at = job, uid, since_at
        self.step_count = 0
        """Counts the finished steps: a measure of progress."""

    async def catch_up(self) -> None:
        """Sync a job that keeps writing, until little is left."""
        for _round in range(ROUNDS_MAX):
            await self.run(with_earlier=True)
            if len(self._unsynced.of(self._job, self._since_at)) <= AT_ONCE_MAX:
                return

    async def confirm(self) -> None:
        """Return when all changes of a frozen job are durable. FuseError(EIO): the job has lost one, now or earlier."""
        await self.run(with_earlier=True)
        await self._client.stakes.drain(self._job)
        if self._client.stakes.loss_of(self._job, self._since_at) is not None:
            raise FuseError(errno.EIO)

    async def run(self, *, with_earlier: bool = False) -> None:
        """Return when the changes so far are durable, or one is lost. After a cancellation, the finished files stay synced.

        A refused sync, as of a file that its user may no longer read, is retried until `JobWrites` knows that the OSDs have synced
        the file by themselves. `with_earlier` includes the changes from before the job's start, which are those of its rollback.
        """
        unsynced = self._unsynced
        await self.adopt_inherited()
        changes = unsynced.of(self._job, 0.0 if with_earlier else self._since_at)
        while changes and self._client.stakes.loss_of(self._job, self._since_at) is None:
            if failed := await self._sync_all(changes):
                await asyncio.sleep(AGAIN_S)
            changes = [change for change in failed if unsynced.has(change.job, change.ino)]

    async def adopt_inherited(self) -> None:
        """Return when the files that the job changed under an earlier mount process count as unsynced files of this one."""
        unsynced = self._unsynced
        while inos := list(unsynced.inherited(self._job)):
            with unsynced.syncing(inos):
                await side_by_side(self._adopt, inos, AT_ONCE_MAX)
            if unsynced.inherited(self._job):
                await asyncio.sleep(AGAIN_S)

    async def sync_files(self, inos: list[int]) -> list[int]:
        """Sync files once, whoever has changed them; return those for which that has failed."""
        are_done = await side_by_side(lambda ino: self._is_done(ino, self._sync(ino)), inos, AT_ONCE_MAX)
        return [ino for ino, is_done in zip(inos, are_done, strict=True) if not is_done]

    async def _sync_all(self, changes: list[Change]) -> list[Change]:
        """Return the changes whose sync has failed."""
        left, failed = iter(changes), []

        async def work(_worker: int) -> None:
            for change in left:
                if await self._is_done(change.ino, self._sync(change.ino)):
                    self._unsynced.remove(change)
                else:
                    failed.append(change)

        with self._unsynced.syncing([change.ino for change in changes]):
            await side_by_side(work, range(min(len(changes), AT_ONCE_MAX)), AT_ONCE_MAX)
        return failed

    async def _sync(self, ino: int) -> None:
        inode = self._client.inodes.get(ino)
        if inode is None or not inode.attr.nlink:  # the mount forgets no inode that has unsynced changes
            return
        if inode.data is not None and (inode.data.is_unsynced or inode.unborn is not None):
            if self._uid:  # root is nobody in the VO
                inode.opened.note_sync(self._uid)
            if inode.unborn is not None:
                inode.unborn.prepare_sync(ino)
            await sync_bytes(inode, inode.data)
        if inode.changed & ~Changed.ATIME:
            await self._client.updates.surely(inode)

    async def _adopt(self, ino: int) -> None:
        """Turn a file that the job changed under an earlier mount process into an ordinary unsynced file."""
        if await self._is_done(ino, self._mark_unsynced(ino)):
            self._unsynced.end_inherited(self._job, ino)

    async def _mark_unsynced(self, ino: int) -> None:
        client = self._client
        inode = client.inodes.get(ino)
        if inode is None or inode.layout is None:
            inode = await self._fetch(ino)
        client.data_of(inode).inherit_unsynced(self._unsynced.boots)
        client.stakes.note(self._job, ino)

    async def _fetch(self, ino: int) -> Inode:
        """Ask the MRC for a file's present attributes and layout."""
        asker = Request(0, 0, self._uid, self._uid, 0)
        return await self._client.grants.acquire(self._client.session_of(ino), ino, asker, Level.READ, "")

    async def _is_done(self, ino: int, work: Awaitable[None]) -> bool:
        """Await work on a file; tell whether the work has succeeded, or the file has been removed."""
        try:
            await work
        except FuseError as error:
            log.debug("inode %x is not synced for its job: %r", ino, error)
            if not await self._is_removed(ino):
                return False
        self.step_count += 1
        return True

    async def _is_removed(self, ino: int) -> bool:
        """Only the MRC can tell: an OSD's ESTALE may also mean that the layout or the lease has changed."""
        try:
            return not (await self._fetch(ino)).attr.nlink
        except FuseError as error:
            return error.errno in GONE


async def unless_stalled(work: Awaitable[None], progress: Callable[[], int], stalled_s: float = STALLED_S) -> None:
    """Wait for `work` while `progress` grows. FuseError(ETIMEDOUT) ends it otherwise, so that no job stays frozen through an outage."""

    async def watch() -> None:
        seen = -1
        while seen != progress():
            seen = progress()
            await asyncio.sleep(stalled_s)
        raise FuseError(errno.ETIMEDOUT)

    await until_one_ends(work, watch())
