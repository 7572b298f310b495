"""The judges of what programs found at the end of a file, and under names that others change (`fsjepsen.check`)."""

from __future__ import annotations

import errno

import pytest

from instruments.fsjepsen.check import Event, Log, backdate_cached_reads, check_names, check_tail


def add(begun, ended, error=0):
    return Event("w", ("add",), begun, ended, error=error)


def read(begun, ended, found):
    return Event("r", ("read",), begun, ended, float(found))


@pytest.mark.parametrize(("events", "right"), [
    ([add(0, 1), read(2, 3, 1)], True),
    ([add(0, 1), read(2, 3, 0)], False),
    ([add(0, 1), read(2, 3, 2)], False),
    ([add(0, 3), read(1, 2, 0), read(1, 2, 1)], True),
    ([add(0, 9), read(1, 2, 1), read(3, 4, 0)], False),
    ([add(0, 9), read(1, 2, 1), add(3, 4), read(5, 6, 1)], False),
    ([add(0, 9), read(1, 2, 1), add(3, 4), read(5, 6, 2)], True),
    ([add(0, 1, errno.EIO), read(2, 3, 0), read(4, 5, 1), read(6, 7, 1)], True),
    ([add(0, 1, errno.EIO), read(2, 3, 1), read(4, 5, 0)], False),
    ([add(0, 1, errno.EIO), read(2, 3, 0.5)], True),
    ([add(0, 1), add(0, 9), read(2, 3, 1.5)], False),
    ([add(0, 1), read(2, 3, -1)], False),
], ids=[
    "all that was added", "too few", "too many", "either while it is added", "seen and gone", "one more since somebody saw the last one", "and it is seen",
    "an unsure one, seen late", "an unsure one, seen and gone", "a part of one that failed", "a part of one that did not", "bytes of nobody",
])  # fmt: skip
def test_the_end_of_a_file_is_judged(events, right):
    assert (check_tail([Log("w", tuple(events), (), None)]) == "") is right


@pytest.mark.parametrize(
    ("found", "power", "right"), [([2, 1], True, True), ([2, 1], False, False), ([2, 2], True, False), ([1, 1], True, False)]
)
def test_zeros_may_stand_only_for_a_record_that_failed_in_a_power_cut(found, power, right):
    events = (add(0, 1), add(2, 3, errno.EIO), Event("r", ("read",), 4, 5, found))
    assert (check_tail([Log("w", events, (), None)], power=power) == "") is right


@pytest.mark.parametrize(("change", "ended", "reader", "right"), [
    (("swap", "b", "c"), 9, 2, True),
    (("swap", "c", "b"), None, 2, True),
    (("swap", "b", "c"), 9, 3, False),
    (("swap", "b", "c"), 6.5, 2, False),
], ids=["on its node", "on its node, never answered", "on another node", "after the call"])  # fmt: skip
def test_only_the_node_of_a_running_rename_may_see_the_old_name_after_others_saw_the_new(change, ended, reader, right):
    made = (Event("w0", ("make", "b", "B"), 0, 1, "ok"), Event("w0", ("make", "c", "C"), 2, 3, "ok"))
    events = {
        0: (*made, Event("w0", change, 4, ended, "ok")),
        1: (Event("w1", ("read", "c", "a"), 5, 6, "B"),),
        reader: (Event(f"w{reader}", ("read", "b", "a"), 7, 8, "B"),),
    }
    logs = [Log(f"w{number}", events.get(number, ()), (), None) for number in range(4)]
    assert check_names(logs)
    assert (check_names(backdate_cached_reads(logs, 2)) == "") is right


def test_a_running_change_excuses_no_stale_read_of_another_name():
    logs = [
        Log("w0", (Event("w0", ("unlink", "a", "b"), 0, 9, "ENOENT"),), (), None),
        Log("w1", (Event("w1", ("make", "b", "B"), 1, 2, "ok"),), (), None),
        Log("w2", (Event("w2", ("read", "b", "a"), 3, 4, "ENOENT"),), (), None),
    ]
    assert check_names(backdate_cached_reads(logs, 2))
