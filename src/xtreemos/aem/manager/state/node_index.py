"""An index that finds a few nodes with capacity among thousands, without evaluating all. Pure, and built anew by each manager.

The live nodes are sorted into levels by their load, and a search takes the first that fit from the lowest levels. Where that does
not succeed soon, the request is rare or the grid is full. Then the nodes that its attributes leave possible
(`aem/manager/state/attribute_groups.py`) are evaluated once, the result is kept as a *sieve*, and later searches evaluate only the nodes that have
changed since.
"""

from __future__ import annotations

import itertools
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from xtreemos.aem.discovery.need import ANSWER, SMALL_MAX, VISITS
from xtreemos.aem.manager.state.attribute_groups import Groups, Sets, size
from xtreemos.aem.manager.state.placement import NodeView
from xtreemos.aem.scheduling.fit import fits
from xtreemos.aem.scheduling.model import Obstacle, Request
from xtreemos.foundation import query, releases

LEVELS_PER_JOB: Final = 4
"""The level of a node that has a job or a booking for each core. The levels between it and 0 have the partly used nodes."""
LEVELS: Final = 18
"""The last one has the nodes without a free slot."""
TRIES: Final = 2
"""A search judges so many nodes for each that it wants before it makes a sieve."""
SIEVES_MAX: Final = 512
VISITORS: Final = "$visitors"
_CORES: Final = "$cores"
_MEMORY_GIB: Final = "$memory"


class _Levels:
    """Names by level; within a level, the one that was put there last comes last."""

    def __init__(self) -> None:
        self._names: list[OrderedDict[str, None]] = [OrderedDict() for _ in range(LEVELS)]
        self.of: dict[str, int] = {}

    def __iter__(self) -> Iterator[str]:
        return itertools.chain.from_iterable(self._names)

    def partly_used(self) -> Iterator[str]:
        """Yield the fullest first, and within a level the one that was put there last."""
        return itertools.chain.from_iterable(map(reversed, self._names[LEVELS_PER_JOB - 1 : 0 : -1]))

    def put(self, name: str, level: int | None) -> None:
        if name in self.of:
            del self._names[self.of.pop(name)][name]
        if level is not None:
            self.of[name], self._names[level][name] = level, None


@dataclass(slots=True)
class Sieve:
    """The live nodes that suit one request, as of a version of the table."""

    version: int = 0
    hopeful: _Levels = field(default_factory=_Levels)
    full: dict[str, None] = field(default_factory=dict)
    closed: dict[str, None] = field(default_factory=dict)

    def remove(self, name: str) -> None:
        """Take a node out, if it is there."""
        self.hopeful.put(name, None)
        self.full.pop(name, None)
        self.closed.pop(name, None)


def level_of(node: NodeView) -> int:
    """Return how busy a node is; 0 if it is idle."""
    state, ledger = node.state(), node.capacity.ledger
    if not state.is_open or state.used.slots >= state.capacity.slots:
        return LEVELS - 1
    if (jobs := state.used.slots + (ledger.used.slots if ledger is not None else 0)) <= 0:
        return 0
    return min(LEVELS - 2, 1 + int((LEVELS_PER_JOB - 1) * max(jobs, state.used.cpus) / max(state.cores, 0.1)))


def general(request: Request) -> Request:
    """Leave out what only scorers and reservations read, so that many jobs share a sieve."""
    return request._replace(
        service="", wall_s=0.0, is_pinned=False, may_overrun=None, job="", data=None, user=request.user if request.depth else ""
    )


def _words(facts: Mapping[str, Any], name: str) -> list[Any]:
    return words if isinstance(words := facts.get(name), list) else []


class NodeTable:
    """The nodes of one fabric. The manager tells it of changes, which it takes in when it is next asked."""

    def __init__(self, nodes: Mapping[str, NodeView]) -> None:
        self.nodes = nodes
        self.live: dict[str, NodeView] = {}
        self.earlier: dict[str, NodeView] = {}
        """The nodes of earlier releases, live or not."""
        self.expected: dict[str, dict[str, Any]] = {}
        """Each node's facts, with the users and services that it may have got since its last report."""
        self.groups = Groups()
        self.examined = 0
        """How many nodes the searches have judged."""
        self._touched: dict[str, None] = {}
        self._marks: dict[str, tuple[object, object]] = {}
        self._versions: OrderedDict[str, int] = OrderedDict()  # the node that has changed last comes last
        self._version = 0
        self._levels = _Levels()
        self._sieves: OrderedDict[Request, Sieve] = OrderedDict()

    @property
    def is_large(self) -> bool:
        """Whether too many nodes have reported to judge them all for each job."""
        return len(self.nodes) > SMALL_MAX

    def touch(self, name: str) -> None:
        """Note that a node may have changed."""
        self._touched[name] = None

    def forget(self, name: str) -> None:
        """Drop everything about a node that `nodes` no longer has."""
        for table in (self.live, self.earlier, self.expected, self._touched, self._marks, self._versions):
            table.pop(name, None)
        self.groups.remove(name)
        self._levels.put(name, None)
        for sieve in self._sieves.values():
            sieve.remove(name)

    def set_live(self, node: NodeView, is_live: bool) -> None:
        """Say whether a node may get jobs."""
        if is_live != (node.name in self.live):
            self.touch(node.name)
            if self.live.pop(node.name, None) is None:
                self.live[node.name] = node

    def update(self) -> int:
        """Take in the changes, and return the table's version. A report that says nothing new changes no version."""
        touched, self._touched = self._touched, {}
        for name in touched:
            node, before = self.nodes[name], self._marks.get(name, (None, None))
            state = node.state()
            services = sorted({job.request.service for job in node.jobs.values()} - {""})
            kind = node.facts, node.card.get(VISITS), bool(node.card), services, state.cores, state.capacity.memory_bytes
            room = state._replace(reservations=None), node.book is None, level_of(node) if name in self.live else None
            if kind != before[0]:
                self._regroup(node, services)
            if (kind, room) != before:
                self._marks[name] = kind, room
                self._versions[name] = self._version = self._version + 1
                self._versions.move_to_end(name)
                self._levels.put(name, room[-1])
        return self._version

    def _regroup(self, node: NodeView, services: list[str]) -> None:
        facts, state, visits = node.facts, node.state(), node.card.get(VISITS, {})
        users = [*_words(facts, "users"), *(user for user, until_at in visits.items() if until_at == math.inf)]
        expected = self.expected[node.name] = facts | {"users": users, "services": [*_words(facts, "services"), *services]}
        memory_gib = math.ceil(max(state.capacity.memory_bytes, facts.get("memory", 0)) / (1 << 30))
        self.groups.put(node.name, expected | {VISITORS: [*users, *visits], _CORES: state.cores, _MEMORY_GIB: memory_gib})
        if facts and ANSWER not in node.card:
            self.earlier[node.name] = node
        else:
            self.earlier.pop(node.name, None)

    def admitted_earlier(self, oldest_release: str) -> Iterable[NodeView]:
        """Return the nodes of `earlier` for which the VO still makes allowances."""
        return () if releases.is_assured(oldest_release, releases.Feature.OLDEST_RELEASE) else self.earlier.values()

    def latest(self, count: int) -> list[NodeView]:
        """Return the live ones of the nodes that have changed last."""
        return [self.live[name] for name in itertools.islice(reversed(self._versions), count) if name in self.live]

    def search(self, request: Request, count: int, accepts: Callable[[NodeView], bool]) -> tuple[list[NodeView], Sieve]:
        """Return up to `count` live nodes that `accepts` takes, the least loaded first. It must take none on which `request` does not fit.

        If they are fewer than `count`, there are no others, and the sieve names the nodes that suit and have no room now.
        """
        self.update()
        request, judged = general(request), dict[str, bool]()

        def first_of(names: Iterable[str]) -> list[NodeView]:
            return [self.live[name] for name in itertools.islice(filter(is_taken, names), count)]

        def is_taken(name: str) -> bool:
            if name not in judged:
                self.examined += 1
                judged[name] = accepts(self.live[name])
            return judged[name]

        if request not in self._sieves:
            possible = self._possible(request)
            is_common = possible is None or size(possible) >= count
            if is_common and len(found := first_of(itertools.islice(self._levels, TRIES * count))) == count:
                return found, Sieve()
        sieve = self.sieve(request)
        return first_of(sieve.hopeful), sieve

    def sieve(self, request: Request) -> Sieve:
        """Return the sieve of a `general` request. Call `update` first."""
        if (sieve := self._sieves.get(request)) is None:
            sieve, possible = Sieve(), self._possible(request)
            self._sieves[request] = sieve
            self._sift(request, sieve, self.live if possible is None else dict.fromkeys(itertools.chain(*possible)))
            if len(self._sieves) > SIEVES_MAX:
                self._sieves.popitem(last=False)
        else:
            self._sieves.move_to_end(request)
            version = sieve.version
            self._sift(request, sieve, itertools.takewhile(lambda name: self._versions[name] > version, reversed(self._versions)))
        return sieve

    def for_packing(self, request: Request, count: int, accepts: Callable[[NodeView], bool]) -> list[NodeView]:
        """Return up to `count` partly used nodes that `accepts` takes, if the request is to be packed. Call it after `search`."""
        if not request.books:
            return []
        levels = self._levels if (sieve := self._sieves.get(general(request))) is None else sieve.hopeful
        nodes = (self.live[name] for name in itertools.islice(levels.partly_used(), TRIES * count))
        return list(itertools.islice(filter(accepts, nodes), count))

    def rotate(self, names: Iterable[str], sieve: Sieve) -> None:
        """Put nodes behind the others of their level, so that the next asker is sent elsewhere."""
        for name, levels in itertools.product(names, (self._levels, sieve.hopeful)):
            levels.put(name, levels.of.get(name))

    def _possible(self, request: Request) -> Sets | None:
        sizes = {_CORES: int(request.resources.cpus), _MEMORY_GIB: math.ceil(request.resources.memory_bytes / (1 << 30))}
        tests = (query.Test(name, ">=", str(least)) for name, least in sizes.items() if least)
        return self.groups.narrow(query.Group(True, (query.parse(request.where), *tests)))

    def _sift(self, request: Request, sieve: Sieve, names: Iterable[str]) -> None:
        """Reservations depend on the job and on the time, so a node that has some is hopeful if it suits at all."""
        sieve.version = self._version
        for name in names:
            sieve.remove(name)
            if (node := self.live.get(name)) is None:
                continue
            self.examined += 1
            refusal = fits(request, node.state())
            if refusal is None or (node.book is not None and refusal.is_busy):
                sieve.hopeful.put(name, self._levels.of[name])
            elif not refusal.is_permanent:
                (sieve.full if refusal.obstacle is Obstacle.FULL else sieve.closed)[name] = None
