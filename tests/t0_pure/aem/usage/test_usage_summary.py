"""What `xos usage` shows to whom, and in which form."""

from __future__ import annotations

import csv
import datetime as dt

import msgspec
import pytest

from xtreemos.aem.usage import tables
from xtreemos.aem.usage.merge import Progress
from xtreemos.aem.usage.model import DAY_S, Period, Totals, date_of
from xtreemos.aem.usage.summary import Entry, Gap, Question, missing, summarize
from xtreemos.aem.usage.tables import answer_of, period_of
from xtreemos.cli import usage_text
from xtreemos.cli.usage import storage_notes
from xtreemos.errors import UsageError
from xtreemos.foundation.query import gpus_asked

DAY = 20_000
PERIOD = Period(DAY - 1, DAY + 1)
NOW = (DAY + 1.5) * DAY_S
GROUPS = {"alice": ("physics", "staff"), "bob": ("physics",), "carol": ()}
ENTRIES = [
    Entry(DAY, "n1", "alice", Totals(3600, 7200, 3600 << 30, 7200 << 30, 1800)),
    Entry(DAY, "n2", "bob", Totals(7200)),
    Entry(DAY + 1, "n1", "bob", Totals(3600)),
    Entry(DAY + 1, "n3", "gone", Totals(36)),
]
STORED = [("alice", 1024), ("alice", 1024), ("bob", 0), ("carol", 5)]


def answer(by, only_user=None, stored=STORED):
    return {"vo": "demo", **answer_of(summarize(ENTRIES, by, groups=GROUPS, only_user=only_user), PERIOD, by, stored)}


def column(found, name="core_hours"):
    return {row[found["by"]]: row[name] for row in found["rows"]}


def test_the_table_has_a_row_for_each_user_with_use_or_files():
    assert usage_text.table(answer("user")).splitlines() == [
        "VO demo, 2024-10-03 to 2024-10-05 (UTC)",
        "USER     CORE-H  BOOKED-CORE-H  GIB-H  BOOKED-GIB-H  GPU-H  STORED",
        "alice    1.00    2.00           1.00   2.00          0.50   2.0K",
        "bob      3.00    0              0      0             0      0",
        "carol    0       0              0      0             0      5",
        "gone     0.01    0              0      0             0      0",
        "(total)  4.01    2.00           1.00   2.00          0.50   2.0K",
    ]


def test_a_member_of_two_groups_counts_in_both_and_once_in_the_total():
    found = answer("group")
    assert (column(found), found["total"]["core_hours"]) == ({"(none)": 0.01, "physics": 4, "staff": 1}, 4.01)
    assert column(found, "stored_bytes") == {"(none)": 5, "physics": 2048, "staff": 2048}


@pytest.mark.parametrize(
    ("by", "rows"),
    [
        ("user", {"bob": 3}),
        ("group", {"physics": 3}),
        ("node", {"n1": 1, "n2": 2}),
        ("day", {"2024-10-03": 0, "2024-10-04": 2, "2024-10-05": 1}),
    ],
)
def test_a_member_sees_only_own_rows_and_the_total(by, rows):
    assert b"alice" not in msgspec.json.encode(summarize(ENTRIES, by, groups=GROUPS, only_user="bob"))
    found = answer(by, "bob")
    assert (column(found), found["total"]["core_hours"]) == (rows, 4.01)


def test_a_volume_of_unknown_size_makes_its_sums_unknown():
    found = answer("user", stored=[("alice", 1), ("alice", None), ("bob", 2)])
    assert (column(found, "stored_bytes"), found["total"]["stored_bytes"]) == ({"alice": None, "bob": 2, "gone": 0}, None)


def test_the_longest_bar_fills_the_terminal():
    charts = usage_text.plot(answer("node", stored=None), 31, is_unicode=False).split("\n\n")
    assert charts[1].splitlines() == ["core hours", "n1  2.00  " + "#" * 20, "n2  2.00  " + "#" * 20, "n3  0.01"]
    assert len(charts) == 6


@pytest.mark.parametrize("name", ["=1+1", "+x", "-x", "@x", "\t=x", "1e5", "007", "1-2", "true", "mar-1", "sept2"])
def test_a_name_that_a_spreadsheet_would_convert_stays_text(name):
    rows = [{"node": one, **tables.figures(Totals(0.036), None)} for one in (name, "marion", 'a,"b"')]
    read = list(csv.DictReader(tables.as_csv("node", rows).splitlines()))
    assert [row["node"] for row in read] == [f"'{name}", "marion", 'a,"b"']
    assert (read[0]["core_hours"], read[0]["stored_bytes"]) == ("0.000010", "")


def test_nodes_whose_reports_do_not_cover_the_period_are_named():
    def progress(node, **fields):
        return Progress(**{"node": node, "joined_at": 0, "created_at": 0, "complete_at": NOW - 70, **fields})

    known = [
        progress("good"),
        progress("idle", complete_at=NOW - 250, next_s=300),
        progress("off", complete_at=NOW - 100),
        progress("upgraded", created_at=DAY * DAY_S),
        progress("new", joined_at=DAY * DAY_S, created_at=DAY * DAY_S + 5),
        progress("left", complete_at=5),
    ]
    nodes = {**{one.node: one.joined_at for one in known[:-1]}, "old": 0}
    gaps = missing(nodes, {one.node: one for one in known}, PERIOD, NOW)
    assert gaps == [Gap("off", "silent", NOW - 100), Gap("old", "never"), Gap("upgraded", "late-start", DAY * DAY_S)]
    assert all(gap.node in tables.gap_line(msgspec.to_builtins(gap)) for gap in gaps)
    assert missing({"off": 0, "later": NOW}, {"off": known[2]}, Period(DAY - 9, DAY), NOW) == []


def test_periods():
    def days(which, *, is_month=True):
        return tuple(map(date_of, period_of(which, is_month=is_month, now_at=dt.datetime(2027, 1, 9, tzinfo=dt.UTC).timestamp())))

    assert days(None, is_month=False) == ("2026-12-11", "2027-01-09")
    assert days(None) == ("2027-01-01", "2027-01-09")
    assert days("2026-12") == ("2026-12-01", "2026-12-31")
    for wrong in ("2027-02", "2025-12", "2026-13", "may", ""):
        with pytest.raises(UsageError):
            days(wrong)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"first": 0, "last": DAY}, Question)


@pytest.mark.parametrize(
    ("where", "count"), [(None, 0), ("(arch==x86_64) and (gpus>=2)", 2), ("gpus>=2 or cpus>=8", 0), ("gpus>=x", 0)]
)
def test_gpus_count_only_if_the_job_demands_them(where, count):
    assert gpus_asked(where) == count


def test_a_past_period_says_that_its_storage_is_todays():
    assert storage_notes(Period(1, 30), 30.9 * DAY_S) == []
    assert "today" in storage_notes(Period(1, 30), 31 * DAY_S)[0]
