"""The index of files by the machines that hold their replicas. Pure.

A *placement* is a volume, a replication factor and a set of replicas. Whether a file needs repair depends on its placement alone,
so housekeeping judges the few placements and reads only the files of those that need work. A removed file stays in the index
for as long as a snapshot has it.

The index is derived from the other tables, and `schema.INDEXED` names the last command that it covers. After a program that
does not know the index has changed the store, the numbers differ, and `rebuild` makes the index again.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from xtreemos.xtreemfs.model import Layout, Replica, volume_of
from xtreemos.xtreemfs.mrc.machine import past, schema
from xtreemos.xtreemfs.mrc.machine.kv import Kv, Overlay, Row
from xtreemos.xtreemfs.mrc.machine.model import Cold, Inode, Struck
from xtreemos.xtreemfs.mrc.machine.state import State

HASH_BYTES: Final = 12
_HEAD_BYTES: Final = 24
REBUILD_STEP: Final = 100_000
"""Rows between two commits of a rebuild; uncommitted rows are in memory."""


class _Shape(msgspec.Struct, frozen=True, array_like=True):
    """A file's own replication factor, the OSDs of each replica, and the `Replica.past` of each if any has one."""

    wish: int
    replicas: tuple[tuple[str, ...], ...]
    pasts: tuple[int, ...] = ()


_to_shape: Final = msgspec.msgpack.Decoder(_Shape).decode
_to_inode: Final = msgspec.msgpack.Decoder(Inode).decode
_to_cold: Final = msgspec.msgpack.Decoder(Cold).decode


class File(NamedTuple):
    """A regular file with its layout. `is_live` is false for a removed file that a snapshot still has."""

    inode: Inode
    layout: Layout
    is_live: bool


class Placement(NamedTuple):
    """All files of a volume that have the same replicas and the same replication factor."""

    key: bytes
    volume: int
    wish: int
    """The files' own replication factor; 0 if they follow the volume."""
    layout: Layout
    """Only the `osds` and the `past` of its replicas have a meaning."""
    files: int
    removed_bytes: int = 0
    """Disk space of one replica of those files that only snapshots have."""

    @property
    def osds(self) -> set[str]:
        """The machines that hold a part of these files."""
        return self.layout.osds


class _Entry(NamedTuple):
    key: bytes
    shape: bytes
    removed_bytes: int = 0


# -- reading -------------------------------------------------------------------------------------------------------------


def find(kv: Kv, ino: int) -> File | None:
    """Return a live file, or the last state of a removed file that a snapshot has; None for any other inode number."""
    inode, cold, is_live = _rows(kv, ino)
    layout = _to_cold(cold).layout if cold is not None else None
    return File(_to_inode(inode), layout, is_live) if inode is not None and layout is not None else None


def key_of(kv: Kv, ino: int) -> bytes | None:
    """Return the `Placement.key` of a file; None if the index does not have it."""
    entry = _entry(kv, ino)
    return entry.key if entry is not None else None


def osds_of(kv: Kv, volume: int) -> set[str]:
    """Return the OSDs that have files of a volume."""
    return {osd for one in scan(kv, volume) for osd in one.osds}


def scan(kv: Kv, volume: int | None = None) -> Iterator[Placement]:
    """Yield the placements that have files, of one volume or of all in turn. The store may change between two of them."""
    for key, value in _tables(kv, schema.PLACEMENT + (b"" if volume is None else schema.pack32(volume))):
        try:
            shape = _to_shape(value[_HEAD_BYTES:])
        except (msgspec.MsgspecError, ValueError):
            continue  # fsck reports the row; the other placements must not wait for that
        pasts = itertools.chain(shape.pasts, itertools.repeat(0))
        layout = Layout(0, 0, tuple(Replica(osds, past=number) for osds, number in zip(shape.replicas, pasts, strict=False)))
        yield Placement(key[1:], schema.unpack32(key[1:5]), shape.wish, layout, *_totals(value))


def files(kv: Kv, placement: Placement, after: int, limit: int) -> list[int]:
    """Return at most `limit` files of a placement whose inode numbers are larger than `after`, ascending."""
    prefix = schema.PLACED + placement.key
    rows = kv.scan(prefix + schema.pack64(after + 1), schema.prefix_range(prefix)[1], limit)
    return [schema.unpack64(key[-8:]) for key, _value in rows]


def all_files(kv: Kv, placement: Placement) -> Iterator[int]:
    """Yield the files of a placement. The store may change between two of them."""
    rows = State(kv, 0).scan_all(*schema.prefix_range(schema.PLACED + placement.key))
    return (schema.unpack64(key[-8:]) for key, _value in rows)


def _rows(kv: Kv, ino: int) -> tuple[bytes | None, bytes | None, bool]:
    """Return an inode's row, its `Cold` row, and whether they are live."""
    inode_key, cold_key = schema.inode_key(ino), schema.COLD + schema.pack64(ino)
    if (inode := kv.get(inode_key)) is not None:
        return inode, kv.get(cold_key), True
    kept = past.last_kept(kv, inode_key)
    cold = past.last_kept(kv, cold_key) if kept is not None else None
    return (kept[1], cold[1], False) if kept is not None and cold is not None else (None, None, False)


# -- keeping the index current ---------------------------------------------------------------------------------------------


def is_current(kv: Kv) -> bool:
    """Tell whether the index covers all commands of the store."""
    return kv.get(schema.INDEXED) == kv.get(schema.SEQ)


def invalidate(kv: Kv) -> None:
    """Have the index rebuilt when the store is opened next: rows were changed without a command."""
    kv.delete(schema.INDEXED)


def affected(overlay: Overlay) -> set[int]:
    """Return the inodes whose layout or existence a command has changed, live or in a snapshot."""
    found = set()
    for key in overlay.changed():
        table = key[:1]
        if table == schema.COLD or (table == schema.INODE and overlay.get(key) is None):
            found.add(schema.ino_of(key))
        elif table == schema.OLD and (inner := key[past.PREFIX_BYTES :])[:1] in (schema.INODE, schema.COLD):
            found.add(schema.ino_of(inner))
    return found


def follow(kv: Kv, inos: Iterable[int], seq: int, change: Callable[[], None]) -> None:
    """Call `change`, which writes command number `seq` to the store, and move these files to their new placements."""
    if not is_current(kv):
        change()
        return
    before = [(ino, _entry(kv, ino)) for ino in inos]
    change()
    for ino, old in before:
        if (new := _entry(kv, ino)) != old:
            _remove(kv, ino, old)
            _add(kv, ino, new)
    kv.put(schema.INDEXED, schema.pack64(seq))


def rebuild(kv: Kv, commit: Callable[[], None]) -> None:
    """Make the index from the other tables. A crash on the way leaves an index that is not current."""
    invalidate(kv)
    for count, (key, _value) in enumerate(_tables(kv, schema.PLACED, schema.PLACEMENT), 1):
        kv.delete(key)
        if count % REBUILD_STEP == 0:
            commit()
    for count, ino in enumerate(_with_layouts(kv), 1):
        _add(kv, ino, _entry(kv, ino))
        if count % REBUILD_STEP == 0:
            commit()
    for count, (key, value) in enumerate(_tables(kv, schema.STRUCK), 1):
        _forget_digests(kv, key, value)
        if count % REBUILD_STEP == 0:
            commit()
    if (seq := kv.get(schema.SEQ)) is not None:
        kv.put(schema.INDEXED, seq)
    commit()


def _forget_digests(kv: Kv, key: bytes, value: bytes) -> None:
    """A program that does not know the index does not know `Struck.digests` either, and may have let the file be written."""
    try:
        row = msgspec.msgpack.decode(value, type=Struck)
    except msgspec.MsgspecError:
        return  # fsck reports the row
    if row.digests:
        kv.put(key, msgspec.msgpack.encode(msgspec.structs.replace(row, digests=())))


def is_right(kv: Kv) -> bool:
    """Tell whether the index says what the other tables say. It holds the whole index in memory, as fsck does with all tables."""
    entries = {ino: entry for ino in _with_layouts(kv) if (entry := _entry(kv, ino)) is not None}
    rows = {schema.PLACED + entry.key + schema.pack64(ino): b"" for ino, entry in entries.items()}
    for entry in entries.values():
        rows[schema.PLACEMENT + entry.key] = _counted(rows.get(schema.PLACEMENT + entry.key, b""), entry, 1)
    return rows == dict(_tables(kv, schema.PLACED, schema.PLACEMENT))


def _tables(kv: Kv, *tables: bytes) -> Iterator[Row]:
    return (row for table in tables for row in State(kv, 0).scan_all(*schema.prefix_range(table)))


def _with_layouts(kv: Kv) -> Iterator[int]:
    """Yield the inodes that have a `Cold` row, live or in a snapshot; some more than once."""
    for key, _value in _tables(kv, schema.COLD, schema.OLD):
        inner = key[past.PREFIX_BYTES :] if key[:1] == schema.OLD else key
        if inner[:1] == schema.COLD and len(inner) == len(schema.inode_key(0)):
            yield schema.ino_of(inner)


def _entry(kv: Kv, ino: int) -> _Entry | None:
    """Return the placement of an inode. A row that cannot be read has none: fsck mends the row and has the index rebuilt."""
    try:
        row, cold, is_live = _rows(kv, ino)
        if row is None or cold is None:
            return None
        inode = _to_inode(row)
        entry = _entry_of(volume_of(ino), inode.wish, cold)
        return entry if is_live or entry is None else entry._replace(removed_bytes=max(0, inode.blocks) * 512)
    except (msgspec.MsgspecError, ValueError):
        return None


@functools.lru_cache(256)
def _entry_of(volume: int, wish: int, cold: bytes) -> _Entry | None:
    layout = _to_cold(cold).layout
    if layout is None or not layout.replicas:
        return None
    replicas, pasts = zip(*sorted((replica.osds, replica.past) for replica in layout.replicas), strict=True)
    shape = msgspec.msgpack.encode((wish, replicas, pasts) if any(pasts) else (wish, replicas))
    return _Entry(schema.pack32(volume) + blake2b(shape, digest_size=HASH_BYTES).digest(), shape)


def _add(kv: Kv, ino: int, entry: _Entry | None) -> None:
    if entry is not None and kv.get(row := schema.PLACED + entry.key + schema.pack64(ino)) is None:
        kv.put(row, b"")
        _count(kv, entry, 1)


def _remove(kv: Kv, ino: int, entry: _Entry | None) -> None:
    if entry is not None and kv.get(row := schema.PLACED + entry.key + schema.pack64(ino)) is not None:
        kv.delete(row)
        _count(kv, entry, -1)


def _count(kv: Kv, entry: _Entry, change: int) -> None:
    key = schema.PLACEMENT + entry.key
    if value := _counted(kv.get(key) or b"", entry, change):
        kv.put(key, value)
    else:
        kv.delete(key)


def _counted(value: bytes, entry: _Entry, change: int) -> bytes:
    """Return a placement's row with one file more or less; b"" if no file is left."""
    count, removed_bytes = _totals(value)
    count, removed_bytes = count + change, max(0, removed_bytes + change * entry.removed_bytes)
    return (count % (1 << 64)).to_bytes(8) + (removed_bytes % (1 << 128)).to_bytes(16) + entry.shape if count > 0 else b""


def _totals(value: bytes) -> tuple[int, int]:
    return int.from_bytes(value[:8]), int.from_bytes(value[8:_HEAD_BYTES])
