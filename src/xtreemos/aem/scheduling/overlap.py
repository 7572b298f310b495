"""Decides whether the owners' hours ever let a detached parallel job start. Pure.

Such a job needs one node for its driver and one for each part at the same moment, so no node can be judged alone as in
`lookahead.py`. Hours repeat every week, so a job that finds no such moment within a week never does.
"""

from __future__ import annotations

import functools
import itertools
import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from xtreemos.aem.scheduling.lookahead import START_S, WEEK, YIELDS, needed_s
from xtreemos.aem.scheduling.model import Request, time_text

WEEK_MINUTES: Final = 7 * 24 * 60
PERIODS_MAX: Final = 28
_PERIOD: Final = re.compile(r"([0-9]{1,5})\+([0-9]{1,5})")

Nodes = Iterable[Mapping[str, Any]]
"""The facts of each node."""
_Kinds = frozenset[tuple[tuple[str, float], int]]
"""Rows of ((fact WEEK, the seconds needed there), number of nodes)."""


def week_text(periods: Iterable[tuple[int, int]], offset_s: int) -> str:
    """Return the fact WEEK for the longest of some periods (first local minute, minutes), in a zone `offset_s` east of UTC."""
    longest = sorted(periods, key=lambda one: -one[1])[:PERIODS_MAX]
    return ",".join(f"{(first - offset_s // 60) % WEEK_MINUTES}+{minutes}" for first, minutes in longest)


def can_ever_start(driver: Request, for_driver: Nodes, part: Request, for_parts: Nodes, *, count: int) -> bool:
    """Tell whether the hours ever admit the driver on one node and parts on `count` nodes at once."""
    return _coincide(_kinds(driver, for_driver), _kinds(part, for_parts), count)


def why_never(driver: Request, count: int) -> str:
    """Return the reason of a job that fails `can_ever_start`."""
    return (
        f"the owners' hours never give the job {count} nodes at once for its --time {time_text(needed_s(driver))}; "
        "lower or omit --time, or ask for fewer nodes"
    )


def _kinds(request: Request, nodes: Nodes) -> _Kinds:
    kinds = ((str(one.get(WEEK, "")), 0.0 if request.may_overrun and one.get(YIELDS) else needed_s(request)) for one in nodes)
    return frozenset(Counter(kinds).items())


@functools.lru_cache(maxsize=1024)
def _coincide(drivers: _Kinds, parts: _Kinds, count: int) -> bool:
    return any(one and many >= count for one, many in zip(_counts(drivers), _counts(parts), strict=True))


def _counts(kinds: _Kinds) -> list[int]:
    """Return how many nodes admit a start, for each minute of the week."""
    changes = [0] * (2 * WEEK_MINUTES)  # a period may reach into the next week
    for (week, wall_s), count in kinds:
        for first, minutes in _starts(week, wall_s):
            changes[first] += count
            changes[first + minutes] -= count
    counts = list(itertools.accumulate(changes))
    return [counts[at] + counts[at + WEEK_MINUTES] for at in range(WEEK_MINUTES)]


def _starts(week: str, wall_s: float) -> Iterator[tuple[int, int]]:
    """Yield (first minute, minutes) of the times at which a node admits a job. `week` is untrusted."""
    if not week:
        yield 0, WEEK_MINUTES
    for found in filter(None, map(_PERIOD.fullmatch, week.split(",", PERIODS_MAX))):
        if (spare_s := 60 * min(int(found[2]), WEEK_MINUTES) - wall_s - START_S) >= 0:
            yield int(found[1]) % WEEK_MINUTES, math.floor(spare_s / 60) + 1
