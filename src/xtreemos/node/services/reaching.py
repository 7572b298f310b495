"""The way from this node's jobs to services. Each name has an address in their /etc/hosts, and the node's rules bring connections to it here.

Where a connection comes from tells its job and user; where it was meant for, the service. The service's node believes a core node's proof of that user, not us.
Connections to the address of a job or of the machine arrive here as well, and go to `own_ports`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import struct
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

from xtreemos.aem.discovery.dialing import Dialer, Proofs
from xtreemos.errors import PermissionRefused, UsageError, XosError
from xtreemos.foundation import releases
from xtreemos.foundation.ipc.listener import accept_each
from xtreemos.foundation.jobd.sandbox import Bind
from xtreemos.foundation.linux import tcptable
from xtreemos.foundation.linux.tcptable import Address
from xtreemos.foundation.network import job_namespaces
from xtreemos.foundation.paths import NODE_PORTS, below
from xtreemos.foundation.tools import native
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.foundation.util.shares import Shares
from xtreemos.node.component import Component
from xtreemos.node.jobs.hooks import JobHook, Start
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.rss.pools import own_heads, pool_for
from xtreemos.node.services import realhosts
from xtreemos.node.services.own_ports import OwnPorts, PortClosed
from xtreemos.node.services.proving import Party, Prover
from xtreemos.node.services.serving import only_within
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.model import Service
from xtreemos.vo.records.document import Trust

log = logging.getLogger(__name__)

HOSTS = Path("/etc/hosts")
DOMAIN = "xos.internal"
CONNECTIONS_MAX = 250
UNKNOWN_MAX = 100  # of logins whose user is still being looked up; they must not take the room of jobs
SO_ORIGINAL_DST = 80
IP_FREEBIND = 15


class Reaching(JobHook, Component):
    """Of one node."""

    def __init__(self, jobs: LocalJobs, vos: Mapping[str, VoRuntime], prover: Prover, ports: OwnPorts) -> None:
        self._prover = prover
        self._ports = ports
        self._jobs = jobs
        self._vos = vos
        self._known: dict[str, dict[str, Service]] = {}
        """By VO and address."""
        self._listed: dict[str, dict[str, Service]] = {}
        """The same, as the jobs' files have it."""
        self._listing: dict[str, asyncio.Task[None]] = {}
        self._real = realhosts.RealHosts(self._rewrite)
        self._shadowed: set[tuple[str, str]] = set()
        """The VOs and users of the services that have the name of a real host."""
        self._beside = Tasks()
        self._written: dict[tuple[str, str], int] = {}
        """By VO and user: of when the machine's own file was, that is in that file."""
        self._tunnels: dict[str, frozenset[str]] = {}
        """By VO: the nodes in its file for sshd."""
        self._dialers: dict[str, tuple[Trust, Dialer]] = {}
        self._joined = Tasks()
        self._open = Shares[tuple[str, str]](CONNECTIONS_MAX)
        self._reading = asyncio.Lock()
        self._unknown_count = 0

    async def serve_vo(self, runtime: VoRuntime) -> None:
        """Keep the names of a VO's services true in its jobs, from now on."""

        def changed(key: str, _value: bytes | None) -> None:
            if key.startswith("service."):
                records = [Service.from_bytes(value) for name, value in runtime.public.items() if name.startswith("service.")]
                self._known[runtime.vo] = {self._jobs.ranges.service_address(one.number): one for one in records}
                if not self._beside:
                    self._beside.start(self._real.run(), "names of real hosts")
                if runtime.vo not in self._listing:
                    self._listing[runtime.vo] = self._beside.start(self._list(runtime.vo), f"services of {runtime.vo}")

        runtime.watchers.add(changed)

    def close(self) -> None:
        self._beside.cancel()

    def name_at(self, vo: str, address: str) -> str:
        """Return the name of the service that jobs reach at an address; "" if there is none."""
        service = self._known.get(vo, {}).get(address)
        return service.name if service is not None else ""

    def dialer(self, vo: str) -> Dialer:
        """Return the way to a VO's services, made anew when the VO has another document."""
        runtime = self._vos[vo]
        if vo not in self._dialers or self._dialers[vo][0] is not runtime.issued.trust:
            pool = pool_for(runtime)
            self._dialers[vo] = runtime.issued.trust, Dialer(pool, self._jobs.node, own_heads(runtime))
        return self._dialers[vo][1]

    async def prepare(self, start: Start) -> None:
        vo, user = start.spec.vo, start.spec.user
        if (listing := self._listing.get(vo)) and self._lacks_a_name(vo, user):
            await asyncio.wait([listing], timeout=realhosts.ANSWER_S)
        start.mount(*self._hosts(vo, user if (vo, user) in self._shadowed else ""))

    def _lacks_a_name(self, vo: str, user: str) -> bool:
        """Tell whether a service that the user may be allowed to call is not in the jobs' files yet. Only then a start waits for the resolver."""
        if vo not in self._listed:  # xosd has just started, and would write the files of running jobs without any service
            return True
        listed = {one.name for one in self._listed[vo].values()}
        return any(one.name not in listed and (one.user == user or one.share != "owner") for one in self._known[vo].values())

    async def _list(self, vo: str) -> None:
        """Put a VO's services into its jobs' files, once it is known which of their names are those of real hosts."""
        try:
            while (known := self._known[vo]) is not self._listed.get(vo):
                await self._real.follow([one.name for each in self._known.values() for one in each.values()])
                self._listed[vo] = known
                self._rewrite()
        finally:
            del self._listing[vo]

    def _rewrite(self) -> None:
        self._written.clear()
        self._shadowed = {(vo, one.user) for vo, each in self._listed.items() for one in each.values() if one.name in self._real}
        for vo in self._listed.keys() & self._vos.keys():
            for user in ("", *(path.name.partition("@")[2] for path in self._jobs.paths.run.glob(f"hosts-{vo}@*"))):
                self._hosts(vo, user)

    def _hosts(self, vo: str, user: str) -> tuple[Bind, ...]:
        """Return the /etc/hosts of a VO's jobs: the machine's, and behind it the services. None if the machine's is no plain file.

        A service with the name of a real host has that name only in the file of its `user`. All other users share one file.
        """
        path = below(self._jobs.paths.run, f"hosts-{vo}@{user}" if user else f"hosts-{vo}")
        try:
            changed_ns = HOSTS.lstat().st_mtime_ns
            if self._written.get((vo, user)) != changed_ns:
                lines = "".join(f"\n{at} {self._names(one, user)}" for at, one in self._listed.get(vo, {}).items())
                with open(os.open(HOSTS, os.O_RDONLY | os.O_NOFOLLOW), "rb") as own, open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as file:
                    os.fchmod(file.fileno(), 0o644)
                    file.write(own.read() + lines.encode() + b"\n")
                    file.truncate()  # in place: running jobs have this very file
                self._jobs.own_hosts.refresh(path)
                self._written[vo, user] = changed_ns
        except OSError as error:
            log.debug("jobs do not find services by name: %s", error)
            return ()
        return (Bind(str(path), str(HOSTS), writable=False),)

    def tunnel_variables(self, vo: str) -> dict[str, str]:
        """Return the variables with which sshd takes a node's name for the user's jobs there: see native/preload/tunnel.c."""
        library = native("libxostunnel.so")
        if library is None or vo not in self._vos:
            return {}
        path, names = below(self._jobs.paths.run, f"tunnels-{vo}"), frozenset(self._vos[vo].nodes)
        if self._tunnels.get(vo) != names or not path.exists():
            lines = (f"{self._jobs.ranges.tunnel_address(name)} {name}\n" for name in names)
            try:
                write_atomically(path, f"{NODE_PORTS[0]} {NODE_PORTS[-1]}\n{''.join(lines)}".encode(), mode=0o644)
                self._tunnels[vo] = names
            except OSError as error:  # a login must work on a full disk, too
                log.warning("ssh tunnels may not find the nodes of VO %s by name: %s", vo, error)
        return {"LD_PRELOAD": str(library), "XOS_TUNNELS": str(path)}

    def _names(self, service: Service, user: str) -> str:
        full = f"{service.name}.{DOMAIN}"
        return full if service.name in self._real and service.user != user else f"{service.name} {full}"

    async def run(self) -> None:
        """Take the connections of jobs, for ever."""
        listener = socket.socket()
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.setsockopt(socket.SOL_IP, IP_FREEBIND, 1)
            listener.bind((self._jobs.ranges.gateway, job_namespaces.SERVICE_PORT))
            listener.listen(CONNECTIONS_MAX)
        except OSError as error:
            listener.close()
            log.warning("jobs here reach no services: port %d: %s", job_namespaces.SERVICE_PORT, error.strerror)
            return
        stop = accept_each(listener, self._taken)
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            stop()
            await self._joined.close()

    def _taken(self, sock: socket.socket, source: Address) -> None:
        to = None
        with contextlib.suppress(OSError):  # the packet filter has not redirected it
            port, address = struct.unpack("!2xH4s8x", sock.getsockopt(socket.SOL_IP, SO_ORIGINAL_DST, 16))
            to = socket.inet_ntoa(address), port
        if to is None or len(self._joined) - self._unknown_count >= CONNECTIONS_MAX:
            _reset(sock)
            return
        self._joined.start(self._admit(sock, source, to), f"{source[0]} to {to[0]}:{to[1]}").add_done_callback(lambda _: sock.close())

    async def _admit(self, sock: socket.socket, source: Address, to: Address) -> None:
        party = await self._caller(source, to)
        if party is None or not self._open.has_room((party.vo, party.user)):
            _reset(sock)
            return
        with self._open.holding((party.vo, party.user)):
            await self._join(sock, party, to)

    async def _caller(self, source: Address, to: Address) -> Party | None:
        """A job and an ssh login are known by their address, and a login on the machine itself by the uid of its socket."""
        ranges = self._jobs.ranges
        if ranges.has_job_address(source[0]):
            found = self._ports.resident(source[0])
            return found[0] if found and found[0].vo in self._vos else None
        if not ranges.has_job_address(to[0]) or self._unknown_count >= UNKNOWN_MAX:
            return None
        self._unknown_count += 1
        try:
            async with self._reading:  # one thread at a time: a large table takes long, and xosd's threads have other work, too
                uid = await asyncio.to_thread(lambda: tcptable.owner_of(tcptable.read_table(), source, to))
        finally:
            self._unknown_count -= 1
        account = self._jobs.accounts.by_uid(uid) if uid else None
        return Party(account.vo, account.user) if account and account.vo in self._vos else None

    async def _join(self, sock: socket.socket, party: Party, to: Address) -> None:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        record = self._known.get(party.vo, {}).get(to[0])
        try:
            if record is not None:
                await self._join_service(sock, party, record, to[1])
            elif IPv4Address(to[0]) in IPv4Network(self._jobs.ranges.services):
                _reset(sock)
            else:
                await self._ports.join(sock, party, to, self.dialer(party.vo).pool)
        except XosError as error:
            if party.running is not None and not isinstance(error, PortClosed):  # programs try a port until it opens
                self._jobs.say(party.running, error.line())
            _reset(sock)

    async def _join_service(self, sock: socket.socket, party: Party, record: Service, port: int) -> None:
        within = self._vos[party.vo].temporary.isolated_in(party.running.within) if party.running else ""
        if within and within != record.within:
            raise PermissionRefused(f"temporary VO {within.partition('.')[0]} is isolated, and service {record.name} is outside of it")
        if within != record.within:
            raise only_within(record)
        if port != record.port:
            raise UsageError(f"service {record.name} listens on port {record.port}, not on {port}")
        try:
            await self.dialer(party.vo).join(sock, record.name, await self._proofs_for(party, record))
        except XosError as error:
            if not error.retry:
                self._prover.forget(party, record.name)
            raise

    async def _proofs_for(self, party: Party, record: Service) -> Proofs:
        """Return what says who calls. Nodes of an earlier version neither sign nor read proofs, and take the ticket for files."""
        if record.is_public:
            return ()
        answer = await self._prover.proof(party, record.name)
        if record.within:
            return [(answer or {"ticket": self._prover.ticket(party)}) | {"within": record.within}]
        if answer and releases.is_assured(self._vos[party.vo].oldest_release(), releases.Feature.NODE_GUARDS):
            return [answer]
        return [*([answer] if answer else []), {"ticket": self._prover.ticket(party)}]


def _reset(sock: socket.socket) -> None:
    """End a connection so that its program sees an error, not an empty answer."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()
