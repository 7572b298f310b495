"""When the ends of an array's tasks reach the disk."""

import contextlib
import os
from functools import partial
from unittest.mock import Mock

import pytest

from xtreemos.foundation.jobd.task import GATHER_S, Journal


@pytest.mark.parametrize(("running", "delays_s"), [([0], [0]), ([9, 8, 7], [GATHER_S]), ([3, 2, 1, 0], [0, GATHER_S])])
def test_ends_share_a_sync_and_wait_only_while_most_tasks_run(tmp_path, monkeypatch, running, delays_s):
    loop, events = Mock(), []
    monkeypatch.setattr(os, "fsync", lambda _fd: events.append("sync"))
    with contextlib.closing(Journal(tmp_path / "log", loop)) as journal:
        for count in running:
            journal.settle(f"task{count}", {}, partial(events.append, count), running_count=count)
        timers = sorted(call.args for call in loop.call_later.call_args_list)
        for _delay_s, callback in timers:
            callback()
    assert ([delay_s for delay_s, _ in timers], events) == (delays_s, ["sync", *running])
