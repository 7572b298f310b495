"""Reads what an ELF file needs in order to start. Pure: the bytes come from a function.

The file may be a stranger's, so every count and length is bounded; that is why pyelftools is not used. Source: elf(5).
"""

from __future__ import annotations

import os
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

MAGIC: Final = b"\x7fELF"
ENTRIES_MAX: Final = 512
TEXT_BYTES_MAX: Final = 4096
ARCHITECTURES: Final = {
    (3, 1): "i686", (40, 1): "armv7l", (21, 2): "ppc64le", (22, 2): "s390x", (62, 2): "x86_64", (183, 2): "aarch64", (243, 2): "riscv64",
}  # fmt: skip
"""By machine and class, as `uname -m` calls them."""
_LOAD, _DYNAMIC, _INTERP = 1, 2, 3
_NEEDED, _STRTAB, _SONAME, _RPATH, _RUNPATH = 1, 5, 14, 15, 29
_VERDEF, _VERNEED = 0x6FFFFFFC, 0x6FFFFFFE
_WEAK = 2

Read = Callable[[int, int], bytes]
"""(count, offset) -> bytes, like pread(2)."""


class Unreadable(ValueError):  # never shown to a user
    """The file is damaged, or beyond the bounds."""


@dataclass(frozen=True, slots=True)
class Elf:
    """One program or library. Of a file that is not 64-bit little-endian only `arch` is read."""

    arch: str
    loader: str = ""
    soname: str = ""
    libraries: tuple[str, ...] = ()
    rpath: tuple[str, ...] = ()
    runpath: tuple[str, ...] = ()
    needs: tuple[tuple[str, str], ...] = ()
    """Rows of (library, symbol version)."""
    defines: frozenset[str] = frozenset()


def parse(read: Read) -> Elf:
    """Read a file that begins with MAGIC. Raises Unreadable."""
    try:
        return _Reader(read).whole()
    except (struct.error, KeyError, OverflowError) as error:
        raise Unreadable(str(error)) from error


class _Reader:
    def __init__(self, read: Read) -> None:
        self._read = read
        self._loads: list[tuple[int, int, int]] = []
        self._strings_at = 0
        self._entries_left = 4 * ENTRIES_MAX

    def whole(self) -> Elf:
        head = self._read(64, 0)
        width, order = struct.unpack_from("BB", head, 4)
        (machine,) = struct.unpack_from("<H" if order == 1 else ">H", head, 18)
        arch = ARCHITECTURES.get((machine, width), f"ELF machine {machine}")
        if (width, order) != (2, 1):
            return Elf(arch)
        at, count = struct.unpack_from("<Q16xH", head, 32)
        segments = list(struct.iter_unpack("<I4xQQ8xQ16x", self._read(56 * min(count, ENTRIES_MAX), at)))
        self._loads = [(address, size, offset) for kind, offset, address, size in segments if kind == _LOAD]
        places = {kind: (offset, size) for kind, offset, _address, size in segments}
        if _DYNAMIC not in places or not places[_DYNAMIC][1]:
            return Elf(arch)
        offset, size = places[_DYNAMIC]
        rows = [*struct.iter_unpack("<qQ", self._read(min(size, 16 * ENTRIES_MAX), offset))]
        rows = rows[: next((index for index, row in enumerate(rows) if not row[0]), len(rows))]
        tags = dict(rows)
        self._strings_at = self._offset(tags[_STRTAB])
        rpath, runpath = (tuple(self._name(tags[tag]).split(":")) if tag in tags else () for tag in (_RPATH, _RUNPATH))
        return Elf(
            arch,
            loader=self._text(places[_INTERP][0]) if _INTERP in places else "",
            soname=self._name(tags[_SONAME]) if _SONAME in tags else "",
            libraries=tuple(self._name(value) for tag, value in rows if tag == _NEEDED),
            rpath=() if runpath else rpath,
            runpath=runpath,
            needs=tuple(self._needs(self._offset(tags[_VERNEED]))) if _VERNEED in tags else (),
            defines=frozenset(self._defines(self._offset(tags[_VERDEF])) if _VERDEF in tags else ()),
        )

    def _offset(self, address: int) -> int:
        for start, size, offset in self._loads:
            if start <= address < start + size:
                return offset + address - start
        raise Unreadable("an address is in no segment")

    def _text(self, at: int) -> str:
        text, end, _rest = self._read(TEXT_BYTES_MAX, at).partition(b"\0")
        if not end:
            raise Unreadable("a name has no end")
        return os.fsdecode(text)

    def _name(self, index: int) -> str:
        return self._text(self._strings_at + index)

    def _chain(self, layout: str, at: int) -> Iterator[tuple[int, tuple[int, ...]]]:
        """Yield the place and the fields of each record in a list whose last field is the distance to the next record."""
        step = 1
        while step:
            self._entries_left -= 1
            if self._entries_left < 0:
                raise Unreadable("too many symbol versions")
            *fields, step = struct.unpack(layout, self._read(struct.calcsize(layout), at))
            yield at, tuple(fields)
            at += step

    def _needs(self, first: int) -> Iterator[tuple[str, str]]:
        for at, (library, versions) in self._chain("<4xIII", first):
            for _at, (flags, name) in self._chain("<4xH2xII", at + versions):
                if not flags & _WEAK:
                    yield self._name(library), self._name(name)

    def _defines(self, first: int) -> Iterator[str]:
        for at, (names,) in self._chain("<12xII", first):
            yield self._name(struct.unpack("<I", self._read(4, at + names))[0])
