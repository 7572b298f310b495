"""Extends a query to the other sites of a VO. A head of the asker's site searches the overlay (`node/rss`).

| the asker wants | other sites are searched |
|---|---|
| a first few nodes | if no node of the own site matches |
| `need.limit` nodes with room | if the own site has fewer |
| all nodes that match | always |
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import msgspec

from xtreemos.aem.discovery.asking import Answers, gather_on, has_sites
from xtreemos.aem.discovery.attendance import Absent, Attendance
from xtreemos.aem.discovery.need import ANY_NEED, Need
from xtreemos.aem.discovery.nodes import ALL_NODES, Gather, NodesSilent, candidate, plausible
from xtreemos.aem.scheduling.fit import fits
from xtreemos.aem.scheduling.model import Request
from xtreemos.errors import XosError
from xtreemos.fabric.connection import Fabric
from xtreemos.foundation.query import BadQuery, Query, parse
from xtreemos.rss import wire

log = logging.getLogger(__name__)

AskHead = Callable[[str, Mapping[str, Any]], Awaitable[Any]]
EVERY: Final = wire.NODES_MAX


def has_room(answer: dict[str, Any], need: Need) -> bool:
    """Tell whether a node would start the job of `need` now, by its answer."""
    try:
        return fits(Request(need.resources, depth=need.depth, gpu_query=need.gpu_query), candidate(answer).state()) is None
    except BadQuery:
        return False


def is_plausible(answer: dict[str, Any], asked: Query) -> bool:
    """Judge a candidate that a head has passed on, like a node's own answer."""
    return "candidate" in (plausible(msgspec.msgpack.encode({"members": 1, "candidate": answer}), asked) or {})


def wanted_elsewhere(own: Answers, wanted: int, need: Need) -> int:
    """Return how many nodes other sites are to add to those of the own site; EVERY for all that match. Pure."""
    if need.is_optional:
        return 0
    if wanted < ALL_NODES:
        return 0 if own else wanted
    return EVERY if need.limit is None else max(0, min(need.limit, EVERY) - sum(has_room(one, need) for one in own))


def gather_across(fabric: Fabric, ask_head: AskHead) -> Gather:
    """Return the way to ask the nodes of a VO: those of `fabric` first. A VO without sites has no others."""

    async def ask(
        where: str, wanted: int, wait_s: float, /, *, attendance: Attendance | None = None, need: Need = ANY_NEED
    ) -> Answers:
        noted = attendance or Attendance()
        try:
            own = await gather_on(fabric)(where, wanted, wait_s, attendance=noted, need=need)
        except NodesSilent:
            if not has_sites(fabric) or not (found := await _add_others([], ask_head, where, wanted, need, noted)):
                raise
            noted.note_gap()
            return found
        return await _add_others(own, ask_head, where, wanted, need, noted) if has_sites(fabric) else own

    return ask


async def _add_others(own: Answers, ask_head: AskHead, where: str, wanted: int, need: Need, attendance: Attendance) -> Answers:
    if not (count := wanted_elsewhere(own, wanted, need)):
        return own
    if (enough := need.enough_of(wanted)) < ALL_NODES:
        need = msgspec.structs.replace(need, enough=max(0, enough - len(own)))
    question = wire.Question(where, count, msgspec.to_builtins(need), wants_members=count == EVERY and attendance.needs_registry)
    try:
        found = wire.read(await ask_head("rss.nodes", wire.written(question)), wire.Found)
    except XosError as error:
        if not own:
            raise NodesSilent(f"the other sites cannot be asked: {error.message}", "see `xos status`") from error
        log.info("the other sites cannot be asked: %s", error)
        attendance.note_gap()
        return own
    asked, names = parse(where), {one["node"] for one in own}
    others = [one | {"is_remote": True} for one in found.candidates if is_plausible(one, asked) and one["node"] not in names]
    if question.wants_members:
        attendance.settle(found.members)
    attendance.note_elsewhere([one["node"] for one in others], found.absent)
    attendance.note_late(Absent(tuple(found.late)))
    return own + others
