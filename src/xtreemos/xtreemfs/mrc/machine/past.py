"""A volume as it was: the old value of each row, kept at its first change after a snapshot. Pure.

To make a snapshot is to note a number. From then on `keep` looks at every command's changes: a row that is changed for the first time since the
newest snapshot leaves its old value under that one's number. So a snapshot says what it has kept itself, else what a newer one has, else what is
there today. Inodes with larger numbers than the largest of that moment came later; nothing is kept of them, which is half of all rows.

When a snapshot goes, what it has kept belongs to the one before it, unless that has kept an older value of the row. Those that are `going`
stay in their place until they have nothing any more, so each of the others reads the same at every moment.
"""

from __future__ import annotations

import errno
import functools
import stat
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import NUMBER_BITS, Layout, VolumeRecord, make_ino
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.machine.kv import Kv, Row
from xtreemos.xtreemfs.mrc.machine.model import DIRECTORY_BYTES, ROOT_NUMBER, TYPE_SHIFT, UNLINKED, Cold, Inode, Name, Snapshot

FOLDER_NUMBER: Final = 0
"""No inode has this number: in each volume that has snapshots it is the folder of them, `.snapshots`."""
NONE: Final = b"\0"
"""There was no such row."""
THERE: Final = b"\1"
"""Stands before the value that there was."""
PREFIX_BYTES: Final = 9
_NUMBER: Final = slice(4, 9)  # of an inode, in a key
_VOLUME: Final = slice(1, 4)
_FOLDER: Final = bytes(5)

_encode: Final = msgspec.msgpack.Encoder().encode
_to_snapshots: Final = functools.lru_cache(256)(msgspec.msgpack.Decoder(tuple[Snapshot, ...]).decode)  # read with each command
_to_inode: Final = msgspec.msgpack.Decoder(Inode).decode
_to_cold: Final = msgspec.msgpack.Decoder(Cold).decode


def of_volume(kv: Kv, volume: int) -> tuple[Snapshot, ...]:
    """Return a volume's snapshots, the oldest first, also those that are going."""
    data = kv.get(schema.SNAPSHOTS + schema.pack32(volume))
    return _to_snapshots(data) if data is not None else ()


def put(kv: Kv, volume: int, rows: Sequence[Snapshot]) -> None:
    """Write a volume's snapshots."""
    key = schema.SNAPSHOTS + schema.pack32(volume)
    if rows:
        kv.put(key, _encode(rows))
    else:
        kv.delete(key)


def is_taken(kv: Kv, number: int) -> bool:
    """Whether a volume, or a snapshot of one, has this id."""
    return kv.get(schema.VOLUME + schema.pack32(number)) is not None or kv.get(schema.SHOWN + schema.pack32(number)) is not None


def prefix(volume: int, snapshot: int) -> bytes:
    """Return what stands before the key of a row that is kept for a snapshot."""
    return schema.OLD + schema.pack32(volume) + schema.pack32(snapshot)


def _number(key: bytes) -> int:
    return int.from_bytes(key[_NUMBER])


# -- keeping -------------------------------------------------------------------------------------------------------------


def keep(kv: Kv, keys: Iterable[bytes]) -> None:
    """Keep what these rows say, which are about to change, for the snapshots that need it.

    Where the bytes of a file are (`schema.COLD`) is the same for all snapshots: of these rows the last value is kept, by the newest one.
    """
    known: dict[bytes, tuple[Snapshot, ...]] = {}
    for key in keys:
        if key[:1] in schema.IN_SNAPSHOTS:
            rows = known.get(key[_VOLUME])
            if rows is None:
                rows = known[key[_VOLUME]] = of_volume(kv, int.from_bytes(key[_VOLUME]))
            if rows and (place := _place(kv, rows, key)) is not None:
                held = kv.get(key)
                kv.put(place, NONE if held is None else THERE + held)


def _place(kv: Kv, rows: Sequence[Snapshot], key: bytes) -> bytes | None:
    """Return where the old value of a row is to be kept; None if no snapshot needs it, or has it already."""
    volume = int.from_bytes(key[_VOLUME])
    for row in reversed(rows):
        if _number(key) > row.largest:
            return None
        place = prefix(volume, row.number) + key
        if kv.get(place) is not None and key[:1] != schema.COLD:
            return None
        if not row.going or key[:1] == schema.COLD:  # the last layout counts: none may be kept below an older one
            return place
    return None


def will_stay(kv: Kv, ino: int) -> bool:
    """Whether a snapshot has an inode that is about to be deleted: its bytes go with the last of those."""
    return newest_of(kv, ino) > 0


def newest_of(kv: Kv, ino: int) -> int:
    """Return the number of the newest snapshot that has an inode which is there now; 0: none has it, so no old bytes of it need be kept."""
    key = schema.inode_key(ino)
    for row in reversed(of_volume(kv, ino >> NUMBER_BITS)):
        if _number(key) > row.largest:
            return 0
        if kv.get(prefix(ino >> NUMBER_BITS, row.number) + key) == NONE:
            return 0
        if not row.going:
            return row.number
    return 0


def has(kv: Kv, snapshot: int, ino: int) -> bool:
    """Tell whether a snapshot has an inode. FsError(ESTALE): there is no such snapshot."""
    return Past(kv, ino >> NUMBER_BITS, snapshot).get(schema.inode_key(ino)) is not None


def largest_size(kv: Kv, inode: Inode) -> int:
    """Return the largest length that a file has, now or in a snapshot."""
    key = schema.inode_key(inode.ino)
    held = (kv.get(prefix(inode.volume, row.number) + key) for row in of_volume(kv, inode.volume) if not row.going)
    return max([inode.size, *(_to_inode(value[1:]).size for value in held if value is not None and value != NONE)])


def mark_found(kv: Kv, ino: int) -> None:
    """Record in the snapshots that have a file as `LOST` that its layout names data again.

    Their versions stay unreadable. But once the file is removed, the newest one decides whether repair serves the older ones.
    """
    key, volume = schema.inode_key(ino), ino >> NUMBER_BITS
    keep(kv, (key,))
    for place in (prefix(volume, row.number) + key for row in of_volume(kv, volume)):
        if (held := kv.get(place)) is not None and held != NONE and (inode := _to_inode(held[1:])).lacks_data:
            kv.put(place, THERE + _encode(msgspec.structs.replace(inode, flags=inode.flags | UNLINKED)))


def last_kept(kv: Kv, key: bytes) -> tuple[bytes, bytes] | None:
    """Return the place and the value of the newest state of a row that any snapshot has kept; None if none has kept a value."""
    volume = int.from_bytes(key[_VOLUME])
    for row in reversed(of_volume(kv, volume)):
        if _number(key) > row.largest:
            break
        place = prefix(volume, row.number) + key
        if (held := kv.get(place)) is not None and held != NONE:
            return place, held[1:]
    return None


# -- ending --------------------------------------------------------------------------------------------------------------


def end_all(kv: Kv, volume: int) -> None:
    """Let all snapshots of a volume go."""
    rows = of_volume(kv, volume)
    for row in rows:
        kv.delete(schema.SHOWN + schema.pack32(row.id))
    put(kv, volume, [msgspec.structs.replace(row, going=True) for row in rows])


def thin(kv: Kv, volume: int, keys: int, add_garbage: Callable[[int, Layout | None], None]) -> bool:
    """Delete up to `keys` rows that were kept for snapshots that are going; `add_garbage`: nobody needs the bytes of a file any more.

    Returns:
        Whether no snapshot of the volume is going any more.
    """
    rows = of_volume(kv, volume)
    at = max((at for at, row in enumerate(rows) if row.going), default=None)  # the newest: so a file's layout ends where its inode does
    if at is None:
        return True
    before = rows[at - 1] if at else None
    found = kv.scan(*schema.prefix_range(prefix(volume, rows[at].number)), keys)
    for place, value in found:
        key = place[PREFIX_BYTES:]
        older = prefix(volume, before.number) + key if before is not None and _number(key) <= before.largest else None
        if older is not None and (kv.get(older) is None or key[:1] == schema.COLD):
            kv.put(older, value)
        elif key[:1] == schema.INODE and value != NONE and not _is_left(kv, volume, rows, at, key):
            inode = _to_inode(value[1:])
            if stat.S_ISREG(inode.mode):
                add_garbage(inode.ino, _layout(kv, volume, rows[at:], inode.ino))
        kv.delete(place)
    if len(found) < keys:
        put(kv, volume, rows[:at] + rows[at + 1 :])
        return not any(row.going for row in rows[:at])
    return False


def _is_left(kv: Kv, volume: int, rows: Sequence[Snapshot], at: int, key: bytes) -> bool:
    """Whether an inode is there now, or in another snapshot than `rows[at]`."""
    if kv.get(key) is not None:
        return True
    others = (kv.get(prefix(volume, row.number) + key) for place, row in enumerate(rows) if place != at)
    return any(held not in (None, NONE) for held in others)


def _layout(kv: Kv, volume: int, rows: Sequence[Snapshot], ino: int) -> Layout | None:
    key = schema.COLD + schema.pack64(ino)
    held = next((held for row in reversed(rows) if (held := kv.get(prefix(volume, row.number) + key)) is not None), NONE)
    return _to_cold(held[1:]).layout if held != NONE else None


# -- reading -------------------------------------------------------------------------------------------------------------


class Past:
    """A volume as it was when a snapshot was made: a `Kv` to be read. Rows of other tables and volumes are those of today."""

    def __init__(self, kv: Kv, volume: int, number: int) -> None:
        """FsError(ESTALE): there is no such snapshot (any more)."""
        rows = [row for row in of_volume(kv, volume) if row.number >= number]
        if not rows or rows[0].number != number or rows[0].going:
            raise FsError(errno.ESTALE, "that snapshot was removed")
        self.snapshot = rows[0]
        self._kv = kv
        self._volume = schema.pack32(volume)[1:]
        self._layers = [prefix(volume, row.number) for row in rows]

    def get(self, key: bytes) -> bytes | None:
        """See `Kv`."""
        if key[:1] not in schema.IN_SNAPSHOTS or key[_VOLUME] != self._volume:
            return self._kv.get(key)
        if _number(key) > self.snapshot.largest:
            return None
        is_cold = key[:1] == schema.COLD
        if is_cold and (held := self._kv.get(key)) is not None:
            return held  # where the bytes of a file are today; the target of a link never changes
        for layer in reversed(self._layers) if is_cold else self._layers:
            held = self._kv.get(layer + key)
            if held is not None:
                return held[1:] if held != NONE else None
        return self._kv.get(key)

    def put(self, key: bytes, value: bytes) -> None:  # noqa: ARG002  # the interface
        """Never."""
        raise AssertionError("the past cannot be changed")

    def delete(self, key: bytes) -> None:  # noqa: ARG002  # the interface
        """Never."""
        raise AssertionError("the past cannot be changed")

    def scan(self, start: bytes, end: bytes, limit: int) -> list[Row]:
        """See `Kv`; a range lies in one volume."""
        if start[:1] not in schema.IN_SNAPSHOTS or start[_VOLUME] != self._volume:
            return self._kv.scan(start, end, limit)
        rows: list[Row] = []
        end = min(end, start[:4] + (self.snapshot.largest + 1).to_bytes(5))
        while len(rows) < limit and start < end:
            found: dict[bytes, bytes] = {}
            until = end
            for layer in (*self._layers, b""):  # what the first of them says counts
                part = self._kv.scan(layer + start, layer + end, limit)
                if len(part) == limit:
                    until = min(until, part[-1][0][len(layer) :] + b"\0")
                for key, value in part:
                    found.setdefault(key[len(layer) :], value if layer else THERE + value)
            rows += [(key, value[1:]) for key, value in sorted(found.items()) if key < until and value != NONE]
            start = until
        return rows[:limit]


class Shown:
    """The store as clients see it: each snapshot is a volume of its own with the same inode numbers, to be read only.

    The folder `.snapshots` of a volume has no rows: it is made here of the list of them.
    """

    def __init__(self, kv: Kv) -> None:
        self._kv = kv
        self._ids: dict[bytes, tuple[int, int]] = {}
        """Of each snapshot's id (3 bytes, as in keys) the volume that it is of, and its number."""
        self._places: dict[int, tuple[int, int]] = {}
        """The same by the id as a number."""

    def note(self, record: VolumeRecord) -> None:
        """A volume was made, changed or removed."""
        self._ids = {key: place for key, place in self._ids.items() if place[0] != record.id}
        self._ids |= {schema.pack32(row.id)[1:]: (record.id, row.number) for row in record.snapshots}
        self._places = {int.from_bytes(key): place for key, place in self._ids.items()}

    @property
    def has_any(self) -> bool:
        """Whether there is a snapshot of any volume."""
        return bool(self._ids)

    def place_of(self, volume: int) -> tuple[int, int] | None:
        """Return (volume, number) of the snapshot that is shown as this volume; None: it is none."""
        return self._places.get(volume)

    def get(self, key: bytes) -> bytes | None:
        """See `Kv`."""
        if key[:1] not in schema.IN_SNAPSHOTS:
            return self._kv.get(key)
        place = self._ids.get(key[_VOLUME])
        if place is None:
            return dict(self._folder(key)).get(key) if key[_NUMBER] == _FOLDER else self._kv.get(key)
        volume, number = place
        value = Past(self._kv, volume, number).get(_moved(key, volume))
        return None if value is None else _shown(key, value, volume)

    def put(self, key: bytes, value: bytes) -> None:
        """See `Kv`; snapshots are never changed."""
        assert key[_VOLUME] not in self._ids, "the past cannot be changed"
        self._kv.put(key, value)

    def delete(self, key: bytes) -> None:
        """See `put`."""
        assert key[_VOLUME] not in self._ids, "the past cannot be changed"
        self._kv.delete(key)

    def scan(self, start: bytes, end: bytes, limit: int) -> list[Row]:
        """See `Kv`."""
        if start[:1] not in schema.IN_SNAPSHOTS:
            return self._kv.scan(start, end, limit)
        place = self._ids.get(start[_VOLUME])
        if place is None:
            if start[_NUMBER] == _FOLDER and len(start) > _NUMBER.stop:
                return [row for row in self._folder(start) if start <= row[0] < end][:limit]
            return self._kv.scan(start, end, limit)
        volume, number = place
        own = int.from_bytes(start[_VOLUME])
        until = _moved(end, volume + (end[_VOLUME] != start[_VOLUME]))  # a range may end with the volume
        found = Past(self._kv, volume, number).scan(_moved(start, volume), until, limit)
        return [(moved := _moved(key, own), _shown(moved, value, volume)) for key, value in found]

    def _folder(self, key: bytes) -> list[Row]:
        """Return the rows of a table that are about the folder of a volume's snapshots, as in `key`."""
        volume = int.from_bytes(key[_VOLUME])
        there = [row for row in of_volume(self._kv, volume) if not row.going]
        if not there:
            return []
        ino, table = make_ino(volume, FOLDER_NUMBER), key[:1]
        if table == schema.INODE:
            return [(schema.inode_key(ino), _encode(self._folder_inode(volume, there)))]
        kind = stat.S_IFDIR >> TYPE_SHIFT
        rows: list[Row] = []
        for row in there:
            root, name = make_ino(row.id, ROOT_NUMBER), row.name.encode()
            if table == schema.NAME:
                rows.append((schema.name_key(ino, name), schema.name_value(Name(root, kind, row.number))))
            elif table == schema.COOKIE:
                rows.append((schema.cookie_key(ino, row.number), schema.entry_value(root, kind, name)))
        return sorted(rows)

    def _folder_inode(self, volume: int, there: Sequence[Snapshot]) -> Inode:
        root = _to_inode(self._kv.get(schema.inode_key(make_ino(volume, ROOT_NUMBER))) or b"")
        at = there[-1].made_ns
        return Inode(
            make_ino(volume, FOLDER_NUMBER), stat.S_IFDIR | 0o555, 2 + len(there), root.uid, root.gid, DIRECTORY_BYTES, DIRECTORY_BYTES // 512, 0,
            at, at, at, at, schema.unpack64(self._kv.get(schema.SEQ) or bytes(8)), parent=root.ino, entries=len(there), cookie=there[-1].number,
        )  # fmt: skip


def _moved(key: bytes, volume: int) -> bytes:
    """Return a key (or the end of a range) for the same inode of another volume."""
    return key[:1] + schema.pack32(volume)[1:] + key[4:] if len(key) >= _VOLUME.stop else key


def _shown(key: bytes, value: bytes, volume: int) -> bytes:
    """Return a row's value for the volume in `key`. The root's parent is the folder of snapshots of `volume`."""
    if key[:1] in (schema.NAME, schema.COOKIE):
        return key[_VOLUME] + value[3:]
    if key[:1] != schema.INODE:
        return value
    inode, own = _to_inode(value), int.from_bytes(key[_VOLUME])
    if inode.ino == inode.parent:
        inode.parent = make_ino(volume, FOLDER_NUMBER)
    elif inode.parent:
        inode.parent = make_ino(own, inode.parent & (1 << NUMBER_BITS) - 1)
    inode.ino = schema.ino_of(key)
    return _encode(inode)
