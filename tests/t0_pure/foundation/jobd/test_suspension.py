"""A job that the machine's owner has frozen: its wall time stands still, it can be ended, and it can be saved."""

import signal

import pytest

from xtreemos.foundation.jobd import machine as m
from xtreemos.foundation.jobd.reach import Reach


def suspended() -> m.JobMachine:
    """Return a job with a limit of 100 s that has run for 30 s."""
    machine = m.JobMachine(100.0, 0.0)
    machine.on(m.Started(), 0.0)
    assert machine.on(m.Suspended(), 30.0) == (m.SetFreezer(), m.Announce())
    assert machine.stands_still
    return machine


def test_the_wall_time_stands_still():
    machine = suspended()
    assert machine.on(m.WallTimeOver(), 100.0) == ()
    assert machine.on(m.Resumed(), 1030.0) == (m.SetFreezer(), m.Arm(70.0, m.WallTimeOver(1)), m.Announce())
    assert not machine.stands_still
    machine.on(m.Suspended(), 1040.0)
    assert m.Arm(60.0, m.WallTimeOver(2)) in machine.on(m.Resumed(), 1050.0)
    assert machine.on(m.WallTimeOver(1), 1100.0) == ()
    assert m.SignalTree(signal.SIGTERM) in machine.on(m.WallTimeOver(2), 1110.0)
    assert machine.on(m.Suspended(), 1111.0) == ()  # it has to end first


def test_repeated_orders_change_nothing():
    machine = suspended()
    assert machine.on(m.Suspended(), 50.0) == ()
    machine.on(m.Resumed(), 60.0)
    assert machine.on(m.Resumed(), 70.0) == ()
    assert machine.suspension.total_s(80.0) == 30.0


def test_a_signal_that_the_job_may_ignore_thaws_it_only_a_few_times():
    machine = suspended()
    assert machine.on(m.Signalled(signal.SIGUSR1), 40.0) == ()
    for _ in range(m.REPRIEVES_MAX):
        assert machine.on(m.Signalled(signal.SIGTERM), 40.0) == (m.SetFreezer(), m.Arm(m.TERM_GRACE_S, m.ReprieveOver()))
        assert not machine.stands_still
        assert machine.on(m.ReprieveOver(), 45.0) == (m.SetFreezer(),)
        assert machine.stands_still
    assert machine.on(m.Signalled(signal.SIGTERM), 50.0) == ()


@pytest.mark.parametrize("is_for_a_task", [False, True])
def test_kill_thaws_a_job_until_its_end_and_the_container_of_a_task_for_a_moment(is_for_a_task):
    machine = suspended()
    assert m.SetFreezer() in machine.on(m.Signalled(signal.SIGKILL), 40.0)
    if not is_for_a_task:
        machine.on(m.Ordered(signal.SIGKILL, Reach.TREE), 40.0)
    assert not machine.stands_still
    machine.on(m.ReprieveOver(), 45.0)
    assert machine.stands_still == is_for_a_task


def test_the_freezer_is_left_alone_while_the_job_is_saved():
    machine = suspended()
    machine.on(m.Frozen(), 40.0)
    assert machine.on(m.WallTimeOver(), 100.0) == ()  # a stale timer does not call the saving off
    assert m.SetFreezer() not in machine.on(m.Resumed(), 101.0)


def test_a_migrated_job_has_the_rest_of_its_time_and_remembers_how_long_it_was_frozen():
    past = suspended().past(530.0, 0.0, 0.0)
    there = m.JobMachine(100.0, 600.0)
    there.on(m.Restored(past), 600.0)
    assert m.Arm(70.0, m.WallTimeOver()) in there.on(m.Started(), 600.0)
    assert (there.stands_still, there.suspension.total_s(700.0)) == (False, 500.0)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_during_a_long_saving_thaws_the_job_when_it_is_delivered(number):
    machine = suspended()
    machine.on(m.Frozen(), 40.0)
    assert machine.on(m.Signalled(number), 41.0) == (m.CallOff(),), "a reprieve would be over before CRIU is"
    machine.on(m.Ordered(number, Reach.TREE), 41.0)
    assert machine.on(m.Thawed(), 90.0) == (m.SetFreezer(), m.Arm(m.TERM_GRACE_S, m.ReprieveOver()), m.SignalTree(number))
    assert not machine.stands_still


def test_a_job_whose_leftovers_are_killed_after_its_reprieve_is_thawed_to_report_its_end():
    machine = suspended()
    machine.on(m.Signalled(signal.SIGTERM), 40.0)
    machine.on(m.Ordered(signal.SIGTERM, Reach.TREE), 40.0)
    machine.on(m.SaidEnded(0, None, core=False, user_s=0.0, system_s=0.0, rss_bytes_max=0), 44.9)
    machine.on(m.ReprieveOver(), 45.0)
    assert machine.on(m.GraceOver(), 45.1) == (m.SignalTree(signal.SIGKILL), m.SetFreezer())
    assert not machine.stands_still


def fenced():
    machine = m.JobMachine(100.0, 0.0)
    machine.on(m.Started(), 0.0)
    machine.on(m.Suspended(m.SuspendedFor.LEASE), 30.0)
    return machine


def test_a_job_continues_with_its_remaining_time_when_the_last_reason_has_ended():
    machine = fenced()
    assert machine.on(m.Resumed(m.SuspendedFor.OWNER), 40.0) == ()
    machine.on(m.Suspended(m.SuspendedFor.OWNER), 50.0)
    machine.on(m.Resumed(m.SuspendedFor.LEASE), 60.0)
    assert machine.stands_still
    assert m.Arm(70.0, m.WallTimeOver(1)) in machine.on(m.Resumed(m.SuspendedFor.OWNER), 900.0)
    assert not machine.stands_still


def test_no_signal_lets_a_job_without_a_lease_run():
    machine = fenced()
    for number in (m.SIGTERM, m.SIGKILL):
        machine.on(m.Signalled(number), 40.0)
        assert machine.stands_still
    assert machine.on(m.Ordered(m.SIGKILL, m.Reach.TREE), 40.0) == (m.SignalTree(m.SIGKILL), m.SetFreezer())
    assert not machine.stands_still


def test_more_time_moves_the_limit_once_and_survives_a_suspension():
    job = m.JobMachine(10, 0)
    job.on(m.Started(), 0)
    for wall_s in (25, 25, 15):
        job.on(m.Extended(wall_s), 6)
    assert job.on(m.WallTimeOver(), 10) == (m.Arm(15, m.WallTimeOver()),)
    job.on(m.Suspended(), 11)
    job.on(m.Extended(30), 12)
    assert m.Arm(19, m.WallTimeOver(1)) in job.on(m.Resumed(), 20)
    assert m.SignalTree(m.SIGTERM) in job.on(m.WallTimeOver(1), 39)
    assert not job.may_be_extended
