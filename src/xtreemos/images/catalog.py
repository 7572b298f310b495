"""The catalog of an image: its names, modes, times and the hashes of its pieces. Pure.

A catalog is used where it lies, usually in a mapped file, so a large image costs no Python objects. Its sections are:

    head     HEAD: the magic word and the sizes of the other sections
    config   `model.Config` as JSON
    rows     ROW for each name, breadth first; the children of a directory are adjacent and sorted; row 0 is the root
    text     names and the targets of links
    hashes   SHA-256 of each piece of each file
    places   PLACE for each hash: where the compressed piece lies
    packs    SHA-256 of each pack, which is its file name

The digest covers config, rows, text and hashes. It does not depend on how the pieces are compressed or packed.
"""

from __future__ import annotations

import bisect
import hashlib
import mmap
import stat
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from struct import Struct
from typing import Final, NamedTuple

import msgspec

from xtreemos.images.errors import BadImage
from xtreemos.images.model import PIECE_BYTES, Config

MAGIC: Final = b"xosimg1\n"
HEAD: Final = Struct("<8sIIIII")  # magic, bytes of config, rows, bytes of text, hashes, packs
ROW: Final = Struct("<IHHqQIII")  # parent, mode, bytes of name, mtime, size, offset of name, first, count
PLACE: Final = Struct("<III")  # pack, offset, bytes
HASH_BYTES: Final = 32
NAMES_MAX: Final = 1_000_000
NAME_BYTES_MAX: Final = 255
TARGET_BYTES_MAX: Final = 4095
DEPTH_MAX: Final = 128
CONFIG_BYTES_MAX: Final = 128 << 10
CATALOG_BYTES_MAX: Final = 192 << 20
PACKED_BYTES_MAX: Final = PIECE_BYTES + (PIECE_BYTES >> 2)
"""The largest compressed piece; data that does not compress grows a little."""


class Place(NamedTuple):
    """Where a compressed piece lies."""

    pack: bytes
    offset: int
    length: int


class Row(NamedTuple):
    """One name. `first` and `length` are the rows of a directory's children, or a file's pieces; of a link `first` is in the text."""

    parent: int
    mode: int
    name_bytes: int
    mtime_ns: int
    size: int
    name_at: int
    first: int
    length: int


@dataclass(slots=True, eq=False)
class Node:
    """A file, link or directory of a tree that is being built. The names of a hard link share one node."""

    mode: int
    mtime_ns: int = 0
    size: int = 0
    target: bytes = b""
    children: dict[bytes, Node] = field(default_factory=dict)
    hashes: list[bytes] = field(default_factory=list)

    def take_status(self, later: Node) -> None:
        """A later layer names this directory again; its children stay."""
        self.mode, self.mtime_ns = later.mode, later.mtime_ns


def encode(root: Node, config: Config, places: Mapping[bytes, Place]) -> bytes:
    """Return the catalog of a tree. `places` has every hash of its files."""
    rows, text, hashes = bytearray(), bytearray(), list[bytes]()
    waiting, count = deque([(0, b"", root)]), 1
    for index in range(NAMES_MAX + 1):
        if not waiting:
            break
        parent, name, node = waiting.popleft()
        name_at = len(text)
        text += name
        if stat.S_ISDIR(node.mode):
            size, first, length = 0, count, len(node.children)
            waiting += ((index, *child) for child in sorted(node.children.items()))
            count += length
        elif stat.S_ISLNK(node.mode):
            size, first, length = len(node.target), len(text), 0
            text += node.target
        else:
            size, first, length = node.size, len(hashes), len(node.hashes)
            hashes += node.hashes
        if count > NAMES_MAX or len(rows) + len(text) + len(hashes) * HASH_BYTES > CATALOG_BYTES_MAX:
            raise BadImage(f"the image has more than {NAMES_MAX} names, or its catalog more than {CATALOG_BYTES_MAX >> 20} MiB")
        rows += ROW.pack(parent, node.mode, len(name), node.mtime_ns, size, name_at, first, length)
    packs = {pack: index for index, pack in enumerate(dict.fromkeys(places[one].pack for one in hashes))}
    placed = (PLACE.pack(packs[pack], offset, length) for pack, offset, length in map(places.__getitem__, hashes))
    said = msgspec.json.encode(config)
    head = HEAD.pack(MAGIC, len(said), count, len(text), len(hashes), len(packs))
    return b"".join((head, said, rows, text, *hashes, *placed, *packs))


def read_config(start: bytes) -> Config:
    """Return the configuration from the first HEAD.size + CONFIG_BYTES_MAX bytes of a catalog. Raises BadImage."""
    if len(start) < HEAD.size or not start.startswith(MAGIC):
        raise BadImage("the image's catalog is damaged, or of a later version", "add the image again")
    try:
        return msgspec.json.decode(start[HEAD.size : HEAD.size + HEAD.unpack_from(start)[1]], type=Config)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadImage(f"the image's configuration is malformed or larger than {CONFIG_BYTES_MAX >> 10} KiB") from error


class Catalog:
    """A view of an encoded catalog. Call `check` before any other method, unless these bytes have passed it before."""

    def __init__(self, data: bytes | mmap.mmap) -> None:
        """Raises BadImage."""
        self._data = data
        self.config = read_config(data[: HEAD.size + CONFIG_BYTES_MAX])
        _magic, config_bytes, self.row_count, self._text_bytes, self._hash_count, self._pack_count = HEAD.unpack_from(data)
        self._rows_at: int = HEAD.size + config_bytes
        self._text_at: int = self._rows_at + self.row_count * ROW.size
        self._hashes_at: int = self._text_at + self._text_bytes
        self._places_at: int = self._hashes_at + self._hash_count * HASH_BYTES
        self._packs_at: int = self._places_at + self._hash_count * PLACE.size
        self.size_bytes = len(data)
        is_whole = self._packs_at + self._pack_count * HASH_BYTES == len(data) <= CATALOG_BYTES_MAX
        if not (is_whole and 0 < self.row_count <= NAMES_MAX and config_bytes <= CONFIG_BYTES_MAX):
            raise BadImage("the image's catalog is truncated or too large", "add the image again")

    def digest(self) -> str:
        """Return the name of the image's content."""
        summed = hashlib.sha256(self._data[: HEAD.size - 4])  # without the number of packs
        summed.update(memoryview(self._data)[HEAD.size : self._places_at])
        return summed.hexdigest()

    def row(self, index: int) -> Row:
        """Return a row by its number."""
        return Row._make(ROW.unpack_from(self._data, self._rows_at + index * ROW.size))

    def name(self, row: Row) -> bytes:
        """Return the name of a row in its directory."""
        return self._text(row.name_at, row.name_bytes)

    def target(self, row: Row) -> bytes:
        """Return the target of a link."""
        return self._text(row.first, row.size)

    def children(self, row: Row) -> range:
        """Return the numbers of a directory's children; none for any other row."""
        return range(row.first, row.first + row.length) if stat.S_ISDIR(row.mode) else range(0)

    def find(self, directory: Row, name: bytes) -> int | None:
        """Return the number of a directory's child."""
        children = self.children(directory)
        at = bisect.bisect_left(children, name, key=lambda index: self.name(self.row(index)))
        return children[at] if at < len(children) and self.name(self.row(children[at])) == name else None

    def piece(self, row: Row, number: int) -> tuple[bytes, Place, int]:
        """Return the hash, the place and the plain size of a file's piece."""
        index = row.first + number
        pack, offset, length = PLACE.unpack_from(self._data, self._places_at + index * PLACE.size)
        place = Place(self._hash(self._packs_at, pack), offset, length)
        return self._hash(self._hashes_at, index), place, min(PIECE_BYTES, row.size - number * PIECE_BYTES)

    def places(self) -> Iterator[tuple[bytes, Place]]:
        """Yield the hash and the place of every piece. It needs no `check`."""
        packs = list(self.packs())
        for index, (pack, offset, length) in enumerate(PLACE.iter_unpack(self._data[self._places_at : self._packs_at])):
            if pack < len(packs) and length <= PACKED_BYTES_MAX:
                yield self._hash(self._hashes_at, index), Place(packs[pack], offset, length)

    def packs(self) -> Iterator[bytes]:
        """Yield the hashes of the packs that the image uses."""
        return (self._hash(self._packs_at, index) for index in range(self._pack_count))

    def _text(self, offset: int, length: int) -> bytes:
        return self._data[self._text_at + offset : self._text_at + offset + length]

    def _hash(self, section_at: int, index: int) -> bytes:
        return self._data[section_at + index * HASH_BYTES : section_at + (index + 1) * HASH_BYTES]

    def check(self) -> None:
        """Raise BadImage unless the rows are a tree within all limits, and every offset lies in its section."""
        root = self.row(0)
        if not stat.S_ISDIR(root.mode) or root.parent:
            raise _malformed("its root is no directory")
        depths, next_child = bytearray(self.row_count), 1
        for index in range(self.row_count):
            row = self.row(index)
            if index >= next_child:
                raise _malformed("a name is in no directory")
            self._check_row(row)
            if children := self.children(row):
                if children.start != next_child or children.stop > self.row_count or depths[index] >= DEPTH_MAX:
                    raise _malformed(f"its directories are no tree of at most {DEPTH_MAX} levels")
                next_child = children.stop
                depths[children.start : children.stop] = bytes([depths[index] + 1]) * len(children)
                self._check_names(index, children)
        for pack, _offset, length in PLACE.iter_unpack(self._data[self._places_at : self._packs_at]):
            if pack >= self._pack_count or length > PACKED_BYTES_MAX:
                raise _malformed("a piece is too large, or in no pack")

    def _check_row(self, row: Row) -> None:
        kind = row.mode & ~0o777
        if kind == stat.S_IFREG:
            if row.length != -(-row.size // PIECE_BYTES) or row.first + row.length > self._hash_count:
                raise _malformed("a file lacks pieces")
        elif kind == stat.S_IFLNK:
            if not 0 < row.size <= TARGET_BYTES_MAX or row.first + row.size > self._text_bytes or b"\0" in self.target(row):
                raise _malformed("a link has no valid target")
        elif kind != stat.S_IFDIR or row.size:
            raise _malformed("it has a special file or a set-user-id bit")

    def _check_names(self, parent: int, children: range) -> None:
        before = b""
        for row in map(self.row, children):
            name = self.name(row)
            is_name = row.name_at + row.name_bytes <= self._text_bytes and len(name) <= NAME_BYTES_MAX and name not in (b".", b"..")
            if not is_name or b"/" in name or b"\0" in name or name <= before or row.parent != parent:
                raise _malformed("a name is invalid, repeated or out of order")
            before = name


def _malformed(why: str) -> BadImage:
    return BadImage(f"the image's catalog is malformed: {why}", "add the image again")
