"""A checkpoint takes only a bounded share of the mount and of xosd's threads."""

from __future__ import annotations

import asyncio
import errno
import threading
from types import SimpleNamespace as Fake
from unittest.mock import AsyncMock, Mock

import pytest

from xtreemos.node.moves import threads
from xtreemos.xtreemfs.client.cache.inodes import Opened
from xtreemos.xtreemfs.client.jobs.syncing import AT_ONCE_MAX, Syncing, unless_stalled
from xtreemos.xtreemfs.client.jobs.within import Within
from xtreemos.xtreemfs.client.session.outbox import Outbox
from xtreemos.xtreemfs.fuse.errors import FuseError


class Files:
    """Stands for `Within`, with unsynced files in alice's home."""

    def __init__(self, count):
        home = Fake(name="home-alice", kind="home", owner="alice")
        self.client = Fake(
            sessions={},
            identities=Fake(name_of=lambda _kind, _uid: "alice"),
            directory=Fake(state=Fake(volume_by_id=lambda _id: home)),
            inodes=[
                Fake(ino=ino, data=Fake(is_unsynced=True), attr=Fake(nlink=1), changed=0, opened=Opened()) for ino in range(count)
            ],
        )
        self.asker = Fake(uid=7001)
        self.step_count = self.under_way = self.most = 0

    async def sync(self, inode):
        self.under_way += 1
        self.most = max(self.most, self.under_way)
        await asyncio.sleep(0)
        inode.data.is_unsynced = False
        self.under_way -= 1


def test_the_checkpoints_of_a_user_sync_few_files_at_a_time_and_leave_none_for_the_pause():
    async def scene():
        files, syncing = Files(1000), Syncing()
        await asyncio.gather(syncing.ahead(files), syncing.ahead(files))
        assert files.most == AT_ONCE_MAX
        assert await syncing.sync(files) == 0

    asyncio.run(scene())


def test_a_checkpoint_does_not_wait_for_the_changes_of_other_users(monkeypatch):
    def session(*uids):
        return Fake(outbox=Fake(ahead=[Fake(what=Fake(request=Fake(uid=uid))) for uid in uids]))

    files = Files(4)
    files.client.sessions = {"core": session(7002), "lyon": session(7002, 7001)}
    for inode, writers in zip(files.client.inodes, [(7002,), (7001,), (7001, 7002), ()], strict=True):
        for uid in writers:
            inode.opened.count(uid, 1, writes=True, stores=True, maps=False, uid=uid)
    monkeypatch.setattr(Outbox, "settled", settled := AsyncMock())
    asyncio.run(Syncing().sync(files))
    assert [inode.data.is_unsynced for inode in files.client.inodes] == [True, False, False, False]
    settled.assert_awaited_once_with(files.client.sessions["lyon"].outbox)


async def refused_sync(*, owner, age_s):
    """As uid 7001, sync a closed file whose owner wrote it `age_s` ago, and whose sync is refused. Return the file."""
    data = AsyncMock(dirty=(), progress_s=asyncio.get_running_loop().time() - age_s)
    data.sync.side_effect = FuseError(errno.EACCES)
    inode, operations = Mock(opened=Opened()), Mock()
    inode.opened.writer = owner
    operations.client.inodes = {inode.ino: inode}
    operations.client.data_of.return_value = data
    operations.client.session_of().principals.local.return_value = owner
    await Within(operations, 7001).sync(inode)
    return inode


def test_a_refused_sync_fails_a_checkpoint_only_while_the_bytes_are_recent():
    asyncio.run(refused_sync(owner=7001, age_s=100))
    with pytest.raises(FuseError):
        asyncio.run(refused_sync(owner=7001, age_s=1))


def test_a_checkpoint_leaves_the_file_of_another_user_with_the_rights_of_its_writer():
    assert asyncio.run(refused_sync(owner=7002, age_s=1)).opened.writer == 7002


def test_only_a_sync_without_progress_is_given_up():
    async def scene():
        files = Files(0)

        async def work():
            while files.step_count < 50:
                files.step_count += 1
                await asyncio.sleep(0)
            await asyncio.Event().wait()

        with pytest.raises(FuseError) as raised:
            await unless_stalled(work(), files, 0.2)
        assert (raised.value.errno, files.step_count) == (errno.ETIMEDOUT, 50)

    asyncio.run(scene())


def test_a_volume_that_does_not_answer_holds_only_the_threads_of_its_user():
    async def scene():
        answers = threading.Event()
        stuck = asyncio.gather(*(threads.for_user(7001, answers.wait) for _ in range(40)))
        try:
            others = asyncio.gather(asyncio.to_thread(int), threads.locally(int), threads.for_user(7002, int))
            assert await asyncio.wait_for(others, 30) == [0, 0, 0]
        finally:
            answers.set()
            await stuck

    asyncio.run(scene())
