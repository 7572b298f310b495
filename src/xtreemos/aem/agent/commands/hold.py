"""`xos hold`: keep waiting jobs from starting."""

from __future__ import annotations

from typing import TYPE_CHECKING

from xtreemos.aem import options
from xtreemos.aem.definition.amendment import Changes

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation


def parser() -> options.Parser:
    """Declare the options."""
    made = options.command_parser(
        "hold",
        "Keep waiting jobs from starting until `xos release`. They keep their place in the queue. "
        "A job that runs already continues, and is held if it returns to the queue.",
        json=False,
    )
    made.add_argument("jobs", nargs="+", action=options.JobList, metavar="JOB", help="a job id, an array, or one task as ARRAY.7")
    return made


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Hold the jobs."""
    return await call.fail_all(await api.change(args.jobs, Changes(is_held=True), warn=call.warn))
