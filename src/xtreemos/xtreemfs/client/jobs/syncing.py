"""Makes durable what a job may have written, for its checkpoint, without crowding out the calls of other programs."""

from __future__ import annotations

import asyncio
import errno
from collections import defaultdict
from collections.abc import Awaitable
from typing import Final

from xtreemos.foundation.cancelling import side_by_side, until_one_ends
from xtreemos.xtreemfs.client.cache.attributes import Changed
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.jobs.within import Within
from xtreemos.xtreemfs.client.session.outbox import Outbox
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import CHECKPOINTS_PREFIX, volume_of

AT_ONCE_MAX: Final = 16  # files, for all jobs of one user together
ROUNDS_MAX: Final = 3
STALLED_S: Final = 15.0


class Syncing:
    """The syncs for checkpoints on one mount. The methods raise FuseError."""

    def __init__(self) -> None:
        self._turns = defaultdict[int, asyncio.Semaphore](lambda: asyncio.Semaphore(AT_ONCE_MAX))

    async def ahead(self, within: Within) -> None:
        """Sync while the job still runs, so that little is left for its pause."""
        for _round in range(ROUNDS_MAX):
            if await self.sync(within) <= AT_ONCE_MAX:
                return

    async def sync(self, within: Within) -> int:
        """Sync all files that a job of this user may have written; return their number.

        The changes of other users are left alone, because they may be waiting for a server that this user does not need.
        """
        client, uid = within.client, within.asker.uid
        outboxes = [session.outbox for session in client.sessions.values()]
        await side_by_side(Outbox.settled, [one for one in outboxes if any(made.what.request.uid == uid for made in one.ahead)])
        user = client.identities.name_of("u", uid) or ""
        inodes = [inode for inode in client.inodes if _needs_sync(within, inode, user)]
        left = iter(inodes)

        async def work(_worker: int) -> None:
            for inode in left:
                async with self._turns[uid]:
                    await within.sync(inode)

        await side_by_side(work, range(AT_ONCE_MAX))
        return len(inodes)


def _needs_sync(within: Within, inode: Inode, user: str) -> bool:
    """Tell whether a file has changes that are not durable, and that a job of `user` may have made. The mount does not know which job did."""
    if inode.data is None or not inode.attr.nlink or not (inode.data.is_unsynced or inode.changed & ~Changed.ATIME):
        return False
    if not inode.opened.may_be_written_by(within.asker.uid):
        return False
    record = within.client.directory.state.volume_by_id(volume_of(inode.ino))
    return record is not None and not record.name.startswith(CHECKPOINTS_PREFIX) and (record.kind != "home" or record.owner == user)


async def unless_stalled(work: Awaitable[None], within: Within, stalled_s: float = STALLED_S) -> None:
    """Wait for `work` while it makes progress. FuseError(ETIMEDOUT) ends it otherwise, so that no job stays frozen through an outage."""

    async def watch() -> None:
        seen = -1
        while seen != within.step_count:
            seen = within.step_count
            await asyncio.sleep(stalled_s)
        raise FuseError(errno.ETIMEDOUT)

    await until_one_ends(work, watch())
