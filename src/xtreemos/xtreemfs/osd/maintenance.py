"""The OSD's background maintenance.

It writes clean marks, recovers columns after a crash, takes back passthrough descriptors, expires the tombstones of deleted files,
compacts packs, and scrubs. A disk error is logged and the work is retried later: one bad sector must not stop the OSD from serving
everything else.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from typing import Literal

import msgspec

from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.foundation.util.log_limit import Repeats
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.osd.column import STEP_BYTES, Mismatch
from xtreemos.xtreemfs.osd.damage import ROWS_MAX
from xtreemos.xtreemfs.osd.disk_store import DiskStore
from xtreemos.xtreemfs.osd.marks import SCRUB_ROW, encode, gone_row
from xtreemos.xtreemfs.osd.model import PARTS, DamageRow, Key, Scrubbed, key_of, sums_name
from xtreemos.xtreemfs.osd.passthrough import PassthroughDescriptors
from xtreemos.xtreemfs.osd.snapshot_blocks import FOLDER
from xtreemos.xtreemfs.osd.store import Entry, Store
from xtreemos.xtreemfs.protocol.replicas import DELETED_KEEP_S

log = logging.getLogger(__name__)

TICK_S = 2.0
QUIET_S = 2.0
"""A synced column gets its clean mark after so long without a change."""
SYNC_ALL_S = 5.0
"""What nobody synced is synced by us after about so long, as ext4 commits its journal. Measured: 30 s is no faster."""
FORGET_EVERY_S = 3600.0
"""Looks for those that need not be: they are walked all, and a day may have left a million."""
COUNT_EVERY_S = 86_400.0
LATE_COUNT_S = 60.0
"""On a disk that `counts_late`, the count after a write misses its blocks. So it is counted this often, in at most 1/20 of the time."""
LATE_COUNT_SHARE = 1 / 20
SCRUB_BYTES_S = 64 << 20
SCRUB_EVERY_S = 7 * 86_400.0
IDLE_S = 60.0
"""The periodic scrub runs at full speed when nobody asked for anything for so long."""
FIRST_SCRUB_S = 86_400.0
BUSY_BYTES_S = 4 << 20
"""The least speed of the periodic scrub on a server in use. It is higher if the scrub would take more than half its period."""
COLUMN_COST_BYTES = 16 << 10
"""To open a column costs as much as to read so many bytes."""
NOTE_EVERY_S = 60.0
"""The periodic scrub stores its progress so often."""
NAMES_STEP = 512
PACKS_STEP = 16
"""So many packs of a disk are compacted in one tick, at most."""
TIGHT_BYTES = 256 << 20
"""With less room on a disk, packs with little garbage are compacted, too."""
AGAIN_S = 600.0
"""A column that its disk refused is left alone for so long, and what else failed is logged again after so long."""
TOLD_MAX = 64


class Scrub:
    """One pass over all columns and their snapshots' old blocks, at most `bytes_s` bytes a second, and slower unless the server is `idle`."""

    def __init__(
        self, store: Store, lending: PassthroughDescriptors, *, bytes_s: int = SCRUB_BYTES_S, idle: Callable[[], bool] = lambda: True
    ) -> None:
        self._store = store
        self._lending = lending
        self._bytes_s = bytes_s
        self._idle = idle
        self.done = (0, 0, 0)
        """See `Scrubbed.done`."""
        self.files = 0
        self.bytes = 0
        self.total = 0
        self.damaged: list[DamageRow] = []
        self.torn: list[DamageRow] = []
        self.mended: list[DamageRow] = []
        self._unlisted: OSError | None = None

    async def run(self, tell: Callable[[int, int, int], None], after: tuple[int, int, int] = (0, 0, 0)) -> None:
        """Go over everything behind `after`; `tell(done, total, damaged)` in columns, after each one. The total is an estimate until the end."""
        self.done = after
        for number, shelf in enumerate(self._store.shelves):
            if number < after[0]:
                continue
            async for key in self._columns(shelf, Key(*after[1:]) if number == after[0] else Key(0, 0)):
                await self._one(shelf, key)
                self.files += 1
                self.total = max(self._store.space.columns, self.files + 1)
                self.done = max(self.done, (number, *key))
                if not self._idle():
                    await self._rest(COLUMN_COST_BYTES)
                tell(self.files, self.total, len(self.damaged))
        if self._unlisted is not None:
            raise FsError(errno.EIO, "a disk of the OSD cannot be listed") from self._unlisted
        self.total = self.files
        tell(self.files, self.total, len(self.damaged))

    async def _columns(self, shelf: DiskStore, after: Key) -> AsyncIterator[Key]:
        """Yield the columns of a disk, with few of them in memory: those that have a mark in their order, then the others."""
        while keys := await self._store.thread(shelf.marks.marked, after, NAMES_STEP):
            after = keys[-1]
            for key in keys:
                yield key
        for part in PARTS:
            try:
                keys = await self._store.thread(shelf.unmarked, part)
            except OSError as error:  # the other disks must not go without a scrub for that
                self._store.disk_errors.note(error, sync=False)
                self._unlisted = error
                return
            for key in keys:
                yield key

    async def _one(self, shelf: DiskStore, key: Key) -> None:
        self._store.close_unused(key)  # an open file does not show that it was removed from its folder, or was clean with another length
        try:
            bad = await self._compare(shelf, key)
        except FsError as error:
            if error.errno != errno.EIO:
                if error.errno != errno.ESTALE:  # deleted meanwhile
                    log.warning("column %d of file %x is left out of the scrub: %s", key.column, key.ino, error)
                return
            if await self._restore_length(shelf, key):
                await self._one(shelf, key)
                return
            bad = [0]  # it cannot be read
        if bad is None:
            return
        found = DamageRow(*key, bad[0], "damaged", int(self._store.now()), len(bad)) if bad else None
        await self._store.damage.scrubbed(shelf, key, found)
        if found is not None and len(self.damaged) < ROWS_MAX:
            self.damaged.append(found)

    async def _compare(self, shelf: DiskStore, key: Key) -> list[int] | None:
        """Return the blocks of a column that do not fit their sums, None if there is nothing to compare. FsError: it cannot be opened, or read."""
        store = self._store
        async with store.entry(key) as entry:
            if entry.column is None or shelf.ledger.is_lent(key):
                return None
            if not entry.column.trusted:
                if (torn := await self._lending.recover(entry)) is not None:
                    self.torn.append(torn)
                return None
            if entry.column.headless and entry.column.length:  # an empty one is being made, or gets its header with its first byte
                await store.change(key, lambda _column: None, raised=store.fence(key.ino), check=lambda _fence, _is_there: None, create=False)
                self._mended(key, "header")
            bad = await self._blocks(entry) + await self._old_blocks(entry, shelf)
            return bad if entry.column is not None and entry.column.trusted and not entry.gone else None  # lent or deleted meanwhile

    async def _restore_length(self, shelf: DiskStore, key: Key) -> bool:
        try:
            restored = await self._store.restore_length(shelf, key)
        except OSError as error:
            log.warning("the length of column %d of file %x cannot be set right: %s", key.column, key.ino, error)
            return False
        if restored:
            self._mended(key, "length")
        return restored

    def _mended(self, key: Key, what: Literal["header", "length"]) -> None:
        log.warning("column %d of file %x had a wrong %s; it is repaired", key.column, key.ino, what)
        self.mended.append(DamageRow(*key, 0, what, int(self._store.now())))

    async def _blocks(self, entry: Entry) -> list[int]:
        """Blocks of a clean column that do not fit."""
        bad: list[int] = []
        at = 0
        while entry.column is not None and at < entry.column.length and not entry.gone:
            at = entry.column.next_used(at)
            try:
                with self._store.disk_errors.translated(entry.key):
                    found = await self._store.thread(entry.column.read, at, STEP_BYTES)
                count = len(found[0]) if found is not None else 0
            except Mismatch:
                async with entry.lock:  # alone, as every reader that met a change
                    if entry.column is not None and entry.column.trusted:  # else it was lent meanwhile
                        with self._store.disk_errors.translated(entry.key):
                            _next, more = await self._store.thread(entry.column.check, at)
                        bad += more
                count = STEP_BYTES
            at += STEP_BYTES
            self.bytes += count
            await self._rest(count)
        return bad

    async def _old_blocks(self, entry: Entry, shelf: DiskStore) -> list[int]:
        """Return the damaged blocks among those that a column keeps for snapshots."""
        store, bad = self._store, list[int]()
        for number, layer in shelf.past.layers(entry.key):
            if layer.length < 0:
                bad.append(0)
            with store.disk_errors.translated(entry.key):
                groups = await store.thread(shelf.past.groups, entry.key, number)
            for group in groups:
                bad += await store.bad_past(entry, number, group)
                await self._rest(min(STEP_BYTES, max(0, layer.length)))
        return bad

    async def _rest(self, count: int) -> None:
        space = self._store.space
        needed = 2 * (space.used_bytes + space.columns * COLUMN_COST_BYTES) / SCRUB_EVERY_S
        await asyncio.sleep(count / (self._bytes_s if self._idle() else min(self._bytes_s, max(BUSY_BYTES_S, needed))))


def _stored_scrub(store: Store) -> Scrubbed:
    """Return the stored state of the scrub. Without one, or with a date that a wrong clock has left, the next one is due soon."""
    first = Scrubbed(int(store.now() + FIRST_SCRUB_S))
    try:
        found = msgspec.msgpack.decode(store.shelves[0].marks.table.get(SCRUB_ROW) or b"", type=Scrubbed)
    except msgspec.MsgspecError:
        return first
    return found if found.due_at <= store.now() + SCRUB_EVERY_S else first


class OsdMaintenance:
    """The maintenance tasks of one OSD, which run beside its service. `run` never returns."""

    def __init__(self, store: Store, lending: PassthroughDescriptors, last_request_s: Callable[[], float]) -> None:
        self._store = store
        self._lending = lending
        self._last_request_s = last_request_s
        self.scrubbing: Scrub | None = None
        self.scrubbed = _stored_scrub(store)
        self._stored: Scrubbed | None = None
        self._stored_s = -math.inf
        self._beside = Tasks()
        self._scrub_ended_s = -math.inf
        """Well or not."""
        self._synced_all_s = store.monotonic()
        self._forgot_s = -math.inf
        self._told = Repeats(again_s=AGAIN_S, most=TOLD_MAX)
        self._refused: dict[Key, float] = {}

    async def run(self) -> None:
        """Recover what a crash left, then keep house."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._counts())
            await self._finish_deletes()
            tasks.create_task(self._recoveries())
            tasks.create_task(self._turns())
            tasks.create_task(self._compactions())

    async def _compactions(self) -> None:
        """Give back the space of packed columns that were deleted or unpacked."""
        retried_s = self._store.monotonic()
        while True:
            await asyncio.sleep(TICK_S)
            is_retry_due = self._store.monotonic() - retried_s > AGAIN_S
            retried_s = self._store.monotonic() if is_retry_due else retried_s
            for shelf in self._store.shelves:
                if is_retry_due:
                    shelf.packs.retry_stuck()
                if not shelf.packs.taken_bytes:
                    continue
                with self._going_on("the compaction of packs"):
                    for number in shelf.packs.wasteful(is_tight=self._store.space.room(shelf) < TIGHT_BYTES)[:PACKS_STEP]:
                        await self._store.compact(shelf, number)

    async def _recoveries(self) -> None:
        """Make sums where they count for nothing. Of a large column that takes long, so all else goes on beside it."""
        while True:
            for shelf in self._store.shelves:
                await self._each(shelf.ledger.lent(), self._lending.take_back)
            await self._recover()
            await asyncio.sleep(TICK_S)  # what was in use when it was its turn comes again

    async def _turns(self) -> None:
        try:
            while True:
                await asyncio.sleep(TICK_S)
                await self._turn()
        finally:
            await self._beside.close()

    async def _turn(self) -> None:
        """What is due now."""
        all_due = self._store.monotonic() - self._synced_all_s > SYNC_ALL_S / 2
        for shelf in self._store.shelves:
            crowded = self._store.crowded(shelf)
            if all_due or crowded:
                await self._store.sync_all(shelf, older_s=0.0 if crowded else SYNC_ALL_S / 2)
            if all_due:
                with self._going_on("the count of what snapshots take"):
                    self._store.space.counted(shelf, FOLDER, await self._store.thread(shelf.past.taken_bytes), 0)
            await self._store.settle(shelf, quiet_s=0.0 if self._store.crowded(shelf) else QUIET_S)
        if all_due:
            self._synced_all_s = self._store.monotonic()
        if self._store.monotonic() - self._forgot_s > FORGET_EVERY_S:
            self._forgot_s = self._store.monotonic()
            await self._forget_gone()
        if self._is_scrub_due() and not self._beside:
            self._beside.start(self._scrub_beside(), "weekly scrub")
        if self._store.monotonic() - self._stored_s >= NOTE_EVERY_S:
            await self._store_scrub()

    async def _store_scrub(self) -> None:
        """Store when the next scrub is due and how far the current one is, so that a restart loses neither."""
        if self.scrubbing is not None and self._beside:
            self.scrubbed = msgspec.structs.replace(self.scrubbed, done=max(self.scrubbed.done, self.scrubbing.done))
        self._stored_s, state = self._store.monotonic(), self.scrubbed
        if state != self._stored:
            with self._going_on("noting the scrub's progress"):
                await self._store.commit(self._store.shelves[0], {SCRUB_ROW: encode(state)})
                self._stored = state

    async def _scrub_beside(self) -> None:
        """It may take days on a server in use, so nothing may wait for it."""
        with self._going_on("the scrub"):
            await self._scrub(Scrub(self._store, self._lending, idle=self._is_idle), lambda *_counts: None, self.scrubbed.done)

    @contextlib.contextmanager
    def _going_on(self, what: str) -> Iterator[None]:
        """Log what a disk refuses, once in a while, and go on."""
        try:
            yield
        except (FsError, OSError) as error:
            if not self._told.is_repeat(what, self._store.monotonic()):
                log.warning("%s failed: %s", what, error)

    async def _each(self, keys: Iterable[Key], work: Callable[[Entry], Awaitable[object]]) -> None:
        """Do something with columns, but for those that their disk refused lately."""
        now_s = self._store.monotonic()
        self._refused = {key: at_s for key, at_s in self._refused.items() if now_s - at_s < AGAIN_S}
        for key in keys:
            if key in self._refused:
                continue
            try:
                async with self._store.entry(key) as entry:
                    await work(entry)
            except FsError as error:
                self._refused[key] = now_s
                log.warning("column %d of file %x: %s", key.column, key.ino, error)

    def _is_idle(self) -> bool:
        return self._store.monotonic() - self._last_request_s() > IDLE_S

    def _is_scrub_due(self) -> bool:
        is_rested = self._store.monotonic() - self._scrub_ended_s > AGAIN_S
        return self._store.now() >= self.scrubbed.due_at and is_rested and self.scrubbing is None

    async def scrub(self, tell: Callable[[int, int, int], None]) -> Scrub:
        """Scrub everything now, in the place of the periodic scrub. FsError(EBUSY): somebody else has asked for one."""
        if self._beside:
            periodic, self._beside = self._beside, Tasks()
            await periodic.close()
        return await self._scrub(Scrub(self._store, self._lending), tell)

    async def _scrub(self, scrub: Scrub, tell: Callable[[int, int, int], None], after: tuple[int, int, int] = (0, 0, 0)) -> Scrub:
        if self.scrubbing is not None:
            raise FsError(errno.EBUSY, "a scrub is running already")
        self.scrubbing = scrub
        try:
            await scrub.run(tell, after)
        finally:
            self.scrubbing = None
            self._scrub_ended_s = self._store.monotonic()
        self.scrubbed = Scrubbed(int(self._store.now() + SCRUB_EVERY_S), int(self._store.now()))
        await self._store_scrub()
        return scrub

    async def _finish_deletes(self) -> None:
        """A crash may have come between the word that files are gone and their removal; a disk that was away has not heard the word."""
        left = sorted(self._store.fences.left)
        for begin in range(0, len(left), NAMES_STEP):
            with self._going_on("the removal of deleted files"):
                await self._store.delete(left[begin : begin + NAMES_STEP])

    async def _counts(self) -> None:
        """Count what is there; now and then anew, for others store in columns, too, and file systems give and take by themselves."""
        due_s = dict.fromkeys(itertools.product(self._store.shelves, PARTS), -math.inf)
        while True:
            for one, at_s in due_s.items():
                if at_s <= self._store.monotonic():
                    is_exact, began_s = False, self._store.monotonic()
                    with self._going_on("the count of what the files take"):
                        is_exact = await self._count(*one)
                    now_s, pause_s = self._store.monotonic(), COUNT_EVERY_S if is_exact else AGAIN_S
                    if one[0].disk.counts_late:
                        pause_s = min(pause_s, max(LATE_COUNT_S, (now_s - began_s) * len(PARTS) / LATE_COUNT_SHARE))
                    due_s[one] = now_s + pause_s
            await asyncio.sleep(min(due_s.values()) - self._store.monotonic())

    async def _count(self, shelf: DiskStore, part: str) -> bool:
        """Count a part of a disk; tell whether that is exact: what is made or removed meanwhile may be in the listing or not."""
        space = self._store.space
        changes = space.changes[shelf, part]
        found = await self._store.thread(lambda: dict(shelf.disk.walk(part)))
        taken = {key: found[name] + found.get(sums_name(key), 0) for name in found if (key := key_of(name)) is not None}
        space.counted(shelf, part, sum(taken.values()), len(taken))
        for key, taken_bytes in taken.items():
            column = self._store.opened(key)
            if column is not None:
                column.counted_as(taken_bytes)
        return space.changes[shelf, part] == changes and not space.removing.locked()

    async def _recover(self) -> None:
        torn = 0

        async def recover(entry: Entry) -> None:
            nonlocal torn
            if entry.column is not None:
                found = await self._lending.recover(entry)
                torn += found.count if found is not None else 0
            else:
                shelf.ledger.drop(entry.key)

        for shelf in self._store.shelves:
            await self._each(self._store.unsure(shelf), recover)
        if torn:
            log.info("%d blocks that were not synced before a crash were torn; they were taken as they are", torn)

    async def _forget_gone(self) -> None:
        before_s = self._store.now() - DELETED_KEEP_S
        for shelf in self._store.shelves:
            old = await self._store.thread(shelf.forgettable, before_s)
            if old:
                with self._going_on("forgetting deleted files"):
                    await self._store.commit(shelf, {gone_row(ino): None for ino in old})
                    self._store.fences.forget(old)
