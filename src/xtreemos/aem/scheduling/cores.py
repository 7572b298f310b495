"""Which cores of a node a job with `--cpus` gets. Pure.

A core is one logical processor, as `nproc` counts them. The ledger has already admitted the job, so the choice never fails: on an
overbooked node the job gets the least booked cores. A job has an ordered tuple of cores, and its fraction lies on the last one.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

_DIGITS: Final = 6


class Assignment(NamedTuple):
    """The cores of a running job."""

    cpus: float
    cores: tuple[int, ...]
    is_lent: bool = False
    """The job lends its booking to the job that is being placed."""


def _loads(assignments: Iterable[Assignment]) -> Mapping[int, float]:
    """Return how much of each core is booked."""
    loads: defaultdict[int, float] = defaultdict(float)
    for one in assignments:
        for index, core in enumerate(one.cores):
            loads[core] = round(loads[core] + min(1.0, one.cpus - index), _DIGITS)
    return loads


def choose_cores(cpus: float, siblings: Sequence[Sequence[int]], assignments: Sequence[Assignment]) -> tuple[int, ...]:
    """Return `cpus` cores, rounded up; all cores if the node has no more.

    Args:
        cpus: the job's booking, > 0.
        siblings: the node's cores, one row for each physical core. Among equal choices the earlier row wins.
        assignments: the other jobs on the node.
    """
    booked, lent = _loads(one for one in assignments if not one.is_lent), _loads(one for one in assignments if one.is_lent)
    row_of = {core: row for row in siblings for core in row}
    chosen: list[int] = []

    def cost(core: int) -> tuple[float, ...]:
        share, load = min(1.0, cpus - len(chosen)), booked[core] + lent[core]
        excess, excess_with_lenders = (max(0.0, round(one + share - 1, _DIGITS)) for one in (booked[core], load))
        others = [one for one in row_of[core] if one != core]
        return (
            excess,
            excess_with_lenders,  # a lender may be computing, too
            -load,  # fractions fill one core, so that whole cores stay free
            -sum(one in chosen for one in others),
            sum(booked[one] + lent[one] for one in others),
        )

    for _ in range(min(math.ceil(cpus), len(row_of))):
        chosen.append(min((core for core in row_of if core not in chosen), key=cost))
    return tuple(chosen)
