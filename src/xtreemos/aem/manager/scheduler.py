"""The manager's pass over its queue: which waiting job starts on which node. Pure; the machine writes the rows."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from xtreemos.aem.manager import parallel
from xtreemos.aem.manager.after import Gates
from xtreemos.aem.manager.ahead import Ahead
from xtreemos.aem.manager.events import Effect
from xtreemos.aem.manager.holding import CANDIDATES_MAX, Holding
from xtreemos.aem.manager.patience import Patience
from xtreemos.aem.manager.personal import PersonalNodes
from xtreemos.aem.manager.placement import Job, NodeView, choose, demand_on
from xtreemos.aem.manager.preemption import Preemption
from xtreemos.aem.manager.shortlist import Shortlist, shortlist
from xtreemos.aem.manager.starting import Starting
from xtreemos.aem.manager.table import NodeTable
from xtreemos.aem.manager.turns import Turns
from xtreemos.aem.scheduling.fairshare import Accounts
from xtreemos.aem.scheduling.model import NOTHING, Request, Resources
from xtreemos.aem.scheduling.queue import FairQueue, Waiting
from xtreemos.aem.scheduling.tenants import Wanted

Put = Callable[[Job, NodeView, int], None]
"""Places a detached job on a node. The number tells how many nodes could have taken the job."""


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


class Scheduler:
    """The queue of one VO, and all state that decides its placements. A new manager starts with an empty one."""

    def __init__(self, context: Context) -> None:
        self._context, self._now_s = context, context.now_s
        self._table, self._personal, self._accounts = context.table, context.personal, context.accounts
        self.queue = FairQueue[Job](self._accounts.priority, lambda job: job.request.is_preempted)
        self.starting = Starting()
        self._ahead = Ahead()
        self._holding = Holding(self._accounts, context.send)
        self._patience = Patience(self._accounts)
        self.turns = Turns(self.queue, self._holding, self.starting)
        self.preemption = Preemption(self._accounts, self.queue, self._holding, context.gates, context.preempt_s)
        self._is_pool_stale = True

    def _shortlist(self, job: Job, request: Request, nodes: Mapping[str, NodeView], held: Mapping[str, Job]) -> Shortlist:
        if not self._table.is_large:
            return Shortlist(nodes)
        return shortlist(self._table, job, request, held=held, now_s=self._now_s(), ahead=self._ahead.slots)

    def choose(self, job: Job, nodes: Mapping[str, NodeView]) -> tuple[NodeView, int] | Waiting:
        """Return the node for a job and how many fit, or why the job has to wait."""
        if reason := job.hours_reason:
            return Waiting(lambda: reason)
        held = self._holding.against(job, nodes)
        if job.parts is not None:
            here, elsewhere = self._shortlist(job, job.part, nodes, held).nodes, self._context.room_elsewhere(job)
            if (waiting := parallel.too_few(job, job.parts, here, held, elsewhere=elsewhere)) is not None:
                return waiting
        few = self._shortlist(job, job.request, nodes, held)
        found = choose(job, self._personal.beside(job, few.nodes), self._now_s(), ahead=self._ahead.slots, held=held, full=few.full)
        if isinstance(found, Waiting) and self._patience.is_overdue(job):
            few = self._shortlist(job, job.request._replace(is_overdue=True), nodes, held)
            return choose(job, self._personal.beside(job, few.nodes), self._now_s(), held=held, is_overdue=True, full=few.full)
        return found

    def _choose_in_turn(self, job: Job, nodes: Mapping[str, NodeView], blocked: list[Job]) -> tuple[NodeView, int] | Waiting:
        """Choose a node, unless it must first be held for one of the jobs that were `blocked` earlier in this pass."""
        found = self.choose(job, nodes)
        while (
            blocked
            and not isinstance(found, Waiting)
            and not found[0].member
            and self._holding.protect(blocked, job, found[0], nodes, self._now_s())
        ):
            found = self.choose(job, nodes)
        is_blocked = isinstance(found, Waiting) and job.is_large and found.is_for_room
        if is_blocked and sum(one.user == job.user for one in blocked) < CANDIDATES_MAX:
            blocked.append(job)
        return found

    def place(self, put: Put) -> None:
        """Start all waiting jobs that fit, in the order of service."""
        nodes = self._context.live_nodes()
        if self._is_pool_stale:
            self._is_pool_stale = False
            self._accounts.set_pool(sum((node.size() for node in nodes.values()), NOTHING))
        self._holding.review(nodes, self.queue.__contains__, self._now_s())
        for job in self._holding.waiting():
            if job in self.queue and not isinstance(found := self.choose(job, nodes), Waiting):  # else it rests
                self.queue.serve(job)
                self._put(put, job, *found)
        blocked: list[Job] = []
        for job, (node, among) in self.queue.place(lambda job: self._choose_in_turn(job, nodes, blocked)):
            self._put(put, job, node, among)

    def demand_on(self, node: NodeView) -> tuple[Wanted, ...]:
        """Return the jobs that wait for a node. The node gathers room only for the first, so that is the one for which it is held."""
        lines: Iterable[Sequence[Job]] = self.queue.lines_for_room()
        if (large := self._holding.held_for(node.name)) is not None:
            lines = sorted(lines, key=lambda line: line[0] is not large)
        lines = itertools.chain(([job] for job in self.starting.bound_for(node)), lines)
        return demand_on(node, lines, lambda job: self._holding.against(job, self._table.nodes, only=node.name))

    def _put(self, put: Put, job: Job, node: NodeView, among: int) -> None:
        held: Mapping[str, Job] = {}
        if job.parts is not None:
            nodes = self._context.live_nodes()
            held = self._holding.against(job, nodes)
            candidates = {**self._shortlist(job, job.part, nodes, held).nodes, node.name: node}
            self.starting.book(job, node, candidates, held, self._now_s())
        if job.is_foreground:
            self.turns.grant(job, node, (name for name in held if job not in self._table.nodes[name].parts))
            self._holding.granted(job, node)
            return
        put(job, node, among)
        self._holding.placed(job)
        self._patience.placed(job, self._now_s())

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
        self._patience.review(self.queue.lines(), nodes, now_s)

    def ended(self, job: Job, record: Mapping[str, Any]) -> None:
        """Learn from the exit record of an attempt that is still placed."""
        self._ahead.ended(job, record, self._now_s())

    def left_node(self, job: Job) -> None:
        """Free the bookings of an attempt that is over."""
        self.starting.release(job)

    def parts_started(self, job: Job) -> None:
        """Note that all parts of a detached job have started."""
        self._holding.started(job)
        self.starting.started(job, self._now_s())

    def parts_found_no_room(self, job: Job) -> None:
        """Note that a detached parallel job returns to the queue after a rest."""
        self._holding.parts_found_no_room(job, self._now_s())

    def charged_on(self, node: NodeView) -> dict[str, Resources]:
        """Return `ReportReply.held` for a node."""
        return self._holding.charged_on(node)

    def why(self, job: Job) -> str:
        """Return why a job waits in the queue; of a job that rests, only where room is kept for it."""
        return self.queue.why(job) + self._holding.why(job) + (self.preemption.why(job) if job in self.queue else "")
