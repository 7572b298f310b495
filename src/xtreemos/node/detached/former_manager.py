"""Finishes the jobs of a former manager: the one that this node had before it changed its site.

That manager keeps its rows, so the node goes on reporting to it, as a draining node, until the end of every job is acknowledged.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from xtreemos.errors import TryLater
from xtreemos.fabric.connection import Fabric
from xtreemos.foundation.jobd.reasons import REASON_SITE
from xtreemos.foundation.util.async_tasks import cancel_all, despite_full_disk
from xtreemos.node.detached.node_jobs import NodeJobs
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.client.site_access import SiteAccess
from xtreemos.vo.records import sites
from xtreemos.vo.records.grid_file import SiteEntry

log = logging.getLogger(__name__)

LOOK_S: Final = 1.0
QUIET_LOOKS: Final = 8
"""An order that was on its way while xosd restarted is repeated by then (`driver.ORDERS_S_MAX`)."""


def _site(runtime: VoRuntime, manager: str) -> sites.Site | None:
    return next((one for one in runtime.sites.values() if one.id == manager), None)


async def fabric_of(runtime: VoRuntime, manager: str) -> Fabric:
    """Return a connection to a former manager's fabric. `manager`: the id of a site, or "" for the core's."""
    if not manager:
        return runtime.core_fabric
    access = SiteAccess(
        SiteEntry(name=manager, id=manager, heads={}), lambda: runtime.issued, has_left=True, revoked=runtime.revoked
    )

    async def prepare() -> None:
        await runtime.synced.wait()
        if (record := _site(runtime, manager)) is None:
            raise TryLater("the site was removed", "")
        site = sites.described(record, await runtime.look_up(record.heads))
        access.go_by(site)
        fabric.set_servers(site.servers)
        await access.fetch()

    fabric = await Fabric.connect(dataclasses.replace(access.settings, prepare=prepare), access.credentials, wait_s=None)
    return fabric


async def finish(
    runtime: VoRuntime,
    manager: str,
    jobs: NodeJobs,
    fabric: Fabric,
    *,
    live: Mapping[str, RunningAttempt],
    done: Callable[[], Awaitable[None]],
) -> None:
    """Run `jobs` until nothing of that manager is left, then call `done`. The jobs of a fabric that is gone are killed."""
    async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        if manager:
            stack.push_async_callback(fabric.close)
        stack.enter_context(fabric.held())
        running = tasks.create_task(jobs.run())
        await runtime.synced.wait()
        quiet = 0
        while quiet < QUIET_LOOKS:
            await asyncio.sleep(LOOK_S)
            is_gone = bool(manager) and _site(runtime, manager) is None
            if is_gone and jobs.held:
                for job, attempt in jobs.held:
                    if orphan := live.get(f"{job}.{attempt}"):
                        log.info("%s", orphan.must_end(REASON_SITE))
                await despite_full_disk(lambda: jobs.give_up(list(jobs.held), REASON_SITE), "the end of a former site's jobs")
            quiet = quiet + 1 if await jobs.is_settled(is_manager_gone=is_gone) else 0
        await cancel_all([running])
    await despite_full_disk(done, "the removal of a former manager")
