"""A parallel job whose checkpoint cannot be read for a while."""

import asyncio
import signal
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from xtreemos.aem import keep
from xtreemos.aem.agent.ghost.ports import Ended
from xtreemos.aem.agent.runs.parts.driver import Driver
from xtreemos.aem.agent.runs.parts.keptparts import KeptParallelRun
from xtreemos.aem.agent.runs.parts.parallel import ParallelRun
from xtreemos.aem.discovery.attendance import Absent
from xtreemos.aem.discovery.nodes import Candidate
from xtreemos.aem.jobspec import JobSpec, Part, to_wire
from xtreemos.aem.roster import Roster
from xtreemos.errors import RemoteError
from xtreemos.node.files.servers import HomeMissing, _missing
from xtreemos.node.moves.shelf import NoCheckpoint, ShelfAway
from xtreemos.xtreemfs.errors import HomeCutOff, VolumeLost

JOB, AWAY = "jaaaaaaaaaaaa", ShelfAway("no server answers")
WAITS = "xos: the job waits until its checkpoint and its files can be read: no server answers"


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch):
    monkeypatch.setattr(keep, "AGAIN_S", 0)


def part(keep_s=1):
    return JobSpec(job=JOB, vo="demo", user="alice", argv=["true"], resume="caaaaaaaaaaaa", part=Part(JOB, 0, 1, keep_s=keep_s))


STORED = to_wire(part()) | {"roster": Roster(("n1",)).to_wire()}


def pool(answers=None):
    nodes = AsyncMock(return_value=[Candidate("n1", "192.0.2.1", 0, free=1)])
    return Mock(ask=nodes, call=AsyncMock(side_effect=answers), late=lambda _where: Absent(), ordered=lambda found, *_how: found)


def parts(specs, driver=None, placements=None):
    def follow(spec, _placement):
        read = AsyncMock(return_value=Ended({"code": 0}))
        return SimpleNamespace(node="n1", spec=spec, token=spec.job, read=read, signal=AsyncMock(), detach=Mock())

    answer, used = Mock(side_effect=placements), set()

    async def place(spec, *_how):
        assert spec.job not in used, "a node takes an id once"
        used.add(spec.job)
        return answer()

    return ParallelRun(specs, 1, pool=pool(), place=place, follow=follow, own=lambda spec: spec, no_stdin=True, driver=driver)


async def outcome(make, number=0):
    run, said = make(), []
    while not isinstance(event := await asyncio.wait_for(run.read(), 30), Ended):
        said.append(event.text)
        if number:
            await run.signal(number)
    run.detach()
    return event.exit["code"], said.count(WAITS)


@pytest.mark.parametrize(("keep_s", "expected"), [(1, (0, 1)), (None, (75, 0))])
def test_kept_parts_wait_for_their_checkpoint_and_say_so_once(keep_s, expected):
    assert asyncio.run(outcome(lambda: parts([part(keep_s)], placements=[AWAY, HomeMissing(AWAY.message), None]))) == expected


@pytest.mark.parametrize(("number", "code"), [(0, 0), (signal.SIGTERM, None)])
def test_a_new_driver_waits_for_its_checkpoint_until_it_is_killed(number, code):
    answers = AWAY if number else [*[AWAY] * 4, STORED, NoCheckpoint("none"), {}, {}]

    def make():
        return KeptParallelRun([part()], pool=pool(answers), start=parts, no_stdin=True, driver=Driver(JOB, 2, AsyncMock()))

    assert asyncio.run(outcome(make, number)) == (code, 1)


@pytest.mark.parametrize(("number", "is_removed"), [(signal.SIGUSR1, True), (signal.SIGTERM, False)])
def test_parts_that_exit_with_0_at_their_drivers_time_limit_keep_their_checkpoint(number, is_removed):
    nodes = pool([STORED, NoCheckpoint("none"), {}, {}])

    def make():
        async def end():
            await run.signal(number)
            return Ended({"code": 0})

        started = Mock(read=end, signal=AsyncMock(), wait_started=AsyncMock(return_value=None), has_lost_part=False, living=dict)
        return (
            run := KeptParallelRun(
                [part()], pool=nodes, start=lambda *_: started, no_stdin=True, driver=Driver(JOB, 2, AsyncMock())
            )
        )

    assert asyncio.run(outcome(make)) == (0, 0)
    assert any("checkpoint.remove" in call.args for call in nodes.call.call_args_list) == is_removed


@pytest.mark.parametrize(("cause", "code"), [(VolumeLost("home-alice", "n3"), 75), (HomeCutOff("b"), 0)])
def test_kept_parts_do_not_wait_for_a_lost_home(cause, code):
    refusal = RemoteError(_missing("alice", "demo", cause).to_wire())
    assert refusal.code == "home-missing"
    assert asyncio.run(outcome(lambda: parts([part()], placements=[refusal, None])))[0] == code
