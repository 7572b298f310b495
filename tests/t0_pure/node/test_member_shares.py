"""A member who fills one of xosd's tables gets the error, and other members still get entries."""

import asyncio
import os
import socket
import threading
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from xtreemos.aem.checkpoint_rules import Schedule
from xtreemos.errors import TryLater
from xtreemos.foundation.ipc.untrusted_sockets import discard
from xtreemos.node.checkpoint import periodic
from xtreemos.node.checkpoint.image import tmp_watch
from xtreemos.node.folders import probes
from xtreemos.node.jobs import descriptors
from xtreemos.node.parts import service as parts
from xtreemos.node.services import serving
from xtreemos.node.ssh import sshd


def test_deposits_of_descriptors(monkeypatch):
    monkeypatch.setattr(descriptors, "TICKETS_MAX", 10)

    async def scenario(fd):
        deposits = descriptors.Deposits({})

        async def deposit(uid):
            call = SimpleNamespace(fds=[fd] * 3, caller=SimpleNamespace(uid=uid))
            return (await deposits.methods()["fds.deposit"](call))["ticket"]

        *tickets, refusal = await asyncio.gather(*(deposit(1) for _ticket in range(10)), return_exceptions=True)
        assert isinstance(refusal, TryLater)
        for ticket in [*tickets, await deposit(2)]:
            discard(deposits.take(ticket))
        discard(deposits.take(await deposit(1)))

    with open(os.devnull, "rb") as null:
        asyncio.run(scenario(null.fileno()))


def test_connections_to_jobs(monkeypatch):
    monkeypatch.setattr(serving, "CONNECTIONS_MAX", 10)

    async def scenario(address):
        node, over = serving.Serving(SimpleNamespace(live={}, node="n1"), {}), asyncio.Event()

        async def confirm():
            await over.wait()
            return False

        users = ["alice"] * 10 + ["bob"]
        calls = [
            node.carry(None, f"job{at}", None, address, member=("demo", user), confirm=confirm) for at, user in enumerate(users)
        ]
        results = asyncio.gather(*calls, return_exceptions=True)
        await asyncio.sleep(0)
        over.set()
        assert [isinstance(result, TryLater) for result in await results] == [False] * 9 + [True, False]
        assert await node.carry(None, "job", None, address, member=("demo", "alice"), confirm=confirm) is False

    with socket.create_server(("127.0.0.1", 0), backlog=20) as listener:
        asyncio.run(scenario(listener.getsockname()))


@pytest.mark.parametrize(("count", "has_room"), [(460, True), (461, False)])
def test_ssh_connections(count, has_room):
    doors = SimpleNamespace(connections={pid: SimpleNamespace(vo="demo", user="alice") for pid in range(1, count + 1)})
    assert sshd.SshDoors.has_room(doors, 9999, "demo", "alice") == has_room
    assert sshd.SshDoors.has_room(doors, 1, "demo", "alice"), "sshd asks several times about one login"
    assert sshd.SshDoors.has_room(doors, 9999, "demo", "bob")


def test_relayed_links_between_parts():
    async def scenario():
        node = parts.Parts(Mock(), {"demo": Mock(**{"reach.is_shut": True})}, Mock())
        over = asyncio.Event()
        carrier = Mock(**{"bypass.accept": lambda *_args: over.wait()})
        node._called = AsyncMock(side_effect=lambda call: (Mock(vo="demo", user=call.user), carrier))
        calls = [node._bypass(MagicMock(user=user)) for user in ["alice"] * parts.RELAYED_BYPASSES_MAX + ["bob"]]
        results = asyncio.gather(*calls, return_exceptions=True)
        await asyncio.sleep(0)
        over.set()
        assert [isinstance(result, TryLater) for result in await results] == [False] * 29 + [True] * 3 + [False]
        assert await node._bypass(MagicMock(user="alice")) == {}

    asyncio.run(scenario())


def test_watches_of_temporary_files():
    live = {f"j{number}": Mock(key=f"j{number}", vo="demo", user="alice") for number in range(tmp_watch.WATCHES_MAX)}
    watches = tmp_watch.TmpWatches(Mock(live=live))
    for job in filter(watches._has_room, live.values()):
        watches.of(job).fd = -1
    assert [watches._has_room(Mock(vo="demo", user=user)) for user in ("alice", "bob")] == [False, True]


def test_probes_of_directories_that_hang():
    revived, folder = threading.Event(), Mock(source="/data", places=["/data"])

    def probe(_folder, cwd):
        if cwd != "/data/bob":
            revived.wait()
        return ""

    async def scenario():
        asking = probes.Probes(probe, answer_s=0)
        try:
            for number in range(probes.WAITING_MAX):
                assert await asking.trouble(folder, f"/data/alice/{number}", 7001) == probes.SILENT
            asking._answer_s = 60
            assert await asking.trouble(folder, "/data/bob", 7002) == ""
        finally:
            revived.set()
            await asyncio.wait([row[0] for row in asking._waiting.values()])

    asyncio.run(scenario())


def test_periodic_checkpoints():
    live = {
        key: Mock(
            key=key,
            vo="demo",
            user=key[:-1],
            state="running",
            is_frozen=False,
            waits_for="",
            exit=None,
            is_leaving=False,
            eviction="",
            added_s=0,
        )
        for key in ("alice1", "alice2", "alice3", "bob1")
    }
    saver = Mock(**{"jobs.live": live, "moments.take_gaps.return_value": ()})
    checkpoints = periodic.PeriodicCheckpoints(saver, Mock(), Mock())
    checkpoints._kept = {key: periodic._Kept(Schedule(due_s=place - 10)) for place, key in enumerate(live)}

    async def scenario():
        checkpoints._save = AsyncMock()
        checkpoints.look()
        await checkpoints._saving.close()

    asyncio.run(scenario())
    assert [key for key, kept in checkpoints._kept.items() if kept.is_saving] == ["alice1", "bob1"]
