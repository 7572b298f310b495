"""A read of /proc/PID/stat may wait for an execve that waits for the mount, so the mount's event loop never waits for one."""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
import threading
from types import SimpleNamespace
from unittest import mock

import pytest

from xtreemos.foundation.linux import process_exit
from xtreemos.foundation.values import attempt_names
from xtreemos.xtreemfs.client import callers
from xtreemos.xtreemfs.client.fencing import fence
from xtreemos.xtreemfs.client.operations.files import Files
from xtreemos.xtreemfs.fuse.errors import FuseError

pytestmark = pytest.mark.skipif(not os.path.exists("/proc/self/status"), reason="needs /proc")


@pytest.fixture
def locked(monkeypatch):
    """Every `stat` waits until the test has ended."""
    ended = threading.Event()

    def stat_fields(_pid: int) -> list[str]:
        assert threading.current_thread() is not threading.main_thread(), "deadlock"
        ended.wait()
        raise ProcessLookupError

    monkeypatch.setattr(process_exit, "stat_fields", stat_fields)
    monkeypatch.setattr(callers, "STAT_S", 0.01)
    yield
    ended.set()


def test_state_and_parent_are_read_without_stat(locked):
    assert callers.caller_of(os.getpid(), None) is not callers.Caller.DYING
    assert not process_exit.waits_in_kernel(os.getpid())
    assert attempt_names._parent_of(os.getpid()) == os.getppid()


def test_a_thread_of_the_kernel_has_no_memory_but_is_not_exiting(monkeypatch):
    monkeypatch.setattr(process_exit, "status_fields", lambda _tid: {"SigIgn": "\tffffffffffffffff\n"})
    assert not process_exit.is_exiting(2)


def test_the_fence_recognizes_a_thread_until_it_has_ended(locked):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert fence._life_of(child.pid) == fence._life_of(child.pid) != fence._life_of(os.getpid())
    assert fence._life_of(child.pid) is None


def test_a_close_by_execve_is_answered_and_does_not_count_as_the_report_of_a_loss(locked):
    handle = SimpleNamespace(closers={}, writes=True, inode=None)
    data = SimpleNamespace(errors=1, error=errno.EIO, failed_s=1.0, note_told=mock.Mock())
    with pytest.raises(FuseError):
        asyncio.run(Files._tell_closer(mock.AsyncMock(), handle, data, SimpleNamespace(pid=os.getpid(), lock_owner=1)))
    data.note_told.assert_not_called()
