"""A transient node's side of a pool: it leaves the VO while the job manager asks for that."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from xtreemos.errors import XosError
from xtreemos.foundation.util.async_tasks import until_one_ends

log = logging.getLogger(__name__)

LOOK_S: Final = 1.0
AGAIN_S: Final = 10.0


async def leave_when_asked(
    is_asked: Callable[[], bool], has_jobs: Callable[[], bool], leave: Callable[[], Awaitable[object]]
) -> None:
    """`leave` drains the node, which takes jobs again if that is cancelled."""

    async def until_withdrawn() -> None:
        while is_asked() or not has_jobs():  # an empty node is already writing back its data
            await asyncio.sleep(LOOK_S)

    while True:
        await asyncio.sleep(LOOK_S)
        if is_asked():
            try:
                await until_one_ends(leave(), until_withdrawn())
            except XosError as error:
                log.warning("this node is asked to leave, and cannot: %s", error)
            await asyncio.sleep(AGAIN_S)
