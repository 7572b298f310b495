"""Keys of the MRC's ordered store, every column explained. Pure: bytes in, bytes out.

All numbers in keys are big-endian, so byte order is number order. The volume id is the upper part of an inode number: every table
that begins with an inode number lists one volume in one range. Values are MessagePack arrays of the structs in `model` unless said otherwise.

| prefix | key | value | why |
|---|---|---|---|
| `i` | ino 8 | `Inode` | one read gives attributes, ACLs and what a directory operation changes |
| `l` | ino 8 | `Cold` | layout or link target: read at open only, so listing with attributes does not drag it along |
| `d` | dir 8, name | ino 8, type 1, cookie 8 (raw) | lookup: one read |
| `c` | dir 8, cookie 8 | ino 8, type 1, name (raw) | listing in the order names came: stable under changes, resumable at any cookie |
| `x` | ino 8, name | value (raw) | one row per xattr; ACLs are not here but in the inode |
| `o` | ino 8 | "" | an inode without a name that somebody has open (who: the lease table knows, from the clients) |
| `w` | ino 8, client | `Writer` | a client may write the file and its end is not noted: if it dies, the size is asked from the OSDs (client "": being fenced; `EVICTED` for its first digit: it may resume) |
| `L` | ino 8 | list of `checkpoint_locks.Mark` | locks that checkpoints contain, and who has taken them since |
| `g` | ino 8 | list: number of columns (none in old rows: 64), OSD names | a file that is gone, whose OSDs have not all answered its deletion (`NOTICE` before a name: that OSD is only told of it) |
| `v` | id 4 | `Volume` | |
| `V` | name | id 4 (raw) | names are unique among volumes that are not gone |
| `k` | id 4 | 8 (raw) | largest inode number given in the volume |
| `Z` | id 4 | list of `Snapshot` | a volume's snapshots, the oldest first, also removed ones that still have rows in `z` |
| `z` | id 4, snapshot 4, key of a row | 0, or 1 and a value | what that row said (0: there was none) before its first change after the snapshot, see `past` |
| `y` | id 4 | id 4 (raw) | a snapshot is shown as a volume with this id: the volume that it is of |
| `u` | id 4, kind 1, owner 4 | `Usage` | kind `v`: the volume (owner 0), `u`: one owner in it |
| `q` | id 4, kind 1, owner 4 | `Usage` | limits of owners (kind `u`); a volume's own are in its row |
| `r` | ino 8 | `Promise` | how far the writers of a file may let it grow, where a quota bounds that; its rest stands in `R` |
| `R` | id 4, kind 1, owner 4 | `Usage` | as `u`: bytes that are promised and not used yet |
| `n` | kind 1, name | number 4 (raw) | principals by name |
| `N` | number 4 | kind 1, name (raw) | and back |
| `s` | session | `Session` | a restarted MRC waits for these |
| `a` | session 32, number 8 | `Reply` | a change was done, and its answer may have been lost: when it is sent again this is answered |
| `b` | session 32 | 8 (raw) | the session's changes below this number were answered; they have no rows in `a` and are never done again |
| `e` | session 32, id 4 | list of `ahead.Block` | blocks of inode numbers that the session gives by itself (`ahead`), the newest last |
| `t` | session 32 | 8 (raw) | number of the last change that the session made asynchronously and that was done (but for names it made, which tell that themselves) |
| `S` | OSD, 0, ino 8 | `Struck` | a copy there that was struck out: to be repaired or deleted when the OSD is back; the file's `Cold` says the same |
| `P` | id 4, hash 12 | number of files 8, bytes of removed ones 16 (raw), then replication factor and replicas | the index of files by machine: one row for each placement, see `placements` |
| `p` | id 4, hash 12, ino 8 | "" | the files of a placement, with removed ones that a snapshot has |
| `m` | word | raw | `seq`: last command applied (8), `indexed`: last command that the index covers (8), `epoch`: epochs below this may have been given (8), `format`, `synced`: `Synced` by OSD, `eras`: list of `Era`, the newest last, `history`: `history.History`, `stores`: see `osd_stores` |
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec

from xtreemos.xtreemfs.model import NUMBER_BITS, Era
from xtreemos.xtreemfs.mrc.machine.model import Name, Synced, Usage

FORMAT: Final = b"xos-mrc-5"
"""A new one with each new command, too, and when one does something else than before: versions that do not know it must not begin to read
the log, and standbys of another format must not follow it."""
SHARED: Final = b"xos-mrc-4"
"""The format of the last release. A store keeps it until its first command that needs `FORMAT` (`commands.needs_newest`), so that
core nodes of both versions follow each other during an upgrade."""
MOVES: Final = b"xos-mrc-6"
"""Includes `FORMAT`. A store gets it with the first move of a volume (`commands.is_of_move`), which release 0.3 does not know."""
ENCRYPTION: Final = b"xos-mrc-7"
"""Includes `MOVES`. A store gets it with its first encrypted volume (`commands.is_of_encryption`)."""
OWNERS: Final = b"xos-mrc-8"
"""Includes `ENCRYPTION`. A store gets it when a volume changes its owner, or when it notices a restore (`commands.is_of_owners`)."""
LATER: Final = (FORMAT, MOVES, ENCRYPTION, OWNERS)
"""The formats after `SHARED`; each includes those before it."""
OLDER: Final = {b"xos-mrc-1", b"xos-mrc-2", b"xos-mrc-3", SHARED}  # formats that we can go on with
FORMATS: Final = b"xos-mrc-"  # of any version
EVICTED: Final = "~"
"""Marks a writer's row as that of an evicted client: see `mrc.evictions`."""
NOTICE: Final = "~"
"""Before an OSD's name in a row of garbage: it keeps the file for snapshots, and is only told of the deletion, as evidence for `mrc.restore`.

This needs no new format: to releases up to 0.5 it is the name of an OSD that does not exist, so they delete nothing.
"""
KEY_BYTES_MAX: Final = 511  # LMDB's

INODE, COLD, NAME, COOKIE, XATTR, ORPHAN, WRITER, GARBAGE = b"i", b"l", b"d", b"c", b"x", b"o", b"w", b"g"
VOLUME, VOLUME_NAME, COUNTER, USAGE, LIMIT, PRINCIPAL, NUMBER, SESSION = b"v", b"V", b"k", b"u", b"q", b"n", b"N", b"s"
PROMISE, PROMISED, REPLY, BELOW, RESERVED, DONE, STRUCK = b"r", b"R", b"a", b"b", b"e", b"t", b"S"
WORD, SEQ, EPOCH, FORMAT_KEY, SYNCED, ERAS = b"m", b"mseq", b"mepoch", b"mformat", b"msynced", b"meras"
PLACEMENT, PLACED, INDEXED = b"P", b"p", b"mindexed"
HISTORY: Final = b"mhistory"
OSD_STORES: Final = b"mstores"
LOCK_MARKS: Final = b"L"
END: Final = b"\xff"
"""No table has keys from here on. The store keeps its checksum there (`store.checksum`)."""
BY_INO: Final = (INODE, COLD, NAME, COOKIE, XATTR, ORPHAN, WRITER, PROMISE, LOCK_MARKS)
"""Tables whose key begins with an inode number (garbage not: it outlives its volume)."""
SNAPSHOTS, OLD, SHOWN = b"Z", b"z", b"y"
IN_SNAPSHOTS: Final = frozenset((INODE, COLD, NAME, COOKIE, XATTR))
"""Those of them whose old rows are kept for snapshots. All other tables are about those who use files now."""

_U64 = struct.Struct(">Q")
_U32 = struct.Struct(">I")
_NAME = struct.Struct(">QBQ")
_ENTRY = struct.Struct(">QB")
_DIR_COOKIE = struct.Struct(">QQ")
_USAGE = struct.Struct(">IcI")
_encode: Final = msgspec.msgpack.Encoder().encode
_INTEGERS: Final = range(-(1 << 63), 1 << 64)  # what MessagePack has

to_usage: Final = msgspec.msgpack.Decoder(Usage, strict=False).decode
"""Inverse of `usage_value`."""

_to_synced: Final = msgspec.msgpack.Decoder(dict[str, Synced]).decode
_to_eras: Final = msgspec.msgpack.Decoder(tuple[Era, ...]).decode

pack64 = _U64.pack
pack32 = _U32.pack


def unpack64(data: bytes) -> int:
    """Return the number of 8 bytes."""
    return int(_U64.unpack(data)[0])


def unpack32(data: bytes) -> int:
    """Return the number of 4 bytes."""
    return int(_U32.unpack(data)[0])


def to_synced(value: bytes | None) -> dict[str, Synced]:
    """Return what is on the disk of each OSD. Nothing is known if there is no row, or a damaged one."""
    try:
        return _to_synced(value or b"\x80")
    except msgspec.MsgspecError:
        return {}


def to_eras(value: bytes | None) -> tuple[Era, ...]:
    """Return the eras of a store's log, the newest last. None are known if there is no row, or a damaged one."""
    try:
        return _to_eras(value or b"\x90")
    except msgspec.MsgspecError:
        return ()


def inode_key(ino: int) -> bytes:
    """Key of an inode's row."""
    return INODE + pack64(ino)


def ino_of(key: bytes) -> int:
    """Inode number in the key of any table of `BY_INO` (or of garbage)."""
    return int(_U64.unpack_from(key, 1)[0])


def name_key(folder: int, name: bytes) -> bytes:
    """Key of a name."""
    return NAME + pack64(folder) + name


def cookie_key(folder: int, cookie: int) -> bytes:
    """Key of a name's place in listings."""
    return COOKIE + _DIR_COOKIE.pack(folder, cookie)


def cookie_of(key: bytes) -> int:
    """Cookie in a key of the cookie table."""
    return int(_U64.unpack_from(key, 9)[0])


def name_value(name: Name) -> bytes:
    """Value of a name's row."""
    return _NAME.pack(name.ino, name.type, name.cookie)


def to_name(value: bytes) -> Name:
    """Inverse of `name_value`."""
    return Name(*_NAME.unpack(value))


def entry_value(ino: int, kind: int, name: bytes) -> bytes:
    """Value of a row of the cookie table."""
    return _ENTRY.pack(ino, kind) + name


def to_entry(value: bytes) -> tuple[int, int, bytes]:
    """Return (ino, type, name): inverse of `entry_value`."""
    ino, kind = _ENTRY.unpack_from(value)
    return ino, kind, value[_ENTRY.size :]


def xattr_key(ino: int, name: bytes) -> bytes:
    """Key of one xattr."""
    return XATTR + pack64(ino) + name


def usage_key(volume: int, owner: int | None, table: bytes = USAGE) -> bytes:
    """Key of usage (or limits) of a volume (`owner` None) or of one owner in it."""
    return table + (_USAGE.pack(volume, b"v", 0) if owner is None else _USAGE.pack(volume, b"u", owner & 0xFFFFFFFF))


def usage_value(usage: Usage) -> bytes:
    """Value of a row of usage or limits. A few sparse files together are larger than MessagePack's integers: such a sum is written as text."""
    return _encode(usage if usage.bytes in _INTEGERS else (str(usage.bytes), usage.files))


def reply_key(client: str, number: int) -> bytes:
    """Key of the answer to a session's change."""
    return REPLY + client.encode() + _U64.pack(number)


def struck_key(osd: str, ino: int) -> bytes:
    """Key of a copy that was struck out."""
    return STRUCK + osd.encode() + b"\0" + _U64.pack(ino)


def struck_of(key: bytes) -> tuple[str, int]:
    """Return (OSD, inode number): inverse of `struck_key`."""
    return key[1:-9].decode(), int(_U64.unpack(key[-8:])[0])


def volume_range(table: bytes, volume: int) -> tuple[bytes, bytes]:
    """Return (first key, key after the last) of a volume's rows in a table of `BY_INO`."""
    return table + pack64(volume << NUMBER_BITS), table + pack64((volume + 1) << NUMBER_BITS)


def prefix_range(prefix: bytes) -> tuple[bytes, bytes]:
    """Return (first key, key after the last) of all keys with this prefix (not all 0xff)."""
    stripped = prefix.rstrip(b"\xff")
    return prefix, stripped[:-1] + bytes([stripped[-1] + 1])
