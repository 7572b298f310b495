"""A date or duration is read as it is meant, or refused."""

import time

import pytest

from xtreemos.aem.agent.commands.since import ahead_at, end_at, life_s, since_at
from xtreemos.aem.definition.values import begin_at
from xtreemos.errors import UsageError
from xtreemos.foundation.clocks import moment

NOW = time.mktime((2027, 8, 31, 12, 0, 0, 0, 0, -1))


@pytest.mark.parametrize(
    ("text", "day"),
    [
        ("1y", "2028-08-31"),
        ("6mo", "2028-02-29"),
        ("2w", "2027-09-14"),
        ("30 d", "2027-09-30"),
        ("2027-10-01 00:00:00", "2027-10-01"),
    ],
)
def test_an_end_is_a_date_or_a_duration_by_the_calendar(text, day):
    assert moment(end_at(text, NOW)).startswith(day)


@pytest.mark.parametrize(
    "text",
    [
        "2028",
        "180",
        "202810",
        "20281001",
        "36m",
        "1.10",
        "6m",
        "6M",
        "1.5m",
        "6ms",
        "1.5y",
        "0d",
        "9999y",
        "01/10/2028",
        "2028-02-30",
        "2028-10",
        "2020-01-01",
        "",
    ],
)
def test_an_end_that_is_unclear_or_past_is_refused(text):
    with pytest.raises(UsageError):
        end_at(text, NOW)


@pytest.mark.parametrize("read", [begin_at, lambda text: ahead_at(text, NOW), lambda text: since_at(text, NOW)])
def test_a_number_that_looks_like_a_date_never_counts_as_seconds(read):
    for text in ("0900", "20281001", "1830000000"):
        with pytest.raises(UsageError, match="a date or seconds"):
            read(text)
    assert all(map(read, ("3600", "2028s", "2028.000")))


def test_seconds_and_minutes_of_scripts_keep_their_meaning():
    assert [life_s(text, NOW) for text in ("3600", "30m", "5m", "60", "1w")] == [3600, 1800, 300, 60, 7 * 86400]
    assert [end_at(text, NOW) - NOW for text in ("3600", "30m")] == [3600, 1800]
    assert ahead_at("2028", NOW) == NOW + 2028
    assert begin_at("2028") == pytest.approx(time.time() + 2028, abs=60)
    with pytest.raises(UsageError, match="a date or seconds"):
        since_at("2026", NOW)
