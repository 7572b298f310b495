"""Switches a VO's reply guard (`fabric.guard`) on when all its core nodes have one, and off when one of an earlier release appears.

Such a core node could not read the registry of a guarded account while the upgraded ones are down.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from xtreemos.errors import XosError
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.model import PublicNode
from xtreemos.vo.sites import CORE_SITE

log = logging.getLogger(__name__)

LOOK_S: Final = 30.0


def wanted(has_guard: Sequence[bool | None]) -> bool | None:
    """Decide by the answers of the other core nodes, None for a silent one. The result None leaves the account as it is. Pure."""
    if False in has_guard:
        return False
    return None if None in has_guard else True


async def keep_for_ever(runtime: VoRuntime) -> None:
    """Keep the VO's account in step with the versions of its core nodes."""
    desk = (await runtime.wait_cda()).desk
    await runtime.synced.wait()
    while not runtime.is_out:
        others = [one for one in runtime.heads_of(CORE_SITE) if one.name != runtime.node]
        try:
            await desk.set_guard(is_on=wanted(await asyncio.gather(*(_has_guard(runtime, one) for one in others))))
        except XosError as error:
            log.info("VO %s: its reply guard is not set yet: %s", runtime.vo, error)
        await asyncio.sleep(LOOK_S)


async def _has_guard(runtime: VoRuntime, node: PublicNode) -> bool | None:
    try:
        return bool((await runtime.ask_node(node, "grid.facts", {})).get("guard"))
    except XosError as error:
        log.debug("VO %s: the version of core node %s is not known: %s", runtime.vo, node.name, error)
        return None
