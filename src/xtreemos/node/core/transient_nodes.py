"""Asks each site's job manager which transient nodes are silent, for `vo/cda/nodes/transient.py`.

Only the core node that runs the core's job manager asks.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from typing import Final

import msgspec

from xtreemos.errors import XosError
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.cda.nodes.transient import SilenceCounter
from xtreemos.vo.model import PublicNode
from xtreemos.vo.records.sites import CORE_SITE

log = logging.getLogger(__name__)

LOOK_S: Final = 5.0


async def remove_silent_for_ever(runtime: VoRuntime) -> None:
    """Look at the VO's transient nodes until this core node is taken out."""
    counter = SilenceCounter((await runtime.wait_cda()).desk, runtime.audit, time.monotonic)
    unfinished: set[str] | None = None  # the sites that may have a record; None: not read in this term
    while not runtime.is_out:
        await asyncio.sleep(LOOK_S)
        if runtime.manager is None or not runtime.manager.leads or runtime.clock_off_s:  # revocations are dated by this clock
            counter.interrupt()
            unfinished = None
            continue
        try:
            unfinished = await _look(runtime, counter, set(await counter.sites()) if unfinished is None else unfinished)
        except XosError as error:
            log.warning("VO %s: silent transient nodes are not removed now: %s", runtime.vo, error)
            counter.interrupt()
            unfinished = None


async def _look(runtime: VoRuntime, counter: SilenceCounter, unfinished: set[str]) -> set[str]:
    """Look at each site that has transient nodes or is `unfinished`, and return those that may have a record now."""
    by_site = defaultdict[str, list[PublicNode]](list, {site: [] for site in unfinished})
    for node in runtime.nodes.values():
        if node.transient_s:
            by_site[runtime.site_of(node.name)].append(node)
    answers = await asyncio.gather(*(_silent_among(runtime, site, nodes) for site, nodes in by_site.items()))
    for site, silent in zip(by_site, answers, strict=True):
        await counter.look(site, silent)
    return {site for site, nodes in by_site.items() if nodes}


async def _silent_among(runtime: VoRuntime, site: str, nodes: list[PublicNode]) -> list[PublicNode] | None:
    """Return None if no manager tells. A head is believed only about the nodes of its own site."""
    if not nodes:
        return []
    if site == CORE_SITE:
        names = runtime.silent_transient_nodes()
    else:
        answers = await asyncio.gather(*(_ask(runtime, head) for head in runtime.heads_of(site)))
        names = next((one for one in answers if one is not None), None)
    return None if names is None else [node for node in nodes if node.name in names]


async def _ask(runtime: VoRuntime, head: PublicNode) -> set[str] | None:
    try:
        answer = await asyncio.wait_for(runtime.ask_node(head, "health.silent", {}), LOOK_S)
        return None if answer is None else msgspec.convert(answer, set[str])
    except (XosError, TimeoutError, msgspec.ValidationError) as error:
        log.debug("VO %s: %s does not name its silent transient nodes: %r", runtime.vo, head.name, error)
        return None
