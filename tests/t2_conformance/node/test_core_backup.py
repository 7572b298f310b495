"""The copy of a core node's stores while they are open, its way through the real restic, and a restore that is killed."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import shutil
import sqlite3
import time
from pathlib import Path

import msgspec
import pytest

from xtreemos.errors import TryLater, UsageError
from xtreemos.foundation.identity.accounts import Accounts
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.formats import NewerFormat
from xtreemos.node import repairs, spares, start
from xtreemos.node.backup import core_backup, core_catalog, core_copy, core_record, schedule
from xtreemos.node.backup.repository import Repository
from xtreemos.node.backup.restic import Restic
from xtreemos.node.config import NodeConfig, load_node, save_node
from xtreemos.node.restore import installation, preparation
from xtreemos.node.vo import archive
from xtreemos.vo.pki import authority_keys as keys
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import history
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
    core_backup.back_up(paths, "demo", repository, 600, is_named_by_root=True)
    restic = Restic(repository, paths.restic_cache)
    return restic, core_catalog.choose(core_catalog.backups_in(restic.snapshots()))


def test_the_copy_has_what_open_databases_have_acknowledged_and_no_data_of_members(paths, tmp_path):
    folder, copy = paths.private / "fs/demo/mrc", NodePaths(tmp_path / "copy")
    for name in ("fs/demo/osd/columns/1", "jobs/j1.1/stdout", "fabric/alone/jetstream/1.blk", "added-later.json"):
        (paths.private / name).parent.mkdir(parents=True, exist_ok=True)
        (paths.private / name).touch()
    store, began_ns = open_store(folder), time.time_ns()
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
        assert began_ns <= history.read(copied.kv).backup_ns <= time.time_ns()


def test_the_node_is_backed_up_only_to_a_repository_that_its_root_has_named(paths, repository):
    assert core_backup.back_up(paths, "demo", repository, 600) == ""
    assert core_backup.back_up(paths, "demo", repository, 600, is_named_by_root=True)
    assert core_backup.back_up(paths, "demo", Repository(repository.location, {"RESTIC_PASSWORD": "theirs"}), 600) == ""
    assert core_backup.back_up(paths, "demo", Repository(f"{repository.location}2", repository.secrets), 600) == ""
    assert core_backup.back_up(paths, "demo", repository, 600)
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


def change(paths, **settings):
    save_node(paths, msgspec.structs.replace(load_node(paths), **settings))


@pytest.fixture
def founding(paths):
    """The keys of a VO. It is not in the node's settings, because its streams would need a running node."""
    made = keys.found_vo("demo", int(time.time()), fabric_ca="")
    keys.save(paths.private / "vo/demo", made.secrets)
    keys.save(paths.private / "vo/demo", made.root)
    return made


def happen(event, paths, founding):
    folder, now = paths.private / "vo/demo", int(time.time())
    if event == "dissolved":
        archive.note_dissolved(paths, keys.sign_dissolution(keys.IssuingKeys(founding.secrets).trust, founding.root, now))
    elif event == "root key removed":
        (folder / "root.secret").unlink()
    else:
        keys.save(
            folder, (keys.rotate_issuing if event == "replaced" else keys.prolong_issuing)(founding.secrets, founding.root, now)
        )


@pytest.mark.parametrize("event", ["replaced", "dissolved", "renewed"])
def test_a_restore_revives_neither_replaced_keys_nor_a_dissolved_vo(paths, repository, founding, event):
    restic, backup = backed_up(paths, repository)
    happen(event, paths, founding)
    with contextlib.nullcontext() if event == "renewed" else pytest.raises(UsageError, match=f"{event} after this backup"):
        installation.restore(paths, restic, backup)
    if event != "renewed":
        installation.restore(paths, *backed_up(paths, repository))


@pytest.mark.parametrize("event", ["replaced", "dissolved", "root key removed", "renewed"])
def test_a_change_of_authority_makes_a_backup_due(paths, founding, event):
    change(paths, vos=["demo"])
    before = core_record.authority(paths, load_node(paths))
    happen(event, paths, founding)
    assert (core_record.authority(paths, load_node(paths)) == before) == (event == "renewed")


def follow(paths, repository):
    assert asyncio.run(schedule.run_in_process(paths, "demo", schedule.Plan("", repository), None)) == ""


def test_the_schedule_stores_a_changed_node_once_and_the_list_tells_where_the_root_key_is(paths, repository, founding):
    restic, _backup = backed_up(paths, repository)
    follow(paths, repository)
    happen("root key removed", paths, founding)
    happen("dissolved", paths, founding)
    follow(paths, repository)
    follow(paths, repository)
    assert [row.has_root_key for row in core_catalog.backups_in(restic.snapshots())] == [True, False]


def test_a_backup_from_before_the_growth_is_refused_on_a_wiped_machine(paths, repository, tmp_path):
    restic, backup = backed_up(paths, repository)
    change(paths, routes=["a:1", "b:1", "c:1"])
    follow(paths, repository)
    follow(paths, repository)
    assert (len(restic.snapshots()), core_catalog.backups_in(restic.snapshots())) == (2, [backup])
    (wiped := tmp_path / "wiped").mkdir()
    for step in (installation.try_out, installation.restore):
        with pytest.raises(UsageError, match="one of three"):
            step(NodePaths(wiped), restic, backup)


def test_damaged_or_newer_settings_skip_no_check(paths, repository):
    restic, backup = backed_up(paths, repository)
    change(paths, vos=["demo"], routes=["a:1", "b:1", "c:1"])
    repairs.repair_files(paths, spares.Moment.RUNNING)
    (settings := paths.private / "node.json").write_text("damaged")
    with pytest.raises(UsageError, match="has become one of three"):
        installation.restore(paths, restic, backup)
    spares.spare_of(settings).unlink()
    (paths.private / "vo/demo").mkdir(parents=True)
    (paths.private / "vo/demo/node.secret").touch()
    with pytest.raises(UsageError, match="may be another node"):
        installation.restore(paths, restic, backup)
    settings.write_text('{"format": 999}')
    with pytest.raises(NewerFormat):
        installation.restore(paths, restic, backup)


@pytest.mark.log_warnings("spare copy")
@pytest.mark.parametrize("state", ["sound", "emptied", "emptied without a spare", "begun anew"])
def test_no_uid_is_given_again_and_no_spare_or_ledger_undoes_the_restore(paths, repository, state):
    table, tags = paths.private / "accounts.sqlite", paths.private / "tags"

    def uids(*users):
        with contextlib.closing(Accounts(table)) as accounts:
            accounts.enter_all(users, "demo")
            return [one.user for one in accounts.all()]

    uids("alice")
    restic, backup = backed_up(paths, repository)
    uids("bob")
    tags.write_text("later")
    (paths.fabric / "alone.ledger").touch()
    repairs.repair_files(paths, spares.Moment.RUNNING)
    if state != "sound":
        table.write_bytes(b"")
    if state in ("emptied without a spare", "begun anew"):
        spares.spare_of(table).unlink()
    if state == "begun anew":
        uids("carol")
    installation.restore(paths, restic, backup)
    repairs.repair_files(paths, spares.Moment.COLD_START)
    repairs.repair_databases(paths)
    assert uids() == (["alice", "bob"] if state in ("sound", "emptied") else ["alice"])
    assert not [path for path in (tags, repairs.notes_of(paths), *paths.fabric.glob("*.ledger")) if path.exists()]
