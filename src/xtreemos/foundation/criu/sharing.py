"""Reads from an image how much private memory CRIU will restore. All here blocks, and raises BadImage or OSError.

An image has a page once for each process. The restore shares it only between a child and its parent, if both run the same program,
their mappings have equal bounds, and the bytes are equal. Which pages were shared before the save does not matter.
Source: `prepare_cow_vmas` and `restore_priv_vma_content` in CRIU's `criu/mem.c`.
"""

from __future__ import annotations

import itertools
import math
import mmap
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from xtreemos.foundation.criu import wire

PIECE_BYTES: Final = 256 << 10
TABLES_BYTES_MAX, MAPPINGS_BYTES_MAX = 16 << 20, 1 << 20
"""A job chooses the size of its tables. These bound the time for a whole image, and the memory for one process."""
_MAGIC_BYTES: Final = 8
_PROGRAM, _VMAS = 12, 14  # mm_entry
_START, _END, _FILE, _FLAGS = 1, 2, 4, 6  # vma_entry
_ADDRESS, _OLD_COUNT, _COUNT = 1, 2, 5  # pagemap_entry
_MAP_PRIVATE, _MAP_ANONYMOUS, _MAP_GROWSDOWN = 0x2, 0x20, 0x100


class _Span(NamedTuple):
    """Addresses. Adding one of `shifts` gives their offset in a file of pages."""

    start: int
    end: int
    shifts: tuple[int, ...] = ()


def _common(first: Iterator[_Span], second: Iterator[_Span]) -> Iterator[_Span]:
    """Intersect two sorted streams."""
    one, other = next(first, None), next(second, None)
    while one and other:
        if (start := max(one.start, other.start)) < (end := min(one.end, other.end)):
            yield _Span(start, end, one.shifts + other.shifts)
        if one.end == end:
            one = next(first, None)
        if other.end == end:
            other = next(second, None)


def _entries(path: Path) -> Iterator[list[wire.Field]]:
    with path.open("rb") as file:
        file.seek(_MAGIC_BYTES)
        while size := file.read(4):
            yield wire.decode(file.read(int.from_bytes(size, "little")))


class _Process:
    def __init__(self, folder: Path, pid: int) -> None:
        self._mm, self._pagemap = folder / f"mm-{pid}.img", folder / f"pagemap-{pid}.img"
        self.pages = folder / f"pages-{wire.integer(next(_entries(self._pagemap), []), 1)}.img"

    def tables_bytes(self) -> float:
        """Return how much a comparison decodes; infinity if the mappings are too many."""
        size = self._mm.stat().st_size
        return size + self._pagemap.stat().st_size if size <= MAPPINGS_BYTES_MAX else math.inf

    def mappings(self) -> set[tuple[int, ...]]:
        """Rows of (start, end, and all else that must be equal in a parent), one for each private mapping."""
        (mm,) = wire.messages(self._mm.read_bytes())
        found, program = set[tuple[int, ...]](), wire.integer(mm, _PROGRAM) or 0
        for vma in (wire.decode(value) for number, _kind, value in mm if number == _VMAS and isinstance(value, bytes)):
            start, end, file, flags = (wire.integer(vma, number) or 0 for number in (_START, _END, _FILE, _FLAGS))
            if flags & _MAP_PRIVATE:
                found.add((start, end, program, flags & (_MAP_ANONYMOUS | _MAP_GROWSDOWN), 0 if flags & _MAP_ANONYMOUS else file))
        return found

    def stored(self) -> Iterator[_Span]:
        offset = 0
        for entry in itertools.islice(_entries(self._pagemap), 1, None):
            start = wire.integer(entry, _ADDRESS) or 0
            size = (wire.integer(entry, _COUNT) or wire.integer(entry, _OLD_COUNT) or 0) * mmap.PAGESIZE
            yield _Span(start, start + size, (offset - start,))
            offset += size


def _inherited(child: _Process, parent: _Process) -> Iterator[int]:
    """Yield the bytes that a child shares with its parent, piece by piece."""
    alike, page = (_Span(row[0], row[1]) for row in sorted(child.mappings() & parent.mappings())), mmap.PAGESIZE
    with child.pages.open("rb") as childs, parent.pages.open("rb") as parents:
        for start, end, (shift, parent_shift) in _common(_common(alike, child.stored()), parent.stored()):
            for address in range(start, end, PIECE_BYTES):
                size = min(PIECE_BYTES, end - address)
                one = os.pread(childs.fileno(), size, address + shift)
                other = os.pread(parents.fileno(), size, address + parent_shift)
                yield (
                    size
                    if one == other
                    else page * sum(one[at : at + page] == other[at : at + page] for at in range(0, size, page))
                )


def _shared(pairs: Iterator[tuple[_Process, _Process]]) -> Iterator[int]:
    """Yield `_inherited` for each child and its parent. A pair whose tables exceed the bounds counts as sharing nothing."""
    left_bytes: float = TABLES_BYTES_MAX
    for child, parent in pairs:
        if (size := child.tables_bytes() + parent.tables_bytes()) <= left_bytes:
            left_bytes -= size
            yield from _inherited(child, parent)


def private_bytes(folder: Path, *, enough_bytes: int = 0) -> int:
    """Return the private memory of an image after its restore. Pages are compared only until the result is at most `enough_bytes`."""
    parents = {wire.integer(one, 1) or 0: wire.integer(one, 2) or 0 for one in wire.messages((folder / "pstree.img").read_bytes())}
    living = {pid: _Process(folder, pid) for pid in parents if (folder / f"pagemap-{pid}.img").exists()}  # a zombie has none
    size = sum(one.pages.stat().st_size for one in living.values())
    pieces = _shared((one, living[parents[pid]]) for pid, one in living.items() if parents[pid] in living)
    while size > enough_bytes and (piece := next(pieces, None)) is not None:
        size -= piece
    return size
