"""The geometry of a job's plots and of a flow's graph. Templates turn it into SVG. Pure."""

from __future__ import annotations

import graphlib
import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from xtreemos.aem.flow.picture import Layout, layout
from xtreemos.aem.gpu_use import CardHistory
from xtreemos.aem.usage_samples import UsageHistory
from xtreemos.console.rendering import size


@dataclass(frozen=True, slots=True)
class Plot:
    """A line in a square of 100 by 100."""

    title: str
    points: str
    last: str
    peak: str
    span_s: float


def _plot(title: str, series: Sequence[tuple[float, float]], text: Callable[[float], str], least_top: float = 0.0) -> Plot:
    values, span_s = [value for _at, value in series], series[-1][0] - series[0][0]
    low, high = min(0.0, *values), max(least_top, *values)
    points = (
        f"{100 * (at - series[0][0]) / (span_s or 1):.1f},{98 - 94 * (value - low) / (high - low or 1):.1f}" for at, value in series
    )
    return Plot(title, " ".join(points), text(values[-1]), text(max(values)), span_s)


def plots_of(trail: UsageHistory, peak_bytes: int = 0) -> list[Plot]:
    """Return the plots of CPU, memory, each GPU and the job's own figures, as far as they have two points.

    `peak_bytes` is the memory in the job's status, which may come from a moment between the points.
    """
    cores = [(b.at, max(0.0, b.cpu_s - a.cpu_s) / max(0.01, b.at - a.at)) for a, b in itertools.pairwise(trail.points)]
    memory = [(point.at, float(point.memory_bytes)) for point in trail.points]
    usage = []
    if len(cores) > 1:
        peak = size(max(peak_bytes, *(point.memory_bytes for point in trail.points)))
        usage = [_plot("CPU", cores, "{:.2f} cores".format, 1.0), replace(_plot("Memory", memory, size), peak=peak)]
    for number, card in enumerate(trail.cards.values()):
        usage += _plots_of_card(f"GPU {number}", card)
    return usage + [_plot(name, one.points, "{:g}".format) for name, one in trail.metrics.items() if len(one.points) > 1]


def _plots_of_card(title: str, card: CardHistory) -> list[Plot]:
    use, plots = card.use(), []
    busy = [(point.at, point.busy) for point in card.points if point.busy is not None]
    memory = [(point.at, float(point.memory_bytes)) for point in card.points if point.memory_bytes is not None]
    for name, series, text, top, now, peak in (
        (title, busy, "{:.0%}".format, 1.0, use.busy, use.busy_max),
        (f"{title} memory", memory, size, use.capacity_bytes or 0, use.memory_bytes, use.memory_bytes_max),
    ):
        if len(series) > 1:
            last = "unknown" if now is None else text(now)
            plots.append(replace(_plot(name, series, text, top), last=last, peak=text(peak or 0)))
    return plots


def graph_of(needs: Mapping[str, Sequence[str]]) -> Layout:
    """Lay out steps that come in any order. A flow that was edited between runs can have a circle, and gets no arrows."""
    try:
        return layout({step: needs[step] for step in graphlib.TopologicalSorter(needs).static_order()})
    except graphlib.CycleError:
        return layout(dict.fromkeys(needs, ()))
