"""`xos vo audit`: the audit log of this machine for its root, and those of all machines for a VO's administrator."""

from __future__ import annotations

import os
import time
from argparse import ArgumentTypeError
from typing import TYPE_CHECKING, Annotated, Any

import typer

from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.fs_options import Json
from xtreemos.errors import NotLoggedIn, PermissionRefused, Unreachable, UsageError
from xtreemos.foundation.terminal_text import safe_lines
from xtreemos.names import check_vo

if TYPE_CHECKING:
    from xtreemos.vo.audit.search import Question

NAMED_MAX = 8

app = typer.Typer()


@app.command()
def audit(
    name: Annotated[
        str | None, typer.Argument(metavar="[VO]", help="The VO whose audit log is shown; by default that of your log-in.")
    ] = None,
    lines: Annotated[int, typer.Option("-n", min=1, help="How many of the last decisions; from all machines at most 1000.")] = 20,
    who: Annotated[str, typer.Option(metavar="TEXT", help="Only what these asked for, for example alice.")] = "",
    what: Annotated[
        str, typer.Option(metavar="TEXT", help="Only decisions of this kind, for example program, cda or cda.suspend.")
    ] = "",
    since: Annotated[
        str | None, typer.Option(metavar="TIME", help="Only from then on: 2h, yesterday or 'YYYY-MM-DD HH:MM'.")
    ] = None,
    until: Annotated[str | None, typer.Option(metavar="TIME", help="Only before then.")] = None,
    everywhere: Annotated[bool, typer.Option("--all", help="Ask all machines, with your log-in, although you are root.")] = False,
    node: Annotated[
        list[str] | None, typer.Option("--node", metavar="NODE", help="Ask only this machine, with your log-in; may be repeated.")
    ] = None,
    verify: Annotated[
        bool, typer.Option("--verify", help="Compare each log with the VO's record of it, to detect a truncated or replaced file.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Show and check the audit of a VO: who requested what, and which programs were accepted or refused.

    An administrator of the VO sees the entries of all its machines. Root of a node who names the VO sees that node's.
    """

    def work() -> None:
        from xtreemos.vo.audit.search import Question

        question = Question(count=lines, who=who, what=what, since=_moment(since) or 0, until=_moment(until), verify=verify)
        if name is not None and os.geteuid() == 0 and not (everywhere or node):
            _show_own(check_vo(name), question, as_json)
        else:
            _show_all(name and check_vo(name), question, node or [], as_json)

    context.guarded(work)


def _moment(given: str | None) -> int | None:
    from xtreemos.aem.agent.commands.since import since_at

    try:
        return None if given is None else max(0, int(since_at(given, time.time())))
    except ArgumentTypeError as error:
        raise UsageError(str(error), "") from None


def _show_own(vo: str, question: Question, as_json: bool) -> None:
    from xtreemos.node.vo import audit as vo_audit

    if question.verify:
        noted = context.run(context.admin_call("audit.noted", {"vo": vo}))
        said = vo_audit.check_noted(vo_audit.audit_path(context.node_paths(), vo), noted)
        text.show({"said": said, "noted": noted}, as_json, said)
        return
    filters = {"who": question.who, "what": question.what, "since": question.since, "until": question.until}
    count, rows = vo_audit.audit_lines(context.node_paths(), vo, question.count, **filters)
    shown = "".join(f"{vo_audit.audit_text(row)}\n" for row in rows)
    text.show(rows, as_json, f"{shown}{count} decisions, the chain is whole as far as it goes (see --verify)")


def _show_all(vo: str | None, question: Question, nodes: list[str], as_json: bool) -> None:
    """Print what the machines answer. The command fails afterwards if any machine is missing or has a problem."""
    from xtreemos.foundation.namelists import first_names
    from xtreemos.node.vo.audit import audit_text
    from xtreemos.vo.audit.search import COUNT_MAX
    from xtreemos.vo.errors import AuditBroken

    if question.count > COUNT_MAX:
        raise UsageError(f"a search of all machines returns at most {COUNT_MAX} entries", "ask for earlier ones with --until")
    answer = context.run(_ask_agent(vo, question, nodes))
    if question.verify:
        verified = [f"{row['node']}: {row['verified']}" for row in answer["nodes"] if row["verified"]]
        text.show(answer["nodes"], as_json, safe_lines(verified))
    else:
        text.show(answer["rows"], as_json, "\n".join(map(audit_text, answer["rows"])) or "no entry matches")
    if away := answer.get("away"):  # an agent of an earlier release does not tell
        text.note(f"transient nodes that are away were left out: {first_names(away, NAMED_MAX)}")
    troubled = [row for row in answer["nodes"] if row["problem"]]
    for row in troubled:
        text.note(f"{row['node']}{'' if row['answered'] else ' did not answer'}: {row['problem']}")
    if answered := [row["node"] for row in troubled if row["answered"]]:
        raise AuditBroken(f"the audit of {', '.join(answered)} is not complete or not intact")
    if troubled:
        raise Unreachable(f"the entries of {', '.join(row['node'] for row in troubled)} are missing", "see `xos nodes`")


async def _ask_agent(vo: str | None, question: Question, nodes: list[str]) -> Any:
    import msgspec

    try:
        peer = await context.connect_agent(context.agent_socket(vo))
    except NotLoggedIn as error:
        raise PermissionRefused(
            "the audit is for an administrator who is logged in to the VO, and for root of a node who names the VO", error.hint
        ) from error
    try:
        return await peer.call(
            "audit", {"question": msgspec.to_builtins(question), "nodes": nodes}
        )  # each node has its own timeout
    finally:
        peer.close()
