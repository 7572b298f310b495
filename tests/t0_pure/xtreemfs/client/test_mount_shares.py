"""Each member's share of a mount's open files, executed files and locks."""

import itertools
import os
import sys
from unittest.mock import Mock

import pytest

from xtreemos.fabric import rpc
from xtreemos.xtreemfs.client.cache.inodes import Opened
from xtreemos.xtreemfs.client.ledger import Ledger
from xtreemos.xtreemfs.client.operations import folders, open_shares
from xtreemos.xtreemfs.client.session import locks
from xtreemos.xtreemfs.fuse.constants import FMODE_EXEC
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.options import MountOptions
from xtreemos.xtreemfs.mrc import executed
from xtreemos.xtreemfs.protocol.messages import LockRow

ALICE, BOB = 7001, 7002


def test_the_mounts_tables_fit_those_of_its_servers():
    assert open_shares.EXECUTED_MAX <= executed.FILES_MAX
    assert MountOptions().lock_waits_max + MountOptions().outstanding_max <= rpc.CALLS_MAX


def test_executed_files_count_once_for_each_member(monkeypatch):
    monkeypatch.setattr(open_shares, "EXECUTED_MAX", 10)
    shares = open_shares.OpenShares(1000)
    for ino in [*range(1, 10)] * 2:
        shares.check(ALICE, ino, FMODE_EXEC)
        shares.opened(ALICE, ino, FMODE_EXEC)
    shares.check(ALICE, 10, os.O_RDONLY)
    shares.check(BOB, 10, FMODE_EXEC)
    for _process in range(2):
        with pytest.raises(FuseError, match="ENFILE"):
            shares.check(ALICE, 10, FMODE_EXEC)
        shares.closed(ALICE, 1, FMODE_EXEC)
    shares.check(ALICE, 10, FMODE_EXEC)


def test_a_member_at_their_share_of_locks_may_only_make_changes_that_add_no_range(monkeypatch):
    monkeypatch.setattr(locks, "ROWS_PER_CLIENT_MAX", 10)
    book = locks.LockBook(ledger := Ledger())
    ledger.open(1, 5, os.O_RDWR, ALICE)
    ledger.open(2, 5, os.O_RDWR, BOB)

    def row(start, end, owner=1):
        return LockRow(5, "p", owner, start, end, True, 0)

    for start in range(0, 90, 10):
        assert book.has_room("m", row(start, start + 4), 1, unlocks=False)
        book.add("m", row(start, start + 4), 1)
    assert [book.has_room("m", one, 1, unlocks=False) for one in (row(100, 100), row(5, 6))] == [False, True]
    assert [book.has_room("m", one, 1, unlocks=True) for one in (row(2, 2), row(0, 4))] == [False, True]
    assert book.has_room("m", row(100, 100, owner=2), 2, unlocks=False)
    ledger.close(1)  # a release comes before the end of its locks
    book.remove("m", 5, "p", 1)
    ledger.open(3, 5, os.O_RDWR, ALICE)
    assert (book.shares.total, book.has_room("m", row(100, 100), 3, unlocks=False)) == (0, True)


def test_an_open_takes_no_more_steps_when_its_file_is_open_many_times():
    opened, steps = Opened(), []

    def note_step(_frame, _event, _argument):
        steps[-1] += 1
        return note_step

    for fh in range(1000):
        steps.append(0)
        before = sys.gettrace()
        sys.settrace(note_step)
        opened.count(fh, 1, writes=False, stores=False, maps=False, uid=ALICE)
        sys.settrace(before)
    assert 0 < steps[-1] == steps[1]
    assert opened.openers == ((False, ALICE),)


def test_open_directories(monkeypatch):
    monkeypatch.setattr(folders, "OPEN_DIRS_MAX", 10)
    opened = folders.Folders(Mock(next_handle=itertools.count(1).__next__))
    handles = [opened.opendir(Mock(uid=ALICE)).fh for _ in range(9)]
    opened.releasedir(Mock(uid=0, fh=99))  # a former process has opened it
    with pytest.raises(FuseError, match="ENFILE"):
        opened.opendir(Mock(uid=ALICE))
    for fh in (opened.opendir(Mock(uid=BOB)).fh, handles[0]):
        opened.releasedir(Mock(uid=0, fh=fh))
    assert opened.opendir(Mock(uid=ALICE)).fh == 11
