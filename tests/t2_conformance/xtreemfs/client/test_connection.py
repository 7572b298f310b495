"""Claims about how long a mount waits for a server."""

from __future__ import annotations

import asyncio
import errno

import pytest

from kits.virtualtime import run_virtual
from xtreemos.fabric import rpc
from xtreemos.xtreemfs.client.session.connection import GRACE_S, NONE, Link, asked, in_time, patient
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.mrc.errors import Replaced, StoreBroken
from xtreemos.xtreemfs.protocol import Forget


def test_who_has_waited_long_for_a_lease_waits_less_for_the_bytes():
    async def scenario():
        loop = asyncio.get_running_loop()
        never = loop.create_future()
        begun = loop.time()
        with pytest.raises(FuseError) as refused:
            await in_time(begun + 0.05, patient(lambda: asyncio.shield(never), begun + 15))
        assert refused.value.errno == errno.ETIMEDOUT
        assert loop.time() - begun < GRACE_S + 1
        assert asyncio.current_task().cancelling() == 0

        soon = asyncio.ensure_future(asyncio.sleep(0.1, "bytes"))
        assert await in_time(loop.time() + 0.05, patient(lambda: asyncio.shield(soon), loop.time() + 15)) == "bytes"

    run_virtual(scenario())


@pytest.mark.log_warnings("did not answer")
def test_each_call_has_its_own_deadline_though_they_share_a_timer(tmp_path):
    async def scenario():
        held = []
        server = await rpc.serve_unix(
            tmp_path / "s", {"hold": rpc.Prompt(held.append), "free": rpc.Prompt(lambda _call: held[0].answer(None))}
        )
        link = Link("the server", lambda: rpc.connect_unix(tmp_path / "s"))
        patiently = asyncio.ensure_future(link.call("hold", Forget(()), NONE))
        while not held:
            await asyncio.sleep(0)
        for _ in range(2):  # the second is armed after the first has gone off
            with pytest.raises(FuseError) as refused:
                await link.call("hold", Forget(()), NONE, deadline_s=0.05)
            assert refused.value.errno == errno.ETIMEDOUT
        assert not patiently.done()
        with pytest.raises(FuseError):
            await link.call("free", Forget(()), NONE, deadline_s=0.05)
        assert await patiently is None
        await link.close()
        await server.close()

    asyncio.run(scenario())


@pytest.mark.log_warnings("did not answer|cannot be reached")
def test_a_server_that_says_nothing_is_waited_for_once(tmp_path, monkeypatch, caplog):
    """Its process is frozen, say, or its disk: connections stand, and new ones are made. Who asked before that was known waits on."""
    for name, seconds in (("DEADLINE_S", 0.5), ("DOUBT_S", 0.1), ("AGAIN_S", 0.01), ("SETTLE_S", 0.2)):
        monkeypatch.setattr(f"xtreemos.xtreemfs.client.session.connection.{name}", seconds)
    frozen = asyncio.Event()

    async def work(_call):
        while frozen.is_set():
            await asyncio.sleep(0.01)

    async def scenario():
        loop = asyncio.get_running_loop()
        server = await rpc.serve_unix(tmp_path / "s", {"work": work})
        ask = lambda peer: peer.call("work")  # noqa: E731
        link = Link("the server", lambda: rpc.connect_unix(tmp_path / "s"), greet=ask, probe=ask)

        async def refused():
            with pytest.raises(FuseError) as failure:
                await link.call("work", Forget(()), NONE, deadline_s=0.5)
            assert failure.value.errno == errno.ETIMEDOUT

        await link.call("work", Forget(()), NONE)
        frozen.set()
        begun = loop.time()
        first = asyncio.ensure_future(refused())
        await asyncio.sleep(0.3)
        await asyncio.gather(first, refused())
        for _another in range(4):
            await refused()
        assert loop.time() - begun < 2, "they waited one after the other"
        assert len(caplog.messages) == len(set(caplog.messages)) < link.failures, "one line for all whom it has not answered"
        frozen.clear()
        await link.wait_up()
        await link.call("work", Forget(()), NONE)

        frozen.set()
        first = asyncio.ensure_future(refused())
        await asyncio.sleep(0.3)
        patient = asyncio.ensure_future(link.call("work", Forget(()), NONE, deadline_s=5))
        await first
        await refused()
        frozen.clear()
        await patient
        frozen.set()
        asyncio.get_running_loop().call_later(0.3, frozen.clear)
        await link.call("work", Forget(()), NONE)  # it was well meanwhile: it has the time of any other again
        await link.close()
        await server.close()

    asyncio.run(scenario())


def test_who_had_a_signal_still_hears_an_answer_that_comes_soon(tmp_path):
    async def scenario():
        held = []
        server = await rpc.serve_unix(tmp_path / "s", {"hold": rpc.Prompt(held.append)})
        link = Link("the server", lambda: rpc.connect_unix(tmp_path / "s"))
        asking = asyncio.ensure_future(link.call("hold", Forget(()), NONE))
        while not held:
            await asyncio.sleep(0)
        asking.cancel()
        await asyncio.sleep(0)
        held[0].answer(None)
        assert await asking is None
        await link.close()
        await server.close()

    asyncio.run(scenario())


def test_a_program_hears_nothing_of_a_server_where_too_much_of_its_mount_waits(tmp_path, monkeypatch):
    monkeypatch.setattr("xtreemos.xtreemfs.client.session.connection.AGAIN_S", 0.001)
    answers = []

    async def busy(_call):
        answers.append(None)
        if len(answers) % 3:
            raise FsError(errno.EAGAIN)
        return len(answers)

    async def scenario():
        server = await rpc.serve_unix(tmp_path / "s", {"work": busy})
        link = Link("the server", lambda: rpc.connect_unix(tmp_path / "s"))
        assert await link.call("work", Forget(()), int) == 3
        assert await asked(await link.wait_peer(), "work", Forget(())) == 6
        await link.close()
        await server.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("ending", [Replaced("n3"), StoreBroken("the disk has failed")], ids=lambda error: error.code)
def test_a_server_that_is_about_to_exit_refuses_nothing_and_its_successor_is_asked(tmp_path, ending):
    async def fail(_call):
        raise ending

    async def refuse(_call):
        raise FsError(errno.EEXIST)

    async def work(_call):
        return 7

    async def scenario():
        old = await rpc.serve_unix(tmp_path / "old", {"work": fail, "refuse": refuse})
        new = await rpc.serve_unix(tmp_path / "new", {"work": work})
        places = iter(["old", "new"])
        link = Link("the server", lambda: rpc.connect_unix(tmp_path / next(places)))
        with pytest.raises(FuseError) as refused:
            await link.call("refuse", Forget(()), NONE)
        assert refused.value.errno == errno.EEXIST
        first = link.peer
        assert await link.call("work", Forget(()), int) == 7
        assert first.is_lost, "leases, releases and locks on that connection are repeated too"
        await link.close()
        await old.close()
        await new.close()

    asyncio.run(scenario())
