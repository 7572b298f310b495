"""Lets a job that cannot migrate wait for the next period of an owner's hours, if only that is as long as its `--time`. Pure.

A time limit is often far above the need. So no node refuses a job for good: the first half of its longest period is open to all.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

from xtreemos.aem.scheduling.model import NodeState, Obstacle, Refusal, Request, time_text

LEFT: Final = "lent_left"
"""The fact with the seconds until the owner's hours end, in whole minutes. It is absent outside the hours."""
NEXT: Final = "lent_next"
"""The fact with the seconds of the period after the present one."""


def _seconds(facts: Mapping[str, Any], name: str) -> float:
    value = facts.get(name)
    return value if isinstance(value, int | float) and value >= 0 else math.inf


def needed_s(request: Request) -> float:
    """Return for how long a job needs one and the same node; 0 if it can migrate, or has no time limit."""
    return (request.wall_s or 0.0) if request.is_pinned else 0.0


def offered_s(facts: Mapping[str, Any]) -> float:
    """Return a time up to which `check_hours` refuses no job now."""
    left_s = _seconds(facts, LEFT)
    return left_s if left_s < _seconds(facts, NEXT) / 2 else math.inf


def check_hours(request: Request, node: NodeState) -> Refusal | None:
    """Refuse a job that would outlast the present period and fits into the next."""
    if not request.is_pinned or not (left_s := offered_s(node.facts)) < (wall_s := needed_s(request)) <= _seconds(node.facts, NEXT):
        return None
    why = f"too short for a job with --time {time_text(wall_s)} that cannot migrate"
    return Refusal(Obstacle.CLOSED, f"is lent for only {time_text(left_s)} more, {why}")
