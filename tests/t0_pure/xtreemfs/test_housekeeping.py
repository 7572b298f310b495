"""A loop that fails goes on, after pauses that grow, and holds up no other."""

import asyncio
import itertools

import pytest

from kits.virtualtime import run_virtual
from xtreemos.xtreemfs.housekeeping import PAUSE_S, PAUSE_S_MAX, Housekeeping


@pytest.mark.log_warnings("the one that fails had an internal error")
def test_a_loop_that_fails_is_begun_again_after_pauses_that_grow():
    async def scene():
        loop, begun, rounds = asyncio.get_running_loop(), [], []
        housekeeping = Housekeeping()

        async def failing():
            begun.append(loop.time())
            raise OSError("no room")

        async def working():
            while True:
                await asyncio.sleep(1.0)
                rounds.append(loop.time())

        housekeeping.keep("the one that fails", failing)
        housekeeping.keep("the other", working)
        await asyncio.sleep(60.0)
        await housekeeping.close()
        return begun, len(rounds), housekeeping.errors

    begun, rounds, errors = run_virtual(scene())
    pauses = [after - before for before, after in itertools.pairwise(begun)]
    assert pauses[:3] == [PAUSE_S, 2 * PAUSE_S, 4 * PAUSE_S]
    assert pauses[-1] == PAUSE_S_MAX
    assert rounds >= 59
    assert errors == len(begun)


@pytest.mark.log_warnings("it had an internal error")
def test_a_loop_that_had_recovered_is_begun_again_soon():
    async def scene():
        loop, begun = asyncio.get_running_loop(), []
        housekeeping = Housekeeping()

        async def failing():
            begun.append(loop.time())
            await asyncio.sleep(0 if len(begun) < 5 else 100.0)
            raise OSError("no room")

        housekeeping.keep("it", failing)
        await asyncio.sleep(150.0)
        await housekeeping.close()
        return begun

    begun = run_virtual(scene())
    assert begun[5] - begun[4] == 100.0 + PAUSE_S
