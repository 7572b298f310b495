"""Tells the directory whose heartbeats a metadata server needs (`roster`), and finds the object servers that store its replicas."""

from __future__ import annotations

import asyncio
from typing import Final

from xtreemos.xtreemfs import disks
from xtreemos.xtreemfs.mrc.machine import placements
from xtreemos.xtreemfs.mrc.methods.core import Core

LOOK_S: Final = 60.0
"""Less than `nodedirectory.UNUSED_S`."""
STEP: Final = 128


async def follow_for_ever(core: Core) -> None:
    """Keep the set of followed servers current. A new rule or a grant extends it at once; only this task shrinks it."""
    roster, directory = core.roster, core.directory
    roster.watchers.append(lambda osds: directory.use_osds(osds) if roster.is_scoped else None)
    while True:
        used = await _used(core) if (was_scoped := roster.is_scoped) else set()
        roster.keep_only(used, {disks.rule_of(record, directory.state) for record in core.volumes.values()})
        if roster.is_scoped:
            directory.use_osds(roster.followed)
        await _wait_for_change(core, was_scoped=was_scoped)


async def _wait_for_change(core: Core, *, was_scoped: bool) -> None:
    """Return after LOOK_S, or soon after the VO has become large or small."""
    for _second in range(int(LOOK_S)):
        if core.roster.is_scoped != was_scoped:
            return
        await asyncio.sleep(1.0)


async def _used(core: Core) -> set[str]:
    """Return the servers that have replicas, also those that were struck out."""
    used: set[str] = set()
    for count, placement in enumerate(placements.scan(core.journal.store.kv), 1):
        used |= placement.osds
        if count % STEP == 0:
            await asyncio.sleep(0)
    return used.union(core.state.struck_osds())
