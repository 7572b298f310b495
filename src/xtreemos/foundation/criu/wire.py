"""The files of CRIU, as far as we change them: magic numbers, then messages of protocol buffers, each behind its length. Pure.

No schema is needed: a message is a list of numbered fields, and what is not named stays byte for byte. The numbers of fields are those of
`images/*.proto` in CRIU's source, which never change.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from xtreemos.errors import XosError

COMMON_MAGIC = bytes.fromhex("19435654")  # before the file's own one
VARINT, FIXED64, SIZED, FIXED32 = 0, 1, 2, 5
FIXED_BYTES = {FIXED64: 8, FIXED32: 4}

Field = tuple[int, int, int | bytes]
"""Number, wire type, value: a number for VARINT, else bytes."""
Change = Callable[[list[Field]], list[Field]]


class BadImage(XosError):
    """The saved state of a job is damaged, or is not what a node of the VO has made. Nothing of it ran."""

    fault = "environment"
    code = "bad-image"


def _varint(data: bytes, at: int) -> tuple[int, int]:
    value = 0
    for place, byte in enumerate(data[at : at + 10]):
        value |= (byte & 0x7F) << 7 * place
        if byte < 0x80:
            return value, at + place + 1
    raise BadImage("a number in one of CRIU's images is cut off")


def _bytes_of(value: int) -> bytes:
    data = bytearray()
    while value >= 0x80:
        data.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*data, value])


def _take(data: bytes, at: int, size: int) -> tuple[bytes, int]:
    if at + size > len(data):
        raise BadImage("one of CRIU's images is cut off")
    return data[at : at + size], at + size


def decode(data: bytes) -> list[Field]:
    """Return the fields of a message in their order. Raises BadImage."""
    fields: list[Field] = []
    at = 0
    while at < len(data):
        key, at = _varint(data, at)
        kind = key & 7
        value: int | bytes
        if kind == VARINT:
            value, at = _varint(data, at)
        elif kind == SIZED:
            size, at = _varint(data, at)
            value, at = _take(data, at, size)
        elif kind in FIXED_BYTES:
            value, at = _take(data, at, FIXED_BYTES[kind])
        else:
            raise BadImage("one of CRIU's images has a field of no known type")
        fields.append((key >> 3, kind, value))
    return fields


def encode(fields: Sequence[Field]) -> bytes:
    """Return the message with these fields."""
    parts = []
    for number, kind, value in fields:
        body = _bytes_of(value) if isinstance(value, int) else _bytes_of(len(value)) + value if kind == SIZED else value
        parts += [_bytes_of(number << 3 | kind), body]
    return b"".join(parts)


def below(path: Sequence[int], change: Change) -> Change:
    """Return the change of a message that changes each message which is found in it by the numbers of `path`."""
    if not path:
        return change
    inner = below(path[1:], change)
    return lambda fields: [
        (number, kind, encode(inner(decode(value))) if number == path[0] and isinstance(value, bytes) else value)
        for number, kind, value in fields
    ]


def _head_bytes(image: bytes) -> int:
    return 8 if image.startswith(COMMON_MAGIC) else 4


def messages(image: bytes) -> list[list[Field]]:
    """Return the messages of a file that has nothing else. Raises BadImage."""
    found, at = [], _head_bytes(image)
    while at < len(image):
        size, at = _take(image, at, 4)
        message, at = _take(image, at, int.from_bytes(size, "little"))
        found.append(decode(message))
    return found


def rewrite(image: bytes, change: Change) -> bytes:
    """Return a file with its messages changed. Raises BadImage."""
    changed = (encode(change(fields)) for fields in messages(image))
    return image[: _head_bytes(image)] + b"".join(len(one).to_bytes(4, "little") + one for one in changed)


def integer(fields: Sequence[Field], *path: int) -> int | None:
    """Return the first integer that the field numbers of `path` lead to; None if there is none. Raises BadImage."""
    value = _value(fields, path)
    return value if isinstance(value, int) else None


def string(fields: Sequence[Field], *path: int) -> bytes:
    """Return the first string or message that the field numbers of `path` lead to; b"" if there is none. Raises BadImage."""
    value = _value(fields, path)
    return value if isinstance(value, bytes) else b""


def _value(fields: Sequence[Field], path: Sequence[int]) -> int | bytes | None:
    value = next((value for found, _kind, value in fields if found == path[0]), None)
    return _value(decode(value), path[1:]) if path[1:] and isinstance(value, bytes) else None if path[1:] else value
