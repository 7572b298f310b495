"""Reads and writes the values of single options. Readers raise UsageError, or the errors that argparse reports."""

from __future__ import annotations

import argparse
import re
import time
from collections.abc import Callable
from datetime import UTC, datetime

from xtreemos.aem.detached_options import BEGIN_S_MAX
from xtreemos.aem.jobspec import ENV_TOLD
from xtreemos.errors import UsageError
from xtreemos.foundation import clocks, gpus, query, signals
from xtreemos.foundation.signals import WARNING_S, WarningSignal
from xtreemos.images.model import NODE
from xtreemos.names import array_of, is_job

_NUMBER = r"\d+(?:\.\d+)?"
_UNITS_S = {"d": 86400.0, "h": 3600.0, "m": 60.0, "s": 1.0, "ms": 0.001, "": 1.0}
_LONG_UNITS = {"d": "days?", "h": "hours?|hrs?", "m": "minutes?|mins?", "s": "seconds?|secs?", "ms": "msecs?"}
_WITH_UNITS = rf"{_NUMBER}|(?=\d)" + "".join(f"(?:{_NUMBER}(?:{unit}|{long}))?" for unit, long in _LONG_UNITS.items())
DURATION = re.compile(f"{_WITH_UNITS}|{clocks.SLURM_TIME}")
DELAY = re.compile(f"{_WITH_UNITS}|(?=[0-9]+-[0-9]+:){clocks.SLURM_TIME}")
"""The durations that may stand where a date may: `18:00` is a time of day there, and `2027-01` a month."""


def duration_s(text: str) -> float:
    """Return seconds: `90`, `90s`, `500ms`, `1h30m`, `2hours`, or Slurm's `M:S`, `H:M:S`, `D-H`, `D-H:M` and `D-H:M:S`."""
    if not DURATION.fullmatch(text):
        raise argparse.ArgumentTypeError(f"{text!r} is no duration; write for example 90s, 10m, 1h30m or 1:30:00")
    if ":" in text or "-" in text:
        return clocks.slurm_time_s(text)
    return sum(float(count) * _UNITS_S[short_unit(unit)] for count, unit in re.findall(r"([\d.]+)([a-z]*)", text))


def short_unit(unit: str) -> str:
    """Return `h` for `hours`, and so on. Any other word is returned unchanged."""
    return next((short for short, long in _LONG_UNITS.items() if re.fullmatch(long, unit)), unit)


def delay_s(text: str) -> float:
    """Return the seconds of a duration that stands in the place of a date; see DELAY."""
    if not DELAY.fullmatch(text):
        raise argparse.ArgumentTypeError(f"{text!r} is no duration; write for example 90s, 10m or 1h30m")
    return duration_s(text)


def time_of_day_at(text: str, now_at: float) -> float | None:
    """Return when it is next `HH:MM` or `HH:MM:SS` in this machine's time zone; None for another text."""
    if not (found := re.fullmatch(r"([01]?[0-9]|2[0-3]):([0-5][0-9])(?::([0-5][0-9]))?", text)):
        return None
    day, (hour, minute, second) = time.localtime(now_at), map(int, found.groups("0"))
    times = (time.mktime((day.tm_year, day.tm_mon, day.tm_mday + days, hour, minute, second, 0, 0, -1)) for days in (0, 1))
    return next(at for at in times if at > now_at)


def check_no_date(text: str, *, is_delay: bool = False) -> None:
    """Raise UsageError for a bare number that would count as seconds, but looks like a date, a time of day or seconds since 1970.

    Scripts compute delays, so a delay may look like a year or a month. Its command prints the resulting date.
    """
    is_period = not is_delay and re.fullmatch(r"20[2-9][0-9](0[1-9]|1[0-2])?", text)
    if is_period or re.fullmatch(r"20[2-9][0-9](0[1-9]|1[0-2])[0-3][0-9]|0[0-9]{3,9}|[0-9]{10}", text):
        raise UsageError(f"{text} could mean a date or seconds", f"write a date as YYYY-MM-DD or YYYY-MM-DDTHH:MM, or {text}s")


def size_bytes(text: str) -> int:
    """Return bytes: `512M`, `2G`."""
    value = query.number(text)
    if value is None:
        raise argparse.ArgumentTypeError(f"{text!r} is no size; write for example 512M or 2G")
    return int(value)


def variable(text: str) -> str:
    """Check a NAME or NAME=VALUE of `--env`."""
    name, equals, _value = text.partition("=")
    if not re.match(r"[A-Za-z_][A-Za-z0-9_]*", name):
        of_file = "; `xos sub --output FILE` also writes standard error" if re.search(r"[./%]", name) else ""
        raise argparse.ArgumentTypeError(f"{text!r} is no NAME or NAME=VALUE{of_file}")
    if name in ENV_TOLD:
        raise argparse.ArgumentTypeError(f"{name} is what the node tells the program of itself")
    if name == "PWD" and equals:
        raise argparse.ArgumentTypeError("PWD is the folder that the program starts in; choose it with --cwd")
    return text


def image_name(text: str) -> str:
    """Check the value of `--image`."""
    if not text:
        raise argparse.ArgumentTypeError(f"name an image, or write {NODE}")
    return text


def gpu_request(text: str) -> tuple[int, str]:
    """Return the count and the query of `--gpus`."""
    try:
        return gpus.parse_request(text)
    except query.BadQuery as error:
        raise argparse.ArgumentTypeError(error.line()) from error


def query_text(text: str) -> str:
    """Check a query on nodes."""
    try:
        query.parse(text)
    except query.BadQuery as error:
        raise argparse.ArgumentTypeError(error.line()) from error
    return text


def begin_at(text: str) -> float:
    """Return the time of `--begin`. This is not left to argparse, whose results are cached."""
    if not text:
        return 0.0
    check_no_date(text, is_delay=True)
    if (at := time_of_day_at(text, time.time())) is not None:
        return at
    try:
        at = time.time() + duration_s(text) if DELAY.fullmatch(text) else datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError):
        raise UsageError(f"--begin {text[:40]} is no time", "write for example 2h, 18:00 or 2027-01-31T18:00") from None
    if at > time.time() + BEGIN_S_MAX:
        raise UsageError(f"a start time lies at most {BEGIN_S_MAX / 86400:g} days ahead")
    return max(at, 0.0)


def whole(flag: str, least: int, most: int) -> Callable[[str], int]:
    """Return the reader of a whole number within these bounds."""

    def integer(text: str) -> int:
        if not least <= (value := int(text)) <= most:
            raise UsageError(f"{flag} {value} is not between {least} and {most}")
        return value

    return integer


def signal_number(text: str) -> int:
    """Return the value of `--requeue-signal`."""
    if not 0 <= (number := int(text)) <= signals.SIGNAL_MAX:
        raise UsageError(f"--requeue-signal {number} is no signal")
    return number


def warning_signal(text: str) -> WarningSignal:
    """Return the value of `--signal`. Slurm's prefix `B:` means the program itself, which is the default."""
    found = re.fullmatch(r"(?:(all):|B:)?(?:SIG)?(\w{1,9})(?:@(.+))?", text, re.IGNORECASE | re.ASCII)
    number = found and (int(found[2]) if found[2].isdecimal() else signals.NUMBERS.get(f"SIG{found[2].upper()}"))
    if not (found and number and number <= signals.SIGNAL_MAX):
        raise UsageError(f"--signal {text[:40]} names no signal", "write for example --signal USR1@60s")
    return WarningSignal(number, duration_s(found[3]) if found[3] else WARNING_S, to_all=bool(found[1]))


def warning_text(warning: WarningSignal) -> str:
    """The inverse of `warning_signal`."""
    name = signals.NAMES.get(warning.number, str(warning.number)).removeprefix("SIG")
    return f"{'all:' * warning.to_all}{name}@{duration_text(warning.before_s)}"


def audience(text: str) -> str:
    """Check the value of `--share`."""
    if not re.fullmatch(r"owner|vo|world|group:[a-z0-9_-]{1,64}", text):
        raise UsageError(f"--share {text[:64]} is none of owner, group:NAME, vo and world")
    return text


def number_text(value: float) -> str:
    """Write a number without needless zeros."""
    return str(value).removesuffix(".0")


def duration_text(seconds: float) -> str:
    """Write a duration in the largest unit that divides it."""
    unit = next((unit for unit in "dhm" if seconds and not seconds % _UNITS_S[unit]), "s")
    return number_text(round(seconds / _UNITS_S[unit], 3)) + unit


def size_text(size: int) -> str:
    """Write a number of bytes in the largest unit that divides it."""
    return next((f"{size >> bits}{unit}" for unit, bits in (("G", 30), ("M", 20)) if not size % (1 << bits)), str(size))


def time_text(at: float) -> str:
    """Write a value of `--begin`."""
    return datetime.fromtimestamp(at, UTC).isoformat()


def awaited_jobs(text: str) -> str:
    """Return the jobs of an `--after` with commas in place of white space.

    The shell appends the condition in `$tasks:any` to the last id only, so that condition also applies to the array's ids before it.
    """
    words = text.split() or [text]
    for at in reversed(range(len(words) - 1)):
        following, colon, condition = words[at + 1].partition(":")
        if is_job(words[at]) and is_job(following) and array_of(words[at]) == array_of(following):
            words[at] += colon + condition
    return ",".join(words)
