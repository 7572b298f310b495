"""The manager of a large fabric judges as many nodes at 200 as at 20, and misses none that fits."""

import math
import random
from collections import Counter

import pytest

from kits import manager
from kits.manager import Bench, answer_of, job_name
from xtreemos.aem.detached import model
from xtreemos.aem.detached.model import Cause, Ended, FactChanges, ReportReply, State
from xtreemos.aem.discovery.need import ANSWER, ANYBODY, LISTING, SOME, VISITS, Need, Question
from xtreemos.aem.jobspec import Data
from xtreemos.aem.manager import node_directory
from xtreemos.aem.manager.state import node_facts, placement
from xtreemos.aem.manager.state.attribute_groups import Groups
from xtreemos.aem.scheduling.model import Resources
from xtreemos.foundation import query
from xtreemos.foundation.values import attested_attributes
from xtreemos.node.detached.recent_users import PRESENT_S, RecentUsers

sizes = pytest.mark.parametrize("size", [20, 200])


class Grid(Bench):
    def __init__(self, size, slots=4):
        super().__init__(matches=lambda where, said: attested_attributes.may_match(query.parse(where), said))
        self.facts = {f"n{at}": {"node": f"n{at}", "tags": [], ANSWER: {"port": 1}} for at in range(size)}
        self.slots = dict.fromkeys(self.facts, slots)
        self.second()
        self.second()

    def report(self, node, ended=(), **changed):
        self.facts[node] |= changed
        return self.beat(node, slots=self.slots[node], facts=dict(self.facts[node]), ended=ended)

    def second(self, without=()):
        self.wait(1)
        for node in self.facts:
            if node not in without:
                self.report(node)

    def find(self, where="", **need):
        return self.machine.directory.answer(Question(where, Need(**need)), self.now_s)

    def cost(self, act):
        """Return how many nodes the table examines, and on how many the scheduler is asked for a verdict."""
        before, judged, verdict = self.machine.table.examined, set(), placement.NodeView.verdict
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(placement.NodeView, "verdict", lambda node, *a, **k: judged.add(node.name) or verdict(node, *a, **k))
            act()
        return self.machine.table.examined - before, len(judged)


@sizes
def test_a_job_costs_a_look_at_sixteen_nodes_and_goes_to_an_idle_one(size):
    grid = Grid(size)
    assert {grid.cost(lambda at=at: grid.submit(at)) for at in range(1, size + 1)} == {(SOME, SOME)}
    assert Counter(row.node for row in grid.rows.values()) == dict.fromkeys(grid.facts, 1)


@sizes
def test_a_rare_or_impossible_job_costs_no_look_at_the_other_nodes(size):
    grid = Grid(size)
    grid.report("n17", tags=["fpga"])
    assert grid.cost(lambda: grid.submit(1, where="tag==fpga")) == (2, 1)
    assert grid.row(1).node == "n17"
    assert grid.cost(lambda: grid.submit(2, cpus=64)) == (0, 3)
    assert "has 8 cores, 64 are wanted" in answer_of(grid.ask("status", jobs=[job_name(2)])).result["jobs"][0]["reason"]


@sizes
def test_a_waiting_line_is_tried_again_only_on_nodes_that_have_changed(size):
    grid = Grid(size, slots=0)
    grid.submit(1)
    grid.submit(2, user="bob")
    reason = answer_of(grid.ask("status", jobs=[job_name(1)])).result["jobs"][0]["reason"]
    assert f"all {size} nodes that match are full" in reason
    assert "it is the turn of alice" in reason
    assert grid.cost(grid.second)[0] == 0
    assert grid.cost(lambda: grid.wait(1)) == (0, 3)
    grid.slots["n13"] = 1
    assert grid.cost(lambda: grid.report("n13")) == (3, 4)
    assert (grid.row(1).node, grid.row(2).state) == ("n13", State.QUEUED)


def test_a_job_finds_the_node_and_the_site_of_its_data():
    grid = Grid(50)
    grid.report("n40", site="far")
    grid.submit(1, data=Data(nodes=("n45",)))
    grid.submit(2, data=Data(sites=("far",)))
    grid.submit(3, data=Data(sites=("it's no word",)))
    assert (grid.row(1).node, grid.row(2).node, grid.row(3).state) == ("n45", "n40", State.PLACED)


@pytest.mark.parametrize("seed", range(3))
def test_no_job_waits_while_a_node_fits(seed):
    grid, dice = Grid(24, slots=1), random.Random(seed)
    wheres = [None, "tag==a", "tag==a or tag==b", "not tag==a", "load<1", "tag!=b and load>=1"]
    for number in range(1, 120):
        grid.submit(number, where=dice.choice(wheres))
        node = dice.choice(list(grid.facts))
        there = [row for row in grid.rows.values() if (row.node, row.state) == (node, State.PLACED)]
        ended = [Ended(row.job, row.attempt, Cause.KILLED) for row in there]
        grid.report(node, ended, tags=dice.sample("abc", 1), load=dice.choice([0.5, 2]))
        used = Counter(row.node for row in grid.rows.values() if row.state is State.PLACED)
        waiting = {grid.records[row.job][0].where for row in grid.rows.values() if row.state is State.QUEUED}
        assert max(used.values(), default=0) <= 1
        assert not [one for one in grid.facts if not used[one] and any(manager.matches(w, grid.facts[one]) for w in waiting)]


def test_groups_leave_out_no_node_that_matches():
    groups, values = Groups(), [0, 1, True, 2.5, "1", "x", "", [], ["x", "y"], None]
    for shift in range(2):
        nodes = {f"n{at}": {"a": one, "b": values[at - 1 - shift]} for at, one in enumerate(values)}
        for name, said in nodes.items():
            groups.put(name, said)
    for text in ("a", "a==1", "a==true", "a>=1", "a==x", "a>w", "a<2 and b", "a==y or b==0", "a and not b"):
        asked = query.parse(text)
        assert set().union(*groups.narrow(asked)) >= {name for name, said in nodes.items() if asked.matches(said)} != set()


@sizes
def test_askers_get_nodes_with_room_first_and_not_all_the_same_ones(size):
    grid = Grid(size)
    assert grid.cost(lambda: grid.find(limit=8)) == (8, 8)
    assert not set(grid.find(limit=8).names) & set(grid.find(limit=8).names)
    assert grid.find(limit=8, prefer=("n3", "gone")).names[0] == "n3"
    grid.slots = dict.fromkeys(grid.slots, 0) | {"n19": 1}
    grid.second()
    assert grid.find(limit=8, prefer=("n3",)).names[:2] == ["n19", "n3"]
    assert len(grid.find(limit=8, resources=Resources(cpus=64, slots=1)).names) == 8, "they say why they refuse"


def test_all_are_asked_in_a_small_fabric_and_while_a_node_of_an_earlier_release_is_up():
    assert Grid(16).find(limit=8).ask_all
    grid = Grid(17)
    assert not grid.find(limit=8).ask_all
    del grid.facts["n1"][ANSWER]
    grid.second()
    assert grid.find(limit=8).ask_all
    for _ in range(6):
        grid.second(without=["n1"])
    assert grid.find().silent == ["n1"]


def test_no_node_makes_queries_go_to_all_by_posing_as_old_once_old_releases_are_out():
    grid = Grid(17)
    del grid.facts["n1"][ANSWER]
    grid.report("n1", release="0.4")
    assert grid.find(limit=8).ask_all
    grid.oldest_release = "0.4"
    assert not grid.find(limit=8).ask_all


@pytest.mark.parametrize("size", [3, 20])
def test_a_node_counts_as_up_until_a_stall_cannot_explain_its_silence(size):
    def up(of, only=None):
        return set(of.answer(Question(need=Need(only=only), wants_up=True), grid.now_s).up)

    grid = Grid(size)
    new = node_directory.Directory(grid.machine.table, lambda: ["n0", "off"], grid.now_s)
    for _ in range(int(node_directory.DOWN_S)):
        assert (up(grid.machine.directory), up(new)) == (set(grid.facts), {"n0", "off"})
        grid.second(without=["n1"])
    assert up(grid.machine.directory, ("n0", "n1", "unknown")) == up(new) == {"n0"}


def test_a_new_manager_gives_no_list_until_every_node_could_have_reported():
    grid = Grid(20)
    new = node_directory.Directory(grid.machine.table, lambda: [*grid.facts, "off"], grid.now_s)
    assert new.answer(Question(), grid.now_s).is_early
    assert new.answer(Question("tag==x"), grid.now_s + model.AWAY_S).silent == ["off"]


def test_a_service_and_a_user_are_found_before_the_facts_of_their_node_name_them():
    grid = Grid(20)
    grid.submit(1, service="web")
    assert grid.find("services==web", limit=8).names == grid.find("services").names == [grid.row(1).node]
    visits = RecentUsers({"bob": 500.0})
    visits.note("carol", 1000.0)
    grid.report("n7", **{VISITS: visits.told(1000.0)})
    assert grid.find("users==carol").names == grid.find(visitor=ANYBODY).names == ["n7"]
    assert [grid.find(visitor="bob", since_at=at).names for at in (0.0, 501.0, None)] == [["n7"], [], []]
    grid.report("n7", **{VISITS: visits.told(1000.0 + PRESENT_S)})
    assert (grid.find("users==carol").names, grid.find(visitor="carol", since_at=0.0).names) == ([], ["n7"])


@pytest.mark.parametrize("value", [{"a": {}}, [[1]], b"x", "x'", math.nan, -1, None, [1, True, 1.0], "x" * 500_000], ids=range(9))
def test_malformed_facts_of_one_node_break_no_answer(value):
    grid = Grid(20)
    names = ("users", "services", "memory", "tags", "program_set", "cpus", VISITS)
    grid.report("n1", **dict.fromkeys(names, value))
    grid.submit(1, where="cpus>=1 or tags>a or node", memory_bytes=1 << 40)
    for need in ({}, {"limit": 20}, {"limit": 3, "distinct": True}, {"visitor": "bob"}):
        grid.find("cpus>=1 or users>a", **need)
    page = grid.machine.directory.answer(Question(need=LISTING), grid.now_s)
    assert len(page.rows) + len(page.names) == 20
    assert len(model.encode(page)) < model.MESSAGE_BYTES_MAX
    grid.report("n1", **dict.fromkeys(names, 1))
    assert grid.find("cpus==1").names == ["n1"]


def test_a_node_sends_only_the_facts_that_have_changed_noticeably():
    teller, known = node_facts.Teller(), [-1, {}]

    def report(said, now_s=0.0, *, is_answered=True):
        told = teller.tell(int(now_s), said, dict, now_s)
        if (taken := node_facts.received(*known, told)) is not None:
            known[:] = told.facts_id, taken
        if is_answered:
            teller.hear(ReportReply(1, want_facts=known[0] != told.facts_id, is_large=True))
        return told[1:]

    said = {"load": 0.1, "memory_free": 1000, "console": "x"}
    assert report(said) == (said, None)
    assert report(said | {"load": 0.2, "memory_free": 990}, 2) == (None, None)
    assert report({"load": 3.0, "memory_free": 990}, 4) == (None, FactChanges(0, {"load": 3.0}, ["console"]))
    report(said := {"load": 3.0, "memory_free": 990}, node_facts.EXACT_S)
    assert known[1] == said
    report(said | {"users": ["alice"]}, is_answered=False)
    assert [report(said), report(said), known[1]] == [(None, None), (said, None), said]


def test_the_running_jobs_of_one_user_leave_room_for_others(monkeypatch):
    monkeypatch.setattr(model, "USER_JOBS_MAX", 3)
    grid = Grid(2)
    for number in range(1, 6):
        grid.submit(number, user="alice" if number < 5 else "bob")
    assert [grid.row(number).reason for number in (3, 4, 5)] == ["", "a user may have 3 jobs that did not end", ""]


def test_odd_digits_and_deep_nesting_do_not_stop_the_manager():
    grid = Grid(20)
    grid.report("n1", kernel="9" * 5000)
    grid.report("n2", kernel="²")
    grid.submit(1, where="node>'²'")
    assert (grid.find("kernel>6.18").names, grid.find("node>'²'").names) == (["n1"], [])
    with pytest.raises(model.BadMessage):
        model.decode(b"\x81\xa1x" + b"\x91" * 500_000 + b"\x01", Question)
    deep = model.decode(b"\x81\xa1x" * 100 + b"\x01", dict)
    assert node_facts.received(0, {}, node_facts.Telling(1, {ANSWER: deep})) == {}


def test_a_long_query_is_left_to_the_nodes_and_a_job_with_one_costs_one_look_at_each():
    grid = Grid(20)
    where = f"({' or '.join(f'node>a{at}' for at in range(200))}) and not node"
    assert grid.find(where).ask_all
    assert grid.find(gpu_query=" or ".join("a" * 40), limit=1).ask_all
    assert grid.cost(lambda: grid.submit(1, where=where))[0] <= 2 * 20


def test_free_capacity_leaves_out_full_and_silent_nodes_and_what_jobs_have_booked():
    grid = Grid(3)
    grid.slots["n0"] = 0
    for _ in range(int(model.AWAY_S) + 1):
        grid.second(without=["n1"])
    [(said, before)] = grid.machine.directory.free_capacity()
    assert (said["node"], before.cpus) == ("n2", 8)
    grid.submit(1, memory_bytes=1 << 30)
    [(_said, after)] = grid.machine.directory.free_capacity()
    assert before - after == Resources(memory_bytes=1 << 30, slots=1)


def test_removed_nodes_leave_the_table_and_a_new_machine_can_take_a_name():
    grid = Grid(40)
    grid.submit(1, where="node==n39", retry=1)
    grid.submit(2, where="tags==rare")  # it gets a sieve
    grid.removed.update(gone := [f"n{at}" for at in range(20, 40)])
    grid.second(without=gone)
    assert grid.machine.statistics()["nodes"] == 40, "children of lost attempts may still act there"
    for _ in range(30):
        grid.second(without=gone)
    table = grid.machine.table
    assert {len(one) for one in (table.nodes, table.live, table.expected, table.groups.by_word("node"))} == {20}
    assert (grid.machine.statistics()["nodes"], grid.row(1).state) == (20, State.QUEUED)
    grid.removed.remove("n39")
    grid.beat("n39", store="another", facts=grid.facts["n39"])
    grid.wait(1)
    assert (grid.row(1).node, grid.row(1).store, grid.row(1).attempt) == ("n39", "another", 2)


def test_a_new_manager_calls_no_node_silent_before_all_could_report():
    grid = Grid(20)
    asked = ["n1", "n2", "unknown"]
    assert grid.machine.directory.silent_among(asked, grid.now_s) is None
    for _ in range(10):
        grid.second(without=["n2"])
    assert grid.machine.directory.silent_among(asked, grid.now_s) == {"n2", "unknown"}
