"""One checksum for all rows of the MRC's store, because LMDB has none: the sum of the CRC-32 of each key with its value.

Each change updates the sum, and each commit stores it in a row behind all tables. It is verified when the store is opened, and by a
periodic scrub. A checksum in each value would miss a changed key, and earlier releases could not read a copy of such a store.

Earlier releases keep the row without updating it. They always change the number of the last command or the eras, and other rows too.
These two rows therefore have a sum of their own: if both sums differ the checksum is outdated, and if one differs the store is damaged.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from typing import Final

from xtreemos.xtreemfs.mrc.machine import schema

KEY: Final = schema.END + b"checksum"
_SUMS = struct.Struct(">QQ")
_MASK: Final = (1 << 64) - 1

Get = Callable[[bytes], bytes | None]
"""Returns the value of a key in one commit."""


def of_row(key: bytes, value: bytes | None) -> int:
    """Return the share of a row in the sum; 0 if there is no such row."""
    return 0 if value is None else zlib.crc32(key + value)


def _of_position(get: Get) -> int:
    return sum(of_row(key, get(key)) for key in (schema.SEQ, schema.ERAS))


def encode(total: int, get: Get) -> bytes:
    """Return the value of `KEY` for a store whose other rows sum up to `total`."""
    position = _of_position(get)
    return _SUMS.pack(position, (total - position) & _MASK)


def stored_total(get: Get) -> int | None:
    """Return the sum that a verified store has recorded; None if it has none, or an outdated one."""
    held = get(KEY) or b""
    if len(held) != _SUMS.size or _SUMS.unpack(held)[0] != _of_position(get):
        return None
    return int(sum(_SUMS.unpack(held)))


def differences(total: int, get: Get) -> int:
    """Return how many of the two recorded sums are wrong; none if there is no record. `total` includes the row `KEY`."""
    held = get(KEY)
    if held is None:
        return 0
    found = encode(total - of_row(KEY, held), get)
    return (found[:8] != held[:8]) + (found[8:] != held[8:])
