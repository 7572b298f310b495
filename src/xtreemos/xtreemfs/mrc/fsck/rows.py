"""Which rows of a store can be read, table by table, and what becomes of those that cannot. Pure.

A row can be read if key and value have the form that `schema` gives them, and no number in it is one that could never be there. What
all other checks see is the store without the rest. Tables that are not in `schema` are left alone: a newer program may have made them.
"""

from __future__ import annotations

import stat
import struct
from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from xtreemos.errors import UsageError
from xtreemos.xtreemfs.model import (
    FILE_BYTES_MAX,
    NAME_BYTES_MAX,
    NUMBER_BITS,
    SUM_BYTES,
    WIDTH_MAX,
    XATTR_NAME_BYTES_MAX,
    Layout,
    Level,
)
from xtreemos.xtreemfs.mrc.fsck.picture import Problem, Repair, delete, rows
from xtreemos.xtreemfs.mrc.machine import ahead, checkpoint_locks, past, replies, schema
from xtreemos.xtreemfs.mrc.machine.kv import Kv, Overlay
from xtreemos.xtreemfs.mrc.machine.model import (
    CLIENT_BYTES,
    VOLUME_ID_MAX,
    Cold,
    Inode,
    Promise,
    Reply,
    Session,
    Snapshot,
    Struck,
    Volume,
    Writer,
)
from xtreemos.xtreemfs.mrc.machine.state import State

COUNT_MAX: Final = 1 << 48
"""No epoch and no number of a change ever comes so far."""
UNREADABLE: Final = (msgspec.MsgspecError, struct.error, ValueError, UsageError)
"""What decoding a row may raise: not MessagePack, other types, too short, no UTF-8, an impossible policy."""
_KINDS: Final = {stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK, stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR, stat.S_IFBLK}
_U64: Final = 8
T = TypeVar("T")


class Form(NamedTuple):
    """How the rows of one table look."""

    key_bytes: tuple[int, int]
    """Least and most, with the table's letter."""
    fits: Callable[[bytes, bytes], bool]
    """Whether a row with a key of that length can be read; may raise what decoding raises."""
    what: Callable[[bytes], str]
    """What a row with such a key says, in words."""
    then: str = "it goes"
    """What becomes of a row that cannot be read."""
    mend: Callable[[bytes], Repair] = delete


def damaged_counts(kv: Kv) -> list[bytes]:
    """Return the keys of counts that an MRC cannot start without, and that are lost or cannot be right."""
    found = [key for key in (schema.SEQ, schema.EPOCH) if (held := kv.get(key)) is not None and not is_count(held)]
    if kv.get(schema.SEQ) is None and kv.scan(*schema.prefix_range(schema.INODE), 1):
        found.append(schema.SEQ)
    return found


def sift(kv: Kv) -> tuple[Kv, list[Problem]]:
    """Return the store without rows that cannot be read, and these as problems, to be mended in this order. `kv` is not changed."""
    sifted = Overlay(kv)
    problems: list[Problem] = []
    for table, form in FORMS.items():
        for key, value in rows(State(kv, 0), table):
            problem = _judge(table, form, key, value)
            if problem is not None:
                problems.append(problem)
                problem.repair(State(sifted, 0))
    return (sifted if problems else kv), problems


def _judge(table: bytes, form: Form, key: bytes, value: bytes) -> Problem | None:
    least, most = form.key_bytes
    if not least <= len(key) <= most:
        return Problem(f"a row of table {table.decode()} has the key {key[1:40].hex()}, which says nothing: it goes", delete(key))
    try:
        if form.fits(key, value):
            return None
    except UNREADABLE:
        pass
    return Problem(f"{form.what(key)} cannot be read: {form.then}", form.mend(key))


# -- values ----------------------------------------------------------------------------------------------------------------


def _value(kind: type[T], is_right: Callable[[bytes, T], bool] = lambda _key, _value: True) -> Callable[[bytes, bytes], bool]:
    """Return a test for MessagePack values."""
    decode: Callable[[bytes], Any] = msgspec.msgpack.Decoder(kind).decode
    return lambda key, value: is_right(key, decode(value))


def is_count(value: bytes, below: int = COUNT_MAX) -> bool:
    """Whether a raw value is a number that can be there."""
    return len(value) == _U64 and schema.unpack64(value) < below


def _is_inode(key: bytes, inode: Inode) -> bool:
    least = min(inode.nlink, inode.size, inode.blocks, inode.version, inode.parent, inode.entries, inode.cookie)
    return inode.ino == schema.ino_of(key) and stat.S_IFMT(inode.mode) in _KINDS and least >= 0 and inode.size <= FILE_BYTES_MAX


def _is_layout(layout: Layout) -> bool:
    widths = [len(replica.osds) for replica in layout.replicas]
    return bool(widths) and 0 < min(widths) == max(widths) <= WIDTH_MAX and layout.object_bytes >= SUM_BYTES


def _is_filename(name: bytes) -> bool:
    return 0 < len(name) <= NAME_BYTES_MAX and b"/" not in name and b"\0" not in name


def _is_garbage(_key: bytes, row: tuple[int | str, ...]) -> bool:
    widths, osds = [one for one in row if isinstance(one, int)], [one for one in row if isinstance(one, str)]
    return bool(osds) and all(0 < width <= WIDTH_MAX for width in widths)


def _is_principal(name: bytes) -> bool:
    return name[:1] in (b"u", b"g") and bool(name[1:].decode())


def _is_volume(key: bytes, row: Volume) -> bool:
    return row.record.id == schema.unpack32(key[1:]) and 0 < row.record.id <= VOLUME_ID_MAX


# -- what mends more than that a row goes ------------------------------------------------------------------------------------


def ask_size(state: State, ino: int) -> None:
    """Have the object servers asked how long a file is: when those who may write it have ended, or at the next start if there are none."""
    form = FORMS[schema.WRITER]
    there = [row for row in rows(state, schema.WRITER + schema.pack64(ino)) if _judge(schema.WRITER, form, *row) is None]
    for key, value in there:
        client = key[9:]
        if state.kv.get(schema.SESSION + client) is not None:
            row = msgspec.msgpack.decode(value, type=Writer)
            state.put_writer(ino, client.decode(), Writer(row.epoch, Level.WRITE), fresh=True)  # as if it wrote without telling
    if all(key[9:].decode().startswith(schema.EVICTED) for key, _value in there):
        state.put_writer(ino, "", Writer(0), fresh=True)


def _forget_writer(key: bytes) -> Repair:
    """Somebody may have written the file."""

    def run(state: State) -> None:
        state.kv.delete(key)
        ask_size(state, schema.ino_of(key))

    return run


def _doubt_change(key: bytes) -> Repair:
    """A change was done and its answer is lost: it must not be done again, so neither it nor any before it is answered any more."""
    client, number = _client(key), schema.unpack64(key[1 + CLIENT_BYTES :])

    def run(state: State) -> None:
        state.forget_replies(client, number + 1, replies.CHANGES_MAX)
        state.kv.delete(key)

    return run


# -- words -----------------------------------------------------------------------------------------------------------------


def _of_inode(what: str) -> Callable[[bytes], str]:
    return lambda key: f"{what} inode {schema.ino_of(key):x}"


def _of_volume(what: str) -> Callable[[bytes], str]:
    return lambda key: f"{what} volume {schema.unpack32(key[1:5])}"


def _of_session(what: str) -> Callable[[bytes], str]:
    return lambda key: f"{what} session {_client(key)[:8]}"


def _client(key: bytes) -> str:
    return key[1 : 1 + CLIENT_BYTES].decode("ascii", "replace")


def _whose(key: bytes) -> str:
    return f"{'owner ' + str(schema.unpack32(key[6:])) + ' in ' if key[5:6] == b'u' else ''}volume {schema.unpack32(key[1:5])}"


def _is_usage(key: bytes, value: bytes) -> bool:
    schema.to_usage(value)
    return key[5:6] in (b"v", b"u")


def _is_old(key: bytes, value: bytes) -> bool:
    """Whether a snapshot can have kept that."""
    return key[:1] in schema.IN_SNAPSHOTS and (value == past.NONE or (value[:1] == past.THERE and FORMS[key[:1]].fits(key, value[1:])))


_INO: Final = (9, 9)
_SESSION: Final = 1 + CLIENT_BYTES
FORMS: Final[dict[bytes, Form]] = {
    schema.WORD: Form(
        (2, 16),
        lambda key, value: key not in (schema.SEQ, schema.EPOCH) or is_count(value),
        lambda key: f"the word {key[1:].decode()!r}",
        "it is found anew",
    ),
    schema.INODE: Form(_INO, _value(Inode, _is_inode), _of_inode("the record of")),
    schema.COLD: Form(
        _INO, _value(Cold, lambda _key, cold: cold.layout is None or _is_layout(cold.layout)), _of_inode("layout or link target of")
    ),
    schema.NAME: Form(
        (10, 9 + NAME_BYTES_MAX),
        lambda key, value: _is_filename(key[9:]) and len(value) == 17,
        lambda key: f"what the name {key[9:]!r} in {schema.ino_of(key):x} stands for",
    ),
    schema.COOKIE: Form(
        (17, 17),
        lambda _key, value: _is_filename(value[9:]),
        lambda key: f"place {schema.cookie_of(key)} in listings of {schema.ino_of(key):x}",
    ),
    schema.XATTR: Form((10, 9 + XATTR_NAME_BYTES_MAX), lambda _key, _value: True, _of_inode("an xattr of")),
    schema.ORPHAN: Form(_INO, lambda _key, _value: True, _of_inode("the row without a name of")),
    schema.SESSION: Form(
        (2, 1 + CLIENT_BYTES),
        _value(Session, lambda key, row: row.client.encode() == key[1:]),
        _of_session("the record of"),
        "it is over",
    ),
    schema.WRITER: Form(
        (9, 9 + CLIENT_BYTES),
        _value(Writer, lambda key, row: key[9:].isascii() and 0 <= row.epoch < COUNT_MAX and row.through in (0, 1, 2)),
        _of_inode("who may write"),
        "the object servers are asked how long it is",
        _forget_writer,
    ),
    schema.GARBAGE: Form(
        _INO,
        _value(tuple[int | str, ...], _is_garbage),
        _of_inode("who is to delete the data of"),
        "a check with all object servers finds it",
    ),
    schema.VOLUME: Form((5, 5), _value(Volume, _is_volume), _of_volume("the record of")),
    schema.VOLUME_NAME: Form(
        (2, schema.KEY_BYTES_MAX),
        lambda key, value: bool(key[1:].decode()) and len(value) == 4,
        lambda key: f"which volume has the name {key[1:]!r}",
    ),
    schema.COUNTER: Form((5, 5), lambda _key, value: is_count(value, 1 << NUMBER_BITS), _of_volume("the largest inode number of")),
    schema.USAGE: Form((10, 10), _is_usage, lambda key: f"usage of {_whose(key)}", "it is counted anew"),
    schema.PROMISED: Form((10, 10), _is_usage, lambda key: f"what is promised in {_whose(key)}", "it is counted anew"),
    schema.LIMIT: Form((10, 10), _is_usage, lambda key: f"the limits of {_whose(key)}", "there are none any more"),
    schema.LOCK_MARKS: Form(_INO, _value(checkpoint_locks.Marks), _of_inode("the record of the checkpointed locks of")),
    schema.PROMISE: Form(_INO, _value(Promise), _of_inode("what is promised to the writers of")),
    schema.PRINCIPAL: Form(
        (3, schema.KEY_BYTES_MAX),
        lambda key, value: _is_principal(key[1:]) and len(value) == 4,
        lambda key: f"the number of {key[2:]!r}",
    ),
    schema.NUMBER: Form(
        (5, 5), lambda _key, value: _is_principal(value), lambda key: f"whose number {schema.unpack32(key[1:])} is"
    ),
    schema.BELOW: Form((_SESSION, _SESSION), lambda _key, value: is_count(value), _of_session("the count of answers of")),
    schema.REPLY: Form(
        (_SESSION + _U64, _SESSION + _U64),
        _value(Reply, lambda _key, row: bool(row.attrs)),
        _of_session("an answer to"),
        "whether that change was done cannot be told",
        _doubt_change,
    ),
    schema.RESERVED: Form(
        (_SESSION + 4, _SESSION + 4),
        _value(
            tuple[ahead.Block, ...], lambda _key, blocks: all(0 <= block.epoch < COUNT_MAX and block.layouts for block in blocks)
        ),
        _of_session("which inode numbers are reserved for"),
        "files that it has made and not told are refused",
    ),
    schema.STRUCK: Form(
        (11, schema.KEY_BYTES_MAX),
        _value(Struck, lambda key, row: key[-9:-8] == b"\0" and bool(schema.struck_of(key)[0]) and 0 < row.width <= WIDTH_MAX),
        lambda key: f"a copy that was struck out of inode {schema.unpack64(key[-8:]):x}",
        "it is deleted with its file",
    ),
    schema.SNAPSHOTS: Form((5, 5), _value(tuple[Snapshot, ...]), _of_volume("the list of snapshots of"), "they are gone"),
    schema.SHOWN: Form((5, 5), lambda _key, value: len(value) == 4, lambda key: f"which snapshot is shown as volume {schema.unpack32(key[1:])}", "it is found anew"),
    schema.OLD: Form(
        (past.PREFIX_BYTES + 9, schema.KEY_BYTES_MAX),
        lambda key, value: _is_old(key[past.PREFIX_BYTES :], value),
        _of_volume("what a snapshot has kept of"),
        "it shows what is there now",
    ),
    schema.DONE: Form(
        (_SESSION, _SESSION), lambda _key, value: is_count(value), _of_session("how much was done of what was made asynchronously by")
    ),
}
"""By table, in the order in which they are mended: what the mending of another one reads comes before it."""
