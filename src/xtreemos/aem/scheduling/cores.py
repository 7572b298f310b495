"""Which cores of a node a job with `--cpus` gets. Pure.

A core is one logical processor, as `nproc` counts them. The ledger has already admitted the job, so the choice never fails: on an
overbooked node the job gets the least booked cores. A job has an ordered tuple of cores, and its fraction lies on the last one.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

_DIGITS: Final = 6


class PhysicalCore(NamedTuple):
    """The logical processors of one physical core, and its place. `speed` only ranks the cores of one machine."""

    threads: tuple[int, ...]
    numa: int = 0
    socket: int = 0
    speed: int = 0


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


class _Choice:
    """The cores that one job has got so far."""

    def __init__(
        self, shape: Sequence[PhysicalCore], assignments: Sequence[Assignment], near: Collection[int], *, no_smt: bool
    ) -> None:
        self.chosen: list[int] = []
        self._near = near
        self._no_smt = no_smt
        self._booked, self._loads = _loads(one for one in assignments if not one.is_lent), _loads(assignments)
        self._busy = {one: sum(self._loads[core] for core in one.threads) for one in shape}
        best_first = sorted(shape, key=lambda one: (self._busy[one], -one.speed))
        self._physical = {core: one for one in best_first for core in one.threads}

    def _excess(self, core: int, share: float) -> tuple[float, ...]:
        """By how much a core would be overbooked: without the lenders, and with them, since a lender may be computing, too."""
        return tuple(max(0.0, round(loads[core] + share - 1, _DIGITS)) for loads in (self._booked, self._loads))

    def _sharing(self, core: int) -> tuple[int, bool]:
        """For a job that avoids SMT: how many threads of this physical core it would take first, and whether other jobs run there."""
        if not self._no_smt:
            return 0, False
        physical = self._physical[core]
        return sorted(physical.threads, key=self._loads.__getitem__).index(core), self._busy[physical] > 0

    def add_whole(self, cpus: float) -> None:
        """Take the least booked cores. Among equally booked ones, take those of one NUMA node after the other."""
        tiers: dict[tuple[float, ...], dict[int, list[int]]] = {}
        for core, physical in self._physical.items():
            tiers.setdefault((*self._excess(core, 1), *self._sharing(core)), {}).setdefault(physical.numa, []).append(core)
        for _excess, offers in sorted(tiers.items()):
            while offers and (needed := cpus - len(self.chosen)) >= 1:
                self.chosen += offers.pop(self._best_numa(offers, math.ceil(needed)))[: math.floor(needed)]

    def _best_numa(self, offers: Mapping[int, list[int]], needed: int) -> int:
        own = [self._physical[core] for core in self.chosen]
        numas, sockets = {one.numa for one in own}, {one.socket for one in own}

        def cost(numa: int) -> tuple[float, ...]:
            taken = [self._physical[core] for core in offers[numa][:needed]]
            return (
                numa not in numas,
                -len(taken),
                numa not in self._near,
                taken[0].socket not in sockets,
                sum(self._busy[one] for one in taken),
                -sum(one.speed for one in taken),
                len(offers[numa]),  # the emptier ones stay free for larger jobs
            )

        return min(offers, key=cost)

    def add_fraction(self, share: float) -> None:
        """Take one more core, if there is one. Fractions fill one core, so that whole cores stay free."""
        own = {core: self._physical[core] for core in self.chosen}
        numas = {one.numa for one in own.values()} or self._near

        def cost(core: int) -> tuple[float, ...]:
            physical = self._physical[core]
            is_apart = own.keys().isdisjoint(physical.threads)
            return (*self._excess(core, share), -self._loads[core], physical.numa not in numas, is_apart != self._no_smt)

        self.chosen += sorted((core for core in self._physical if core not in own), key=cost)[:1]


def choose_cores(
    cpus: float,
    shape: Sequence[PhysicalCore],
    assignments: Sequence[Assignment],
    *,
    near: Collection[int] = (),
    no_smt: bool = False,
) -> tuple[int, ...]:
    """Return `cpus` cores, rounded up; all cores if the node has no more.

    Args:
        cpus: the job's booking, > 0.
        shape: the node's physical cores. Among equal choices the earlier one wins.
        assignments: the other jobs on the node.
        near: the NUMA nodes of the job's GPUs.
        no_smt: take one thread of each physical core while there are enough, even if that needs more NUMA nodes.
    """
    choice = _Choice(shape, assignments, near, no_smt=no_smt)
    choice.add_whole(cpus)
    if cpus % 1:
        choice.add_fraction(cpus % 1)
    return tuple(choice.chosen)
