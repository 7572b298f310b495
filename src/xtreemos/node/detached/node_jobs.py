"""The detached jobs of one VO on a node: takes the manager's orders, starts accepted attempts, and reports until acknowledged.

The state is in the node store, whose pure functions make the decisions. Admission, launch and signals are passed in as `Hooks`,
and the end of an attempt comes back through `ended`. The owner's decision, `admit`, is final: a refusal is stored, so that a
duplicate start message is refused again.

Safety rests on the order of the steps. An attempt is accepted and recorded on disk, then the manager gets its answer, then the
attempt is launched. An end is recorded on disk, then reported, and forgotten only when the manager confirms that it is in the
VO's log.

While very short tasks of an array wait in the node's queue, the node works by *slices*. The ends of some tasks and the starts of
the next ones share a transaction, and the starts share a call to jobd. One report refills most of the queue, so the manager's
turn and the check of the signature serve many tasks. Only the timing changes: each step above still precedes the next one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import msgspec

from xtreemos.aem import checkpoint_rules
from xtreemos.aem.checkpoint_rules import EVERYWHERE, LASTING
from xtreemos.aem.detached import model
from xtreemos.aem.detached.model import (
    Answer,
    Capacity,
    Cause,
    Ended,
    Extension,
    Kill,
    Live,
    Orders,
    OrdersReply,
    Report,
    ReportReply,
    Said,
    Start,
    decode,
    encode,
    short_name,
)
from xtreemos.aem.detached_options import ENDS
from xtreemos.aem.interactive import Confinement
from xtreemos.aem.jobspec import RESTARTS_VARIABLE, Ancestor, BadSpec
from xtreemos.aem.manager.ports import Incoming, Messages, orders_subject
from xtreemos.aem.manager.signed import Submission, Verify
from xtreemos.aem.manager.state.node_facts import Teller
from xtreemos.aem.rate_limit import Pace
from xtreemos.aem.recovery.ends import GRID_STOPPED
from xtreemos.aem.recovery.policy import holds_lease
from xtreemos.aem.scheduling.fairshare import next_on_node
from xtreemos.aem.scheduling.family import lent_to
from xtreemos.aem.scheduling.holds import Book
from xtreemos.aem.scheduling.model import Request, Resources
from xtreemos.aem.scheduling.tenants import Wanted
from xtreemos.aem.status import has_lost_data
from xtreemos.errors import NotFound, TryLater, XosError
from xtreemos.fabric import subjects
from xtreemos.fabric.errors import Unreachable
from xtreemos.foundation.util.async_tasks import despite_full_disk
from xtreemos.foundation.util.atomic_files import as_disk_full
from xtreemos.node.detached.manager_contact import Contact
from xtreemos.node.jobs.attempt_store import PRUNE_ROWS_MAX, Attempt, NodeStore, Offer, StoreBroken, fence_name, plan_recovery
from xtreemos.node.jobs.groupcommit import GroupCommit

logger = logging.getLogger(__name__)

REPORT_S_MAX = 3.0
GATHER_S = 0.02  # ends of short jobs are reported together; one that comes alone at once
TASK_S = 0.002
"""About what this daemon spends on a task. If the slots free up faster, it is the bottleneck, and slices keep no task waiting."""
SLICE_S = 0.03
"""After the start of a slice, the next one waits so long for half of the running attempts to exit."""
REFILL_S = 0.2
"""After a report, the next one waits so long for the line of tasks to shrink to REFILL_SHARE of its places."""
REFILL_SHARE = 0.25
ANNOUNCE_S_MAX = 1.0
LAUNCH_WAIT_S = 1.0  # so long the answer to a signal waits for the job's launch
FENCE_LOOK_S = 1.0
IDLE_LOOK_S = 5.0  # while nothing is held; what comes meanwhile comes with a word of the manager, which is good for LEASE_S
PRUNE_S = 120.0
OUTBOX_LOOK_S = 10.0
"""An idle node looks into its outbox at least this often, told or not."""
COMPARED_S_MAX = 1.0
"""Clocks are not compared by an answer that took longer: half of that may be wrong."""
AHEAD_MAX = 64
"""So many more attempts than run are taken, so that the next one starts without asking the manager."""
Key = tuple[str, int]


class Fence(Protocol):
    """Enforces the leases of attempts; see `lease_enforcer.Fencing`."""

    @property
    def can_freeze(self) -> bool: ...

    def renew(self, keys: Iterable[Key], ends_s: float) -> None: ...

    async def freeze(self, keys: Iterable[Key], *, is_manager_down: bool = False) -> dict[Key, str]: ...

    async def thaw(self, keys: Iterable[Key]) -> None: ...

    async def kill(self, keys: Iterable[Key]) -> None: ...


async def _never_extend(_submission: Submission, _attempt: int) -> None:
    raise model.NotChanged("this node gives no job more time")


@dataclass(frozen=True, slots=True)
class Hooks:
    """How the node does things. Each raises XosError; anything else is a bug and ends `NodeJobs.run`.

    `admit(submission, attempt)`: policy and limits; TryLater = full now, any other XosError = refused, its line is the reason.
    `launch(submission, attempt)`: hand to jobd; returns when it started (seconds since 1970). After an error the program has
    certainly not run, and another node may try. It must be safe to repeat (`job-exists` is success).
    `signal(job, attempt, signal, tree)`: to the program, or to all its processes; NotFound is fine.
    `extend(submission, attempt)`: see `time_extension.extend`.
    `told_time(now_at, clock_s)`: what time it is by the clocks of most nodes, at a reading of `clock_s`.
    `has_arrived(job, attempt, word)`: whether the copy of a job that moves here waits under that word. It was admitted, and has its place.
    `is_connected()`: whether the node reaches the manager's fabric.
    `anchors()`, `told_anchors(clock_s, silences)`: see `foreground_leases`.
    `may_offer()`: whether the next report may offer room; see `tenants.Absence`.
    `capacity()`: what runs at once for detached jobs now; `facts()`: (number that changes with them, facts); `card()`: see `discovery.need`.
    """

    verify: Verify
    admit: Callable[[Submission, int], Awaitable[None]]
    launch: Callable[[Submission, int], Awaitable[float]]
    signal: Callable[[str, int, int, bool], Awaitable[None]]
    fence: Fence
    capacity: Callable[[], Capacity]
    facts: Callable[[], tuple[int, dict[str, Any]]]
    draining: Callable[[], bool]
    clock_s: Callable[[], float]
    wall_at: Callable[[], float]
    extend: Callable[[Submission, int], Awaitable[None]] = _never_extend
    told_time: Callable[[float, float], None] = lambda _now_at, _clock_s: None
    has_arrived: Callable[[str, int, str], bool] = lambda _job, _attempt, _word: False
    book: Callable[[], Book | None] = lambda: None
    is_connected: Callable[[], bool] = lambda: False
    anchors: Callable[[], list[Key]] = list
    told_anchors: Callable[[float, Mapping[Key, float | None]], None] = lambda _asked_s, _silences: None
    may_offer: Callable[[], bool] = lambda: True
    frozen_s: Callable[[str, int], float] = lambda _job, _attempt: 0.0
    card: Callable[[], dict[str, Any]] = dict
    save_s: Callable[[str, int], float | None] = lambda _job, _attempt: None
    """See `Live.save_s`."""
    told_held: Callable[[Mapping[str, Resources]], None] = lambda _held: None
    """See `ReportReply.held`."""
    stopped_at: Callable[[], float] = lambda: 0.0
    """When this node was last stopped together with its whole grid; 0: never."""
    told_unknown: Callable[[str, int], None] = lambda _job, _attempt: None
    """Is called before an attempt is killed because the manager has no record of its job."""


@dataclass(slots=True, eq=False)
class _Held:
    """An attempt that has not ended. `submission` None: jobd has it since before this daemon started."""

    submission: Submission | None
    user: str
    leased: bool
    handed: bool = False
    launched: bool = False
    has_exited: bool = False
    """Its slot is free, while its end waits for its results."""
    is_given_up: bool = False
    started_at: float | None = None
    settled: asyncio.Event = field(default_factory=asyncio.Event)
    """Its launch has come to an end, whichever."""
    signals: dict[int, Kill] = field(default_factory=dict)
    """The signals that were acknowledged during a long launch, such as a restore, by number."""
    resources: Resources | None = None
    """What it asks for, once that has been worked out."""

    @property
    def is_with_jobd(self) -> bool:
        return self.submission is None or self.started_at is not None


@dataclass(slots=True, eq=False)
class _Judged:
    """A record in orders: what is known of it by now, for all starts that carry it."""

    record: bytes
    submission: Submission | None = None
    name: str = ""
    confinement: Confinement | None = None
    admitted: bool = False


def _task_of(submission: Submission, job: str) -> Submission:
    """Return the part of a checked submission that speaks of `job`; raises BadSubmission."""
    if submission.amendment is not None and not submission.amendment.covers(job):
        raise model.BadSubmission(f"orders for {job} carry an amendment for other tasks")
    try:
        return replace(submission, spec=submission.spec.task(job), array=submission.spec.job if submission.spec.count > 1 else "")
    except BadSpec as error:
        raise model.BadSubmission(f"orders for {job} carry the submission of {submission.spec.job}") from error


def _told(submission: Submission, ends: str) -> Submission:
    """Return a submission with the manager's word on the jobs that it waited for, if its user asked for that. TryLater: there is none."""
    spec = submission.spec
    if spec.course is None or not spec.course.told:
        return submission
    if not ends:
        raise TryLater("the node's daemon has started anew, and has to be told once more how the jobs before it ended")
    return replace(submission, spec=msgspec.structs.replace(spec, env={**spec.env, ENDS: ends}))


def _counted(submission: Submission, restarts: int) -> Submission:
    """Return a submission whose program is told how often it has been started anew."""
    if not restarts:
        return submission
    spec = submission.spec
    return replace(submission, spec=msgspec.structs.replace(spec, env={**spec.env, RESTARTS_VARIABLE: str(restarts)}))


def _as_last(submission: Submission, *, is_last: bool) -> Submission:
    """Return a submission with the manager's word on whether its attempt is the last. What its user has signed does not count."""
    if not submission.spec.retry or submission.spec.is_last == is_last:
        return submission
    return replace(submission, spec=msgspec.structs.replace(submission.spec, is_last=is_last))


def _with_past(submission: Submission, start: Start) -> Submission:
    """Return a submission with the manager's word on its earlier attempts."""
    spec, after_loss = submission.spec, start.after_loss[: model.BEFORE_CHARS_MAX]
    if (spec.anew, spec.has_run, spec.after_loss) == (start.anew, start.has_run, after_loss):
        return submission
    return replace(submission, spec=msgspec.structs.replace(spec, anew=start.anew, has_run=start.has_run, after_loss=after_loss))


def _resuming(submission: Submission) -> Submission:
    """Return a submission that starts from its own checkpoint, or not at all."""
    return replace(submission, spec=msgspec.structs.replace(submission.spec, resume=submission.spec.job))


class NodeJobs:
    """Detached jobs of one VO on one node. Make it, `await recover(...)`, then `run()` for as long as the daemon lives."""

    def __init__(
        self,
        port: Messages,
        node: str,
        vo: str,
        store: NodeStore,
        commit: GroupCommit,
        hooks: Hooks,
        *,
        clock_id: str,
        contact: Contact,
        manager: str = "",
    ) -> None:
        """`hooks.clock_s` must be CLOCK_BOOTTIME (it counts while the machine sleeps) and `clock_id` the boot id.

        `manager`: the id of the site whose manager `port` reaches; "" for the core's.
        """
        self._port = port
        self._node = node
        self._vo = vo
        self._manager = manager
        self._fence_name = fence_name(vo, manager)
        self._store = store
        self._commit = commit
        self._hooks = hooks
        self._clock_id = clock_id
        self._contact = contact
        self._contact_s = -math.inf
        self._judging = asyncio.Lock()
        """Keeps a freeze from overtaking the renewal that makes it needless."""
        self._extending = asyncio.Lock()
        """A repeated order must not overtake a slow one."""
        self._life = ""
        self._recovered = asyncio.Event()
        self._held: dict[Key, _Held] = {}
        self._pending: deque[Key] = deque()
        self._quick_ends_left = 0
        """For how many more ends the last very short attempt counts. On a busy machine, most such tasks take longer."""
        self._line_places = 0
        """How long the line may be, by the last report."""
        self._wake_report = asyncio.Event()
        self._wake_launch = asyncio.Event()
        self._has_room = asyncio.Event()
        self._exits_left = 0
        """So many more attempts must exit before `_has_room` is set."""
        self._tasks: asyncio.TaskGroup | None = None
        self._teller = Teller()
        self._announcing: set[asyncio.Event] = set()
        self._manager_moves = self.is_asked_to_leave = False
        self._preempt: Collection[Key] = ()
        self._wanted: tuple[Wanted, ...] = ()
        self._has_held_room = False
        self._replied_s = -math.inf
        self._is_in_dialogue = False
        """The last reply followed another within AWAY_S."""
        self.manager_credits_freezes = True
        """False once a manager of an earlier version has answered."""
        self.manager_knows_programs = True
        self.failing_members = 0
        """See `ReportReply.failing`."""
        """The same."""
        self._ahead: tuple[int, float] | None = None
        """See `Report.ahead`."""
        self._empty_s = -math.inf
        """When the outbox was last seen empty with nothing held; -inf: something happened since."""
        self._idle = asyncio.Event()

    # ---- life

    async def recover(self, known_to_jobd: Mapping[Key, float | None], life: str) -> list[Attempt]:
        """Bring store and jobd together before `run`, and whenever they may differ. A launch that is under way finds its own result.

        `known_to_jobd`: attempts that jobd has, running or exited, with when they started; `life`: a name of this life of jobd (pid and start time).
        Returns the attempts that jobd has: watch them, and call `ended` for those that exited.
        """
        self._life = life
        self._contact_s = max(self._contact_s, self._contact.load())
        attempts = self._store.live("sub", self._vo, self._manager)
        if self._recovered.is_set():
            attempts = [one for one in attempts if one.key in self._held and self._held[one.key].is_with_jobd]
        plan = plan_recovery(attempts, known_to_jobd, life)
        for attempt in [one for one in plan.alive if one.key not in self._held]:
            started_at = known_to_jobd.get(attempt.key)
            self._held[attempt.key] = _Held(
                None, attempt.user, attempt.leased, handed=True, launched=True, is_given_up=attempt.fenced, started_at=started_at
            )
        await self._record_ends(
            [Ended(*one.key, Cause.LOST, self._why_lost(one.started_at or one.accepted_at)) for one in plan.lost]
        )
        for attempt in plan.launch:
            await self._hold_again(attempt)
        self._wake_launch.set()
        self._hooks.fence.renew(self._leased(), self.lease_ends_s)
        self._recovered.set()
        return list(plan.alive)

    def _why_lost(self, started_at: float) -> str:
        """What a user reads of a job whose end nobody saw: the machine lost power, or all that keeps its programs."""
        if started_at < self._hooks.stopped_at():
            return GRID_STOPPED
        return f"node {self._node} went down while it ran"

    async def _hold_again(self, attempt: Attempt) -> None:
        """Take up what was accepted and never launched, unless its user may no longer."""
        try:
            submission = _told(_task_of(self._hooks.verify(attempt.record), attempt.job), "")
            submission = _as_last(submission, is_last=not attempt.leased)
            spec = submission.spec
            may_restore = checkpoint_rules.is_preemptible(spec) or (spec.always and (spec.resume or spec.keep_s is not None))
            if (spec.requeue_signal or may_restore) and attempt.attempt > 1:
                raise TryLater("the node's daemon has started anew, and has to be told once more how often the job has run")
        except XosError as error:
            await self._record_ends([Ended(*attempt.key, Cause.REFUSED, error.line()[:300])])
            return
        self._held[attempt.key] = _Held(submission, attempt.user, attempt.leased, is_given_up=attempt.fenced)
        self._pending.append(attempt.key)

    async def run(self) -> None:
        """Serve until cancelled, once `recover` has been through; everything durable stays, jobs go on under jobd."""
        await self._recovered.wait()
        await despite_full_disk(self._fence, "the fencing of jobs")  # before anything starts: we may have been away for long
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            tasks.create_task(self._take_orders())
            tasks.create_task(self._report_forever())
            tasks.create_task(self._launch_forever())
            tasks.create_task(self._fence_forever())

    def wake(self) -> None:
        """Capacity or facts changed, or an attempt ended: report now and start what waits."""
        self._empty_s = -math.inf
        self._wake_report.set()
        self._wake_launch.set()

    async def announce(self) -> None:
        """In a large fabric, return when the manager's table has the node's present facts. Without a manager, askers need no table."""
        if self._teller.is_large and self._hooks.clock_s() - self._replied_s < model.AWAY_S:
            await self.wait_reported(ANNOUNCE_S_MAX)

    async def wait_reported(self, timeout_s: float) -> None:
        """Wait until the manager has answered a report that is made from now on, or until the timeout."""
        self._announcing.add(known := asyncio.Event())
        self._wake_report.set()
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await known.wait()
        finally:
            self._announcing.discard(known)

    @property
    def may_move(self) -> bool:
        """Whether the manager is there, and would follow a job that moves."""
        return self._manager_moves and not self.is_manager_silent

    @property
    def is_manager_silent(self) -> bool:
        """Whether the manager has not answered for `AWAY_S`."""
        return self._hooks.clock_s() - self._contact_s >= model.AWAY_S

    async def wait_may_move(self) -> bool:
        """Return `may_move`. A silent manager is awaited until the lease ends, because a slow disk or a failover delays its answers."""
        while self.is_manager_silent and not self._has_lease_expired:
            await self.wait_reported(model.BEAT_S)
        return self.may_move

    def is_to_preempt(self, key: Key) -> bool:
        """Tell whether the manager is there, and still wants one of its attempts saved and ended."""
        return key in self._preempt and key in self._held and self.may_move

    @property
    def has_line(self) -> bool:
        """Whether accepted jobs wait here for a slot."""
        return bool(self._pending)

    @property
    def knows_demand(self) -> bool:
        """Whether `wanted` is current. The first reply after a silence is not: the manager had not yet tried its jobs on this node."""
        return self._is_in_dialogue and self._hooks.clock_s() - self._replied_s < model.AWAY_S

    def wanted(self) -> tuple[Wanted, ...]:
        """Return the jobs that wait for room here: those in the node's own line, then those of which the manager has just told."""
        told = self._wanted if self._wanted and not self.is_manager_silent else ()
        if not self._pending:
            return told
        first = next(filter(None, map(self._held.get, self._pending)), None)
        if first is None or first.submission is None:
            return told
        first.resources = first.resources or Request.of(first.submission.spec).resources
        return Wanted(first.resources, len(self._pending)), *told

    @property
    def _works_by_slices(self) -> bool:
        """Whether the line ends with a task of an array, and one of the latest attempts was very short."""
        last = self._held.get(self._pending[-1]) if self._quick_ends_left and self._pending else None
        return last is not None and last.submission is not None and bool(last.submission.array)

    @property
    def held(self) -> Collection[Key]:
        """The attempts that have not ended."""
        return self._held.keys()

    async def is_settled(self, *, is_manager_gone: bool) -> bool:
        """Tell whether no attempt is held, and the manager, unless it is gone, answers and has confirmed every end."""
        if self._held or not self._recovered.is_set():
            return False
        return is_manager_gone or (self.knows_demand and not await self._commit.do(self._store.outbox, self._vo, 1, self._manager))

    async def unreported_count(self) -> int:
        """Count the attempts that are held, or whose ends the manager has not confirmed."""
        return len(self._held) + len(await self._commit.do(self._store.outbox, self._vo, model.REPORT_ENDED_MAX, self._manager))

    async def wait_idle(self) -> None:
        """Wait until no attempt is held and the manager has confirmed how each ended; for a node that drains: else new ones come."""
        self._idle.clear()
        self.wake()
        await self._idle.wait()

    def exited(self, job: str, attempt: int) -> None:
        """An attempt's processes have exited: the next attempt in the line may start."""
        if held := self._held.get((job, attempt)):
            held.has_exited = True
            self._wake_launch.set()
            self._exits_left -= 1
            if self._exits_left <= 0:
                self._has_room.set()

    async def ended(self, job: str, attempt: int, exit_: dict[str, Any], cause: Cause = Cause.EXITED) -> None:
        """An attempt ended, as jobd says; returns when that is on disk (only then may jobd forget it). May be repeated."""
        is_unseen = cause is Cause.LOST and not has_lost_data(exit_)
        why = self._why_lost(exit_.get("started_at") or math.inf) if is_unseen else str(exit_.get("reason") or "")
        is_quick = (exit_.get("ended_at") or math.inf) - (exit_.get("started_at") or 0.0) < TASK_S * self._line_places
        self._quick_ends_left = 2 * self._line_places if is_quick else max(0, self._quick_ends_left - 1)
        await self._record_ends([Ended(job, attempt, cause, why, exit_)], with_next_slice=self._works_by_slices)

    async def _record_ends(self, ends: list[Ended], *, with_next_slice: bool = False) -> None:
        await (self._commit.do_later if with_next_slice else self._commit.do)(self._store.ended, ends, self._hooks.wall_at())
        for end in ends:
            self._held.pop((end.job, end.attempt), None)
        self.wake()

    # ---- orders

    async def _take_orders(self) -> None:
        listening = await self._port.listen(orders_subject(self._node))
        try:
            while True:
                incoming = await listening.next()
                self._spawn(self._obey(incoming))
        finally:
            await listening.close()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        assert self._tasks is not None
        self._tasks.create_task(work)

    async def _obey(self, incoming: Incoming) -> None:
        try:
            orders = decode(incoming.data, Orders)
        except model.BadMessage:
            logger.warning("orders cannot be read")
            return
        try:
            reply = await self._carry_out(orders)
        except XosError as error:  # the store is broken: the manager asks again
            logger.error("orders could not be noted: %s", error)  # noqa: TRY400  # a full disk needs no traceback
            return
        with contextlib.suppress(Unreachable):
            await incoming.answer(encode(reply))

    async def _carry_out(self, orders: Orders) -> OrdersReply:
        if orders.store != self._store.store_id or orders.clock_id != self._clock_id:
            return OrdersReply(self._store.fence(self._fence_name), valid=False)
        submissions: dict[Key, Submission] = {}
        offers = await self._offers(orders.starts, submissions)
        if not await self._commit.do(self._store.raise_fence, self._fence_name, orders.fence):
            return OrdersReply(self._store.fence(self._fence_name), valid=False)
        if not (self._has_lease_expired and self._leased()):  # orders do not say which attempts are superseded
            self._hear(orders.seen_s)
        answers: list[Answer] = []
        if self._hooks.clock_s() - orders.seen_s > model.LEASE_S:
            answers = [Answer(s.job, s.attempt, Said.EXPIRED, "it was too long on its way") for s in orders.starts]
        elif offers:
            free = max(0, self._hooks.capacity().slots - len(self._held) + len(self._exited()))
            new = {(o.job, o.attempt) for o in offers} - self._held.keys()
            arriving = {key for key, submission in submissions.items() if submission.arrives}
            answers, handed = await self._commit.do(self._accept, offers, new, free, arriving)
            self._hold(answers, handed, submissions)
        missed = [(kill.job, kill.attempt) for kill in orders.kills if not await self._kill(kill)]
        extended = [answer for order in orders.extensions if (answer := await self._extend(order)) is not None]
        return OrdersReply(orders.fence, valid=True, answers=answers, missed=missed, extensions=extended)

    async def _extend(self, order: Extension) -> Answer | None:
        """Give an attempt more time. Return None if that cannot be decided now."""
        if (order.job, order.attempt) not in self._held:
            return None
        try:
            submission = _task_of(self._hooks.verify(order.record), order.job)
        except XosError as error:
            return Answer(order.job, order.attempt, Said.REFUSED, error.line()[:300])
        try:
            async with self._extending:
                await self._hooks.extend(submission, order.attempt)
        except (model.NotChanged, model.BadSubmission) as error:
            return Answer(order.job, order.attempt, Said.REFUSED, error.line()[:300])
        except XosError as error:
            logger.info("%s.%d does not get more time yet: %s", order.job, order.attempt, error)
            return None
        return Answer(order.job, order.attempt, Said.ACCEPTED)

    async def _offers(self, starts: list[Start], submissions: dict[Key, Submission]) -> list[Offer]:
        """Check starts; tasks of one array carry one record, which is judged once for all of them."""
        offers: list[Offer] = []
        judged: _Judged | None = None
        for start in starts:
            if start.record or judged is None:
                judged = _Judged(start.record)
            offers.append(await self._offer(start, judged, submissions))
        return offers

    async def _offer(self, start: Start, judged: _Judged, submissions: dict[Key, Submission]) -> Offer:
        """Check a start: signature, the owner's word, room. What is not wanted becomes an offer with a refusal."""
        refusal: tuple[Said, str] | None = None
        user, leased, ancestors = "", False, tuple[Ancestor, ...]()
        try:
            if judged.submission is None:
                judged.submission = self._hooks.verify(judged.record)
                judged.name, judged.confinement = short_name(judged.submission.spec.argv), Confinement.of(judged.submission.spec)
            spec = judged.submission.spec
            user, ancestors = spec.user, spec.ancestors
            task = _counted(_told(_task_of(judged.submission, start.job), start.ends), start.restarts)
            task = _as_last(_with_past(_resuming(task) if start.resumes else task, start), is_last=start.is_last)
            leased = self._holds_lease(task)
            in_run = checkpoint_rules.after_requeue(
                checkpoint_rules.in_run(task.spec, start.run_from), start.run_from, start.attempt
            )
            submission = replace(task, spec=in_run, arrives=start.arrives) if start.arrives or in_run is not task.spec else task
            is_new = (start.job, start.attempt) not in self._held
            if is_new and start.arrives:
                self._check_arrived(start)
            elif is_new:
                if not judged.admitted and self._hooks.draining():  # nothing waits between the further tasks of one record
                    raise TryLater(f"node {self._node} takes no new jobs")
                self._check_room(spec.depth)
                if not judged.admitted:
                    await self._hooks.admit(submission, start.attempt)
                    judged.admitted = True
            submissions[start.job, start.attempt] = submission
        except TryLater as error:
            refusal = (Said.FULL, error.line()[:300])
        except XosError as error:
            refusal = (Said.REFUSED, error.line()[:300])
        return Offer(
            start.job,
            start.attempt,
            self._vo,
            user,
            judged.name,
            judged.record,
            "sub",
            leased,
            refusal,
            ancestors,
            self._manager,
            confinement=judged.confinement,
        )

    def _holds_lease(self, submission: Submission) -> bool:
        return holds_lease(submission.spec.retry, is_last=submission.spec.is_last, can_freeze=self._hooks.fence.can_freeze)

    def _check_arrived(self, start: Start) -> None:
        if not self._hooks.has_arrived(start.job, start.attempt, start.arrives):
            raise NotFound(f"node {self._node} went down meanwhile")

    def _check_room(self, depth: int) -> None:
        beyond = len(self._held) - AHEAD_MAX
        if beyond >= 0 and beyond >= self._offered_slots() and not lent_to(depth, self._hooks.capacity().drivers):
            raise TryLater(f"node {self._node} is full")

    def _offered_slots(self) -> int:
        slots = self._hooks.capacity().slots
        return slots + min(slots, AHEAD_MAX)

    def _accept(self, offers: list[Offer], new: set[Key], free: int, arriving: set[Key]) -> tuple[list[Answer], list[Key]]:
        """Inside one transaction: accept, and hand over what can start at once, which saves a second fsync. What has moved here never waits: it must not start anew."""
        answers = self._store.accept(offers, self._hooks.wall_at())
        fresh = [(a.job, a.attempt) for a in answers if a.said is Said.ACCEPTED and (a.job, a.attempt) in new]
        return answers, self._store.hand_over(
            [key for place, key in enumerate(fresh) if place < free or key in arriving], self._life
        )

    def _hold(self, answers: list[Answer], handed: list[Key], submissions: dict[Key, Submission]) -> None:
        for answer in answers:
            key = (answer.job, answer.attempt)
            if answer.said is Said.ACCEPTED and key not in self._held and key in submissions:
                submission = submissions[key]
                held = self._held[key] = _Held(
                    submission, submission.spec.user, self._holds_lease(submission), handed=key in handed
                )
                if submission.arrives:
                    held.launched = True
                    self._spawn(self._launch(key, held, submission))
                else:
                    self._pending.append(key)
        if any(held.leased for held in self._held.values()):
            self._contact.save(self._contact_s)
        self._wake_launch.set()

    async def _kill(self, kill: Kill) -> bool:
        """Send a signal, or call off what has not started; return whether it found something."""
        key = (kill.job, kill.attempt)
        held = self._held.get(key)
        if held is None and kill.signal != model.SIGKILL:
            return False
        if held and held.leased and kill.signal == model.SIGKILL and self._has_lease_expired:  # the order has overtaken the verdict
            await self.give_up([key], self._cut_off)
            return True
        if kill.signal == model.SIGKILL or (held and not held.launched and kill.signal in model.ENDING_SIGNALS):
            running = await self._commit.do(
                self._store.call_off, self._vo, kill.job, kill.attempt, self._hooks.wall_at(), self._manager
            )
            if not running:
                self._held.pop(key, None)
                self.wake()
                return True
        if held and held.launched and held.submission:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LAUNCH_WAIT_S):
                    await held.settled.wait()  # before that a signal might come between its note on disk and its first process
            if not held.settled.is_set():
                held.signals[kill.signal] = kill
                return True
        return await self._signal(kill)

    async def _signal(self, kill: Kill) -> bool:
        if kill.is_unknown:
            self._hooks.told_unknown(kill.job, kill.attempt)
        try:
            await self._hooks.signal(kill.job, kill.attempt, kill.signal, kill.tree)
        except XosError as error:
            logger.info("signal %d to %s.%d: %s", kill.signal, kill.job, kill.attempt, error)
            return False
        return True

    # ---- launching

    def _exited(self) -> set[Key]:
        return {key for key, held in self._held.items() if held.has_exited}

    def _running_count(self) -> int:
        return len([held for held in self._held.values() if held.launched and not held.has_exited])

    async def _launch_forever(self) -> None:
        while True:
            if not (self._pending and await self._launch_next()):
                self._wake_launch.clear()
                await self._wake_launch.wait()

    async def _launch_next(self) -> bool:
        """Launch what has a slot, and tell whether there was any."""
        capacity = self._hooks.capacity()
        free = capacity.slots - self._running_count()
        if batch := self._for_free_slots(free):
            self._exits_left = capacity.slots // 2
            self._has_room.clear()
            await self._launch_all(batch)
            if self._works_by_slices and self._exits_left > 0:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(SLICE_S):
                        await self._has_room.wait()
        elif batch := self._for_lent_slots(capacity, free):
            await self._launch_all(batch)
        return bool(batch)

    def _launchable(self) -> list[Key]:
        """Return the line without the attempts that wait for the lease."""
        has_expired = self._has_lease_expired
        return [key for key in self._pending if (held := self._held.get(key)) and not (held.leased and has_expired)]

    def _for_free_slots(self, free: int) -> list[Key]:
        """Take up to `free` attempts out of the line, fairly between their users."""
        if free <= 0:
            return []
        line = self._launchable()
        users = [self._held[key].user for key in line]
        if len(line) > free and len(set(users)) > 1:
            running = (held.user for held in self._held.values() if held.launched and not held.has_exited)
            batch = [line[place] for place in next_on_node(users, running, free)]
        else:
            batch = line[:free]
        taken = set(batch)
        self._pending = deque(key for key in self._pending if key in self._held and key not in taken)
        return batch

    def _for_lent_slots(self, capacity: Capacity, free: int) -> list[Key]:
        """Take the first one out of the line that may have the slot of a job which starts jobs."""
        for key in self._launchable() if capacity.drivers else ():
            held = self._held.get(key)
            if (
                held is not None
                and held.submission is not None
                and free + lent_to(held.submission.spec.depth, capacity.drivers) > 0
            ):
                self._pending.remove(key)
                return [key]
        return []

    async def _launch_all(self, batch: list[Key]) -> None:
        noted = [key for key in batch if key in self._held and self._held[key].handed]
        rest = [key for key in batch if key in self._held and not self._held[key].handed]
        if rest:
            noted += await despite_full_disk(lambda: self._commit.do(self._store.hand_over, rest, self._life), "the start of jobs")
        for key in noted:
            held = self._held.get(key)
            if held is not None and held.submission is not None:
                held.handed = held.launched = True
                self._spawn(self._launch(key, held, held.submission))

    async def _launch(self, key: Key, held: _Held, submission: Submission) -> None:
        try:
            held.started_at = await self._start(submission, key[1])
        except XosError as error:
            refusal = {"refused": error.code} | {key: one for key, one in error.to_wire().items() if key in (EVERYWHERE, LASTING)}
            end = Ended(*key, Cause.REFUSED, error.line()[: model.REASON_CHARS_MAX], refusal)
            held.settled.set()  # no further signal is acknowledged
            if not held.signals.keys().isdisjoint(model.STOPPING_SIGNALS):  # else another node would start it
                end = Ended(*key, Cause.KILLED, "killed before it started")
            await despite_full_disk(lambda: self._record_ends([end]), "the record of a refused start")
            return
        finally:
            held.settled.set()
        for kill in held.signals.values():
            await self._signal(kill)

    async def _start(self, submission: Submission, attempt: int) -> float:
        """Launch an attempt. A full disk at any step is a refusal, after which the manager tries again; it must not end the daemon."""
        try:
            return await self._hooks.launch(submission, attempt)
        except OSError as error:
            if (full := as_disk_full(error)) is None:
                raise
            raise full from error

    # ---- reports

    async def _report_forever(self) -> None:
        pace = Pace(GATHER_S)
        while True:
            await pace.wait()
            sent_s = asyncio.get_running_loop().time()
            self._wake_report.clear()
            if self._pending:
                self._wake_launch.set()  # room that was kept for another VO may be free by now
            try:
                more = await despite_full_disk(self._report_once, "the report to the job manager")
            except (Unreachable, model.BadMessage) as error:
                logger.debug("report: %s", error)
                await asyncio.sleep(model.BEAT_S / 2)  # no manager right now: ask again soon, but not in a storm
                continue
            if not more:
                is_busy = self._held or self._wanted or self._has_held_room
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(model.BEAT_S if is_busy else model.IDLE_BEAT_S):
                        await self._wake_report.wait()
                await self._wait_for_short_line(sent_s + REFILL_S)

    async def _wait_for_short_line(self, until_s: float) -> None:
        """Wait while the node has enough tasks in its line, at most until a time of the event loop."""

        def has_enough() -> bool:
            return self._works_by_slices and len(self._pending) > REFILL_SHARE * self._line_places and not self._announcing

        if has_enough():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(until_s):
                    while has_enough():
                        self._wake_report.clear()
                        await self._wake_report.wait()

    async def _report_once(self) -> bool:
        """Send one report; return whether more waits in the outbox."""
        ended = await self._look_for_ends()
        offers = self._hooks.may_offer()
        report, announcing = self._report(ended, offers=offers), list(self._announcing)
        raw = await self._port.ask_manager(subjects.beat(self._node), encode(report), REPORT_S_MAX)
        now_s, now_at = self._hooks.clock_s(), self._hooks.wall_at()
        reply = decode(raw, ReportReply)
        known = reply.fence == self._store.fence(self._fence_name)
        if not known and not await self._commit.do(self._store.raise_fence, self._fence_name, reply.fence):
            return False  # an older manager than one that we heard of
        silences = reply.anchors or [0.0] * len(report.anchors)  # a manager of an earlier release does not say
        self._hooks.told_anchors(report.clock_s, dict(zip(report.anchors, silences, strict=False)))
        await self._take_verdict(report, reply)
        self._compare_clocks(reply, now_s, now_at, now_s - report.clock_s)
        self._manager_moves, self._wanted, self._preempt = reply.moves, reply.wanted, reply.preempt
        self.failing_members, self.is_asked_to_leave = reply.failing, reply.leave
        self._teller.hear(reply)
        if reply.held or self._has_held_room:
            self._has_held_room = bool(reply.held)
            self._hooks.told_held(reply.held)
        for waiting in () if reply.want_facts else announcing:
            waiting.set()
        self._is_in_dialogue, self._replied_s = now_s - self._replied_s < model.AWAY_S, now_s
        self.manager_credits_freezes, self.manager_knows_programs = reply.credits_freezes, reply.knows_programs
        if reply.acks:
            await self._commit.do_lightly(self._store.acknowledge, self._vo, reply.acks)
        leaves = self._hooks.draining() and bool(reply.acks)  # `wait_idle` waits for a look at what is left
        withheld = not offers and (not self._is_in_dialogue or self._hooks.may_offer())
        return leaves or withheld or reply.want_facts or len(report.ended) == model.REPORT_ENDED_MAX

    def _compare_clocks(self, reply: ReportReply, now_s: float, now_at: float, took_s: float) -> None:
        """Learn from an answer that came at `now_s`, and took so long, how our clock differs from the manager's, and what most clocks say."""
        if not reply.now_at or took_s > COMPARED_S_MAX:
            return
        theirs_at = reply.now_at + took_s / 2
        self._ahead = (reply.fence, now_at - theirs_at)
        if reply.ahead_s is not None:
            self._hooks.told_time(theirs_at + reply.ahead_s, now_s)

    async def _look_for_ends(self) -> list[Ended]:
        """Return the outbox. Where nothing is held and nothing was told of since it was empty, it is not asked at each beat."""
        now_s = self._hooks.clock_s()
        if not self._held and now_s - self._empty_s < OUTBOX_LOOK_S:
            return []
        self._empty_s = now_s
        ended = await self._commit.do(self._store.outbox, self._vo, model.REPORT_ENDED_MAX, self._manager)
        if ended or self._held:
            self._empty_s = -math.inf
        elif self._empty_s == now_s:  # else something ended while the store was asked
            self._idle.set()
        return ended

    def _report(self, ended: list[Ended], *, offers: bool) -> Report:
        told = self._teller.tell(*self._hooks.facts(), self._hooks.card, self._hooks.clock_s())
        capacity = self._hooks.capacity()
        slots = capacity.slots if offers else 0
        ahead = self._line_places = min(slots, AHEAD_MAX)
        if slots:  # the manager counts an attempt until its end. The bound keeps an outage from piling up unsynced results
            slots += min(len(self._exited() - {(end.job, end.attempt) for end in ended}), AHEAD_MAX)
        return Report(
            node=self._node,
            store=self._store.store_id,
            clock_id=self._clock_id,
            clock_s=self._hooks.clock_s(),
            capacity=msgspec.structs.replace(capacity, slots=slots + ahead, ahead=ahead),
            draining=self._hooks.draining(),
            facts_id=told.facts_id,
            facts=told.facts,
            changes=told.changes,
            live=[
                Live(job, number, held.started_at, self._hooks.frozen_s(job, number), self._hooks.save_s(job, number))
                for (job, number), held in self._held.items()
            ],
            ended=ended,
            ahead=self._ahead,
            book=self._hooks.book(),
            fence=self._store.fence(self._fence_name),
            anchors=self._hooks.anchors(),
            freezes=self._hooks.fence.can_freeze,
        )

    # ---- leases

    @property
    def lease_ends_s(self) -> float:
        """Until when the manager starts none of this node's jobs elsewhere, by `Hooks.clock_s`."""
        return self._contact_s + model.LEASE_S

    @property
    def _has_lease_expired(self) -> bool:
        return self._hooks.clock_s() > self.lease_ends_s

    def _leased(self) -> list[Key]:
        return [key for key, held in self._held.items() if held.leased and not held.is_given_up]

    def _hear(self, clock_s: float) -> None:
        """The manager knew at `clock_s` of our clock that we live: it does not start our jobs elsewhere for LEASE_S."""
        if clock_s > self._contact_s:
            self._contact_s = clock_s
            if leased := self._leased():
                self._contact.save(clock_s)
                self._hooks.fence.renew(leased, self.lease_ends_s)

    async def _take_verdict(self, report: Report, reply: ReportReply) -> None:
        """Renew the lease. If it had expired, the superseded attempts are given up first, on disk, and the others continue."""
        async with self._judging:
            if self._has_lease_expired:
                listed = {(one.job, one.attempt) for one in report.live} if reply.superseded is None else set(reply.superseded)
                await self.give_up([key for key in self._leased() if key in listed], self._cut_off)
                self._wake_launch.set()
            self._hear(report.clock_s)
            if not self._has_lease_expired:  # the machine may have slept since the report
                await self._hooks.fence.thaw(self._leased())

    @property
    def _cut_off(self) -> str:
        return f"node {self._node} lost contact with the job manager"

    async def _fence_forever(self) -> None:
        prune_s = -math.inf
        while True:
            await asyncio.sleep(FENCE_LOOK_S if self._held else IDLE_LOOK_S)
            await despite_full_disk(self._fence, "the fencing of jobs")
            if self._hooks.clock_s() - prune_s > PRUNE_S:
                prune_s = -math.inf if await self._prune() else self._hooks.clock_s()

    async def _prune(self) -> bool:
        """Drop some old attempts from the store, and tell whether there are more."""
        try:
            return await self._commit.do_lightly(self._store.prune, self._hooks.wall_at()) == PRUNE_ROWS_MAX
        except StoreBroken as error:  # a full disk must not stop the fencing
            logger.warning("old attempts are not deleted yet: %s", error)
            return False

    async def _fence(self) -> None:
        """Freeze what others may start again, if the manager was not heard of for too long."""
        async with self._judging:
            if self._has_lease_expired and (leased := self._leased()):
                self._hooks.fence.renew(leased, self.lease_ends_s)  # for attempts that were adopted from jobd since
                doomed = await self._hooks.fence.freeze(leased, is_manager_down=self._hooks.is_connected())
                for why in sorted(set(doomed.values())):
                    await self.give_up([key for key in doomed if doomed[key] == why], f"{self._cut_off}, and {why}")
            await self._kill_given_up([key for key, held in self._held.items() if held.is_given_up], self._cut_off)

    async def give_up(self, keys: list[Key], why: str, *, by_user: bool = False) -> None:
        """Kill attempts and report them as lost, so that the manager starts them again if their users allow that.

        Attempts that are given up `by_user` are reported as killed, and never start again.
        """
        if not keys:
            return
        running = await self._commit.do(self._store.mark_fenced, keys, why, self._hooks.wall_at(), by_user)
        for key in keys:
            if key not in running:
                self._held.pop(key, None)
            elif key in self._held:
                self._held[key].is_given_up = True
        await self._kill_given_up(running, why)

    async def _kill_given_up(self, keys: list[Key], why: str) -> None:
        waiting = [key for key in keys if key in self._held and not self._held[key].launched]
        for key in waiting:
            del self._held[key]
        if waiting:  # noted as handed over and not yet given to jobd: a kill would find nothing, and then it would start
            lost = [Ended(*key, Cause.LOST, why) for key in waiting]
            await self._commit.do(self._store.ended, lost, self._hooks.wall_at())
        if keys:
            await self._hooks.fence.kill(keys)
