"""The browser's side of security, the same for `xos console` and the front of a shared console."""

from __future__ import annotations

import secrets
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


class Relayed(web.StreamResponse):
    """The answer of a worker or an app, which has chosen its own headers."""


def host_of(request: web.Request) -> str:
    """Return the host and port that a request is for."""
    return request.headers.get("Host", "").lower()


def is_secret(given: str, secret: str) -> bool:
    """Compare in constant time."""
    return given.isascii() and secrets.compare_digest(given, secret)


def is_own_cookie(text: str) -> bool:
    """Tell whether `NAME=VALUE` is a cookie of the console, which no app may see or set."""
    return text.strip().removeprefix("__Host-").startswith("xos-console")


def _cookie_name(origin: str, name: str) -> str:
    """Browsers let no other host set a cookie with this prefix."""
    return f"__Host-{name}" if origin.startswith("https:") else name


def cookie_of(request: web.Request, origin: str, name: str) -> str:
    """Return a cookie that `with_cookie` has set, or an empty text.

    An app's script can set other cookies for this host. `request.cookies` splits at spaces and honours quotes, which browsers do
    not, so the value of such a cookie could pose as ours or hide it.
    """
    pairs = (one.partition("=") for one in request.headers.get("Cookie", "").split(";"))
    return next((value for key, _, value in pairs if key.lstrip(" ") == _cookie_name(origin, name)), "")


def with_cookie(response: web.Response, origin: str, name: str, value: str) -> web.Response:
    """Add a cookie for this host alone. An empty value removes it."""
    secure, max_age = origin.startswith("https:"), None if value else 0
    response.set_cookie(_cookie_name(origin, name), value, httponly=True, samesite="Lax", secure=secure, max_age=max_age)
    return response


def wants_socket(request: web.Request) -> bool:
    """Tell whether a request asks for a WebSocket, or any other protocol."""
    return "Upgrade" in request.headers


def check_origin(request: web.Request, origin: str) -> None:
    """Refuse a request for another host, and a change or WebSocket that a page of another origin has sent.

    Cookies do not suffice: a job's page is on the same site, so the browser sends them along whatever their `SameSite`.
    """
    if host_of(request) != origin.partition("://")[2]:
        raise PermissionRefused("this is not the console's address")
    if (request.method not in ("GET", "HEAD") or wants_socket(request)) and request.headers.getall("Origin", []) != [origin]:
        raise PermissionRefused("the request did not come from a page of the console")


async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
    """Add HEADERS to a response, unless the handler has set them. For `on_response_prepare`."""
    if isinstance(response, Relayed):
        return
    if request.path.startswith("/static/"):
        response.headers["Cache-Control"] = "no-cache"
    for name, value in HEADERS.items():
        response.headers.setdefault(name, value)
