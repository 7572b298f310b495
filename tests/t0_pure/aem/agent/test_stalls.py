"""The warnings about jobs that may wait for ever."""

import asyncio

from xtreemos.aem.agent.runs.why import stalls
from xtreemos.aem.jobspec import JobSpec, Pipes
from xtreemos.aem.status import JobStatus

JOB, FULL = "jbbbbbbbbbbbb", "waiting: no node has room"


def job(*pipes):
    return JobSpec(job=JOB, vo="demo", user="alice", argv=["true"], pipes=Pipes(*pipes) if pipes else None)


def test_a_stage_of_a_pipeline_is_warned_but_not_jobs_that_only_share_their_streams():
    assert stalls.warning(job(2, 0), FULL, [job(0, 1)], is_child=False) == stalls.PIPELINE
    assert not stalls.warning(job(1, 2), FULL, [job(1, 2), job()], is_child=False)
    assert not stalls.warning(job(2, 0), FULL, [], is_child=False)


def test_a_parent_is_warned_only_while_none_of_its_children_runs():
    assert FULL in stalls.warning(job(), FULL, [], is_child=True)
    assert not stalls.warning(job(), FULL, [job()], is_child=True)


def test_a_parent_that_waits_for_submitted_children_gets_a_notice_when_all_are_queued(monkeypatch):
    monkeypatch.setattr(stalls, "STALL_S", 0)
    queued, notices = JobStatus(job=JOB).having(state="queued", reason=FULL), asyncio.Queue()
    listings = [[queued, queued.having(state="running")], [queued.having(awaits_turn=True)], [queued]]

    async def children():
        return listings.pop(0)

    async def wait():
        async with stalls.watching(children, notices.put):
            return await notices.get()

    assert FULL in asyncio.run(wait())
    assert not listings
