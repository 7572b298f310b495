"""Audit: one search over the logs of all machines, and the verification of their hash chains.

Machines record each search, so the page is not live.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Awaitable, Callable
from typing import Any, Final

from aiohttp import web

from xtreemos.console.organisation import words_in
from xtreemos.console.session import Session
from xtreemos.console.views import PAGE_ROWS, View, form_of, page
from xtreemos.errors import UsageError
from xtreemos.vo.audit.search import COUNT_MAX, printable, subject_of

routes = web.RouteTableDef()
KINDS: Final = {"cda.": "Administration", "program.": "Jobs", "policy.": "Decided by rules", "": "Everything"}


def _at(typed: str) -> int | None:
    if not typed:
        return None
    try:
        given = dt.datetime.fromisoformat(typed)
    except ValueError:
        raise UsageError(f"{typed[:32]!r} is no time", "write it as YYYY-MM-DD HH:MM") from None
    return max(0, int(given.replace(tzinfo=given.tzinfo or dt.UTC).timestamp()))


def _typed(at: int) -> str:
    return dt.datetime.fromtimestamp(at, dt.UTC).strftime("%Y-%m-%dT%H:%M:%S")


async def whole_seconds(search: Callable[..., Awaitable[Any]]) -> tuple[dict[str, Any], int | None]:
    """Return the answer for one page, and the `until` of the next one.

    Searches have a resolution of one second, so a page never ends within one: entries would be skipped or repeated.
    """
    answer = await search(count=PAGE_ROWS + 1)
    if len(answer["rows"]) <= PAGE_ROWS:
        return answer, None
    oldest = answer["rows"][0]["at"]
    if later := [row for row in answer["rows"] if row["at"] > oldest]:
        return answer | {"rows": later}, oldest + 1
    return await search(count=COUNT_MAX, since=oldest, until=oldest + 1), oldest


@routes.get("/audit")
@page
async def _search(request: web.Request, session: Session) -> View:
    asked = {name: request.query.get(name, "").strip() for name in ("q", "node", "since", "until")}
    what = request.query.get("what", "cda.").strip()
    question = {"who": asked["q"], "what": what, "since": _at(asked["since"]) or 0, "until": _at(asked["until"])}

    async def search(**changes: int) -> Any:
        return await session.agent.call("audit", {"question": question | changes, "nodes": words_in(asked["node"])}, timeout_s=None)

    answer, until = await whole_seconds(search)
    return View(
        "audit.html",
        asked=asked,
        what=what,
        kinds=KINDS,
        rows=[row | {"subject": subject_of(row), "time": _typed(row["at"])} for row in reversed(answer["rows"])],
        is_cut=len(answer["rows"]) >= COUNT_MAX,
        troubled=[one for one in answer["nodes"] if one["problem"]],
        away=answer.get("away", ()),
        earlier=until and _typed(until),
        printable=printable,
    )


@routes.post("/audit/verify")
@page
async def _verify(request: web.Request, session: Session) -> View:
    asked = {"question": {"count": 1, "verify": True}, "nodes": words_in((await form_of(request))["node"])}
    nodes = (await session.agent.call("audit", asked, timeout_s=None))["nodes"]  # each node has its own timeout
    rows = [one | {"is_intact": bool(one["verified"]) and not one["problem"]} for one in nodes]
    return View("audit_verified.html", nodes=sorted(rows, key=lambda one: (one["is_intact"], not one["answered"])))
