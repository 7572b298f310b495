"""Tells quickly that a large fabric has too few nodes for a parallel job. Pure.

On a busy grid that is true of most waiting jobs at every pass. Jobs whose parts have the same size share one count of the nodes.
"""

from __future__ import annotations

import functools
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from xtreemos.aem.manager.placement import Kept
from xtreemos.aem.manager.table import NodeTable, general
from xtreemos.aem.scheduling.fit import fits
from xtreemos.aem.scheduling.model import Obstacle, Request


class _Count(NamedTuple):
    free: int
    """No more nodes than these can start a part now."""
    full: AbstractSet[str]
    kept: Kept
    """The key has its `id`, which no other object may get meanwhile."""


class Shortage:
    """The counts since the last change of a node."""

    def __init__(self, table: NodeTable) -> None:
        self._table = table
        self._counts: dict[tuple[Request, int], _Count] = {}
        self._version = -1

    def forget(self) -> None:
        """Count anew, because the claims may have changed."""
        self._counts = {}

    def awaited(self, part: Request, wanted: int, kept: Kept) -> AbstractSet[str] | None:
        """Return `Waiting.nodes` if certainly fewer than `wanted` nodes can start a part now; else None."""
        if (version := self._table.update()) != self._version:
            self._version, self._counts = version, {}
        request = general(part)
        if (count := self._counts.get(key := (request, id(kept) if kept else 0))) is None:
            count = self._counts[key] = self._count(request, kept)
        if count.free >= wanted:
            return None
        return count.full if count.free + len(count.full) >= wanted else frozenset()

    def _count(self, request: Request, kept: Kept) -> _Count:
        sieve, nodes = self._table.sieve(request), self._table.nodes

        def is_kept(name: str) -> bool:
            refusal = fits(request, kept[name].state_of(nodes[name]))
            return refusal is not None and refusal.obstacle is Obstacle.FULL

        claimed = (name for name in sieve.hopeful.of if name in kept)
        taken = {name for name in claimed if nodes[name].cached((request, kept[name].key), functools.partial(is_kept, name))}
        return _Count(len(sieve.hopeful.of) - len(taken), sieve.full.keys() | taken, kept)
