"""Keeps a job from a node that its owner takes back before the job's `--time` ends. Pure.

The end of the owner's hours concerns only jobs that cannot migrate. An announced pause concerns all jobs: the machine may be switched
off, and when a whole cluster is maintained, no node is left to migrate to.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

from xtreemos.aem.scheduling.model import NodeState, Obstacle, Refusal, Request, time_text
from xtreemos.foundation.clocks import span

LEFT: Final = "lent_left"
"""The fact with the seconds until the owner's hours end, in whole minutes. It is absent outside the hours."""
LONGEST: Final = "lent_longest"
"""The fact with the seconds of the longest period in the owner's hours. It is absent if the owner has set none."""
YIELDS: Final = "lent_yields"
"""The fact that running jobs continue after the hours (`--guests yield`)."""
WEEK: Final = "lent_week"
"""The fact with the periods of the hours, such as `1080+840,2520+840`: minutes since Monday 0:00 UTC, and length (`overlap.py`)."""
PAUSE_AT: Final = "pause_at"
"""The fact with the time of an announced pause, in seconds since 1970. It is absent without one."""
PAUSE_LEFT: Final = "pause_left"
"""The fact with the seconds until that pause, in whole minutes."""
UNLIMITED_S: Final = 3600.0
"""A job without a time limit is taken to last so long, as before a reservation. Otherwise a pause next week would close the node today."""
START_S: Final = 300.0
"""A period must be this much longer than a job, or the job would miss its beginning every time."""


def _seconds(facts: Mapping[str, Any], name: str) -> float:
    value = facts.get(name)
    return value if isinstance(value, int | float) and value >= 0 else math.inf


def needed_s(request: Request) -> float:
    """Return for how long a job needs one and the same node; 0 if it can migrate, or has no time limit."""
    return (request.wall_s or 0.0) if request.is_pinned else 0.0


def offered_s(facts: Mapping[str, Any]) -> float:
    """Return a time up to which the owner's hours keep out no job now."""
    return max(0.0, min(_seconds(facts, LEFT), _seconds(facts, LONGEST) - START_S)) if LONGEST in facts else math.inf


def lent_for_its_time(request: Request, node: NodeState) -> float:
    """Prefer the nodes whose hours a job that cannot migrate would not outlast."""
    return needed_s(request) > offered_s(node.facts)


def pause_facts(begins_at: float, now_at: float) -> dict[str, int]:
    """Return the facts of a node with an announced pause."""
    return {PAUSE_AT: int(begins_at), PAUSE_LEFT: 60 * max(0, int((begins_at - now_at) // 60))}


def pause_left_s(facts: Mapping[str, Any]) -> float:
    """Return the time until a node's announced pause; infinity without one."""
    return _seconds(facts, PAUSE_LEFT)


def outlasts(request: Request, left_s: float) -> bool:
    """Tell whether a job would still run at a pause that begins after `left_s`. A reservation is a promise."""
    return (UNLIMITED_S if request.wall_s is None else request.wall_s) > left_s and not (request.reservation or request.is_beside)


def _before_pause(request: Request, left_s: float) -> Refusal:
    job = "without --time" if request.wall_s is None else f"with a time limit of {span(request.wall_s)}"
    when = span(left_s) if left_s else "less than a minute"
    return Refusal(Obstacle.CLOSED, f"will be paused for maintenance in {when}, too soon for a job {job}")


def check_hours(request: Request, node: NodeState) -> Refusal | None:
    """Refuse a job that would outlast the hours, or run into an announced pause."""
    refusal = _check_periods(request, node) if LONGEST in node.facts else None
    if refusal is None and PAUSE_LEFT in node.facts and outlasts(request, left_s := pause_left_s(node.facts)):
        return _before_pause(request, left_s)
    return refusal


def _check_periods(request: Request, node: NodeState) -> Refusal | None:
    """If no period is long enough, only a node that lets the job run on takes it."""
    if (wall_s := needed_s(request)) <= offered_s(node.facts):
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
