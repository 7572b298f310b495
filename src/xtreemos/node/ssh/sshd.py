"""Stock sshd on a node: its configuration, and the listener that starts one `sshd -i` for each connection.

Why not one sshd that listens by itself: each connection gets a job network of its own before sshd starts in it, and the programs
of the connection run in that same network. So `-L`, `-R` and `-X` of plain ssh mean the loopback that the user's programs see, and
never the node's. Besides, two VOs on one node need two host certificates and two user CAs, so each VO has a port of its own:
`vo_ports` says which.

A connection outlives xosd: it is noted in RUN/ssh as long as it or one of its programs lives, from which a new xosd goes on. Nothing here decides
who may log in: sshd asks `sshlogin` by our front program (native/sshfront.c), copied to DIR/bin because sshd wants a path that is
root's alone.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import pwd
import signal
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from xtreemos.errors import Unreachable, XosError
from xtreemos.foundation import portable
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.identity.accounts import Account
from xtreemos.foundation.ipc.listener import accept_each
from xtreemos.foundation.linux.process_exit import start_ticks
from xtreemos.foundation.paths import NodePaths, vo_ports
from xtreemos.foundation.tools import ToolMissing, native, sshd_path
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.foundation.util.atomic_files import lacks_space, write_atomically
from xtreemos.foundation.util.shares import may_take
from xtreemos.node.component import Component
from xtreemos.node.ssh import leftovers
from xtreemos.node.ssh.leftovers import HANG_UP_S, POLL_S, processes_in
from xtreemos.node.ssh.scope import member_scope
from xtreemos.transfer.sealed import SFTP_SERVER
from xtreemos.vo.client.cda_client import Issued

log = logging.getLogger(__name__)

CONNECTIONS_MAX: Final = 512
STRANGERS_MAX: Final = 32  # connections that have not logged in yet
LOGIN_S: Final = 20
LOOK_S: Final = 1.0
SEPARATION_DIR: Final = Path("/run/sshd")  # compiled into sshd: where its unprivileged part is locked in
SHELL_IN_SANDBOX: Final = "/bin/bash"
NEW_NETWORK: Final = "new"


def install_front(paths: NodePaths) -> Path | None:
    """Copy the front to where sshd accepts it; None (ssh is not offered) if it could not be compiled here."""
    source, target = native("sshfront"), paths.ssh_front
    if source is None:
        return target if os.access(target, os.X_OK) else None
    write_atomically(target, source.read_bytes(), mode=0o755)
    target.parent.chmod(0o755)
    return target


def command_user() -> str:
    """The account that sshd's questions are asked as: sshd's own, which owns nothing."""
    for name in ("sshd", "nobody"):
        with contextlib.suppress(KeyError):
            return pwd.getpwnam(name).pw_name
    raise ToolMissing("this machine has no user sshd", "install openssh-server")


def configuration(folder: Path, front: Path, user: str) -> str:
    """Return the sshd_config of one VO, whose keys lie in `folder`. Pure. Why what is not obvious is beside it."""
    options = {
        "HostKey": folder / "host_key",
        "HostCertificate": folder / "host_key-cert.pub",
        "TrustedUserCAKeys": folder / "user_ca.pub",
        "AuthorizedPrincipalsCommand": f"{front} principals %U:%u %t %k",  # the node's own verifier, revocations, audit
        "AuthorizedPrincipalsCommandUser": user,
        "AuthorizedKeysFile": "none",
        "AuthorizedKeysCommand": f"{front} keys %U:%u %t %k",  # never allows: so that what sshd itself refuses is audited
        "AuthorizedKeysCommandUser": user,
        "PubkeyAcceptedAlgorithms": "ssh-ed25519-cert-v01@openssh.com",
        "CASignatureAlgorithms": "ssh-ed25519",
        "AuthenticationMethods": "publickey",
        "PasswordAuthentication": "no",
        "KbdInteractiveAuthentication": "no",
        "PermitRootLogin": "no",
        "UsePAM": "no",  # the machine's own PAM rules are for its own people
        "StrictModes": "yes",
        "ExposeAuthInfo": "yes",  # the front shows the certificate once more when a program is started
        "ForceCommand": front,
        "PermitUserRC": "no",  # the next four would run or trust what a user wrote, outside the sandbox
        "PermitUserEnvironment": "no",
        "AllowAgentForwarding": "no",
        "AllowStreamLocalForwarding": "no",  # Unix sockets are not in the connection's network but the machine's
        "PermitTunnel": "no",
        "AllowTcpForwarding": "yes",
        "GatewayPorts": "no",
        "X11Forwarding": "yes",
        "X11UseLocalhost": "yes",
        "Subsystem": f"sftp {SFTP_SERVER}",
        "AcceptEnv": "LANG LC_* LANGUAGE COLORTERM TZ XOS_CLUSTER",
        "LoginGraceTime": LOGIN_S,
        "MaxAuthTries": 6,
        "MaxSessions": 64,
        "ClientAliveInterval": 15,
        "ClientAliveCountMax": 3,
        "UseDNS": "no",
        "PrintMotd": "no",
        "PrintLastLog": "no",
        "PidFile": "none",
    }
    return "".join(f"{name} {value}\n" for name, value in options.items())


def write_files(folder: Path, front: Path, issued: Issued) -> Path:
    """Write what sshd reads for one VO; return the configuration's path. A connection in the middle of this sees old or new."""
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    certificate, vouched = folder / "host_key-cert.pub", issued.credentials.ssh.encode() + b"\n"
    if (
        not certificate.exists() or certificate.read_bytes() != vouched
    ):  # the same key is written in other bytes each time, which a full disk would not take
        write_atomically(folder / "host_key", issued.keys.ssh_pem())
    write_atomically(certificate, vouched)
    write_atomically(folder / "user_ca.pub", "".join(f"{line}\n" for line in issued.trust.document.ssh_user_ca).encode())
    path = folder / "sshd_config"
    write_atomically(path, configuration(folder, front, command_user()).encode())
    return path


class Connection(msgspec.Struct, kw_only=True):
    """One connection, as noted in RUN/ssh. `pid` is sshd's; `user`, `sid` and `space` (inode of its network) are known
    once a certificate was admitted. `network` is the pool's path, "" for one of its own.
    """

    pid: int
    ticks: int
    vo: str
    address: str
    network: str = ""
    space: int = 0
    user: str = ""
    sid: str = ""
    jobs: dict[str, str] = {}
    """The attempts of its sessions, each with the cluster that it is bound to, or "". They keep the network after sshd has exited."""
    seat_uid: int = 0
    """The account of its interactive login (`seats`), or 0. That account's processes keep the network as jobs do."""
    is_dismissed: bool = False
    """Those processes may not outlive sshd."""

    @property
    def may_linger(self) -> bool:
        """Whether it can have programs after sshd has exited."""
        return bool(self.jobs or self.seat_uid)

    def seated(self) -> list[int]:
        """Return the processes of its interactive login."""
        return leftovers.of_login(self.space, self.seat_uid) if self.seat_uid else []

    @property
    def is_closed(self) -> bool:
        """Whether its sshd has exited."""
        return start_ticks(self.pid) != self.ticks


def noted(paths: NodePaths) -> list[Connection]:
    """Return the connections that are alive or may still have programs, and forget the others."""
    found: list[Connection] = []
    for path in sorted((paths.run / "ssh").glob("[0-9]*")):
        with contextlib.suppress(FileNotFoundError):
            try:
                one = msgspec.json.decode(path.read_bytes(), type=Connection)
            except msgspec.DecodeError:
                path.unlink()
                continue
            if one.may_linger or not one.is_closed:
                found.append(one)
            else:
                path.unlink()
    return found


def hang_up(connection: Connection) -> None:
    """End one connection; sshd tells its children, and the front the job."""
    with contextlib.suppress(ProcessLookupError):
        descriptor = portable.pidfd_open(connection.pid)
        try:
            if start_ticks(connection.pid) == connection.ticks:
                portable.pidfd_send_signal(descriptor, signal.SIGTERM)
        finally:
            os.close(descriptor)


def _processes_of(connection: Connection) -> list[int]:
    """Return the processes of a connection that was closed long ago. Only a network of the pool has surely kept its inode."""
    with contextlib.suppress(FileNotFoundError):
        if os.stat(connection.network).st_ino == connection.space:
            return processes_in(connection.space)
    return []


def hang_up_all(paths: NodePaths) -> None:
    """End every connection: the node goes down."""
    connections = noted(paths)
    leftovers.end(lambda: [(pid, one.space) for one in connections for pid in one.seated()])
    for connection in connections:
        if connection.is_closed:
            for pid in _processes_of(connection):
                leftovers.send(pid, connection.space)
        hang_up(connection)


@dataclass
class _Door:
    """One VO's listening socket."""

    vo: str
    port: int
    config: Path
    close: Callable[[], None]


class SshDoors(Component):
    """The listeners of a node and the connections they made."""

    def __init__(
        self,
        paths: NodePaths,
        node: str,
        take_net: Callable[[str], Awaitable[str | None]],
        give_net: Callable[[str, str], None],
        *,
        wait_jobs: Callable[[Connection], Awaitable[None]],
        changed: Callable[[], None],
    ) -> None:
        """`wait_jobs` waits for the end of a connection's jobs. `changed` is called when a network gets or loses its user."""
        self._wait_jobs = wait_jobs
        self._changed = changed
        self._paths = paths
        self._node = node
        self._take_net = take_net
        self._give_net = give_net
        self._log_file = paths.log / "sshd.log"
        self._front: Path | None = None
        self._doors: dict[str, _Door] = {}
        self._beside = Tasks()
        self._starting = 0
        self._environment: Callable[[str], dict[str, str]] = lambda _vo: {}
        self.connections: dict[int, Connection] = {}
        """By the process id of sshd. That id may be reused, so a closed connection has the negative inode of its network."""

    async def startup(self) -> None:
        """Make ready, and take over the connections that an earlier xosd left."""
        self._front = install_front(self._paths)
        if self._front is None:
            log.warning("no C compiler was here at set-up: this node offers no ssh")
        (self._paths.run / "ssh").mkdir(parents=True, exist_ok=True, mode=0o700)
        for connection in noted(self._paths):
            is_closed = connection.is_closed
            self.connections[-connection.space if is_closed else connection.pid] = connection
            self._spawn(self._ended(connection) if is_closed else self._watch_adopted(connection))

    def set_environment(self, of_vo: Callable[[str], dict[str, str]]) -> None:
        """Give each later sshd the variables that `of_vo` returns for its VO."""
        self._environment = of_vo

    def port(self, vo: str) -> int:
        """The port on which this node takes ssh for a VO; 0 if it does not."""
        return self._doors[vo].port if vo in self._doors else 0

    def offer(self, vo: str, place: int, issued: Issued) -> None:
        """Listen for the VO that has this place, from 0, in the node's list, or renew what its sshd reads.

        Raises:
            Unreachable: the port is taken.
        """
        if self._front is None:
            return
        config = write_files(self._paths.private / "ssh" / vo, self._front, issued)
        if vo in self._doors:
            return
        port = vo_ports(place).sshd
        try:
            listener = socket.create_server(("0.0.0.0", port), backlog=128)  # a node serves its network
        except OSError as error:
            raise Unreachable(f"port {port} is taken: no ssh for VO {vo}", "end what listens there") from error
        close = accept_each(listener, lambda sock, address: self.accept(vo, sock, address[0]))
        self._doors[vo] = _Door(vo, port, config, close)

    def close(self) -> None:
        """Stop listening; connections go on."""
        for vo in list(self._doors):
            self.withdraw(vo)
        self._beside.cancel()

    def withdraw(self, vo: str) -> None:
        """Listen no more for a VO."""
        door = self._doors.pop(vo, None)
        if door is not None:
            door.close()

    # -- connections -----------------------------------------------------------------------------------------------------

    def accept(self, vo: str, sock: socket.socket, address: str) -> None:
        """Serve a connection that comes from this address."""
        strangers = self._starting + sum(1 for one in self.connections.values() if not one.user)
        if vo not in self._doors or strangers >= STRANGERS_MAX or len(self.connections) >= CONNECTIONS_MAX:
            log.warning("ssh: %s is turned away: %d connections, %d not logged in", address, len(self.connections), strangers)
            sock.close()
            return
        self._starting += 1
        self._spawn(self._serve(self._doors[vo], sock, address))

    def _spawn(self, work: Awaitable[None]) -> None:
        async def checked() -> None:
            try:
                await work
            except (XosError, OSError) as error:
                log.warning("ssh: %s", error)

        self._beside.start(checked(), "ssh connection")

    async def _serve(self, door: _Door, sock: socket.socket, address: str) -> None:
        assert self._front is not None
        try:
            network = await self._take_net(door.vo)
            try:
                words = [
                    *member_scope(f"ssh connection to VO {door.vo}"),
                    str(self._front),
                    "gate",
                    network or NEW_NETWORK,
                    self._node,
                    str(sshd_path()),
                    "-i",
                    "-e",
                    "-f",
                    str(door.config),
                ]
                sock.setblocking(True)
                process = await self._start(words, sock, self._environment(door.vo))
            except BaseException:
                if network:
                    self._give_net(network, door.vo)
                raise
        finally:
            self._starting -= 1
            sock.close()
        ticks = start_ticks(process.pid)
        connection = Connection(pid=process.pid, ticks=ticks or 0, vo=door.vo, address=address, network=network or "")
        self.connections[process.pid] = connection
        try:
            self._note(connection)
        except OSError as error:  # a later xosd could not end a connection without a note
            log.warning("ssh: %s is turned away: %s", address, error)
            hang_up(connection)
        await process.wait()
        await self._ended(connection)

    async def _start(self, words: Sequence[str], sock: socket.socket, env: dict[str, str]) -> asyncio.subprocess.Process:
        SEPARATION_DIR.mkdir(exist_ok=True, mode=0o755)  # each time: systemd removes it when the machine's own ssh service stops
        with self._log_file.open("ab") as out:
            return await asyncio.create_subprocess_exec(
                *words,
                stdin=sock.fileno(),
                stdout=sock.fileno(),
                stderr=out,
                env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", **env},
                start_new_session=True,
                cwd="/",
            )

    async def _watch_adopted(self, connection: Connection) -> None:
        ended = asyncio.Event()
        try:
            descriptor = portable.pidfd_open(connection.pid)
        except ProcessLookupError:
            await self._ended(connection)
            return
        loop = asyncio.get_running_loop()
        loop.add_reader(descriptor, ended.set)
        try:
            await ended.wait()
        finally:
            loop.remove_reader(descriptor)
            os.close(descriptor)
        await self._ended(connection)

    def _note_path(self, connection: Connection) -> Path:
        return self._paths.run / "ssh" / f"{connection.pid}-{connection.ticks}"

    def _note(self, connection: Connection) -> None:
        path = self._note_path(connection)
        temporary = path.with_name(f".{connection.pid}")
        try:
            temporary.write_bytes(msgspec.json.encode(connection))
            temporary.replace(path)
        except OSError:
            temporary.unlink(missing_ok=True)
            raise
        path.with_name(str(connection.pid)).unlink(missing_ok=True)  # its name until release 0.3

    async def _ended(self, connection: Connection) -> None:
        """Forget a connection when its jobs and its interactive login have ended. Any other process is killed: the network is taken away."""
        if self.connections.get(connection.pid) is connection:
            del self.connections[connection.pid]
        if lingers := connection.may_linger:
            self.connections[-connection.space] = connection
            await self._wait_jobs(connection)
            await self._wait_seated(connection)
            if self.connections.get(-connection.space) is connection:
                del self.connections[-connection.space]
        self._changed()
        self._note_path(connection).unlink(missing_ok=True)
        end = time.monotonic() + HANG_UP_S
        while connection.space and (left := _processes_of(connection) if lingers else processes_in(connection.space)):
            if time.monotonic() > end:
                for pid in left:
                    leftovers.send(pid, connection.space)
            await asyncio.sleep(POLL_S)  # the end of others' children can only be looked at
        if connection.network:
            self._give_net(connection.network, connection.vo)

    async def _wait_seated(self, connection: Connection) -> None:
        """Wait for the end of an interactive login's processes, or end them once the connection is dismissed."""
        number = signal.SIGHUP
        while left := connection.seated():
            if connection.is_dismissed:
                for pid in left:
                    leftovers.send(pid, connection.space, number)
                number = signal.SIGKILL
                await asyncio.sleep(HANG_UP_S)
                continue
            await asyncio.sleep(LOOK_S)
            while (
                connection.seat_uid and not connection.is_dismissed and any(leftovers.is_in(pid, connection.space) for pid in left)
            ):
                await asyncio.sleep(LOOK_S)

    def has_room(self, pid: int, vo: str, user: str) -> bool:
        """Tell whether a member's share of the node's connections allows a login on this one."""
        others = [one for key, one in self.connections.items() if key != pid]
        return may_take(sum((one.vo, one.user) == (vo, user) for one in others), CONNECTIONS_MAX - len(others))

    def admitted(self, pid: int, user: str, sid: str) -> None:
        """Note whose certificate was admitted on a connection."""
        connection = self.connections.get(pid)
        if connection is not None and (connection.user, connection.sid) != (user, sid):
            connection.user, connection.sid = user, sid
            connection.space = os.stat(f"/proc/{pid}/ns/net").st_ino
            if earlier := self.connections.get(-connection.space):  # its network has ended, and the kernel has reused the inode
                self.set_seat(earlier, 0)
            self._note(connection)
            self._changed()

    def set_jobs(self, connection: Connection, jobs: dict[str, str]) -> None:
        """Record the jobs of a connection."""
        connection.jobs = jobs
        self._note(connection)

    def set_seat(self, connection: Connection, uid: int) -> None:
        """Record the account of a connection's interactive login."""
        connection.seat_uid = uid
        self._note(connection)

    def dismiss(self, connection: Connection) -> None:
        """End a connection, and the processes of its interactive login."""
        hang_up(connection)
        connection.is_dismissed = True
        try:
            self._note(connection)
        except OSError as error:
            if not lacks_space(error):
                raise
            log.warning("only this daemon knows that the connection of sshd %d is dismissed: %s", connection.pid, error)

    def leave(self, vo: str) -> None:
        """Stop listening for a VO, and end its connections."""
        self.withdraw(vo)
        for connection in self.connections.values():
            if connection.vo == vo:
                self.dismiss(connection)

    async def end_all_of(self, account: Account) -> None:
        """End the connections of a member who has no job here, and wait until their processes have ended."""
        ending = [one for one in self.connections.values() if (one.user, one.vo) == (account.user, account.vo)]
        left = {pid: start_ticks(pid) for one in ending for pid in (one.seated() if one.is_closed else processes_in(one.space))}
        for one in ending:
            self.dismiss(one)
        while any(ticks is not None and start_ticks(pid) == ticks for pid, ticks in left.items()):
            await asyncio.sleep(POLL_S)

    def revoked(self, vo: str, kind: str, name: str, until: float = math.inf) -> None:
        """End the connections of a user (`kind` user) or a session (`sid`) of a VO that began until then (seconds since 1970)."""
        booted_at = time.time() - boot_clock_s()
        for connection in list(self.connections.values()):
            if booted_at + connection.ticks / os.sysconf("SC_CLK_TCK") > until:
                continue
            if connection.vo == vo and name and name == (connection.sid if kind == "sid" else connection.user):
                log.info("revoked: ssh connection of %s.%s ends", connection.user, vo)
                self.dismiss(connection)
