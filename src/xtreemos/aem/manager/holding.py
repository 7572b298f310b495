"""Holds nodes for large and wide jobs, so that smaller ones cannot overtake them for ever. Pure, and decided anew by each manager.

A hold begins when a job whose turn it is fits nowhere and a later job is about to take room that it needs. On the nodes that are
expected to empty first, the job's request then counts as booked. Other jobs still start there if they fit beside it. A user has one
hold at a time, and so has a node. Nothing is planned, and nodes only meter holds: their reservations are in `scheduling.holds`.

Room that stays empty is added to its user's past use, and holds pause so that it stays within the user's share. It is added only when
a hold ends or an allowance is used up: a user who fell back in the order from the first minute would be passed by every idle user.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from xtreemos.aem.manager.events import AuditHold
from xtreemos.aem.manager.model import State
from xtreemos.aem.manager.placement import Job, NodeView
from xtreemos.aem.manager.starting import PARTS_START_S
from xtreemos.aem.scheduling.fairshare import Accounts
from xtreemos.aem.scheduling.fit import NAMES_SHOWN, fits
from xtreemos.aem.scheduling.holds import ASSUMED_S
from xtreemos.aem.scheduling.model import NOTHING, ONE_SLOT, Obstacle, Resources
from xtreemos.aem.scheduling.tenants import clipped, is_within

REVIEW_S: Final = 60.0
"""A hold moves to other nodes after this time if they are expected to have room in less than half the time."""
RETRY_S: Final = 5.0
"""A job for which no nodes could be held is not considered again before this."""
REST_S: Final = 10.0
"""A parallel job whose parts found no room keeps its hold during a rest that is shorter than this. Each rest is twice as long."""
CANDIDATES_MAX: Final = 8
"""A pass considers this many blocked jobs of one user for a hold, because each of them is judged again for every later placement."""
ALLOWED_S: Final = 2 * 3600.0
"""A user's holds may have to pause after this time. Each pause doubles it, so that the job starts in the end."""
AUDITED_S: Final = 60.0
"""Shorter holds are not audited, which bounds the records that one user can cause."""
FOREIGN_S: Final = 24 * 3600.0
"""Foreground jobs and those of other VOs are taken to last this long: the manager knows only their sum."""

Nodes = Mapping[str, NodeView]
_Wait = tuple[float, int]
"""The expected seconds until a node has room, and how many jobs must end before."""


@dataclass(slots=True, eq=False)
class _Claim:
    nodes: dict[str, None]
    """An ordered set: every report of a node looks into it."""
    until_s: float
    """When it is looked at again."""
    passed: dict[str, Resources] = field(default_factory=dict)
    """By node, the cores and memory of all foreground jobs that have started there during the hold."""
    starting_until_s: float = -math.inf
    """The hold of a parallel job lasts until then although the job is out of the queue."""
    empty: Resources = NOTHING
    """The held room that was free when the hold was last looked at."""
    uncharged: list[tuple[Resources, float]] = field(default_factory=list)
    """Values of `empty`, each with the seconds for which it has lasted."""
    rivals: set[str] = field(default_factory=set)
    """The users who have asked for nodes meanwhile."""
    uncharged_s: float = 0.0

    def count(self, seconds: float) -> None:
        """Note that the hold has lasted so much longer."""
        self.uncharged_s += seconds
        if self.uncharged and self.uncharged[-1][0] == self.empty:
            seconds += self.uncharged.pop()[1]
        self.uncharged.append((self.empty, seconds))

    def has_parents(self, nodes: Nodes) -> bool:
        """Tell whether jobs start jobs on any of the held nodes."""
        return any(any(nodes[name].capacity.drivers) for name in self.nodes if name in nodes)

    def lets_pass(self, job: Job, large: Job, node: NodeView) -> bool:
        """Tell whether a foreground job leaves the large job a slot now, and its cores and memory once the earlier jobs have ended."""
        if not job.is_foreground or job.parts is not None or node.verdict(job.request, extra=ONE_SLOT).refusal is not None:
            return False
        return is_within(self.passed.get(node.name, NOTHING) + job.request.resources + node.booking(large.part), node.size())


@dataclass(slots=True)
class _Allowance:
    """How long a user may keep room empty. Behind a job of many days, it would otherwise idle for all those days."""

    length_s: float = ALLOWED_S
    used_s: float = 0.0
    """By earlier holds whose jobs did not start."""
    pause_s: float = 0.0
    """The pause that those holds have earned."""
    paused_until_s: float = -math.inf

    def renew(self, now_s: float) -> None:
        """Begin the pause, if one is due, and the next allowance."""
        if self.pause_s:
            self.length_s, self.paused_until_s = 2 * self.length_s, now_s + self.pause_s
        self.used_s = self.pause_s = 0.0


def _empty(job: Job, held: Iterable[NodeView]) -> Resources:
    """Return the free room that a job's hold keeps from others."""
    wanted, states = job.part.resources, (node.state() for node in held)
    return sum((clipped(wanted, state.capacity - state.used) for state in states), NOTHING)


def _left_s(job: Job, now_s: float) -> float:
    """Guess how long a job will still run: as long again as it has run, at least ASSUMED_S, at most until its time limit."""
    age_s = now_s - job.placed_s
    guess_s = max(ASSUMED_S, age_s)
    return guess_s if job.request.wall_s is None else min(guess_s, max(0.0, job.request.wall_s - age_s))


def _wait(job: Job, node: NodeView, now_s: float) -> _Wait | None:
    """Return when a node would have room for a job, or for one of its parts, if nothing else started there; None: never."""
    request = job.part
    refusal = node.verdict(request).refusal
    if job.hours_reason or node.name in job.refused_by or (refusal is not None and refusal.obstacle is not Obstacle.FULL):
        return None
    has_guess = request.expected is not NOTHING  # else the expected needs of others are not in its way, and their end frees nothing
    ending = [
        (_left_s(one, now_s), one.booked if has_guess else one.request.resources)
        for one in node.jobs.values()
        if not (one.always or one.request.service)
    ]
    ending += [(ASSUMED_S, amount) for amount in node.parts.values()]
    if (ledger := node.capacity.ledger) is not None:
        ending.append((FOREIGN_S, ledger.used if has_guess else ledger.used - ledger.expected))
    ending.sort(key=lambda one: (one[0], -one[1].memory_bytes, -one[1].cpus))
    freed = list(itertools.accumulate((amount for _left, amount in ending), initial=NOTHING))
    count = bisect.bisect_left(freed, True, key=lambda amount: fits(request, node.state_with(NOTHING - amount)) is None)
    return None if count == len(freed) else (ending[count - 1][0] if count else 0.0, count)


def _waits(job: Job, nodes: Nodes, now_s: float) -> dict[str, _Wait]:
    """Return the nodes that can be emptied for a job, the quickest first."""
    found = sorted((wait, name) for name, node in nodes.items() if (wait := _wait(job, node, now_s)) is not None)
    return {name: wait for wait, name in found}


def _competes(job: Job, node: NodeView, blocked: Job) -> bool:
    """Tell whether a job that is about to start on a node takes room that a blocked job needs. Parts may start on any node."""
    if job.parts is not None:
        return True
    refusal = node.verdict(blocked.part).refusal
    if refusal is not None and refusal.obstacle is not Obstacle.FULL:
        return False
    return node.verdict(job.request, extra=node.booking(blocked.part)).refusal is not None


class Holding:
    """The holds of one VO."""

    def __init__(self, accounts: Accounts, audit: Callable[[AuditHold], None]) -> None:
        self._accounts = accounts
        self._audit = audit
        self._holds: dict[Job, _Claim] = {}
        self._denied: dict[Job, _Claim] = {}  # with the nodes for whose holds the job waits; no later job may hold those
        self._allowances: dict[tuple[str, bool], _Allowance] = defaultdict(_Allowance)
        """By user, so that a new submission gains nothing, and by whether the holds have several nodes."""
        self._reviewed_s = 0.0

    def _allowance(self, job: Job) -> _Allowance:
        return self._allowances[job.user, job.width > 1]

    def _charge(self, job: Job, hold: _Claim) -> None:
        for empty, seconds in hold.uncharged:
            self._accounts.charge_past(job.user, empty, seconds)
        if hold.uncharged_s >= AUDITED_S:
            self._audit(AuditHold(job.user, job.row.job, job.width, hold.uncharged_s))
        hold.uncharged, hold.uncharged_s, hold.rivals = [], 0.0, set()

    def _spend(self, job: Job, hold: _Claim) -> None:
        """Charge a hold whose job has not started. Its pause brings it down to the share, and a wide one to half of the time."""
        allowance, held_s = self._allowance(job), hold.uncharged_s
        due_s = self._accounts.due_after_s(job.user, hold.uncharged, hold.rivals)
        allowance.used_s += held_s
        allowance.pause_s += max(due_s - held_s, held_s if job.width > 1 else 0.0)
        self._charge(job, hold)
        if allowance.used_s >= allowance.length_s:
            allowance.renew(self._reviewed_s)

    def waiting(self) -> list[Job]:
        """Return the queued jobs that hold nodes. They are tried before all others."""
        return [job for job in self._holds if job.row.state is State.QUEUED]

    def held_for(self, node: str) -> Job | None:
        """Return the queued job for which a node is held."""
        return next((job for job in self.waiting() if node in self._holds[job].nodes), None)

    def charged_on(self, node: NodeView) -> dict[str, Resources]:
        """Return, by user, what a node's hold costs now. Empty memory or slots cost their fraction of the cores, if those are free."""
        if not self._holds or (job := self.held_for(node.name)) is None:
            return {}
        empty, size, state = _empty(job, [node]), node.size(), node.state()
        fraction = max(empty.memory_bytes / max(1, size.memory_bytes), empty.slots / max(1, size.slots))
        cpus = min(max(empty.cpus, fraction * state.cores), max(0.0, state.capacity.cpus - state.used.cpus))
        return {job.user: Resources(cpus, empty.memory_bytes, gpus=empty.gpus)}

    def why(self, job: Job) -> str:
        """Return what a job's reason for waiting gains by its hold; "" if it has none."""
        if (hold := self._holds.get(job)) is None:
            return ""
        more = len(hold.nodes) - NAMES_SHOWN
        names = ", ".join(itertools.islice(hold.nodes, NAMES_SHOWN)) + (f" and {more} more" if more > 0 else "")
        return f"; room is held for it on {names}"

    def against(self, job: Job, nodes: Nodes, only: str = "") -> dict[str, Job]:
        """Return the nodes on which a job must leave room, and for which job. `only`: no other node is of interest.

        A reservation is a promise, and a job that is kept alive gets its room back. A child passes a hold if jobs start jobs on any
        of its nodes, because a queued job may be waiting for the child's parent. A user who runs nothing and comes earlier in the order
        of service passes, too, since a hold may last as long as the longest job.
        """
        if not self._holds or job.request.reservation or (job.always and job.row.restarts):
            return {}
        for hold in self._holds.values():
            hold.rivals.add(job.user)
        accounts, is_idle = self._accounts, not self._accounts.held(job.user).slots
        return {
            name: other
            for other, hold in self._holds.items()
            if other is not job
            and other.row.state is State.QUEUED  # else its parts are booked
            and not (is_idle and accounts.priority(job.user) < accounts.priority(other.user))
            and not (job.request.depth and hold.has_parents(nodes))
            for name in ([only] if only else hold.nodes)
            if name in hold.nodes and name in nodes and not hold.lets_pass(job, other, nodes[name])
        }

    def protect(self, blocked: Iterable[Job], job: Job, node: NodeView, nodes: Nodes, now_s: float) -> bool:
        """Hold nodes for the `blocked` jobs, in their order, which `job` would overtake on `node`. Tell whether a hold is new."""
        users, count, wanted = {one.user for one in self.waiting()}, len(self._holds), set[str]()
        for one in blocked:
            if one.user in users or now_s < self._allowance(one).paused_until_s:
                continue
            if self._accounts.is_spent(one.user, one.part.resources):
                continue
            if one not in self._denied and _competes(job, node, one):
                waits = _waits(one, nodes, now_s)
                if chosen := self._first_free(one, (name for name in waits if name not in wanted)):
                    empty = _empty(one, (nodes[name] for name in chosen))
                    self._holds[one] = _Claim(dict.fromkeys(chosen), now_s + REVIEW_S, empty=empty)
                    users.add(one.user)
                else:
                    self._denied[one] = _Claim(dict.fromkeys(waits) if len(waits) >= one.width else {}, now_s + RETRY_S)
            if one in self._denied:
                wanted.update(self._denied[one].nodes)
        return len(self._holds) > count

    def may_claim(self, job: Job, node: str) -> bool:
        """Tell whether a node is held for no other job, unless that job's user comes later in the order. A spent budget claims none."""
        if self._accounts.is_spent(job.user, job.part.resources):
            return False
        other = self.held_for(node)
        return other is None or other is job or self._accounts.priority(job.user) < self._accounts.priority(other.user)

    def claim(self, job: Job, node: str) -> None:
        """Hold the node on which jobs are preempted for a job, until `started` is called."""
        if (other := self.held_for(node)) is not None:
            self._charge(other, self._holds.pop(other))
        self._holds[job] = _Claim({node: None}, math.inf)

    def _first_free(self, job: Job, names: Iterable[str]) -> list[str]:
        """Return as many of these nodes as a job needs, among those that no other job holds; [] if there are too few."""
        taken = {name for other, hold in self._holds.items() if other is not job for name in hold.nodes}
        chosen = [name for name in names if name not in taken][: job.width]
        return chosen if len(chosen) == job.width else []

    def granted(self, job: Job, node: NodeView) -> None:
        """Note that a foreground job has got its turn on a node."""
        self.started(job)
        for hold in self._holds.values():
            if node.name in hold.nodes:
                hold.passed[node.name] = hold.passed.get(node.name, NOTHING) + job.request.resources - ONE_SLOT

    def placed(self, job: Job) -> None:
        """End the hold of a job that got its node. A parallel job keeps it, because it returns if its parts find no room."""
        if job.parts is None:
            self.started(job)
        elif (hold := self._holds.get(job)) is not None:
            hold.starting_until_s = job.placed_s + PARTS_START_S

    def started(self, job: Job) -> None:
        """End the hold of a job that has got all its room."""
        if (hold := self._holds.pop(job, None)) is not None:
            self._denied.clear()
            self._charge(job, hold)
            self._allowance(job).length_s = ALLOWED_S

    def parts_found_no_room(self, job: Job, now_s: float) -> None:
        """Keep the hold of a parallel job that is about to rest for `job.rest_s`, or smaller jobs would fill its nodes meanwhile."""
        if (hold := self._holds.get(job)) is not None:
            hold.starting_until_s = now_s + REST_S if job.rest_s < REST_S else now_s

    def review(self, nodes: Nodes, is_queued: Callable[[Job], bool], now_s: float) -> None:
        """End the holds that serve no job any more or have lasted too long, and move those whose nodes are gone or slow to empty."""
        self._denied = {job: claim for job, claim in self._denied.items() if now_s < claim.until_s}
        passed_s, self._reviewed_s = now_s - self._reviewed_s, now_s
        for job, hold in list(self._holds.items()):
            if now_s < hold.starting_until_s and job.row.state is not State.ENDED and not is_queued(job):
                continue
            if is_queued(job) and (now_s >= hold.until_s or not all(name in nodes for name in hold.nodes)):
                hold.nodes = dict.fromkeys(self._better(job, list(hold.nodes), _waits(job, nodes, now_s)))
                hold.until_s = now_s + REVIEW_S
                hold.empty = _empty(job, (nodes[name] for name in hold.nodes))
            is_wanted = is_queued(job) and hold.nodes and not self._accounts.is_spent(job.user, job.part.resources)
            allowance, is_preempting = self._allowance(job), hold.until_s == math.inf
            hold.count(passed_s)
            if not is_wanted or allowance.used_s + hold.uncharged_s >= allowance.length_s:
                self._spend(job, hold)
            if not is_wanted or (now_s < allowance.paused_until_s and not is_preempting):
                del self._holds[job]
                self._denied.clear()

    def _better(self, job: Job, held: list[str], waits: dict[str, _Wait]) -> list[str]:
        best = self._first_free(job, waits)
        if not best or not all(name in waits for name in held):
            return best
        return best if 2 * waits[best[-1]][0] < max(waits[name][0] for name in held) else held
