"""A bounded queue that serves its senders in turn, so that a sender who floods it delays and loses only its own items. Pure."""

from __future__ import annotations

from collections import OrderedDict, deque
from dataclasses import dataclass, field
from typing import Generic, TypeVar

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Bound:
    """How many items may wait, and how large they may be together."""

    count: int
    size_bytes: int


@dataclass(slots=True)
class _Lane(Generic[T]):
    items: deque[tuple[T, int]] = field(default_factory=deque)
    size_bytes: int = 0


class FairQueue(Generic[T]):
    """Keeps the order of each sender's items. `each` bounds one sender, and `total` all together."""

    def __init__(self, *, each: Bound, total: Bound) -> None:
        self._each = each
        self._total = total
        self._lanes = OrderedDict[str, _Lane[T]]()
        self.count = 0
        self.size_bytes = 0

    def put(self, sender: str, item: T, size_bytes: int, *, always: bool = False) -> bool:
        """Add an item if there is room for it, or `always`. Tell whether it was added."""
        lane = self._lanes.get(sender) or _Lane()
        is_lane_full = len(lane.items) >= self._each.count or lane.size_bytes + size_bytes > self._each.size_bytes
        is_full = self.count >= self._total.count or self.size_bytes + size_bytes > self._total.size_bytes
        if (is_lane_full or is_full) and not always:
            return False
        self._lanes[sender] = lane
        lane.items.append((item, size_bytes))
        lane.size_bytes += size_bytes
        self.count += 1
        self.size_bytes += size_bytes
        return True

    def take(self) -> T:
        """Remove the oldest item of the sender whose turn it is. Raises KeyError if the queue is empty."""
        sender, lane = self._lanes.popitem(last=False)
        item, size_bytes = lane.items.popleft()
        lane.size_bytes -= size_bytes
        self.count -= 1
        self.size_bytes -= size_bytes
        if lane.items:
            self._lanes[sender] = lane
        return item
