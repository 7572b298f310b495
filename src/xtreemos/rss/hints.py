"""Hints of free capacity. They travel with the entries of gossip, and only decide which sites a search asks first.

A hint is as old as its entry and is not signed, because release 0.3 passes entries on without it. The site that is asked decides.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

from xtreemos.rss.keys import MIXED, Region, kind_of
from xtreemos.rss.model import AMOUNT_MAX, Hint, Kinds, Size


def size_of(cpus: float, memory_bytes: int, gpus: int) -> Size:
    """Return the size of a job or of a node's free capacity. Both are rounded up, so a job that fits is never the larger."""

    def rounded(amount: float) -> int:
        return math.ceil(min(amount, AMOUNT_MAX)) if amount > 0 else 0

    return rounded(cpus), rounded(memory_bytes / (1 << 30)), rounded(gpus)


def hint_of(nodes: Iterable[tuple[Mapping[str, Any], Size]], kinds: Kinds) -> Hint:
    """Return the hint of a site that advertises `kinds`, from the facts and free capacity of its nodes that have a free slot."""
    largest: dict[int, Size] = {}
    for facts, (cpus, memory, gpus) in nodes:
        kind = found if (found := kind_of(facts)) in kinds else MIXED
        known = largest.get(kind, (0, 0, 0))
        largest[kind] = max(cpus, known[0]), max(memory, known[1]), max(gpus, known[2])
    return tuple((kind, largest[kind]) for kind in kinds if kind in largest)


def suggests_room(hint: Hint, region: Region, size: Size) -> bool:
    """Tell whether a node of a kind in `region` may have had room for a job."""
    return any(all(has >= wants for has, wants in zip(free, size, strict=True)) and region >> kind & 1 for kind, free in hint)
