"""Members of another VO at a running MRC: one volume, by agreement, and nothing else."""

import asyncio
import errno
import os
import time
from types import SimpleNamespace

import msgspec
import pytest

from kits.mount import PEOPLE, People, answer, with_mount
from kits.mrc import FILE, run, until
from xtreemos.errors import RemoteError, Unreachable
from xtreemos.xtreemfs.client.access import NodeGuard
from xtreemos.xtreemfs.client.mount_sync import SYNC_MOUNT, MountSync
from xtreemos.xtreemfs.directory import guest_vos
from xtreemos.xtreemfs.directory.guest_vos import Neighbour
from xtreemos.xtreemfs.directory.interface import State
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.constants import ROOT_ID, WRITE_CACHE
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import Principal, Share, make_ino, volume_of
from xtreemos.xtreemfs.protocol import messages

pytestmark = pytest.mark.needs("uid 0")

CAROL = 7010


async def refused(number, awaitable):
    with pytest.raises(FsError) as caught:
        await awaitable
    assert caught.value.errno == number


def other_vo(state, synced=None):
    """VO phys as a server sees it: `state` is its directory, which was seen once `synced` is set."""

    async def run():
        pass

    trust = SimpleNamespace(root_sha256=b"phys")
    directory = SimpleNamespace(state=state, on_change=lambda _call: None, run=run, wait_synced=synced.wait if synced else run)
    return lambda vo: Neighbour(directory, SimpleNamespace(trust=lambda: trust)) if vo == "phys" else None


def test_guests_use_the_volume_that_is_shared_with_their_vo_and_nothing_else(tmp_path):
    async def work(grid):
        await grid.stop()
        (grid.folder / "dir" / "members.json").write_text('{"root": ["admin"], "alice": ["member"]}')
        grid.directory.look()
        await grid.start(neighbour=other_vo(State(members={"carol": ("admin",), "dave": ()}, accepted={"demo": ("lib", "later")})))
        r, a = await grid.client(b"local:root"), await grid.client(b"local:alice")
        roots = {name: make_ino((await a.mkvol(name)).id, 1) for name in ("lib", "other", "later")}
        for root in roots.values():
            await a.call("mrc.setattr", messages.SetAttr(a.who, root, time.time_ns(), mode=0o777))
        made = await a.create(roots["lib"], "f", FILE | 0o666)
        ino = made.entry.attr.ino

        def share(client, mode, vo="phys", name="lib", until=0):
            return client.call("mrc.share", messages.ShareVolume(client.who, name, vo, mode, until))

        for client, more in ((a, {}), (r, {"vo": "chem"}), (r, {"name": "nosuch"}), (r, {"vo": "../x"})):
            with pytest.raises((RemoteError, FsError)):
                await share(client, "rw", **more)
        g = await grid.client(b"local:carol@phys")
        await refused(errno.EACCES, g.lookup(roots["lib"], "f"))
        await share(r, "r")
        assert (await g.lookup(roots["lib"], "f")).entry.attr.ino == ino
        await g.acquire(ino, 1, "r")
        now = time.time_ns()
        for change in (g.acquire(ino, 2, "w"), g.create(roots["lib"], "g"), g.unlink(roots["lib"], "f")):
            await refused(errno.EACCES, change)
        await refused(errno.EROFS, g.call("mrc.setattr", messages.SetAttr(g.who, ino, now)))
        for root in (roots["other"], roots["later"]):
            await refused(errno.EACCES, g.lookup(root, "f"))
        assert (
            await a.call(
                "mrc.numbers", messages.Numbers((("u", "carol@phys"), ("u", "eve@phys"), ("u", "carol@chem"))), tuple[int, ...]
            )
        )[1:] == (-1, -1)
        await share(r, "rw")
        theirs = (await g.create(roots["lib"], "g")).entry.attr
        names = await a.call("mrc.names", messages.Names((theirs.uid,)), list[Principal])
        assert [row.name for row in names] == ["carol@phys"], "never the same as a member called carol"
        await share(r, "r")
        await refused(errno.EROFS, g.call("mrc.setattr", messages.SetAttr(g.who, theirs.ino, now, mode=0o777)))
        for call in (
            g.mkvol("theirs"), g.mkvol("x", "home"), share(g, "rw"), g.call("mrc.rmvol", messages.RemoveVolume(g.who, "lib", True)),
            g.call("mrc.setquota", messages.SetQuota(g.who, "lib", "", 1, 1)), g.call("mrc.volstat", messages.VolumeStat(g.who, "other")),
            g.act(b"local:carol@phys", root_of=volume_of(roots["lib"])),
        ):  # fmt: skip
            with pytest.raises((RemoteError, FsError)):
                await call
        await share(r, "")
        for call in (g.getattr(ino), g.acquire(ino, 1, "r"), g.acquire(ino, 2, ""), g.lookup(roots["lib"], "f")):
            await refused(errno.EACCES, call)
        await share(r, "rw", until=int(time.time()) - 1)
        await refused(errno.EACCES, g.getattr(ino))
        assert "is not shared with VO phys, of carol@phys" in grid.audited()
        await grid.stop()
        await grid.start(neighbour=other_vo(State(members={"carol": ()}, accepted={"demo": ("lib",)})))
        r, g = await grid.client(b"local:root"), await grid.client(b"local:carol@phys")
        await share(r, "r")
        assert (await g.lookup(roots["lib"], "f")).entry is not None
        home = await (await grid.client(b"local:alice")).mkvol("", "home")
        await refused(errno.EINVAL, share(r, "r", name=home.name))

    run(tmp_path, work)


def test_a_server_that_starts_again_knows_guests_before_one_comes_and_has_them_wait_until_it_does(tmp_path, monkeypatch):
    monkeypatch.setattr(guest_vos, "peek_ticket", lambda ticket: SimpleNamespace(vo=ticket.decode().partition("@")[2]))

    async def work(grid):
        a = await grid.client(b"local:alice")
        shared = msgspec.structs.replace(await a.mkvol("lib"), shares=(Share("phys", b"phys", True, 0),))
        await grid.stop()
        await grid.directory.put(shared)
        synced = asyncio.Event()
        await grid.start(neighbour=other_vo(State(members={"carol": ()}), synced))
        a = await grid.client(b"local:alice")
        assert await a.call("mrc.numbers", messages.Numbers((("u", "carol@phys"),)), tuple[int, ...]) != (-1,)
        guest = asyncio.ensure_future(grid.client(b"local:carol@phys"))
        done, _waiting = await asyncio.wait({guest}, timeout=0.2)
        assert not done
        synced.set()
        await guest

    run(tmp_path, work)


def test_the_directory_hears_later_of_a_change_or_removal_that_it_did_not_take(tmp_path):
    async def work(grid):
        async def away(record):
            if record != grid.directory.state.volumes[record.name]:  # else a removal is refused before it begins
                raise Unreachable("the directory is away")

        a = await grid.client(b"local:alice")
        for name in ("lib", "old"):
            await a.mkvol(name)
        put, grid.directory.put = grid.directory.put, away
        changes = messages.SetQuota(a.who, "lib", "", 1000, 0), messages.RemoveVolume(a.who, "old")
        for method, message in zip(("mrc.setquota", "mrc.rmvol"), changes, strict=True):
            with pytest.raises((RemoteError, Unreachable)):
                await a.call(method, message)
        grid.server.worker._purge()
        grid.directory.put = put
        await grid.server.admin.tell_all()
        known = grid.directory.state.volumes
        assert (known["lib"].policy.quota_bytes, known["old"].removed) == (1000, True)
        await until(lambda: len(grid.server.core.state.volumes()) == 1)

    run(tmp_path, work)


def test_of_two_changes_at_the_same_time_the_directory_keeps_the_last(tmp_path):
    async def work(grid):
        a = await grid.client(b"local:alice")
        await a.mkvol("lib")
        put, waits_s = grid.directory.put, [0.1, 0.0]

        async def slow(record):
            await asyncio.sleep(waits_s.pop(0))
            await put(record)

        def limit(size):
            return a.call("mrc.setquota", messages.SetQuota(a.who, "lib", "", size, 0))

        grid.directory.put = slow
        await asyncio.gather(limit(1000), limit(2000))
        assert grid.directory.state.volumes["lib"].policy.quota_bytes == 2000

    run(tmp_path, work)


class Served(People):
    """A node where carol works, who is a member of VO phys."""

    changes = 0
    last_id = People.local_id

    def name_of(self, kind, number):
        return "carol@phys" if number == CAROL else super().name_of(kind, number)

    def guest_of(self, uid):
        return "phys" if uid == CAROL else ""

    def guest_tickets(self, uid):
        return [uid]

    def withdraw(self, _revoked):
        return []

    def look(self):
        pass


@pytest.mark.guard
@pytest.mark.parametrize("mode", ["", "r"], ids=["ended", "for reading only"])
def test_a_file_that_a_guest_has_open_is_read_by_members_and_written_no_more_when_the_sharing_is(tmp_path, mode):
    async def work(grid):
        await grid.stop()
        (grid.folder / "dir" / "members.json").write_text('{"root": ["admin"], "alice": ["member"], "bob": ["member"]}')
        grid.directory.look()
        await grid.start(neighbour=other_vo(State(members={"carol": ()}, accepted={"demo": ("vol",)})))
        r, owner = await grid.client(b"local:root"), await grid.client()

        async def look(ops, root):
            await owner.call("mrc.setattr", messages.SetAttr(owner.who, root, time.time_ns(), mode=0o777))
            await r.call("mrc.share", messages.ShareVolume(r.who, "vol", "phys", "rw", 0))
            NodeGuard(ops.client, ops.client.identities, ops)
            made = await ops.create(m.Create(1, root, CAROL, CAROL, 0, os.O_RDWR, 0o644, 0, 0, b"f"))
            node, inode, bob = made.entry.nodeid, ops.client.inodes.get(made.entry.nodeid), PEOPLE["bob"]
            await r.call("mrc.share", messages.ShareVolume(r.who, "vol", "phys", mode, 0))
            await until(lambda: not inode.opened.storers)
            await owner.acquire(node, 1, "r")  # from another node
            opened = await answer(ops.open(m.Open(2, node, bob, bob, 0, os.O_RDONLY, 0)))
            assert await answer(ops.read(m.Read(3, node, bob, bob, 0, opened.fh, 0, 4096, 0, 0, os.O_RDONLY))) == b""
            with pytest.raises(FuseError):  # what she stores in a mapping
                await answer(ops.write(m.Write(4, node, 0, 0, 0, made.opened.fh, 0, WRITE_CACHE, 0, os.O_RDWR, memoryview(b"late"))))
            await r.call("mrc.share", messages.ShareVolume(r.who, "vol", "phys", "rw", 0))
            await until(lambda: inode.opened.storers)
            assert (True, CAROL) in inode.opened.openers, "she goes on when it is shared again"
            ops.release(m.Release(5, node, CAROL, CAROL, 0, made.opened.fh, os.O_RDWR, 0, 0))
            assert (inode.opened.storers, inode.opened.writers, inode.opened.handles) == (0, 0, 1)

        await with_mount(grid, look, people=Served())

    run(tmp_path, work)


@pytest.mark.guard
def test_a_guest_may_sync_through_the_folder_of_volumes_and_cannot_list_it(tmp_path):
    async def look(ops, _root):
        MountSync(ops)
        NodeGuard(ops.client, ops.client.identities, ops)
        top = 1, ROOT_ID, CAROL, CAROL, 0
        with pytest.raises(FuseError):
            ops.opendir(m.Open(*top, os.O_RDONLY, 0))
        fh = ops.opendir(m.Open(*top, os.O_RDONLY | os.O_SYNC, 0)).fh
        assert await ops.ioctl(m.Ioctl(*top, fh, 0, SYNC_MOUNT, 0, 0, b"")) == m.IoctlReply()
        for listing in (ops.readdir, ops.readdirplus):
            with pytest.raises(FuseError) as refusal:
                listing(m.Read(*top, fh, 0, 4096, 0, 0, 0))
            assert refusal.value.errno == errno.EACCES

    run(tmp_path, lambda grid: with_mount(grid, look, people=Served()))
