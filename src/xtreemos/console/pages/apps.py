"""Apps: the user's JupyterLab, the apps of the VO's portal, and the services that the user may reach."""

from __future__ import annotations

import signal
from typing import Any

from aiohttp import web

from xtreemos.aem.agent.commands import notebook
from xtreemos.console.apps import APPS
from xtreemos.console.pages.portal import published
from xtreemos.console.pages.run import SIZES, options_of, words_of
from xtreemos.console.portalfile import SERVICE_FIELDS, form_for
from xtreemos.console.session import SESSION, Session
from xtreemos.console.views import View, done, form_of, page, paged
from xtreemos.errors import NotFound
from xtreemos.names import check_service

routes = web.RouteTableDef()


async def _services(session: Session) -> list[dict[str, Any]]:
    return (await session.agent.rows(dict[str, Any], "jobs.services"))[0]


def _notebook_in(services: list[dict[str, Any]], user: str) -> dict[str, Any] | None:
    own = {one["name"]: one for one in services if one["user"] == user}
    return own.get(notebook.name_of(user, dict.fromkeys(own, user)))


@routes.get("/apps")
@page
async def _list(request: web.Request, session: Session) -> View:
    user, found = session.who.user, await session.snapshots.get("services", lambda: _services(session))
    own = _notebook_in(found, user)
    portal, mine = await published(session), {one["name"]: one for one in found if one["user"] == user}
    offered = [(app, form := form_for(app, user), mine.get(form["name"])) for app in portal.contents.app]
    with_card = [own, *(service for _app, _form, service in offered)]
    others = sorted((one for one in found if one not in with_card), key=lambda one: (one["user"] != user, one["name"]))
    return View(
        "apps.html",
        notebook=own,
        portal=portal,
        offered=offered,
        shown=paged(request, others),
        can_open=bool(request.app[APPS].origins),
    )


@routes.post("/apps")
async def _submit(request: web.Request) -> web.Response:
    session, form = request.app[SESSION], await form_of(request)
    name = check_service(form["name"].strip())
    asked = {"words": words_of(form, (*SERVICE_FIELDS, "reservation")), "caller": session.caller()}
    answer = await session.agent.call("jobs.submit", asked, timeout_s=None)
    return done(request, "/apps", f"Service {name} is submitted.", answer["warnings"])


@routes.post("/apps/notebook")
async def _notebook(request: web.Request) -> web.Response:
    session, form, apps = request.app[SESSION], await form_of(request), request.app[APPS]
    words = options_of(form, (*SIZES, "reservation"))
    answer = await session.agent.call("jobs.notebook", {"words": words, "caller": session.caller()}, timeout_s=None)
    if answer["is_open"] and apps.origins and (own := _notebook_in(await _services(session), session.who.user)):
        return done(request, await apps.link(own["name"]), warnings=answer["warnings"])
    waiting = [] if answer["is_open"] else ["JupyterLab is not ready yet; its job says why"]
    return done(request, "/apps", warnings=[*answer["warnings"], *waiting])


@routes.post("/apps/{name}/open")
async def _open(request: web.Request) -> web.Response:
    return done(request, await request.app[APPS].link(request.match_info["name"]))


@routes.post("/apps/{name}/stop")
async def _stop(request: web.Request) -> web.Response:
    session, name = request.app[SESSION], request.match_info["name"]
    jobs = [job for one in await _services(session) if one["name"] == name for job in one["live"]]
    if not jobs:
        raise NotFound(f"you run no service {name[:64]}")
    warnings = await session.agent.call("jobs.stop", {"names": jobs, "signal": int(signal.SIGTERM)})
    return done(request, "/apps", f"Service {name} was told to stop.", warnings)
