"""The browser's side of security, the same for `xos console` and the front of a shared console."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from xtreemos.errors import PermissionRefused

POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; font-src 'self'; connect-src 'self'; "
    "manifest-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
)
TERMINAL_POLICY: Final = POLICY.replace("style-src 'self'", "style-src 'self' 'unsafe-inline'")
"""xterm.js writes style elements."""
CONTENT_POLICY: Final = "sandbox; default-src 'none'; frame-ancestors 'none'"
"""For users' bytes, such as files and output: a page among them runs no script and has no origin."""
HEADERS: Final = {
    "Content-Security-Policy": POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",  # with no-referrer, a form would send `Origin: null`
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}


def wants_socket(request: web.Request) -> bool:
    """Tell whether a request asks for a WebSocket, or any other protocol."""
    return "Upgrade" in request.headers


def check_origin(request: web.Request, origin: str) -> None:
    """Refuse a request for another host, and a change or WebSocket that a page of another origin has sent.

    Cookies do not suffice: a job's page is on the same site, so the browser sends them along whatever their `SameSite`.
    """
    if request.headers.get("Host", "").lower() != origin.partition("://")[2]:
        raise PermissionRefused("this is not the console's address")
    if (request.method not in ("GET", "HEAD") or wants_socket(request)) and request.headers.getall("Origin", []) != [origin]:
        raise PermissionRefused("the request did not come from a page of the console")


async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
    """Add HEADERS to a response, unless the handler has set them. For `on_response_prepare`."""
    if request.path.startswith("/static/"):
        response.headers["Cache-Control"] = "no-cache"
    for name, value in HEADERS.items():
        response.headers.setdefault(name, value)
