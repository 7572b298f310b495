"""The bounds over the data of all files of a mount: unwritten bytes, bytes that were read ahead, and what the object servers have room for.

What one file has is in `file`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import math
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final, Protocol

from xtreemos.xtreemfs.client.cache.attributes import Attributes
from xtreemos.xtreemfs.client.data.copies import CopiedFile
from xtreemos.xtreemfs.client.data.dirty import DirtyFile
from xtreemos.xtreemfs.client.data.osds import Parcels
from xtreemos.xtreemfs.client.data.pulses import Pulses
from xtreemos.xtreemfs.client.ledger import Ledger
from xtreemos.xtreemfs.client.pace import Pace
from xtreemos.xtreemfs.client.session.connection import unless
from xtreemos.xtreemfs.directory.interface import State
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.fuse.constants import PAGE_BYTES
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import FILE_BYTES_MAX, Layout
from xtreemos.xtreemfs.protocol.messages import Rights
from xtreemos.xtreemfs.striping import OsdConnections, StripedFile

DIRTY_BYTES_MAX = 64 << 20  # over all files of a mount; writers wait beyond
FLYING_COUNT_MAX = 256  # large writes that are with one set of OSDs at the same time
STUCK_S = 1.0  # a mount that has been full for so long holds bytes for a server that does not answer
SPARE_BYTES = 4 << 20  # each file may then have so many unwritten bytes, until the mount has twice its bound
AGE_S = 5.0  # unwritten bytes are sent when they are so old
SOON_S = 0.2  # bytes of a file whose close did not wait for them are sent so soon, with those of other files
SINGLE_S = 0.05  # the same, unless files are closed in a stream: see `Pace`
SOON_MAX = 64  # or when they are of so many files
REFUSED_S = 60.0  # after bytes could not be written each close waits for the OSDs, so long
AHEAD_BYTES_MAX = 64 << 20  # read ahead and not yet asked for, over all files
AHEAD_IDLE_S = 40.0  # when no block has come or gone for so long, all go: before `daemon.trim_when_idle` returns their memory


SHARERS: Final = 8  # so many clients may fill a disk at the same time, and none takes bytes that are refused later
LITTLE_BYTES: Final = 1 << 30  # with more left nothing is remembered: no client has an eighth of that unwritten


class Blocks(Protocol):
    """What was read ahead of one file."""

    def forget_block(self, index: int) -> None:
        """Drop a block."""


class File(Protocol):
    """The unwritten bytes of one file, as far as they are bounded."""

    dirty: DirtyFile

    @property
    def osds(self) -> Collection[str]:
        """Where its bytes go."""

    @property
    def unwritten_bytes(self) -> int:
        """Its share of `Limits.dirty_bytes`."""

    def pump(self, *, full_only: bool) -> None:
        """Send what is unwritten."""

    async def flush(self) -> None:
        """Send it, and wait for the answers."""

    async def write_back(self) -> None:
        """As `flush`, with writes that wait for a lease."""


class FileLeases(Protocol):
    """What the data path needs to know of leases."""

    def generation(self, ino: int) -> int:
        """Grows whenever the lease is given back or lost."""

    def rights(self, inode: Attributes) -> Rights:
        """Return the best rights to the file that there are now."""

    def fenced(self, inode: Attributes, epoch: int) -> None:
        """An OSD has refused a write under `epoch` since a newer writer is there."""

    async def stand(self, inode: Attributes, *, refused: bool = False) -> None:
        """Wait until the session with the file's MRC stands, and is known to, and there are rights to the file for a while. FuseError.

        `refused`: an OSD has refused those that we have. Its clock may have been set forward, then they are over before their time.
        """

    async def ask_anew(self, inode: Attributes, *, is_empty: bool = False) -> None:
        """Replace the rights to the file by fresh ones. `is_empty`: see `messages.Acquire`. FuseError."""

    def is_alone(self, inode: Attributes) -> bool:
        """Whether nobody else writes the file, also if others want to."""

    def is_write_recalled(self, inode: Attributes) -> bool:
        """Whether the MRC waits for our WRITE lease of the file."""

    async def tell(self, inode: Attributes) -> None:
        """Have the MRC hear what has changed of a file, if it can be reached."""

    async def strike(self, inode: Attributes, osds: tuple[str, ...], *, damaged: bool = False) -> Layout:
        """Have the file's copies on these OSDs struck out; return the layout that is left when that is durable. FuseError."""

    def suspect(self, inode: Attributes, osd: str, begin: int, end: int) -> None:
        """Have the MRC check stored bytes of the replica on an OSD, of which the first do not decrypt. Does not wait."""

    async def relocate(self, inode: Attributes) -> None:
        """Have an empty file placed on other OSDs. FuseError."""

    def gave_up(self, inode: Attributes) -> None:
        """A change of the file's bytes was given up: it may be done or not, now or later. Nothing that is known of them counts any more."""


class FreeSpace:
    """What the OSDs have left, as far as this client knows. Where it is little, room is set aside before bytes are taken from a program.

    Else the program would hear of a full disk when it closes the file, and most do not listen then. An OSD says with each change what is left; the
    directory says it to clients that have asked for none lately. Others fill the disk, too: so no more than a part of it is unwritten here.
    """

    def __init__(self) -> None:
        self._little: dict[str, int] = {}
        """Node -> bytes, where it is little."""
        self._usable: set[str] = set()
        self._partial: State | None = None
        """The directory, if it holds only some OSDs."""

    def hear(self, state: State) -> None:
        """Take what the directory says, where that is less: it may be older than what the OSD has told us."""
        self._partial = None if state.absent_osds is None else state
        self._usable = {record.node for record in state.osds.values() if record.state == "online" and record.has_room}
        for record in state.osds.values():
            room = 0 if record.state in {"full", "locked"} else record.free_bytes
            if room < self._little.get(record.node, LITTLE_BYTES):
                self._little[record.node] = room

    def has_others(self, osds: Collection[str]) -> bool:
        """Whether an OSD that is none of these may take new files, as far as the directory knows."""
        return self._partial is not None or bool(self._usable.difference(osds))

    def knows(self, osds: Collection[str]) -> bool:
        """Whether the directory has said how much room these OSDs have."""
        return self._partial is None or all(map(self._partial.knows_osd, osds))

    def told(self, file: StripedFile | CopiedFile) -> None:
        """The OSDs of a file have answered."""
        for column, room in file.rooms.items():
            if room < LITTLE_BYTES:
                self._little[file.osds[column]] = room
            elif self._little:
                self._little.pop(file.osds[column], None)

    def full(self, file: StripedFile | CopiedFile) -> None:
        """One of a file's OSDs has refused bytes."""
        file.note_full()
        self.told(file)

    def allow(self, file: StripedFile | CopiedFile, unwritten_bytes: int) -> bool:
        """Whether the OSDs of a file will take so many bytes, whatever others write meanwhile."""
        if self._partial is not None and not self.knows(file.osds):
            return False
        room = min(file.rooms.values(), default=FILE_BYTES_MAX)
        if self._little:
            room = min(room, *(self._little.get(osd, FILE_BYTES_MAX) for osd in file.osds))
        return unwritten_bytes <= room // SHARERS

    async def set_aside(self, file: StripedFile | CopiedFile, offset: int, length: int) -> int:
        """Have room kept for bytes that will be written; return for how many of them there is. FuseError(ENOSPC): for none."""
        while True:
            try:
                await file.allocate(*file.layout.room_range(offset, length), "k")
                self.told(file)
                return length
            except (FuseError, FsError) as refusal:
                if (
                    refusal.errno == errno.EOPNOTSUPP
                ):  # by the OSD's count there is room, but its disk's file system keeps none (ext2, ext3)
                    return length
                if refusal.errno != errno.ENOSPC:
                    raise
                self.full(file)
                end = (offset + length // 2) // PAGE_BYTES * PAGE_BYTES
                if end <= offset:
                    raise FuseError(errno.ENOSPC) from None
                length = end - offset


class Limits:
    """The bounds over the data of all files of a mount."""

    def __init__(
        self,
        osds: OsdConnections,
        leases: FileLeases,
        ledger: Ledger,
        inherited: Collection[int] = (),
        distance: Callable[[str], int] = lambda _osd: 0,
        on_lost: Callable[[int], None] = lambda _ino: None,
    ) -> None:
        """`distance` of an OSD: of several copies the nearest is read first. `on_lost` is told of each file that loses bytes."""
        self.on_lost = on_lost
        self.osds = osds
        self.pulses = Pulses(osds)
        self.distance = distance
        self.rooms = FreeSpace()
        self._ledger = ledger
        self.inherited = inherited
        """Files that a process before us may have written: which of their bytes are on no disk yet is not known."""
        self.leases = leases
        self.dirty_bytes = 0
        """What unwritten bytes cost to hold (`DirtyFile.cost_bytes`)."""
        self.flying = defaultdict[frozenset[str], asyncio.Semaphore](lambda: asyncio.Semaphore(FLYING_COUNT_MAX))
        """By the OSDs of a file, so that an absent OSD holds up only its own files."""
        self.parcels = Parcels(osds)
        self._closed: dict[File, None] = {}
        """Their bytes are sent soon."""
        self._soon: asyncio.TimerHandle | None = None
        self._pace = Pace(SINGLE_S, SOON_S)
        self._refused_until_s = 0.0
        self.ahead_bytes = 0
        self.dirty_files: OrderedDict[File, float] = OrderedDict()
        """With the loop time since when; the oldest first."""
        self._ahead: OrderedDict[tuple[Blocks, int], int] = OrderedDict()
        """With their bytes."""
        self._are_blocks_used = False
        self._room = asyncio.Event()
        self._room.set()
        self._full_since_s = math.inf

    def count(self, delta_bytes: int) -> None:
        """Count unwritten bytes."""
        self.dirty_bytes += delta_bytes
        if self.dirty_bytes > DIRTY_BYTES_MAX:
            self._room.clear()
        else:
            self._room.set()
            self._full_since_s = math.inf

    def note_dirty(self, data: File, ino: int) -> None:
        """Something of a file is unwritten since now, if it was not before."""
        if data not in self.dirty_files:
            self.dirty_files[data] = asyncio.get_running_loop().time()
            self._ledger.note_dirty(ino)

    def note_stake(self, data: File, ino: int, *, is_dirty: bool, at_stake: bool, is_heard: bool) -> None:
        """Something of a file was written, lost or told: have the next process know whether there is more."""
        if not is_dirty:
            self.dirty_files.pop(data, None)
        if at_stake:
            self._ledger.note_dirty(ino)
        elif is_heard:  # else the ledger's row is for its name, too
            self._ledger.note_clean(ino)

    def send_soon(self, data: File) -> bool:
        """A file was closed: have its bytes sent in a moment. False: its program should wait for them, for lately some could not be written."""
        loop = asyncio.get_running_loop()
        if loop.time() < self._refused_until_s:
            return False
        self._closed[data] = None
        wait_s = self._pace.wait_s(loop.time())
        if len(self._closed) >= SOON_MAX:
            self._send_closed()
        elif self._soon is None:
            self._soon = loop.call_later(wait_s, self._send_closed)
        return True

    def _send_closed(self) -> None:
        if self._soon is not None:
            self._soon.cancel()
            self._soon = None
        closed, self._closed = self._closed, {}
        for data in closed:
            data.pump(full_only=False)

    def note_refused(self) -> None:
        """Bytes could not be written."""
        self._refused_until_s = asyncio.get_running_loop().time() + REFUSED_S

    async def send_to(self, osds: Collection[str]) -> None:
        """Have all that is unwritten of files on these OSDs written."""
        there = [data for data in self.dirty_files if not set(osds).isdisjoint(data.osds)]
        for data in there:
            data.pump(full_only=False)
        for data in there:
            with contextlib.suppress(FuseError):  # that file waits for an OSD that the caller does not need
                await unless(partial(self._are_silent, set(data.osds).difference(osds)), data.flush())

    def _are_silent(self, osds: Collection[str], _waited_s: float) -> bool:
        self.pulses.doubt(osds)
        return self.pulses.are_silent(osds)

    @property
    def is_full(self) -> bool:
        """Whether a writer should wait (`wait_room`)."""
        return self.dirty_bytes > DIRTY_BYTES_MAX

    async def wait_room(self, own: File) -> None:
        """Wait until the mount has room, or the writer's `own` file is written: the other bytes may be for an absent server."""
        now_s = asyncio.get_running_loop().time()
        if not self.is_full:
            return
        self._full_since_s = min(self._full_since_s, now_s)
        if now_s - self._full_since_s >= STUCK_S and own.unwritten_bytes < SPARE_BYTES and self.dirty_bytes < 2 * DIRTY_BYTES_MAX:
            return
        for data in list(self.dirty_files):
            data.pump(full_only=False)
        waits: list[asyncio.Future[Any]] = [asyncio.ensure_future(self._room.wait()), asyncio.ensure_future(own.flush())]
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()

    async def run(self) -> None:
        """Send what has become old, and drop blocks that nobody uses; for ever."""
        loop = asyncio.get_running_loop()
        used_s = loop.time()
        while True:
            await asyncio.sleep(AGE_S / 4)
            for data, since in list(self.dirty_files.items()):
                if loop.time() - since >= AGE_S:
                    data.pump(full_only=False)
            if self._are_blocks_used:
                self._are_blocks_used, used_s = False, loop.time()
            elif loop.time() - used_s >= AHEAD_IDLE_S:
                self._keep_blocks(0)

    async def close(self) -> None:
        """End what is asked of OSDs beside."""
        await self.pulses.close()

    def arrived(self, data: Blocks, block: int, count_bytes: int) -> None:
        """A block read ahead, or just written, is there; the oldest goes if there are too many."""
        self._ahead[data, block] = count_bytes
        self.ahead_bytes += count_bytes
        self._are_blocks_used = True
        self._keep_blocks(AHEAD_BYTES_MAX)

    def _keep_blocks(self, bytes_max: int) -> None:
        while self._ahead and self.ahead_bytes > bytes_max:
            other, index = next(iter(self._ahead))
            other.forget_block(index)

    def gone(self, data: Blocks, block: int) -> None:
        """A block was used or is void."""
        self._are_blocks_used = True
        self.ahead_bytes -= self._ahead.pop((data, block), 0)
