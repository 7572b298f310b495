"""One job: its state, output and plots, and the actions on a job or an array."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import AsyncIterator
from typing import Final

import msgspec
from aiohttp import web

from xtreemos.aem import verdict
from xtreemos.aem.agent.runs.details import JobDetails, why_there
from xtreemos.aem.scheduling.explanation import Explanation
from xtreemos.aem.status import JobStatus
from xtreemos.console import drawing, guards, jobrows, listings
from xtreemos.console.output import Outputs
from xtreemos.console.rendering import plural
from xtreemos.console.session import SESSION, Session
from xtreemos.console.views import View, done, form_of, page, paged

routes = web.RouteTableDef()
OUTPUTS: Final = web.AppKey("outputs", Outputs)
_JOB: Final = r"/jobs/{name:[a-z0-9.]+}"
_JOB_OR_ARRAY: Final = r"/{list:jobs|arrays}/{name:[a-z0-9.]+}"


async def lifetime(app: web.Application) -> AsyncIterator[None]:
    """Keep the followers of output."""
    app[OUTPUTS] = Outputs(app[SESSION].agent)
    yield
    await app[OUTPUTS].close()


@routes.get(_JOB)
@page
async def _job(request: web.Request, session: Session) -> View:
    answer, jobs = await asyncio.gather(session.agent.call("jobs.stat", dict(request.match_info)), listings.jobs_of(session))
    status, details, why = msgspec.convert(answer, tuple[JobStatus, JobDetails, Explanation | None])
    is_own = status.user in ("", session.who.user)
    has_output = is_own and status.detached and bool(status.node or status.before)
    may_move = is_own and status.state == "running" and status.movable is not False
    children = paged(request, jobrows.descendants(status.job, jobs.statuses))
    return View(
        "job.html",
        status=status,
        row=jobrows.row_of([status]),
        summary=verdict.line(status, "the job", details.stderr) if status.has_ended else status.reason,
        details=details,
        why=why,
        why_there=why_there(status, details),
        elapsed_s=status.elapsed_s(time.time()),
        plots=[] if status.parts else drawing.plots_of(details.trail),
        output=await request.app[OUTPUTS].tail(status.job, status.seq) if has_output else None,
        is_own=is_own,
        may_move=may_move,
        targets=[one.node for one in (await listings.nodes_of(session))[0] if one.node != status.node] if may_move else [],
        children=children,
        child_rows=[jobrows.row_of([child], depth=depth) for child, depth in children.rows],
    )


@routes.get(f"{_JOB}/output", allow_head=False)
async def _download(request: web.Request) -> web.StreamResponse:
    name = request.match_info["name"]
    headers = {"Content-Security-Policy": guards.CONTENT_POLICY, "Content-Disposition": f'attachment; filename="{name}.txt"'}
    response = web.StreamResponse(headers=headers)
    async with request.app[SESSION].agent.opened("jobs.logs", {"name": name}) as call:
        async for data in call.events():
            await response.prepare(request)
            await response.write(data)
    return response


def _back(request: web.Request) -> str:
    return request.path.rpartition("/")[0]


@routes.post(f"{_JOB_OR_ARRAY}/stop")
async def _stop(request: web.Request) -> web.Response:
    number = signal.SIGKILL if (await form_of(request))["force"] else signal.SIGTERM
    warnings = await request.app[SESSION].agent.call("jobs.stop", {"names": [request.match_info["name"]], "signal": number})
    return done(request, _back(request), f"{number.name} was sent.", warnings)


@routes.post(f"{_JOB_OR_ARRAY}/again")
async def _again(request: web.Request) -> web.Response:
    session = request.app[SESSION]
    answer = await session.agent.call("jobs.submit", {"words": ["--again", request.match_info["name"]], "caller": session.caller()})
    return done(request, _back(request), f"Submitted {plural(len(answer['jobs']), 'job')} again.", answer["warnings"])


@routes.post(f"{_JOB}/migrate")
async def _migrate(request: web.Request) -> web.Response:
    asked = {"name": request.match_info["name"], "node": (await form_of(request))["node"] or None}
    moved = await request.app[SESSION].agent.call("jobs.migrate", asked, timeout_s=None)
    return done(
        request, _back(request), f"Migrated from {moved['from']} to {moved['node']}, with a pause of {moved['pause_s']:.1f} s."
    )


@routes.post(f"{_JOB}/checkpoint")
async def _checkpoint(request: web.Request) -> web.Response:
    made = await request.app[SESSION].agent.call("jobs.checkpoint", dict(request.match_info), timeout_s=None)
    return done(request, _back(request), f"The checkpoint is saved. To restore it after the job's end: xos restart {made['id']}")
