"""Which frozen jobs a node kills because they are in the way of other programs."""

import asyncio
import time
from unittest.mock import AsyncMock, Mock

import pytest

from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.node.jobs import fencing

KEY = ("job", 1)


@pytest.mark.parametrize(
    ("reported", "expired_s", "how", "killed"),
    [
        ("obstructing", 60, {}, {}),
        ("obstructing", 120, {"lost_after_s": 30}, {}),  # the core reboots
        ("obstructing", 700, {"lost_after_s": 3600}, {}),
        ("obstructing", 700, {"detached": False}, {}),
        ("obstructing", 60, {"yields": True}, {KEY: fencing.WAITED_FOR}),
        ("obstructing", 700, {}, {KEY: fencing.WAITED_FOR}),
        ("obstructing", 700, {"is_manager_down": True}, {}),
        ("obstructing", 700, {"spares_locks": True}, {}),
        ("nothing", 700, {}, {}),
        ("locking", 700, {}, {KEY: fencing.LOCKING}),
    ],
)
def test_a_frozen_job_that_holds_up_others_survives_an_outage_until_its_next_attempt_is_due(
    tmp_path, monkeypatch, reported, expired_s, how, killed
):
    (tmp_path / "fs/demo").mkdir(parents=True)
    (tmp_path / "fs/demo/mount.sock").touch()
    monkeypatch.setattr(fencing, "ask_mount", AsyncMock(return_value={"obstructing": [], "locking": [], reported: ["job.1"]}))
    monkeypatch.setattr(fencing, "DRAIN_S", 0.0)
    how = dict(how)
    spec, detached = Mock(lost_after_s=how.pop("lost_after_s", 300)), how.pop("detached", True)
    jobs = Mock(live={}, paths=Mock(run=tmp_path), spec_of=lambda _running: spec)
    node = fencing.Fencing(jobs)
    asyncio.run(node.recover(Mock(), "life"))
    lease = Mock(threads=[], ends_s=boot_clock_s() - expired_s)
    jobs.live["job.1"] = Mock(
        job="job", attempt=1, array="", container="job.1", task="job.1", lease=lease, exit=None, started_at=time.time() - 3600
    )
    jobs.live["job.1"].detached = detached
    assert asyncio.run(node.freeze([KEY], **how)) == killed
