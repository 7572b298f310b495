"""Replicas that were struck out only because their machine was silent become current again without being copied.

When a file's writer dies, nobody knows what a silent replica has. The strike records the digest of the replica that stays, and the
next writer erases it. A replica that comes back with that digest lacks nothing, so it serves even if all others are down by then.
"""

from __future__ import annotations

import logging

from xtreemos.errors import Unreachable, XosError
from xtreemos.xtreemfs.model import Replica, volume_of
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.osds import Osds
from xtreemos.xtreemfs.mrc.repair.wanted import Fleet
from xtreemos.xtreemfs.protocol.messages import FenceRow

log = logging.getLogger(__name__)


class Returning:
    """See the module."""

    def __init__(self, core: Core, osds: Osds) -> None:
        self._core, self._osds = core, osds
        self._absent: dict[str, int] = {}
        """OSD -> its last heartbeat when it failed to answer. It is asked again after the next one."""

    def is_back(self, replica: Replica, fleet: Fleet) -> bool:
        """Tell whether the servers of a replica are worth asking. `fleet` is that of the file's volume."""
        allowed = (osd not in fleet.barred and fleet.is_heard(osd) for osd in replica.osds)
        return all(allowed) and all(self._absent.get(osd) != fleet.records[osd].beat_at for osd in replica.osds)

    def take_returned(self, fleet: Fleet) -> list[str]:
        """Return the servers that failed to answer and have sent a heartbeat since, each once."""
        found = [osd for osd, beat_at in self._absent.items() if osd not in fleet.records or fleet.records[osd].beat_at != beat_at]
        for osd in found:
            del self._absent[osd]
        return found

    async def reinstate(self, ino: int, fleet: Fleet) -> bool:
        """Make the candidates current that have their digests; tell whether the layout has changed. The others are candidates no more."""
        core, is_changed = self._core, False
        for replica, digests in core.state.reinstatable(ino).items():
            if not self.is_back(replica, fleet):
                continue
            try:
                found = await self._digests(ino, replica, fleet)
            except XosError as error:
                log.info("the old replica of inode %x on %s is not compared yet: %s", ino, " ".join(replica.osds), error.line())
                continue
            layout = core.state.cold(ino).layout
            if layout is None or core.state.reinstatable(ino).get(replica) != digests:
                continue  # the file was written or removed meanwhile
            if found == digests:
                log.info("inode %x: the replica on %s lacks nothing, and is current again", ino, " ".join(replica.osds))
                is_changed |= core.execute(do.Copied(ino, layout.version, replica.osds, replica.past), volume_of(ino)) is not None
            else:
                core.execute(do.Strike(replica.osds, (ino,)))
        return is_changed

    async def _digests(self, ino: int, replica: Replica, fleet: Fleet) -> tuple[bytes, ...]:
        """Fence out the dead writer, whose requests may still be on their way, and return the digests of the columns."""
        epoch, found = self._core.leasing.new_epoch(), list[bytes]()
        await self._core.leasing.ordered(None)
        for column, osd in enumerate(replica.osds):
            try:
                found.append((await self._osds.fence(osd, (FenceRow(ino, epoch, column, digest=True),)))[0].digest)
            except Unreachable:
                self._absent[osd] = fleet.records[osd].beat_at
                raise
        return tuple(found)
