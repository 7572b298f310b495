"""The manager's pass over its queue: which waiting job starts on which node. Pure; the machine writes the rows."""

from __future__ import annotations

import itertools
import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from xtreemos.aem.detached.model import Live
from xtreemos.aem.detached_options import Parts
from xtreemos.aem.manager.events import Effect
from xtreemos.aem.manager.scheduling.backfill import CANDIDATES_MAX, Claims
from xtreemos.aem.manager.scheduling.cap_enforcement import CapEnforcement
from xtreemos.aem.manager.scheduling.checkpoint_gap_filling import GapFilling
from xtreemos.aem.manager.scheduling.checkpoint_preemption import Preemption, offers_of
from xtreemos.aem.manager.scheduling.estimate_timeout import EstimateTimeout
from xtreemos.aem.manager.scheduling.forecast import Clock
from xtreemos.aem.manager.scheduling.foreground_queue import ForegroundQueue
from xtreemos.aem.manager.scheduling.node_blocklist import NodeBlocklist
from xtreemos.aem.manager.scheduling.parallel_start import ParallelStarts
from xtreemos.aem.manager.scheduling.pool_demand import PoolDemand
from xtreemos.aem.manager.scheduling.prefetch import TaskPrefetch
from xtreemos.aem.manager.scheduling.shortlist import Shortlist, shortlist
from xtreemos.aem.manager.scheduling.start_estimate import StartEstimates
from xtreemos.aem.manager.state import parallel
from xtreemos.aem.manager.state.dependencies import Gates
from xtreemos.aem.manager.state.node_index import NodeTable
from xtreemos.aem.manager.state.personal_nodes import PersonalNodes
from xtreemos.aem.manager.state.placement import Job, Kept, NodeView, choose, demand_on
from xtreemos.aem.scheduling.fairshare import Accounts
from xtreemos.aem.scheduling.model import NOTHING, Request, Resources
from xtreemos.aem.scheduling.queue import FairQueue, Waiting
from xtreemos.aem.scheduling.tenants import Wanted
from xtreemos.foundation import releases

Put = Callable[[Job, NodeView, int, bool], None]
"""Places a detached job on a node. The number tells how many nodes could have taken the job, and the flag is `Row.fills`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """The parts of the manager's machine that the scheduler uses."""

    table: NodeTable
    personal: PersonalNodes
    accounts: Accounts
    gates: Gates
    live_nodes: Callable[[], Mapping[str, NodeView]]
    room_elsewhere: Callable[[Job], int]
    send: Callable[[Effect], None]
    preempt_s: Callable[[], float | None]
    now_s: Callable[[], float]
    now_at: Callable[[], float]


@dataclass(slots=True)
class _Blocked:
    """The large jobs that have found no room in one pass, in the order of service, and their number by user."""

    jobs: list[Job] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)


class Scheduler:
    """The queue of one VO, and all state that decides its placements. A new manager starts with an empty one."""

    def __init__(self, context: Context) -> None:
        self._context, self._now_s = context, context.now_s
        self._table, self._personal, self._accounts = context.table, context.personal, context.accounts
        self.queue = FairQueue[Job](self._accounts.priority, lambda job: job.request.is_preempted)
        self.starting = ParallelStarts()
        self._ahead, self._shortage = TaskPrefetch(), parallel.Shortage(self._table)
        self._claims = Claims(self._accounts, context.send, lambda: Clock(context.now_s(), context.now_at()))
        self.failing, self._capping = NodeBlocklist(), CapEnforcement(self._accounts)
        self._patience = EstimateTimeout(self._accounts)
        self.turns = ForegroundQueue(self.queue, self._claims, self.starting, self._capping.why_waiting)
        self.preemption = Preemption(self._accounts, self.queue, self._claims, context.gates, context.preempt_s)
        self.gaps = GapFilling(self._claims, context.preempt_s)
        self.outlook = StartEstimates(self.queue, self._claims, self._accounts, context.live_nodes)
        self.pools = PoolDemand(self._lines_for_nodes)
        self._is_pool_stale = True

    def _lines_for_nodes(self) -> Iterable[Sequence[Job]]:
        """Yield the lines whose jobs a further node could start."""
        for line in self.queue.lines():
            job = line[0]
            is_barred = job.hours_reason or self._capping.why_waiting(job) or self._accounts.is_spent(job.user, job.part.resources)
            if self.queue.is_blocked(job) and not is_barred:
                yield line

    def _shortlist(self, job: Job, request: Request, nodes: Mapping[str, NodeView], kept: Kept) -> Shortlist:
        if not self._table.is_large:
            return Shortlist(nodes)
        return shortlist(self._table, job, request, kept=kept, now_s=self._now_s(), ahead=self._ahead.slots)

    def _too_few(self, job: Job, parts: Parts, nodes: Mapping[str, NodeView], kept: Kept) -> Waiting | None:
        part, elsewhere = job.part, self._context.room_elsewhere(job)

        def here() -> Mapping[str, NodeView]:
            return self._shortlist(job, part, nodes, kept).nodes

        def why() -> str:
            return parallel.why_too_few(parts.count, elsewhere, parallel.part_verdicts(job, here(), kept))

        is_countable = self._table.is_large and not (job.is_foreground or part.is_pinned)
        if is_countable and (awaited := self._shortage.awaited(part, parts.count - elsewhere, kept)) is not None:
            return Waiting(why, lambda: awaited)
        return parallel.too_few(job, parts, here(), kept, elsewhere=elsewhere)

    def choose(self, job: Job, nodes: Mapping[str, NodeView], leaves_s: float = math.inf) -> tuple[NodeView, int] | Waiting:
        """Return the node for a job and how many fit, or why the job has to wait. For `leaves_s` see `Claims.against`."""
        if reason := job.hours_reason:
            return Waiting(lambda: reason)
        if capped := self._capping.why_waiting(job):
            return Waiting(lambda: f"waiting: {capped}")
        return self._choose_node(job, nodes, leaves_s)

    def _could_start(self, job: Job) -> bool:
        """Tell whether a job waits only for caps and for room."""
        if job.hours_reason or self._accounts.is_spent(job.user, job.part.resources):
            return False
        found = self._choose_node(job, self._context.live_nodes())
        return not isinstance(found, Waiting) or found.is_for_room

    def _choose_node(self, job: Job, nodes: Mapping[str, NodeView], leaves_s: float = math.inf) -> tuple[NodeView, int] | Waiting:
        self.failing.steer(job, nodes, self._now_s())
        kept = self._claims.against(job, nodes, leaves_s=leaves_s)
        if job.parts is not None and (waiting := self._too_few(job, job.parts, nodes, kept)) is not None:
            return waiting
        few = self._shortlist(job, job.request, nodes, kept)
        found = choose(job, self._personal.beside(job, few.nodes), self._now_s(), ahead=self._ahead.slots, kept=kept, full=few.full)
        if isinstance(found, Waiting) and self._patience.is_overdue(job):
            few = self._shortlist(job, job.request._replace(is_overdue=True), nodes, kept)
            return choose(job, self._personal.beside(job, few.nodes), self._now_s(), kept=kept, is_overdue=True, full=few.full)
        return found

    def _choose_in_turn(self, job: Job, nodes: Mapping[str, NodeView], blocked: _Blocked) -> tuple[NodeView, int] | Waiting:
        """Choose a node, unless room must first be kept there for one of the jobs that were `blocked` earlier in this pass."""
        found = self.choose(job, nodes)
        while (
            blocked.jobs
            and not isinstance(found, Waiting)
            and not found[0].member
            and self._claims.protect(blocked.jobs, job, found[0], nodes)
        ):
            found = self.choose(job, nodes)
        if isinstance(found, Waiting) and blocked.counts[job.user] < CANDIDATES_MAX and job.is_large and found.is_for_room:
            blocked.jobs.append(job)
            blocked.counts[job.user] += 1
        if isinstance(found, Waiting):
            self._capping.protect(job, self._could_start)
        return found

    def _for_gaps(self, line: Sequence[Job], nodes: Mapping[str, NodeView]) -> list[Job]:
        """Return the later jobs of a line that are short enough for more gaps, unless even the shortest has no room."""
        shorter = self._claims.shorter(line)
        return [] if not shorter or isinstance(self.choose(shorter[-1], nodes), Waiting) else shorter

    def place(self, put: Put) -> None:
        """Start all waiting jobs that fit, in the order of service."""
        nodes = self._context.live_nodes()
        if self._is_pool_stale:
            self._is_pool_stale = False
            self._accounts.set_pool(sum((node.size() for node in nodes.values()), NOTHING))
        self._capping.review(self.queue.lines(), self._could_start, self._now_s())
        self._claims.review(nodes, lambda job: job in self.queue and not self._capping.why_waiting(job))
        self._shortage.forget()
        self.outlook.forget()
        for job in self._claims.waiting():
            if job in self.queue and not isinstance(found := self.choose(job, nodes), Waiting):  # else it rests
                self.queue.serve(job)
                self._put(put, job, *found)
        blocked = _Blocked()
        served = self.queue.place(lambda job: self._choose_in_turn(job, nodes, blocked), lambda line: self._for_gaps(line, nodes))
        for job, (node, among) in served:
            self._put(put, job, node, among)
        unclaimed = ((job, node) for job, node in self.gaps.fillers() if node.name in nodes and not self._claims.on(node.name))
        for job, node in itertools.islice(unclaimed, CANDIDATES_MAX):  # only a claim makes a filler leave
            self._claims.protect(blocked.jobs, job, node, nodes)
        if self._claims.has_gaps and self._context.preempt_s():
            self._fill_gaps(put, nodes)

    def _fill_gaps(self, put: Put, nodes: Mapping[str, NodeView]) -> None:
        """Give the kept room that is still free to the jobs that can be preempted, one of each line in turn."""
        lines = deque(self.queue.lines_for_room())
        while lines:
            line = lines.popleft()
            if not line or not self.preemption.may_stop(job := line[0]) or job in self._claims:
                continue
            found = self.choose(job, nodes, self.gaps.least_gap_s(job, self._now_s()))
            if not isinstance(found, Waiting) and releases.can(releases.of_node(found[0].facts), releases.Feature.PREEMPTION):
                self.queue.serve(job)
                self._put(put, job, *found, fills=True)
                lines.append(line)

    def to_preempt(self, node: NodeView, live: Sequence[Live]) -> list[tuple[str, int]]:
        """Take the offers of a node's report, and return `ReportReply.preempt`."""
        offers = offers_of(node, live)
        leaving = self.preemption.reported(node, offers) + self.gaps.reported(node, offers)
        return [(job.row.job, job.row.attempt) for job in leaving]

    def demand_on(self, node: NodeView) -> tuple[Wanted, ...]:
        """Return the jobs that wait for a node. The node gathers room only for the first, so that is the one that claims it."""
        lines: Iterable[Sequence[Job]] = self.queue.lines_for_room()
        if (large := self._claims.claimant(node.name)) is not None:
            lines = sorted(lines, key=lambda line: line[0] is not large)
        lines = itertools.chain(([job] for job in self.starting.bound_for(node)), lines)
        return demand_on(node, lines, lambda job: self._claims.against(job, self._table.nodes, only=node.name))

    def _put(self, put: Put, job: Job, node: NodeView, among: int, *, fills: bool = False) -> None:
        kept: Kept = {}
        self._capping.placed(job)
        if job.parts is not None:
            nodes = self._context.live_nodes()
            kept = self._claims.against(job, nodes)
            candidates = {**self._shortlist(job, job.part, nodes, kept).nodes, node.name: node}
            self.starting.book(job, node, candidates, kept, self._now_s())
        if job.is_foreground:
            self.turns.grant(job, node, (name for name in kept if job not in self._table.nodes[name].parts))
            self._claims.granted(job, node)
            return
        put(job, node, among, fills)
        self._claims.placed(job)
        self._patience.placed(job, self._now_s())

    @property
    def is_idle(self) -> bool:
        """Whether a pass has nothing to do. A claim outlasts the hold or the end of its job until the next pass."""
        return not (len(self.queue) or len(self._claims) or len(self._capping))

    def why_not_longer(self, job: Job, wanted: Request) -> str:
        """See `Claims.why_not_longer`."""
        node = self._table.nodes.get(job.row.node)
        return "" if node is None else self._claims.why_not_longer(job, wanted, node)

    def is_short(self, job: Job) -> bool:
        """Tell whether a job is expected to end within seconds."""
        return self._ahead.is_short(job)

    def note_new_node(self) -> None:
        """Count the nodes' sizes again before the next pass."""
        self._is_pool_stale = True

    def look_at_clock(self, nodes: Iterable[NodeView]) -> None:
        """Let bookings and observations expire. `nodes` are all nodes, live or not."""
        now_s, self._is_pool_stale = self._now_s(), True
        self.turns.expire(now_s)
        self.starting.expire(now_s)
        self._ahead.forget_old(now_s)
        self.failing.review(self._table.nodes.values(), now_s)
        self._patience.review(self.queue.lines(), nodes, now_s)

    def forget_node(self, name: str) -> None:
        """Forget a removed node, so that a later machine of its name starts afresh."""
        self.failing.forget_node(name)
        self.gaps.forget_node(name)

    def ended(self, job: Job, record: Mapping[str, Any]) -> None:
        """Learn from the exit record of an attempt that is still placed."""
        self._ahead.ended(job, record, self._now_s())
        self.failing.ended(job, record, self._now_s())

    def left_node(self, job: Job) -> None:
        """Free the bookings of an attempt that is over."""
        self.starting.release(job)

    def parts_started(self, job: Job) -> None:
        """Note that all parts of a detached job have started."""
        self._claims.started(job)
        self.starting.started(job, self._now_s())

    def parts_found_no_room(self, job: Job) -> None:
        """Note that a detached parallel job returns to the queue after a rest."""
        self._claims.parts_found_no_room(job, self._now_s())

    def charged_on(self, node: NodeView) -> dict[str, Resources]:
        """Return `ReportReply.held` for a node."""
        return self._claims.charged_on(node)

    def why(self, job: Job) -> str:
        """Return why a job waits in the queue; of a job that rests, only where room is kept for it."""
        return self.queue.why(job) + self._claims.why(job) + (self.preemption.why(job) if job in self.queue else "")
