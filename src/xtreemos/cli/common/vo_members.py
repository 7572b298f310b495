"""`xos vo members`, `person` and `sessions`: the members of a VO, fetched page by page, and their log-ins."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Annotated, Any

import typer

from xtreemos.aem.agent.login.default import logged_in
from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.fs_options import Json
from xtreemos.errors import NotLoggedIn, UsageError, XosError
from xtreemos.foundation.clocks import moment
from xtreemos.foundation.paths import agent_dir
from xtreemos.vo.client import member_calls, member_pages

app = typer.Typer()

Vo = Annotated[str | None, typer.Option("--vo", metavar="VO", help="The VO, if you are logged in to several.")]
Name = Annotated[str | None, typer.Option("--name", metavar="TEXT", help="The person's real name.")]
Mail = Annotated[str | None, typer.Option("--mail", metavar="ADDRESS", help="The person's mail address.")]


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


def asker(vo: str | None) -> member_calls.Ask:
    """Return `ask` for one VO."""
    return lambda method, params: ask(method, params, vo)


async def group_named(name: str, vo: str | None) -> list[dict[str, Any]]:
    """Return the members of the group `name`; none if it names a user, or nothing."""
    is_user = any(row["user"] == name for row in await fetch(vo, match=name, after=name[:-1]))
    return [] if is_user else await member_calls.in_group(asker(vo), name)


async def change(method: str, name: str, vo: str | None) -> member_calls.Outcome:
    """Call a method for a member, or for each member of a group."""
    if group := await group_named(name, vo):
        return await member_calls.change_each(asker(vo), group, method)
    return member_calls.Outcome([await ask(method, {"user": name}, vo)], [], [])


def report(outcome: member_calls.Outcome, line: Callable[[Any], str], *, as_json: bool = False) -> None:
    """Print a line for each answer. Raises XosError if a call has failed."""
    text.show(outcome.answers, as_json, "\n".join(map(line, outcome.answers)) or "nobody was changed")
    for note in (*outcome.notes, *outcome.failures):
        text.note(note)
    if outcome.failures:
        raise XosError("not all changes were made")


def suspended_line(answer: dict[str, Any]) -> str:
    """Return the line about a suspension, with the command that lifts it."""
    user = answer["user"]
    command = f"invite {user} --again" if answer.get("needs_invitation") else f"unsuspend {user}"
    return f"{user} is suspended; back again: xos vo {command}"


def note_revoked_tokens(answer: dict[str, Any]) -> None:
    """Report the open tokens that have ended with a member's authority, or with a compromised machine."""
    if count := answer.get("revoked_tokens"):
        whose = f"{answer['user']} has made" if "user" in answer else f"{answer['node']} may know"
        text.note(f"open tokens that {whose} are revoked: {count}; `xos vo token list` shows the remaining ones")


async def fetch(
    vo: str | None, *, match: str = "", after: str = "", group: str = "", limit: int = sys.maxsize
) -> list[dict[str, Any]]:
    """Return the rows of the first `limit` members whose names sort behind `after`, that fit `match` and are in `group`."""
    return await member_pages.fetch(lambda params: ask("members", params, vo), match=match, after=after, group=group, limit=limit)


@app.command()
def members(
    as_json: Json = False,
    vo: Vo = None,
    match: Annotated[
        str,
        typer.Option(
            metavar="TEXT",
            help="Only members whose names contain this; administrators also search real names, addresses, numbers and origins.",
        ),
    ] = "",
    after: Annotated[str, typer.Option(metavar="USER", help="Begin behind this name, for the next page.")] = "",
    limit: Annotated[int | None, typer.Option(min=1, metavar="N", help="At most so many.")] = None,
    group: Annotated[str, typer.Option("--group", metavar="GROUP", help="Only the members of this group.")] = "",
) -> None:
    """List the members of your VO."""
    rows = context.run(fetch(vo, match=match, after=after, group=group, limit=limit or sys.maxsize))
    text.show(rows, as_json, "\n".join(map(_member_line, rows)))


def _member_line(row: dict[str, Any]) -> str:
    state = "lapsed" if row.get("is_lapsed") else row["state"]
    more = (
        row.get("name"),
        row.get("mail") and f"<{row['mail']}>",
        row.get("is_unverified") and "(unverified)",
        row.get("groups") and f"in {','.join(row['groups'])}",
    )
    return f"{row['user']:<20} {state:<10} {','.join(row['roles']):<13} {' '.join(filter(None, more))}".rstrip()


@app.command()
def person(
    user: Annotated[str, typer.Argument(metavar="USER", help="You, or for an administrator any member.")],
    name: Name = None,
    mail: Mail = None,
    number: Annotated[str | None, typer.Option(metavar="TEXT", help="The student or staff number.")] = None,
    origin: Annotated[str | None, typer.Option(metavar="TEXT", help="Where the person comes from.")] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set (administrators) a member's real name, mail address, number and origin. An empty value removes one."""
    user, vo = member_of(user, vo)
    details = {"name": name, "mail": mail, "number": number, "origin": origin}
    method, more = ("member", {}) if set(details.values()) == {None} else ("set_person", {"person": details})
    answer = context.run(member_calls.ask_new(asker(vo), method, {"user": user, **more}))
    row = {field: answer.get(field, "") for field in ("user", *details)}
    text.show(row, as_json, "\n".join(f"{field:<7} {value or '-'}" for field, value in row.items()))
    if answer.get("revoked"):
        text.note(f"the invitation to the old address is now invalid; mail a new one: xos vo invite {user} --again --send")
    if answer.get("is_unverified"):
        text.note(f"these details are from an application; an administrator verifies them: xos vo person {user} --mail ADDRESS")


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
