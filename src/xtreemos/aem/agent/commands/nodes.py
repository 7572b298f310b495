"""`xos nodes`: list the nodes of the VO."""

from __future__ import annotations

from typing import TYPE_CHECKING

from xtreemos.aem import options
from xtreemos.aem.agent.commands import listings
from xtreemos.aem.discovery.attendance import Attendance
from xtreemos.foundation import query

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation


def parser() -> options.Parser:
    """Declare the options."""
    made = options.command_parser(
        "nodes",
        "List the nodes of the VO. The VO attests site, owner and labels; each node reports its other attributes itself. "
        "TAKES is the number of further jobs that a node accepts. GPUS shows its free cards and all that it lends.",
    )
    made.add_argument(
        "--all",
        action="store_true",
        help='also list the nodes that are down; with --json they have "silent": true, like late nodes',
    )
    made.add_argument(
        "--where",
        action="append",
        metavar="EXPR",
        help="list only nodes that match, for example 'cpus>=2 and memory>=1G'; if repeated, all must hold",
    )
    made.add_argument("--machines", action="store_true", help="list each machine of a cluster, as --json always does")
    return made


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Print the nodes."""
    attendance, where = Attendance(), query.all_of(args.where or ()) or None
    nodes = sorted(await api.nodes(where, attendance=attendance), key=lambda one: one.node)
    if absent := await api.absent(attendance):
        await call.warn(absent.line(listings.INCOMPLETE))
    if args.all:
        absent = await api.absent(attendance, with_transient=True)
    late = await api.late_nodes(attendance.late.names, where)
    excluded = await api.excluded([*nodes, *late])
    if args.json:
        rows = [row | {"excluded": row["node"] in excluded} for row in listings.nodes_json(nodes, late)]
        unlisted = sorted(set(absent.names) - {one.node for one in late}) if args.all else []
        await call.write_json([*rows, *({"node": name, "silent": True} for name in unlisted)])
    else:
        table = (listings.nodes_table if args.machines else listings.folded_table)(nodes, excluded)
        await call.write(table + listings.late_rows(absent.names if args.all else attendance.late.names))
    return 0
