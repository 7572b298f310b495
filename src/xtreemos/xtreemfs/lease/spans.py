"""Byte ranges that many owners have in one file, found by owner and by place: no question or change looks at all of them.

Pure, and without an idea of what they are for: see `locks`, whose table this is.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from heapq import merge
from operator import itemgetter
from typing import NamedTuple

Owner = tuple[str, int]
"""Client and the kernel's lock owner there."""
Span = tuple[int, int, bool, int]
"""First byte, last byte, whether it is a write lock, pid."""
_Place = tuple[Span, Owner]

BUCKET_SPANS = 256

_first = itemgetter(0)
_last = itemgetter(1)


class Change(NamedTuple):
    """What becomes of an owner's spans from `start` up to `end` (indexes)."""

    owner: Owner
    start: int
    end: int
    spans: list[Span]

    @property
    def growth(self) -> int:
        """How many spans more there will be."""
        return len(self.spans) - (self.end - self.start)


class _Places:
    """Spans by first byte, in buckets that know how far they reach: those that end before a place are passed over together."""

    def __init__(self) -> None:
        self._buckets: list[list[_Place]] = []
        self._reach: list[int] = []

    def add(self, place: _Place) -> None:
        at = max(0, bisect_right(self._buckets, place, key=_first) - 1)
        if not self._buckets:
            self._buckets.append([])
            self._reach.append(0)
        bucket = self._buckets[at]
        insort(bucket, place)
        self._reach[at] = max(self._reach[at], place[0][1])
        if len(bucket) > 2 * BUCKET_SPANS:
            halves = bucket[:BUCKET_SPANS], bucket[BUCKET_SPANS:]
            self._buckets[at : at + 1] = halves
            self._reach[at : at + 1] = map(_reach, halves)

    def remove(self, place: _Place) -> None:
        at = bisect_right(self._buckets, place, key=_first) - 1
        bucket = self._buckets[at]
        del bucket[bisect_left(bucket, place)]
        if not bucket:
            del self._buckets[at], self._reach[at]
        elif place[0][1] == self._reach[at]:
            self._reach[at] = _reach(bucket)

    def overlapping(self, start: int, end: int) -> Iterator[_Place]:
        """Yield those that have a byte in a range, in their order."""
        for bucket, reach in zip(self._buckets, self._reach, strict=True):
            if bucket[0][0][0] > end:
                return
            if reach < start:
                continue
            for place in bucket:
                first, last, _write, _pid = place[0]
                if first > end:
                    return
                if last >= start:
                    yield place


def _reach(bucket: list[_Place]) -> int:
    return max(span[1] for span, _owner in bucket)


class Spans:
    """See the module. Those of one owner are sorted and disjoint; neighbours of the same sort are one."""

    def __init__(self) -> None:
        self.by_owner: dict[Owner, list[Span]] = {}
        self._readers, self._writers = _Places(), _Places()

    def blockers(self, start: int, end: int, *, write: bool, owner: Owner | None = None) -> Iterator[tuple[Span, Owner]]:
        """Return spans in a range that are not both for reading, but for those of `owner`; by first byte.

        The order counts for F_GETLK: a program that lists locks asks again behind the one that it was told, and would miss those before it.
        """
        kinds = (self._writers, self._readers) if write else (self._writers,)
        return (place for place in merge(*(places.overlapping(start, end) for places in kinds)) if place[1] != owner)

    def adding(self, owner: Owner, new: Span) -> Change:
        """Return the change by which a span takes the place of what its owner has in its range."""
        spans = self.by_owner.get(owner, [])
        start, end = bisect_left(spans, new[0] - 1, key=_last), bisect_right(spans, new[1] + 1, key=_first)
        return Change(owner, start, end, _with(spans[start:end], new))

    def removing(self, owner: Owner, first: int, last: int) -> Change:
        """Return the change by which an owner has nothing in a range any more."""
        spans = self.by_owner.get(owner, [])
        start, end = bisect_left(spans, first, key=_last), bisect_right(spans, last, key=_first)
        return Change(owner, start, end, list(_without(spans[start:end], first, last)))

    def apply(self, change: Change) -> None:
        """Make a change; there was no other since it was asked for."""
        owner, start, end, new = change
        spans = self.by_owner.setdefault(owner, [])
        for span in spans[start:end]:
            (self._writers if span[2] else self._readers).remove((span, owner))
        for span in new:
            (self._writers if span[2] else self._readers).add((span, owner))
        spans[start:end] = new
        if not spans:
            del self.by_owner[owner]

    def take(self, client: str) -> dict[Owner, list[Span]]:
        """Take out all that a client's owners have; return it."""
        taken = {owner: list(spans) for owner, spans in self.by_owner.items() if owner[0] == client}
        for owner, spans in taken.items():
            self.apply(Change(owner, 0, len(spans), []))
        return taken

    def covers(self, owner: Owner, start: int, end: int, *, write: bool = False) -> bool:
        """Tell whether an owner has every byte of a range, and with `write` for writing."""
        for first, last, writes, _pid in self.by_owner.get(owner, ()):
            start = last + 1 if first <= start <= last and writes >= write else start
        return start > end

    def widen(self, owner: Owner, start: int, end: int, *, write: bool) -> None:
        """Add a range without a pid, and downgrade nothing."""
        change = self.adding(owner, (start, end, write, 0))
        written = [span for span in self.by_owner.get(owner, [])[change.start : change.end] if span[2]]
        self.apply(change)
        for span in written:
            self.apply(self.adding(owner, span))


def _without(spans: list[Span], start: int, end: int) -> Iterator[Span]:
    """Yield what stays of sorted spans when a range is taken out."""
    for first, last, write, pid in spans:
        if first < start:
            yield first, min(last, start - 1), write, pid
        if last > end:
            yield max(first, end + 1), last, write, pid


def _with(spans: list[Span], new: Span) -> list[Span]:
    """Return sorted spans after a new one replaced what was in its range; neighbours of the same sort become one."""
    merged: list[Span] = []
    for span in sorted([*_without(spans, new[0], new[1]), new]):
        if merged and merged[-1][2] == span[2] and merged[-1][1] + 1 >= span[0]:
            merged[-1] = (merged[-1][0], max(merged[-1][1], span[1]), span[2], new[3])
        else:
            merged.append(span)
    return merged
