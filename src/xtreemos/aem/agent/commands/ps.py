"""`xos ps`: list jobs."""

from __future__ import annotations

import argparse
import time
from argparse import Namespace
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from xtreemos.aem import options
from xtreemos.aem.agent.commands import listings
from xtreemos.aem.agent.commands.since import since_at
from xtreemos.aem.agent.runs.control.unmanaged import incomplete
from xtreemos.aem.detached.model import JobUnknown, NoManager
from xtreemos.aem.discovery.attendance import Attendance
from xtreemos.aem.jobspec import check_label
from xtreemos.aem.status import JobStatus
from xtreemos.errors import PermissionRefused, UsageError
from xtreemos.foundation.jobd.reasons import REASON_TIME

if TYPE_CHECKING:
    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation

DAY_S: Final = 24 * 3600.0
ENDED_STATES: Final = ("done", "failed", "timeout", "ended")
STATES: Final = ("queued", "held", "starting", "running", "stopped", "frozen", "away", *ENDED_STATES)
_SLURM_STATES: Final = {
    "pending": "queued",
    "pd": "queued",
    "r": "running",
    "completed": "done",
    "cd": "done",
    "f": "failed",
    "to": "timeout",
}
_AMONG_FAILED: Final = frozenset({"cancelled", "canceled", "ca", "killed", "lost", "node_fail", "nf", "out_of_memory", "oom"})
"""Ends that have no state of their own. A cancelled job's status is often that of any job that a signal has ended."""


def _states(text: str) -> list[str]:
    states = [_SLURM_STATES.get(word, word) for word in text.lower().split(",")]
    if failed := [state for state in states if state in _AMONG_FAILED]:
        raise argparse.ArgumentTypeError(f"{failed[0]!r} is no state of its own; --state failed includes such jobs")
    if unknown := [state for state in states if state not in STATES]:
        raise argparse.ArgumentTypeError(f"{unknown[0]!r} is no state; choose from {', '.join(STATES)}")
    return states


def states_of(status: JobStatus) -> set[str]:
    """Return the words of `--state` that select a job. Pure."""
    if status.has_failed and status.exit_reason == REASON_TIME:
        return {"ended", "failed", "timeout"}
    if status.has_ended:
        return {"ended", "failed" if status.has_failed else "done"}
    if status.held and status.state == "queued":
        return {"queued", "held"}
    return {"frozen" if status.frozen else status.state}


def _selected(statuses: Iterable[JobStatus], args: Namespace, user: str) -> list[JobStatus]:
    """Apply `--state` and `--user`. A status without a user is one of `user`, the caller."""
    wanted = None if args.user is None else args.user.partition("@")[0]
    return [
        one
        for one in statuses
        if wanted in (None, one.user or user) and (not args.state or states_of(one).intersection(args.state))
    ]


def _with_ended(args: Namespace) -> bool:
    return bool(args.all or args.since is not None or set(args.state).intersection(ENDED_STATES))


def parser() -> options.Parser:
    """Declare the options."""
    made = options.command_parser("ps", "List your jobs. An array is one row, unless you name it.")
    made.add_argument(
        "jobs",
        nargs="*",
        action=options.JobList,
        metavar="JOB",
        help="list only this job, array, or task (ARRAY.7), even if it has ended",
    )
    made.add_argument(
        "-a",
        "--all",
        action="store_true",
        help="include jobs that ended within the last day, and the jobs that copy files for you; administrators of the VO see the jobs of all users",
    )
    made.add_argument(
        "--since",
        type=lambda text: since_at(text, time.time()),
        metavar="TIME",
        help="include jobs that ended since this time, at most 30 days ago (foreground jobs: 7 days): `2h`, `yesterday`, `2026-12-01`",
    )
    made.add_argument(
        "--tree", action="store_true", help="show each job below its parent; with JOB, show that job and its descendants"
    )
    made.add_argument(
        "--label", type=check_label, metavar="NAME", help="list only the jobs with this label, and the jobs that they started"
    )
    made.add_argument(
        "--state",
        type=_states,
        action="extend",
        default=[],
        metavar="STATE",
        help=f"list only jobs in one of these states, and arrays with such a task. Separate them by commas: {', '.join(STATES)}. "
        "A held job is also queued, and one that was cancelled, was lost or reached its time limit has failed. "
        "Ended jobs are those of the last day, or of --since",
    )
    made.add_argument(
        "-u", "--user", metavar="USER", help="list only the jobs of this user; only administrators of the VO may name another one"
    )
    made.add_argument(
        "--why",
        metavar="JOB",
        help="show what this job needs, and why it has got its node, or why it waits and each node does not take it",
    )
    made.add_argument(
        "--partial",
        action="store_true",
        help="with --json, print the running jobs even if the job manager does not answer, as the table does; the exit code is then 75",
    )
    made.add_argument(
        "--view",
        action="store_true",
        help="with --json, print an object: `jobs`, which in a job includes that job, and `hidden`, which says why live or ended jobs are missing",
    )
    made.set_defaults(unsent=())  # the jobs of the outbox, see `later.py`
    return made


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Print the jobs."""
    if args.why is not None:
        if args.jobs or args.all or args.tree or args.label or args.state or (args.since, args.user) != (None, None):
            parser().error("--why takes one job, and of the other options only --json")
        return await explain(api, args.why, call, as_json=args.json)
    by_name = bool(args.jobs) and not args.tree
    if args.jobs and args.label:
        parser().error("give either JOB or --label")
    if args.view and not args.json:
        parser().error("--view needs --json")
    if args.user is not None:
        _check_user(api, args.user)
    attendance = Attendance(lists_caller=args.view)
    try:
        found = await (_named(api, args.jobs, call, attendance) if by_name else _listing(api, args, call, attendance))
    except NoManager as outage:
        if args.json and not args.partial:  # in a pipeline, nobody would see the exit code
            raise
        if not (found := await api.on_nodes(args.jobs, descendants=args.tree, label=args.label)):
            raise
        await show([*found, *args.unsent], args, call, api.user, by_name=by_name)
        return await call.fail(incomplete(outage))
    if args.user is not None and (user := args.user.partition("@")[0]) not in {api.user, *(one.user for one in found)}:
        await api.check_member(user)  # only now, because a removed member may have left jobs
    found = list(found) if args.all or by_name else [status for status in found if not listings.is_own_transfer(status)]
    if by_name and not args.json and any(status.parts for status in found):
        others = [] if all(status.has_ended for status in found) else await api.list()
        found = [listings.with_parts(status, others) if status.parts else status for status in found]
    sent = {status.job for status in found}
    found += [one for one in args.unsent if one.job not in sent]
    await show(found, args, call, api.user, by_name=by_name, hidden=await _hidden(api, args, attendance.hidden))
    return 0


def _check_user(api: JobsApi, named: str) -> None:
    """Refuse a `--user` whose jobs the caller cannot see: an empty list would say that there are none."""
    user, _, vo = named.partition("@")
    if not user or vo not in ("", api.vo):
        raise UsageError(f"{named!r} is no user of VO {api.vo}", "write: xos ps --user NAME")
    if user != api.user and not api.is_admin():
        raise PermissionRefused(f"only an administrator's log-in can list the jobs of {user}")


async def _hidden(api: JobsApi, args: Namespace, hidden: Sequence[JobStatus]) -> dict[str, str]:
    """Return why `live` and `ended` jobs are missing that a log-in would list with these options."""
    if hidden and args.jobs:
        hidden = await api.subtrees(hidden, args.jobs)
    hidden = [one for one in _selected(hidden, args, api.user) if args.all or not listings.is_own_transfer(one)]
    ended = [one for one in hidden if one.has_ended and (args.jobs or _with_ended(args))]
    reasons = {
        "live": api.why_partial(one for one in hidden if not one.has_ended),
        "ended": api.why_partial(ended if args.since is None else listings.since(ended, args.since)),
    }
    return {kind: why for kind, why in reasons.items() if why}


async def show(
    found: Sequence[JobStatus], args: Namespace, call: Invocation, user: str, *, by_name: bool, hidden: dict[str, str] | None = None
) -> None:
    """Print these jobs as the options say. For `hidden` see `_hidden`."""
    with_ended = _with_ended(args)
    shown = [status for status in _selected(found, args, user) if with_ended or by_name or not status.has_ended]
    partial = next(iter(hidden.values())) if hidden and not args.view else ""
    if partial:
        await call.warn(partial)
    if args.json:
        mark = {"partial": partial} if partial else {}
        rows = [listings.job_json(status) | {"elapsed_s": status.elapsed_s(time.time()), **mark} for status in shown]
        await call.write_json({"jobs": rows, "hidden": hidden or {}} if args.view else rows)
        return
    if args.tree or by_name:
        shown = listings.name_tasks(listings.as_tree(shown) if args.tree else shown)
    else:
        whole = listings.fold_parts(found)
        if args.state or args.user is not None:  # the row of an array counts all its tasks
            selected = {one.array or one.job for one in _selected(whole, args, user)}
            whole = [one for one in whole if (one.array or one.job) in selected]
        shown = listings.fold_arrays(whole, ended=with_ended)
    of_others = bool({status.user for status in shown} - {user})
    await call.write(listings.ps_table(shown, call.width, users=of_others, dates=args.since is not None))


async def explain(api: JobsApi, job: str, call: Invocation, *, as_json: bool) -> int:
    """Explain one job. An array is represented by its first waiting task, or else by its first task."""
    tasks = await _named(api, [job], call, Attendance())
    status = next((task for task in tasks if task.state == "queued"), tasks[0])
    await call.write(listings.explanation(await api.explain(status), as_json=as_json))
    return 0


async def _named(api: JobsApi, names: Sequence[str], call: Invocation, attendance: Attendance) -> Sequence[JobStatus]:
    try:
        return await api.get_visible(names, attendance=attendance)
    except JobUnknown:
        if absent := await api.absent(attendance, with_transient=True):
            await call.warn(absent.line("the job may be there"))
        raise


async def _listing(api: JobsApi, args: Namespace, call: Invocation, attendance: Attendance) -> Sequence[JobStatus]:
    ended_since = time.time() - DAY_S if _with_ended(args) and args.since is None else args.since
    live = ended_since is None and not (args.jobs or args.label)  # a named or labelled job may have ended before its descendants
    # The outbox's tasks are compared with the listed ones by id, and a fold does not tell held or timed-out tasks from the others.
    fold = not (args.json or args.tree or args.unsent or {"held", "timeout"}.intersection(args.state))
    all_users = args.all if args.user is None else args.user.partition("@")[0] != api.user
    found = await api.list(
        ended_since=ended_since, live=live, all_users=all_users, movability=True, label=args.label, fold=fold, attendance=attendance
    )
    if absent := await api.absent(attendance):
        await call.warn(absent.line(listings.INCOMPLETE))
    if args.since is not None:
        found = listings.since(found, args.since)
    return await api.subtrees(found, args.jobs) if args.jobs else found
