"""`xos copies`: list, fetch from or remove the copies that `--cwd copy` has made."""

from __future__ import annotations

from typing import TYPE_CHECKING

from xtreemos.aem import options
from xtreemos.errors import UsageError
from xtreemos.transfer.wire import shown

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation


def parser() -> options.Parser:
    """Declare the options."""
    made = options.command_parser("copies", "List the copies that --cwd copy has made of this machine's folders.")
    add = made.add_mutually_exclusive_group().add_argument
    add("--fetch", nargs="?", const=".", metavar="DIR|JOB", help="fetch a copy's results now (default: this folder's)")
    add("--forget", nargs="?", const=".", metavar="DIR|JOB", help="remove a copy from the grid, and stop copying its folder")
    made.add_argument("--force", action="store_true", help="with --forget: even if results have not been fetched")
    return made


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Act on one copy, or list all."""
    if api.copier is None:
        raise UsageError("folders are not copied here", "do that in your own log-in")
    if args.force and not args.forget:
        parser().error("--force needs --forget")
    if args.fetch:
        await api.copier.fetch(args.fetch, call.hello, call.warn)
    elif args.forget:
        await api.copier.forget(args.forget, call.hello, force=args.force)
    rows = [
        {
            "folder": record.root,
            "job": job or None,
            "copy": f"{api.copier.top}/{record.place}",
            "fetched": not (record.sent_ns or record.has_more),
        }
        for record, job in await api.copier.listing()
    ]
    if args.json:
        await call.write_json(rows)
    elif not (args.fetch or args.forget):
        cells = [(row["job"] or "-", "fetched" if row["fetched"] else "pending", shown(row["folder"])) for row in rows]
        await call.write("".join("{:13}  {}  {}\n".format(*row) for row in (("JOB", "RESULTS", "FOLDER"), *cells)))
    return 0
