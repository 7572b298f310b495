"""Planned departures: the node's real `Departure`, eviction and fencing with the real manager. Only CRIU and jobd are simulated."""

import asyncio
import contextlib
import dataclasses
import os
from types import SimpleNamespace

import pytest

from kits import simfencing, simjobs
from kits.simjobs import Plan, SimNode, World, simulate
from xtreemos.aem.detached.model import Cause, Outcome
from xtreemos.aem.recovery import ends
from xtreemos.aem.status import with_lost_data
from xtreemos.errors import TryLater
from xtreemos.node import departure
from xtreemos.node.jobs import eviction_mark

pytestmark = pytest.mark.log_warnings(r"no longer leads|leads the VO|report")
SEEDS = int(os.environ.get("XOS_SIM_SEEDS", "40")) // 4
FIRST = int(os.environ.get("XOS_SIM_FIRST", "0"))
WITHIN_S = 34.0


@pytest.fixture(autouse=True)
def _no_files(monkeypatch):
    monkeypatch.setattr(departure, "time", simfencing.CLOCKS)
    monkeypatch.setattr(departure.Departure, "_unsaved_count", lambda _self: asyncio.sleep(0, 0))
    monkeypatch.setattr(eviction_mark, "write", lambda *_: None)
    monkeypatch.setattr(simjobs, "SimNode", Node)


class Node(SimNode):
    """Plays the parts of `Availability`, `Launcher`, `MoveService` and `LocalJobs` that a departure uses. Nothing can be saved."""

    move_s = 0.0
    """How long a migration takes to fail."""

    async def shut_down(self):
        """Depart, and switch the machine off. Return the departure's answer."""
        local, jobs = self.local, self.jobs
        local.wait_life, local.say = lambda: asyncio.sleep(0), lambda *_: None
        local.bytes_to_save = lambda _running: 0
        moves = SimpleNamespace(
            handing=SimpleNamespace(sparing=lambda _running: contextlib.nullcontext(), send_away=self._send_away),
            saver=SimpleNamespace(cancel_rounds=lambda _running: None),
            checkpoints=SimpleNamespace(save=self._save),
        )
        launcher = SimpleNamespace(
            by_vo={"demo": jobs},
            wait_reported=lambda _vo, timeout_s: jobs.wait_reported(timeout_s),
            unreported_count=lambda _vo: jobs.unreported_count(),
        )
        self.is_draining, began_s = True, World.now_s()
        answer = await departure.Departure(local, moves, launcher, what="was shut down", within_s=WITHIN_S).run()
        assert World.now_s() - began_s < WITHIN_S
        self.is_draining = False
        self.power_cut()
        return answer

    async def _send_away(self, _running):
        await asyncio.sleep(self.move_s)
        return {"stays": "no other node has room"}

    async def _save(self, _running, _name):
        await asyncio.sleep(10 * WITHIN_S)
        raise TryLater("the job has ended meanwhile")

    async def _launch(self, submission, attempt):
        if self.is_draining:
            raise TryLater("the node departs")
        return await super()._launch(submission, attempt)

    async def _tell(self, key):
        if self.jobs is None or (running := self.local.live.get(f"{key[0]}.{key[1]}")) is None:
            return
        record = self.jobd[key].exit
        if running.is_cut_short_by_eviction(record, record):
            self.world.checker.interrupted.add(key)
            running.ends(with_lost_data(record, running.eviction))
            await self.jobs.ended(*key, running.verdict, Cause.LOST)
            self.jobd.pop(key, None)
        else:
            running.ends(record)
            await super()._tell(key)


class Shutdown(World):
    """Node n0 has all jobs when it departs, and stays off until every job has ended. Only n1 can run them then."""

    async def _rough(self):
        self.fabric.cut.add("n1")
        await asyncio.sleep(self.plan.rough_s)
        self.fabric.heal("n1")
        self.nodes[1].slots = 16
        self.answer = await self.depart()

    async def depart(self):
        answer = await self.nodes[0].shut_down()
        self.nodes[0].start = lambda: None
        return answer


class SlowMigration(Shutdown):
    async def depart(self):
        self.nodes[0].move_s = 10 * WITHIN_S
        return await super().depart()


class CoreAway(Shutdown):
    async def depart(self):
        self.fabric.cut.add("n0")
        return await self.nodes[0].shut_down()


def run(plan, kind):
    worlds = []
    return simulate(plan, lambda plan: worlds.append(kind(plan)) or worlds[0]).values(), worlds[0]


QUIET = Plan(1, jobs=3, nodes=2, lost=0, doubled=0, late=0, refusal=0, rough_s=10, job_s=100, retry=1)


@pytest.mark.parametrize("kind", [Shutdown, SlowMigration])
def test_a_departure_uses_no_retry(kind):
    rows, world = run(QUIET, kind)
    assert {(row.outcome, row.losses) for row in rows} == {(Outcome.EXITED, 0)}
    assert ({row["fate"] for row in world.answer["jobs"]}, world.answer["troubles"]) == ({"requeued"}, [])
    assert sum(row.restarts for row in rows) == len(world.answer["jobs"])


def test_a_job_without_retries_is_reported_although_its_checkpoint_takes_too_long_and_those_in_line_run_elsewhere():
    rows, world = run(dataclasses.replace(QUIET, retry=0), Shutdown)
    lost = {row.job for row in rows if row.outcome is Outcome.LOST and ends.is_planned(row.reason)}
    assert lost == {row["job"] for row in world.answer["jobs"] if row["fate"] == "ended"} != set()
    assert {row.outcome for row in rows if row.job not in lost} == {Outcome.EXITED}


def test_a_job_without_retries_may_finish_before_the_deadline():
    rows, world = run(dataclasses.replace(QUIET, retry=0, job_s=20), Shutdown)
    assert ({row.outcome for row in rows}, {row["fate"] for row in world.answer["jobs"]}) == ({Outcome.EXITED}, {"finished"})


def test_a_node_that_is_cut_off_meets_its_deadline_and_says_what_is_not_reported():
    rows, world = run(QUIET, CoreAway)
    assert {row.outcome for row in rows} == {Outcome.EXITED}
    assert "has not confirmed" in world.answer["troubles"][0]


class Departures(World):
    """Beside the usual faults, nodes depart. A fault may strike in the middle."""

    def _fault(self):
        node = self.rng.choice(self.nodes)
        if self.rng.random() < 0.6 or node.jobs is None or node.is_draining:
            super()._fault()
            return
        self.tell(f"{node.name} departs")
        self.spawn(self._depart(node))

    async def _depart(self, node):
        departing = asyncio.create_task(node.shut_down())
        await asyncio.wait([departing, node.task], return_when=asyncio.FIRST_COMPLETED)
        if departing.done():
            departing.result()
        departing.cancel()  # its daemon has died
        node.is_draining = False
        self._later(3.0, node.start, f"{node.name} is off")


@pytest.mark.parametrize("seed", range(FIRST, FIRST + SEEDS))
def test_no_attempt_runs_twice_or_is_forgotten_when_nodes_depart_amid_faults(seed):
    run(Plan(seed, jobs=8, rough_s=60, fault_every_s=5, job_s=25), Departures)
