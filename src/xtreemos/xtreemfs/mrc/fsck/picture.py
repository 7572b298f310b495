"""What all checks of a store share: the store as a picture in memory, and a problem with what mends it. Pure.

A rule that mends something changes the picture, too, so that the rules after it do not stumble over the same thing.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from xtreemos.xtreemfs.mrc.machine import past, schema
from xtreemos.xtreemfs.mrc.machine.kv import Kv, Overlay
from xtreemos.xtreemfs.mrc.machine.model import Cold, Inode, Name, Volume
from xtreemos.xtreemfs.mrc.machine.state import State

Repair = Callable[[State], None]


def sparing_snapshots(repair: Repair) -> Repair:
    """Make a repair change only the present, as a command does. A plain repair also changes the snapshots that share its rows."""

    def run(state: State) -> None:
        overlay = Overlay(state.kv)
        repair(State(overlay, state.seq))
        past.keep(state.kv, overlay.changed())
        overlay.flush()

    return run


class Problem(NamedTuple):
    """One thing that is not as it must be, in one line, and what mends it."""

    text: str
    repair: Repair


@dataclass
class Picture:
    """The whole store as rows by table, read once."""

    inodes: dict[int, Inode] = field(default_factory=dict)
    bare: set[int] = field(default_factory=set)
    """Regular files without a layout, symlinks without a target."""
    names: dict[int, dict[bytes, Name]] = field(default_factory=dict)
    """directory -> name -> entry"""
    cookies: dict[tuple[int, int], tuple[int, int, bytes]] = field(default_factory=dict)
    """(directory, place in listings) -> (inode, type, name)"""
    held_by: dict[int, list[tuple[int, bytes]]] = field(default_factory=dict)
    """inode -> its (directory, name)s"""
    orphans: set[int] = field(default_factory=set)
    past: set[int] = field(default_factory=set)
    """What snapshots have, and has changed since or is gone."""
    volumes: dict[int, Volume] = field(default_factory=dict)

    def add_name(self, folder: int, name: bytes, entry: Name) -> None:
        """Take a name into the picture."""
        self.names.setdefault(folder, {})[name] = entry
        self.held_by.setdefault(entry.ino, []).append((folder, name))

    def drop_name(self, folder: int, name: bytes) -> None:
        """Take a name out of it."""
        self.held_by[self.names[folder].pop(name).ino].remove((folder, name))


def rows(state: State, table: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield all rows of a table."""
    return state.scan_all(*schema.prefix_range(table))


def look(kv: Kv) -> Picture:
    """Read a store of which every row can be read (`sifting.sift`)."""
    state = State(kv, 0)
    seen = Picture()
    to_inode, to_cold = msgspec.msgpack.Decoder(Inode).decode, msgspec.msgpack.Decoder(Cold).decode
    for _key, value in rows(state, schema.INODE):
        inode = to_inode(value)
        seen.inodes[inode.ino] = inode
        if inode.is_file or stat.S_ISLNK(inode.mode):
            seen.bare.add(inode.ino)
    for key, value in rows(state, schema.COLD):
        ino, cold = schema.ino_of(key), to_cold(value)
        if ino in seen.bare and (cold.layout if seen.inodes[ino].is_file else cold.link):
            seen.bare.remove(ino)
    for key, value in rows(state, schema.NAME):
        seen.add_name(schema.ino_of(key), key[9:], schema.to_name(value))
    for key, value in rows(state, schema.COOKIE):
        seen.cookies[schema.ino_of(key), schema.cookie_of(key)] = schema.to_entry(value)
    seen.orphans = {schema.ino_of(key) for key, _value in rows(state, schema.ORPHAN)}
    seen.past = {
        schema.ino_of(key[past.PREFIX_BYTES :])
        for key, value in rows(state, schema.OLD)
        if key[past.PREFIX_BYTES :][:1] == schema.INODE and value != past.NONE
    }
    seen.volumes = {row.record.id: row for row in state.volumes()}
    return seen


def put(key: bytes, value: bytes) -> Repair:
    """Write a row."""
    return lambda state: state.kv.put(key, value)


def delete(*keys: bytes) -> Repair:
    """Delete rows."""

    def run(state: State) -> None:
        for key in keys:
            state.kv.delete(key)

    return run


def save(inode: Inode) -> Repair:
    """Write an inode."""
    return lambda state: state.put_inode(inode)
