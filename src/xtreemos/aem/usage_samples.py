"""Samples of an attempt's resource usage, and the metrics and events that it has reported. Pure.

The attempt's node keeps them, and `xos stat` shows them. A `UsageHistory` is bounded whatever the job does. When a series is full,
every second point is dropped and the sampling interval doubles, so the series always spans the whole run. CPU time and I/O are
totals since the start, so dropping points does not falsify the others.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from typing import Annotated

import msgspec

from xtreemos.aem.end_message import plain
from xtreemos.aem.gpu_use import CardHistory, GpuUse, Reading, combined
from xtreemos.errors import UsageError

POINTS_MAX = 120
PROCESSES_MAX = 12
METRICS_MAX = 32
EVENTS_MAX = 100
TEXT_CHARS_MAX = 300
EVENTS_SOCKET = "events.sock"
NOTICE_FOR, ADVICE_FOR = "notice:", "advice:"
"""Before a job's id in a packet to that socket: the words are a `Notice`, and no event."""
LOGGED = "logged:"
"""Before either of those: the node also adds the notice to the log of a detached job."""
_FIGURE = re.compile(r"([^\s=]{1,64})=([-+]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?)")


class Point(msgspec.Struct, frozen=True, array_like=True):
    """At `at`, seconds since 1970: totals of CPU time and of bytes read and written (files, pipes and terminals); memory at that moment."""

    at: float
    cpu_s: float
    memory_bytes: int
    io_bytes: int


class Process(msgspec.Struct):
    """One process; `pid` as the job sees it. Its CPU time is its own, its I/O also that of the children it has waited for."""

    pid: int
    name: str
    started_at: float
    points: list[Point] = []


class Metric(msgspec.Struct):
    """A figure of the program's own: every `each`th of the `count` values that it told as (when, value), and the last."""

    last: float = 0.0
    count: int = 0
    each: int = 1
    points: list[tuple[float, float]] = []


class Notice(msgspec.Struct, frozen=True):
    """What a node has told a job's user, at `at`. `is_advice`: it says how to go on after the job's end."""

    at: Annotated[float, msgspec.Meta(ge=0, le=1e11)]
    text: str
    is_advice: bool = False
    is_written: bool = False
    """The job's error file has it, or does not get it from this node."""


class UsageHistory(msgspec.Struct):
    """The usage samples, metrics and events of one attempt.

    `processes`: the busiest ones, by a key that only their node understands. `events`: the latest ones, as (time, text).
    `cards`: its GPUs by UUID, in the order in which the job numbers them.
    """

    every_s: float = 1.0
    points: list[Point] = []
    processes: dict[str, Process] = {}
    metrics: dict[str, Metric] = {}
    events: list[tuple[float, str]] = []
    cards: dict[str, CardHistory] = {}

    def is_due(self, now_at: float) -> bool:
        """Tell whether it is time for the next point."""
        return not self.points or not 0 <= now_at - self.points[-1].at < 0.9 * self.every_s

    def add(self, whole: Point, processes: dict[str, Process]) -> None:
        """Take what the job uses, and its processes with one point each."""
        self.points.append(whole)
        for key, seen in processes.items():
            known = self.processes.get(key)
            self.processes[key] = Process(seen.pid, seen.name, seen.started_at, [*(known.points if known else ()), *seen.points])
        busiest = sorted(self.processes, key=lambda key: (self.processes[key].points[-1].cpu_s, key in processes), reverse=True)
        for key in busiest[PROCESSES_MAX:]:
            del self.processes[key]
        for card in self.cards.values():
            card.add_point(whole.at)
        if len(self.points) > POINTS_MAX:
            self.every_s *= 2
            for points in (self.points, *(one.points for one in self.processes.values())):
                del points[-2::-2]
            for card in self.cards.values():
                del card.points[-2::-2]

    def add_readings(self, readings: Mapping[str, Reading], since_s: float) -> None:
        """Take a reading of each of the job's cards, `since_s` after the last ones."""
        for uuid, reading in readings.items():
            self.cards.setdefault(uuid, CardHistory()).add(reading, since_s)

    def gpu_use(self) -> GpuUse | None:
        """Return the use of all cards; None before the first reading."""
        return combined(card.use() for card in self.cards.values())

    def hear(self, words: Sequence[str], now_at: float) -> None:
        """Take the words of `xos event`: each NAME=NUMBER is a figure, the others are a line of text. Raises UsageError, and takes none of them then."""
        found = [(word, _FIGURE.fullmatch(word)) for word in words]
        figures = {plain(figure[1]): float(figure[2]) for _, figure in found if figure}
        text = plain(" ".join(word for word, figure in found if not figure)).strip()
        if not figures and not text:
            raise UsageError("xos event: nothing to tell", "write: xos event loss=0.3, or xos event first part done")
        if not all(map(math.isfinite, figures.values())):
            raise UsageError("xos event: a number is too large")
        if len(figures.keys() | self.metrics.keys()) > METRICS_MAX:
            raise UsageError(f"xos event: a job has at most {METRICS_MAX} figures of its own")
        if len(text) > TEXT_CHARS_MAX:
            raise UsageError(f"xos event: a line has at most {TEXT_CHARS_MAX} characters", "write more to standard output")
        for name, value in figures.items():
            metric = self.metrics.setdefault(name, Metric())
            if metric.count % metric.each == 0:
                metric.points.append((now_at, value))
            metric.last, metric.count = value, metric.count + 1
            if len(metric.points) > POINTS_MAX:
                metric.each, metric.points = 2 * metric.each, metric.points[::2]
        if text:
            self.events = [*self.events[1 - EVENTS_MAX :], (now_at, text)]
