"""Puts a prepared state folder in the place of the node's own, so that a kill at any moment loses nothing.

Nothing is deleted: an earlier state moves to the folder `replaced-TIME`. The journal exists while files move. Meanwhile the node does not
start, and the next restore only completes these moves.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import logging
import os
import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

from xtreemos.errors import TryLater, UsageError, XosError
from xtreemos.foundation.network.addresses import has_address
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util import formats
from xtreemos.foundation.util.atomic_files import sync_path, write_atomically
from xtreemos.node import repairs, spares, start
from xtreemos.node.backup import core_catalog, core_copy
from xtreemos.node.backup.core_catalog import CoreBackup
from xtreemos.node.backup.repository import Repository
from xtreemos.node.backup.restic import Restic
from xtreemos.node.config import NodeConfig, load_node
from xtreemos.node.restore import guards, preparation
from xtreemos.node.restore.preparation import Prepared
from xtreemos.node.supervisor import supervise
from xtreemos.node.vo.runtime import load_credential
from xtreemos.vo.client.cda_client import CdaClient
from xtreemos.vo.records.grid_file import load_grid, split_endpoint
from xtreemos.xtreemfs.osd.model import NAME_FILE

log = logging.getLogger(__name__)

_OBJECT_STORES: Final = "fs/*/osd"


class Journal(msgspec.Struct, frozen=True):
    """A restore whose files are moving. `replaced` is the folder for the earlier state; "" if there was none."""

    prepared: Prepared
    replaced: str


def open_repository(paths: NodePaths, repository: Repository) -> Restic:
    """Return a repository on a machine that may have no state folder yet. Restic would make that folder private, for its cache."""
    if not paths.dir.exists():
        paths.dir.mkdir(parents=True)
        paths.dir.chmod(0o755)  # users read grid.json, whatever root's umask is
    return Restic(repository, paths.restic_cache)


@contextlib.contextmanager
def _alone(paths: NodePaths) -> Iterator[None]:
    folder_fd = os.open(paths.dir, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(folder_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise TryLater("another restore is running on this machine", "wait for its end") from None
        yield
    finally:
        os.close(folder_fd)


def try_out(paths: NodePaths, restic: Restic, backup: CoreBackup) -> Prepared:
    """Restore a backup into a temporary folder, and delete that. XosError."""
    core_catalog.refuse_outgrown(restic.snapshots(), backup)
    with _alone(paths):
        try:
            return preparation.prepare(restic, backup, paths.dir / "restore-trial")
        finally:
            preparation.remove(paths.dir / "restore-trial")


def has_state(paths: NodePaths) -> bool:
    """Tell whether this machine has any part of a node, or runs one."""
    return any(paths.private.glob("*")) or bool(supervise.read_pids(str(paths.run)))


def restore(paths: NodePaths, restic: Restic, backup: CoreBackup) -> Journal:
    """Stop the node that may be here, and give the machine the state of a backup. The caller starts the node. XosError."""
    work = _work(paths)
    with _alone(paths):
        if paths.restore_journal.exists():
            raise TryLater("another restore was interrupted on this machine", "repeat the command")
        core_catalog.refuse_outgrown(restic.snapshots(), backup)
        if mounted := [path for path in (paths.private, *paths.private.glob(_OBJECT_STORES)) if os.path.ismount(path)]:
            raise UsageError(f"{mounted[0]} is a mount point, which cannot be moved", "unmount it during the restore")
        try:
            prepared = preparation.prepare(restic, backup, work)
            state = preparation.state_in(work)
            repairs.repair_files(paths, spares.Moment.RESTART)
            guards.check_replaceable(guards.identify(paths), backup)
            guards.refuse_revival(paths, state)
            if absent := [disk for disk in load_node(state).disks if not os.path.isdir(disk)]:
                raise UsageError(
                    f"the node has stored files in {absent[0]}", "mount that disk, or make an empty folder if it is lost"
                )
            asyncio.run(_refuse_second_core(state, [one.vo for one in prepared.vos]))
            replaced = time.strftime("replaced-%Y-%m-%d-%H%M%S") if has_state(paths) else ""
            if replaced:
                _stop(paths, state)
                _keep_accounts(paths, state)
            for path in (*state.dir.rglob("*"), state.dir, state.dir.parent, work):
                sync_path(path)
        except BaseException:
            preparation.remove(work)
            raise
        journal = Journal(prepared, replaced)
        write_atomically(paths.restore_journal, formats.to_json(journal))
        _move(paths, journal)
    return journal


def resume(paths: NodePaths) -> Journal:
    """Complete the restore whose journal exists."""
    with _alone(paths):
        journal = formats.from_json(paths.restore_journal, paths.restore_journal.read_bytes(), Journal)
        _move(paths, journal)
    return journal


def _work(paths: NodePaths) -> Path:
    return paths.dir / "restore"


async def _refuse_second_core(state: NodePaths, vos: list[str]) -> None:
    """Raise UsageError if a core node of one of these VOs proves itself at its old address on another machine."""
    for vo in vos:
        trust = load_credential(state.private / "vo" / vo).trust
        for endpoint in load_grid(state.dir).vos[vo].endpoints:
            if has_address(split_endpoint(endpoint)[0]):
                continue
            try:
                (await CdaClient(trust, [endpoint]).connect()).close()
            except XosError as error:
                log.debug("no core node answers at %s: %s", endpoint, error)
                continue
            raise UsageError(f"a core node of VO {vo} still runs at {endpoint}", "switch it off first, or use --trial")


def _stop(paths: NodePaths, state: NodePaths) -> None:
    if supervise.read_pids(str(paths.run)) and guards.readable_node(paths) is None:  # `down` reads the settings
        settings = paths.private / "node.json"
        paths.private.mkdir(mode=0o700, exist_ok=True)
        if settings.exists():
            settings.rename(settings.with_suffix(".damaged"))
        write_atomically(settings, (state.private / settings.name).read_bytes())
    start.down(paths)


def _keep_accounts(paths: NodePaths, state: NodePaths) -> None:
    """Keep the node's present table of uids if it extends the backup's: members who have joined since may own local files."""
    name = "accounts.sqlite"
    repairs.repair_databases(paths)
    try:
        core_copy.copy_database(paths.private / name, state.dir / name)
        is_complete = guards.has_numbers_of(state.dir / name, state.private / name)
    except sqlite3.Error as error:
        log.info("the table of uids comes from the backup: %s", error)
        return
    if is_complete:
        (state.dir / name).replace(state.private / name)


def _move(paths: NodePaths, journal: Journal) -> None:
    """Each step can be repeated. The last rename tells that all others are done."""
    state = preparation.state_in(_work(paths))
    if state.private.exists():
        if journal.replaced:
            aside = NodePaths(paths.dir / journal.replaced)
            aside.dir.mkdir(mode=0o700, exist_ok=True)
            if not aside.private.exists():
                _rename(paths.grid_json, aside.grid_json)
                _rename(paths.private, aside.private)
            for store in aside.private.glob(_OBJECT_STORES):  # the contents of files are in no backup of the node
                target = state.private / store.relative_to(aside.private)
                target.parent.mkdir(parents=True, exist_ok=True)
                _rename(store, target)
        write_atomically(paths.grid_json, state.grid_json.read_bytes(), 0o644)
        _rename(state.private, paths.private)
    give_up_lost_store(paths, load_node(paths))
    paths.restore_journal.unlink()
    sync_path(paths.dir)
    preparation.remove(_work(paths))


def give_up_lost_store(paths: NodePaths, config: NodeConfig) -> None:
    """Tell the further disks that the object store in the node's own folder is lost. Their server would wait for it to be mounted."""
    for vo in config.vos:
        own = paths.private / "fs" / vo / "osd"
        for path in (Path(disk, vo, NAME_FILE) for disk in config.disks):
            if (own / NAME_FILE).exists() or not path.exists():
                continue
            try:
                name = msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
            except (OSError, msgspec.DecodeError) as error:
                log.warning("%s cannot be read: %s", path, error)  # the object server leaves such a disk out, and reports it
                continue
            folders = {disk: "lost" if folder == str(own) else folder for disk, folder in name.get("folders", {}).items()}
            write_atomically(path, msgspec.json.encode(name | {"folders": folders}))


def _rename(source: Path, target: Path) -> None:
    """Move a file or folder durably, if it exists."""
    if os.path.lexists(source):
        source.rename(target)
        sync_path(target.parent)
        sync_path(source.parent)
