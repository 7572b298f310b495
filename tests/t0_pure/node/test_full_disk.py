"""The steps of a daemon that write to a full disk wait, or do without."""

import asyncio
import errno
import sqlite3

import pytest

from xtreemos.errors import XosError
from xtreemos.foundation.util import async_tasks
from xtreemos.node.detached.manager_contact import ContactFile


def test_the_earlier_time_of_contact_stays(tmp_path):
    contact = ContactFile(tmp_path / "contact", "boot")
    contact.save(1.0)
    (tmp_path / "contact.new").symlink_to("/dev/full")
    contact.save(2.0)
    assert contact.load() == 1.0


@pytest.mark.log_warnings("the disk is full")
def test_a_step_is_repeated_for_a_full_disk_and_for_no_other_error(monkeypatch):
    monkeypatch.setattr(async_tasks, "OUTAGE_AGAIN_S", 0)
    of_store, full = XosError("the store failed"), sqlite3.OperationalError()
    of_store.__cause__, full.sqlite_errorname = full, "SQLITE_FULL"
    errors = [OSError(errno.EIO, "broken"), of_store, OSError(errno.ENOSPC, "full")]

    async def step():
        raise errors.pop()

    with pytest.raises(OSError, match="broken"):
        asyncio.run(async_tasks.despite_full_disk(step, "a step"))
