"""Which machines carry a grid's fabric: when it grows, and that a machine carries one only."""

from __future__ import annotations

import asyncio
import json
from types import SimpleNamespace
from unittest.mock import MagicMock

import msgspec
import pytest

from kits.virtualtime import run_virtual
from kits.vo import START
from xtreemos.errors import TryLater, Unreachable, UsageError
from xtreemos.fabric.sysaccount import ServerPeer, SystemAccount, can_spare
from xtreemos.foundation.paths import NodePaths
from xtreemos.node import xosd
from xtreemos.node.admission.discovery import DiscoveryService
from xtreemos.node.component import Background
from xtreemos.node.config import NodeConfig, carries, load_node
from xtreemos.node.core import growing
from xtreemos.node.core.growing import candidates, carriers, core_addresses, is_due, wait_candidates, wanted
from xtreemos.node.core.quorum import Quorum
from xtreemos.node.core.replacing import is_whole, lost_peer, peer_id
from xtreemos.node.core.service import CoreService
from xtreemos.node.membership import revocations
from xtreemos.node.start import found, one_fabric
from xtreemos.node.vo import joining
from xtreemos.node.vo.joining import trust_of
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.model import PublicNode
from xtreemos.vo.pki.authority_keys import found_grid, found_vo, save

FOUNDER = NodeConfig(name="n1", address="10.0.0.1", core=True, founder=True)


def vo(*cores, secrets="keys"):
    nodes = {
        name: PublicNode(name=name, addresses=(f"10.0.0.{name[1:]}",), core=True, joined_at=at) for at, name in enumerate(cores)
    }
    return SimpleNamespace(nodes=nodes, secrets=secrets)


def test_a_grid_grows_when_its_founder_has_two_candidates():
    assert wanted(FOUNDER, candidates(FOUNDER, vo("n1", "n2"))) is None
    plan = wanted(FOUNDER, candidates(FOUNDER, vo("n1", "n3", "n2", "n4")))
    assert plan.nodes == [("n1", "10.0.0.1"), ("n3", "10.0.0.3"), ("n2", "10.0.0.2")]


def test_a_candidate_that_does_not_answer_keeps_no_grid_from_growing(monkeypatch):
    """It is silent when there are three, and is taken out a minute later; then another one joins."""
    grid = vo("n1", "n2", "n3")

    async def ask(_runtime, name, _address, _method, _params):
        now_s = asyncio.get_running_loop().time()
        if now_s > 60:
            grid.nodes = vo("n1", "n3", "n4").nodes
        if name == "n2":
            raise Unreachable("n2 does not answer")
        return {"ready": True}

    monkeypatch.setattr(growing, "ask_node", ask)
    assert run_virtual(wait_candidates(FOUNDER, grid)).nodes == [("n1", "10.0.0.1"), ("n3", "10.0.0.3"), ("n4", "10.0.0.4")]


def test_a_plan_whose_candidate_has_gone_is_given_up(tmp_path, monkeypatch):
    async def ask(*_words):
        raise Unreachable("it does not answer")

    monkeypatch.setattr(growing, "ask_node", ask)
    monkeypatch.setattr(growing, "carries", lambda *_of: True)
    paths, config = NodePaths(tmp_path), msgspec.structs.replace(FOUNDER, vos=["demo"])
    growing.note(paths, wanted(config, candidates(config, vo("n1", "n2", "n3"))))
    assert run_virtual(growing.grow(paths, config, {"demo": vo("n1", "n2", "n3")})) is config
    assert growing.noted(paths) is None


def test_tokens_name_the_founder_alone_until_its_grid_has_grown():
    grid = vo("n1", "n2", "n3")
    assert core_addresses(FOUNDER, grid) == ["10.0.0.1"]
    grown = msgspec.structs.replace(FOUNDER, routes=["10.0.0.1:7603"], address="10.0.0.9", moved={"10.0.0.3": "10.0.0.8"})
    assert core_addresses(grown, grid) == ["10.0.0.9", "10.0.0.2", "10.0.0.8"], "who has moved says it before the VO does"


def test_who_joins_as_the_third_core_node_is_told_that_the_grid_grows():
    cores = [SimpleNamespace(name=name, core=core) for name, core in (("n1", True), ("n2", False), ("n3", True))]
    vo = SimpleNamespace(nodes=dict(enumerate(cores)))
    assert [is_due(FOUNDER, vo, node) for node in ("n2", "n3", "n4")] == [True, False, True]
    assert not is_due(msgspec.structs.replace(FOUNDER, routes=["10.0.0.1:7603"]), vo, "n4")


def test_the_join_of_the_third_core_node_waits_until_the_grid_has_grown(tmp_path, monkeypatch, capsys):
    answers = [{"copied": None}, Unreachable("it starts anew"), {"copied": [2, 4]}, {"copied": [2, 4]}, {"copied": [4, 4]}]

    async def ask(*_words, core):
        assert core
        if isinstance(answer := answers.pop(0), Exception):
            raise answer
        return answer

    monkeypatch.setattr(joining, "_ask_joined", ask)
    run_virtual(joining.tell_joined(NodePaths(tmp_path), "demo", core=True))
    assert not answers
    assert capsys.readouterr().err == "xos: step 2 of 2: it copies what the core nodes hold; 2 of 4 streams are whole\n"


def test_core_nodes_of_another_grids_vo_are_no_candidates():
    assert not candidates(FOUNDER, vo("n2", "n3", "n4", secrets=None))


def test_a_machine_carries_the_fabric_of_one_grid_only(tmp_path):
    ours, other = found_grid("grid", START), found_grid("grid", START)
    demo, chem = (trust_of(found_vo("demo", START, fabric_ca=grid.fabric_ca_pem).secrets) for grid in (ours, other))
    paths = NodePaths(tmp_path)
    config = NodeConfig(name="n1", address="10.0.0.1", core=True, founder=True, vos=["demo"])
    assert one_fabric(paths, config, chem) is config
    save(paths.private, ours)
    assert one_fabric(paths, config, demo) is config
    with pytest.raises(UsageError, match="another grid than that of VO demo"):
        one_fabric(paths, config, chem)


def test_a_grid_that_has_no_vo_yet_is_given_up_for_another_one(tmp_path):
    demo = trust_of(found_vo("demo", START, fabric_ca=found_grid("grid", START).fabric_ca_pem).secrets)
    paths = NodePaths(tmp_path)
    found(paths, "n1", "10.0.0.1", "grid")
    config = one_fabric(paths, load_node(paths), demo)
    assert (config.name, config.core, config.founder, config.grid) == ("n1", False, False, "")
    assert not paths.fabric.exists()


def servers(*silent, **names):
    return {peer: ServerPeer(name, 60.0 if peer in silent else 0.5) for peer, name in names.items()}


THREE = servers("c", a="n1", b="n2", c="n3.1f2e")


@pytest.mark.parametrize(
    ("peers", "cores", "lost"),
    [
        (THREE, {"n1", "n2"}, "c"),
        (servers("c", a="n1", b="n2", c="Server name unknown at this time (peerID: c)"), {"n1", "n2"}, "c"),
        (THREE, {"n1"}, "c"),  # who was not heard of for longest
        (servers(a="n1", b="n2"), {"n1", "n2"}, None),
        (servers(a="n1", b="n2", c="n4"), {"n1", "n2"}, "c"),  # an earlier server of who joins
    ],
)
def test_the_server_of_a_lost_core_node_is_struck_off_when_another_comes(peers, cores, lost):
    assert lost_peer(peers, dict.fromkeys(cores, "demo"), "n4") == lost


def test_nobody_is_struck_off_for_a_fourth_or_while_another_core_node_is_away():
    with pytest.raises(UsageError, match="three core nodes: n1, n2, n3"):
        lost_peer(servers(a="n1", b="n2", c="n3"), dict.fromkeys(("n1", "n2", "n3"), "demo"), "n5")
    with pytest.raises(TryLater, match="core node n4 of VO chem does not answer") as away:
        lost_peer(THREE, {"n1": "demo", "n4": "chem"}, "n5")
    assert away.value.hint == "start it, or if it is lost: xos vo node remove n4 --vo chem", "it may be out of the other VO already"
    with pytest.raises(TryLater, match="core node n2 of VO demo does not answer"):
        lost_peer(servers("b", a="n1", b="n2", c="n3"), dict.fromkeys(("n1", "n2"), "demo"), "n5")


def test_a_server_that_runs_is_not_struck_off_as_another_vo_may_count_on_it():
    with pytest.raises(TryLater, match="node n3 still carries the fabric"):
        lost_peer(servers(a="n1", b="n2", c="n3"), dict.fromkeys(("n1", "n2"), "demo"), "n4")


@pytest.mark.parametrize("runs", [True, False])
def test_a_server_of_which_a_new_leader_has_not_heard_is_asked_whether_it_runs(runs):
    rows = [{"peer": "a", "name": "n1", "active": 700_000_000}, {"peer": "c", "name": "n3", "active": 0}]  # as nats-server 2.15.1 tells of both

    class Fabric:
        async def request(self, *_asked):
            return json.dumps({"data": {"meta_cluster": {"peer": "b", "leader": "n2", "replicas": rows}}}).encode()

        async def gather(self, *_asked):
            return [json.dumps({"server": {"name": name, "id": name}}).encode() for name in ("n1", "n2", *["n3"] * runs)]

    peers = asyncio.run(SystemAccount(Fabric(), None).peers())
    assert {one.name: one.is_heard for one in peers.values()} == {"n1": True, "n2": True, "n3": runs}
    assert can_spare(peers, "a") is runs


class Servers:
    """The system account of a fabric whose n2 is dead for a while."""

    def __init__(self, dead_s):
        self.dead_s, self.struck = dead_s, []

    async def peers(self):
        silent_s = 60.0 if asyncio.get_running_loop().time() < self.dead_s else 0.0
        return {peer_id(name): ServerPeer(name, silent_s * (name == "n2")) for name in ("n1", "n2", "n3")}

    async def strike_off(self, peer):
        self.struck.append((peer, asyncio.get_running_loop().time()))


def test_a_core_node_that_was_taken_out_keeps_its_vote_while_another_one_is_dead(tmp_path, monkeypatch):
    monkeypatch.setattr(growing, "carries", lambda *_of: True)
    monkeypatch.setattr(growing, "load_grid", lambda *_of: None)
    monkeypatch.setattr(growing, "write_config", lambda *_of: None)
    monkeypatch.setattr(growing.daemons, "server_config", lambda *_of: None)
    config = NodeConfig(name="n3", address="10.0.0.3", core=True, routes=["10.0.0.1:7603"], vos=["demo"])
    system = Servers(dead_s=100)
    after = run_virtual(growing.give_place_up(NodePaths(tmp_path), config, {"demo": SimpleNamespace(is_out=True)}, system))
    assert after.relays
    [(peer, at_s)] = system.struck
    assert peer == peer_id("n3")
    assert 100 <= at_s < 110


@pytest.mark.parametrize(
    ("cluster", "held", "whole"),
    [
        ({}, {"n1": 9, "n2": 9, "n3": 9}, True),
        ({}, {"n1": 9, "n2": 9, "n3": 10}, True),
        ({}, {"n1": 9, "n2": 9, "n3": 8}, False),
        ({}, {"n1": 9, "n2": 9}, False),
        ({"desired": {}}, {"n1": 9, "n2": 9, "n3": 9}, False),
        ({"replicas": [{"current": True}]}, {"n1": 9, "n2": 9, "n3": 9}, False),
    ],
)
def test_a_stream_is_whole_when_three_servers_with_a_vote_have_its_last_message(cluster, held, whole):
    info = {"state": {"messages": 5, "last_seq": 9}, "cluster": {"leader": "n1", "replicas": [{"current": True}] * 2} | cluster}
    assert is_whole(info, held) is whole
    assert is_whole(info | {"state": {"messages": 0, "last_seq": 9}}, {}) is not bool(cluster)


def test_servers_are_known_by_the_ids_that_they_have_among_themselves():
    assert peer_id("n1") == "fjFyEjc1"  # as nats-server 2.15.1 tells it


def test_who_is_asked_is_who_carries_the_fabric():
    assert carriers([], ["n1"]) == ["n1"]
    assert carriers(["n1"], ["n1", "n2"]) == ["n1"], "a candidate is none yet"
    assert carriers(["n1"], ["n1", "n2", "n3"]) == ["n1", "n2", "n3"]
    assert carriers(["n1", "n2", "n3"], ["n2", "n3"]) == ["n2", "n3"]


def test_a_core_node_carries_the_vos_whose_issuing_keys_it_has(tmp_path):
    paths = NodePaths(tmp_path)
    save(paths.private / "vo" / "demo", found_vo("demo", START).secrets)
    assert [carries(paths, FOUNDER, name) for name in ("demo", "chem")] == [True, False]


@pytest.mark.parametrize("is_out", [True, False])
def test_a_core_node_that_was_taken_out_serves_the_vo_no_more(monkeypatch, is_out):
    async def give_place_up(_paths, config, *_more):
        return config

    monkeypatch.setattr(revocations, "load_node", lambda _paths: FOUNDER)
    monkeypatch.setattr(growing, "give_place_up", give_place_up)
    ended = []
    node = MagicMock(config=FOUNDER, gate=SimpleNamespace(remove=ended.append), spawn=lambda work, name: (ended.append(name), work.close()))
    availability = SimpleNamespace(leaving=set(), why_closed=lambda _vo: "")
    jobs = SimpleNamespace(free=1, running_count=0, ledger=SimpleNamespace(summary=lambda _vo: None), facts=lambda _vo: {"cpus": 2})
    ssh = SimpleNamespace(port=lambda _vo: 1)
    revoking = revocations.Revocations(node, jobs=jobs, availability=availability, core=MagicMock(), ssh=ssh, seats=None)
    advertising = DiscoveryService(
        node,
        jobs=jobs,
        availability=availability,
        reachability=SimpleNamespace(relays=lambda _vo: []),
        reservations=SimpleNamespace(why_taken=lambda _vo: ""),
        ssh=ssh,
    )
    demo = SimpleNamespace(vo="demo", secrets="keys", nodes={}, site_size=1, sites={}, member="", personal={}, is_out=is_out, stop_managing=lambda: ended.append("manager"))
    asked = SimpleNamespace(data=msgspec.msgpack.encode({"where": None}))

    async def work():
        await revoking._taken_out(demo)
        return await advertising._answer(demo, asked)

    answer = asyncio.run(work())
    assert (answer is None, ended, availability.leaving) == ((True, ["end the programs of demo", "demo", "manager"], {"demo"}) if is_out else (False, [], set()))


def test_agents_reach_their_programs_while_the_grid_grows(monkeypatch, tmp_path):
    done = []

    async def port_opens(*_words):
        done.append("port")

    async def grow(_paths, config, _vos):
        done.append("follows jobd" if "follow jobd" in started else "")
        assert not node.opened.is_set(), "what the VO's services write now is lost"
        done.append("grown")
        return config

    started = []
    monkeypatch.setattr(growing, "grow", grow)
    monkeypatch.setattr(growing, "noted", lambda _paths: ["n2", "n3"])
    node = MagicMock(config=FOUNDER, vos={}, opened=asyncio.Event(), paths=NodePaths(tmp_path), listen=port_opens)
    node.spawn = lambda work, name: (started.append(name), work.close())
    monkeypatch.setattr(xosd.vo_purge, "finish_marked", lambda _paths: None)
    monkeypatch.setattr(xosd, "Node", lambda _paths, _refresh: node)
    monkeypatch.setattr(xosd, "Features", lambda *_words: MagicMock(components=[Quorum(node), Background("follow jobd", None)]))
    asyncio.run(xosd.Xosd(tmp_path)._start())
    assert done == ["port", "follows jobd", "grown"]
    assert node.opened.is_set()


@pytest.mark.parametrize("is_out", [True, False])
def test_a_core_node_serves_the_vo_when_the_grid_has_grown_and_manages_if_it_is_in(is_out, monkeypatch):
    done = []

    async def called(*_words):
        done.append("asked")

    monkeypatch.setattr("xtreemos.node.core.old_logins.before_serving", called)

    async def work():
        demo = MagicMock(is_out=is_out, vo="demo", serve_core=called, _manage=lambda _manager: "manager")
        demo.fabric.wait_connected = called
        demo.manage = lambda spawn: VoRuntime.manage(demo, spawn)
        node = MagicMock(opened=asyncio.Event())
        node.spawn = lambda work, _name: done.append("manager") if work == "manager" else work.close()
        serving = asyncio.create_task(CoreService._serve(MagicMock(_node=node, system=SimpleNamespace(check_safe=called)), demo))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert not done
        node.opened.set()
        await serving

    asyncio.run(work())
    assert done == ["asked"] * 4 + ["manager"] * (not is_out)
