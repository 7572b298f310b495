"""`xos vo policy`: show, try and set the VO's rules, and go back to an earlier version."""

from __future__ import annotations

import time
from argparse import ArgumentTypeError
from collections.abc import Mapping
from typing import Annotated, Any, Final

import typer

from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.fs_options import Json, Vo
from xtreemos.cli.common.vo_members import ask, fetch
from xtreemos.errors import EXIT_FAILURE, NotFound, UsageError
from xtreemos.foundation.clocks import moment
from xtreemos.foundation.terminal_text import safe_lines

app = typer.Typer()

NO_RULES: Final = "the VO has no rules: everything is permitted that owners of machines permit"
CHANGES_SHOWN: Final = 20


@app.callback(invoke_without_command=True)
def policy(
    invoked: typer.Context,
    file: Annotated[
        str | None,
        typer.Option(
            "--set", metavar="FILE", help="Cedar policies that replace all rules (administrators); an empty file ends them."
        ),
    ] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set the rules of your VO: who may run what, and make volumes, on all its machines."""
    if invoked.invoked_subcommand is not None:
        if file is not None or as_json or vo is not None:
            context.fail(UsageError(f"options belong behind `{invoked.invoked_subcommand}`, which takes no --set"))
        return

    async def work() -> None:
        answer = await (ask("rules", {}, vo) if file is None else ask("set_rules", {"text": _new_rules(file)}, vo))
        text.show(answer, as_json, answer["text"].rstrip() or NO_RULES)
        if answer["text"] and file is None:
            from xtreemos.vo.policy.cedar import load_vo

            for line in load_vo(answer["text"]).unmatched:
                text.note(line)
        if file is not None:
            await _warn_of_strangers(answer["text"], vo)
            if "version" in answer and not as_json:
                text.note(f"these rules are in force as version {answer['version']}")

    context.run(work())


async def _warn_of_strangers(rules: str, vo: str | None) -> None:
    from xtreemos.aem.rule_cases import strangers
    from xtreemos.vo.policy.cedar import load_vo

    named = load_vo(rules)
    if named.groups or named.users:
        for line in strangers(named, await fetch(vo)):
            text.note(line)


def _new_rules(file: str) -> str:
    """Return the rules in a file. They are checked here too, so that an error names the file, and because earlier core nodes check less."""
    from xtreemos.foundation import documents
    from xtreemos.vo.errors import BadPolicy
    from xtreemos.vo.policy import cedar as rules

    data, name = documents.read_argument(file, bytes_max=rules.FILE_BYTES_MAX)
    try:
        rules.check_new(new := rules.text_of(data, name))
    except BadPolicy as error:
        raise BadPolicy(documents.unusable(name, error), error.hint) from error
    return new


@app.command()
def history(
    version: Annotated[int | None, typer.Argument(metavar="[VERSION]", min=1, help="Print the text of this version.")] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """List the last 30 versions of the rules, or print one (administrators)."""

    async def work() -> None:
        if version is not None:
            answer = await ask("rule_version", {"version": version}, vo)
            text.show(answer, as_json, answer["text"].rstrip() or "// no rules")
            return
        answer = await ask("rule_versions", {}, vo)
        lines = [
            (
                row["version"],
                moment(row["at"]) if row["at"] else "-",
                row["by"] or "-",
                row["rules"],
                "in force" * (row["version"] == answer["in_force"]),
            )
            for row in answer["versions"]
        ]
        text.show(
            answer, as_json, text.table(("version", "set", "by", "rules", ""), lines) if lines else "the rules have no versions yet"
        )

    context.run(work())


@app.command()
def revert(
    version: Annotated[
        int | None, typer.Argument(metavar="[VERSION]", min=1, help="By default the one before the rules in force.")
    ] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Put an earlier version of the rules in force again, as a new version (administrators)."""

    async def work() -> None:
        wanted = version
        if wanted is None:
            known = await ask("rule_versions", {}, vo)
            earlier = [row["version"] for row in known["versions"] if not 0 < known["in_force"] <= row["version"]]
            if not earlier:
                raise NotFound("the rules have no earlier version", "`xos vo policy --set /dev/null` removes all rules")
            wanted = max(earlier)
        answer = await ask("set_rules", await ask("rule_version", {"version": wanted}, vo), vo)
        text.show(answer, as_json, f"the rules of version {wanted} are in force again, as version {answer.get('version', '?')}")

    context.run(work())


@app.command("test")
def try_rules(
    file: Annotated[
        str | None, typer.Argument(metavar="[RULES]", help="A file of Cedar policies; by default the rules in force.")
    ] = None,
    cases: Annotated[
        str | None, typer.Option(metavar="FILE", help="A table (CSV) of requests, each with the expected decision.")
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Judge the real jobs since then (administrators); without --cases the default is 7d."),
    ] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Try rules without setting them. Fails if a case is decided against its expectation, or if the real jobs of a machine are missing."""

    async def work() -> bool:
        from xtreemos.vo.policy.queries import summed

        rules = (await ask("rules", {}, vo))["text"] if file is None else _new_rules(file)
        await _warn_of_strangers(rules, vo)
        answer: dict[str, Any] = {}
        if cases is not None:
            answer["cases"] = await _try_cases(rules, cases, vo)
        if cases is None or since is not None:
            answer["past"] = summed(await context.agent_call("replay", {"text": rules, "since": _since(since or "7d")}, vo=vo))
        parts = [_cases_text(answer["cases"])] if "cases" in answer else []
        text.show(answer, as_json, "\n".join([*parts, *([_past_text(answer["past"])] if "past" in answer else [])]))
        gaps = answer.get("past", {}).get("gaps", [])
        for gap in gaps:
            text.note(f"jobs of node {gap['node']} are missing: {gap['problem']}")
        return not gaps and all(row["allowed"] == row["expected"] for row in answer.get("cases", ()))

    if not context.run(work()):
        raise typer.Exit(EXIT_FAILURE)


def _since(given: str) -> int:
    from xtreemos.aem.agent.commands.since import since_at

    try:
        return max(0, int(since_at(given, time.time())))
    except ArgumentTypeError as error:
        raise UsageError(str(error), "") from None


async def _try_cases(rules: str, file: str, vo: str | None) -> list[dict[str, Any]]:
    from xtreemos.aem import rule_cases
    from xtreemos.foundation import documents

    data, name = documents.read_argument(file)
    rows = rule_cases.read(data, name)
    nodes = {}
    if any("node" in row.cells for row in rows):
        facts = await context.agent_call("node_facts", vo=vo)
        nodes = rule_cases.nodes_up((await ask("node_list", {}, vo))["nodes"], facts)
    own_vo = (await context.agent_call("whoami", vo=vo))["vo"]
    return rule_cases.judge(rules, rows, name=name, vo=own_vo, members=await fetch(vo), nodes=nodes)


def _cases_text(rows: list[dict[str, Any]]) -> str:
    lines = []
    for row in rows:
        if row["allowed"] != row["expected"]:
            case = " ".join(f"{column}={cell}" for column, cell in row["case"].items() if column != "expect")
            outcome = "allowed, but should be refused" if row["allowed"] else f"refused ({row['why']}), but should be allowed"
            lines.append(f"line {row['line']}: {case}: {outcome}")
    return safe_lines([*lines, f"{len(rows) - len(lines)} of {len(rows)} cases are decided as expected"])


def _past_text(past: Mapping[str, Any]) -> str:
    from xtreemos.aem.scheduling.fit import names_text

    lines = [
        (
            one["jobs"],
            one["user"],
            one["program"],
            names_text(one["nodes"]),
            "allowed" if one["allowed"] else f"refused: {one['why']}",
        )
        for one in past["changes"][:CHANGES_SHOWN]
    ]
    table = [text.table(("jobs", "user", "program", "nodes", "would be"), lines)] if lines else []
    more = [f"and {count} more rows, which --json lists"] if (count := len(past["changes"]) - CHANGES_SHOWN) > 0 else []
    total = f"of {past['jobs']} jobs, these rules refuse {past['refused']} that were admitted, and allow {past['allowed']} that the VO refused"
    return "\n".join([*table, *more, total])
