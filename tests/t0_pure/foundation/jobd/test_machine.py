"""jobd's decisions: offsets of streams, states of a job, what init's words mean."""

from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.foundation.ipc.frames import BadFrame
from xtreemos.foundation.jobd import machine as m
from xtreemos.foundation.jobd import model, reasons
from xtreemos.foundation.jobd.reach import Reach
from xtreemos.foundation.jobd.spool import SpoolStream


def test_a_spool_file_refuses_offsets_that_it_never_had(tmp_path):
    stream = SpoolStream(tmp_path / "s", 1000, Mock())
    stream.put(b"abc")
    with pytest.raises(model.OffsetGone):
        stream.seek(4)
    with pytest.raises(BadFrame):
        stream.ack(1)


def test_a_spool_file_keeps_what_fits_and_says_so(tmp_path):
    stream = SpoolStream(tmp_path / "stdout", 10, Mock())
    for _ in range(5):
        stream.put(b"abcd")
    stream.close()
    data = (tmp_path / "stdout").read_bytes()
    assert data.startswith(b"abcdabcdab\nxos: the limit of 10 bytes")
    assert data.count(b"xos:") == 1
    stream.seek(8)
    assert stream.take() == (8, data[8:])
    assert stream.take_eof() == len(data)


@pytest.mark.parametrize(
    ("line", "meaning"),
    [
        (b"stopped 20", model.SaidStopped(20)),
        (b"continued", model.SaidContinued()),
        (b"noexec 2", model.SaidNoExec(2)),
        (b"nofolder 110", model.SaidNoFolder(110)),
        (b"noinput 2", model.SaidNoFolder(2, reasons.REASON_NO_INPUT)),
        (b"exit 3 1000 2000 10", model.SaidEnded(3, None, False, 0.001, 0.002, 10240)),
        (b"signal 11 1 0 0 1", model.SaidEnded(None, 11, True, 0.0, 0.0, 1024)),
        (b"left 3 sleep tmux:_server", model.SaidLeft(3, ("sleep", "tmux:_server"), ended=False)),
        (b"ended 1 sleep", model.SaidLeft(1, ("sleep",), ended=True)),
    ],
)
def test_words_of_init_are_understood(line, meaning):
    assert model.parse_init_line(line) == meaning


@given(st.binary(max_size=80))
def test_nothing_a_job_writes_into_the_fifo_breaks_jobd(line):
    assert isinstance(model.parse_init_line(line), model.InitLine | None)


@pytest.mark.parametrize(
    "line",
    [
        b"exit 256 0 0 0",
        b"exit -1 0 0 0",
        b"signal 65 0 0 0 0",
        b"stopped 0",
        b"exit 1",
        b"exit 1 2 3 99999999999999999999",
        b"left 1",
        b"left x y",
        b"left 0 y",
        b"left 1 \x1b[2J",
    ],
)
def test_impossible_words_of_init_mean_nothing(line):
    assert model.parse_init_line(line) is None


def ended(code=0, signal=None):
    return model.SaidEnded(code, signal, False, 0.5, 0.25, 4096)


def running(wall_s=None):
    machine = m.JobMachine(wall_s, 1.0)
    machine.on(m.Started(), 2.0)
    return machine


def test_exit_is_persisted_before_it_is_announced_and_only_when_the_container_is_gone():
    machine = running()
    assert machine.on(ended(3), 5.0) == ()
    assert machine.state is model.State.RUNNING
    effects = machine.on(m.ContainerEnded(3 << 8, 0), 6.0)
    assert [type(e) for e in effects] == [m.Persist, m.Announce]
    assert machine.exit == model.ExitRecord(3, None, False, 0.5, 0.25, 4096, 2.0, 6.0, None)


def test_the_exit_record_has_the_use_of_all_processes_also_across_a_checkpoint():
    before = running()
    for memory_bytes in (100, 300 << 20, 200):
        before.note_memory(memory_bytes)
    machine = m.JobMachine(None, 10.0)
    machine.on(m.Restored(before.past(5.0, 40.0, 2.0)), 10.0)
    machine.on(m.Started(), 10.0)
    machine.on(ended(None, 15), 20.0)
    machine.on(model.parse_init_line(b"used 45000000 0 8"), 20.0)  # init's sum began before the checkpoint
    machine.on(m.ContainerEnded(15, 0, used=model.Used(8.0, 1.0)), 21.0)
    assert (machine.exit.user_s, machine.exit.system_s, machine.exit.rss_bytes_max) == (48.0, 3.0, 300 << 20)


def test_without_a_control_group_the_sum_of_init_counts():
    machine = running()
    machine.on(ended(None, 15), 3.0)
    machine.on(model.parse_init_line(b"used 7000000 1000000 2048"), 3.0)
    machine.on(m.ContainerEnded(15, 0), 4.0)
    assert (machine.exit.user_s, machine.exit.system_s, machine.exit.rss_bytes_max) == (7.0, 1.0, 2 << 20)


def test_stop_and_continue_are_announced():
    machine = running()
    assert machine.on(model.SaidStopped(20), 3.0) == (m.Announce(),)
    assert (machine.state, machine.stop_signal) == (model.State.STOPPED, 20)
    machine.on(model.SaidContinued(), 4.0)
    assert (machine.state, machine.stop_signal) == (model.State.RUNNING, None)


def test_wall_time_is_term_then_kill_and_the_reason_says_so():
    machine = m.JobMachine(10.0, 0.0)
    assert machine.on(m.Started(), 0.0)[0] == m.Arm(10.0, m.WallTimeOver())
    effects = machine.on(m.WallTimeOver(), 10.0)
    assert effects == (m.SignalTree(15), m.SignalTree(18), m.Arm(5.0, m.GraceOver()))
    assert machine.on(m.GraceOver(), 15.0) == (m.SignalTree(9),)
    machine.on(ended(None, 9), 15.0)
    machine.on(m.ContainerEnded(0, 0), 15.1)
    assert machine.exit.reason == "time limit"


PROGRAM, GROUP, TREE = Reach.PROGRAM, Reach.GROUP, Reach.TREE


@pytest.mark.parametrize(
    ("number", "reach", "effect"),
    [
        (10, PROGRAM, m.SignalProgram(10, group=False)),
        (2, GROUP, m.SignalProgram(2, group=True)),
        (10, TREE, m.SignalTree(10)),
        (9, PROGRAM, m.SignalTree(9)),
        *((number, PROGRAM, m.SignalProgram(number, group=True)) for number in (18, 19, 20, 21, 22)),
    ],
)
def test_a_signal_goes_as_far_as_a_shell_would_send_it(number, reach, effect):
    assert running().on(m.Ordered(number, reach), 3.0) == (effect,)


def test_a_stopped_job_is_continued_to_see_its_cancellation():
    machine = running()
    machine.on(model.SaidStopped(19), 2.0)
    assert machine.on(m.Ordered(10, TREE), 3.0) == (m.SignalTree(10),)
    assert machine.on(m.Ordered(15, TREE), 3.0) == (m.SignalTree(15), m.SignalTree(18))


END_THE_REST = (m.SignalTree(1), m.SignalTree(18), m.Arm(0.2, m.GraceOver()))


def test_when_the_program_is_over_a_signal_means_all_that_it_left():
    machine = running()
    machine.on(ended(0), 3.0)
    machine.on(model.SaidLeft(1, ("sleep",), ended=False), 5.0)
    assert machine.left == ("sleep",)
    assert machine.on(m.Ordered(10, PROGRAM), 6.0) == (m.SignalTree(10),)
    assert machine.on(m.Ordered(20, GROUP), 6.0) == (m.SignalTree(19), m.Announce())
    assert machine.state is model.State.STOPPED
    assert machine.on(m.Ordered(18, PROGRAM), 6.0) == (m.SignalTree(18), m.Announce())
    assert machine.on(m.Ordered(2, GROUP), 6.0) == (m.SignalTree(2), *END_THE_REST)


@pytest.mark.parametrize(("number", "at_s", "left_s"), [(15, 4.0, 4.0), (15, 9.0, None), (2, 4.0, None)])
def test_after_sigterm_to_all_processes_they_keep_their_grace_when_the_program_exits(number, at_s, left_s):
    machine = running()
    machine.on(m.Ordered(number, TREE), 3.0)
    assert machine.on(ended(0), at_s) == ((m.Arm(left_s, m.GraceOver()),) if left_s else END_THE_REST)


def test_what_a_program_leaves_ends_if_it_was_asked_to_end_itself():
    machine = running()
    machine.on(m.Ordered(15, PROGRAM), 3.0)
    assert machine.on(ended(0), 4.0) == END_THE_REST


@pytest.mark.parametrize(
    ("params", "reach"),
    [({}, TREE), ({"tree": True, "group": True}, TREE), ({"tree": False}, PROGRAM), ({"tree": 0, "group": 1}, GROUP)],
)
def test_a_caller_says_how_far_a_signal_goes_and_an_older_one_means_the_tree(params, reach):
    assert Reach.asked(params) is reach


@pytest.mark.parametrize(
    ("events", "code", "signal", "reason"),
    [
        ([ended(None, 9), m.ContainerEnded(0, 1)], None, 9, "memory limit"),
        ([ended(0), m.ContainerEnded(0, 1)], 0, None, "memory limit"),
        ([model.SaidNoExec(2), ended(127), m.ContainerEnded(0, 0)], 127, None, "program not found"),
        ([model.SaidNoExec(13), ended(126), m.ContainerEnded(0, 0)], 126, None, "program not executable"),
        ([model.SaidNoFolder(110), ended(75), m.ContainerEnded(0, 0)], 75, None, "working folder out of reach"),
        ([m.ContainerEnded(9, 0)], None, 9, None),
        ([m.ContainerEnded(7 << 8, 0)], 7, None, None),
        ([m.OutputLost("output was lost: No space left on device"), ended(0), m.ContainerEnded(0, 0)], 0, None, "output was lost: No space left on device"),
    ],
)  # fmt: skip
def test_exit_record_says_what_happened(events, code, signal, reason):
    machine = running()
    for event in events:
        machine.on(event, 3.0)
    assert (machine.exit.code, machine.exit.signal, machine.exit.reason) == (code, signal, reason)


EVENTS = [
    m.Started(),
    m.StartRefused(),
    m.ContainerEnded(0, 0),
    m.WallTimeOver(),
    m.GraceOver(),
    model.SaidStopped(19),
    model.SaidContinued(),
    model.SaidNoExec(2),
    model.SaidNoFolder(110),
    model.SaidLeft(1, ("x",), ended=False),
    m.Ordered(15, Reach.PROGRAM),
    m.Ordered(20, Reach.GROUP),
    ended(),
]


@given(st.lists(st.sampled_from(EVENTS), max_size=12))
def test_a_job_ends_at_most_once_whatever_comes_in_whatever_order(events):
    machine = m.JobMachine(5.0, 0.0)
    persisted = [e for event in events for e in machine.on(event, 1.0) if isinstance(e, m.Persist)]
    assert len(persisted) <= 1
    assert (machine.exit is not None) == bool(persisted)
    if persisted:
        assert machine.state is model.State.EXITED


GOOD = {"job": "jabc.1", "bundle": "/x/jabc.1/bundle", "stdio": "pipes"}


@pytest.mark.parametrize(
    "change",
    [{"job": "../x"}, {"job": "A"}, {"job": 3}, {"bundle": "bundle"}, {"bundle": "/x"}, {"stdio": "tty"}, {"stdio": "spool"}, {"wall_s": 0}, {"wall_s": "1"},
     {"rows": 70000}, {"rows": "x"}, {"cgroup": {"gpu": 1}}, {"cgroup": {"cpus": -1}}, {"cgroup": []}, {"spool_dir": "/x"}, {"spool_bytes_max": "1"}],
)  # fmt: skip
def test_malformed_start_is_refused(change):
    with pytest.raises(model.BadRequest):
        model.StartRequest.from_params({**GOOD, **change})


def test_good_start_is_taken():
    request = model.StartRequest.from_params(
        {**GOOD, "wall_s": 2.5, "cgroup": {"cpus": 0.5, "memory_bytes": 1 << 20, "pids_max": 9}, "rows": None}
    )
    assert (request.limits.cpus, request.limits.pids_max, request.wall_s, request.rows) == (0.5, 9, 2.5, 24)


@pytest.mark.parametrize(
    ("credit_s", "effect"), [(0, m.SignalTree(m.SIGTERM)), (90, m.Arm(50 - m.CREDIT_WAIT_S, m.WallTimeOver()))]
)
def test_a_machine_that_has_stood_still_past_a_time_limit_waits_for_the_credit(credit_s, effect):
    job = m.JobMachine(70, 0)
    timer = job.on(m.Started(), 0)[0]
    assert job.on(timer.fired(110), 110) == (m.Arm(m.CREDIT_WAIT_S, m.WallTimeOver()),)
    job.on(m.Waited(credit_s), 111)
    assert effect in job.on(m.WallTimeOver(), 110 + m.CREDIT_WAIT_S)


def test_a_wait_extends_the_wall_time_also_if_it_is_credited_during_a_suspension():
    job = m.JobMachine(10, 0)
    job.on(m.Started(), 0)
    job.on(m.Waited(4), 6)
    assert job.on(m.WallTimeOver(), 10) == (m.Arm(4, m.WallTimeOver()),)
    job.on(m.Suspended(model.SuspendedFor.LEASE), 11)
    job.on(m.Waited(1), 12)
    assert m.Arm(4, m.WallTimeOver(1)) in job.on(m.Resumed(model.SuspendedFor.LEASE), 20)
    assert m.SignalTree(m.SIGTERM) in job.on(m.WallTimeOver(1), 24)
