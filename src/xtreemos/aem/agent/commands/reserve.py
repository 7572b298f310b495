"""`xos reserve`: make, list and end reservations."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from xtreemos.aem import options
from xtreemos.aem.agent.commands.listings import size_text
from xtreemos.aem.agent.commands.since import ahead_at
from xtreemos.aem.agent.runs.reserving import Reservation, ReservationRequest
from xtreemos.aem.discovery.attendance import Attendance
from xtreemos.aem.scheduling import holds
from xtreemos.aem.scheduling.fit import names_text
from xtreemos.errors import UsageError
from xtreemos.foundation import query, releases
from xtreemos.foundation.clocks import moment, span
from xtreemos.foundation.terminal_text import safe_lines

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation


def parser() -> options.Parser:
    """Declare the options."""
    made = options.command_parser(
        "reserve",
        "With --time, reserve cores and memory for your jobs and print the reservation's id. Without options, list your reservations and, except with --json, those of your groups.",
    )
    made.add_argument("--time", type=options.duration_s, metavar="TIME", help="the duration of the reservation, for example 2h")
    made.add_argument(
        "--at", metavar="WHEN", help="the start: `18:00`, `'2026-12-01 18:00'`, or a delay such as `3h` (default: now)"
    )
    made.add_argument("--cpus", type=float, metavar="N", help="cores to reserve on each node (default: 1)")
    made.add_argument("--memory", type=options.size_bytes, metavar="SIZE", help="memory to reserve on each node (default: none)")
    made.add_argument(
        "--nodes",
        type=int,
        metavar="N",
        help="the number of nodes; the reservation succeeds on all of them or on none (default: 1)",
    )
    made.add_argument("--node", action="append", metavar="NAME", help="reserve on this node; may be repeated")
    made.add_argument(
        "--on", action="append", metavar="EXPR", help="use only nodes that match this query; if repeated, all must hold"
    )
    made.add_argument("--group", metavar="GROUP", help="let the members of this group run jobs in the reservation, too")
    made.add_argument(
        "--all",
        action="store_true",
        help="list all that you may see: your groups' reservations, and as an administrator or owner those of all members",
    )
    made.add_argument("--end", metavar="[USER/]ID", help="end this reservation; administrators and owners can end those of others")
    return made


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Make, end or list reservations."""
    if is_request(args):
        made = await api.reserve(request_of(args))
        await (call.write_json(_json(made)) if args.json else call.write(f"{made.hold.id}\n"))
        if is_bare := (args.at or "").isdecimal():
            await call.warn(f"--at {args.at} counts as seconds from now; write a time of day as HH:MM")
        if is_bare or not args.json:
            hold = made.hold
            await call.warn(
                f"reserved for {span(hold.ends_at - hold.begins_at)}, from {moment(hold.begins_at)} until {moment(hold.ends_at)}"
            )
        if made.warning:
            await call.warn(made.warning)
    elif args.end is not None:
        if kept := await api.end_reservation(args.end):
            await call.warn(f"the reservation continues on {names_text(kept)}, where you may not end it")
        await call.write(json.dumps({"id": args.end}) + "\n" if args.json else "")
    else:
        attendance = Attendance()
        found, withdrawn = await asyncio.gather(api.reservations(all_users=args.all, attendance=attendance), api.withdrawals())
        for line in withdrawn:
            await call.warn(line)
        absent = await api.absent(attendance)
        if args.all:
            await _warn_of_hidden(api, found, absent.names, call)
        elif args.json:  # programs of release 0.3 take every row for their user's
            found = [one for one in found if one.hold.user == api.user]
        if absent:
            await call.warn(absent.line("reservations that only these nodes have are not listed"))
        await (
            call.write_json([_json(one) for one in found])
            if args.json
            else call.write(_table(found, with_users=args.all or any(one.hold.group for one in found)))
        )
    return 0


async def _warn_of_hidden(api: JobsApi, found: Sequence[Reservation], absent: Sequence[str], call: Invocation) -> None:
    listed = {one.hold.id for one in found}
    hiding = [
        one
        for one in await api.nodes(holds.FACT)
        if one.node not in absent and any(word.partition("/")[2] not in listed for word in holds.labels_in(one.facts))
    ]
    if hiding:
        is_new = all(releases.can(one.release, releases.Feature.SHARED_RESERVATIONS) for one in hiding)
        why = "only administrators and owners see them" + ("" if is_new else ", and only on nodes of release 0.4 or later")
        await call.warn(f"other members have reservations on {names_text(sorted(one.node for one in hiding))}; {why}")


def is_request(args: Namespace) -> bool:
    """Tell whether the options ask for a new reservation."""
    return any(one is not None for one in (args.time, args.at, args.cpus, args.memory, args.nodes, args.node, args.on, args.group))


def request_of(args: Namespace) -> ReservationRequest:
    """Return the reservation that the options ask for. Raises UsageError."""
    if args.time is None or args.end is not None or args.all:
        raise UsageError(
            "a new reservation needs --time, and takes neither --end nor --all", "write for example: xos reserve --cpus 4 --time 2h"
        )
    return ReservationRequest(
        duration_s=args.time,
        begins_at=None if args.at is None else ahead_at(args.at, time.time()),
        cpus=1.0 if args.cpus is None else args.cpus,
        memory_bytes=args.memory or 0,
        count=args.nodes,
        nodes=tuple(args.node or ()),
        where=query.all_of(args.on or ()) or None,
        group=args.group or "",
    )


def _json(reservation: Reservation) -> dict[str, Any]:
    return {**msgspec.to_builtins(reservation.hold), "missing": reservation.missing}


def _table(found: Sequence[Reservation], *, with_users: bool) -> str:
    def whose(user: str, group: str) -> str:
        return f"{user:<12} {group:<12} " if with_users else ""

    lines = [f"{'RESERVATION':<13} {whose('USER', 'GROUP')}{'CPUS':>5} {'MEMORY':>7} {'FROM':<16} {'UNTIL':<16} NODES"]
    for one in found:
        hold = one.hold
        memory = size_text(hold.memory_bytes) if hold.memory_bytes else "-"
        nodes = ",".join(hold.nodes) + (f" (missing: {','.join(one.missing)})" if one.missing else "")
        lines.append(
            f"{hold.id:<13} {whose(hold.user, hold.group or '-')}{hold.cpus:>5g} {memory:>7} {moment(hold.begins_at)} {moment(hold.ends_at)} {nodes}"
        )
    return safe_lines(lines) + "\n"
