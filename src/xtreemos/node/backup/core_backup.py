"""Backs the only core node up while it runs. The copy is made in a private folder beside the node's own, and restic encrypts it."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import shutil
import sqlite3
import time
from pathlib import Path

import lmdb
import msgspec

from xtreemos.errors import TryLater
from xtreemos.fabric import rpc
from xtreemos.foundation import releases
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util import formats
from xtreemos.node.backup import catalog, core_catalog, core_copy, core_record
from xtreemos.node.backup.repository import Repository
from xtreemos.node.backup.restic import Restic, ResticFailed
from xtreemos.node.config import NodeConfig, carries, load_node


def back_up(paths: NodePaths, vo: str, repository: Repository, limit_s: float, *, is_named_by_root: bool = False) -> str:
    """Store a backup of this node, and return its id.

    Returns "" if the node is one of three, or if root has not named this repository, now or before.
    A node that has become one of three notes that in the repository, so that its earlier backups are not restored.

    Raises:
        XosError: no backup was stored.
    """
    if not load_node(paths).core:
        return ""
    with (paths.run / "core-backup.lock").open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # the schedules of several VOs begin at the same time
        config, restic = load_node(paths), Restic(repository, paths.restic_cache)
        if not core_record.is_only_core(config):
            if core_record.is_behind(paths, config, repository):
                _note_growth(paths, config, vo, repository, limit_s)
            return ""
        record, mark = core_record.load(paths), {repository.location: core_record.fingerprint(repository)}
        if is_named_by_root:
            record = msgspec.structs.replace(record, allowed=record.allowed | mark)
            core_record.save(paths, record)
        if not mark.items() <= record.allowed.items():
            return ""
        stored = record.stored | {repository.location: core_record.authority(paths, config)}
        record, work = msgspec.structs.replace(record, done_at=int(time.time()), stored=stored), paths.dir / "core-backup"
        try:
            _stage(paths, config, record, work)
            tags = core_catalog.tags(config.name, config.created_at, str(releases.CURRENT), record.done_at)
            if any(work.glob(f"{core_catalog.TOP}/node/vo/*/root.secret")):
                tags.append(core_catalog.ROOT_KEY)
            summary, unread = restic.back_up(work, core_catalog.TOP, host=vo, tags=tags, parent="", limit_s=limit_s)
        except (OSError, sqlite3.Error, lmdb.Error) as error:
            raise TryLater(f"its state cannot be copied: {error}", f"look at the disk of {paths.dir}") from error
        finally:
            shutil.rmtree(work, ignore_errors=True)  # or else the next backup does
        if unread:
            raise ResticFailed(f"its backup is incomplete: {unread[0]}")
        core_record.save(paths, record)
    return summary.snapshot_id[: catalog.ID_LETTERS]


def _note_growth(paths: NodePaths, config: NodeConfig, vo: str, repository: Repository, limit_s: float) -> None:
    """Store a snapshot whose tags are the message. Restic needs a file for it, and `grid.json` is public."""
    tags = core_catalog.growth_tags(config.name, config.created_at, int(time.time()))
    Restic(repository, paths.restic_cache).back_up(paths.dir, paths.grid_json.name, host=vo, tags=tags, parent="", limit_s=limit_s)
    record = core_record.load(paths)
    core_record.save(paths, msgspec.structs.replace(record, stored=record.stored | {repository.location: core_record.GROWN}))


def _stage(paths: NodePaths, config: NodeConfig, record: core_record.Record, work: Path) -> None:
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(work)
    work.mkdir(mode=0o700)
    streams = {vo: asyncio.run(_snapshot_streams(paths, vo)) for vo in config.vos if carries(paths, config, vo)}
    copy = NodePaths(work / core_catalog.TOP)
    core_copy.copy_node(paths, streams, copy)
    core_record.save(copy, record)
    days = {vo: folder.name for vo, folder in streams.items()}
    manifest = core_catalog.Manifest(int(time.time()), days, core_copy.checksums(copy.dir))
    (copy.dir / core_catalog.MANIFEST).write_bytes(formats.to_json(manifest))


async def _snapshot_streams(paths: NodePaths, vo: str) -> Path:
    """Have xosd do the work of `xos vo backup`, which uses JetStream's snapshots and bounds its own waits."""
    with contextlib.closing(await rpc.connect_unix(paths.admin_socket)) as peer:
        return Path((await peer.call("vo.backup", {"vo": vo}, timeout_s=None))["folder"])
