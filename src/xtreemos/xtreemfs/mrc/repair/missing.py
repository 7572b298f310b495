"""Copies that are not where they should be: an object server was made anew, with empty disks, and is heard of as if nothing had happened.

The directory says since when a server's disks are what they are. It is asked once, after each start of ours, for its columns of files that are older.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final

from xtreemos.errors import XosError
from xtreemos.xtreemfs.capability import is_before
from xtreemos.xtreemfs.model import Layout
from xtreemos.xtreemfs.mrc.machine.model import Inode
from xtreemos.xtreemfs.mrc.osds import Osds
from xtreemos.xtreemfs.mrc.repair.wanted import Fleet
from xtreemos.xtreemfs.protocol import FenceRow

log = logging.getLogger(__name__)

BATCH: Final = 256


class Missing:
    """See the module."""

    def __init__(self, osds: Osds) -> None:
        self._osds = osds
        self._sure: dict[str, int] = {}
        """OSD -> since when it has had its disks, when all older files were asked for."""
        self._rows: dict[str, list[FenceRow]] = {}
        self._unsure: set[str] = set()
        """OSDs of which not all is known this time."""

    def may_lack(self, osds: Iterable[str], made_s: int, fleet: Fleet) -> bool:
        """Tell whether files on these OSDs, in a volume that was made at `made_s`, may have to be asked for now."""
        records = (record for osd in osds if (record := fleet.records.get(osd)) is not None)
        doubted = {
            record.node for record in records if self._sure.get(record.node) != record.since and is_before(made_s, record.since)
        }
        self._unsure |= {osd for osd in doubted if not fleet.is_heard(osd)}
        return any(map(fleet.is_heard, doubted))

    def note(self, inode: Inode, layout: Layout, fleet: Fleet) -> None:
        """Look at a file: it may have to be asked for."""
        made_s = inode.btime_ns // 10**9
        for column, osds in enumerate(layout.columns()):
            if layout.column_bytes(inode.size, column):
                for osd in osds:
                    record = fleet.records.get(osd)
                    if record is not None and self._sure.get(osd) != record.since and is_before(made_s, record.since):
                        self._rows.setdefault(osd, []).append(FenceRow(inode.ino, 0, column))

    async def ask(self, fleet: Fleet, *, all_told: bool = False) -> list[tuple[str, int]]:
        """Ask for what was noted if that is enough for a call; return rows (OSD, file that it lacks). `all_told`: no file is left to be noted."""
        found = []
        for osd in [osd for osd, rows in self._rows.items() if all_told or len(rows) >= BATCH]:
            rows = self._rows.pop(osd)
            try:
                while rows and fleet.is_heard(osd):
                    told = await self._osds.fence(osd, tuple(rows[:BATCH]))
                    if empty := [row.ino for row, column in zip(rows, told, strict=False) if not column.length]:
                        damaged = {row.ino for row in await self._osds.damaged(osd) if row.kind == "damaged"}
                        found += [(osd, ino) for ino in empty if ino not in damaged]  # a damaged column is healed in its place
                    del rows[: len(told)]
            except XosError as error:
                log.info("whether %s has all its copies is not known yet: %s", osd, error.line())
            if rows:
                self._unsure.add(osd)
        if all_told:
            self._sure |= {osd: record.since for osd, record in fleet.records.items() if osd not in self._unsure}
            self._unsure.clear()
        return found

    def again(self, osd: str) -> None:
        """Ask for all of an OSD's columns once more the next time."""
        self._unsure.add(osd)
        self._sure.pop(osd, None)
