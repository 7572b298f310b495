"""A simulated VO of many sites, on the product's overlay code. `bench/selection.py` and the tests of `xtreemos.rss` use it.

The machines are invented. A call is a function call, a wave counts as one round trip, and entries are not signed.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Any

from xtreemos.foundation.query import Query, parse
from xtreemos.rss.hints import hint_of, size_of
from xtreemos.rss.keys import kinds_of
from xtreemos.rss.model import SPACES, Entry, Hint, Space
from xtreemos.rss.peer import OverlayPeer
from xtreemos.rss.search import Demand, Search
from xtreemos.rss.words import words_of

SEEDS = 3
ALL = 1 << 62
ONE_CORE = size_of(1, 0, 0)


@dataclass(slots=True)
class Site:
    """A site's head, and its machines as (facts, number of equal nodes)."""

    peer: OverlayPeer
    machines: list[tuple[dict[str, Any], int]]
    has_room: bool = True

    def hint(self) -> Hint:
        """A site with room has a free core on each model of machine."""
        return hint_of(((facts, ONE_CORE) for facts, _count in self.machines if self.has_room), self.peer.own.kinds)

    def matching(self, asked: Query) -> int:
        """Count the nodes that match."""
        return sum(count for facts, count in self.machines if asked.matches(facts))


@dataclass(slots=True)
class Outcome:
    """The cost and the result of one search."""

    waves: int = 0
    calls: int = 0
    nodes: dict[str, int] = field(default_factory=dict)
    """The number of matching nodes, by site."""


def machine(rng: random.Random) -> dict[str, Any]:
    """Invent a model of machine: most are small, and few have GPUs or another processor."""
    cpus = rng.choices((2, 4, 8, 16, 32, 64, 128), (8, 22, 28, 20, 12, 7, 3))[0]
    return {
        "cpus": cpus,
        "memory": cpus * rng.choices((1, 2, 4, 8, 16), (10, 35, 35, 15, 5))[0] << 30,
        "gpus": rng.choices((0, 1, 2, 4, 8), (82, 9, 4, 3, 2))[0],
        "disk": rng.choices((128, 256, 512, 1024, 4096, 16384), (15, 25, 28, 20, 9, 3))[0] << 30,
        "arch": rng.choices(("x86_64", "aarch64", "riscv64"), (88, 11, 1))[0],
        "tags": [],
    }


class Simulation:
    """Sites of 265 nodes on average, which all start at once and know the same SEEDS sites."""

    def __init__(self, site_count: int, seed: int) -> None:
        self.rng = random.Random(seed)
        self.sites: dict[str, Site] = {}
        """The live sites."""
        self._now_ms = 0
        for number in range(site_count):
            models = self.rng.choices((1, 2, 3, 4, 6), (28, 32, 22, 12, 6))[0]
            nodes = min(1000, 6 + int(self.rng.expovariate(1 / 268)))
            self.add(f"s{seed}-{number}", [(machine(self.rng), nodes // models) for _ in range(models)])

    def add(self, name: str, machines: list[tuple[dict[str, Any], int]]) -> None:
        """Start a site's head with empty tables."""
        self.sites[name] = Site(OverlayPeer(Entry(name, kinds_of(facts for facts, _count in machines), self._now_ms)), machines)

    def kill(self, share: float) -> None:
        """Switch off a random share of the sites. Nobody is told."""
        for name in self.rng.sample(list(self.sites), int(len(self.sites) * share)):
            del self.sites[name]

    def leave_room(self, share: float) -> None:
        """Fill all sites but a random share. Only gossip spreads the news."""
        chosen = set(self.rng.sample(list(self.sites), round(len(self.sites) * share)))
        for name, site in self.sites.items():
            site.has_room = name in chosen

    def gossip(self, rounds: int) -> None:
        """In each round, let every head make one exchange in each space."""
        names = list(self.sites)
        for _ in range(rounds):
            for name in self.rng.sample(names, len(names)):
                peer = self.sites[name].peer
                self._now_ms += 1
                peer.renew(Entry(name, peer.own.kinds, self._now_ms, hint=self.sites[name].hint()))
                for space in SPACES:
                    partner = peer.tables[space].partner(self.rng.getrandbits(32))
                    for other in [partner] if partner else names[:SEEDS]:
                        self._exchange(peer, space, other)

    def _exchange(self, peer: OverlayPeer, space: Space, partner: str) -> None:
        if partner not in self.sites:
            peer.note_silent(partner, self._now_ms)
            return
        ours, theirs = peer.tables[space], self.sites[partner].peer.tables[space]
        answer = theirs.entries()
        theirs.merge(ours.entries(), bool)
        ours.merge(answer, bool)

    def tag(self, name: str, tag: str) -> None:
        """Give one model of a site a tag, and announce its words."""
        site = self.sites[name]
        facts = site.machines[0][0]
        facts["tags"].append(tag)
        for word in words_of(facts):
            lookup = site.peer.lookup(word, 0)
            self._drive(lookup, Demand(ALL), None)
            for other in lookup.nearest():
                self.sites[other].peer.store.put(lookup.word, (name, site.peer.own.kinds), 0)

    def any_site(self) -> str:
        """Return a random live site."""
        return self.rng.choice(list(self.sites))

    def find(self, asker: str, where: str, count: int = ALL) -> Outcome:
        """Search the other sites for `count` nodes."""
        asked, peer = parse(where), self.sites[asker].peer
        search = peer.search(asked, 0)
        if count < ALL:
            search.note_hinted(peer.hinted(asked, ONE_CORE))
        return self._drive(search, Demand(count), asked, wants_room=count < ALL)

    def truth(self, where: str) -> dict[str, int]:
        """Return the matching nodes of all live sites, as a central table would."""
        asked = parse(where)
        return {name: count for name, site in self.sites.items() if (count := site.matching(asked))}

    def _drive(self, search: Search, demand: Demand, asked: Query | None, *, wants_room: bool = False) -> Outcome:
        waves, calls, nodes = 0, 0, {}
        while not (demand.is_met or demand.gives_up(search)) and (wave := search.wave()):
            waves, calls = waves + 1, calls + len(wave)
            for name in filter(self.sites.__contains__, wave):
                site = self.sites[name]
                search.hear(name, *site.peer.step(search.space, search.word, 0))
                if asked is not None and wants_room:
                    search.note_hinted(site.peer.hinted(asked, ONE_CORE))
                if asked is not None and (count := site.matching(asked)):
                    nodes[name] = count
                    demand.note_offer(count, count * site.has_room)
            demand.note_wave()
        return Outcome(waves, calls, nodes)
