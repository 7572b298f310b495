"""The answer to `xos usage`: sums over a period, as far as the caller may see them, and the nodes for which they may be wrong. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Literal, NamedTuple

import msgspec

from xtreemos.aem.usage.merge import SLACK_S, NodeDay, Progress, believed
from xtreemos.aem.usage.model import DAY_S, Day, Period, Totals, date_of

PERIOD_DAYS_MAX: Final = 31
LATE_S: Final = 30.0
"""A node is named when its report is overdue by this much."""
NO_GROUP: Final = "(none)"

By = Literal["user", "group", "node", "day"]


class Question(msgspec.Struct, frozen=True):
    """The parameters of `usage.summary`."""

    first: Day
    last: Day
    by: By = "user"

    def __post_init__(self) -> None:
        if not 0 <= self.last - self.first < PERIOD_DAYS_MAX:
            raise ValueError(f"a period has 1 to {PERIOD_DAYS_MAX} days")


class Entry(NamedTuple):
    """What the VO believes that a user has used on a node on a day."""

    day: int
    node: str
    user: str
    totals: Totals


class Gap(msgspec.Struct, frozen=True):
    """Why the figures of a node may be wrong.

    `never`: it has not reported. `silent`: it has not reported since `at`. `late-start`: it began to count at `at`, later than it
    joined. `reduced`: it reported more than it can have given.
    """

    node: str
    reason: Literal["never", "silent", "late-start", "reduced"]
    at: float | None = None


class Summary(msgspec.Struct, frozen=True):
    """`rows` has only the use of `only_user`, unless that is None. `total` is everybody's. `groups` are those of the visible members."""

    rows: dict[str, Totals]
    total: Totals
    only_user: str | None = None
    groups: dict[str, tuple[str, ...]] = {}
    gaps: tuple[Gap, ...] = ()


def entries_of(records: Iterable[NodeDay], now_at: float) -> tuple[list[Entry], list[Gap]]:
    """Return what the VO believes of its records, and a gap for each node whose totals were reduced."""
    entries, reduced = [], set()
    for record in records:
        users, is_reduced = believed(record, now_at)
        entries += [Entry(record.day, record.node, user, totals) for user, totals in users.items()]
        if is_reduced:
            reduced.add(record.node)
    return entries, [Gap(node, "reduced") for node in sorted(reduced)]


def names_for(user: str, by: str, groups: Mapping[str, Sequence[str]]) -> Sequence[str]:
    """Return the rows in which a user counts, by user or by group. A member of several groups counts in each of them."""
    return (groups.get(user) or (NO_GROUP,)) if by == "group" else (user,)


def summed(entries: Iterable[Entry], by: By, groups: Mapping[str, Sequence[str]]) -> dict[str, Totals]:
    """Add entries up by user, group, node or day; sorted by name."""
    rows: dict[str, Totals] = defaultdict(Totals)
    for one in entries:
        for name in (one.node,) if by == "node" else (date_of(one.day),) if by == "day" else names_for(one.user, by, groups):
            rows[name] += one.totals
    return dict(sorted(rows.items()))


def summarize(
    entries: Sequence[Entry], by: By, *, groups: Mapping[str, tuple[str, ...]], only_user: str | None, gaps: Iterable[Gap] = ()
) -> Summary:
    """Return the summary for a member (`only_user`), or for a caller who may see everybody's use (None)."""
    rows = summed((one for one in entries if only_user in (None, one.user)), by, groups)
    visible = {user: theirs for user, theirs in groups.items() if only_user in (None, user)}
    return Summary(rows, sum((one.totals for one in entries), Totals()), only_user, visible, tuple(gaps))


def missing(joined_at: Mapping[str, float], progress: Mapping[str, Progress], period: Period, now_at: float) -> list[Gap]:
    """Return a gap for each node of the VO whose reports do not cover a period. `joined_at` has the VO's nodes."""
    begins_at, ends_at = period.first * DAY_S, (period.last + 1) * DAY_S
    gaps = []
    for node, joined in sorted(joined_at.items()):
        known = progress.get(node)
        if (joined if known is None else known.joined_at) >= ends_at:
            continue
        if known is None or not known.complete_at:
            gaps.append(Gap(node, "never"))
            continue
        if known.created_at > max(begins_at, known.joined_at + SLACK_S):
            gaps.append(Gap(node, "late-start", known.created_at))
        if known.complete_at < ends_at and now_at > known.complete_at + known.next_s + LATE_S:
            gaps.append(Gap(node, "silent", known.complete_at))
    return gaps
