"""Remembers the mtimes that jobs have given to files, which tell a finished job's results from its neighbours' partial files. Pure."""

from __future__ import annotations

import itertools
import math
from collections import Counter, OrderedDict
from typing import Final, NamedTuple

EDITS_MAX: Final = 20_000
DROPPED_SHARE: Final = 0.1


class Edit(NamedTuple):
    """A job's latest unbroken series of changes of a file. `found_ns` is the mtime before it, or 0 if no earlier byte is left."""

    found_ns: int
    left_ns: int
    first_at: float
    last_at: float


class Edits:
    """The latest edits of all jobs on one mount."""

    def __init__(self, now_at: float) -> None:
        self._edits = OrderedDict[tuple[str, int], Edit]()
        self._known_since_at = now_at
        self._dropped_at = OrderedDict[str, float]()
        """By job with many edits: the time of the latest one that was dropped."""

    def add(self, job: str, ino: int, *, found_ns: int, left_ns: int, now_at: float) -> None:
        """Note one change."""
        before, first_at = self._edits.pop((job, ino), None), now_at
        if before is not None and before.left_ns == found_ns:
            found_ns, first_at = before.found_ns, before.first_at
        self._edits[job, ino] = Edit(found_ns, left_ns, first_at, now_at)
        if len(self._edits) > EDITS_MAX:
            self._drop_some()

    def _drop_some(self) -> None:
        """Drop the oldest edits. A job that has most of them loses its own, so that it does not displace those of other users."""
        count = math.ceil(EDITS_MAX * DROPPED_SHARE)
        [(largest, size)] = Counter(job for job, _ino in self._edits).most_common(1)
        is_hoarding = 2 * size > EDITS_MAX
        keys = [key for key in self._edits if key[0] == largest or not is_hoarding][:count]
        latest_at = max(self._edits.pop(key).last_at for key in keys)
        if not is_hoarding:
            self._known_since_at = max(self._known_since_at, latest_at)
            return
        self._dropped_at[largest] = latest_at
        if len(self._dropped_at) > EDITS_MAX:
            self._known_since_at = max(self._known_since_at, self._dropped_at.popitem(last=False)[1])

    def take(self, job: str, since_at: float) -> tuple[list[tuple[int, int, int]], bool]:
        """Remove the edits that a job has begun since a time. Return rows of (inode, found_ns, left_ns), and whether none is missing."""
        recent = itertools.takewhile(lambda key: self._edits[key].last_at >= since_at, reversed(self._edits))
        own = {ino: self._edits.pop((job, ino)) for name, ino in list(recent) if name == job}
        rows = [(ino, one.found_ns, one.left_ns) for ino, one in own.items() if one.first_at >= since_at]
        return rows, max(self._known_since_at, self._dropped_at.pop(job, 0.0)) < since_at
