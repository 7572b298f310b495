"""Locks and single attributes in the log of a space."""

from __future__ import annotations

import itertools

import pytest

from xtreemos.infra.log import wire
from xtreemos.oss.machine import BAD, BUSY, COUNTS, VOID, Objects


@pytest.fixture
def objects():
    return Objects()


@pytest.fixture
def do(objects):
    """Carry out a record, and go on from a snapshot."""
    places = itertools.count(1)

    def one(*body):
        answer = objects.carry_out(list(body), next(places))[1]
        objects.load(wire.load(wire.dump(objects.dump())))
        return answer

    return one


def test_the_later_assignment_wins_and_other_attributes_stay(objects, do):
    do("set", {"a": {"x": "1", "y": "1"}}, "", 0)
    version = objects.version_of("a")
    do("set", {"a": {"x": "2"}}, "", 0)
    assert objects.objects["a"].text == '{"x":2,"y":1}'
    assert do("write", {"a": version}, {"a": "{}"}, 0) == VOID, "transactions notice it"
    do("set", {"a": {"x": None, "y": None}}, "", 0)
    assert not objects.objects


def test_who_was_passed_over_sets_nothing(objects, do):
    first, second, other = do("lock", "l"), do("lock", "l"), do("lock", "m")
    assert (objects.holder("l"), objects.holder("m")) == (first, other)
    assert do("set", {"a": {"x": "2"}}, "l", second) == VOID
    do("unlock", "l", first)
    assert (do("alive", "l", first), do("set", {"a": {"x": "1"}}, "l", first)) == (BAD, VOID)
    assert (do("alive", "l", second), do("set", {"a": {"x": "2"}}, "l", second), do("set", {}, "m", other)) == (COUNTS,) * 3
    assert (objects.objects["a"].text, objects.locks, objects.signs) == ('{"x":2}', {}, {})


def test_a_release_waits_for_a_turn_and_keeps_its_lock(objects, do):
    ticket, turn = do("lock", "l"), do("turn")
    assert do("set", {"a": {"x": "1"}}, "l", ticket) == BUSY
    do("over", turn)
    assert do("set", {"a": {"x": "1"}}, "l", ticket) == COUNTS


@pytest.mark.parametrize("changes", [{"a": 1}, {"a": {"x": 1}}, {"a": {"x": "["}}, {"b": {"x": "1"}, "": {"x": "1"}}])
def test_nonsense_sets_nothing(objects, do, changes):
    assert do("set", changes, "", 0) == BAD
    assert not objects.objects
