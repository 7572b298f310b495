"""How xosd ends the attempts that a mount has marked for a lost lock."""

import asyncio
import signal
import time
from unittest.mock import AsyncMock, Mock

import pytest

from xtreemos.aem.status import has_lost_data
from xtreemos.node.files.lostlocks import LostLocks
from xtreemos.xtreemfs.client.jobs.lockholders import lost_lock_mark
from xtreemos.xtreemfs.client.ledger import job_key


def marked_node(folder, *, started_at):
    """Return a node on which a job runs in a marked spare sandbox, beside another job."""
    running = Mock(task="spare-1", spare="spare-1", started_at=started_at, exit=None, why="", reviewed=asyncio.Event())
    running.lease.is_revoked = False
    jobs = Mock(live={"other.1": Mock(task="other.1", reviewed=asyncio.Event()), "job.1": running}, signal=AsyncMock())
    jobs.paths.mount_socket.return_value = folder / "mount.sock"
    mark = lost_lock_mark(folder / "mount.sock", job_key("spare-1"))
    mark.parent.mkdir()
    mark.write_text("work/lock")
    return LostLocks(jobs, ["demo"]), jobs, running, mark


@pytest.mark.parametrize("record", [{"code": 0}, {"signal": signal.SIGKILL}])
def test_a_marked_attempt_is_killed_and_counts_as_lost(tmp_path, record):
    hook, jobs, running, mark = marked_node(tmp_path, started_at=0)
    asyncio.run(hook.look())
    jobs.signal.assert_awaited_once_with(running, signal.SIGKILL, tree=True)
    verdict = asyncio.run(hook.review(running, record))
    assert (verdict["code"], has_lost_data(verdict), mark.exists()) == (75, True, False)
    assert "work/lock" in verdict["reason"]


def test_the_next_job_in_a_spare_sandbox_does_not_inherit_the_mark(tmp_path):
    hook, jobs, running, mark = marked_node(tmp_path, started_at=time.time() + 3600)
    assert asyncio.run(hook.review(running, {"code": 0})) == {"code": 0}
    asyncio.run(hook.look())
    assert (jobs.signal.called, mark.exists()) == (False, False)
