"""Which files have damaged replicas, as the object servers report it."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable
from typing import Final

from xtreemos.errors import XosError
from xtreemos.xtreemfs.model import OsdRecord
from xtreemos.xtreemfs.mrc.osds import Osds

log = logging.getLogger(__name__)

AGAIN_S: Final = 60.0
"""An object server with damage is asked again after so long: its count stays the same if one file is healed and another damaged."""
SOON_S: Final = 2.0


class Damaged:
    """The damaged files of one metadata server. `is_at(ino, osd)` tells whether a file has a current replica on an OSD."""

    def __init__(self, osds: Osds, is_at: Callable[[int, str], bool]) -> None:
        self._osds, self._is_at = osds, is_at
        self._files: dict[str, set[int]] = {}
        self._asked: dict[str, tuple[int, float]] = {}
        """OSD -> the damaged blocks in its record when it was asked, and when to ask it again."""
        self._asking: set[str] = set()
        self._news: set[int] = set()

    def is_due(self, record: OsdRecord, now_s: float) -> bool:
        """Tell whether an object server should be asked now."""
        blocks, at_s = self._asked.get(record.node, (0, math.inf))
        return record.node not in self._asking and (blocks != record.damaged_blocks or now_s >= at_s)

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

    def at(self, ino: int) -> list[str]:
        """Return the object servers whose current replicas of a file are damaged."""
        return [osd for osd, inos in self._files.items() if ino in inos and self._is_at(ino, osd)]

    def files(self) -> set[int]:
        """Return the files that have a damaged replica."""
        return {ino for osd, inos in self._files.items() for ino in inos if self._is_at(ino, osd)}

    def take_news(self) -> set[int]:
        """Return the files that were reported since the last call."""
        found, self._news = self._news, set()
        return found

    def repeat(self) -> None:
        """Have `take_news` return all known files once more."""
        self._news.update(*self._files.values())

    def healed(self, ino: int, osds: Iterable[str]) -> None:
        """Note that a file is good on these servers. They are asked again soon, since they report a bounded number of files."""
        for osd in osds:
            self._files[osd].discard(ino)
            blocks, at_s = self._asked[osd]
            self._asked[osd] = blocks, min(at_s, time.monotonic() + SOON_S)
