"""Remembers the files whose writers were evicted, so that the next writer learns that the file may lack their last changes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

FILES_MAX: Final = 500_000
"""Beyond so many, the oldest is forgotten."""


class AbandonedFiles:
    """A file counts as abandoned until a later writer has changed it: a client may give its lease back unused."""

    def __init__(self, inos: Iterable[int]) -> None:
        self._mtimes: dict[int, int | None] = dict.fromkeys(inos)
        """Inode -> its mtime at the first WRITE lease after the eviction. Until then the fence may change the mtime."""

    def add(self, ino: int) -> None:
        """A file's writer is evicted."""
        self._mtimes[ino] = None
        if len(self._mtimes) > FILES_MAX:
            del self._mtimes[next(iter(self._mtimes))]

    def grant(self, ino: int, mtime_ns: int, *, resumes: bool) -> bool:
        """A client gets the WRITE lease; tell whether the file is abandoned. `resumes`: it is the evicted writer, with all its bytes."""
        if ino in self._mtimes and self._mtimes.pop(ino) in (None, mtime_ns) and not resumes:
            self._mtimes[ino] = mtime_ns
        return ino in self._mtimes
