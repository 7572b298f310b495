"""`xos pool`: machines that the grid starts for waiting jobs, and stops when they are idle. For root of a core node."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, Final

import typer

from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.fs_options import Json, Vo
from xtreemos.errors import UsageError
from xtreemos.foundation.clocks import moment, span

app = typer.Typer(help="Start machines for waiting jobs, and stop idle ones.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="NAME", help="The pool. Its machines are named NAME-1, NAME-2 and so on.")]
_START: Final = "Starts a machine. It gets the machine's name as its argument, and a join token on its standard input."
_STOP: Final = "Stops the machine that its argument names. It must also succeed if that machine is not running."
_OPTIONS: Final = {"idle_s": "--idle", "start_s": "--start-timeout", "silence_s": "--remove-after"}


def _call(method: str, vo: str | None, **params: Any) -> Any:
    from xtreemos.node.config import carries, load_node

    context.need_root()
    paths = context.node_paths()
    config = load_node(paths)
    own = [one for one in config.vos if carries(paths, config, one)]
    if not (chosen := vo or context.vo_option()) and len(own) != 1:
        raise (
            UsageError("this core node has several VOs", "name one with --vo")
            if own
            else UsageError("this is no core node", "run it on one: see `xos vo node list`")
        )
    return context.run(context.admin_call(method, {"vo": chosen or own[0], **params}))


def _seconds(setting: str, given: str) -> int:
    from xtreemos.node.config import POOL_S_MAX, POOL_S_MIN

    seconds = int(text.parse_duration(given, _OPTIONS[setting]))
    if not POOL_S_MIN[setting] <= seconds <= POOL_S_MAX:
        raise UsageError(f"{_OPTIONS[setting]} takes {span(POOL_S_MIN[setting])} to {span(POOL_S_MAX)}")
    return seconds


@app.command("set")
def set_pool(
    name: Name,
    start: Annotated[Path | None, typer.Option(metavar="FILE", help=_START)] = None,
    stop: Annotated[Path | None, typer.Option(metavar="FILE", help=_STOP)] = None,
    machines: Annotated[int | None, typer.Option(metavar="N", min=0, max=1000, help="The largest number of machines.")] = None,
    idle: Annotated[
        str | None,
        typer.Option(
            metavar="TIME", help="A machine is stopped when it has been idle, or nearly idle, for this time; 5m by default."
        ),
    ] = None,
    start_timeout: Annotated[
        str | None, typer.Option(metavar="TIME", help="A machine that has not joined in this time is stopped; 10m by default.")
    ] = None,
    remove_after: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="A machine that is silent for this time is removed and stopped; 10m by default."),
    ] = None,
    emptying: Annotated[
        bool | None,
        typer.Option("--emptying/--no-emptying", help="Whether a nearly idle machine is emptied by migration; by default it is."),
    ] = None,
    owner: Annotated[
        str | None, typer.Option(metavar="NAME", help="The owner that the machines get, as with `xos vo node set`.")
    ] = None,
    label: Annotated[
        list[str] | None, typer.Option(metavar="WORD", help="A label that the machines get; repeat it for several.")
    ] = None,
    vo: Vo = None,
) -> None:
    """Create or change a pool, whose programs this core node runs as root from now on (root)."""

    def work() -> None:
        times = {"idle_s": idle, "start_s": start_timeout, "silence_s": remove_after}
        changes: dict[str, Any] = {setting: _seconds(setting, given) for setting, given in times.items() if given is not None}
        changes |= {setting: str(path.absolute()) for setting, path in (("start", start), ("stop", stop)) if path is not None}
        changes |= {
            setting: one
            for setting, one in (("machines_max", machines), ("empties", emptying), ("owner", owner), ("labels", label))
            if one is not None
        }
        _call("pool.set", vo, pool=name, changes=changes)
        print(f"pool {name} is set" + ("; one machine is started now, to learn its size" if start and machines != 0 else ""))

    context.guarded(work)


@app.command("list")
def list_pools(as_json: Json = False, vo: Vo = None) -> None:
    """List the pools, their machines and their troubles (root)."""

    def work() -> None:
        rows = _call("pool.list", vo)
        text.show(rows, as_json, "\n\n".join(map(_described, rows)) or "there is no pool; see `xos pool set --help`")

    context.guarded(work)


def _described(row: dict[str, Any]) -> str:
    lines = [f"pool {row['pool']}, run by {row['host']}: {len(row['machines'])} of at most {row['machines_max']} machines"]
    cells = [
        (
            one["node"],
            one["state"],
            "-" if one["jobs"] is None else one["jobs"],
            moment(one["started_at"]) if one["started_at"] else "-",
        )
        for one in row["machines"]
    ]
    lines += [text.table(("node", "state", "jobs", "started"), cells)] if cells else []
    return "\n".join([*lines, *(f"warning: {trouble}" for trouble in row["troubles"])])


@app.command("remove")
def remove_pool(name: Name, vo: Vo = None) -> None:
    """Remove a pool that has no machines (root)."""

    def work() -> None:
        _call("pool.remove", vo, pool=name)
        print(f"pool {name} is removed")

    context.guarded(work)
