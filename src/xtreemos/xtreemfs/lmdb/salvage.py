"""Salvages the rows of a damaged LMDB file by parsing its pages, because LMDB itself may crash the process on a bad page.

The format is that of LMDB 0.9 on 64 bits, little-endian (`mdb.c`: MDB_page, MDB_node, MDB_meta). Pages 0 and 1 are the meta pages
(`Head`), written in turn; each names the roots of two trees: the rows, and the lists of free pages. A page begins with its number,
its kind, and the offsets of its nodes. A branch has keys and child pages, a leaf has keys and values; a long value has overflow
pages. There are no checksums, so damage shows only as an inconsistency. In a sound file, each page is referenced at most once, by a
tree or by a free list.

Leaves below a damaged branch are found by a scan for unreferenced pages. This module only reads, visits each page a few times at
most, and does not fail: unreadable data counts as absent.
"""

from __future__ import annotations

import bisect
import os
import struct
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

PAGE_BYTES: Final = (4096, 8192, 16384, 32768)
"""Sizes of pages that LMDB makes: those of the machine's memory."""
PAGES_MAX: Final = 1 << 28  # a head that tells of more is not believed; the MRC's store has at most 2^26
KEY_BYTES_MAX: Final = 511
MAGIC: Final = 0xBEEFC0DE
VERSION: Final = 1
NOWHERE: Final = (1 << 64) - 1
"""The root of an empty tree."""
BRANCH, LEAF, LONG, HEAD = 1, 2, 4, 8
_HAS_LONG: Final = 1  # flag of a node: its value has pages of its own, and the number of the first stands in its place
_PAGE = struct.Struct("<QHHHH")  # number, -, kind, end of the list of nodes, begin of the nodes
_LONG_PAGE = struct.Struct("<QHHI")  # number, -, kind, how many pages belong together
_NODE = struct.Struct("<IHH")  # leaf: bytes of the value, flags, bytes of the key. Branch: the page below is in the first two
_U64 = struct.Struct("<Q")
_TREES = struct.Struct("<II16x" + "IHH32xQ" * 2 + "QQ")  # magic, version, two trees (page bytes, -, depth, root), last page, commit
_IN_TREE, _FREE = 1, 2
Node = tuple[bytes, int, int, int]
"""Key, where its value begins in the page, bytes of the value, flags; of a branch the last two are the page below. Plain: there are millions."""


class Bounds(NamedTuple):
    """The keys that can be below a page: from `first` on, before `end` (None: all)."""

    first: bytes = b""
    end: bytes | None = None

    def hold(self, keys: list[bytes]) -> bool:
        """Whether keys ascend, and are all within."""
        return self.first <= keys[0] and (self.end is None or keys[-1] < self.end) and all(map(bytes.__lt__, keys, keys[1:]))


class Tree(NamedTuple):
    """A tree's first page, and how many there are from it down to a leaf."""

    root: int = NOWHERE
    depth: int = 0


class Head(NamedTuple):
    """What a head page says."""

    commit: int
    last: int
    """The largest page number in use."""
    free: Tree = Tree()
    rows: Tree = Tree()


def nodes_of(page: bytes, number: int, kind: int) -> tuple[list[Node], bool]:
    """Return the nodes that can be read in a page, and whether all of it is as it must be."""
    if len(page) < _PAGE.size:
        return [], False
    found, _pad, is_kind, lower, upper = _PAGE.unpack_from(page)
    if (found, is_kind) != (number, kind) or not _PAGE.size < lower <= upper < len(page):
        return [], False
    nodes, room, size = [], 0, len(page)
    places = struct.unpack_from(f"<{(lower - _PAGE.size) // 2}H", page, _PAGE.size)
    for at in places:
        if not upper <= at <= size - _NODE.size:
            continue
        value_bytes, flags, key_bytes = _NODE.unpack_from(page, at)
        start = at + _NODE.size + key_bytes
        end = start + (0 if kind == BRANCH else _U64.size if flags else value_bytes)
        if end > size or key_bytes > KEY_BYTES_MAX or (kind == LEAF and (flags > _HAS_LONG or not key_bytes)):
            continue
        nodes.append((page[at + _NODE.size : start], start, value_bytes, flags))
        room += (end - at + 1) & ~1
    return nodes, len(nodes) == len(places) and room == size - upper  # nodes lie side by side up to the end


class Pages:
    """An LMDB file that nobody writes, or of which LMDB keeps the last commit for a reader meanwhile."""

    def __init__(self, path: Path, *, quick: bool = False) -> None:
        """Look at all pages that have a place; with `quick` only at the first bytes of leaves with rows, which most pages are.

        Raises:
            OSError: there is no such file.
        """
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        self.damaged = 0
        """How many pages, or places of pages, are not as they must be; 0: the file is sound."""
        self._bytes = PAGE_BYTES[0]
        self._whole: list[int] = []
        """Leaves with rows, in the order of their keys; `_hurt`: those in which something does not fit."""
        self._hurt: list[int] = []
        self._gaps: list[Bounds] = []
        """Keys below branches that cannot be read."""
        size = os.fstat(self._fd).st_size
        head = self._head() if size else Head(0, 1)  # LMDB makes a new store of an empty file
        if head is None:
            self._gaps.append(Bounds())
            head = Head(0, min(size // self._bytes, PAGES_MAX))
        self._places = bytearray(head.last + 1)
        """By page: 0 (none is known), _IN_TREE or _FREE."""
        self._is_free_known = not self._gaps
        self._is_torn = bool(self._gaps)
        """Whether something of the rows is missing."""
        self._find_free(head.free)
        self._find_rows(head.rows, quick=quick)

    def close(self) -> None:
        """Let go of the file."""
        os.close(self._fd)

    def rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield each row that can be read. Where a key comes again the first is right: what damaged pages say comes late."""
        strays = list(self._strays()) if self._is_torn else []
        for pages in (self._whole, strays, self._hurt) if self._is_free_known else (self._whole, self._hurt, strays):
            # Where nobody knows which pages are free, old ones are among the strays: they fill gaps, and do nothing else.
            bounds = self._gaps if pages is strays and not self._is_free_known else []
            for number in pages:
                page = self._read(number)
                for node in nodes_of(page, number, LEAF)[0]:
                    value = self._value(page, node)
                    if value is not None and (not bounds or any(one.hold([node[0]]) for one in bounds)):
                        yield node[0], value

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key in a sound file; None if there is none."""

        def first_key(number: int) -> bytes:
            return next((node[0] for node in nodes_of(self._read(number), number, LEAF)[0]), b"")

        if not (after := bisect.bisect_right(self._whole, key, key=first_key)):
            return None
        page = self._read(number := self._whole[after - 1])
        return next((self._value(page, node) for node in nodes_of(page, number, LEAF)[0] if node[0] == key), None)

    def leaves(self) -> list[int]:
        """Return the pages with rows, in the order in which they lie on the disk."""
        return sorted(self._whole)

    def crc_sum(self, leaves: Iterable[int]) -> int:
        """Return the sum of the CRC-32 of each key with its value. A leaf whose rows are out of place or order counts as damaged."""
        total = 0
        for number in leaves:
            page = self._read(number)
            nodes, is_whole = nodes_of(page, number, LEAF)
            self.damaged += not (is_whole and nodes and Bounds().hold([node[0] for node in nodes]))
            for key, at, size, is_long in nodes:
                total += zlib.crc32(key + (self._value(page, (key, at, size, is_long)) or b"" if is_long else page[at : at + size]))
        return total

    # -- heads and trees -----------------------------------------------------------------------------------------------------

    def _read(self, number: int, count: int = 1) -> bytes:
        try:
            return os.pread(self._fd, count * self._bytes, number * self._bytes)
        except OSError:  # the disk itself says that it is damaged there
            return b""

    def _head(self) -> Head | None:
        """Return the newer head that can be read. Finds out how large pages are."""
        for self._bytes in PAGE_BYTES:
            heads = [head for head in map(self._head_at, (0, 1)) if head is not None]
            if heads:
                self.damaged += 2 - len(heads)
                return max(heads)
        self._bytes = PAGE_BYTES[0]
        self.damaged += 2
        return None

    def _head_at(self, number: int) -> Head | None:
        page = self._read(number)
        if len(page) < self._bytes:
            return None
        found, _pad, kind, _lower, _upper = _PAGE.unpack_from(page)
        magic, version, size, _, free_depth, free, _, _, depth, root, last, commit = _TREES.unpack_from(page, _PAGE.size)
        if (found, kind, magic, version, size) != (number, HEAD, MAGIC, VERSION, self._bytes) or not 0 < last < PAGES_MAX:
            return None
        return Head(commit, last, Tree(free, free_depth), Tree(root, depth))

    def _is_leaf(self, number: int) -> bool:
        """Whether a page looks like a leaf, and has no other place."""
        if not 1 < number < len(self._places) or self._places[number]:
            return False
        self._places[number] = _IN_TREE
        try:
            found, _pad, kind, _lower, _upper = _PAGE.unpack(os.pread(self._fd, _PAGE.size, number * self._bytes))
        except (OSError, struct.error):
            return False
        return (found, kind) == (number, LEAF)

    def _find_free(self, tree: Tree) -> None:
        before = self.damaged
        for page, _number, nodes, _is_whole in self._leaves(tree, is_free=True):
            for node in nodes:
                self._note_free(self._value(page, node))
        self._is_free_known &= self.damaged == before

    def _find_rows(self, tree: Tree, *, quick: bool) -> None:
        before = self.damaged
        for _page, number, _nodes, is_whole in self._leaves(tree, quick=quick):
            (self._whole if is_whole else self._hurt).append(number)
        if quick:  # in the order in which they lie on the disk
            self.damaged += sum(not self._is_leaf(number) for number in sorted(self._whole))
        self._is_torn |= self.damaged > before

    def _leaves(self, tree: Tree, *, is_free: bool = False, quick: bool = False) -> Iterator[tuple[bytes, int, list[Node], bool]]:
        """Yield the leaves of a tree of which something can be read: page, its number, its nodes, whether all of it fits.

        With `quick` nobody has looked at them yet.
        """
        todo = [(tree.root, tree.depth, Bounds())] if tree.root != NOWHERE else []
        while todo:
            number, depth, bounds = todo.pop()
            kind = LEAF if depth == 1 else BRANCH
            if quick and kind == LEAF:
                yield b"", number, [], True
                continue
            place = self._places[number] if 1 < number < len(self._places) else _IN_TREE
            page = self._read(number) if place != _IN_TREE else b""
            nodes, is_whole = nodes_of(page, number, kind)
            # Keys of free lists are numbers, smallest byte first. The first key of a branch is never looked at.
            keys = [key[::-1] if is_free else key for key, *_rest in nodes[kind == BRANCH :]]
            is_whole = is_whole and bool(keys) and bounds.hold(keys)
            if place == _FREE and not is_whole:
                nodes = []  # something damaged leads to an old page
            elif place == _FREE:
                self._is_free_known = False
            if nodes:
                self._places[number] = _IN_TREE
            if kind == LEAF:
                is_whole &= not sum(not self._claim(page, node) for node in nodes if node[3])
                if nodes:
                    yield page, number, nodes, is_whole
            elif is_whole:
                edges = map(Bounds, [bounds.first, *keys], [*keys, bounds.end])
                below = [low | high << 32 for _key, _at, low, high in nodes]
                todo += [(page_below, depth - 1, edge) for page_below, edge in zip(below, edges, strict=True)][::-1]
            elif not is_free:
                self._gaps.append(bounds)
            self.damaged += not is_whole or place == _FREE

    def _strays(self) -> Iterator[int]:
        """Yield the leaves that have no place."""
        number = 2
        while number < len(self._places):
            page = b"" if self._places[number] else self._read(number)
            count = 1
            if len(page) == self._bytes:
                found, _pad, kind, pages = _LONG_PAGE.unpack_from(page)
                if (found, kind) == (number, LONG):  # what a program wrote stands in the next ones, and may look like a leaf
                    count = max(1, pages)
                elif nodes_of(page, number, LEAF)[0]:
                    yield number
            number += count

    # -- values --------------------------------------------------------------------------------------------------------------

    def _value(self, page: bytes, node: Node) -> bytes | None:
        """Return a node's value; None if it has pages of its own that are not there."""
        _key, at, size, is_long = node
        if not is_long:
            return page[at : at + size]
        pages = self._pages_of(page, node)
        data = self._read(pages[0], len(pages))[_PAGE.size : _PAGE.size + size] if pages else b""
        return data if len(data) == size else None

    def _pages_of(self, page: bytes, node: Node) -> range:
        """Return the pages of a long value, none if the first is not what it must be. A value that became shorter may have too many."""
        _key, at, size, _is_long = node
        (first,) = _U64.unpack_from(page, at)
        head = self._read(first) if 1 < first < len(self._places) else b""
        if len(head) == self._bytes:
            found, _pad, kind, count = _LONG_PAGE.unpack_from(head)
            if (found, kind) == (first, LONG) and _PAGE.size + size <= count * self._bytes and first + count <= len(self._places):
                return range(first, first + count)
        return range(0)

    def _claim(self, page: bytes, node: Node) -> bool:
        """Give the pages of a long value their place; False if they are not there, or have one already."""
        pages = self._pages_of(page, node)
        places = self._places[pages.start : pages.stop]
        if not pages or _IN_TREE in places:
            return False
        if _FREE in places:
            self._is_free_known = False
            self.damaged += 1
        self._places[pages.start : pages.stop] = bytes([_IN_TREE]) * len(pages)
        return True

    def _note_free(self, value: bytes | None) -> None:
        """Take a list of free pages: their count, then their numbers."""
        numbers = struct.unpack(f"<{len(value) // 8}Q", value[: len(value) // 8 * 8]) if value else (0,)
        free = numbers[1 : numbers[0] + 1]
        self.damaged += not value or len(free) != numbers[0]
        for number in free:
            if 1 < number < len(self._places) and not self._places[number]:
                self._places[number] = _FREE
            else:
                self.damaged += 1
