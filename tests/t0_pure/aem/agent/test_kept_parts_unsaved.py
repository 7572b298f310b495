"""A parallel job with --keep that loses a node before its first checkpoint."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from xtreemos.aem import verdict
from xtreemos.aem.agent.ghost.ports import Ended
from xtreemos.aem.agent.runs.parts.driver import Driver
from xtreemos.aem.agent.runs.parts.keptparts import KeptParallelRun
from xtreemos.aem.jobspec import RETRY_MAX, JobSpec, Part
from xtreemos.aem.manager.parallel import with_parts
from xtreemos.aem.status import JobStatus
from xtreemos.node.moves.shelf import NoCheckpoint

JOB = "jaaaaaaaaaaaa"


def parts(code, may_have_run=True):
    calls = {"read": AsyncMock(return_value=Ended({"code": code})), "wait_started": AsyncMock(return_value=None)}
    return Mock(token=JOB, is_ending=True, has_lost_part=code != 0, may_have_run=may_have_run, usage=dict, **calls)


@pytest.mark.parametrize("lost", ["part", "driver"])
@pytest.mark.parametrize(("retry", "has_run", "is_refused"), [(RETRY_MAX, True, True), (RETRY_MAX, False, False), (3, True, False)])
def test_it_begins_anew_only_with_retry_or_if_nothing_has_run(lost, retry, has_run, is_refused):
    driver = Driver(JOB, 2, AsyncMock(), was_lost=AsyncMock(return_value=has_run)) if lost == "driver" else None
    start = Mock(side_effect=[parts(0)] if driver else [parts(75, has_run), parts(0)])
    spec = JobSpec(job=JOB, vo="demo", user="alice", argv=["true"], retry=retry, part=Part(JOB, 0, 1, keep_s=1))

    async def follow():
        pool, said = SimpleNamespace(call=AsyncMock(side_effect=NoCheckpoint("none"))), ""
        run = KeptParallelRun([spec], pool=pool, start=start, no_stdin=True, driver=driver)
        assert run.spec == spec, "the copier finds a restored job's folder by it"
        while not isinstance(event := await run.read(), Ended):
            said += event.text
        return event.exit["code"] != 0, "before its first checkpoint" in said

    assert asyncio.run(follow()) == (is_refused, is_refused)


@pytest.mark.parametrize("attempt", [1, 2])
def test_the_loss_is_not_the_programs_fault(attempt):
    driver = Driver(JOB, attempt, AsyncMock(), was_lost=AsyncMock(return_value=True))
    spec = JobSpec(job=JOB, vo="demo", user="alice", argv=["true"], retry=RETRY_MAX, part=Part(JOB, 0, 1, keep_s=1))

    async def follow():
        pool = SimpleNamespace(call=AsyncMock(side_effect=NoCheckpoint("none")))
        run = KeptParallelRun([spec], pool=pool, start=Mock(return_value=parts(75)), no_stdin=True, driver=driver)
        while not isinstance(event := await run.read(), Ended):
            pass
        return with_parts(event.exit, driver.send.call_args.args[0])

    status = JobStatus(job=JOB, exit=asyncio.run(follow()))
    assert verdict.judge(status) == ("a node was lost before the first checkpoint", "the node's fault")
