"""Damaged small files and databases of a node are repaired, and intended changes are not undone."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import sqlite3
from fnmatch import fnmatch

import msgspec
import pytest

from kits.damage import DAMAGES, GRANTING, IS_SHORT, KINDS, LIMITING, OPTIONAL, RESTORED, damage, flip, listed_for_nodes
from xtreemos.aem.detached.model import Cause, Ended
from xtreemos.errors import UsageError
from xtreemos.foundation.identity.accounts import AccountMapping, Accounts
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.formats import NewerFormat
from xtreemos.node import owner_settings, repairs, spares, start
from xtreemos.node.config import load_node, save_node
from xtreemos.node.jobs.attempt_store import NodeStore, Offer
from xtreemos.node.spares import Moment
from xtreemos.node.usage.store import UsageStore
from xtreemos.node.vo.owner_key import owner_key
from xtreemos.vo.pki.authority_keys import found_vo, save
from xtreemos.xtreemfs.model import DAMAGE_NOTE

pytestmark = pytest.mark.log_warnings("spare copy|damaged")

RULES = b'forbid (principal == User::"bob", action, resource);\nforbid (principal == User::"eve", action, resource);\n'
OF_A_JOIN = {"vo/*/node.secret"}
"""Only a core node issues this file, so the lab damages it."""


def place(paths, pattern):
    return paths.grid_json if pattern == "grid.json" else paths.private / pattern.replace("*.pem", "key.pem").replace("*", "x")


@pytest.fixture
def paths(tmp_path):
    """A core node with a file of each kind, and its spare."""
    paths = NodePaths(tmp_path)
    start.found(paths, "n1", "192.0.2.1", "grid")
    owner_key(paths)
    founding = found_vo("x", 1, fabric_ca="")
    save(paths.private / "vo/x", founding.secrets)
    save(paths.private / "vo/x", founding.root)
    for pattern in spares.FILES.keys() - OF_A_JOIN:
        if not (path := place(paths, pattern)).exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            is_json = path.suffix in (".json", ".secret")
            path.write_bytes(json.dumps({"of": pattern}).encode() if is_json else b"k" * 32 if path.suffix == ".key" else RULES)
    assert repairs.repair_files(paths, Moment.COLD_START) == []
    return paths


def test_the_table_of_damages_has_each_kind_of_file_of_a_node():
    assert KINDS.keys() == listed_for_nodes()


def test_the_table_promises_a_spare_for_the_files_that_have_one():
    spared = [f"node/{pattern}".replace("*", "x").replace("node/grid.json", "grid.json") for pattern in spares.FILES]
    assert not [
        kind
        for kind, fate in KINDS.items()
        if fate in (RESTORED, OPTIONAL, LIMITING, GRANTING) and not any(fnmatch(one, kind) for one in spared)
    ]


@pytest.mark.parametrize("how", ["flip", "truncate", "delete"])
def test_each_small_file_is_restored_at_the_next_start(paths, how):
    files = {place(paths, pattern): kind for pattern, (kind, _reader) in spares.FILES.items() if pattern not in OF_A_JOIN}
    before = {
        path: (path.read_bytes(), path.stat().st_mode)
        for path, kind in files.items()
        if how != "delete" or kind.lost_from is not None
    }
    assert all([damage(path, how) for path in files])  # noqa: C419  # each is damaged
    findings = len(before) + (list(files.values()).count(spares.GRANTS) if how == "delete" else 0)
    assert len(repairs.repair_files(paths, Moment.COLD_START)) == findings
    assert {path: (path.read_bytes(), path.stat().st_mode) for path in files if path.exists()} == before
    assert repairs.repair_files(paths, Moment.COLD_START) == []
    assert len(repairs.notes_of(paths).read_text().splitlines()) == findings


def test_a_flipped_bit_in_a_key_is_found_although_a_program_wrote_it(paths):
    key = place(paths, "fs/*/mrc/signing.key")
    key.write_bytes(b"j" + b"k" * 31)
    os.utime(key, (1, 1))
    assert len(repairs.repair_files(paths, Moment.RUNNING)) == 1
    assert key.read_bytes() == b"k" * 32


def test_a_new_key_is_followed_and_the_old_one_is_nowhere(paths):
    key = place(paths, "fs/*/mrc/signing.key")
    key.write_bytes(new := os.urandom(32))
    os.utime(key, (1, 1))
    assert repairs.repair_files(paths, Moment.COLD_START) == []
    key.unlink()
    repairs.repair_files(paths, Moment.RUNNING)
    assert key.read_bytes() == new


@pytest.mark.parametrize("text", [RULES.splitlines(keepends=True)[0], RULES[:20], b""], ids=["shortened", "mistaken", "emptied"])
@pytest.mark.parametrize("name", ["policy.cedar", "lending.json", "cluster-owners", "tags", "balance", "folders.json"])
def test_an_edit_of_the_owners_files_holds_although_the_node_was_down(paths, name, text):
    (path := paths.private / name).write_bytes(RULES)
    os.utime(path, (1, 1))
    repairs.repair_files(paths, Moment.RUNNING)
    path.write_bytes(text)
    assert repairs.repair_files(paths, Moment.COLD_START) == []
    assert path.read_bytes() == text


@pytest.mark.parametrize(("name", "limits"), [("policy.cedar", True), ("cluster-owners", False), ("tags", False)])
@pytest.mark.parametrize("moment", Moment)
def test_a_deletion_that_no_daemon_has_seen_is_reported_and_admits_nobody(paths, name, limits, moment):
    (paths.private / name).unlink()
    is_unseen = moment == Moment.COLD_START
    assert len(repairs.repair_files(paths, moment)) == repairs.notes_of(paths).exists() == is_unseen
    assert repairs.repair_files(paths, Moment.COLD_START) == []
    assert (paths.private / name).exists() == (limits and is_unseen)


def test_the_owners_edits_stay_even_with_a_mistake(paths):
    edits = {paths.private / "policy.cedar": RULES.replace(b"bob", b"boc"), paths.private / "node.json": b'{"name": n1}'}
    for path, text in edits.items():
        path.write_bytes(text)
        os.utime(path, (1, 1))
    assert repairs.repair_files(paths, Moment.COLD_START) == []
    assert {path: path.read_bytes() for path in edits} == edits


def test_the_root_key_has_no_spare_and_spares_are_private(paths):
    found = list(paths.dir.rglob("*.spare"))
    assert {path.stat().st_mode & 0o777 for path in found} == {0o600}
    assert not [path for path in found if path.name.startswith("root")]


@pytest.mark.parametrize("how", ["flip", "truncate", "delete"])
def test_a_damaged_spare_changes_no_file_and_is_written_anew(paths, how):
    before = {path: path.read_bytes() for path in paths.dir.rglob("*") if path.is_file()}
    for path in list(paths.dir.rglob("*.spare")):
        damage(path, how)
    assert repairs.repair_files(paths, Moment.COLD_START) == []
    assert {path: path.read_bytes() for path in before} == before


def test_a_node_without_its_settings_founds_no_new_grid_over_its_keys(paths):
    for name in ("jobs.sqlite", "vo/x/node.secret"):
        (paths.private / name).touch()
    keys = (paths.private / "grid.secret").read_bytes()
    with pytest.raises(UsageError, match="has been a node"):
        start.found(paths, "n1", "192.0.2.1", "grid")
    assert (paths.private / "grid.secret").read_bytes() == keys


def accounts_of(paths):
    return contextlib.closing(Accounts(paths.private / "accounts.sqlite"))


def numbers(paths):
    with accounts_of(paths) as accounts:
        return accounts.all(), accounts.gid_for("staff", "x"), accounts.mappings(), accounts.find("zoe", "x")


@pytest.fixture
def older(paths, tmp_path):
    """Fill the databases, and return a folder with earlier copies of them."""
    (older := tmp_path / "older").mkdir()
    for user in ("zoe", "bob"):
        for path in paths.private.glob("*.sqlite"):
            shutil.copy2(path, older)
        with accounts_of(paths) as accounts, contextlib.closing(NodeStore(paths.private / "jobs.sqlite")) as store:
            accounts.set_mapping(AccountMapping(user, "x", user, 1000 + ord(user[0])))
            accounts.uid_for(user, "x")
            accounts.gid_for("staff", "x")
            store.accept([Offer(f"j{user}", 1, "x", user, "true", b"record")], 0)
            store.raise_fence("x", 9)
        UsageStore(paths.private / "usage.sqlite").close()
    return older


def check_usable(paths):
    with contextlib.closing(NodeStore(paths.private / "jobs.sqlite")) as store:
        store.live()
        store.accept([Offer("jnew", 1, "x", "bob", "true", b"record")], 0)
    UsageStore(paths.private / "usage.sqlite").close()


@pytest.mark.parametrize("how", DAMAGES)
def test_no_uid_changes_its_owner_and_the_other_databases_open(paths, older, how):
    before = numbers(paths)
    for path in list(paths.private.glob("*.sqlite")):
        damage(path, how, older / path.name)
    repairs.repair_databases(paths)
    assert numbers(paths) == before
    check_usable(paths)


@pytest.mark.usefixtures("older")
@pytest.mark.log_warnings("was missing")
@pytest.mark.parametrize("name", ["jobs.sqlite", "usage.sqlite"])
def test_a_deleted_job_or_usage_store_is_reported_once(paths, name):
    repairs.repair_files(paths, Moment.RUNNING)
    (paths.private / name).unlink()
    for _start in range(2):
        repairs.repair_databases(paths)
    assert repairs.notes_of(paths).read_text().count(f"{name} was missing") == 1
    check_usable(paths)


def test_the_note_of_a_metadata_server_that_has_replaced_its_store_is_reported_once(paths):
    (paths.private / "fs/x/standby/x" / DAMAGE_NOTE).write_text("a wrong checksum")
    for _look in range(2):
        repairs.repair_files(paths, Moment.RUNNING)
    assert repairs.notes_of(paths).read_text().count("standby/x was damaged, and is copied anew from the primary: a wrong") == 1


def test_the_note_of_an_object_server_that_has_rebuilt_its_table_is_reported_once(paths):
    (folder := paths.private / "fs/x/osd").mkdir(parents=True, exist_ok=True)
    (folder / DAMAGE_NOTE).write_text("data.mdb has damaged pages")
    for _look in range(2):
        repairs.repair_files(paths, Moment.RUNNING)
    assert repairs.notes_of(paths).read_text().count("data.mdb has damaged pages") == 1


@pytest.mark.usefixtures("older")
def test_sound_databases_are_left_alone_and_a_purge_is_no_damage(paths):
    spare = (paths.private / "accounts.sqlite.spare").read_bytes()
    with accounts_of(paths) as accounts:
        accounts.uid_for("carol", "y")
        accounts.retire("x")
    (paths.private / "accounts.sqlite.spare").write_bytes(spare)  # killed before it was written
    repairs.repair_databases(paths)
    assert not repairs.notes_of(paths).exists()
    assert b"zoe" not in (paths.private / "accounts.sqlite.spare").read_bytes()


@pytest.mark.usefixtures("older")
def test_a_changed_offer_of_a_local_account_is_withdrawn(paths):
    with contextlib.closing(sqlite3.connect(paths.private / "accounts.sqlite")) as db, db:
        db.execute("UPDATE mapping SET accepted = 1 WHERE user = 'bob'")
    repairs.repair_databases(paths)
    assert [one.user for one in numbers(paths)[2]] == ["zoe"]


def change(path, old, new):
    """Change a value as a disk does."""
    assert old in path.read_bytes()
    path.write_bytes(path.read_bytes().replace(old, new))


def jobs_of(paths):
    with contextlib.closing(NodeStore(paths.private / "jobs.sqlite")) as store:
        return store.fence("x"), [one for job, _attempt in sorted(store.keys_of("x")) for one in store.get("x", job)]


@pytest.mark.usefixtures("older")
@pytest.mark.parametrize(
    ("old", "new", "left"), [(b"status", b"statur", ["jzoe"]), (b"record", b"recore", []), (b"fence.x9", b"fence.x8", [])]
)
def test_a_changed_value_in_the_job_store_is_reported_and_never_used(paths, old, new, left):
    with contextlib.closing(NodeStore(paths.private / "jobs.sqlite")) as store:
        store.ended([Ended("jbob", 1, Cause.EXITED, "", {"status": 1})], 1.5)
        store.acknowledge("x", [("jbob", 1)])
    change(paths.private / "jobs.sqlite", old, new)
    for _ in range(2):
        repairs.repair_databases(paths)
    assert len(repairs.notes_of(paths).read_text().splitlines()) == 1
    assert [one.job for one in jobs_of(paths)[1]] == left


@pytest.mark.usefixtures("older")
def test_a_changed_value_in_the_usage_store_is_reported(paths):
    with contextlib.closing(sqlite3.connect(paths.private / "usage.sqlite")) as db:
        (name,) = db.execute("SELECT store FROM meter").fetchone()
    change(paths.private / "usage.sqlite", name.encode(), name[::-1].encode())
    repairs.repair_databases(paths)
    assert "usage.sqlite was damaged" in repairs.notes_of(paths).read_text()


@pytest.mark.usefixtures("older")
def test_the_writes_of_a_release_without_checksums_are_no_damage(paths):
    with contextlib.closing(sqlite3.connect(paths.private / "jobs.sqlite")) as db:
        db.executescript(
            """UPDATE attempt SET state = 'starting' WHERE job = 'jbob'; DELETE FROM attempt WHERE job = 'jzoe';
            INSERT OR REPLACE INTO meta VALUES ('fence.x', '10')"""
        )
    repairs.repair_databases(paths)
    assert not repairs.notes_of(paths).exists()


def test_a_pause_returns_unless_the_owner_has_ended_it(paths):
    (paths.private / "paused").unlink()
    repairs.repair_files(paths, Moment.COLD_START)
    assert owner_settings.is_paused(paths)
    owner_settings.set_paused(paths, paused=False)  # the power fails right afterwards
    repairs.repair_files(paths, Moment.COLD_START)
    assert not owner_settings.is_paused(paths)


@pytest.mark.parametrize("how", ["flip", "truncate", "delete"])
def test_the_name_of_a_further_disk_is_restored(paths, tmp_path, how):
    (name := tmp_path / "disk/x/osd-disk.json").parent.mkdir(parents=True)
    name.write_text('{"disk": "0123456789"}')
    save_node(paths, msgspec.structs.replace(load_node(paths), vos=["x"], disks=[str(tmp_path / "disk")]))
    assert repairs.repair_files(paths, Moment.RUNNING) == []
    damage(name, how)
    assert len(repairs.repair_files(paths, Moment.COLD_START)) == 1
    assert name.read_text() == '{"disk": "0123456789"}'


@pytest.mark.soak(case="damage")
@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("older")
@pytest.mark.parametrize("name", ["accounts.sqlite", "jobs.sqlite", "usage.sqlite"])
def test_no_flipped_bit_in_a_database_changes_a_uid_or_stops_the_node(paths, name):
    before, path = numbers(paths)[:2], paths.private / name
    sound = {one: one.read_bytes() for one in paths.private.glob("*.sqlite*")}
    failures, jobs = {}, jobs_of(paths)
    for at in [at for at, byte in enumerate(sound[path]) if byte or at < 100][:: 29 if IS_SHORT else 1]:
        for one in list(paths.private.glob("*.sqlite*")):
            one.unlink()
        for one, data in sound.items():
            one.write_bytes(data)
        flip(path, at, at % 8)
        try:
            repairs.repair_databases(paths)
            assert numbers(paths)[:2] == before
            assert jobs_of(paths) in (jobs, (0, []))
            check_usable(paths)
        except NewerFormat:
            assert at == 63 or name == "jobs.sqlite", "only the format's number looks like a newer one"
        except Exception as error:  # all are reported together
            failures[at] = repr(error)[:150]
    assert not failures, "\n".join(f"{at}: {error}" for at, error in failures.items())


@pytest.mark.parametrize("name", ["vo/x/issuing.secret", "grid.secret"])
def test_keys_that_another_program_has_partly_overwritten_are_restored_although_their_file_decodes(paths, name):
    path = paths.private / name
    sound = path.read_bytes()
    with path.open("r+b") as file:
        file.seek(sound.rindex(b"BEGIN PRIVATE KEY") + 30)
        file.write(b"\xc1" * 16)
    os.utime(path, (1, 1))
    assert (len(spares.examine(paths, Moment.COLD_START)), path.read_bytes()) == (1, sound)


@pytest.mark.parametrize(("inode", "fault"), [(1, "had changed on the disk"), (2, None)])
def test_one_changed_byte_of_a_key_is_damage_unless_the_file_was_replaced(inode, fault):
    spare, held = spares.Version(b"format 1", 1, 1, 0o600), spares.Version(b"format 2", inode, 2, 0o600)
    assert spares.judge(spares.KEY, held, spare, Moment.COLD_START, is_readable=True) == fault
