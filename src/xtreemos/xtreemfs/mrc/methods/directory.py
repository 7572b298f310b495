"""What the VO's directory (DIR) is told of the volumes of this server, and what users hear while it cannot be told, as without most core nodes.

This server's store decides what a volume is; DIR follows. What it did not take is told again until it does (`Telling.all`), also after a restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
from collections.abc import AsyncIterator
from typing import Final
from weakref import WeakValueDictionary

from msgspec.structs import replace

from xtreemos.errors import EXIT_UNREACHABLE, TryLater, XosError
from xtreemos.xtreemfs.errors import FsError, Untold
from xtreemos.xtreemfs.model import VolumeRecord
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import past
from xtreemos.xtreemfs.mrc.machine.model import Volume
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.methods.events import Events

log = logging.getLogger(__name__)

MAKE_S: Final = 3.0  # for DIR to take a new volume; mounts ask another server after 4 s
CHANGE_S: Final = 7.0  # for it to take a change; a removal tells it twice, and mounts wait 15 s


@contextlib.asynccontextmanager
async def told_or(refusal: XosError) -> AsyncIterator[None]:
    """Raise `refusal` if DIR is not told in time."""
    try:
        async with asyncio.timeout(CHANGE_S):
            yield
    except (XosError, TimeoutError) as error:
        raise refusal from error


def not_removed(name: str) -> TryLater:
    """Return what is said if DIR cannot be told anything before a volume is removed."""
    return TryLater(
        f"volume {name} is not removed: the VO's directory cannot be told now", "try again when most core nodes are back"
    )


class Telling:
    """Writes the records of this server's volumes."""

    def __init__(self, core: Core, events: Events) -> None:
        self._core = core
        self._events = events
        self._turns: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()
        """By volume: held by the task that writes its record."""

    async def make(self, row: Volume) -> VolumeRecord:
        """Make a new volume known to DIR for a user who waits. Raises FsError as `_new`; Untold: it is there, and known later."""
        try:
            async with asyncio.timeout(MAKE_S):
                record = await self._new(row)
            return await self._core.leasing.ordered(record)  # outside the limit: a slow disk is no absent DIR
        except FsError:
            raise
        except (XosError, TimeoutError) as error:
            raise Untold(f"volume {row.record.name} is made") from error

    async def _new(self, row: Volume) -> VolumeRecord:
        """Make a new volume known to DIR; if the name was given away there meanwhile, the volume goes again.

        Raises:
            FsError(EEXIST): see above; a home that another MRC made is no error. What DIR raises: told again later.
        """
        core, record = self._core, row.record
        try:
            await core.directory.put(record)
        except FsError as error:
            if error.errno != errno.EEXIST:
                raise
            core.note_volume(core.execute(do.RemoveVolume(record.id, force=True)))
            await core.leasing.ordered(None)
            other = core.directory.state.volumes.get(record.name)
            if record.kind == "home" and other is not None and other.owner == record.owner:
                return other
            raise
        core.note_volume(core.execute(do.VolumeTold(record.id)))
        return record

    async def change(self, volume: int) -> None:
        """Make known to DIR what a volume is now; one after the other, or an older record could arrive last. Raises what DIR does: told again later."""
        async with self._turns.setdefault(volume, asyncio.Lock()):
            row = self._core.state.find_volume(volume)
            if row is not None and row.state in ("live", "gone"):
                await self._core.directory.put(row.record)

    async def all(self) -> None:
        """Tell DIR what a crash or its absence left untold: new volumes, and those that were changed or removed.

        What DIR knows to be removed goes here, too: this store was put back from a copy that still had it, or the volume was given up in our absence.
        """
        known = self._core.directory.state.volumes
        for row in self._core.state.volumes():
            told = known.get(row.record.name)
            if row.record.id in self._core.moving.closed:
                continue
            if told is not None:
                told = replace(told, move=row.record.move)  # that field is the directory's own
            try:
                if row.state == "live" and told is not None and told.id == row.record.id:
                    row = self._without_removed(row, told)  # noqa: PLW2901  # the same volume
                if row.state != "gone" and told is not None and told.removed and told.id == row.record.id:
                    self._core.note_volume(self._core.execute(do.RemoveVolume(row.record.id, force=True)))
                    self._events.drop(row.record.id)
                elif row.state == "new":
                    await self._new(row)
                    await self._core.leasing.ordered(None)
                elif row.state == "gone" or (told is not None and told.id == row.record.id and told != row.record):
                    await self.change(row.record.id)
            except XosError as error:
                if self._core.site and error.exit_code == EXIT_UNREACHABLE:  # a site may be cut off for days
                    log.debug("the core nodes were not told of volume %s: %s", row.record.name, error)
                    return
                log.warning("DIR was not told of volume %s: %s", row.record.name, error)

    def _without_removed(self, row: Volume, told: VolumeRecord) -> Volume:
        """Remove the snapshots that DIR knows to be removed: object servers have deleted what they kept for them."""
        gone = {place.number for place in row.record.snapshots if place.number <= told.snapshots_until} - {place.number for place in told.snapshots}
        for snapshot in past.of_volume(self._core.journal.store.kv, row.record.id):
            if snapshot.number in gone and not snapshot.going:
                row = self._core.execute(do.DropSnapshot(row.record.id, snapshot.name))
                self._core.note_volume(row)
        return row
