"""Which nodes get a connection to a service, what they are shown, and how long a core node's answer counts."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from xtreemos.aem.discovery.answers import Answers
from xtreemos.aem.discovery.dialing import Dialer
from xtreemos.aem.discovery.nodes import Candidate
from xtreemos.errors import PermissionRefused, RemoteError, TryLater, Unreachable
from xtreemos.fabric.rpc import NoSuchMethod
from xtreemos.xtreemfs.errors import TicketRefused


def dial(claiming, found, proofs=(), *, old=()):
    """Return the calls that nodes get. `found` is a core node's answer; the nodes in `old` read tickets only."""
    calls = []

    async def candidates(_where, _node):
        return [Candidate(node, "", 0) for node in claiming]

    async def open_call(node, _method, params):
        calls.append((node, params))
        if node in old and "ticket" not in params:
            raise RemoteError(TicketRefused("the ticket cannot be read").to_wire())
        return SimpleNamespace(receive=lambda: asyncio.sleep(0), close=lambda: None)

    async def ask_core(_method, _params):
        if found is None:
            raise RemoteError(NoSuchMethod("no method service.find").to_wire())
        return {"nodes": found}

    pool = SimpleNamespace(candidates=candidates, open=open_call, forget=lambda _node: None)
    asyncio.run(Dialer(pool, "n9", ask_core)._dial("wiki", proofs, 0.0))
    return calls


def test_a_node_that_claims_a_service_gets_no_connection_unless_the_manager_has_placed_it_there():
    assert dial(["n9", "n2"], ["n2"]) == [("n2", {"name": "wiki"})]
    with pytest.raises(TryLater, match="no job of service wiki runs"):
        dial(["n9"], ["n2"])


def test_a_silent_origin_does_not_void_the_last_answer():
    async def use():
        now, replies = [0.0], [{"nodes": ["n2"]}, *[{"nodes": [], "silent": ["s2"]}] * 2]
        pool = SimpleNamespace(candidates=lambda *_: asyncio.sleep(0, [Candidate("n2", "", 0)]))
        dialer = Dialer(pool, "n9", lambda *_: asyncio.sleep(0, replies.pop(0)))
        dialer._placed = Answers(100.0, lambda: now[0])
        for now[0] in (0, 50):
            assert await dialer._nodes("wiki") == ["n2"]
        now[0] = 101
        with pytest.raises(TryLater, match="site s2 does not say"):
            await dialer._nodes("wiki")

    asyncio.run(use())


def test_under_core_nodes_of_an_earlier_version_the_claim_counts():
    assert dial(["n2"], None) == [("n2", {"name": "wiki"})]


def test_only_a_node_that_reads_no_proof_is_shown_a_ticket():
    proofs = [{"proof": b"p"}, {"ticket": b"t"}]
    assert dial(["n2"], ["n2"], proofs) == [("n2", {"name": "wiki", "proof": b"p"})]
    assert dial(["n2"], ["n2"], proofs, old=["n2"])[1:] == [("n2", {"name": "wiki", "ticket": b"t"})]


def test_the_last_answer_counts_for_a_while_if_no_core_node_answers_and_not_if_one_refuses():
    now, replies = [0.0], []
    answers = Answers(100.0, lambda: now[0])

    async def ask():
        if isinstance(reply := replies.pop(), Exception):
            raise reply
        return reply

    def get(at_s, *reply):
        now[0], replies[:] = at_s, reply
        return asyncio.run(answers.get("key", ask, 10.0))

    assert [get(0, {"n": 1}), get(9), get(10, {"n": 2}), get(109, Unreachable("away"))] == [{"n": 1}, {"n": 1}, {"n": 2}, {"n": 2}]
    with pytest.raises(Unreachable):
        get(110, Unreachable("away"))
    assert get(200, {"n": 3}) == {"n": 3}
    with pytest.raises(RemoteError, match="ended"):
        get(210, RemoteError(PermissionRefused("the job has ended").to_wire()))
    with pytest.raises(Unreachable):
        get(211, Unreachable("away"))
