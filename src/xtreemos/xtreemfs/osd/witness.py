"""What an object server can testify to a metadata server that may have been restored from a backup (`mrc.restore`).

It keeps the newest capabilities under which it has changed or deleted files. They are signed, so the metadata server need not trust this
machine. It also remembers which snapshots were removed: a restored directory lists them again, but their blocks are gone.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import Capability, VolumeRecord
from xtreemos.xtreemfs.osd.model import Key
from xtreemos.xtreemfs.osd.store import Store
from xtreemos.xtreemfs.protocol.replicas import PROOFS_MAX, ColumnState

log = logging.getLogger(__name__)

FILE: Final = "witness.json"
SAVE_S: Final = 5.0
LEAP: Final = 4096
"""A capability whose epoch is this far ahead does not replace the one before: its metadata server may have been restored in between."""


class _Snapshots(msgspec.Struct, frozen=True, array_like=True):
    """Of a volume's snapshots with numbers up to `until`, only those in `left` exist. This also covers snapshots that were never seen."""

    until: int = 0
    left: frozenset[int] = frozenset()

    def is_removed(self, number: int) -> bool:
        return number <= self.until and number not in self.left

    def merged(self, other: _Snapshots) -> _Snapshots:
        left = (number for number in self.left | other.left if not (self.is_removed(number) or other.is_removed(number)))
        return _Snapshots(max(self.until, other.until), frozenset(left))


class _Kept(msgspec.Struct):
    proofs: dict[str, list[tuple[int, bytes]]] = {}
    """Metadata server -> (epoch, signed capability), the newest last."""
    snapshots: dict[int, _Snapshots] = {}
    """By volume."""


class Witness:
    """See the module. Without a `folder` nothing outlasts the process."""

    def __init__(self, folder: Path | None = None) -> None:
        self._file = folder / FILE if folder is not None else None
        self._kept, self._is_saved = _Kept(), True
        self._saving = asyncio.Lock()
        if self._file is not None and self._file.exists():
            try:
                self._kept = msgspec.json.decode(self._file.read_bytes(), type=_Kept)
            except (OSError, msgspec.MsgspecError) as error:
                log.warning("%s is begun anew: %s", self._file, error)

    def note(self, capability: Capability, record: bytes) -> None:
        """Take a verified capability under which something is changed."""
        rows = self._kept.proofs.setdefault(capability.mrc, [])
        if rows and capability.epoch <= rows[-1][0]:
            return
        if rows and capability.epoch < rows[-1][0] + LEAP:
            rows.pop()
        rows.append((capability.epoch, bytes(record)))
        del rows[:-PROOFS_MAX]
        self._is_saved = False

    def proofs(self, mrc: str) -> list[bytes]:
        """Return the capabilities that are kept of one metadata server."""
        return [record for _epoch, record in self._kept.proofs.get(mrc, ())]

    def note_volumes(self, records: Iterable[VolumeRecord]) -> None:
        """Take the directory's records. A snapshot that any record has left out stays removed."""
        known = self._kept.snapshots
        for record in records:
            if record.removed:
                self._is_saved &= known.pop(record.id, None) is None
            elif record.snapshots_until:
                listed = _Snapshots(record.snapshots_until, frozenset(row.number for row in record.snapshots))
                if (before := known.get(record.id, _Snapshots())) != listed:
                    known[record.id] = before.merged(listed)
                    self._is_saved &= known[record.id] == before

    def is_removed(self, volume: int, snapshot: int) -> bool:
        """Tell whether a snapshot is known to be removed."""
        return volume in self._kept.snapshots and self._kept.snapshots[volume].is_removed(snapshot)

    async def run(self) -> None:
        """Save what has changed, for ever."""
        while True:
            await asyncio.sleep(SAVE_S)
            await self.save()

    async def save(self) -> None:
        """Write the file if anything has changed. After a failure the next call tries again."""
        async with self._saving:
            if self._file is not None and not self._is_saved:
                self._is_saved = True
                try:
                    await asyncio.to_thread(write_atomically, self._file, msgspec.json.encode(self._kept))
                except OSError as error:
                    self._is_saved = False
                    log.debug("%s is not current: %s", self._file, error)


async def state_of(store: Store, key: Key) -> ColumnState:
    """Return what there is of a column, and under which epoch and layout it was changed last."""
    if store.fences.is_gone(key.ino):
        return ColumnState("absent", is_deleted=True)
    unlinked = store.fences.unlinked_epoch(key.ino)
    try:
        async with store.entry(key) as entry, entry.lock:
            version = store.fence(key.ino, entry.column).layout_version
            if entry.column is None:
                return ColumnState("absent", layout_version=version, unlinked_epoch=unlinked)
            return ColumnState("there", *entry.column.refresh(), entry.column.fence.epoch, version, unlinked_epoch=unlinked)
    except FsError as error:
        if error.errno != errno.EIO:
            raise
        return ColumnState("unknown", unlinked_epoch=unlinked)
