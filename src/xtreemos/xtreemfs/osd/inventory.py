"""`osd.columns`: what an OSD has, for the file system's check. Root of the node and nodes with an MRC may ask; a head sees its site's files."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable
from typing import Any, Final

from xtreemos.fabric.caller import Caller
from xtreemos.fabric.rpc import ServerCall
from xtreemos.xtreemfs.errors import CapabilityRefused, FsError, HostileRequest
from xtreemos.xtreemfs.osd.disk_store import DiskStore
from xtreemos.xtreemfs.osd.fences import unlinked_epoch
from xtreemos.xtreemfs.osd.model import Key, key_of
from xtreemos.xtreemfs.osd.packs import FOLDER, name_of
from xtreemos.xtreemfs.osd.records import HEAD_BYTES
from xtreemos.xtreemfs.osd.store import Store
from xtreemos.xtreemfs.protocol.calls import message_of
from xtreemos.xtreemfs.protocol.messages import ColumnRow, OsdColumns

ROWS: Final = 4096  # of one EVENT
INOS_MAX: Final = 10_000


def may_ask(caller: Caller, mrcs: Iterable[str], node: str) -> None:
    """Raise CapabilityRefused unless the caller is root of this node or a node that has an MRC of the VO."""
    if caller.kind == "local" and caller.uid == 0:
        return
    if caller.kind == "node" and (caller.name in mrcs or caller.name == node):
        return
    raise CapabilityRefused(f"{caller} has no metadata server of this VO", "root of a core node or of the node itself may ask")


async def columns(store: Store, call: ServerCall, is_shown: Callable[[int], bool] = lambda _ino: True) -> dict[str, Any]:
    """Send all columns as EVENTs of `ColumnRow`s, or (`inos`) those of some files with their lengths. Answers how many rows."""
    message = message_of(call.params, OsdColumns)
    if len(message.inos) > INOS_MAX:
        raise HostileRequest(f"more than {INOS_MAX} files in one call")
    if not store.is_whole:  # what it has would seem to be lost
        raise FsError(errno.EIO, "a disk of this object server is missing", "mount it; if it is gone for good: xos up --drop-disk DIR there")
    count = 0
    for shelf in store.shelves:
        rows = [row for row in await store.thread(rows_of, shelf, frozenset(message.inos)) if is_shown(row.ino)]
        if message.inos:
            rows = [await _with_length(store, row) for row in rows]
        for at in range(0, len(rows), ROWS):
            call.send_event(rows[at : at + ROWS])
            await call.peer.drain()
        count += len(rows)
    return {"columns": count}


def rows_of(shelf: DiskStore, inos: frozenset[int]) -> list[ColumnRow]:
    """Return what a disk has, misses and was told to delete; of these files only, if some are named."""
    # Marks before names, deletions last: what is made or deleted meanwhile is not taken for lost.
    marks = {key: mark for key, mark in shelf.marks.marks() if not inos or key.ino in inos}
    marked = {key: mark.length if mark.clean else -1 for key, mark in marks.items()}
    names = [(key_of(name), taken) for name, taken in shelf.disk.walk()]
    there = {key: taken for key, taken in names if key is not None and (not inos or key.ino in inos)}
    packs = {name for name, _taken in shelf.disk.walk(FOLDER)}
    for key, mark in marks.items():  # a changed mark: compaction has moved the record meanwhile, or it was unpacked
        if mark.pack and (name_of(mark.pack) in packs or shelf.marks.mark(key) != mark):
            there[key] = HEAD_BYTES + mark.length
    gone = {ino for ino, _at in shelf.marks.gone() if not inos or ino in inos}
    rows = [ColumnRow(*key, "there", marked.get(key, -1), taken, unlinked_epoch(shelf, key.ino) > 0) for key, taken in there.items()]
    rows += [ColumnRow(*key, "lost", length, 0) for key, length in marked.items() if key not in there and key.ino not in gone]
    rows += [ColumnRow(ino, 0, "deleted", 0, 0) for ino in gone]
    return sorted(rows)


async def _with_length(store: Store, row: ColumnRow) -> ColumnRow:
    if row.state != "there":
        return row
    try:
        async with store.entry(Key(row.ino, row.column)) as entry:
            length = entry.column.length if entry.column is not None else -1
    except FsError:
        length = -1  # it is damaged: reading says so
    return ColumnRow(row.ino, row.column, row.state, length, row.taken_bytes, row.is_unlinked)
