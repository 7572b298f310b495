"""The parts of parallel jobs on one node: their devices, who may join them, and who may send them packets."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import logging
import os
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

import msgspec

from xtreemos.aem.detached.migration import moved_to
from xtreemos.aem.detached.model import Cause
from xtreemos.aem.jobspec import NARROW_PARTS_MAX, PARTS_MAX, WIDE_FACT, Part
from xtreemos.aem.roster import Move, Roster, gone_in, roster_in
from xtreemos.errors import PermissionRefused, TryLater, UsageError, XosError
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation.ipc.frames import Kind
from xtreemos.foundation.jobd.sandbox import SandboxSpec
from xtreemos.foundation.linux.cgroup_paths import CARRIERS, Account
from xtreemos.foundation.network import job_namespaces, netsockets
from xtreemos.foundation.network.address_ranges import PARTS_FACT
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.foundation.util.shares import Shares
from xtreemos.names import check_node
from xtreemos.node.component import Component
from xtreemos.node.config import NodeConfig
from xtreemos.node.jobs.hooks import JobHook, Start
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.refusals import NoSuchJob
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.jobs.service import after, guarded
from xtreemos.node.parts import layout
from xtreemos.node.parts.bypass import Arrivals
from xtreemos.node.parts.carrier import Carrier
from xtreemos.node.parts.direct import Direct, is_private
from xtreemos.node.parts.pools import Pools
from xtreemos.node.vo.runtime import VoRuntime

log = logging.getLogger(__name__)

DEVICE = "xg0"
RELAYED_BYPASSES_MAX = 32  # each is a connection, and a relay carries only so many to one node
JOIN_S = 10.0  # the agent tells all nodes at once: one that is called before waits so long for its own word


class Parts(JobHook, Component):
    """Handlers of `part.*`."""

    def __init__(self, jobs: LocalJobs, vos: Mapping[str, VoRuntime], config: Callable[[], NodeConfig], *, has_networks: bool = True, is_private_peer: Callable[[str, str], bool] = lambda _vo, _address: False) -> None:
        self._is_private_peer = is_private_peer
        self._has_networks = has_networks
        self._config = config
        self._tuns: dict[str, int] = {}
        """By network, from before a part starts until it is joined: a device that nobody holds would lose its first packets."""
        self._jobs = jobs
        self._vos = vos
        self._carriers: dict[str, Carrier] = {}
        self._carried: dict[str, RunningAttempt] = {}
        self._ending: dict[str, RunningAttempt] = {}
        """Parts that have ended, and whose last packets are carried."""
        self._carriers_changed = asyncio.Condition()
        self._beside = Tasks()
        self._pools = Pools()
        self.arrivals = Arrivals()
        self._bypasses = Shares[Account](RELAYED_BYPASSES_MAX)
        self.is_possible = layout.program() is not None and os.access(netsockets.TUN, os.W_OK)
        self._can_widen = jobs.ranges.can_widen

    def methods(self) -> dict[str, Handler]:
        """Return the table for the TLS listener."""
        return {
            "part.join": guarded(frozenset({"user"}), after(self._jobs.wait_life, self._join)),
            "part.add": guarded(frozenset({"user"}), after(self._jobs.wait_life, self._add)),
            "part.moved": guarded(frozenset({"user"}), after(self._jobs.wait_life, self._moved)),
            "part.drained": guarded(frozenset({"user"}), after(self._jobs.wait_life, self._wait_drained)),
            "part.news": guarded(frozenset({"node"}), after(self._jobs.wait_life, self._news)),
            "part.link": guarded(frozenset({"node"}), after(self._jobs.wait_life, self._link)),
            "part.carry": guarded(frozenset({"node"}), after(self._jobs.wait_life, self._bypass)),
        }

    def facts(self, _vo: str) -> dict[str, Any]:
        parallel = self.is_possible and self._has_networks
        return {"parallel": parallel, WIDE_FACT: parallel and self._can_widen, PARTS_FACT: self._jobs.ranges.parts}

    async def prepare(self, start: Start) -> None:
        if (part := start.spec.part) is not None:
            start.set_env(layout.variables(part, len(start.running.cores)))
            start.customize(functools.partial(self._lay_out, start, part))

    async def _lay_out(self, start: Start, part: Part, sandbox: SandboxSpec) -> SandboxSpec:
        """Make the device and the files of a part that is about to start. Raises TryLater, NetworkFailed."""
        netns = start.running.netns
        if netns is None or not self.is_possible:
            raise TryLater(f"node {self._jobs.node} gives jobs no network of their own")
        ranges = layout.ranges_of(part, self._jobs.ranges)
        if part.is_wide:
            if not self._can_widen:
                raise TryLater(f"node {self._jobs.node} has no addresses for more than {NARROW_PARTS_MAX} parts")
            await asyncio.to_thread(job_namespaces.confine_sources, netns, ranges.parts)
        await asyncio.to_thread(job_namespaces.add_tun, netns, DEVICE, ranges, part.index)
        try:
            await asyncio.to_thread(netsockets.extend_tcp_timeouts, netns, start.running.away_s)
        except OSError as error:  # /proc/sys is read-only in some containers
            log.info("%s keeps the kernel's TCP timeouts: %s", start.running.key, error)
        self._tuns[netns] = self._open_tun(netns)
        hosts = next((one.source for one in sandbox.work if one.target == "/etc/hosts"), "/etc/hosts")
        return dataclasses.replace(
            sandbox,
            hostname=f"p{part.index}",
            env=sandbox.env if "PATH" in start.spec.env_named else layout.with_commands(sandbox.env),
            argv=tuple(layout.words(part, start.spec.argv)),
            work=(*sandbox.work, *layout.binds(part, start.folder, hosts, ranges, len(start.running.cores))),
        )

    def _open_tun(self, netns: str) -> int:
        try:
            return netsockets.open_tun(netns, DEVICE)
        except OSError as error:
            raise TryLater(f"node {self._jobs.node} cannot carry the job's packets: {error.strerror}") from error

    def release(self, running: RunningAttempt) -> None:
        if running.netns is not None and running.netns in self._tuns:
            os.close(self._tuns.pop(running.netns))

    async def run(self) -> None:
        """Carry for the parts that an earlier daemon had joined."""
        await self._jobs.wait_life()
        for running in list(self._jobs.live.values()):
            if not running.arrives:
                await self.resume(running)

    async def resume(self, running: RunningAttempt) -> None:
        """Carry for a part that knows where the others are, by an earlier daemon or by its image. Not for a copy that may yet be given up."""
        try:
            if running.part is not None and running.exit is None and (roster := layout.noted(self._jobs.paths.jobs / running.key)):
                own = (Move(running.part.index, running.attempt, self._jobs.node),) if running.attempt > 1 else ()
                await self._carry(running, running.part, roster.told(Roster(moves=own)))
        except (XosError, OSError, msgspec.DecodeError) as error:
            log.warning("%s has lost its job's network: %s", running.key, error)

    @contextlib.asynccontextmanager
    async def cut_off(self, running: RunningAttempt) -> AsyncIterator[None]:
        """See `Carrier.cut_off`; nothing for a job that is no part. Raises TryLater, NetworkFailed."""
        async with (await self._carrier_of(running)).cut_off(lambda: running.is_leaving) if running.part else contextlib.nullcontext():
            yield

    async def ended(self, running: RunningAttempt, _cause: Cause) -> None:
        """An attempt is over here."""
        if running.key in self._carriers and running.key not in self._ending:
            self._ending[running.key] = running
            self._beside.start(self._close(running, self._carriers[running.key]), f"carry no more for {running.key}")

    async def _close(self, running: RunningAttempt, carrier: Carrier) -> None:
        to = moved_to(running.exit)
        outage_s = min(running.away_s, self._jobs.away_bounds().wait_s) if (running.exit or {}).get("code") == 0 else 0.0
        try:
            await carrier.close(Move(carrier.part.index, running.attempt + 1, to.node) if to else None, outage_s)
        finally:
            del self._carriers[running.key], self._ending[running.key], self._carried[running.key]
            self._pools.give_back(carrier.pool)
        async with self._carriers_changed:
            self._carriers_changed.notify_all()

    async def _carry(self, running: RunningAttempt, part: Part, roster: Roster) -> None:
        runtime = self._vos.get(running.vo)
        if running.key in self._carriers or running.netns is None or runtime is None:
            return
        self._note(running, part.count, roster)
        tun = self._tuns.pop(running.netns) if running.netns in self._tuns else self._open_tun(running.netns)
        network = os.open(running.netns, os.O_RDONLY | os.O_CLOEXEC)  # its path goes with the part, before its last packets have
        folder = self._jobs.paths.jobs / running.key
        ranges = layout.ranges_of(part, self._jobs.ranges)
        allows = functools.partial(self._allows_vxlan, runtime)
        direct = Direct(f"/proc/{os.getpid()}/fd/{network}", part.index, folder, self._config(), allows, ranges)
        pool = self._pools.take(runtime, running.user)
        charge = functools.partial(self._charge, Account(running.vo, running.user))
        self._carriers[running.key] = Carrier(
            tun, network, part=part, user=running.user, roster=roster, pool=pool, direct=direct, charge=charge
        )
        self._carried[running.key] = running
        async with self._carriers_changed:
            self._carriers_changed.notify_all()

    def _charge(self, account: Account, pid: int) -> None:
        if self._jobs.nests_groups:  # else users have no groups
            self._jobs.cgroups.charge(account, CARRIERS, pid)

    def _allows_vxlan(self, runtime: VoRuntime, far: str) -> bool:
        return not runtime.reach.is_shut and (is_private(self._config(), far) or self._is_private_peer(runtime.vo, far))

    def _note(self, running: RunningAttempt, known_count: int, roster: Roster) -> None:
        assert running.part is not None
        folder, ranges = self._jobs.paths.jobs / running.key, layout.ranges_of(running.part, self._jobs.ranges)
        if len(roster.nodes) > len(ranges.part_numbers):
            raise UsageError(f"job {running.job} has addresses for {len(ranges.part_numbers)} parts")
        try:
            layout.note(folder, roster)
            layout.rewrite(folder, known_count, roster.nodes, ranges, len(running.cores))
        except OSError as error:
            raise TryLater(f"node {self._jobs.node} cannot note the job's parts: {error.strerror}") from error

    def _learn(self, running: RunningAttempt, carrier: Carrier, news: Roster) -> bool:
        """Take in where the parts are; tell whether that was news."""
        roster = carrier.roster.told(news)
        if roster == carrier.roster:
            return False
        if running.exit is None:
            self._note(running, len(carrier.nodes), roster)
        carrier.go_by(roster)
        if carrier.part.is_late and not roster.nodes[0]:
            self._beside.start(self._jobs.end(running), f"end {running.key} with its job")
        return True

    # -- what the job's user asks ----------------------------------------------------------------------------------------

    def _own(self, call: ServerCall) -> tuple[RunningAttempt, Part]:
        running = self._jobs.find(str(call.params.get("job", "")), call.caller.vo, call.caller.name)
        if running.part is None:
            raise UsageError(f"job {running.job} is no parallel job", "start one with --nodes")
        return running, running.part

    async def _join(self, call: ServerCall) -> Any:
        """`part.join {job, nodes, moves?}` of a user: his job here is a part, and `nodes` are those of all parts in their order, "" for one that is gone. Packets flow from now on, and a part from a checkpoint runs; news go on to the other parts."""
        (running, part), roster = self._own(call), roster_in(call.params)
        if len(roster.nodes) <= part.index:
            raise UsageError(f"job {running.job} is no part of a job on so many nodes")
        if (carrier := self._carriers.get(running.key)) is None:
            await self._carry(running, part, roster)
            if running.state == "held":
                await self._jobs.go(running)
        elif self._learn(running, carrier, roster):
            self._beside.start(carrier.tell(carrier.roster), f"news of {part.of}")
        return {}

    async def _moved(self, call: ServerCall) -> Any:
        """`part.moved {job, moves?, gone?}` of a user: his job here is a part, and others have moved (rows `[part, attempt, node]`) or are gone (numbers). Answers `{nodes, moves}`, all that it knows then; with `gone`, only `{living}`, their count."""
        (running, part), moves, gone = self._own(call), roster_in(call.params).moves, gone_in(call.params)
        carrier = await self._carrier_of(running)
        if self._learn(running, carrier, Roster(carrier.roster.without_all(gone).nodes, moves)):
            self._beside.start(carrier.tell_unannounced(carrier.roster), f"news of {part.of}")
        return {"living": len(carrier.roster.living)} if "gone" in call.params else carrier.roster.to_wire()

    async def _wait_drained(self, call: ServerCall) -> Any:
        """`part.drained {job}` of a user: answers when this node carries no packets for that part of theirs, at once if it has none."""
        asked = call.caller.vo, call.caller.name, call.params.get("job")
        async with self._carriers_changed:
            await self._carriers_changed.wait_for(lambda: all((one.vo, one.user, one.job) != asked for one in self._carried.values()))
        return {}

    async def _add(self, call: ServerCall) -> Any:
        """`part.add {job, node}` of a user: his job here is part 0, and is to get one more part on `node`. Answers `{nodes, moves}`, which the parts know by then; the new one is the last."""
        (running, part), node = self._own(call), check_node(str(call.params.get("node")))
        if part.index:
            raise UsageError(f"job {running.job} is part p{part.index} of job {part.of}", "name that")
        carrier = await self._carrier_of(running)
        if len(carrier.nodes) >= (PARTS_MAX if part.is_wide else NARROW_PARTS_MAX):
            raise UsageError(f"job {running.job} has had {len(carrier.nodes)} parts")
        self._learn(running, carrier, roster := Roster((*carrier.nodes, node), carrier.roster.moves))
        await carrier.tell(roster, but=len(roster.nodes) - 1)
        return roster.to_wire()

    # -- what the nodes of other parts ask -------------------------------------------------------------------------------

    async def _carrier_of(self, running: RunningAttempt) -> Carrier:
        try:
            async with asyncio.timeout(JOIN_S), self._carriers_changed:
                await self._carriers_changed.wait_for(lambda: running.key in self._carriers)
        except TimeoutError:
            raise TryLater(f"node {self._jobs.node} was not told where the other parts are") from None
        return self._carriers[running.key]

    async def _called(self, call: ServerCall) -> tuple[RunningAttempt, Carrier]:
        """Return the part that a node asks for. Raises PermissionRefused: that node has no part of the job."""
        asked = call.caller.vo, call.params.get("user"), call.params.get("job"), call.params.get("to")
        here = [*(one for one in self._jobs.live.values() if one.exit is None), *(one for one in self._ending.values() if not one.has_moved)]
        found = [one for one in here if one.part and (one.vo, one.user, one.part.of, one.part.index) == asked]
        if not found:
            raise NoSuchJob(f"node {self._jobs.node} has no such part")
        running = max(found, key=lambda one: one.attempt)  # beside it there may be the copy of a move that has failed
        carrier = await self._carrier_of(running)
        sender = call.params.get("from")
        if not (isinstance(sender, int) and 0 <= sender < len(carrier.nodes) and carrier.nodes[sender] == call.caller.name):
            raise PermissionRefused(f"{call.caller} has no part of that job")
        return running, carrier

    async def _news(self, call: ServerCall) -> Any:
        """`part.news {job, user, to, from, nodes, moves}` of the node that has part `from`: parts have come, gone or moved."""
        self._learn(*await self._called(call), roster_in(call.params))
        return {}

    async def _link(self, call: ServerCall) -> Any:
        """`part.link {job, user, to, from}` of the node that has part `from`: EVENT `linked`, with `direct {address, number}` if it may send by vxlan, and `carries` if it may call `part.carry`; then DATA are whole IPv4 packets for part `to`."""
        running, carrier = await self._called(call)
        offer = await carrier.direct.offer(call.caller.address) if running.exit is None else None
        call.send_event({"type": "linked", "direct": offer, "carries": carrier.bypass.is_possible})
        while (frame := await call.receive()).kind is Kind.DATA and carrier.deliver(frame.body):
            pass
        return {}

    async def _bypass(self, call: ServerCall) -> Any:
        """`part.carry {job, user, to, from}` of the node that has part `from`: EVENT `{ticket, key}` for a link between the two parts' native carriers. Stays open as long as the link."""
        running, carrier = await self._called(call)
        account = Account(running.vo, running.user)
        if self._vos[running.vo].reach.is_shut and not self._bypasses.has_room(account):
            raise TryLater(f"node {self._jobs.node} takes no further link by its relay")
        with self._bypasses.holding(account):
            await carrier.bypass.accept(call.params["from"], call, self.arrivals)
        return {}
