"""Caps and the half-life of past use. Every member may look; the CDA takes changes only from administrators."""

from __future__ import annotations

import asyncio
from argparse import ArgumentTypeError
from typing import Final

from aiohttp import web

from xtreemos.aem.definition.values import duration_s
from xtreemos.aem.scheduling.fairshare import HALF_LIFE_S
from xtreemos.console.agent import NOT_OFFERED
from xtreemos.console.organisation import name_of
from xtreemos.console.session import SESSION, Session
from xtreemos.console.views import View, done, form_of, page, paged
from xtreemos.errors import UsageError, XosError
from xtreemos.foundation.clocks import span
from xtreemos.names import CAP_MAX, HALF_LIVES_S

routes = web.RouteTableDef()
LIMITS: Final = {"cores": "Cores", "gpus": "GPUs", "jobs": "Jobs"}
_PAGE: Final = "/usage/caps"


@routes.get(_PAGE)
@page
async def _caps(request: web.Request, session: Session) -> View:
    try:
        answer, settings = await asyncio.gather(session.agent.cda("caps"), session.agent.cda("settings"))
    except XosError as error:
        if error.code not in NOT_OFFERED:
            raise
        raise UsageError("a core node of the VO is of an earlier release, which has no caps", "upgrade all core nodes") from error
    match = name_of(session, request.query.get("q", "").lower())
    shown = paged(request, [row for row in answer["caps"] if match in row["holder"]])
    return View("usage_caps.html", shown=shown, limits=LIMITS, half_life_s=settings.get("half_life_s") or HALF_LIFE_S)


def _limit(name: str, typed: str) -> int | None:
    if not typed:
        return None
    if not (typed.isascii() and typed.isdecimal() and len(typed) < 10 and int(typed) <= CAP_MAX):
        raise UsageError(f"{LIMITS[name]} must be a whole number from 0 to {CAP_MAX}")
    return int(typed)


@routes.post(_PAGE)
async def _set_cap(request: web.Request) -> web.Response:
    """Only a form that has shown the present limits (`whole`) removes those that are left empty."""
    session, form = request.app[SESSION], await form_of(request)
    holder = name_of(session, form["holder"])
    if not (holder or form["each"]):
        raise UsageError("say whose cap this is", "name a member or a group, or choose each member")
    changes = {name: _limit(name, typed) for name in LIMITS if (typed := form[name].strip()) or form["whole"]}
    if not changes:
        raise UsageError("give at least one limit")
    await session.agent.cda("set_cap", holder=holder, each=bool(form["each"]), **changes)
    is_removed = all(limit is None for limit in changes.values())
    return done(request, _PAGE, f"The cap of {holder or 'each member'} is {'removed' if is_removed else 'set'}.")


def _half_life_s(typed: str) -> float:
    try:
        half_life_s = duration_s(typed)
    except ArgumentTypeError as error:
        raise UsageError(f"{typed[:40]!r} is no duration", "write for example 7d") from error
    if not HALF_LIVES_S[0] <= half_life_s <= HALF_LIVES_S[1]:
        raise UsageError(f"the half-life must be from {span(HALF_LIVES_S[0])} to {span(HALF_LIVES_S[1])}", "write for example 7d")
    return half_life_s


@routes.post("/usage/half-life")
async def _set_half_life(request: web.Request) -> web.Response:
    typed = (await form_of(request))["time"].strip()
    await request.app[SESSION].agent.cda("set_settings", half_life_s=_half_life_s(typed) if typed else None)
    return done(request, _PAGE, "The half-life is set.")
