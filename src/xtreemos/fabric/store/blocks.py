"""The records in a block file of nats-server, and their checksums. Pure.

A record is: length (4 bytes; the top bit says that it has headers), sequence (8), time (8), length of the subject (2), subject,
[length of the headers (4), headers], payload, checksum (8). Source: nats-server, server/filestore.go, `writeMsgRecord` [tried, 2.15.1].
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from xtreemos.fabric.store import highwayhash

CHECKSUM_BYTES: Final = 8
_HEAD: Final = struct.Struct("<IQQH")
_HAS_HEADERS: Final = 1 << 31
_NO_MESSAGE: Final = 3 << 62  # an erased message, or a tombstone; either keeps its sequence from being used again
_SECTOR_BYTES: Final = 512


class Record(NamedTuple):
    """The bytes `start` to `end` of a block. Erased messages and tombstones are no messages. The entries of a Raft log are, and have no subject."""

    start: int
    end: int
    seq: int
    is_message: bool
    subject: bytes
    headers: bytes


def checksum(name: str, data: bytes) -> bytes:
    """Return the checksum of a file or record. `name` is that of the stream or Raft group, and for a record `NAME-BLOCK`."""
    return highwayhash.digest(hashlib.sha256(name.encode()).digest(), data)


def records(data: bytes, start: int = 0) -> Iterator[Record]:
    """Yield the records from `start` on, until the end or an impossible length. Checksums are not verified."""
    while start + _HEAD.size <= len(data):
        length, seq, _time, subject_bytes = _HEAD.unpack_from(data, start)
        end, body = start + (length & ~_HAS_HEADERS), start + _HEAD.size + subject_bytes
        if not body + CHECKSUM_BYTES <= end <= len(data):
            return
        headers = b""
        if length & _HAS_HEADERS:
            headers = data[body + 4 : min(end, body + 4 + int.from_bytes(data[body : body + 4], "little"))]
        yield Record(start, end, seq & ~_NO_MESSAGE, not seq & _NO_MESSAGE, data[start + _HEAD.size : body], headers)
        start = end


def is_intact(name: str, data: bytes, record: Record) -> bool:
    """Tell whether a record matches its checksum, which leaves out the three lengths."""
    length, _seq, _time, subject_bytes = _HEAD.unpack_from(data, record.start)
    subject, stored = record.start + _HEAD.size, record.end - CHECKSUM_BYTES
    body = subject + subject_bytes
    covered = data[record.start + 4 : subject - 2] + data[subject:body] + data[body + (4 if length & _HAS_HEADERS else 0) : stored]
    return checksum(name, covered) == data[stored : record.end]


def may_be_torn(name: str, data: bytes, start: int) -> bool:
    """Tell whether a power cut can explain the bad bytes at `start`: it cuts a file short, or leaves unwritten sectors as zeros."""
    following = records(data, start)
    bad, after = next(following, None), next(following, None)
    return bad is None or after is None or bytes(_SECTOR_BYTES) in data[bad.start : bad.end] or not is_intact(name, data, after)
