"""The values of accounting, as nodes store and send them. Decoding checks their bounds.

A day is a UTC day, counted from 1970-01-01.
"""

from __future__ import annotations

import datetime as dt
from typing import Annotated, Final, NamedTuple

import msgspec

DAY_S: Final = 86400
KEPT_DAYS: Final = 400
"""Nodes and core nodes drop totals that are older."""
READING_S: Final = 60.0
"""The interval of a node's readings, and of its reports while its totals change."""
IDLE_REPORT_S: Final = 300.0
"""The interval of the reports of a node on which nothing runs."""
REPORT_ROWS_MAX: Final = 200

_EPOCH: Final = dt.date(1970, 1, 1)
_Amount = Annotated[float, msgspec.Meta(ge=0, le=1e24)]
_Serial = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
Day = Annotated[int, msgspec.Meta(ge=0, le=1_000_000)]


class Totals(msgspec.Struct, frozen=True, array_like=True):
    """Resources multiplied by seconds. `cpu_s` and `memory_byte_s` are measured; the others are booked."""

    cpu_s: _Amount = 0.0
    booked_cpu_s: _Amount = 0.0
    memory_byte_s: _Amount = 0.0
    booked_memory_byte_s: _Amount = 0.0
    gpu_s: _Amount = 0.0

    @property
    def amounts(self) -> tuple[float, ...]:
        return msgspec.structs.astuple(self)

    def __add__(self, other: Totals) -> Totals:
        return Totals(*(mine + theirs for mine, theirs in zip(self.amounts, other.amounts, strict=True)))

    def times(self, factor: float) -> Totals:
        return Totals(*(amount * factor for amount in self.amounts))

    def largest(self, other: Totals) -> Totals:
        """Return the larger value of each amount."""
        return Totals(*map(max, self.amounts, other.amounts))


class Size(msgspec.Struct, frozen=True):
    """A node's size, as the node states it."""

    cores: Annotated[int, msgspec.Meta(ge=0, le=8192)] = 0
    memory_bytes: Annotated[int, msgspec.Meta(ge=0, le=1 << 47)] = 0
    gpus: Annotated[int, msgspec.Meta(ge=0, le=1024)] = 0
    slots: Annotated[int, msgspec.Meta(ge=0, le=1 << 20)] = 0

    def largest(self, other: Size) -> Size:
        return Size(*map(max, msgspec.structs.astuple(self), msgspec.structs.astuple(other)))


class Row(msgspec.Struct, frozen=True, array_like=True):
    """All that one user has used on one node on one day, so far."""

    day: Day
    user: Annotated[str, msgspec.Meta(pattern=r"\A[a-z_][a-z0-9_-]{0,30}\Z")]
    totals: Totals


class Report(msgspec.Struct, frozen=True):
    """A node's message to a VO: the rows that have changed in its store after the serial number `after`, up to `upto`.

    `store` identifies the node's database, which was created at `created_at`. `is_last`: the node has no later changes.
    `next_s`: the node will report again within this time.
    """

    store: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\Z")]
    created_at: Annotated[float, msgspec.Meta(ge=0, le=1e11)]
    size: Size
    after: _Serial
    upto: _Serial
    rows: Annotated[tuple[Row, ...], msgspec.Meta(max_length=REPORT_ROWS_MAX)] = ()
    is_last: bool = True
    next_s: Annotated[float, msgspec.Meta(ge=0, le=IDLE_REPORT_S)] = READING_S


class Receipt(msgspec.Struct, frozen=True):
    """A VO's answer to a report: it has the changes of the node's store up to `serial`."""

    serial: _Serial


class Period(NamedTuple):
    """The days from `first` to `last`, both included."""

    first: int
    last: int

    @property
    def days(self) -> range:
        return range(self.first, self.last + 1)


def day_of(at: float) -> int:
    """Return the day of a time in seconds since 1970."""
    return int(at // DAY_S)


def date_of(day: int) -> str:
    """Return a day as YYYY-MM-DD."""
    return (_EPOCH + dt.timedelta(day)).isoformat()


def month(year: int, number: int) -> Period:
    """Return the days of a month. Raises ValueError if there is no such month."""
    first, following = dt.date(year, number, 1), dt.date(year + number // 12, number % 12 + 1, 1)
    return Period((first - _EPOCH).days, (following - _EPOCH).days - 1)
