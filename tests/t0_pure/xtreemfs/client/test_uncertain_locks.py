"""While the MRC of a lock is unreachable, its holder's changes at other MRCs wait, in a job and outside jobs."""

import asyncio
import errno
from unittest.mock import MagicMock, Mock

import pytest

from kits.virtualtime import run_virtual
from xtreemos.xtreemfs.client.fencing import fence
from xtreemos.xtreemfs.client.jobs.gate import Gate
from xtreemos.xtreemfs.client.jobs.roll import folder_beside
from xtreemos.xtreemfs.client.ledger import job_key
from xtreemos.xtreemfs.fuse.errors import FuseError

HOLDER, BYSTANDER = 1, 2


@pytest.mark.parametrize(("is_lost", "outcome"), [(False, "done"), (True, errno.EIO)])
def test_a_change_waits_until_it_is_known_whether_the_lock_was_taken(tmp_path, is_lost, outcome):
    client = Mock(sessions={"absent": Mock(valid_ns=lambda: 0), "present": Mock(valid_ns=lambda: 1)})
    client.stakes.task_of = {HOLDER: "holder.1", BYSTANDER: "bystander.1"}.get
    client.locks = Mock(rows={"absent": [Mock()], "present": []}.get, holder_of=lambda _row: job_key("holder.1"))
    client.directory.state.volume_by_id.return_value.mrc = "present"
    operations, control = Mock(client=client, mkdir=lambda _request: "done"), tmp_path / "demo/mount.sock"
    folder_beside(control).mkdir(parents=True)
    Gate(operations, MagicMock(), control)
    (report_lost_lock,) = client.stakes.report_lost_locks.call_args.args

    async def scenario():
        change = asyncio.ensure_future(operations.mkdir(Mock(pid=HOLDER, nodeid=1)))
        await asyncio.sleep(60)
        assert not change.done()
        assert operations.mkdir(Mock(pid=BYSTANDER, nodeid=1)) == "done"
        if is_lost:
            report_lost_lock(job_key("holder.1"), "lock")
        client.sessions["absent"].valid_ns = lambda: 1
        try:
            return await change
        except FuseError as error:
            return error.errno

    assert run_virtual(scenario()) == outcome


@pytest.mark.parametrize(("is_lost", "outcome"), [(False, "done"), (True, errno.EIO)])
def test_the_same_holds_for_the_processes_that_share_a_lock_outside_jobs(tmp_path, monkeypatch, is_lost, outcome):
    async def shared_by(_sharers, thread, handles):
        return set(handles) if thread == HOLDER else set()

    monkeypatch.setattr(fence.Sharers, "shared_by", shared_by)
    client, lost = Mock(sessions={"absent": Mock(valid_ns=lambda: 0), "present": Mock(valid_ns=lambda: 1)}, ino_of=int), set()
    client.locks = MagicMock(rows={"absent": [7], "present": []}.get, handles_of=set, lost_handles=lost.copy)
    client.stakes.job_of.return_value, client.ledger.locker.return_value = "", 0
    client.directory.state.volume_by_id.return_value.mrc = "present"
    operations = Mock(client=client, mkdir=lambda _request: "done")
    fence.Fence(operations, tmp_path)

    async def scenario():
        change = asyncio.ensure_future(operations.mkdir(Mock(pid=HOLDER, nodeid=1)))
        await asyncio.sleep(60)
        assert not change.done()
        assert await operations.mkdir(Mock(pid=BYSTANDER, nodeid=1)) == "done"
        lost.update([7] * is_lost)
        client.sessions["absent"].valid_ns = lambda: 1
        try:
            return await change
        except FuseError as error:
            return error.errno

    assert run_virtual(scenario()) == outcome
