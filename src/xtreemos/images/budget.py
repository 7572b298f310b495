"""Limits the space that a capture takes in its volume, so that other users of the same disks can still write."""

from __future__ import annotations

import errno
import math
from typing import Final

from xtreemos.images.store import Store

RESERVE_BYTES: Final = 1 << 30


def usable_bytes(free_bytes: int, *, is_automatic: bool) -> int:
    """Return how much of a volume's free space a capture may take. Pure.

    A capture that no user has asked for leaves much more. The free space is a sum of delayed reports, and includes the last
    64 MiB of each object server, which take no new files.
    """
    return max(free_bytes // 4, (free_bytes - RESERVE_BYTES) * 3 // 4) if is_automatic else free_bytes * 9 // 10


class Budget:
    """The space of one capture."""

    def __init__(self, store: Store, *, is_automatic: bool) -> None:
        self._store = store
        self._is_automatic = is_automatic
        self._usable_bytes = self._reserve_bytes = 0
        self._left_bytes = math.inf
        total_bytes, free_bytes = store.space()
        if total_bytes:  # else its server has not heard of any disk yet
            self._left_bytes = self._usable_bytes = usable_bytes(free_bytes, is_automatic=is_automatic)
            self._reserve_bytes = free_bytes - self._usable_bytes

    def allows(self, size_bytes: int) -> bool:
        """Tell whether so many more bytes fit. Other programs may have used the space meanwhile."""
        if self._reserve_bytes and size_bytes > max(0, self._store.space()[1] - self._reserve_bytes):
            return False
        return size_bytes <= self._left_bytes

    def check(self, size_bytes: int) -> None:
        """Raise ENOSPC unless so many more bytes fit."""
        if not self.allows(size_bytes):
            raise OSError(
                errno.ENOSPC, f"it needs more than the {self._usable_bytes >> 20} MiB that the quota and the disks can spare"
            )

    def check_estimate(self, size_bytes: int) -> None:
        """Raise ENOSPC unless a capture of about this size may begin.

        Equal files may halve the size. An automatic capture does not count on that: until it failed, it would take space from checkpoints.
        """
        self.check(size_bytes if self._is_automatic else size_bytes // 2)

    def put_pack(self, key: bytes, data: bytes) -> None:
        """Store a pack if it fits."""
        self.check(len(data))
        self._left_bytes -= len(data)
        self._store.put_pack(key, data)
