"""What a purge removes from a node's folder, what it leaves, and when it refuses."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import os
import sys
import threading
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from xtreemos.aem.usage.machine import Mark, Step
from xtreemos.aem.usage.model import Totals
from xtreemos.cli.common import context
from xtreemos.cli.machine.purge import leave_and_purge
from xtreemos.errors import TryLater, UsageError
from xtreemos.foundation.identity.accounts import Accounts, write_snapshot
from xtreemos.foundation.jobd.spool import SPOOL_NAMES
from xtreemos.foundation.linux.cgroup_paths import Account
from xtreemos.foundation.paths import NodePaths
from xtreemos.node import repairs, spares
from xtreemos.node.admin import Admin
from xtreemos.node.config import NodeConfig, save_node, with_vos
from xtreemos.node.jobs.attempt_store import NodeStore, Offer
from xtreemos.node.membership import vo_purge
from xtreemos.node.membership.erasures import due_of
from xtreemos.node.start import check_no_namesake
from xtreemos.node.usage.store import UsageStore
from xtreemos.node.vo import known_vos
from xtreemos.node.vo.audit import audit_lines
from xtreemos.vo.audit.audit_log import Audit, AuditRecord
from xtreemos.vo.records.grid_file import GridFile, OtherVo, VoEntry, load_grid, save_grid, without_vo
from xtreemos.xtreemfs.client.control import Control
from xtreemos.xtreemfs.fuse.errors import FuseError

VOS = ("chem", "demo")


def put(path, text="x"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def name_disk(folder, vo, node="n2"):
    put(folder / "osd-disk.json", json.dumps({"vo": vo, "node": node, "id": "1", "together": ["1"]}))


@pytest.fixture
def paths(tmp_path, monkeypatch):
    """A stopped node that serves demo and has left chem. Its processes, homes and mounts are not this machine's."""
    paths = NodePaths(tmp_path / "grid")
    monkeypatch.setattr(context, "node_paths", lambda: paths)
    monkeypatch.setattr(vo_purge, "_kill_processes", lambda _uids: None)
    monkeypatch.setattr(vo_purge, "GRID_FILES", tmp_path / "xos")
    monkeypatch.setattr(vo_purge.home_binds, "HOMES", tmp_path / "home")
    monkeypatch.setattr(vo_purge.home_binds, "bound", lambda _vo: {})
    monkeypatch.setattr(vo_purge.mounts, "take_away", lambda _place: None)
    save_node(paths, NodeConfig(name="n2", address="192.0.2.2", vos=["demo"], disks=[str(tmp_path / "disk")]))
    entries = {vo: VoEntry(vo=vo, root_sha256=b"r" * 32, document=b"", endpoints=[], fabric=[], grid="g") for vo in VOS}
    save_grid(paths.dir, GridFile(vos=entries, default_vo="chem"))
    with opened(paths) as (accounts, store):
        for vo in VOS:
            put(paths.private / "roots" / str(accounts.uid_for(f"user-of-{vo}", vo)) / "etc")
            accounts.gid_for(f"group-of-{vo}", vo)
            store.accept([Offer(f"j{vo}", 1, vo, "alice", f"program-of-{vo}", b"")], 0)
            store.raise_fence(vo, 9)
            for name in (f"vo/{vo}/node.secret", f"vo/{vo}/audit.jsonl", f"ssh/{vo}/key", f"jobs/j{vo}.1/out", f"contact-{vo}"):
                put(paths.private / name, vo)
            put(paths.private / "images" / vo / "cache/images-alice.1/piece")
            put(paths.log / f"osd.{vo}.log")
            name_disk(tmp_path / "disk" / vo, vo)
        paths.run.mkdir(exist_ok=True)
        write_snapshot(paths.snapshot, accounts.all())
    with contextlib.closing(UsageStore(paths.private / "usage.sqlite")) as usage:
        mark = Mark("boot", 0, 0, {f"alice@{vo}/1": 1.0 for vo in VOS})
        usage.commit(Step(mark, {(Account(vo, "alice"), 1): Totals(cpu_s=1.0) for vo in VOS}))
    return paths


@contextlib.contextmanager
def opened(paths):
    accounts, store = Accounts(paths.private / "accounts.sqlite"), NodeStore(paths.private / "jobs.sqlite")
    with contextlib.closing(accounts), contextlib.closing(store):
        yield accounts, store


def traces(folder, vo):
    files = [path for path in folder.rglob("*") if path.is_file()]
    return {path for path in files if vo in str(path.relative_to(folder)) or vo.encode() in path.read_bytes()}


def purge(*, discard=False):
    leave_and_purge("chem", discard=discard, prepare=lambda: None, leave=pytest.fail)


def test_only_the_audit_of_a_purged_vo_is_left_and_other_vos_keep_everything(paths, tmp_path):
    repairs.repair_files(paths, spares.Moment.RUNNING)
    others = traces(tmp_path, "demo")
    purge()
    [audit] = traces(tmp_path, "chem")
    assert (audit.parent, audit.read_text()) == (paths.private / "audits" / f"chem.{'72' * 8}", "chem")
    assert traces(tmp_path, "demo") == others
    assert len(list((paths.private / "roots").iterdir())) == 1
    assert not (tmp_path / "disk/chem").exists()
    assert load_grid(paths.dir).default_vo == "demo"


def test_a_later_vo_of_the_same_name_inherits_nothing(paths):
    with opened(paths) as (accounts, _store):
        highest = accounts.uid_for("alice", "chem")
    purge()
    check_no_namesake(paths, "chem", b"n" * 32)
    with opened(paths) as (accounts, store):
        assert accounts.uid_for("alice", "chem") > highest
        assert (accounts.teams("chem"), store.keys_of("chem"), store.fence("chem"), store.fence("demo")) == ([], [], 0, 9)


def test_data_that_may_be_the_only_replica_is_deleted_only_on_request(paths, tmp_path, capsys):
    put(column := tmp_path / "disk/chem/columns/00/1")
    before = traces(tmp_path, "chem")
    with pytest.raises(SystemExit):
        purge()
    assert "may have its only replica" in capsys.readouterr().err
    assert traces(tmp_path, "chem") == before
    purge(discard=True)
    assert not column.exists()


def test_a_purge_stops_at_a_mount_keeps_the_name_taken_and_can_be_repeated(paths, tmp_path, monkeypatch):
    put(foreign := tmp_path / "disk/chem/marks/mounted/file")
    with monkeypatch.context() as patch:
        patch.setattr(vo_purge, "mount_rows", lambda _text: [SimpleNamespace(place=str(foreign.parent), kind="ext4")])
        with pytest.raises(TryLater, match="is mounted"):
            purge()
    assert foreign.exists()
    with pytest.raises(OtherVo):
        check_no_namesake(paths, "chem", b"n" * 32)
    purge()
    assert len(traces(tmp_path, "chem")) == 1


@pytest.mark.usefixtures("paths")
def test_the_owners_own_files_in_a_folder_of_the_vos_name_stay(tmp_path):
    put(own := tmp_path / "disk/chem/thesis.tex")
    purge()
    assert list(own.parent.iterdir()) == [own]


def test_a_core_node_is_not_purged(paths, monkeypatch):
    monkeypatch.setattr(vo_purge, "has_issuing_keys", lambda _folder: True)
    with pytest.raises(UsageError, match="core node cannot be purged"):
        purge(discard=True)


def test_a_job_id_that_is_a_path_deletes_nothing_outside(paths, tmp_path):
    """Earlier releases stored refused starts under whatever id the VO's job manager had sent."""
    put(library := tmp_path / "lib/libc.so.6")
    ids = (str(tmp_path / "lib/libc.so"), "../../../lib/libc.so", "../jobs/jdemo")
    with opened(paths) as (_accounts, store):
        store.accept([Offer(job, 1 if "demo" in job else 6, "chem", "", "", b"") for job in ids], 0)
    purge()
    assert library.exists()
    assert [one.name for one in paths.jobs.iterdir()] == ["jdemo.1"]


@pytest.mark.usefixtures("paths")
@pytest.mark.parametrize("whose", [None, ("demo", "n2"), ("chem", "n3")], ids=["owner", "other-vo", "other-node"])
def test_a_folder_that_is_not_this_nodes_disk_of_the_vo_stays(tmp_path, whose):
    folder = tmp_path / "disk/chem"
    (folder / "osd-disk.json").unlink()
    if whose:
        name_disk(folder, *whose)
    put(folder / "marks/exam")
    put(folder / "columns/00/1")
    before = set(folder.rglob("*"))
    purge(discard=True)
    assert set(folder.rglob("*")) == before


def test_a_disk_with_a_damaged_name_stops_the_purge(paths, tmp_path):
    put(tmp_path / "disk/chem/osd-disk.json", "{")
    with pytest.raises(UsageError, match="whose disk"):
        purge(discard=True)
    assert "chem" in load_grid(paths.dir).vos


def test_a_very_deep_tree_does_not_stop_the_purge(paths):
    folder = os.open(paths.jobs / "jchem.1", os.O_RDONLY)
    for _ in range(sys.getrecursionlimit() + 10):
        os.mkdir("d", dir_fd=folder)
        parent, folder = folder, os.open("d", os.O_RDONLY, dir_fd=folder)
        os.close(parent)
    os.close(folder)
    purge()
    assert not (paths.jobs / "jchem.1").exists()


def test_xosd_waits_for_a_purge_and_finishes_it_if_it_was_killed(paths, tmp_path, monkeypatch):
    xosd = threading.Thread(target=vo_purge.finish_marked, args=(paths,))

    def killed(*_arguments):
        monkeypatch.setattr(vo_purge, "_archive_audits", archive_audits)
        xosd.start()
        xosd.join(0.2)
        assert xosd.is_alive()
        raise KeyboardInterrupt

    archive_audits = vo_purge._archive_audits
    monkeypatch.setattr(vo_purge, "_archive_audits", killed)
    with pytest.raises(KeyboardInterrupt):
        purge()
    xosd.join()
    assert [path.parent.parent.name for path in traces(tmp_path, "chem")] == ["audits"]


@pytest.mark.parametrize("loss", ["deleted", "rebuilt"])
@pytest.mark.parametrize("step", ["_archive_audits", "drop_from_snapshot"], ids=["early", "after-the-keys"])
def test_an_interrupted_purge_is_finished_after_the_loss_of_the_grid_file(paths, tmp_path, monkeypatch, loss, step):
    with monkeypatch.context() as patch:
        patch.setattr(vo_purge, step, MagicMock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            purge()
    if loss == "deleted":
        paths.grid_json.unlink()
    else:
        save_grid(paths.dir, without_vo(load_grid(paths.dir), "chem"))
    with pytest.raises(OtherVo):
        check_no_namesake(paths, "chem", b"n" * 32)
    vo_purge.finish_marked(paths)
    assert [path.parent.name for path in traces(tmp_path, "chem")] == [f"chem.{'72' * 8}"]
    check_no_namesake(paths, "chem", b"n" * 32)


@pytest.mark.parametrize("contents", [b"", b"r" * 16, b"r" * 31 + b"s"], ids=["of an earlier release", "truncated", "flipped"])
def test_an_empty_or_damaged_mark_is_enough_for_a_purge(paths, tmp_path, contents):
    paths.purge_mark("chem").write_bytes(contents)
    paths.grid_json.unlink()
    vo_purge.finish_marked(paths)
    assert [path.parent.parent.name for path in traces(tmp_path, "chem")] == ["audits"]


def test_a_left_vo_is_known_by_its_credentials_after_the_loss_of_the_grid_file(paths, tmp_path, monkeypatch):
    credential = SimpleNamespace(trust=SimpleNamespace(root_sha256=b"r" * 32))
    monkeypatch.setattr(known_vos, "load_credential", lambda _folder: credential)
    paths.grid_json.unlink()
    assert known_vos.roots(paths) == dict.fromkeys(VOS, b"r" * 32)
    with pytest.raises(OtherVo):
        check_no_namesake(paths, "chem", b"n" * 32)
    purge()
    assert [path.parent.name for path in traces(tmp_path, "chem")] == [f"chem.{'72' * 8}"]


def test_a_mark_purges_no_vo_that_the_node_serves(paths, tmp_path):
    paths.purge_mark("demo").touch()
    before = traces(tmp_path, "demo")
    vo_purge.finish_marked(paths)
    assert traces(tmp_path, "demo") == before


def test_vos_keep_their_ports_when_another_one_goes_and_a_new_one_takes_the_free_place():
    config = with_vos(NodeConfig(name="n2", address="192.0.2.2", vos=["a", "b", "c"]), ["b", "c"])
    assert config.vo_places() == {"b": 1, "c": 2}
    assert with_vos(with_vos(config, ["b", "c", "d", "e"]), ["c", "d", "e"]).vo_places() == {"c": 2, "d": 0, "e": 3}


def test_every_audit_is_kept_and_stays_readable_although_a_power_cut_tore_its_last_line(paths, tmp_path):
    (paths.private / "vo/chem/audit.jsonl").unlink()
    folders = [*(paths.private / one for one in ("vo/chem", "fs/chem/osd", "fs/chem/standby/osd")), tmp_path / "disk/chem"]
    for number, folder in enumerate(folders):
        with contextlib.closing(Audit(folder / "audit.jsonl")) as audit:
            audit.append(AuditRecord(number, "chem", "somebody", f"step{number}", True))
        with audit.path.open("a") as file:
            file.write('{"seq')
        os.utime(audit.path, (0, 0))
    purge()
    assert [row["what"] for row in audit_lines(paths, "chem", 10)[1]] == ["step0", "step1", "step2", "step3"]


def test_an_erasure_takes_the_persons_cached_images_and_hashes_and_nobody_elses(paths):
    with opened(paths) as (accounts, _store):
        uids = {user: accounts.uid_for(user, "demo") for user in ("alice", "alice-2")}
    state = paths.private / "images/demo"
    for user, uid in uids.items():
        put(state / f"cache/images-{user}.1/piece")
        put(state / f"hashes/{uid}/table")
    vo_purge.delete_personal(paths, "demo", [], {"alice"})
    assert {path.name for path in state.glob("*/*")} == {"images-alice-2.1", str(uids["alice-2"])}
    assert (paths.private / "images/chem/cache/images-alice.1/piece").exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="mount points belong to root")
def test_an_erasure_takes_the_mount_point_of_the_persons_home_and_nobody_elses(paths, tmp_path):
    (tmp_path / "home").mkdir()
    for user, vo in (("alice", "demo"), ("alice", "chem"), ("bob", "demo")):
        vo_purge.home_binds.place_of(user, vo, 0).chmod(vo_purge.home_binds.PLACE_MODE)
    vo_purge.delete_personal(paths, "demo", [], {"alice"})
    assert {path.name for path in (tmp_path / "home").iterdir()} == {"alice.chem", "bob.demo"}


def test_a_node_erases_nobody_who_is_a_member_again():
    assert due_of({"dave", "erin", "frank"}, {"erased.dave", "erased.erin", "user.erin"}) == {"dave"}


def test_output_without_a_copy_in_a_home_is_deleted_only_on_request(paths):
    for vo in VOS:
        put(paths.jobs / f"j{vo}.1/unsaved", json.dumps(["alice", vo]))
        vo_purge.check_output_saved(paths, vo)  # expired output leaves its mark
        put(paths.jobs / f"j{vo}.1/spool" / SPOOL_NAMES[1])
    with pytest.raises(vo_purge.HoldsData, match="output of 1 jobs of VO chem"):
        purge()
    assert (paths.jobs / "jchem.1/out").exists()
    purge(discard=True)


def test_a_local_home_that_a_job_fills_during_the_drain_stays(paths, tmp_path, monkeypatch):
    (home := tmp_path / "alice.demo").mkdir()
    monkeypatch.setattr(vo_purge, "local_homes", lambda _paths, _vo: [home])
    with pytest.raises(vo_purge.HoldsData, match="homes of VO demo"):
        leave_and_purge("demo", discard=False, prepare=lambda: None, leave=lambda: put(home / "result"))


def test_a_node_with_undelivered_writes_stays_in_the_vo_before_a_purge(paths):
    node, features = MagicMock(paths=paths), MagicMock()
    features.availability.leaving, features.files.part = set(), AsyncMock(return_value="result")
    admin = Admin(node, features, AsyncMock())
    admin._runtime, admin._drain = lambda _call: MagicMock(vo="demo", secrets=None), AsyncMock()
    with pytest.raises(vo_purge.HoldsData, match="stays in VO demo: result"):
        asyncio.run(admin._leave(MagicMock(params={"vo": "demo", "drain": True, "lossless": True})))
    assert not features.availability.leaving
    node.save_vos.assert_not_called()


@pytest.mark.parametrize(
    ("number", "at_stake", "failed"), [(errno.EACCES, False, 0), (errno.EACCES, True, 1), (errno.ETIMEDOUT, False, 1)]
)
def test_a_delivered_file_whose_writer_has_logged_out_is_no_loss_at_leaving(number, at_stake, failed):
    data = MagicMock(at_stake=at_stake, errors=0, told=0, sync=AsyncMock(side_effect=FuseError(number)))
    outages = MagicMock(bounded=lambda _ino, work: work)
    control = Control(MagicMock(flush_all=AsyncMock(), outages=outages), None, None, None, None)
    control._files = lambda: [MagicMock(data=data, ino=2)]
    assert asyncio.run(control._part(None))["failed"] == failed
    assert asyncio.run(control.sync())["failed"] == 1, "a sync promises the disks"


def test_only_the_streams_of_an_account_that_nats_has_deleted_are_removed(tmp_path):
    paths = NodePaths(tmp_path)
    for name in ("AGONE.jwt.deleted", "ABACK.jwt.deleted", "ABACK.jwt"):
        put(paths.fabric / "jwt" / name)
    for account in ("AGONE", "ABACK", "AUNKNOWN"):
        for place in ("cluster/jetstream", "alone/lost", "damaged/then", "damaged/then/cluster/jetstream"):
            put(paths.fabric / place / account / "streams/one")
    vo_purge.remove_deleted_accounts(paths, 0)
    assert len(list(paths.fabric.rglob("AGONE*"))) == 5
    vo_purge.remove_deleted_accounts(paths, float("inf"))
    assert {path.name for path in paths.fabric.rglob("A*")} == {"ABACK", "ABACK.jwt", "ABACK.jwt.deleted", "AUNKNOWN"}
