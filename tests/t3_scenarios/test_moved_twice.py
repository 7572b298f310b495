"""One attempt moves once. For a moment after a move, its first node has not heard of the original's end and may try again."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from kits.nodejobs import USER, VO, NodeKit
from xtreemos.aem.jobspec import JobSpec
from xtreemos.errors import TryLater
from xtreemos.node.checkpoint.image.dump_restore import Checkpointer
from xtreemos.node.gpus.service import Gpus
from xtreemos.node.jobs.refusals import NoSuchJob

SPEC = JobSpec(job="jaaaaaaaaaaaa", vo=VO, user=USER, argv=["true"], detached=True)


@pytest.fixture
def jobs(tmp_path):
    kit = NodeKit(tmp_path)
    yield kit.jobs
    kit.close()


@pytest.mark.integrity
def test_an_attempt_that_was_told_to_leave_gets_no_further_turn(jobs):
    async def two_moves():
        saver = Checkpointer(jobs, contextlib.nullcontext, Gpus(jobs.node, jobs.paths, jobs.ledger))
        running = jobs.enter(SPEC, attempt=1, sid="s")
        async with saver.turn(running):
            running.leaves()
        with pytest.raises(TryLater, match="has moved"):
            async with saver.turn(running):
                pass

    asyncio.run(two_moves())


@pytest.mark.integrity
def test_a_second_copy_does_not_replace_the_attempt_that_has_arrived(jobs):
    """A node of a released version may still send one."""
    arrived = jobs.enter(SPEC, attempt=2, sid="s", arrives="first")
    arrived.take_over()
    with pytest.raises(NoSuchJob, match="already given"):
        jobs.enter(SPEC, attempt=2, sid="s", arrives="second")
    assert jobs.find(SPEC.job, VO, USER) is arrived
