"""The agent has the home mounted again on its own machine, in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from kits.virtualtime import run_virtual
from xtreemos.aem.agent.__main__ import Agent
from xtreemos.errors import RemoteError
from xtreemos.fabric.rpc import NoConnection


async def home_after(down_s: float, refused_s: float) -> float:
    """Tell when the home is back if the machine goes down at 0 s, is up after `down_s`, and says for `refused_s` more that the home cannot be had."""
    loop = asyncio.get_running_loop()
    lost, alive, back = loop.create_future(), loop.create_future(), loop.create_future()
    peers = [SimpleNamespace(lost=lost)]
    lost.set_result(None)

    async def peer(_node):
        if peers:
            return peers.pop()
        if loop.time() < down_s:
            raise NoConnection("n1 does not answer")
        return SimpleNamespace(lost=alive)

    async def mount_home(_node, _peer):
        if loop.time() < down_s + refused_s:
            raise RemoteError({"code": "home-missing", "message": "its server is away"})
        back.set_result(loop.time())

    agent = SimpleNamespace(home_problem="", pool=SimpleNamespace(peer=peer), tickets=SimpleNamespace(mount_home=mount_home))
    agent.go_by_grid_file = lambda: None
    keeping = asyncio.create_task(Agent._keep_home(agent, "n1"))
    found = await back
    keeping.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await keeping
    return found


@pytest.mark.parametrize("down_s", [3.0, 40.0, 3600.0])
def test_the_home_is_back_a_moment_after_the_machine_however_long_that_was_down(down_s):
    assert run_virtual(home_after(down_s, 0.0)) - down_s < 2


def test_the_home_is_back_some_seconds_after_its_server():
    assert run_virtual(home_after(3.0, 3600.0)) - 3603 < 13
