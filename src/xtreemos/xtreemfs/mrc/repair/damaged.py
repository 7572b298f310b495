"""Which files have damaged replicas, as the object servers report it, or replicas that went with a disk."""

from __future__ import annotations

import logging
import math
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping
from typing import Final

from xtreemos.errors import XosError
from xtreemos.xtreemfs.model import OsdRecord
from xtreemos.xtreemfs.mrc.osds import Osds

log = logging.getLogger(__name__)

AGAIN_S: Final = 60.0
"""An object server with damage is asked again after so long: its count stays the same if one file is healed and another damaged."""
SOON_S: Final = 2.0
MISSING_MAX: Final = 100_000
"""Replicas on missing or replaced disks that are remembered. Repaired ones leave, so the oldest are those that cannot be repaired."""


class Damaged:
    """The damaged files of one metadata server. `is_at(ino, osd)` tells whether a file has a current replica on an OSD."""

    def __init__(self, osds: Osds, is_at: Callable[[int, str], bool]) -> None:
        self._osds, self._is_at = osds, is_at
        self._files: dict[str, set[int]] = {}
        self._asked: dict[str, tuple[int, float]] = {}
        """OSD -> the damaged blocks in its record when it was asked, and when to ask it again."""
        self._asking: set[str] = set()
        self._watched: set[str] = set()
        """The OSDs that may have to be asked: their records have changed, or they have a time in `_asked`."""
        self._news: set[int] = set()
        self._missing: OrderedDict[int, set[str]] = OrderedDict()

    def watch(self, osds: Collection[str]) -> None:
        """Note that the records of these servers have changed."""
        self._watched.update(osds)

    def due(self, records: Mapping[str, OsdRecord], now_s: float) -> list[OsdRecord]:
        """Return the object servers that should be asked now."""
        found = []
        for osd in self._watched - self._asking:
            blocks, at_s = self._asked.get(osd, (0, math.inf))
            if osd in records and (blocks != records[osd].damaged_blocks or now_s >= at_s):
                found.append(records[osd])
            elif osd not in records or at_s == math.inf:
                self._watched.remove(osd)
        return found

    async def ask(self, record: OsdRecord) -> None:
        """Ask an object server for its damaged files."""
        osd, wait_s = record.node, SOON_S
        self._asking.add(osd)
        try:
            rows = [row for row in await self._osds.damaged(osd) if row.kind == "damaged"]
            self._files[osd] = {row.ino for row in rows if self._is_at(row.ino, osd)}
            self._news |= self._files[osd]
            wait_s = AGAIN_S if rows or record.damaged_blocks else math.inf
        except XosError as error:
            log.info("what is damaged on %s is not known: %s", osd, error.line())
        finally:
            self._asking.discard(osd)
            self._asked[osd] = record.damaged_blocks, time.monotonic() + wait_s

    def note_missing(self, osd: str, ino: int) -> set[str]:
        """Note a replica that a server lacks without knowing it; return the servers of which one was forgotten for lack of room."""
        self._missing.setdefault(ino, set()).add(osd)
        return self._missing.popitem(last=False)[1] if len(self._missing) > MISSING_MAX else set()

    def at(self, ino: int) -> list[str]:
        """Return the object servers whose current replicas of a file are damaged."""
        osds = {osd for osd, inos in self._files.items() if ino in inos} | self._missing.get(ino, set())
        return [osd for osd in sorted(osds) if self._is_at(ino, osd)]

    def files(self) -> set[int]:
        """Return the files that have a damaged replica."""
        return {ino for ino in set(self._missing).union(*self._files.values()) if self.at(ino)}

    def take_news(self) -> set[int]:
        """Return the files that were reported since the last call."""
        found, self._news = self._news, set()
        return found

    def repeat(self) -> None:
        """Have `take_news` return all known files once more."""
        self._news.update(self._missing, *self._files.values())

    def healed(self, ino: int, osds: Collection[str]) -> None:
        """Note that a file is good on these servers. They are asked again soon, since they report a bounded number of files."""
        if not (left := self._missing.get(ino, set()).difference(osds)):
            self._missing.pop(ino, None)
        else:
            self._missing[ino] = left
        for osd in self._files.keys() & osds:
            self._files[osd].discard(ino)
            self._watched.add(osd)
            blocks, at_s = self._asked[osd]
            self._asked[osd] = blocks, min(at_s, time.monotonic() + SOON_S)

    def forget(self, ino: int) -> None:
        """Note that a file is gone, or has no replica any more where one was missing."""
        self._missing.pop(ino, None)
