"""The VO keeps the largest totals of each store, and believes no more than a node can have given."""

from __future__ import annotations

import math

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.aem.usage.merge import (
    DAY_ROWS_MAX,
    DAY_STORES_MAX,
    SLACK_S,
    NodeDay,
    Progress,
    believed,
    merged,
    progressed,
    rows_by_day,
)
from xtreemos.aem.usage.model import DAY_S, KEPT_DAYS, Report, Row, Size, Totals

DAY = 20_000
MIDNIGHT = DAY * DAY_S
SIZE = Size(cores=2, memory_bytes=1000, gpus=0, slots=32)
EMPTY = NodeDay(node="n2", day=DAY, joined_at=0)
ONE, OTHER = "1" * 16, "2" * 16


def report(store=ONE, after=0, upto=1, is_last=True, **cpu_s):
    return Report(store, 0, SIZE, after, upto, tuple(Row(DAY, user, Totals(cpu_s=used)) for user, used in cpu_s.items()), is_last)


def after_all(reports, held=EMPTY):
    for one in reports:
        held = NodeDay.from_bytes(merged(held, one, one.rows).to_bytes())
    return held


@given(st.permutations([report(alice=10), report(alice=10), report(alice=30, bob=1), report(OTHER, alice=5), report(bob=2)]))
def test_reports_may_be_repeated_and_reordered_and_a_new_store_adds_to_the_old(reports):
    assert believed(after_all(reports), MIDNIGHT + 3600) == ({"alice": Totals(cpu_s=35), "bob": Totals(cpu_s=2)}, False)


def test_all_users_and_stores_together_get_no_more_than_the_size_times_the_elapsed_time():
    held = after_all([report(alice=3e9), report(OTHER, bob=1e9)], NodeDay(node="n2", day=DAY, joined_at=MIDNIGHT + 600))
    users, is_reduced = believed(held, MIDNIGHT + 3600)
    assert is_reduced
    assert (users["alice"].cpu_s, users["bob"].cpu_s) == pytest.approx((1.5 * (3000 + SLACK_S), 0.5 * (3000 + SLACK_S)))
    assert sum(believed(held, MIDNIGHT + 9 * DAY_S)[0].values(), Totals()).cpu_s == pytest.approx(2 * (DAY_S - 600 + SLACK_S))


def test_a_node_without_gpus_gives_no_gpu_time():
    held = merged(EMPTY, report(), [Row(DAY, "alice", Totals(cpu_s=1, gpu_s=50))])
    assert believed(held, MIDNIGHT + 3600) == ({"alice": Totals(cpu_s=1)}, True)


def test_a_day_has_a_bounded_number_of_rows_and_says_that_it_dropped_some():
    held = after_all([report(**{f"u{index}": 1 for index in range(DAY_ROWS_MAX)}), report(OTHER, late=1), report(u0=2)])
    users, is_reduced = believed(held, MIDNIGHT + 3600)
    assert (len(users), users["u0"].cpu_s, is_reduced, list(held.stores)) == (DAY_ROWS_MAX, 2, True, [ONE])


def test_a_day_has_a_bounded_number_of_stores():
    held = after_all([*(report(f"{index:016x}", alice=1) for index in range(DAY_STORES_MAX + 1)), report("0" * 16, bob=1)])
    assert believed(held, MIDNIGHT + 3600) == ({"alice": Totals(cpu_s=DAY_STORES_MAX), "bob": Totals(cpu_s=1)}, True)


def test_the_use_of_all_transient_machines_that_had_one_name_in_a_day_is_kept():
    held = after_all([])
    for sent in (report(f"{index:016x}", alice=1) for index in range(50)):
        held = merged(held, sent, sent.rows, is_transient=True)
    assert believed(held, MIDNIGHT + 3600) == ({"alice": Totals(cpu_s=50)}, False)


def test_days_in_the_future_before_the_join_or_beyond_retention_are_dropped():
    days = [DAY - KEPT_DAYS - 1, DAY - 3, DAY - 1, DAY, DAY + 1]
    sent = Report(ONE, 0, SIZE, 0, 1, tuple(Row(day, "alice", Totals(1)) for day in days))
    assert list(rows_by_day(sent, 0, MIDNIGHT + 3600)) == days[1:4]
    assert list(rows_by_day(sent, MIDNIGHT - 3600, MIDNIGHT + 3600)) == days[2:4]


def test_progress_needs_reports_without_a_gap():
    first = progressed(Progress(node="n2", joined_at=0, created_at=0), report(upto=5, is_last=False), 100)
    assert (first.serial, first.complete_at) == (5, 0)
    assert progressed(first, report(after=8, upto=9), 200) == first
    second = progressed(first, report(after=5, upto=9), 200)
    assert (second.serial, second.complete_at) == (9, 200)
    assert progressed(second, report(OTHER, after=3, upto=4), 300).serial == 0


@pytest.mark.parametrize(("user", "amount"), [("alice", -1.0), ("alice", math.nan), ("alice", math.inf), ("=1+1", 1), ("a\n", 1)])
def test_a_report_with_an_impossible_value_is_not_decoded(user, amount):
    sent = msgspec.to_builtins(report(alice=1))
    assert msgspec.convert(sent, Report) == report(alice=1)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({**sent, "rows": [[DAY, user, [amount]]]}, Report)
