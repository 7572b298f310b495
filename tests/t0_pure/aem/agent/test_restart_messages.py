"""What `xos restart` says about the earlier jobs of a checkpoint."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from xtreemos.aem.agent.api import JobsApi
from xtreemos.aem.agent.commands import restart
from xtreemos.aem.agent.runs.control.moving import Moving
from xtreemos.aem.jobspec import JobSpec, to_wire
from xtreemos.aem.status import JobStatus
from xtreemos.errors import UsageError
from xtreemos.names import job_id

JOB, LATER = job_id(b"12345678"), job_id(b"87654321")


def restart_after(restored, *, detached=True, state="ended"):
    saved = JobSpec(job=JOB, vo="demo", user="alice", argv=["true"], detached=detached)
    core = Mock(registry=None)
    core.tickets.ask_trusted = AsyncMock(return_value={**to_wire(saved), "restored": (1, restored)})
    finder = Mock(find_one=AsyncMock(return_value=JobStatus(job=JOB, state=state, reason="site b has not answered")))
    api = Mock(copier=None, _moving=Moving(core=core, finder=finder, detached=AsyncMock(**{"statuses.return_value": []})))
    api.restore = JobsApi.restore.__get__(api)
    return asyncio.run(restart.start(api, restart.parser().parse_args([JOB]), Mock()))


@pytest.mark.parametrize(("restored", "warnings"), [("", 0), (JOB, 0), (LATER, 1)])
def test_only_a_repeated_restart_warns(restored, warnings):
    done = restart_after(restored)
    assert (done.code, done.err.count(b"\n"), done.err.count(LATER.encode())) == (0, warnings, warnings)
    assert restart_after(restored, detached=False).say.call_count == warnings


def test_the_refusal_for_an_unreachable_job_gives_the_reason_and_advises_waiting():
    with pytest.raises(UsageError, match="site b has not answered") as raised:
        restart_after("", state="away")
    assert f"xos wait {JOB}" in raised.value.hint
