"""The order in which repair reads the index, and when it tries a file again."""

from __future__ import annotations

from xtreemos.xtreemfs.mrc.machine.placements import Placement
from xtreemos.xtreemfs.mrc.repair import backlog
from xtreemos.xtreemfs.mrc.repair.backlog import Backlog

FILES = {b"relaxed": range(1, 300_001), b"urgent": range(300_001, 300_011)}
WORK = [(left, Placement(key, 1, 0, None, len(FILES[key]))) for left, key in ((2, b"relaxed"), (1, b"urgent"))]


def read(placement, after, limit):
    files = FILES[placement.key]
    return list(range(max(after + 1, files.start), files.stop)[:limit])


def test_a_pass_reads_each_file_once_and_urgent_placements_first():
    work, taken = Backlog(read), []
    while True:
        work.plan(WORK, 0.0)
        if not (found := work.take(1000, 0.0)):
            break
        taken += found
    assert taken == [*FILES[b"urgent"], *FILES[b"relaxed"]]
    work.plan(WORK, backlog.PASS_S)
    assert work.take(1, backlog.PASS_S) == [FILES[b"urgent"][0]], "files that are still there are read again"


def test_a_file_counts_as_failing_from_its_second_failure_and_a_busy_one_later():
    work = Backlog(read)
    for tries in range(1, backlog.BUSY_TRIES + 1):
        work.failed(1, "broken", 100.0 * tries, is_busy=False)
        work.failed(2, "written", 100.0 * tries, is_busy=True)
        assert list(work.failing()) == [1] * (tries >= 2) + [2] * (tries == backlog.BUSY_TRIES)
    last_s = 100.0 * backlog.BUSY_TRIES
    assert (work.due(last_s + 1), work.due(last_s + backlog.BUSY_S_MAX)) == ([], [2])
    work.hurry()
    assert work.due(0.0) == [1, 2]
    work.forget(1)
    assert work.failing() == {2: "written"}


def test_neither_a_long_write_nor_the_hurried_attempts_of_a_short_outage_delay_a_repair_for_long():
    work = Backlog(read)
    for now_s in range(0, 1000, 60):
        work.failed(1, "written", now_s, is_busy=True)
    for now_s in range(1000, 1011):
        work.hurry()
        work.failed(1, "unreachable", now_s, is_busy=False)
    assert (work.due(1020), work.due(1020 + backlog.LATER_S)) == ([], [1])
