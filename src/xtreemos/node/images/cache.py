"""The pieces of images on a node's disk. The least recently used ones go first, and any piece may go at any time.

Each volume has a directory of its own: knowing the hash of a piece must not give access to another volume's piece.
The methods block, and may be called from several threads.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import threading
from collections import OrderedDict
from pathlib import Path
from typing import Final

from xtreemos.images.packs import is_piece
from xtreemos.xtreemfs.model import free_beside_servers

log = logging.getLogger(__name__)

BLOCK_BYTES: Final = 4096
PIECES_MAX: Final = 1 << 18
"""Each piece costs an inode and memory, however small it is."""


def _on_disk(size: int) -> int:
    return -(-size // BLOCK_BYTES) * BLOCK_BYTES


class Cache:
    """Holds at most `limit_bytes` of pieces in `folder`."""

    def __init__(self, folder: Path, limit_bytes: int) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        found = sorted(((path.stat(), path) for path in folder.glob("*/*")), key=lambda row: row[0].st_mtime_ns)
        self._sizes = OrderedDict((str(path), _on_disk(status.st_size)) for status, path in found)
        """The least recently used piece is first."""
        self.used_bytes = sum(self._sizes.values())
        self._limit_bytes = 0
        self._has_complained = False
        self.limit(limit_bytes)

    def limit(self, limit_bytes: int) -> None:
        """Set the bound, and remove what exceeds it. On a disk that is nearly full, the bound is lower."""
        with self._lock:
            disk = shutil.disk_usage(next(filter(Path.exists, (self._folder, *self._folder.parents))))
            self._limit_bytes = max(0, min(limit_bytes, self.used_bytes + free_beside_servers(disk.total, disk.free)))
            self._shrink(self._limit_bytes)

    def free(self, size_bytes: int) -> None:
        """Remove pieces of this size in total, because the disk is full."""
        with self._lock:
            self._shrink(max(0, self.used_bytes - size_bytes))

    def get(self, volume: str, key: bytes, size: int) -> bytes | None:
        """Return a piece. Pieces are not synced, so each is checked: a power cut may have damaged it."""
        path = f"{self._folder}/{volume}/{key.hex()}"
        try:
            with open(path, "rb") as file:
                piece = file.read(size + 1)
                os.utime(file.fileno())
        except OSError:
            return None
        with self._lock:
            if path in self._sizes:
                self._sizes.move_to_end(path)
        return piece if is_piece(piece, key, size) else None

    def put(self, volume: str, key: bytes, piece: bytes) -> None:
        """Keep a piece if there is room. A disk that is full or broken is no error: the piece will be fetched again."""
        path, size = f"{self._folder}/{volume}/{key.hex()}", _on_disk(len(piece))
        with self._lock:
            if size > self._limit_bytes:
                return
            self.used_bytes -= self._sizes.pop(path, 0)
            self._shrink(self._limit_bytes - size, spare_pieces=1)
            try:
                os.makedirs(os.path.dirname(path), exist_ok=True)
                Path(path).write_bytes(piece)
            except OSError as error:
                if not self._has_complained:
                    log.warning("the cache takes no pieces: %s", error)
                self._has_complained = True
                _remove(path)
                return
            self._has_complained = False
            self._sizes[path] = size
            self.used_bytes += size

    def _shrink(self, size_bytes: int, spare_pieces: int = 0) -> None:
        while self.used_bytes > size_bytes or len(self._sizes) + spare_pieces > PIECES_MAX:
            path, size = self._sizes.popitem(last=False)
            self.used_bytes -= size
            _remove(path)


def _remove(path: str) -> None:
    with contextlib.suppress(OSError):  # the owner has deleted it, or the disk is broken
        os.unlink(path)
