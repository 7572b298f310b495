"""jobd's decisions about a job that is saved, leaves, or arrives."""

from xtreemos.foundation.jobd import machine as m
from xtreemos.foundation.jobd.model import Past, SaidEnded, SaidLeft, State
from xtreemos.foundation.jobd.reach import Reach

KILL = m.Ordered(9, Reach.TREE)


def after(*events, wall_s=None):
    machine = m.JobMachine(wall_s, 100.0)
    for event in events:
        machine.on(event, 100.0)
    return machine


def test_a_signal_calls_the_saving_off_and_is_carried_out_afterwards():
    machine = after(m.Started(), m.Frozen())
    assert (machine.may_be_saved, machine.on(KILL, 101.0)) == (False, (m.CallOff(),))
    assert machine.on(m.Thawed(), 102.0) == after(m.Started()).on(KILL, 102.0) != ()


def test_a_killed_job_is_not_saved_while_its_init_still_runs():
    assert not after(m.Started(), m.Frozen(), KILL, m.Thawed()).may_be_saved


def test_a_job_is_ending_for_a_while_after_a_request_to_end():
    machine = after(m.Started(), m.Ordered(15, Reach.TREE))
    assert (machine.is_ending(101.0), machine.is_ending(100.0 + m.CLEAN_UP_S)) == (True, False)
    assert not after(m.Started(), m.Ordered(10, Reach.TREE)).is_ending(101.0)


def test_a_job_that_keeps_losing_workers_for_lack_of_memory_is_saved_after_a_while():
    machine = after(m.Started())
    for now_s, kills, is_ending in ((110, 1, True), (120, 1, False), (200, 2, True), (210, 3, True), (260, 9, False), (900, 99, False)):
        machine.note_oom_kills(kills, now_s)
        assert machine.is_ending(now_s) == is_ending, now_s


def test_a_job_whose_program_has_failed_is_ending_unless_other_processes_keep_it_running():
    failed = SaidEnded(1, None, False, 0.0, 0.0, 0)
    assert after(m.Started(), failed).is_ending(101.0)
    assert not after(m.Started(), failed, SaidLeft(count=1, names=("worker",), ended=False)).is_ending(101.0)


def test_a_job_that_has_left_was_not_killed_and_its_record_says_where_it_is():
    machine = after(m.Started(), m.Frozen(), m.Moved({"node": "n2"}), m.ContainerEnded(9, 0))
    assert (machine.exit.code, machine.exit.signal, machine.exit.reason, machine.exit.moved) == (None, None, "moved", {"node": "n2"})


def test_a_copy_does_nothing_until_it_is_started_and_has_only_the_time_that_was_left():
    machine = after(m.Restored(Past(ran_s=40.0, user_s=30.0, stop_signal=20)), wall_s=60.0)
    assert (machine.state, machine.may_be_saved) == (State.HELD, False)
    assert machine.on(m.Started(), 200.0) == (m.Arm(20.0, m.WallTimeOver()), m.Announce())
    assert machine.state is State.STOPPED
    machine.on(SaidEnded(0, None, False, 2.0, 0.0, 0), 210.0)
    machine.on(m.ContainerEnded(0, 0), 210.0)
    assert (machine.exit.started_at, machine.exit.user_s) == (160.0, 32.0)


def test_a_forged_past_does_not_lengthen_the_time_limit():
    machine = after(m.Restored(Past(ran_s=-1e9)), wall_s=60.0)
    assert m.Arm(60.0, m.WallTimeOver()) in machine.on(m.Started(), 1000.0)
