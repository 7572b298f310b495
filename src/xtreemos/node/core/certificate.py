"""The certificate of this node's server of the fabric. The node holds the fabric's CA, so it certifies its server itself, long before the last one ends.

A server that runs takes the new certificate without dropping a connection. One that was off for years starts with an ended one, which nobody
accepts: `xos up` replaces it before, xosd in any case.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import time
from ipaddress import ip_address
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.async_tasks import despite_full_disk
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.node.config import NodeConfig
from xtreemos.node.supervisor import supervise
from xtreemos.vo.pki.authority_keys import has_grid_keys, issue_server, load_grid, prolong_fabric, save

log = logging.getLogger(__name__)

LOOK_S: Final = 3600.0
RENEW_AT: Final = 0.5
"""Part of a certificate's life after which the next one is made."""


def is_due(pem: bytes, now: float) -> bool:
    """Tell whether a certificate is to be replaced: half of its life is over, or it has not begun (it was made while the clock was wrong). Pure."""
    certificate = x509.load_pem_x509_certificate(pem)
    begin, end = certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()
    return not begin <= now < begin + (end - begin) * RENEW_AT


def is_for(pem: bytes, address: str) -> bool:
    """Tell whether a certificate names an address: other servers of the fabric believe no other one there. Pure."""
    names = x509.load_pem_x509_certificate(pem).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return ip_address(address) in names.get_values_for_type(x509.IPAddress)


def renew_server_certificate(paths: NodePaths, config: NodeConfig) -> None:
    """Certify this node's server anew if that is due, and let it know. Nothing is done on nodes without the fabric's keys."""
    file, now = paths.fabric / "cert.pem", int(time.time())
    if not has_grid_keys(paths.private) or not (is_due(file.read_bytes(), now) or not is_for(file.read_bytes(), config.address)):
        return
    known = load_grid(paths.private)
    grid = prolong_fabric(known, now)
    if grid != known:
        save(paths.private, grid)
        write_atomically(paths.fabric / "ca.pem", grid.fabric_ca_pem.encode())
    key = serialization.load_pem_private_key((paths.fabric / "key.pem").read_bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    # Its key stays: two files cannot be replaced at once, and a server whose certificate is another key's does not start.
    fresh = issue_server(grid, key.public_key(), node=config.name, addresses=(config.address,), now=now)
    write_atomically(file, fresh)
    log.info("the certificate of this node's server of the fabric was made anew")
    reload_server(paths)


def reload_server(paths: NodePaths) -> None:
    """Have this node's server of the fabric read its files again, if it runs."""
    row = supervise.read_pids(str(paths.run)).get("nats-server")
    if row:
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(row["pid"]), signal.SIGHUP)


async def renew_for_ever(paths: NodePaths, config: NodeConfig) -> None:
    """Look every hour: sleeps stand still while the machine does, so no long one is right."""
    while True:
        await despite_full_disk(lambda: asyncio.to_thread(renew_server_certificate, paths, config), "the server's certificate")
        await asyncio.sleep(LOOK_S)
