"""A node's rules for foreground jobs: when they leave free room to waiting jobs, and when they get a spare slot. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import Final

from xtreemos.aem.scheduling.model import Resources
from xtreemos.aem.scheduling.tenants import Wanted, clipped, is_within

INTERACTIVE_SPARE: Final = 8
"""Slots beyond a node's own that only programs with a terminal may use."""
INTERACTIVE_PER_USER: Final = 2
"""A user who has this many programs with a terminal on a node gets no spare slot there."""


class Order(StrEnum):
    """Where a foreground job stands in its VO's order of service, as its agent tells the node."""

    OUTSIDE = ""
    """It takes any free room: the manager is away, or it or the agent is of an earlier release."""
    YIELDS = "yields"
    """It takes only room that no waiting job needs, and otherwise asks the manager for its turn."""
    TURN = "turn"
    """The manager keeps room for it on this node."""


def claimed(wanted: Iterable[Wanted], free: Resources) -> Resources:
    """Return the part of a node's free room that waiting jobs need. Jobs that do not fit yet claim cores and memory, but no slot."""
    left = free
    for resources, jobs in wanted:
        for _ in range(jobs):
            if not is_within(resources, left):
                left -= clipped(resources - Resources(slots=resources.slots), left)
                break
            left -= resources
    return free - left
