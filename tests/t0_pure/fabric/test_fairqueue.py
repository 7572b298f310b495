"""Senders take turns in a bounded queue."""

import pytest

from xtreemos.fabric import subjects
from xtreemos.fabric.fairqueue import Bound, FairQueue


def drained(queue):
    return [queue.take() for _ in range(queue.count)]


def test_senders_take_turns_and_each_keeps_its_order():
    queue = FairQueue(each=Bound(9, 9), total=Bound(9, 9))
    for item in ("a1", "a2", "a3", "b1", "c1", "b2"):
        queue.put(item[0], item, 1)
    assert drained(queue) == ["a1", "b1", "c1", "a2", "b2", "a3"]
    assert queue.size_bytes == 0


@pytest.mark.parametrize(("each", "total"), [(Bound(2, 99), Bound(3, 99)), (Bound(99, 25), Bound(99, 35))])
def test_a_sender_and_all_together_are_bounded_until_items_are_taken(each, total):
    queue = FairQueue(each=each, total=total)
    assert [queue.put(sender, sender, 10) for sender in "aaabc"] == [True, True, False, True, False]
    assert queue.put("c", "break", 0, always=True)
    assert drained(queue) == ["a", "b", "break", "a"]
    assert [queue.put("a", "a", 10) for _ in range(3)] == [True, True, False]


def test_a_member_cannot_pass_for_several_senders():
    for patterns in (
        ["guard.jobs.submit.%s.j1", "guard.jobs.submit.%s.j2.x"],
        ["jobs.q.%s.a", "jobs.q.%s.b"],
        ["cda.user.%s.a", "cda.user.%s.b"],
    ):
        assert [len({subjects.sender(one % name) for one in patterns for name in names}) for names in ("a", "ab")] == [1, 2]
    assert subjects.sender("nodes.query") == subjects.sender("jobs.nodes") == ""
