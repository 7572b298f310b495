"""Samples, their medians and ratios, and numbers as text. Pure; knows nothing of what was measured."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Figure:
    """One cell of a table, with one sample for each round. A time has the unit "s"."""

    table: str
    row: str
    contender: str
    unit: str
    samples: list[float]

    @property
    def median(self) -> float:
        return statistics.median(self.samples)


def ratio(ours: float | None, theirs: float | None) -> float | None:
    """Return ours / theirs, or None where either is missing or theirs is zero."""
    if ours is None or not theirs:
        return None
    return ours / theirs


def scale_of(value: float, unit: str) -> tuple[float, str]:
    """Return the factor and the unit in which a value reads best. Only times are scaled."""
    if unit != "s" or value >= 1:
        return 1, unit
    return (1e6, "µs") if value < 1e-3 else (1e3, "ms")


def time_text(seconds: float) -> str:
    """Return a time with three significant figures and a unit that suits it."""
    factor, unit = scale_of(seconds, "s")
    return f"{three(seconds * factor)} {unit}"


def three(value: float) -> str:
    """Return `value` with three significant figures, without an exponent."""
    if value == 0:
        return "0"
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.{max(0, 2 - math.floor(math.log10(abs(rounded))))}f}"
