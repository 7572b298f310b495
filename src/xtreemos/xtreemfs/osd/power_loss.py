"""Tracks which MRCs have checked this OSD's replicas since a power loss. Until then, replicated files are not read here.

After a power loss, a column may lack unsynced bytes that another replica has. Each MRC compares the replicas of its files and
strikes out the incomplete ones. A file in a memory file system lists the MRCs that have done so; like the unsynced bytes, that file
is lost with the power.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import defaultdict
from pathlib import Path

import msgspec

from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.xtreemfs.auth.capability import is_before
from xtreemos.xtreemfs.osd.boots import Boot

log = logging.getLogger(__name__)


class _Told(msgspec.Struct):
    boot: str = ""
    since_s: int = 0
    """When this boot was first seen, seconds since 1970."""
    mrcs: list[str] = []


class Judged:
    """See the module. `file` belongs on no disk."""

    def __init__(self, boot: Boot, file: Path | None, now_s: int) -> None:
        self._boot, self._file = boot, file
        self._told = _Told()
        self._heard = defaultdict[str, asyncio.Event](asyncio.Event)
        if file is not None and file.exists():
            try:
                self._told = msgspec.json.decode(file.read_bytes(), type=_Told)
            except (OSError, msgspec.MsgspecError) as error:
                log.warning("which metadata servers know what was lost is forgotten: %s", error)
        self._look(now_s)

    @property
    def since_s(self) -> int:
        """Since when the MRCs' verdicts are remembered."""
        return self._told.since_s

    def _look(self, now_s: int) -> None:
        if self._told.boot != self._boot.name:
            self._told = _Told(self._boot.name, now_s)
            self._write()

    def note(self, mrc: str, boot: str, now_s: int) -> None:
        """An MRC knows what was lost before this boot."""
        self._look(now_s)
        if boot == self._boot.name and mrc not in self._told.mrcs:
            self._told.mrcs.append(mrc)
            self._write()

    def note_store_known(self, mrc: str) -> None:
        """An MRC knows this store's identity, so its new capabilities fit the store."""
        self._heard[mrc].set()

    async def wait_store_known(self, mrc: str, within_s: float) -> None:
        """Wait until this process has heard that an MRC knows this store's identity; at most `within_s`."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._heard[mrc].wait(), max(0.0, within_s))

    def may_lack(self, mrc: str, there_s: int, now_s: int) -> bool:
        """Whether a column of an MRC's file, which may have bytes since `there_s`, may lack some that another copy has.

        It may unless it is certainly younger than this boot: the two times are whole seconds, and of two clocks.
        """
        self._look(now_s)
        return not is_before(self._told.since_s, there_s) and mrc not in self._told.mrcs

    def _write(self) -> None:
        if self._file is not None:
            try:
                write_atomically(self._file, msgspec.json.encode(self._told))
            except OSError as error:  # then they are asked again after our next start
                log.warning("which metadata servers know what was lost is not remembered: %s", error)
