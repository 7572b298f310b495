"""The ledger of a store: what it held, on the disk, at its last survey. Checksums alone cannot show that something is missing.

The ledger lies beside the store. Without a readable one, a survey has only the checksums to go by.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from pathlib import Path

import msgspec

from xtreemos.foundation.util.atomic_files import write_atomically


class Block(msgspec.Struct, frozen=True, array_like=True):
    """The intact beginning of a block file: its length, CRC-32, and highest sequence. `first_seq` is 0 without messages."""

    size: int = 0
    crc: int = 0
    first_seq: int = 0
    last_seq: int = 0
    modified_ns: int = 0


class Log(msgspec.Struct, frozen=True, kw_only=True):
    """A stream, or the log of a Raft group. `created` tells it from an earlier one of the same name."""

    created: str = ""
    surveyed_at: float = 0.0
    blocks: dict[int, Block] = {}
    others: dict[str, int] = {}
    """The CRC-32 of each other file that the server cannot rebuild."""
    kept_seq: int = 0
    """The server never cuts the stream off before this sequence."""
    keys: dict[bytes, int] = {}
    """Of a lone server's bucket: the revisions of keys that certainly had a value without an expiry."""

    @property
    def last_seq(self) -> int:
        return max((block.last_seq for block in self.blocks.values()), default=0)


class Ledger(msgspec.Struct, frozen=True):
    """The logs by their folders. `is_sealed`: the server had ended, so no file may have changed since."""

    logs: dict[str, Log] = {}
    is_sealed: bool = False


def path_of(store: Path) -> Path:
    """Return the file of a store's ledger."""
    return store.with_name(f"{store.name}.ledger")


def load(store: Path) -> Ledger:
    """Return the ledger; an empty one if it is missing or damaged itself."""
    try:
        return msgspec.msgpack.decode(zlib.decompress(path_of(store).read_bytes()), type=Ledger)
    except (OSError, zlib.error, msgspec.DecodeError):
        return Ledger()


def ends_path(store: Path) -> Path:
    """Return the file with the last sequences that a running lone server has reported, which are more recent than the ledger."""
    return store.with_name(f"{store.name}-ends.ledger")


def load_ends(store: Path) -> dict[str, int]:
    """Return the last sequences by the streams' folders; none if that file is missing or damaged itself."""
    try:
        return msgspec.msgpack.decode(zlib.decompress(ends_path(store).read_bytes()), type=dict[str, int])
    except (OSError, zlib.error, msgspec.DecodeError):
        return {}


def save_ends(store: Path, ends: Mapping[str, int]) -> None:
    """Replace the last sequences. Raises OSError."""
    write_atomically(ends_path(store), zlib.compress(msgspec.msgpack.encode(ends), 1))


def save(store: Path, ledger: Ledger) -> None:
    """Replace the ledger. Raises OSError."""
    write_atomically(path_of(store), zlib.compress(msgspec.msgpack.encode(ledger), 1))
