"""One job: its state, output and plots, and the actions on a job or an array."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import AsyncIterator
from typing import Any, Final

import msgspec
from aiohttp import web

from xtreemos.aem import redirect
from xtreemos.aem.agent.commands.listings import with_parts
from xtreemos.aem.agent.runs.control.details import JobDetails, why_there
from xtreemos.aem.scheduling.explanation import Explanation
from xtreemos.aem.status import JobStatus
from xtreemos.console import drawing, guards, jobrows, listings, outputfiles
from xtreemos.console.output import Outputs
from xtreemos.console.pages.files import MOUNT
from xtreemos.console.rendering import plural, size
from xtreemos.console.session import SESSION, Session
from xtreemos.console.views import View, done, form_of, page, paged
from xtreemos.errors import XosError

routes = web.RouteTableDef()
OUTPUTS: Final = web.AppKey("outputs", Outputs)
SAVES: Final = web.AppKey("saves", dict[str, str])
"""By job: a migration or checkpoint that is under way or has failed. Either may take longer than the user stays on the page."""
SAVES_MAX: Final = 100
_JOB: Final = r"/jobs/{name:[a-z0-9.]+}"
_JOB_OR_ARRAY: Final = r"/{list:jobs|arrays}/{name:[a-z0-9.]+}"


async def lifetime(app: web.Application) -> AsyncIterator[None]:
    """Keep the followers of output."""
    app[OUTPUTS], app[SAVES] = Outputs(app[SESSION].agent), {}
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
    files = await outputfiles.of_job(session, request.app[MOUNT], status) if has_output else []
    logged = details.stderr.rstrip().rpartition("\n")[2]  # has the cause if the job could not open its file
    stderr = files[-1].text if files and files[-1].place and (not logged or logged.startswith(redirect.NOTE)) else details.stderr
    gpu_use = (with_parts(status, jobs.statuses) if status.parts else status).gpus_used
    return View(
        "job.html",
        status=status,
        row=jobrows.Row([status]),
        summary=jobrows.summary_of(status, stderr),
        details=details,
        why=why,
        why_there=why_there(status, details),
        elapsed_s=status.elapsed_s(time.time()),
        gpu_use=gpu_use,
        gpu_memory=gpu_use and gpu_use.memory_text(size, has_ended=status.has_ended),
        plots=[] if status.parts else drawing.plots_of(details.trail, status.memory_bytes),
        output=await request.app[OUTPUTS].tail(status.job, status.seq) if has_output else None,
        files=files,
        is_own=is_own,
        save=request.app[SAVES].get(status.job),
        may_move=may_move,
        targets=[one.node for one in (await listings.nodes_of(session))[0] if one.node != status.node] if may_move else [],
        children=children,
        child_rows=[jobrows.Row([child], depth=depth) for child, depth in children.rows],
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


@routes.post(f"{_JOB_OR_ARRAY}/{{action:hold|release}}")
async def _hold(request: web.Request) -> web.Response:
    action = request.match_info["action"]
    warnings = await request.app[SESSION].agent.call(f"jobs.{action}", {"names": [request.match_info["name"]]})
    return done(request, _back(request), "Held." if action == "hold" else "Released.", warnings)


@routes.post(f"{_JOB_OR_ARRAY}/change")
async def _change(request: web.Request) -> web.Response:
    form = await form_of(request)
    words = [f"--{name}={value}" for name in ("time", "cpus", "memory", "priority") if (value := form[name].strip())]
    warnings = await request.app[SESSION].agent.call("jobs.change", {"words": [*words, request.match_info["name"]]}, timeout_s=None)
    return done(request, _back(request), "Changed.", warnings)


async def _save(request: web.Request, method: str, noun: str, **params: object) -> Any:
    saves, name = request.app[SAVES], request.match_info["name"]
    if len(saves) >= SAVES_MAX:
        del saves[next(iter(saves))]
    saves[name] = begun = f"a {noun} is under way"
    try:
        return await request.app[SESSION].agent.call(method, {"name": name, **params}, timeout_s=None)
    except XosError as error:
        saves[name] = f"the last {noun} failed: {error.line()}"
        raise
    finally:
        if saves.get(name) == begun:
            del saves[name]


@routes.post(f"{_JOB}/migrate")
async def _migrate(request: web.Request) -> web.Response:
    moved = await _save(request, "jobs.migrate", "migration", node=(await form_of(request))["node"] or None)
    return done(
        request, _back(request), f"Migrated from {moved['from']} to {moved['node']}, with a pause of {moved['pause_s']:.1f} s."
    )


@routes.post(f"{_JOB}/checkpoint")
async def _checkpoint(request: web.Request) -> web.Response:
    made = await _save(request, "jobs.checkpoint", "checkpoint")
    return done(request, _back(request), f"The checkpoint is saved. To restore it after the job's end: xos restart {made['id']}")
