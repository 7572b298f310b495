"""Hints of free capacity: what they suggest, and how little a wrong one costs."""

import math

import msgspec
import pytest

from xtreemos.errors import UsageError
from xtreemos.foundation.query import parse
from xtreemos.rss import wire
from xtreemos.rss.hints import hint_of, size_of, suggests_room
from xtreemos.rss.keys import MIXED, kinds_of, region_of
from xtreemos.rss.model import AMOUNT_MAX, Entry
from xtreemos.rss.search import PATIENCE, WIDTH, Demand, Search

SMALL, LARGE = {"cpus": 4}, {"cpus": 64, "gpus": 4}


@pytest.mark.parametrize(
    ("where", "job", "is_suggested"),
    [
        ("", (2.5, 0, 0), True),
        ("", (4, 0, 0), False),
        ("", (0, 9 << 30, 0), False),
        ("", (0, 0, 1), False),
        ("cpus>=64", (0, 0, 0), False),
    ],
)
def test_a_hint_is_about_a_kind_of_machine_and_a_size_of_job(where, job, is_suggested):
    hint = hint_of([(SMALL, size_of(2.5, 0, 0)), (SMALL, size_of(1, 8 << 30, 0))], kinds_of([SMALL, LARGE]))
    assert suggests_room(hint, region_of(parse(where)), size_of(*job)) == is_suggested


def test_odd_nodes_give_a_hint_that_others_can_read():
    assert hint_of([(LARGE, size_of(math.nan, 1 << 62, -1))], (MIXED,)) == ((MIXED, (0, AMOUNT_MAX, 0)),)
    with pytest.raises(UsageError):
        wire.read(["a", [1], 1, b"", b"", [[1, [1, 1, 1]]] * 17], Entry)


def test_entries_pass_through_heads_that_know_no_hints():
    earlier = msgspec.defstruct("Entry", Entry.__struct_fields__[:5], array_like=True)
    passed = wire.read(msgspec.to_builtins(Entry("a", (1,), 5, hint=((1, (1, 1, 0)),))), earlier)
    assert wire.read(msgspec.to_builtins(passed), Entry) == Entry("a", (1,), 5)


def test_wrong_hints_take_no_calls_from_other_sites_and_add_no_site():
    sites = [f"s{at}" for at in range(100)]
    search, demand = Search(sites), Demand(1)
    search.note_hinted(["stranger", *sites[50:]])
    demand.note_offer(1, 0)
    while not demand.gives_up(search):
        search.wave()
        demand.note_wave()
    assert search.asked == {*sites[: PATIENCE * WIDTH], *sites[50 : 50 + PATIENCE * WIDTH]}
