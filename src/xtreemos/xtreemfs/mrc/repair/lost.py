"""`mrc.onlyat`, `mrc.ownonlyat`: the files that are lost with some object servers, because no other replica can be read."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Container
from typing import Final

from xtreemos.errors import PermissionRefused
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.xtreemfs.model import Layout, volume_of
from xtreemos.xtreemfs.mrc.machine import past, placements
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.repair.driver import Repairing
from xtreemos.xtreemfs.mrc.repair.paths import paths_of
from xtreemos.xtreemfs.mrc.repair.wanted import Fleet
from xtreemos.xtreemfs.protocol.calls import message_of
from xtreemos.xtreemfs.protocol.repair import NAMED_MAX, Only, OnlyAt

STEP: Final = 256


def is_lost_with(osds: set[str], layout: Layout, fleet: Fleet) -> bool:
    """Tell whether a file has a replica on these servers, and no other one whose servers are all up and in the VO. Pure."""

    def is_readable(osd: str) -> bool:
        return osd not in osds and fleet.is_heard(osd) and fleet.records[osd].state != "away"

    return not osds.isdisjoint(layout.osds) and not any(all(map(is_readable, replica.osds)) for replica in layout.replicas)


class Lost:
    """The methods; `handlers` is their table. `refuse` audits who may not ask."""

    def __init__(self, core: Core, repairing: Repairing, refuse: Callable[[str, str, str], None]) -> None:
        self._core, self._repairing, self._refuse = core, repairing, refuse

    def handlers(self) -> dict[str, Handler]:
        """Return method -> handler."""
        return {"mrc.onlyat": self._only_at, "mrc.ownonlyat": self._own_only_at}

    async def _only_at(self, call: ServerCall) -> Only:
        """For administrators: it names files of everybody."""
        core, m = self._core, message_of(call.params, OnlyAt)
        if not core.actors.get(call.peer, m.who).is_admin:
            self._refuse(str(call.caller), call.method, "not an administrator")
            raise PermissionRefused("that is for administrators of the VO")
        found, names = await self._files(core.volumes, m), list[str]()
        for volume, inos in itertools.groupby(sorted(found), volume_of):
            if len(names) < NAMED_MAX and (record := core.volumes.get(volume)) is not None:
                names += (await paths_of(core.journal.store.kv, record, set(inos), NAMED_MAX - len(names))).values()
        return await core.leasing.ordered(Only(len(found), sum(found.values()), tuple(names), len(m.others)), call)

    async def _own_only_at(self, call: ServerCall) -> Only:
        """For any member: only the volumes that the member owns are scanned."""
        core, m = self._core, message_of(call.params, OnlyAt)
        actor = core.actors.get(call.peer, m.who)
        own = [record for record in core.volumes.values() if record.owner == actor.user and not actor.guest_of]
        scope = core.actors.scope(call.peer, actor)
        own = [record for record in own if scope is None or record.name in scope]
        sizes = (await self._files({record.id for record in own}, m)).values()
        return await core.leasing.ordered(Only(len(sizes), sum(sizes), other_count=len(m.others)), call)

    async def _files(self, volumes: Container[int], asked: OnlyAt) -> dict[int, int]:
        """Return the files of these volumes and of their snapshots that are lost with the named servers, with their lengths."""
        kv, found = self._core.journal.store.kv, dict[int, int]()
        osds, fleet = {asked.osd, *asked.others}, self._repairing.fleet()
        async for placement, _record in self._repairing.placements():
            if placement.volume in volumes and is_lost_with(osds, placement.layout, fleet):
                for count, ino in enumerate(placements.all_files(kv, placement)):
                    if count % STEP == 0:
                        await asyncio.sleep(0)
                    if (file := placements.find(kv, ino)) is None:
                        continue
                    size = file.inode.size or past.largest_size(kv, file.inode)
                    if size or self._core.state.writers_of(ino):  # a writer reports sizes late
                        found[ino] = size
        return found
