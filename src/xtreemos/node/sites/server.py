"""A head's nats-server, which is configured like a core node's but with the site's keys. These functions block."""

from __future__ import annotations

import dataclasses
import functools
import shutil
import time

from xtreemos.fabric.natsserver import ServerConfig, TlsFiles, write_config
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.atomic_files import remove_with_spare, write_atomically
from xtreemos.node import daemons
from xtreemos.node.config import NodeConfig, load_node
from xtreemos.node.core import certificate
from xtreemos.node.renewing import renew, stop_service
from xtreemos.node.supervisor.supervise import read_pids
from xtreemos.node.vo.head_files import HeadFiles, HeadRecord
from xtreemos.vo.pki.authority_keys import issue_server, new_server_key
from xtreemos.vo.pki.site_keys import SiteKeys


@functools.lru_cache(1)
def _first_account(keys: SiteKeys) -> dict[str, str]:
    """The token is older than any that a head pushes, so it never takes the place of one with revocations."""
    return {keys.account: keys.account_token({}, {}, 1)}


def describe(paths: NodePaths, config: NodeConfig, files: HeadFiles, record: HeadRecord) -> ServerConfig:
    """Describe the server. Its certificate and key share a file, so that both are replaced at once."""
    base, pem = daemons.server_config(paths, config, record.keys.grid), files.folder / "server.pem"
    return dataclasses.replace(
        base,
        name=record.server,
        folder=files.folder,
        tls=TlsFiles(files.folder / "ca.pem", pem, pem),
        accounts={**base.accounts, **_first_account(record.keys)},
        peers=record.peers,
    )


def keep_running(paths: NodePaths, config: NodeConfig, files: HeadFiles, record: HeadRecord) -> None:
    """Start the server, or bring the running one to the present keys, certificate, address and peers."""
    server, now = describe(paths, config, files, record), int(time.time())
    has_new_keys = server.tls.ca.exists() and not record.keys.grid.has_ca(server.tls.ca.read_text())
    if has_new_keys:  # the CA's file is replaced only after this, so that a crash repeats it
        stop(paths, files)
        remove_with_spare(server.tls.cert)
        if server.jwt_dir.exists():
            shutil.rmtree(server.jwt_dir)
    pem = server.tls.cert.read_bytes() if server.tls.cert.exists() else b""
    has_moved = bool(pem) and not certificate.is_for(pem, config.address)
    is_due = not pem or has_moved or certificate.is_due(pem, now)
    if is_due:
        key, key_pem = new_server_key()
        issued = issue_server(record.keys.grid, key.public_key(), node=config.name, addresses=(config.address,), now=now)
        write_atomically(server.tls.ca, record.keys.grid.fabric_ca_pem.encode())
        write_atomically(server.tls.cert, issued + key_pem)
    before = server.config_file.read_text(errors="replace") if server.config_file.exists() else ""
    is_running = not has_new_keys and "nats-server" in read_pids(str(paths.run))
    write_config(server, running=is_running)
    if not is_running:
        daemons.refresh_services(paths, load_node(paths))
    elif has_moved:
        renew(paths, "nats-server")
    elif is_due or server.config_file.read_text() != before:
        certificate.reload_server(paths)


def stop(paths: NodePaths, files: HeadFiles) -> None:
    """Stop the server for good; its data stays."""
    if str(files.server_config) in paths.services.read_text():
        stop_service(paths, "nats-server")
    files.server_config.unlink(missing_ok=True)
