"""While the MRC of a job's lock is unreachable, the gate holds the job's changes at other MRCs."""

import asyncio
import errno
from unittest.mock import MagicMock, Mock

import pytest

from kits.virtualtime import run_virtual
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
