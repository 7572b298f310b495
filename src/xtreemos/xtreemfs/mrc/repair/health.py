"""`mrc.health`: how many files of this metadata server need attention, and on request which."""

from __future__ import annotations

import itertools
from collections.abc import Container, Iterable

from xtreemos.errors import PermissionRefused
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.xtreemfs.model import FILE_BYTES_MAX, volume_of
from xtreemos.xtreemfs.mrc.machine import placements
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.methods.snapshots import lack_of_room
from xtreemos.xtreemfs.mrc.repair.driver import Repairing
from xtreemos.xtreemfs.mrc.repair.paths import paths_of
from xtreemos.xtreemfs.mrc.repair.survey import trouble_of
from xtreemos.xtreemfs.mrc.restore.driver import Restore
from xtreemos.xtreemfs.protocol.calls import message_of
from xtreemos.xtreemfs.protocol.health import LATE_S, REASONS_MAX, AskHealth, FileCounts, Health
from xtreemos.xtreemfs.protocol.messages import Who
from xtreemos.xtreemfs.protocol.repair import NAMED_MAX


class Reporting:
    """Serves `mrc.health` from what repair knows."""

    def __init__(self, core: Core, repairing: Repairing, restore: Restore) -> None:
        self._core, self._repairing, self._restore = core, repairing, restore

    def handlers(self) -> dict[str, Handler]:
        """Return method -> handler."""
        return {"mrc.health": self._health}

    async def _health(self, call: ServerCall) -> Health:
        """For every node of the VO; paths for a member, see `AskHealth`."""
        core, repairing, m = self._core, self._repairing, message_of(call.params, AskHealth)
        paths = await self._paths(self._shown(call, m.who)) if m.paths else []
        volumes = (core.volumes if self._is_core_root(call, m.who) else self._shown(call, m.who)) if m.inos else ()
        named = await self._named(ino for ino in m.inos if volume_of(ino) in volumes)
        fleet = repairing.fleet(silent_s=LATE_S)
        survey = await (repairing.survey() if fleet.silent == repairing.fleet().silent else repairing.count(fleet))
        failing = repairing.failing()
        files = FileCounts(
            all=survey.files,
            unreachable=survey.unreachable,
            short=survey.short,
            damaged=len(repairing.damaged.files()),
            outside=survey.outside,
            stuck=survey.stuck,
            failing=len(failing),
            partial=len(repairing.partial()),
            lost=len(self._lost_names()) + len(self._restore.lost_snapshots()),
        )
        reasons = tuple(itertools.islice(dict.fromkeys(failing.values()), REASONS_MAX))
        removed_bytes = min(survey.removed_bytes, FILE_BYTES_MAX)
        found = Health(
            files=files,
            removed_bytes=removed_bytes,
            reasons=reasons,
            paths=tuple(paths),
            lack_of_room=lack_of_room(core),
            named=tuple(named.items()),
            answered=self._restore.answered(LATE_S),
        )
        return await core.leasing.ordered(found, call)

    def _lost_names(self) -> list[int]:
        """Return the lost files that are still to be removed."""
        inodes = map(self._core.raw_state.find_inode, self._restore.lost())
        return [inode.ino for inode in inodes if inode is not None and inode.nlink]

    def _shown(self, call: ServerCall, who: Who) -> Container[int]:
        """Return the volumes whose paths a member may see. PermissionRefused: the caller is no member."""
        core, actor = self._core, self._core.actors.get(call.peer, who)
        if not actor.user or actor.guest_of:
            raise PermissionRefused("paths are shown to members of the VO only", "log in first")
        scope = None if actor.is_admin else core.actors.scope(call.peer, actor)
        shown = (record for record in core.volumes.values() if actor.is_admin or record.owner == actor.user)
        return {record.id for record in shown if scope is None or record.name in scope}

    def _is_core_root(self, call: ServerCall, who: Who) -> bool:
        """Tell whether a core node asks for itself. It stores the names anyway."""
        core, actor = self._core, self._core.actors.get(call.peer, who)
        is_core = call.caller.uid == 0 if call.caller.kind == "local" else core.node_of(call) in core.directory.state.mrcs_at("")
        return is_core and not actor.user and not actor.guest_of

    async def _paths(self, volumes: Container[int]) -> list[tuple[str, str]]:
        """Return files of these volumes with what is wrong with them; failing and damaged files have priority."""
        repairing, kv = self._repairing, self._core.journal.store.kv
        known = dict.fromkeys(repairing.partial(), "a replica lacks a snapshot")
        known |= dict.fromkeys(repairing.damaged.files(), "a replica is damaged")
        known |= {ino: f"repair fails: {reason}" for ino, reason in repairing.failing().items()}
        without_data = self._restore.without_data()
        known |= dict.fromkeys(self._lost_names(), "it has no data since the metadata was restored")
        troubles = dict(itertools.islice((row for row in known.items() if volume_of(row[0]) in volumes), NAMED_MAX))
        async for placement, record in repairing.placements():
            if record.id in volumes and len(troubles) < NAMED_MAX:
                words = trouble_of(placement.layout, placement.wish or record.policy.copies, repairing.fleet(record.id, LATE_S))
                for ino in placements.files(kv, placement, 0, NAMED_MAX - len(troubles)) if words else ():
                    if ino not in without_data:
                        troubles.setdefault(ino, words)
        snapshots = [
            (
                f"{self._core.volumes[volume].name}/.snapshots/{name}",
                "it was removed after the backup of the metadata, and is unreadable",
            )
            for volume, name in self._restore.lost_snapshots()
            if volume in volumes
        ]
        return [*snapshots, *((path, troubles[ino]) for ino, path in (await self._named(troubles)).items())][:NAMED_MAX]

    async def _named(self, inos: Iterable[int]) -> dict[int, str]:
        core, found = self._core, dict[int, str]()
        for volume, some in itertools.groupby(sorted(inos), volume_of):
            if (record := core.volumes.get(volume)) is not None:
                found |= await paths_of(core.journal.store.kv, record, set(some), NAMED_MAX)
        return found
