"""Copies the state of a running core node into a folder. Each database is read by its engine's own means of online backup.

The streams come first. The registry notes how long the audit log is and which volumes exist, so it must not be the newer part.
"""

from __future__ import annotations

import contextlib
import hashlib
import shutil
import sqlite3
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import lmdb

from xtreemos.errors import TryLater
from xtreemos.foundation.paths import NodePaths
from xtreemos.xtreemfs.mrc.errors import LogDamaged
from xtreemos.xtreemfs.mrc.machine import history
from xtreemos.xtreemfs.mrc.store import log as logs
from xtreemos.xtreemfs.mrc.store.database import Snapshot, open_store, refuse_damaged
from xtreemos.xtreemfs.mrc.store.disk import FolderDisk

TRIES: Final = 5
"""For a part that a daemon has rotated, trimmed or replaced while it was read."""
_LEFT_OUT: Final = (
    *("node/backups", "node/grow", "node/images", "node/jobs", "node/roots", "node/scratch", "node/ssh", "node/services.json"),
    *("node/fs/*/osd", "node/*.sqlite-*", "node/vo/*/site/*/jetstream", "node/repairs", "*.spare", "*.damaged"),
)
"""Members' data, caches, and what is made anew. A file that a later feature adds is included."""
_OF_FABRIC: Final = ("node/fabric/*.pem", "node/fabric/jwt")
"""The rest of that folder is the live store of NATS."""


class _Changed(Exception):
    """The source has changed in a way that spoils the copy."""


def copy_node(paths: NodePaths, streams: Mapping[str, Path], target: NodePaths) -> None:
    """Fill `target`. `streams` has the folder of each VO's fresh snapshots of streams.

    Raises:
        TryLater: a part kept changing. StoreBroken, sqlite3.Error, lmdb.Error: a database is damaged. OSError.
    """
    target.private.mkdir(parents=True, mode=0o700)
    for vo, folder in streams.items():
        _copy_folder(paths, folder, target.backups(vo) / folder.name, is_whole=True)
    _copy_folder(paths, paths.private, target.private)
    shutil.copy2(paths.grid_json, target.grid_json)


def _copy_folder(paths: NodePaths, folder: Path, target: Path, *, is_whole: bool = False) -> None:
    """Copy the files of a folder, and then its subfolders. `is_whole`: a file that vanishes meanwhile is no temporary one."""
    target.mkdir(parents=True, exist_ok=True)
    shutil.copymode(folder, target)
    is_store = _is_metadata_store(folder)
    for _ in range(TRIES):
        try:
            if is_store:
                _copy_metadata(folder, target)
            _copy_files(paths, folder, target, is_whole=is_whole)
            break
        except _Changed:
            shutil.rmtree(target / "db", ignore_errors=True)
            shutil.rmtree(target / "log", ignore_errors=True)
    else:
        raise TryLater(f"{folder} kept changing while it was copied", "repeat the backup")
    if not is_store:  # its other subfolders are damaged stores that fsck has put aside
        for entry in _entries(paths, folder):
            if entry.is_dir():
                _copy_folder(paths, entry, target / entry.name)


def _entries(paths: NodePaths, folder: Path) -> Iterator[Path]:
    for entry in sorted(folder.iterdir()):
        name = entry.relative_to(paths.dir)
        if not any(map(name.match, _LEFT_OUT)) and (folder != paths.fabric or any(map(name.match, _OF_FABRIC))):
            yield entry


def _copy_files(paths: NodePaths, folder: Path, target: Path, *, is_whole: bool) -> None:
    """Daemons replace these files whole, or append to them and ignore a torn last line. Only a rotation changes two at once."""

    def identity() -> tuple[int, list[Path]]:
        return folder.stat().st_ino, sorted(folder.glob("*.jsonl"))

    for stale in target.glob("*.jsonl"):
        stale.unlink()
    before = identity()
    for entry in filter(Path.is_file, _entries(paths, folder)):
        try:
            (copy_database if entry.suffix == ".sqlite" else shutil.copy2)(entry, target / entry.name)
        except FileNotFoundError:
            if is_whole:
                raise _Changed from None
    if identity() != before:
        raise _Changed


def copy_database(source: Path, target: Path) -> None:
    """Copy an SQLite database by the online backup API, and check the copy. sqlite3.Error."""
    target.unlink(missing_ok=True)
    with (
        contextlib.closing(sqlite3.connect(f"{source.absolute().as_uri()}?mode=ro", uri=True)) as live,
        contextlib.closing(sqlite3.connect(target)) as copy,
    ):
        live.backup(copy)
        if (verdict := copy.execute("PRAGMA integrity_check(1)").fetchone()[0]) != "ok":
            raise sqlite3.DatabaseError(f"{source} is damaged: {verdict}")
    shutil.copymode(source, target)


def _is_metadata_store(folder: Path) -> bool:
    """Tell whether a folder is that of a metadata server."""
    return (folder / "db" / "data.mdb").is_file()


def _copy_metadata(folder: Path, target: Path) -> None:
    """Copy the last commit by `mdb_env_copy2`, and apply the commands that were acknowledged since.

    The server trims its log at each commit, so the log is read before the long copy. The copy then has at least the first commit.
    """
    began_ns = time.time_ns()
    with contextlib.closing(Snapshot(folder)) as committed:
        first, commands = committed.seq, _commands_after(folder, committed.seq)
        refuse_damaged(folder / "db")  # LMDB would copy a damaged page, or crash on it
    (target / "db").mkdir(mode=0o700)
    with lmdb.open(str(folder / "db"), readonly=True, readahead=False, create=False) as environment:
        environment.copy(str(target / "db"), compact=True)
    with contextlib.closing(Snapshot(target)) as copied:
        last = copied.seq
    log = logs.Log(FolderDisk(target / "log"), last)
    for command in commands[last - first :]:
        log.reserve(len(command))
        log.append(command)
    log.close()
    with contextlib.closing(open_store(target)) as store:
        history.note_backup(store.kv, began_ns)
    shutil.rmtree(target / "log")  # the store has all of it now


def _commands_after(folder: Path, seq: int) -> list[bytes]:
    disk = FolderDisk(folder / "log")
    reader, commands = logs.Reader(disk, seq), list[bytes]()
    try:
        for _segment in disk.names():  # bounded, because a busy server's log never ends
            commands += reader.more(logs.SEGMENT_BYTES)
    except (LogDamaged, FileNotFoundError):
        raise _Changed from None
    return commands


def checksums(top: Path) -> dict[str, str]:
    """Return the SHA-256 of each file below a folder, by its relative path."""
    found = {}
    for path in filter(Path.is_file, sorted(top.rglob("*"))):
        with path.open("rb") as file:
            found[str(path.relative_to(top))] = hashlib.file_digest(file, "sha256").hexdigest()
    return found
