"""When a machine is lent, which jobs are frozen, how the owner is noticed, and what schedulers say."""

import os
import time

import pytest

from kits.manager import Bench, answer_of, job_name
from xtreemos.aem.discovery.nodes import Candidate
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling.explanation import why_none
from xtreemos.aem.scheduling.fit import fits
from xtreemos.aem.scheduling.model import ANY_JOB, Obstacle
from xtreemos.aem.scheduling.rank import Verdict
from xtreemos.errors import UsageError
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.lending import terms
from xtreemos.node.lending.machine import FINISH_S, LEAVE_S, LOCK_S, Guest, LendingMachine, Terms, may_restart
from xtreemos.node.lending.presence import Presence

MONDAY_AT = 4 * 86400
HOUR_S = 3600
CLOSED = "is outside its owner's hours until Mon 18:00"


def at(machine: LendingMachine, hour: float, *, idle_s: float = 0.0, later_s: float = 0.0) -> LendingMachine:
    machine.on(now_at=MONDAY_AT + hour * HOUR_S + later_s, now_s=hour * HOUR_S + later_s, idle_s=idle_s)
    return machine


def nightly(**fields) -> LendingMachine:
    return LendingMachine(Terms(hours="18-8", **fields), time.gmtime)


def test_a_machine_is_lent_only_when_both_the_hours_and_the_idle_rule_allow_it():
    machine = nightly(when_idle=True)
    assert at(machine, 7, idle_s=900).withheld == ""
    assert at(machine, 7, idle_s=899).withheld == "is not lent until its owner has been idle for 15 min"
    assert at(machine, 8, idle_s=9000).withheld.startswith(CLOSED)
    assert at(machine, 18, idle_s=9000).withheld == ""
    assert at(LendingMachine(Terms(guests="freeze"), time.gmtime), 12).withheld == ""


@pytest.mark.parametrize(
    ("guests", "guest", "after_s"),
    [
        ("yield", Guest(), None),
        ("yield", Guest(is_frozen=True), None),
        ("freeze", Guest(), 0),
        ("freeze", Guest(holds_lock=True), LOCK_S),
        ("freeze", Guest(is_frozen=True, may_freeze=False), None),
        ("leave", Guest(), LEAVE_S),
        ("leave", Guest(is_frozen=True, holds_lock=True), 0),
    ],
)
def test_a_job_is_frozen_as_the_owner_chose_and_thawed_when_the_time_comes(guests, guest, after_s):
    machine = nightly(guests=guests)
    for morning in (8, 32):
        assert not at(machine, morning, later_s=-1).freezes(guest)
        assert not machine.evicts
        assert next((step for step in range(100) if at(machine, morning, later_s=step).freezes(guest)), None) == after_s
        assert machine.evicts == (guests == "leave")


@pytest.mark.parametrize(
    ("ends_s", "is_frozen", "after_s"),
    [
        (100, False, FINISH_S),
        (FINISH_S, False, FINISH_S),
        (FINISH_S + 1, False, 0),
        (9e6, False, 0),
        (-1, False, 0),
        (100, True, 0),
    ],
)
def test_a_job_that_starts_jobs_is_spared_only_if_its_time_ends_within_the_grace(ends_s, is_frozen, after_s):
    machine, steps = nightly(guests="freeze"), range(1000)
    frozen = [step for step in steps if at(machine, 8, later_s=step).freezes(Guest(is_frozen, credentials_s=ends_s - step))]
    assert frozen == [step for step in steps if step >= after_s]


@pytest.mark.parametrize(("begins", "ends", "is_lent"), [(18, 32, True), (18, 32.1, False), (17.9, 20, False)])
def test_a_reservation_must_lie_within_the_hours(begins, ends, is_lent):
    assert nightly().lends_throughout(MONDAY_AT + begins * HOUR_S, MONDAY_AT + ends * HOUR_S) == is_lent


@pytest.mark.parametrize(
    ("fields", "attempt", "unsaved_s", "restarts"),
    [
        ({}, 1, None, False),
        ({"retry": 2}, 2, None, True),
        ({"retry": 2}, 3, None, False),
        ({"retry": 2, "node": "n2"}, 1, None, False),
        ({"retry": 100, "keep_s": 600}, 1, 599, True),
        ({"retry": 100, "keep_s": 600}, 1, 601, False),
        ({"retry": 100, "keep_s": 600}, 1, None, False),
    ],
)
def test_a_job_is_restarted_only_if_its_user_agreed_to_lose_that_work(fields, attempt, unsaved_s, restarts):
    spec = JobSpec(job=job_name(1), user="alice", vo="demo", argv=["true"], **fields)
    assert may_restart(spec, attempt, unsaved_s=unsaved_s) == restarts


def test_each_setting_stays_until_it_is_changed_and_a_mistake_in_the_file_is_named(tmp_path):
    paths = NodePaths(tmp_path)
    paths.private.mkdir()
    terms.change(paths, terms.changes_of("18-8", None, "5m", None))
    terms.change(paths, terms.changes_of(None, None, None, "leave"))
    assert terms.read(paths) == Terms(hours="18-8", when_idle=True, idle_s=300, guests="leave")
    assert not terms.change(paths, terms.changes_of("always", False, None, None)).restricts
    terms.path_of(paths).write_text('{"hours": "Fry"}')
    with pytest.raises(UsageError, match=r"lending\.json: 'fry' is no day"):
        terms.read(paths)


@pytest.mark.parametrize(("idle_after", "guests"), [("15", None), ("1s", None), ("soon", None), ("8d", None), (None, "kill")])
def test_a_bad_option_is_refused(idle_after, guests):
    with pytest.raises(UsageError, match=idle_after or guests):
        terms.changes_of(None, None, idle_after, guests)


@pytest.mark.parametrize(("capabilities", "counts"), [("120013", True), ("17", True), ("9", False)])
def test_a_keyboard_or_mouse_counts_and_its_events_are_not_read(tmp_path, capabilities, counts):
    (tmp_path / "input").mkdir()
    (folder := tmp_path / "class/input/event0/device/capabilities").mkdir(parents=True)
    (folder / "ev").write_text(capabilities)
    os.mkfifo(tmp_path / "input/event0")
    presence, device = (
        Presence(lambda _uid: False, tmp_path, tmp_path),
        os.open(tmp_path / "input/event0", os.O_RDWR | os.O_NONBLOCK),
    )
    assert presence.last_input_at(100) == 0
    os.write(device, b"secret")
    assert presence.last_input_at(101) == 101 * counts
    assert os.read(device, 100) == b"secret"
    assert presence.last_input_at(102) == 0
    presence.close()
    os.close(device)


def test_only_input_on_the_owners_terminals_counts(tmp_path):
    (tmp_path / "pts").mkdir()
    guests: set[int] = set()
    presence = Presence(guests.__contains__, tmp_path)
    assert presence.last_input_at(100) == 0
    (terminal := tmp_path / "pts/3").touch()
    os.utime(terminal, (90, 99))
    assert presence.last_input_at(100) == 0  # sshd may be about to give it to a guest
    assert presence.last_input_at(101) == 90
    guests.add(os.getuid())
    assert presence.last_input_at(102) == 0


def test_an_agent_says_why_a_node_with_jobs_is_closed_without_its_control_characters():
    refusal = fits(ANY_JOB, Candidate("n1", "", 0, free=0, running=1, facts={"withheld": f"{CLOSED}\x1b"}).state())
    assert refusal == (Obstacle.CLOSED, CLOSED)
    assert why_none([Verdict("n1", refusal, ())]) == "no node that matches takes jobs now"


def test_a_detached_job_waits_and_is_told_until_when():
    bench = Bench()
    bench.beat("n1", facts={"withheld": CLOSED}, draining=True)
    bench.submit(1)
    bench.wait(1)
    assert (
        answer_of(bench.ask("status", jobs=[job_name(1)])).result["jobs"][0]["reason"]
        == f"waiting: no node that matches takes jobs now (n1: it {CLOSED})"
    )
