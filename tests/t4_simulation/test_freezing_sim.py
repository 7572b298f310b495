"""Outages that outlast the lease: attempts are frozen, thawed and superseded. Seeds are chosen as in `test_jobs_sim.py`."""

import asyncio
import dataclasses
import functools
import os
from collections import Counter

import pytest

from kits.simjobs import Plan, Violation, World, simulate
from xtreemos.aem.detached import model
from xtreemos.aem.manager import machine
from xtreemos.node.detached.node_jobs import NodeJobs
from xtreemos.node.fencing.lease_enforcer import Fencing

pytestmark = pytest.mark.log_warnings(r"no longer leads|leads the VO|report")
SEEDS = int(os.environ.get("XOS_SIM_SEEDS", "40")) // 4
FIRST = int(os.environ.get("XOS_SIM_FIRST", "0"))


class Outages(World):
    """Beside the usual faults, a node, all nodes or all managers are cut off for about a lease, or for much longer."""

    def _fault(self):
        if self.rng.random() < 0.3:
            super()._fault()
            return
        back_s = self.rng.choice([self.rng.uniform(13, 30), self.rng.uniform(30, 90)])
        busiest = max(self.nodes, key=lambda node: len(node.jobd))
        for host in self.rng.choices([[busiest], self.nodes, self.managers], [8, 1, 1])[0]:
            self.fabric.cut.add(host.name)
            self._later(back_s, functools.partial(self.fabric.heal, host.name), f"cut {host.name}")


def run(plan, kind):
    worlds = []
    rows = simulate(plan, lambda plan: worlds.append(kind(plan)) or worlds[0])
    return rows.values(), worlds[0].checker.counts


def run_seeds(first, count):
    counts = Counter()
    for seed in range(first, first + count):
        kinds = {"retry": (3, 1, 3, 3, None)[seed % 5], "services": seed % 2, "without_freezer": ("n0",) if seed % 4 == 3 else ()}
        links = (
            {"lost": 0.02, "late": 0.005} if seed % 3 == 2 else {"lost": 0, "late": 0}
        )  # a manager with lapses gives few nodes up
        counts += run(Plan(seed, jobs=4, nodes=2 + seed % 3, rough_s=100, fault_every_s=12, job_s=45, **links, **kinds), Outages)[1]
    return counts


@pytest.mark.parametrize("first", range(FIRST, FIRST + SEEDS, 10))
def test_a_frozen_attempt_continues_unless_it_was_replaced(first):
    counts = run_seeds(first, 10)
    assert counts["thawed"]
    assert counts["superseded"] or FIRST  # the fixed seeds cover that case; ten seeds of a soak need not


class CoreAway(World):
    """All managers are down for five minutes while every task runs or waits on a node."""

    async def _rough(self):
        await asyncio.sleep(self.plan.rough_s)
        for manager in self.managers:
            manager.crash()
        await asyncio.sleep(300)


QUIET = Plan(1, jobs=1, nodes=2, lost=0, doubled=0, late=0, refusal=0, rough_s=10, job_s=40, retry=1)


def test_an_outage_of_the_manager_costs_no_attempt():
    rows, counts = run(QUIET, CoreAway)
    assert {(row.outcome, row.attempt) for row in rows} == {(model.Outcome.EXITED, 1)}
    assert counts["thawed"]


WITHOUT_FREEZERS = dataclasses.replace(QUIET, without_freezer=("n0", "n1"))


def test_an_outage_of_the_manager_uses_no_retry_on_a_node_that_cannot_freeze():
    rows, _counts = run(WITHOUT_FREEZERS, CoreAway)
    assert {(row.outcome, row.losses) for row in rows} == {(model.Outcome.EXITED, 0)}
    assert max(row.restarts for row in rows) == 1


class CoreAwayInLastAttempts(CoreAway):
    """Before that outage all nodes lose power, so the tasks that ran have used their only retry."""

    async def _rough(self):
        await asyncio.sleep(self.plan.rough_s)
        for node in self.nodes:
            node.power_cut()
            node.start()
        await super()._rough()


def test_a_node_that_cannot_freeze_lets_a_last_attempt_run_on():
    rows, _counts = run(WITHOUT_FREEZERS, CoreAwayInLastAttempts)
    assert {(row.outcome, row.restarts) for row in rows if row.losses} == {(model.Outcome.EXITED, 0)}


def test_a_manager_of_an_earlier_release_gets_no_attempt_thawed(monkeypatch):
    monkeypatch.setattr(machine.Machine, "_superseded", lambda *_: None)
    monkeypatch.setattr("kits.simjobs.Checker.kills_frozen", lambda *_: None)
    rows, counts = run(QUIET, CoreAway)
    assert {row.outcome for row in rows} == {model.Outcome.EXITED}
    assert (max(row.losses for row in rows), counts["thawed"]) == (1, 0)


class NodeAway(World):
    """A busy node is cut off until its attempts have started on the other node, and returns while they run there."""

    async def _rough(self):
        self.nodes[1].slots = 16
        self.fabric.cut.add("n1")
        await asyncio.sleep(self.plan.rough_s)
        self.fabric.heal("n1")
        self.fabric.cut.add("n0")
        await asyncio.sleep(35)


def test_a_frozen_attempt_that_was_replaced_is_superseded():
    assert run(QUIET, NodeAway)[1]["superseded"]


async def never(*_args, **_how):
    """Stands for a step that is left out."""


@pytest.mark.parametrize(
    ("where", "name", "fault", "world", "told"),
    [
        (NodeJobs, "_fence", never, NodeAway, "starts on"),
        (Fencing, "_set_frozen", never, NodeAway, "starts on"),
        (machine.Machine, "_superseded", lambda *_: [], NodeAway, "is thawed"),
        (machine.Machine, "_superseded", lambda _self, _node, live: live, CoreAway, "nothing has replaced it"),
    ],
)
def test_the_checker_finds_a_missing_step(monkeypatch, where, name, fault, world, told):
    monkeypatch.setattr(where, name, fault)
    with pytest.raises((Violation, ExceptionGroup)) as caught:
        [run(dataclasses.replace(QUIET, seed=seed), world) for seed in range(20)]  # a kill may overtake a wrong thaw
    assert caught.match(told) if caught.type is Violation else caught.group_contains(Violation, match=told)
