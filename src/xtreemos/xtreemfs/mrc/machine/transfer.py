"""Which rows make up a volume, and the commands that take them in and drop them when it moves. Pure functions of the state.

The rows are copied as they are, with the snapshots' rows and the index of placements. So these commands keep no old rows, do not
update the index, and never make garbage: the objects belong to whichever server has the volume.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from typing import Any, Final

from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import NUMBER_BITS, volume_of
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.machine.kv import Kv
from xtreemos.xtreemfs.mrc.machine.model import Volume
from xtreemos.xtreemfs.mrc.machine.state import State

_BY_INO: Final = (
    schema.INODE,
    schema.COLD,
    schema.NAME,
    schema.COOKIE,
    schema.XATTR,
    schema.ORPHAN,
    schema.LOCK_MARKS,
    schema.GARBAGE,
)
_BY_ID: Final = (schema.COUNTER, schema.SNAPSHOTS, schema.OLD, schema.USAGE, schema.LIMIT, schema.PLACEMENT, schema.PLACED)
_INO_BYTES: Final = 8


def volume_in(key: bytes) -> int:
    """Return the volume with which a row moves; 0 if the row is of another table."""
    table = key[:1]
    if table in _BY_INO:
        return int.from_bytes(key[1 : 1 + _INO_BYTES]) >> NUMBER_BITS
    if table in _BY_ID:
        return int.from_bytes(key[1:5])
    return volume_of(int.from_bytes(key[-_INO_BYTES:])) if table == schema.STRUCK else 0


def ranges(kv: Kv, volume: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the ranges of keys that move with a volume. The store may change between two of them."""
    yield from (schema.volume_range(table, volume) for table in _BY_INO)
    yield from (schema.prefix_range(table + schema.pack32(volume)) for table in _BY_ID)
    start, end = schema.prefix_range(schema.STRUCK)
    while found := kv.scan(start, end, 1):
        of_osd = found[0][0][:-_INO_BYTES]
        yield schema.volume_range(of_osd, volume)
        start = schema.prefix_range(of_osd)[1]


def set_volume(state: State, c: do.SetVolume) -> Volume:
    """See `commands.SetVolume`."""
    row, number = c.row, c.row.record.id
    name, before = schema.VOLUME_NAME + row.record.name.encode(), state.find_volume(number)
    for place in before.record.snapshots if before is not None and before.state in ("live", "sealed") else ():
        state.kv.delete(schema.SHOWN + schema.pack32(place.id))
    if row.state in ("live", "sealed"):
        state.kv.put(name, schema.pack32(number))
        for place in row.record.snapshots:
            state.kv.put(schema.SHOWN + schema.pack32(place.id), schema.pack32(number))
    elif state.volume_id(row.record.name) == number:
        state.kv.delete(name)
    if row.state != "live":  # a restart would fence these files, also at another server's writers
        for key, _value in list(state.scan_all(*schema.volume_range(schema.WRITER, number))):
            state.end_writer(schema.ino_of(key), key[1 + _INO_BYTES :].decode())
    state.put_volume(row)
    return row


def put_rows(state: State, c: do.PutRows) -> None:
    """See `commands.PutRows`. EBUSY: the volume is not arriving."""
    _require(state, c.volume, "arriving")
    for key, value in c.rows:
        if value is None:
            state.kv.delete(key)
        else:
            state.kv.put(key, value)


def drop_rows(state: State, c: do.DropRows) -> bool:
    """See `commands.DropRows`; returns whether nothing of the volume is left. EBUSY: it has not left."""
    _require(state, c.volume, "left")
    promises = schema.volume_range(schema.PROMISE, c.volume), schema.prefix_range(schema.PROMISED + schema.pack32(c.volume))
    left = c.keys
    for start, end in (*ranges(state.kv, c.volume), *promises):
        for key, _value in state.kv.scan(start, end, left):
            state.kv.delete(key)
            left -= 1
        if left <= 0:
            return False
    state.kv.delete(schema.VOLUME + schema.pack32(c.volume))
    return True


def _require(state: State, volume: int, wanted: str) -> None:
    if (row := state.find_volume(volume)) is None or row.state != wanted:
        raise FsError(errno.EBUSY, f"volume {volume} is not in the state {wanted}")


HANDLERS: Final[dict[type[do.Command], Callable[[State, Any], Any]]] = {
    do.SetVolume: set_volume,
    do.PutRows: put_rows,
    do.DropRows: drop_rows,
}
