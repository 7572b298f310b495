"""A member who fills one of xosd's tables gets the error, and other members still get entries."""

import asyncio
import os
import socket
from types import SimpleNamespace

import pytest

from xtreemos.errors import TryLater
from xtreemos.foundation.ipc.untrusted_sockets import discard
from xtreemos.node.jobs import descriptors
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
