"""How a node divides its free room among the VOs that wait for it. Pure.

No manager sees two VOs, so the node decides. It hands out its free room in thought, one job at a time, always to the waiting VO with
the least held / share. The part that goes to other VOs is missing from the offer to a VO. Nothing is kept for a VO that does not wait.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

from xtreemos.aem.scheduling.model import NOTHING, ONE_SLOT, UNKNOWN_BYTES, Resources

SHARE_MIN: Final = 0.01
SHARE_MAX: Final = 100.0
"""The bounds are those of the kernel's `cpu.weight`, whose default of 100 stands for a share of 1."""
WANTED_MAX: Final = 4
"""A manager names this many different requests to a node."""
_ROUNDING: Final = 1e-6


class Wanted(NamedTuple):
    """Waiting jobs of one size that a node could run."""

    resources: Resources
    jobs: int = 1


class Gather(Enum):
    """Whether room is kept for a VO's first waiting job while that job does not fit; see `gathering`."""

    IF_DUE = auto()
    NEVER = auto()
    FIRST = auto()
    """Whatever its size, and before all other VOs."""


class Tenant(NamedTuple):
    """One VO on a node. `wanted` is in the VO's own order of service. `excess`: see `excesses`."""

    share: float = 1.0
    held: Resources = NOTHING
    wanted: tuple[Wanted, ...] = ()
    excess: float = 0.0
    gather: Gather = Gather.IF_DUE


_ANY: Final = (Wanted(ONE_SLOT, UNKNOWN_BYTES),)


@dataclass(slots=True, eq=False)
class _Rival:
    vo: str
    share: float
    held: Resources
    left: dict[Resources, int]
    excess: float
    gather: Gather


def fraction(amount: Resources, capacity: Resources) -> float:
    """Return the largest of the fractions of cores, memory, slots and GPUs."""
    return max(
        amount.cpus / capacity.cpus if capacity.cpus else 0.0,
        amount.memory_bytes / capacity.memory_bytes if capacity.memory_bytes else 0.0,
        amount.slots / capacity.slots if capacity.slots else 0.0,
        amount.gpus / capacity.gpus if capacity.gpus else 0.0,
    )


def _parts(amount: Resources) -> tuple[float, int, int, int]:
    return amount.cpus, amount.memory_bytes, amount.slots, amount.gpus


def is_within(amount: Resources, free: Resources) -> bool:
    """Tell whether an amount fits into free room. A resource of which it has none is not checked."""
    return all(not part or part <= room + _ROUNDING for part, room in zip(_parts(amount), _parts(free), strict=True))


def clipped(amount: Resources, free: Resources) -> Resources:
    """Return as much of an amount as there is free."""
    return Resources(
        max(0.0, min(amount.cpus, free.cpus)),
        max(0, min(amount.memory_bytes, free.memory_bytes)),
        max(0, min(amount.slots, free.slots)),
        max(0, min(amount.gpus, free.gpus)),
    )


def is_due(held: Resources, job: Resources, part: float, capacity: Resources) -> bool:
    """Tell whether a job brings its VO nearer to `part`, the fraction of the node that the VO's share stands for."""
    return fraction(held, capacity) + fraction(held + job, capacity) < 2 * part


def _rival(vo: str, tenant: Tenant, capacity: Resources) -> _Rival:
    left: dict[Resources, int] = {}
    for resources, jobs in tenant.wanted or _ANY:
        size = clipped(resources, capacity)  # a job may ask for the owner's reserve, too, and does not book it
        left[size] = left.get(size, 0) + jobs
    return _Rival(vo, tenant.share, tenant.held, left, tenant.excess, tenant.gather)


def kept_from(vo: str, tenants: Mapping[str, Tenant], capacity: Resources) -> Resources:
    """Return the part of a node's free room that `vo` must leave to other VOs.

    `tenants` has every VO that holds or wants something, and `vo`. Of VOs that are equally far, the first goes next, so list the one
    that was served last at the end. If `vo` has not said what it wants, it is taken to want slots: managers of earlier releases never say.

    Room is also gathered for a job that does not fit yet, if that brings its VO nearer to its share of the node. Otherwise a VO of
    large jobs would starve beside one of small jobs. `Tenant.gather` overrules this.
    """
    rivals = [_rival(name, one, capacity) for name, one in tenants.items() if one.wanted or name == vo]
    shares = sum(one.share for one in rivals)
    free, kept = capacity - sum((one.held for one in tenants.values()), NOTHING), NOTHING
    while free.slots > 0 and any(one.vo != vo for one in rivals):
        rival = min(
            rivals, key=lambda one: (one.gather is not Gather.FIRST, (fraction(one.held, capacity) + one.excess) / one.share)
        )
        rivals.remove(rival)
        first = next(iter(rival.left))
        if rival.gather is Gather.FIRST:
            gathers, rival.gather = True, Gather.NEVER
        else:
            gathers = rival.gather is Gather.IF_DUE and is_due(rival.held, first, rival.share / shares, capacity)
        amount = first if gathers else next((one for one in rival.left if is_within(one, free)), None)
        if amount is None:
            continue
        rival.held += amount
        rival.left[amount] -= 1
        if not rival.left[amount]:
            del rival.left[amount]
        if rival.left and is_within(amount, free):
            rivals.append(rival)
        taken = clipped(amount, free)
        free -= taken
        kept += NOTHING if rival.vo == vo else taken
    return kept


def excesses(started: str, tenants: Mapping[str, Tenant], capacity: Resources) -> dict[str, float]:
    """Return the new `excess` of the waiting VOs after one of them has started a job.

    Shares rarely divide a node into whole jobs: 3:2:1 of 16 cores would be 8:5:3 for ever. So each start adds a little of a VO's
    rounding error to its excess, a fraction of the node that counts as held, and the odd core goes to each VO in turn. An error of
    more than a job is no rounding error, and is not made up for: the VO has used a node that the others did not want.
    """
    waiting = {vo: one for vo, one in tenants.items() if one.wanted}
    if started not in waiting:
        return {}
    held = {vo: fraction(one.held, capacity) for vo, one in waiting.items()}
    jobs = {vo: fraction(one.wanted[0].resources, capacity) for vo, one in waiting.items()}
    per_share, bound = sum(held.values()) / sum(one.share for one in waiting.values()), max(jobs.values())
    errors = {vo: held[vo] - one.share * per_share for vo, one in waiting.items()}
    if max(map(abs, errors.values())) > bound + _ROUNDING:
        return {vo: one.excess * (1 - jobs[started]) for vo, one in waiting.items()}
    return {vo: max(-bound, min(bound, one.excess + jobs[started] * errors[vo])) for vo, one in waiting.items()}


class Absence:
    """Withholds a node's offers after it has been away, until it knows what each of its VOs wants.

    A node that has just booted or reconnected is often empty. Without this, the first manager to answer would fill all of it.
    """

    def __init__(self, wait_s: float) -> None:
        """`wait_s`: how long the node waits for a silent manager once another has answered."""
        self._wait_s = wait_s
        self._alone_s = -math.inf

    def may_offer(self, is_known: Collection[bool], now_s: float) -> bool:
        """Call it for each report. `is_known` tells for each VO of the node whether its manager has lately said what waits."""
        if len(is_known) <= 1 or all(is_known):
            return True
        if not any(is_known):
            self._alone_s = now_s
        return now_s - self._alone_s >= self._wait_s
