"""Repairs a disk's table when the OSD starts: replaces unreadable rows or pages, so that the damage costs only their information.

A column whose mark is lost counts as clean with its present length. Unless a client is still writing the column, a checksum
mismatch is then damage, and is never taken for the effect of a crash. A lost fence is dropped: its writer's session has ended, and
the columns' headers record epochs too. A deleted file stays deleted. If marks may be lost, the checkpoints of the packs are
removed, so that the start scans all packs and finds their columns again.

Only a mark tells a lost column from a hole. In a table that is made anew, sums without their bytes therefore get the mark of a lost
column. Of other lost columns no trace is left: `Disks` is told, and stops vouching for the absence of older ones.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from xtreemos.foundation.util.atomic_files import sync_path, write_atomically
from xtreemos.xtreemfs.auth.capability import Fence
from xtreemos.xtreemfs.lmdb.salvage import Pages
from xtreemos.xtreemfs.model import WIDTH_MAX
from xtreemos.xtreemfs.osd.column import has_stamp
from xtreemos.xtreemfs.osd.files import Disk
from xtreemos.xtreemfs.osd.marks import (
    LmdbTable,
    Marks,
    Table,
    blocks_row,
    column_of,
    damage_row,
    decode_mark,
    encode,
    encode_offset,
    encode_taken,
    encode_time,
    encode_width,
    fence_row,
    gone_row,
    layer_row,
    mark_row,
    pack_row,
    removal_row,
    taken_row,
    wide_row,
)
from xtreemos.xtreemfs.osd.model import PARTS, DamageRow, Key, Mark, data_name, key_of, sums_name
from xtreemos.xtreemfs.osd.packs import FOLDER, NO_PACK, is_sound
from xtreemos.xtreemfs.osd.snapshot_blocks import LOST_BLOCKS, LOST_LAYER, Layer, check_blocks

log = logging.getLogger(__name__)

_SOME: Final = Key(1, 0)
_LOST_MARK: Final = encode(Mark(clean=False, length=0))


def open_marks(folder: Path, disk: Disk, now_s: int, on_loss: Callable[[str], None] | None = None) -> LmdbTable:
    """Open the table of a disk. One with damaged pages is made anew of the rows that can be read, and kept beside it.

    Args:
        folder: where the table is.
        disk: its columns.
        now_s: seconds since 1970.
        on_loss: given if the disk has had a table. It is called with the reason if marks may be lost, and before the table is
            replaced: after that, no start would know.

    Raises:
        OSError: the disk failed.
    """
    path = folder / "data.mdb"
    is_new = not (path.exists() and path.stat().st_size)
    is_lost = is_new and (on_loss is not None or any(key_of(name) for name, _taken in disk.walk()))
    if is_lost:  # else the columns would count as never synced, and their damage as the effect of a crash
        log.error("%s is missing or empty: look at its disk. A scrub tells what is lost of files", path)
    kept = {} if is_lost else _rows_of_damaged(path, is_index=any(disk.walk(FOLDER)))
    if kept is None:
        table = LmdbTable(folder)
        for made in (path, folder, folder.parent) if is_new else ():  # or it would count as lost after a power cut
            sync_path(made)
        mend_marks(disk, table, now_s)
        return table
    if on_loss is not None:
        on_loss(f"{path} was missing or empty" if is_lost else f"{path} had damaged pages")
    fresh = folder / "new"
    shutil.rmtree(fresh, ignore_errors=True)
    table = LmdbTable(fresh)
    table.commit(kept)
    mend_marks(disk, table, now_s)
    table.commit(_marks_anew(disk, table) | _marks_of_lone_sums(disk, table) | _no_checkpoints(table))
    table.close()
    if not is_lost:
        (folder / "damaged.mdb").unlink(missing_ok=True)
        os.link(path, folder / "damaged.mdb")
    write_atomically(path, (fresh / "data.mdb").read_bytes())
    shutil.rmtree(fresh)
    return LmdbTable(folder)


def _rows_of_damaged(path: Path, *, is_index: bool) -> dict[bytes, bytes] | None:
    """Return what can be read of a table with damaged pages; None if it is sound, or not there. LMDB must not see it: it could end the process.

    If the table `is_index` of packs, each row is checked: one misplaced key hides other marks, and their files would read as holes.
    """
    if not path.exists():
        return None
    with contextlib.closing(Pages(path, quick=not is_index)) as pages:
        if not pages.damaged:
            return None
    log.error("%s has damaged pages: look at its disk. A scrub tells what is lost of files", path)
    with contextlib.closing(Pages(path)) as pages:
        return dict(reversed(list(pages.rows())))  # the first of a key is right


def _marks_anew(disk: Disk, table: Table) -> dict[bytes, bytes | None]:
    """Return marks for all columns that are there but those known to be dirty. Old pages may tell old lengths, to which a scrub would cut them."""
    marks = Marks(table)
    keys = [key for name, _taken in disk.walk() if (key := key_of(name)) is not None]
    held = ((key, marks.mark(key)) for key in keys if table.get(gone_row(key.ino)) is None)
    return {mark_row(key): _mark(disk, key) for key, mark in held if mark is None or mark.clean}


def _marks_of_lone_sums(disk: Disk, table: Table) -> dict[bytes, bytes | None]:
    """Return marks for the columns that have lost both their bytes and their marks, and have left their sums."""
    names, rows = {name for name, _taken in disk.walk()}, dict[bytes, bytes | None]()
    for key in filter(None, (key_of(name.removesuffix(".sums")) for name in names)):
        if data_name(key) in names or table.get(mark_row(key)) is not None or table.get(gone_row(key.ino)) is not None:
            continue
        try:
            rows[mark_row(key)] = _mark_by_sums(disk, key)
        except OSError as error:  # the other columns of a failing disk are served on
            log.info("%s cannot be read: %s", sums_name(key), error)
            rows[mark_row(key)] = _LOST_MARK
    return rows


def _mark_by_sums(disk: Disk, key: Key) -> bytes | None:
    if (sums := disk.open(sums_name(key), create=False)) is None:
        return None
    with contextlib.closing(sums):
        if has_stamp(sums):  # a record of it in a pack is outdated
            return _LOST_MARK
        return (
            _mark(disk, key) if sums.size()[0] else None
        )  # of a release before 0.6, or of an `unpack` that a crash has interrupted


def _no_checkpoints(table: Table) -> dict[bytes, bytes | None]:
    return {row: None for row, _value in table.scan(pack_row(0)[:1])}


def mend_marks(disk: Disk, table: Table, now_s: int) -> int:
    """Write rows anew that cannot be read, or drop them; return how many there were. OSError: the disk failed."""
    rows: dict[bytes, bytes | None] = {}
    forms: tuple[tuple[bytes, Callable[[bytes], object], Callable[[bytes], bytes | None]], ...] = (
        (mark_row(_SOME), decode_mark, lambda key: _mark(disk, column_of(key))),
        (fence_row(1), msgspec.msgpack.Decoder(Fence).decode, lambda _key: None),
        (gone_row(1), _bytes_of(encode_time(0)), lambda _key: encode_time(now_s)),
        (removal_row(1), _bytes_of(encode_width(0)), lambda _key: encode_width(WIDTH_MAX)),
        (wide_row(_SOME), _bytes_of(b""), lambda _key: b""),
        (damage_row(_SOME, 0), msgspec.msgpack.Decoder(DamageRow).decode, lambda _key: None),
        (layer_row(_SOME, 1), msgspec.msgpack.Decoder(Layer).decode, lambda _key: LOST_LAYER),
        (blocks_row(_SOME, 1, 0), check_blocks, lambda _key: LOST_BLOCKS),
        (pack_row(1), _bytes_of(encode_offset(0)), lambda _key: None),
        (taken_row(PARTS[0]), _bytes_of(encode_taken(0, 0)), lambda _key: None),
    )
    for like, decode, instead in forms:
        for key, value in table.scan(like[:1]):
            if len(key) != len(like):
                rows[key] = None
                continue
            try:
                found = decode(value)
            except (msgspec.MsgspecError, ValueError):
                rows[key] = instead(key)
                continue
            if isinstance(found, Mark) and not is_sound(column_of(key), found):
                rows[key] = instead(key)
    if rows:
        log.warning("%d rows of a disk's table were damaged and are repaired: a scrub reports any lost data", len(rows))
        table.commit(rows | (_no_checkpoints(table) if any(row[:1] == b"m" for row in rows) else {}))
    return len(rows)


def _bytes_of(like: bytes) -> Callable[[bytes], None]:
    def check(value: bytes) -> None:
        if len(value) != len(like):
            raise ValueError("it has another length")

    return check


def _mark(disk: Disk, key: Key) -> bytes:
    lent = disk.is_lent(data_name(key))  # asked first, or we would find ourselves
    data = disk.open(data_name(key), create=False)
    if data is None:  # there was one, so it is lost unless a pack has it
        return encode(Mark(clean=False, length=0, pack=NO_PACK if any(disk.walk(FOLDER)) else 0))
    try:
        return encode(Mark(clean=not lent, length=data.size()[0]))
    finally:
        data.close()
