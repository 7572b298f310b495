"""Reservations: those that the member may see, and the forms that make and end one."""

from __future__ import annotations

import datetime as dt
import re
import time

import msgspec
from aiohttp import web

from xtreemos.aem.discovery.attendance import Absent
from xtreemos.aem.scheduling.holds import Hold, label
from xtreemos.console.organisation import name_of, words_in
from xtreemos.console.rendering import plural, utc
from xtreemos.console.session import SESSION, Session
from xtreemos.console.views import Form, View, done, form_of, page, paged
from xtreemos.errors import UsageError

routes = web.RouteTableDef()


class Row(msgspec.Struct):
    """A `Reservation` of the job API."""

    hold: Hold
    missing: list[str]
    is_usable: bool
    may_end: bool


def words_of(form: Form, group: str) -> list[str]:
    """Return the arguments of `xos reserve` for the form. Raises UsageError."""
    if not re.fullmatch(r"[0-9]{1,4}(\.[0-9]+)?", hours := form["hours"].strip()):
        raise UsageError(f"{hours[:20]!r} is no number of hours", "write for example 2 or 1.5")
    try:
        start = form["at"] and dt.datetime.strptime(form["at"], "%Y-%m-%dT%H:%M").replace(tzinfo=dt.UTC).isoformat()
    except ValueError:
        raise UsageError(f"{form['at'][:20]!r} is no time", "write it as YYYY-MM-DDTHH:MM") from None
    given = {"time": f"{hours}h", "at": start, "group": group, **{key: form[key].strip() for key in ("cpus", "memory")}}
    machines = words_in(form["machines"])
    option = "nodes" if len(machines) == 1 and machines[0].isdecimal() else "node"
    return [f"--{key}={value}" for key, value in given.items() if value] + [f"--{option}={one}" for one in machines]


async def _rows(session: Session) -> tuple[list[Row], object]:
    return await session.snapshots.get("reservations", lambda: session.agent.rows(Row, "jobs.reservations"))


@routes.get("/reservations/choice")
async def _choice(request: web.Request) -> web.Response:
    rows, _absent = await _rows(request.app[SESSION])
    view = View("reservation_choice.html", holds=[one.hold for one in rows if one.is_usable], now_at=time.time())
    return web.Response(text=view.html(request), content_type="text/html")


@routes.get("/reservations")
@page
async def _list(request: web.Request, session: Session) -> View:
    rows, absent = await _rows(session)
    withdrawn = await session.snapshots.get("withdrawals", lambda: session.agent.call("jobs.withdrawals", {}))
    return View(
        "reservations.html",
        withdrawn=withdrawn,
        shown=paged(request, rows),
        absent=msgspec.convert(absent, Absent),
        now_at=time.time(),
    )


@routes.post("/reservations")
async def _reserve(request: web.Request) -> web.Response:
    session, form = request.app[SESSION], await form_of(request)
    answer = await session.agent.call("jobs.reserve", {"words": words_of(form, name_of(session, form["group"]))})
    made, warnings = answer["hold"], [answer["warning"]] if answer["warning"] else []
    period = f"from {utc(made['begins_at'])} until {utc(made['ends_at'])}"
    return done(request, "/reservations", f"You have reserved {plural(len(made['nodes']), 'machine')} {period}.", warnings)


@routes.post("/reservations/{id}/end")
async def _end(request: web.Request) -> web.Response:
    name = label((await form_of(request))["user"], request.match_info["id"])
    kept = await request.app[SESSION].agent.call("jobs.end_reservation", {"name": name})
    return done(request, "/reservations", f"The reservation has ended{', except on ' + ', '.join(kept) if kept else ''}.")
