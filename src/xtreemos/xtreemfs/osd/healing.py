"""`osd.heal`: checks a column and its snapshots' old blocks, and replaces each damaged block by a good one from another replica.

The replica stays a current one all the time, so its good blocks remain available to readers and to the other replicas. Healing
restores bytes and changes none: it sets no dirty mark, since recovery after a crash would accept the remaining damage as data.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable

from xtreemos.xtreemfs.capability import Fence
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import SUM_BYTES
from xtreemos.xtreemfs.osd.blocks import sums_of
from xtreemos.xtreemfs.osd.column import Column
from xtreemos.xtreemfs.osd.model import DamageRow, Key
from xtreemos.xtreemfs.osd.past import GROUP, Layer
from xtreemos.xtreemfs.osd.shelf import Shelf
from xtreemos.xtreemfs.osd.sources import Sources, runs
from xtreemos.xtreemfs.osd.store import Entry, Store
from xtreemos.xtreemfs.protocol_repair import PIECE_BYTES, STEP_BYTES, Healed, OsdHashes, OsdHeal

Rebuilds = dict[Key, tuple[int, int]]
"""Columns that are being rebuilt -> the epoch of the order, and the offset at which its next step begins."""


class Heal:
    """One step of `osd.heal`. `pace` is awaited after each piece."""

    def __init__(self, store: Store, sources: Sources, m: OsdHeal, rebuilds: Rebuilds, pace: Callable[[], Awaitable[None]]) -> None:
        self._store, self._sources, self._m, self._rebuilds, self._pace = store, sources, m, rebuilds, pace
        self._key = Key(m.ino, m.column)
        self._bad, self._sent, self._reason = m.bad, 0, ""

    async def run(self) -> Healed:
        """Go on where the order says. FsError: this server cannot read or write the column, or the order is outdated."""
        store, key, m = self._store, self._key, self._m
        store.close_unused(key)  # an open file does not show that it was removed from its folder
        if (shelf := await store.broken_at(key)) is not None:
            with store.disk_errors.translated(key):
                is_restored = await store.restore_length(shelf, key)
            if not is_restored and (at := await self._rebuild(shelf)) >= 0:
                return Healed(0, at, self._bad, self._sent)
        async with store.entry(key) as entry:
            self._check(store.fence(key.ino, entry.column), entry.column is not None)
            if entry.shelf is None:
                return Healed(-1, 0, 0, 0)
            layers = dict(entry.shelf.past.layers(key))
            if not m.layer:
                at = await self._live(entry, entry.shelf)
            else:
                at = await self._layer(entry, entry.shelf, layers[m.layer]) if m.layer in layers else -1
            layer = m.layer if at >= 0 else min((number for number in layers if number > m.layer), default=-1)
            if layer < 0:
                left = DamageRow(*key, 0, "damaged", int(store.now()), self._bad) if self._bad else None
                await store.damage.scrubbed(entry.shelf, key, left)
        return Healed(layer, max(at, 0), self._bad, self._sent, self._reason)

    def _check(self, fence: Fence, _is_there: bool) -> None:
        if fence.layout_version > self._m.version + 1:  # a copy to this server that was not finished has left the next version
            raise FsError(errno.ESTALE, f"the layout of file {self._m.ino:x} has changed")

    async def _fetch(self, block: int, snapshot: int = 0) -> tuple[bytes, int, int] | None:
        """Return a block from another replica, that column's length, and its epoch; None, and count it, if none has the block."""
        m = self._m
        try:
            message = OsdHashes(m.rights, m.column, block * SUM_BYTES, SUM_BYTES, snapshot, standing=True)
            younger = {osd for osd, past in m.sources if 0 < snapshot <= past}
            found, data = await self._sources.ask(message, with_bytes=True, without=younger)
        except FsError as error:
            self._give_up(error.message)
            return None
        self._sent += len(data)
        return bytes(data), found.length, found.epoch

    def _give_up(self, reason: str) -> None:
        self._bad += 1
        self._reason = self._reason or reason

    # -- the live column -------------------------------------------------------------------------------------------------

    async def _live(self, entry: Entry, shelf: Shelf) -> int:
        """Heal a step of the live column; return where to go on, -1 at its end."""
        store, at = self._store, self._m.at
        for _piece in range(STEP_BYTES // PIECE_BYTES):
            async with entry.lock:
                column = entry.column
                if column is None or not column.trusted or at >= column.length:
                    return -1
                with store.disk_errors.translated(self._key):
                    at, bad = await store.thread(column.check, at)
            for block in bad:
                if (found := await self._fetch(block)) is not None:
                    await self._put(entry, shelf, block, *found)
            if bad:
                with store.disk_errors.translated(self._key, sync=True):
                    await store.thread(column.sync)
            await self._pace()
        return at

    async def _put(self, entry: Entry, shelf: Shelf, block: int, data: bytes, length: int, epoch: int) -> None:
        """Write a block if it fits our checksum. If it does not, the checksum is damaged, provided that nobody writes the file."""
        store = self._store
        async with entry.lock:
            column = entry.column
            if column is None or not column.trusted:
                return
            is_still = max(epoch, store.fence(self._key.ino, column).epoch) <= self._m.epoch and length == column.length
            with store.disk_errors.translated(self._key):
                is_done = await store.thread(lambda: column.heal(block, data, is_certain=is_still and self._m.epoch > 0))
            store.space.count(shelf, column)
        if not is_done:
            self._give_up(f"block {block} of the other replica does not fit the checksum, and the file may have been written since")

    # -- old blocks of snapshots -----------------------------------------------------------------------------------------

    async def _layer(self, entry: Entry, shelf: Shelf, layer: Layer) -> int:
        """Heal a step of a layer; return where to go on, -1 at its end."""
        store, key, m = self._store, self._key, self._m
        snapshot = max((number for number in m.snapshots if number <= m.layer), default=0)
        if not snapshot:
            return -1  # no snapshot reads this layer any more
        if layer.length < 0:
            raise FsError(errno.EIO, f"the length of column {key.column} of file {key.ino:x} in a snapshot is lost")
        length = await store.length_then(key, snapshot)
        with store.disk_errors.translated(key):
            groups = [group for group in await store.thread(shelf.past.groups, key, m.layer) if group * PIECE_BYTES >= m.at]
        for group in groups[: STEP_BYTES // PIECE_BYTES]:
            good: dict[int, bytes] = {}
            for block in await store.bad_past(entry, m.layer, group):
                if (found := await self._fetch(block, snapshot) if block * SUM_BYTES < length else (b"", length, 0)) is None:
                    continue
                if found[1] == length:
                    good[block] = found[0]
                else:
                    self._give_up("the other replica has another length in the snapshot")
            if good:
                await store.replace_past(entry, m.layer, good)
            await self._pace()
        rest = groups[STEP_BYTES // PIECE_BYTES :]
        return rest[0] * GROUP * SUM_BYTES if rest else -1

    # -- a column that is gone from its disk -----------------------------------------------------------------------------

    async def _rebuild(self, shelf: Shelf) -> int:
        """Copy a step of the column into spare files, which replace the lost ones at the end; return where to go on, or -1."""
        store, key, m = self._store, self._key, self._m
        at = m.at if not m.layer and self._rebuilds.pop(key, None) == (m.epoch, m.at) else 0
        if not m.epoch:
            raise FsError(errno.EBUSY, f"file {key.ino:x} is being written")
        is_continued = False
        with store.disk_errors.translated(key):
            column = await store.thread(lambda: shelf.open_spare(key, is_fresh=not at))
            try:
                at = await self._fill(shelf, column, at)
                if is_continued := at >= 0:
                    self._rebuilds[key] = m.epoch, at
                else:
                    column.raise_fence(Fence(m.epoch, m.version))
                    await store.thread(column.sync)
                    await store.adopt_spare(shelf, column, self._check)
            finally:
                column.close()
                if not is_continued:
                    await store.thread(shelf.remove_spare, key)
        return at

    async def _fill(self, shelf: Shelf, column: Column, at: int) -> int:
        store, m, mark = self._store, self._m, shelf.marks.mark(self._key)
        for _piece in range(STEP_BYTES // PIECE_BYTES):
            found, data = await self._sources.ask(OsdHashes(m.rights, m.column, at, PIECE_BYTES), with_bytes=True)
            if found.epoch > m.epoch:
                raise FsError(errno.EBUSY, f"file {m.ino:x} is being written")
            if mark is not None and mark.clean and mark.length != found.length:
                raise FsError(errno.EIO, f"the other replica of file {m.ino:x} has {found.length} bytes, not {mark.length}")
            store.space.admit(shelf, len(data))
            for begin, part, is_hole in runs(found, data):
                if not is_hole:
                    await store.thread(column.write, begin, part, sums_of(part, begin))
            self._sent += len(data)
            at = found.at + -(-len(data) // SUM_BYTES) * SUM_BYTES
            if at >= found.length:
                await store.thread(column.truncate, found.length)
                return -1
            await self._pace()
        return at
