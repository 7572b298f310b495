"""The parts of parallel jobs on one node: their devices, who may join them, and who may send them packets."""

from __future__ import annotations

import asyncio
import functools
import json
import logging
import os
from collections.abc import Mapping
from typing import Any

from xtreemos.aem.agent.nodes import NodePool, gather
from xtreemos.aem.jobspec import Part
from xtreemos.errors import PermissionRefused, TryLater, UsageError, XosError
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation import jobnet, netsockets
from xtreemos.foundation.cancelling import Tasks
from xtreemos.foundation.frames import Kind
from xtreemos.foundation.tools import native
from xtreemos.names import check_node
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.refusals import NoSuchJob
from xtreemos.node.jobs.running import Running
from xtreemos.node.jobs.service import after, guarded
from xtreemos.node.parts import layout
from xtreemos.node.parts.carrier import Carrier, tune
from xtreemos.node.vo.runtime import VoRuntime

log = logging.getLogger(__name__)

DEVICE = "xg0"
NODES_FILE = "parts.json"
JOIN_S = 10.0  # the agent tells all nodes at once: one that is called before waits so long for its own word


class Parts:
    """Handlers of `part.*`."""

    def __init__(self, jobs: LocalJobs, vos: Mapping[str, VoRuntime]) -> None:
        self._jobs = jobs
        self._vos = vos
        self._carriers: dict[str, Carrier] = {}
        self._joined = asyncio.Condition()
        self._beside = Tasks()
        self.is_possible = native("part") is not None and os.access(netsockets.TUN, os.W_OK)

    def methods(self) -> dict[str, Handler]:
        """Return the table for the TLS listener."""
        return {
            "part.join": guarded(frozenset({"user"}), after(self._jobs.wait_life, self._join)),
            "part.link": guarded(frozenset({"node"}), after(self._jobs.wait_life, self._link)),
        }

    async def prepare(self, part: Part, netns: str | None) -> None:
        """Make the device of a part that is about to start. Raises TryLater, NetworkFailed."""
        if netns is None or not self.is_possible:
            raise TryLater(f"node {self._jobs.node} gives jobs no network of their own")
        await asyncio.to_thread(jobnet.add_tun, netns, DEVICE, layout.address(part.index))

    async def recover(self) -> None:
        """Carry for the parts that an earlier daemon had joined."""
        await self._jobs.wait_life()
        for running in list(self._jobs.live.values()):
            path = self._jobs.paths.jobs / running.key / NODES_FILE
            try:
                if running.part is not None and running.exit is None and path.exists():
                    await self._carry(running, running.part, json.loads(path.read_bytes()))
            except (XosError, ValueError) as error:
                log.warning("%s has lost its job's network: %s", running.key, error)

    def ended(self, running: Running) -> None:
        """An attempt is over here."""
        if (carrier := self._carriers.pop(running.key, None)) is not None:
            self._beside.start(carrier.close(), f"carry no more for {running.key}")

    async def _carry(self, running: Running, part: Part, nodes: list[str]) -> None:
        runtime = self._vos.get(running.vo)
        if running.key in self._carriers or running.netns is None or runtime is None:
            return
        try:
            (self._jobs.paths.jobs / running.key / NODES_FILE).write_text(json.dumps(nodes))
            tun = netsockets.open_tun(running.netns, DEVICE)
        except OSError as error:
            raise TryLater(f"node {self._jobs.node} cannot carry the job's packets: {error.strerror}") from error
        pool = NodePool(runtime.issued.trust, lambda: runtime.issued.identity, functools.partial(gather, runtime.fabric), tune=tune)
        self._carriers[running.key] = Carrier(tun, part, running.user, nodes, pool)
        async with self._joined:
            self._joined.notify_all()

    async def _join(self, call: ServerCall) -> Any:
        """`part.join {job, nodes}` of a user: the caller's job here is a part, and `nodes` are those of all parts in their order. Packets flow from now on."""
        running, nodes = self._jobs.find(str(call.params.get("job", "")), call.caller.vo, call.caller.name), call.params.get("nodes")
        if running.part is None or not isinstance(nodes, list) or len(nodes) != running.part.count:
            raise UsageError(f"job {running.job} is no part of a job on so many nodes")
        await self._carry(running, running.part, [check_node(str(node)) for node in nodes])
        return {}

    async def _link(self, call: ServerCall) -> Any:
        """`part.link {job, user, to, from}` of the node that has part `from`: EVENT `linked`; then DATA are whole IPv4 packets for part `to`."""
        asked = call.caller.vo, call.params.get("user"), call.params.get("job"), call.params.get("to")
        found = [one for one in self._jobs.live.values() if one.part and (one.vo, one.user, one.part.of, one.part.index) == asked and one.exit is None]
        if not found:
            raise NoSuchJob(f"node {self._jobs.node} has no such part")
        try:
            async with asyncio.timeout(JOIN_S), self._joined:
                await self._joined.wait_for(lambda: found[0].key in self._carriers)
        except TimeoutError:
            raise TryLater(f"node {self._jobs.node} was not told where the other parts are") from None
        carrier = self._carriers[found[0].key]
        if (call.params.get("from"), call.caller.name) not in list(enumerate(carrier.nodes)):
            raise PermissionRefused(f"{call.caller} has no part of that job")
        call.send_event({"type": "linked"})
        while (frame := await call.receive()).kind is Kind.DATA and carrier.deliver(frame.body):
            pass
        return {}
