"""Ends foreground programs whose agent stays away for longer than it has asked for (`JobSpec.away_s`) or the owner allows.

An agent has left when its connection has ended; the kernel ends one whose other end is silent (see fabric/rpcsockets.py).
A program that may be started again elsewhere is frozen meanwhile (`foreground_leases`). If it cannot be, it is killed here.
"""

from __future__ import annotations

import asyncio
import logging
import math
import signal
from typing import TYPE_CHECKING

from xtreemos.aem.recovery.timeouts import FENCE_S
from xtreemos.errors import XosError
from xtreemos.foundation.clocks import boot_clock_s

if TYPE_CHECKING:
    from xtreemos.node.jobs.local import LocalJobs

log = logging.getLogger(__name__)

KEEP_ENDED_S = 3600.0  # an ended program's streams wait this long for an agent that comes back
ORPHAN_S = 60.0
LOOK_S = 1.0
IDLE_LOOK_S = 5.0  # a node without jobs wakes up less often; still twice before the first of them may be an orphan


def signal_due(leased: bool, away_s: float, wait_s: float = ORPHAN_S, *, freezes: bool = False) -> int:
    """Return the signal that is due to a program whose agent left so long ago, or 0. `leased`: it may be started elsewhere."""
    if leased:
        return signal.SIGKILL if away_s > (wait_s if freezes else FENCE_S) else 0
    return 0 if away_s <= wait_s else signal.SIGHUP if away_s <= wait_s + ORPHAN_S else signal.SIGKILL


async def reap(jobs: LocalJobs) -> None:
    """End what is due, for ever."""
    alone: set[str] = set()
    while True:
        await asyncio.sleep(LOOK_S if jobs.live else IDLE_LOOK_S)
        before, alone = alone, set()
        for running in list(jobs.live.values()):
            if running.detached or running.attached or running.arrives or not running.started.is_set():
                continue
            alone.add(running.key)
            if running.key not in before:
                continue  # who has waited for its start may be just about to join it
            away_s = boot_clock_s() - running.left_s
            wait_s = max(ORPHAN_S, min(running.away_s, jobs.away_bounds().wait_s))
            freezes = running.lease.ends_s < math.inf
            if (running.subleased or (running.anchor and running.anchor.is_leased)) and not freezes and running.exit is None:
                wait_s = ORPHAN_S  # nothing else keeps it from running beside its parent's next attempt
            try:
                if running.exit is not None:
                    if away_s > max(KEEP_ENDED_S, wait_s):
                        await jobs.forget(running)
                elif number := signal_due(running.leased, away_s, wait_s, freezes=freezes):
                    log.info("%s: no agent for %.0f s; ending it", running.key, away_s)
                    running.abandoned(wait_s)
                    await jobs.signal(running, number, tree=True)
            except XosError as error:
                log.warning("%s: %s", running.key, error)
