"""`xos services`: list the services of the VO."""

from __future__ import annotations

from typing import TYPE_CHECKING

from xtreemos.aem import options
from xtreemos.aem.agent.commands import listings
from xtreemos.aem.discovery.attendance import Attendance
from xtreemos.foundation.terminal_text import safe_lines

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation


def parser() -> options.Parser:
    """Declare the options."""
    made = options.command_parser("services", "List the services of the VO, and the nodes on which they run.")
    made.add_argument(
        "--remove",
        metavar="NAME",
        help="release the name of a service, as an administrator also of another member's; its jobs run until you kill them",
    )
    return made


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """List the services, or release a name."""
    if args.remove:
        if (owner := await api.services.release(args.remove)) not in ("", api.user):
            await call.warn(
                f"service {args.remove} belonged to {owner}; its jobs get no new connections until {owner} submits it again"
            )
        return 0
    found = await api.services.listing(attendance := Attendance())
    if absent := await api.absent(attendance):
        await call.warn(absent.line(listings.INCOMPLETE))
    if args.json:
        await call.write_json(found)
        return 0
    lines = [
        ("NAME", "PORT", "USER", "FOR", "NODES"),
        *((one["name"], one["port"], one["user"], one["share"], " ".join(one["nodes"]) or "-") for one in found),
    ]
    await call.write(safe_lines("{:<20} {:>5} {:<12} {:<14} {}".format(*line) for line in lines) + "\n")
    return 0
