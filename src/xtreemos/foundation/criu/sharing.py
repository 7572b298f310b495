"""Reads from an image how much private memory CRIU will restore. All here blocks, and raises BadImage or OSError.

An image has a page once for each process. The restore shares it only between a child and its parent, if both run the same program,
their mappings have equal bounds, and the bytes are equal. Which pages were shared before the save does not matter.
Source: `prepare_cow_vmas` and `restore_priv_vma_content` in CRIU's `criu/mem.c`.
"""

from __future__ import annotations

import functools
import mmap
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from xtreemos.foundation.criu import wire

PIECE_BYTES: Final = 256 << 10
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


def _common(first: Sequence[_Span], second: Sequence[_Span]) -> list[_Span]:
    """Intersect two sorted lists."""
    found, at, other_at = [], 0, 0
    while at < len(first) and other_at < len(second):
        one, other = first[at], second[other_at]
        if (start := max(one.start, other.start)) < (end := min(one.end, other.end)):
            found.append(_Span(start, end, one.shifts + other.shifts))
        at, other_at = at + (one.end == end), other_at + (other.end == end)
    return found


class _Process:
    def __init__(self, folder: Path, pid: int) -> None:
        self._mm, self._pagemap = folder / f"mm-{pid}.img", folder / f"pagemap-{pid}.img"
        with self._pagemap.open("rb") as file:
            file.seek(_MAGIC_BYTES)
            head = wire.decode(file.read(int.from_bytes(file.read(4), "little")))
        self.pages = folder / f"pages-{wire.integer(head, 1)}.img"

    @functools.cached_property
    def mappings(self) -> set[tuple[int, ...]]:
        """Rows of (start, end, and all else that must be equal in a parent), one for each private mapping."""
        (mm,) = wire.messages(self._mm.read_bytes())
        found, program = set[tuple[int, ...]](), wire.integer(mm, _PROGRAM) or 0
        for vma in (wire.decode(value) for number, _kind, value in mm if number == _VMAS and isinstance(value, bytes)):
            start, end, file, flags = (wire.integer(vma, number) or 0 for number in (_START, _END, _FILE, _FLAGS))
            if flags & _MAP_PRIVATE:
                found.add((start, end, program, flags & (_MAP_ANONYMOUS | _MAP_GROWSDOWN), 0 if flags & _MAP_ANONYMOUS else file))
        return found

    @functools.cached_property
    def stored(self) -> list[_Span]:
        found, offset = [], 0
        for entry in wire.messages(self._pagemap.read_bytes())[1:]:
            start = wire.integer(entry, _ADDRESS) or 0
            size = (wire.integer(entry, _COUNT) or wire.integer(entry, _OLD_COUNT) or 0) * mmap.PAGESIZE
            found.append(_Span(start, start + size, (offset - start,)))
            offset += size
        return found


def _inherited(child: _Process, parent: _Process) -> Iterator[int]:
    """Yield the bytes that a child shares with its parent, piece by piece."""
    alike, page = [_Span(row[0], row[1]) for row in sorted(child.mappings & parent.mappings)], mmap.PAGESIZE
    with child.pages.open("rb") as childs, parent.pages.open("rb") as parents:
        for start, end, (shift, parent_shift) in _common(_common(alike, child.stored), parent.stored):
            for address in range(start, end, PIECE_BYTES):
                size = min(PIECE_BYTES, end - address)
                one = os.pread(childs.fileno(), size, address + shift)
                other = os.pread(parents.fileno(), size, address + parent_shift)
                yield (
                    size
                    if one == other
                    else page * sum(one[at : at + page] == other[at : at + page] for at in range(0, size, page))
                )


def private_bytes(folder: Path, *, enough_bytes: int = 0) -> int:
    """Return the private memory of an image after its restore. Pages are compared only until the result is at most `enough_bytes`."""
    parents = {wire.integer(one, 1) or 0: wire.integer(one, 2) or 0 for one in wire.messages((folder / "pstree.img").read_bytes())}
    living = {pid: _Process(folder, pid) for pid in parents if (folder / f"pagemap-{pid}.img").exists()}  # a zombie has none
    size = sum(one.pages.stat().st_size for one in living.values())
    pieces = (piece for pid, one in living.items() if parents[pid] in living for piece in _inherited(one, living[parents[pid]]))
    while size > enough_bytes and (piece := next(pieces, None)) is not None:
        size -= piece
    return size
