"""Jobs: the list with its filters, and the tasks of an array."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from xtreemos.aem.status import JobStatus
from xtreemos.console import jobrows, listings
from xtreemos.console.session import Session
from xtreemos.console.views import View, page, paged

routes = web.RouteTableDef()
PERIODS: Final = {"1": 1, "7": 7, "30": 30}


@routes.get("/jobs")
@page
async def _list(request: web.Request, session: Session) -> View:
    query = request.query
    days, all_users = PERIODS.get(query.get("days", ""), 7), bool(query.get("all")) and session.who.is_admin
    jobs = await listings.jobs_of(session, days=days, all_users=all_users)
    rows = jobs.rows
    for word in query.get("q", "").lower().split():
        rows = [row for row in rows if word in row.searched]
    if node := query.get("node"):
        rows = [row for row in rows if node in row.nodes]
    counts = jobs.counts if rows is jobs.rows else listings.counts_of(rows)
    if state := query.get("state"):
        rows = [row for row in rows if row.counts.get(state)]
    return View("jobs.html", jobs=jobs, counts=counts, shown=paged(request, rows), days=days, all_users=all_users)


@routes.get("/arrays/{name}")
@page
async def _array(request: web.Request, session: Session) -> View:
    name = request.match_info["name"]

    async def fetch() -> tuple[list[JobStatus], jobrows.Row]:
        tasks, _ = await session.agent.rows(JobStatus, "jobs.get", {"name": name})
        return tasks, jobrows.Row(tasks, folds="array")

    tasks, whole = await session.snapshots.get(("array", name), fetch)
    state = request.query.get("state")
    shown = paged(request, [task for task in tasks if jobrows.kind_of(task) == state] if state else tasks)
    own = [task for task in tasks if task.user == session.who.user and not task.has_ended]
    return View(
        "array.html",
        whole=whole,
        shown=shown,
        rows=[jobrows.Row([task]) for task in shown.rows],
        is_changeable=bool(own),
        may_hold=any(task.state == "queued" and not task.held for task in own),
        may_release=any(task.held for task in own),
    )
