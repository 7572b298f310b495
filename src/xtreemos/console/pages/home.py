"""Home: the matters that need the member, and the latest jobs."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator
from typing import Any, Final

from aiohttp import web

from xtreemos.console import listings
from xtreemos.console.rendering import plural, sentence, utc
from xtreemos.console.session import Session
from xtreemos.console.views import View, page
from xtreemos.errors import XosError

routes = web.RouteTableDef()
RECENT_ROWS: Final = 8
FAILURES_SHOWN: Final = 3


@routes.get("/")
@page
async def _home(_request: web.Request, session: Session) -> View:
    jobs, reminders = await asyncio.gather(listings.jobs_of(session), _reminders(session))
    failed = list(itertools.islice((row for row in jobs.rows if row.word in ("failed", "unreachable")), FAILURES_SHOWN))
    return View("home.html", jobs=jobs, recent=jobs.rows[:RECENT_ROWS], failed=failed, reminders=reminders)


async def _reminders(session: Session) -> list[tuple[str, str]]:
    try:
        return list(_lines(await session.snapshots.get("reminders", lambda: session.agent.cda("reminders"))))
    except XosError as error:
        return [(sentence(f"reminders cannot be shown: {error.message}"), "")]


def _lines(due: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each reminder of the CDA with the page that deals with it."""
    if due["closing_until"]:
        yield f"This VO is closing. Save your files before {utc(due['closing_until'])}.", "/files"
    for key, what in (("member_until", "membership"), ("admin_until", "administrator role")):
        if due[key]:
            yield f"Your {what} ends on {utc(due[key])}. An administrator can extend it.", ""
    if due["applications"]:
        yield f"Decide {plural(due['applications'], 'request')} for membership.", "/people"
    if due["ending"]:
        yield f"{plural(due['ending'], 'member')} will reach an end date within 30 days.", "/people/-/dates"
    for line in due["budgets"]:
        yield sentence(line), "/usage"
    if due["low_budgets"]:
        yield f"Nearly or wholly spent: {plural(due['low_budgets'], 'budget')}.", "/usage"
