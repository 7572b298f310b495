"""`xos cancel`: end jobs for good."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from xtreemos.aem import interactive, options
from xtreemos.aem.agent.commands import listings
from xtreemos.aem.agent.commands.listings import is_own_transfer
from xtreemos.aem.agent.runs.control.cancellation import GRACE_S, names_of
from xtreemos.aem.agent.runs.control.job_names import meaning_of
from xtreemos.aem.agent.runs.control.signalling import GONE, ROUNDS, JobEnded, undelivered
from xtreemos.aem.agent.runs.control.status_query import subtrees
from xtreemos.aem.detached.model import NoManager
from xtreemos.aem.discovery.attendance import Attendance
from xtreemos.aem.jobspec import check_label
from xtreemos.aem.status import JobStatus
from xtreemos.errors import PermissionRefused, TryLater, UsageError, XosError
from xtreemos.names import BadName

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation


def parser() -> options.Parser:
    """Declare the options."""
    made = options.command_parser(
        "cancel",
        "End jobs for good, whether they wait or run. All processes of a running job get SIGTERM, "
        f"and SIGKILL after {GRACE_S:g} s. A cancelled job is not retried or restarted, and a detached one never counts as a success. "
        "The detached jobs that it has submitted continue. A job that has already ended is no error.",
        json=False,
        usage="xos cancel JOB...\n       xos cancel --label NAME\n       xos cancel --mine",
    )
    made.add_argument("jobs", nargs="*", action=options.JobList, metavar="JOB", help="a job id, an array, or one task as ARRAY.7")
    made.add_argument(
        "--label", type=check_label, metavar="NAME", help="cancel your jobs with this label, and the jobs that they started"
    )
    made.add_argument("--mine", action="store_true", help="cancel all jobs that `xos ps` lists; inside a job, its descendants")
    made.set_defaults(withdrawn=0)  # the number of selected jobs that were still in the outbox, see `later.py`
    return made


def parse(words: list[str]) -> Namespace:
    """Understand the arguments, which select jobs in exactly one way. Raises UsageError, HelpWanted."""
    args = parser().parse_args(words)
    if args.jobs and (args.mine or args.label is not None):
        parser().error("give either JOB, or --label or --mine")
    if args.label == "" or not (args.jobs or args.mine or args.label):
        raise UsageError("no job given", "write: xos cancel JOB..., xos cancel --label NAME or xos cancel --mine")
    return args


def check(args: Namespace, vo: str) -> None:
    """Raise BadName if any name is malformed: the other names are then probably not the intended ones either."""
    for name in args.jobs:
        try:
            meaning_of(name, vo)
        except BadName as error:
            raise BadName(error.message, "; ".join(filter(None, (error.hint, "no job was cancelled")))) from error


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Cancel the jobs, and return when they have ended."""
    if args.jobs:
        errors = await _cancel(api, list(dict.fromkeys(args.jobs)), call)
        for error in [error for error in errors if error.code == JobEnded.code][: listings.FAILURES_TOLD]:
            await call.warn(error.message)
    else:
        errors = await _cancel_listed(api, args, call)
    return await call.fail_all([error for error in errors if error.code != JobEnded.code])


async def _cancel(api: JobsApi, names: Sequence[str], call: Invocation) -> list[XosError]:
    results = await api.cancel(names)
    warnings = [line for result in results for line in result.warnings]
    for line in warnings[: listings.FAILURES_TOLD]:
        await call.warn(line)
    if rest := warnings[listings.FAILURES_TOLD :]:
        await call.warn(f"and {len(rest)} more: see `xos ps`")
    return [result.error for result in results if result.error]


async def _cancel_listed(api: JobsApi, args: Namespace, call: Invocation) -> list[XosError]:
    """Cancel the selected jobs until a listing has no new one: a job may start others before it ends."""
    done, errors = set[str](), list[XosError]()
    for _ in range(ROUNDS):
        names, gap = await _selected(api, args.label)
        if not (fresh := [name for name in names if name not in done]):
            break
        done.update(fresh)
        errors += [error for error in await _cancel(api, fresh, call) if error.code not in GONE]
    else:
        gap = TryLater("new jobs keep appearing", "repeat the command")
    if not (done or gap or args.withdrawn):
        await call.warn(f"you have no waiting or running job{f' with the label {args.label}' if args.label else ''}")
    return [*errors, gap] if gap else errors


async def _selected(api: JobsApi, label: str | None) -> tuple[list[str], XosError | None]:
    """Return the names of the live jobs with a label, or of all, and the error that says why some may be missing."""
    attendance = Attendance()
    try:
        listed = await api.list(live=label is None, label=label, attendance=attendance)
    except NoManager as outage:
        if not (listed := await api.on_nodes(label=label)):
            raise undelivered(outage, cancels=True) from outage
        gap: XosError | None = NoManager(outage.message, "only running jobs were cancelled; repeat the command later")
    else:
        gap = await _gap(api, label, listed, attendance)
    return names_of(one for one in listed if not is_own_transfer(one)), gap


async def _gap(api: JobsApi, label: str | None, listed: Sequence[JobStatus], attendance: Attendance) -> XosError | None:
    """Return the error for a listing that may lack selected jobs. A job means only its descendants, but a person means all jobs."""
    if absent := await api.absent(attendance, with_transient=True):
        return TryLater(absent.line("jobs there may still run"), "repeat the command later")
    hidden: Sequence[JobStatus] = attendance.hidden if api.own_job and interactive.is_session(api.own_job) else ()
    if label is not None:
        hidden = subtrees(hidden, (one.job for one in (*listed, *hidden) if one.label == label))
    why = api.why_partial(one for one in hidden if not (one.has_ended or is_own_transfer(one)))
    return PermissionRefused(f"not all jobs were cancelled; {why}") if why else None
