"""One head's routing table, and the gossip that maintains it. RSS and ADS are two instances.

A cell is the set of all keys with some prefix. The largest cells that contain none of the site's own keys partition the rest of the
key space, and each has a bucket with the LINKS youngest entries in that cell. So a table grows with the logarithm of the overlay.
Entries of dead sites are not renewed, and younger ones push them out.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable, Iterable
from typing import Final

from xtreemos.rss.keys import KEY_BITS
from xtreemos.rss.model import Entry, Link, Space, keys_of

LINKS: Final = 4
NEAREST: Final = 3
"""Every other exchange is with one of so many buckets around an own key, because few other tables know these cells."""
ENTRIES_MAX: Final = 768
SILENT_MAX: Final = 1024


class Table:
    """The links of one site in one space."""

    def __init__(self, space: Space, own: Entry) -> None:
        self.space = space
        self.own = own
        self._keys = keys_of(space, own.site, own.kinds)
        self._entries: dict[str, Entry] = {}
        self._buckets: dict[int, list[tuple[int, str]]] = {}
        """By cell, written as a one followed by its prefix: (time, site), the oldest first. None is empty."""
        self._uses: dict[str, int] = {}
        """By site: the number of buckets that hold it."""
        self._silent: dict[str, int] = {}
        """By site: when it did not answer. Only a later entry brings it back."""
        self._round = 0

    def __contains__(self, site: str) -> bool:
        return site in self._entries

    def __len__(self) -> int:
        return len(self._entries)

    def entries(self) -> list[Entry]:
        """Return this side of an exchange, the own entry first."""
        return [self.own, *self._entries.values()][:ENTRIES_MAX]

    def links(self) -> list[Link]:
        """Return the answer to a step of a search, the own site first."""
        return [(one.site, one.kinds) for one in self.entries()]

    def renew(self, own: Entry) -> None:
        """Replace the own entry. Other kinds mean other cells."""
        self.own = own
        if (keys := keys_of(self.space, own.site, own.kinds)) != self._keys:
            known = list(self._entries.values())
            self._keys, self._entries, self._buckets, self._uses = keys, {}, {}, {}
            self.merge(known, lambda _entry: True)

    def partner(self, draw: int) -> str | None:
        """Return the site for the next exchange, the oldest link of some bucket. `draw` is a random number."""
        self._round += 1
        cells = list(self._buckets)
        if self._round % 2:
            key = self._keys[self._round // 2 % len(self._keys)] | 1 << KEY_BITS
            cells.sort(key=lambda cell: key ^ (cell << (KEY_BITS + 1 - cell.bit_length())))
            del cells[NEAREST:]
        return self._buckets[cells[draw % len(cells)]][0][1] if cells else None

    def merge(self, entries: Iterable[Entry], is_genuine: Callable[[Entry], bool]) -> None:
        """Take the other side of an exchange. The costly `is_genuine` judges only entries that would change the table."""
        buckets = self._buckets
        for entry in entries:
            site, at_ms = entry.site, entry.at_ms
            known = self._entries.get(site)
            if at_ms <= (known.at_ms if known else self._silent.get(site, -1)) or site == self.own.site:
                continue
            cells = [cell for cell in self._cells(entry) if len(held := buckets.get(cell, [])) < LINKS or held[0][0] < at_ms]
            if (cells or known) and is_genuine(entry):
                self._remove(site)
                for cell in cells:
                    self._insert(cell, entry)

    def has_room(self, entry: Entry) -> bool:
        """Tell whether a site is missing although a bucket has room for it."""
        return entry.site not in self and any(len(self._buckets.get(cell, ())) < LINKS for cell in self._cells(entry))

    def note_silent(self, site: str, now_ms: int) -> None:
        """Drop a site that has not answered."""
        self._remove(site)
        self._silent[site] = now_ms
        if len(self._silent) > SILENT_MAX:
            del self._silent[next(iter(self._silent))]

    def note_alive(self, site: str) -> None:
        """Accept a site's entries again, whatever its clock says: it has just called or answered."""
        self._silent.pop(site, None)

    def _cells(self, entry: Entry) -> set[int]:
        own, cells = self._keys, set()
        for key in keys_of(self.space, entry.site, entry.kinds):
            at = bisect.bisect(own, key)  # the longest common prefix is that with a neighbour in sorted order
            distance = min(key ^ own[at - 1], key ^ own[at % len(own)])
            cells.add((key | 1 << KEY_BITS) >> (distance >> 1).bit_length())
        return cells

    def _insert(self, cell: int, entry: Entry) -> None:
        bucket = self._buckets.setdefault(cell, [])
        bisect.insort(bucket, (entry.at_ms, entry.site))
        self._entries[entry.site] = entry
        self._uses[entry.site] = self._uses.get(entry.site, 0) + 1
        if len(bucket) > LINKS:
            _at_ms, oldest = bucket.pop(0)
            self._uses[oldest] -= 1
            if not self._uses[oldest]:
                del self._uses[oldest], self._entries[oldest]

    def _remove(self, site: str) -> None:
        if (entry := self._entries.pop(site, None)) is None:
            return
        del self._uses[site]
        for cell in self._cells(entry):
            if (entry.at_ms, site) in self._buckets.get(cell, ()):
                self._buckets[cell].remove((entry.at_ms, site))
                if not self._buckets[cell]:
                    del self._buckets[cell]
