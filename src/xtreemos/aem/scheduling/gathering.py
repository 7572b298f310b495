"""When a node keeps room empty for the first waiting job of a VO. Pure.

`tenants.kept_from` sees one moment. Alone, it would keep room for ever for a job that never starts, and never gather room for a job
far beyond its VO's share. So the time for which a job has waited is cut into periods, each twice as long as the one before, and room
is gathered in a part of each. Jobs that stand in the way end within some period, and whatever waits behind the gathering has the rest.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from xtreemos.aem.scheduling.model import NOTHING, Resources
from xtreemos.aem.scheduling.tenants import Gather, Tenant, clipped, fraction, is_due, is_within

PERIOD_S: Final = 20 * 60.0
"""The length of the first period."""
TAKE_S: Final = 15.0
"""A job that has not taken free room in this time waits for something else, such as the nodes of its other parts."""
DEBT_S_MAX: Final = 24 * 3600.0
STEP_S_MAX: Final = 10.0
"""Of a longer time between two calls only this much counts, because no VO had to leave room to another."""


@dataclass(slots=True)
class _Wait:
    """The wait of one VO's first job."""

    size: Resources
    owed_s: float
    """Grows while the VO holds less than its share, and shrinks while it holds more. A debt passes to the VO's next job."""
    waited_s: float = 0.0
    fitted_s: float = 0.0


def _phase(time_s: float) -> float:
    """Return how far a time is into its period, from 0 to 1."""
    periods = max(0.0, time_s) / PERIOD_S + 1
    return periods / 2.0 ** math.floor(math.log2(periods)) - 1


class Gathering:
    """The waits of all VOs on one node. A restarted daemon begins them anew."""

    def __init__(self) -> None:
        self._waits: dict[str, _Wait] = {}
        self._now_s = -math.inf

    def note_start(self, vo: str, booked: Resources) -> None:
        """End a VO's wait if it has started a job at least as large as the one that waited."""
        if (wait := self._waits.get(vo)) is not None and is_within(wait.size, booked):
            self._renew(vo, NOTHING)

    def _renew(self, vo: str, size: Resources) -> None:
        self._waits[vo] = _Wait(size, min(0.0, self._waits[vo].owed_s) if vo in self._waits else 0.0)

    def judge(self, tenants: Mapping[str, Tenant], capacity: Resources, lasting: Resources, now_s: float) -> dict[str, Tenant]:
        """Return the tenants with their `gather` for this moment, and without the jobs that leave their room untaken.

        `lasting` is held by jobs whose end must not be waited for: services, and parents, whose children may need the gathered room.
        """
        step_s, self._now_s = min(STEP_S_MAX, now_s - self._now_s), now_s
        shares = sum(one.share for one in tenants.values() if one.wanted)
        free = capacity - sum((one.held for one in tenants.values()), NOTHING)
        judged = dict(tenants)
        for vo, tenant in tenants.items():
            size = clipped(tenant.wanted[0].resources, capacity) if tenant.wanted else NOTHING
            if vo not in self._waits or self._waits[vo].size != size:
                self._renew(vo, size)
            if not tenant.wanted:
                continue
            wait, part = self._waits[vo], tenant.share / shares
            wait.waited_s += step_s
            wait.fitted_s = wait.fitted_s + step_s if is_within(size, free) else 0.0
            wait.owed_s = max(-DEBT_S_MAX, wait.owed_s + step_s * (1 - fraction(tenant.held, capacity) / part))
            if not is_within(size, capacity - lasting):
                gather = Gather.NEVER
            elif is_due(tenant.held, size, part, capacity):
                gather = Gather.IF_DUE if _phase(wait.waited_s) < 0.5 else Gather.NEVER
            else:
                is_overdue = fraction(tenant.held, capacity) < part and _phase(wait.owed_s) >= 1 - min(part, 0.5)
                gather = Gather.FIRST if is_overdue else Gather.NEVER
            is_untaken = gather is Gather.NEVER and wait.fitted_s > TAKE_S
            judged[vo] = tenant._replace(gather=gather, wanted=tenant.wanted[is_untaken:])
        return judged
