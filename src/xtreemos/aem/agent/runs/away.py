"""How a machine that is no node waits for a program's node. Usually the machine itself is away, so silence alone proves nothing.

A node counts as gone only when the fabric answers and the node does not, for GONE_S without a break.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import time
from collections.abc import Awaitable, Callable
from typing import Final

from xtreemos.aem.discovery.need import Need
from xtreemos.aem.discovery.nodes import GATHER_S, NodePool, NodesSilent
from xtreemos.errors import Unreachable, XosError
from xtreemos.foundation.cancelling import Tasks
from xtreemos.foundation.clocks import span
from xtreemos.vo.model import AWAY_S_MAX

log = logging.getLogger(__name__)

GONE_S: Final = 30.0
GONE_QUERIES: Final = 4
"""Time alone would do for a machine that has slept between two queries."""
AGAIN_S: Final = 0.5
AGAIN_S_MAX: Final = 4.0
END_AGAIN_S_MAX: Final = 600.0
HANG_UP_S: Final = 2.0


class Away:
    """Of one session. `confirm` returns if the fabric answers now, and raises Unreachable otherwise."""

    def __init__(self, pool: NodePool, confirm: Callable[[], Awaitable[None]]) -> None:
        self._pool = pool
        self._confirm = confirm
        self._beside = Tasks()

    async def wait_for(self, node: str, attach: Callable[[], Awaitable[None]]) -> str:
        """Call `attach` until it succeeds, and return ""; or return why waiting is in vain. Raises the node's or the VO's refusal."""
        clock_s = asyncio.get_running_loop().time
        began_s, pause_s = clock_s(), AGAIN_S
        missed_s: list[float] = []
        while True:
            is_last = clock_s() - began_s > AWAY_S_MAX
            try:
                await attach()
            except XosError as error:
                if not error.retry:
                    raise
            else:
                return ""
            missed_s = [*missed_s, clock_s()] if await self._is_missing(node) else []
            if len(missed_s) >= GONE_QUERIES and missed_s[-1] - missed_s[0] >= GONE_S:
                return f"node {node} is gone: the grid answers, but that node has not for {GONE_S:g} s"
            if is_last:
                return f"no contact with node {node} for {span(AWAY_S_MAX)}"
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, AGAIN_S_MAX)

    async def _is_missing(self, node: str) -> bool:
        try:
            await self._confirm()
            try:
                if await self._pool.ask(f"node=='{node}'", 1, GATHER_S, Need(enough=0)):
                    return False
            except NodesSilent:
                log.debug("no node answers; it may be the only one")
            await self._confirm()
        except Unreachable:
            return False
        return True

    def end_later(self, node: str, job: str) -> None:
        """End a job when its node can be reached again: the node would keep it for a user who has given it up."""
        self._beside.start(self._end(node, job), f"end {job}")

    async def _end(self, node: str, job: str) -> None:
        began_at = time.time()
        while (waited_s := time.time() - began_at) < AWAY_S_MAX:
            try:
                await self._pool.call(node, "job.signal", {"job": job, "signal": int(signal.SIGHUP), "tree": True})
                await asyncio.sleep(HANG_UP_S)
                await self._pool.call(node, "job.signal", {"job": job, "signal": int(signal.SIGKILL)})
            except XosError as error:
                if not error.retry:
                    log.info("job %s has ended already, or cannot be ended: %s", job, error)
                    return
                await asyncio.sleep(min(AGAIN_S + waited_s / 10, END_AGAIN_S_MAX))
            else:
                return
