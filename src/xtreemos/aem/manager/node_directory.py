"""The node directory: answers the request `jobs.nodes` from the manager's table. Pure.

The answer names the nodes that the caller should query (`aem/discovery/asking.py`). Any member and any node may ask, because nodes
give them the same information. The answer may name a node too many, which then reports itself that it does not match.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final

import msgspec

from xtreemos.aem.detached.model import AWAY_S, BEAT_S, IDLE_BEAT_S
from xtreemos.aem.discovery.need import ANSWER, ANYBODY, LATE_S, PROGRAM_SET, SMALL_MAX, VISITS, Need, Page, Question
from xtreemos.aem.manager.state.node_index import VISITORS, NodeTable, level_of
from xtreemos.aem.manager.state.placement import NodeView
from xtreemos.aem.scheduling.fit import unbooked
from xtreemos.aem.scheduling.model import ONE_SLOT, Request, Resources
from xtreemos.foundation import query
from xtreemos.foundation.attributes import tests
from xtreemos.foundation.values import attested_attributes

PAGE_NODES_MAX: Final = 250
NAMES_MAX: Final = 8192
ROWS_BYTES_MAX: Final = 400_000
"""The nodes whose rows do not fit are named instead."""
COMPARISONS_MAX: Final = 32
"""The nodes judge a longer query themselves, side by side."""
DOWN_S: Final = IDLE_BEAT_S + LATE_S
"""No query waits for a node that has not reported for so long. A stall may begin just before a report is due."""


def _once_each(names: Iterable[str]) -> Iterable[str]:
    seen: set[str] = set()
    for name in names:
        if name not in seen:
            seen.add(name)
            yield name


def _has_room(request: Request, node: NodeView) -> bool:
    is_usable = node.facts.get("reachable", True) or node.facts.get("relayed")
    return bool(is_usable) and not node.facts.get("clock_off") and node.verdict(request).refusal is None


class Directory:
    """Of one term of a manager. `members` returns the nodes that the registry has for its fabric."""

    def __init__(
        self, table: NodeTable, members: Callable[[], Collection[str]], now_s: float, oldest_release: Callable[[], str] = str
    ) -> None:
        self._table = table
        self._oldest_release = oldest_release
        self._read_members = members
        self._began_s = now_s
        self._counted_s = -math.inf
        self._members: Collection[str] = ()
        self._has_stalled = False
        self._unheard: list[str] = []

    def is_large(self, now_s: float) -> bool:
        """Tell whether the fabric has too many nodes to ask them all."""
        if now_s - self._counted_s >= BEAT_S:
            self._counted_s, self._members = now_s, frozenset(self._read_members() or self._table.nodes)
            self._unheard = self._without_facts(self._members)
        return len(self._members) > SMALL_MAX

    def _without_facts(self, names: Iterable[str]) -> list[str]:
        nodes = self._table.nodes
        return [name for name in names if name not in nodes or not nodes[name].facts]

    def node_facts(self) -> list[dict[str, Any]]:
        """Return the facts of the fabric's nodes, with the users and services that are about to come, and with their `visitors`."""
        table, members = self._table, self._read_members()
        table.update()
        return [
            facts | {"node": name, "visitors": [*facts["users"], *table.nodes[name].card.get(VISITS, ())]}
            for name, facts in table.expected.items()
            if name in members and table.nodes[name].facts
        ]

    def free_capacity(self) -> list[tuple[dict[str, Any], Resources]]:
        """Return the facts and the free capacity of the fabric's nodes that would start a job without limits now."""
        members, request = self._read_members() or self._table.nodes, Request(ONE_SLOT)
        nodes = (node for name, node in self._table.live.items() if name in members and node.facts and _has_room(request, node))
        return [(node.facts, unbooked(node.state())) for node in nodes]

    def note_stall(self, now_s: float) -> None:
        """Count the silence of nodes from now, as a new manager does."""
        self._began_s, self._has_stalled = now_s, True

    def answer(self, question: Question, now_s: float) -> Page:
        """Answer a question. Raises BadQuery."""
        table, need = self._table, question.need
        is_large = self.is_large(now_s)
        if question.wants_up:
            return Page(members=len(self._members), up=self._up(need.only, now_s))
        if not is_large:
            return Page(members=len(self._members), ask_all=True)
        table.update()
        if any(node.name in table.live for node in table.admitted_earlier(self._oldest_release())):
            return Page(members=len(self._members), ask_all=True)
        if now_s - self._began_s < AWAY_S and self._lacks_reports():
            return Page(members=len(self._members), is_early=True)
        asked = query.parse(question.where)
        if len([*tests(asked), *tests(query.parse(need.gpu_query))]) > COMPARISONS_MAX:
            return Page(members=len(self._members), ask_all=True)
        if need.limit is None:
            return self._listed(question, asked)
        if need.distinct:
            return self._distinct(asked, need)
        return self._page(self._with_room(question, asked, min(need.limit, NAMES_MAX)) if need.limit else [], need)

    def _lacks_reports(self) -> bool:
        return bool(self._without_facts(self._unheard)) or (self._has_stalled and len(self._table.live) < len(self._members))

    def _up(self, only: Collection[str] | None, now_s: float) -> list[str]:
        names = self._members if only is None else (name for name in only if name in self._members)
        return list(names) if self.awaits_reports(now_s) else [name for name in names if not self._is_down(name, now_s)]

    def awaits_reports(self, now_s: float) -> bool:
        """Tell whether the nodes have not had the time to report since a takeover or stall."""
        return now_s - self._began_s < DOWN_S

    def _is_down(self, name: str, now_s: float) -> bool:
        node = self._table.nodes.get(name)
        return node is None or now_s - node.last_s >= DOWN_S

    def silent_among(self, names: Iterable[str], now_s: float) -> set[str] | None:
        """Return those of these nodes that are down; None while the directory `awaits_reports`."""
        return None if self.awaits_reports(now_s) else {name for name in names if self._is_down(name, now_s)}

    def _possible(self, asked: query.Query, need: Need) -> Iterable[str]:
        if need.visitor:
            asked = query.Group(True, (asked, query.Test(VISITORS, "truthy" if need.visitor == ANYBODY else "==", need.visitor)))
        sets = self._table.groups.narrow(asked)
        return self._table.expected if sets is None else _once_each(itertools.chain(*sets))

    def _matches(self, name: str, asked: query.Query, need: Need) -> bool:
        node, expected = self._table.nodes[name], self._table.expected[name]
        if need.visitor:
            since_at = math.inf if need.since_at is None else need.since_at
            users = [*expected["users"], *(user for user, at in node.card.get(VISITS, {}).items() if at >= since_at)]
            if not (users if need.visitor == ANYBODY else need.visitor in users):
                return False
        return attested_attributes.may_match(asked, node.facts) or attested_attributes.may_match(asked, expected)

    def _listed(self, question: Question, asked: query.Query) -> Page:
        """Return the next page of all nodes that match."""
        need, live, unheard = question.need, self._table.live, set(self._without_facts(self._unheard))
        behind = sorted(name for name in unheard.union(self._possible(asked, need)) if name > question.after)
        matching = (name for name in behind if name in unheard or self._matches(name, asked, need))
        names = list(itertools.islice(matching, PAGE_NODES_MAX))
        return msgspec.structs.replace(
            self._page([name for name in names if name in live], need),
            silent=[name for name in names if name not in live and name in self._members],
            after=names[-1] if len(names) == PAGE_NODES_MAX else "",
        )

    def _distinct(self, asked: query.Query, need: Need) -> Page:
        found: dict[str, str] = {}
        for word, names in sorted(self._table.groups.by_word(PROGRAM_SET).items(), key=lambda one: -len(one[1])):
            if len(found) == need.limit:
                break
            matching = (name for name in names if name in self._table.live and self._matches(name, asked, need))
            found |= dict.fromkeys(itertools.islice(matching, 1), str(word))
        return Page(members=len(self._members), names=list(found), sets=list(found.values()))

    def _with_room(self, question: Question, asked: query.Query, limit: int) -> list[str]:
        """Return matching nodes: those with room, then those that will have some, then the others, which can say why they refuse."""
        table, need = self._table, question.need
        request = Request(need.resources, question.where or None, depth=need.depth, gpu_query=need.gpu_query)
        has_room = functools.partial(_has_room, request)
        found, sieve = table.search(request, limit, has_room)
        preferred = [table.live[name] for name in need.prefer if name in table.live]
        names = dict.fromkeys(name for name in need.booked if name in table.live)
        names |= dict.fromkeys(node.name for node in table.for_packing(request, limit // 4, has_room))
        names |= dict.fromkeys(node.name for node in sorted([*filter(has_room, preferred), *found], key=level_of))
        if len(names) < limit:
            known = (name for name in need.prefer if name in sieve.full)
            for name in itertools.chain(sieve.hopeful, known, sieve.full, sieve.closed, self._possible(asked, need)):
                if name not in names and name in table.live and self._matches(name, asked, need):
                    names[name] = None
                    if len(names) == limit:
                        break
        table.rotate(chosen := list(names)[:limit], sieve)
        return chosen

    def _page(self, names: list[str], need: Need) -> Page:
        rows: dict[str, dict[str, Any]] = {}
        room = ROWS_BYTES_MAX
        for name in names if need.from_table else ():
            node = self._table.nodes[name]
            facts = {fact: value for fact, value in node.facts.items() if fact != PROGRAM_SET}
            row = node.card.get(ANSWER, {}) | {"node": name, "facts": facts}
            if node.card and (row_bytes := len(msgspec.msgpack.encode(row))) <= room:
                rows[name], room = row, room - row_bytes
        return Page(members=len(self._members), rows=list(rows.values()), names=[name for name in names if name not in rows])
