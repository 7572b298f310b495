"""What an OSD remembers of files as a whole: below which epoch nobody may write any more, and which are deleted.

It is noted on every disk, so that it is known whichever is missing at a start.
"""

from __future__ import annotations

import asyncio
import errno
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from weakref import WeakValueDictionary

import msgspec

from xtreemos.xtreemfs.auth.capability import Fence, FileFence
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import WIDTH_MAX
from xtreemos.xtreemfs.osd.disk_store import DiskStore
from xtreemos.xtreemfs.osd.marks import fence_row, gone_row

FENCES_MAX = 65536
"""Kept in memory; others are read from the disks again."""

REVIVE_S = 30
"""A metadata server has long given up a call that is so old."""

Commit = Callable[[DiskStore, dict[bytes, bytes | None]], Awaitable[None]]


def unlinked_epoch(shelf: DiskStore, ino: int) -> int:
    """Return the `FileFence.unlinked_epoch` that a disk has of a file; 0 if it has none."""
    row = shelf.marks.table.get(fence_row(ino))
    try:
        return msgspec.msgpack.decode(row, type=FileFence).unlinked_epoch if row is not None else 0
    except msgspec.MsgspecError:  # it is only evidence, and a damaged row must not stop a fence or a listing
        return 0


class Fences:
    """See the module."""

    def __init__(self, shelves: Sequence[DiskStore], commit: Commit, now: Callable[[], float]) -> None:
        self._shelves = shelves
        self._commit = commit
        self._now = now
        self._known: OrderedDict[int, Fence] = OrderedDict()
        self._locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()
        gone = [{ino for ino, _at in shelf.marks.gone()} for shelf in shelves]
        self._gone = set[int]().union(*gone)
        self.left = {ino for shelf in shelves for ino in shelf.marks.removals()} | (self._gone - gone[0].intersection(*gone))
        """Deleted files that were not removed everywhere at the start. A disk that was away has not heard the word."""

    def is_gone(self, ino: int) -> bool:
        """Whether the file was deleted, as far as that is remembered."""
        return ino in self._gone

    def of(self, ino: int) -> Fence:
        """The fence of a file. FsError(ESTALE): it was deleted."""
        if ino in self._gone:
            raise FsError(errno.ESTALE, f"file {ino:x} was deleted")
        found = self._known.get(ino)
        if found is None:
            rows = [shelf.marks.fence(ino) for shelf in self._shelves]  # that of a disk which was away may be old
            found = self._known[ino] = Fence(max(row.epoch for row in rows), max(row.layout_version for row in rows))
            while len(self._known) > FENCES_MAX:
                self._known.popitem(last=False)
        return found

    async def put(self, ino: int, epoch: int, layout_version: int = 0) -> None:
        """Let nobody with a smaller epoch write from now on, and nobody who knows an older layout do anything; returns when that is durable."""
        async with self._locks.setdefault(ino, asyncio.Lock()):  # one at a time: a caller that asks for the same must not be told before it is durable
            old = self.of(ino)
            fence = Fence(max(epoch, old.epoch), max(layout_version, old.layout_version))
            if fence != old:
                await self._keep_all(ino, fence, self.unlinked_epoch(ino))
                self._known[ino] = fence

    def unlinked_epoch(self, ino: int) -> int:
        """Return the epoch at which a file that only snapshots have was deleted; 0 for any other file."""
        return max(unlinked_epoch(shelf, ino) for shelf in self._shelves)

    async def unlink(self, ino: int, epoch: int) -> None:
        """Record durably that only snapshots have a file. Nothing is refused because of it: they are still read, healed and copied."""
        async with self._locks.setdefault(ino, asyncio.Lock()):
            if not self.is_gone(ino):
                await self._keep_all(ino, self.of(ino), max(epoch, self.unlinked_epoch(ino)))

    async def _keep_all(self, ino: int, fence: Fence, unlinked: int) -> None:
        row = FileFence(fence.epoch, fence.layout_version, unlinked) if unlinked else fence
        await asyncio.gather(*(self._keep(shelf, ino, row) for shelf in self._shelves))

    async def _keep(self, shelf: DiskStore, ino: int, fence: Fence) -> None:
        try:
            await self._commit(shelf, dict(shelf.fence_rows(ino, fence)))
        except OSError as error:
            if error.errno != errno.EROFS:  # nobody writes there until it is mounted anew, and then no session of today is left
                raise

    def delete(self, inos: Iterable[int]) -> None:
        """Refuse everything about files from now on. `tell` makes it durable."""
        self._gone.update(inos)
        for ino in inos:
            self._known.pop(ino, None)

    async def tell(self, shelf: DiskStore, inos: Iterable[int], width: int = WIDTH_MAX) -> None:
        """Have a disk know durably that files, whose layouts have `width` columns at most, are deleted and to be removed. FsError(EROFS)."""
        rows: dict[bytes, bytes | None] = {}
        for ino in inos:
            if shelf.marks.removal(ino) < width:
                rows |= shelf.rows_of_gone(ino, int(self._now()), width)
        try:
            await self._commit(shelf, rows)
        except OSError as error:
            if error.errno != errno.EROFS:
                raise
            raise FsError(errno.EROFS, "a disk of this OSD takes no writes, so nothing is deleted there", "ask again when it is mounted anew") from error

    async def revive(self, ino: int, fence: Fence) -> None:
        """Accept a deleted file again, behind a fence. FsError(EAGAIN): the deletion is not finished, or a repeated order may still come."""
        if ino not in self._gone:
            return
        for shelf in self._shelves:
            if shelf.marks.removal(ino) or self._now() - REVIVE_S < shelf.marks.gone_at(ino) <= self._now():
                raise FsError(errno.EAGAIN, f"file {ino:x} was deleted here a moment ago")
        for shelf in self._shelves:
            await self._commit(shelf, {**shelf.fence_rows(ino, fence), gone_row(ino): None})
        self._gone.discard(ino)

    def forget(self, inos: Iterable[int]) -> None:
        """Remember no more that files were deleted: nobody can have a capability of them."""
        self._gone.difference_update(inos)
