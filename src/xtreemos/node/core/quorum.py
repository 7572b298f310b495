"""Decides when a grid grows from one core node to three, and restarts xosd for it. The steps themselves are in `growing`."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from xtreemos.fabric.caller import CallerKind
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation.util.async_tasks import despite_full_disk
from xtreemos.node.component import Component
from xtreemos.node.context import Node
from xtreemos.node.core import growing
from xtreemos.node.jobs.service import guarded
from xtreemos.node.vo.runtime import VoRuntime

log = logging.getLogger(__name__)


class Quorum(Component):
    """`grows` is true from the decision until the restarted daemon has carried it out."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.grows = growing.noted(node.paths) is not None

    def methods(self) -> dict[str, Handler]:
        node: frozenset[CallerKind] = frozenset({"node"})
        return {"core.ready": guarded(node, self._ready), "core.enlist": guarded(node, self._enlist)}

    async def finish_startup(self) -> None:
        node = self._node
        if self.grows:  # programs and their agents go on meanwhile
            node.take_config(
                await despite_full_disk(lambda: growing.grow(node.paths, node.config, node.vos), "the growth of the fabric")
            )
            self.grows = False
            for runtime in node.vos.values():
                self.look(runtime)

    def look(self, runtime: VoRuntime) -> None:
        """Begin to grow if the VO has enough candidates."""
        config = self._node.config
        if not self.grows and growing.wanted(config, growing.candidates(config, runtime)):
            self.grows = True
            self._node.spawn(self._prepare(runtime), "prepare to grow")

    async def _prepare(self, runtime: VoRuntime) -> None:
        plan = await growing.wait_candidates(self._node.config, runtime)
        await despite_full_disk(lambda: asyncio.to_thread(growing.note, self._node.paths, plan), "the growth of the fabric")
        log.info("three core nodes are there: the fabric grows")
        self._node.start_anew()  # carried out by the next start, before the VO's services write anything

    async def _ready(self, call: ServerCall) -> Any:
        """`core.ready` of a node: `{ready}`, whether this machine could be a core node."""
        return {"ready": growing.is_candidate(self._node.paths, call.caller.vo)}

    async def _enlist(self, call: ServerCall) -> Any:
        """`core.enlist {peers, accounts, grid}` of a core node: this node becomes one of three core nodes; its daemon starts again as one."""
        self._node.take_config(await growing.enlist(self._node.paths, self._node.config, call))
        asyncio.get_running_loop().call_later(0.2, self._node.start_anew)
        return {}
