"""`xos vo members` and `sessions`: the members of a VO, fetched page by page, and their log-ins."""

from __future__ import annotations

import sys
from typing import Annotated, Any

import typer

from xtreemos.aem.agent.login.default import logged_in
from xtreemos.cli import context
from xtreemos.cli import fs_text as text
from xtreemos.cli.fs_options import Json
from xtreemos.errors import NotLoggedIn, UsageError
from xtreemos.foundation.clocks import moment
from xtreemos.foundation.paths import agent_dir
from xtreemos.vo import member_pages

app = typer.Typer()

Vo = Annotated[str | None, typer.Option("--vo", metavar="VO", help="The VO, if you are logged in to several.")]


def need_log_in(vo: str) -> None:
    """Refuse a VO without a session here: its name may be mistyped."""
    there = logged_in(agent_dir())
    if there and vo not in there:
        raise NotLoggedIn(
            f"you are not logged in to VO {vo[:64]}, but to {', '.join(there)}", f"log in first: xos login USER@{vo[:64]}"
        )


def member_of(who: str, vo: str | None) -> tuple[str, str | None]:
    """Return the name and the VO that an argument USER[@VO] and the option --vo mean. Ends the command if they disagree."""
    name, at, its_vo = who.partition("@")
    if not at:
        return who, vo
    if not (name and its_vo):
        context.fail(UsageError(f"{who[:64]!r} is no name of a member", "write USER or USER@VO, for example alice@demo"))
    if vo not in (None, its_vo):
        context.fail(UsageError(f"{who[:64]} is no member of VO {vo}", "leave out --vo"))
    return name, its_vo


async def ask(method: str, params: dict[str, Any], vo: str | None) -> Any:
    """Ask a core node of a VO as its member; `vo` None: of the default one."""
    if vo is not None:
        need_log_in(vo)
    answer = await context.agent_call("cda", {"method": method, "params": params}, vo=vo)
    if isinstance(answer, dict) and "site_warning" in answer:
        text.note(answer.pop("site_warning"))
    return answer


async def fetch(vo: str | None, *, match: str = "", after: str = "", limit: int = sys.maxsize) -> list[dict[str, Any]]:
    """Return the rows of the first `limit` members whose names sort behind `after` and contain `match`."""
    return await member_pages.fetch(lambda params: ask("members", params, vo), match=match, after=after, limit=limit)


@app.command()
def members(
    as_json: Json = False,
    vo: Vo = None,
    match: Annotated[str, typer.Option(metavar="TEXT", help="Only members whose names contain this.")] = "",
    after: Annotated[str, typer.Option(metavar="USER", help="Begin behind this name, for the next page.")] = "",
    limit: Annotated[int | None, typer.Option(min=1, metavar="N", help="At most so many.")] = None,
) -> None:
    """List the members of your VO."""
    rows = context.run(fetch(vo, match=match, after=after, limit=limit or sys.maxsize))
    text.show(rows, as_json, "\n".join(f"{row['user']:<20} {row['state']:<10} {','.join(row['roles'])}" for row in rows))


@app.command()
def sessions(
    user: Annotated[str | None, typer.Argument(metavar="[USER]", help="Another member (administrators).")] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """List your sessions in the VO: when each began, from which address, and when it ends."""
    if user is not None:
        user, vo = member_of(user, vo)
    rows = context.run(ask("sessions", {}, vo) if user is None else ask("member_sessions", {"user": user}, vo))["sessions"]
    rows.sort(key=lambda row: row["created_at"])
    lines = [
        f"{row['sid']}  {','.join(row['roles'])}  since {moment(row['created_at'])}  until {moment(row['ends_at'])}"
        + (f"  from {row['address']}" if row.get("address") else "")  # a core node of an earlier version does not record it
        for row in rows
    ]
    text.show(rows, as_json, "\n".join(lines))
