"""Garbage collection of the old blocks that no snapshot needs any more.

The directory lists each volume's snapshots, so an object server that was down needs no notification.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from xtreemos.xtreemfs.directory.interface import Directory
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import NUMBER_BITS, SnapshotPlace, VolumeRecord
from xtreemos.xtreemfs.osd.disk_store import DiskStore
from xtreemos.xtreemfs.osd.store import Store
from xtreemos.xtreemfs.osd.witness import Witness

log = logging.getLogger(__name__)

TURN_S: Final = 5.0
UNKNOWN_TURNS: Final = 12
"""A volume that the directory does not know for so many turns in a row was removed."""


class SnapshotCollector:
    """The task of one OSD that periodically deletes the blocks of removed snapshots and volumes."""

    def __init__(self, store: Store, directory: Directory, witness: Witness) -> None:
        self._store = store
        self._directory = directory
        self._witness = witness
        self._done: dict[tuple[DiskStore, int], tuple[SnapshotPlace, ...]] = {}
        """Of each volume with a past on a disk the snapshots that it had at the last look."""
        self._unknown: dict[tuple[DiskStore, int], int] = {}

    async def run(self) -> None:
        """Look now and then, for ever."""
        await self._directory.wait_synced()
        while True:
            await asyncio.sleep(TURN_S)
            try:
                await self.turn()
            except (FsError, OSError) as error:
                log.warning("what removed snapshots needed cannot be deleted yet: %s", error)

    async def turn(self) -> None:
        """Delete what is not needed now."""
        records = {record.id: record for record in self._directory.state.volumes.values() if not record.removed}
        await self._witness.save()  # first, so that a crash forgets no removal whose blocks are gone. A full disk is freed anyway
        for shelf in self._store.shelves:
            for volume in await self._store.thread(shelf.past.volumes):
                place, record = (shelf, volume), records.get(volume)
                if record is None:
                    self._unknown[place] = self._unknown.get(place, 0) + 1
                    if self._unknown[place] > UNKNOWN_TURNS:
                        await self._store.thread(shelf.past.end_volume, volume)
                    continue
                self._unknown.pop(place, None)
                if self._done.get(place) != record.snapshots:
                    await self._thin(shelf, record)
                    self._done[place] = record.snapshots

    async def _thin(self, shelf: DiskStore, record: VolumeRecord) -> None:
        first = record.id << NUMBER_BITS
        keys = await self._store.thread(lambda: sorted({key for key, _number in shelf.marks.all_layers(first, volumes=True)}))
        for key in keys:
            await self._store.thin(shelf, key, [row.number for row in record.snapshots], record.snapshots_until)
