"""The pages without a session: signing in and out, accepting an invitation, and applying for membership.

A token arrives in the address's fragment, which no log or `Referer` has, and public.js puts it into the form. Only its VO, root,
id and secret are used: xosd asks the core nodes that it knows, never those that the token names.
"""

from __future__ import annotations

import asyncio
import re
from typing import Any, Final
from urllib.parse import quote

from aiohttp import web

from xtreemos.console import guards, views
from xtreemos.console.pages.account import key_in, new_key
from xtreemos.console.rendering import render
from xtreemos.console.shared.signins import COOKIE, SIGN_INS
from xtreemos.errors import NotFound, PermissionRefused, UsageError, XosError
from xtreemos.vo.cda.core.authentication import WRONG
from xtreemos.vo.cda.members.applications import digest_of
from xtreemos.vo.errors import CodeNeeded, FactorNeeded
from xtreemos.vo.pki.tokens import parse_token

routes = web.RouteTableDef()
FORM_S: Final = 20.0


def _page(template: str, /, **values: object) -> web.Response:
    return web.Response(text=render(template, **values), content_type="text/html")


async def _form(request: web.Request) -> views.Form:
    try:
        return await asyncio.wait_for(views.form_of(request), FORM_S)
    except (TimeoutError, ConnectionError):
        raise UsageError("the form did not arrive in time") from None


def own_path(text: str) -> str:
    """Return `text` if it is a path of this console, and else that of Home."""
    return text if re.fullmatch(r"/(?![/\\])[!-~]{0,2000}", text) else "/"


async def _enter(request: web.Request, form: views.Form, user: str, password: str) -> web.Response:
    sign_ins = request.app[SIGN_INS]
    sign_in = await sign_ins.begin(request, vo=form["vo"], user=user, password=password)
    return guards.with_cookie(views.redirect(request, own_path(form["next"])), sign_ins.origin, COOKIE, sign_in.cookie)


@routes.get("/sign-in")
async def _sign_in_page(request: web.Request) -> web.Response:
    vos = await request.app[SIGN_INS].vos()
    names = await asyncio.gather(*(request.app[SIGN_INS].providers(request, vo) for vo in vos))
    return _page("sign_in.html", vos=vos, providers=dict(zip(vos, names, strict=True)), query=request.query)


@routes.post("/sign-in")
async def _sign_in(request: web.Request) -> web.Response:
    form = await _form(request)
    user, code = form["user"].strip().removesuffix(f"@{form['vo']}"), "".join(form["code"].split())
    if "@" in user:
        raise UsageError("sign in with your user name, not a mail address", "the name is in your invitation")
    try:
        return await _enter(request, form, user, f"{form['password']} {code}" if code else form["password"])
    except XosError as error:  # the hints of these are for the command line
        if error.code == FactorNeeded.code:
            return _page("first_factor.html", vo=form["vo"], user=user, next=form["next"], **new_key(user, form["vo"]))
        if error.code == CodeNeeded.code:
            raise PermissionRefused("enter the one-time code from your authenticator app, too") from error
        if error.message == WRONG:
            raise PermissionRefused(WRONG) from error
        raise


@routes.post("/sign-in/second-factor")
async def _first_factor(request: web.Request) -> web.Response:
    form = await _form(request)
    params = {"user": form["user"], "password": form["password"], **key_in(form)}
    try:
        answer = await request.app[SIGN_INS].ask(request, form["vo"], "first_totp", params)
    except XosError as error:
        if error.message == WRONG:
            raise PermissionRefused("the password is wrong") from error
        raise
    return await _enter(request, form, form["user"], answer["ticket"])


@routes.post("/sign-in/provider")
async def _begin(request: web.Request) -> web.Response:
    form = await _form(request)
    try:
        begun = await request.app[SIGN_INS].ask(request, form["vo"], "begin_login", {"provider": form["provider"].strip()})
    except XosError as error:
        if error.code in (UsageError.code, NotFound.code):
            raise UsageError(error.message, "choose another provider, or use your password") from error
        raise
    return _page("sign_in_provider.html", begun=begun, form=form)


@routes.post("/sign-in/provider/finish")
async def _finish(request: web.Request) -> web.Response:
    form = await _form(request)
    answer = await request.app[SIGN_INS].ask(request, form["vo"], "finish_login", {"flow": form["flow"]})
    if answer.get("pending"):
        return web.json_response(answer, status=202)
    return await _enter(request, form, answer["user"], answer["ticket"])


@routes.post("/sign-out")
async def _sign_out(request: web.Request) -> web.Response:
    if sign_in := request.app[SIGN_INS].of(request):
        sign_in.signed_out.set()
    return guards.with_cookie(views.redirect(request, "/sign-in"), request.app[SIGN_INS].origin, COOKIE, "")


async def _by_token(request: web.Request, text: str, method: str, **params: object) -> Any:
    token = parse_token(text)
    if token.kind != ("invite" if method == "accept" else "apply"):
        raise UsageError("this token is not for this page", "open the link that you were given")
    params |= {"id": token.id, "secret": token.secret}
    return await request.app[SIGN_INS].ask(request, token.vo, method, params, root=token.ca)


@routes.get("/accept")
async def _accept_page(_request: web.Request) -> web.Response:
    return _page("accept.html")


@routes.post("/accept")
async def _accept(request: web.Request) -> web.Response:
    form = await _form(request)
    if form["password"] != form["again"]:
        raise UsageError("the two passwords differ")
    made = await _by_token(request, form["token"], "accept", password=form["password"])
    return views.redirect(request, f"/sign-in?accepted&vo={quote(made['vo'])}&user={quote(made['user'])}")


@routes.get("/apply")
async def _apply_page(_request: web.Request) -> web.Response:
    return _page("apply.html", step="link")


@routes.post("/apply/terms")
async def _terms(request: web.Request) -> web.Response:
    token = (await _form(request))["token"]
    offer = await _by_token(request, token, "read_form")
    return _page("apply.html", step="form", token=token, vo=parse_token(token).vo, offer=offer)


@routes.post("/apply")
async def _apply(request: web.Request) -> web.Response:
    form = await _form(request)
    terms = (await _by_token(request, form["token"], "read_form"))["terms"]  # a form's terms never change
    given = {name: form[name].strip() for name in ("user", "contact", "reason")}
    if not all(given.values()) or (terms and not form["accepted"]):
        raise UsageError("fill in every field" + (", and accept the terms of use" if terms else ""))
    made = await _by_token(request, form["token"], "apply", terms_sha256=digest_of(terms), **given)
    return _page("apply.html", step="sent", link=f"{request.app[SIGN_INS].origin}/accept#{quote(made['token'])}")
