"""A search for the holders of a lost lock that is slow harms only the user whose processes make it slow."""

import asyncio
import errno
import os
import subprocess
import threading

import pytest

from kits.mount import PEOPLE, answer, with_mount
from kits.mrc import run
from xtreemos.xtreemfs.client.fencing import fence, sharers
from xtreemos.xtreemfs.client.operations.handles import FileHandle
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import FuseError

ALICE, BOB = PEOPLE["alice"], PEOPLE["bob"]


@pytest.mark.log_warnings("could not be examined in time")
def test_a_slow_search_takes_one_thread_stops_at_its_deadline_and_fences_only_its_own_user(tmp_path, monkeypatch):
    monkeypatch.setattr(fence, "SEARCH_S", 1.0)
    released, stuck, examined = threading.Event(), [], []

    def identity(path):
        """The kernel keeps the reader of one process's descriptors waiting."""
        if path.startswith(b"/proc/%d/" % slow.pid):
            examined.append(path)
            if not released.is_set():
                stuck.append(path)
                released.wait(30)
        return b""

    async def work(ops, root):
        made = await answer(
            ops.create(m.Create(1, root, ALICE, ALICE, 0, flags=os.O_RDWR, mode=0o666, umask=0, open_flags=0, name=b"lock"))
        )
        inode = ops.handles.files[made.opened.fh].inode
        monkeypatch.setattr(inode, "ino", os.stat("/dev/null").st_ino)
        ops.handles.files[99] = FileHandle(inode, os.O_RDWR, writes=True, append=False, planner=None, uid=ALICE)
        fenced = fence.Fence(ops, tmp_path)
        fenced._losing.append({99})

        async def change(uid, pid):
            try:
                return await fenced._check(m.MkDir(1, root, uid, uid, pid, 0o777, 0, b"d"), lambda _q: 0)
            except FuseError as error:
                return error.errno

        of_bob = asyncio.gather(*(change(BOB, slow.pid) for _ in range(40)))
        await asyncio.sleep(0)
        assert await change(ALICE, os.getpid()) == 0
        assert await of_bob == [0] * 40
        assert len(stuck) == 1
        fenced._bystanders.clear()
        assert await change(ALICE, slow.pid) == errno.EIO
        released.set()
        assert [await change(uid, os.getppid()) for uid in (ALICE, BOB)] == [0, 0]
        assert examined == stuck
        monkeypatch.undo()

    monkeypatch.setattr(sharers, "identity", identity)
    with open("/dev/null") as null, subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=null, stderr=null) as slow:
        try:
            run(tmp_path, lambda grid: with_mount(grid, work))
        finally:
            released.set()
