"""The early warnings of one machine: disks, audit logs, certificates and older daemons. The functions read files, so call them in a thread."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from cryptography import x509

from xtreemos.fabric import diskroom
from xtreemos.foundation.paths import NodePaths
from xtreemos.node import repairs
from xtreemos.node.config import NodeConfig
from xtreemos.node.core import store
from xtreemos.node.supervisor.older import older_daemons
from xtreemos.node.vo import audit_retention
from xtreemos.node.vo.head_files import HeadFiles, server_folder

LOW_PART: Final = 0.1
"""A disk is nearly full when less than this part of its inodes is free, or of its bytes and less than AMPLE_BYTES."""
AMPLE_BYTES: Final = 5 << 30
AUDIT_BYTES: Final = 1 << 30
"""Audit logs without a retention are reported from this size on, or from LOW_PART of their disk."""
LATE_PART: Final = 0.75
"""The grid renews its certificates after half of their life, and ACME clients do so after two thirds."""
EXPIRY_S: Final = 30 * 86400


def is_late(begins_at: float, ends_at: float, now_at: float) -> bool:
    """Tell whether a certificate should have been replaced by now."""
    return now_at > max(begins_at + (ends_at - begins_at) * LATE_PART, ends_at - EXPIRY_S)


def warnings(paths: NodePaths, config: NodeConfig, vo: str, now_at: float) -> set[str]:
    """Return words of `troubles.TROUBLES`. Raises OSError."""
    found = {word for folder in (paths.private, paths.log, paths.run) for word in _of_disk(folder)}
    large_bytes = min(AUDIT_BYTES, diskroom.look(paths.private).total * LOW_PART)
    if not config.audit_bytes and audit_retention.stored_bytes(paths, vo) > large_bytes:
        found.add("audit")
    if config.audit_syslog and not _is_listening(config.audit_syslog):
        found.add("syslog")
    servers = (paths.fabric / "cert.pem", HeadFiles(paths.private / "vo" / vo).folder / "server.pem")
    if any(path.exists() and _needs_replacing(path, now_at) for path in servers):
        found.add("renewal")
    web = [one.certificate for one in config.exposed if one.user.partition("@")[2] == vo]
    web += [config.console.certificate] if config.console else []
    if any(_needs_replacing(Path(name), now_at) for name in web if name):
        found.add("web-certificate")
    if older_daemons(paths):
        found.add("upgrade")
    if repairs.notes_of(paths).exists():
        found.add("repaired")
    return found | store.troubles(server_folder(paths, config))


def _of_disk(folder: Path) -> Iterator[str]:
    room, status = diskroom.look(folder), os.statvfs(folder)
    if room.is_full or (status.f_files and not status.f_favail):
        yield "disk-full"
    elif room.is_low or room.free < min(AMPLE_BYTES, room.total * LOW_PART) or status.f_favail < status.f_files * LOW_PART:
        yield "disk-low"


def _is_listening(address: str) -> bool:
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            probe.connect(address)
    except OSError:
        return False
    return True


def _needs_replacing(path: Path, now_at: float) -> bool:
    try:
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
    except (OSError, ValueError):
        return True
    return is_late(certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp(), now_at)
