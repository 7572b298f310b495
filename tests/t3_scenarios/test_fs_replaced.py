"""A name that another node replaces all the time always stands for a file, and other things that two nodes do at once: mounts' own operations before a real
metadata server, without a kernel.
"""

from __future__ import annotations

import asyncio
import os
import stat

import pytest

from kits.mount import PEOPLE, People, answer, with_mount
from kits.mrc import run, until
from xtreemos.xtreemfs.client.mount import Client
from xtreemos.xtreemfs.client.operations.table import Operations
from xtreemos.xtreemfs.client.session import updates
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.lease import holder_model as h
from xtreemos.xtreemfs.lease.table_state import LOOKED_S
from xtreemos.xtreemfs.model import Level, volume_of
from xtreemos.xtreemfs.mrc.methods import sessions

pytestmark = pytest.mark.integrity

ALICE = PEOPLE["alice"]
USES = {
    "open": lambda ops, ino: ops.open(m.Open(3, ino, ALICE, ALICE, 0, os.O_RDONLY, 0)),
    "stat": lambda ops, ino: ops.getattr(m.GetAttr(3, ino, ALICE, ALICE, 0, None)),
    "truncate": lambda ops, ino: ops.setattr(m.SetAttr(3, ino, ALICE, ALICE, 0, size=0)),
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_what_a_name_stands_for_is_still_there_at_the_second_try(tmp_path, monkeypatch, use):
    """Told that a file is gone the kernel looks its name up anew and tries once more, and never again."""
    monkeypatch.setattr(updates, "GIVE_S", 0)

    async def work(grid):
        async def look(there, root):
            async def replace():
                made = await answer(here.create(m.Create(1, root, ALICE, ALICE, 0, os.O_WRONLY | os.O_CREAT, 0o644, 0, 0, b"new")))
                await answer(here.release(m.Release(1, made.entry.nodeid, ALICE, ALICE, 0, made.opened.fh, 0, 0, 0)))
                await answer(here.rename(m.Rename(1, root, ALICE, ALICE, 0, root, 0, b"new", b"f")))
                await until(lambda: grid.server.core.state.find_inode(replaced[-1]) is None or grid.server.core.leasing.table.lingers(volume_of(root)))
                replaced.append(made.entry.nodeid)

            async def look_up():
                return (await answer(there.lookup(m.Lookup(2, root, ALICE, ALICE, 0, b"f")))).nodeid

            here, replaced = Operations(Client(grid.directory, People(), there.client._dialer)), [0]
            await replace()
            found = await look_up()
            await replace()
            with pytest.raises(FuseError, match="ESTALE"):
                await answer(use(there, found))
            found = await look_up()
            await replace()
            await answer(use(there, found))
            await here.client.close()

        await with_mount(grid, look)

    run(tmp_path, work)


def test_a_time_that_was_set_stays_if_another_node_gets_the_file_before_the_answer_has_come(tmp_path, monkeypatch):
    async def work(grid):
        async def look(here, root):
            made = await answer(here.create(m.Create(1, root, ALICE, ALICE, 0, os.O_RDWR, 0o644, 0, 0, b"f")))
            ino = made.entry.nodeid
            await answer(here.setattr(m.SetAttr(2, ino, ALICE, ALICE, 0, mtime_ns=5)))  # which the MRC hears later
            there, session = Operations(Client(grid.directory, People(), here.client._dialer)), here.client.session_of(ino)
            change, seen = session.change, m.GetAttr(3, ino, ALICE, ALICE, 0, None)

            async def late(*args):
                done = await change(*args)
                await answer(there.getattr(seen))
                return done

            monkeypatch.setattr(session, "change", late)
            await answer(here.setattr(m.SetAttr(4, ino, ALICE, ALICE, 0, mode=0o600, mtime_ns=7)))
            assert [(await answer(ops.getattr(seen))).attr.mtime_ns for ops in (here, there)] == [7, 7]
            await there.client.close()

        await with_mount(grid, look)

    run(tmp_path, work)


@pytest.mark.parametrize("when", ["before the release is sent", "before it is decided"])
def test_a_file_that_is_opened_while_its_lease_goes_back_stays_open_when_it_is_removed(tmp_path, monkeypatch, when):
    monkeypatch.setattr(sessions, "FORGOT_S", 0)  # else the server believes all that clients say is open

    async def work(grid):
        async def look(ops, root):
            ino = (await answer(ops.mknod(m.MkNod(1, root, ALICE, ALICE, 0, stat.S_IFREG | 0o644, 0, 0, b"f")))).nodeid
            session, asked = ops.client.session_of(ino), []
            do = session._do

            def open_it(effect=None):
                if isinstance(effect, h.SendRelease | None) and not asked:
                    asked.append(asyncio.ensure_future(answer(ops.open(m.Open(2, ino, ALICE, ALICE, 0, os.O_RDWR, 0)))))
                if effect is not None:
                    do(effect)

            if when == "before it is decided":
                session.feed(h.Recalled(1 << 40, ino, Level.READ))
                await until(lambda: session.holder.level(ino) == Level.READ and not session.holder._held[ino].telling)
                open_it()
                for _turn in range(3):  # then the server was asked, and has not answered
                    await asyncio.sleep(0)
            monkeypatch.setattr(session, "_do", open_it)
            session.feed(h.Recalled(1 << 41, ino, Level.NONE))
            await until(lambda: asked)
            await asked[0]
            there = Operations(Client(grid.directory, People(), ops.client._dialer))
            await answer(there.unlink(m.Unlink(3, root, ALICE, ALICE, 0, b"f")))
            await there.client.close()
            await asyncio.sleep(LOOKED_S + 0.5)
            assert grid.server.core.state.find_inode(ino)

        await with_mount(grid, look)

    run(tmp_path, work)


class SlowKernel:
    """Takes a page when the test says so."""

    def __init__(self):
        self.asked, self.free = asyncio.Event(), asyncio.Event()

    async def store(self, _node, _offset, _data, *, lane):
        self.asked.set()
        await self.free.wait()

    async def read(self, _planner, _offset, length):
        return bytes(length)

    async def invalidate_inode(self, _node, _offset, _length, *, lane):  # the interface
        return True

    def start_requests_of(self, _node):
        """No request waits for its turn."""


def test_nobody_begins_to_write_a_file_while_the_kernel_is_given_its_end_for_readers(tmp_path):
    """His first write would lock that page, and wait for a lease that is called back only when the kernel has the page: for 15 s, then it failed."""

    async def work(grid):
        async def look(ops, root):
            made = await answer(ops.create(m.Create(1, root, ALICE, ALICE, 0, os.O_WRONLY, 0o644, 0, 0, b"f")))
            ino = made.entry.nodeid
            await answer(ops.release(m.Release(1, ino, ALICE, ALICE, 0, made.opened.fh, 0, 0, 0)))
            opened = await answer(ops.open(m.Open(2, ino, ALICE, ALICE, 0, os.O_RDONLY, 0)))
            ops.client.kernel, inode = SlowKernel(), ops.client.inodes.get(ino)
            inode.size, ops.client.data_of(inode).read = 1, ops.client.kernel.read
            asking = asyncio.ensure_future(answer(ops.getattr(m.GetAttr(3, ino, ALICE, ALICE, 0, opened.fh))))
            await ops.client.kernel.asked.wait()
            writing = asyncio.ensure_future(answer(ops.open(m.Open(4, ino, ALICE, ALICE, 0, os.O_RDWR, 0))))
            await asyncio.sleep(0.3)
            assert not writing.done()
            ops.client.kernel.free.set()
            await asyncio.gather(asking, writing)

        await with_mount(grid, look)

    run(tmp_path, work)


@pytest.mark.parametrize("ahead", [False, True], ids=["plain", "ahead"])
def test_no_folder_goes_but_the_one_that_the_kernel_has_found(tmp_path, ahead):
    """Whichever it had found under the name would be dead there for ever, though another node has only moved it."""

    async def work(grid):
        async def look(there, root):
            async def make(ops, name):
                return (await answer(ops.mkdir(m.MkDir(1, root, ALICE, ALICE, 0, 0o755, 0, name)))).nodeid

            async def look_up(name):
                return (await answer(there.lookup(m.Lookup(2, root, ALICE, ALICE, 5, name)))).nodeid

            async def replace(to):
                await answer(here.rename(m.Rename(1, root, ALICE, ALICE, 0, root, 0, b"x", to)))
                return await make(here, b"x")

            here = Operations(Client(grid.directory, People(), there.client._dialer))
            rmdir, rename = m.RmDir(3, root, ALICE, ALICE, 5, b"x"), m.Rename(4, root, ALICE, ALICE, 5, root, 0, b"y", b"x")
            found = await make(here, b"x")
            assert await look_up(b"x") == found
            second = await replace(b"1")
            with pytest.raises(FuseError, match="ESTALE"):
                await answer(there.rmdir(rmdir))
            assert await look_up(b"x") == second
            await answer(there.rmdir(rmdir))

            new, found = await make(there, b"y"), await make(here, b"x")
            assert await look_up(b"x") == found
            await replace(b"2")
            with pytest.raises(FuseError, match="ESTALE"):
                await answer(there.rename(rename))
            with pytest.raises(FuseError, match="ENOENT"):  # so whatever is there at the second try, the kernel takes nothing for gone
                await look_up(b"x")
            await answer(there.rename(rename))
            assert (await look_up(b"2"), await look_up(b"x")) == (found, new)
            await here.client.close()

        await with_mount(grid, look, ahead=ahead)

    run(tmp_path, work)
