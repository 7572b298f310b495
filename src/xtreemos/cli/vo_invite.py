"""`xos vo invite`: one person, or everybody in a roster."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Annotated, Any

import typer

from xtreemos.cli import context
from xtreemos.cli import fs_text as text
from xtreemos.cli.fs_options import Json
from xtreemos.cli.vo_end_dates import parse_end
from xtreemos.cli.vo_members import Mail, Name, Vo, Yes, asker, confirm, member_of
from xtreemos.errors import UsageError
from xtreemos.foundation.clocks import moment
from xtreemos.vo.member_calls import Ask, ask_new

if TYPE_CHECKING:
    from xtreemos.vo.rosters.model import Plan

app = typer.Typer()


@app.command()
def invite(
    who: Annotated[
        str, typer.Argument(metavar="[USER[@VO]]", help="The new member's user name, and the VO if you are logged in to several.")
    ] = "",
    role: Annotated[list[str] | None, typer.Option(metavar="ROLE", help="member (default), admin; may be repeated.")] = None,
    again: Annotated[
        bool, typer.Option("--again", help="A new token for somebody invited already, or who forgot the password.")
    ] = False,
    as_json: Json = False,
    until: Annotated[
        str | None, typer.Option(metavar="WHEN", help="When the membership ends: YYYY-MM-DD, or 180d from now.")
    ] = None,
    name: Name = None,
    mail: Mail = None,
    group: Annotated[str, typer.Option("--group", metavar="GROUP", help="The invited people enter this group.")] = "",
    roster: Annotated[str, typer.Option("--from", metavar="FILE", help="Invite everybody in a CSV file, after a preview.")] = "",
    encoding: Annotated[str, typer.Option(metavar="NAME", help="The file's encoding, if it is not Unicode or Windows-1252.")] = "",
    yes: Yes = False,
    vo: Vo = None,
) -> None:
    """Invite a person, or a whole roster (administrators). The one-time token is printed, or mailed if the VO has a mail server."""
    user, vo = member_of(who, vo)

    def work() -> None:
        end = None if until is None else parse_end(until)
        if bool(user) == bool(roster):
            raise UsageError("give either a user name or --from FILE")
        if roster:
            if role or again or name or mail:
                raise UsageError("--role, --again, --name and --mail are for one person, and do not go with --from")
            _import(asker(vo), roster, encoding=encoding, group=group, until=end, yes=yes, as_json=as_json)
            return
        params: dict[str, Any] = {"user": user, "roles": sorted({"member", *(role or [])}), "again": again}
        if (name, mail, group) != (None, None, ""):  # earlier core nodes know none of these
            params |= {"person": {"name": name, "mail": mail}, "groups": [group] if group else [], "until": None if again else end}
        made = context.run(ask_new(asker(vo), "invite", params))
        if until is not None and not params.get("until"):  # the token is shown only if this succeeds
            context.run(ask_new(asker(vo), "set_end_date", {"user": user, "until": end}))
        head = f"{user} {'gets this by mail' if made.get('mailed') else 'joins by'}:"
        if made.get("active"):  # a core node of an earlier version does not tell
            head = f"{user} works on with the old password until this sets a new one (a stolen account: xos vo suspend {user}):"
        if end:
            text.note(f"the membership of {user} ends on {moment(end)}")
        text.show(_invitation(made), as_json, f"{head}\n  xos vo accept {made['token']}")

    context.guarded(work)


def _invitation(made: dict[str, Any]) -> dict[str, Any]:
    return {"invite": made["token"], "user": made["user"], "expires_at": made["expires_at"], "mailed": bool(made.get("mailed"))}


def _preview(plan: Plan, until: int | None) -> str:
    rows = [(step.row.line, step.user or "-", step.row.name or "-", step.row.mail or "-", step.in_words()) for step in plan.steps]
    ends = [f"new memberships end on {moment(until)}"] if until else []
    return "\n".join([text.table(("line", "user", "name", "mail", "action"), rows), *plan.notes, *ends])


def _import(ask: Ask, file: str, *, encoding: str, group: str, until: int | None, yes: bool, as_json: bool) -> None:
    from xtreemos.foundation import documents
    from xtreemos.vo.person_text import one_line
    from xtreemos.vo.rosters import client, reader

    data, name = documents.read_argument(file)
    plan = context.run(client.plan_for(ask, reader.read(data, name, encoding), group))
    print(_preview(plan, until), file=sys.stderr if as_json else sys.stdout, flush=True)
    client.check(plan)
    if plan.count("invite", "join"):
        confirm("Make these changes?", yes=yes)

    async def work() -> None:
        made = []
        try:
            async for _, one in client.carry_out(ask, plan, source=one_line(os.path.basename(name)), group=group, until=until):
                made.append(_invitation(one))
                if not (as_json or one["mailed"]):
                    print(f"{one['user']:<20} xos vo accept {one['token']}", flush=True)
        finally:
            text.show(made, as_json, f"{len(made)} invited, {sum(one['mailed'] for one in made)} of them by mail")

    context.run(work())
