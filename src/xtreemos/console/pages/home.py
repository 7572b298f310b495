"""Home: the matters that need the member, then the running jobs and the latest others."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

import msgspec
from aiohttp import web

from xtreemos.aem.scheduling.explanation import Explanation
from xtreemos.aem.status import JobStatus
from xtreemos.console import jobrows, listings
from xtreemos.console.pages.portal import published
from xtreemos.console.rendering import plural, sentence, utc
from xtreemos.console.session import Session
from xtreemos.console.views import View, page
from xtreemos.errors import XosError

log = logging.getLogger(__name__)

routes = web.RouteTableDef()
RECENT_ROWS: Final = 8
FAILURES_SHOWN: Final = 3
GROUPED_MAX: Final = 500
"""Repeats are counted among so many rows."""
EXPLAINED_MAX: Final = 8
EXPLAINED_FRESH_S: Final = 30.0
"""An explanation asks the nodes."""
EXPLAIN_WAIT_S: Final = 0.05


@routes.get("/")
@page
async def _home(_request: web.Request, session: Session) -> View:
    jobs, reminders, portal = await asyncio.gather(listings.jobs_of(session), _reminders(session), published(session))
    urgent = sorted(
        itertools.islice((row for row in jobs.rows if row.needs_attention), GROUPED_MAX), key=lambda row: not row.is_unattended
    )
    shown = jobrows.without_repeats(urgent)[:FAILURES_SHOWN]
    failed = [(row, row.word, row.remark + f" · {count} times" * (count > 1)) for row, count in shown]
    others = itertools.islice((row for row in jobs.rows if not row.needs_attention), GROUPED_MAX)
    recent = jobrows.without_repeats(others)[:RECENT_ROWS]
    return View(
        "home.html",
        jobs=jobs,
        recent=[row for row, _count in recent],
        repeats={row.name: count for row, count in recent if count > 1},
        failed=[*await _refused(session, jobs), *failed],
        reminders=reminders,
        portal=portal,
    )


async def _refused(session: Session, jobs: listings.JobList) -> list[tuple[jobrows.Row, str, str]]:
    """Return queued jobs that all nodes refuse, and why. Of jobs that wait for the same reason, only the latest is examined."""

    async def explain(job: str) -> str:
        try:
            why = (await session.agent.call("jobs.stat", {"name": job}))[-1]
        except XosError as error:
            log.info("job %s is not explained: %s", job, error.line())
            return ""
        return jobrows.refusal_of(msgspec.convert(why, Explanation)) if why else ""

    async def refusal(one: JobStatus) -> str:
        asked = session.snapshots.get(("refusal", one.job, one.reason), partial(explain, one.job), fresh_s=EXPLAINED_FRESH_S)
        try:
            return await asyncio.wait_for(asked, EXPLAIN_WAIT_S)
        except TimeoutError:  # the page's next update has the answer
            return ""

    queued = sorted((one for one in jobs.statuses if one.state == "queued" and one.reason), key=lambda one: (one.seq, one.job))
    # Each step of a flow waits for another job, and so has a reason of its own. Those come last.
    examined = sorted({one.reason: one for one in queued}.values(), key=lambda one: "for job" in one.reason)[:EXPLAINED_MAX]
    found = zip(examined, await asyncio.gather(*map(refusal, examined)), strict=True)
    return [(jobrows.Row([one]), "refused", why) for one, why in found if why]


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
