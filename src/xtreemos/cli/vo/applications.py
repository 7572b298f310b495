"""`xos vo form`, `apply`, `applications`, `approve`, `reject` and `manager`: people ask for membership by a public link."""

from __future__ import annotations

import sys
import time
from typing import Annotated, Any

import typer

from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.confirmation import Yes, confirm
from xtreemos.cli.common.fs_options import Json
from xtreemos.cli.common.vo_members import Vo, ask, asker, member_of, report
from xtreemos.errors import UsageError
from xtreemos.foundation.clocks import moment, span
from xtreemos.foundation.terminal_text import safe_line
from xtreemos.vo.client.member_calls import call_each

app = typer.Typer()
form = typer.Typer(help="Public links by which people apply for membership (administrators).", no_args_is_help=True)
app.add_typer(form, name="form")

Id = Annotated[str, typer.Argument(metavar="ID", help="From `xos vo applications`.")]


def _offer(row: dict[str, Any]) -> str:
    group = f" in group {row['group']}" if row["group"] else ""
    return f"membership{group} {'for ' + span(row['member_s']) if row['member_s'] else 'without an end date'}"


@form.command("add")
def form_add(
    terms: Annotated[
        str | None, typer.Option(metavar="FILE", help="Terms of use that applicants must accept, as plain text.")
    ] = None,
    group: Annotated[
        str, typer.Option("--group", metavar="GROUP", help="Approved people enter this group, and its managers may decide.")
    ] = "",
    duration: Annotated[
        str | None, typer.Option("--for", metavar="TIME", help="Memberships end so long after their approval, such as 180d.")
    ] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Open the VO for applications; prints the link to publish."""
    from xtreemos.aem.agent.commands.since import term_s

    async def work() -> None:
        from xtreemos.foundation import documents

        member_s = round(term_s(duration, time.time())) if duration is not None else 0
        written = documents.text_of(*documents.read_argument(terms)) if terms is not None else ""
        made = await ask("add_form", {"terms": written, "group": group, "member_s": member_s}, vo)
        text.show(made, as_json, f"form {made['id']} offers {_offer(made)}; people apply by:\n  xos vo apply {made['link']}")

    context.run(work())


@form.command("list")
def form_list(as_json: Json = False, vo: Vo = None) -> None:
    """List the forms with their links."""
    rows = context.run(ask("forms", {}, vo))["forms"]
    text.show(rows, as_json, "\n".join(f"{row['id']}  {_offer(row)}\n  {row['link']}" for row in rows) or "the VO has no forms")


@form.command("remove")
def form_remove(
    name: Annotated[str, typer.Argument(metavar="ID", help="From `xos vo form list`.")], yes: Yes = False, vo: Vo = None
) -> None:
    """Make a form's link invalid. Its waiting applications can still be decided."""
    confirm(f"The published link of form {name} will never work again. Remove the form?", yes=yes)
    context.run(ask("remove_form", {"id": name}, vo))
    print(f"form {name} is removed")


@app.command()
def apply(
    link: Annotated[str, typer.Argument(metavar="LINK", help="The VO's public link. Alone, it shows the terms of use.")],
    user: Annotated[str | None, typer.Option(metavar="NAME", help="The user name that you would like.")] = None,
    contact: Annotated[str | None, typer.Option(metavar="TEXT", help="Who you are and how to reach you.")] = None,
    reason: Annotated[str | None, typer.Option(metavar="TEXT", help="Why you apply, in up to 300 characters.")] = None,
    accept_terms: Annotated[bool, typer.Option("--accept-terms", help="Accept the terms of use without being asked.")] = False,
    as_json: Json = False,
) -> None:
    """Apply for membership in a VO; prints a token that becomes your invitation when the application is approved."""
    from xtreemos.vo.cda.members.applications import digest_of

    given = {"user": user, "contact": contact, "reason": reason}
    if any(given.values()) and not all(given.values()):
        context.fail(UsageError("an application needs --user, --contact and --reason"))
    offered = context.run(_ask_by_link(link, "read_form", {}))
    shown = "\n".join([f"This link offers {_offer(offered)}.", *offered["terms"].expandtabs().splitlines()])
    if not user:
        text.show(offered, as_json, f"{shown}\nTo apply, add: --user NAME --contact TEXT --reason TEXT")
        return
    if offered["terms"] and not accept_terms:
        print(shown, file=sys.stderr)
        if not (sys.stdin.isatty() and typer.confirm("Do you accept these terms of use?", err=True)):
            context.fail(UsageError("the terms of use were not accepted", "in a script, add --accept-terms"))
    made = context.run(_ask_by_link(link, "apply", given | {"terms_sha256": digest_of(offered["terms"])}))
    said = "you have applied. Keep this command secret; it works once you are approved, and until then it tells the state"
    text.show(made, as_json, f"{said}:\n  xos vo accept {safe_line(made['token'])}")


async def _ask_by_link(link: str, method: str, params: dict[str, Any]) -> Any:
    from xtreemos.vo.client.cda_client import CdaClient, fetch_trust
    from xtreemos.vo.pki.tokens import parse_token

    token = parse_token(link)
    if token.kind != "apply":
        raise UsageError(
            "this is an invitation, not a link for applications", "a person uses it with `xos vo accept`, a machine with `xos join`"
        )
    trust, _answer = await fetch_trust(token)
    return await CdaClient(trust, list(token.endpoints)).call(method, {"id": token.id, "secret": token.secret, **params})


@app.command()
def applications(as_json: Json = False, vo: Vo = None) -> None:
    """List the applications that wait for you (administrators, and managers of groups). Nobody has verified what applicants write."""
    answer = context.run(ask("applications", {}, vo))
    rows = answer["applications"]
    lines = [
        f"{row['id']}  {row['user']}{' for ' + row['group'] if row['group'] else ''}  {moment(row['applied_at'])} from {row['address']}\n"
        f"  contact: {_contact(row)}\n  reason: {row['reason']}"
        for row in rows
    ]
    text.show(rows, as_json, "\n".join(lines) or "no application waits")
    if answer["more"]:
        text.note(f"{answer['more']} later applications are shown when these are decided")


@app.command()
def approve(
    application: Annotated[str, typer.Argument(metavar="[ID]", help="From `xos vo applications`.")] = "",
    user: Annotated[str, typer.Option("--as", metavar="NAME", help="Another user name than the applicant asked for.")] = "",
    vo: Vo = None,
    group: Annotated[str, typer.Option("--group", metavar="GROUP", help="All applications for this group, after a preview.")] = "",
    yes: Yes = False,
) -> None:
    """Approve an application: the applicant's token becomes an invitation."""
    if bool(application) == bool(group) or (group and user):
        context.fail(UsageError("give either an application's ID or --group", "--as goes with one application"))
    if application:
        print(_approved(context.run(ask("approve", {"id": application, "user": user}, vo))))
        return
    rows = [row for row in context.run(ask("applications", {}, vo))["applications"] if row["group"] == group]
    if not rows:
        context.fail(UsageError(f"no application for the group {group[:64]} waits for you", "see `xos vo applications`"))
    print(text.table(("id", "user", "contact"), [(row["id"], row["user"], _contact(row)) for row in rows]))
    confirm("Approve all of these?", yes=yes, required=True)
    report(context.run(call_each(asker(vo), "approve", {row["id"]: {"id": row["id"]} for row in rows})), _approved)


def _contact(row: dict[str, Any]) -> str:
    return str(row["contact"]) + (f" (the member {row['same_as']} has this address)" if "same_as" in row else "")


def _approved(made: dict[str, Any]) -> str:
    then = "the applicant gets a mail" if made.get("mailed") else "tell the applicant to use the token now"
    return f"{made['user']} is approved{' until ' + moment(made['until']) if made['until'] else ''}; {then}"


@app.command()
def reject(
    application: Id, reason: Annotated[str, typer.Argument(metavar="REASON", help="The applicant can read it.")], vo: Vo = None
) -> None:
    """Reject an application."""
    print(f"the application of {context.run(ask('reject', {'id': application, 'reason': reason}, vo))['user']} is rejected")


@app.command()
def manager(
    user: Annotated[str, typer.Argument(metavar="USER", help="A member.")],
    groups: Annotated[
        list[str] | None,
        typer.Argument(metavar="[GROUP]...", help="All groups that the member manages from now on; without any they are shown."),
    ] = None,
    none: Annotated[bool, typer.Option("--none", help="The member manages no group any more.")] = False,
    vo: Vo = None,
) -> None:
    """Show or set the groups for which a member decides applications (administrators)."""
    user, vo = member_of(user, vo)
    if groups and none:
        context.fail(UsageError("--none goes with no group", "say the groups, or --none"))
    found = context.run(ask("set_manager", {"user": user, "groups": [] if none else groups or None}, vo))["groups"]
    print(f"{user} manages {', '.join(found) or 'no group'}")
