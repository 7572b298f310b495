"""The hours of the week in which an owner lends a machine, such as `Mon-Fri 18-8, Sat-Sun`. Pure.

Hours are times on the wall clock: 8:00 is 8:00 in summer and in winter. The caller supplies the function that gives the local time.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from xtreemos.errors import UsageError

if TYPE_CHECKING:
    from time import struct_time

LocalTime = Callable[[float], "struct_time"]

DAYS: Final = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
DAY_MINUTES: Final = 24 * 60
WEEK_MINUTES: Final = 7 * DAY_MINUTES
TEXT_CHARS_MAX: Final = 500
ZONE_STEP_S: Final = 900
"""Time zones change their offset only at multiples of this."""
_WHOLE_DAY: Final = (0, DAY_MINUTES)
_HINT: Final = "write for example 'Mon-Fri 18-8, Sat-Sun', '22:30-6' or always"
_WORDS: Final = {
    r"\bweekdays?\b": "mon-fri",
    r"\bweek-?ends?\b": "sat-sun",
    r"\b(?:always|daily|every ?day|24/7)\b": "mon-sun",
    r"\bnoon\b": "12pm",
    r"\bmidnight\b": "12am",
    r"\b(?:all day|from|on)\b": " ",
    r"\band\b|&": ", ",
    r"\s*(?:[-\u2010-\u2015\u2212]+|\.\.|\b(?:to|until|till|through)\b)\s*": "-",
}
_TIME: Final = r"(\d{1,2})(?:[:.h]?(\d\d))?(?:\s*(am|pm)\b|h)?"
_TOKEN: Final = re.compile(
    rf"(?P<times>{_TIME}-{_TIME})(?![\w:.-])|(?P<days>[a-z]+\.?(?:-[a-z]+\.?)?):?(?!-)|(?P<end>;|,\s|\n)|[\s,]"
)


@dataclass(frozen=True, slots=True)
class Hours:
    """The lent minutes of the week, counted from Monday 0:00."""

    minutes: frozenset[int]

    @property
    def is_always(self) -> bool:
        return len(self.minutes) == WEEK_MINUTES

    def longest_s(self) -> int:
        """Return the length of the longest lent period, in a week without a change of the clocks."""
        return 60 * max((minutes for _first, minutes in self.periods()), default=WEEK_MINUTES)

    def periods(self) -> list[tuple[int, int]]:
        """Return (first minute, minutes) of each lent period; none if the machine is always lent."""
        firsts = sorted(minute for minute in self.minutes if (minute - 1) % WEEK_MINUTES not in self.minutes)
        return [(at, next(step for step in itertools.count() if (at + step) % WEEK_MINUTES not in self.minutes)) for at in firsts]

    def covers(self, local: struct_time) -> bool:
        """Tell whether the machine is lent at a local time."""
        return _minute_of(local) in self.minutes

    def next_change(self, at: float, local_time: LocalTime) -> float | None:
        """Return the first moment after `at` at which `covers` has the other value; None if there is none within three weeks."""
        is_lent, moment = self.covers(local_time(at)), int(at // 60) * 60
        while not self.is_always and moment < at + 3 * WEEK_MINUTES * 60:
            minute = _minute_of(local_time(moment))
            steps = range(1, (ZONE_STEP_S - moment % ZONE_STEP_S) // 60 + 1)
            moment += 60 * next((step for step in steps if ((minute + step) % WEEK_MINUTES in self.minutes) != is_lent), steps[-1])
            if self.covers(local_time(moment)) != is_lent:
                return moment
        return None

    def text(self) -> str:
        """Return the hours day by day, with no range across midnight, so that the owner sees how they were understood."""
        entries = []
        for ranges, group in itertools.groupby(range(7), self._ranges_of):
            days = list(group)
            names = "-".join(day_name(day) for day in sorted({days[0], days[-1]}))
            times = "" if ranges == [_WHOLE_DAY] else "".join(f" {_clock(start)}-{_clock(end)}" for start, end in ranges)
            entries += [names + times] if ranges else []
        return "; ".join(entries)

    def _ranges_of(self, day: int) -> list[tuple[int, int]]:
        runs = itertools.groupby(range(DAY_MINUTES), lambda minute: day * DAY_MINUTES + minute in self.minutes)
        return [(run[0], run[-1] + 1) for run in (list(group) for is_lent, group in runs if is_lent)]


def day_name(day: int) -> str:
    """Return `Mon` for 0, in every locale."""
    return DAYS[day][:3].title()


def _minute_of(local: struct_time) -> int:
    return local.tm_wday * DAY_MINUTES + local.tm_hour * 60 + local.tm_min


def _clock(minute: int) -> str:
    return f"{minute // 60}:{minute % 60:02d}".removesuffix(":00")


def parse(text: str) -> Hours:
    """Read an owner's hours. Raises UsageError.

    A range across midnight begins on the named day. It also includes the morning of that day if the day before is lent until
    midnight: `Mon-Fri 18-8, Sat-Sun` has no gap on Sunday night.
    """
    if len(text) > TEXT_CHARS_MAX:
        raise UsageError(f"the hours are longer than {TEXT_CHARS_MAX} characters", _HINT)
    spans = [(day * DAY_MINUTES, *one) for days, ranges in _entries(text) for day in days for one in ranges]
    if not spans:
        raise UsageError("the hours are empty", _HINT)
    minutes = {(midnight + minute) % WEEK_MINUTES for midnight, start, end in spans for minute in range(start, end)}
    for midnight, _start, end in spans:
        if (midnight - 1) % WEEK_MINUTES in minutes:
            minutes.update(range(midnight, midnight + end - DAY_MINUTES))
    return Hours(frozenset(minutes))


def _entries(text: str) -> Iterator[tuple[list[int], list[tuple[int, int]]]]:
    """Yield days with their ranges of minutes. Times that name no day belong to the days before them, or to all days."""
    days: list[int] = []
    ranges: list[tuple[int, int]] = []
    lone_day, separator = "", ""
    for token in _tokens(text):
        if token["days"]:
            if ranges and not days:
                raise UsageError(f"in the hours, {token['days'][:20]!r} comes after its times", f"put the days first; {_HINT}")
            if ranges or (days and separator):
                yield days, ranges or [_WHOLE_DAY]
                lone_day = day_name(days[-1]) if not ranges and len(days) == 1 and separator.startswith(",") else ""
                days, ranges = [], []
            days += _days(token["days"])
        elif token["times"]:
            if lone_day:
                hint = (
                    f"write '{lone_day},{day_name(days[0])}' without a space for the same times, or '{lone_day};' for the whole day"
                )
                raise UsageError(f"it is not clear whether {token['times']!r} applies to {lone_day}, too", hint)
            ranges.append(_range(token))
        separator = token["end"] or ""
    if days or ranges:
        yield days or list(range(7)), ranges or [_WHOLE_DAY]


def _tokens(text: str) -> Iterator[re.Match[str]]:
    plain, place = text.lower(), 0
    for pattern, replacement in _WORDS.items():
        plain = re.sub(pattern, replacement, plain)
    while place < len(plain):
        token = _TOKEN.match(plain, place)
        if token is None:
            raise UsageError(f"the hours cannot be read from {plain[place : place + 20]!r} on", _HINT)
        if token["times"] or token["days"] or token["end"]:
            yield token
        place = token.end()


def _days(text: str) -> list[int]:
    first, last = (_day(word.removesuffix(".")) for word in (text.partition("-")[0], text.rpartition("-")[2]))
    return [(first + step) % 7 for step in range((last - first) % 7 + 1)]


def _day(word: str) -> int:
    for day, name in enumerate(DAYS):
        if len(word) >= 2 and f"{name}s".startswith(word):
            return day
    raise UsageError(
        f"{word[:20]!r} is no day of the week", "`xos pause` stops lending" if word in ("never", "none", "off") else _HINT
    )


def _range(token: re.Match[str]) -> tuple[int, int]:
    """Return the minutes from the day's midnight; the end may lie in the next day."""
    text, fields = token["times"], token.groups()[1:7]
    if bool(fields[2]) != bool(fields[5]) and 0 < int(fields[3] if fields[2] else fields[0]) <= 12:
        raise UsageError(f"in {text!r} only one time has am or pm", "write for example 6pm-8am or 18-8")
    start, end = _minute(text, *fields[:3]), _minute(text, *fields[3:])
    if (start, end) != _WHOLE_DAY and start % DAY_MINUTES == end % DAY_MINUTES:
        raise UsageError(f"{text!r} begins and ends at the same time", "write 0-24 for the whole day")
    return start, end if end > start else end + DAY_MINUTES


def _minute(text: str, hour_text: str, minute_text: str | None, half: str | None) -> int:
    hour, minute = int(hour_text), int(minute_text or 0)
    if minute > 59 or hour * 60 + minute > DAY_MINUTES or (half and not 1 <= hour <= 12):
        raise UsageError(f"{text!r} has a time that no day has", _HINT)
    return (hour % 12 + 12 * (half == "pm") if half else hour) * 60 + minute
