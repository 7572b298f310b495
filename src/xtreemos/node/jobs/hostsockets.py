"""Tells the node's sandboxes which of the owner's sockets and FIFOs to keep out. `foundation.hostsockets` has the method."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from pathlib import Path
from typing import Final

from xtreemos.foundation import hostsockets
from xtreemos.foundation.jobd.model import SERVICE_DATA
from xtreemos.foundation.mountinfo import mount_list, mount_rows
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.sandbox import probe_system
from xtreemos.node.component import Component
from xtreemos.node.jobs.sandbox import Sandboxes
from xtreemos.node.jobs.spares import Spares

log = logging.getLogger(__name__)

LOOK_S: Final = 5.0
SEARCH_S: Final = 600.0
STARTUP_S: Final = 2.0
"""xosd waits this long for the first search, which a dead file server can delay."""
MASKS_MAX: Final = 256
"""Each mask is a mount in every sandbox."""


class HostSockets(Component):
    """All searching is done in the background, so that a start pays nothing for it."""

    def __init__(self, paths: NodePaths, sandboxes: Sandboxes, spares: Spares) -> None:
        self._paths = paths
        self._sandboxes = sandboxes
        self._spares = spares
        self._system = probe_system()
        self._masked: dict[str, int] = {}
        self._searched_s = -math.inf
        self._first: asyncio.Task[None] | None = None

    async def startup(self) -> None:
        overlaps = any(map(self._paths.run.resolve().is_relative_to, SERVICE_DATA))  # the kernel refuses a layer inside another
        empty = Path("/run/xtreemos-empty") if overlaps else self._paths.run / "empty"
        self._system, trouble = hostsockets.screened(self._system, empty)
        if trouble:
            log.warning("jobs see only some folders of /var/lib and /var/cache, because overlayfs fails there: %s", trouble)
        self._sandboxes.screen(self._system, ())
        self._first = asyncio.create_task(self._look())
        await asyncio.wait([self._first], timeout=STARTUP_S)

    async def run(self) -> None:
        assert self._first is not None
        await self._first
        while True:
            await asyncio.sleep(LOOK_S)
            await self._look()

    async def _look(self) -> None:
        try:
            found = await asyncio.to_thread(self._find)
        except OSError as error:
            log.warning("cannot search the system folders for sockets: %s", error)
            return
        if found != self._masked:
            self._masked = found
            if len(found) > MASKS_MAX:
                log.warning("jobs can reach %d sockets or FIFOs, such as %s", len(found) - MASKS_MAX, max(found))
            self._sandboxes.screen(self._system, tuple(found)[:MASKS_MAX])
            self._spares.discard(lambda _spare: True)  # a socket that was made anew has lost its mask

    def _find(self) -> dict[str, int]:
        paths = {*self._masked, *hostsockets.bound_paths(os.fsdecode(Path("/proc/net/unix").read_bytes()))}
        mounts = list(mount_rows(mount_list()))
        if time.monotonic() - self._searched_s > SEARCH_S:
            self._searched_s = time.monotonic()
            skipped = {str(self._paths.dir), *(row.place for row in mounts)}
            paths.update(path for folder in hostsockets.SEARCHED for path in hostsockets.search(folder, skipped))
        of_owner = (path for path in hostsockets.on_local_disks(paths, mounts) if not path.startswith(f"{self._paths.dir}/"))
        return hostsockets.exposed(of_owner, set(self._system.folders).difference(SERVICE_DATA))
