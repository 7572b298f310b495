"""Writers that are gone: their files are fenced at the object servers, which tell how long they are; then others may have them.

A mount that dies may have had the WRITE leases of all that was ever installed or cloned there. So files take turns, a few at a time, those that somebody waits
for first, and the MRC goes on answering. Each object server has its own queue and one call under way: one that is silent keeps nobody from the files of the others.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, Generic, TypeVar

from xtreemos.errors import XosError
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.lease import table_model as table
from xtreemos.xtreemfs.model import Layout, Replica, volume_of
from xtreemos.xtreemfs.mrc.divergent_replicas import Found, losers, winner
from xtreemos.xtreemfs.mrc.losses import Losses
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.osds import Osds
from xtreemos.xtreemfs.protocol.messages import NO_COLUMN, FenceRow, OsdWritten

log = logging.getLogger(__name__)
T = TypeVar("T")

BATCH: Final = 64
"""Files in one step of the MRC, and in one call."""
ALL_SNAPSHOTS: Final = 1 << 32
"""Larger than any `Replica.past`."""
NO_ROOM_S: Final = 0.25
AGAIN_S: Final = 0.5
AGAIN_S_MAX: Final = 3.0  # programs are refused the file until then
SILENT_S: Final = 2.0  # an OSD that has answered nothing for so long loses its copies of files that others have, too
LAPSED_S: Final = 0.5  # the same on a node whose mount has just been silent for a whole lease: most likely the machine is dead
LOOK_S: Final = 0.25
UNFENCED_S: Final = 12.0  # a client that waits for a file that cannot be fenced for so long waits no more; longer than an OSD needs to start again


class Turns(Generic[T]):
    """What is to be done for files, in the order in which it came, but first for those that are `wanted`."""

    def __init__(self, wanted: Callable[[], Iterable[int]]) -> None:
        self._wanted = wanted
        self._rows: dict[int, list[T]] = {}

    def add(self, ino: int, row: T) -> None:
        """Put something behind the rest."""
        self._rows.setdefault(ino, []).append(row)

    def take(self) -> list[T]:
        """Take out what is next: that of `BATCH` files at most."""
        first = dict.fromkeys(ino for ino in self._wanted() if ino in self._rows)
        others = (ino for ino in self._rows if ino not in first)
        return [row for ino in list(itertools.islice(itertools.chain(first, others), BATCH)) for row in self._rows.pop(ino)]


@dataclass(eq=False, slots=True)
class Ask:
    """One column to be fenced."""

    row: FenceRow
    server: Server
    found: asyncio.Future[OsdWritten]
    is_alone: bool
    """There is no other copy: without an answer nobody can have the file."""
    failed: bool = False
    """As the first of its call: the next time it is the last, so that it is in nobody's way."""


@dataclass(eq=False, slots=True)
class Server:
    """An object server that has not put up all fences yet."""

    turns: Turns[Ask]
    heard_s: float
    """When it answered last, or was asked first, by the loop's clock."""
    asks: set[Ask] = field(default_factory=set)
    """All of them, also those that it was told of."""
    is_silent: bool = False
    """It has answered no call for UNFENCED_S."""


def _found(copy: list[Ask]) -> Found:
    return tuple(ask.found.result() for ask in copy) if all(ask.found.done() for ask in copy) else None


class Fencing:
    """See the module. One per MRC."""

    def __init__(self, osds: Osds, losses: Losses, tasks: Tasks) -> None:
        """`tasks`: what is done beside."""
        self._osds = osds
        self._losses = losses
        self._tasks = tasks
        self._servers: dict[str, Server] = {}
        self._lapsed: dict[str, float] = {}
        """Node -> when a session of it has lapsed last, by the loop's clock."""
        self._begins = False
        self._core: Core
        self._evicted: Turns[int]

    def begin(self, core: Core) -> None:
        """Say what to work on."""
        self._core = core
        self._evicted = Turns(self._wanted)

    def _wanted(self) -> Iterable[int]:
        return self._core.leasing.table.wanted()

    def note_lapsed(self, node: str) -> None:
        """A session of this node has lapsed."""
        self._lapsed[node] = asyncio.get_running_loop().time()

    def fence(self, ino: int) -> None:
        """See `Hooks`."""
        self._evicted.add(ino, ino)
        if not self._begins:
            self._begins = True
            self._tasks.start(self._begin_all(), "fencing")

    async def _begin_all(self) -> None:
        """Give the files larger epochs; these are durable before any OSD hears them."""
        try:
            while inos := self._evicted.take():
                log.info("fencing files whose writers are gone: %d, inode %x among them", len(inos), inos[0])
                epochs = [await self._note(ino) for ino in inos]
                await self._core.leasing.ordered(None)
                for ino, epoch in zip(inos, epochs, strict=True):
                    self._tasks.start(self._fence(ino, epoch), f"fencing {ino}")
        finally:
            self._begins = False

    async def _note(self, ino: int) -> int:
        """Note that nobody writes a file any more; return the epoch of the fence, 0 if the inode is gone, and with it what could be written."""
        epoch = await self._when_there_is_room(self._core.leasing.new_epoch)
        try:
            await self._when_there_is_room(lambda: self._core.execute(do.Writer("", ino, epoch)))
            await self._when_there_is_room(lambda: self._core.evictions.store(ino))
        except FsError as error:
            if error.errno != errno.ESTALE:
                raise
            return 0
        return epoch

    async def _fence(self, ino: int, epoch: int) -> None:
        try:
            if epoch:
                await self._end_writers(ino, epoch)
        except FsError as error:
            if error.errno != errno.ESTALE:  # else it is gone meanwhile
                raise
        try:
            await self._losses.fenced(ino)
        except Exception:  # a bug there must not keep a file from its users for ever
            log.exception("what inode %x has lost is not known", ino)
        self._core.leasing.feed(table.Fenced(ino))

    async def _end_writers(self, ino: int, epoch: int) -> None:
        core = self._core
        await self._compare(ino)
        layout = core.state.cold(ino).layout
        try:
            size, blocks, is_final = await self._size(ino, epoch, layout) if layout is not None else (0, 0, False)
        finally:
            core.leasing.unfenced.discard(ino)
        known = core.state.inode(ino)
        if not is_final:
            size = max(size, known.size)  # a size that was acknowledged is never taken back
        if size != known.size or blocks > known.blocks:
            await self._when_there_is_room(lambda: core.execute(do.Update(ino, size=size, blocks=blocks), volume_of(ino)))
        await self._when_there_is_room(lambda: core.execute(do.WritersDone(((ino, ""),))))

    async def _compare(self, ino: int) -> None:
        """Wait for `Comparing.before_use`, however long that takes: in a restored store the longest replica may be an outdated one."""
        while True:
            try:
                return await self._core.restore.before_use(ino)
            except FsError:
                self._core.leasing.wait_no_more(ino)
            await asyncio.sleep(AGAIN_S_MAX)

    @staticmethod
    async def _when_there_is_room(change: Callable[[], T]) -> T:
        """Do what must not be left undone, as soon as the MRC's disk has room for it. Raises every other refusal."""
        while True:
            try:
                return change()
            except FsError as error:
                if error.errno != errno.ENOSPC:
                    raise
            await asyncio.sleep(NO_ROOM_S)

    # -- at the object servers -------------------------------------------------------------------------------------------

    async def _size(self, ino: int, epoch: int, layout: Layout) -> tuple[int, int, bool]:
        """Fence a file at all its OSDs. Copies that differ are struck out but for one.

        Returns:
            The size that its columns explain, what they take / 512, and whether that size replaces a larger one. It replaces a provisional
            size, unless a column is damaged or went with its disk: those bytes may have been synced, so reading them must fail.
        """
        alone, is_provisional = len(layout.replicas) == 1, self._core.state.is_provisional(ino)
        digest = is_provisional or not alone
        asked = [
            [self._ask(osd, FenceRow(ino, epoch, at, digest=digest), is_alone=alone) for at, osd in enumerate(replica.osds)]
            for replica in layout.replicas
        ]
        if alone:
            best, columns = 0, tuple([await ask.found for ask in asked[0]])
        else:
            found = await self._answers(ino, asked, layout)
            await self._compare(ino)  # these servers may have been the first to prove a restore
            if (newer := self._core.state.cold(ino).layout) is not None and newer != layout:
                return await self._size(ino, epoch, newer)
            kept, lossy = self._core.read_directly(ino, layout), self._lossy(found, layout)
            rows = zip(layout.replicas, found, strict=True)
            lacking = [ALL_SNAPSHOTS if self._is_gone(ino, layout, replica, told) else replica.past for replica, told in rows]
            best = winner(found, kept, lossy, lacking)
            columns = found[best] or ()
            osds = tuple(osd for at in losers(found, kept, lossy, lacking) for osd in layout.replicas[at].osds)
            if osds:
                log.info("inode %x: the copy on %s is struck out, for it may differ from the others", ino, " ".join(osds))
                digests = tuple(one.digest for one in columns) if None in found and all(one.digest for one in columns) else ()
                await self._when_there_is_room(lambda: self._core.execute(do.Strike(osds, (ino,), digests)))
        is_final = is_provisional and not self._is_gone(ino, layout, layout.replicas[best], columns)
        return layout.size_from_columns(tuple(one.length for one in columns)), sum(one.blocks for one in columns), is_final

    def _is_gone(self, ino: int, layout: Layout, replica: Replica, columns: Found) -> bool:
        """Tell whether a replica lacks a whole column that may have been synced: it cannot be opened, or went with its disk."""
        inode = self._core.state.inode(ino)
        for at, (osd, column) in enumerate(zip(replica.osds, columns or (), strict=False)):
            is_unreadable = not column.length and not column.digest and layout.column_bytes(inode.size, at)
            if is_unreadable or (column.digest == NO_COLUMN and self._core.went_with_disk(inode, layout, at, osd)):
                return True
        return False

    def _lossy(self, found: list[Found], layout: Layout) -> set[int]:
        """Return the copies whose OSDs have another boot than when we last knew all of them to be whole: they may lack what nobody had synced."""
        known = schema.to_synced(self._core.journal.store.kv.get(schema.SYNCED))
        return {
            at for at, (replica, columns) in enumerate(zip(layout.replicas, found, strict=True))
            if any(osd in known and known[osd].boot != column.boot for osd, column in zip(replica.osds, columns or (), strict=False))
        }  # fmt: skip

    async def _answers(self, ino: int, copies: list[list[Ask]], layout: Layout) -> list[Found]:
        """Return what the columns of each copy are like. Not waited for are OSDs that answer nobody while another copy is known to be there, and no kernel reads theirs."""
        loop = asyncio.get_running_loop()
        late = loop.call_later(UNFENCED_S, self._core.leasing.wait_no_more, ino)
        try:
            while missing := [ask for copy in copies for ask in copy if not ask.found.done()]:
                kept = [ask for at in self._core.read_directly(ino, layout) for ask in copies[at]]
                answered = zip(layout.replicas, map(_found, copies), strict=True)
                is_known = any(told is not None and not self._is_gone(ino, layout, replica, told) for replica, told in answered)
                if is_known and all(ask not in kept and loop.time() > ask.server.heard_s + SILENT_S for ask in missing):
                    break
                await asyncio.wait([ask.found for ask in missing], timeout=LOOK_S, return_when=asyncio.FIRST_COMPLETED)
        finally:
            late.cancel()
        return [_found(copy) for copy in copies]

    def _ask(self, osd: str, row: FenceRow, *, is_alone: bool) -> Ask:
        loop = asyncio.get_running_loop()
        server = self._servers.get(osd)
        if server is None:
            is_doubted = osd in self._lapsed and loop.time() < self._lapsed[osd] + SILENT_S
            server = self._servers[osd] = Server(Turns(self._wanted), loop.time() - (SILENT_S - LAPSED_S if is_doubted else 0.0))
            self._tasks.start(self._serve(osd, server), f"fencing on {osd}")
        ask = Ask(row, server, loop.create_future(), is_alone)
        server.turns.add(row.ino, ask)
        server.asks.add(ask)
        if server.is_silent and is_alone:
            self._core.leasing.wait_no_more(row.ino)
        return ask

    def _give_up(self, server: Server) -> None:
        server.is_silent = True
        for ask in server.asks:
            if ask.is_alone:
                self._core.leasing.wait_no_more(ask.row.ino)

    async def _serve(self, osd: str, server: Server) -> None:
        """Have one OSD put up all fences that are asked for, however long it is away."""
        loop = asyncio.get_running_loop()
        wait_s, late = AGAIN_S, loop.call_later(UNFENCED_S, self._give_up, server)
        try:
            while asks := sorted(server.turns.take(), key=lambda ask: ask.failed):
                try:
                    found = await self._osds.fence(osd, tuple(ask.row for ask in asks))
                except XosError as error:
                    if wait_s == AGAIN_S:
                        log.warning("%d files cannot be fenced at %s yet: %s", len(server.asks), osd, error)
                    asks[0].failed, found = True, ()
                    await self._osds.wait_for(osd, wait_s)
                    wait_s = min(AGAIN_S_MAX, wait_s * 2)
                else:
                    late.cancel()
                    server.is_silent, wait_s, late = False, AGAIN_S, loop.call_later(UNFENCED_S, self._give_up, server)
                    server.heard_s = loop.time()
                for ask, one in zip(asks, found, strict=False):
                    server.asks.discard(ask)
                    ask.found.set_result(one)
                    self._losses.note_boot(osd, one.boot)
                for ask in asks[len(found) :]:  # one of them failed, or the OSD's version knows only one at a time
                    server.turns.add(ask.row.ino, ask)
        finally:
            late.cancel()
            del self._servers[osd]
