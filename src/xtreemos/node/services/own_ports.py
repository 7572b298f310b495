"""Connections between the jobs and logins of one user, by address and port.

A job's address tells which nodes may have it (`Ranges.may_have`). The caller's node asks those, and each end shows the other a core
node's proof that it runs a program of that user. So neither a caller nor a target can be another member's.

A node's `Ranges.tunnel_address` stands for whichever program of that user listens on the port there. sshd uses it for the node's name.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterable, Mapping
from ipaddress import IPv4Address
from typing import Annotated, Any, NamedTuple

import msgspec

from xtreemos.aem.discovery.nodes import NodePool
from xtreemos.errors import NotFound, PermissionRefused, RemoteError, Unreachable, UsageError, XosError
from xtreemos.fabric.rpc import ClientCall, Handler, NoSuchMethod, ServerCall
from xtreemos.fabric.tunnel import Tunnel
from xtreemos.foundation.linux import tcptable
from xtreemos.foundation.linux.tcptable import Address
from xtreemos.foundation.network import job_namespaces, netsockets
from xtreemos.node.component import Component
from xtreemos.node.jobs import earlier_addresses
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.service import after, guarded
from xtreemos.node.services.proving import Party, Prover
from xtreemos.node.services.serving import Serving
from xtreemos.node.services.tickets import ProofChecker
from xtreemos.node.ssh.sshd import Connection
from xtreemos.node.vo.excerpt import Search
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.client.service_proof import OWN_PORTS

ANSWER_S = 15.0


class PortClosed(NotFound):
    """No job or login of the caller's user listens at that address and port."""

    code = "port-closed"


class Asked(msgspec.Struct, frozen=True):
    """Parameters of `port.connect`."""

    address: str
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    proof: bytes = b""


class _Target(NamedTuple):
    """Where a connection ends. `netns` is None for the machine's own network."""

    party: Party
    netns: str | None
    at: Address


class OwnPorts(Component):
    """Both ends of such connections on one node. `ssh` returns its ssh connections, and `address` the machine's address."""

    def __init__(
        self,
        jobs: LocalJobs,
        vos: Mapping[str, VoRuntime],
        *,
        prover: Prover,
        serving: Serving,
        ssh: Callable[[], Iterable[Connection]],
        address: Callable[[], str] = str,
    ) -> None:
        self._address = address
        self._jobs = jobs
        self._vos = vos
        self._prover = prover
        self._serving = serving
        self._ssh = ssh
        self._checker = ProofChecker()

    def methods(self) -> dict[str, Handler]:
        """Return the table for the TLS listener."""
        return {"port.connect": guarded(frozenset({"node"}), after(self._jobs.wait_life, self._connect))}

    def resident(self, address: str) -> tuple[Party, str] | None:
        """Return the job or ssh login that has an address of this node's range, with the path of its network."""
        number = self._jobs.ranges.job_number(address)
        for running in self._jobs.live.values():
            if running.netns and job_namespaces.number_at(running.netns) == number:
                return Party(running.vo, running.user, running), running.netns
        for login in self._ssh():
            if login.user and login.network and job_namespaces.number_at(login.network) == number:
                return Party(login.vo, login.user), login.network
        return None

    # -- the caller's node -------------------------------------------------------------------------------------------------

    async def join(self, sock: socket.socket, party: Party, to: Address, pool: NodePool) -> None:
        """Carry a socket's bytes to a port of the same user and back, until they end. Raises PortClosed, or another XosError."""
        ranges, (address, port) = self._jobs.ranges, to
        if _has_scope(party):
            raise PortClosed(f"a job with --files cannot connect to {address}:{port}")
        nodes = [self._jobs.node]  # for an address of the machine itself
        if ranges.has_job_address(address):
            nodes = list(await self._vos[party.vo].search(Search(jobs=ranges.jobs, job_address=address)))
        params = {"address": address, "port": port, **await self._proof(party)}
        calls: dict[str, ClientCall] = {}
        try:
            errors = await asyncio.gather(*(self._dial(pool, node, party, params, calls) for node in nodes))
            taken = [node for node, error in zip(nodes, errors, strict=True) if error is None]
            if len(taken) > 1:
                raise UsageError(f"your jobs on {' and '.join(taken)} all listen at {address}:{port}", "give them different ports")
            if not taken:
                failures = (
                    error for error in errors if error is not None and error.code not in (PortClosed.code, NoSuchMethod.code)
                )
                raise next(failures, _closed(to))
            await Tunnel(calls[taken[0]], sock).run()
        finally:
            for call in calls.values():
                call.close()

    async def _dial(
        self, pool: NodePool, node: str, party: Party, params: dict[str, Any], calls: dict[str, ClientCall]
    ) -> XosError | None:
        """Open a call in `calls`. Return None if the node has the port and proves that it runs a program of the user."""
        try:
            async with asyncio.timeout(ANSWER_S):
                calls[node] = await pool.open(node, "port.connect", params)
                answer = (await calls[node].receive()).body
            shown = answer if isinstance(answer, dict) else {}
            if await self._checker.user_of(self._vos[party.vo], shown, OWN_PORTS, node) != party.user:
                return PermissionRefused(f"node {node} has answered for another user")
        except TimeoutError:
            return Unreachable(f"node {node} does not answer", "see `xos nodes`")
        except XosError as error:
            if isinstance(error, RemoteError) and error.code != PortClosed.code and not error.retry:
                self._prover.forget(party, OWN_PORTS)
            return error
        return None

    async def _proof(self, party: Party) -> dict[str, Any]:
        return await self._prover.proof(party, OWN_PORTS) or {"ticket": self._prover.ticket(party)}

    # -- the target's node -------------------------------------------------------------------------------------------------

    async def _connect(self, call: ServerCall) -> Any:
        """`port.connect {address, port, proof?, ticket?}` of a node: EVENT `connected` with this node's own `proof` or `ticket`, then bytes both ways as stream 0. It reaches only a job or login of the user whom the proof names, and an address of the machine only for the node itself. The node's tunnel address means that user's newest job that listens on the port, or else their interactive login."""
        try:
            asked = msgspec.convert(call.params, Asked)
            to = str(IPv4Address(asked.address)), asked.port
        except ValueError as error:
            raise UsageError(f"bad parameters: {str(error)[:200]}") from error
        vo = call.caller.vo
        try:
            user = await self._checker.user_of(self._vos[vo], call.params, OWN_PORTS, call.caller.name)
        except XosError as error:
            self._vos[vo].admission.refuse(str(call.caller), call.method, error.message, call.caller.address)
            raise
        if (target := await self._target(call, user, to)) is None:
            raise _closed(to)
        party, netns, _at = target
        greeting = await self._proof(party)

        async def is_unchanged() -> bool:
            """A network or a port may have gone to another user while this node waited."""
            return await self._target(call, user, to) == target

        key = party.running.key if party.running else f"logins of {user}@{vo}"
        for at in self._places(target):
            if await self._serving.carry(call, key, netns, at, member=(vo, user), greeting=greeting, confirm=is_unchanged):
                return {}
        raise _closed(to)

    def _places(self, target: _Target) -> list[Address]:
        """A restored job may listen at one of its earlier addresses."""
        running = target.party.running
        earlier = earlier_addresses.noted(self._jobs.paths.jobs / running.key).addresses if running else ()
        return [target.at, *((address, target.at[1]) for address in earlier)]

    def _listens(self, target: _Target) -> bool:
        try:
            table = netsockets.open_tcp_table(str(target.netns))
        except OSError:  # its network has just been removed
            return False
        return any(tcptable.listeners_at(table, at) for at in self._places(target))

    async def _target(self, call: ServerCall, user: str, to: Address) -> _Target | None:
        """Return the user's program at an address."""
        vo = call.caller.vo
        if to[0] == self._jobs.ranges.tunnel_address(self._jobs.node) and not self.resident(to[0]):  # of an earlier daemon
            return await self._listening_job(vo, user, to[1]) or await self._login(vo, user, (self._address(), to[1]))
        if self._jobs.ranges.has_job_address(to[0]):
            return self._resident_target(vo, user, to)
        return await self._login(vo, user, to) if call.caller.name == self._jobs.node else None

    def _resident_target(self, vo: str, user: str, to: Address) -> _Target | None:
        found = self.resident(to[0])
        return _Target(*found, to) if found and _is_open_to(found[0], vo, user) else None

    async def _listening_job(self, vo: str, user: str, port: int) -> _Target | None:
        """Return the user's newest job that listens on a port of its address."""
        targets = [
            _Target(party, one.netns, (self._jobs.ranges.job_address(job_namespaces.number_at(one.netns)), port))
            for one in sorted(self._jobs.live.values(), key=lambda one: -one.started_at)
            if one.netns and one.exit is None and _is_open_to(party := Party(one.vo, one.user, one), vo, user)
        ]
        found = await asyncio.to_thread(next, filter(self._listens, targets), None)
        return found and self._resident_target(vo, user, found.at)  # the network may have gone to another user meanwhile

    async def _login(self, vo: str, user: str, to: Address) -> _Target | None:
        """Return the user's interactive login, if it alone listens at an address of the machine."""
        if not to[0]:
            return None
        listeners = await asyncio.to_thread(lambda: tcptable.listeners_at(tcptable.read_table(), to))
        return _Target(Party(vo, user), None, to) if listeners == {self._jobs.accounts.find(user, vo)} else None


def _closed(to: Address) -> PortClosed:
    return PortClosed(f"none of your jobs listens at {to[0]}:{to[1]}")


def _is_open_to(party: Party, vo: str, user: str) -> bool:
    return (party.vo, party.user) == (vo, user) and not _has_scope(party)


def _has_scope(party: Party) -> bool:
    """A job with `--files` is trusted less than its user's other programs, and a port often takes commands."""
    return party.running is not None and party.running.volumes is not None
