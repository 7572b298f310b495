"""When a node sends the warning signal before a time limit."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from xtreemos.aem.scheduling.holds import Use
from xtreemos.foundation.jobd.model import Suspension
from xtreemos.foundation.signals import WarningSignal
from xtreemos.node.jobs.running_attempt import RunningAttempt, meta_of, running_of
from xtreemos.node.monitoring.job_clocks import LimitWarnings


def warned_at(folder, first_at=1000, **fields):
    """Return when a job with 100 s, which began at 1000, is signalled. The daemon restarts every 20 s."""
    fields = {"wall_s": 100, "use": Use(ends_at=1100), "warning": WarningSignal(10, 30)} | fields
    running = RunningAttempt(
        "job", 1, "alice", "demo", "", "sim", leased=False, detached=True, tty=False, started_at=1000, **fields
    )
    (folder / running.key).mkdir()
    jobs, times = Mock(live={running.key: running}, paths=Mock(jobs=folder)), []
    jobs.signal = AsyncMock(side_effect=lambda *_args, **_how: times.append(now_at))
    warnings = LimitWarnings(jobs)
    for now_at in range(first_at, 1200):
        if now_at % 20 == 19:
            row = {"job": running.key, "meta": meta_of(running), "suspension": running.suspension}
            jobs.live[running.key], warnings = (running_of(row, "job", 1, lambda _key: None), LimitWarnings(jobs))
        asyncio.run(warnings.look(now_at))
    return times


@pytest.mark.parametrize(
    ("fields", "times"),
    [
        ({}, [1070]),
        ({"warning": WarningSignal(10, 300)}, [1010]),
        ({"wall_s": None, "use": Use()}, []),
        ({"suspension": Suspension(ended_s=25)}, [1095]),
        ({"suspension": Suspension(since_at=1060)}, []),
        ({"use": Use(ends_at=1150), "may_be_restored": True, "first_at": 1050}, [1070]),
        ({"use": Use(ends_at=1190), "may_be_restored": True, "first_at": 1090}, []),
    ],
    ids=["plain", "short limit", "no limit", "paused", "frozen", "migrated before", "migrated after"],
)
def test_the_signal_comes_once_by_the_clock_of_the_job(tmp_path, fields, times):
    assert warned_at(tmp_path, **fields) == times
