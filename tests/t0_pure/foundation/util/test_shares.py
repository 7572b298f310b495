"""Members' shares of a table, and their turns."""

import pytest

from xtreemos.foundation.util.shares import Shares, Turns


def fill(shares, member):
    count = 0
    while shares.has_room(member):
        shares.add(member)
        count += 1
    return count


def test_each_greedy_member_leaves_a_tenth_of_the_rest_and_the_table_never_overflows():
    shares = Shares(10_000)
    assert [fill(shares, member) for member in "abcdef"] == [9000, 900, 90, 9, 1, 0]


def test_two_greedy_members_approach_equal_shares_as_entries_are_given_back():
    shares = Shares(1000)
    first, second = fill(shares, "first"), fill(shares, "second")
    for _entry in range(1000):
        shares.remove("first")
        first += fill(shares, "first") - 1
        second += fill(shares, "second")
    assert [first, second] == pytest.approx([474, 474], abs=10)


def test_a_block_that_fails_gives_its_entry_back():
    shares = Shares(1)
    with pytest.raises(KeyError), shares.holding("a"):
        raise KeyError(shares.has_room("b"))
    assert shares.has_room("b")


def test_each_round_has_the_first_item_of_each_member_who_may_run():
    turns = Turns()
    for item in ("a1", "a2", "a3", "a4", "b1", "c1", "c2"):
        turns.add(item[0], item)
    assert list(turns.round(lambda member: member != "c")) == ["a1", "b1"]
    assert turns.take_out(lambda item: item in ("a3", "c1")) == ["c1", "a3"]
    assert [sorted(turns.round(bool)) for _round in range(3)] == [["a2", "c2"], ["a4"], []]
    assert turns.members() == []
