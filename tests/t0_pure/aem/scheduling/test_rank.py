"""The order in which agents and parallel jobs try nodes, and the reasons that users read."""

from __future__ import annotations

import pytest

from xtreemos.aem.agent.runs.parts.choice import choose
from xtreemos.aem.discovery.nodes import Candidate, NodePool, NoNode
from xtreemos.aem.scheduling.fit import explain
from xtreemos.aem.scheduling.model import ANY_JOB, LedgerSummary, Request, Resources, capacity_of

G = 1 << 30


def answer(name, running=0, free=9, cpus=2, booked_bytes=None):
    """Without `booked_bytes` it is the answer of a node of an earlier version."""
    ledger = None
    if booked_bytes is not None:
        ledger = LedgerSummary(cpus, capacity_of(cpus, 8 * G, running + free), Resources(0, booked_bytes, running))
    return Candidate(name, "10.0.0.1", 1, free=free, running=running, facts={"cpus": cpus, "memory": 8 * G}, ledger=ledger)


def order(pool, nodes, avoid=(), request=ANY_JOB):
    return " ".join(one.node for one in pool.ordered(nodes, avoid, request))


def test_candidates_are_tried_least_loaded_first_and_avoided_ones_last():
    pool, nodes = NodePool(None, None, None), [answer("a", 3), answer("b", 1), answer("c", 3, cpus=4), answer("d", 1, free=0)]
    assert order(pool, nodes) == "b c a d"
    assert order(pool, nodes, {"b"}) == "c a d b"
    pool.started("b")
    assert order(pool, nodes) == "c b a d"


def test_a_node_that_fits_comes_before_a_booked_one_and_that_before_one_that_is_too_small():
    nodes = [answer("small", cpus=1), answer("booked", 1, booked_bytes=6 * G), answer("loaded", 7, booked_bytes=G)]
    pool = NodePool(None, None, None)
    assert order(pool, nodes, request=Request(Resources(2, 4 * G, 1))) == "loaded booked small"
    assert order(pool, nodes) == "small booked loaded"


def test_parts_take_their_booked_nodes_except_one_that_has_just_been_full():
    pool, nodes = NodePool(None, None, None), [answer("a"), answer("b"), answer("c", 1), answer("d", 1)]
    request = Request(Resources(slots=1))
    assert choose(pool, request, nodes, 2, {}, booked={"c", "d"}) == ["c", "d"]
    assert choose(pool, request, nodes, 2, {}, ["d"], booked={"c", "d"}) == ["a", "c"]


@pytest.mark.parametrize(("refused", "full"), [({"a2": "no guests"}, []), ({}, ["a2"])])
def test_a_booking_that_cannot_take_all_parts_does_not_split_the_job_over_networks(refused, full):
    addresses = {"a1": "10.0.1.1", "a2": "10.0.1.2", "b1": "10.0.2.1", "b2": "10.0.2.2"}
    nodes = [Candidate(name, address, 1, free=1) for name, address in addresses.items()]
    request = Request(Resources(slots=1))
    assert choose(NodePool(None, None, None), request, nodes, 2, refused, full, "b1", booked={"a1", "a2"}) == ["b1", "b2"]


def test_a_parallel_job_waits_for_a_busy_node_and_is_told_why_each_other_node_is_out():
    nodes = [answer("a"), answer("busy", 1, booked_bytes=6 * G), answer("b", cpus=1), answer("paused", free=0), answer("c")]
    pool, request = NodePool(None, None, None), Request(Resources(2, 4 * G, 1))
    assert choose(pool, request, nodes, 2, {}) == ["a", "c"]
    assert choose(pool, request, nodes, 2, {"c": "no guests"}).text == (
        "the job wants 2 nodes at once, and 1 can take it now (busy: it has booked 6G of its 8G of memory, 4G more are wanted)"
    )
    assert choose(pool, request._replace(reservation="r"), nodes, 2, {"c": "no guests"}) == ["busy", "a"], "the node alone knows"
    assert choose(pool, request, [*nodes, answer("d")], 2, {}, ["a"]) == ["c", "d"]
    assert choose(pool, request, nodes, 2, {}, ["c"]) == ["c", "a"]
    with pytest.raises(NoNode, match="wants 2 nodes, and 1 can"):
        choose(pool, request, [answer("a"), answer("a")], 2, {})
    with pytest.raises(NoNode) as refused:
        choose(pool, request, nodes, 3, {"c": "no guests"})
    assert refused.value.message == (
        "the job wants 3 nodes, and 3 of 5 cannot take it; c: no guests; b: it has 1 cores, 2 are wanted; paused: it takes no new jobs now"
    )


def test_the_reasons_of_a_thousand_nodes_make_one_short_line():
    line = explain((f"n{number}", f"reason {min(number, 9) // 2}") for number in reversed(range(1000)))
    assert (
        line
        == "n999, n998, n997 and 989 more: reason 4; n7, n6: reason 3; n5, n4: reason 2; n3, n2: reason 1; n1, n0: other reasons"
    )
