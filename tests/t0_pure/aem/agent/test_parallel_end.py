"""The exit code of a parallel job whose parts end at nearly the same time, and what the manager hears of a detached one."""

from __future__ import annotations

import asyncio
from signal import SIGTERM
from types import SimpleNamespace

import pytest

from xtreemos.aem.agent.ghost.ports import Ended
from xtreemos.aem.agent.runs.parts.choice import choose
from xtreemos.aem.agent.runs.parts.driver import Driver
from xtreemos.aem.agent.runs.parts.parallel import ParallelRun, parts_of
from xtreemos.aem.discovery.attendance import Absent
from xtreemos.aem.discovery.nodes import SCORERS, Candidate
from xtreemos.aem.jobspec import Anchor, Data, JobSpec
from xtreemos.aem.scheduling import family
from xtreemos.aem.scheduling.model import Request, Resources
from xtreemos.aem.scheduling.rank import rank
from xtreemos.aem.scheduling.wire import ReportedLedger
from xtreemos.node.jobs.refusals import FolderMissing, NodeFull, OwnerRefuses, ProgramMissing


def test_a_part_that_fails_fails_the_job_although_the_last_one_ends_well_while_it_is_told():
    async def main():
        ends = {node: asyncio.get_running_loop().create_future() for node in ("n1", "n2")}
        ends["n2"].set_result(Ended({"code": 1}))

        async def ask(*_words):
            return [Candidate(node, "192.0.2.1", 0, free=1) for node in ends]

        async def call(_node, _method, params, _timeout_s):
            if "" in params["nodes"]:  # p0 is being told that p1 is gone
                ends["n1"].set_result(Ended({"code": 0}))
                await asyncio.Event().wait()

        async def nothing(*_words, **_named):
            return None

        def follow(spec, _placement):
            return SimpleNamespace(node=spec.node, spec=spec, token=spec.job, read=lambda: ends[spec.node], signal=nothing)

        spec = JobSpec(job="jaaaaaaaaaaaa", vo="demo", user="alice", argv=["true"])
        parts = parts_of(spec, SimpleNamespace(nodes=2, each=True, lose_part=False))
        pool = SimpleNamespace(ask=ask, call=call, ordered=lambda found, *_how: found)
        run = ParallelRun(parts, 2, pool=pool, place=nothing, follow=follow, own=lambda wish: wish, no_stdin=True)
        while not isinstance(event := await run.read(), Ended):
            pass
        return event.exit

    assert asyncio.run(asyncio.wait_for(main(), 30)) == {"code": 1}


@pytest.mark.parametrize(
    ("end", "user_signal", "how", "code"),
    [
        ({"signal": SIGTERM}, 0, "ended", 0),
        ({"code": 75, "lost": True}, 0, "lost", 75),
        ({"signal": SIGTERM}, SIGTERM, "ended", None),
    ],
    ids=["synced", "lost", "killed"],
)
def test_the_success_of_part_0_counts_only_once_the_other_parts_have_synced(end, user_signal, how, code):
    async def main():
        ends, signals, heard = [asyncio.Queue(), asyncio.Queue()], asyncio.Queue(), []

        async def ask(*_words):
            return [Candidate(node, "192.0.2.1", 0, free=1) for node in ("n1", "n2")]

        async def nothing(*_words, **_named):
            return None

        async def signal(number, *, keeps_data, **_how):
            signals.put_nowait((number, keeps_data))

        async def send(said):
            heard.append(said.how)

        def follow(spec, _placement):
            return SimpleNamespace(node=spec.node, spec=spec, token=spec.job, read=ends[spec.part.index].get, signal=signal)

        driver = Driver("jbbbbbbbbbbbb", 1, send)
        spec = JobSpec(job="jaaaaaaaaaaaa", vo="demo", user="alice", argv=["true"], anchor=Anchor(driver.job, 1))
        parts = parts_of(spec, SimpleNamespace(nodes=2, each=False, lose_part=False))
        pool = SimpleNamespace(ask=ask, call=nothing, ordered=lambda found, *_how: found)
        run = ParallelRun(parts, 2, pool=pool, place=nothing, follow=follow, own=lambda wish: wish, no_stdin=True, driver=driver)
        await run.wait_started()
        ends[0].put_nowait(Ended({"code": 0}))
        assert await signals.get() == (SIGTERM, True)
        if user_signal:
            await run.signal(user_signal)
            assert await signals.get() == (user_signal, False)
        ends[1].put_nowait(Ended(end))
        while not isinstance(event := await run.read(), Ended):
            pass
        return set(heard) - {"started"}, event.exit["code"]

    assert asyncio.run(asyncio.wait_for(main(), 30)) == ({how}, code)


@pytest.mark.parametrize(
    ("nodes", "refusal", "end", "report"),
    [
        (["n1"], None, {}, ("no-room", "the job wants 2 nodes, and 1 can take it", 0.0)),
        (["n1", "n2"], NodeFull("node n1 is full"), {}, ("no-room", "the job wants 2 nodes at once, and node n1 is full", 0.0)),
        *(
            (["n1", "n2", "n3"], kind("no"), {}, ("refused", "the job wants 2 nodes, and 2 of 3 cannot take it; n1, n2: no", 0.0))
            for kind in (OwnerRefuses, ProgramMissing, FolderMissing)
        ),
        (["n1", "n2"], None, {"code": 75, "lost": True}, ("lost", "node n1 died or was cut off while it ran part p0", 0.0)),
        (["n1", "n2"], None, {"code": 75, "user_s": 2.0}, ("ended", "", 4.0)),
    ],
)
def test_the_manager_hears_once_whether_the_parts_found_no_room_were_refused_were_lost_or_ended(nodes, refusal, end, report):
    heard, code = [], {OwnerRefuses: 77, ProgramMissing: 127}.get(type(refusal), 0)

    async def ask(*_words):
        return [Candidate(node, "192.0.2.1", 0, free=1) for node in nodes]

    async def nothing(*_words, **_named):
        return None

    async def place(*_words):
        if refusal is not None:
            raise refusal

    async def read():
        return Ended(end)

    async def send(said):
        assert said.code == code
        heard.append((said.how, said.reason, said.user_s))

    def follow(spec, _placement):
        return SimpleNamespace(node=spec.node, spec=spec, token=spec.job, read=read, signal=nothing)

    async def main():
        spec = JobSpec(job="jaaaaaaaaaaaa", vo="demo", user="alice", argv=["true"])
        parts = parts_of(spec, SimpleNamespace(nodes=2, each=True, lose_part=False))
        pool = SimpleNamespace(ask=ask, call=nothing, late=lambda _where: Absent(), ordered=lambda found, *_how: found)
        driver = Driver("jbbbbbbbbbbbb", 1, send)
        run = ParallelRun(parts, 2, pool=pool, place=place, follow=follow, own=lambda wish: wish, no_stdin=True, driver=driver)
        while not isinstance(event := await run.read(), Ended):
            pass
        return event.exit["code"]

    assert asyncio.run(asyncio.wait_for(main(), 30)) == (code or 75)
    assert sorted(heard) == [report, *([("started", "", 0.0)] if end else [])]


@pytest.mark.parametrize(
    ("driver_node", "nodes"), [("n3", ["n1", "n3"]), ("n5", ["n4", "n5"]), ("n6", ["n1", "n2"]), ("", ["n1", "n2"])]
)
def test_a_part_runs_on_the_node_of_its_driver_unless_that_would_split_the_job_between_networks(driver_node, nodes):
    networks = {"n1": 1, "n2": 1, "n3": 1, "n4": 2, "n5": 2, "n6": 3}
    found = {node: Candidate(node, f"10.0.{at}.1", 0, free=1, running=int(node == driver_node)) for node, at in networks.items()}

    def ordered(free, _avoid, request, scorers):
        return [found[one.node] for one in rank(request, [one.state() for one in free], (*scorers, *SCORERS), ())]

    assert choose(SimpleNamespace(ordered=ordered), Request(), list(found.values()), 2, {}, (), driver_node) == nodes


@pytest.mark.parametrize(("driver", "preferred"), [(None, ("n2",)), (Driver("jbbbbbbbbbbbb", 1, None, node="n1"), ("n1", "n2"))])
def test_the_search_for_parts_prefers_the_nodes_of_the_driver_and_of_the_data(driver, preferred):
    spec = JobSpec(job="jaaaaaaaaaaaa", vo="demo", user="alice", argv=["true"], data=Data(nodes=("n2",)))
    parts = parts_of(spec, SimpleNamespace(nodes=2, each=True, lose_part=False))

    async def main():
        asked = asyncio.get_running_loop().create_future()

        async def ask(_where, _count, _wait_s, need, _suffices):
            asked.set_result(need)
            await asyncio.Event().wait()

        pool = SimpleNamespace(ask=ask)
        ParallelRun(parts, 2, pool=pool, place=None, follow=None, own=lambda wish: wish, no_stdin=True, driver=driver)
        return await asked

    assert asyncio.run(asyncio.wait_for(main(), 30)).prefer == preferred


def test_a_part_is_placed_in_the_slot_and_on_the_cores_that_its_parent_lends():
    whole = Resources(2, 0, 1)
    parent = JobSpec(job="jbbbbbbbbbbbb", vo="demo", user="alice", argv=["sh"], cpus=2)
    lending = ReportedLedger(2, whole, whole, (whole,), {"alice": (whole,)})
    heard = []

    async def ask(*_words):
        return [
            Candidate("n1", "192.0.2.1", 0, free=0, running=1, ledger=lending),
            Candidate("n2", "192.0.2.1", 0, free=1, facts={"cpus": 2}),
        ]

    async def nothing(*_words, **_named):
        return None

    async def read():
        return Ended({"code": 0})

    async def send(said):
        heard.append(said.how)

    def follow(spec, _placement):
        return SimpleNamespace(node=spec.node, spec=spec, token=spec.job, read=read, signal=nothing)

    def own(wish):
        return family.inherit(wish, family.Parent(parent, 1, 0.0), 0.0)

    async def main():
        spec = JobSpec(job="jaaaaaaaaaaaa", vo="demo", user="alice", argv=["true"], cpus=2)
        parts = parts_of(spec, SimpleNamespace(nodes=2, each=True, lose_part=False))
        pool = SimpleNamespace(ask=ask, call=nothing, late=lambda _where: Absent(), ordered=lambda found, *_how: found)
        run = ParallelRun(
            parts, 2, pool=pool, place=nothing, follow=follow, own=own, no_stdin=True, driver=Driver(parent.job, 1, send)
        )
        while not isinstance(event := await run.read(), Ended):
            pass
        return event.exit["code"]

    assert (asyncio.run(asyncio.wait_for(main(), 30)), sorted(heard)) == (0, ["ended", "started"])
