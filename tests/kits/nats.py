"""A small real fabric for tests: certificates, keys, one account with its roles, and 1 or 3 nats-servers on loopback.

Everything lives in one folder and ends with `stop`. Ports are free ones of 127.0.0.1.

A real fabric for a module of tests, on one event loop that stays: `grid_of` makes it, `running` runs each claim on it.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import ipaddress
import os
import signal
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from xtreemos.fabric import jwt, subjects
from xtreemos.fabric.connection import Credentials, Fabric, Settings
from xtreemos.fabric.errors import ServerFailed
from xtreemos.fabric.natsserver import ServerConfig, TlsFiles, argv, write_config
from xtreemos.fabric.nkeys import KeyKind, KeyPair
from xtreemos.fabric.sysaccount import SystemAccount
from xtreemos.vo.model import SIGNING_ROLES

LOG_TAIL_BYTES = 2000


class NatsServer:
    """A nats-server that runs as our child, where the product has its supervisor. Start and stop may be repeated."""

    def __init__(self, config: ServerConfig) -> None:
        self.config = config
        self._process: asyncio.subprocess.Process | None = None
        self._pidfd = -1

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process and self._process.returncode is None else None

    async def start(self, timeout_s: float = 20) -> None:
        """Start and wait until clients can connect; raise ServerFailed with the end of the log otherwise."""
        if self.pid is not None:
            return
        write_config(self.config)
        with self.config.log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *argv(self.config), stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        self._pidfd = os.pidfd_open(self._process.pid)
        try:
            async with asyncio.timeout(timeout_s):
                await self._wait_listening()
        except TimeoutError:
            await self.stop()
            raise self._failed("did not start in time") from None

    async def _wait_listening(self) -> None:
        assert self._process is not None
        while True:
            if self._process.returncode is not None:
                raise self._failed(f"ended with {self._process.returncode}")
            try:
                _, writer = await asyncio.open_connection(self.config.host, self.config.client_port)
            except OSError:
                await asyncio.sleep(0.02)  # the server tells nobody when it listens
                continue
            writer.close()
            return

    def _failed(self, what: str) -> ServerFailed:
        tail = self.config.log.read_bytes()[-LOG_TAIL_BYTES:].decode(errors="replace") if self.config.log.exists() else ""
        reason = next(
            (line for line in reversed(tail.splitlines()) if "[FTL]" in line or "[ERR]" in line or "nats-server:" in line), ""
        )
        return ServerFailed(f"nats-server {self.config.name} {what}: {reason.strip()}", f"see {self.config.log}")

    async def wait(self) -> int:
        """Wait for its end; the exit code, negative for a signal."""
        assert self._process is not None
        code = await self._process.wait()
        if self._pidfd >= 0:
            os.close(self._pidfd)
            self._pidfd = -1
        return code

    def signal(self, number: signal.Signals) -> None:
        """Send a signal, if it runs. By pidfd: asyncio's own way races with the end of the process."""
        if self._pidfd >= 0:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._pidfd, number)

    async def stop(self, grace_s: float = 10) -> None:
        """End it: politely, then by SIGKILL. What it acknowledged is on disk either way."""
        if self._process is None:
            return
        self.signal(signal.SIGCONT)
        self.signal(signal.SIGTERM)
        try:
            async with asyncio.timeout(grace_s):
                await self.wait()
        except TimeoutError:
            self.signal(signal.SIGKILL)
            await self.wait()

    async def restart(self, config: ServerConfig | None = None) -> None:
        """Stop, take the new configuration if given, start."""
        await self.stop()
        self.config = config or self.config
        await self.start()

    def reload(self) -> None:
        """Read the configuration file again (certificates; not cluster or JetStream settings, which need a restart)."""
        write_config(self.config, running=True)
        self.signal(signal.SIGHUP)


def free_ports(count: int) -> list[int]:
    """Ports of 127.0.0.1 that nobody listens on now."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        return [int(one.getsockname()[1]) for one in sockets]


def _pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def make_tls(folder: Path) -> TlsFiles:
    """Make a fabric CA and one server certificate for 127.0.0.1 and subjects.TLS_NAME in `folder`."""
    folder.mkdir(parents=True, exist_ok=True)
    now = dt.datetime.now(dt.UTC)
    ca_key, key = ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP256R1())
    ca_name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "fabric CA")])
    base = x509.CertificateBuilder().not_valid_before(now - dt.timedelta(minutes=5)).not_valid_after(now + dt.timedelta(days=1))
    ca = (
        base.subject_name(ca_name)
        .issuer_name(ca_name)
        .public_key(ca_key.public_key())
        .serial_number(x509.random_serial_number())
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(ca_key.public_key()), critical=False)
        .add_extension(x509.KeyUsage(False, False, False, False, False, True, True, False, False), critical=True)
        .sign(ca_key, hashes.SHA256())
    )
    names = x509.SubjectAlternativeName([x509.DNSName(subjects.TLS_NAME), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    usages = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    cert = (
        base.subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "nats")]))
        .issuer_name(ca_name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .add_extension(names, critical=False)
        .add_extension(usages, critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
        .sign(ca_key, hashes.SHA256())
    )
    files = TlsFiles(folder / "ca.pem", folder / "server.pem", folder / "server.key")
    files.ca.write_bytes(ca.public_bytes(serialization.Encoding.PEM))
    files.cert.write_bytes(cert.public_bytes(serialization.Encoding.PEM))
    files.key.write_bytes(_pem(key))
    return files


class NatsGrid:
    """See the module. `account` is the VO's; `roles` its scoped keys by role name."""

    has_groups = True
    """False: the VO's account is as versions without groups made it."""
    is_guarded = False

    def __init__(self, folder: Path, *, servers: int = 1, vo: str = "demo") -> None:
        self.folder = folder
        self.tls = make_tls(folder / "tls")
        self.operator = KeyPair.generate(KeyKind.OPERATOR)
        self.system = KeyPair.generate(KeyKind.ACCOUNT)
        self.account = KeyPair.generate(KeyKind.ACCOUNT)
        self.roles = {role: KeyPair.generate(KeyKind.ACCOUNT) for role in SIGNING_ROLES}
        self.vo = vo
        self.system_jwt = jwt.mint_account(self.operator, account=self.system.public, name="SYS", now=int(time.time()))
        self.operator_jwt = jwt.mint_operator(self.operator, name="grid", system_account=self.system.public, now=int(time.time()))
        self.context = ssl.create_default_context(cafile=str(self.tls.ca))
        ports = free_ports(servers * 2)
        peers = [f"127.0.0.1:{port}" for port in ports[servers:]]
        self.servers = [self._server(i, ports[i], ports[servers + i], peers) for i in range(servers)]
        self._fabrics: list[Fabric] = []

    def _server(self, index: int, client_port: int, route_port: int, peers: list[str]) -> NatsServer:
        return NatsServer(
            ServerConfig(
                name=f"n{index + 1}",
                folder=self.folder / f"n{index + 1}",
                tls=self.tls,
                operator_jwt=self.operator_jwt,
                system_account=self.system.public,
                accounts={self.system.public: self.system_jwt, self.account.public: self.account_jwt()},
                client_port=client_port,
                route_port=route_port,
                peers=tuple(peers),
            )
        )

    def account_jwt(self, revocations: dict[str, int] | None = None) -> str:
        """The VO's token with all roles."""
        scopes = [
            jwt.Scope(key.public, role, subjects.permissions(role, guarded=self.is_guarded)) for role, key in self.roles.items()
        ]
        return jwt.mint_account(
            self.operator,
            account=self.account.public,
            name=self.vo,
            now=int(time.time()),
            scopes=scopes,
            limits=jwt.AccountLimits(),
            revocations=revocations,
            exports=subjects.log_exports() if self.has_groups else (),
            mappings=subjects.guard_mappings() if self.is_guarded else None,
        )

    async def set_guard(self, is_on: bool) -> None:
        """Switch the account's reply guard. While it is on, members and nodes need a service that runs `guard.serve`."""
        self.is_guarded, system = is_on, await self.system_account()
        await system.wait_servers(len(self.servers), 60)
        await system.push_account(self.account_jwt(), copies=len(self.servers), timeout_s=60)

    def credentials(self, role: str, name: str, *, sid: str = "s1", life_s: int = 3600) -> Credentials:
        """Fresh credentials of a role; role `system` is a user of the system account."""
        key, now = KeyPair.generate(KeyKind.USER), int(time.time())
        if role == "system":
            token = jwt.mint_user(
                self.system, account=self.system.public, user=key.public, name=name, now=now, expires_at=now + life_s
            )
        else:
            token = jwt.mint_user(
                self.roles[role],
                account=self.account.public,
                user=key.public,
                name=name,
                now=now,
                expires_at=now + life_s,
                tags=(f"sid:{sid}",),
            )
        return Credentials(token, key)

    def settings(self, role: str, name: str, *, sid: str = "s1", server: int | None = None) -> Settings:
        """Settings for a client; `server`: only that one at first."""
        inbox = {"node": subjects.node_inbox(name), "member": subjects.user_inbox(sid), "admin": subjects.user_inbox(sid)}
        urls = tuple(one.config.url for one in self.servers)
        return Settings(
            servers=urls if server is None else (urls[server],),
            tls=self.context,
            inbox=inbox.get(role, subjects.service_inbox(name)),
            name=name,
        )

    async def connect(self, role: str = "service", name: str = "n1", *, server: int | None = None, sid: str = "s1") -> Fabric:
        """A connected client, closed with the grid. `server`: begin at that one, others may follow."""
        settings = self.settings(role, name, sid=sid, server=server)
        credentials = self.credentials(role, name, sid=sid)
        fabric = await Fabric.connect(settings, lambda: credentials)
        self._fabrics.append(fabric)
        return fabric

    async def system_account(self) -> SystemAccount:
        return SystemAccount(
            await self.connect("system", "sys"),
            jwt.verify_operator(self.operator_jwt, operator=self.operator.public, now=time.time()),
        )

    async def start(self) -> None:
        """Start all servers."""
        await asyncio.gather(*(server.start() for server in self.servers))

    def kill(self, index: int, number: signal.Signals = signal.SIGKILL) -> None:
        """Send a signal to one server."""
        self.servers[index].signal(number)

    def index_of(self, server_name: str) -> int:
        return next(i for i, server in enumerate(self.servers) if server.config.name == server_name)

    def replace_config(self, index: int, **changes: object) -> None:
        """Change the configuration with which a server starts next."""
        server = self.servers[index]
        server.config = replace(server.config, **changes)  # type: ignore[arg-type]  # the caller names fields

    async def stop(self) -> None:
        """Close clients, end servers."""
        await asyncio.gather(*(fabric.close() for fabric in self._fabrics))
        for server in self.servers:
            server.signal(signal.SIGCONT)
            server.signal(signal.SIGKILL)
        await asyncio.gather(*(server.stop() for server in self.servers))

    async def __aenter__(self) -> Self:
        try:
            await self.start()
        except BaseException:
            await self.stop()
            raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.stop()


World = tuple[asyncio.Runner, NatsGrid]


@contextlib.contextmanager
def grid_of(tmp_path_factory, prepare: Callable[[NatsGrid], Coroutine[None, None, None]], servers: int = 1) -> Iterator[World]:
    """Start servers and `prepare` them; stopped at the end, whatever happens."""
    with asyncio.Runner() as runner:
        grid = NatsGrid(tmp_path_factory.mktemp("grid"), servers=servers)
        try:
            runner.run(grid.start())
            runner.run(prepare(grid))
            yield runner, grid
        finally:
            runner.run(grid.stop())


async def nothing(_grid: NatsGrid) -> None:
    """Do nothing after a claim."""


def running(world: World, limit_s: float, after: Callable[[NatsGrid], Awaitable[None]] = nothing):
    """Return a function that runs `claim(grid)` and `after(grid)` in bounded time."""
    runner, grid = world

    def go(claim, limit_s=limit_s):
        async def main():
            async with asyncio.timeout(limit_s):
                await claim(grid)
                await after(grid)

        runner.run(main())

    return go
