"""The store of one OSD disk: its columns, marks and ledger. Blocking calls, for a thread; `xtreemfs/osd/store.py` orders them.

The order of this module's writes must survive a crash, so the crash tests can run it on a simulated disk that loses unsynced data.
"""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Callable, Iterable
from typing import Final

from xtreemos.xtreemfs.auth.capability import Fence
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import SUM_BYTES, WIDTH_MAX
from xtreemos.xtreemfs.osd.column import HEADER_BYTES, Column, is_outdated
from xtreemos.xtreemfs.osd.files import Disk, File
from xtreemos.xtreemfs.osd.ledger import Ledger
from xtreemos.xtreemfs.osd.marks import (
    Marks,
    Rows,
    damage_row,
    encode,
    encode_time,
    encode_width,
    fence_row,
    gone_row,
    mark_row,
    removal_row,
    wide_row,
)
from xtreemos.xtreemfs.osd.model import Key, Mark, data_name, key_of, sums_name
from xtreemos.xtreemfs.osd.packed import column_of
from xtreemos.xtreemfs.osd.packs import Packs
from xtreemos.xtreemfs.osd.snapshot_blocks import SnapshotBlocks, whole_name

log = logging.getLogger(__name__)

UNPACKING: Final = "unpacking"
"""The folder of files that `unpack` has not finished."""


class DiskStore:
    """The columns of one disk. `marks` is current; rows that must become durable are returned, for the caller's group commit."""

    def __init__(self, disk: Disk, marks: Marks, announce_packs: Callable[[], None] = lambda: None) -> None:
        self.disk = disk
        self.packs = Packs(disk, marks.table, announce_packs)
        self.marks = Marks(self.packs)
        self.ledger = Ledger()
        self.past = SnapshotBlocks(disk, self.marks)
        self.new_names: set[Key] = set()
        """Columns whose names may not be durable."""
        self.removed: set[int] = set()
        """Deleted files whose names a crash could bring back."""
        for key, mark in marks.marks():
            if mark.pack:
                self.packs.count(mark)
            elif not mark.clean:
                self.ledger.found(key)
        self.packs.recover()
        self._remove_half_unpacked()

    # ------------------------------------------------------------------------------------------------------------ opening

    def open(self, key: Key, *, known_here: bool = False) -> Column | None:
        """Open a column that exists; None if it does not.

        Args:
            key: the column.
            known_here: this process made or repaired it and synced nothing since, so its sums are right without a mark.

        Raises:
            FsError(EIO): it should exist, with so many bytes, and does not; or it is another one. OSError: the disk failed.
        """
        mark = self.marks.mark(key)
        if mark is not None and mark.pack:  # files of the same name are leftovers of an interrupted `unpack`
            record = self.packs.read(key)
            return column_of(record) if record is not None else self.open(key, known_here=known_here)
        trusted = known_here or (mark is not None and mark.clean)
        lent = not trusted and self.disk.is_lent(data_name(key))  # asked first, or we would find ourselves
        data = self.disk.open(data_name(key), create=False)
        if data is None:
            if mark is not None:
                raise FsError(errno.EIO, f"column {key.column} of file {key.ino:x} is gone from its disk")
            return None
        with contextlib.ExitStack() as opened:  # what stayed open after a failure would look like a lent file
            opened.callback(data.close)
            sums = self.disk.open(sums_name(key), create=True)
            assert sums is not None, "created"
            opened.callback(sums.close)
            if mark is None or not sums.size()[0]:
                self.new_names.add(key)  # as far as we know: a process before us may have been killed before it synced them
            if mark is not None and is_outdated(sums, mark.stamp):
                raise FsError(errno.EIO, f"column {key.column} of file {key.ino:x} is an older copy")
            column = Column(key, data, sums, trusted=trusted, lent=lent)
            if column.owner not in (None, key):
                raise FsError(
                    errno.EIO, f"what lies at the place of column {key.column} of file {key.ino:x} is of another one"
                )
            if mark is not None and mark.clean and mark.length != column.length and not known_here:
                raise FsError(
                    errno.EIO, f"column {key.column} of file {key.ino:x} has {column.length} bytes, not {mark.length}"
                )
            if not trusted and not lent:
                try:
                    column.drop_lost_append()
                except OSError as error:  # a read-only disk, or the other blocks of a failing one, are served on
                    log.info("the end of column %d of file %x was not checked after a crash: %s", key.column, key.ino, error)
            opened.pop_all()
        return column

    def create(self, key: Key) -> Column:
        """Make an empty column; nothing of it is durable."""
        with contextlib.ExitStack() as opened:
            data = self.disk.open(data_name(key), create=True)
            assert data is not None, "created"
            opened.callback(data.close)
            sums = self.disk.open(sums_name(key), create=True)
            assert sums is not None, "created"
            opened.callback(sums.close)
            if sums.size()[0]:
                sums.truncate(0)  # a crash kept the sums of a column that it did not keep
            column = Column(key, data, sums, trusted=True, fence=Fence())
            opened.pop_all()
        self.new_names.add(key)
        return column

    def is_packed(self, key: Key) -> bool:
        """Tell whether a pack of this disk holds a column."""
        return (mark := self.marks.mark(key)) is not None and mark.pack != 0

    def unpack(self, packed: Column) -> Column:
        """Copy a packed column to durable files of its own, checksums and any damage included. They count once a new mark is committed.

        They get their names only when they are whole and synced, because they also count if the mark is lost.
        """
        key, files = packed.key, list[File]()
        names = {name: f"{UNPACKING}/{name.partition('/')[2]}" for name in (sums_name(key), data_name(key))}
        with contextlib.ExitStack() as undo:
            for temporary, source in zip(names.values(), (packed.sums, packed.data), strict=True):
                file = self.disk.open(temporary, create=True)
                assert file is not None, "created"
                undo.callback(self.disk.unlink, temporary)
                undo.callback(file.close)
                file.pwrite(source.pread(source.size()[0], 0) or b"", 0)
                files.append(file)
            column = Column(key, files[1], files[0], trusted=True)
            column.sync()
            self._make_folder(key)
            for name, temporary in names.items():
                self.disk.rename(temporary, name)
            self.disk.sync_names(data_name(key).partition("/")[0])
            undo.pop_all()
        return column

    def _make_folder(self, key: Key) -> None:
        """Make the folder of a column if it is missing, by creating the file of its sums."""
        sums = self.disk.open(sums_name(key), create=True)
        assert sums is not None, "created"
        sums.close()

    def _remove_half_unpacked(self) -> None:
        try:
            for name, _taken in list(self.disk.walk(UNPACKING)):
                self.disk.unlink(name)
        except OSError as error:  # a read-only disk is served on
            log.warning("files that a crash has left in %s are not removed: %s", UNPACKING, error)

    # ----------------------------------------------------------------------------------------------------------- changing

    def rows_before_change(self, key: Key) -> Rows:
        """Rows that must be durable before a change of this column; then call `ledger.marked` and `ledger.changed`."""
        mark = None if self.ledger.is_listed(key) else self.marks.mark(key)
        if not self.ledger.mark_needed(key, mark):
            return {}
        return {mark_row(key): encode(Mark(clean=False, length=0, stamp=mark.stamp if mark is not None else b""))}

    def sync(self, key: Key, column: Column) -> None:
        """Make a column durable, name included (in a thread; the ledger is told by the caller)."""
        column.sync()
        if key in self.new_names:
            self.disk.sync_names(data_name(key).partition("/")[0])
            self.new_names.discard(key)

    def clean_rows(self, columns: Iterable[tuple[Key, int, bytes]]) -> Rows:
        """Rows that mark columns of these lengths and stamps clean."""
        return {mark_row(key): encode(Mark(clean=True, length=length, stamp=stamp)) for key, length, stamp in columns}

    def recover(self, column: Column, at: int) -> tuple[int, list[int]]:
        """Compare a piece of a column that was found dirty with its sums and take what does not fit: (where to go on, the blocks).

        Begin at 0. After the last piece the column is trusted, yet not synced. Others may change it between pieces.
        """
        column.refresh()
        bad: list[int] = []
        if at < column.length:
            at, bad = column.check(at)
            column.retake(bad)
            if bad:  # a passthrough descriptor has written them
                column.raise_stamp()
        column.recovered(at)
        return at, bad

    def unmarked(self, part: str) -> list[Key]:
        """Return the columns in one of `PARTS` that have no mark: they were never synced."""
        keys = (key for name, _taken in self.disk.walk(part) if (key := key_of(name)) is not None)
        return [key for key in keys if self.marks.mark(key) is None]

    def restore_length(self, key: Key) -> bool:
        """Give a clean column the length that it had, so that it can be opened and its sums tell what is missing. False: it has that length, or its sums are lost, too."""
        mark = self.marks.mark(key)
        if mark is None or not mark.clean or mark.pack or self.disk.is_lent(data_name(key)):
            return False
        if self._is_outdated(key, mark):  # all its blocks fit their sums
            return False
        data = self.disk.open(data_name(key), create=False)
        if data is None:
            return False
        try:
            if data.size()[0] == mark.length or (data.size()[0] < mark.length and not self._has_sums(key, mark.length)):
                return False
            data.truncate(mark.length)
            data.sync()
            return True
        finally:
            data.close()

    def _is_outdated(self, key: Key, mark: Mark) -> bool:
        if (sums := self.disk.open(sums_name(key), create=False)) is None:
            return False
        with contextlib.closing(sums):
            return is_outdated(sums, mark.stamp)

    def _has_sums(self, key: Key, length: int) -> bool:
        """Whether a column's sums reach to this length. A block with neither bytes nor a sum would read as a hole."""
        sums = self.disk.open(sums_name(key), create=False)
        if sums is None:
            return False
        try:
            return sums.size()[0] >= HEADER_BYTES + 4 * -(-length // SUM_BYTES)
        finally:
            sums.close()

    # --------------------------------------------------------------------------------------------------------- rebuilding

    def open_spare(self, key: Key, *, is_fresh: bool) -> Column:
        """Open the spare files in which a lost column is rebuilt. They are named like a layer 0, which no snapshot has."""
        if is_fresh:
            self.remove_spare(key)
        with contextlib.ExitStack() as opened:
            files = []
            for name in _spare_names(key):
                file = self.disk.open(name, create=True)
                assert file is not None, "created"
                opened.callback(file.close)
                files.append(file)
            column = Column(key, files[0], files[1], trusted=True)
            opened.pop_all()
        return column

    def remove_spare(self, key: Key) -> None:
        """Remove the spare files of a column, if there are any."""
        for name in _spare_names(key):
            self.disk.unlink(name)

    def remove_data(self, key: Key) -> None:
        """Remove whatever lies at the place of a column's bytes, durably. With its mark the column counts as lost, never as a hole."""
        self._make_folder(key)  # it may be gone as well
        self.disk.unlink(data_name(key))
        self.disk.sync_names(data_name(key).partition("/")[0])

    def adopt_spare(self, key: Key) -> None:
        """Let the synced spare files become the column, after `remove_data`. The bytes come last, so a crash leaves it lost or whole."""
        for spare, name in reversed(list(zip(_spare_names(key), (data_name(key), sums_name(key)), strict=True))):
            self.disk.rename(spare, name)
            self.disk.sync_names(name.partition("/")[0])

    # ----------------------------------------------------------------------------------------------------------- removing

    def rows_of_gone(self, ino: int, now_s: int, width: int = WIDTH_MAX) -> Rows:
        """Rows that say a file is deleted; durable before `remove`, so that a crash between them leaves nothing behind for good."""
        width = max(width, self.marks.width(ino))
        rows: dict[bytes, bytes | None] = {gone_row(ino): encode_time(now_s), removal_row(ino): encode_width(width), fence_row(ino): None}
        for column in range(width):
            rows[mark_row(Key(ino, column))] = None
            if column:
                rows[wide_row(Key(ino, column))] = None
        for row in self.marks.damage(ino):
            rows[damage_row(Key(ino, row.column), row.block)] = None
        return rows | dict(self.past.rows_of_gone(ino))

    def remove(self, inos: Iterable[int]) -> list[tuple[Key, int]]:
        """Remove what is left of deleted files; returns rows of (column, bytes that it took). Durable with the next sync of the disk."""
        removed = []
        for ino in inos:
            for number in range(self.marks.removal(ino)):
                key = Key(ino, number)
                data, sums = self.disk.unlink(data_name(key)), self.disk.unlink(sums_name(key))
                if data is not None:
                    removed.append((key, data + (sums or 0)))
                self.new_names.discard(key)
            self.past.remove(ino)
            self.removed.add(ino)
        return removed

    def rows_of_removed(self, inos: Iterable[int]) -> Rows:
        """Rows that say nothing is left of deleted files: `remove` was called, and the disk was synced since."""
        return {removal_row(ino): None for ino in inos}

    def removals_synced(self, inos: set[int]) -> None:
        """No crash brings back the names of these deleted files."""
        self.removed -= inos

    def forgettable(self, before_s: float) -> list[int]:
        """Files that were deleted before that time, and of which nothing is left that a crash could bring back."""
        left = set(self.marks.removals())
        return [ino for ino, at in self.marks.gone() if at < before_s and ino not in left]

    def fence_rows(self, ino: int, fence: Fence) -> Rows:
        """Rows that put up a fence."""
        return {fence_row(ino): encode(fence)}


def _spare_names(key: Key) -> tuple[str, str]:
    return whole_name(key, 0), whole_name(key, 0) + ".sums"
