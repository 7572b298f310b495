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
        self._found: dict[str, int] = {}
        self._masks: dict[str, int | None] = {}
        """With the number of each socket or FIFO (see `hostsockets.exposed`), and None for a folder."""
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
            self._found = await asyncio.to_thread(self._find)
            paths = await asyncio.to_thread(hostsockets.covering, self._found, MASKS_MAX)
        except OSError as error:
            log.warning("cannot search the system folders for sockets: %s", error)
            return
        masks = {path: self._found.get(path) for path in paths}
        if masks != self._masks:
            for folder in masks.keys() - self._found.keys() - self._masks.keys():
                log.warning("jobs see %s as empty, because it has too many sockets or FIFOs to mask each", folder)
            self._masks = masks
            self._sandboxes.screen(self._system, tuple(masks))
            self._spares.discard(lambda _spare: True)  # a socket that was made anew has lost its mask

    def _find(self) -> dict[str, int]:
        paths = {*self._found, *hostsockets.bound_paths(os.fsdecode(Path("/proc/net/unix").read_bytes()))}
        mounts = list(mount_rows(mount_list()))
        if time.monotonic() - self._searched_s > SEARCH_S:
            self._searched_s = time.monotonic()
            skipped = {str(self._paths.dir), *(row.place for row in mounts)}
            paths.update(path for folder in hostsockets.SEARCHED for path in hostsockets.search(folder, skipped))
        of_owner = (path for path in hostsockets.on_local_disks(paths, mounts) if not path.startswith(f"{self._paths.dir}/"))
        return hostsockets.exposed(of_owner, set(self._system.folders).difference(SERVICE_DATA))
