"""The TLS listener of an exposed service, on the event loop that the daemon uses."""

import asyncio
import socket
import ssl
import subprocess
from types import SimpleNamespace

import pytest
import uvloop

from xtreemos.node.config import Exposed
from xtreemos.node.services.exposing import Door
from xtreemos.vo.model import Service

pytestmark = pytest.mark.needs("openssl")

PIECES = [b"head\n", bytes(1 << 20), b"tail\n"]


async def answer(wire, _name):
    for piece in PIECES:
        await wire.write(piece)
    wire.end()


def read_all(sock, chain):
    with (
        ssl.create_default_context(cafile=chain).wrap_socket(sock, server_hostname="localhost") as line,
        line.makefile("rb") as file,
    ):
        return file.read()


def exposed_in(tmp_path):
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=localhost -keyout key -out chain"
    subprocess.run(make.split(), cwd=tmp_path, check=True, capture_output=True)
    return Exposed(service="wiki", user="alice@demo", port=8443, certificate=str(tmp_path / "chain"), key=str(tmp_path / "key"))


def test_the_door_of_an_isolated_vo_drops_its_connections_and_takes_no_new_one(tmp_path):
    record = Service(name="wiki", user="alice", port=80, share="world", number=1, job="")
    vo, joined = SimpleNamespace(public={"service.wiki": record.to_bytes()}, is_isolated=False), asyncio.Event()

    async def hold(_wire, _name):
        joined.set()
        await asyncio.Event().wait()

    async def ask():
        door, (ours, theirs) = Door(exposed_in(tmp_path), {"demo": vo}, lambda _vo: SimpleNamespace(join=hold)), socket.socketpair()
        theirs.settimeout(30)  # else a connection that is not dropped holds the reading thread, and pytest, for ever
        door._taken(ours, ("192.0.2.1", 1))
        reading = asyncio.ensure_future(asyncio.to_thread(read_all, theirs, tmp_path / "chain"))
        await joined.wait()
        vo.is_isolated = True
        door.drop("demo")
        return await reading, door._is_shared()

    assert uvloop.run(ask()) == (b"", False)


def test_an_answer_in_several_pieces_arrives_whole(tmp_path):
    door, (ours, theirs) = Door(exposed_in(tmp_path), {}, lambda _vo: SimpleNamespace(join=answer)), socket.socketpair()

    async def ask():
        return (await asyncio.gather(door._join(ours), asyncio.to_thread(read_all, theirs, tmp_path / "chain")))[1]

    assert uvloop.run(ask()) == b"".join(PIECES)
