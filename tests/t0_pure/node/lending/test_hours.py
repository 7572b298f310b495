"""The owner's hours: what people type, and when the next change comes."""

import contextlib
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from xtreemos.errors import UsageError
from xtreemos.node.lending.hours import WEEK_MINUTES, Hours, parse

OFFICE = "Mon-Fri 0-8 18-24; Sat-Sun"
QUICK = settings(max_examples=40, derandomize=True, deadline=None)


def local_in(zone: str):
    return lambda at: datetime.fromtimestamp(at, ZoneInfo(zone)).timetuple()


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("Mon-Fri 18-8, Sat-Sun", OFFICE),
        ("Sat-Sun, Mon-Fri 18:00 - 08:00", OFFICE),
        ("weekdays 6pm-8am and weekends", OFFICE),
        ("Monday to Friday from 18h to 8h; Saturday, Sunday", OFFICE),
        ("Mo\u2013Fr: 1800\u20130800,Sa,Su", OFFICE),
        ("Mon-Fri 0-8, 18-24, Sat-Sun all day", OFFICE),
        ("Mon-Fri 18-8", "Mon 18-24; Tue-Fri 0-8 18-24; Sat 0-8"),
        ("Fri 22-6", "Fri 22-24; Sat 0-6"),
        ("Sun 22-6", "Mon 0-6; Sun 22-24"),
        ("22:30-6", "Mon-Sun 0-6 22:30-24"),
        ("Mon,Wed noon-1:15pm", "Mon 12-13:15; Wed 12-13:15"),
        ("Fri-Mon", "Mon; Fri-Sun"),
        ("Tues. 20-midnight", "Tue 20-24"),
        ("Sat 0-24", "Sat"),
        ("24/7", "Mon-Sun"),
        ("always", "Mon-Sun"),
    ],
)
def test_hours_are_read_as_people_write_them(typed, meant):
    assert parse(typed).text() == meant


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        ("", "empty"),
        (" , ", "empty"),
        ("Mon-Fry 18-8", "'fry' is no day"),
        ("S 1-2", "'s' is no day"),
        ("never", "xos pause"),
        ("Mon 18", "from '18' on"),
        ("Mon-", "cannot be read"),
        ("18-8-9", "cannot be read"),
        ("18-25", "no day has"),
        ("18:60-8", "no day has"),
        ("13pm-2am", "no day has"),
        ("8-8", "same time"),
        ("6-8pm", "only one time has am or pm"),
        ("18-8 Mon-Fri", "put the days first"),
        ("Mon, Wed 18-8", "not clear whether '18-8' applies to Mon"),
        ("Mon " * 200, "longer than"),
    ],
)
def test_a_mistake_is_named(typed, said):
    with pytest.raises(UsageError) as raised:
        parse(typed)
    assert said in raised.value.line()


RANGES = st.lists(st.tuples(st.integers(0, WEEK_MINUTES - 1), st.integers(1, 2000)), min_size=1, max_size=6)
HOURS = RANGES.map(lambda rows: Hours(frozenset((start + step) % WEEK_MINUTES for start, size in rows for step in range(size))))


@QUICK
@given(HOURS)
def test_what_is_printed_reads_as_the_same_hours(hours):
    assert parse(hours.text()) == hours


@settings(QUICK, max_examples=200)
@given(st.lists(st.sampled_from(["Mon", "su", "-", ",", " ", ";", ":", "8", "24", "00", "pm", "x", "\u0663", "."])).map("".join))
def test_any_text_gives_hours_or_a_usage_error(text):
    with contextlib.suppress(UsageError):
        assert set() < parse(text).minutes <= set(range(WEEK_MINUTES))


@QUICK
@given(
    HOURS, st.sampled_from([1774400000, 1792500000]), st.integers(0, 600_000), st.sampled_from(["Europe/Berlin", "Asia/Kathmandu"])
)
def test_the_next_change_is_the_first_minute_that_differs(hours, week_at, offset_s, zone):
    local, at = local_in(zone), week_at + offset_s  # Europe changes its clocks in both weeks
    minutes = range(at // 60 * 60, at + 15 * 86400, 60)
    assert hours.next_change(at, local) == next(
        (one for one in minutes if hours.covers(local(one)) != hours.covers(local(at))), None
    )


@pytest.mark.parametrize(("evening", "hours_long"), [("2026-03-28 18:00", 13), ("2026-10-24 18:00", 15), ("2026-06-06 18:00", 14)])
def test_the_night_ends_at_eight_also_when_the_clocks_change(evening, hours_long):
    at = datetime.fromisoformat(evening).replace(tzinfo=ZoneInfo("Europe/Berlin")).timestamp()
    assert parse("18-8").next_change(at, local_in("Europe/Berlin")) == at + hours_long * 3600
