"""The relay joins members of a VO to its nodes that have a line there, and nobody else."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from types import SimpleNamespace

import pytest

from xtreemos.errors import TryLater, XosError
from xtreemos.fabric import meeting
from xtreemos.fabric.caller import Caller
from xtreemos.node.address.relay import EACH_MAX, Allowance, Relay
from xtreemos.vo.client.relay_client import first_of

NODE, ALICE = Caller("node", vo="demo", name="n3"), Caller("user", vo="demo", name="alice", address="10.0.0.7")


def call(relay, caller, method, events=None, **params):
    peer = SimpleNamespace(lost=asyncio.get_running_loop().create_future())
    return relay.methods()[method](SimpleNamespace(caller=caller, method=method, params=params, peer=peer, send_event=events and events.put_nowait))


@contextlib.asynccontextmanager
async def with_line():
    relay, events = Relay(lambda vo: 1 << 30 if vo == "demo" else 0), asyncio.Queue()
    line = asyncio.ensure_future(call(relay, NODE, "relay.line", events))
    assert await events.get() == {"type": "open"}
    yield relay, events, line
    line.cancel()
    await asyncio.wait([line])


async def show(relay, ticket):
    ours, theirs = socket.socketpair()
    theirs.setblocking(False)
    ours.sendall(meeting.MARK + ticket)
    try:
        await relay.take(theirs)
    except OSError:
        ours.close()
        theirs.close()
        raise
    return await asyncio.open_connection(sock=ours)


@pytest.mark.guard
def test_a_ticket_is_good_once_and_connections_end_with_the_nodes_line():
    async def scene():
        async with with_line() as (relay, events, line):
            ticket = (await call(relay, ALICE, "relay.open", node="n3", door="ssh"))["ticket"]
            told = await events.get()
            assert (told["door"], told["address"]) == ("ssh", "10.0.0.7")
            (caller, out), (node, back) = await show(relay, ticket), await show(relay, told["ticket"])
            for wrong in (ticket, bytes(meeting.TICKET_BYTES)):
                with pytest.raises(ConnectionRefusedError):
                    await show(relay, wrong)
            out.write(b"hello")
            assert await node.readexactly(6) == meeting.JOINED + b"hello"
            line.cancel()
            assert await caller.read() == meeting.JOINED
            out.close()
            back.close()

    asyncio.run(scene())


@pytest.mark.guard
@pytest.mark.parametrize(
    ("caller", "method", "params", "code"),
    [
        (ALICE, "relay.line", {}, "not-for-you"),
        (Caller("node", vo="other", name="n3"), "relay.line", {}, "try-later"),
        (Caller("anonymous", vo="demo"), "relay.open", {"node": "n3", "door": "rpc"}, "not-for-you"),
        (Caller("user", vo="other", name="alice"), "relay.open", {"node": "n3", "door": "rpc"}, "no-connection"),
        (ALICE, "relay.open", {"node": "n3", "door": 22}, "usage"),
    ],
)
def test_others_are_refused(caller, method, params, code):
    async def scene():
        async with with_line() as (relay, _events, _line):
            with pytest.raises(XosError) as refused:
                await call(relay, caller, method, **params)
            return refused.value.code

    assert asyncio.run(scene()) == code


@pytest.mark.guard
def test_one_caller_does_not_take_all_connections_of_a_node():
    async def scene():
        async with with_line() as (relay, _events, _line):
            for _ in range(EACH_MAX):
                await call(relay, ALICE, "relay.open", node="n3", door="rpc")
            with pytest.raises(XosError, match="too many"):
                await call(relay, ALICE, "relay.open", node="n3", door="rpc")
            assert await call(relay, Caller("user", vo="demo", name="bob"), "relay.open", node="n3", door="rpc")

    asyncio.run(scene())


@pytest.mark.guard
def test_a_few_callers_together_leave_connections_for_another():
    async def scene():
        async with with_line() as (relay, _events, _line):
            for name in "abcd":
                with contextlib.suppress(TryLater):
                    while True:
                        await call(relay, Caller("user", vo="demo", name=name), "relay.open", node="n3", door="rpc")
            assert await call(relay, ALICE, "relay.open", node="n3", door="rpc")

    asyncio.run(scene())


def test_bytes_are_kept_to_their_rate_and_a_long_rest_saves_up_little():
    allowance, now_s = Allowance(1000), 500.0
    for _ in range(100):
        now_s += allowance.spend(100, now_s)
    assert (now_s, allowance.carried_bytes) == (pytest.approx(509.75), 10_000)


def test_the_first_way_that_works_is_taken_and_the_others_are_given_up():
    async def scene():
        async def refused():
            raise XosError("no")

        async def good():
            return "way"

        assert await first_of([asyncio.Event().wait, refused, good]) == "way"
        with pytest.raises(XosError):
            await first_of([refused, refused])
        await asyncio.sleep(0)
        assert len(asyncio.all_tasks()) == 1

    asyncio.run(scene())
