"""What an OSD does by itself: clean marks, what a crash left, descriptors that came back, old words of deleted files, and scrubs.

What a disk refuses here is told and tried again later: one bad sector must not end the serving of everything else.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Literal

from xtreemos.foundation.cancelling import Tasks
from xtreemos.foundation.repeats import Repeats
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.osd.column import STEP_BYTES, Mismatch
from xtreemos.xtreemfs.osd.lending import Lending
from xtreemos.xtreemfs.osd.marks import gone_row
from xtreemos.xtreemfs.osd.model import PARTS, DamageRow, Key, key_of, sums_name
from xtreemos.xtreemfs.osd.past import FOLDER
from xtreemos.xtreemfs.osd.shelf import Shelf
from xtreemos.xtreemfs.osd.store import Entry, Store

log = logging.getLogger(__name__)

TICK_S = 2.0
QUIET_S = 2.0
"""A synced column gets its clean mark after so long without a change."""
SYNC_ALL_S = 5.0
"""What nobody synced is synced by us after about so long, as ext4 commits its journal. Measured: 30 s is no faster."""
GONE_KEEP_S = 86_400
"""How long deleted files are remembered; longer than any capability lives."""
FORGET_EVERY_S = 3600.0
"""Looks for those that need not be: they are walked all, and a day may have left a million."""
COUNT_EVERY_S = 86_400.0
SCRUB_BYTES_S = 64 << 20
SCRUB_EVERY_S = 7 * 86_400.0
IDLE_S = 60.0
"""A scrub by itself runs only when nobody asked for anything for so long."""
NAMES_STEP = 512
AGAIN_S = 600.0
"""A column that its disk refused is left alone for so long, and what else failed is logged again after so long."""
TOLD_MAX = 64


class Scrub:
    """One pass over all columns: clean ones are compared with their sums, at most `bytes_s` bytes a second."""

    def __init__(
        self, store: Store, lending: Lending, *, bytes_s: int = SCRUB_BYTES_S, idle: Callable[[], bool] = lambda: True
    ) -> None:
        self._store = store
        self._lending = lending
        self._bytes_s = bytes_s
        self._idle = idle
        self.files = 0
        self.bytes = 0
        self.total = 0
        self.damaged: list[DamageRow] = []
        self.torn: list[DamageRow] = []
        self.mended: list[DamageRow] = []

    async def run(self, tell: Callable[[int, int, int], None]) -> None:
        """Go over everything; `tell(done, total, damaged)` in columns, after each few."""
        for shelf in self._store.shelves:
            try:
                names = await self._store.thread(lambda shelf=shelf: [name for name, _bytes in shelf.disk.walk()])
            except OSError as error:
                raise FsError(errno.EIO, "a disk of the OSD cannot be listed") from error
            there = {key for name in names if (key := key_of(name)) is not None}
            keys = sorted(there | await self._store.thread(lambda shelf=shelf: {key for key, _mark in shelf.marks.marks()}))
            self.total += len(keys)
            for key in keys:
                await self._one(shelf, key)
                self.files += 1
                tell(self.files, self.total, len(self.damaged))

    async def _one(self, shelf: Shelf, key: Key) -> None:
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
        if found is not None:
            self.damaged.append(found)

    async def _compare(self, shelf: Shelf, key: Key) -> list[int] | None:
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
            bad = await self._blocks(entry)
            return bad if entry.column is not None and entry.column.trusted and not entry.gone else None  # lent or deleted meanwhile

    async def _restore_length(self, shelf: Shelf, key: Key) -> bool:
        try:
            restored = await self._store.restore_length(shelf, key)
        except OSError as error:
            log.warning("the length of column %d of file %x cannot be set right: %s", key.column, key.ino, error)
            return False
        if restored:
            self._mended(key, "length")
        return restored

    def _mended(self, key: Key, what: Literal["header", "length"]) -> None:
        log.warning("column %d of file %x had a wrong %s; that is mended", key.column, key.ino, what)
        self.mended.append(DamageRow(*key, 0, what, int(self._store.now())))

    async def _blocks(self, entry: Entry) -> list[int]:
        """Blocks of a clean column that do not fit."""
        bad: list[int] = []
        at = 0
        while entry.column is not None and at < entry.column.length and not entry.gone:
            at = entry.column.next_used(at)
            while not self._idle():
                await asyncio.sleep(1.0)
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
            await asyncio.sleep(count / self._bytes_s)
        return bad


class Keeper:
    """Runs beside the service; `run` is for ever."""

    def __init__(self, store: Store, lending: Lending, last_request_s: Callable[[], float]) -> None:
        self._store = store
        self._lending = lending
        self._last_request_s = last_request_s
        self.scrubbing: Scrub | None = None
        self.scrubbed_s = store.monotonic()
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

    async def _scrub_beside(self) -> None:
        """It stands still while anybody uses the OSD, so nothing may wait for it."""
        with self._going_on("the scrub"):
            await self.scrub(lambda _done, _total, _damaged: None, idle=self._is_idle)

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
        now_s = self._store.monotonic()
        is_time = now_s - self.scrubbed_s > SCRUB_EVERY_S and now_s - self._scrub_ended_s > AGAIN_S
        return is_time and self.scrubbing is None and self._is_idle()

    async def scrub(self, tell: Callable[[int, int, int], None], *, idle: Callable[[], bool] = lambda: True) -> Scrub:
        """Scrub now. FsError(EBUSY): a scrub is running."""
        if self.scrubbing is not None:
            raise FsError(errno.EBUSY, "a scrub is running already")
        self.scrubbing = Scrub(self._store, self._lending, idle=idle)
        try:
            await self.scrubbing.run(tell)
            self.scrubbed_s = self._store.monotonic()
            return self.scrubbing
        finally:
            self.scrubbing = None
            self._scrub_ended_s = self._store.monotonic()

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
                    is_exact = False
                    with self._going_on("the count of what the files take"):
                        is_exact = await self._count(*one)
                    due_s[one] = self._store.monotonic() + (COUNT_EVERY_S if is_exact else AGAIN_S)
            await asyncio.sleep(min(due_s.values()) - self._store.monotonic())

    async def _count(self, shelf: Shelf, part: str) -> bool:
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
        before_s = self._store.now() - GONE_KEEP_S
        for shelf in self._store.shelves:
            old = await self._store.thread(shelf.forgettable, before_s)
            if old:
                with self._going_on("forgetting deleted files"):
                    await self._store.commit(shelf, {gone_row(ino): None for ino in old})
                    self._store.fences.forget(old)
