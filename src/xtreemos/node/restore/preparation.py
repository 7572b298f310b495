"""Turns a backup into a complete state folder, beside the node's own and without touching it. A trial restore is only this step.

The stores of metadata stay as they were. At each start their server skips the inode numbers and epochs that it may have given since.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from pathlib import Path

import msgspec

from xtreemos.errors import XosError
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util import formats
from xtreemos.node import kept
from xtreemos.node.backup import core_catalog, core_copy
from xtreemos.node.backup.core_catalog import CoreBackup, Manifest
from xtreemos.node.backup.restic import Restic
from xtreemos.node.restore import registry
from xtreemos.xtreemfs.mrc.store.database import open_store


class BackupDamaged(XosError):
    """A backup of a core node lacks files, or has damaged ones. Nothing on this machine was changed; take an earlier backup."""

    fault = "environment"
    code = "core-backup-damaged"


class Prepared(msgspec.Struct, frozen=True):
    """What a backup has turned out to contain."""

    backup: CoreBackup
    vos: list[registry.RestoredVo]


def remove(work: Path) -> None:
    """Delete a work folder, if there is one."""
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(work)


def state_in(work: Path) -> NodePaths:
    """Return the state folder within a work folder."""
    return NodePaths(work / "restored" / core_catalog.TOP)


def prepare(restic: Restic, backup: CoreBackup, work: Path) -> Prepared:
    """Make the private folder `work` anew, and fill `state_in(work)`. BackupDamaged, NewerFormat, ResticFailed, StoreBroken."""
    remove(work)
    work.mkdir(mode=0o700)
    state = state_in(work)
    folder_fd = os.open(work, os.O_RDONLY | os.O_DIRECTORY)
    try:
        flaws = restic.restore(backup.id, folder_fd, state.dir.parent.name)
    finally:
        os.close(folder_fd)
    manifest = _verified(state, backup, flaws)
    kept.refuse_newer(state)
    for path in state.private.glob("fs/**/db/data.mdb"):
        open_store(path.parents[1]).close()  # checks every page
    return Prepared(backup, asyncio.run(registry.restore(state, manifest.days, backup.id)))


def _verified(state: NodePaths, backup: CoreBackup, flaws: list[str]) -> Manifest:
    path = state.dir / core_catalog.MANIFEST
    if not flaws and path.is_file():
        manifest = formats.from_json(path, path.read_bytes(), Manifest)
        found = core_copy.checksums(state.dir)
        flaws = [f"{name} is missing or differs" for name, digest in manifest.files.items() if found.get(name) != digest]
        if not flaws:
            return manifest
    flaw = flaws[0] if flaws else "it has no manifest"
    raise BackupDamaged(f"backup {backup.id} is damaged: {flaw}", "take an earlier one of `xos core backups`, with --backup ID")
