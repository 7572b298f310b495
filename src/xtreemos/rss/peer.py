"""All that one head knows of the overlay, and its choice of a search for a query."""

from __future__ import annotations

from xtreemos.foundation.query import Query
from xtreemos.rss.hints import suggests_room
from xtreemos.rss.keys import hashed, region_of
from xtreemos.rss.model import SPACES, Entry, Link, Size, Space
from xtreemos.rss.search import RangeSearch, Search, WordSearch
from xtreemos.rss.table import Table
from xtreemos.rss.words import WordStore, word_for


class OverlayPeer:
    """The two routing tables of a head, and the words that it stores."""

    def __init__(self, own: Entry) -> None:
        self.tables = {space: Table(space, own) for space in SPACES}
        self.store = WordStore()

    @property
    def own(self) -> Entry:
        """The site's current entry."""
        return self.tables["rss"].own

    def renew(self, own: Entry) -> None:
        """Replace the site's entry."""
        for table in self.tables.values():
            table.renew(own)

    def note_silent(self, site: str, now_ms: int) -> None:
        """Drop a site that has not answered."""
        for table in self.tables.values():
            table.note_silent(site, now_ms)

    def search(self, asked: Query, now_s: float) -> Search:
        """Begin a search for nodes: by hashing if the query demands a word, else by its ranges."""
        if (word := word_for(asked)) is None:
            return RangeSearch(self.tables["rss"], region_of(asked))
        return WordSearch(self.tables["ads"], hashed(word), self.store.holders(hashed(word), now_s), region_of(asked))

    def hinted(self, asked: Query, size: Size) -> list[str]:
        """Return the other sites whose hints suggest room for a job within a query's ranges."""
        region = region_of(asked)
        return [one.site for one in self.tables["rss"].entries()[1:] if suggests_room(one.hint, region, size)]

    def lookup(self, word: str, now_s: float) -> WordSearch:
        """Begin a search for the sites that store a word."""
        return WordSearch(self.tables["ads"], hashed(word), self.store.holders(hashed(word), now_s), region=0)

    def step(self, space: Space | None, word: int | None, now_s: float) -> tuple[list[Link], list[Link]]:
        """Return the links and the holders for a step of another head's search."""
        return self.tables[space].links() if space else [], [] if word is None else self.store.holders(word, now_s)
