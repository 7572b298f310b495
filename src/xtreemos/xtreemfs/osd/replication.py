"""Replication of files between object servers.

`osd.hashes` reports the hashes of the local blocks, `osd.pull` fetches missing blocks, `osd.heal` replaces damaged blocks, and
`osd.empty` frees a replica's space.

Only a metadata server orders a replica to be made or emptied. That server ensures that nobody writes the file during the last
round; blocks that were written during earlier rounds are compared again. Blocks are compared by a hash of their bytes, and received
blocks are hashed too. Clients have priority: while they use this server, replication takes at most half of the time.
"""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from hashlib import blake2b
from typing import Final

from xtreemos.fabric.rpc import Attached, Handler, ServerCall
from xtreemos.xtreemfs.auth.capability import Fence
from xtreemos.xtreemfs.checksums import Buffer, sums_of
from xtreemos.xtreemfs.errors import FsError, HostileRequest
from xtreemos.xtreemfs.model import FILE_BYTES_MAX, SUM_BYTES, WIDTH_MAX
from xtreemos.xtreemfs.osd.column import Column
from xtreemos.xtreemfs.osd.dirty_tracking import DirtyTracker
from xtreemos.xtreemfs.osd.healing import Heal, Rebuilds, condemn
from xtreemos.xtreemfs.osd.model import Key
from xtreemos.xtreemfs.osd.passthrough import PassthroughDescriptors
from xtreemos.xtreemfs.osd.service import Service
from xtreemos.xtreemfs.osd.snapshot_blocks import Spoils
from xtreemos.xtreemfs.osd.sources import Sources, clipped, runs
from xtreemos.xtreemfs.osd.store import Check, Ranges, Store
from xtreemos.xtreemfs.protocol.calls import message_of
from xtreemos.xtreemfs.protocol.repair import (
    HASH_BYTES,
    PIECE_BYTES,
    STEP_BYTES,
    Hashes,
    Healed,
    OsdCondemn,
    OsdEmpty,
    OsdHashes,
    OsdHeal,
    OsdPull,
    Pulled,
)
from xtreemos.xtreemfs.striping import OsdConnections

OF_USERS: Final = ("osd.read", "osd.reads", "osd.write", "osd.writes", "osd.sync")
"""Whoever asks for these is not kept waiting for copies."""
ZERO_BLOCK: Final = bytes(SUM_BYTES)
INLINE_BYTES: Final = 64 << 10
"""Less is hashed at once; a thread would cost more."""


def hashes_of(data: Buffer) -> bytes:
    """Return a hash for each block of bytes that begin with a whole one."""
    view = memoryview(data)
    return b"".join(blake2b(view[cut : cut + SUM_BYTES], digest_size=HASH_BYTES).digest() for cut in range(0, len(view), SUM_BYTES))


def different(own: bytes, there: bytes) -> Iterator[tuple[int, int]]:
    """Yield the runs of blocks (first, count) whose hashes differ from ours, or of which we have none."""
    begin = -1
    count = len(there) // HASH_BYTES
    for block in range(count):
        is_same = own[block * HASH_BYTES : (block + 1) * HASH_BYTES] == there[block * HASH_BYTES : (block + 1) * HASH_BYTES]
        if is_same and begin >= 0:
            yield begin, block - begin
            begin = -1
        elif not is_same and begin < 0:
            begin = block
    if begin >= 0:
        yield begin, count - begin


def _zeros(data: Buffer) -> list[bool]:
    """Tell for each block whether it consists of zeros."""
    view = memoryview(data)
    return [not view[cut] and ZERO_BLOCK.startswith(view[cut : cut + SUM_BYTES]) for cut in range(0, len(view), SUM_BYTES)]


def _bits(holes: Iterable[bool]) -> int:
    """Return `Hashes.holes`; a piece has 64 blocks, which fit an unsigned integer of a message."""
    return sum(is_hole << block for block, is_hole in enumerate(holes))


class ReplicationMethods:
    """The OSD's RPC methods for replication; `handlers` returns their table."""

    def __init__(
        self, store: Store, lending: PassthroughDescriptors, service: Service, connections: OsdConnections, has_room: Callable[[], bool]
    ) -> None:
        """`has_room`: there is some for new files."""
        self._store, self._lending, self._service, self._connections = store, lending, service, connections
        self._has_room = has_room
        self._asked = 0
        self._watching = DirtyTracker()
        self._healing: set[Key] = set()
        self._rebuilds: Rebuilds = {}
        service.on_change(self._watching.changed)

    def handlers(self) -> Mapping[str, Handler]:
        """Return method -> handler."""
        return {
            "osd.hashes": self._hashes,
            "osd.pull": self._pull,
            "osd.heal": self._heal,
            "osd.condemn": self._condemn,
            "osd.empty": self._empty,
        }

    async def close(self) -> None:
        """End the connections to others."""
        await self._connections.close()

    async def _pace(self, took_s: float) -> None:
        """Rest as long as the last piece took if anybody else has used this server meanwhile."""
        asked = sum(self._service.counters.get(name, 0) for name in OF_USERS)
        if asked != self._asked:
            self._asked = asked
            await asyncio.sleep(took_s)

    # -- where a copy is -------------------------------------------------------------------------------------------------

    async def _hashes(self, call: ServerCall) -> Hashes | Attached:
        message = message_of(call.params, OsdHashes)
        if message.at < 0 or message.at % SUM_BYTES or not 0 < message.length <= PIECE_BYTES:
            raise HostileRequest(f"no hashes are told of {message.length} bytes at {message.at}")
        key, check = self._service.judge_copy(call, message.rights, message.column, past=message.snapshot > 0)
        if message.snapshot:
            return await self._hashes_then(call, message, key, check)
        store = self._store
        if message.number and not message.at:
            self._watching.begin(key, message.number, message.since)
        first = self._watching.next_at(key, message.number, message.at)
        async with store.entry(key) as entry:
            column, shelf = entry.column, entry.shelf
            check(store.fence(key.ino, column), column is not None)
            if column is None or shelf is None:
                return Hashes(0, (), message.at, b"")
            if shelf.ledger.is_lent(key):
                raise FsError(errno.EBUSY, f"file {key.ino:x} is mapped by a program, which writes it without a word")
            length, past = column.length, tuple(number for number, _layer in shelf.past.layers(key))
            if first != message.at:
                return Hashes(length, past, first if first >= 0 else max(length, message.at), b"", same=True)
            with store.disk_errors.translated(key):
                at = max(message.at, await store.thread(column.next_used, message.at) // SUM_BYTES * SUM_BYTES)
            length = column.length
            if at >= min(length, message.at + message.length):
                return Hashes(length, past, at, b"", epoch=column.fence.epoch)
            data, _sums = await store.read(key, at, message.at + message.length - at, check)
            zeros = _zeros(data)
            with store.disk_errors.translated(key):
                unwritten = await store.thread(column.holes, at, len(data)) if any(zeros) else []
            holes = _bits(is_hole and is_zero for is_hole, is_zero in zip(unwritten, zeros, strict=False))
            epoch = store.fence(key.ino, entry.column).epoch
        answer = Hashes(length, past, at, await self._hashed(data), holes=holes, epoch=epoch)
        return Attached(answer, data) if call.params.get("tail") else answer

    async def _hashes_then(self, call: ServerCall, message: OsdHashes, key: Key, check: Check) -> Hashes | Attached:
        length = await self._store.length_then(key, message.snapshot, check)
        used = await self._store.seek_then(key, message.snapshot, message.at, "u", check)
        at = max(message.at, used // SUM_BYTES * SUM_BYTES if used >= 0 else length)
        data, _sums = await self._store.read_then(key, message.snapshot, at, max(0, message.at + message.length - at), check)
        if message.standing:
            self._service.require_snapshot(key.ino, message.snapshot)
        answer = Hashes(length, (), at, await self._hashed(data), holes=_bits(_zeros(data)))
        return Attached(answer, data) if call.params.get("tail") else answer

    async def _hashed(self, data: Buffer) -> bytes:
        return hashes_of(data) if len(data) <= INLINE_BYTES else await self._store.thread(hashes_of, data)

    # -- where one is made -----------------------------------------------------------------------------------------------

    async def _pull(self, call: ServerCall) -> Pulled:
        message = message_of(call.params, OsdPull)
        self._service.check_copy_order(call.caller, message.ino, message.rights)
        if not 0 <= message.column < WIDTH_MAX or message.at < 0 or message.at % SUM_BYTES:
            raise HostileRequest(f"there is no column {message.column} with a block at {message.at}")
        if not self._has_room():
            raise FsError(errno.ENOSPC, "what is left here is for those who write")
        sources = Sources(self._connections, (message.source, *message.others), self._hashed, message.length_max)
        return await _Pull(self._store, sources, message, self._hashed, self._pace).run()

    async def _heal(self, call: ServerCall) -> Healed:
        """For metadata servers only."""
        message, paced_s = message_of(call.params, OsdHeal), time.monotonic()
        self._service.check_copy_order(call.caller, message.ino, message.rights)
        if not 0 <= message.column < WIDTH_MAX or min(message.at, message.layer, message.bad) < 0 or message.at % SUM_BYTES:
            raise HostileRequest(f"there is no column {message.column} with a block at {message.at}")
        if (key := Key(message.ino, message.column)) in self._healing:
            raise FsError(errno.EBUSY, f"file {key.ino:x} is being healed by an earlier order")

        async def pace() -> None:
            nonlocal paced_s
            await self._pace(time.monotonic() - paced_s)
            paced_s = time.monotonic()

        self._healing.add(key)
        try:
            sources = Sources(self._connections, [osd for osd, _past in message.sources], self._hashed)
            outdated = Sources(self._connections, message.outdated, self._hashed)
            return await Heal(self._store, (sources, outdated), message, self._rebuilds, pace).run()
        finally:
            self._healing.discard(key)

    async def _condemn(self, call: ServerCall) -> None:
        """For metadata servers only."""
        message = message_of(call.params, OsdCondemn)
        self._service.only_mrc(call.caller, (message.ino,))
        if not 0 <= message.column < WIDTH_MAX:
            raise HostileRequest(f"there is no column {message.column}")
        await condemn(self._store, message)

    async def _empty(self, call: ServerCall) -> list[int]:
        message = message_of(call.params, OsdEmpty)
        self._service.only_mrc(call.caller, (ino for ino, _width, _version in message.files))
        if not all(0 < width <= WIDTH_MAX for _ino, width, _version in message.files):
            raise HostileRequest("there are no such columns")
        return [await self._empty_one(ino, width, Fence(message.epoch, version)) for ino, width, version in message.files]

    async def _empty_one(self, ino: int, width: int, order: Fence) -> int:
        version, check = order.layout_version, _not_since(order)
        try:
            for key in (Key(ino, column) for column in range(width)):
                await self._store.discard_broken(key, version, check)
                if await self._lending.is_in_use(key):
                    return errno.EBUSY  # a kernel reads it by itself
                await self._store.drop(key, version, check)
        except FsError as error:
            return error.errno
        return 0


def _not_since(order: Fence) -> Check:
    """Return who refuses to empty a copy that was made anew since: the order was late."""

    def check(fence: Fence, _is_there: bool) -> None:
        if fence.layout_version > order.layout_version or fence.epoch > order.epoch > 0:
            raise FsError(errno.ESTALE, "the replica was made or written after the order to remove it")

    return check


class _Pull:
    """One `osd.pull`."""

    def __init__(
        self,
        store: Store,
        sources: Sources,
        message: OsdPull,
        hashed: Callable[[Buffer], Awaitable[bytes]],
        pace: Callable[[float], Awaitable[None]],
    ) -> None:
        self._store, self._sources, self._m = store, sources, message
        self._hashed, self._pace = hashed, pace
        self._key = Key(message.ino, message.column)
        self._sent = self._length = 0
        self._is_there = False

    def _check(self, fence: Fence, _is_there: bool) -> None:
        """Refuse to go on when a later attempt, or a writer, has come."""
        if fence.epoch > self._m.epoch or fence.layout_version > self._m.version:
            raise FsError(errno.ESTALE, f"a copy of file {self._m.ino:x} is made by a later order")

    async def run(self) -> Pulled:
        """Compare and copy, a piece at a time."""
        m, at = self._m, self._m.at
        self._length = await self._own()
        if at == 0 and self._is_there:  # blocks that are found equal raise no fence, and an earlier `osd.empty` must not remove them
            await self._store.fences.put(m.ino, m.epoch)
            self._length = await self._own()
        if at == 0 and m.snapshot and not m.keep:  # before the first read: the copy may go on without this snapshot
            await self._forget_past()
        while True:
            began_s = time.monotonic()
            found, data = await self._ask(at, PIECE_BYTES, with_bytes=self._length <= at, number=0 if m.snapshot else m.epoch)
            if at == 0 and not m.keep:
                if found.past:
                    return Pulled(0, found.past, 0)
                await self._forget_past()
            if at == 0:
                await self._shorten(found.length)
            if found.at > at and self._length > at and not found.same:
                await self._clear(at, min(found.at, found.length) - at)
            if found.hashes:
                await self._take(found, data)
            at = found.at + len(found.hashes) // HASH_BYTES * SUM_BYTES
            if at >= found.length:
                await self._finish(found.length)
                if m.revive and not m.snapshot:  # the new replica is complete, and no `osd.unlinked` will name it
                    with self._store.disk_errors.translated(self._key):
                        await self._store.fences.unlink(m.ino, m.epoch)
                return Pulled(-1, found.past, self._sent)
            if at >= m.at + STEP_BYTES:
                return Pulled(at, found.past, self._sent)
            await self._pace(time.monotonic() - began_s)

    async def _own(self) -> int:
        """Return how long the column is here."""
        if not self._m.at:
            if self._m.revive:
                with self._store.disk_errors.translated(self._key):
                    await self._store.fences.revive(self._m.ino, Fence(self._m.epoch, self._m.version))
            await self._store.discard_broken(self._key, self._m.version, self._check)
        async with self._store.entry(self._key) as entry:
            self._is_there = entry.column is not None
            self._check(self._store.fence(self._key.ino, entry.column), self._is_there)
            return entry.column.length if entry.column is not None else 0

    async def _forget_past(self) -> None:
        """What an old copy has kept may lack what was changed while it was none."""
        for shelf in self._store.shelves:
            if shelf.past.layers(self._key):
                await self._store.thin(shelf, self._key, (), 1 << 32)

    async def _ask(self, at: int, length: int, *, with_bytes: bool, number: int = 0) -> tuple[Hashes, Buffer]:
        m = self._m
        message = OsdHashes(m.rights, m.column, at, length, m.snapshot, number, m.since)
        return clipped(await self._sources.ask(message, with_bytes=with_bytes), m.needed)

    async def _take(self, found: Hashes, data: Buffer) -> None:
        """Have the blocks from `found.at` on as they are there; `data`: they came already."""
        if data:
            await self._write_runs(found, data)
            return
        for first, count in different(await self._own_hashes(found.at, len(found.hashes) // HASH_BYTES * SUM_BYTES), found.hashes):
            at, end = found.at + first * SUM_BYTES, found.at + (first + count) * SUM_BYTES
            while at < end:  # more than once if it is being cleared there: holes are passed over
                more, sent = await self._ask(at, end - at, with_bytes=True)
                if more.at > at:
                    await self._clear(at, min(more.at, end) - at)
                if sent:
                    await self._write_runs(more, sent)
                at = -(-(more.at + len(sent)) // SUM_BYTES) * SUM_BYTES if sent else end

    async def _write_runs(self, found: Hashes, data: Buffer) -> None:
        """Write the bytes of an answer, and leave holes where the source has them."""
        self._sent += len(data)
        for at, part, is_hole in runs(found, data):
            if not is_hole:
                await self._write(at, part)
            elif at < self._length:
                await self._clear(at, len(part))

    async def _own_hashes(self, at: int, length: int) -> bytes:
        try:
            data, _sums = await self._store.read(self._key, at, length, self._check)
        except FsError as error:
            if error.errno != errno.EIO:
                raise
            return b""  # damaged: all of it is written anew
        return await self._hashed(data)

    async def _change(self, work: Callable[[Column], None], spoilt: tuple[int, int], reach: Ranges = ()) -> None:
        """`spoilt`: first byte and length of what is not as it was afterwards."""
        raised, spoils = Fence(self._m.epoch, self._m.version), Spoils(self._m.keep, (spoilt,))
        await self._store.change(self._key, work, raised=raised, check=self._check, reach=reach, spoils=spoils)

    async def _cut(self, length: int) -> None:
        await self._change(lambda column: column.truncate(length), (length, FILE_BYTES_MAX))

    async def _write(self, at: int, data: Buffer) -> None:
        sums = sums_of(data, at)

        def write(column: Column) -> None:
            column.write(at, data, sums)

        await self._change(write, (at, len(data)), [(at, len(data))])
        self._length = max(self._length, at + len(data))

    async def _clear(self, at: int, length: int) -> None:
        if length > 0:
            await self._change(lambda column: column.allocate(at, length, "p"), (at, length))

    async def _shorten(self, length: int) -> None:
        """Cut off what is too much here; if the last block is damaged, all."""
        if self._length <= length:
            return
        try:
            await self._cut(length)
            self._length = length
        except FsError as error:
            if error.errno != errno.EIO:
                raise
            await self._cut(0)
            self._length = 0

    async def _finish(self, length: int) -> None:
        """Give the column its length, have it on the disk, and forget what was damaged."""
        if not (length or self._is_there or self._m.make):
            return
        await self._cut(length)
        await self._store.sync(self._key, self._check)
        if self._key in self._store.damage.rows:
            async with self._store.entry(self._key) as entry:
                if entry.shelf is not None:
                    await self._store.damage.scrubbed(entry.shelf, self._key, None)
