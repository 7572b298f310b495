"""One user's use or failure leaves the other users' limits and sockets intact."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from xtreemos.foundation.linux.cgroup_paths import Account, account_path
from xtreemos.foundation.linux.cgroups import Cgroups, Holding
from xtreemos.node.people.mirrors import may_grow
from xtreemos.node.sandbox.protection import Booking, Enforcer


def test_eight_greedy_users_leave_mirror_sockets_for_a_ninth():
    total = 0
    for _user in range(8):
        own = 0
        while may_grow(own, total):
            own, total = own + 2, total + 2
    assert may_grow(1, total + 1)


ALICE, BOB = Account("demo", "alice"), Account("demo", "bob")
MIB = 1 << 20
BOOKED_AND_GREEDY = [Booking("a", ALICE, 500 * MIB), Booking("b", BOB, 0), Booking("c", BOB, 0)]


def node_of(tmp_path, version):
    """Return control groups in plain files, in which alice holds 470M."""
    stat = "anon {}\nshmem 0\nfile_mapped 0" if version == 2 else "total_rss {}\ntotal_shmem 0\ntotal_mapped_file 0"
    limit = "memory.max" if version == 2 else "memory.limit_in_bytes"
    for account, used_bytes in (ALICE, 470 * MIB), (BOB, 0):
        (folder := tmp_path / account_path("n1", account)[1:]).mkdir(parents=True)
        files = {"memory.stat": stat.format(used_bytes), limit: "", "pids.max": "", "pids.current": "200"}
        for name, text in files.items():
            (folder / name).write_text(text)
        (folder.parent / "cgroup.subtree_control").touch()
    if version == 1:
        return Cgroups("n1", tmp_path / "v2", {"memory": tmp_path, "pids": tmp_path}), folder / limit
    groups = Cgroups("n1", tmp_path, {})
    groups._native = ("memory", "pids")
    return groups, folder / limit


@pytest.mark.parametrize("version", [1, 2])
def test_a_user_gets_the_memory_and_the_threads_that_others_leave(tmp_path, version):
    groups, limit = node_of(tmp_path, version)
    groups.memory_fraction = lambda: 0.0
    Enforcer(groups, 600 * MIB, 1000).enforce(BOOKED_AND_GREEDY)
    assert int(limit.read_text()) == 100 * MIB
    assert 600 < int(limit.with_name("pids.max").read_text()) < 800


def mocked(**held):
    return Mock(holding=lambda account: held.get(account.user, Holding()), pids=lambda _group: [], adopt=lambda job, _account: job)


@pytest.mark.log_warnings("cannot protect")
def test_a_refused_limit_is_tried_again_and_skips_no_other_user():
    groups = mocked()
    groups.limit_account.side_effect = [OSError("refused"), None, None]
    enforcer = Enforcer(groups, 600 * MIB, 1000)
    for _round in range(3):
        enforcer.enforce(BOOKED_AND_GREEDY)
    first, second, third = (call.args[0] for call in groups.limit_account.call_args_list)
    assert first == third != second


def test_only_the_job_with_the_most_files_in_memory_is_killed_and_its_user_is_limited_afterwards():
    groups = mocked(bob=Holding(250 * MIB, 250 * MIB))
    groups.shared_bytes = {"b": 10 * MIB, "c": 240 * MIB}.get
    enforcer = Enforcer(groups, 600 * MIB, 1000)
    for _round in range(2):
        enforcer.enforce(BOOKED_AND_GREEDY)
    enforcer.enforce(BOOKED_AND_GREEDY[:2])  # the kernel has not freed the files yet
    groups.kill.assert_called_once_with("c")
    assert [call.args[0] for call in groups.limit_account.call_args_list] == [ALICE, BOB]


def test_a_limit_ends_with_the_last_job_of_its_user():
    enforcer = Enforcer(groups := mocked(), 600 * MIB, 1000)
    enforcer.enforce(BOOKED_AND_GREEDY)
    enforcer.enforce(BOOKED_AND_GREEDY[:1])
    assert not enforcer.is_ready_for(BOB)
    assert groups.limit_account.call_args.args[1].memory_bytes is None
    enforcer.enforce([])
    assert enforcer.is_ready_for(BOB)


def test_the_start_of_a_booked_job_sets_no_limit_below_the_memory_that_another_user_holds():
    groups = mocked(alice=Holding(300 * MIB), bob=Holding(280 * MIB))
    Enforcer(groups, 600 * MIB, 1000).enforce(BOOKED_AND_GREEDY)
    assert {call.args[0]: call.args[1].memory_bytes for call in groups.limit_account.call_args_list}[BOB] is None
