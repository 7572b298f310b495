"""An agent places jobs on nodes that exist only as real ledgers."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from xtreemos.aem.agent.ghost.ports import Ended
from xtreemos.aem.agent.runs.core import AgentCore
from xtreemos.aem.agent.runs.parts import parallel
from xtreemos.aem.discovery.nodes import WANTED, NodePool
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling.holds import Use
from xtreemos.errors import InternalError
from xtreemos.names import job_id
from xtreemos.node.jobs.ledger import Ledger
from xtreemos.node.jobs.running import Running

G = 1 << 30


def spec(gib):
    return JobSpec(job=job_id(os.urandom(8)), vo="demo", user="alice", argv=["true"], memory_bytes=gib * G)


class Agent(AgentCore):
    """The real placement, without connections. `sizes`: the GiB of each node, in the order in which the nodes answer."""

    def __init__(self, **sizes):
        super().__init__(vo="demo", user="alice", grid=Path(), pool=NodePool(None, None, self._gather))
        self.live = {node: {} for node in sizes}
        self.facts = {node: {"cpus": 2, "memory": gib * G, "parallel": True} for node, gib in sizes.items()}
        self.ledgers = {node: Ledger(node, 32, lambda _vo, node=node: self.facts[node], self.live[node]) for node in sizes}
        self.answering, self.asked, self.tried = list(sizes), [], []
        self.joined = asyncio.Queue()
        self.pool.call = lambda node, *_words: self.joined.put(node)

    def book(self, node, job):
        self.live[node][job.job] = Running(job.job, 1, job.user, job.vo, "", "", False, False, False, 0.0, use=Use.of(job, 0.0))

    async def _gather(self, where, wanted, _wait_s, **_how):
        self.asked.append(wanted)
        nodes = [node for node in self.answering if "node==" not in where or f"'{node}'" in where][:wanted]
        rows = [{"node": node, "facts": self.facts[node], "ledger": self.ledgers[node].summary("demo")} for node in nodes]
        return msgspec.to_builtins([row | {"address": "192.0.2.1", "port": 1, "free": 1} for row in rows])

    async def _start_on(self, job, _attempt, node, _say, _order):
        await asyncio.sleep(0)  # other jobs get their turn
        self.tried.append(node)
        if error := self.ledgers[node].refusal(job, needs_slot=True):
            raise error
        self.book(node, job)
        return SimpleNamespace(node=node)

    def follow(self, job, placement):
        async def kill(_number, **_how):
            del self.live[placement.node][job.job]

        return SimpleNamespace(
            spec=job, node=placement.node, token=job.job, read=asyncio.Event().wait, signal=kill, detach=lambda: None
        )

    def start_parallel(self, count, gib):
        return self.follow_parts(parallel.parts_of(spec(gib), SimpleNamespace(nodes=count, each=False, lose_part=False)), count)

    async def next_nodes(self, count):
        """Return the nodes of the next job whose parts have all started."""
        return {await self.joined.get() for _ in range(count)}

    async def rounds(self, count):
        end = len(self.asked) + count
        while len(self.asked) < end:  # only turns of the loop pass
            await asyncio.sleep(0)


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch):
    monkeypatch.setattr(parallel, "CHOOSE_AGAIN_S", 0.001)
    monkeypatch.setattr(parallel, "SAY_AFTER_S", 0)


def run(scene):
    return asyncio.run(asyncio.wait_for(scene, 10))


def test_a_job_gets_an_idle_node_although_the_first_to_answer_are_booked_or_too_small():
    for gib in (8, 1):
        agent = Agent(**{f"n{at}": gib for at in range(30)}, idle=8)
        for at in range(30):
            agent.book(f"n{at}", spec(gib))
        assert run(agent.place(spec(6), 1, frozenset(), print)).node == "idle"
        assert len(agent.tried) == WANTED + 1


def test_all_nodes_are_not_asked_while_one_of_the_first_takes_the_job():
    agent = Agent(**{f"n{at}": 8 for at in range(30)})
    run(agent.place(spec(6), 1, frozenset(), print))
    assert agent.asked == [WANTED]


def test_a_waiting_parallel_job_books_nothing_and_takes_whichever_node_becomes_free():
    async def scene():
        agent = Agent(n1=8, n2=8, n3=8)
        agent.book("n2", spec(4))
        agent.book("n3", spec(4))
        assert (await agent.start_parallel(2, 6).read()).text == (
            "xos: the job wants 2 nodes at once, and 1 can take it now "
            "(n2, n3: it has booked 4G of its 8G of memory, 6G more are wanted); waiting (Ctrl-C gives up)"
        )
        agent.answering = ["n1"]  # the other daemons restart
        await agent.rounds(2)
        assert agent.tried == []
        agent.answering = ["n1", "n2", "n3"]
        agent.live["n3"].clear()
        assert await agent.next_nodes(2) == {"n1", "n3"}

    run(scene())


def test_a_parallel_job_withdraws_its_parts_and_chooses_anew_if_a_node_was_taken_meanwhile():
    async def scene():
        agent = Agent(n1=8, n2=8, n3=8)
        agent.start_parallel(2, 6)
        await agent.rounds(1)
        agent.book("n2", spec(4))
        assert await agent.next_nodes(2) == {"n1", "n3"}
        assert agent.tried == ["n1", "n2", "n1", "n3"]

    run(scene())


def test_two_parallel_jobs_that_want_the_same_nodes_run_one_after_the_other():
    async def scene():
        agent = Agent(n1=8, n2=8, n3=8)
        for _ in range(2):
            agent.start_parallel(3, 6)
        for _ in range(2):
            assert await agent.next_nodes(3) == {"n1", "n2", "n3"}
            for live in agent.live.values():
                live.clear()

    run(scene())


@pytest.mark.log_warnings("the start of .* has failed")
def test_a_bug_in_the_start_of_a_parallel_job_ends_the_job_and_its_parts():
    async def scene():
        agent = Agent(n1=8, n2=8)
        agent.ledgers["n2"].refusal = None
        job = agent.start_parallel(2, 6)
        assert "could not be started: TypeError" in (await job.read()).text
        assert await job.read() == Ended({"code": InternalError.exit_code})
        assert (agent.tried, agent.live["n1"]) == (["n1", "n2"], {})

    run(scene())
