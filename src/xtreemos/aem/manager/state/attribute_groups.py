"""Groups nodes by equal attribute values, so that a comparison is evaluated once for each value and not for each node. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

from xtreemos.foundation.query import OWN_PREFIX, Group, Query, Scalar, Test, quantity

UNGROUPED: Final = frozenset({"load", "busy", "memory_free", "disk_free", "programs"})
"""Attributes that change all the time, or that only the nodes know."""

_Pair = tuple[str, Scalar]
Sets = list[Collection[str]]


def size(sets: Sets) -> int:
    """Return how many nodes some groups have at most."""
    return sum(map(len, sets))


def _pairs(facts: Mapping[str, Any]) -> dict[_Pair, None]:
    lists = ((name, value if isinstance(value, list) else [value]) for name, value in facts.items() if name not in UNGROUPED)
    return {(name, one): None for name, values in lists for one in values if isinstance(one, Scalar)}


class Groups:
    """An inverted index. Dictionaries stand for sets, so that the order does not depend on hashing."""

    def __init__(self) -> None:
        self._pairs: dict[str, dict[_Pair, None]] = {}
        self._nodes: dict[tuple[str, type], dict[Scalar, dict[str, None]]] = {}

    def put(self, node: str, facts: Mapping[str, Any]) -> None:
        """Replace the attributes of a node."""
        before, now = self._pairs.get(node, {}), _pairs(facts)
        for name, value in before:
            values = self._nodes[name, type(value)]
            del values[value][node]
            if not values[value]:
                del values[value]
            if not values:
                del self._nodes[name, type(value)]
        for name, value in now:
            self._nodes.setdefault((name, type(value)), {}).setdefault(value, {})[node] = None
        self._pairs[node] = now

    def remove(self, node: str) -> None:
        """Forget a node."""
        self.put(node, {})
        del self._pairs[node]

    def by_word(self, name: str) -> Mapping[Scalar, Collection[str]]:
        """Return the nodes by the words that they have for an attribute."""
        return self._nodes.get((name, str), {})

    def narrow(self, asked: Query) -> Sets | None:
        """Return groups outside of which no node matches a query; None if any node may."""
        if isinstance(asked, Test):
            return None if asked.op == "!=" or asked.name in UNGROUPED else self._passing(asked)
        if not isinstance(asked, Group):
            return None
        parts = [sets for part in asked.parts if (sets := self.narrow(part)) is not None]
        if asked.every:
            return min(parts, key=size, default=None)
        return [one for sets in parts for one in sets] if len(parts) == len(asked.parts) else None

    def _passing(self, test: Test) -> Sets:
        words = self.by_word(test.name)
        if test.op in ("==", "=") and not (test.name.startswith(OWN_PREFIX) and quantity(test.value) is not None):
            words = {test.value: words.get(test.value, ())}
        tables = (words, *(self._nodes.get((test.name, kind), {}) for kind in (bool, int, float)))
        return [nodes for table in tables for value, nodes in table.items() if test.matches({test.name: value})]
