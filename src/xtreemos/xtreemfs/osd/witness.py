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
REMOVED_MAX: Final = 64
"""Removed snapshots that are remembered for each volume."""


class _Kept(msgspec.Struct):
    proofs: dict[str, list[tuple[int, bytes]]] = {}
    """Metadata server -> (epoch, signed capability), the newest last."""
    removed: dict[int, list[int]] = {}
    """Volume -> numbers of its removed snapshots."""


class Witness:
    """See the module. Without a `folder` nothing outlasts the process."""

    def __init__(self, folder: Path | None = None) -> None:
        self._file = folder / FILE if folder is not None else None
        self._kept, self._is_saved = _Kept(), True
        self._snapshots: dict[int, VolumeRecord] = {}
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
        """Take the directory's records, and remember the snapshots that they list no more."""
        for record in records:
            before = self._snapshots.pop(record.id, None)
            if record.snapshots:
                self._snapshots[record.id] = record
            if record.removed:
                self._is_saved &= self._kept.removed.pop(record.id, None) is None
            elif before is not None and before.snapshots != record.snapshots:
                gone = [
                    row.number for row in before.snapshots if row not in record.snapshots and row.number <= record.snapshots_until
                ]
                if gone:
                    self._kept.removed[record.id] = [*self._kept.removed.get(record.id, ()), *gone][-REMOVED_MAX:]
                    self._is_saved = False

    def is_removed(self, volume: int, snapshot: int) -> bool:
        """Tell whether a snapshot was seen to be removed."""
        return snapshot in self._kept.removed.get(volume, ())

    async def run(self) -> None:
        """Save what has changed, for ever."""
        while True:
            await asyncio.sleep(SAVE_S)
            await self.save()

    async def save(self) -> None:
        """Write the file if anything has changed. After a failure the next change tries again."""
        if self._file is not None and not self._is_saved:
            self._is_saved = True
            try:
                await asyncio.to_thread(write_atomically, self._file, msgspec.json.encode(self._kept))
            except OSError as error:
                log.info("%s is not current: %s", self._file, error)


async def state_of(store: Store, key: Key) -> ColumnState:
    """Return what there is of a column, and under which epoch and layout it was changed last."""
    if store.fences.is_gone(key.ino):
        return ColumnState("absent", is_deleted=True)
    try:
        async with store.entry(key) as entry, entry.lock:
            version = store.fence(key.ino, entry.column).layout_version
            if entry.column is None:
                return ColumnState("absent", layout_version=version)
            return ColumnState("there", *entry.column.refresh(), entry.column.fence.epoch, version)
    except FsError as error:
        if error.errno != errno.EIO:
            raise
        return ColumnState("unknown")
