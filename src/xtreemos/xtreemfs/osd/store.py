"""All columns of one OSD: which disk, which are open, who may change what when. It knows no capabilities, callers or messages.

Locks: a column's lock is held by the caller that changes it. Readers take none; one that meets a change half-way asks again with the lock. What runs
in a thread cannot be stopped, so a cancelled call holds its lock and its open files until the thread is done.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import logging
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final

from xtreemos.xtreemfs.auth.capability import Fence
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import SUM_BYTES, WIDTH_MAX
from xtreemos.xtreemfs.osd import packs
from xtreemos.xtreemfs.osd.boots import Boot
from xtreemos.xtreemfs.osd.column import Column, Mismatch
from xtreemos.xtreemfs.osd.commits import Committer
from xtreemos.xtreemfs.osd.damage import Damage
from xtreemos.xtreemfs.osd.disk_store import DiskStore
from xtreemos.xtreemfs.osd.diskerrors import DiskErrors
from xtreemos.xtreemfs.osd.fences import Fences
from xtreemos.xtreemfs.osd.files import RealFile, is_in_use
from xtreemos.xtreemfs.osd.marks import encode, layer_row, mark_row, wide_row
from xtreemos.xtreemfs.osd.model import DamageRow, Key, Mark, data_name, sums_name
from xtreemos.xtreemfs.osd.packed import column_of, is_packed
from xtreemos.xtreemfs.osd.records import HEAD_BYTES, Record
from xtreemos.xtreemfs.osd.snapshot_blocks import MOVED_BYTES, Layer, Plan, SnapshotBlocks, Spoils, pack_name
from xtreemos.xtreemfs.osd.space import Space, cost, exact_cost
from xtreemos.xtreemfs.osd.threads import Threads

log = logging.getLogger(__name__)
Check = Callable[[Fence, bool], None]
"""Raises if the caller may not, given what is remembered of the file, and whether there is such a column."""
ANYBODY: Final[Check] = lambda _fence, _is_there: None  # noqa: E731  # a default
Ranges = Sequence[tuple[int, int]]  # first byte, bytes

NOTHING_SPOILT: Final = Spoils()
NO_ROWS: Final[Mapping[bytes, bytes | None]] = MappingProxyType({})

OPEN_MAX = 1024
"""Open columns, two descriptors each. Those in use stay open beyond it."""
INLINE_BYTES = 128 * 1024
"""Reads up to this are answered at once if they are in memory; a thread would cost more than they do."""
DIRTY_MAX = 100_000
"""Columns with changes that were not synced; more wait until a whole disk was synced."""


@dataclass(eq=False, slots=True)
class Entry:
    """An open column, or the place of one that does not exist (yet)."""

    key: Key
    shelf: DiskStore | None = None
    column: Column | None = None
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    syncing: asyncio.Lock = field(default_factory=asyncio.Lock)
    """The kernel tells a failure once for each descriptor: the next sync must not be answered before that is known."""
    users: int = 0
    gone: bool = False
    parted: list[Column] = field(default_factory=list)
    """Files that it had before, which somebody may still be reading."""


class _Use:
    """`async with store.entry(key) as entry`; written out, for it is on the way of every request."""

    __slots__ = ("_at_once", "_entry", "_store")

    def __init__(self, store: Store, entry: Entry, *, at_once: bool) -> None:
        self._store = store
        self._entry = entry
        self._at_once = at_once

    async def __aenter__(self) -> Entry:
        entry = self._entry
        entry.users += 1
        if entry.column is None and not entry.gone:
            try:
                await self._store.load(entry, at_once=self._at_once)
            except BaseException:
                self._store.release(entry)
                raise
        return entry

    async def __aexit__(self, *_exc: object) -> None:
        self._store.release(self._entry)


class Store(Threads):
    """See the module. `is_whole`: no disk is missing; else a column that is not found may be on one that is, and is no hole."""

    def __init__(
        self,
        shelves: Sequence[DiskStore],
        space: Space,
        *,
        boot: Boot,
        now: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = time.monotonic,
        is_whole: bool = True,
    ) -> None:
        super().__init__()
        self.is_whole, self.shelves = is_whole, list(shelves)
        self.space, self.boot = space, boot
        self.longest_bytes = max(shelf.disk.longest() for shelf in self.shelves)
        self.now, self.monotonic = now, monotonic  # `now` may be set back: it is for times that are stored, and no others
        self.disk_errors = DiskErrors(space, boot, monotonic)
        self._commits = {shelf: Committer(shelf.marks.table) for shelf in self.shelves}
        self._keeps = {shelf: Committer(shelf.past) for shelf in self.shelves}
        self._entries: OrderedDict[Key, Entry] = OrderedDict()
        self.right: dict[Key, int] = {}
        """Dirty columns whose sums this process knows to be right, with their lengths when they were last open."""
        self.fences = Fences(self.shelves, self.commit, now)
        self.damage = Damage(self.shelves, self.commit)
        self._settled = asyncio.Event()
        for shelf in self.shelves:
            shelf.packs.on_failed_sync(boot.sync_failed)
            self._count_packs(shelf)

    @property
    def open_count(self) -> int:
        """Columns that are open."""
        return sum(entry.column is not None for entry in self._entries.values())

    # ------------------------------------------------------------------------------------------------------------ entries

    def opened(self, key: Key) -> Column | None:
        """A column if it is open."""
        return entry.column if (entry := self._entries.get(key)) is not None else None

    def entry(self, key: Key, *, at_once: bool = False) -> _Use:
        """The entry of a column as an async context, opened (by `quick` if `at_once`) if it exists and kept open meanwhile."""
        entry = self._entries.get(key)
        if entry is None:
            entry = self._entries[key] = Entry(key)
        else:
            self._entries.move_to_end(key)
        return _Use(self, entry, at_once=at_once)

    async def load(self, entry: Entry, *, at_once: bool) -> None:
        """Open the column of an entry that has none open, if there is one. FsError(EIO): it cannot be opened, or is gone from its disk."""
        async with entry.lock:
            entry.gone = entry.gone or self.fences.is_gone(entry.key.ino)  # what is deleted is not held open
            if entry.column is None and not entry.gone:
                try:
                    with self.disk_errors.translated(entry.key):
                        entry.column = await (self.quick if at_once else self.thread)(self._open, entry)
                except FsError as error:
                    if error.errno == errno.EIO and entry.shelf is not None:
                        await self.damage.report(entry.shelf, DamageRow(*entry.key, 0, "damaged", int(self.now())))
                    raise
                if entry.shelf is not None and entry.column is not None and not entry.column.trusted:
                    entry.shelf.ledger.found(entry.key)
                    if entry.column.lent:
                        entry.shelf.ledger.lend(entry.key, lent=True)

    def release(self, entry: Entry) -> None:
        """One user less."""
        entry.users -= 1
        while entry.parted and not entry.users:
            entry.parted.pop().close()
        if entry.gone or is_packed(entry.column):  # the latter holds all of its bytes in memory
            self.close_unused(entry.key)
        if (more := len(self._entries) - OPEN_MAX) > 0:
            unused = (key for key, one in self._entries.items() if one.users == 0)  # least lately used first
            for key in list(itertools.islice(unused, more)):
                self.close_unused(key)

    def _open(self, entry: Entry) -> Column | None:
        """Look for the column on each disk; the entry says on which it is, or which failed."""
        for entry.shelf in self.shelves:
            column = entry.shelf.open(entry.key, known_here=entry.key in self.right)
            if column is not None:
                return column
        entry.shelf = None
        if not self.is_whole:
            raise FsError(
                errno.EIO, f"column {entry.key.column} of file {entry.key.ino:x} may be on a disk that is missing", "see the OSD's log"
            )
        return None

    def close_unused(self, key: Key) -> None:
        """Close a column unless somebody uses it: a caller that comes next opens what is on the disk then."""
        if (entry := self._entries.get(key)) is None or entry.users:
            return
        del self._entries[key]
        if entry.column is not None and entry.shelf is not None:
            if key in self.right:
                self.right[key] = entry.column.length
            entry.shelf.ledger.closed(key, entry.column.stamp)
            self.space.count(entry.shelf, entry.column)
            entry.column.close()
            entry.column = None

    async def commit(self, shelf: DiskStore, rows: dict[bytes, bytes | None]) -> None:
        """Make rows of a shelf durable."""
        await self._commits[shelf].commit(rows)
        self._count_packs(shelf)

    # ------------------------------------------------------------------------------------------------------------- fences

    def fence(self, ino: int, column: Column | None = None) -> Fence:
        """What is remembered of a file."""
        found, own = self.fences.of(ino), column.fence if column is not None else Fence()
        return Fence(max(found.epoch, own.epoch), max(found.layout_version, own.layout_version))

    async def put_fence(self, ino: int, epoch: int, columns: Iterable[int], *, sure: bool = False) -> tuple[tuple[int, int], ...]:
        """Let nobody with a smaller epoch write from now on; return (length, blocks) of columns, after writes that were under way; (0, 0) for lost ones."""
        if self.fences.is_gone(ino):
            return tuple((0, 0) for _ in columns)
        await self.fences.put(ino, epoch)
        return tuple([await self._extent(Key(ino, number), sure=sure) for number in columns])

    async def _extent(self, key: Key, *, sure: bool) -> tuple[int, int]:
        try:
            async with self.entry(key) as entry, entry.lock:
                return entry.column.refresh() if entry.column is not None else (0, 0)
        except FsError as error:
            if error.errno == errno.EIO and not sure:  # its file must be removable all the same
                return 0, 0
            raise

    # ------------------------------------------------------------------------------------------------------------ reading

    async def read(self, key: Key, at: int, length: int, check: Check) -> tuple[memoryview, tuple[int, ...]]:
        """Read a range of a column: bytes and CRC-32s of block parts.

        Raises:
            FsError(EIO): blocks are damaged, or the disk failed.
        """
        async with self.entry(key) as entry:
            column = entry.column
            check(self.fence(key.ino, column), column is not None)
            if column is None:
                return memoryview(b""), ()
            with self.disk_errors.translated(entry.key):
                try:
                    if length <= INLINE_BYTES:
                        found = column.read(at, length, wait=False)
                        if found is not None:
                            return found
                    return _sure(await self.thread(column.read, at, length))
                except Mismatch:
                    pass
                async with entry.lock:  # alone: if it does not fit now, it never will
                    return await self._read_alone(entry, at, length)

    async def _read_alone(self, entry: Entry, at: int, length: int) -> tuple[memoryview, tuple[int, ...]]:
        column = entry.column
        if column is None:
            return memoryview(b""), ()
        try:
            return _sure(await self.thread(column.read, at, length))
        except Mismatch as mismatch:
            await self._judge(entry, column, mismatch.bad)
        # Of a column that somebody may be writing by passthrough: what is there, with the sums of that.
        return _sure(await self.thread(lambda: column.read(at, length, verify=False)))

    async def _judge(self, entry: Entry, column: Column, bad: list[int]) -> None:
        """Blocks do not fit: damage if the column is trusted, else what a crash or a passthrough writer left; taken."""
        assert entry.shelf is not None
        if column.trusted:
            await self.damage.report(entry.shelf, DamageRow(*entry.key, bad[0], "damaged", int(self.now()), len(bad)))
            raise FsError(
                errno.EIO, f"block {bad[0]} of column {entry.key.column} of file {entry.key.ino:x} is damaged on its disk"
            )
        lent = entry.shelf.ledger.is_lent(entry.key)
        await self.thread(column.retake, bad)
        if not lent:
            await self.damage.report(entry.shelf, DamageRow(*entry.key, bad[0], "torn", int(self.now()), len(bad)))

    # ----------------------------------------------------------------------------------------------------------- changing

    async def change(
        self,
        key: Key,
        work: Callable[[Column], None],
        *,
        raised: Fence, check: Check,
        reach: Ranges = (), ahead: bool = False,
        spoils: Spoils = NOTHING_SPOILT,
        allow: Callable[[int], None] = lambda _length: None,
        create: bool = True,
        whole: Record | None = None,
    ) -> tuple[int, ...]:
        """Change a column by `work` in a thread, after `check` of the file's fence. What is refused makes no column.

        Args:
            key: the column.
            work: what to do with the open column; raises Mismatch or OSError.
            raised: epoch and layout version of the writer, remembered.
            check: raises if a writer may not; called with the fence as it is when nobody else writes any more.
            reach: ranges that may need room on the disk.
            ahead: it is only set aside.
            spoils: what snapshots may need of what it changes.
            allow: raises if a column that is so long may not be changed so.
            create: whether a column that does not exist is made; else nothing is done.
            whole: the column that `work` would make of nothing, if that is small enough for a pack.

        Returns:
            (length, bytes allocated / 512) of the column afterwards, and what its disk still takes.

        Raises:
            FsError: ENOSPC before anything was done, EFBIG if the disk has no files that long, EIO if it failed or a block of which a part stays is damaged.
        """
        async with self.entry(key, at_once=True) as entry, entry.lock:  # most often there is no such column yet
            check(self.fence(key.ino, entry.column), entry.column is not None)
            if entry.gone:
                raise FsError(errno.ESTALE, f"file {key.ino:x} was deleted")
            allow(entry.column.length if entry.column is not None else 0)
            if entry.column is None and not create:
                return 0, 0, max(map(self.space.room, self.shelves))
            with self.disk_errors.translated(entry.key):
                shelf = entry.shelf if entry.column is not None and entry.shelf is not None else self._shelf_of_new(key, spoils)
                if whole is not None and entry.column is None and not spoils.snapshot and self._may_pack(key, shelf):
                    return await self._pack(entry, shelf, whole)
                await self._admit(entry.column, shelf, reach, ahead=ahead)
                if entry.column is not None and is_packed(entry.column):
                    self.space.admit_unpacking(entry.column.taken_bytes())
                    await self.unpack(entry, shelf, is_clean=False)
                column = await self._ready_to_change(entry, shelf, spoils)
                try:
                    await self._carry_out(column, raised, work, reach)
                except Mismatch as mismatch:
                    await self._judge(entry, column, mismatch.bad)
                    await self.thread(self._work, column, raised, work)
                finally:
                    shelf.ledger.finished(key)
                    if not column.trusted:  # its sums could not be made anew
                        self.right.pop(key, None)
                    self.space.count(shelf, column)
                return column.length, column.blocks, self.space.room(shelf)

    async def _admit(self, column: Column | None, shelf: DiskStore, reach: Ranges, *, ahead: bool) -> None:
        try:
            self.space.admit(shelf, cost(column, reach), ahead=ahead)
        except FsError:
            if column is None:
                raise
            self.space.admit(shelf, await self.thread(exact_cost, column, reach), ahead=ahead)

    async def _carry_out(self, column: Column, raised: Fence, work: Callable[[Column], None], reach: Ranges) -> None:
        """Do a change: a small one whose surroundings are in memory at once, unless the disk was slow lately; else in a thread."""
        small = 0 < sum(length for _at, length in reach) <= INLINE_BYTES and not self.is_slow
        run = self.quick if small and all(column.is_in_memory(*one) for one in reach) else self.thread
        await run(self._work, column, raised, work)

    @staticmethod
    def _work(column: Column, raised: Fence, work: Callable[[Column], None]) -> None:
        column.raise_fence(raised)
        column.raise_stamp()
        work(column)

    async def _ready_to_change(self, entry: Entry, shelf: DiskStore, spoils: Spoils) -> Column:
        """Make the column if need be, keep what snapshots need of it, and have its dirty mark durable; count the change."""
        if entry.column is None:
            if entry.key.column:
                await self.commit(shelf, {wide_row(entry.key): b""})  # or it could outlive its file
            entry.shelf = shelf
            entry.column = await self.quick(shelf.create, entry.key)
            self.space.used(shelf, entry.key, 0, 1)
            self.right[entry.key] = 0
        plan = await self._plan(entry.key, shelf, entry.column, spoils) if spoils.snapshot else None
        if plan is None:
            await self.begin_change(entry, shelf)
        elif spoils.empties and entry.column.length >= MOVED_BYTES and not _is_in_use(entry.column):
            await self.begin_change(entry, shelf)
            try:
                await self._part(entry, shelf, entry.column, plan)
            except BaseException:
                shelf.ledger.finished(entry.key)
                raise
        else:
            self.space.admit(shelf, plan.cost(entry.column))
            rows = await self.thread(shelf.past.keep, entry.key, entry.column, plan)
            if plan.blocks:
                await self._keeps[shelf].commit({pack_name(entry.key.ino).encode(): b""})
            await self.begin_change(entry, shelf, rows)
        if entry.column.trusted:
            self.right[entry.key] = 0
        return entry.column

    async def _plan(self, key: Key, shelf: DiskStore, column: Column, spoils: Spoils) -> Plan | None:
        is_small = sum(min(length, column.length) for _at, length in spoils.ranges) <= INLINE_BYTES
        work = shelf.past.plan, key, column.length, spoils
        return await (self.quick(*work) if is_small else self.thread(*work))

    async def _part(self, entry: Entry, shelf: DiskStore, column: Column, plan: Plan) -> None:
        """Let the files of a column that will be empty become its past, and begin it anew. A crash on the way leaves it as it was, or empty."""
        key, layer = entry.key, Layer(plan.layer.length, whole=True)
        await self.thread(column.sync)
        await self.commit(shelf, {layer_row(key, plan.number): encode(layer), mark_row(key): None})
        await self.thread(shelf.past.move, key, plan.number, (sums_name(key), data_name(key)))
        self.space.used(shelf, key, -column.counted_bytes)
        entry.parted.append(column)
        entry.column = await self.quick(shelf.create, key)
        entry.column.raise_fence(column.fence)
        await self.commit(shelf, {layer_row(key, plan.number): encode(Layer(layer.length, whole=True, moved=True))})

    async def begin_change(self, entry: Entry, shelf: DiskStore, more: Mapping[bytes, bytes | None] = NO_ROWS) -> None:
        """Have a durable dirty mark, if one is needed, with `more` rows, and count a change as begun. The caller holds the entry's lock."""
        ledger, key = shelf.ledger, entry.key
        while True:
            while ledger.is_settling(key) or (len(ledger) > DIRTY_MAX and not ledger.is_listed(key)):  # or no recovery would end
                await self._settled.wait()
            rows = shelf.rows_before_change(key)
            await self.commit(shelf, {**rows, **more})
            if not ledger.is_settling(key):  # a clean mark may have been begun behind ours
                break
        ledger.marked(key)
        ledger.changed(key, self.monotonic())

    async def read_then(self, key: Key, snapshot: int, at: int, length: int, check: Check = ANYBODY) -> tuple[memoryview, tuple[int, ...]]:
        """As `read`, of a column as it was at a snapshot. FsError(ESTALE): the file was deleted, and no snapshot needed it."""
        async with self.entry(key) as entry, entry.lock:
            self._check_then(entry, check)
            with self.disk_errors.translated(key):
                try:
                    return await self.thread(self._past_of(entry).read, key, entry.column, snapshot, at, length)
                except (Mismatch, FsError) as error:
                    block = error.bad[0] if isinstance(error, Mismatch) else at // SUM_BYTES
                    if entry.shelf is not None:
                        await self.damage.report(entry.shelf, DamageRow(*key, block, "damaged", int(self.now())))
                    if isinstance(error, FsError):
                        raise
                    raise FsError(errno.EIO, f"block {block} of column {key.column} of file {key.ino:x} is damaged on its disk") from None

    async def seek_then(self, key: Key, snapshot: int, at: int, what: str, check: Check) -> int:
        """See `SnapshotBlocks.seek`. Raises as `read_then`."""
        async with self.entry(key) as entry, entry.lock:
            self._check_then(entry, check)
            past = self._past_of(entry)
            if not self.damage.has(key):
                with self.disk_errors.translated(key), contextlib.suppress(FsError):  # a read of the range reports the damage
                    return await self.thread(past.seek, key, entry.column, snapshot, at, what)
            return _all_data(at, past.extent(key, entry.column, snapshot), what)

    async def bad_past(self, entry: Entry, number: int, group: int) -> list[int]:
        """See `SnapshotBlocks.bad_blocks`. FsError: the disk failed."""
        async with entry.lock:
            with self.disk_errors.translated(entry.key):
                return await self.thread(self._past_of(entry).bad_blocks, entry.key, number, group)

    async def replace_past(self, entry: Entry, number: int, blocks: Mapping[int, bytes]) -> None:
        """Put good blocks in the place of damaged ones of one group of a layer, durably. FsError: the disk is full, or failed."""
        async with entry.lock:
            if (shelf := entry.shelf) is None or entry.gone:
                return
            self.space.admit(shelf, sum(map(len, blocks.values())))
            with self.disk_errors.translated(entry.key):
                rows, holes = await self.thread(shelf.past.replace, entry.key, number, blocks)
                if rows:
                    await self._keeps[shelf].commit({pack_name(entry.key.ino).encode(): b""})
                    await self.commit(shelf, rows)
                    await self.thread(shelf.past.punch, entry.key.ino, holes, ())

    async def length_then(self, key: Key, snapshot: int, check: Check = ANYBODY) -> int:
        """Return how long a column was at a snapshot. Raises as `read_then`."""
        async with self.entry(key) as entry, entry.lock:
            self._check_then(entry, check)
            return self._past_of(entry).extent(key, entry.column, snapshot)

    def _check_then(self, entry: Entry, check: Check) -> None:
        """Judge a reader of a snapshot. A replica that was emptied, or went with its disk, must not read as a hole."""
        check(self.fence(entry.key.ino, entry.column), entry.column is not None or bool(self._past_of(entry).layers(entry.key)))

    def _shelf_of_new(self, key: Key, spoils: Spoils) -> DiskStore:
        """Choose a disk for a new column: that which has its past, if a crash left it without files."""
        chosen = self.space.choose(self.shelves)
        has_past = (shelf for shelf in self.shelves if spoils.snapshot and shelf.past.layers(key))
        return next(has_past, chosen)

    def _past_of(self, entry: Entry) -> SnapshotBlocks:
        """Return where the past of a column is: on its disk; if it has none, as a crash may leave it, wherever it is known."""
        if entry.shelf is not None and entry.column is not None:
            return entry.shelf.past
        return next((shelf.past for shelf in self.shelves if shelf.past.layers(entry.key)), self.shelves[0].past)

    async def thin(self, shelf: DiskStore, key: Key, snapshots: Sequence[int], until: int) -> None:
        """Keep of a column's past only what these snapshots need, of all up to `until`."""
        async with self._locked(key):
            await self._thin(shelf, key, snapshots, until)

    async def _thin(self, shelf: DiskStore, key: Key, snapshots: Sequence[int], until: int) -> None:
        with self.disk_errors.translated(key):
            rows, holes, files = await self.thread(shelf.past.thin, key, snapshots, until)
            await self.commit(shelf, rows)
            await self.thread(shelf.past.punch, key.ino, holes, files)

    async def sync(self, key: Key, check: Check) -> tuple[int, int]:
        """Make a column durable; returns (length, blocks). FsError(EIO): unsynced bytes may be lost, `boot` has changed."""
        async with self.entry(key, at_once=any(shelf.packs.is_pending(key) for shelf in self.shelves)) as entry:  # then it is in memory
            column, shelf = entry.column, entry.shelf
            check(self.fence(key.ino, column), column is not None)
            if column is None or shelf is None:
                return 0, 0
            if is_packed(column):
                if not shelf.packs.is_durable(key):
                    with self.disk_errors.translated(key):  # the packs themselves tell `boot` of a failure
                        await self.thread(shelf.packs.sync)
                return column.length, column.blocks
            async with entry.syncing:
                if (changes := shelf.ledger.changes(key)) or not column.trusted:  # a process that has it lent, perhaps since before our start, stores without a word
                    with self.disk_errors.translated(entry.key, sync=True):
                        await self.thread(shelf.sync, key, column)
                    shelf.ledger.synced(key, changes)
            return column.refresh(alone=not entry.lock.locked())

    async def stat(self, key: Key, check: Check) -> tuple[int, int]:
        """(length, blocks) of a column, (0, 0) if there is none."""
        async with self.entry(key) as entry:
            check(self.fence(key.ino, entry.column), entry.column is not None)
            if entry.column is None:
                return 0, 0
            return entry.column.refresh(alone=not entry.lock.locked())

    async def seek(self, key: Key, at: int, what: str, check: Check) -> int:
        """See `Column.seek`; -1 if there is no such column."""
        async with self.entry(key) as entry:
            check(self.fence(key.ino, entry.column), entry.column is not None)
            if entry.column is None:
                return -1
            if self.damage.has(key):
                return _all_data(at, entry.column.length, what)
            with self.disk_errors.translated(entry.key):
                return await self.thread(entry.column.seek, at, what)

    # --------------------------------------------------------------------------------------------------------------- packs

    def _may_pack(self, key: Key, shelf: DiskStore) -> bool:
        """Only a column without any history here is packed: a crash can bring back the files of a dropped one."""
        has_history = self.fences.of(key.ino).layout_version or shelf.ledger.is_listed(key) or shelf.past.layers(key)
        return not (key.column or has_history) and shelf.packs.pending_count < packs.PENDING_MAX

    async def _pack(self, entry: Entry, shelf: DiskStore, record: Record) -> tuple[int, ...]:
        column = column_of(record)

        def add() -> None:
            shelf.packs.add(record)
            entry.shelf, entry.column = shelf, column  # also if the caller is cancelled: the next holder of the lock must find it

        self.space.admit(shelf, HEAD_BYTES + column.length)
        await self.quick(add)
        self._count_packs(shelf)
        return column.length, column.blocks, self.space.room(shelf)

    async def unpack(self, entry: Entry, shelf: DiskStore, *, is_clean: bool) -> Column:
        """Give a packed column files of its own, with a clean mark or ready for a change. The caller holds the entry's lock.

        The files may take space of the reserve: clients rely on overwriting and truncating on a full disk. OSError: it stays packed.
        """
        assert entry.column is not None, "a packed column is open"
        key, column = entry.key, await self.thread(shelf.unpack, entry.column)
        try:
            if is_clean:
                await self.commit(shelf, dict(shelf.clean_rows([(key, column.length, column.stamp)])))
            else:
                await self.begin_change(entry, shelf)
                shelf.ledger.finished(key)
                self.right[key] = column.length
        except BaseException:
            column.close()
            raise
        entry.column = column
        self.space.used(shelf, key, column.counted_bytes, 1)
        return column

    async def compact(self, shelf: DiskStore, number: int) -> None:
        """See `Packs.compact`."""
        try:
            await self.thread(shelf.packs.compact, number)
        finally:
            self._count_packs(shelf)

    async def _index_packs(self, shelf: DiskStore) -> None:
        try:
            await self.thread(shelf.packs.index)
        except OSError as error:  # the records stay pending
            self.disk_errors.note(error, sync=False)

    def _count_packs(self, shelf: DiskStore) -> None:
        self.space.counted(shelf, packs.FOLDER, shelf.packs.taken_bytes, shelf.packs.columns)

    # ------------------------------------------------------------------------------------------------------------ removing

    async def delete(self, inos: Iterable[int], width: int = WIDTH_MAX) -> None:
        """Remove files, whose layouts have `width` columns at most. Their space is free when it returns, except that of lent descriptors and packed columns.

        A caller that asks again, perhaps while that is under way, has it done again: nothing else says that it has ended.
        """
        gone = set(inos)
        self.fences.delete(gone)
        for key in [key for key in self._entries if key.ino in gone]:
            async with self.entry(key) as entry, entry.lock:
                entry.gone = True
        self.forget(gone)  # now, or a clean mark could be written behind the word that they are gone
        for shelf in self.shelves:
            await self.fences.tell(shelf, gone, width)
            async with self.space.removing:
                for key, taken in await self.thread(shelf.remove, gone):
                    self.space.used(shelf, key, -taken, -1)

    def forget(self, inos: set[int]) -> None:
        """Know nothing any more of columns of deleted files."""
        for shelf in self.shelves:
            for key in shelf.ledger.of_files(inos):
                shelf.ledger.drop(key)
                self.right.pop(key, None)
        self.damage.forget(inos)

    # ------------------------------------------------------------------------------------------------- recovery and scrub

    def unsure(self, shelf: DiskStore) -> list[Key]:
        """Columns that a crash left dirty and nobody compared with their sums yet."""
        return shelf.ledger.unsure(self.right)

    async def restore_length(self, shelf: DiskStore, key: Key) -> bool:
        """See `DiskStore.restore_length`; done only if nobody has the column open, nor can open it meanwhile. OSError: the disk failed."""
        async with self._locked(key) as entry:
            return entry.column is None and not entry.gone and await self.thread(shelf.restore_length, key)

    @contextlib.asynccontextmanager
    async def _locked(self, key: Key) -> AsyncIterator[Entry]:
        """Hold the lock of a column without opening it."""
        entry = self._entries.setdefault(key, Entry(key))
        entry.users += 1
        try:
            async with entry.lock:
                yield entry
        finally:
            self.release(entry)

    async def broken_at(self, key: Key) -> DiskStore | None:
        """Return the disk of a column that should be there and cannot be opened; None if it opens. FsError: no disk knows it."""
        try:
            async with self.entry(key):
                return None
        except FsError as error:
            shelf = next((shelf for shelf in self.shelves if shelf.marks.mark(key) is not None), None)
            if error.errno != errno.EIO or shelf is None:
                raise
            return shelf

    async def adopt_spare(self, shelf: DiskStore, spare: Column, check: Check) -> None:
        """Let synced spare files replace a column that cannot be opened. FsError(ESTALE): it was removed or made anew meanwhile."""
        key = spare.key
        async with self._locked(key) as entry:
            check(self.fence(key.ino), True)
            if entry.column is not None or entry.gone or shelf.marks.mark(key) is None:
                raise FsError(errno.ESTALE, f"column {key.column} of file {key.ino:x} was replaced meanwhile")
            shelf.ledger.drop(key)
            self.right.pop(key, None)
            if shelf.is_packed(key):
                self.space.used(shelf, key, spare.taken_bytes(), 1)
            await self.thread(shelf.remove_data, key)
            await self.commit(shelf, {mark_row(key): encode(Mark(clean=True, length=spare.length))})
            await self.thread(shelf.adopt_spare, key)

    async def discard_broken(self, key: Key, version: int, check: Check) -> None:
        """Remove a column that cannot be opened, and is no part of a current replica; see `drop`. Other columns are left alone."""
        if (shelf := await self.broken_at(key)) is None:
            return
        async with self._locked(key) as entry:
            check(self.fence(key.ino), True)
            if entry.column is None:
                await self.fences.put(key.ino, 0, version)
                await self._unlink(shelf, key)
                entry.shelf = None

    async def _unlink(self, shelf: DiskStore, key: Key) -> None:
        """Remove a column's mark, files and damage. The caller holds its lock."""
        with self.disk_errors.translated(key):
            await self.commit(shelf, {mark_row(key): None, wide_row(key): None})
            await self.thread(lambda: [shelf.disk.unlink(name) for name in (data_name(key), sums_name(key))])
        shelf.ledger.drop(key)
        shelf.new_names.discard(key)
        self.right.pop(key, None)
        if key in self.damage.rows:
            await self.damage.scrubbed(shelf, key, None)

    def crowded(self, shelf: DiskStore) -> bool:
        """Whether writers wait, or soon will, for a sync of the whole disk."""
        return len(shelf.ledger) > DIRTY_MAX // 2

    # ------------------------------------------------------------------------------------------------------------ settling

    async def settle(self, shelf: DiskStore, *, quiet_s: float) -> int:
        """Give clean marks to columns that were synced and had no change for `quiet_s`; returns how many."""
        clean, unknown = dict[Key, tuple[Key, int, bytes]](), list[Key]()
        for key in shelf.ledger.settling(self.monotonic() - quiet_s, self.unsure(shelf)):
            column = self.opened(key)
            if column is not None and column.trusted:
                clean[key] = key, column.length, column.stamp
            elif key in self.right and column is None:
                clean[key] = key, self.right[key], shelf.ledger.stamp(key)
            else:
                unknown.append(key)
        shelf.ledger.settled(unknown, durable=False)
        durable = False
        try:
            await self.commit(shelf, {**shelf.clean_rows(clean.values()), **self.space.rows(shelf)})
            durable = True
        except OSError as error:
            log.warning("clean marks could not be written: %s", error)
            self.space.refused(shelf)
        finally:
            shelf.ledger.settled(clean, durable=durable)
            if durable:
                for key in clean:
                    self.right.pop(key, None)
            self._settled.set()
            self._settled = asyncio.Event()
        return len(clean) if durable else 0

    async def sync_all(self, shelf: DiskStore, *, older_s: float) -> None:
        """Make everything on a disk durable, as the kernel would sooner or later; what changed meanwhile counts as not synced."""
        if not shelf.packs.is_indexed:
            await self._index_packs(shelf)
        counts, removed = shelf.ledger.unsynced(self.monotonic() - older_s), set(shelf.removed)
        if not counts and not removed:
            return
        try:
            await self.thread(shelf.disk.sync_all)
        except OSError as error:
            self.disk_errors.note(error, sync=True)
            return
        for key, changes in counts.items():
            shelf.ledger.synced(key, changes)
            shelf.new_names.discard(key)
        with contextlib.suppress(OSError):  # no room: next time
            await self.commit(shelf, dict(shelf.rows_of_removed(removed)))
            shelf.removals_synced(removed)

    async def reopen(self, entry: Entry, shelf: DiskStore, column: Column) -> Column | None:
        """Close an entry's column and open it anew, under its lock. The disk then tells whether another process has it open."""
        entry.column = None
        self.space.count(shelf, column)
        column.close()
        entry.column = await self.thread(shelf.open, entry.key)
        return entry.column

    async def drop(self, key: Key, version: int, check: Check) -> None:
        """Remove a column with its old blocks. The file lives on elsewhere and may come back here.

        Rights of an older layout than `version` are refused from then on: to their holder it would read as a hole.
        A crash may leave it there, without a mark: then the order comes again. Raises as `check`, or FsError: its disk failed.
        """
        async with self.entry(key) as entry, entry.lock:
            check(self.fence(key.ino, entry.column), entry.column is not None)
            await self.fences.put(key.ino, 0, version)
            for holder in self.shelves:
                if holder.past.layers(key):
                    await self._thin(holder, key, (), 1 << 32)
            if entry.column is None or entry.shelf is None:
                for holder in self.shelves if key in self.damage.rows else ():
                    await self.damage.scrubbed(holder, key, None)
                return
            shelf, column = entry.shelf, entry.column
            if is_packed(column):
                await self._unlink(shelf, key)
            else:
                with self.disk_errors.translated(key):
                    await self.begin_change(entry, shelf)  # so that no clean mark is on its way
                await self._unlink(shelf, key)
                self.space.used(shelf, key, -column.counted_bytes, -1)
            entry.parted.append(column)  # somebody may be reading it
            entry.column = entry.shelf = None

    async def close(self) -> None:
        """Sync, mark clean and close everything."""
        for shelf in self.shelves:
            await self.sync_all(shelf, older_s=-1)
            await self.settle(shelf, quiet_s=-1)
            await self._keeps[shelf].close()
            await self._commits[shelf].close()
            shelf.packs.close()
        for key in list(self._entries):
            self.close_unused(key)
        self.end_threads()


def _all_data(at: int, length: int, what: str) -> int:
    """Seek as if a column had no holes. A damaged part can look like a hole, and a reader that skips it would get no error."""
    return -1 if at >= length else length if what == "h" else at


def _is_in_use(column: Column) -> bool:
    """Whether a kernel reads a column by itself: it would go on with old files."""
    return isinstance(column.data, RealFile) and is_in_use(column.data.descriptor)


def _sure(found: tuple[memoryview, tuple[int, ...]] | None) -> tuple[memoryview, tuple[int, ...]]:
    assert found is not None, "a read that waits returns bytes"
    return found
