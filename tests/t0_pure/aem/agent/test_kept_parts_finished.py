"""A parallel job with --each of which some parts have ended, or whose restore is refused."""

import asyncio
import signal
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from xtreemos.aem import keep
from xtreemos.aem.agent.ghost.ports import Ended
from xtreemos.aem.agent.runs.parts import keptparts
from xtreemos.aem.agent.runs.parts.driver import Driver
from xtreemos.aem.agent.runs.parts.driveroutput import sync_output
from xtreemos.aem.agent.runs.parts.parallel import ParallelRun
from xtreemos.aem.agent.runs.parts.together import Made, save_parts
from xtreemos.aem.discovery.attendance import Absent
from xtreemos.aem.discovery.nodes import Candidate
from xtreemos.aem.jobspec import RETRY_MAX, JobSpec, Part
from xtreemos.aem.status import JobStatus
from xtreemos.errors import RemoteError, TryLater
from xtreemos.foundation.jobd.reasons import REASON_TIME
from xtreemos.node.jobs.refusals import OwnerRefuses
from xtreemos.node.moves.saving import Saver
from xtreemos.node.moves.space import NoSpaceForJob

JOB, NEXT, SAVED = "jaaaaaaaaaaaa", "jbbbbbbbbbbbb", "caaaaaaaaaaaa"
SPECS = [JobSpec(job=JOB, vo="demo", user="alice", argv=["true"], part=Part(JOB, at, 2, each=True, keep_s=0.001)) for at in (0, 1)]


def parts(specs, driver=None, follow=None, refusal=None):
    nodes = AsyncMock(return_value=[Candidate(name, "192.0.2.1", 0, free=1) for name in ("n1", "n2")])
    pool = Mock(ask=nodes, call=AsyncMock(), late=lambda _where: Absent(), ordered=lambda found, *_how: found)
    place = AsyncMock(side_effect=refusal)
    return ParallelRun(specs, 2, pool=pool, place=place, follow=follow, own=lambda spec: spec, no_stdin=True, driver=driver)


@pytest.mark.parametrize(("retry", "resume", "needed"), [(RETRY_MAX, "", 0), (RETRY_MAX, SAVED, 2), (3, "", 2)])
def test_parts_that_have_run_can_be_replaced_only_with_a_checkpoint_or_retry(retry, resume, needed):
    async def story():
        run = parts([replace(one, retry=retry, resume=resume) for one in SPECS])
        assert run.nodes_needed == 2
        run.may_have_run = True
        assert run.nodes_needed == needed
        run.note_saved(1)
        assert run.nodes_needed == 1
        run.detach()

    asyncio.run(story())


@pytest.mark.parametrize(("has_run_parts", "tries"), [(True, 10), (False, 1)])
def test_a_detached_restore_without_space_returns_to_the_queue(monkeypatch, has_run_parts, tries):
    monkeypatch.setattr(keep, "AGAIN_S", 0)
    monkeypatch.setattr("xtreemos.aem.agent.runs.parts.parallel.LOST_S", 0)
    driver, tried = Driver(JOB, 1, AsyncMock(), has_run_parts=has_run_parts), []

    def refuse(spec, *_how, **_more):
        tried.append(spec.node)
        with pytest.raises(TryLater) as refusal:
            Saver.book_restore(Mock(_book=Mock(side_effect=NoSpaceForJob("the disk is full"))), Mock(), 1, 1)
        raise RemoteError(refusal.value.to_wire())

    async def follow():
        run = parts([replace(one, resume=SAVED) for one in SPECS], driver, refusal=refuse)
        while not isinstance(await run.read(), Ended):
            pass

    asyncio.run(asyncio.wait_for(follow(), 30))
    assert max(map(tried.count, tried)) == tries
    (end,) = driver.send.call_args.args
    assert (end.how, "the disk is full" in end.reason) == ("no-room", True)


def test_a_first_failure_is_reported_if_it_delays_the_next_save():
    assert [keep.Schedule(0).failed(0, 15, paused_s) for paused_s in (0, 1, 10)] == [False, False, True]


def test_the_lowest_saved_part_leads_the_restore_and_avoids_older_nodes():
    (only,) = keptparts.restored(SPECS, keptparts.Saved(SAVED, (1,)), NEXT)
    assert (only.job, only.part.index, only.part.leader, only.where) == (NEXT, 1, 1, "release>=0.4")
    assert [one.where for one in keptparts.restored(SPECS, keptparts.Saved(SAVED, (0, 1)), NEXT)] == [None, None]


@pytest.mark.parametrize(("ready", "why"), [({}, "needs release 0.4"), ({"can_lead": False}, "p0 has ended")])
def test_no_part_is_frozen_if_none_can_lead(ready, why):
    call = Mock(receive=AsyncMock(return_value=Mock(body=ready)))
    with pytest.raises(RemoteError, match=why):
        asyncio.run(save_parts(Mock(open=AsyncMock(return_value=call)), {1: JobStatus(job=JOB, node="n1")}, SAVED, AsyncMock()))
    call.send_event.assert_not_called()


def test_no_part_is_stored_if_the_drivers_output_cannot_be_synced():
    call = Mock(receive=AsyncMock(return_value=Mock(body={"parts": [0], "moment": b"", "bytes": 0})))
    pool, living = Mock(open=AsyncMock(return_value=call)), {0: JobStatus(job=JOB, node="n1")}
    with pytest.raises(TryLater, match="output cannot be synced"):
        asyncio.run(save_parts(pool, living, SAVED, AsyncMock(), sync=lambda: sync_output(0)))
    assert call.send_event.call_count == 2, "the parts were frozen and their files noted, but not stored"


@pytest.mark.parametrize(
    ("record", "number", "is_saved"),
    [({}, 0, True), ({}, signal.SIGTERM, False), ({"reason": REASON_TIME}, 0, False), ({keep.UNSYNCED: True}, 0, False)],
)
def test_exit_code_0_alone_does_not_let_a_checkpoint_leave_a_part_out(monkeypatch, record, number, is_saved):
    monkeypatch.setattr(keptparts, "LOOK_S", 0)

    async def outcome():
        ends, saved = [asyncio.Queue(), asyncio.Queue()], []

        def follow(spec, _placement):
            read = ends[spec.part.index].get
            return SimpleNamespace(
                detach=Mock(),
                node=spec.node,
                spec=spec,
                token=spec.job,
                read=read,
                signal=AsyncMock(),
                outage=None,
                clock=Mock(paused_s=0),
            )

        async def save(_pool, living, *_how, **_series):
            saved.append(list(living))
            if 0 not in living:
                ends[1].put_nowait(Ended({"code": 1}))
            return Made({}, 0, 0)

        monkeypatch.setattr(keptparts, "save_parts", save)
        run = keptparts.KeptParallelRun(SPECS, pool=AsyncMock(), start=lambda *args: parts(*args, follow), no_stdin=True)
        await run.read()  # the first checkpoint
        monkeypatch.setattr(ParallelRun, "is_in_outage", property(lambda self: 0 in self.living()))
        await run.signal(number)
        ends[0].put_nowait(Ended({"code": 0, **record}))
        while not hasattr(await run.read(), "text"):
            pass
        run.detach()
        return [1] in saved

    assert asyncio.run(asyncio.wait_for(outcome(), 30)) == is_saved


@pytest.mark.parametrize(("is_budget", "how"), [(True, "no-room"), (False, "refused")])
def test_a_spent_budget_sends_a_detached_job_back_to_the_queue(is_budget, how):
    driver = Driver(JOB, 1, AsyncMock())

    async def follow():
        run = parts(SPECS, driver, refusal=RemoteError(OwnerRefuses("no", is_budget=is_budget).to_wire()))
        while not isinstance(await run.read(), Ended):
            pass

    asyncio.run(follow())
    assert driver.send.call_args.args[0].how == how


@pytest.mark.parametrize("is_confined", [False, True])
def test_a_job_that_a_head_has_certified_says_why_other_sites_did_not_count(is_confined):
    driver = Driver(JOB, 1, AsyncMock(), is_confined=lambda: is_confined)

    async def follow():
        run = parts(SPECS * 2, driver)
        while not isinstance(await run.read(), Ended):
            pass

    asyncio.run(follow())
    (end,) = driver.send.call_args.args
    assert (end.how, "only the nodes of its own site" in end.reason) == ("no-room", is_confined)
