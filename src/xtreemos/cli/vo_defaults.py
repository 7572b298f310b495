"""`xos vo defaults`: the cores, memory and time of jobs that state none."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import Annotated, Any

import typer

from xtreemos.cli import context
from xtreemos.cli import fs_text as text
from xtreemos.cli.fs_options import Json, Vo
from xtreemos.cli.vo_members import ask
from xtreemos.errors import UsageError

app = typer.Typer()


@app.command()
def defaults(
    group: Annotated[str, typer.Argument(metavar="[GROUP]", help="The group whose defaults change; without it, the VO's.")] = "",
    cpus: Annotated[str | None, typer.Option(metavar="N|none", help="Set the default cores (administrators).")] = None,
    memory: Annotated[str | None, typer.Option(metavar="SIZE|none", help="Set the default memory, such as 2G.")] = None,
    time: Annotated[str | None, typer.Option(metavar="TIME|none", help="Set the default time limit, such as 8h.")] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set the cores, memory and time of jobs and ssh sessions that state none. They apply before the rules."""
    from xtreemos.aem.options import duration_s, size_bytes

    async def work() -> None:
        changes = {
            **_change("cpus", cpus, float, 0.01, "--cpus takes a number from 0.01 on"),
            **_change("memory_bytes", memory, size_bytes, 1 << 20, "--memory takes a size from 1M on"),
            **_change("wall_s", time, duration_s, 1, "--time takes a time such as 30m or 8h"),
        }
        answer = await (ask("set_defaults", {"group": group, **changes}, vo) if changes else ask("defaults", {}, vo))
        rows = [row for row in answer["defaults"] if not group or row["group"] in ("", group)]
        table = text.table(("group", "cpus", "memory", "time"), [*map(_line, rows)])
        text.show({"defaults": rows}, as_json, table if rows else "there are no default limits")

    context.run(work())


def _change(field: str, given: str | None, parse: Callable[[str], float], least: float, expected: str) -> dict[str, float | None]:
    if given is None or given == "none":
        return {field: None} if given else {}
    refusal = UsageError(f"{expected}, not {given[:20]!r}", "`none` removes the default")
    try:
        value = parse(given)
    except (ValueError, argparse.ArgumentTypeError) as error:
        raise refusal from error
    if not value >= least:
        raise refusal
    return {field: value}


def _line(row: dict[str, Any]) -> tuple[str, ...]:
    from xtreemos.aem.scheduling.model import memory_text, time_text

    cpus, memory_bytes, wall_s = row["cpus"], row["memory_bytes"], row["wall_s"]
    cells = cpus and f"{cpus:g}", memory_bytes and memory_text(memory_bytes), wall_s and time_text(wall_s)
    return row["group"] or "(all)", *(cell or "-" for cell in cells)
