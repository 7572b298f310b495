"""Searches in the overlay. The asking head drives a search in waves of WIDTH calls, and each site answers with its own table.

A site that was asked in an earlier wave and has not answered counts as dead, and the search goes around it. Its answer is still
taken if it comes late. A search is complete when `wave` returns nothing and no answer is outstanding.
"""

from __future__ import annotations

import bisect
import heapq
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from xtreemos.rss.keys import EVERYWHERE, HASH_BITS, KEY_BITS, MIXED, Region, hashed, meets
from xtreemos.rss.model import Link, Space, keys_of
from xtreemos.rss.table import Table

WIDTH: Final = 8
REPLICAS: Final = 8
"""A word is stored at so many sites. If half of all sites die at once, one word in 256 is lost until it is announced again."""
GUIDES: Final = 4
"""At most so many sites of one wave are asked for the way into the same cell."""
HELPERS: Final = 16
"""So many of the nearest live sites are asked for other links into a cell whose known sites are all dead."""
PATIENCE: Final = 2
"""The waves in which a search that has matches looks for room. Twice as many if it follows hints."""
HINTED: Final = WIDTH // 2
"""So many calls of a wave follow hints. With twice the patience, wrong hints take no calls from the other sites."""


class Search:
    """Asks the given sites and no others. The subclasses find more."""

    space: Space | None = None
    """The table with which sites are to answer."""
    word: int | None = None

    def __init__(self, sites: Iterable[str] = ()) -> None:
        self._wanted = dict.fromkeys(sites)
        self.asked: set[str] = set()
        self.answered: set[str] = set()
        self._hinted: set[str] = set()
        self._has_followed = False

    def note_hinted(self, sites: Iterable[str]) -> None:
        """Ask these sites early, if the search finds that they may match."""
        self._hinted.update(sites)

    @property
    def patience(self) -> int:
        """The waves for which to look for room."""
        follows_hints = self._has_followed or not self._hinted.isdisjoint(self._wanted)
        return 2 * PATIENCE if follows_hints and self._wanted else PATIENCE

    def wave(self) -> list[str]:
        """Return the sites to ask now."""
        chosen = [site for site in self._wanted if site in self._hinted][:HINTED]
        self._has_followed |= bool(chosen)
        for site in self._choices():
            if site not in self.asked and site not in chosen:
                chosen.append(site)
                if len(chosen) == WIDTH:
                    break
        for site in chosen:
            self.asked.add(site)
            self._wanted.pop(site, None)
        return chosen

    def hear(self, site: str, links: Sequence[Link], holders: Sequence[Link] = ()) -> None:
        """Take a site's answer: its table, and the sites that have announced the word to it."""
        self.asked.add(site)
        self.answered.add(site)
        self._learn(site, links, holders)

    def _learn(self, site: str, links: Sequence[Link], holders: Sequence[Link]) -> None:
        pass

    def _choices(self) -> Iterator[str]:
        return iter(self._wanted)

    def _may_live(self, site: str) -> bool:
        return site in self.answered or site not in self.asked


class RangeSearch(Search):
    """RSS: reaches every site that has a kind in a region."""

    space = "rss"

    def __init__(self, table: Table, region: Region) -> None:
        super().__init__()
        self._region = region
        self._seen: set[Link] = set()
        self._sites: dict[int, str] = {}
        self._explored: set[int] = set()
        """The keys of the sites that have answered. The cells beside these keys have known links, unless they are empty."""
        salt = hashed(table.own.site)  # each asker prefers other sites, and keeps to them
        self.hear(table.own.site, sorted(table.links(), key=lambda link: hashed(link[0]) ^ salt))

    def _learn(self, site: str, links: Sequence[Link], _holders: Sequence[Link]) -> None:
        self._explored.update(next((keys_of("rss", *link) for link in links if link[0] == site), ()))
        for link in links:
            if link not in self._seen:
                self._seen.add(link)
                for key in keys_of("rss", *link):
                    self._sites[key] = link[0]
                    if link[0] not in self.asked and key >> HASH_BITS != MIXED and meets(self._region, key):
                        self._wanted[link[0]] = None

    def _choices(self) -> Iterator[str]:
        yield from self._wanted
        cells = list(self._open_cells(sorted(self._sites), 0, KEY_BITS))
        guides = [heapq.nsmallest(GUIDES, self._live(cell), key=self._distance) for cell in cells]
        for keys in itertools.zip_longest(*guides):
            yield from (self._sites[key] for key in sorted((key for key in keys if key is not None), key=self._distance))
        live = self._live(self._sites)
        for cell, known in zip(cells, guides, strict=True):
            if not known:
                yield from self._helpers(live, cell[0])

    def _helpers(self, live: list[int], dead_key: int) -> list[str]:
        """The repair step: the neighbours of a cell all have a bucket for it, and not all with the same links."""
        return [self._sites[key] for key in heapq.nsmallest(HELPERS, live, key=dead_key.__xor__)]

    def _live(self, keys: Iterable[int]) -> list[int]:
        return [key for key in keys if self._may_live(self._sites[key])]

    def _distance(self, key: int) -> int:
        """Return the size, in bits, of the smallest cell around a key that meets the region."""
        return bisect.bisect_left(range(HASH_BITS, KEY_BITS), True, key=lambda bits: meets(self._region, key, bits))

    def _open_cells(self, keys: list[int], first: int, free_bits: int) -> Iterator[list[int]]:
        """Yield the known keys of each largest cell that meets the region and from which no site has answered."""
        if self._explored.issuperset(keys) or not meets(self._region, first, free_bits):
            return
        if self._explored.isdisjoint(keys):
            yield keys
            return
        middle = first | 1 << (free_bits - 1)
        at = bisect.bisect_left(keys, middle)
        yield from self._open_cells(keys[:at], first, free_bits - 1)
        yield from self._open_cells(keys[at:], middle, free_bits - 1)


class WordSearch(Search):
    """ADS: reaches the live sites nearest to a word's hash, and those holders of the word that have a kind in `region`."""

    space = "ads"
    word: int

    def __init__(self, table: Table, word: int, holders: Sequence[Link] = (), region: Region = EVERYWHERE) -> None:
        """`holders`: those that the asker itself stores. With an empty region, holders are listed and not asked."""
        super().__init__()
        self.word = word
        self.holders: set[str] = set()
        self._region = region
        self._distances: dict[str, int] = {}
        self._salt = hashed(table.own.site)
        self.hear(table.own.site, table.links(), holders)

    def nearest(self) -> list[str]:
        """Return the sites that are to store the word, as far as they are known."""
        return heapq.nsmallest(REPLICAS, filter(self._may_live, self._distances), key=self._distances.__getitem__)

    def _learn(self, _site: str, links: Sequence[Link], holders: Sequence[Link]) -> None:
        self._distances.update((site, hashed(site) ^ self.word) for site, _kinds in links)
        for site, kinds in sorted(holders, key=lambda link: hashed(link[0]) ^ self._salt):
            self.holders.add(site)
            if site not in self.asked and any(self._region >> kind & 1 for kind in kinds):
                self._wanted[site] = None

    def _choices(self) -> Iterator[str]:
        yield from self._wanted
        yield from self.nearest()


class Demand:
    """Decides when a search for `count` nodes ends early."""

    def __init__(self, count: int, *, is_listing: bool = False) -> None:
        """A listing wants the nodes whether they have room or not."""
        self._count = count
        self._is_listing = is_listing
        self._matching = self._with_room = self._waves = 0

    def note_offer(self, matching: int, with_room: int) -> None:
        """Count the nodes of one site."""
        self._matching += matching
        self._with_room += with_room

    def note_wave(self) -> None:
        """Count a wave that has ended."""
        self._waves += self._matching >= self._count

    @property
    def is_met(self) -> bool:
        """Whether no further site need be asked or waited for."""
        return (self._matching if self._is_listing else self._with_room) >= self._count

    def gives_up(self, search: Search) -> bool:
        """Tell whether enough nodes match, and the search for room among further ones has lasted long enough."""
        return self._waves >= search.patience
