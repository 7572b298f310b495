"""The folder of the MRC's log, with a marker that names the segment in use.

The log alone cannot tell a lost end from the end: a truncated, deleted or older last segment looks like one that was never written
further. The marker lies beside the store, so it outlasts the whole log. It is removed before the server itself shortens that segment.
"""

from __future__ import annotations

import logging
import struct
import zlib
from pathlib import Path
from typing import Final

from xtreemos.foundation.util.atomic_files import sync_path, write_atomically
from xtreemos.xtreemfs.mrc.errors import LogDamaged
from xtreemos.xtreemfs.mrc.store import log as logs
from xtreemos.xtreemfs.mrc.store.disk import File, FolderDisk

log = logging.getLogger(__name__)

MARKER: Final = "db/last-segment"
_MARKER = struct.Struct("<20sQ")  # name, bytes; a CRC-32 follows


def _encode(name: str, size: int) -> bytes:
    data = _MARKER.pack(name.encode(), size)
    return data + zlib.crc32(data).to_bytes(4, "little")


class LogFolder(FolderDisk):
    """The `Disk` in `folder/log`, for the process that holds the folder's lock."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder / "log")
        self._marker = folder / MARKER
        self._last, self._last_bytes = self._read_marker()
        if (
            self._last in self.names()
        ):  # a killed server may have left records in the page cache, which the store is about to commit
            sync_path(self._folder / self._last)

    def _read_marker(self) -> tuple[str, int]:
        """A missing or damaged marker names no segment."""
        data = self._marker.read_bytes() if self._marker.exists() else b""
        raw, size = _MARKER.unpack_from(data.ljust(_MARKER.size))
        name = raw.decode("ascii", "replace")
        return (name, size) if data == _encode(name, size) else ("", 0)

    def refuse_shortened(self, committed: int) -> None:
        """Raise LogDamaged if the log has lost its end. `committed` is the store's last command, which the log had first."""
        names = [name for name in self.names() if name.startswith(logs.PREFIX)]
        if not self._last or (
            names and names[-1] > self._last
        ):  # an earlier release has gone on, or a crash came before the marker
            return
        if self._last not in names:
            fault = "is missing"
        elif (self._folder / self._last).stat().st_size < self._last_bytes:
            fault = "is truncated"
        elif committed >= logs.number_of(self._last) and not logs.Reader(self, committed - 1).more(1):
            fault = f"lacks command {committed}, which the store has"
        else:
            return
        raise LogDamaged(
            f"the log has lost its end: {self._last} {fault}",
            "look at its disk; `xos fs fsck --repair` goes on without the last seconds of changes",
        )

    def forget_last(self) -> None:
        """Remove the marker, durably."""
        if self._marker.exists():
            self._marker.unlink()
            sync_path(self._marker.parent)
        self._last = ""

    def create(self, name: str, size: int) -> File:
        """See `Disk`."""
        file = super().create(name, size)
        self._last, self._last_bytes = name, size
        try:
            write_atomically(self._marker, _encode(name, size))
        except OSError as error:  # on a full disk the log must go on, so that files can be removed
            log.info("a loss of %s would not be noticed: %s", name, error)
            self.forget_last()
        return file

    def open(self, name: str) -> File:
        """See `Disk`. An existing segment is opened only to shorten it."""
        if name == self._last:
            self.forget_last()
        return super().open(name)

    def remove(self, name: str) -> None:
        """See `Disk`."""
        if name == self._last:
            self.forget_last()
        super().remove(name)
