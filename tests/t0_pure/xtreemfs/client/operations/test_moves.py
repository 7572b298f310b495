"""When a thread finds one file under two names, and what it is shown if it renames."""

import asyncio
import errno
import os
import stat
import threading

import pytest

from xtreemos.xtreemfs.client.operations import moves
from xtreemos.xtreemfs.client.operations.moves import Crossings, is_renaming
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import FuseError

A, B, C = (7, b"a"), (7, b"b"), (8, b"a")


@pytest.mark.parametrize(("looks", "met"), [
    ([(A, 1), (B, 1)], True),
    ([(A, 1), (C, 1)], True),
    ([(A, 1), (A, 1)], False),
    ([(A, 1), (B, 2)], False),
    ([(A, 2), (A, 1), (B, 2)], False),
    ([(A, 1), (B, 2), (B, 1)], True),  # the kernel had something else there: it asks twice
    ([(A, 1), (B, 1), (B, 1)], True),
    ([(A, 1), (C, 2), (B, 1)], False),
], ids=str)  # fmt: skip
def test_a_file_is_met_again_under_the_name_that_is_looked_up_next(looks, met):
    crossings = Crossings()
    assert [crossings.meets(5, *look) for look in looks][-1] == met
    assert not crossings.meets(6, *looks[-1])


@pytest.mark.parametrize(("moved", "met"), [((1,), False), ((2,), True), ((1, 2, 3), False), ((), True)], ids=str)
def test_what_this_kernel_has_moved_itself_since_is_no_crossing(monkeypatch, moved, met):
    monkeypatch.setattr(moves, "MOVES_MAX", 2)  # of three moves the first is forgotten
    crossings = Crossings()
    crossings.moved(1)
    crossings.meets(5, A, 1)
    for ino in moved:
        crossings.moved(ino)
    assert crossings.meets(5, B, 1) == met


@pytest.mark.parametrize(("place", "is_asked_first", "met"), [(A, False, True), (B, True, True), (B, False, False)], ids=str)
def test_our_helper_hides_no_crossing_if_it_is_heard_between_the_two_look_ups_of_a_rename(place, is_asked_first, met):
    crossings = Crossings()
    first = crossings.looks
    crossings.meets(5, A, 1)
    crossings.seen(1, place, first if is_asked_first else crossings.looks)
    assert crossings.meets(5, B, 1) == met


def test_who_asks_for_something_in_a_stand_in_is_to_begin_anew_and_shown_what_is_there():
    crossings = Crossings()
    crossings.meets(5, A, 1)
    assert crossings.meets(5, B, 1)
    shown = crossings.stand_in(m.Lookup(12, 7, 1000, 1000, 5, b"b"), stat.S_IFDIR | 0o555)
    assert stat.S_ISDIR(shown.attr.mode)
    assert shown.entry_valid_ns == 0
    with pytest.raises(FuseError) as refused:
        crossings.check(m.Lookup(14, shown.nodeid, 1000, 1000, 5, b"f"))
    assert refused.value.errno == errno.ESTALE
    assert not crossings.meets(5, B, 1)
    assert not crossings.end(5)


def test_a_rename_hears_once_that_it_was_shown_a_stand_in():
    crossings = Crossings()
    assert not crossings.end(5)
    crossings.stand_in(m.Lookup(12, 7, 0, 0, 5, b"b"), stat.S_IFREG)
    assert [crossings.end(5), crossings.end(5)] == [True, False]


def test_a_thread_that_waits_for_something_else_is_not_renaming():
    reader, writer = os.pipe()
    thread = threading.Thread(target=os.read, args=(reader, 1))
    thread.start()
    assert not asyncio.run(is_renaming(thread.native_id))
    os.write(writer, b"x")
    thread.join()
    assert not asyncio.run(is_renaming(thread.native_id))
    os.close(reader)
    os.close(writer)


def test_what_is_remembered_of_threads_has_a_bound(monkeypatch):
    monkeypatch.setattr(moves, "THREADS_MAX", 2)
    crossings = Crossings()
    for thread in range(9):
        crossings.meets(thread, A, 1)
    assert len(crossings._found) <= 2
