"""Account: the member's own password and second factor. The CDA asks for the present password before each change."""

from __future__ import annotations

import base64
import secrets
from typing import Any

from aiohttp import web

from xtreemos.console.agent import NOT_OFFERED
from xtreemos.console.pages.invitations import qr_of
from xtreemos.console.rendering import plural
from xtreemos.console.session import SESSION, Session
from xtreemos.console.views import Form, View, done, form_of, page
from xtreemos.errors import PermissionRefused, UsageError, XosError
from xtreemos.vo.cda.core import totp
from xtreemos.vo.cda.core.authentication import WRONG
from xtreemos.vo.errors import CodeNeeded

routes = web.RouteTableDef()


async def _way(session: Session) -> str:
    try:
        return str((await session.agent.cda("login_way"))["way"])
    except XosError as error:
        if error.code not in NOT_OFFERED:
            raise
        return "unknown"


@routes.get("/account")
@page
async def _account(_request: web.Request, session: Session) -> View:
    return View("account.html", way=await _way(session))


def _changed(request: web.Request, message: str, answer: dict[str, Any]) -> web.Response:
    ended = [f"{plural(answer['ended'], 'other session')} ended"] if answer["ended"] else []
    removed = [f"your personal node {node} was removed; join it again" for node in answer.get("personal_nodes", ())]
    return done(request, "/account", message, ended + removed)


@routes.post("/account/password")
async def _set_password(request: web.Request) -> web.Response:
    form = await form_of(request)
    if form["new"] != form["again"]:
        raise UsageError("the two new passwords differ")
    answer = await request.app[SESSION].agent.cda("set_password", old=form["password"], new=form["new"])
    return _changed(request, "Your password is changed.", answer)


def new_key(user: str, vo: str) -> dict[str, Any]:
    """Return a fresh `key` for a second factor, and its `qr` code."""
    secret = secrets.token_bytes(totp.SECRET_BYTES)
    return {"key": base64.b32encode(secret).decode(), "qr": qr_of(totp.uri_of(secret, user, vo))}


def key_in(form: Form) -> dict[str, Any]:
    """Return the `secret` and the `code` of a form that confirms a new key. Raises UsageError."""
    damaged = UsageError("the form has no valid key", "reload the page")
    try:
        secret = base64.b32decode(form["key"])
    except ValueError as error:
        raise damaged from error
    if not secret:  # that would remove the factor
        raise damaged
    return {"secret": secret, "code": "".join(form["code"].split())}


@routes.get("/account/second-factor")
@page
async def _new_key(_request: web.Request, session: Session) -> View:
    return View("second_factor.html", **new_key(session.who.user, session.who.vo), way=await _way(session))


async def _set_factor(session: Session, form: Form, **new: object) -> Any:
    code = "".join(form["present"].split())
    try:
        return await session.agent.cda("set_totp", password=f"{form['password']} {code}" if code else form["password"], **new)
    except XosError as error:  # the hints of these two are for the command line
        if error.code == CodeNeeded.code:
            raise PermissionRefused("enter a code of your present key, too") from error
        if error.message == WRONG:
            raise PermissionRefused("the password is wrong") from error
        raise


@routes.post("/account/second-factor")
async def _add_factor(request: web.Request) -> web.Response:
    form = await form_of(request)
    answer = await _set_factor(request.app[SESSION], form, **key_in(form))
    return _changed(request, "From now on you sign in with your password and a code.", answer)


@routes.post("/account/second-factor/remove")
async def _remove_factor(request: web.Request) -> web.Response:
    return _changed(request, "You sign in without a code.", await _set_factor(request.app[SESSION], await form_of(request)))
