"""`xos wait`: wait until jobs have ended."""

from __future__ import annotations

from typing import TYPE_CHECKING

from xtreemos.aem import options
from xtreemos.aem.agent.commands import listings, stat
from xtreemos.foundation.jobd.reasons import REASON_TIME

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import Finished, JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation


def parser() -> options.Parser:
    """Declare the options."""
    made = options.command_parser(
        "wait",
        "Wait until jobs have ended. The exit code is that of the last job named; for an array, that of its first failed task. "
        "The results of jobs with --cwd copy are fetched. "
        "Inside a job, `xos wait` without arguments waits for all children of that job.",
    )
    made.add_argument("jobs", nargs="*", action=options.JobList, metavar="JOB", help="a job id, an array, or one task as ARRAY.7")
    return made


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Wait, and report each failure."""
    if not args.jobs:
        if api.own_job is None or args.json:
            parser().error("the following arguments are required: JOB")
        await api.wait_for_children(api.own_job.job, adopts=api.own_job.adopts, warn=call.warn)
        return 0  # as a shell's `wait` does
    if api.own_job is not None and api.own_job.job in args.jobs:
        parser().error("a job cannot wait for itself")
    finished = await api.wait(args.jobs, warn=call.warn)
    for one in finished:
        if line := await _explanation(api, one, interactive=call.interactive):
            await call.warn(line)
    await api.fetch_results(finished, call.hello, warn=call.warn)
    if args.json:
        await call.write_json([{"job": status.job, "exit": status.exit} for one in finished for status in one.jobs])
    return next((status.shell_code for status in finished[-1].jobs if status.shell_code), 0)


async def _explanation(api: JobsApi, finished: Finished, *, interactive: bool) -> str:
    """Return the line about a failure, or "". A script has the exit code, so only a person waits for the job's last error line.

    After a time limit, a script's log also gets the node's advice on how to go on from a checkpoint.
    """
    if finished.named.array:
        return listings.failures_line(finished.named.array, finished.jobs)
    status, called = finished.jobs[0], f"job {finished.named.word}"
    if interactive and status.detached and status.shell_code:
        return await stat.failure_line(api, (await api.get_detached(status.job)).having(exit=status.exit), called)
    advice = stat.advice(await api.details(status, trail=False)) if status.detached and status.exit_reason == REASON_TIME else []
    return status.exit_reason and "; ".join([f"{called}: {status.exit_reason}", *advice])
