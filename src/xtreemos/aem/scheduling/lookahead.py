"""Keeps a job that cannot migrate from a node whose owner's hours end before its `--time`. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

from xtreemos.aem.scheduling.model import NodeState, Obstacle, Refusal, Request, time_text

LEFT: Final = "lent_left"
"""The fact with the seconds until the owner's hours end, in whole minutes. It is absent outside the hours."""
LONGEST: Final = "lent_longest"
"""The fact with the seconds of the longest period in the owner's hours. It is absent if the owner has set none."""
YIELDS: Final = "lent_yields"
"""The fact that running jobs continue after the hours (`--guests yield`)."""
WEEK: Final = "lent_week"
"""The fact with the periods of the hours, such as `1080+840,2520+840`: minutes since Monday 0:00 UTC, and length (`overlap.py`)."""
START_S: Final = 300.0
"""A period must be this much longer than a job, or the job would miss its beginning every time."""


def _seconds(facts: Mapping[str, Any], name: str) -> float:
    value = facts.get(name)
    return value if isinstance(value, int | float) and value >= 0 else math.inf


def needed_s(request: Request) -> float:
    """Return for how long a job needs one and the same node; 0 if it can migrate, or has no time limit."""
    return (request.wall_s or 0.0) if request.is_pinned else 0.0


def offered_s(facts: Mapping[str, Any]) -> float:
    """Return a time up to which `check_hours` refuses no job now."""
    return max(0.0, min(_seconds(facts, LEFT), _seconds(facts, LONGEST) - START_S)) if LONGEST in facts else math.inf


def lent_for_its_time(request: Request, node: NodeState) -> float:
    """Prefer the nodes whose hours a job that cannot migrate would not outlast."""
    return needed_s(request) > offered_s(node.facts)


def check_hours(request: Request, node: NodeState) -> Refusal | None:
    """Refuse a job that would outlast the hours. If no period is long enough, only a node that lets it run on takes it."""
    if LONGEST not in node.facts or (wall_s := needed_s(request)) <= offered_s(node.facts):
        return None
    if (yields := node.facts.get(YIELDS)) and request.may_overrun:
        return None
    why = f"too short for a job with --time {time_text(wall_s)} that cannot migrate"
    if wall_s <= (longest_s := _seconds(node.facts, LONGEST)) - START_S:
        return Refusal(Obstacle.CLOSED, f"is lent for only {time_text(_seconds(node.facts, LEFT))} more, {why}")
    if yields and request.may_overrun is None:
        return None
    obstacle = Obstacle.CLOSED if yields else Obstacle.UNSUITABLE
    return Refusal(obstacle, f"is lent for at most {time_text(longest_s)} at a time, {why}; lower or omit --time")
