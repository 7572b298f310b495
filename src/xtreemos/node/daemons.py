"""The daemons that the supervisor runs on this node: their list, and the configuration of the NATS server."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import msgspec

from xtreemos.fabric import jwt
from xtreemos.fabric.natsserver import SLACK_US, ServerConfig, TlsFiles, argv, gate_env, write_config
from xtreemos.fabric.nkeys import KeyPair
from xtreemos.foundation.jobd.launch import command as jobd_command
from xtreemos.foundation.paths import GRID_FILES, ROUTE_PORT, NodePaths
from xtreemos.foundation.tools import modules
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.node.config import NodeConfig, listens_at
from xtreemos.node.files import servers
from xtreemos.node.images import service as images
from xtreemos.node.supervisor import supervise
from xtreemos.node.vo import head_files
from xtreemos.node.vo.runtime import operator_jwt
from xtreemos.node.volumes import home_binds
from xtreemos.vo.pki.authority_keys import GridSecrets, load_grid

CONSOLE_SERVICE = "console"
USERDB_DIR = Path("/run/systemd/userdb")
USERDB_SERVICE = "org.xtreemos.vo"


@functools.lru_cache(1)
def _tokens(grid: GridSecrets, now: int) -> tuple[str, str]:
    """Return the operator's token and the system account's; signed once, for xosd describes its server every two seconds."""
    signing = KeyPair.from_seed(grid.signing_seed)
    scopes = [jwt.Scope(grid.system_signer, "system", jwt.Permissions((">",), (">",)))] if grid.system_signer else []
    return operator_jwt(grid, now), jwt.mint_account(
        signing, account=grid.system_account_public, name="SYS", now=now, scopes=scopes
    )


def server_config(paths: NodePaths, config: NodeConfig, grid: GridSecrets) -> ServerConfig:
    """Describe this node's NATS server."""
    operator, system = _tokens(grid, int(config.created_at))
    listen = listens_at(config)
    return ServerConfig(
        name=config.server_name,
        folder=paths.fabric,
        tls=TlsFiles(paths.fabric / "ca.pem", paths.fabric / "cert.pem", paths.fabric / "key.pem"),
        operator_jwt=operator,
        system_account=grid.system_account_public,
        accounts={grid.system_account_public: system},
        host=config.address,
        listen="" if listen == config.address else listen,
        client_port=config.nats_port,
        route_port=ROUTE_PORT,
        peers=config.routes,
        cluster=grid.name,
        relays=config.relays,
        log_file=paths.log / "nats-server.log",
    )


def carry_fabric(
    paths: NodePaths, config: NodeConfig, peers: list[str], accounts: dict[str, str], *, server: str = ""
) -> NodeConfig:
    """Prepare this machine's server to be one of a cluster that has these route listeners and VOs; returns the settings, which are not saved yet."""
    config = msgspec.structs.replace(config, core=True, routes=peers, server=server or config.server, relays=False)
    described = server_config(paths, config, load_grid(paths.private))
    write_config(dataclasses.replace(described, accounts={**described.accounts, **accounts}))
    return config


def fabric_rows(paths: NodePaths, config: NodeConfig) -> list[dict[str, Any]]:
    """Return the supervisor's row for the NATS server, if this is a core node."""
    if not config.core:
        return []
    command = argv(server_config(paths, config, load_grid(paths.private)))
    return [{"name": "nats-server", "argv": command, "env": gate_env() | supervise.RELEASE_MARK, "slack_us": SLACK_US}]


def _console_rows(paths: NodePaths, config: NodeConfig, env: dict[str, str]) -> list[dict[str, Any]]:
    """Return the supervisor's row for the console's front, if the console is on."""
    if config.console is None:
        return []
    argv = [sys.executable, "-P", "-m", "xtreemos.console.shared.front", str(paths.console_socket), config.console.origin]
    return [{"name": CONSOLE_SERVICE, "argv": argv, "env": env, "renews": True}]


def services(paths: NodePaths, config: NodeConfig) -> list[dict[str, Any]]:
    """Return what the supervisor keeps running on this node, in order."""
    env = {"PYTHONPATH": str(modules()), "PYTHONUNBUFFERED": "1"}
    rows: list[dict[str, Any]] = [{"name": "jobd", "argv": jobd_command(paths.run, paths.jobs, config.name), "env": env}]
    userdb = [sys.executable, "-m", "xtreemos.foundation.userdb", "--snapshot", str(paths.snapshot)]
    userdb += ["--socket", str(USERDB_DIR / USERDB_SERVICE), "--vo-sockets", str(paths.userdb)]
    rows.append({"name": "userdb", "argv": userdb, "env": env})
    rows += fabric_rows(paths, config) + head_files.service_rows(paths, config)
    rows.append({"name": "xosd", "argv": [sys.executable, "-m", "xtreemos.node.xosd", "--dir", str(paths.dir)], "env": env})
    rows += servers.services(paths, config, env) + images.rows(paths, config, env) + _console_rows(paths, config, env)
    return [row | {"env": row["env"] | supervise.RELEASE_MARK} for row in rows]


def refresh_services(paths: NodePaths, config: NodeConfig) -> None:
    """Write the supervisor's list anew and let it read it: what runs and stays is left alone."""
    for vo in config.vos:
        (paths.run / "fs" / vo).mkdir(parents=True, exist_ok=True)  # its sockets but users.sock are root's
        for kind in ("mrc", "osd"):
            (paths.private / "fs" / vo / kind).mkdir(parents=True, exist_ok=True, mode=0o700)
        if config.files == "grid":
            GRID_FILES.mkdir(exist_ok=True)
            with contextlib.suppress(FileExistsError):  # what is mounted there is not asked: its process may be dead
                (GRID_FILES / vo).mkdir()
        else:
            home_binds.unbind_all(vo)
    tidy_mountpoints(config)
    write_atomically(paths.services, json.dumps(services(paths, config), indent=1).encode())
    running = supervisor_pid(paths)
    if running:
        os.kill(running, signal.SIGHUP)


def tidy_mountpoints(config: NodeConfig) -> None:
    """Remove the empty mount points of VOs whose files are not mounted here (any more)."""
    for folder in GRID_FILES.glob("*"):
        if config.files != "grid" or folder.name not in config.vos:
            with contextlib.suppress(OSError):  # still mounted, or somebody's own: it stays
                folder.rmdir()


def supervisor_pid(paths: NodePaths) -> int | None:
    """Return the supervisor's process id, if it runs."""
    row = supervise.read_pids(str(paths.run)).get(supervise.SELF)
    return int(row["pid"]) if row else None
