"""One nats-server process: its configuration, start, stop and the check that its settings are safe.

Knows nothing of VOs or streams. Growing from one core node to three is in `grow.py`.

By default nats-server acknowledges a message up to two minutes before it is on the disk, and a loss of power takes what was acknowledged. So
`sync_interval` is `always`, and a server with other settings is refused.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from xtreemos.fabric import diskroom, jwt
from xtreemos.fabric.errors import BadToken, ServerFailed, UnsafeServer
from xtreemos.fabric.store import damage
from xtreemos.foundation.paths import NATS_PORT, ROUTE_PORT
from xtreemos.foundation.tools import modules

VERSION_MIN = (2, 15, 0)
"""Older ones may lose acknowledged writes in a power cut: they rewrite a block without regard to `sync_interval: always` (nats-server #8475)."""
PAYLOAD_BYTES_MAX = 1 << 20
DISK_BYTES_MAX = 32 << 30
STREAM_BYTES_MAX = 1 << 30  # no stream sets aside more
SPARE_BYTES = STREAM_BYTES_MAX - (1 << 20)
"""For the smaller streams of a cluster. It is no multiple of a stream's size, so a stream that fits leaves room for smaller ones."""
GATE = (sys.executable, "-P", "-m", "xtreemos.fabric.store.gate")
SLACK_US = 5000
"""How late the kernel may fire the server's timers. At each of some sixty wake-ups a second of an idle cluster, Go's scheduler sleeps and looks
several times for 20 us; so it looks once. Measured: idle CPU -40 %, CPU per write -30 %, answers as fast as before (20 ms is too long)."""


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """PEM files: the fabric's CA, and this server's certificate (SAN: subjects.TLS_NAME and its addresses) and key."""

    ca: Path
    cert: Path
    key: Path


@dataclass(frozen=True, slots=True)
class ServerConfig:
    """All that one server needs. `accounts`: public key -> JWT, put into the resolver's folder at each start
    unless a newer one is there.

    `peers` are `host:port` of all route listeners, this server's own included: one entry or none is a server by itself.
    `relays`: hold no data, and have no vote.
    """

    name: str
    folder: Path
    tls: TlsFiles
    operator_jwt: str
    system_account: str
    accounts: Mapping[str, str]
    host: str = "127.0.0.1"
    client_port: int = NATS_PORT
    route_port: int = ROUTE_PORT
    peers: Sequence[str] = ()
    cluster: str = "xtreemos"
    relays: bool = False
    listen: str = ""
    """On which address it listens, if that is not `host`."""
    log_file: Path | None = None
    memory_bytes_max: int = 256 << 20
    disk_bytes_max: int = DISK_BYTES_MAX
    """What it stores at most; less if the disk has less."""
    connections_max: int = 20_000

    @property
    def clustered(self) -> bool:
        return len(self.peers) > 1

    @property
    def config_file(self) -> Path:
        return self.folder / "nats.conf"

    @property
    def store_dir(self) -> Path:
        """JetStream's folder: a lone server and a cluster member cannot read each other's (see grow.py).

        Nor can a server that was struck off and came back under another name, `NODE.SUFFIX`.
        """
        _node, dot, suffix = self.name.partition(".")
        return self.folder / (f"cluster{dot}{suffix}" if self.clustered else "alone")

    @property
    def jwt_dir(self) -> Path:
        return self.folder / "jwt"

    @property
    def log(self) -> Path:
        return self.log_file or self.folder / "nats.log"

    @property
    def url(self) -> str:
        """`host:port` for clients."""
        return f"{self.host}:{self.client_port}"


def _tls(tls: TlsFiles, *, verify: bool) -> str:
    first = "" if verify else "handshake_first: true, "
    return (
        f"{{ cert_file: {_quoted(tls.cert)}, key_file: {_quoted(tls.key)}, ca_file: {_quoted(tls.ca)}, "
        f'{first}verify: {"true" if verify else "false"}, min_version: "1.3", timeout: 5 }}'
    )


def _quoted(value: object) -> str:
    text = str(value)
    if not re.fullmatch(r"[A-Za-z0-9_./:@%+=~ -]*", text):
        raise ServerFailed(f"{text!r} cannot stand in the NATS configuration", "use plain letters in paths and names")
    return json.dumps(text)


def config_text(config: ServerConfig) -> str:
    """Write the configuration file. Each line that matters says why."""
    lines = [
        damage.LEDGER_LINE,
        f"server_name: {_quoted(config.name)}",
        f"listen: {_quoted(f'{config.listen or config.host}:{config.client_port}')}",
        *([f"client_advertise: {_quoted(config.url)}"] if config.listen else []),
        f"tls: {_tls(config.tls, verify=False)}  # clients prove themselves by JWT; handshake first: nothing in the clear",
        f"max_payload: {PAYLOAD_BYTES_MAX}",
        "max_control_line: 32768  # a token for topics names all words that the VO's rules name",
        f"max_connections: {config.connections_max}",
        "max_pending: 33554432  # a client that does not read is dropped at 32 MiB, it resyncs",
        'write_deadline: "5s"',
        'ping_interval: "5s"',
        "ping_max: 2",
        "logtime_utc: true",
        f"operator: {_quoted(config.operator_jwt)}",
        f"system_account: {_quoted(config.system_account)}",
        f'resolver: {{ type: full, dir: {_quoted(config.jwt_dir)}, allow_delete: true, interval: "30s", timeout: "2s" }}',
    ]
    if not config.relays:
        lines += [
            "jetstream: {",
            f"  store_dir: {_quoted(config.store_dir)}",
            f"  max_mem: {config.memory_bytes_max}, max_file: {config.disk_bytes_max}",
            "  sync_interval: always  # the default acknowledges up to 2 minutes before fsync",
            "}",
        ]
    if config.clustered:
        routes = ", ".join(_quoted(f"tls://{peer}") for peer in config.peers)
        lines += [
            "cluster: {",
            f"  name: {_quoted(config.cluster)}, listen: {_quoted(f'{config.listen or config.host}:{config.route_port}')}",
            *([f"  advertise: {_quoted(f'{config.host}:{config.route_port}')}"] if config.listen else []),
            f"  tls: {_tls(config.tls, verify=True)}  # a route may do anything: both sides show a certificate of the fabric",
            f"  routes: [{routes}]",
            "}",
        ]
    return "\n".join(lines) + "\n"


def write_config(config: ServerConfig, *, running: bool = False) -> None:
    """Write configuration and account tokens where the server will read them (folder 0700).

    `running`: it reads them while it runs. What it may store stays then: it would refuse the whole file if that were less.
    """
    config.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for folder in (config.jwt_dir, config.store_dir):
        folder.mkdir(mode=0o700, exist_ok=True)
    for account, token in config.accounts.items():
        path = config.jwt_dir / f"{account}.jwt"
        # What was pushed while the server ran is newer: putting ours in its place would undo revocations.
        if _issued_at(_read(path)) < _issued_at(token):
            _replace(path, token)
    damage.drop_outdated_ledgers(config.config_file)
    bytes_max = (running and written_bytes_max(config)) or store_bytes_max(config)
    _replace(config.config_file, config_text(replace(config, disk_bytes_max=bytes_max)))


def written_bytes_max(config: ServerConfig) -> int:
    """Return how much the server may store by the configuration that it was started with; 0 if it has none."""
    found = re.search(r"max_file: (\d+)", _read(config.config_file))
    return int(found[1]) if found else 0


def store_bytes_max(config: ServerConfig) -> int:
    """Return how much the server may store as its disk is now.

    Not less than what it has promised to accounts and streams, or it would refuse them their storage: to the accounts of VOs that were founded by
    an older version, until their next token; and in a cluster, whose members take only streams that fit whole, to each VO its largest one.
    """
    tokens = [_claims(_read(path)) for path in config.jwt_dir.glob("*.jwt")]
    limits = [int((claims.nats.get("limits") or {}).get("disk_storage", 0)) for claims in tokens if claims is not None]
    promised = sum(limit for limit in limits if limit > 0)
    if config.clustered:  # and to one VO that may come; a server that joins has not yet received the account of its VO
        promised = max(promised, STREAM_BYTES_MAX * (1 + max(1, sum(limit != 0 for limit in limits))) + SPARE_BYTES)
    return min(config.disk_bytes_max, max(promised, diskroom.look(config.store_dir, count=True).bytes_max(config.disk_bytes_max)))


def _read(path: Path) -> str:
    """Return the text of a file that may be missing or damaged."""
    return path.read_text(errors="replace") if path.exists() else ""


def _issued_at(token: str) -> int:
    """When a stored token was issued; -1 if it is none, or damaged."""
    claims = _claims(token)
    return claims.issued_at if claims is not None else -1


def _claims(token: str) -> jwt.Claims | None:
    try:
        return jwt.decode(token.strip()) if token else None
    except BadToken:
        return None


def _replace(path: Path, text: str) -> None:
    temporary = path.with_suffix(".tmp")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)


def find_binary() -> str:
    """Path of the nats-server from the wheel beside our Python; else the one on PATH."""
    beside = Path(sys.executable).parent / "nats-server"
    found = str(beside) if beside.exists() else shutil.which("nats-server")
    if not found:
        raise ServerFailed("nats-server is not installed", "run `make setup`")
    return found


def argv(config: ServerConfig) -> list[str]:
    """Return the `command` of a server."""
    return command(config.config_file)


def command(config_file: Path) -> list[str]:
    """Return the command line that checks the server's store and then becomes the server. It needs `gate_env`."""
    return [*GATE, "start", find_binary(), "-c", str(config_file)]


def gate_env() -> dict[str, str]:
    """Return the variables with which GATE finds this package."""
    return {"PYTHONPATH": str(modules())}


def _version(text: str) -> tuple[int, ...]:
    found = re.match(r"(\d+)\.(\d+)\.(\d+)", text)
    return tuple(int(one) for one in found.groups()) if found else (0, 0, 0)


def unsafe_settings(varz: Mapping[str, Any]) -> list[str]:
    """Tell what is unsafe in the variables that a server reports about itself; empty if nothing."""
    jetstream = (varz.get("jetstream") or {}).get("config") or {}
    cluster = varz.get("cluster") or {}
    checks = [
        (_version(str(varz.get("version", ""))) < VERSION_MIN, f"version {varz.get('version')} is older than {'.'.join(map(str, VERSION_MIN))}"),
        (not jetstream and not cluster.get("urls"), "JetStream is off"),  # in a cluster such a server relays
        (bool(jetstream) and not jetstream.get("sync_always"), "sync_interval is not `always`: acknowledged data can be lost"),
        (not varz.get("tls_required"), "clients may connect without TLS"),
        (not varz.get("auth_required"), "clients may connect without credentials"),
        (bool(varz.get("no_auth_user")), "no_auth_user lets strangers in"),
        (not varz.get("trusted_operators_jwt"), "it is not in operator mode"),
        (bool(cluster.get("urls")) and not cluster.get("tls_required"), "routes go without TLS"),
        (bool(cluster.get("urls")) and not cluster.get("tls_verify"), "routes do not verify certificates"),
    ]
    return [text for bad, text in checks if bad]


def check_safe(varz: Mapping[str, Any]) -> None:
    """Raise UnsafeServer naming every unsafe setting of the server that reported `varz`."""
    found = unsafe_settings(varz)
    if found:
        raise UnsafeServer(
            f"the NATS server {varz.get('server_name', '?')} is unsafe: " + "; ".join(found), "run the server that `xos up` starts"
        )
