"""The manager's jobs as users see them: listings, states and the reasons for waiting. Pure, and it changes nothing."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from xtreemos.aem import interactive
from xtreemos.aem.manager import control, model
from xtreemos.aem.manager.access import FileAccess
from xtreemos.aem.manager.after import Gates
from xtreemos.aem.manager.amending import Amending
from xtreemos.aem.manager.events import Asked
from xtreemos.aem.manager.model import State
from xtreemos.aem.manager.placement import Job, NodeView
from xtreemos.aem.manager.scheduler import Scheduler
from xtreemos.aem.manager.signed import digest_of
from xtreemos.aem.manager.sites.desk import Desk
from xtreemos.aem.manager.throttle import Throttle
from xtreemos.aem.recovery.timeouts import SAFE_S
from xtreemos.errors import UsageError
from xtreemos.foundation.clocks import span
from xtreemos.names import ARRAY_TASKS_MAX, array_of, check_job, has_number, numbers_in, task_index

_RARE: Final = (
    "losses", "moves", "restarts", "before", "step", "ancestors", "skipped", "label", "command", "notes", "first_seq", "parts",
    "preemption", "is_held", "priority", "change",
)  # fmt: skip
"""The fields of a row that a brief view leaves out while they are empty."""
_rare_of: Final = operator.attrgetter(*_RARE)


def number_of(params: Mapping[str, Any], name: str, default: float) -> float:
    """Return a parameter of a question. Raises UsageError unless it is a number of 0 or more."""
    value = params.get(name, default)
    if not isinstance(value, int | float) or not value >= 0:
        raise UsageError(f"the parameter {name} is not a number of 0 or more")
    return value


def marked(view: dict[str, Any], job: Job, event: Asked) -> dict[str, Any]:
    """Return a view, with `is_open` if an interactive session has signed the question and may see the job."""
    if event.signer is not None and interactive.is_open(job.confinement or job.row.confinement, event.signer):
        view["is_open"] = True
    return view


@dataclass(frozen=True, slots=True, kw_only=True)
class Sources:
    """The parts of the manager's machine that the listings read."""

    jobs: Mapping[str, Job]
    nodes: Mapping[str, NodeView]
    resting: Mapping[str, float]
    """The queued jobs that are kept out of the queue, and until when."""
    scheduler: Scheduler
    gates: Gates
    throttle: Throttle
    amending: Amending
    access: FileAccess
    sites: Desk
    is_away: Callable[[Job], bool]
    patience_s: Callable[[Job], float]
    """How long a job's node may be silent before the job counts as lost."""
    now_s: Callable[[], float]
    now_at: Callable[[], float]


class Listings:
    """The views of one VO's jobs. `since_s` is the time of the manager's takeover."""

    def __init__(self, sources: Sources, since_s: float) -> None:
        self._jobs, self._nodes, self._resting = sources.jobs, sources.nodes, sources.resting
        self._scheduler, self._gates, self._throttle = sources.scheduler, sources.gates, sources.throttle
        self._amending, self._access, self._sites = sources.amending, sources.access, sources.sites
        self._is_away, self._patience_s = sources.is_away, sources.patience_s
        self._now_s, self._now_at, self._since_s = sources.now_s, sources.now_at, since_s

    def page(self, event: Asked, params: dict[str, Any]) -> dict[str, Any]:
        """Answer the question `list`."""
        everybody = event.admin and bool(params.get("all"))
        after, limit = number_of(params, "after", 0), min(number_of(params, "limit", model.LIST_ROWS_MAX), model.LIST_ROWS_MAX)
        behind = params.get("after_job")  # tasks of one array came in one submission: go on behind this one
        index = task_index(check_job(str(behind))) if behind else ARRAY_TASKS_MAX
        array, number = params.get("array"), int(min(number_of(params, "number", 0), 1 << 31))
        views: list[dict[str, Any]] = []
        room = model.MESSAGE_BYTES_MAX
        since_at, only_live = params.get("since_at"), params.get("live")

        def is_wanted(job: Job) -> bool:
            return job.row.state is not State.ENDED if only_live else self._is_recent(job, since_at)

        wanted: set[str] | None = None  # the arrays with a wanted task: a pass over all jobs, which most pages do not need
        view_of = self._brief_view if params.get("brief") else self.view
        for job in self._jobs.values():
            row = job.row
            if array and array_of(row.job) != array:
                continue
            if row.seq < after or (row.seq == after and task_index(row.job) <= index):
                continue
            if not (everybody or row.user == event.user) or row.guest is not None:
                continue
            if number and not (row.notes and has_number(row.job, numbers_in(row.notes), number)):
                continue
            if row.state is State.ENDED and not params.get("ended"):
                continue
            if not (array or number or is_wanted(job)):
                if wanted is None:
                    wanted = {array_of(name) for name, one in self._jobs.items() if is_wanted(one)}
                if array_of(row.job) not in wanted:
                    continue
            room -= len(msgspec.msgpack.encode(view := marked(view_of(job), job, event)))
            if len(views) >= limit or (views and room < 0):
                return {"jobs": views, "more": True}
            views.append(view)
        return {"jobs": views, "more": False}

    def _is_recent(self, job: Job, since_at: object) -> bool:
        """Tell whether a job belongs in a listing: it lives, or has ended within LISTED_S or since `since_at`."""
        row = job.row
        if row.state is not State.ENDED or (job.ended_s is not None and self._now_s() - job.ended_s <= model.LISTED_S):
            return True
        ended_at = (row.exit or {}).get("ended_at")
        if isinstance(since_at, int | float) and (isinstance(ended_at, float) or row.submitted_at >= since_at):
            return (ended_at if isinstance(ended_at, float) else row.submitted_at) >= since_at
        return job.ended_s is None and self._now_s() - self._since_s <= model.LISTED_S  # nobody knows when it ended

    def silent(self, jobs: list[Job]) -> list[dict[str, Any]]:
        """Say which nodes of `jobs` count as lost, for who waits: with the first job there that will be lost, and how many there are."""
        waiting: dict[str, list[Job]] = {}
        for job in jobs:
            if job.row.state is State.PLACED and self._now_s() - self._nodes[job.row.node].last_s >= SAFE_S:
                waiting.setdefault(job.row.node, []).append(job)
        found = self._sites.origin.silent(jobs)
        for name, there in waiting.items():
            first = min(there, key=self._patience_s)
            found.append({"node": name, "job": first.row.job, "count": len(there), "reason": self.reason(first)})
        return found

    def view(self, job: Job) -> dict[str, Any]:
        """Return a job as users see it: see docs of `xos ps --json`."""
        row = job.row
        return {
            **self._brief_view(job),
            **dict(zip(_RARE, _rare_of(row), strict=True)),
            "first_seq": row.rank,
            "always": job.always,
            "retry": row.retry,
            "cancelled": row.cancelled,
            "has_rights": self._access.lasts(job, self._now_s()),
            **({"digest": digest_of(job.record)} if row.state is State.PLACED else {}),
        }

    def _brief_view(self, job: Job) -> dict[str, Any]:
        """Return a view from which `JobStatus.from_manager` makes the same status, with half the fields for most jobs."""
        row = job.row
        started_at = self._sites.origin.started_at(job) if row.state is State.HANDED else job.started_at
        view: dict[str, Any] = {
            "job": row.job,
            "user": row.user,
            "name": row.name,
            "state": self.state(job),
            "node": row.node,
            "attempt": row.attempt,
            "submitted_at": row.submitted_at,
            "started_at": started_at,
            "outcome": row.outcome,
            "exit": row.exit,
            "reason": self.reason(job),
            "seq": row.seq,
            "among": row.among,
            "won_by": row.won_by,
            "awaits_turn": self._awaits_turn(job),
        }
        if row.change is not None and (pending := self._amending.why_pending(job)):
            view["reason"] = "; ".join(filter(None, (view["reason"], pending)))
        if any(rare := _rare_of(row)):
            view.update(itertools.compress(zip(_RARE, rare, strict=True), rare))
        if job.always:
            view["always"] = True
        if limits := job.limits:
            view["limits"] = limits
        if row.state is State.QUEUED and (wait_s := self._scheduler.outlook.wait_s(job, self._now_s())) is not None:
            view["expected_start_at"] = self._now_at() + wait_s
        return view

    def _awaits_turn(self, job: Job) -> bool:
        """Tell whether a job waits although no node has been found unfit for it."""
        return job.row.state is State.QUEUED and job.row.job not in self._resting and not self._scheduler.queue.is_blocked(job)

    def state(self, job: Job) -> str:
        """Return `JobStatus.state`."""
        if job.row.state is State.HANDED:
            return self._sites.origin.shown(job)[0]
        if job.row.state is not State.PLACED:
            return str(job.row.state)
        if self._is_away(job):
            return "away"
        return "running" if job.started_at is not None else "starting"

    def reason(self, job: Job) -> str:
        """Return why a job waits, or what will become of it while its node is away."""
        if job.row.state is State.HANDED:
            return self._sites.origin.shown(job)[1]
        if job.is_held and job.row.state is State.QUEUED:
            return control.WHY_HELD
        if job.row.job in self._resting:
            left = span(max(1.0, self._resting[job.row.job] - self._now_s()))
            if job.row.reason:
                return f"waiting: it tries again in {left}; at its last try, {job.row.reason}{self._scheduler.why(job)}"
            where, what = job.row.before[-1]
            return f"waiting: {what} on {where}; it starts again in {left}"
        if job.row.state is State.QUEUED:
            in_queue = self._scheduler.why(job) if job in self._scheduler.queue else ""
            return (
                self._sites.origin.slices.why(job)
                or in_queue
                or self._gates.why(job.row, self._sites.polling.silent)
                or self._throttle.why(job.row)
            )
        if not self._is_away(job):
            return job.row.reason
        node = self._nodes[job.row.node]
        left = span(self._patience_s(job) - (self._now_s() - node.last_s))
        silent = f"node {node.name} has not answered for {span(self._now_s() - node.last_s)}"
        if job.row.cancelled:
            return f"{silent}; the job is killed as soon as it is back, or counts as killed after {left} more"
        if job.outlives_pilot(node.name) and not job.row.retry:
            return f"{silent}; the job starts again once Slurm has ended that pilot, or counts as lost after {left} more"
        frozen = (
            "is frozen if the node still runs, and "
            if job.row.retry and node.freezes and self._now_s() - node.last_s > model.LEASE_S
            else ""
        )
        return f"{silent}; the job {frozen}{'starts elsewhere' if job.may_repeat else 'counts as lost'} after {left} more"
