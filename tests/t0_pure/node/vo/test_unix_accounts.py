"""The accounts of VOs' members on a node while its daemon starts again."""

from __future__ import annotations

import asyncio
import json
from types import SimpleNamespace

import pytest

from xtreemos.foundation.identity.accounts import Accounts
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.membership.sync import Memberships
from xtreemos.node.vo.unix_accounts import Guests
from xtreemos.vo.model import PublicUser


@pytest.fixture
def started(tmp_path):
    """Return a function that starts `Guests` anew on what the last one left, and one that reads the accounts there are."""
    paths = NodePaths(tmp_path)
    paths.run.mkdir()
    accounts = Accounts(tmp_path / "accounts.sqlite")
    yield lambda: Guests(paths, accounts), lambda: {row["user"] for row in json.loads(paths.snapshot.read_text())["users"]}
    accounts.close()


def vo(*users, heard=True):
    synced = asyncio.Event()
    if heard:
        synced.set()
    return SimpleNamespace(users={name: PublicUser(name=name, state="active", groups=("team",)) for name in users}, synced=synced)


def test_members_of_a_vo_that_was_not_heard_of_since_the_start_keep_their_accounts_and_groups(started):
    start, accounts = started
    start().update({"demo": vo("alice"), "chem": vo("carol")})
    again = start()
    again.update({"demo": vo("alice", "bob"), "chem": vo(heard=False)})
    assert accounts() == {"alice", "bob", "carol"}
    assert len(again.gids("carol", "chem")) == 1
    again.update({"demo": vo("alice"), "chem": None})  # it cannot be served
    assert accounts() == {"alice", "carol"}


def test_who_left_has_no_account_and_a_vo_that_the_node_left_has_none(started):
    start, accounts = started
    start().update({"demo": vo("alice", "bob"), "chem": vo("carol")})
    again = start()
    again.update({"demo": vo("alice"), "chem": vo("carol")})
    assert accounts() == {"alice", "carol"}
    again.update({"demo": vo("alice")})
    assert accounts() == {"alice"}


def test_a_job_finds_the_name_that_the_machine_has_for_its_user(started, monkeypatch):
    start, _accounts = started
    guests = start()
    guests.update({"demo": vo("alice", "bob"), "chem": vo("carol", "bob")})
    monkeypatch.setattr("xtreemos.node.vo.unix_accounts.local_names", lambda: frozenset({"carol"}))
    assert [guests.shown(*who) for who in (("alice", "demo"), ("bob", "chem"), ("carol", "chem"))] == [
        "alice",
        "bob.chem",
        "carol.chem",
    ]
    assert start().shown("bob", "demo") == "bob.demo", "also while a new daemon has not heard of the other VO"


@pytest.mark.log_warnings("cannot be read")
def test_a_damaged_list_is_written_anew(started, tmp_path):
    start, accounts = started
    NodePaths(tmp_path).snapshot.write_text("{")
    start().update({"demo": vo("alice")})
    assert accounts() == {"alice"}


def test_a_table_that_is_there_is_opened_without_a_byte_written_as_on_a_full_disk(tmp_path):
    Accounts(tmp_path / "accounts.sqlite").close()
    again = Accounts(tmp_path / "accounts.sqlite")
    assert (tmp_path / "accounts.sqlite-wal").stat().st_size == 0
    again.close()


class Counted(dict):
    """Users that count how often all of them are walked."""

    walks = 0

    def items(self):
        self.walks += 1
        return super().items()


def test_only_a_new_member_or_other_groups_make_a_node_walk_its_members(started, monkeypatch):
    start, accounts = started
    runtime = vo("alice", "bob")
    runtime.vo, runtime.users = "demo", Counted(runtime.users)
    runtime.entry, runtime.nodes = None, {}
    node = SimpleNamespace(vos={"demo": runtime}, config=SimpleNamespace(vos=["demo"]))
    guests, quorum = start(), SimpleNamespace(look=lambda _runtime: None)
    memberships = Memberships(node, guests=guests, ssh=None, moved=None, quorum=quorum, revocations=None)
    monkeypatch.setattr(memberships, "_follow_cores", lambda _runtime: None)
    memberships._members_changed(runtime, None)
    walks = runtime.users.walks
    runtime.users["bob"] = PublicUser(name="bob", state="suspended", roles=("admin",), groups=("team",))
    for key in ("revoked.sid.abc", "volume.home-bob", "node.n2", "user.bob", "user.invited"):
        memberships._members_changed(runtime, key)
    assert runtime.users.walks == walks
    runtime.users["bob"] = PublicUser(name="bob", state="active")
    memberships._members_changed(runtime, "user.bob")
    assert guests.gids("bob", "demo") == ()
    runtime.users["carol"] = PublicUser(name="carol", state="active")
    memberships._members_changed(runtime, "user.carol")
    del runtime.users["alice"]
    memberships._members_changed(runtime, "user.alice")
    assert accounts() == {"bob", "carol"}


def test_many_members_get_their_numbers_in_one_transaction_and_no_local_account_is_shadowed(tmp_path):
    (tmp_path / "passwd").write_text("u7.demo:x:1000:1000::/:/bin/sh\n")
    accounts, statements = Accounts(tmp_path / "accounts.sqlite", passwd=tmp_path / "passwd"), []
    team = accounts.gid_for("team", "demo")
    accounts._db.set_trace_callback(statements.append)
    accounts.enter_all([f"u{number}" for number in range(500)], "demo")
    assert statements.count("COMMIT") == 1
    assert [one.uid for one in accounts.all()] == list(range(team + 1, team + 500))
    assert accounts.find("u7", "demo") is None
    accounts.close()


def test_uids_come_from_the_table_and_not_from_the_list_of_an_earlier_daemon(started, tmp_path):
    start, _accounts = started
    start().update({"demo": vo("alice", "bob")})
    paths, fresh = NodePaths(tmp_path), Accounts(tmp_path / "fresh.sqlite")
    Guests(paths, fresh).update({"demo": vo("bob", "carol")})
    written = {row["user"]: row["uid"] for row in json.loads(paths.snapshot.read_text())["users"]}
    assert written == {one.user: one.uid for one in fresh.all()}
    fresh.close()


def test_on_a_full_disk_a_member_is_removed_at_once_and_a_new_one_is_entered_later(started):
    start, users = started
    guests = start()
    guests.update({"demo": vo("alice", "bob")})
    database = guests._accounts._db
    database.execute("CREATE TABLE filler (x)")
    database.execute("CREATE TRIGGER fills AFTER INSERT ON account BEGIN INSERT INTO filler VALUES (zeroblob(100000)); END")
    database.execute("PRAGMA max_page_count = 1")
    guests.update({"demo": vo("alice", "carol")})
    assert (users(), guests.is_incomplete) == ({"alice"}, True)
    database.execute("PRAGMA max_page_count = 1000")
    guests.update({"demo": vo("alice", "carol")})
    assert (users(), guests.is_incomplete) == ({"alice", "carol"}, False)
