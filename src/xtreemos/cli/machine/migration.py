"""The machine owner's commands for the migration of jobs: `xos trust`, `xos pause` and `xos balance`."""

from __future__ import annotations

import math
import time
from typing import Annotated

import typer

from xtreemos.cli.common import context
from xtreemos.cli.common.text_formats import parse_duration
from xtreemos.errors import RemoteError, Unreachable, UsageError
from xtreemos.foundation.clocks import moment, span

_NAMED = {
    "member": "  {node} is the machine that has this name in VO {vo} now",
    "gone": "  {node} of VO {vo} has left; to trust a new machine of that name, type the list again",
    "awaited": "  {node} is not known yet: it will be the first machine to join under this name",
}


Within = Annotated[
    str | None,
    typer.Option(metavar="TIME", help="The deadline, such as 90s. Jobs migrate or are saved if they can; all others are ended by then."),
]


def seconds_of(within: str | None) -> float | None:
    """Read `--within`. Raises UsageError."""
    from xtreemos.node.maintenance import PAUSE_AHEAD_S_MAX

    within_s = None if within is None else parse_duration(within, "--within")
    if (within_s or 0) > PAUSE_AHEAD_S_MAX:
        raise UsageError(f"--within is at most {PAUSE_AHEAD_S_MAX // 86400} days")
    return within_s


def trust(
    nodes: Annotated[list[str] | None, typer.Argument(metavar="[all | none | NODE[@VO]...]", help="Replaces the earlier setting.")] = None,
    default: Annotated[bool, typer.Option("--default", help="Return to the default.")] = False,
) -> None:
    """Show or set the nodes from which this one accepts migrated jobs and checkpoints. The default is all nodes of its VOs."""
    from xtreemos.node.checkpoint.image.node_trust import ALL, check_word, read_wish, set_trusted
    from xtreemos.node.config import load_node

    context.need_root()
    paths = context.node_paths()
    load_node(paths)
    if nodes and default:
        raise UsageError("--default takes no names", "write: xos trust --default")
    if nodes and "none" in nodes and len(nodes) > 1:
        raise UsageError("`none` stands alone", "write: xos trust none")
    words = [check_word(node) for node in nodes or () if node != "none"]
    if words and ALL not in words:
        context.run(_named_machines(words))
    if nodes or default:
        set_trusted(paths, None if default else words)
    wish = read_wish(paths)
    whom = "all machines of its VOs" if ALL in wish.words else ", ".join(wish.words) or "no other machine"
    print(f"this machine takes running programs from {whom}" + (" (the default)" if wish.is_default else ""))
    if wish.words and ALL not in wish.words:
        for row in context.run(_named_machines([])):
            print(_NAMED[row["state"]].format(**row))


async def _named_machines(check: list[str]) -> list[dict[str, str]]:
    """Ask the daemon which machines the owner's names stand for. A daemon that is down or of an earlier version binds them at its next start."""
    from xtreemos.fabric.rpc import NoSuchMethod

    try:
        rows: list[dict[str, str]] = await context.admin_call("trust", {"check": check})
    except Unreachable:
        return []
    except RemoteError as error:
        if error.code != NoSuchMethod.code:
            raise
        return []
    return rows


def pause(
    end: Annotated[bool, typer.Option("--end", help="Take jobs again.")] = False,
    at: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Announce the pause for `18:00`, `'2027-03-01 08:00'`, or a delay such as `3h`. Only jobs that end before it still start."),
    ] = None,
    cancel: Annotated[bool, typer.Option("--cancel", help="Call off the announced pause.")] = False,
    within: Within = None,
) -> None:
    """Stop accepting jobs, and migrate the running ones away. Jobs that cannot migrate, or that have `--node`, keep running here, except with `--within`."""
    context.need_root()
    from xtreemos.node import owner_settings

    if end + cancel + (at is not None) + (within is not None) > 1:
        context.fail(UsageError("--at, --cancel, --end and --within exclude each other"))
    if cancel or at is not None:
        print(context.run(_announce(at)))
        return
    if within is None:
        rows = context.run(context.admin_call("pause", {"on": not end}, None))
        lines = [line_of(row) for row in rows]
        later = "; those that stay are tried again" if any(row["stays"] for row in rows) else ""
    else:
        lines, later = context.run(_pause_within(within)), ""
    for line in lines:
        print(line)
    print("this machine takes jobs again" if end else f"this machine takes no jobs until you run `xos pause --end`{later}")
    if begins_at := owner_settings.pause_at(context.node_paths()):
        print(announced(begins_at))


async def _pause_within(within: str) -> list[str]:
    from xtreemos.node.departure_call import depart

    within_s = seconds_of(within) or 0.0
    await context.admin_call("status")  # fails with the usual advice if the node is down
    return await depart(context.node_paths(), "pause", within_s)


def announced(begins_at: float) -> str:
    """Tell the owner of an announced pause."""
    return f"this machine will be paused at {moment(begins_at)}, in {span(begins_at - time.time())}; `xos pause --cancel` calls that off"


async def _announce(at: str | None) -> str:
    """Announce a pause, or with None call it off, and return the confirmation."""
    from xtreemos.aem.agent.commands.since import ahead_at
    from xtreemos.fabric.rpc import NoSuchMethod

    if at is not None and at.replace(".", "", 1).isdecimal():  # 18 may be meant as a time of day
        raise UsageError(f"--at {at[:20]} has no unit", "write for example 18:00 or 3h")
    begins_at = 0 if at is None else math.ceil(ahead_at(at, time.time()))
    try:
        answer = await context.admin_call("pause_at", {"at": begins_at})
    except RemoteError as error:
        if error.code != NoSuchMethod.code:
            raise
        raise UsageError("the running node is of an earlier version, and cannot announce a pause", "type: xos up --restart") from error
    if begins_at:
        return announced(begins_at)
    return "the announced pause is called off" if answer["before"] else "no pause is announced; `xos pause --end` ends one that has begun"


def line_of(row: dict[str, str]) -> str:
    """Say what became of a job that was to move away."""
    return f"job {row['job']} of {row['user']} " + (f"stays: {row['stays']}" if row["stays"] else f"has moved to {row['node']}")


async def move_away(vo: str) -> None:
    """Have the jobs of a VO move before its files do: a replica that the kernel reads by passthrough stays while it is open."""
    from xtreemos.cli.common import text_formats
    from xtreemos.fabric.rpc import NoSuchMethod

    try:
        lines = [line_of(row) for row in await context.admin_call("move_away", {"vo": vo}, None)]
    except RemoteError as error:
        if error.code != NoSuchMethod.code:
            raise
        lines = ["no job moves: the node still runs an earlier version"]
    for line in lines:
        text_formats.note(line)


def balance(policy: Annotated[str | None, typer.Argument(metavar="[POLICY]", help="balance, round-robin, pack or stay.")] = None) -> None:
    """Show or set the policy by which this machine migrates running jobs to other nodes."""
    from xtreemos.node import owner_settings
    from xtreemos.node.config import load_node

    context.need_root()
    paths = context.node_paths()
    load_node(paths)
    if policy is not None:
        owner_settings.set_policy(paths, policy)
    print(owner_settings.policy_name(paths))
