"""Bounds the transfers that wait for their receivers, since only those fill their buffers. Pure.

Nobody is refused: one transfer too many ends the longest wait of the party that has the most, so a flood costs only its own party.
"""

from __future__ import annotations

import itertools
from typing import Final, Generic, TypeVar

T = TypeVar("T")

WAITING_EACH_MAX: Final = 32
WAITING_MAX: Final = 256


class Backlog(Generic[T]):
    """The writes that are under way, by party."""

    def __init__(self) -> None:
        self._parties: dict[str, dict[int, T]] = {}
        self._entries = itertools.count()

    def enter(self, party: str, transfer: T) -> tuple[int, T | None]:
        """Count a write that may have to wait. Return its entry, and a transfer that must be ended, if one waits too many."""
        surplus = None
        if len(self._parties.get(party, ())) > WAITING_EACH_MAX:
            surplus = self._take_oldest(party)
        elif sum(map(len, self._parties.values())) > WAITING_MAX:
            surplus = self._take_oldest(max(self._parties, key=lambda one: len(self._parties[one])))
        entry = next(self._entries)
        self._parties.setdefault(party, {})[entry] = transfer
        return entry, surplus

    def leave(self, party: str, entry: int) -> None:
        """Note the end of a write, which may have been ended as surplus."""
        writes = self._parties.get(party, {})
        writes.pop(entry, None)
        if not writes:
            self._parties.pop(party, None)

    def _take_oldest(self, party: str) -> T:
        entry, transfer = next(iter(self._parties[party].items()))
        self.leave(party, entry)
        return transfer
