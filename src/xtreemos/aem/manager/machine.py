"""The manager of a VO's detached jobs: one pure machine. Every change goes through `on`; it knows no clock, log or network.

Order of a turn (the driver's promise): feed events to `on`, then `Settle`; append all rows to the log in one batch; only when
that is acknowledged, carry out the effects. So nobody ever hears of what a crash could take back, and if the append fails the
machine is thrown away and folded again from the log.

Leases, why two attempts never act at once: an attempt of a job with `retry` runs only while its node hears of the manager; a
node counts from the moment it *sent* the report that was answered, which is never later than when we *received* it. We start
the job elsewhere at least LEASE_S + LEASE_MARGIN_S after the last report we received (`state/node_timeout.py`); a new manager counts from its
take-over, because the one before could answer until its own lease ended. Starts are void LEASE_S after the node's report that they
answer to. Meanwhile the attempt is frozen, and the reply to the node's next report says whether it is superseded or may continue.
A job without `retry` is never started twice: it is `away` until its node comes back, or for as long as its user set (GONE_S if he did
not). Then it counts as lost, and if it still runs when the node is back it is killed there (`_compare_live`). A node that was taken
out of the VO does not come back, and its reports are not answered. Only a job that names a Slurm cluster starts again without `retry`.

A job moves without us, up to the last step. Its node has a frozen copy made on another one, kills the original and reports that as the attempt's end.
The copy runs only as the next attempt, on our order: so the row in the log is the one word that says who has the job.

A job that waits for others (`state/dependencies.py`), or rests before it is started again, is `queued` in the log and not yet in the queue.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from signal import SIGTERM
from typing import Any, Final

import msgspec

from xtreemos.aem import end_message
from xtreemos.aem.checkpoint_rules import LASTING
from xtreemos.aem.detached import migration, model
from xtreemos.aem.detached.model import (
    Answer,
    Ended,
    Kill,
    Live,
    Orders,
    Outcome,
    PartsEnd,
    QueryReply,
    Report,
    ReportReply,
    Row,
    Said,
    Start,
    State,
    Turn,
    TurnRequest,
    has_failed,
)
from xtreemos.aem.interactive import Confinement
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.manager.amendments import Amendments, original_key, pending_key
from xtreemos.aem.manager.events import (
    Answered,
    AnswerNode,
    AnswerUser,
    Asked,
    AuditKill,
    Effect,
    Event,
    Fence,
    LogEnded,
    OriginAnswered,
    ReadSubmission,
    Reported,
    SendOrders,
    SendSignal,
    Settle,
    SiteAnswered,
    SiteAsked,
    SitesFound,
    Stalled,
    Step,
    Submitted,
)
from xtreemos.aem.manager.listings import Listings, Sources, marked, number_of
from xtreemos.aem.manager.node_directory import Directory
from xtreemos.aem.manager.scheduling import cap_enforcement, owner_hours, pool_demand
from xtreemos.aem.manager.scheduling.scheduler import Context, Scheduler
from xtreemos.aem.manager.scheduling.service_spread import ServiceSpread
from xtreemos.aem.manager.sites.host import as_guest
from xtreemos.aem.manager.sites.ports import NO_PEERS, Peers, Table
from xtreemos.aem.manager.sites.router import SiteRouter, ticket_of
from xtreemos.aem.manager.sites.wire import flows_of
from xtreemos.aem.manager.state import holds_and_priorities, parallel
from xtreemos.aem.manager.state.array_throttle import Throttle
from xtreemos.aem.manager.state.dependencies import Gates
from xtreemos.aem.manager.state.file_access import FileAccess
from xtreemos.aem.manager.state.flow_steps import Steps
from xtreemos.aem.manager.state.history import History, Numbering, Outboxes
from xtreemos.aem.manager.state.node_index import NodeTable
from xtreemos.aem.manager.state.node_timeout import NodeTimeouts
from xtreemos.aem.manager.state.personal_nodes import PersonalNodes
from xtreemos.aem.manager.state.placement import Job, Matches, NodeView, why_not_executed, why_nowhere
from xtreemos.aem.recovery import ends, failures, policy
from xtreemos.aem.recovery.ends import End
from xtreemos.aem.recovery.failures import Failure
from xtreemos.aem.recovery.policy import Decision, decide
from xtreemos.aem.recovery.timeouts import SAFE_S
from xtreemos.aem.scheduling import lookahead
from xtreemos.aem.scheduling.fairshare import Accounts, Share
from xtreemos.aem.scheduling.model import ANY_JOB, Request
from xtreemos.aem.scheduling.queue import Waiting
from xtreemos.aem.scheduling.wire import is_one_job
from xtreemos.aem.status import NOT_RESTORED, JobStatus
from xtreemos.errors import PermissionRefused, TryLater, UsageError, XosError
from xtreemos.foundation.clocks import span
from xtreemos.foundation.util.grid_clock import median
from xtreemos.foundation.values.placement_check import Question
from xtreemos.names import check_job, is_job, member_of

HOLD_S: Final = 5.0
"""A question that waits for submissions still to arrive is answered with an error after this."""
HELD_MAX: Final = 10_000
WAIT_S_MAX: Final = 20.0
"""`wait` is answered after this at the latest, with what is known; clients ask again."""
WAITERS_MAX: Final = 10_000
WAIT_JOBS_MAX: Final = 5000
EPOCHS_PER_S: Final = 1 << 26
"""Nodes can raise the epoch only so fast. That makes up for years in a second, and no lying node can exhaust the 63 bits."""
ID_CHARS_MAX: Final = 256
FORMER_S: Final = 60.0
SPARED_LOOKS: Final = 500
"""So many ended jobs that others had named are looked at again at a time."""
_ORDER_OVERHEAD_BYTES: Final = 64


@dataclass(slots=True, eq=False)
class _Waiter:
    """A `wait` under way: answered when one (or, with `every`, each) of `left` ended."""

    asked: Asked
    jobs: list[str]
    left: set[str]
    every: bool
    until_s: float
    done: bool = False


def _with(row: Row, what: str) -> tuple[tuple[str, str], ...]:
    """Return `Row.before` when this has happened to the present attempt."""
    return (*row.before, (row.node, what[: model.BEFORE_CHARS_MAX]))[-model.BEFORE_MAX :]


def _is_replaced(row: Row, spec: JobSpec) -> bool:
    """Tell whether a submission repeats exactly this failed job. A job can thus repeat only its own children, and each end only once."""
    same_line = [one.job for one in row.ancestors] == [one.job for one in spec.ancestors]
    return spec.course is not None and spec.course.replaces == row.seq and row.user == spec.user and same_line and has_failed(row) and not row.guest


class Machine:
    """All jobs of one VO. Rebuilt at every take-over from `rows` (the folded log) and the submissions they came from."""

    def __init__(
        self,
        *,
        epoch: int,
        seq: int,
        rows: Iterable[Row],
        records: Mapping[str, tuple[JobSpec, bytes]],
        matches: Matches,
        withdrawn_at: Callable[[str], float],
        now_s: float,
        is_removed: Callable[[str], bool] = lambda _node: False,
        lost_after_s: Callable[[], float] = lambda: model.GONE_S,
        allows: Callable[[str, str], bool] = lambda _node, _where: True,
        revocations: model.Revocations = model.NO_REVOCATIONS,
        now_at: Callable[[], float] = float,
        share: Callable[[str], Share] = Share,
        preempt_s: Callable[[], float | None] = lambda: None,
        oldest_release: Callable[[], str] = str,
        usage: model.Usage | None = None,
        is_member: Callable[[str], bool] = lambda _user: True,
        erased: Collection[str] = (),
        members: Callable[[], Collection[str]] = tuple,
        peers: Peers = NO_PEERS,
        room_bytes: Callable[[str], int | None] = lambda _user: None,  # see `Cleaner.room_bytes`
        next_number: int = 0,
    ) -> None:
        """Start from the log: `seq` = submissions taken so far; `records` holds those of all rows that have not ended.

        `is_removed` tells whether a node was taken out of the VO for good, `lost_after_s` how long a node of the VO
        may be silent before its jobs are lost, where their users say nothing of it. `allows` tells whether a node's name and
        attested values permit a query. `now_at` tells the time of day, for start times and for the age of `usage`, the
        last one in the log. `share` returns the share under which a user is served. Nodes can charge only who `is_member`.
        The ended jobs of the users in `erased`, which only grows, are forgotten at once. For `members` see `Directory`.
        """
        self._allows, self._is_member, self._lost_after_s = allows, is_member, lost_after_s
        self._erased, self._erased_count, self._oldest_release = erased, 0, oldest_release
        self.epoch, self._first_epoch, self.seq, self._since_s = epoch, epoch, seq, now_s
        self._matches, self._withdrawn_at, self._is_removed = matches, withdrawn_at, is_removed
        self._revocations, self._revocations_seen = revocations, 0
        self._now_s, self._now_at, self._room_bytes = now_s, now_at, room_bytes
        self._jobs: dict[str, Job] = {}
        self._nodes, self._shared = dict[str, NodeView](), dict[str, NodeView]()  # with and without the personal nodes
        self.table, self._personal = NodeTable(self._shared), PersonalNodes(self._is_live)
        self.directory = Directory(self.table, members, now_s, oldest_release)
        self._accounts = Accounts(now_s, share)
        self._usage_due_s: float | None = None  # None: no job has run since the usage was saved
        self._silence = NodeTimeouts(lost_after_s, is_removed, now_at)
        self._ended = History(model.KEEP_ENDED_MAX, model.KEEP_ENDED_S)
        self._ended_steps = History(model.KEEP_STEPS_MAX, model.KEEP_STEPS_S)
        self._spared: deque[Job] = deque()  # due to be forgotten, and named by a job that lives or the latest of an outbox
        self._gates = Gates(lambda name: job.row if (job := self._jobs.get(name)) else None, now_at)
        self._scheduler = Scheduler(self._for_scheduler(preempt_s))
        self._queue = self._scheduler.queue
        self._steps, self._outboxes, self._throttle, self._spreading = Steps(), Outboxes(), Throttle(), ServiceSpread(self._scheduler.choose)
        self._access = FileAccess(now_s, lambda name: job.row if (job := self._jobs.get(name)) else None)
        self._amending = Amendments(self._jobs, self._queue, self._access, self._write, self._scheduler.why_not_longer, self._accounts)
        self._resting: dict[str, float] = {}  # jobs that are kept alive or whose parts found no room, and when they start again
        self._held, self._to_refile = list[tuple[float, Asked]](), list[Job]()  # the latter for `Throttle.refile`
        self._waiters: dict[str, list[_Waiter]] = {}
        self._all_waiters, self._woken = deque[_Waiter](), list[_Waiter]()
        self._due: dict[str, None] = {}
        self._without_folder: dict[str, None] = {}  # jobs that some node had no folder for, perhaps some that run elsewhere by now
        self._gentle: dict[str, None] = {}  # jobs with `gentle`, perhaps some that have none any more
        self._dirty, self._next_look_s = True, now_s
        self._compared: tuple[float, float | None] = (float("-inf"), None)  # when, and by how much most clocks are ahead of ours
        self._live_count, self._waiting = 0, Counter[str]()  # the latter counts queued rows, by user
        self._rows, self._forget, self._send = list[Row](), list[str](), list[Effect]()
        self._sites, self._submitters = SiteRouter(self._for_sites(peers), epoch), Counter[str]()  # rows that are no guests, by user
        self._listings, self.numbering = Listings(self._for_listings(), now_s), Numbering(next_number, peers.numbers, self.rows)
        self._take_over(rows, records, usage)

    def _for_listings(self) -> Sources:
        return Sources(
            jobs=self._jobs,
            nodes=self._nodes,
            resting=self._resting,
            scheduler=self._scheduler,
            gates=self._gates,
            throttle=self._throttle,
            amending=self._amending,
            access=self._access,
            sites=self._sites,
            is_away=self._is_away,
            patience_s=self._patience_s,
            now_s=lambda: self._now_s,
            now_at=self._now_at,
        )

    def _for_scheduler(self, preempt_s: Callable[[], float | None]) -> Context:
        return Context(
            table=self.table,
            personal=self._personal,
            accounts=self._accounts,
            gates=self._gates,
            live_nodes=self._live_nodes,
            room_elsewhere=lambda job: self._sites.origin.slices.room_elsewhere(job),  # noqa: PLW0108  # the desk is made later
            send=lambda effect: self._send.append(effect),  # noqa: PLW0108  # a new list each turn
            preempt_s=preempt_s,
            now_s=lambda: self._now_s,
            now_at=self._now_at,
        )

    def _for_sites(self, peers: Peers) -> Table:
        def signal(job: Job, number: int, tree: bool, reply: Any) -> dict[str, Any] | None:
            return self._kill(Asked(job.user, False, model.Query(method="kill"), reply), job, number, tree=tree)

        return Table(
            jobs=self._jobs, queue=self._queue, gates=self._gates, access=self._access, peers=peers, allows=self._allows,
            lost_after_s=self._lost_after_s, now_s=lambda: self._now_s, now_at=self._now_at, nodes=self._live_nodes,
            fits=lambda job, nodes: not isinstance(self._scheduler.choose(job, nodes), Waiting), is_full=lambda: self._live_count >= model.LIVE_JOBS_MAX,
            shown=lambda job: (self._listings.state(job), self._listings.reason(job)), send=lambda effect: self._send.append(effect),  # noqa: PLW0108  # a new list each turn
            fence=lambda: self._send.append(Fence()), write=self._write, end=self._end, requeue=self._requeue, lose=self._lose,
            follow=self._follow, call_off=self._call_off_guest, signal=signal, enter=self._enter_guest, forget=self._drop,
            awaits_its_node=self._awaits_its_node, before_start=self._amending.before_start,
        )  # fmt: skip

    def _take_over(self, rows: Iterable[Row], records: Mapping[str, tuple[JobSpec, bytes]], usage: model.Usage | None) -> None:
        if usage is not None:
            self._accounts.restore(usage.by_user, self._now_at() - usage.at, usage.gpus_by_user)
        self._jobs.update((row.job, Job(row)) for row in sorted(rows, key=lambda row: max(0, row.seq)))
        for job in self._jobs.values():  # all rows first: a job may wait for one that `--again` has submitted later
            name = job.row.job
            self._restore(job, records.get(name) or self._amending.fall_back(job, records.get(original_key(name))))
            if job.row.pending_seq:
                self._amending.resume(job, records.get(pending_key(name)))

    def _restore(self, job: Job, record: tuple[JobSpec, bytes] | None) -> None:
        row = job.row
        self._steps.add(job)
        self._outboxes.add(row)
        self._submitters[row.user] += row.guest is None
        if row.guest is not None:
            self._sites.host.add(job, record[1] if record else b"")
        if row.state is State.ENDED:
            self._keep_ended(job)
            return
        self._live_count += 1
        self._waiting[row.user] += row.state is State.QUEUED
        if record is None:
            self._end(job, Outcome.LOST, "its submission record is gone from the VO's log")
            return
        job.take_submission(record[0] if row.guest is None else as_guest(record[0]), record[1], Request.of(record[0]))
        self._resume(job)

    def _enter_guest(self, job: Job) -> None:
        self._jobs[job.row.job], self._dirty = job, True
        self._live_count += 1
        self._waiting[job.user] += job.row.state is State.QUEUED
        self._write(job)
        self._resume(job)
        self._due.update({job.row.node: None} if job.row.node else {})

    def _keep_ended(self, job: Job) -> None:
        if job.row.guest is None:  # the host decides when a guest is forgotten
            (self._ended_steps if job.row.step else self._ended).add(job, self._now_s)

    def _resume(self, job: Job) -> None:
        """Take up a live row that another manager has written."""
        row = job.row
        self._line_up(job)
        if row.state is State.HANDED:
            self._sites.origin.add(job)
        elif row.state is State.PLACED:
            node = self._node(row.node)
            node.store, job.placed_s = node.store or row.store, self._now_s
            node.add(job)
            self._access.placed(job, self._now_s)
            if row.cancelled and not row.signalled:
                self._access.killed(job, self._now_s)

    def _line_up(self, job: Job) -> None:
        """Let a job that is new to this manager wait: for other jobs, or else for a node if it has none."""
        self._gates.enter(job.row)
        waits = job.course is not None and self._gates.add(job, job.course)
        if not waits:
            self._admit(job)

    def _admit(self, job: Job) -> None:
        """Queue a job that waits for no other job, unless it is placed already or its array is at its limit."""
        if not self._throttle.add(job) and job.row.state is State.QUEUED:
            self._queue.add(job)

    def on(self, event: Event, now_s: float) -> Step:
        """Take one event; the only way to change state."""
        self._now_s, usage = now_s, None
        self._accounts.advance(now_s)
        match event:
            case Submitted():
                self._on_submitted(event)
            case Reported():
                self._on_reported(event.report, event.reply)
            case Answered():
                self._on_answered(event)
            case Asked():
                self._on_asked(event)
            case LogEnded():
                self._on_log_ended(event)
            case SiteAsked() | SiteAnswered() | SitesFound() | OriginAnswered():
                self._sites.on(event)
            case Stalled():
                self._silence.note_stall(now_s)
                self._sites.origin.note_stall(now_s)
                self.directory.note_stall(now_s)
            case Settle():
                self._on_settle()
                if self._usage_due_s is not None and now_s >= self._usage_due_s:
                    usage, self._usage_due_s = self.usage(), None
        step = Step(tuple(self._rows), tuple(self._forget), tuple(self._send), usage)
        self._rows, self._forget, self._send = [], [], []
        return step

    def rows(self) -> list[Row]:
        """Return every row that the log must hold: what compaction writes again."""
        return [job.row for job in self._jobs.values()]

    def usage(self) -> model.Usage:
        """Return the users' decayed use, as the log must hold it."""
        return model.Usage(self._now_at(), self._accounts.snapshot(), self._accounts.snapshot_of_gpus())

    def awaits_submissions(self, since_s: float) -> bool:
        """Tell whether a question has waited for a submission since that time."""
        return bool(self._held) and self._held[0][0] <= since_s

    def guest_records(self, rows: Iterable[Row]) -> dict[int, bytes]:
        """Return the submissions of the live guests among these current rows; see `Batch.guest_records`."""
        return {row.seq: self._jobs[row.job].record for row in rows if row.guest is not None and row.state is not State.ENDED}

    def guest_count(self, site: str) -> int:
        """Return how many jobs of another site are here."""
        return self._sites.host.room.count(site)

    def submitters(self) -> list[str]:
        """Return the users of whose jobs this site is the origin, and `flows_of` those whose flows are under way."""
        return [*+self._submitters, *map(flows_of, self._steps.users())]

    def statistics(self) -> dict[str, int]:
        """Return counts for the console and tests."""
        return {"jobs": len(self._jobs), "live": self._live_count, "queued": len(self._queue), "nodes": len(self._nodes)}

    # ------------------------------------------------------------------ submissions

    def _on_submitted(self, event: Submitted) -> None:
        if event.seq <= self.seq:
            return  # taken before; the client published twice, or the log was read again
        self.seq = event.seq
        spec = event.spec
        if event.amendment is not None:
            self._amending.take(event)
            return
        if self._is_void(event):
            return
        name = model.short_name(spec.argv) if spec else ""
        label, command = (spec.label, model.short_name([spec.command])) if spec else ("", "")
        bad = event.reason or self._why_rejected(spec)
        request, confinement = (Request.of(spec), Confinement.of(spec).if_short()) if spec else (ANY_JOB, None)
        for job_id in spec.tasks() if spec else [event.job]:
            row = Row(job=job_id, user=event.user, seq=event.seq, name=name, label=label, command=command, notes=spec.notes if spec else {}, confinement=confinement)
            if (before := self._jobs.get(job_id)) is not None:
                if spec is None or not _is_replaced(before.row, spec):
                    continue  # the same job id again: the first one counts
                row = self._revive(before, row)
            elif spec is not None and spec.course is not None and spec.course.replaces:
                bad = "the job that it was to repeat is not known any more"
            elif spec is not None and spec.outbox and job_id == spec.job and not spec.ancestors:
                row = msgspec.structs.replace(row, outbox=spec.outbox)
                self._outboxes.add(row)
            job = self._jobs[job_id] = Job(row)
            self._submitters[event.user] += before is None
            self._live_count += 1
            self._waiting[event.user] += 1
            if spec is None or bad:
                self._end(job, Outcome.REJECTED, bad)
                continue
            step = spec.course.step if spec.course else None
            if step is not None and (other := self._steps.under_way(event.user, step, job_id)):
                self._end(job, Outcome.REJECTED, f"step {step.name} is under way already, as job {other}")
                continue
            job.take_submission(spec, event.record, request)
            if why := cap_enforcement.why_never(job, self._accounts):
                self._end(job, Outcome.REJECTED, why)
                continue
            self._write(job, retry=spec.retry, submitted_at=spec.submitted_at, step=step, ancestors=spec.ancestors, parts=job.parts.count if job.parts else 0)
            if spec.course is not None:
                self._write(job, **holds_and_priorities.at_submission(spec))
            self._steps.add(job)
            self._line_up(job)
        self._dirty = True

    def _is_void(self, event: Submitted) -> bool:
        """Tell whether a submission leaves no row: it names no job, or it is an array that overlaps the jobs of another submission.

        Nodes of earlier releases would run the further tasks of such an array in the sandbox of the first one.
        """
        if event.spec is None:
            return not is_job(event.job)
        tasks = event.spec.tasks() if event.spec.count > 1 else ()
        return any((job := self._jobs.get(name)) is not None and job.row.seq != event.seq for name in tasks)

    def _revive(self, before: Job, row: Row) -> Row:
        """Return the row that takes the place of an ended job. Its attempts count on, because nodes accept each number only once."""
        old = before.row
        del self._jobs[old.job]  # listings are in the order of the submissions
        self._listings.forget(before)
        self._steps.forget(before)
        self._gates.revived(old)
        what = end_message.judge(JobStatus(job=old.job, exit=model.checked_exit(old.exit), outcome=old.outcome, reason=old.reason))[0]
        past = _with(old, f"{what}; repeated by --again") if old.node else old.before
        return msgspec.structs.replace(row, first_seq=old.rank, attempt=old.attempt, attempts_before=old.attempt, before=past, outbox=old.outbox, handover=old.handover)

    def _why_rejected(self, spec: JobSpec | None) -> str:
        if self._live_count + (spec.count if spec else 1) > model.LIVE_JOBS_MAX:
            return f"the VO has {model.LIVE_JOBS_MAX} jobs that did not end"
        if spec is not None and (why := model.why_too_many(spec.count, self._room(spec.user))):
            return why
        if spec is not None and self._waiting[spec.user] + self._placed_count(spec.user) + spec.count > model.USER_JOBS_MAX:
            return f"a user may have {model.USER_JOBS_MAX} jobs that did not end"
        try:
            if spec is not None and spec.where is not None:
                self._matches(spec.where, {})  # placement must never meet a query that cannot be read
        except XosError as error:
            return error.line()
        return "" if spec else "the submission cannot be read"

    def _placed_count(self, user: str) -> int:
        return self._accounts.held(user).slots + self._personal.job_count(user)

    def _room(self, user: str) -> int:
        """Return how many more jobs of a user may wait."""
        return model.WAITING_JOBS_MAX - self._waiting[user]

    def _write(self, job: Job, **changes: Any) -> None:
        """Change a row and have it persisted."""
        if "state" in changes:
            self._waiting[job.user] += (changes["state"] is State.QUEUED) - (job.row.state is State.QUEUED)
            changes["left_on"] = ""
        if job.row.outcome is not None:
            self._listings.forget(job)
        job.row = msgspec.structs.replace(job.row, **changes)
        self._rows.append(job.row)
        if "preempted_on" in changes:
            job.update_request()

    def _end(self, job: Job, outcome: Outcome, reason: str = "", exit_: dict[str, Any] | None = None, *, skipped: bool = False) -> None:
        self._leave_node(job)
        self._queue.remove(job)
        self._live_count -= 1
        job.record, job.excluded, job.course = b"", {}, None
        self._resting.pop(job.row.job, None)
        self._keep_ended(job)
        if job.row.user in self._erased and job.row.guest is None:
            self._spared.append(job)
        job.ended_s = self._now_s
        if job.is_past_chain:
            reason = end_message.CHAIN_ENDED
            exit_ = exit_ and {**exit_, "reason": reason}
        if job.row.is_void:
            exit_ = exit_ and {**exit_, "cancelled": True}
        if job.row.ended_by:
            asked = f"administrator {job.row.ended_by} asked to end it"
            reason = f"{reason or 'killed'}, {asked}" if reason or not exit_ else asked
            exit_ = exit_ and {**exit_, "reason": exit_.get("reason") or asked}
        self._write(job, state=State.ENDED, outcome=outcome, reason=reason, exit=exit_, skipped=skipped)
        self._gates.ended(job.row)
        self._throttle.ended(job.row)
        for waiter in self._waiters.pop(job.row.job, ()):
            waiter.left.discard(job.row.job)
            if not (waiter.every and waiter.left):
                self._woken.append(waiter)

    def _leave_node(self, job: Job, moved_to: str = "") -> None:
        self._sites.left_node(job)
        if job.row.state is State.HANDED:
            self._sites.origin.remove(job)
        elif job.row.node:
            self._access.left(job, self._now_s, moved_to=moved_to)
            self._node(job.row.node).remove(job)
            self._scheduler.left_node(job)
            self._dirty = True

    # ------------------------------------------------------------------ nodes

    def _node(self, name: str) -> NodeView:
        if name not in self._nodes:
            allows = functools.partial(self._allows, name)
            view = functools.partial(NodeView, name, last_s=self._now_s, matches=self._matches, allows=allows)
            if member := member_of(name):
                self._nodes[name] = view(member=member, freezes=False)
                self._personal.add(self._nodes[name])
            else:
                self._nodes[name] = self._shared[name] = view(accounts=self._accounts, touch=self.table.touch)
        return self._nodes[name]

    def _on_reported(self, report: Report, reply: Any) -> None:
        if self._is_removed(report.node):
            return  # unanswered, it freezes by itself what is started again elsewhere
        if max(len(report.store), len(report.clock_id)) > ID_CHARS_MAX:
            return  # they go into rows and orders, which must fit into a message
        node = self._node(report.node)
        if node.clock_id == report.clock_id and report.clock_s < node.clock_s:
            return  # overtaken by a later one: its sender no longer waits, and its lists are old
        if node.former.get(report.store, self._now_s) > self._now_s:
            return  # else what runs there by now would count as lost, and start a second time
        self._pass_fence(node, report.fence or (report.ahead or (0,))[0])  # nodes of earlier releases name it only in `ahead`
        self._take_report(node, msgspec.structs.replace(report, book=None) if node.member else report)
        acks, live = [(end.job, end.attempt) for end in report.ended], [(item.job, item.attempt) for item in report.live]
        for key in (*acks, *live):
            self._take_back(node, *key)
        for end in report.ended:
            self._on_attempt_ended(node, end)
        self._compare_live(node, report.live)
        node.changed()
        self._due[node.name] = None
        want_facts, wanted = node.facts_id != report.facts_id, self._scheduler.demand_on(node)
        message = ReportReply(self._epoch_for(node), acks, want_facts=want_facts, ahead_s=self._most_ahead_s(), moves=True, wanted=wanted, credits_freezes=True, knows_programs=True)
        message = msgspec.structs.replace(message, is_large=self.directory.is_large(self._now_s), superseded=self._superseded(node, live))
        asked = report.anchors[: model.ANCHORS_MAX]
        anchors = [parallel.anchor_silence_s(self._jobs.get(job), attempt, self._nodes, self._now_s) for job, attempt in asked]
        preempt = self._scheduler.to_preempt(node, report.live)
        held, failing = self._scheduler.charged_on(node), self._scheduler.failing.members_on(node.name)
        leave = self._scheduler.pools.is_to_leave(node.name, self._now_s)
        self._send.append(AnswerNode(reply, msgspec.structs.replace(message, anchors=anchors, preempt=preempt, held=held, failing=failing, leave=leave)))

    def survey_pool(self, asked: pool_demand.Question) -> pool_demand.Survey | None:
        """See `PoolDemand.survey`. None while the nodes have not had the time to report."""
        if self.directory.awaits_reports(self._now_s):
            return None
        return self._scheduler.pools.survey(asked, self._live_nodes(), self._now_s)

    def _pass_fence(self, node: NodeView, fence: int) -> None:
        """Take an epoch above a node's fence. If we are deposed, this turn's append fails. Otherwise the log was restored from a backup."""
        if fence <= self._epoch_for(node):
            return
        epoch = min(fence + 1, self._first_epoch + int(EPOCHS_PER_S * (1 + self._now_s - self._since_s)))
        if node.member:
            node.own_epoch = epoch
        else:
            self.epoch = epoch
        self._send.append(Fence())

    def _epoch_for(self, node: NodeView) -> int:
        return max(self.epoch, node.own_epoch)

    def _take_back(self, node: NodeView, job_id: str, attempt: int) -> None:
        """Undo the loss of an attempt whose node has returned before the job was placed again."""
        job = self._jobs.get(job_id)
        if job is None or (job.row.left_on, job.row.attempt) != (node.name, attempt):
            return
        counts = {"restarts": job.row.restarts - 1} if job.always else {"losses": job.row.losses - 1}
        self._queue.remove(job)
        self._amending.restore_limits(job)
        self._write(job, state=State.PLACED, node=node.name, store=node.store, reason="", before=job.row.before[:-1], **counts)
        self._throttle.add(job)
        node.add(job)
        self._access.placed(job, self._now_s)

    def _superseded(self, node: NodeView, live: list[tuple[str, int]]) -> list[tuple[str, int]]:
        """Return the attempts that must not continue: those that do not count any more, and those that are being killed."""
        if any(job.row.guest and job.row.retry and job.row.guest.until_at <= self._now_at() for job in node.jobs.values()):
            self._sites.host.look_at_clock()  # while we were away, the origin may have started such a guest elsewhere
        jobs = ((key, self._current(node, *key)) for key in live)
        return [key for key, job in jobs if job is None or (job.row.cancelled and not (job.row.signalled or job.gentle))]

    def _most_ahead_s(self) -> float | None:
        """Return by how much the clocks of most nodes are ahead of ours, looking once a second; None as long as too few have compared theirs."""
        if self._now_s - self._compared[0] >= model.BEAT_S:
            fresh = [node.ahead_s for node in self._shared.values() if node.is_fresh(self._now_s)]
            known = [ahead_s for ahead_s in fresh if ahead_s is not None]
            self._compared = self._now_s, median(known) if 2 * len(known) > len(fresh) else None
        return self._compared[1]

    def _take_report(self, node: NodeView, report: Report) -> None:
        was_fresh = node.is_fresh(self._now_s)
        if not was_fresh:
            self._scheduler.note_new_node()
        if node.store != report.store:
            node.former = {store: until_s for store, until_s in node.former.items() if until_s > self._now_s}
            node.former[node.store] = self._now_s + FORMER_S
            for job in [job for job in node.jobs.values() if job.row.store != report.store]:
                self._lose(job, f"node {node.name} was set up anew and forgot it")
        if (node.capacity, node.draining, node.book) != (report.capacity, report.draining, report.book) or not was_fresh:
            self._dirty = True
        node.store, node.clock_id, node.clock_s = report.store, report.clock_id, report.clock_s
        node.last_s, node.reported = self._now_s, True
        node.capacity, node.draining, node.book = report.capacity, report.draining, report.book
        node.charge_foreground({user: held for user, held in report.capacity.foreground.items() if self._is_member(user)})
        node.ahead_s = report.ahead[1] if report.ahead is not None and report.ahead[0] == self._epoch_for(node) else None
        self._dirty |= node.take_facts(report)
        self._dirty |= node.check_release(self._oldest_release())
        self.table.set_live(node, not node.member)

    def _current(self, node: NodeView, job_id: str, attempt: int) -> Job | None:
        """Return the job if this attempt on this node is the one that counts."""
        job = self._jobs.get(job_id)
        if job is None or job.row.state is not State.PLACED or job.row.attempt != attempt or job.row.node != node.name:
            return None
        return job

    def _on_attempt_ended(self, node: NodeView, end: Ended) -> None:
        job = self._current(node, end.job, end.attempt)
        if job is None:
            return  # superseded or known already: acknowledged, so that the node forgets it
        end = msgspec.structs.replace(end, reason=end.reason[: model.REASON_CHARS_MAX], exit=model.checked_exit(end.exit))
        kind = ends.of_report(end, lacks_parts_end=job.parts is not None and job.parts_end is None)
        record = end.exit or {}
        if kind in (End.EXITED, End.MOVED):
            self._scheduler.ended(job, record)
        is_requeued = job.requeue_signal > 0 and record.get("signal") == job.requeue_signal
        if kind is End.PREEMPTED:
            self._on_preempted(job)
        elif kind is End.MOVED and (to := migration.moved_to(record)) is not None:
            self._follow(job, to)
        elif kind is End.REFUSED:
            self._on_refused(job, node, end.reason or str(record.get("reason", "")), record)
        elif kind is End.EXITED and (job.always or is_requeued) and not job.row.cancelled:
            self._start_again(job, record)
        elif kind is End.EXITED:
            exit_ = parallel.with_parts(end.exit, job.parts_end)
            is_cancelled = job.row.cancelled and job.is_cancelled_by_term
            self._end(job, Outcome.EXITED, end.reason, exit_ | {"cancelled": True} if exit_ and is_cancelled else exit_)
        elif kind is End.KILLED and (job.row.cancelled or end.by_user or not job.always):
            self._end(job, Outcome.KILLED, end.reason, record if end.by_user and record.get("signal") else None)
        else:
            self._lose(job, end.reason or f"node {node.name} lost it")

    def _on_refused(self, job: Job, node: NodeView, why: str, fields: dict[str, Any]) -> None:
        """Queue a job again that has not started. A permanent refusal counts towards its end (`_end_those_without_folder`)."""
        row, code = job.row, str(fields.get("refused"))
        is_lasting, is_service = fields.get(LASTING), job.always and row.restarts > 0
        awaits = policy.awaits_restore(is_lasting=is_lasting, may_start_anew=job.may_start_anew, is_service=is_service)
        failure, backoff_s = policy.in_queue(
            failures.of_code(code, fields), has_run=bool(row.losses or row.restarts), awaits_restore=awaits
        )
        if failure is Failure.NO_PROGRAM:
            self._note_unable(job, node.name, why, failures.shell_exit_code(code))
        elif failure is Failure.NO_FOLDER:
            job.without_folder[node.name] = why
        elif failure is Failure.NO_IMAGE:
            job.without_image[node.name] = why
        elif failure in (Failure.INCOMPATIBLE, Failure.UNRESTORABLE):
            is_everywhere = failure is Failure.UNRESTORABLE and not row.anew
            job.note_never_restored(node.name, why, is_everywhere=is_everywhere, is_lasting=is_lasting is True)
        if job.has_refusals:
            self._without_folder[row.job] = None
        self._try_elsewhere(job, node, why, None if failure is Failure.NO_PROGRAM else backoff_s)
        if job.witnesses >= policy.WITNESSES and job.row.state is State.QUEUED and job.may_start_anew:
            self._give_up_checkpoint(job, why)

    def _give_up_checkpoint(self, job: Job, why: str) -> None:
        """Let a waiting job start anew. The advice in a node's refusal is for a job that ends, and is left out."""
        job.forget_checkpoint()
        self._queue.remove(job)
        self._requeue(job, anew=why.partition("; ")[0], run_from=job.row.attempt + 1, preempted_on="")

    def _note_unable(self, job: Job, node: str, said: str, exit_code: int) -> None:
        """A node cannot execute a job's program. That holds for all tasks of its array, so the node is not sent one after the other."""
        if node in dict(job.request.unable):
            return
        reason = said.removeprefix(f"node {node} ").partition("; ")[0]
        request = job.request._replace(unable=(*job.request.unable, (node, reason)))
        for task in self._tasks_like(job):
            task.cannot_run(request, exit_code)
            self._without_folder[task.row.job] = None
            if task in self._queue:
                self._queue.remove(task)
                self._queue.add(task)

    def _tasks_like(self, job: Job) -> list[Job]:
        """Return the live jobs that have the same record as this one."""
        if not job.is_task:
            return [job]
        return [one for one in self._jobs.values() if one.row.record_seq == job.row.record_seq and one.row.state is not State.ENDED]

    def _on_preempted(self, job: Job) -> None:
        """The attempt has ended in its checkpoint. That costs no retry, provided that the log has the request."""
        row, (attempt, user) = job.row, job.row.yields_to
        if attempt != row.attempt:
            self._lose(job, f"node {row.node} has saved and ended it")
            return
        job.forget_checkpoint()
        why = "it had only filled a gap" if row.fills else f"{row.user} was far above their share"
        note = f"it was preempted on {row.node} for {user}, because {why}"
        before = _with(row, f"it was preempted for {user}")
        job.awaits_until_s = -math.inf
        self._requeue(job, restarts=row.restarts + 1, before=before, preempted_on=row.node, preemption=note, anew="")
        if row.cancelled:
            self._end(job, Outcome.KILLED, job.killed_early)

    def _follow(self, job: Job, to: migration.MovedTo) -> None:
        """The job has left its node. If it was called off meanwhile it has not heard of that, and is killed where it arrives."""
        if job.request.where is not None and not self._allows(to.node, job.request.where):
            self._lose(job, f"node {job.row.node} moved it to node {to.node}, which its --on excludes")
            return
        if member_of(to.node) or member_of(job.row.node):
            self._lose(job, f"node {job.row.node} moved it to node {to.node}, but no job moves to or from a personal node")
            return
        row, site = job.row, self._sites.table.site_of(to.node)
        if site and row.guest is not None:  # its origin follows it
            self._end(job, Outcome.EXITED, "", {"moved": msgspec.to_builtins(to)})
            return
        self._leave_node(job, "" if site else to.node)
        self._write(job, node=to.node, store=to.store, attempt=row.attempt + 1, arrives=to.arrives, moves=row.moves + 1, signalled=False)
        self._write(job, among=None, before=_with(row, f"it moved to {to.node}"))
        job.confirmed, job.sent_s, job.gentle = False, float("-inf"), 0
        if site:
            self._sites.origin.hand(job, site, to)
            return
        if row.state is State.HANDED:
            self._write(job, state=State.PLACED)
            self._access.placed(job, self._now_s)
        self._node(to.node).add(job)
        self._due[to.node] = None

    def _lose(self, job: Job, reason: str) -> None:
        """An attempt's result will never be known: start it again if its user allowed that."""
        row = job.row
        job.forget_checkpoint()  # the attempt may have made a newer one
        if job.is_kept:
            self._write(job, anew="", ran=row.ran if job.started_at is None else row.attempt)
        is_free = policy.costs_no_retry(reason, retry=row.retry, restarts=row.restarts)
        outlives_pilot = row.state is State.PLACED and job.outlives_pilot(row.node) and self._is_over(row)
        decision = decide(row.retry, row.losses, is_cancelled=row.cancelled, is_free=is_free or job.always or outlives_pilot)
        if decision is Decision.CANCELLED:
            self._end(job, Outcome.KILLED, f"killed; {reason}")
        elif decision is Decision.RESTART and job.always:
            run_from = job.run_from if job.is_kept else row.attempt + 1
            job.awaits_until_s = -math.inf
            self._requeue(job, restarts=row.restarts + 1, reason=reason, before=_with(row, reason), run_from=run_from)
        elif decision is Decision.RESTART and is_free:
            job.awaits_until_s = self._now_s + self._silence.longest_s(job)
            self._requeue(job, restarts=row.restarts + 1, reason=reason, before=_with(row, reason))
        elif decision is Decision.RESTART:
            job.note_interrupted(0.0 if job.started_at is None else self._node(row.node).last_s - job.placed_s)
            self._requeue(job, restarts=row.restarts + 1, reason=reason, before=_with(row, "its pilot ended"))
        elif decision is Decision.NO_RETRY:
            self._end(job, Outcome.LOST, reason)
        else:
            job.awaits_until_s = self._now_s + self._silence.longest_s(job)
            self._requeue(job, losses=row.losses + 1, reason=reason, before=_with(row, reason))
        if decision.starts_again and row.state is State.PLACED:
            self._outwait_children(job, self._node(row.node).last_s + SAFE_S)

    def _outwait_children(self, job: Job, until_s: float) -> None:
        """Rest a job while parts or children of its lost attempt may act on a node that is cut off. Their lease is over at `until_s`."""
        if self._now_s < until_s and parallel.may_have_strays(self._now_s, self._shared.values(), self._now_s):
            self._queue.remove(job)
            self._resting[job.row.job], job.lost_s = until_s, self._now_s

    def _end_rests(self) -> None:
        for name, until_s in list(self._resting.items()):
            job = self._jobs[name]
            is_fenced = job.lost_s is not None and not parallel.may_have_strays(job.lost_s, self._shared.values(), self._now_s)
            if is_fenced or until_s <= self._now_s:
                del self._resting[name]
                self._queue.add(job, first=job.lost_s is not None)
                self._to_refile += [job] * job.is_held
                job.lost_s = None

    def _is_over(self, row: Row) -> bool:
        """Tell whether a lost attempt is dead. On a node that is only silent, one without a lease may still run."""
        return row.retry > 0 or self._is_removed(row.node) or self._node(row.node).is_fresh(self._now_s)

    def _start_again(self, job: Job, record: dict[str, Any]) -> None:
        """A job that is kept alive has ended; the sooner it does so again and again, the longer it rests."""
        began, ended = record.get("started_at"), record.get("ended_at")
        lasted = isinstance(began, float) and isinstance(ended, float) and ended - began >= model.REST_S_MAX
        before = _with(job.row, end_message.judge(JobStatus(job=job.row.job, exit=record))[0])
        job.forget_checkpoint()
        self._requeue(job, restarts=job.row.restarts + 1, before=before, run_from=job.row.attempt + 1, anew="")
        self._rest(job, 0.0 if lasted else job.rest_s)

    def _rest(self, job: Job, rest_s: float) -> None:
        """Keep a queued job out of the queue for a while; its next rest is twice as long."""
        job.rest_s = min(model.REST_S_MAX, max(1.0, 2 * rest_s))
        if rest_s:
            self._queue.remove(job)
            self._resting[job.row.job] = self._now_s + rest_s

    def _try_elsewhere(self, job: Job, node: NodeView, why: str, backoff_s: float | None) -> None:
        """The node certainly did not start it. `backoff_s` is None if the job's request excludes the node by now."""
        if job.row.arrives:  # it has run before
            self._lose(job, f"it was lost on its way to node {node.name}: {why[: model.REASON_CHARS_MAX]}")
            return
        if job.row.cancelled:
            self._end(job, Outcome.KILLED, "killed before it started")
            return
        if backoff_s is not None:
            job.refused_by |= {node.name} if backoff_s > model.FULL_BACKOFF_S else set()
            job.excluded[node.name] = (self._now_s + backoff_s, why[: model.REASON_CHARS_MAX] or "no reason given")
        self._requeue(job)

    def _requeue(self, job: Job, **changes: Any) -> None:
        self._leave_node(job)
        self._write(job, state=State.QUEUED, node="", store="", arrives="", **changes)
        job.confirmed, job.started_at, job.sent_s, job.parts_end = False, None, float("-inf"), None
        self._queue.add(job, first=True)
        self._to_refile += [job] * job.is_held
        self._dirty = True

    def _compare_live(self, node: NodeView, live: list[Live]) -> None:
        """Confirm what runs; have killed what should not; send again what should be there and is not."""
        for item in live:
            job = self._current(node, item.job, item.attempt)
            if job is not None:
                job.confirmed, job.started_at = True, item.started_at
                if item.started_at is not None:
                    self._access.started(job, self._now_s, item.frozen_s)
                    self._gates.started(item.job)
                    if job.row.preempted_on:
                        self._write(job, preempted_on="")
                continue
            known = self._jobs.get(item.job)
            if known is None or item.attempt <= known.row.attempt:
                node.kills[item.job, item.attempt] = model.SIGKILL
            elif known.row.state is State.ENDED or known.started_at is not None:  # else `_on_answer` may still adopt the attempt
                node.kills[item.job, item.attempt] = model.SIGKILL
                self._send.append(Fence())  # the log was restored from a backup, unless we are deposed
        here = {(item.job, item.attempt) for item in live}
        for job in node.jobs.values():
            if (job.row.job, job.row.attempt) not in here:
                job.confirmed = False
            if job.row.cancelled and not job.row.signalled:
                node.kills[job.row.job, job.row.attempt] = job.gentle or model.SIGKILL

    def _on_answered(self, event: Answered) -> None:
        node = self._node(event.node)
        node.in_flight = False
        asked, node.asked = node.asked, ()
        self._due[node.name] = None
        if event.reply is None or not event.reply.valid:
            self._pass_fence(node, event.reply.fence if event.reply else 0)
            return
        for answer in event.reply.answers:
            self._on_answer(node, answer)
        for answer in event.reply.extensions:
            if (job := self._current(node, answer.job, answer.attempt)) is not None:
                self._amending.answered(job, node, answer)
        for key in asked:
            job = self._current(node, *key)
            if job is not None and job.gentle and key not in event.reply.missed:
                job.gentle, job.confirmed = 0, True
                self._write(job, signalled=True)

    def _on_answer(self, node: NodeView, answer: Answer) -> None:
        job = self._current(node, answer.job, answer.attempt)
        if job is None or job.confirmed:
            return
        if answer.said in (Said.ACCEPTED, Said.ENDED):
            job.confirmed = True
        elif answer.later_attempt > answer.attempt and job.row.guest is None and job.row.handover is None:
            self._write(job, attempt=answer.later_attempt, arrives="")  # the answer to its start tells what became of that attempt
            job.sent_s = float("-inf")
        elif answer.said is Said.FULL:
            self._try_elsewhere(job, node, answer.reason or "full", model.FULL_BACKOFF_S)
        elif answer.said is Said.REFUSED:
            self._try_elsewhere(job, node, answer.reason, model.REFUSED_BACKOFF_S)
        # expired: it was on its way too long; the node's next report makes the next try valid

    # ------------------------------------------------------------------ settle: time, placement, orders

    def _on_settle(self) -> None:
        if self._now_s >= self._next_look_s:
            self._next_look_s = self._now_s + 0.5
            self._look_at_clock()
        self._dirty |= self._amending.settle(self._nodes)
        for job, broken in self._gates.take():
            self._dirty = True
            if broken:
                self._end(job, Outcome.KILLED, broken, skipped=True)
            else:
                self._admit(job)
        changed, self._to_refile = self._to_refile, []
        for job in self._throttle.refile(job for job in changed if job.row.state is State.QUEUED and job.row.job not in self._resting):
            self._queue.remove(job)
        for job in self._throttle.take():
            self._dirty = True
            self._queue.add(job)
        if self._dirty and not self._scheduler.is_idle:
            self._scheduler.place(self._put)
        self._dirty = False
        self._preempt()
        self._send += self._scheduler.turns.answers(self._now_s)
        due, self._due = self._due, {}
        for name in due:
            self._send_orders(self._nodes[name])
        self._sites.settle()
        self._release_held()
        self._answer_waiters()

    def _preempt(self) -> None:
        """Log each request before a reply takes it to the node, and give up the fillers that have not left in time."""
        for exchange in self._scheduler.preemption.review(self._live_nodes, self._now_s):
            for victim, attempt in exchange.victims.items():
                self._write(victim, yields_to=(attempt, exchange.job.user))
        for job, user, is_overdue in self._scheduler.gaps.review(self.table.live, self._now_s):
            if job.row.yields_to[0] != job.row.attempt:
                self._write(job, yields_to=(job.row.attempt, user))
            if is_overdue:
                self._write(job, fills=False)

    def _look_at_clock(self) -> None:
        self._dirty = True  # back-offs end, nodes go away: at most one full look at the lines in half a second
        self._silence.review(self._shared.values(), self._now_s)
        for node in self._nodes.values():
            if not node.is_fresh(self._now_s) or self._is_removed(node.name):
                self.table.set_live(node, False)
            if not node.is_fresh(self._now_s):
                node.charge_foreground({})
            if not (node.jobs or node.has_foreground):
                continue
            self._usage_due_s = self._usage_due_s or self._now_s + model.USAGE_SAVED_S
            removed = self._is_removed(node.name)
            if self._now_s - node.last_s < model.LEASE_S and not removed:
                continue
            for job in list(node.jobs.values()):
                if removed and not job.row.retry:
                    self._lose(job, f"node {node.name} was taken out of the VO while it ran")
                elif self._patience_left_s(job, node) <= 0:
                    self._lose_to_silence(job, node)
        for job in [self._jobs[name] for name in self._gentle if name in self._jobs]:
            if not job.gentle or job.row.state is State.ENDED:
                del self._gentle[job.row.job]
            elif self._is_away(job):
                job.gentle_until_s = self._now_s + model.GENTLE_S  # it is told when the node is back
            elif self._now_s >= job.gentle_until_s:
                self._cancel(job)
        self._end_rests()
        for job in self._spreading.to_restart(self._jobs.values(), self._live_nodes(), self._now_s):
            self._node(job.row.node).kills[job.row.job, job.row.attempt] = model.SIGTERM
        self._forget_removed_nodes()
        self._set_misfits_apart()
        self._review_hours()
        self._end_those_without_folder()
        self._sites.look_at_clock()
        for job in self._withdrawn():
            self._end(job, Outcome.REJECTED, f"the rights of {job.row.user} were withdrawn after it was submitted")
        self._end_revoked()
        self._end_chains()
        self._forget_old()
        self._access.forget_old(self._now_s)
        self._scheduler.look_at_clock(self._nodes.values())
        self._woken.extend(w for w in self._all_waiters if w.until_s <= self._now_s)

    def _forget_removed_nodes(self) -> None:
        """Drop the removed nodes that hold nothing. A full node stays while children of lost attempts may act on it."""
        for node in [one for one in self._nodes.values() if not (one.jobs or one.parts or one.turns) and self._is_removed(one.name)]:
            if node.member:
                self._personal.remove(node)
            elif self._now_s - node.last_s >= SAFE_S:
                del self._shared[node.name]
                self.table.forget(node.name)
                self._scheduler.forget_node(node.name)
            else:
                continue
            del self._nodes[node.name]
            self._due.pop(node.name, None)

    def _set_misfits_apart(self) -> None:
        """Keep a job for which some node lacks the time or the privileges from blocking its line, in which only the first job is tried."""

        @functools.cache
        def offered_s() -> float:
            return min((lookahead.offered_s(node.facts) for node in self._nodes.values() if self._is_live(node)), default=float("inf"))

        @functools.cache
        def pause_left_s() -> float:
            return min((lookahead.pause_left_s(node.facts) for node in self._nodes.values() if self._is_live(node)), default=float("inf"))

        def is_misfit(job: Job) -> bool:
            return 0 < lookahead.needed_s(job.request) > offered_s() or lookahead.outlasts(job.request, pause_left_s()) or self._personal.is_misfit(job)

        for job in [job for line in self._queue.lines() if not line[0].is_apart and is_misfit(line[0]) for job in line]:
            self._queue.remove(job)  # each in turn: that keeps their order, and removing the first is quick
            if is_misfit(job):
                job.set_apart()
            self._queue.add(job)

    @property
    def _is_early(self) -> bool:
        """Whether live nodes may not have reported yet since the takeover or the last stall."""
        return self._now_s - max(self._since_s, self._silence.stalled_s) < model.AWAY_S

    def _review_hours(self) -> None:
        if self._is_early:
            return
        for job in (line[0] for line in self._queue.lines()):
            if job.is_apart and job.request.is_pinned and job.request.may_overrun is not None:
                owner_hours.review(job, self._live_nodes().values())

    def _withdrawn(self) -> list[Job]:
        """Return the waiting jobs that were submitted before their user's rights were withdrawn.

        A withdrawal can be dated some seconds ahead, so a job with valid signers stays.
        """
        lines = ((line, self._withdrawn_at(line[0].row.user)) for line in self._queue.lines() if not line[0].is_foreground)
        earlier = [job for line, at in lines if at > 0 for job in line if job.row.submitted_at <= at]
        submissions = {job.row.record_seq: job for job in earlier}  # the tasks of an array share one
        valid = {seq for seq, job in submissions.items() if self._revocations.is_valid(job.record, job.row.submitted_at)}
        return [job for job in earlier if job.row.record_seq not in valid]

    def _end_revoked(self) -> None:
        """End the jobs whose signer was revoked. The VO forgets a revocation after some time; a job that outlived it would be valid again."""
        if (changes := self._revocations.changes()) == self._revocations_seen:
            return
        self._revocations_seen = changes
        self._amending.refuse_revoked(self._revocations.covers)
        judged: dict[int, bool] = {}  # by submission: the tasks of an array share one
        for job in [job for job in self._jobs.values() if job.row.state is not State.ENDED]:
            if (seq := job.row.record_seq) not in judged:
                judged[seq] = self._revocations.covers(job.record, job.row.submitted_at)
            if judged[seq] and job.row.state is State.QUEUED:
                why = self._revocations.why(job.record, job.row.submitted_at)
                self._end(job, Outcome.REJECTED, why or f"the rights of {job.row.user} were withdrawn after it was submitted")
            elif judged[seq]:
                self._cancel(job)

    def _end_chains(self) -> None:
        """End the jobs whose chain is over. Holds, retries and a node's silence do not postpone that."""
        now_at = self._now_at()
        for job in [job for job in self._jobs.values() if 0 < job.chain_ends_at <= now_at and not job.is_past_chain]:
            job.is_past_chain = True
            if job.row.state is State.QUEUED:
                self._end(job, Outcome.REJECTED)
            elif job.row.state is not State.ENDED:
                self._cancel(job)

    def _end_those_without_folder(self) -> None:
        """Who waits for a folder that no node has, or a checkpoint that none can restore, would wait for ever. A new manager first hears of all nodes."""
        if not self._without_folder or self._is_early:
            return
        nodes, verdicts = self._live_nodes(), dict[Request, str]()
        for name in list(self._without_folder):
            job = self._jobs.get(name)
            if job is None or job.row.state is State.ENDED:
                del self._without_folder[name]
            elif (self._awaits_its_node(job) or self._may_find_restorer(job)) and not self._has_waited_enough(job):
                continue
            elif job.request.unable and job in self._queue and (why := why_not_executed(job, self._personal.beside(job, nodes), verdicts)):
                self._sites.give_up(job, Outcome.EXITED, why, {"code": job.unable_code, "reason": why})
            elif job.row.state is State.QUEUED and job.has_refusals and (why := why_nowhere(job, self._personal.beside(job, nodes))):
                if job.may_start_anew and job.are_refusals_lasting and why.startswith(NOT_RESTORED):
                    self._give_up_checkpoint(job, why.removeprefix(f"{NOT_RESTORED}: "))
                else:
                    self._sites.give_up(job, Outcome.REJECTED, why)

    def _may_find_restorer(self, job: Job) -> bool:
        """Tell whether a node is away that might spare a job the loss of its checkpoint. A new manager may not know its old nodes."""
        if not (job.cannot_restore and job.may_start_anew and job.are_refusals_lasting) or job.witnesses:
            return False
        names = {*self._shared, *(node for node, _what in job.row.before if node)}.difference(job.cannot_restore)
        return self._is_any_away(names)

    def _has_waited_enough(self, job: Job) -> bool:
        """A job that may start anew waits for its `--lost-after` for a node that could restore it. A new manager counts from now."""
        if not (job.cannot_restore and job.may_start_anew and job.are_refusals_lasting):
            return False
        if job.awaits_until_s == -math.inf:
            job.awaits_until_s = self._now_s + self._silence.longest_s(job)
        return self._now_s >= job.awaits_until_s

    def _awaits_its_node(self, job: Job) -> bool:
        """Tell whether one of a job's `former_nodes` at this site is away. The refusals of all others do not end the job then."""
        return self._is_any_away(job.former_nodes)

    def _is_any_away(self, names: Iterable[str]) -> bool:
        ours = (name for name in names if not (self._is_removed(name) or self._sites.table.site_of(name)))
        return any(name not in self._nodes or not self._is_live(self._nodes[name]) for name in ours)

    def _lose_to_silence(self, job: Job, node: NodeView) -> None:
        away = f"has been away for {span(self._patience_s(job))}"
        what = "was removed from the VO" if self._is_removed(node.name) else "died or was cut off" if job.row.retry else away
        self._lose(job, f"node {node.name} {what}")
        if job.row.state is State.QUEUED and node.freezes and not node.member:
            self._write(job, left_on=node.name)

    def _patience_s(self, job: Job) -> float:
        """How long its node may be silent before it counts as lost."""
        return self._silence.timeout_s(job, self._node(job.row.node), self._now_s)

    def _patience_left_s(self, job: Job, node: NodeView) -> float:
        return self._patience_s(job) - (self._now_s - node.last_s)

    def _is_away(self, job: Job) -> bool:
        """Whether its node is silent; also while a new manager has not heard of it yet, when nobody knows whether it runs."""
        if job.row.state is not State.PLACED:
            return False
        node = self._node(job.row.node)
        return not node.reported or self._now_s - node.last_s >= model.AWAY_S

    def _forget_old(self) -> None:
        if len(self._erased) != self._erased_count:
            self._erased_count = len(self._erased)
            self._spared.extend(job for job in (*self._ended, *self._ended_steps) if job.row.user in self._erased)
            self._spared.extend(job for job in self._sites.host.released() if job.row.user in self._erased and job.row.state is State.ENDED)
        old = [self._spared.popleft() for _ in range(min(len(self._spared), SPARED_LOOKS))]
        old += self._ended.take_expired(self._now_s) + self._ended_steps.take_expired(self._now_s)
        for job in (job for job in old if self._jobs.get(job.row.job) is job):  # the others were revived, or are listed twice
            is_wanted = self._outboxes.needs(job.row) or self._sites.answering.needs(job.row.job)
            if self._gates.needs(job.row.job) or (is_wanted and job.row.user not in self._erased):
                self._spared.append(job)
            else:
                self._drop(job)

    def _drop(self, job: Job) -> None:
        self._steps.forget(self._jobs.pop(job.row.job))
        self._listings.forget(job)
        self._submitters[job.user] -= job.row.guest is None
        self._forget.append(job.row.job)

    def _live_nodes(self) -> dict[str, NodeView]:
        if self.table.is_large:
            return self.table.live  # as of the last look at the clock
        return {name: node for name, node in self._shared.items() if self._is_live(node)}

    def _is_live(self, node: NodeView) -> bool:
        return node.is_fresh(self._now_s) and not self._is_removed(node.name)

    def _put(self, job: Job, node: NodeView, among: int, fills: bool) -> None:
        if job.parts is not None:
            self._sites.origin.slices.use_room(job)
        self._amending.before_start(job)
        choice = 0 if job.request.node else among
        how = {"among": choice, "won_by": job.won_by, "placed_at": self._now_at(), "preemption": self._scheduler.preemption.note_for(job, node)}
        if job.row.preempted_on:  # as after a move, its output continues: `xos logs -f` of every release repeats none
            how["moves"] = job.row.moves + 1
        self._write(job, state=State.PLACED, node=node.name, store=node.store, attempt=job.row.attempt + 1, reason="", fills=fills, **how)
        job.unsent, job.placed_s, job.is_short = True, self._now_s, self._scheduler.is_short(job)
        job.excluded = {name: item for name, item in job.excluded.items() if item[0] > self._now_s}
        node.add(job)
        self._access.placed(job, self._now_s)
        self._due[node.name] = None

    def _send_orders(self, node: NodeView) -> None:
        if node.in_flight or not node.is_fresh(self._now_s):
            return
        starts, room, before = [], model.MESSAGE_BYTES_MAX, b""
        for job in node.jobs.values():
            if job.confirmed or job.row.cancelled or self._now_s - job.sent_s < model.RESEND_S:
                continue
            record = b"" if job.record is before else job.record
            ends = self._gates.ends(job.row) if job.course and job.course.told else ""
            lost = job.row.before[-1][1] if job.row.losses and job.row.before else ""
            room -= len(record) + len(ends) + len((job.row.anew + lost).encode()) + _ORDER_OVERHEAD_BYTES
            if room < 0:
                self._due[node.name] = None
                break
            job.sent_s, job.unsent, before = self._now_s, False, job.record
            restarts = job.row.restarts + job.row.losses if job.requeue_signal else 0
            row = job.row
            of_checkpoint = job.run_from, bool(row.preempted_on), job.is_last, row.anew, job.needs_checkpoint
            starts.append(Start(row.job, row.attempt, record, row.arrives, ends, restarts, *of_checkpoint, lost))
        kills = [Kill(job, attempt, signal, is_unknown=job not in self._jobs) for (job, attempt), signal in node.kills.items()]
        node.asked = tuple(node.kills)
        node.kills.clear()
        extensions = list(self._amending.extensions(node, room, self._now_s))
        if starts or kills or extensions:
            node.in_flight = True
            self._send.append(SendOrders(node.name, msgspec.structs.replace(self._orders(node, starts, kills), extensions=extensions)))

    def _orders(self, node: NodeView, starts: list[Start], kills: list[Kill]) -> Orders:
        return Orders(fence=self._epoch_for(node), store=node.store, clock_id=node.clock_id, seen_s=node.clock_s, starts=starts, kills=kills)

    # ------------------------------------------------------------------ questions

    def _on_asked(self, event: Asked) -> None:
        if event.query.after_seq > self.seq and len(self._held) < HELD_MAX:
            self._held.append((self._now_s, event))
            return
        self._answer(event)

    def _on_log_ended(self, event: LogEnded) -> None:
        """Stop waiting for submissions that a restore from a backup has lost."""
        for index, (since_s, asked) in enumerate(self._held):
            if since_s <= event.as_of_s and asked.query.after_seq > event.seq:
                query = msgspec.structs.replace(asked.query, after_seq=event.seq)
                self._held[index] = since_s, replace(asked, query=query)

    def _release_held(self) -> None:
        held, self._held = self._held, []
        for since_s, event in held:
            if event.query.after_seq <= self.seq:
                self._answer(event)
            elif self._now_s - since_s > HOLD_S:
                late = TryLater("the manager is still reading submissions", "try again")
                self._send.append(AnswerUser(event.reply, QueryReply(error=late.to_wire())))
            else:
                self._held.append((since_s, event))

    def _answer(self, event: Asked) -> None:
        try:
            result = self._result(event)
        except XosError as error:
            self._send.append(AnswerUser(event.reply, QueryReply(error=error.to_wire())))
            return
        if result is not None:
            self._send.append(AnswerUser(event.reply, QueryReply(result)))

    def _result(self, event: Asked) -> dict[str, Any] | None:
        params = event.query.params
        match event.query.method:
            case "list":
                return self._listings.page(event, params)
            case "status":
                return self._status(event, params)
            case "wait":
                return self._wait(event, params)
            case "flow":  # an older manager has no such method, by which agents know it
                start = params.get("start")
                jobs = self._steps.page(event.user, str(params.get("flow")), max(0, start) if isinstance(start, int) else 0, model.FLOW_ROWS_MAX)
                room = {"room": self._room(event.user), "room_bytes": self._room_bytes(event.user)}
                return {"jobs": [self.view(job) for job in jobs], "features": model.FEATURES, **room}
            case "numbers":
                return {"first": self.numbering.take(event.user, params.get("count"), self._now_s)}
            case "service":
                return {"nodes": sorted({job.row.node for job in self._serving(event.user, str(params.get("name")))})}
            case "submission":
                return self._submission(event, check_job(str(params.get("job"))))
            case "parts":
                return self._on_parts_end(event, params)
            case "control":
                return self._control(event, holds_and_priorities.read(params))
            case "turn":
                return self._on_turn(event, params)
            case "kill":
                job, number = self._mine(event, params.get("job")), params.get("signal", model.SIGKILL)
                return self._kill(event, job, number, tree=params.get("tree") is True, cancels=params.get("cancels") is True)
            case "placed" if event.user == model.SYSTEM:
                return self._placed(params)
            case "whereabouts" if event.user == model.SYSTEM:
                return self._sites.whereabouts(params.get("user"), str(params.get("job")))
            case "serving" if event.user == model.SYSTEM:
                jobs = [job for job in self._serving(str(params.get("user")), str(params.get("name"))) if job.request.service and not job.row.guest]
                return {"nodes": sorted({job.row.node for job in jobs}), "ticket": ticket_of(jobs)}
            case "moving" if event.user == model.SYSTEM:
                return self._moving(params, event.reply)
        raise UsageError(f"the job manager has no method {event.query.method[:40]!r}")

    def _submission(self, event: Asked, name: str) -> dict[str, Any] | None:
        """Have the record read from which a job of the asker's was made, and no other: `--again` signs it anew.

        Anybody with a job's credentials can append records under its user's name. The row of one that failed verification has no `name`.
        """
        job = self._jobs.get(name)
        if job is None or job.row.user != event.user or not job.row.name or job.row.guest is not None:
            return {"spec": None}
        self._send.append(ReadSubmission(event.reply, event.user, job.row.record_seq))
        return None

    def _on_parts_end(self, event: Asked, params: dict[str, Any]) -> dict[str, Any]:
        """Take the report of a parallel job's agent. Unless the parts simply started or ended, the attempt is over and its driver is killed."""
        job = self._mine(event, params.get("job"))
        try:
            end = msgspec.convert(params, PartsEnd)
        except msgspec.ValidationError as error:
            raise model.BadMessage(f"the report on a job's parts cannot be read: {error}") from error
        row, reason = job.row, end_message.plain(end.reason[:300])
        if job.parts is None or row.state is not State.PLACED or row.attempt != end.attempt or row.user != event.user:
            return {}  # it was reported twice, or the attempt was lost meanwhile
        if end.how == "starting":
            return {"nodes": self._scheduler.starting.nodes_of(job)}
        job.forget_refusals()
        if end.how == "started":
            self._scheduler.parts_started(job)
            if job.parts.has_baseline:
                self._write(job, ran=row.attempt)
        elif end.how == "ended":
            job.parts_end = end
        elif end.how == "lost":
            self._lose(job, reason)
        elif row.cancelled:
            self._end(job, Outcome.KILLED, "killed before it started")
        elif policy.rejects_parts(end, awaits_node=self._now_s < job.awaits_until_s):
            self._end(job, Outcome.REJECTED, reason, {"code": end.code, "signal": None, "reason": reason} if end.code else None)
        else:
            self._requeue(job, reason=reason)
            self._scheduler.parts_found_no_room(job)
            self._rest(job, max(1.0, job.rest_s))
        return {}

    def _control(self, event: Asked, order: model.Control) -> dict[str, Any]:
        """Hold or release the asker's jobs, or set their priority: all of them, or none."""
        jobs = [job for name in order.jobs if (job := self._mine(event, name)).row.state is not State.ENDED]
        changes = holds_and_priorities.changes(order, jobs, event.signer)
        jobs = [job for job in jobs if any(getattr(job.row, name) != value for name, value in changes.items())]
        for job in jobs:
            self._write(job, **changes)
        self._queue.refile(jobs)
        self._to_refile += jobs
        self._dirty = True
        return {}

    def _on_turn(self, event: Asked, params: dict[str, Any]) -> dict[str, Any] | None:
        """Enter, renew or withdraw a foreground job of the asker's that waits for room."""
        try:
            wish = msgspec.convert(params, TurnRequest)
        except msgspec.ValidationError as error:
            raise model.BadMessage(f"the question for a turn cannot be read: {error}") from error
        if not is_one_job(wish.resources):
            raise model.BadMessage("the question for a turn does not name the resources of one job")
        for text in filter(None, (wish.where, wish.gpu_query)):
            self._matches(text, {})  # placement must never meet a query that cannot be read
        if wish.is_over:
            self._scheduler.turns.withdraw(event.user, wish.job)
            self._dirty = True
            return {}
        self._dirty |= not self._scheduler.turns.knows(event.user, wish)
        return None if self._scheduler.turns.ask(event.user, wish, event.reply, self._now_s) else dict(msgspec.to_builtins(Turn()))

    def _placed(self, params: dict[str, Any]) -> dict[str, Any]:
        """For core nodes: on which nodes the tickets of detached jobs count."""
        try:
            question = msgspec.convert(params, Question)
        except msgspec.ValidationError as error:
            raise model.BadMessage(f"the question about placements cannot be read: {error}") from error
        self.table.update()
        earlier = self.table.admitted_earlier(self._oldest_release())
        return dict(msgspec.to_builtins(self._access.answer(question, earlier, self._now_s)))

    def _moving(self, params: dict[str, Any], reply: Any) -> dict[str, Any] | None:
        """For the node of a job, which the driver names in `node`: the job is about to move to `target`, or ("") stays after all."""
        job, target = self._jobs.get(str(params.get("job"))), self._shared.get(str(params.get("target")))
        if job is None or job.row.state is not State.PLACED or job.row.node != params.get("node"):
            raise model.JobUnknown(f"job {str(params.get('job'))[:20]!r} is not placed on this node")
        fits = target is not None and (job.request.where is None or target.is_match(job.request.where))
        self._access.moves(job, target.name if target is not None and fits else "", self._now_s)
        return None if self._sites.moves(job, str(params.get("target"))[:255], reply) else {}

    def _serving(self, user: str, service: str) -> list[Job]:
        """Return a user's jobs of a service that are on nodes, without those that were called off or are past their time."""
        self.table.update()
        nodes = (self._nodes[name] for name in self.table.groups.by_word("services").get(service, ()))
        jobs = itertools.chain(self._sites.origin.jobs(), *(node.jobs.values() for node in nodes))
        placed = (job for job in jobs if job.row.node and (job.row.user, job.request.service) == (user, service))
        return [job for job in placed if not job.row.cancelled and self._access.lasts(job, self._now_s)]

    def _mine(self, event: Asked, job_id: Any) -> Job:
        job = self._jobs.get(job_id) if isinstance(job_id, str) else None
        if job is None or not (event.admin or job.row.user == event.user) or (job.row.guest and event.query.method != "parts"):
            raise model.JobUnknown(f"no detached job {str(job_id)[:20]!r} of yours", "see `xos ps`")
        return job

    def _status(self, event: Asked, params: dict[str, Any]) -> dict[str, Any]:
        names = params.get("jobs")
        if not isinstance(names, list) or len(names) > model.LIST_ROWS_MAX:
            raise UsageError(f"status takes a list of at most {model.LIST_ROWS_MAX} jobs")
        if params.get("known"):  # leave out what is no detached job of theirs: it may be a foreground one
            mine = (
                name for name in names if isinstance(name, str) and (job := self._jobs.get(name)) and job.row.user == event.user and not job.row.guest
            )
            names = list(mine)
        jobs = [self._mine(event, name) for name in names]
        proof = {"ticket": ticket_of(job for job in jobs if job.user == event.user)} if params.get("ticket") else {}
        ahead = {"ahead": msgspec.to_builtins(self._scheduler.outlook.ahead(jobs[0]))} if jobs and params.get("ahead") else {}
        return {"jobs": [marked(self.view(job), job, event) for job in jobs], **proof, **ahead}

    def _wait(self, event: Asked, params: dict[str, Any]) -> dict[str, Any] | None:
        names = params.get("jobs")
        if not isinstance(names, list) or len(names) > WAIT_JOBS_MAX:
            raise UsageError(f"wait takes a list of at most {WAIT_JOBS_MAX} jobs")
        jobs = [self._mine(event, name) for name in names]
        every = bool(params.get("every"))
        left = {job.row.job for job in jobs if job.row.state is not State.ENDED}
        if not left or (not every and len(left) < len(jobs)) or len(self._all_waiters) >= WAITERS_MAX:
            return self._wait_result(names)
        wait_s = min(number_of(params, "wait_s", WAIT_S_MAX), WAIT_S_MAX)
        waiter = _Waiter(event, names, left, every, self._now_s + wait_s)
        for name in sorted(left):
            self._waiters.setdefault(name, []).append(waiter)
        self._all_waiters.append(waiter)
        return None

    def _wait_result(self, names: list[str]) -> dict[str, Any]:
        jobs = [job for name in names if (job := self._jobs.get(name)) is not None]
        return {"ended": [self.view(job) for job in jobs if job.row.state is State.ENDED], "silent": self._listings.silent(jobs)}

    def _answer_waiters(self) -> None:
        woken, self._woken = self._woken, []
        for waiter in woken:
            if not waiter.done:
                waiter.done = True
                for name in waiter.left:
                    others = [w for w in self._waiters.get(name, ()) if w is not waiter]
                    if others:
                        self._waiters[name] = others
                    else:
                        self._waiters.pop(name, None)
                self._send.append(AnswerUser(waiter.asked.reply, QueryReply(self._wait_result(waiter.jobs))))
        if woken:
            self._all_waiters = deque(w for w in self._all_waiters if not w.done)

    def _kill(self, event: Asked, job: Job, signal: Any, *, tree: bool, cancels: bool = False) -> dict[str, Any] | None:
        if not isinstance(signal, int) or not 1 <= signal <= 64:
            raise UsageError(f"{signal!r} is not a signal number")
        if job.row.state is State.ENDED:
            return self.view(job)
        ends_it = signal in (model.STOPPING_SIGNALS if job.always else model.ENDING_SIGNALS)
        if job.row.user != event.user:
            if not ends_it:
                raise PermissionRefused(f"job {job.row.job} is {job.row.user}'s: an administrator may only end it", "send TERM or KILL")
            self._write(job, ended_by=event.user)
            self._send.append(AuditKill(event.user, job.row.user, job.row.job, signal))
        if cancels and ends_it and not job.row.is_void:
            self._write(job, is_void=True)
        if job.row.state is State.HANDED:
            is_done = self._sites.origin.kill(job, signal, tree=tree, ends_it=ends_it, reply=event.reply, view=self.view(job))
            return self.view(job) if is_done else None
        if (job.row.state is State.QUEUED or job.unsent) and ends_it:
            self._end(job, Outcome.KILLED, job.killed_early)
        elif signal == model.SIGKILL:
            self._cancel(job)
        elif ((not job.confirmed and not job.row.arrives) or self._is_away(job) or self._scheduler.starting.is_starting(job)) and ends_it:
            self._cancel_gently(job, signal)
        elif job.row.state is State.QUEUED:
            raise TryLater(f"job {job.row.job} {'is preempted' if job.row.preempted_on else 'did not start yet'}, so it cannot be signalled")
        elif job.row.arrives and not job.confirmed and not self._is_away(job):
            raise TryLater(f"job {job.row.job} is just moving to node {job.row.node}", "try again")
        elif self._is_away(job):
            raise TryLater(f"node {job.row.node} does not answer, so job {job.row.job} cannot be signalled", "try again when it is back: xos ps")
        else:
            node = self._node(job.row.node)
            is_cancellation = ends_it if job.always or cancels else tree and signal == SIGTERM and job.is_cancelled_by_term
            if is_cancellation and not job.row.cancelled:
                self._write(job, cancelled=True, signalled=True)  # if the signal fails, its user is told
            orders = self._orders(node, [], [Kill(job.row.job, job.row.attempt, signal, tree)])
            self._send.append(SendSignal(node.name, orders, event.reply, self.view(job)))
            return None
        return self.view(job)

    def _call_off_guest(self, job: Job, signal: int) -> None:
        """Call off a job for its origin, which repeats that wish."""
        if job.row.state is State.QUEUED or job.unsent:
            self._end(job, Outcome.KILLED, job.killed_early)
        elif signal == model.SIGKILL:
            self._cancel(job)
        elif not job.row.cancelled:
            self._cancel_gently(job, signal)

    def _cancel(self, job: Job) -> None:
        """Never start it again, and kill it until it has ended."""
        if job.row.state is State.HANDED:
            self._sites.origin.call_off(job, model.SIGKILL)
            return
        job.gentle = 0
        self._access.killed(job, self._now_s)
        self._call_off(job, model.SIGKILL)

    def _cancel_gently(self, job: Job, signal: int) -> None:
        """Call off a job whose start or parts are on their way, or whose node is away: nobody can say whether it runs when the signal comes.

        So the signal is sent until the node says that it found the job, or the node called off what it had not started. If that
        takes GENTLE_S, or this manager ends before it knows, it is SIGKILL, which makes sure that the attempt never starts.
        """
        if not job.row.cancelled:
            job.gentle, job.gentle_until_s = signal, self._now_s + model.GENTLE_S
            self._gentle[job.row.job] = None
        self._call_off(job, job.gentle or model.SIGKILL)

    def _call_off(self, job: Job, signal: int) -> None:
        node = self._node(job.row.node)
        node.kills[job.row.job, job.row.attempt] = signal
        self._due[node.name] = None
        if not job.row.cancelled or job.row.signalled:
            self._write(job, cancelled=True, signalled=False)

    def view(self, job: Job) -> dict[str, Any]:
        """See `Listings.view`."""
        return self._listings.view(job)
