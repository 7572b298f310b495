"""The copy of a core node's stores while they are open, its way through the real restic, and a restore that is killed."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import sqlite3
from pathlib import Path

import pytest

from xtreemos.errors import TryLater, UsageError
from xtreemos.foundation.paths import NodePaths
from xtreemos.node import start
from xtreemos.node.backup import core_catalog, core_copy, core_record, core_saving
from xtreemos.node.backup.repository import Repository
from xtreemos.node.backup.restic import Restic
from xtreemos.node.config import NodeConfig
from xtreemos.node.restore import installation, preparation
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.store.database import open_store
from xtreemos.xtreemfs.osd.disks import Disks

pytestmark = [pytest.mark.root, pytest.mark.needs("restic")]


def founded(folder: Path) -> NodePaths:
    paths = NodePaths(folder)
    paths.private.mkdir(parents=True)
    paths.run.mkdir()
    start.found(paths, "n1", "127.0.0.1", "grid")
    return paths


@pytest.fixture
def paths(tmp_path):
    return founded(tmp_path / "state")


@pytest.fixture
def repository(tmp_path, paths):
    made = Repository(str(tmp_path / "vault"), {"RESTIC_PASSWORD": "a test"})
    Restic(made, paths.restic_cache).create()
    return made


def backed_up(paths, repository):
    core_saving.back_up(paths, "demo", repository, 600, is_named_by_root=True)
    restic = Restic(repository, paths.restic_cache)
    return restic, core_catalog.choose(core_catalog.backups_in(restic.snapshots()))


def test_the_copy_has_what_open_databases_have_acknowledged_and_no_data_of_members(paths, tmp_path):
    folder, copy = paths.private / "fs/demo/mrc", NodePaths(tmp_path / "copy")
    for name in ("fs/demo/osd/columns/1", "jobs/j1.1/stdout", "fabric/alone/jetstream/1.blk", "added-later.json"):
        (paths.private / name).parent.mkdir(parents=True, exist_ok=True)
        (paths.private / name).touch()
    store = open_store(folder)
    store.execute(do.Epochs(1))
    store.commit()
    store.execute(do.Epochs(2))
    store.sync()
    store.drop()
    with contextlib.closing(sqlite3.connect(paths.private / "jobs.sqlite", isolation_level=None)) as live:
        live.executescript("PRAGMA journal_mode=WAL; CREATE TABLE t (n); INSERT INTO t VALUES (1); BEGIN; INSERT INTO t VALUES (2)")
        core_copy.copy_node(paths, {}, copy)
    files = set(core_copy.checksums(copy.private))
    assert {"added-later.json", "grid.secret", "fabric/key.pem"} <= files
    assert not [name for name in files if any(word in name for word in ("osd", "stdout", "alone", "-wal"))]
    with contextlib.closing(sqlite3.connect(copy.private / "jobs.sqlite")) as database:
        assert database.execute("SELECT n FROM t").fetchall() == [(1,)]
    with contextlib.closing(open_store(copy.private / "fs/demo/mrc")) as copied:
        assert copied.seq == 2


def test_the_node_is_backed_up_only_to_a_repository_that_its_root_has_named(paths, repository):
    assert core_saving.back_up(paths, "demo", repository, 600) == ""
    assert core_saving.back_up(paths, "demo", repository, 600, is_named_by_root=True)
    assert core_saving.back_up(paths, "demo", Repository(repository.location, {"RESTIC_PASSWORD": "theirs"}), 600) == ""
    assert core_saving.back_up(paths, "demo", Repository(f"{repository.location}2", repository.secrets), 600) == ""
    assert core_saving.back_up(paths, "demo", repository, 600)
    assert not (paths.dir / "core-backup").exists()


def test_a_damaged_database_fails_the_backup_and_counts_as_none(paths, repository):
    (paths.private / "usage.sqlite").write_bytes(b"damaged" * 1000)
    with pytest.raises(TryLater, match="cannot be copied"):
        backed_up(paths, repository)
    assert core_record.load(paths).done_at == 0


def test_a_damaged_backup_fails_its_trial_and_replaces_nothing(paths, repository, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(core_copy, "checksums", lambda _top: {"node/grid.secret": "0" * 64})
        restic, backup = backed_up(paths, repository)
    before = core_copy.checksums(paths.private), set(paths.dir.iterdir())
    for step in (installation.try_out, installation.restore):
        with pytest.raises(preparation.BackupDamaged, match=r"grid\.secret"):
            step(paths, restic, backup)
    assert (core_copy.checksums(paths.private), set(paths.dir.iterdir())) == before


class Killed(BaseException):
    pass


def test_a_restore_that_is_killed_at_any_move_is_completed_and_loses_nothing(paths, repository, tmp_path, monkeypatch):
    restic, backup = backed_up(paths, repository)
    (paths.private / "fs/demo/osd").mkdir(parents=True)
    (paths.private / "fs/demo/osd/data").write_text("the only replica")
    (paths.private / "newer").touch()
    monkeypatch.setattr(start, "down", lambda _paths: False)
    with monkeypatch.context() as patch, pytest.raises(Killed):  # noqa: PT012
        patch.setattr(installation, "_move", lambda *_args: (_ for _ in ()).throw(Killed))
        installation.restore(paths, restic, backup)

    def sync_until(count):
        def sync(_path):
            if next(calls) == count:
                raise Killed

        calls = itertools.count()
        return sync

    for count in itertools.count():
        node = NodePaths(shutil.copytree(paths.dir, tmp_path / str(count)))
        with monkeypatch.context() as patch, contextlib.suppress(Killed):
            patch.setattr(installation, "sync_path", sync_until(count))
            installation.resume(node)
        if is_unfinished := node.restore_journal.exists():
            with pytest.raises(UsageError, match="unfinished"):
                start.found(node, "n1", "127.0.0.1", "grid")
            installation.resume(node)
        assert (node.private / "fs/demo/osd/data").read_text() == "the only replica"
        assert (node.private / "grid.secret").read_bytes() == (paths.private / "grid.secret").read_bytes()
        assert [path.parts[-3][:9] for path in node.dir.rglob("newer")] == ["replaced-"]
        assert node.grid_json.stat().st_mode & 0o777 == 0o644
        if not is_unfinished:
            break
    assert count >= 8


@pytest.mark.log_warnings("is missing|given up")
def test_further_disks_do_not_wait_for_the_object_store_of_a_wiped_node(paths, tmp_path):
    folders = [paths.private / "fs/demo/osd", tmp_path / "disk/demo"]

    def missing():
        disks = Disks(folders, vo="demo", node="n1")
        disks.close()
        return len(disks.missing)

    assert missing() == 0
    shutil.rmtree(folders[0])
    assert missing() == 1
    installation.give_up_lost_store(paths, NodeConfig(name="n1", address="", vos=["demo"], disks=[os.fspath(tmp_path / "disk")]))
    assert missing() == 0
