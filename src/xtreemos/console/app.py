"""Puts the pages of one member's console together. The caller supplies the check of who may connect."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import sys
from collections.abc import AsyncIterator
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from xtreemos.console import assets, guards, views
from xtreemos.console.apps import APPS, Apps
from xtreemos.console.pages import (
    account,
    apps,
    audit,
    caps,
    files,
    flow,
    home,
    invitations,
    job,
    jobs,
    machines,
    mail,
    people,
    portal,
    reservations,
    roster,
    rules,
    run,
    scripts,
    selection,
    terminal,
    usage,
)
from xtreemos.console.rendering import STATIC
from xtreemos.console.session import SESSION, Session
from xtreemos.errors import NotFound, UsageError, XosError
from xtreemos.foundation.tools import as_client_only

log = logging.getLogger(__name__)

PAGES: Final = (
    home,
    jobs,
    job,
    flow,
    run,
    terminal,
    files,
    selection,
    scripts,
    apps,
    machines,
    mail,
    people,
    invitations,
    reservations,
    roster,
    rules,
    usage,
    caps,
    audit,
    portal,
    account,
)
"""A module may also define `lifetime`, a cleanup context of aiohttp, for state of its own."""
FORM_BYTES_MAX: Final = 4 << 20
STOP_S: Final = 1.0


def check_assets() -> None:
    """Raise NotFound if this installation was built without the browser's libraries."""
    if not assets.are_present():
        raise NotFound(
            "the console's JavaScript libraries are missing", f"install npm, then: {sys.executable} -m {assets.__name__}"
        )


def build(session: Session, gate: Middleware, app_origins: str = "") -> web.Application:
    """Return the application. `gate` sees every request first, and answers those that must not pass."""
    check_assets()
    app = web.Application(middlewares=[gate, _in_session], client_max_size=FORM_BYTES_MAX)
    app[SESSION] = session
    app[APPS] = Apps(session, app_origins)
    app.on_response_prepare.append(guards.add_headers)
    app.on_shutdown.append(_close)
    app.router.add_static("/static", STATIC)
    for module in PAGES:
        app.add_routes(module.routes)
        if lifetime := getattr(module, "lifetime", None):
            app.cleanup_ctx.append(lifetime)
    return app


@contextlib.asynccontextmanager
async def serving(session: Session, gate: Middleware, listener: socket.socket, app_origins: str) -> AsyncIterator[None]:
    """Serve the application. `gate` hands the requests for `app_origins` to `Apps`."""
    runner = web.AppRunner(build(session, gate, app_origins), access_log=None, shutdown_timeout=STOP_S, auto_decompress=False)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        yield
    finally:
        await runner.cleanup()


async def _close(app: web.Application) -> None:
    await app[APPS].close()
    await asyncio.gather(*(socket.close() for socket in app[SESSION].sockets if socket.prepared))
    await app[SESSION].snapshots.close()


@web.middleware
async def _in_session(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Refuse every request after the session's end, and show errors."""
    error: XosError
    try:
        if not request.path.startswith("/static/"):
            await request.app[SESSION].check()
        return await handler(request)
    except ConnectionError:
        if request.transport is not None and not request.transport.is_closing():
            raise
        return web.Response(status=web.HTTPBadRequest.status_code)  # the browser has left, so nobody reads an answer
    except web.HTTPNotFound:
        error = NotFound("there is no such page")
    except web.HTTPRequestEntityTooLarge:
        error = UsageError(f"a form has at most {FORM_BYTES_MAX >> 20} MiB")
    except ModuleNotFoundError as missing:
        error = as_client_only(missing)
    except XosError as raised:
        error = raised
    if request.writer.output_size:  # a download has begun, and must not look complete
        log.warning("a download was broken off: %s", error.line())
        if request.transport is not None:
            request.transport.abort()
        return views.refusal(error)  # nobody receives it
    if "text/html" not in request.headers.get("Accept", ""):
        return views.refusal(error)
    return views.View("error.html", error=error, status=views.status_of(error)).response(request, views.status_of(error))
