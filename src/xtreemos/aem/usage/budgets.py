"""How much of each budget is used. Pure.

For each node and day, a user is charged the larger of the CPU time and the booked cores. A group is charged what its present
members are charged.
"""

from __future__ import annotations

import datetime as dt
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from xtreemos.aem.usage.merge import NodeDay, believed
from xtreemos.aem.usage.model import DAY_S, KEPT_DAYS, Period, day_of, month
from xtreemos.vo.budgets import LEVELS
from xtreemos.vo.model import Budget

Charges = Mapping[int, Mapping[str, float]]
"""Core hours by day and user."""


def charges_of(records: Iterable[NodeDay], now_at: float) -> Charges:
    """Return what the VO believes that users have used."""
    found: dict[int, dict[str, float]] = defaultdict(lambda: defaultdict(float))
    for record in records:
        for user, totals in believed(record, now_at)[0].items():
            found[record.day][user] += max(totals.cpu_s, totals.booked_cpu_s) / 3600
    return dict(found)


def _month_of(now_at: float) -> Period:
    now = dt.datetime.fromtimestamp(now_at, dt.UTC)
    return month(now.year, now.month)


def first_day_of(budget: Budget, now_at: float) -> int:
    """Return the first day that counts against a budget now."""
    return max(budget.first_day, day_of(now_at) - KEPT_DAYS) if budget.first_day else _month_of(now_at).first


def used_of(
    budgets: Sequence[Budget], charges: Charges, groups_of: Callable[[str], Sequence[str]], now_at: float
) -> dict[str, float]:
    """Return the core hours that are used, by holder. This goes once through the charges, from the last day backwards."""
    since: dict[str, float] = defaultdict(float)
    days, found = sorted(charges), {}
    for first, holder in sorted(((first_day_of(one, now_at), one.holder) for one in budgets), reverse=True):
        while days and days[-1] >= first:
            for user, hours in charges[days.pop()].items():
                for name in {user, *groups_of(user)}:
                    since[name] += hours
        found[holder] = since[holder]
    return found


def with_level(budget: Budget, used_hours: float, now_at: float) -> Budget:
    """Return a budget's record as nodes should have it. It changes only with the level."""
    level = max((one for one in LEVELS if used_hours * 100 >= budget.core_hours * one), default=0)
    renews = level and budget.core_hours and not budget.first_day
    return msgspec.structs.replace(budget, level=level, renews_at=(_month_of(now_at).last + 1) * DAY_S if renews else 0)
