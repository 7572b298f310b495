"""The frames between a client and its far end: two lengths, a JSON object (the head), and bytes. Standard library only.

A request's head is `{"op": NAME, "args": {...}}`. Requests are answered in order, each by any number of `{"part": {...}}`, and
then one `{"done": {...}}` or `{"error": {"text": ..., "errno": ...}}`.
"""

from __future__ import annotations

import json
import struct
from typing import Any, Final, NamedTuple

from xtreemos.transfer.errors import FarEndMisbehaves

LENGTHS: Final = struct.Struct(">II")
HEAD_BYTES_MAX: Final = 4 << 20
DATA_BYTES_MAX: Final = 8 << 20


class Frame(NamedTuple):
    """One message. A client must check every value that it takes from `head`."""

    head: dict[str, Any]
    data: bytes = b""


def encode(head: dict[str, Any], data: bytes = b"") -> bytes:
    """Return a frame's bytes. File names that are not UTF-8 survive as escaped surrogates."""
    text = json.dumps(head, separators=(",", ":")).encode()
    assert len(text) <= HEAD_BYTES_MAX, "long lists go in several frames"
    assert len(data) <= DATA_BYTES_MAX, "large files go in several frames"
    return b"".join((LENGTHS.pack(len(text), len(data)), text, data))


def lengths(prefix: bytes) -> tuple[int, int]:
    """Return the bytes of the head and of the data that follow. Raises FarEndMisbehaves."""
    head_bytes, data_bytes = LENGTHS.unpack(prefix)
    if head_bytes > HEAD_BYTES_MAX or data_bytes > DATA_BYTES_MAX:
        raise FarEndMisbehaves("the far end has sent a frame that is too long")
    return head_bytes, data_bytes


def answer_of(text: bytes) -> tuple[str, dict[str, Any]]:
    """Return the kind of an answer's head and its values. Raises FarEndMisbehaves."""
    try:
        [(kind, values)] = json.loads(text).items()
    except (ValueError, AttributeError, RecursionError) as error:
        raise FarEndMisbehaves("the far end has sent a malformed frame") from error
    if kind not in ("part", "done", "error") or not isinstance(values, dict):
        raise FarEndMisbehaves("the far end has sent a frame of an unknown kind")
    return kind, values


def shown(text: object, chars_max: int = 300) -> str:
    """Return untrusted text in a form that is safe for a terminal."""
    return "".join(char if char.isprintable() else "?" for char in str(text)[:chars_max])
