"""A job with --keep or --retry loses its node, and the only spare node refuses it."""

import asyncio
import math
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from kits.virtualtime import run_virtual
from xtreemos.aem.agent.ghost.ports import Ended
from xtreemos.aem.agent.runs.foreground.attachment import Placement
from xtreemos.aem.agent.runs.foreground.away import Away
from xtreemos.aem.agent.runs.foreground.remote import RemoteRun
from xtreemos.aem.agent.runs.foreground.search import NodeDied
from xtreemos.aem.agent.runs.parts import parallel
from xtreemos.aem.agent.runs.parts.driver import Driver
from xtreemos.aem.agent.runs.parts.keptparts import KeptParallelRun
from xtreemos.aem.agent.runs.parts.parallel import ParallelRun
from xtreemos.aem.discovery.attendance import Absent
from xtreemos.aem.discovery.nodes import Candidate
from xtreemos.aem.jobspec import JobSpec, Part, to_wire
from xtreemos.aem.roster import Roster
from xtreemos.errors import TryLater
from xtreemos.fabric.rpc import NoConnection
from xtreemos.foundation.frames import Kind
from xtreemos.node.jobs.refusals import CannotRestore
from xtreemos.node.moves.shelf import NoCheckpoint

JOB, SAVED = "jaaaaaaaaaaaa", "caaaaaaaaaaaa"
OTHER_OS = CannotRestore("it runs debian-13, not debian-12", is_lasting=True)
NEVER = math.inf


def now_s():
    return asyncio.get_running_loop().time()


class Grid:
    """Node n6 is down from `down_s` until `back_s`, and refuses jobs for 10 s more. Node n2 restores nothing."""

    def __init__(self, down_s, back_s, refusing=("n2",)):
        self.began_s, self.down_s, self.back_s, self.refusing = now_s(), down_s, back_s, refusing
        self.late, self.ordered, self.last_answers = lambda _where: Absent(), lambda found, *_how: found, lambda _nodes: []

    def age_s(self):
        return now_s() - self.began_s

    async def ask(self, where, *_how):
        names = ["n4", "n6", "n2"] if not self.down_s <= self.age_s() < self.back_s else ["n4", "n2"]
        return [Candidate(name, "192.0.2.1", 0, free=1) for name in names if "node==" not in (where or "") or name in where]

    async def call(self, _node, method, _params, *_how):
        if method == "checkpoint.read":
            return to_wire(specs()[0]) | {"roster": Roster(("n4", "n6")).to_wire()}
        return {}

    async def place(self, spec, *_how):
        if spec.node in self.refusing:
            raise OTHER_OS
        if spec.node == "n6" and self.back_s <= self.age_s() < self.back_s + 10:
            raise TryLater("it is just starting")

    def follow(self, spec, _placement):
        async def read():
            await asyncio.sleep(1)
            is_lost = spec.node == "n6" and self.age_s() < self.back_s
            return Ended({"code": 75, "lost": True} if is_lost else {"code": 0})

        known = {"outage": "", "clock": Mock(paused_s=0), "awaited_until_s": self.began_s + 3600}
        return SimpleNamespace(node=spec.node, spec=spec, token=spec.job, read=read, signal=AsyncMock(), detach=Mock(), **known)

    def start(self, parts, driver):
        return ParallelRun(
            parts, 2, pool=self, place=self.place, follow=self.follow, own=lambda spec: spec, no_stdin=True, driver=driver
        )


def specs():
    return [
        JobSpec(job=JOB, vo="demo", user="alice", argv=["true"], retry=9, resume=SAVED, part=Part(JOB, at, 2, each=True, keep_s=99))
        for at in (0, 1)
    ]


async def end_of(run):
    while not isinstance(event := await run.read(), Ended):
        pass
    run.detach()
    return event.exit["code"]


@pytest.mark.parametrize(
    ("attempt", "grid", "ends_s", "code", "how"),
    [
        (0, (0.5, 60), 70, 0, None),
        (0, (0.5, NEVER), 3600, 75, None),
        (1, (0.5, 60), 70, 0, "ended"),
        (1, (0.5, NEVER), 3600, 75, "no-room"),
        (2, (0, NEVER), 0, 75, "no-room"),
        (2, (0, -99, ("n2", "n4", "n6")), 0, 75, "refused"),
    ],
)
def test_the_parts_wait_for_their_node(monkeypatch, attempt, grid, ends_s, code, how):
    monkeypatch.setattr(parallel, "time", SimpleNamespace(monotonic=now_s))
    driver = Driver(JOB, attempt, AsyncMock()) if attempt else None

    async def scene():
        world = Grid(*grid)
        return await end_of(KeptParallelRun(specs(), pool=world, start=world.start, no_stdin=True, driver=driver)), world.age_s()

    ended, took_s = run_virtual(scene())
    assert (bool(ended), took_s) == (bool(code), pytest.approx(ends_s, abs=20))
    assert (driver and driver.send.call_args.args[0].how) == how


@pytest.mark.parametrize(
    ("refusal", "back_s", "ends_s", "has_failed"),
    [
        (OTHER_OS, 600, 600, False),
        (NodeDied("n6 did not come back", is_unplaced=True), 600, 600, False),
        (OTHER_OS, NEVER, 3600, True),
        (NoCheckpoint("none"), 600, 15, True),
        (NodeDied("the start may have reached a node"), 600, 15, True),
    ],
)
@pytest.mark.parametrize("keep_s", [9, None])
def test_a_foreground_job_on_one_node_waits_for_that_node(refusal, back_s, ends_s, has_failed, keep_s):
    async def scene():
        world, attempts = Grid(0, back_s), []

        async def place(_spec, attempt, _avoid, _say):
            assert attempt not in attempts, "a node takes a number once"
            attempts.append(attempt)
            if world.age_s() < back_s:
                raise refusal
            return Placement(
                "n6", Mock(receive=AsyncMock(return_value=Mock(kind=Kind.RESULT, body={"exit": {"code": 0}}))), attempt
            )

        spec, silence = (
            JobSpec(job=JOB, vo="demo", user="alice", argv=["true"], retry=9, keep_s=keep_s),
            AsyncMock(side_effect=NoConnection("no")),
        )
        placement = Placement("n6", Mock(receive=silence), 1)
        run = RemoteRun(spec, placement, place=place, reattach=silence, unwanted=None, retryable=True, away=Away(world))
        return bool(await end_of(run)), world.age_s()

    assert run_virtual(scene()) == (has_failed, pytest.approx(ends_s, abs=10))


@pytest.mark.parametrize("retry", [0, 1])
def test_only_a_part_that_can_start_again_awaits_its_node(retry):
    async def scene():
        spec = JobSpec(job=JOB, vo="demo", user="alice", argv=["true"], retry=retry, part=Part(JOB, 0, 2))
        return Away(Grid(0, 0)).awaited_until_s(spec) - now_s()

    assert run_virtual(scene()) == (pytest.approx(3600) if retry else -NEVER)
