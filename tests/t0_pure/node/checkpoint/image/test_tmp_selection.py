"""Which entries of the shared /tmp a saved job goes without, and what counts as proof that it has not used one."""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import struct
import time
from unittest.mock import AsyncMock, Mock

import pytest

from xtreemos.aem.jobspec import Ancestor
from xtreemos.node.checkpoint.image import dump_restore, tmp_watch
from xtreemos.node.checkpoint.image.model import CannotMove
from xtreemos.node.checkpoint.image.tmp_selection import SMALL_BYTES, Entry, Times, Usage, left_out
from xtreemos.node.checkpoint.image.tmp_watch import TmpWatches, Watch

MIB = 1 << 20
OPENED, OVERFLOW = struct.pack("=I40xI4x", 52, 7), struct.pack("=I20x", 24)


def entry(name: str, size_bytes: int, *, is_used: bool = False, is_older: bool = False) -> Entry:
    return Entry(name, size_bytes, is_used, is_older, (size_bytes, name))


@pytest.mark.parametrize(
    ("spare_bytes", "names"),
    [(math.inf, "huge second"), (10700 * MIB, "huge second later"), (5950 * MIB, "huge second staged later")],
)
def test_only_large_unused_entries_beyond_an_allowance_are_left_out_and_older_ones_are_preferred(spare_bytes, names):
    entries = [entry("own", 5000 * MIB, is_used=True), entry("small", SMALL_BYTES), entry("later", 300 * MIB)]
    entries += [entry(name, mib * MIB, is_older=True) for name, mib in (("staged", 600), ("second", 700), ("huge", 2000))]
    assert [one.name for one in left_out(entries, spare_bytes)] == names.split()


def test_a_tmp_of_at_most_1_gib_is_taken_whole_if_it_fits():
    entries = [entry("own", 24 * MIB, is_used=True), entry("before", 500 * MIB, is_older=True), entry("later", 500 * MIB)]
    assert left_out(entries, 1124 * MIB, 100 * MIB) == []
    assert left_out(entries, 1123 * MIB, 100 * MIB) == entries[2:]


def test_a_checkpoint_takes_no_large_unused_entry_that_is_newer_than_its_job():
    entries = [entry("own", 24 * MIB, is_used=True), entry("staged", 300 * MIB, is_older=True), entry("neighbour", 300 * MIB)]
    assert left_out(entries, math.inf, keeps_running=True) == entries[2:]


def test_a_job_that_need_not_move_stays_with_the_files_that_it_might_lose(monkeypatch):
    saver = Mock(check_no_loss=AsyncMock(), requirements=AsyncMock(), _with_addresses=AsyncMock(), spare_bytes=lambda **_: 0)
    saver.cards.bytes_to_copy = AsyncMock(return_value=0)
    saver.pids.return_value, saver._tmp_job.return_value = [], {}
    saver._survey_tmp.return_value = dump_restore._TmpSurvey(left_out={"tmp/big": "/tmp/big (2000 MiB)"})
    monkeypatch.setattr(dump_restore, "replace", lambda *_, **__: Mock(folders=(), uid=1))
    with pytest.raises(CannotMove, match=r"may need /tmp/big \(2000 MiB\)"):
        asyncio.run(dump_restore.Checkpointer.measured(saver, Mock(), Mock(), is_checkpoint=False, must=False))


@pytest.mark.parametrize(
    ("inode", "times", "may"),
    [
        (7, Times(20, 90, 90), True),
        (7, Times(60, 60, 60), False),  # the job's file is gone, and a neighbour's has its number
        (8, Times(20, 20, 20), False),
        (8, Times(10.5, 90, 90), True),  # created before the watch began
        (8, Times(1, 10.5, 1), True),
        (8, Times(1, 1, 10.5), True),
        (8, Times(1, 90, 90), False),  # an earlier neighbour goes on writing
    ],
)
def test_a_file_counts_as_used_if_the_job_has_opened_it_or_could_have_unobserved(inode, times, may):
    assert Usage({7: 50}, 10, 11).may_include(inode, times) is may
    assert Usage().may_include(inode, times)


def test_after_lost_events_all_earlier_files_count_as_used():
    reading, writing = os.pipe2(os.O_NONBLOCK)
    watch, old = Watch(), Times(1, 1, 1)
    watch.begin(reading, time.time())
    os.write(writing, OPENED)
    assert [watch.read().may_include(inode, old) for inode in (7, 8)] == [True, False]
    os.write(writing, OPENED + OVERFLOW)
    assert [watch.read().may_include(inode, old) for inode in (7, 8)] == [True, True]
    assert not watch.read().may_include(8, Times(*[time.time() + 1] * 3))
    os.close(reading)
    os.close(writing)


def test_busy_jobs_take_a_bounded_share_of_the_daemons_memory_and_time(monkeypatch):
    jobs = [Mock(key=name) for name in "abc"]
    watches, read, clock = TmpWatches(Mock(live={one.key: one for one in jobs})), [], itertools.count(0, 0.6 * tmp_watch.LOOK_S_MAX)
    monkeypatch.setattr(tmp_watch, "ALL_INODES_MAX", 3)
    monkeypatch.setattr(tmp_watch, "time", Mock(monotonic=lambda: next(clock), time=time.time))
    monkeypatch.setattr(Watch, "read", lambda watch: read.append(watch.fd))
    for count, one in enumerate(jobs, 1):
        watches.of(one).begin(count, time.time())
        watches.of(one).opened_at.update(dict.fromkeys(range(count), 0.0))
    for _look in range(4):
        watches.look()
    assert read == [1, 2, 3, 1]
    assert [watches.of(one).usage.may_include(8, Times(1, 1, 1)) for one in jobs] == [False, False, True]


def test_the_first_checkpoint_that_leaves_something_out_warns_and_so_does_each_migration():
    watch, saves = Watch(), [([], True), (["a"], False), (["a"], True), (["b"], True), (["b"], False)]
    assert [watch.leave_out(names, is_checkpoint=kind) for names, kind in saves] == [False, True, True, False, True]


def test_the_files_of_a_child_or_of_another_part_on_the_node_count_as_a_jobs_own():
    def attempt(job: str, **fields) -> Mock:
        return Mock(**{"key": job, "job": job, "part": None, "into": "", "ancestors": (), "array": "never watched", **fields})

    jobs = [attempt("parent"), attempt("child", ancestors=(Ancestor("parent", 1),)), attempt("stranger")]
    jobs += [attempt(name, part=Mock(of="p0")) for name in ("p1", "p2")]
    watches = TmpWatches(Mock(live={one.key: one for one in jobs}))
    watches.recover()
    assert [one.job for one in jobs if watches.of(one).has_relatives] == ["parent", "p1", "p2"]
