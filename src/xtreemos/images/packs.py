"""Packs: files of pieces that are compressed one by one, so that a node can fetch any piece alone. Pure."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Final

from isal import isal_zlib

from xtreemos.images.catalog import Place
from xtreemos.images.errors import BadImage

PACK_BYTES: Final = 32 << 20
_LEVEL: Final = 2


class Packer:
    """Collects pieces, each only once, and gives full packs to `write(hash, data)`."""

    def __init__(self, write: Callable[[bytes, bytes], None]) -> None:
        self._write = write
        self._pack = bytearray()
        self._pending: dict[bytes, tuple[int, int]] = {}
        self.places: dict[bytes, Place] = {}
        """The pieces of the packs that were written, by hash."""

    def add(self, piece: bytes) -> bytes:
        """Take a piece; return its hash."""
        key = hashlib.sha256(piece).digest()
        if key not in self.places and key not in self._pending:
            self.add_packed(key, compress(piece))
        return key

    def add_packed(self, key: bytes, packed: bytes) -> None:
        """Take a piece that is hashed and compressed already."""
        if key not in self.places and key not in self._pending:
            self._pending[key] = len(self._pack), len(packed)
            self._pack += packed
            if len(self._pack) >= PACK_BYTES:
                self.flush()

    def flush(self) -> None:
        """Write the pack that has been begun."""
        if self._pending:
            name = hashlib.sha256(self._pack).digest()
            self._write(name, bytes(self._pack))
            self.places |= {key: Place(name, *span) for key, span in self._pending.items()}
            self._pack, self._pending = bytearray(), {}


def compress(piece: bytes) -> bytes:
    """Return a piece as a pack has it."""
    return isal_zlib.compress(piece, _LEVEL)


def is_piece(data: bytes, key: bytes, size: int) -> bool:
    """Tell whether `data` is the piece with this hash and size."""
    return len(data) == size and hashlib.sha256(data).digest() == key


def unpack(packed: bytes, key: bytes, size: int) -> bytes:
    """Return a piece, of which at most `size` bytes are ever inflated. Raises BadImage if it is not the expected one."""
    try:
        piece = isal_zlib.decompressobj().decompress(packed, size)
    except isal_zlib.error as error:  # type: ignore[misc]  # its stubs declare an instance
        raise BadImage(f"piece {key.hex()[:12]} of the image cannot be decompressed") from error
    if not is_piece(piece, key, size):
        raise BadImage(f"piece {key.hex()[:12]} of the image has the wrong content")
    return piece
