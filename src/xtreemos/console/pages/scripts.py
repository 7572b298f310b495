"""Batch scripts: a new file from a template, and the submission of a file."""

from __future__ import annotations

import asyncio
import os
from functools import partial

from aiohttp import web

from xtreemos.adapters.batch import mail
from xtreemos.adapters.batch.commands import Call
from xtreemos.console import batch
from xtreemos.console.files import changing, reading
from xtreemos.console.pages.files import MOUNT, place_of
from xtreemos.console.pages.portal import published
from xtreemos.console.pages.run import page_of
from xtreemos.console.session import SESSION, Session
from xtreemos.console.views import View, done, form_of, page
from xtreemos.errors import UsageError, XosError

routes = web.RouteTableDef()


@routes.get("/files/new-script")
@page
async def _templates(request: web.Request, session: Session) -> View:
    portal = await published(session)
    own = {one.title: one.script for one in portal.contents.template}
    templates = own | {title: text for title, text in batch.TEMPLATES.items() if title not in own}
    return View("scripts.html", place=place_of(request), templates=templates, portal=portal)


@routes.post("/files/new-script")
async def _create(request: web.Request) -> web.Response:
    form = await form_of(request)
    place = place_of(request) / form["name"].encode(errors="replace")
    await request.app[MOUNT].run(partial(changing.make_file, place, changing.encoded(form["text"], b"\n"), 0o777))
    return done(request, place.url("edit"), f"Created {place.title}. Save it, then choose Submit.")


@routes.post("/files/submit")
async def _submit(request: web.Request) -> web.Response:
    session, place, mount, form = request.app[SESSION], place_of(request), request.app[MOUNT], await form_of(request)
    head, caller = await mount.run(partial(reading.head_of, place)), session.caller()
    if len(head.data) > reading.TEXT_BYTES_MAX:
        raise UsageError("the script is too long", "submit a short one that runs it")
    grid = Call("sbatch", (), session.who.vo).grid
    order = await asyncio.to_thread(
        batch.order_of,
        os.fsdecode(place.path),
        head.data,
        form["arguments"],
        caller=caller,
        grid=grid,
        reservation=form["reservation"],
    )
    try:
        answer = await session.agent.call("jobs.submit", batch.params_of(order, caller, session.who.vo), timeout_s=None)
    except XosError as error:
        if (plain := mail.dropped(order, error)) is None:
            raise
        order = plain
        answer = await session.agent.call("jobs.submit", batch.params_of(order, caller, session.who.vo), timeout_s=None)
    return done(request, page_of(answer["jobs"]), warnings=[*answer["warnings"], *order.notes])
