"""`osd.heal`: checks a column and its snapshots' old blocks, and replaces each damaged block by a good one from another replica.

The replica stays a current one all the time, so its good blocks remain available to readers and to the other replicas. Healing
restores bytes and changes none: it sets no dirty mark, since recovery after a crash would accept the remaining damage as data.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import NamedTuple

import msgspec

from xtreemos.xtreemfs.auth.capability import Fence
from xtreemos.xtreemfs.checksums import sums_of
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import FILE_BYTES_MAX, SUM_BYTES
from xtreemos.xtreemfs.osd.column import Column
from xtreemos.xtreemfs.osd.disk_store import DiskStore
from xtreemos.xtreemfs.osd.model import DamageRow, Key
from xtreemos.xtreemfs.osd.packed import is_packed
from xtreemos.xtreemfs.osd.snapshot_blocks import GROUP, Layer
from xtreemos.xtreemfs.osd.sources import Sources, clipped, runs
from xtreemos.xtreemfs.osd.store import Entry, Store
from xtreemos.xtreemfs.protocol.repair import PIECE_BYTES, STEP_BYTES, Healed, OsdCondemn, OsdHashes, OsdHeal

log = logging.getLogger(__name__)

Rebuilds = dict[Key, tuple[int, int]]
"""Columns that are being rebuilt -> the epoch of the order, and the offset at which its next step begins."""


class _Offer(NamedTuple):
    """A block of another replica, with the length and the epoch of its column."""

    data: bytes
    length: int
    epoch: int
    is_current: bool


def _agreed(offers: list[_Offer]) -> _Offer | None:
    """Return the block that all current replicas have offered, with their largest epoch; None if they differ."""
    current = [offer for offer in offers if offer.is_current]
    return max(current) if len({offer[:2] for offer in current}) == 1 else None


async def condemn(store: Store, m: OsdCondemn) -> None:
    """Carry out `osd.condemn`. The blocks are then listed, refused to readers and copies, and healed like any damaged ones. FsError."""
    key = Key(m.ino, m.column)
    async with store.entry(key) as entry, entry.lock:
        column, shelf = entry.column, entry.shelf
        if column is None or shelf is None or not column.trusted or store.fence(key.ino, column).epoch > m.epoch:
            return
        if not (blocks := [block for block in m.blocks if block * SUM_BYTES < column.length]):
            return
        with store.disk_errors.translated(key, sync=True):
            if is_packed(column):
                column = await store.unpack(entry, shelf, is_clean=True)
            for block in blocks:
                await store.thread(column.condemn, block)
            await store.thread(column.sync)
        await store.damage.report(shelf, DamageRow(*key, blocks[0], "damaged", int(store.now()), len(blocks)))


class Heal:
    """One step of `osd.heal`. `sources` are the current replicas, and the outdated ones; `pace` is awaited after each piece."""

    def __init__(
        self, store: Store, sources: tuple[Sources, Sources], m: OsdHeal, rebuilds: Rebuilds, pace: Callable[[], Awaitable[None]]
    ) -> None:
        self._store, self._m, self._rebuilds, self._pace = store, m, rebuilds, pace
        self._sources = sources[0]
        self._current, self._outdated = (some.each() for some in sources)
        self._key, self._is_unchecked = Key(m.ino, m.column), False
        self._bad, self._sent, self._reason = m.bad, 0, ""
        self._end = m.needed or FILE_BYTES_MAX
        self._refusal = "no other replica has the block"
        """Why the current replicas could not supply the last block."""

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
        return Healed(layer, max(at, 0), self._bad, self._sent, self._reason, self._is_unchecked)

    def _check(self, fence: Fence, _is_there: bool) -> None:
        if fence.layout_version > self._m.version + 1:  # a copy to this server that was not finished has left the next version
            raise FsError(errno.ESTALE, f"the layout of file {self._m.ino:x} has changed")

    async def _offers(self, block: int, snapshot: int = 0) -> AsyncIterator[_Offer]:
        """Yield a block as each current replica has it, then as each outdated one has it."""
        m = self._m
        message = OsdHashes(m.rights, m.column, block * SUM_BYTES, SUM_BYTES, snapshot, standing=True)
        younger = {osd for osd, past in m.sources if 0 < snapshot <= past}
        for sources in (*self._current, *self._outdated):
            is_current = sources in self._current
            try:
                asked = message if is_current else msgspec.structs.replace(message, rights=m.outdated_rights or m.rights)
                found, data = clipped(await sources.ask(asked, with_bytes=True, without=younger), m.needed)
            except FsError as error:
                self._refusal = error.message if is_current else self._refusal
                continue
            self._sent += len(data)
            if is_current:
                self._refusal = f"block {block} differs between the replicas, or the file has been written since"
            size = min(SUM_BYTES, found.length - message.at)  # a hole comes without bytes, and equals a block of zeros
            yield _Offer(bytes(data).ljust(size, b"\0"), found.length, found.epoch, is_current)

    def _give_up(self) -> None:
        self._bad += 1
        self._reason = self._reason or self._refusal

    # -- the live column -------------------------------------------------------------------------------------------------

    async def _live(self, entry: Entry, shelf: DiskStore) -> int:
        """Heal a step of the live column; return where to go on, -1 at its end."""
        store, at = self._store, self._m.at
        for _piece in range(STEP_BYTES // PIECE_BYTES):
            async with entry.lock:
                column = entry.column
                self._is_unchecked = column is not None and not column.trusted
                if column is None or not column.trusted or at >= min(column.length, self._end):
                    return -1
                with store.disk_errors.translated(self._key):
                    at, bad = await store.thread(column.check, at)
                    bad = [block for block in bad if block * SUM_BYTES < self._end]
                    if bad and is_packed(column):
                        column = await store.unpack(entry, shelf, is_clean=True)
            for block in bad:
                await self._block(entry, shelf, block)
            if bad:
                with store.disk_errors.translated(self._key, sync=True):
                    await store.thread(column.sync)
            await self._pace()
        return at

    async def _block(self, entry: Entry, shelf: DiskStore, block: int) -> None:
        """Heal a live block by one that fits our checksum. If none does and the current replicas agree, the checksum is damaged."""
        misfits = []
        async for offer in self._offers(block):
            if await self._put(entry, shelf, block, offer, may_overrule=False):
                return
            misfits.append(offer)
        if (agreed := _agreed(misfits)) is not None and await self._put(entry, shelf, block, agreed, may_overrule=True):
            log.info("block %d of column %d of file %x has got the checksum of the other replicas", block, *self._key[::-1])
        else:
            self._give_up()

    async def _put(self, entry: Entry, shelf: DiskStore, block: int, offer: _Offer, *, may_overrule: bool) -> bool:
        """Write a block if it fits our checksum, or `may_overrule` it and nobody writes the file; tell whether the block is good now."""
        store, epoch = self._store, self._m.epoch
        async with entry.lock:
            column = entry.column
            if column is None or not column.trusted:
                return True
            is_as_long = offer.length == min(column.length, self._end)
            is_still = is_as_long and max(offer.epoch, store.fence(self._key.ino, column).epoch) <= epoch
            with store.disk_errors.translated(self._key):
                is_done = await store.thread(
                    lambda: column.heal(block, offer.data, is_certain=may_overrule and is_still and epoch > 0)
                )
            store.space.count(shelf, column)
        return is_done

    # -- old blocks of snapshots -----------------------------------------------------------------------------------------

    async def _layer(self, entry: Entry, shelf: DiskStore, layer: Layer) -> int:
        """Heal a step of a layer; return where to go on, -1 at its end."""
        store, key, m = self._store, self._key, self._m
        snapshot = max((number for number in m.snapshots if number <= m.layer), default=0)
        if not snapshot:
            return -1  # no snapshot reads this layer any more
        if layer.length < 0:
            raise FsError(errno.EIO, f"the length of column {key.column} of file {key.ino:x} in a snapshot is lost")
        length = min(await store.length_then(key, snapshot), self._end)
        with store.disk_errors.translated(key):
            kept = await store.thread(shelf.past.groups, key, m.layer)
        groups = [group for group in kept if m.at <= group * PIECE_BYTES < self._end]
        for group in groups[: STEP_BYTES // PIECE_BYTES]:
            good: dict[int, bytes] = {}
            for block in await store.bad_past(entry, m.layer, group):
                data = await self._old_block(shelf, block, snapshot, length) if block * SUM_BYTES < length else b""
                if data is not None:
                    good[block] = data
            if good:
                await store.replace_past(entry, m.layer, good)
            await self._pace()
        rest = groups[STEP_BYTES // PIECE_BYTES :]
        return rest[0] * GROUP * SUM_BYTES if rest else -1

    async def _old_block(self, shelf: DiskStore, block: int, snapshot: int, length: int) -> bytes | None:
        """Return a good copy of a block of the layer; None, and count it, if no replica has one."""
        store, misfits = self._store, []
        async for offer in self._offers(block, snapshot):
            with store.disk_errors.translated(self._key):
                if await store.thread(shelf.past.fits, self._key, self._m.layer, block, offer.data):
                    return offer.data
            misfits.append(offer)
        if (agreed := _agreed(misfits)) is not None and agreed.length == length:
            return agreed.data
        self._give_up()
        return None

    # -- a column that is gone from its disk -----------------------------------------------------------------------------

    async def _rebuild(self, shelf: DiskStore) -> int:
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

    async def _fill(self, shelf: DiskStore, column: Column, at: int) -> int:
        store, m, mark = self._store, self._m, shelf.marks.mark(self._key)
        needed = 0 if m.layer else m.needed  # the limit of a layer does not apply to the live column
        for _piece in range(STEP_BYTES // PIECE_BYTES):
            answer = await self._sources.ask(OsdHashes(m.rights, m.column, at, PIECE_BYTES), with_bytes=True)
            found, data = clipped(answer, needed)
            if found.epoch > m.epoch:
                raise FsError(errno.EBUSY, f"file {m.ino:x} is being written")
            if mark is not None and mark.clean and min(mark.length, needed or mark.length) != found.length:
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
