"""Replicas that are not where they should be: a disk of an object server is missing, has failed, or was replaced by an empty one.

The directory says since when a server's disks are what they are, and whether one is failing. After each such change, and after each
start of ours, the server is asked once for the columns that it may lack.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final

import msgspec

from xtreemos.errors import XosError
from xtreemos.xtreemfs.model import OsdRecord
from xtreemos.xtreemfs.mrc.machine import osd_stores, past
from xtreemos.xtreemfs.mrc.machine.kv import Kv
from xtreemos.xtreemfs.mrc.machine.placements import File
from xtreemos.xtreemfs.mrc.osds import Osds
from xtreemos.xtreemfs.mrc.repair.wanted import Fleet
from xtreemos.xtreemfs.protocol.messages import NO_COLUMN, FenceRow

log = logging.getLogger(__name__)

BATCH: Final = 256


def _disks_of(record: OsdRecord) -> tuple[int, bool]:
    return record.since, record.state == "failing"


class Missing:
    """See the module."""

    def __init__(self, osds: Osds) -> None:
        self._osds = osds
        self._sure: dict[str, tuple[int, bool]] = {}
        """OSD -> the state of its disks when all files were asked for."""
        self._rows: dict[str, list[FenceRow]] = {}
        self._unsure: set[str] = set()
        """OSDs of which not all is known this time."""

    def _is_doubted(self, kv: Kv, record: OsdRecord | None, born_ns: int) -> bool:
        if record is None or self._sure.get(record.node) == _disks_of(record):
            return False
        return record.state == "failing" or osd_stores.predates(kv, born_ns, record.node, record.since)

    def may_lack(self, kv: Kv, osds: Iterable[str], made_s: int, fleet: Fleet) -> bool:
        """Tell whether files on these OSDs, in a volume that was made at `made_s`, may have to be asked for now."""
        doubted = {osd for osd in osds if self._is_doubted(kv, fleet.records.get(osd), made_s * 10**9)}
        self._unsure |= {osd for osd in doubted if not fleet.is_heard(osd)}
        return any(map(fleet.is_heard, doubted))

    def note(self, kv: Kv, file: File, fleet: Fleet) -> None:
        """Look at a file: it may have to be asked for."""
        size = past.largest_size(kv, file.inode)
        for column, osds in enumerate(file.layout.columns()):
            for osd in osds if file.layout.column_bytes(size, column) else ():
                if self._is_doubted(kv, fleet.records.get(osd), file.inode.btime_ns):
                    self._rows.setdefault(osd, []).append(FenceRow(file.inode.ino, 0, column))

    async def ask(self, fleet: Fleet, *, all_told: bool = False) -> list[tuple[str, int]]:
        """Ask for what was noted if that is enough for a call; return rows (OSD, file that it lacks). `all_told`: no file is left to be noted."""
        found = []
        for osd in [osd for osd, rows in self._rows.items() if all_told or len(rows) >= BATCH]:
            rows = self._rows.pop(osd)
            try:
                while rows and fleet.is_heard(osd):
                    found += [(osd, ino) for ino, _digest in await self._lacking(osd, rows[:BATCH])]
                    del rows[:BATCH]
            except XosError as error:
                log.info("whether %s has all its copies is not known yet: %s", osd, error.line())
            if rows:
                self._unsure.add(osd)
        if all_told:
            self._sure |= {osd: _disks_of(record) for osd, record in fleet.records.items() if osd not in self._unsure}
            self._unsure.clear()
        return found

    async def is_gone(self, kv: Kv, file: File, record: OsdRecord, column: int) -> bool:
        """Tell whether a column went with a disk that its server has given up. XosError: the server does not say."""
        largest = msgspec.structs.replace(file.inode, size=past.largest_size(kv, file.inode))
        if not osd_stores.went_with_disk(kv, largest, file.layout, column, record.node, record.since):
            return False
        rows = [FenceRow(file.inode.ino, 0, column)]
        return any(digest == NO_COLUMN for _ino, digest in await self._lacking(record.node, rows))

    async def length(self, osd: str, ino: int, column: int) -> int:
        """Return how long a column is; 0 if it is not there. XosError."""
        return (await self._look(osd, [FenceRow(ino, 0, column)]))[0][1]

    async def _lacking(self, osd: str, rows: list[FenceRow]) -> list[tuple[int, bytes]]:
        """Return the files whose columns do not exist or cannot be opened. Only a digest tells that from an empty column."""
        empty = [row for row, length, _digest in await self._look(osd, rows) if not length]
        told = await self._look(osd, [FenceRow(row.ino, 0, row.column, digest=True) for row in empty])
        return [(row.ino, digest) for row, _length, digest in told if digest in {b"", NO_COLUMN}]

    async def _look(self, osd: str, rows: list[FenceRow]) -> list[tuple[FenceRow, int, bytes]]:
        found: list[tuple[FenceRow, int, bytes]] = []
        while left := rows[len(found) :]:
            told = await self._osds.fence(osd, tuple(left))
            found += [(row, column.length, column.digest) for row, column in zip(left, told, strict=False)]
        return found

    def again(self, osd: str) -> None:
        """Ask for all of an OSD's columns once more the next time."""
        self._unsure.add(osd)
        self._sure.pop(osd, None)
