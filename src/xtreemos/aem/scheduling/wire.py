"""The bounds on what a node may report to a scheduler. A message outside them is dropped, so one node cannot break or stall the others."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Final

from msgspec import Meta

from xtreemos.aem.scheduling.model import UNKNOWN_BYTES, LedgerSummary, Resources
from xtreemos.aem.scheduling.tenants import WANTED_MAX, Wanted
from xtreemos.names import DEPTH_MAX

DEPTHS: Final = DEPTH_MAX + 1
LENDERS_MAX: Final = 64
"""A node names this many users who lend. Schedulers overrate what the others lend, and the node corrects them by refusing."""

Count = Annotated[int, Meta(ge=0, le=UNKNOWN_BYTES)]
Amount = Annotated[float, Meta(ge=0, le=UNKNOWN_BYTES)]
ByDepth = Annotated[tuple[Resources, ...], Meta(max_length=DEPTHS)]
Demand = Annotated[tuple[Wanted, ...], Meta(max_length=WANTED_MAX)]


def is_bounded(amount: Resources) -> bool:
    """Tell whether all numbers of an amount are finite and not negative."""
    most = UNKNOWN_BYTES
    return 0 <= amount.cpus <= most and 0 <= amount.memory_bytes <= most and 0 <= amount.slots <= most and 0 <= amount.gpus <= most


def is_one_job(amount: Resources) -> bool:
    """Tell whether an amount can be the request of one job."""
    return is_bounded(amount) and amount.slots == 1


@dataclass(frozen=True, slots=True)
class ReportedLedger(LedgerSummary):
    """A `LedgerSummary` in a message. The decoder checks each length before it builds the elements."""

    lent: ByDepth = ()
    lent_by_user: Annotated[dict[str, ByDepth], Meta(max_length=LENDERS_MAX)] = field(default_factory=dict)

    def __post_init__(self) -> None:
        amounts = [
            self.capacity,
            self.used,
            self.expected,
            *self.lent,
            *(one for lent in self.lent_by_user.values() for one in lent),
        ]
        if not (0 <= self.cores <= UNKNOWN_BYTES and all(map(is_bounded, amounts))):
            raise ValueError("a number in the ledger is negative, too large or not finite")
