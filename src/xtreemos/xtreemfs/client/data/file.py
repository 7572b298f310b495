"""The bytes of open files: what is written goes to the OSDs a little later, what will be read comes a little earlier.

`FileData` belongs to one inode and relies on its lease: callers hold WRITE to change and READ (or WRITE) to read. Unwritten bytes are sent
when a bucket is full, when they are `AGE_S` old, when there are too many of them, and when somebody asks (close, fsync, recall). Small ones travel
with those of other files (`osds.Parcels`). A failure voids all that is unwritten of the file, and is told once through each handle: at fsync or close. What
was asked of an OSD and not answered may still be done, so the lease goes back and the file is fenced: nobody may see it come in later, nor go on seeing
here what is not there. The bounds over all files are in `limits`. The bytes of an encrypted
file pass through `encrypted` on their way to and from the OSDs.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Literal

from xtreemos.foundation.clocks import boot_clock_s as now_s
from xtreemos.xtreemfs.auth import blocksets, encryption
from xtreemos.xtreemfs.checksums import sums_of
from xtreemos.xtreemfs.client.cache.attributes import Attributes
from xtreemos.xtreemfs.client.cache.kernel import KernelView
from xtreemos.xtreemfs.client.data.copies import FAULTS, CopiedFile, follow
from xtreemos.xtreemfs.client.data.dirty import Buffer, DirtyFile, Extent
from xtreemos.xtreemfs.client.data.encrypted import BUCKET_BYTES, EncryptedFile, opened, stored_range
from xtreemos.xtreemfs.client.data.limits import FileLeases, Limits
from xtreemos.xtreemfs.client.data.osds import PARTS_MAX, Outcome, Parcel, Part, parts_max_if_sent
from xtreemos.xtreemfs.client.session.connection import unless, within
from xtreemos.xtreemfs.errors import LOST, FsError
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.slow import OVERDUE
from xtreemos.xtreemfs.model import FILE_BYTES_MAX, PLAIN_BYTES, Layout, volume_of
from xtreemos.xtreemfs.protocol.async_metadata import SMALL_FILE_BYTES
from xtreemos.xtreemfs.protocol.messages import Rights
from xtreemos.xtreemfs.striping import Decode, StripedFile

BLOCK_BYTES = 1 << 20
WINDOW_BYTES_MAX = 8 << 20
FAR_WINDOW_BYTES_MAX = 32 << 20  # half of `limits.AHEAD_BYTES_MAX`
LINK_BYTES_PER_S = 500 << 20  # at a distance, the window grows until it fills such a link
AROUND_BYTES_PER_S = 80 << 20  # a scattered read also fetches what a modest link carries in one round trip,
AROUND_BLOCKS_MAX = 4
AROUND_FILE_BYTES = 32 << 20  # in a file up to this size, such as a mapped library
FAULT_BYTES = 256 << 10  # a page fault reads more than this, a query of a database less
NEAR_BYTES = 2 << 20  # how far out of order requests of one stream may come
STREAM_READS = 2  # so many reads that go on make a stream

log = logging.getLogger(__name__)
KEPT_BYTES = 128 << 10  # files up to this length are kept when they were written
FLYING_BYTES_MAX = 16 << 20  # of one file on their way at the same time
FLYING_COUNT_MAX = 256  # pieces of one file; more would only queue at the OSDs
WAITING_COUNT_MAX = 256  # scattered pieces of one file are sent when they are so many
REFUSALS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EINVAL, errno.EOPNOTSUPP, errno.ESTALE, errno.EACCES, LOST})
"""What an OSD says if it has done nothing, and will not; after any other failure nobody knows."""
SURE_BYTES = 16 << 30  # a file can be so long on every disk (ext3 with blocks of 1 KiB has the least)
LOSSES = frozenset({errno.EIO, errno.ENOSPC, errno.EROFS, LOST})
MOVED = frozenset({errno.ESTALE, errno.ETIMEDOUT, errno.EHOSTUNREACH})
"""What comes of asking where a file's copies are no more."""
"""What a sync says if bytes that an OSD had taken may be lost: its machine or a disk failed. After any other failure they are still there, to be synced later."""
RELOCATE_S: Final = 10.0  # an empty file whose OSD leaves a call unanswered for so long is placed on others
LOOKUP_S: Final = 1.0  # a write waits so long for the directory to say how much room its OSDs have
MOVED_S: Final = 5.0  # a sync that waits asks so often whether the file has other replicas by now
RENEWED_S: Final = 10.0  # rights that were renewed so long ago may have expired again during an outage
NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


def widest_window(trip_s: float, ahead_bytes: int) -> int:
    """Return the bound of a read window, when the mount holds `ahead_bytes` that nobody has read yet.

    Those bytes show that readers are slower than the network. Wide windows would then only evict each other's blocks.
    """
    return max(WINDOW_BYTES_MAX, min(int(trip_s * LINK_BYTES_PER_S), FAR_WINDOW_BYTES_MAX - ahead_bytes // 2))


class Planner:
    """Tells when to fetch more of a file than was asked for, from the reads of one open file. Pure.

    The kernel reads ahead by itself, in requests of up to 1 MiB which may come out of order; so a read "goes on" if it begins near where the
    furthest one ended. The window doubles while reads go on and shrinks to nothing when they jump. Blocks are `BLOCK_BYTES`, aligned, so that what
    is fetched is a few large pieces over the stripe at the same time.
    """

    __slots__ = ("_furthest", "_groups", "_planned", "_streak", "around_blocks", "window_bytes")

    def __init__(self) -> None:
        self._furthest = 0
        self._planned = 0
        self._streak = 1  # a read at the very beginning is taken for the first of a stream
        self.window_bytes = 0
        self.around_blocks: int | None = None
        """The size of the aligned groups in which scattered reads fetch blocks; 0 near the OSDs, None before the first large one."""
        self._groups = 0
        """One bit for each group that was fetched."""

    def around(self, offset: int, length: int, size: int, trip_s: Callable[[], float]) -> Sequence[int]:
        """After `on_read`, return the blocks to fetch around a scattered read, its own first. Each is returned once."""
        if self.around_blocks is None and not self._streak and length >= FAULT_BYTES:
            self.around_blocks = min(int(trip_s() * AROUND_BYTES_PER_S) // BLOCK_BYTES, AROUND_BLOCKS_MAX)
        count = self.around_blocks
        if not count or size > AROUND_FILE_BYTES:
            return ()
        own = range(offset // BLOCK_BYTES, (offset + length - 1) // BLOCK_BYTES + 1)
        groups = {index // count for index in own if not self._groups >> index // count & 1}
        self._groups |= sum(1 << group for group in groups)
        return sorted((index for index in range(-(-size // BLOCK_BYTES)) if index // count in groups), key=lambda index: index not in own)

    def on_read(self, offset: int, length: int, size: int, window_bytes_max: int = WINDOW_BYTES_MAX) -> range:
        """Note a read of `length` bytes at `offset` in a file of `size` bytes; return the blocks (numbers) to fetch now beyond it.

        A block is returned once for each stream.
        """
        end = offset + length
        if self._furthest - NEAR_BYTES <= offset <= self._furthest + NEAR_BYTES:
            if end > self._furthest:
                self._streak += 1
                self._furthest = end
        else:
            self._streak, self.window_bytes = 0, 0
            self._furthest = self._planned = end
        if self._streak < STREAM_READS:
            return range(0)
        doubled = min(max(self.window_bytes * 2, BLOCK_BYTES), WINDOW_BYTES_MAX)
        earned = self.window_bytes + length if self.window_bytes >= WINDOW_BYTES_MAX else 0  # bounds the waste of an early close
        self.window_bytes = min(max(doubled, earned), window_bytes_max)
        begin = max(self._planned, end) // BLOCK_BYTES * BLOCK_BYTES
        if begin < self._planned:
            begin += BLOCK_BYTES
        stop = min(end + self.window_bytes, size)
        if stop <= max(begin, end):  # a read that reaches the end of the file leaves nothing to fetch
            return range(0)
        blocks = range(begin // BLOCK_BYTES, -(-stop // BLOCK_BYTES))
        self._planned = blocks.stop * BLOCK_BYTES
        return blocks


class FileReader:
    """The data of one file, as far as it is read."""

    def __init__(self, inode: Attributes, kernel: KernelView, store: Limits) -> None:
        self.inode, self._kernel = inode, kernel
        self.dirty = DirtyFile()
        self._store = store
        self._striped: StripedFile | CopiedFile | None = None
        self._encrypted: EncryptedFile | None = None
        self._blocks: dict[int, Buffer | asyncio.Task[int]] = {}
        self._truncating = asyncio.Lock()  # nothing is sent nor fetched meanwhile
        self.truncations = 0
        self._is_scattered = False
        """Blocks are kept after their end was read: their beginning may be wanted later, and is far away."""

    @property
    def striped(self) -> StripedFile | CopiedFile:
        """The file on its OSDs. FuseError(EIO) if nobody has told where it is."""
        layout = self.inode.layout
        if layout is None:
            raise FuseError(errno.EIO)
        if self._striped is None or self._striped.layout != layout:
            store = self._store
            copies = follow(self._striped, store.osds, layout, partial(store.leases.rights, self.inode))
            self._striped = copies[0] if len(copies) == 1 else CopiedFile(
                layout, copies, volume=volume_of(self.inode.ino), parcels=store.parcels, pulses=store.pulses,
                strike=partial(store.leases.strike, self.inode), distance=store.distance,
            )  # fmt: skip
        return self._striped

    @property
    def encrypted(self) -> EncryptedFile | None:
        """None for a file that is stored as it is."""
        if self._encrypted is None and (layout := self.inode.layout) is not None and layout.encrypted:
            self._encrypted = EncryptedFile(self.inode, self._store)
        return self._encrypted

    @property
    def osds(self) -> Sequence[str]:
        """Where its bytes lie."""
        return self.striped.osds

    def read_nowait(self, planner: Planner | None, offset: int, length: int) -> Buffer | None:
        """Return bytes that need no OSD, None if they do. `length` >= 1 and within the file."""
        if self.dirty and self.dirty.covers(offset, length):
            return self._laid_over(bytearray(length), offset)
        index = offset // BLOCK_BYTES
        block = self._blocks.get(index)
        if block is None or isinstance(block, asyncio.Task) or (offset + length - 1) // BLOCK_BYTES != index:
            return None
        begin = offset - index * BLOCK_BYTES
        if begin + length > len(block):
            return None
        view = memoryview(block)[begin : begin + length]
        if begin + length == len(block) and not self._is_scattered:
            self.forget_block(index)  # the kernel keeps what it was told
        if planner is not None:
            self._fetch_ahead(planner, offset, length)
        return self._laid_over(bytearray(view), offset) if self.dirty else view

    def peek_whole(self) -> bytes | None:
        """Return all bytes of a file that is not empty, None if they need an OSD. They stay cached, since the kernel does not get them."""
        size, block = self.inode.size, self._blocks.get(0)
        if self.dirty:
            return bytes(self._laid_over(bytearray(size), 0)) if self.dirty.covers(0, size) else None
        return None if block is None or isinstance(block, asyncio.Task) or len(block) != size else bytes(block)

    async def read(self, planner: Planner | None, offset: int, length: int) -> Buffer:
        """Return the bytes of a range (`length` >= 1, within the file); fewer if the file was truncated meanwhile. FuseError: damage, or an OSD that was removed."""
        while True:
            async with self._truncating:
                truncations, length = self.truncations, min(length, self.inode.size - offset)
            if length <= 0:
                return b""
            out = await self._read(planner, offset, length)
            if truncations == self.truncations:
                return out  # else zeros in it may be what an OSD no longer had: nobody has ever written them

    async def _read(self, planner: Planner | None, offset: int, length: int) -> Buffer:
        # What is unwritten now may have landed when the OSDs' bytes come, which may be older: it is laid over them in any case.
        over = [(start, bytes(data)) for start, data in self.dirty.overlay(offset, length)] if self.dirty else []
        if planner is not None:
            self._fetch_ahead(planner, offset, length)
        out = await self._fetched(offset, length)
        if not over and not self.dirty:
            return out
        out = bytearray(out)
        for start, data in over:
            out[start - offset : start - offset + len(data)] = data
        return self._laid_over(out, offset)

    async def _read_osds(self, offset: int, length: int) -> Buffer:
        try:
            if (encrypted := self.encrypted) is not None:
                return await self._read_encrypted(encrypted, offset, length)
            return await self._read_current(offset, length)
        except FsError as error:
            log.error("inode %x: %s", self.inode.ino, error)  # noqa: TRY400  # it is told to the program
            raise FuseError(error.errno) from error

    async def _read_encrypted(self, encrypted: EncryptedFile, offset: int, length: int) -> Buffer:
        """A written block that is missing is EIO, unless the file was cut meanwhile, or a power cut explains it."""
        inode, skipped = self.inode, offset % PLAIN_BYTES
        while True:
            async with self._truncating:
                written, truncations = inode.written, self.truncations
            try:
                plain = await self._read_current(*stored_range(offset, length), partial(opened, inode, self._store.leases, written))
                return memoryview(plain)[skipped : skipped + length]
            except FsError:
                if truncations == self.truncations:
                    await encrypted.wait_judged(self.striped)
                if truncations == self.truncations and blocksets.first_outside(written, inode.written) is None:
                    raise

    async def _read_current(self, offset: int, length: int, decode: Decode | None = None) -> Buffer:
        """Read from a replica that is still current.

        After a power cut a read waits while the MRC compares the replicas. The MRC does not wait for readers before it strikes one out,
        and that replica's OSD then answers too. So a read that has waited counts only if the layout is still the same.
        """
        while isinstance(striped := self.striped, CopiedFile):
            waits = striped.waits
            data = await striped.read(offset, length, decode, may_wait=self._may_wait)
            if striped.waits == waits:
                return data
            await self._store.leases.ask_anew(self.inode)
            if self.inode.layout == striped.layout:
                return data
        return await striped.read(offset, length, decode)

    def _may_wait(self) -> bool:
        """The MRC compares replicas only when a WRITE lease is back, and a read under that lease holds it."""
        return not self._store.leases.is_write_recalled(self.inode)

    def _laid_over(self, out: bytearray, offset: int) -> bytearray:
        for start, data in self.dirty.overlay(offset, len(out)):
            out[start - offset : start - offset + len(data)] = data
        return out

    async def _fetched(self, offset: int, length: int) -> Buffer:
        first, last = offset // BLOCK_BYTES, (offset + length - 1) // BLOCK_BYTES
        if not self._blocks or not any(index in self._blocks for index in range(first, last + 1)):
            return await self._read_osds(offset, length)
        parts = []
        for index in range(first, last + 1):
            begin = max(offset, index * BLOCK_BYTES)
            parts.append(self._from_block(index, begin, min(offset + length, (index + 1) * BLOCK_BYTES) - begin))
        got = await asyncio.gather(*parts)
        return got[0] if len(got) == 1 else b"".join(got)

    async def _from_block(self, index: int, offset: int, length: int) -> Buffer:
        block = self._blocks.get(index)
        if isinstance(block, asyncio.Task):
            await asyncio.wait({block})
            if not block.cancelled() and block.result():
                raise FuseError(block.result())
            block = self._blocks.get(index)
        begin = offset - index * BLOCK_BYTES
        if block is None or isinstance(block, asyncio.Task) or begin + length > len(block):
            return await self._read_osds(offset, length)
        data = memoryview(block)[begin : begin + length]
        if begin + length == len(block) and not self._is_scattered:
            self.forget_block(index)
        return data

    def _trip_s(self) -> float:
        """Return the longest round trip to the replicas that are read first."""
        store, columns = self._store, self.inode.layout.columns() if self.inode.layout is not None else ()
        return max((store.osds.trip_s(min(osds, key=store.distance)) for osds in columns), default=0.0)

    def _fetch_ahead(self, planner: Planner, offset: int, length: int) -> None:
        if self._kernel.backing is not None:  # programs may store into the OSD's file by a mapping, and nobody tells us
            return
        size, widest = self.inode.size, WINDOW_BYTES_MAX
        if planner.window_bytes >= WINDOW_BYTES_MAX:
            widest = widest_window(self._trip_s(), self._store.ahead_bytes)
        ahead = planner.on_read(offset, length, size, widest)
        around = planner.around(offset, length, size, self._trip_s)
        self._is_scattered = bool(planner.around_blocks) and size <= AROUND_FILE_BYTES
        for index in (*around, *ahead):
            if index not in self._blocks:
                self._blocks[index] = asyncio.ensure_future(self._fetch(index))

    async def _fetch(self, index: int) -> int:
        """Fetch one block; return an errno, or 0."""
        generation = self._store.leases.generation(self.inode.ino)
        me = asyncio.current_task()
        begin = index * BLOCK_BYTES
        length = min(BLOCK_BYTES, self.inode.size - begin)
        data: Buffer = b""
        try:
            if length > 0:
                data = await self._read_osds(begin, length)
        except FuseError as failure:
            return failure.errno  # for the reader of these bytes; nobody else is told
        finally:
            if self._blocks.get(index) is me:  # else it was forgotten meanwhile
                if data and self._store.leases.generation(self.inode.ino) == generation:
                    self._keep_block(index, data)
                else:
                    del self._blocks[index]
        return 0

    def _note_landed(self, extents: Sequence[Extent], *, written: bool) -> None:
        """Pieces are on the OSDs, or were given up. A small file is kept: it is mostly read soon, and its last page the kernel has not."""
        if self._blocks:
            for extent in extents:
                self.forget_blocks(extent.start, len(extent.data))
        inode, whole = self.inode, extents[0]
        # Nobody else can change it without a word.
        is_held = inode.fresh and self._kernel.served is None and self._kernel.backing is None
        if written and is_held and not self.dirty and whole.start == 0 and whole.end == inode.size <= KEPT_BYTES:
            self._keep_block(0, whole.data)

    def keep_whole(self, data: Buffer) -> None:
        """Keep all stored bytes of a small file for its first read. The caller has seen to it that they are current."""
        if 0 in self._blocks:
            return
        if self.encrypted is None:
            self._keep_block(0, data)
            return
        with contextlib.suppress(encryption.BadBlock):  # the read then tries all replicas, and reports it
            self._keep_block(0, memoryview(encryption.decrypt(self.inode.key, 0, data, self.inode.written))[: self.inode.size])

    async def seek(self, offset: int, what: Literal["d", "h"]) -> int:
        """As `StripedFile.seek`."""
        if (encrypted := self.encrypted) is not None:
            return await encrypted.seek(self.striped, offset, what)
        return await self.striped.seek(offset, self.inode.size, what)

    def _keep_block(self, index: int, data: Buffer) -> None:
        self._blocks[index] = data
        self._store.arrived(self, index, len(data))

    def forget_block(self, index: int) -> None:
        """Drop one block read ahead; if it is still coming it is not kept."""
        if self._blocks.pop(index, None) is not None:
            self._store.gone(self, index)

    def given_back(self) -> None:
        """Others may change the file from now on: drop all blocks, and what the OSDs have said of how much it takes and has."""
        self.forget_blocks(0, 1 << 62)
        if self._striped is not None:
            self._striped.given_back()

    def forget_blocks(self, offset: int, length: int) -> None:
        """Drop blocks of a range."""
        end = offset + length
        for index in [i for i in self._blocks if i * BLOCK_BYTES < end and offset < (i + 1) * BLOCK_BYTES]:
            self.forget_block(index)


class Renewal:
    """Rights to one file that an OSD has refused are shown anew, once: they may be older than a clock that was set, or than the store of the OSD.

    Bytes that were refused wait for that and are sent again. Refused once more they are lost.
    """

    def __init__(self, inode: Attributes, store: Limits) -> None:
        self._inode = inode
        self._store = store
        self._begun: dict[int, asyncio.Task[None]] = {}
        """By the errno that was the reason."""
        self._renewed_s = math.inf

    @property
    def is_under_way(self) -> bool:
        """Whether what is sent now would be refused, too."""
        return any(not task.done() for task in self._begun.values())

    def begin(self, number: int, data: FileData, sent: Iterable[asyncio.Future[None]]) -> asyncio.Task[None] | None:
        """Return what bytes that were refused have to wait for. None: they are lost. `sent`: pieces that are with the OSDs."""
        if now_s() > self._renewed_s + RENEWED_S:
            self._renewed_s = math.inf
            self.end()
        number = errno.EACCES if number == errno.ESTALE else number  # the MRC says whether an evicted writer may resume
        if number not in self._begun and number in {errno.EACCES, LOST}:
            self._begun[number] = asyncio.ensure_future(
                self._stand(list(sent)) if number == errno.EACCES else self._outdate(data, list(sent))
            )
        task = self._begun.get(number)
        return None if task is None or task.done() else task

    def has_worked(self) -> None:
        """Something was written: the session stands. Of another column that proves nothing."""
        self._begun.pop(errno.EACCES, None)

    def end(self) -> None:
        """The next refusal is another matter."""
        self._begun = {number: task for number, task in self._begun.items() if not task.done()}

    async def _stand(self, sent: list[asyncio.Future[None]]) -> None:
        await asyncio.wait(sent)  # they have shown the same rights
        # Perhaps this process or its machine was stopped, and what we showed is too old. If nobody wanted the file meanwhile it is still ours.
        with contextlib.suppress(FuseError):
            await self._store.leases.stand(self._inode, refused=True)
        self._renewed_s = now_s()

    async def _outdate(self, data: FileData, sent: list[asyncio.Future[None]]) -> None:
        await asyncio.wait(sent)  # they have shown the same rights
        with contextlib.suppress(FuseError, FsError):
            await self.outdate(data)

    async def outdate(self, data: FileData) -> None:
        """An OSD has no such column, and by our rights it may have had bytes before the OSD's store was made. Get rights that say what the MRC knows now.

        Not if we know that it had some, of which the MRC has perhaps not heard: they are lost.
        """
        striped = data.striped
        await striped.stat()
        if all(striped.lengths[column] for column in striped.filled):
            await self._store.leases.ask_anew(self._inode, is_empty=not (data.on_osds_bytes or data.errors))


class Shortening:
    """What an OSD has no room for is cut off the end of the file. Else others would read zeros there, with what was written later behind them.

    Many pieces of a file are under way at the same time, so a later one may have found the room that an earlier one had not. Only what stands behind the
    end from before is cut off, and only under the WRITE lease: nobody else has written it then.
    """

    def __init__(self, size: int) -> None:
        self.settled_bytes = size
        """So long the file is for certain: as a program has set it, or as it was when all was written. It does not become shorter than that."""
        self.task: asyncio.Task[None] | None = None
        """While it is under way."""

    def begin(
        self, data: FileData, leases: FileLeases, sent: Iterable[asyncio.Future[None]], give_up: Callable[[], None]
    ) -> asyncio.Task[None]:
        """An OSD has refused bytes, which wait again: shorten the file when nothing is under way any more, then have them given up."""
        if self.task is None:
            self.task = asyncio.ensure_future(self._run(data, leases, list(sent), give_up))
        return self.task

    async def _run(self, data: FileData, leases: FileLeases, sent: list[asyncio.Future[None]], give_up: Callable[[], None]) -> None:
        before = data.errors, data.truncations
        try:
            await asyncio.wait(sent)
            async with data.nothing_sent():
                if (data.errors, data.truncations) == before and data.dirty:
                    with contextlib.suppress(FuseError, FsError):  # then the MRC asks the OSDs how long it is, when they answer
                        await self._shorten(data)
            await leases.tell(data.inode)  # its word counts as soon as ours is given up
            if (
                data.errors,
                data.truncations,
            ) == before and data.dirty:  # else others gave them up, or a program has cut the file: the rest is tried again
                give_up()
        finally:
            self.task = None

    async def _shorten(self, data: FileData) -> None:
        settled = self.settled_bytes
        length, _blocks = await data.striped.stat()
        missing = min((max(extent.start, settled) for extent in data.dirty.extents() if extent.end > settled), default=length)
        end = max(settled, min(length, missing))
        if data.encrypted is not None:  # a last block without its trailer is not in `length`, and has to go, too
            await data.encrypted.truncate(data.striped, end)
        elif end < length:
            await data.striped.truncate(end)
        data.on_osds_bytes = end
        data.inode.resize(end)
        if not end:
            data.inode.take_blocks(0)  # a provisional size came with an estimate


class Relocation:
    """A file without bytes whose OSDs all fail is placed on others, once. Bytes that were refused wait for that, and are sent there."""

    def __init__(self) -> None:
        self._task: asyncio.Task[None] | None = None

    def is_possible(self, data: FileData, store: Limits) -> bool:
        """Whether the file may still be placed on other OSDs."""
        return self._task is None and not data.on_osds_bytes and store.leases.is_alone(data.inode) and store.rooms.has_others(data.osds)

    def begin(self, data: FileData, store: Limits, number: int) -> asyncio.Task[None] | None:
        """Return what has to end before bytes that were refused with this errno are tried again. None: they are not."""
        if number not in FAULTS or number == errno.EFBIG:
            return None
        if self.is_possible(data, store):
            self._task = asyncio.ensure_future(self._run(data, store, is_silent=number == errno.ETIMEDOUT))
        return None if self._task is None or self._task.done() else self._task

    @staticmethod
    async def _run(data: FileData, store: Limits, *, is_silent: bool) -> None:
        async with data.nothing_sent() as flying:
            if flying:
                await asyncio.wait(flying, timeout=0 if is_silent else RELOCATE_S)
                data.recall_pieces()
                await asyncio.wait(flying)
            if data.on_osds_bytes:  # another piece has arrived after all
                return
            try:
                await store.leases.relocate(data.inode)
            except FuseError as error:
                log.info("inode %x is not placed anew: %s", data.inode.ino, error)


class FileData(FileReader):
    """The data of one file."""

    def __init__(self, inode: Attributes, kernel: KernelView, store: Limits) -> None:
        super().__init__(inode, kernel, store)
        self.error, self.failed_s = 0, 0.0  # errno of the newest failure, and when it was
        self.errors = 0  # how many there were; a handle remembers how many it has told
        self.told = self.told_synced = 0
        """How many of them somebody has heard of, and how many by `fsync`. A program that opens the file later hears of the others."""
        self._logged = 0  # errno that the log has, until something was written again: one away OSD fails many pieces
        self.on_osds_bytes = inode.size  # how long the file may be there
        self._sending: set[asyncio.Future[None]] = set()
        """What has to end before all is sent: pieces on their way, and what holds up the others."""
        self._pieces: set[asyncio.Future[None]] = set()
        """The pieces among `_sending`."""
        self.progress_s = -math.inf
        """Loop time at which an OSD last took bytes of the file."""
        self._draining = False  # all that waited was to be sent, and the bounds left some
        self.renewal = Renewal(inode, store)
        self.shortening = Shortening(inode.size)
        self._relocation = Relocation()
        self._late: set[asyncio.Task[int]] = set()
        self._parked: asyncio.Future[None] | None = None
        self.others_wrote = inode.ino in store.inherited  # perhaps: then a sync is for all of it, not for what we know of

    @property
    def at_stake(self) -> bool:
        """Whether programs must hear of it if this process dies now: only we have some of its bytes, or know that some are lost."""
        return bool(self.dirty or self._late or self.errors > self.told)

    @property
    def unwritten_bytes(self) -> int:
        """See `limits.File`."""
        return self.dirty.cost_bytes

    @property
    def busy(self) -> bool:
        """Whether it may not be forgotten."""
        return self.at_stake or bool(self._striped is not None and self._striped.unsynced)

    @property
    def is_unsynced(self) -> bool:
        """Whether a sync may have something to do."""
        return self.busy or self.others_wrote or (self._striped is not None and self._striped.is_lent)

    # ------------------------------------------------------------------------------------------------------------ writing

    def write(self, offset: int, data: Buffer) -> None:
        """Take bytes; they are sent later. Attributes are the caller's."""
        store, size = self._store, self.inode.size
        if not self.dirty:
            self.shortening.settled_bytes = size
            if self.encrypted is not None:
                self.dirty.cut_at(BUCKET_BYTES)
        before = self.dirty.cost_bytes
        if offset > size and self.encrypted is not None:  # see `EncryptedFile.truncate`
            self.dirty.write(size, bytes(min(offset - size, PLAIN_BYTES - size % PLAIN_BYTES)))
        full = self.dirty.write(offset, data)
        store.count(self.dirty.cost_bytes - before)
        store.note_dirty(self, self.inode.ino)
        if self._blocks:
            self.forget_blocks(offset, len(data))
        if full or self.dirty.waiting_count > WAITING_COUNT_MAX:
            self.pump(full_only=full)

    def pump(self, *, full_only: bool, sync: bool = False) -> None:
        """Send what waits, as far as the bounds of what flies let; the rest of it follows as answers come.

        `sync`: a sync follows. If these few bytes are all that it has to cover, their write asks for it, which saves a round trip.
        """
        dirty = self.dirty
        free, places = FLYING_BYTES_MAX - dirty.flying_bytes, FLYING_COUNT_MAX - len(dirty.flying)
        self._draining |= not full_only
        full_only = not self._draining
        held_up = self._truncating.locked() or self.renewal.is_under_way or self.shortening.task is not None
        if free <= 0 or places <= 0 or not dirty.waiting_bytes or held_up or self._parked is not None:
            return
        sync = sync and not dirty.flying and dirty.waiting_bytes <= SMALL_FILE_BYTES and not (self.others_wrote or self.striped.unsynced)
        taken = dirty.take(full_only=full_only, bytes_max=free, count_max=places)
        if len(taken) < places and dirty.flying_bytes < FLYING_BYTES_MAX:
            self._draining = False
        if (encrypted := self.encrypted) is None:
            self._send_plain(taken, sync=sync)
            return
        for extent in taken:
            self._expect_piece(asyncio.ensure_future(self._send_encrypted(encrypted, extent, sync=sync)))

    def _send_plain(self, taken: list[Extent], *, sync: bool) -> None:
        posted: dict[tuple[int, int], list[tuple[int, Extent]]] = {}
        striped = self.striped
        for extent in taken:
            piece = striped.piece(extent.start, len(extent.data))
            if piece is None or not (most := PARTS_MAX if sync else self._parts_max(striped, piece.osd, extent.data)):
                self._expect_piece(asyncio.ensure_future(self._send(extent)))
            else:
                posted.setdefault((piece.column, most), []).append((piece.at, extent))
        for (column, most), rows in posted.items():
            for at in range(0, len(rows), most):
                self._post(striped, column, rows[at : at + most], sync=sync)

    def _parts_max(self, striped: StripedFile | CopiedFile, osd: str, data: Buffer) -> int:
        if isinstance(striped, CopiedFile):  # large ones may be shown to the OSD of one copy, and are sent to the others
            return parts_max_if_sent(data)
        return self._store.parcels.parts_max(osd, data)

    def _expect(self, sent: asyncio.Future[None]) -> None:
        self._sending.add(sent)
        sent.add_done_callback(self._sent)

    def _expect_piece(self, sent: asyncio.Future[None]) -> None:
        self._pieces.add(sent)
        self._expect(sent)

    def _abandon(self) -> None:
        """Stop waiting for the pieces in flight, which `dirty` no longer counts as flying. An OSD may still write them."""
        for piece in self._pieces:
            asyncio.get_running_loop().call_soon(piece.cancel, OVERDUE)  # the caller may be one of them

    def recall_pieces(self) -> None:
        """Have the pieces in flight wait again, to be sent to other OSDs."""
        self._take_back(list(self.dirty.flying))
        self._abandon()

    def park(self) -> None:
        """The lease was evicted and may be resumed: send nothing until `unpark`, and then the pieces in flight again."""
        if self._parked is None:
            self._parked = asyncio.get_running_loop().create_future()
            self._expect(self._parked)
            self.recall_pieces()

    def unpark(self) -> None:
        """The lease is resumed, or lost."""
        if self._parked is not None:
            self._parked.set_result(None)
            self._parked = None
            self.renewal.end()

    @property
    def sent_size(self) -> int:
        """The file's size without the unsent bytes at its end."""
        return min(self.inode.size, max(self.shortening.settled_bytes, self.on_osds_bytes)) if self.dirty else self.inode.size

    @property
    def refusing(self) -> Collection[tuple[str, ...]]:
        """See `CopiedFile`."""
        return self._striped.refusing if isinstance(self._striped, CopiedFile) else ()

    def note_stalled(self) -> None:
        """Each replica has refused, or has not answered for `RELOCATE_S`. A file that is still empty there moves to other OSDs."""
        self._relocation.begin(self, self._store, errno.ETIMEDOUT)

    def _sent(self, task: asyncio.Future[None]) -> None:
        self._pieces.discard(task)
        self._sending.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("sending to the OSDs had an internal error", exc_info=error)
            self.fail(errno.EIO)
        if not self.dirty:
            self._note_stake()
            self.renewal.end()
        elif self._draining:
            self.pump(full_only=False)
        elif self.dirty.waiting_bytes >= self.dirty.bucket_bytes:
            self.pump(full_only=not self._store.is_full)

    def _rights_for(self, extent: Extent) -> Rights:
        """Return what the OSD is shown with a piece now. FuseError: it was given up while it waited, and must not go out under a later lease."""
        if extent not in self.dirty.flying:
            raise FuseError(errno.ECANCELED)
        return self._store.leases.rights(self.inode)

    def _epoch(self) -> int:
        capability = self.inode.capabilities.get("w")
        return capability[1].epoch if capability else 0

    def _post(self, striped: StripedFile | CopiedFile, column: int, rows: list[tuple[int, Extent]], *, sync: bool) -> None:
        """Send pieces (place in the column, extent) with those of other files. They land, or are given up, together."""
        epoch = self._epoch()
        extents = [extent for _at, extent in rows]
        landed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def done(number: int) -> None:
            if landed.cancelled():
                return
            try:
                if not number:
                    self._arrived(max([extent.end for extent in extents]))
                elif extents[0] in self.dirty.flying:
                    self._refused(extents, number, epoch)
                landed.set_result(None)
            except Exception as error:  # noqa: BLE001  # `_sent` tells; else nobody in this message would be answered
                landed.set_exception(error)
            finally:
                self._land(extents, written=not number)

        self._expect_piece(landed)
        parts = tuple([Part(at, extent.data, sums_of(extent.data, at)) for at, extent in rows])
        rights = partial(self._rights_for, extents[0])
        if isinstance(striped, CopiedFile):
            striped.post(column, parts, rights, landed=landed, done=done, sync=sync)
            return

        def answered(outcome: Outcome) -> None:
            if isinstance(outcome, int):
                done(outcome)
            elif not landed.cancelled():
                striped.took(column, outcome)
                done(0)

        self._store.parcels.send(striped.osds[column], volume_of(self.inode.ino), Parcel(column, parts, rights, answered, sync))

    async def _send(self, extent: Extent) -> None:
        async with self._store.flying[frozenset(self.osds)]:
            await self._landing([extent], self.striped.write(extent.start, extent.data, partial(self._rights_for, extent)))

    async def _send_encrypted(self, encrypted: EncryptedFile, extent: Extent, *, sync: bool) -> None:
        async def send() -> None:
            is_last = await encrypted.take_turn(extent.start, len(extent.data), self.shortening.settled_bytes)
            if not is_last and await encrypted.is_first_hole(self.striped, extent.start, extent.data):
                return
            rights = partial(self._rights_for, extent)
            await encrypted.write(self.striped, extent.start, extent.data, rights, is_last=is_last, sync=sync)
            if extent in self.dirty.flying:
                encrypted.note_landed(extent.start, len(extent.data))

        await self._landing([extent], send())

    async def _landing(self, extents: list[Extent], sent: Awaitable[None]) -> None:
        """Pieces are sent together: they land, or are given up."""
        epoch, written = self._epoch(), False
        try:
            await sent
        except FuseError as failure:
            if extents[0] in self.dirty.flying:  # else it was given up meanwhile, with all the rest, and that was told
                self._refused(extents, failure.errno, epoch)
        else:
            self._arrived(max(extent.end for extent in extents))
            written = True
        finally:
            self._land(extents, written=written)

    def _arrived(self, end: int) -> None:
        self._logged, self.progress_s = 0, asyncio.get_running_loop().time()
        self.renewal.has_worked()
        self._store.rooms.told(self.striped)
        self.on_osds_bytes = max(self.on_osds_bytes, end)
        self._note_blocks()

    def _refused(self, extents: list[Extent], number: int, epoch: int) -> None:
        renewed = self.renewal.begin(number, self, self._sending)
        if renewed is not None:
            self._take_back(extents)
            if renewed not in self._sending:
                self._expect(renewed)
            return
        if self._relocation.begin(self, self._store, number) is not None:
            self._take_back(extents)
            return
        self.renewal.end()
        if number != self._logged:
            length = sum(len(extent.data) for extent in extents)
            log.warning("%d bytes of inode %x could not be written: %s", length, self.inode.ino, errno.errorcode.get(number))
            self._logged = number
        self._store.note_refused()
        if number == errno.ENOSPC:
            self._store.rooms.full(self.striped)
        if number in NO_ROOM and self._store.leases.is_alone(self.inode):
            self._take_back(extents)
            self.shortening.begin(self, self._store.leases, self._sending, partial(self._give_up, number, epoch)).add_done_callback(
                self._sent
            )
        else:
            self._give_up(number, epoch)

    def _give_up(self, number: int, epoch: int) -> None:
        self.fail(number)
        if number == errno.ESTALE:
            self._store.leases.fenced(self.inode, epoch)
        else:
            self._store.leases.gave_up(self.inode)

    def _take_back(self, extents: list[Extent]) -> None:
        """Have bytes that were refused wait again."""
        before = self.dirty.cost_bytes
        self.dirty.take_back(extent for extent in extents if extent in self.dirty.flying)
        self._store.count(self.dirty.cost_bytes - before)
        self._draining = True

    async def _sure(self, change: Awaitable[None]) -> None:
        """Have a change made. If nobody knows whether it was, the lease goes back."""
        try:
            await change
        except BaseException as failure:
            if not (isinstance(failure, FuseError) and failure.errno in REFUSALS):
                self._store.leases.gave_up(self.inode)
            raise

    def _land(self, extents: list[Extent], *, written: bool) -> None:
        before = self.dirty.cost_bytes
        self.dirty.landed(*extents)
        self._store.count(self.dirty.cost_bytes - before)
        self._note_landed(extents, written=written)

    def _note_blocks(self) -> None:
        blocks = sum(self.striped.blocks.values())
        whole = all(column in self.striped.blocks for column in self.striped.columns(self.inode.size))
        if blocks > self.inode.blocks or (
            whole and blocks < self.inode.blocks
        ):  # at least so many: programs take what has none for zeros
            self.inode.take_blocks(blocks)

    def _note_stake(self) -> None:
        is_dirty = bool(self.dirty or self._late)
        self._store.note_stake(self, self.inode.ino, is_dirty=is_dirty, at_stake=self.at_stake, is_heard=self.inode.unborn is None)

    def _failed(self, number: int) -> None:
        self.error = number if number in NO_ROOM else errno.EIO
        self.errors += 1
        self.failed_s = now_s()
        self._store.on_lost(self.inode.ino)
        self._note_stake()

    def note_writers(self, *, alone: bool) -> None:
        """Whether nobody else has written it: else a sync is for all of it."""
        self.others_wrote |= not alone

    def inherit_unsynced(self, boots: Mapping[str, str]) -> None:
        """An earlier mount process has written the file, while the OSDs had these boots."""
        striped = self.striped
        for copy in striped.copies if isinstance(striped, CopiedFile) else [striped]:
            copy.inherit_unsynced(boots)

    def note_told(self, *, at_close: bool = False) -> None:
        """Somebody has heard of all failures; `at_close`: the next program that syncs it has not, and may answer for what others wrote (a database's checkpoint)."""
        self.told = self.errors
        self.told_synced = self.told_synced if at_close else self.errors
        self._note_stake()

    def fail(self, number: int) -> None:
        """What is unwritten is void: drop it, to be told once through each handle."""
        lost = self.dirty.total_bytes
        if lost:
            log.warning("%d unwritten bytes of inode %x are lost", lost, self.inode.ino)
            self._failed(number)
        self._store.count(-self.dirty.cost_bytes)
        self.dirty.clear()
        self._abandon()
        self._note_stake()

    def known_errors(self, *, cut: bool) -> tuple[int, int]:
        """Return how many failures a program that opens the file now need not hear of at `fsync`, and at `close`; all, if it was cut to nothing: lost bytes are no loss any more."""
        if cut and self.errors:  # else the ledger may say what the process before us has lost
            self.note_told()
        return self.told_synced, self.told

    def was_lost(self) -> None:
        """Bytes of it were lost that we never had, or must not write: to be told once through each handle that is still open."""
        self._failed(errno.EIO)

    def discard(self) -> None:
        """The file is gone for good: its unwritten bytes need not be sent."""
        self._store.count(-self.dirty.cost_bytes)
        self.dirty.clear()
        self._striped = None
        self.note_told()  # there is nobody left to tell
        self.forget_blocks(0, 1 << 62)

    async def flush(self, *, sync: bool = False) -> None:
        """Send all that is unwritten now and wait for the answers, not for what is written meanwhile. Failures are kept in `errors`. `sync`: see `pump`."""
        mark, size, errors = self.dirty.mark(), self.inode.size, self.errors
        while self.dirty.has_before(mark):
            self.pump(full_only=False, sync=sync)
            sending = [*self._sending, *filter(None, [self.shortening.task])]
            if not sending:
                return  # all of it failed meanwhile
            await asyncio.wait(sending, return_when=asyncio.FIRST_COMPLETED)
        if self.errors == errors:
            self.shortening.settled_bytes = max(self.shortening.settled_bytes, min(size, self.inode.size))

    @property
    def is_late(self) -> bool:
        """Whether something written waits for a lease before it can be taken (see `operations.files`)."""
        return bool(self._late)

    def late(self, write: Coroutine[Any, Any, int]) -> None:
        """Carry out a write that the kernel was answered already."""
        task = asyncio.ensure_future(write)
        self._late.add(task)
        self._store.note_dirty(self, self.inode.ino)
        task.add_done_callback(self._late_done)

    def _late_done(self, task: asyncio.Task[int]) -> None:
        self._late.discard(task)
        self._note_stake()
        if not task.cancelled() and task.exception() is not None:
            log.warning("a page of a mapping of inode %x could not be written: %s", self.inode.ino, task.exception())
            self._failed(errno.EIO)

    async def write_back(self, *, sync: bool = False) -> None:
        """As `flush`, with late writes. Not to be awaited by anything that holds up a lease."""
        if self._late:
            await asyncio.wait(list(self._late))
        await self.flush(sync=sync)

    async def sync(self) -> None:
        """Have all written columns brought to the OSDs' disks. FuseError: an OSD cannot; of LOSSES all handles hear."""
        await self.flush()
        if self._striped is None and not self.others_wrote:
            return
        refused = False
        while True:
            layout, began_s = self.inode.layout, now_s()
            try:
                await self._store.leases.stand(self.inode, refused=refused)
                striped = self._striped if self.inode.layout is None and self._striped is not None else self.striped
                await self._unless_moved(layout, striped.sync(reach=self.inode.size if self.others_wrote else 0))
                self.others_wrote = False
                return
            except (FuseError, FsError) as failure:
                if failure.errno in LOSSES:
                    self._failed(failure.errno)
                if failure.errno == errno.EACCES and (not refused or now_s() > began_s + RENEWED_S):
                    refused = True
                elif failure.errno == errno.ESTALE and not refused:  # the lease may have been evicted and resumed meanwhile
                    refused = True
                    await self._has_moved(layout)
                elif failure.errno not in MOVED or not await self._has_moved(layout):
                    raise FuseError(failure.errno) from failure

    async def _unless_moved(self, known: Layout | None, work: Awaitable[None]) -> None:
        """Await work at the replicas of a layout. FuseError(ETIMEDOUT): it takes long, and the file has other replicas by now."""

        async def watch() -> None:
            while True:
                await asyncio.sleep(MOVED_S)
                if await self._has_moved(known):
                    return

        watching = asyncio.ensure_future(watch())
        try:
            await unless(lambda _waited_s: watching.done(), work)
        finally:
            watching.cancel(OVERDUE)

    async def _has_moved(self, known: Layout | None) -> bool:
        """Whether the file has other copies than we knew: a sync needs no lease, so nobody has told us. New ones were synced when they were made."""
        if self.inode.layout == known and not self.inode.placed:
            try:
                await self._store.leases.ask_anew(self.inode)
            except FuseError:  # as when nobody has it open in whose name we could ask: the sync's own error is the true one
                return False
        return self.inode.layout != known

    async def learn_size(self) -> None:
        """Without a lease the OSDs know how long the file is."""
        self.inode.learn_size(*await self.striped.stat())

    async def truncate(self, size: int) -> None:
        """Set the file's length on the OSDs. FuseError as they say.

        What is unwritten beyond is dropped when they have done it, also what came meanwhile. Cancelled before they were asked it has changed nothing.
        """
        async with self.nothing_sent() as flying:
            self.truncations += 1
            try:
                if any(extent.end > size or self.encrypted is not None for extent in self.dirty.flying):
                    await asyncio.wait(flying)
                # Others may have made it longer on the OSDs than we ever did, but then the size that came with the lease says so.
                longest = max(self.inode.size, self.on_osds_bytes)
                if size != self.inode.size or size < longest or (self.encrypted is not None and self.dirty):
                    if longest and self.striped.width > 1:
                        await self.striped.stat()  # all are there: what some have cut is gone, whatever another says
                    # Growing is told, too: the length of a file whose writer dies is what its columns say.
                    self.on_osds_bytes = max(longest, size)
                    await self._sure(self._cut(size))
                    self._note_blocks()
                    self.on_osds_bytes = size
                self.shortening.settled_bytes = size
                before = self.dirty.cost_bytes
                self.dirty.truncate(size)
                self._store.count(self.dirty.cost_bytes - before)
                if self.errors and not size:
                    self.note_told()  # nothing is missing in an empty file
            finally:
                self.forget_blocks(size, 1 << 62)  # also if one OSD has done it and another refuses

    async def _cut(self, size: int) -> None:
        if self.encrypted is None:
            await self.striped.truncate(size)
        else:
            await self.encrypted.truncate(self.striped, size)

    @contextlib.asynccontextmanager
    async def nothing_sent(self) -> AsyncIterator[list[asyncio.Future[None]]]:
        """Hold up what is unwritten; gives what is on its way."""
        async with self._truncating:
            ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            flying = list(self._sending)
            self._expect(ended)
            try:
                yield flying
            finally:
                ended.set_result(None)

    async def allocate(self, offset: int, length: int, how: Literal["k", "p", "z"]) -> None:
        """Set aside ("k"), punch ("p") or zero ("z") a range on the OSDs; what was unwritten is written first.

        If an OSD has no room, the others keep what they have set aside: it cannot be told from what was there before.
        """
        await self.flush()
        try:
            if how == "k" or (encrypted := self.encrypted) is None:
                await self._sure(self.striped.allocate(*self.striped.layout.room_range(offset, length), how))
            else:
                await self._punch_encrypted(encrypted, offset, length, how)
        finally:
            self.forget_blocks(offset, length)
        self._note_blocks()

    async def _punch_encrypted(self, encrypted: EncryptedFile, offset: int, length: int, how: Literal["p", "z"]) -> None:
        async with self.nothing_sent() as flying:
            self.truncations += 1
            if self.dirty.flying:
                await asyncio.wait(flying)
            await self._sure(encrypted.punch(self.striped, offset, length, how))

    # ------------------------------------------------------------------------------------------------------------- room

    def has_room(self, offset: int, length: int) -> bool:
        """Whether these bytes can be taken for a file without asking its OSDs: they will not refuse them. A file without holes has room for other bytes."""
        if self.shortening.task is not None:
            return False
        is_there = offset + length <= self.inode.size <= self.inode.blocks * 512
        return is_there or (
            self._may_be_so_long(offset + length) and self._store.rooms.allow(self.striped, self._store.dirty_bytes + length)
        )

    async def room_for(self, offset: int, length: int) -> int:
        """Return how many of these bytes can be taken for a file, which is to be done at once.

        FuseError: for none there is room (ENOSPC), the OSDs have no files so long (EFBIG), or what was taken before them was lost meanwhile.
        """
        if self.has_room(offset, length):
            return length
        errors = self.errors
        if not self._store.rooms.knows(self.striped.osds):
            with contextlib.suppress(FuseError):  # then the OSDs are asked, which waits as for any server
                await within(LOOKUP_S, self._store.osds.look_up(self.striped.osds))
            if self.errors == errors and self.has_room(offset, length):
                return length
        if not self._may_be_so_long(offset + length):
            length = await self._length_within(offset, length)
        await self._store.send_to(self.striped.osds)  # what was taken before comes first
        fitting = length if self.has_room(offset, length) else await self._set_aside(offset, length)
        if self.errors != errors:
            raise FuseError(self.error)
        return fitting

    async def _set_aside(self, offset: int, length: int) -> int:
        def should_move(waited_s: float) -> bool:
            return waited_s >= RELOCATE_S and self._relocation.is_possible(self, self._store)

        try:
            return await unless(should_move, self._store.rooms.set_aside(self.striped, offset, length))
        except (FuseError, FsError) as refusal:
            layout, relocating = self.inode.layout, self._relocation.begin(self, self._store, refusal.errno)
            if relocating is not None:
                await asyncio.wait({relocating})
            if self.inode.layout == layout and refusal.errno != errno.ETIMEDOUT:
                raise
        return await self._store.rooms.set_aside(self.striped, offset, length)

    def _may_be_so_long(self, end: int) -> bool:
        """Whether the OSDs of a file are known to hold one that is so long."""
        return end <= SURE_BYTES or end <= (self.striped.longest_bytes() or 0)

    async def _length_within(self, offset: int, length: int) -> int:
        """Return how many bytes lie where the OSDs can have a file's bytes; they are asked if they have not said it. FuseError(EFBIG): none."""
        longest = self.striped.longest_bytes()
        if longest is None:
            await self.striped.stat()
            longest = self.striped.longest_bytes() or FILE_BYTES_MAX
        if offset >= longest:
            raise FuseError(errno.EFBIG)
        return min(length, longest - offset)


async def truncate_all_or_none(data: FileData, size: int, *, alone: bool) -> None:
    """As `FileData.truncate`. If an OSD has no room, the others give the file its length again.

    `alone`: we have the lease, so nobody else makes it longer meanwhile.
    """
    try:
        await data.truncate(size)
    except FuseError as refusal:  # for another reason our rights are gone, or nobody knows
        if alone and refusal.errno in NO_ROOM and data.striped.width > 1:
            with contextlib.suppress(FuseError):
                async with data.nothing_sent():
                    await data.striped.truncate(data.inode.size)
        raise
