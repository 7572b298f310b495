"""A metadata server with real object servers in one process, and files whose replicas a test can look at and damage."""

from __future__ import annotations

import asyncio
import contextlib

from kits.mrc import Client, until
from kits.osd import clean, path_of, raw
from xtreemos.errors import XosError
from xtreemos.fabric import rpc
from xtreemos.xtreemfs.client.data.copies import CopiedFile, follow
from xtreemos.xtreemfs.client.data.pulses import Pulses
from xtreemos.xtreemfs.directory.interface import FolderDirectory
from xtreemos.xtreemfs.model import NUMBER_BITS, make_ino
from xtreemos.xtreemfs.mrc.machine import placements
from xtreemos.xtreemfs.mrc.repair import backlog, damaged, driver
from xtreemos.xtreemfs.mrc.server import Options, Server
from xtreemos.xtreemfs.osd import server as osd_server
from xtreemos.xtreemfs.osd.model import Key, data_name
from xtreemos.xtreemfs.protocol.health import AskHealth, Health
from xtreemos.xtreemfs.protocol.messages import Bye, OsdScrub, Release, Renew, Renewed, Rights, Update
from xtreemos.xtreemfs.protocol.repair import Lacking, Repairs
from xtreemos.xtreemfs.protocol.snapshots import MakeSnapshot
from xtreemos.xtreemfs.striping import StripedFile


def hasten(monkeypatch):
    """Let repair and heartbeats happen in tenths of a second."""
    monkeypatch.setattr(driver, "TICK_S", 0.05)
    monkeypatch.setattr(osd_server, "OSD_BEAT_S", 1)
    monkeypatch.setattr(backlog, "LATER_S", 0.1)
    monkeypatch.setattr(damaged, "AGAIN_S", 0.3)


def flip(path, at):
    """Change one byte of a file."""
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)
        file.seek(at)
        file.write(bytes([byte[0] ^ 1]))


class World:
    """An MRC, a client of it, and what it has written."""

    def __init__(self, osds):
        self.osds, self.contents = osds, {}
        self.then = {}
        """Snapshot number -> the contents at that time."""
        self.names = {}
        self.volume = None

    @contextlib.asynccontextmanager
    async def running(self, **policy):
        folder = self.osds.folder
        directory = FolderDirectory(folder / "dir", vo="demo", node="n1")
        self.server = Server(Options(folder / "mrc", folder / "mrc.sock"), directory)
        await self.server.start()
        for server in self.osds.servers.values():
            server.service._directory.look()  # it has a new key
        running = asyncio.gather(self.server.run(), directory.run(), self._renew())
        self.client = Client(await rpc.connect_unix(folder / "mrc.sock"))
        try:
            await self.client.open(copies=True, since=True)
            self.volume = self.volume or await self.client.mkvol("vol", policy=policy)
            yield self
            with contextlib.suppress(XosError):  # a test has ended the session
                await self.client.call("mrc.bye", Bye(self.client.id))  # else the next start would wait for this client
        finally:
            self.client.cut()
            running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await running
            await self.server.close()

    async def _renew(self):
        """Keep the client's session, however long a test waits."""
        while True:
            await asyncio.sleep(2)
            with contextlib.suppress(XosError):  # a test has ended the session
                await self.client.call("mrc.renew", Renew(self.client.id), Renewed)

    async def change(self, ino, at, data, *, anew=False, only=""):
        """Write to a file under a new WRITE lease, to all copies that it has then, or `only` one. Who asks it back waits for the end; `anew` empties it first."""
        client = self.client
        client.stubborn, asked = True, len(client.recalls)
        renewed = await self.client.call("mrc.renew", Renew(self.client.id), Renewed)
        grant = await self.client.acquire(ino)
        rights = Rights(grant.capability, renewed.token)
        for number in (at for at, replica in enumerate(grant.layout.replicas) if not only or only in replica.osds):
            file = StripedFile(self.osds.connections, grant.layout, lambda: rights, replica=number)
            if anew:
                await file.truncate(0)
            await file.write(at, data)
        held = b"" if anew else self.contents[ino]
        self.contents[ino] = held[:at].ljust(at, b"\0") + data + held[at + len(data) :]
        await client.call("mrc.release", Release(ino, 0, 0, Update(ino, grant.epoch, len(self.contents[ino]), mtime_ns=at), False))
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
        self.contents[grant.attr.ino], self.names[grant.attr.ino] = data, name
        return grant.attr.ino

    def at(self, ino):
        """Return where the copies of a file are."""
        return {replica.osds[0] for replica in self.layout(ino).replicas}

    def path(self, osd, ino):
        """Return the file in which an object server has the bytes of a file, on whichever disk."""
        paths = (shelf.disk.folder / data_name(Key(ino, 0)) for shelf in self.osds.servers[osd].store.shelves)
        return next((path for path in paths if path.exists()), path_of(self.osds, ino, osd))

    def check(self):
        """All copies have what was written."""
        for ino, data in self.contents.items():
            paths = [self.path(osd, ino) for osd in self.at(ino)]
            assert {path.read_bytes() if path.exists() else b"" for path in paths} == {data}

    async def lacking(self):
        return await self.client.call("mrc.repairs", Repairs(), Lacking)

    def layout(self, ino):
        """Return the layout of a file, also of a removed one that a snapshot has."""
        return placements.find(self.server.store.kv, ino).layout

    async def remove(self, ino):
        await self.client.unlink(make_ino(self.volume.id, 1), self.names[ino])
        await until(lambda: self.server.core.state.find_inode(ino) is None)
        del self.contents[ino]

    async def snapshot(self, name):
        await self.client.call("mrc.snapshot", MakeSnapshot(self.client.who, "vol", name))
        self.then[self.server.core.volumes[self.volume.id].snapshots[-1].number] = dict(self.contents)

    async def settle(self):
        """Sync and close all columns, so that a change on the disk is damage."""
        for name, server in self.osds.servers.items():
            await clean(self.osds, name)
            for ino in self.names:
                server.store.close_unused(Key(ino, 0))

    async def scrub(self):
        """Scrub all object servers; return the files that they find damaged."""
        found = [await raw(self.osds, "osd.scrub", OsdScrub(), name=name) for name in self.osds.servers]
        return {row[0] for answer in found for row in answer["damaged"]}

    async def health(self, *, paths=False, inos=()):
        return await self.client.call("mrc.health", AskHealth(self.client.who, paths, inos), Health)

    async def wait_health(self, is_reached):
        """Return the first report whose counts of files satisfy a condition."""
        async with asyncio.timeout(60):
            while not is_reached((found := await self.health(paths=True)).files):
                await asyncio.sleep(0.05)
        return found

    async def read(self, osd, ino, snapshot=0):
        """Return a file as one object server gives it, checked against its checksums."""
        store, key = self.osds.servers[osd].store, Key(ino, 0)
        anybody = lambda _fence, _is_there: None  # noqa: E731  # one line says it
        return bytes((await (store.read_then(key, snapshot, 0, 1 << 30) if snapshot else store.read(key, 0, 1 << 30, anybody)))[0])

    async def read_as_client(self, ino, snapshot=0):
        """Return a file as a mount reads it, from whichever replicas. FsError."""
        shown = {row.number: row.id for row in self.server.core.volumes[self.volume.id].snapshots}
        grant = await self.client.acquire(make_ino(shown[snapshot], ino % (1 << NUMBER_BITS)) if snapshot else ino, 1, "r")
        rights = Rights(grant.capability, (await self.client.call("mrc.renew", Renew(self.client.id), Renewed)).token)
        copies, pulses = follow(None, self.osds.connections, grant.layout, lambda: rights), Pulses(self.osds.connections)
        file = CopiedFile(
            grant.layout, copies, volume=0, parcels=None, pulses=pulses, strike=None, distance=lambda osd: -ord(osd[-1])
        )
        try:
            return bytes(await file.read(0, grant.attr.size))
        finally:
            await pulses.close()

    async def check_all(self, but=()):
        """Each replica has every file right, now and in each snapshot."""
        for snapshot, contents in {0: self.contents, **self.then}.items():
            for ino in contents.keys() - set(but):
                assert not any(replica.past for replica in self.layout(ino).replicas)
                for osd in self.at(ino):
                    is_right = await self.read(osd, ino, snapshot) == contents[ino]
                    assert is_right, f"{self.names[ino]} on {osd} in snapshot {snapshot}"

    def traces(self, osd):
        """Return the files of which an object server has a column or old blocks."""
        past = self.osds.servers[osd].store.shelves[0].past
        return {ino for ino in self.names if path_of(self.osds, ino, osd).exists() or past.layers(Key(ino, 0))}
