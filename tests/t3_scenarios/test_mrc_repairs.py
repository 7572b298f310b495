"""A metadata server with real object servers in one process: files that lack copies, and servers that go."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from random import Random

import pytest

from kits.mrc import Client, until
from kits.osd import path_of, raw, with_osds
from xtreemos.errors import RemoteError
from xtreemos.fabric import rpc
from xtreemos.xtreemfs.directory import FolderDirectory
from xtreemos.xtreemfs.model import make_ino
from xtreemos.xtreemfs.mrc.methods import core
from xtreemos.xtreemfs.mrc.repair import copier, driver
from xtreemos.xtreemfs.mrc.server import Options, Server
from xtreemos.xtreemfs.osd import server as osd_server
from xtreemos.xtreemfs.protocol import Release, Renew, Renewed, Rights, Update
from xtreemos.xtreemfs.protocol_copies import SetCopies
from xtreemos.xtreemfs.protocol_repair import Lacking, Only, OnlyAt, OsdDrain, Repairs
from xtreemos.xtreemfs.striping import StripedFile


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(driver, "TICK_S", 0.1)
    monkeypatch.setattr(driver, "LEAVING_LOOK_S", 0.5)
    monkeypatch.setattr(osd_server, "OSD_BEAT_S", 1)


class World:
    """An MRC, a client of it, and what it has written."""

    def __init__(self, osds):
        self.osds, self.contents = osds, {}

    @contextlib.asynccontextmanager
    async def running(self, **policy):
        folder = self.osds.folder
        directory = FolderDirectory(folder / "dir", vo="demo", node="n1")
        self.server = Server(Options(folder / "mrc", folder / "mrc.sock"), directory)
        await self.server.start()
        for server in self.osds.servers.values():
            server.service._directory.look()  # it has a new key
        running = asyncio.gather(self.server.run(), directory.run())
        self.client = Client(await rpc.connect_unix(folder / "mrc.sock"))
        try:
            await self.client.open(copies=True, since=True)
            self.volume = await self.client.mkvol("vol", policy=policy)
            yield self
        finally:
            self.client.cut()
            running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await running
            await self.server.close()

    async def change(self, ino, at, data):
        """Write to a file under a new WRITE lease, to all copies that it has then. Who asks it back waits for the end."""
        client = self.client
        client.stubborn, asked = True, len(client.recalls)
        renewed = await self.client.call("mrc.renew", Renew(self.client.id), Renewed)
        grant = await self.client.acquire(ino)
        rights = Rights(grant.capability, renewed.token)
        for number in range(len(grant.layout.replicas)):
            file = StripedFile(self.osds.connections, grant.layout, lambda: rights, replica=number)
            await file.write(at, data)
        held = self.contents[ino]
        self.contents[ino] = held[:at] + data + held[at + len(data) :]
        await client.call("mrc.release", Release(ino, 0, 0, Update(ino, grant.epoch, mtime_ns=at), False))
        client.stubborn = False
        for recall in client.recalls[asked:]:
            await client.give(recall)

    async def write(self, name, data):
        """Make a file, write it to all its copies, and give it back."""
        grant = (await self.client.create(make_ino(self.volume.id, 1), name)).entry
        renewed = await self.client.call("mrc.renew", Renew(self.client.id), Renewed)
        for number in range(len(grant.layout.replicas)):
            rights = Rights(grant.capability, renewed.token)
            file = StripedFile(self.osds.connections, grant.layout, lambda rights=rights: rights, replica=number)
            await file.write(0, data)
            await file.sync()
        update = Update(grant.attr.ino, grant.epoch, len(data), mtime_ns=5)
        await self.client.call("mrc.release", Release(grant.attr.ino, 0, 0, update, False))
        self.contents[grant.attr.ino] = data
        return grant.attr.ino

    def at(self, ino):
        """Return where the copies of a file are."""
        return {replica.osds[0] for replica in self.server.core.state.cold(ino).layout.replicas}

    def check(self):
        """All copies have what was written."""
        for ino, data in self.contents.items():
            paths = [path_of(self.osds, ino, osd) for osd in self.at(ino)]
            assert {path.read_bytes() if path.exists() else b"" for path in paths} == {data}

    async def lacking(self):
        return await self.client.call("mrc.repairs", Repairs(), Lacking)


@pytest.mark.log_warnings("this object server is")
def test_files_move_from_a_server_that_goes_and_copies_follow_a_wish(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            for number in range(12):
                await world.write(f"f{number}", os.urandom(number * 20_000))
            await raw(osds, "osd.drain", OsdDrain(on=True), name="n1")
            await until(lambda: all("n1" not in world.at(ino) for ino in world.contents))
            await until(lambda: not any(path_of(osds, ino, "n1").exists() for ino in world.contents))
            world.check()
            await until(lambda: world.server.repairing._leaving == {"n1": 0})
            assert (await world.lacking()).lacking == 0
            await raw(osds, "osd.drain", OsdDrain(on=False), name="n1")
            await world.client.call("mrc.setcopies", SetCopies(world.client.who, "vol", 2))
            await until(lambda: all(len(world.at(ino)) == 2 for ino in world.contents))
            world.check()

    with_osds(tmp_path, use, "n1", "n2", "n3")


@pytest.mark.parametrize("held_bytes", [0, copier.HELD_BYTES], ids=["beside its writers", "in one round"])
def test_a_file_that_is_written_all_the_time_gets_a_copy_with_every_byte(tmp_path, monkeypatch, held_bytes):
    monkeypatch.setattr(copier, "HELD_BYTES", held_bytes)

    async def use(osds):
        async with World(osds).running() as world:
            random = Random(9)
            ino = await world.write("f", random.randbytes(9 << 20))
            await world.client.call("mrc.setcopies", SetCopies(world.client.who, "vol", 2))
            left = 30
            while left:
                await world.change(ino, random.randrange(8 << 20), random.randbytes(random.choice([7, 4096, 100_000])))
                left -= len(world.at(ino)) == 2
            world.check()

    with_osds(tmp_path, use, "n1", "n2")


def test_a_file_waits_for_a_server_that_was_silent_for_a_moment(tmp_path, monkeypatch):
    monkeypatch.setattr(core, "SHUN_S", 600.0)
    monkeypatch.setattr(driver, "LATER_S", 0.2)

    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f", b"x" * 100)
            world.server.core.shun(["n1", "n2"])
            await world.client.call("mrc.setcopies", SetCopies(world.client.who, "vol", 2))
            await until(lambda: world.server.repairing._stuck)
            assert (await world.lacking()).stuck == 1
            world.server.core._shunned = {osd: end_s - core.SHUN_S for osd, end_s in world.server.core._shunned.items()}  # the moment is over
            await until(lambda: len(world.at(ino)) == 2)
            assert (await world.lacking()).lacking == 0

    with_osds(tmp_path, use, "n1", "n2")


def test_files_with_a_copy_on_a_silent_server_are_counted_until_it_is_heard_again(tmp_path, monkeypatch):
    async def use(osds):
        async with World(osds).running(copies=2) as world:
            for name in "abc":
                await world.write(name, b"x")
            repairing, silent = world.server.repairing, {"n2"}
            monkeypatch.setattr(repairing._beats, "silent", lambda for_s=0: set() if for_s else set(silent))
            await until(lambda: repairing._alone)
            told = await world.lacking()
            assert (told.alone, told.lacking) == (3, 0)
            silent.clear()
            await until(lambda: not repairing._alone)

    with_osds(tmp_path, use, "n1", "n2")


@pytest.mark.log_warnings("is damaged|this object server is")
def test_a_server_that_was_made_anew_gets_its_copies_back(tmp_path, monkeypatch):
    monkeypatch.setattr("xtreemos.xtreemfs.mrc.repair.missing.is_before", lambda there_s, made_s: there_s <= made_s)

    async def use(osds):
        async with World(osds).running(copies=2) as world:
            for number in range(5):
                await world.write(f"f{number}", os.urandom(1 + number * 20_000))
            since = osds.servers["n2"].record().since
            await osds.end("n2")
            await until(lambda: time.time() > since + 1)
            (tmp_path / "n2").rename(tmp_path / "gone")
            await osds.begin("n2")
            await until(lambda: all(path_of(osds, ino, "n2").exists() for ino in world.contents))
            await until(lambda: all(len(world.at(ino)) == 2 for ino in world.contents))
            world.check()

    with_osds(tmp_path, use, "n1", "n2")


def test_only_administrators_are_told_what_would_be_lost(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            ino = await world.write("f", b"x" * 100)
            (osd,) = world.at(ino)
            with pytest.raises(RemoteError, match="administrators"):
                await world.client.call("mrc.onlyat", OnlyAt(world.client.who, osd), Only)
            (tmp_path / "dir" / "members.json").write_text('{"alice": ["admin"]}')
            world.server._directory.look()
            await world.client.act(b"local:alice")
            assert await world.client.call("mrc.onlyat", OnlyAt(world.client.who, osd), Only) == Only(1, 100, ("vol/f",))
            assert await world.client.call("mrc.onlyat", OnlyAt(world.client.who, "n9"), Only) == Only(0, 0)

    with_osds(tmp_path, use, "n1", "n2")


def test_a_member_is_told_how_many_files_of_their_own_volumes_would_be_lost(tmp_path):
    async def use(osds):
        async with World(osds).running() as world:
            (osd,) = world.at(await world.write("f", b"x" * 100))
            assert await world.client.call("mrc.ownonlyat", OnlyAt(world.client.who, osd), Only) == Only(1, 100)
            assert await world.client.call("mrc.ownonlyat", OnlyAt(world.client.who, "n9"), Only) == Only(0, 0)
            await world.client.act(b"local:bob")
            assert await world.client.call("mrc.ownonlyat", OnlyAt(world.client.who, osd), Only) == Only(0, 0)

    with_osds(tmp_path, use, "n1", "n2")
