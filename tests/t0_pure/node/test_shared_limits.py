"""One user's use or failure leaves the other users' limits and sockets intact."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from xtreemos.foundation.jobd.sandbox import spare_of
from xtreemos.foundation.linux.cgroup_paths import Account, account_path
from xtreemos.foundation.linux.cgroups import Cgroups, Holding
from xtreemos.node.jobs.hooks import Start
from xtreemos.node.people.mirrors import may_grow
from xtreemos.node.sandbox import protection
from xtreemos.node.sandbox.protection import Booking, Enforcer, Protection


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
    groups.holding_of = {"b": Holding(shared_bytes=10 * MIB), "c": Holding(shared_bytes=240 * MIB)}.get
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


@pytest.fixture
def node(monkeypatch):
    """Return the protection of a node that lends 600M of an idle machine, its control groups, and its attempts."""
    monkeypatch.setattr(protection, "meminfo", lambda: {"MemTotal": 8 << 30, "MemAvailable": 8 << 30})
    monkeypatch.setattr(protection, "SETTLE_S", 60)
    groups, live = mocked(), {}
    groups.threads_of_machine, groups.memory_fraction = lambda: None, lambda: 0.0
    return Protection(groups, live, 600 * MIB, lambda _job: False, is_nested=lambda: True), groups, live


def enter(live, key, account, booked_mib, state="starting"):
    use = Mock(memory_bytes=booked_mib * MIB)
    live[key] = Mock(key=key, container=key, **account._asdict(), use=use, state=state, exit=None, array="", into="", depth=0)
    return live[key]


@pytest.fixture
def process():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as waiting:
        yield waiting.pid


def score_of(pid):
    return int(Path(f"/proc/{pid}/oom_score_adj").read_text())


def test_a_job_without_a_booking_scores_above_a_booked_one_from_its_start_even_in_a_spare_sandbox(node):
    hook, _groups, live = node
    plain = spare_of(Mock(uid=7, gid=7, groups=(), home="/home", init_path="/init", root="", work=(), hidden=(), oom_score=300))

    async def start(running):
        begun = Start(Mock(), running, uid=7, folder=Path())
        await hook.before_start(running)
        await hook.prepare(begun)
        running.state = "running"
        return spare_of(begun.adapted(plain)).oom_score

    async def story():
        return [await start(enter(live, *row)) for row in (("early", BOB, 0), ("booked", ALICE, 540), ("late", BOB, 0))]

    early, _booked, late = asyncio.run(story())
    assert (early, late) == (300, 900)


def test_a_booked_job_starts_when_a_job_that_was_just_starting_has_its_score(node, process):
    hook, groups, live = node
    greedy = enter(live, "greedy", BOB, 0)
    groups.pids = lambda container: [process] * (container == "greedy")
    groups.limit_account.side_effect = lambda *_args: setattr(greedy, "state", "running")  # at the end of the first pass
    asyncio.run(hook.before_start(enter(live, "booked", ALICE, 270)))
    assert score_of(process) == 450


def test_a_booked_job_starts_when_the_files_in_memory_of_all_jobs_in_its_way_are_gone(node):
    hook, groups, live = node
    files = {"b": 200 * MIB, "c": 150 * MIB}
    for key in files:
        enter(live, key, BOB, 0, "running")
    groups.holding = lambda account: Holding(*[sum(files.values())] * 2) if account == BOB else Holding()
    groups.holding_of = lambda container: Holding(shared_bytes=files.get(container, 0))
    groups.kill = files.pop
    asyncio.run(hook.before_start(enter(live, "booked", ALICE, 500)))
    assert not files


def test_a_console_worker_has_memory_of_its_own_and_dies_before_a_booked_job(node, process):
    hook, groups, live = node
    enter(live, "booked", ALICE, 600, "running")
    groups.holding = lambda account: Holding(590 * MIB * (account == ALICE))
    limits_at_entry = {}

    def charge(_account, name, pid):
        limits_at_entry.update(call.args for call in groups.limit_account.call_args_list)
        groups.pids = lambda container: [pid] * (container == name)

    async def story():
        async with hook.hosting(BOB, process):
            return score_of(process)

    groups.charge = charge
    assert asyncio.run(story()) == 1000
    assert limits_at_entry[BOB].memory_bytes == protection.UNBOOKED_BYTES_MIN + protection.CONSOLE_BYTES
