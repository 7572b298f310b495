"""The node's one ledger: the cores, memory, GPUs and job slots that the jobs of all VOs have booked.

The ledger stores nothing. Its entries are the live attempts, whose limits jobd keeps with each of them (`running_attempt.meta_of`). So a
restarted daemon has the same ledger as soon as it has asked jobd, and no end of a job can be missed or counted twice.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from xtreemos.aem.detached.model import CHARGED_USERS_MAX, ENDS_MAX, Capacity
from xtreemos.aem.jobspec import JobSpec, parents_in
from xtreemos.aem.scheduling.caps import Depths, deepest
from xtreemos.aem.scheduling.fit import fits
from xtreemos.aem.scheduling.foreground import INTERACTIVE_PER_USER, INTERACTIVE_SPARE, Order, claimed
from xtreemos.aem.scheduling.gathering import Gathering
from xtreemos.aem.scheduling.holds import LATEST_AT, Book, Use
from xtreemos.aem.scheduling.model import NOTHING, ONE_SLOT, OVERBOOKING, NodeState, Obstacle, Refusal, Request, Resources
from xtreemos.aem.scheduling.tenants import Tenant, Wanted, excesses, kept_from
from xtreemos.aem.scheduling.wire import DEPTHS, LENDERS_MAX, ReportedLedger
from xtreemos.errors import XosError
from xtreemos.foundation import gpus
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.node.jobs import auxiliary_jobs, queries
from xtreemos.node.jobs.refusals import NodeFull, NotMatching
from xtreemos.node.jobs.running_attempt import SANDBOX, RunningAttempt

_KEPT = Refusal(Obstacle.FULL, "keeps its free room for another VO, whose turn it is")
_CLAIMED = Refusal(Obstacle.FULL, "keeps its free room for jobs that wait")
_CAPPED = Refusal(Obstacle.FULL, "starts a job that counts against a cap only in its turn")


def _total(attempts: Iterable[RunningAttempt]) -> Resources:
    """Add up what attempts have booked. A program beside a job takes only a slot, and a sealed transfer nothing."""
    cpus, memory_bytes, slots, cards = 0.0, 0, 0, 0
    for one in attempts:
        slots += not one.is_transfer
        if not one.into:
            cpus += one.use.cpus or one.expected.cpus
            memory_bytes += one.use.memory_bytes or one.expected.memory_bytes
            cards += one.gpus
    return Resources(cpus, memory_bytes, slots, cards)


def _expected(attempts: Iterable[RunningAttempt]) -> Resources:
    """Return the part of `_total` that is no limit."""
    return sum((one.expected for one in attempts if one.expected.cpus or one.expected.memory_bytes), NOTHING)


def _limits(attempts: Sequence[RunningAttempt]) -> Resources:
    return _total(attempts) - _expected(attempts)


def _ends(attempts: Iterable[RunningAttempt]) -> tuple[tuple[float, Resources], ...]:
    """Return `Capacity.ends`. The last row stands for all that do not fit into the report."""
    timed = sorted(((min(at, LATEST_AT), one) for one in attempts if (at := one.ends_at) is not None), key=lambda row: row[0])
    rows = [(at, _limits([one])) for at, one in timed[: ENDS_MAX - 1]]
    if later := timed[ENDS_MAX - 1 :]:
        rows.append((later[-1][0], _limits([one for _at, one in later])))
    return tuple(rows)


def _is_charged(one: RunningAttempt) -> bool:
    """Tell whether the node reports an attempt for its user's account. The manager itself charges detached jobs and their parts."""
    return not (one.detached or one.is_transfer) and (one.part is None or not one.ancestors or one.part.is_charged)


def _by_user(attempts: Iterable[RunningAttempt], reserved: Mapping[str, Resources]) -> dict[str, Resources]:
    """Add up what attempts and reservations have booked, for each of the users with the most."""
    groups: dict[str, list[RunningAttempt]] = {user: [] for user in reserved}
    for one in attempts:
        groups.setdefault(one.user, []).append(one)
    most = sorted(groups, key=lambda user: (user not in reserved, -len(groups[user])))[:CHARGED_USERS_MAX]
    return {user: _total(groups[user]) + reserved.get(user, NOTHING) for user in most}


def _depths(attempts: Iterable[RunningAttempt], users: Collection[str]) -> dict[str, tuple[int, int]]:
    """Return `Capacity.depths` for these users."""
    children: dict[str, list[Depths]] = {}
    for one in attempts:
        if one.depth and one.user in users:
            children.setdefault(one.user, []).append(Depths.of(one.depth, one.gpus))
    return {user: deepest(depths) for user, depths in children.items()}


def _lent(drivers: Sequence[RunningAttempt], vo: str) -> tuple[Resources, ...]:
    """Add up what drivers lend to the jobs of a VO, by depth. Those of other VOs lend only their slots, and none its expected needs or GPUs."""
    lent = []
    for depth in range(min(DEPTHS, max((one.depth + 1 for one in drivers), default=0))):
        level = [one for one in drivers if one.depth == depth]
        lent.append(dataclasses.replace(_limits([one for one in level if one.vo == vo]), slots=len(level), gpus=0))
    return tuple(lent)


class Ledger:
    """Decides by `fits` whether the node can start a job, and gives agents and managers the sums to predict that."""

    def __init__(
        self,
        node: str,
        slots: int,
        facts: Callable[[str], Mapping[str, Any]],
        live: Mapping[str, RunningAttempt],
        *,
        overbooking: Callable[[], float] = lambda: 1.0,
        reserve_bytes: int = 0,
        transfers_max: int = 0,
        clock_s: Callable[[], float] = boot_clock_s,
    ) -> None:
        """`facts` returns the node's attributes for a VO. `live` is the node's table of attempts, which its owner keeps current.

        `overbooking` returns how many times jobs may book each core. `reserve_bytes` is the owner's memory, which jobs cannot book.
        `transfers_max` bounds the sealed transfers, which run beside the slots.
        """
        self.transfers_max = transfers_max
        self._overbooking = overbooking
        self._reserve_bytes = reserve_bytes
        self._clock_s = clock_s
        self._gathering = Gathering()
        self._node = node
        self._slots = slots
        self._facts = facts
        self._checked_facts = facts
        self._live = live
        self._size: tuple[float, int] | None = None
        self._drivers: Collection[RunningAttempt] = ()
        self._book: Callable[[str], Book | None] = lambda _vo: None
        self._reserved: Callable[[str], Mapping[str, Resources]] = lambda _vo: {}
        self._demand: Callable[[], Mapping[str, tuple[Wanted, ...]]] = dict
        self._has_line: Callable[[str], bool] = lambda _vo: False
        self._needs_turn: Callable[[JobSpec], bool] = lambda _spec: False
        self._cards: Callable[[], Sequence[gpus.Card]] = tuple
        self._shares: Mapping[str, float] = {}
        self._served: dict[str, None] = {}  # the VO that started a job last is at the end
        self._excess: dict[str, float] = {}
        self._freeing: list[tuple[int, Callable[[], bool]]] = []

    def follow_checked_facts(self, facts: Callable[[str], Mapping[str, Any]]) -> None:
        """Take a cheaper function for the attributes that `fits` reads by itself. Only a job with a query then pays for all."""
        self._checked_facts = facts

    def follow_drivers(self, drivers: Collection[RunningAttempt]) -> None:
        """Take a live view of the attempts that start jobs. They lend to deeper jobs: slots to all, cores and memory to their user's."""
        self._drivers = drivers

    def follow_reservations(self, book: Callable[[str], Book | None], unused: Callable[[str], Mapping[str, Resources]]) -> None:
        """Take the functions that return the node's reservations as a VO may see them, and their unused parts by user."""
        self._reserved = unused
        self._book = book

    def follow_demand(self, demand: Callable[[], Mapping[str, tuple[Wanted, ...]]], has_line: Callable[[str], bool]) -> None:
        """Take the functions that return, by VO, the jobs that wait for room here, and whether some of them wait on the node itself."""
        self._demand, self._has_line = demand, has_line

    def follow_caps(self, needs_turn: Callable[[JobSpec], bool]) -> None:
        """Take the function that tells whether a cap keeps a foreground job from taking free room before its turn."""
        self._needs_turn = needs_turn

    def follow_cards(self, cards: Callable[[], Sequence[gpus.Card]]) -> None:
        """Take the function that returns the GPUs which the owner lends."""
        self._cards = cards

    def lent_cards(self) -> Sequence[gpus.Card]:
        """Return the GPUs that the owner lends."""
        return self._cards()

    def numa_of(self, uuids: tuple[str, ...]) -> set[int]:
        """Return the NUMA nodes of these cards, where they are known."""
        return {card.numa for card in self._cards() if card.uuid in uuids and card.numa is not None}

    def busy_cards(self) -> set[str]:
        """Return the UUIDs of the GPUs that attempts can open."""
        return {uuid for one in self._live.values() if one.cards and one.exit is None for uuid in one.cards}

    def cards_for(self, spec: JobSpec, key: str) -> tuple[str, ...]:
        """Return the UUIDs of the GPUs for the attempt `key`, which must become live with no `await` in between. Raises NodeFull."""
        if spec.into:
            host = (one for one in self.entries() if (one.job, one.vo, one.user) == (spec.into, spec.vo, spec.user))
            return next((one.cards for one in host), ())
        if not (count := spec.gpu_count):
            return ()
        if (earlier := self._live.get(key)) is not None and earlier.exit is None:  # its start has come twice
            return earlier.cards
        if len(chosen := gpus.choose(self._cards(), self.busy_cards(), count, spec.gpu_query)) < count:
            raise NodeFull(f"node {self._node} has {len(chosen)} free GPUs that fit", "wait, or ask for another node")
        return tuple(card.uuid for card in chosen)

    def rebook_card(self, running: RunningAttempt, kind: str) -> None:
        """Give an attempt that has one card, and no sandbox yet, a card of this `Card.kind`. Raises NodeFull."""
        busy = self.busy_cards().difference(running.cards)
        if not (free := [card.uuid for card in self._cards() if card.kind == kind and card.uuid not in busy]):
            raise NodeFull(f"node {self._node} has no free GPU of the kind on which the job was saved: {kind}", "try again later")
        running.take_cards(running.cards if running.cards[0] in free else (free[0],))

    def set_shares(self, shares: Mapping[str, float]) -> None:
        """Take the owner's shares between VOs."""
        self._shares = shares

    def share(self, vo: str) -> float:
        """Return the owner's share for a VO."""
        return self._shares.get(vo, 1.0)

    def is_wanted(self, vo: str) -> bool:
        """Tell whether jobs of a VO wait for room that this node could give."""
        return bool(self._demand().get(vo))

    def note_start(self, started: RunningAttempt) -> None:
        """Let a VO that has just got room go last among those that are equally far, and note who gains by the rounding of shares."""
        if started.is_transfer:
            return
        vo = started.vo
        self._gathering.note_start(vo, _total([started]))
        self._served[vo] = self._served.pop(vo, None)
        if sum(map(bool, (demand := self._demand()).values())) > 1:
            self._excess |= excesses(vo, self._tenants(demand), self._summary(vo, ()).capacity)

    def _tenants(self, demand: Mapping[str, tuple[Wanted, ...]]) -> dict[str, Tenant]:
        entries = self.entries()
        unserved = sorted({*demand, *(one.vo for one in entries)} - self._served.keys())
        return {
            vo: Tenant(self.share(vo), _total(one for one in entries if one.vo == vo), demand.get(vo, ()), self._excess.get(vo, 0))
            for vo in (*unserved, *self._served)
        }

    def _kept_from(self, vo: str, capacity: Resources, wanted: tuple[Wanted, ...] = ()) -> Resources:
        """Return the free room that is kept for other VOs. `wanted` takes the place of the VO's waiting jobs."""
        demand = self._demand()
        if not any(jobs for name, jobs in demand.items() if name != vo):
            return NOTHING
        parents = {one.key for one in self._drivers}
        lasting = _total(one for one in self.entries() if one.service or one.key in parents)
        lasting -= Resources(slots=lasting.slots)  # parents lend their slots, and no job needs a second one
        tenants = self._gathering.judge(self._tenants({vo: (), **demand}), capacity, lasting, self._clock_s())
        if wanted:
            tenants[vo] = tenants[vo]._replace(wanted=wanted)
        return kept_from(vo, tenants, capacity)

    def keep_memory_booked(self, ended: RunningAttempt, is_in_use: Callable[[], bool]) -> None:
        """Count the memory limit of an ended attempt for as long as its memory `is_in_use`."""
        self._freeing.append((_limits([ended]).memory_bytes, is_in_use))

    def _with_freeing(self, used: Resources) -> Resources:
        self._freeing = [(size, is_in_use) for size, is_in_use in self._freeing if is_in_use()]
        return used + Resources(memory_bytes=sum(size for size, _is_in_use in self._freeing))

    def entries(self) -> list[RunningAttempt]:
        """Return the attempts that occupy the node, also those that are starting or arriving. Of an array the tasks count, not their sandbox."""
        return [one for one in self._live.values() if one.exit is None and one.attempt != SANDBOX]

    def uses(self, vo: str) -> tuple[Use, ...]:
        """Return the entries for the book of reservations, without the names of other VOs' jobs."""
        return tuple(
            msgspec.structs.replace(one.use, job=one.job if one.vo == vo else "-", ends_at=one.ends_at)
            for one in self.entries()
            if not (one.into or one.is_transfer)
        )

    def expected_of(self, spec: JobSpec) -> Resources:
        """Return what a job books here beyond its limits. The node refuses no job for that amount."""
        if spec.expected is None:
            return NOTHING
        return Request.of(spec).expected_on(*self._cores_and_memory(spec.vo))

    def memory_bytes(self, vo: str) -> int:
        """Return how much memory all jobs together can use."""
        return self._cores_and_memory(vo)[1]

    def _cores_and_memory(self, vo: str) -> tuple[float, int]:
        if self._size is None:
            facts = self._facts(vo)
            self._size = float(facts["cpus"]), int(facts["memory"]) - self._reserve_bytes
        return self._size

    def is_driver(self, running: RunningAttempt) -> bool:
        """Tell whether a job has run a command of xos, and so may have children."""
        return any(one is running for one in self._drivers)

    def _living_drivers(self) -> list[RunningAttempt]:
        return [one for one in self._drivers if one.exit is None and one.key in self._live]

    def lenders(self, spec: JobSpec) -> list[RunningAttempt]:
        """Return the attempts whose cores and memory a job may borrow."""
        own = (one for one in self._living_drivers() if (one.vo, one.user) == (spec.vo, spec.user))
        return [one for one in own if one.depth < spec.depth]

    def pipeline(self, spec: JobSpec) -> list[RunningAttempt]:
        """Return the user's attempts with which a job may share cores, because pipes join them to it directly or through each other."""
        if spec.pipes is None or not spec.pipes.may_share:
            return []
        lenders = {one.key for one in self.lenders(spec)}
        own = (
            one for one in self.entries() if (one.vo, one.user) == (spec.vo, spec.user) and not one.into and one.key not in lenders
        )
        others = {one.key: one.pipes for one in own if one.pipes is not None}
        found, ends = [], [spec.pipes]
        while ends:
            end = ends.pop()
            for key in [key for key, pipes in others.items() if pipes.joins(end)]:
                ends.append(others.pop(key))
                found.append(self._live[key])
        return found

    def _summary(self, vo: str, entries: Sequence[RunningAttempt], lenders_max: int | None = LENDERS_MAX) -> ReportedLedger:
        cores, memory_bytes = self._cores_and_memory(vo)
        capacity = Resources(cores * self._overbooking(), memory_bytes, self._slots, len(self._cards()))
        used = self._with_freeing(_total(entries)) if self._freeing else _total(entries)
        if not self._drivers:
            return ReportedLedger(cores, capacity, used, (), {}, _expected(entries))
        drivers = self._living_drivers()
        users = sorted({one.user for one in drivers if one.vo == vo and _limits([one]) != ONE_SLOT})[:lenders_max]
        by_user = {user: _lent([one for one in drivers if (one.vo, one.user) == (vo, user)], vo) for user in users}
        return ReportedLedger(cores, capacity, used, _lent(drivers, vo), by_user, _expected(entries))

    def summary(self, vo: str) -> ReportedLedger:
        """Return the sums over all jobs, for the answer to an agent's query."""
        return self._summary(vo, self.entries())

    def capacity(self, vo: str) -> Capacity:
        """Return the report for a VO's manager. Its sums leave out the detached jobs of that VO, which the manager counts itself.

        Room that is kept for other VOs counts as used.
        """
        others = [one for one in self.entries() if not (one.detached and one.vo == vo) or one.arrives]
        summary = self._summary(vo, others)
        if (kept := self._kept_from(vo, summary.capacity)) != NOTHING:
            summary = dataclasses.replace(summary, used=summary.used + kept)
        charged = [one for one in others if one.vo == vo and _is_charged(one)]
        foreground = _by_user(charged, self._reserved(vo))
        return Capacity(
            slots=max(0, self._slots - summary.used.slots),
            cpus=summary.cores * OVERBOOKING,
            memory_bytes=summary.capacity.memory_bytes + self._reserve_bytes,  # an earlier manager takes it for the node's size
            drivers=tuple(lent.slots for lent in summary.lent),
            ledger=summary,
            foreground=foreground,
            ends=_ends(others),
            depths=_depths(charged, foreground),
        )

    def refusal(self, spec: JobSpec, *, needs_slot: bool, order: Order = Order.OUTSIDE) -> XosError | None:
        """Return NotMatching if the node is wrong for a job, NodeFull if the job has to wait, or None.

        A detached job does not need a slot yet when it is accepted: it may wait for one on the node.
        """
        request = Request.of(spec)._replace(job=spec.job)
        if not needs_slot:
            request = request._replace(resources=request.resources - Resources(slots=1))
        facts = (self._facts if request.where else self._checked_facts)(spec.vo)
        summary = self._summary(spec.vo, self.entries(), lenders_max=None)
        pipeline, is_capped = self.pipeline(spec), order is Order.YIELDS and self._needs_turn(spec)
        shared = Resources(_limits(pipeline).cpus) if pipeline else NOTHING
        if pipeline and (shared != NOTHING or _expected(pipeline) != NOTHING) and order is Order.YIELDS:
            order = Order.OUTSIDE  # the waiting jobs may be waiting for the pipeline's end
        state = NodeState(
            self._node,
            summary.cores,
            summary.capacity,
            summary.used - shared,
            summary.lent,
            facts=facts,
            matches=lambda where: queries.matches(where, facts),
            reservations=self._book(spec.vo),
            lent_by_user=summary.lent_by_user,
            expected=summary.expected,
        )
        spare = self._spare_slots(spec, order) if needs_slot else 0
        refusal = fits(request, state._replace(capacity=state.capacity + Resources(slots=spare)) if spare else state)
        is_exempt = request.is_beside or bool(request.reservation)
        if spec.part is not None:  # once a parallel job has its turn, all its parts must start
            is_exempt = is_exempt or request.depth > 0 or order is not Order.YIELDS
        else:
            is_exempt = is_exempt or (self._is_interactive(spec) and request.resources == ONE_SLOT)
        if refusal is not None and refusal.is_busy:
            refusal = self._why_ancestors_block(spec) or refusal
        if refusal is None and needs_slot and not is_exempt:
            refusal = self._why_kept(spec.vo, request, state, order)
        if refusal is None and is_capped:
            refusal = _CAPPED
        if (refusal is None or refusal.is_busy) and auxiliary_jobs.is_transfer(spec):
            refusal = self._why_no_transfer(spec)
        if refusal is None:
            return None
        text = f"node {self._node} {refusal.reason}"
        if refusal.is_busy:
            is_reserved = refusal.obstacle is Obstacle.RESERVED
            return NodeFull(text, "wait, or ask for another node", is_reserved=is_reserved, is_capped=refusal is _CAPPED)
        return NotMatching(text, "see `xos nodes --where ...`" if refusal.obstacle is Obstacle.NOT_MATCHING else "")

    def _why_no_transfer(self, spec: JobSpec) -> Refusal | None:
        """Sealed transfers need no room, so that members can fetch their files from a full grid. Only their number is bounded."""
        users = [(one.vo, one.user) for one in self.entries() if one.is_transfer]
        why = auxiliary_jobs.why_no_transfer(users.count((spec.vo, spec.user)), len(users), self.transfers_max)
        return Refusal(Obstacle.FULL, why) if why else None

    def _why_ancestors_block(self, spec: JobSpec) -> Refusal | None:
        """Refuse a foreground child for good if it needs cards of its own ancestors, which wait for it. A detached child can outlive them."""
        if spec.detached or not spec.ancestors or not spec.gpu_count:
            return None
        line = {(spec.vo, spec.user, one.job, one.attempt) for one in parents_in(spec.ancestors)}
        holders = [one for one in self.entries() if one.cards and (one.vo, one.user, one.job, one.attempt) in line]
        held = {uuid for one in holders for uuid in one.cards}
        if not held or len(gpus.choose(self._cards(), held, spec.gpu_count, spec.gpu_query)) == spec.gpu_count:
            return None
        return Refusal(Obstacle.UNSUITABLE, f"has too few GPUs beside those of job {holders[0].job}, which waits for this job")

    def _is_interactive(self, spec: JobSpec) -> bool:
        """Tell whether a job has a terminal, and its user has few such jobs here."""
        if spec.tty is None or spec.detached:
            return False
        return sum(one.tty and (one.vo, one.user) == (spec.vo, spec.user) for one in self.entries()) < INTERACTIVE_PER_USER

    def _spare_slots(self, spec: JobSpec, order: Order) -> int:
        """Return how many slots beyond the node's own a job may use."""
        if spec.into:  # its own spare slots must not be used up by interactive programs
            return min(INTERACTIVE_SPARE, sum(one.tty and not one.into for one in self.entries()))
        if self._is_interactive(spec):
            return INTERACTIVE_SPARE
        return int(
            order is Order.TURN and self._has_line(spec.vo)
        )  # else the node's own line would take each slot that becomes free

    def _why_kept(self, vo: str, request: Request, state: NodeState, order: Order) -> Refusal | None:
        """Return a refusal if a job would take room that is due to another VO, or to the waiting jobs of its own.

        A child does not yield, because the waiting jobs may be waiting for its parent.
        """

        def is_in_the_way(kept: Resources) -> bool:
            return kept != NOTHING and fits(request, state._replace(used=state.used + kept)) is not None

        kept = self._kept_from(vo, state.capacity, (Wanted(request.resources),))
        if is_in_the_way(kept):
            return _KEPT
        if order is Order.YIELDS and not request.depth and (wanted := self._demand().get(vo)):
            return _CLAIMED if is_in_the_way(kept + claimed(wanted, state.capacity - state.used - kept)) else None
        return None

    def check_still_free(self, spec: JobSpec) -> None:
        """Raise NodeFull if other jobs have booked a job's cores or memory since it was admitted.

        Call it directly before the job becomes live, with no `await` in between.
        """
        if (spec.cpus or spec.memory_bytes) and not spec.into:
            admitted = msgspec.structs.replace(spec, where=None, gpus=spec.gpu_count)
            if isinstance(error := self.refusal(admitted, needs_slot=False), NodeFull):
                raise error
