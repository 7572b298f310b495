"""The plan of a departure, and what its losses cost."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.aem.recovery import ends, policy
from xtreemos.aem.recovery.departure import Guest, Plan, Saving, Times, plan
from xtreemos.aem.recovery.machine import JobMachine, Lost, Terms
from xtreemos.aem.recovery.policy import Decision

SHUT_DOWN = f"node n2 was shut down {ends.DEPARTED}"
SECONDS = st.floats(0, 1e6)


@pytest.mark.parametrize(
    ("guest", "steps"),
    [
        (Guest(5), Plan(70, 70, (), None, 70)),
        (Guest(5, is_repeatable=True), Plan(5, 70, (), None, 5)),
        (Guest(900, is_repeatable=True), Plan(70, 70, (), None, 70)),
        (Guest(900, is_repeatable=True, is_service=True), Plan(0, 70, (), None, 0)),
        (Guest(5, is_repeatable=True, saving=Saving.PERIODIC), Plan(0, 35, (0, 55), None, 70)),
        (Guest(5, is_repeatable=True, saving=Saving.BY_AGENT), Plan(0, 35, (0, 55), None, 70)),
        (Guest(5, 200 << 20, saving=Saving.FOR_RESTART), Plan(25, 35, (25,), None, 70)),
        (Guest(5, notice_s=20), Plan(50, 50, (), 50, 70)),
        (Guest(5, notice_s=300), Plan(0, 35, (), 0, 70)),
        (Guest(900, is_repeatable=True, notice_s=20), Plan(0, 35, (), 0, 70)),
    ],
)
def test_a_job_waits_only_as_long_as_that_can_save_work(guest, steps):
    assert plan(guest, 70) == steps


@given(
    st.builds(Guest, SECONDS, st.integers(0, 1 << 40), st.booleans(), st.booleans(), st.sampled_from(Saving), st.none() | SECONDS),
    SECONDS,
)
def test_every_step_lies_before_the_deadline(guest, within_s):
    times = Times.within(within_s)
    steps = plan(guest, times.end_s)
    assert times.end_s < times.kill_s < times.done_s < max(within_s, 14)
    all_s = (steps.retry_until_s, steps.move_until_s, steps.end_s, steps.warn_s or 0, *steps.saves_s)
    assert all(0 <= at_s <= times.end_s for at_s in all_s)


@pytest.mark.parametrize(
    ("reason", "retry", "restarts", "is_free"),
    [
        (SHUT_DOWN, 1, 99, True),
        (SHUT_DOWN, 1, 100, False),
        (SHUT_DOWN, 0, 0, False),
        (f"node n2 {ends.PREEMPTED_WARNED}", 1, 0, True),
        (ends.GRID_STOPPED, 1, 9, True),
        (ends.GRID_STOPPED, 1, 10, False),
        ("node n2 went down while it ran", 1, 0, False),
    ],
)
def test_only_a_job_that_may_run_twice_is_restarted_for_free(reason, retry, restarts, is_free):
    assert policy.costs_no_retry(reason, retry=retry, restarts=restarts) is is_free


def test_a_foreground_job_keeps_its_retry_through_departures():
    machine = JobMachine(Terms(retry=1, lost_after_s=60))
    decisions = [machine.on_lost(Lost("", frozenset({"n2"}), 0, reason=one)) for one in (SHUT_DOWN, "", SHUT_DOWN, "")]
    assert decisions == [Decision.RESTART, Decision.RETRY, Decision.RESTART, Decision.NO_RETRY]
