"""Which frozen jobs a node kills because they are in the way of other programs."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from xtreemos.node.jobs import fencing

KEY = ("job", 1)


@pytest.mark.parametrize(
    ("reported", "yields", "killed"),
    [("obstructing", False, {}), ("obstructing", True, {KEY: fencing.WAITED_FOR}), ("locking", False, {KEY: fencing.LOCKING})],
)
def test_a_frozen_job_that_holds_up_others_survives_an_outage_of_its_node(tmp_path, monkeypatch, reported, yields, killed):
    (tmp_path / "fs/demo").mkdir(parents=True)
    (tmp_path / "fs/demo/mount.sock").touch()
    monkeypatch.setattr(fencing, "ask_mount", AsyncMock(return_value={"obstructing": [], "locking": [], reported: ["job.1"]}))
    monkeypatch.setattr(fencing, "DRAIN_S", 0.0)
    jobs = Mock(live={}, paths=Mock(run=tmp_path))
    node = fencing.Fencing(jobs, has_freezer=True)
    asyncio.run(node.recover(Mock(), "life"))
    jobs.live["job.1"] = Mock(job="job", attempt=1, array="", container="job.1", task="job.1", lease=Mock(threads=[]))
    assert asyncio.run(node.freeze([KEY], yields=yields)) == killed
