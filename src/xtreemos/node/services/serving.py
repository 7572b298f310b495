"""The copies of services that run on this node: who may connect, and the connections, which are made in each job's own network."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import functools
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any

from xtreemos.aem.jobspec import JobSpec
from xtreemos.errors import NotFound, PermissionRefused, TryLater, XosError
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.fabric.tunnel import Tunnel
from xtreemos.foundation.network.netsockets import tcp_socket_in
from xtreemos.foundation.util.shares import Shares
from xtreemos.names import array_of
from xtreemos.node.component import Component
from xtreemos.node.jobs.hooks import JobHook
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.jobs.service import after, guarded
from xtreemos.node.services.tickets import ProofChecker
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.model import Service

CONNECT_S = 2.0
QUIET_S = 10.0  # a job that is to move has so long to finish its connections
CONNECTIONS_MAX = 400  # of the 1024 descriptors that xosd may have
EACH_MAX = 200  # to one job


def record_of(runtime: VoRuntime, name: str) -> Service | None:
    """Return what the VO knows of a service."""
    held = runtime.public.get(f"service.{name}")
    return None if held is None else Service.from_bytes(held)


def only_within(record: Service) -> PermissionRefused:
    """Return the error for a caller outside the isolated temporary VO of a service."""
    name = record.within.partition(".")[0]
    return PermissionRefused(f"service {record.name} belongs to the isolated temporary VO {name}", f"its members use --within {name}")


class Serving(JobHook, Component):
    """Of one node."""

    def __init__(self, jobs: LocalJobs, vos: Mapping[str, VoRuntime]) -> None:
        self._jobs = jobs
        self._vos = vos
        self._open = collections.Counter[str]()
        self._shares = Shares[tuple[str, str]](CONNECTIONS_MAX)
        """By the VO and user of the job that takes the connection."""
        self._checker = ProofChecker()
        self._quiet: set[str] = set()
        self._closed = asyncio.Condition()

    def methods(self) -> dict[str, Handler]:
        """Return the table for the TLS listener."""
        return {"service.connect": guarded(frozenset({"user", "node"}), after(self._jobs.wait_life, self._connect))}

    async def serve_vo(self, runtime: VoRuntime) -> None:
        runtime.tell_released(functools.partial(self._note_release, runtime.vo))

    def _note_release(self, vo: str, name: str) -> None:
        """Tell the jobs of a service that lose its name. The VO's record of the name is still there."""
        for running in self._jobs.live.values():
            if (running.vo, running.service) == (vo, name) and running.exit is None and self._has_name(running):
                what = f"you or an administrator released the name {name}, so this job gets no new connections"
                self._jobs.say(running, f"{what}; submit the service again to get the name back")

    def _copies(self, vo: str) -> list[RunningAttempt]:
        """Return the jobs that may get connections. A name counts only for jobs of the user and the isolated VO that have it."""
        here = (one for one in self._jobs.live.values() if one.service and one.vo == vo and one.state == "running" and not self._is_quiet(one.key))
        return [one for one in here if self._has_name(one)]

    def _has_name(self, running: RunningAttempt) -> bool:
        runtime = self._vos[running.vo]
        record = record_of(runtime, running.service)
        return record is not None and (record.user, record.within) == (running.user, runtime.temporary.isolated_in(running.within))

    def _is_quiet(self, key: str) -> bool:
        """Tell whether a job is frozen, migrates, or has migrated. Until jobd reports its end, its frozen copy would accept connections and drop them."""
        running = self._jobs.live.get(key)
        return key in self._quiet or (running is not None and (running.is_leaving or running.is_frozen))

    def facts(self, vo: str) -> dict[str, Any]:
        return {"services": self.names(vo)}

    def names(self, vo: str) -> list[str]:
        """Return the services of a VO that run here."""
        return sorted({one.service for one in self._copies(vo)}) if vo in self._vos else []

    def admit(self, spec: JobSpec) -> None:
        """Refuse a job whose name is by now that of another one which must be alone. Raises TryLater: the VO's word may be on its way."""
        record = record_of(self._vos[spec.vo], spec.service) if spec.service else None
        if record is not None and record.alone and array_of(record.job) != array_of(spec.job):
            raise TryLater(f"job {record.job} has taken over service {spec.service}", f"xos kill {spec.job}")

    @contextlib.asynccontextmanager
    async def quiet(self, running: RunningAttempt, *, drop: bool) -> AsyncIterator[None]:
        """Give a job no new connections meanwhile, and wait for the end of those that it has. Raises TryLater: they do not end."""
        self._quiet.add(running.key)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(QUIET_S), self._closed:
                    await self._closed.wait_for(lambda: not self._open[running.key])
            if self._open[running.key] and not drop:
                raise TryLater(f"serves {self._open[running.key]} connections", "say --drop-connections if it can do without")
            yield
        finally:
            self._quiet.discard(running.key)

    async def _admit(self, call: ServerCall, runtime: VoRuntime, record: Service) -> None:
        user = call.caller.name
        if call.caller.kind == "node":
            if record.is_public:
                return
            try:
                user = await self._checker.user_of(runtime, call.params, record.name, call.caller.name)
            except XosError as error:
                if not error.retry:
                    runtime.admission.refuse(str(call.caller), "service.connect", error.message, call.caller.address)
                raise
        if user not in runtime.users or not record.admits(runtime.users[user]):
            runtime.admission.refuse(str(call.caller), "service.connect", f"{record.name} is not for {user}", call.caller.address)
            raise PermissionRefused(f"service {record.name} is not for {user}", f"{record.user} decides that, by `xos sub --share`")
        if record.within:
            vo = runtime.temporary.find(record.within)
            if vo is None or user not in vo.members or (call.caller.kind == "node" and call.params.get("within") != record.within):
                refusal = only_within(record)
                runtime.admission.refuse(str(call.caller), "service.connect", refusal.message, call.caller.address)
                raise refusal

    async def _connect(self, call: ServerCall) -> Any:
        """`service.connect {name, proof?, ticket?, within?}` of a user or node: EVENT `connected`, then bytes both ways as stream 0. Unless the service is shared with the VO, a node shows a `proof`; one of an earlier version, or without core nodes, shows a `ticket`. `within`: the isolated temporary VO of the calling job."""
        runtime, name = self._vos[call.caller.vo], str(call.params.get("name"))
        record = record_of(runtime, name)
        if record is None:
            raise NotFound(f"there is no service {name[:64]}", "see `xos services`")
        await self._admit(call, runtime, record)
        why = f"service {name} does not run on node {self._jobs.node}"
        for running in sorted((one for one in self._copies(runtime.vo) if one.service == name), key=lambda one: self._open[one.key]):
            if self._open[running.key] >= EACH_MAX:
                raise TryLater(f"job {running.job} of service {name} has {EACH_MAX} connections", "give it more replicas")
            to = "127.0.0.1", record.port
            if running.netns is not None and await self.carry(call, running.key, running.netns, to, member=(running.vo, running.user)):
                return {}
            why = f"job {running.job} of service {name} has not opened port {record.port}"
        raise TryLater(why, "see `xos logs`")

    async def carry(
        self,
        call: ServerCall,
        key: str,
        netns: str | None,
        to: tuple[str, int],
        *,
        member: tuple[str, str],
        greeting: Mapping[str, Any] | None = None,
        confirm: Callable[[], Awaitable[bool]] | None = None,
    ) -> bool:
        """Carry one connection into the network of job `key`, to its end. Return False if the job does not take it.

        `member` is the job's VO and user. `greeting` goes with the event `connected`. `confirm` is asked once the connection stands, before any byte passes.

        Raises:
            TryLater: the job or its user has too many connections.
        """
        if self._is_quiet(key):
            return False
        if not self._shares.has_room(member) or self._open[key] >= EACH_MAX:
            raise TryLater(
                f"node {self._jobs.node} accepts {CONNECTIONS_MAX} connections at a time, a share of them for each member, "
                f"and {EACH_MAX} for one job"
            )
        self._open[key] += 1
        try:
            with self._shares.holding(member), contextlib.ExitStack() as stack:
                try:
                    sock = stack.enter_context(tcp_socket_in(netns))
                    await asyncio.wait_for(asyncio.get_running_loop().sock_connect(sock, to), CONNECT_S)
                except OSError:
                    return False
                if confirm is not None and not await confirm():
                    return False
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                call.send_event({"type": "connected", **(greeting or {})})
                await Tunnel(call, sock).run()
                return True
        finally:
            self._open -= collections.Counter([key])
            async with self._closed:
                self._closed.notify_all()
