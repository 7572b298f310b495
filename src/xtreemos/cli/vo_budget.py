"""`xos vo budget`: the core hours that members and groups may use."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from xtreemos.cli import context
from xtreemos.cli import fs_text as text
from xtreemos.cli.fs_options import Json, Vo
from xtreemos.cli.vo_members import ask, member_of
from xtreemos.errors import NotFound, RemoteError, UsageError
from xtreemos.names import check_group

app = typer.Typer()


@app.command()
def budget(
    who: Annotated[str, typer.Argument(metavar="[GROUP|USER]", help="Without it, all budgets that you may see are shown.")] = "",
    hours: Annotated[
        str | None, typer.Argument(metavar="[HOURS]", help="Set the budget in core hours (administrators). `none` removes it.")
    ] = None,
    since: Annotated[
        str | None, typer.Option(metavar="YYYY-MM-DD|today", help="The hours are for all use from this UTC day on.")
    ] = None,
    monthly: Annotated[
        bool, typer.Option("--monthly", help="The hours are for each calendar month; the default for a new budget.")
    ] = False,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set budgets of core hours. When a budget is spent, its members can start no job; running jobs continue."""
    who, vo = member_of(who, vo)

    async def work() -> None:
        if (since is not None and monthly) or (hours in (None, "none") and (since is not None or monthly)):
            raise UsageError(
                "--since or --monthly goes with a number of core hours", "for example: xos vo budget students 5000 --monthly"
            )
        if hours is not None:
            from xtreemos.vo.budgets import parse_day, parse_hours

            params = {"holder": check_group(who), "core_hours": parse_hours(hours)}
            kept = [row["since"] for row in await _rows(who, vo) if not (row["monthly"] or monthly)]
            await ask("set_budget", params | {"first_day": parse_day(next(iter(kept), None) if since is None else since)}, vo)
        rows = await _rows(who, vo)  # this also makes the core node compare the budget with the use
        if who and hours is None and not rows:
            raise NotFound(f"{who[:64]} has no budget that you may see", "`xos vo budget` lists them")
        table = text.table(("holder", "kind", "core-h", "used", "period", "state"), [*map(_line, rows)])
        text.show({"budgets": rows}, as_json, table if rows else f"{who} has no budget" if who else "there are no budgets for you")

    context.run(work())


async def _rows(who: str, vo: str | None) -> list[dict[str, Any]]:
    try:
        rows = (await context.agent_call("budgets", vo=vo))["budgets"]
    except RemoteError as error:
        if error.code != "no-accounting":
            raise
        raise NotFound("the core nodes run an earlier version, which has no budgets", "upgrade them") from error
    return [row for row in rows if who in ("", row["holder"])]


def _line(row: dict[str, Any]) -> tuple[str, ...]:
    state = "spent" if row["level"] >= 100 else f"over {row['level']}%" if row["level"] else "ok"
    period = row["since"][:7] + ", monthly" if row["monthly"] else f"since {row['since']}"
    return row["holder"], row["kind"], f"{row['core_hours']:.12g}", f"{row['used_core_hours']:.2f}", period, state
