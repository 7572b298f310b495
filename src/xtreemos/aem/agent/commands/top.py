"""`xos top`: a live view of jobs and nodes."""

from __future__ import annotations

import asyncio
import itertools
from typing import TYPE_CHECKING, Final

from xtreemos.aem import options
from xtreemos.aem.agent.commands import listings
from xtreemos.aem.discovery.attendance import Attendance

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation

CLEAR_SCREEN: Final = b"\x1b[H\x1b[2J"
INTERVAL_S_MIN: Final = 0.1


def parser() -> options.Parser:
    """Declare the options."""
    made = options.command_parser("top", "Show your jobs and the nodes, refreshed every second. With --json, print them once.")
    made.add_argument(
        "jobs", nargs="*", action=options.JobList, metavar="JOB", help="show only this job or array, with one row for each task"
    )
    made.add_argument("-n", type=int, default=0, metavar="N", help="exit after N updates")
    made.add_argument("-d", type=_interval_s, default=1.0, metavar="S", help="seconds between updates (default: 1)")
    return made


def _interval_s(text: str) -> float:
    """Read a duration, or seconds in any notation, such as `.5`."""
    try:
        return float(text)
    except ValueError:
        return options.duration_s(text)


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Print one screen after the other."""
    warned = ""
    for count in itertools.count(1):
        attendance = Attendance()
        if args.jobs:
            found = await api.get(args.jobs, attendance=attendance)
        else:
            found = await api.list(fold=not args.json, attendance=attendance)
        live = [status for status in found if not status.has_ended]
        nodes = await api.nodes(tolerant=True, attendance=attendance)
        relayed = await api.relay_traffic(nodes)
        late = sorted(set(attendance.late.names) - {one.node for one in nodes})
        partial = "" if args.jobs else api.why_partial(one for one in attendance.hidden if not one.has_ended)
        if args.json:
            last = await api.late_nodes(late)
            jobs = [listings.job_json(status) for status in live]
            await call.write_json(
                {"jobs": jobs, "nodes": listings.nodes_json(nodes, last), "relayed": relayed}
                | ({"partial": partial} if partial else {})
            )
        else:
            shown = listings.name_tasks(live) if args.jobs else listings.fold_arrays(found, ended=False)
            await call.write(CLEAR_SCREEN if call.terminal else b"")
            await call.write(listings.top_screen(shown, nodes, call.width, relayed, late))
        warning = absent.line(listings.INCOMPLETE) if (absent := await api.absent(attendance)) else ""
        warning = "; ".join(filter(None, (warning, partial)))
        if warning and (call.terminal or warning != warned):  # each update clears a terminal
            await call.warn(warning)
        warned = warning
        if args.json or (args.n and count >= args.n):
            break
        await asyncio.sleep(max(INTERVAL_S_MIN, args.d))
    return 0
