"""Machines: those in trouble, the health of the files, the load by site, and the token for a new machine."""

from __future__ import annotations

import asyncio
import collections
import functools
import itertools
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
from aiohttp import web

from xtreemos.aem.agent.commands.listings import has_failing_jobs, pause_note
from xtreemos.aem.discovery.nodes import Candidate
from xtreemos.aem.scheduling.holds import RESERVED
from xtreemos.aem.scheduling.model import node_words, why_withheld
from xtreemos.aem.status import Guest
from xtreemos.console import listings
from xtreemos.console.organisation import registered_nodes, words_in
from xtreemos.console.rendering import utc
from xtreemos.console.session import SESSION, Session
from xtreemos.console.views import View, done, form_of, page, paged
from xtreemos.errors import NotFound, XosError
from xtreemos.foundation import gpus
from xtreemos.foundation.clocks import span
from xtreemos.foundation.util.grid_clock import off_line
from xtreemos.xtreemfs.health import ANSWER_S, Report

routes = web.RouteTableDef()
TROUBLES_SHOWN: Final = 8


class Condition(NamedTuple):
    """The state of a machine. One that is in trouble has a `command`, which its owner types there."""

    kind: str
    word: str
    text: str = ""
    command: str = ""


class Machine(NamedTuple):
    """A node's entry in the registry, and its answer if it is up."""

    entry: Mapping[str, Any]
    answer: Candidate | None
    condition: Condition

    @property
    def cards(self) -> tuple[int | None, int]:
        """Its free cards and all that it lends."""
        return gpus.free_and_lent(self.answer.facts if self.answer else {})


def condition_of(one: Candidate | None) -> Condition:
    """Judge a node's answer. A machine that its owner withholds is not in trouble."""
    if one is None:
        return Condition("failed", "silent", "it does not answer, and may be off, stopped or cut off", "sudo xos up")
    if off_s := one.facts.get("clock_off"):
        return Condition("failed", "clock", off_line(one.node, off_s), "sudo timedatectl set-ntp true")
    if one.is_shut:
        return Condition(
            "failed",
            "closed",
            f"it cannot be reached at {one.address}:{one.port}, so its firewall must open the grid's ports",
            "sudo xos status",
        )
    if withheld := why_withheld(one.facts):
        return Condition("waiting", "not lent", f"it {withheld}")
    if one.closed.startswith(RESERVED):
        return Condition("waiting", "reserved", f"it {node_words(one.closed)}")
    if one.closed:
        return Condition("waiting", "no slots", f"it {node_words(one.closed)}", "sudo xos status")
    if not (one.free or one.running):  # a node of an earlier release gives no reason
        return Condition(
            "waiting", "no slots", "it takes no jobs, and may be paused, reserved, leaving or faulty", "sudo xos status"
        )
    if has_failing_jobs(one):
        return Condition("failed", "failing", "some jobs fail on it at once, and run on other machines", "sudo xos status")
    text = f"it {note}" if (note := pause_note(one.facts, utc)) else ""
    return Condition("running", "busy", text) if one.running else Condition("done", "ready", text)


def machines_of(registered: Sequence[Mapping[str, Any]], answers: Sequence[Candidate]) -> list[Machine]:
    """Return the VO's machines by their attested sites, and those without one last."""
    up = {one.node: one for one in answers}
    entries = [{"site": "", "owner": "", "labels": (), **entry} for entry in registered]  # earlier core nodes attest nothing
    entries.sort(key=lambda entry: (not entry["site"], entry["site"], entry["node"]))
    return [_with_condition(entry, up.get(entry["node"])) for entry in entries]


def _with_condition(entry: Mapping[str, Any], answer: Candidate | None) -> Machine:
    if answer is None and (silence_s := entry.get("transient_s")):
        return Machine(
            entry, None, Condition("waiting", "away", f"it is transient, and is removed after a silence of {span(silence_s)}")
        )
    return Machine(entry, answer, condition_of(answer))


async def _all(session: Session) -> list[Machine]:
    registered, (answers, _absent) = await asyncio.gather(registered_nodes(session), listings.nodes_of(session))
    return machines_of(registered, answers)


async def _health(session: Session) -> Report | str:
    """Return the report, or the reason why there is none: the page is needed most when servers are away."""
    try:
        return msgspec.convert(await session.agent.call("files", {"method": "health"}, timeout_s=ANSWER_S + 2), Report)
    except XosError as error:
        return error.message


def _matches(one: Machine, text: str) -> bool:
    entry = one.entry
    return text in " ".join([entry["node"], entry["site"], entry["owner"], *entry["labels"], one.condition.word]).lower()


@routes.get("/machines")
@page
async def _machines(request: web.Request, session: Session) -> View:
    machines, health = await asyncio.gather(_all(session), session.snapshots.get("health", lambda: _health(session)))
    troubled = [one for one in machines if one.condition.command]
    text = request.query.get("q", "").strip().lower()
    found = [one for one in (troubled if "trouble" in request.query else machines) if _matches(one, text)]
    shown, up = paged(request, found), [one.answer for one in machines if one.answer]
    return View(
        "machines.html",
        troubled=sorted(troubled, key=lambda one: (not one.entry["core"], one.condition.kind))[:TROUBLES_SHOWN],
        trouble_count=len(troubled),
        health=health,
        shown=shown,
        sites=[(site, list(rows)) for site, rows in itertools.groupby(shown.rows, lambda one: one.entry["site"])],
        site_counts=collections.Counter(one.entry["site"] for one in found),
        count=len(machines),
        up_count=len(up),
        cores=int(sum(one.facts.get("cpus", 0) for one in up)),
        memory_bytes=sum(one.facts.get("memory", 0) for one in up),
        running=sum(one.running for one in up),
    )


async def _guests(session: Session, machine: Machine) -> list[Guest] | str:
    """Return the jobs on a machine, or why they are not shown."""
    if machine.answer is None:
        return "the machine does not answer"
    try:
        return (await session.agent.rows(Guest, "jobs.guests", {"name": machine.answer.node}))[0]
    except XosError as error:
        return "a machine of an earlier release does not list its jobs" if error.code == "no-such-method" else error.message


@routes.get("/machines/{node}")
@page
async def _machine(request: web.Request, session: Session) -> View:
    for one in await _all(session):
        if one.entry["node"] == request.match_info["node"]:
            return View(
                "machine.html",
                one=one,
                guests=await session.snapshots.get(("guests", one.entry["node"]), functools.partial(_guests, session, one)),
            )
    raise NotFound("the VO has no such machine")


async def _attested(request: web.Request) -> dict[str, object]:
    form = await form_of(request)
    return {"site": form["site"].strip(), "owner": form["owner"].strip(), "labels": words_in(form["labels"])}


@routes.post("/machines")
@page
async def _invite(request: web.Request, session: Session) -> View:
    is_core = bool((await form_of(request))["core"])
    return View(
        "machine_token.html", made=await session.agent.cda("resource_invite", core=is_core, attested=await _attested(request))
    )


@routes.post("/machines/{node}/set")
async def _set(request: web.Request) -> web.Response:
    node = request.match_info["node"]
    await request.app[SESSION].agent.cda("attest_node", node=node, **await _attested(request))
    return done(request, "/machines", f"The site, owner and labels of {node} are saved.")


@routes.post("/machines/{node}/remove")
async def _remove(request: web.Request) -> web.Response:
    node = request.match_info["node"]
    volumes = (await request.app[SESSION].agent.cda("remove_node", node=node)).get("volumes")
    lost = [f"these volumes are unavailable until it joins again with its disk: {', '.join(volumes)}"] if volumes else []
    return done(request, "/machines", f"The machine {node} is removed.", lost)
