"""A job's use of its GPUs: the readings of one card, their summary, and the sum over cards and parts. Pure.

A card belongs to one job, so the card's figures are the job's. None always means that a figure is unknown, and an unknown card is
never called idle. The figures come from nodes, so the types have bounds that decoding checks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Any, Final

import msgspec

from xtreemos.foundation import gpu_use_text

FIELD: Final = "gpu_use"
"""The name of a `GpuUse` in an exit record and in `--json`."""
IDLE_S: Final = 60.0
"""A card counts as idle once all its readings have been 0% for this long."""
_COUNT_MAX: Final = 1 << 30
_BYTES_MAX: Final = 1 << 60

_Share = Annotated[float, msgspec.Meta(ge=0, le=1)]
_Bytes = Annotated[int, msgspec.Meta(ge=0, le=_BYTES_MAX)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=_COUNT_MAX)]
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e11)]


class Reading(msgspec.Struct, frozen=True):
    """What a driver says about a card. `busy`: the share of the last moment in which the card computed."""

    busy: _Share | None = None
    memory_bytes: _Bytes | None = None
    capacity_bytes: _Bytes | None = None


class GpuUse(msgspec.Struct, frozen=True, gc=False):
    """The use of `count` booked cards. `busy` and `memory_bytes` are the present values, which an ended job lacks.

    The shares are means over the cards, but `busy_max` is the highest reading of any card. Memory is the sum over the cards.
    `idle_count` cards are idle, or were so at the job's end, each for at least `idle_s`.
    """

    count: Annotated[int, msgspec.Meta(ge=1, le=_COUNT_MAX)] = 1
    busy: _Share | None = None
    busy_mean: _Share | None = None
    busy_max: _Share | None = None
    memory_bytes: _Bytes | None = None
    memory_bytes_mean: _Bytes | None = None
    memory_bytes_max: _Bytes | None = None
    capacity_bytes: _Bytes | None = None
    idle_count: _Count = 0
    idle_s: _Seconds = 0.0

    def ended(self) -> GpuUse:
        """Return the use without its present values."""
        return msgspec.structs.replace(self, busy=None, memory_bytes=None)

    def busy_text(self, *, has_ended: bool) -> str:
        """Say how busy the cards are."""
        return gpu_use_text.busy(msgspec.structs.asdict(self), has_ended=has_ended)

    def memory_text(self, size: Callable[[int], str], *, has_ended: bool) -> str:
        """Say how much of the cards' memory is used."""
        return gpu_use_text.memory(msgspec.structs.asdict(self), size, has_ended=has_ended)

    def idle_text(self, *, has_ended: bool) -> str:
        """Point out the idle cards; "" if none is known to be idle."""
        return gpu_use_text.idle(msgspec.structs.asdict(self), has_ended=has_ended)


def decoded(value: Any) -> GpuUse | None:
    """Return the use in a field of an exit record or of `--json`; None if it is missing or malformed."""
    try:
        return None if value is None else msgspec.convert(value, GpuUse)
    except msgspec.ValidationError:
        return None


def combined(uses: Iterable[GpuUse | None]) -> GpuUse | None:
    """Return the use of several cards or parts together; None if none has a card. A figure is known only if all of them know it.

    None stands for a part of an earlier release, which has as many cards as each other part.
    """
    given = list(uses)
    if (first := next(filter(None, given), None)) is None:
        return None
    each = [one or GpuUse(first.count) for one in given]
    count = sum(one.count for one in each)

    def known(name: str, merge: Callable[[Sequence[Any]], Any]) -> Any:
        values = [getattr(one, name) for one in each]
        return None if None in values else merge(values)

    def mean(values: Sequence[float]) -> float:
        return sum(value * one.count for value, one in zip(values, each, strict=True)) / count

    def total(values: Sequence[int]) -> int:
        return min(sum(values), _BYTES_MAX)

    return GpuUse(
        count=min(count, _COUNT_MAX),
        busy=known("busy", mean),
        busy_mean=known("busy_mean", mean),
        busy_max=known("busy_max", max),
        memory_bytes=known("memory_bytes", total),
        memory_bytes_mean=known("memory_bytes_mean", total),
        memory_bytes_max=known("memory_bytes_max", total),
        capacity_bytes=known("capacity_bytes", total),
        idle_count=min(sum(one.idle_count for one in each), _COUNT_MAX),
        idle_s=min((one.idle_s for one in each if one.idle_count), default=0.0),
    )


class CardPoint(msgspec.Struct, frozen=True, array_like=True):
    """At `at`, seconds since 1970: the mean busy share since the point before, and the memory at that moment."""

    at: _Seconds
    busy: _Share | None
    memory_bytes: _Bytes | None


class _Mean(msgspec.Struct, frozen=True, array_like=True):
    """The mean and the highest of `count` readings."""

    count: _Count = 0
    mean: Annotated[float, msgspec.Meta(ge=0, le=_BYTES_MAX)] = 0.0
    peak: Annotated[float, msgspec.Meta(ge=0, le=_BYTES_MAX)] = 0.0

    def including(self, value: float | None) -> _Mean:
        if value is None:
            return self
        return _Mean(self.count + 1, self.mean + (value - self.mean) / (self.count + 1), max(self.peak, value))


class CardHistory(msgspec.Struct):
    """The readings of one card during one attempt. All of them count in the summary, however few `points` are kept."""

    last: Reading = Reading()
    capacity_bytes: _Bytes | None = None
    busy: _Mean = _Mean()
    memory: _Mean = _Mean()
    busy_since_point: _Mean = _Mean()
    idle_s: _Seconds = 0.0
    """For how long all readings have been 0%."""
    points: list[CardPoint] = []

    def add(self, reading: Reading, since_s: float) -> None:
        """Take a reading that comes `since_s` after the one before."""
        self.idle_s = self.idle_s + since_s if reading.busy == 0 and self.last.busy == 0 else 0.0
        self.last, self.capacity_bytes = reading, reading.capacity_bytes or self.capacity_bytes
        self.busy, self.busy_since_point = self.busy.including(reading.busy), self.busy_since_point.including(reading.busy)
        self.memory = self.memory.including(reading.memory_bytes)

    def add_point(self, at: float) -> None:
        """Add a point for the readings since the last one."""
        busy = self.busy_since_point.mean if self.busy_since_point.count else self.last.busy
        self.points.append(CardPoint(at, busy, self.last.memory_bytes))
        self.busy_since_point = _Mean()

    def use(self) -> GpuUse:
        """Return the summary."""
        busy, memory, is_idle = self.busy, self.memory, self.idle_s >= IDLE_S
        return GpuUse(
            busy=self.last.busy,
            busy_mean=busy.mean if busy.count else None,
            busy_max=busy.peak if busy.count else None,
            memory_bytes=self.last.memory_bytes,
            memory_bytes_mean=round(memory.mean) if memory.count else None,
            memory_bytes_max=round(memory.peak) if memory.count else None,
            capacity_bytes=self.capacity_bytes,
            idle_count=int(is_idle),
            idle_s=self.idle_s if is_idle else 0.0,
        )
