"""`xos health`: one screen and one exit code for a whole VO."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection
from typing import Annotated, Any, Final

import msgspec
import typer

from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.fs_options import Json, Vo
from xtreemos.errors import EXIT_FAILURE, UsageError, XosError
from xtreemos.foundation.terminal_text import safe_lines
from xtreemos.node.health.model import AREAS, Report
from xtreemos.node.health.troubles import TROUBLES

ANSWER_S: Final = 15.0
IGNORE_HELP: Final = f"Do not count the problems of an area; may be given again. The areas are {', '.join(AREAS)}."


def health(
    ignore: Annotated[list[str] | None, typer.Option(metavar="AREA", help=IGNORE_HELP)] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Check the whole VO: core nodes, heads, nodes, queue, files, certificates, backups and stores.

    Heads are the nodes that run the job manager of a site, if the site has its own.

    The exit code is 0 if there is no problem, 1 if there is one or a part does not answer, and 69 if no node can be asked.
    """
    ignored = set(ignore or ())
    if unknown := ignored.difference(AREAS):
        raise UsageError(f"there is no area {min(unknown)[:40]!r}", f"choose among {', '.join(AREAS)}")
    report = msgspec.convert(context.run(_ask(vo or context.vo_option())), Report)
    report = msgspec.structs.replace(report, problems=[one for one in report.problems if one.area not in ignored])
    text.show({"healthy": not report.problems, **msgspec.to_builtins(report)}, as_json, screen(report, ignored))
    if report.problems:
        raise typer.Exit(EXIT_FAILURE)


async def warn_of_older_daemons(vo: str | None) -> None:
    """Name the nodes whose upgrade is unfinished. The release that a node reports is only that of its xosd."""
    try:
        problems = msgspec.convert(await context.agent_call("health", vo=vo), Report).problems
        lines = [f"{one.text}; {one.remedy}" for one in problems if one.text.endswith(TROUBLES["upgrade"].text)]
    except XosError as error:
        lines = [f"the nodes were not checked for unfinished upgrades: {error.message}"]
    for line in lines:
        text.note(line)


async def _ask(vo: str | None) -> Any:
    """Root of a node needs no login, which is impossible while the core nodes are down."""
    from xtreemos.fabric.rpc import NoSuchMethod

    try:
        if os.geteuid() == 0 and (context.node_paths().private / "node.json").exists():
            return await context.admin_call("health", {"vo": vo}, ANSWER_S)
        return await context.agent_call("health", vo=vo)
    except XosError as error:
        if error.code != NoSuchMethod.code:
            raise
        hint = "upgrade the node and run `xos up --restart` there, or log out and in again"
        raise NoSuchMethod("the running node or session is of a release without `xos health`", hint) from error


def screen(report: Report, ignored: Collection[str] = ()) -> str:
    """Return a report for people. A problem that concerns several areas is printed once."""
    areas_of = defaultdict[tuple[str, str, str], list[str]](list)
    for one in report.problems:
        areas_of[one.severity, one.text, one.remedy].append(one.area)
    count = len(areas_of)
    verdict = f"has {count} {'problem' if count == 1 else 'problems'}" if count else "is healthy"
    rows = [(area, "ignored" if area in ignored else one.state, one.summary) for area, one in report.areas.items()]
    lines = [f"VO {report.vo} {verdict}, as seen from {report.node}", ""]
    lines += [*text.table(("area", "state", "summary"), rows).split("\n"), ""]
    for (severity, what, remedy), areas in areas_of.items():
        lines += [f"{severity} ({', '.join(areas)}): {what}", f"  remedy: {remedy}"]
    return safe_lines(lines).rstrip()
