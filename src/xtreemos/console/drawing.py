"""The geometry of a job's plots and of a flow's graph. Templates turn it into SVG. Pure."""

from __future__ import annotations

import graphlib
import itertools
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from xtreemos.aem.trail import Trail
from xtreemos.console.rendering import size

BOX_WIDTH: Final = 180
BOX_HEIGHT: Final = 56
GAP_X: Final = 56
GAP_Y: Final = 16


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


def plots_of(trail: Trail) -> list[Plot]:
    """Return the plots of CPU, memory and the job's own figures, as far as they have two points."""
    cores = [(b.at, max(0.0, b.cpu_s - a.cpu_s) / max(0.01, b.at - a.at)) for a, b in itertools.pairwise(trail.points)]
    memory = [(point.at, float(point.memory_bytes)) for point in trail.points]
    usage = [_plot("CPU", cores, "{:.2f} cores".format, 1.0), _plot("Memory", memory, size)] if len(cores) > 1 else []
    return usage + [_plot(name, one.points, "{:g}".format) for name, one in trail.metrics.items() if len(one.points) > 1]


@dataclass(frozen=True, slots=True)
class Graph:
    """The upper left corners of the boxes by name, and the SVG paths between them."""

    corners: Mapping[str, tuple[int, int]]
    edges: Sequence[str]
    width: int
    height: int
    box: tuple[int, int] = (BOX_WIDTH, BOX_HEIGHT)


def graph_of(needs: Mapping[str, Sequence[str]]) -> Graph:
    """Put each step to the right of all that it needs. A flow that was edited between runs can have a circle, and gets no edges."""
    try:
        order = list(graphlib.TopologicalSorter(needs).static_order())
    except graphlib.CycleError:
        return graph_of(dict.fromkeys(needs, ()))
    columns: dict[str, int] = {}
    filled, corners = Counter[int](), {}
    for step in order:
        column = columns[step] = max((columns[need] + 1 for need in needs[step]), default=0)
        corners[step] = (2 + column * (BOX_WIDTH + GAP_X), 2 + filled[column] * (BOX_HEIGHT + GAP_Y))
        filled[column] += 1
    edges = []
    for step, (x, y) in corners.items():
        for left, top in (corners[need] for need in needs[step]):
            y1, y2, bend = top + BOX_HEIGHT // 2, y + BOX_HEIGHT // 2, x - GAP_X // 2
            edges.append(f"M{left + BOX_WIDTH},{y1} H{x - GAP_X} C{bend},{y1} {bend},{y2} {x},{y2} m-6,-4 l6,4 l-6,4")
    right, bottom = (max(axis) for axis in zip((0, 0), *corners.values(), strict=True))
    return Graph(corners, edges, right + BOX_WIDTH + 2, bottom + BOX_HEIGHT + 2)
