"""When the door of a site lets a program go on without the core. The servers are fakes, and the waits are shortened."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from types import SimpleNamespace

import pytest

from xtreemos.fabric import jwt
from xtreemos.fabric.nkeys import KeyKind, KeyPair
from xtreemos.infra import door, wire
from xtreemos.infra.branches import CORE, SITE

KEY, USER = KeyPair.generate(KeyKind.ACCOUNT), KeyPair.generate(KeyKind.USER)
TOKEN = jwt.mint_user(KEY, account=KEY.public, user=USER.public, name="alice", now=1, expires_at=2)
PING, PONG, PUB = b"PING\r\n", b"PONG\r\n", b"PUB sim 0\r\n\r\n"


class Server(door.Side):
    """Answers every PING."""

    def write(self, data):
        asyncio.get_running_loop().call_soon(self._take, PONG * data.count(PING))

    def abort(self):
        self.ended.set()


class Door(door.Door):
    """Logs in at the branches in `admits`. At another one it raises `error`, or else waits for ever."""

    def __init__(self, listener, line, admits, error):
        super().__init__(listener, line)
        self.admits, self.error, self.links = admits, error, {}

    async def log_in(self, branch, _uid, _chosen):
        if branch not in self.admits:
            if self.error:
                raise self.error
            await asyncio.Event().wait()
        self.links[branch] = Server()
        return self.links[branch], TOKEN

    async def tell(self, *, has_core):
        await self._at(SimpleNamespace(params={"server": "core" * has_core, "site": {"name": "lyon", "server": "head"}}))


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(door, "FAILOVER_S", 0.1)
    monkeypatch.setattr(door.Place, "of", lambda told: told.get("server") or None)


@pytest.fixture
def play(tmp_path):
    """Run a scene with a door and a function that sends the program's bytes and returns the answer, which is empty at the end."""

    async def run(scene, admits, has_core, error):
        ours, theirs = socket.socketpair()
        with ours, socket.create_server(str(tmp_path / "s"), family=socket.AF_UNIX) as listener:
            one = Door(listener, theirs, admits, error)
            await one.tell(has_core=has_core)
            reader, writer = await asyncio.open_unix_connection(tmp_path / "s")

            async def ask(data):
                writer.write(data)
                with contextlib.suppress(ConnectionError):
                    return await reader.readline()
                return b""

            try:
                async with asyncio.timeout(20):
                    assert (await ask(b'CONNECT {"verbose":false}\r\n')).startswith(b"INFO")
                    await scene(one, ask)
            finally:
                writer.close()
                one._keeper.close()
                await one.main()

    return lambda scene, admits, *, has_core=True, error=None: asyncio.run(run(scene, admits, has_core, error))


@pytest.mark.parametrize(("error", "said"), [(None, b"'the fabric cannot be reached"), (wire.Unconfirmed("no ticket"), b"Pending")])
def test_a_program_that_a_reachable_core_does_not_admit_is_refused(play, monkeypatch, error, said):
    monkeypatch.setattr(door, "LET_IN_S", 0.5)

    async def scene(_door, ask):
        assert said in await ask(PUB + PING)

    play(scene, {SITE}, error=error)


@pytest.mark.parametrize(("has_core", "answer"), [(True, b""), (False, PONG)])
def test_a_lost_link_to_the_core_is_given_up_only_if_no_core_node_is_reachable(play, has_core, answer):
    async def scene(one, ask):
        assert await ask(PING) == PONG
        one.admits.remove(CORE)
        one.links[CORE].abort()
        await one.tell(has_core=has_core)
        assert await ask(PUB + PING) == answer

    play(scene, {CORE, SITE})


def test_nothing_stays_within_the_site_once_a_core_node_is_back(play):
    async def scene(one, ask):
        assert await ask(PUB + PING) == PONG
        await one.tell(has_core=True)
        assert await ask(PUB + PING) == b""

    play(scene, {SITE}, has_core=False)


def test_a_new_program_is_let_in_as_soon_as_a_failover_has_failed(play, monkeypatch):
    monkeypatch.setattr(door, "LET_IN_S", 60)

    async def scene(one, ask):
        await one.tell(has_core=False)
        assert await ask(PUB + PING) == PONG

    play(scene, {SITE})


def test_a_slow_head_delays_the_first_pong_by_less_than_standard_clients_allow(play):
    async def scene(_door, ask):
        since_s = time.monotonic()
        assert await ask(PING) == PONG
        assert time.monotonic() - since_s < 2

    play(scene, {CORE})
