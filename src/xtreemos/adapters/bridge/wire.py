"""Messages of the bridge: a count and so many fields, each with its length before it. Numbers have 32 bits, in network order."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import BinaryIO, Final

from xtreemos.errors import UsageError

FIELDS_MAX: Final = 1 << 20
REQUEST_BYTES_MAX: Final = 32 << 20
_NUMBER: Final = struct.Struct("!I")


def text_of(field: bytes) -> str:
    """Return the text of a field. Bytes that are no UTF-8, as in some names of files, survive the way back."""
    return field.decode(errors="surrogateescape")


def field_of(text: str) -> bytes:
    """Return the field of a text."""
    return text.encode(errors="surrogateescape")


def read(source: BinaryIO) -> list[bytes] | None:
    """Read a message; None if the input ends, also in the middle of one. Raises UsageError if it is too large."""

    def number() -> int | None:
        raw = source.read(_NUMBER.size)
        return int(_NUMBER.unpack(raw)[0]) if len(raw) == _NUMBER.size else None

    if (count := number()) is None:
        return None
    if count > FIELDS_MAX:
        raise UsageError(f"a request has more than {FIELDS_MAX} fields", "this command is for the libraries of C and Java")
    fields, left_bytes = [], REQUEST_BYTES_MAX
    for _ in range(count):
        if (size := number()) is None:
            return None
        if (left_bytes := left_bytes - size) < 0:
            raise UsageError(f"a request is longer than {REQUEST_BYTES_MAX >> 20} MiB")
        fields.append(source.read(size))
        if len(fields[-1]) < size:
            return None
    return fields


def write(target: BinaryIO, fields: Sequence[bytes]) -> None:
    """Write a message."""
    target.write(b"".join([_NUMBER.pack(len(fields)), *(_NUMBER.pack(len(one)) + one for one in fields)]))
    target.flush()
