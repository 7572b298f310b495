"""Snapshots of a bucket in pages, for readers that may not create consumers and would otherwise read it key by key. Pure.

A service that watches the bucket keeps a `Mirror`. Pages are in the order of revisions, so a reader's cursor is a revision, any mirror
can serve the next page, and a key that is rewritten meanwhile appears again on a later one. A reader that reconnects begins at the
revision that it has. Markers of deletions expire, so a mirror may not know of every deletion since then: the last page carries a
digest of all keys and revisions, and a reader whose own digest differs fetches everything.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Callable, Mapping
from typing import Annotated, Final

import msgspec

from xtreemos.errors import TryLater, UsageError

PAGE_BYTES: Final = 400_000
"""Before compression. A page ends with the row that passes this size, and still fits into one message."""
UNPACKED_BYTES_MAX: Final = 2 << 20
ROW_BYTES: Final = 20
DELETIONS_MAX: Final = 10_000

Row = tuple[str, int, bytes | None]
"""Key, revision, and value; None for a deletion."""


class Request(msgspec.Struct, frozen=True):
    """Asks for the rows after a revision."""

    after: Annotated[int, msgspec.Meta(ge=0)]


class Page(msgspec.Struct, frozen=True):
    """Rows up to `revision`. Only the last page has a `digest`."""

    rows: list[Row]
    revision: int
    digest: int | None = None


def _hash(key: str, revision: int) -> int:
    return int.from_bytes(hashlib.blake2b(f"{key} {revision}".encode(), digest_size=8).digest())


def digest_of(revisions: Mapping[str, int]) -> int:
    """Return the digest of a bucket with these keys and revisions."""
    digest = 0
    for key, revision in revisions.items():
        digest ^= _hash(key, revision)
    return digest


def read_page(data: bytes) -> Page:
    """Decode an answer of `Mirror.answer`. Raises UsageError."""
    try:
        return msgspec.msgpack.decode(zlib.decompressobj().decompress(data, UNPACKED_BYTES_MAX), type=Page)
    except (zlib.error, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise UsageError("a page of a bucket's snapshot cannot be read") from error


class Mirror:
    """A bucket in memory. Rows must be added in the order of their revisions. `hash_of` gives a row's part of the digest."""

    def __init__(self, hash_of: Callable[[Row], int] = lambda row: _hash(row[0], row[1])) -> None:
        self._hash_of = hash_of
        self._rows: dict[str, Row] = {}
        self._deleted: dict[str, None] = {}
        self._revision = self._digest = 0

    @property
    def revision(self) -> int:
        """The revision up to which the mirror has all changes."""
        return self._revision

    def value(self, key: str) -> bytes | None:
        """Return the value of a key; None if it has none."""
        return self._rows[key][2] if key in self._rows else None

    def advance(self, revision: int) -> None:
        """Note that no change up to this revision is missing."""
        self._revision = max(self._revision, revision)

    def add(self, key: str, revision: int, value: bytes | None) -> None:
        """Apply a change."""
        self._deleted.pop(key, None)
        if (old := self._rows.pop(key, None)) is not None and old[2] is not None:
            self._digest ^= self._hash_of(old)
        self._rows[key], self._revision = (key, revision, value), revision
        if value is not None:
            self._digest ^= self._hash_of(self._rows[key])
            return
        self._deleted[key] = None
        if len(self._deleted) > DELETIONS_MAX:
            oldest = next(iter(self._deleted))
            del self._deleted[oldest], self._rows[oldest]

    def page(self, after: int) -> Page:
        """Return the next page. Raises TryLater if the reader is ahead of this mirror."""
        if after > self._revision:
            raise TryLater("this copy of the bucket is older than the reader's")
        newer: list[Row] = []
        for row in reversed(self._rows.values()):
            if row[1] <= after:
                break
            newer.append(row)
        rows, size = list[Row](), 0
        while newer and (size < PAGE_BYTES or newer[-1][1] == rows[-1][1]):  # the cursor cannot point between rows of one revision
            rows.append(row := newer.pop())
            size += ROW_BYTES + len(row[0]) + len(row[2] or b"")
        return Page(rows, rows[-1][1]) if newer else Page(rows, self._revision, self._digest)

    def answer(self, request: bytes) -> bytes:
        """Return the encoded page for an encoded `Request`. Raises UsageError, TryLater."""
        try:
            after = msgspec.msgpack.decode(request, type=Request).after
        except msgspec.MsgspecError as error:
            raise UsageError(f"the request for a snapshot cannot be read: {error}") from error
        return zlib.compress(msgspec.msgpack.encode(self.page(after)), 1)
