"""`xos change`: change the limits or the priority of submitted jobs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from xtreemos.aem import options
from xtreemos.aem.definition.amendment import Changes, Limits
from xtreemos.aem.definition.table import BY_FLAG
from xtreemos.errors import UsageError

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation


def parser() -> options.Parser:
    """Declare the options."""
    made = options.command_parser(
        "change",
        "Change detached jobs. A waiting job keeps its place in the queue. A running job can get more time, if the rules of the VO "
        "and of its node's owner allow a job with that limit.",
        json=False,
    )
    made.add_argument("jobs", nargs="+", action=options.JobList, metavar="JOB", help="a job id, an array, or one task as ARRAY.7")
    made.add_argument(
        "--time", type=_time, metavar="[+]TIME", help="the new wall-clock limit, such as 8h; +30m adds to the present one"
    )
    for option in (BY_FLAG[flag] for flag in ("--cpus", "--memory", "--priority")):
        made.add_argument(option.flag, dest=option.field, type=option.read, metavar=option.metavar, help=option.help)
    return made


def _time(text: str) -> tuple[bool, float]:
    """Return whether the time is to be added, and its seconds."""
    return text.startswith("+"), options.duration_s(text.removeprefix("+"))


def changes_of(args: Namespace) -> Changes:
    """Return what the options ask for. Raises UsageError."""
    is_added, time_s = args.time or (False, None)
    limits = Limits(None if is_added else time_s, args.cpus, args.memory_bytes)
    changes = Changes(priority=args.priority, limits=limits, more_s=(is_added and time_s) or 0.0)
    if changes == Changes():
        raise UsageError("there is nothing to change", "give --time, --cpus, --memory or --priority")
    return changes


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Change the jobs."""
    return await call.fail_all(await api.change(args.jobs, changes_of(args), warn=call.warn))
