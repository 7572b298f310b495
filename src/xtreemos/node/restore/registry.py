"""Loads the streams of a backup into a new store of NATS, and bars all logins until the restored node serves.

A server of its own does that, on a free port of the loopback interface. So no node or member ever sees a registry that is half restored,
or one in which a login that was revoked after the backup is valid again.
"""

from __future__ import annotations

import contextlib
import dataclasses
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from xtreemos.errors import XosError
from xtreemos.fabric import natsserver, subjects
from xtreemos.fabric.connection import Fabric
from xtreemos.fabric.errors import ServerFailed
from xtreemos.fabric.kv import open_bucket
from xtreemos.fabric.sysaccount import SystemAccount
from xtreemos.foundation import tools
from xtreemos.foundation.paths import NodePaths
from xtreemos.node import daemons
from xtreemos.node.config import NodeConfig, load_node
from xtreemos.node.core import old_logins
from xtreemos.node.core.certificate import renew_server_certificate
from xtreemos.node.pools import record as pool_records
from xtreemos.node.restore import growth
from xtreemos.node.supervisor.last_words import last_error
from xtreemos.node.vo import backups
from xtreemos.node.vo.runtime import VoRuntime, operator_claims, system_credentials
from xtreemos.vo.audit.audit_log import AuditRecord
from xtreemos.vo.model import PublicNode
from xtreemos.vo.pki.authority_keys import load_grid
from xtreemos.vo.records import grid_file
from xtreemos.vo.registry.store import RecordTable

START_S: Final = 60.0
STOP_S: Final = 60.0
_LOOPBACK: Final = "127.0.0.1"


class RestoredVo(msgspec.Struct, frozen=True, kw_only=True):
    """The counts of a restored registry."""

    vo: str
    members: int
    nodes: int
    logins_ended: int
    has_root_key: bool
    """Whether the VO's root key was still on the node."""


async def restore(state: NodePaths, days: Mapping[str, str], backup: str) -> list[RestoredVo]:
    """Fill the fabric's store in `state` from its folders `backups/VO/DAY`. XosError."""
    config = load_node(state)
    renew_server_certificate(state, config)  # that of an old backup has expired
    with _server(state, config) as server:
        return [await _restore_vo(state, config, server.url, vo, day, backup) for vo, day in days.items()]


@contextlib.contextmanager
def _server(state: NodePaths, config: NodeConfig) -> Iterator[natsserver.ServerConfig]:
    with socket.create_server((_LOOPBACK, 0)) as probe:
        port = probe.getsockname()[1]
    usual = daemons.server_config(state, config, load_grid(state.private))
    log = state.dir / "nats-server.log"
    server = dataclasses.replace(usual, host=_LOOPBACK, listen="", client_port=port, log_file=log)
    natsserver.write_config(server)
    argv = [*tools.ending_with_us("KILL"), natsserver.find_binary(), "-c", str(server.config_file)]
    with log.open("wb") as output, subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output) as process:
        try:
            yield server
        except XosError as error:
            if process.poll() is None:
                raise
            raise ServerFailed(f"the NATS server of the restore has ended: {last_error(log)}", "repeat the command") from error
        finally:
            process.terminate()
            try:
                process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                process.kill()  # it syncs each write


async def _restore_vo(state: NodePaths, config: NodeConfig, url: str, vo: str, day: str, backup: str) -> RestoredVo:
    grid, entry = load_grid(state.private), msgspec.structs.replace(grid_file.load_grid(state.dir).vos[vo], fabric=[url])
    runtime = await VoRuntime.open(node=config.name, entry=entry, folder=state.private / "vo" / vo, core=True)
    as_system = await Fabric.connect(runtime.fabric.settings, lambda: system_credentials(grid), wait_s=None)
    try:
        await runtime.fabric.wait_connected(START_S)
        await as_system.wait_connected(START_S)
        await backups.recover(runtime.fabric, state.backups(vo), day, copies=1)
        await runtime.serve_core(grid, SystemAccount(as_system, operator_claims(grid, int(config.created_at))), None)
        assert runtime.cda is not None
        assert runtime.backup_schedule is not None
        desk, pub = runtime.cda.desk, await open_bucket(runtime.fabric, subjects.PUBLIC_BUCKET)
        await growth.refuse_grown(runtime.issued.trust, await RecordTable(pub, "node", PublicNode).all(), entry.endpoints)
        await old_logins.bar(pub, desk.now())
        users, ended = await desk.registry.users.all_held(), await old_logins.end_known(desk)
        await runtime.backup_schedule.note_restore()
        await pool_records.note_restore(desk.registry)
        await runtime.audit.write(
            AuditRecord(int(time.time()), vo, old_logins.WHO, "core.restore", True, f"from backup {backup} of {day}")
        )
        return RestoredVo(
            vo=vo,
            members=sum(held.record.state != "removed" for held in users.values()),
            nodes=len(await desk.registry.nodes.names()),
            logins_ended=ended,
            has_root_key=(runtime.folder / "root.secret").exists(),
        )
    finally:
        await as_system.close()
        await runtime.fabric.close()
        runtime.audit.close()
