"""The checkpoint of a detached parallel job stays until the manager has its driver's success."""

import asyncio
from types import SimpleNamespace

import pytest

from kits.virtualtime import run_virtual
from xtreemos.aem.detached.model import Cause
from xtreemos.node.checkpoint.periodic import PeriodicCheckpoints
from xtreemos.node.jobs.running_attempt import RunningAttempt


@pytest.mark.parametrize(
    ("cause", "code", "confirmed_s", "expected"),
    [(Cause.EXITED, 0, 1, ["all"]), (Cause.EXITED, 74, 1, ["baseline"]), (Cause.LOST, 0, 1, []), (Cause.EXITED, 0, 60, [])],
)
def test_only_a_confirmed_success_removes_it(cause, code, confirmed_s, expected):
    removed, row = [], SimpleNamespace(attempt=1, cause=cause, outbox=True)

    async def remove(_whose, _name, *, up_to, only_empty):
        removed.append("baseline" if only_empty else "all")

    jobs, checkpoints = SimpleNamespace(recorded_end=lambda _running: row), SimpleNamespace(remove=remove)
    keeping = PeriodicCheckpoints(SimpleNamespace(jobs=jobs), checkpoints, None)
    driver = RunningAttempt("jaaaaaaaaaaaa", 1, "alice", "demo", "", "", True, True, False, 0.0, exit={"code": code})

    async def end():
        keeping.remove_at_success(driver, None, "caaaaaaaaaaaa")
        keeping.tidy(driver)
        await asyncio.sleep(confirmed_s)
        assert not removed
        row.outbox = False
        await asyncio.sleep(1)

    run_virtual(end())
    assert removed == expected
