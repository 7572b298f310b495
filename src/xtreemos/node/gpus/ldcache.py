"""Adds libraries to an image's /etc/ld.so.cache. Pure. Running ldconfig instead would let root's C code parse a stranger's files.

Source: glibc, sysdeps/generic/dl-cache.h.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Mapping
from typing import Final

BYTES_MAX: Final = 2 << 20
ENTRIES_MAX: Final = 20_000
FLAGS: Final = {"x86_64": 0x0303, "aarch64": 0x0A03}
"""The marks of a 64-bit library for glibc, by processor."""
_MAGIC: Final = b"glibc-ld.so.cache1.1"
_HEADER: Final = struct.Struct("=20sII20x")  # the magic, the number of entries, the size of the strings
_ENTRY: Final = struct.Struct("=iII4xQ")  # flags, the offsets of name and path from the header, hardware capabilities
_TEXT_BYTES_MAX: Final = 512


def _entries(cache: bytes) -> list[tuple[bytes, int, bytes]]:
    """Return rows of (name, flags, path), without the variants for certain processors."""
    cache = cache[cache.index(_MAGIC) :]  # before glibc 2.32, a table in an older format comes first

    def text(at: int) -> bytes:
        return cache[at : cache.index(b"\0", at, at + _TEXT_BYTES_MAX)]

    if (count := _HEADER.unpack_from(cache)[1]) > ENTRIES_MAX:
        raise ValueError("too many entries")
    rows = (_ENTRY.unpack_from(cache, _HEADER.size + index * _ENTRY.size) for index in range(count))
    found = [(text(name), flags, text(path)) for flags, name, path, capabilities in rows if not capabilities]
    if sum(len(row[0]) for row in found) > len(cache):
        raise ValueError("overlapping names")
    return found


def _order(name: bytes) -> list[int]:
    """The loader searches by bisection. Numbers compare by value, and come after all other characters."""
    return [256 + int(part) if part.isdigit() else part[0] for part in re.findall(rb"\d+|\D", name)]


def with_libraries(cache: bytes, paths: Mapping[bytes, bytes], flags: int) -> bytes:
    """Return a cache in which these names lead to these paths first. Raises ValueError or struct.error for a malformed cache."""
    rows = [*((name, flags, path) for name, path in paths.items()), *_entries(cache)]
    table, strings, start = bytearray(), bytearray(), _HEADER.size + len(rows) * _ENTRY.size
    for name, kind, path in sorted(rows, key=lambda row: _order(row[0]), reverse=True):
        at = start + len(strings)
        table += _ENTRY.pack(kind, at, at + len(name) + 1, 0)
        strings += name + b"\0" + path + b"\0"
    return _HEADER.pack(_MAGIC, len(rows), len(strings)) + table + strings
