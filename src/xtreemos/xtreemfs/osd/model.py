"""Values of the OSD: names of columns, marks, damage rows, counters. Pure."""

from __future__ import annotations

import re
from typing import Literal, NamedTuple

import msgspec

NAME_FILE = "osd-disk.json"
"""In the folder of each disk: which it is, see `DiskName`."""
FOLDERS = 4096
"""Columns are spread over so many folders of a disk; a million columns are 250 names in each (two files per column: 500)."""
PARTS = [f"{number:02x}" for number in range(FOLDERS >> 4)]
"""How the names of columns on a disk begin: what they take is counted one part after the other."""
FOLDERS_AT_ONCE = 64
"""Folders are made so many together, for one sync of their names: new files have numbers in a row, so they will want the next ones too."""
_FOLDER = re.compile(r"[0-9a-f]{3}")
FORMAT = 2
"""The format of a disk from its first pack on. Until then it stays at 1, which earlier versions read."""


class DiskName(msgspec.Struct, frozen=True):
    """What stands in a disk's folder. The file's format is that of the whole folder: columns, sums and marks."""

    vo: str
    node: str
    id: str
    together: tuple[str, ...]
    """Ids of all disks of this OSD."""
    since: int = 1
    """When the OSD's store was made, or last lost a disk or a table, seconds since 1970: what was written before may be on none of its disks.

    The newest of all disks counts. 1: by a version that did not note it.
    """
    folders: dict[str, str] = {}
    """Id of each disk of this OSD -> where it was when all were there last."""


class Key(NamedTuple):
    """A column: inode number and number of the column in the layout."""

    ino: int
    column: int


class Room(NamedTuple):
    """What a disk has, and what of it is free for us. Files are inodes: many file systems have only so many."""

    total_bytes: int
    free_bytes: int
    total_files: int
    free_files: int


class Mark(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """What is durably known of a column that was synced once. `clean`: `length` bytes and all sums are on the disk."""

    clean: bool
    length: int
    pack: int = 0
    """The number of the pack that holds the column, at offset `at`; 0 if the column has files of its own."""
    at: int = 0
    check: int = 0
    """Of a packed column: a CRC-32 of the key and the fields above. Such a mark is the only way to the bytes, and LMDB has no checksums."""
    stamp: bytes = b""
    """`Column.stamp` when the column was last clean. Releases before 0.6 ignore and drop it."""


class Scrubbed(msgspec.Struct, frozen=True, array_like=True):
    """The stored state of the periodic scrub. Times are seconds since 1970."""

    due_at: int
    ended_at: int = 0
    """When the last whole scrub ended; 0 if none has."""
    done: tuple[int, int, int] = (0, 0, 0)
    """The last column that the current scrub has checked: number of the disk, inode, column."""


class DamageRow(msgspec.Struct, frozen=True, array_like=True):
    """What of a column did not fit its sums. `torn`: it had unsynced changes before a crash, and was taken as it was found.

    `header`, `length`: of the whole column (block 0), and mended.
    """

    ino: int
    column: int
    block: int
    """The first that was found."""
    kind: Literal["damaged", "torn", "header", "length"]
    found_at: int
    """Seconds since 1970."""
    count: int = 1
    """So many blocks; of what a read found: at least."""


def data_name(key: Key) -> str:
    """Name of a column's bytes on a disk, below its folder."""
    folder = (key.ino ^ key.ino >> 12 ^ key.column * 0x9E5) % FOLDERS
    return f"{folder:03x}/{key.ino:016x}.{key.column:02x}"


def part_of(key: Key) -> str:
    """One of PARTS."""
    return data_name(key)[:2]


def sums_name(key: Key) -> str:
    """Name of a column's sums, in the same folder."""
    return data_name(key) + ".sums"


def folders_with(folder: str) -> list[str]:
    """Return the folders to make when this one is missing, in order; itself alone if its name is not one of ours."""
    if not _FOLDER.fullmatch(folder):
        return [folder]
    first = int(folder, 16) // FOLDERS_AT_ONCE * FOLDERS_AT_ONCE
    return [f"{number:03x}" for number in range(first, first + FOLDERS_AT_ONCE)]


def key_of(name: str) -> Key | None:
    """Return the column of a data file's name; None for sums, strangers, and copies that somebody keeps in another folder."""
    ino, dot, column = name.rpartition("/")[2].partition(".")
    if not dot or len(ino) != 16 or len(column) != 2:
        return None
    try:
        key = Key(int(ino, 16), int(column, 16))
    except ValueError:
        return None
    return key if data_name(key) == name else None
