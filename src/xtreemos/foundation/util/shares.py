"""Divides a node's bounded tables, and a daemon's time, among members. Pure.

A member gets a further entry of a table while holding less than `RATIO` times as many entries as are free. So one member can fill
nine tenths of an idle table, a second one nine tenths of the rest, and so on. Nothing is ever taken back, and the table need not
know how many members there are.

Source: Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches" (1998).
"""

from __future__ import annotations

import contextlib
import itertools
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Final, Generic, TypeVar

Member = TypeVar("Member", bound=Hashable)
Item = TypeVar("Item")

RATIO: Final = 9


def may_take(own: int, free: int, ratio: float = RATIO) -> bool:
    """Tell whether a member who holds `own` entries gets one of the `free` ones. For tables that are small enough to be counted."""
    return own < ratio * free


def share_of(left: int) -> int:
    """Return how much a member may hold in all, by the rule of `may_take`, if the other members leave `left`."""
    return max(0, left) * RATIO // (RATIO + 1)


def in_turns(items: Iterable[Item], member_of: Callable[[Item], Hashable]) -> list[Item]:
    """Return each member's first item, then each member's second one, and so on."""
    counts = defaultdict[Hashable, Iterator[int]](itertools.count)
    return sorted(items, key=lambda item: next(counts[member_of(item)]))


class Shares(Generic[Member]):
    """Counts the entries of one table by member. The caller asks `has_room`, and chooses the error."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.total = 0
        self._held: dict[Member, int] = {}

    def has_room(self, member: Member) -> bool:
        """Tell whether a member gets a further entry."""
        return may_take(self._held.get(member, 0), self.capacity - self.total)

    def add(self, member: Member, count: int = 1) -> None:
        """Count entries, even beyond the share: some cannot be refused, such as those of a former process."""
        self.total += count
        if held := self._held.pop(member, 0) + count:
            self._held[member] = held

    def remove(self, member: Member) -> None:
        """Count one entry less."""
        self.add(member, -1)

    @contextlib.contextmanager
    def holding(self, member: Member) -> Iterator[None]:
        """Count one entry during a block."""
        self.add(member)
        try:
            yield
        finally:
            self.remove(member)


class Turns(Generic[Member, Item]):
    """A round-robin queue. Each member's items keep their order."""

    def __init__(self) -> None:
        self._queues: dict[Member, deque[Item]] = {}

    def members(self) -> list[Member]:
        """Return the members who have items."""
        return list(self._queues)

    def add(self, member: Member, item: Item) -> None:
        """Append an item to a member's queue."""
        self._queues.setdefault(member, deque()).append(item)

    def round(self, may_run: Callable[[Member], bool]) -> Iterator[Item]:
        """Remove and yield one item of each member. `may_run` is asked just before that member's turn."""
        for member in self.members():
            if may_run(member):
                queue = self._queues.pop(member)
                item = queue.popleft()
                if queue:
                    self._queues[member] = queue
                yield item

    def take_out(self, is_wanted: Callable[[Item], bool]) -> list[Item]:
        """Remove and return some items ahead of their turn."""
        taken = [item for queue in self._queues.values() for item in queue if is_wanted(item)]
        if taken:
            rest = {member: deque(item for item in queue if not is_wanted(item)) for member, queue in self._queues.items()}
            self._queues = {member: queue for member, queue in rest.items() if queue}
        return taken
