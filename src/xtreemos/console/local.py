"""`xos console`: the console of one log-in, on the loopback interface of the user's own machine.

Three checks keep others out. A connection must come from a process of the same account or of root, so the link may appear in a
browser's arguments. The host name is random, because browsers send a host's cookies to all its ports. The link's key is exchanged
for a cookie, so a web page that guesses the port gets nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import secrets
import socket
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler

from xtreemos.console import app, guards, views
from xtreemos.console.session import Session
from xtreemos.errors import NotLoggedIn, PermissionRefused, UsageError, XosError
from xtreemos.foundation.tcptable import owner_of, read_table

COOKIE: Final = "xos-console"
STOP_S: Final = 1.0


class Gate:
    """Admits the browsers that have opened a link. Each link works once, and `announce` then gets the next one."""

    def __init__(self, port: int, announce: Callable[[str], None]) -> None:
        self._origin = f"http://{secrets.token_hex(8)}.localhost:{port}"
        self._announce = announce
        self._key = secrets.token_urlsafe(24)
        self._cookie = secrets.token_urlsafe(32)
        self._own = weakref.WeakSet[asyncio.BaseTransport]()

    @property
    def link(self) -> str:
        """The address that admits the next browser."""
        return f"{self._origin}/enter?key={self._key}"

    @web.middleware
    async def admit(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Pass a request on, or refuse it."""
        try:
            self._check_account(request.transport)
            guards.check_origin(request, self._origin)
            is_known = _equal(request.cookies.get(COOKIE, ""), self._cookie)
            if request.path == "/enter" and (is_known or self._redeem(request.query.get("key", ""))):
                response = views.redirect(request, "/")
                response.set_cookie(COOKIE, self._cookie, httponly=True, samesite="Lax")
                return response
            if not is_known:
                raise NotLoggedIn("this browser is not signed in", "open the last link that `xos console` has printed")
        except XosError as error:
            return views.refusal(error)
        return await handler(request)

    def _check_account(self, line: asyncio.BaseTransport | None) -> None:
        if line in self._own:
            return
        owner = line and owner_of(read_table(), line.get_extra_info("peername"), line.get_extra_info("sockname"))
        if line is None or owner not in (os.getuid(), 0):
            raise PermissionRefused("this console belongs to another account of this machine")
        self._own.add(line)

    def _redeem(self, key: str) -> bool:
        if not _equal(key, self._key):
            return False
        self._key = secrets.token_urlsafe(24)
        self._announce(self.link)
        return True


def _equal(given: str, secret: str) -> bool:
    return given.isascii() and secrets.compare_digest(given, secret)


@contextlib.asynccontextmanager
async def serving(session: Session, port: int, announce: Callable[[str], None]) -> AsyncIterator[str]:
    """Serve the console, and yield its first link. Raises UsageError if the port is taken."""
    try:
        listener = socket.create_server(("127.0.0.1", port))
    except OSError as error:
        raise UsageError(f"port {port} of this machine is not available", "name another one, or none") from error
    with listener, _reserved_on_ipv6(port := listener.getsockname()[1]):
        gate = Gate(port, announce)
        runner = web.AppRunner(app.build(session, gate.admit), access_log=None, shutdown_timeout=STOP_S)
        await runner.setup()
        try:
            await web.SockSite(runner, listener).start()
            yield gate.link
        finally:
            await runner.cleanup()


@contextlib.contextmanager
def _reserved_on_ipv6(port: int) -> Iterator[None]:
    """Browsers try ::1 first for `*.localhost`, where another account could listen and pose as the console."""
    with contextlib.ExitStack() as held:
        try:
            held.enter_context(socket.socket(socket.AF_INET6)).bind(("::1", port))
        except OSError as error:
            if error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):  # else the machine has no IPv6
                raise UsageError(f"port {port} of this machine is not available", "name another one") from error
        yield
