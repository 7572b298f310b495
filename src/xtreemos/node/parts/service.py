"""The parts of parallel jobs on one node: their devices, who may join them, and who may send them packets."""

from __future__ import annotations

import asyncio
import functools
import json
import logging
import os
from collections.abc import Callable, Mapping
from typing import Any

from xtreemos.aem.agent.nodes import NodePool, gather
from xtreemos.aem.jobspec import PARTS_MAX, Part, merged
from xtreemos.errors import PermissionRefused, TryLater, UsageError, XosError
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation import jobnet, netsockets
from xtreemos.foundation.cancelling import Tasks
from xtreemos.foundation.frames import Kind
from xtreemos.foundation.tools import native
from xtreemos.names import check_node
from xtreemos.node.config import NodeConfig
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.refusals import NoSuchJob
from xtreemos.node.jobs.running import Running
from xtreemos.node.jobs.service import after, guarded
from xtreemos.node.parts import layout
from xtreemos.node.parts.carrier import Carrier, tune
from xtreemos.node.parts.direct import Direct
from xtreemos.node.vo.runtime import VoRuntime

log = logging.getLogger(__name__)

DEVICE = "xg0"
NODES_FILE = "parts.json"
JOIN_S = 10.0  # the agent tells all nodes at once: one that is called before waits so long for its own word


class Parts:
    """Handlers of `part.*`."""

    def __init__(self, jobs: LocalJobs, vos: Mapping[str, VoRuntime], config: Callable[[], NodeConfig]) -> None:
        self._config = config
        self._tuns: dict[str, int] = {}
        """By network, from before a part starts until it is joined: a device that nobody holds would lose its first packets."""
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
            "part.add": guarded(frozenset({"user"}), after(self._jobs.wait_life, self._add)),
            "part.news": guarded(frozenset({"node"}), after(self._jobs.wait_life, self._news)),
            "part.link": guarded(frozenset({"node"}), after(self._jobs.wait_life, self._link)),
        }

    async def prepare(self, part: Part, netns: str | None) -> None:
        """Make the device of a part that is about to start. Raises TryLater, NetworkFailed."""
        if netns is None or not self.is_possible:
            raise TryLater(f"node {self._jobs.node} gives jobs no network of their own")
        await asyncio.to_thread(jobnet.add_tun, netns, DEVICE, layout.address(part.index))
        self._tuns[netns] = self._open_tun(netns)

    def _open_tun(self, netns: str) -> int:
        try:
            return netsockets.open_tun(netns, DEVICE)
        except OSError as error:
            raise TryLater(f"node {self._jobs.node} cannot carry the job's packets: {error.strerror}") from error

    def let_go(self, netns: str) -> None:
        """A job's network is given back."""
        if netns in self._tuns:
            os.close(self._tuns.pop(netns))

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
        self._note(running, part.count, nodes)
        tun = self._tuns.pop(running.netns) if running.netns in self._tuns else self._open_tun(running.netns)
        pool = NodePool(runtime.issued.trust, lambda: runtime.issued.identity, functools.partial(gather, runtime.fabric), tune=tune)
        direct = Direct(running.netns, part.index, self._jobs.paths.jobs / running.key, self._config(), lambda: runtime.reach.is_shut)
        self._carriers[running.key] = Carrier(tun, part, running.user, nodes, pool, direct)
        async with self._joined:
            self._joined.notify_all()

    def _note(self, running: Running, known_count: int, nodes: list[str]) -> None:
        folder = self._jobs.paths.jobs / running.key
        try:
            (folder / NODES_FILE).write_text(json.dumps(nodes))
            layout.rewrite(folder, known_count, nodes)
        except OSError as error:
            raise TryLater(f"node {self._jobs.node} cannot note the job's parts: {error.strerror}") from error

    def _learn(self, running: Running, carrier: Carrier, told: list[str]) -> bool:
        """Take in where the parts are; tell whether that was news."""
        nodes = merged(carrier.nodes, told)
        if nodes == carrier.nodes:
            return False
        self._note(running, len(carrier.nodes), nodes)
        carrier.go_by(nodes)
        if carrier.part.is_late and not nodes[0]:
            self._beside.start(self._jobs.end(running), f"end {running.key} with its job")
        return True

    # -- what the job's user asks ----------------------------------------------------------------------------------------

    def _own(self, call: ServerCall) -> tuple[Running, Part]:
        running = self._jobs.find(str(call.params.get("job", "")), call.caller.vo, call.caller.name)
        if running.part is None:
            raise UsageError(f"job {running.job} is no parallel job", "start one with --nodes")
        return running, running.part

    async def _join(self, call: ServerCall) -> Any:
        """`part.join {job, nodes}` of a user: his job here is a part, and `nodes` are those of all parts in their order, "" for one that is gone. Packets flow from now on; news go on to the other parts."""
        (running, part), nodes = self._own(call), _nodes_of(call)
        if len(nodes) <= part.index:
            raise UsageError(f"job {running.job} is no part of a job on so many nodes")
        if (carrier := self._carriers.get(running.key)) is None:
            await self._carry(running, part, nodes)
        elif self._learn(running, carrier, nodes):
            self._beside.start(carrier.tell(carrier.nodes), f"news of {part.of}")
        return {}

    async def _add(self, call: ServerCall) -> Any:
        """`part.add {job, node}` of a user: his job here is part 0, and is to get one more part on `node`. Answers `{nodes}`, which the parts know by then; the new one is the last."""
        (running, part), node = self._own(call), check_node(str(call.params.get("node")))
        if part.index:
            raise UsageError(f"job {running.job} is part p{part.index} of job {part.of}", "name that")
        carrier = await self._carrier_of(running)
        if len(carrier.nodes) >= PARTS_MAX:
            raise UsageError(f"job {running.job} has had {PARTS_MAX} parts")
        self._learn(running, carrier, nodes := [*carrier.nodes, node])
        await carrier.tell(nodes, but=len(nodes) - 1)
        return {"nodes": nodes}

    # -- what the nodes of other parts ask -------------------------------------------------------------------------------

    async def _carrier_of(self, running: Running) -> Carrier:
        try:
            async with asyncio.timeout(JOIN_S), self._joined:
                await self._joined.wait_for(lambda: running.key in self._carriers)
        except TimeoutError:
            raise TryLater(f"node {self._jobs.node} was not told where the other parts are") from None
        return self._carriers[running.key]

    async def _called(self, call: ServerCall) -> tuple[Running, Carrier]:
        """Return the part that a node asks for. Raises PermissionRefused: that node has no part of the job."""
        asked = call.caller.vo, call.params.get("user"), call.params.get("job"), call.params.get("to")
        found = [one for one in self._jobs.live.values() if one.part and (one.vo, one.user, one.part.of, one.part.index) == asked and one.exit is None]
        if not found:
            raise NoSuchJob(f"node {self._jobs.node} has no such part")
        carrier = await self._carrier_of(found[0])
        if (call.params.get("from"), call.caller.name) not in list(enumerate(carrier.nodes)):
            raise PermissionRefused(f"{call.caller} has no part of that job")
        return found[0], carrier

    async def _news(self, call: ServerCall) -> Any:
        """`part.news {job, user, to, from, nodes}` of the node that has part `from`: parts have come or gone."""
        self._learn(*await self._called(call), _nodes_of(call))
        return {}

    async def _link(self, call: ServerCall) -> Any:
        """`part.link {job, user, to, from}` of the node that has part `from`: EVENT `linked`, with `direct {address, number}` if it may send by vxlan; then DATA are whole IPv4 packets for part `to`."""
        _running, carrier = await self._called(call)
        call.send_event({"type": "linked", "direct": await carrier.direct.offer(call.caller.address)})
        while (frame := await call.receive()).kind is Kind.DATA and carrier.deliver(frame.body):
            pass
        return {}


def _nodes_of(call: ServerCall) -> list[str]:
    nodes = call.params.get("nodes")
    if not isinstance(nodes, list) or len(nodes) > PARTS_MAX:
        raise UsageError(f"a job has 1 to {PARTS_MAX} parts")
    return [check_node(str(node)) if node else "" for node in nodes]
