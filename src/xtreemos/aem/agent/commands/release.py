"""`xos release`: let held jobs start."""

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
        "release",
        "Let held jobs start. They return to their place in the queue.",
        json=False,
    )
    made.add_argument("jobs", nargs="+", action=options.JobList, metavar="JOB", help="a job id, an array, or one task as ARRAY.7")
    return made


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Release the jobs."""
    return await call.fail_all(await api.change(args.jobs, Changes(is_held=False), warn=call.warn))
