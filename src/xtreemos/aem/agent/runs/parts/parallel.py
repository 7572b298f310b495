"""A parallel job as the agent holds it: one job for each part, which look like one to the ghost. node/parts/README.md has the whole story."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import math
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from xtreemos.aem import keep
from xtreemos.aem.agent.ghost.ports import Ended, Ending, How, Line, Message, RunEvent
from xtreemos.aem.agent.runs.control.locating import Disputed, JobUnconfirmed, live_claims, required
from xtreemos.aem.agent.runs.control.proofs import Proofs, sifted
from xtreemos.aem.agent.runs.foreground import executing, queueing
from xtreemos.aem.agent.runs.foreground.outage import LOST_S
from xtreemos.aem.agent.runs.foreground.patience import AWAY, FULL, SAY_AFTER_S, about
from xtreemos.aem.agent.runs.foreground.placing import Placing
from xtreemos.aem.agent.runs.foreground.remote import ENDING_SIGNALS, EVENTS_MAX, Place, Placement, RemoteRun
from xtreemos.aem.agent.runs.parts.partwaits import relay_waits
from xtreemos.aem.agent.runs.parts.wide import Announcer
from xtreemos.aem.definition.legacy import is_driver
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.discovery.need import PREFERRED_MAX, SOME, Need
from xtreemos.aem.discovery.nodes import ALL_NODES, GATHER_S, Candidate, NodePool, NoNode
from xtreemos.aem.discovery.personal import full_nodes
from xtreemos.aem.durability import needs_sync
from xtreemos.aem.jobspec import NARROW_PARTS_MAX, RETRY_MAX, WIDE_FACT, JobSpec, Part, both, parallel_fact
from xtreemos.aem.manager.model import NoManager, PartsEnd
from xtreemos.aem.roster import Move, Roster, roster_in
from xtreemos.aem.scheduling.fit import explain, fits
from xtreemos.aem.scheduling.foreground import Order
from xtreemos.aem.scheduling.lookahead import lent_for_its_time, needed_s, offered_s
from xtreemos.aem.scheduling.model import NodeState, Request, Scorer
from xtreemos.aem.status import NOT_RESTORED, JobStatus
from xtreemos.aem.waits import ReportedWait, Wait
from xtreemos.errors import EXIT_TRY_LATER, InternalError, RemoteError, Unreachable, XosError
from xtreemos.foundation import releases
from xtreemos.foundation.cancelling import Tasks, side_by_side
from xtreemos.foundation.clocks import span
from xtreemos.foundation.jobranges import DEFAULTS, PARTS_FACT
from xtreemos.names import job_id

log = logging.getLogger(__name__)

LAST_S = 5.0  # between TERM and KILL for the parts of a job that has ended
JOIN_S = 15.0
JOIN_TRIES = 10
CHOOSE_AGAIN_S = 1.0  # on average: two jobs that took each other's nodes must not try again at the same moment
FORMER_AGAIN_S = 3.0
TELL_S = 2.0
REPORT_S = 3.0  # a report that does not decide the job's fate waits no longer for the manager
TELL_AGAIN_S = 1.0
TELL_FOR_S = 120.0  # the parts are told again when a node returns after a longer outage
PARTS_PER_SPARE = 16
ANSWERS_PER_S = 500  # the search for the nodes of a wide job allows for so few
NOT_THERE = frozenset({*AWAY, "node-leaves", "not-matching"})
CONFINED = "no core node was reachable, so only the nodes of its own site counted"
UNREADABLE = Wait("its checkpoint or its files, which cannot be read")
Follow = Callable[[JobSpec, Placement], RemoteRun]
PlacePart = Callable[[JobSpec, int, frozenset[str], Any, Candidate, Order], Awaitable[Placement]]


def _range_of(candidate: Candidate) -> str:
    return str(candidate.facts.get(PARTS_FACT, DEFAULTS.parts))


def of_one_range(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Return the largest group of nodes that give parts the same addresses: only these can share a job. Pure."""
    sizes = Counter(map(_range_of, candidates))
    largest = max(sorted(sizes), key=sizes.__getitem__, default="")
    return [one for one in candidates if _range_of(one) == largest]


def neighbours_first(request: Request, candidates: Sequence[Candidate], count: int, driver_node: str = "") -> list[Scorer]:
    """Return the scorers for a job of `count` parts. Pure.

    After the owners' hours, they prefer nodes that others reach directly, then the network in which most nodes can start a part now.
    There they prefer the node of the job's driver, whose failure ends the attempt anyway.
    """
    network = {one.node: one.address.rpartition(".")[0] for one in candidates}
    relayed = {one.node for one in candidates if one.relays}
    size = Counter(network[one.node] for one in candidates if not one.relays and fits(request, one.state()) is None)

    def no_relay(_request: Request, node: NodeState) -> float:
        return node.name in relayed

    def network_with_most_free_nodes(_request: Request, node: NodeState) -> float:
        return -min(size[network[node.name]], count)

    def same_network(_request: Request, node: NodeState) -> str:
        return "" if network[node.name] == network.get(driver_node) else network[node.name]

    def node_of_the_driver(_request: Request, node: NodeState) -> float:
        return node.name != driver_node

    nearby: list[Scorer] = [no_relay, network_with_most_free_nodes, same_network, node_of_the_driver]
    return [lent_for_its_time, *nearby] if request.may_overrun else nearby


class TooFewFree(NamedTuple):
    """Enough nodes could run a job, but some of them are busy."""

    text: str


def _may_fit_unseen(request: Request, one: Candidate) -> bool:
    """Tell whether a node that looks busy may take a job all the same, because of reservations, which agents do not see."""
    is_reserved = not one.free and one.ledger is not None and one.running < one.ledger.capacity.slots
    return bool(request.reservation) or (is_reserved and request.wall_s is not None)


def choose(
    pool: NodePool,
    request: Request,
    candidates: Sequence[Candidate],
    count: int,
    refused: Mapping[str, str],
    full: Sequence[str] = (),
    driver_node: str = "",
) -> list[str] | TooFewFree:
    """Return the nodes for `count` parts in the order in which to start them, or why the job has to wait.

    `refused`: why nodes were tried in vain. `full`: nodes that had no room when they were tried, the latest last. A node whose room is
    in doubt is chosen last and tried first, so that its refusal finds no part started. The others follow by name.

    Raises:
        NoNode: too few nodes can ever take a part; the text has the reason for each of the others.
    """
    by_node = {one.node: one for one in candidates}  # a node that answers twice counts once
    misfits = {node: refusal for node, one in by_node.items() if (refusal := fits(request, one.state())) is not None}
    reasons = dict(refused) | {node: f"it {why.reason}" for node, why in misfits.items() if not why.is_busy and node not in refused}
    usable = [one for one in by_node.values() if one.node not in reasons]
    if len(found := of_one_range(usable)) < count:
        why = f"; {explain(reasons.items())}" if reasons else ""
        why += f'; {len(usable) - len(found)} more have other "{PARTS_FACT}"' if len(found) < len(usable) else ""
        total = len(usable) + len(reasons)
        able = f"{total - len(found)} of {total} cannot" if refused else f"{len(found)} can"  # untried nodes may refuse, too
        raise NoNode(f"the job wants {count} nodes, and {able} take it{why}", "see `xos nodes`")
    must_ask = request.depth and request.resources.gpus  # only a node knows whether the job's own ancestors hold its cards
    busy = {
        one.node: f"it {misfits[one.node].reason}"
        for one in usable
        if one.node in misfits and not (must_ask or _may_fit_unseen(request, one))
    }
    if len(free := of_one_range([one for one in usable if one.node not in busy])) < count:
        return TooFewFree(f"the job wants {count} nodes at once, and {len(free)} can take it now ({explain(busy.items())})")
    ranked = [one.node for one in pool.ordered(free, frozenset(), request, neighbours_first(request, free, count, driver_node))]
    was_full = {node: at for at, node in enumerate(full)}
    chosen = sorted(ranked, key=lambda node: was_full.get(node, -1))[:count]
    doubtful = [node for node in reversed(chosen) if node in was_full or node in misfits]
    return doubtful + sorted(set(chosen).difference(doubtful))


def spares(request: Request, candidates: Mapping[str, Candidate], chosen: Sequence[str], refused: Iterable[str]) -> list[Candidate]:
    """Return the free nodes that can replace one of the `chosen`. Pure."""
    addresses, used = _range_of(candidates[chosen[0]]), {*chosen, *refused}
    others = (one for node, one in candidates.items() if node not in used)
    return [one for one in others if _range_of(one) == addresses and fits(request, one.state()) is None]


def parts_of(spec: JobSpec, chosen: JobDefinition) -> list[JobSpec]:
    """Return what each part is. The first one has the job's name, terminal and input."""
    first = msgspec.structs.replace(spec, where=both(spec.where, parallel_fact(chosen.nodes)), keep_s=None)
    other = msgspec.structs.replace(first, tty=None, stderr_apart=False, display=False)
    parts = [
        Part(spec.job, index, chosen.nodes, chosen.each, lose_part=chosen.lose_part, keep_s=spec.keep_s)
        for index in range(chosen.nodes)
    ]
    return named([msgspec.structs.replace(other if part.index else first, part=part) for part in parts], spec.job)


def charged(spec: JobSpec, *, of_driver: bool) -> JobSpec:
    """Return a job's child with `Part.is_charged` set, if it is a part. `of_driver`: the parent holds a detached parallel job."""
    if spec.part is None:
        return spec
    return msgspec.structs.replace(spec, part=msgspec.structs.replace(spec.part, is_charged=spec.part.is_late or not of_driver))


def needs_checkpoint(spec: JobSpec) -> bool:
    """Tell whether a part may start again only from a checkpoint that is yet to be made. `--keep` without `--retry` gives RETRY_MAX."""
    return _part(spec).keep_s is not None and spec.retry == RETRY_MAX and not spec.resume


def named(specs: Sequence[JobSpec], job: str) -> list[JobSpec]:
    """Return the parts of a job, in their order, as those of a job of another name. The first one leads."""
    leader = _part(specs[0]).index
    able = releases.query_for(releases.Feature.LEADING_PARTS)
    return [
        msgspec.structs.replace(
            spec,
            job=job_id(os.urandom(8)) if at else job,
            part=msgspec.structs.replace(_part(spec), of=job, leader=leader),
            where=both(spec.where, able) if leader and not _part(spec).leader else spec.where,
        )
        for at, spec in enumerate(specs)
    ]


def _part(spec: JobSpec) -> Part:
    assert spec.part is not None
    return spec.part


@dataclasses.dataclass(frozen=True, slots=True)
class Driver:
    """The attempt of a detached job that holds a parallel job, and its way to the manager (`manager.parallel`)."""

    job: str
    attempt: int
    send: Callable[[PartsEnd], Awaitable[None]]
    notice: Callable[[str, bool], Awaitable[None]] | None = None
    """Records a text for `xos stat`, and whether that is advice on how to go on."""
    restore: ReportedWait = dataclasses.field(default_factory=lambda: ReportedWait(math.inf))
    """The wait while lost parts are restored. It stops the driver's clock, from which the new parts get their time limit."""
    was_lost: Callable[[], Awaitable[bool]] | None = None
    """Asks the manager whether an earlier attempt was lost, and did not merely wait for nodes."""
    to_log: Callable[[str, bool], Awaitable[bool]] | None = None
    """As `notice`, and adds the text to the job's log. Set if the driver's standard error is the file of `-o`."""
    sync_output: Callable[[], Awaitable[None]] | None = None
    """Syncs that file."""
    has_run_parts: bool = False
    """Earlier parts have run in this attempt, so a return to the queue would end its output."""
    is_confined: Callable[[], bool] = bool
    """Tells whether only a head has certified the job, so that its parts stay at that site."""
    node: str = ""

    async def diverts(self, event: RunEvent, *, is_advice: bool = False) -> bool:
        """Keep a message of the grid out of the file of `-o`; tell whether the job's log has it now."""
        if self.to_log is None or not isinstance(event, Message) or event.for_person:
            return False
        return await self.to_log(event.text.removeprefix("xos: "), is_advice)

    async def report(self, **fields: Any) -> bool:
        """Tell the manager that the parts started, or how they ended; return whether it has heard. A manager of an earlier release does not listen."""
        end = PartsEnd(job=self.job, attempt=self.attempt, **fields)
        while True:
            try:
                async with asyncio.timeout(REPORT_S if end.how in ("started", "ended") else None):
                    await self.send(end)
            except (XosError, TimeoutError) as error:
                log.info("the manager has not heard of the parts of %s: %s", self.job, error)
                if not isinstance(error, NoManager):
                    return False
            else:
                return True


async def next_event(events: asyncio.Queue[RunEvent], driver: Driver | None) -> RunEvent:
    """Return the next event that is for the ghost."""
    while True:
        event = await events.get()
        if driver is None or not await driver.diverts(event):
            return event


def _is_marked(refusal: XosError, key: str) -> bool:
    return bool((refusal.wire if isinstance(refusal, RemoteError) else refusal.to_wire()).get(key))


def _passes_in_queue(refusal: XosError) -> bool:
    """Tell whether a detached job outwaits a node's refusal in the manager's queue."""
    return refusal.code in NOT_THERE or _is_marked(refusal, "budget") or _is_marked(refusal, keep.NO_SPACE)


class Former(NamedTuple):
    """The nodes that have run a job before its restore, and until when, by the monotonic clock, the job waits for a lost one."""

    nodes: frozenset[str] = frozenset()
    until_s: float = -math.inf

    def missing(self, request: Request, found: Iterable[Candidate], refusals: Mapping[str, XosError]) -> list[str]:
        """Return those that cannot take a part now, but may do so again. Pure."""
        misfits = {one.node: fits(request, one.state()) for one in found if one.node in self.nodes}
        decided = {node for node, why in misfits.items() if why is None or why.is_busy or why.is_permanent} - refusals.keys()
        return sorted(self.nodes - decided - {node for node, error in refusals.items() if not _passes_in_queue(error)})


def _ending(record: Mapping[str, Any]) -> str:
    """Say how a part has failed."""
    if record.get("lost"):
        return "was lost"
    return f"has ended with signal {record['signal']}" if record.get("signal") else f"has ended with exit code {record.get('code')}"


class ParallelRun:
    """See aem/agent/ghost/ports.py, Run. `follow` makes the run of a part that is placed; `own`: see `AgentCore.own`.

    `place` must raise the refusal of a full node, not wait for room. A foreground job waits for its turn on `line`.

    `specs`: of the parts in their order. Of a job that goes on from a checkpoint some of the `count` may be gone.
    """

    def __init__(
        self,
        specs: list[JobSpec],
        count: int,
        *,
        pool: NodePool,
        place: PlacePart,
        follow: Follow,
        own: Callable[[JobSpec], JobSpec],
        no_stdin: bool,
        driver: Driver | None = None,
        line: queueing.Queueing | None = None,
    ) -> None:
        self._driver = driver
        self._driver_node = driver.node if driver else ""
        self._line = line or queueing.Queueing()
        self._records: dict[int, dict[str, Any]] = {}
        self._how: dict[str, Any] = {}
        """The fields `how`, `reason` and `code` of the driver's report, if the parts have not simply ended."""
        spec = self.spec = specs[0]
        self.placing = Placing()
        self._own = own
        self.token = spec.job
        self.wants_tty = spec.tty is not None and not no_stdin
        self.program_words = 0 if spec.resume else len(spec.argv)
        self._leader = _part(spec).index
        self.reads_input = not (no_stdin or self._leader)
        self.replay_bytes_max = 0
        self._specs = specs
        self._count = count
        self._saved_count = 0
        self._former = Former()
        self._no_space = Counter[str]()
        """How often each node has refused a part for lack of space."""
        self._each, self._lose_part = _part(spec).each, _part(spec).lose_part
        self._beside = Tasks()
        self._is_wide = _part(spec).is_wide
        self._announcer = Announcer(pool, lambda: {} if self.is_ending else self.living(), self._beside)
        self._pool = pool
        self._place = place
        self._follow = follow
        self._runs: dict[int, RemoteRun] = {}
        self._living: set[int] = set()
        self._is_placed = asyncio.Event()
        self.may_have_run = False
        """Whether any part may have started the program."""
        self._events: asyncio.Queue[RunEvent] = asyncio.Queue(EVENTS_MAX)
        self._reason: dict[str, Any] | None = None
        """The exit record of the first part whose end ends the job."""
        self._outcome: dict[str, Any] | None = None
        self._starting = self._beside.start(self._start(), f"start {spec.job}")

    @property
    def is_waiting(self) -> bool:
        """Whether the job has found too few nodes, and still looks for them."""
        return bool(self.placing.reason) and not (self._living or self._is_placed.is_set() or self._starting.done())

    # -- for `KeptParallelRun` ------------------------------------------------------------------------------------------

    async def wait_started(self) -> float | None:
        """Wait until the parts run, or never will; return their time limit."""
        await self._is_placed.wait()
        return self._runs[self._leader].spec.wall_s if self._runs else None

    @property
    def is_ending(self) -> bool:
        """Whether the job's end is decided."""
        return self._outcome is not None or self._reason is not None or not self._living

    @property
    def cut_short(self) -> set[int]:
        """The parts that have ended without a complete and durable result, as at a time limit, whatever their exit codes."""
        return {index for index, record in self._records.items() if not keep.ended_well(record) or keep.UNSYNCED in record}

    @property
    def has_lost_part(self) -> bool:
        """Whether a part was lost with its node. Others may have failed before that was known."""
        return any(record.get("lost") for record in self._records.values())

    @property
    def is_in_outage(self) -> bool:
        """Whether the job waits for the node of a part."""
        return any(run.outage for run in self._runs.values())

    @property
    def paused_s(self) -> float:
        """For how long the clock has stopped of the part that is nearest to its time limit."""
        return min((run.clock.paused_s for run in self._living_runs()), default=0.0)

    @property
    def last_node(self) -> str:
        """The node of the part that has ended last; "" if none has."""
        return self._runs[next(reversed(self._records))].node if self._records else ""

    @property
    def nodes(self) -> list[str]:
        """The nodes of the parts, with the unreachable ones last."""
        is_silent = {run.node: bool(run.outage or self._records.get(at, {}).get("lost")) for at, run in self._runs.items()}
        return sorted(is_silent, key=is_silent.__getitem__)

    def as_former(self) -> Former:
        """Return what the parts that follow these need to know."""
        return Former(frozenset(self.nodes), max((run.awaited_until_s for run in self._runs.values()), default=-math.inf))

    def follow_on(self, former: Former) -> None:
        """Note where the job has run before. Refusals of other nodes do not end the job while one of those nodes may return."""
        self._former = former

    def note_saved(self, count: int) -> None:
        """The job's latest checkpoint has so many parts."""
        self._saved_count = count

    @property
    def nodes_needed(self) -> int:
        """How many parts would start again after a loss; 0 if the job would end for lack of a checkpoint."""
        return self._saved_count or (0 if self.may_have_run and needs_checkpoint(self._specs[0]) else len(self._specs))

    def living(self) -> dict[int, JobStatus]:
        """Return the id and the node of each part that runs, by its number."""
        return {index: JobStatus(job=run.token, node=run.node) for index, run in self._runs.items() if index in self._living}

    def usage(self) -> dict[str, Any]:
        """Return the nodes and the usage of the parts, as fields of `PartsEnd`."""
        records = self._records.values()
        return {
            "where": ", ".join(f"p{index} on {run.node}" for index, run in self._runs.items()),
            "user_s": sum(float(one.get("user_s") or 0) for one in records),
            "system_s": sum(float(one.get("system_s") or 0) for one in records),
            "rss_bytes_max": sum(int(one.get("rss_bytes_max") or 0) for one in records),
        }

    # -- its parts -------------------------------------------------------------------------------------------------------

    def _living_runs(self) -> list[RemoteRun]:
        return [run for index, run in self._runs.items() if index in self._living]

    async def _start(self) -> None:
        try:
            if not await self._place_all():
                await self._end({"code": EXIT_TRY_LATER}, signal.SIGKILL)
                return
            if self._driver is not None:
                self._beside.start(self._driver.report(how="started"), f"report the start of {self.token}")
            if self._runs[self._leader].spec.wall_s is not None:
                self._beside.start(relay_waits(self._pool, self._living_runs), f"waits of {self.token}")
            roster = self._roster().to_wire()
            self.may_have_run = True
            await side_by_side(lambda index: self._join(index, roster), self._runs)
        except XosError as error:
            how = "lost" if self._living and error.retry else "refused"
            reason = f"{NOT_RESTORED}: {error.message}" if how == "refused" and self.spec.resume else error.message
            code = error.exit_code if error.exit_code in executing.LASTING_CODES and not self.spec.resume else 0
            self._how = self._how or {"how": how, "reason": reason, "code": code}
            await self._fail(error)
        except Exception as error:  # a bug must end the job, or its user would wait for ever
            log.exception("the start of %s has failed", self.token)
            await self._fail(InternalError(f"the job could not be started: {error!r}", "report this as a bug"))
        else:
            self._is_placed.set()

    async def _join(self, index: int, roster: Mapping[str, Any]) -> None:
        """Tell a part's node where all parts are. Failed calls do not count while the part's run waits for that node.

        A call that may have reached a restored part is not repeated, because only the first one lets the part run.
        """
        run, tries_left = self._runs[index], JOIN_TRIES
        while True:
            try:
                await self._pool.call(run.node, "part.join", {"job": run.token, **roster}, JOIN_S)
            except Unreachable as error:
                await asyncio.sleep(TELL_AGAIN_S)
                tries_left -= not run.outage
                if not tries_left or (run.spec.resume and not error.definite) or self._records.get(index, {}).get("lost"):
                    raise
                if index in self._living:  # else it has run, and only the answer was lost
                    continue
            return

    async def _fail(self, error: XosError) -> None:
        if self._outcome is None:
            await self._events.put(Message(f"xos: {error.line()}"))
            await self._end({"code": error.exit_code}, signal.SIGKILL)

    def _roster(self) -> Roster:
        return Roster(tuple(self._runs[index].node if index in self._runs else "" for index in range(self._count)))

    async def _waits_in_queue(self, why: str) -> bool:
        """Hand a detached job back to its manager, so that its wait does not count against its time limit; tell whether that worked."""
        if self._driver is not None and self._driver.is_confined():
            why = f"{CONFINED}: {why}"
        if self._driver is None or not await self._driver.report(how="no-room", reason=why):
            return False
        self._driver = None  # the attempt is over
        return True

    async def _place_all(self) -> bool:
        """Wait until enough nodes have room, and start the parts. If a node refuses, withdraw them and choose anew: no program has run yet.

        The job books nothing while it waits, so waiting jobs cannot block each other. Returns False if it waits in the manager's queue.
        """
        first = self._own(self._specs[0])  # only as a child may a part use the slot and the booking of its parent
        turn = queueing.Place(self._line, first, may_wait=True, parts=len(self._specs))
        try:
            return await self._search(Request.of(first), turn)
        finally:
            turn.leave()

    async def _search(self, request: Request, turn: queueing.Place) -> bool:
        refused, full, errors = dict[str, str](), list[str](), dict[str, XosError]()
        say_at_s: float | None = time.monotonic() + SAY_AFTER_S
        bear_until_s = 0.0  # a job that waits outlasts the restart of a node's daemon
        while True:
            why, found = "", list[Candidate]()
            try:
                doubtful = [*full, *turn.held]
                found = await self._find(request, refused, len(doubtful))
                choice = choose(self._pool, request, found, len(self._specs), refused, doubtful, self._driver_node)
            except (NoNode, Unreachable) as missing:
                is_refused = not all(map(_passes_in_queue, errors.values()))  # for another reason than room or a budget
                absent = self._former.missing(request, found, errors)
                away = [node for node in absent if node not in errors or errors[node].code in NOT_THERE]
                if away and (is_refused or self._driver is None) and self._waits_for_node(away[0], missing.message, turn):
                    for node in away:
                        refused.pop(node, None)
                        errors.pop(node, None)
                    bear_until_s = time.monotonic() + LOST_S
                    await asyncio.sleep(FORMER_AGAIN_S)
                    continue
                reason = f"node {absent[0]} was not available, and {missing.message}" if absent else missing.message
                if (absent or not is_refused) and await self._waits_in_queue(reason):
                    return False
                if time.monotonic() >= bear_until_s:
                    if late := self._pool.late(request.where):
                        raise NoNode(late.line(missing.message), missing.hint) from None
                    raise executing.of_parts(errors, missing) from None
            else:
                if isinstance(choice, TooFewFree):
                    why = choice.text
                elif not (refusals := await self._start_parts(request, found, choice, refused, turn)):
                    return True
                elif await self._waits_for_checkpoint(refusals, turn):
                    refused.clear()  # the outage may have caused other refusals too
                    errors.clear()
                    full = [node for node in full if node not in refusals] + list(refusals)  # other nodes may be able to read it
                    bear_until_s = time.monotonic() + LOST_S
                    continue
                else:
                    lasting = {node: error for node, error in refusals.items() if error.code not in FULL}
                    errors |= lasting
                    refused |= {node: about(node, error) for node, error in lasting.items()}
                    full = [node for node in full if node not in refusals] + [node for node in refusals if node not in lasting]
                    if lasting:
                        continue
                    why = f"the job wants {len(choice)} nodes at once, and {refusals[full[-1]].message}"
                bear_until_s = time.monotonic() + LOST_S
            if why and await self._waits_in_queue(why):
                return False
            if why:
                self.placing.note_wait(why + turn.why)
            if why and say_at_s is not None and time.monotonic() >= say_at_s:
                self.say(f"xos: {why}{turn.why}; waiting (Ctrl-C gives up)")
                say_at_s = None
            await turn.wait_for_parts(refused, CHOOSE_AGAIN_S * random.uniform(0.5, 1.5), is_for_room=bool(why))  # jitter

    def _waits_for_node(self, node: str, why: str, turn: queueing.Place) -> bool:
        """Tell whether the job's `--lost-after` lets it wait for a node that it has lost, and say so once."""
        if (left_s := self._former.until_s - time.monotonic()) <= 0:
            return False
        turn.leave()
        if not self.placing.reason.endswith(reason := f"for node {node}, because no other node can take its part"):
            self.placing.note_wait(reason)
            self.say(f"xos: {why}; waiting up to {span(left_s)} for node {node}")
        return True

    async def _waits_for_checkpoint(self, refusals: Mapping[str, XosError], turn: queueing.Place) -> bool:
        """Pause if the restore of a kept or detached job was refused because of an outage of a volume; tell whether it was.

        A node's lack of space counts as such for some tries: after the loss of a node, the old parts and re-replication use space.
        A driver that has run no parts returns to the queue at once.
        """
        passing = [one for one in refusals.values() if one.retry and one.code in (keep.CHECKPOINTS_AWAY, "home-missing")]
        self._no_space.update(cramped := [node for node, one in refusals.items() if _is_marked(one, keep.NO_SPACE)])
        if self._driver is None or self._driver.has_run_parts:
            passing += [refusals[node] for node in cramped if self._no_space[node] < keep.RESTORE_TRIES]
        error = next(iter(passing), None)
        if error is None or not self.spec.resume or (self._driver is None and _part(self.spec).keep_s is None):
            return False
        turn.leave()
        if not self.placing.reason.endswith(error.message):
            self.placing.note_wait(error.message)
            self.say(f"xos: {keep.unreadable(error.message)}")
        if self._driver is not None:
            self._driver.restore.note(UNREADABLE, time.monotonic())
        await asyncio.sleep(keep.AGAIN_S)
        return True

    async def _find(self, request: Request, refused: Mapping[str, str], full_count: int) -> list[Candidate]:
        """Return enough nodes for the parts, and some to spare; all nodes if their addresses, hours or releases do not suit. Raises Unreachable."""

        def suffices(found: list[Candidate]) -> bool:
            free = [one for one in full_nodes(found) if one.node not in refused and fits(request, one.state()) is None]
            lasting = [one for one in free if not request.may_overrun or needed_s(request) <= offered_s(one.facts)]
            return len(of_one_range(lasting)) >= len(self._specs)

        limit = len(self._specs) + len(self._specs) // PARTS_PER_SPARE + SOME + len(refused) + full_count
        wait_s = GATHER_S + (limit / ANSWERS_PER_S if self._is_wide else 0)
        need = Need.of(request, limit)
        if self._driver_node:
            need = msgspec.structs.replace(need, prefer=(self._driver_node, *need.prefer[: PREFERRED_MAX - 1]))
        found = full_nodes(await self._pool.ask(request.where, ALL_NODES, wait_s, need, suffices))
        is_selective = request.is_pinned or request.needs_sublease
        if limit <= len(found) and (len(of_one_range(found)) < limit or (is_selective and not suffices(found))):
            return full_nodes(await self._pool.ask(request.where, ALL_NODES, wait_s, Need(), suffices))
        return found

    async def _start_parts(
        self, request: Request, found: Sequence[Candidate], nodes: Sequence[str], refused: Iterable[str], turn: queueing.Place
    ) -> dict[str, XosError]:
        """Start one part on each node, or none. Return the nodes' refusals, or nothing if all parts have started.

        The leader goes first: it rolls the files of a restored job back, and of two jobs that want the same nodes one gives way there.
        A wide job replaces a node that refuses, because among thousands there is nearly always one.
        """
        offers, refusals = {one.node: one for one in found}, dict[str, XosError]()
        others = iter(
            self._pool.ordered(spares(request, offers, nodes, refused), (), request, [lent_for_its_time]) if self._is_wide else ()
        )
        has_failed = False

        async def start(at: int) -> None:
            nonlocal has_failed
            offer = offers[nodes[at]]
            while not has_failed and (error := await self._start_part(self._specs[at], offer, turn)) is not None:
                refusals[offer.node] = error
                if error.definite and (spare := next(others, None)):
                    offer = spare
                else:
                    has_failed = True

        await start(0)
        await side_by_side(start, range(1, len(nodes)))
        if has_failed:
            await self._withdraw()
            return refusals
        self._runs = dict(sorted(self._runs.items()))
        self._living = set(self._runs)
        for index, run in self._runs.items():
            self._beside.start(self._hear(index, run), f"part {index} of {self.token}")
        return {}

    async def _start_part(self, wish: JobSpec, offer: Candidate, turn: queueing.Place) -> XosError | None:
        """Start one part, or return its node's refusal."""
        spec = self._own(msgspec.structs.replace(wish, node=offer.node))
        if offer.is_remote and Request.of(spec).needs_sublease:  # it must not migrate to an older node of that site either
            spec = msgspec.structs.replace(spec, where=both(spec.where, releases.query_for(releases.Feature.SPANNING_JOBS)))
        try:
            placed = await self._place(spec, 1, frozenset(), self.say, offer, turn.order_of_part(offer.node))
        except XosError as error:
            if error.code in keep.NO_NODE_HELPS:
                raise
            return error
        self._runs[_part(spec).index] = self._follow(spec, placed)
        return None

    async def _withdraw(self) -> None:
        runs, self._runs = self._runs, {}
        for run in runs.values():
            await run.signal(signal.SIGKILL)
            run.detach()
        if runs or self.spec.resume:  # a node takes a name once, even if the restore then fails
            self.token = job_id(os.urandom(8))
        self._specs = named(self._specs, self.token)
        if runs:  # the leader has taken the generation of `xos restart` under its old id
            self._specs[0] = msgspec.structs.replace(self._specs[0], generation=0)

    def say(self, text: str) -> None:
        """Tell the user something, unless too many events wait already."""
        with contextlib.suppress(asyncio.QueueFull):
            self._events.put_nowait(Message(text))

    async def _hear(self, index: int, run: RemoteRun) -> None:
        while not isinstance(event := await run.read(), Ended):
            if isinstance(event, Line):
                await self._events.put(dataclasses.replace(event, part=index, how=event.how & ~How.OUTPUT_ENDS))
            elif isinstance(event, Message | Ending) or not index:
                await self._events.put(event)
        self._living.discard(index)
        await self._part_ended(index, run, event.exit)

    async def _part_ended(self, index: int, run: RemoteRun, record: dict[str, Any]) -> None:
        self._records[index] = record
        has_failed = record.get("code") != 0
        ends_job = (has_failed or not self._each) if not index else has_failed and not self._lose_part
        if ends_job and self._awaits_results and (record.get("lost") or record.get("reason")):
            self._reason = self._outcome = None  # the results of this part's ranks may be lost, so the success of part 0 is void
        if ends_job and self._reason is None:  # before anything is awaited: the other parts may end well meanwhile
            self._reason = record
            if record.get("lost") and self._outcome is None:
                self._how = {"how": "lost", "reason": f"node {run.node} died or was cut off while it ran part p{index}"}
        if record.get("lost") and self._specs[0].retry:  # the others would only print errors, and start again
            await self._end(record, signal.SIGKILL)
            return
        if self._outcome is None and index and has_failed:
            await self._events.put(
                Message(
                    f"xos: part p{index} on node {run.node} {_ending(record)}; the job {'continues' if self._lose_part else 'ends'}"
                )
            )
        if self._outcome is None and has_failed:  # its node may be unable to say so
            await self._tell_gone(index)
        elif self._is_wide and not (ends_job or self.is_ending):
            self._beside.start(self._announcer.note_when_drained(index, run.token, run.node), f"drain {run.token}")
        if ends_job or not self._living:
            await self._end({"code": 0} if self._reason is None else self._reason, signal.SIGTERM)

    @property
    def _awaits_results(self) -> bool:
        """Whether part 0 has succeeded, and the other parts must sync their files before the job does."""
        return self._outcome is not None and keep.ended_well(self._outcome) and 0 in self._runs and needs_sync(self._runs[0].spec)

    async def _tell_gone(self, index: int) -> None:
        if self._is_wide:
            self._announcer.note_gone(index)
            return
        roster = self._roster().without(index).to_wire()
        for run in [self._runs[at] for at in sorted(self._living)]:
            with contextlib.suppress(XosError):  # then the next one passes it on
                await self._pool.call(run.node, "part.join", {"job": run.token, **roster}, TELL_S)
                return

    async def _end(self, record: dict[str, Any], number: int) -> None:
        """The first reason is the job's end; it is told when no part is left."""
        if self._outcome is None:
            self._outcome = record
            self._is_placed.set()
            await self._signal_all(number)
            self._beside.start(self._kill_late(), f"end {self.token}")
        if not self._living:
            await self._report(self._outcome)
            await self._events.put(Ended(self._outcome))

    async def _report(self, outcome: dict[str, Any]) -> None:
        """Tell the manager of a detached job what the driver's exit code cannot."""
        if self._driver is not None:
            await self._driver.report(**(self._how or {"how": "ended", "reason": str(outcome.get("reason") or "")}), **self.usage())

    async def _kill_late(self) -> None:
        """Kill the remaining parts. A further signal ends a node's wait for their data, unless the job has succeeded."""
        for _ in range(2):
            await asyncio.sleep(LAST_S)
            await self._signal_all(signal.SIGKILL)

    async def _signal_all(self, number: int, *, group: bool = False) -> None:
        for index, run in self._runs.items():
            if index in self._living or not self._living:
                await run.signal(number, group=group, keeps_data=self._awaits_results)

    # -- what the ghost side calls ---------------------------------------------------------------------------------------

    async def read(self) -> RunEvent:
        return await next_event(self._events, self._driver)

    def input_kept(self, is_kept: bool) -> None:
        """It has one attempt."""

    async def signal(self, number: int, *, group: bool = False) -> None:
        """Signal the parts that run the program; before they do, a signal that ends programs calls the job off."""
        if not self._is_placed.is_set():
            if number in ENDING_SIGNALS:
                self._starting.cancel()
                await self._end({"code": None, "signal": number, "core": False}, signal.SIGKILL)
        elif self._awaits_results and self._living and number in ENDING_SIGNALS:
            self._outcome = {"code": None, "signal": number, "core": False}
            await self._signal_all(number)
        elif self._each or number == signal.SIGKILL:
            await self._signal_all(number, group=group)
        else:
            for index, run in self._runs.items():
                if not index or (number in ENDING_SIGNALS and run.outage):  # that ends the wait for its node
                    await run.signal(number, group=group)

    async def winsize(self, rows: int, cols: int) -> None:
        if 0 in self._runs:
            await self._runs[0].winsize(rows, cols)

    async def renice(self, nice: int) -> None:
        for run in self._runs.values():
            await run.renice(nice)

    async def output_broken(self, stream: int) -> None:
        for run in self._runs.values():
            await run.output_broken(stream)

    def detach(self) -> None:
        self._beside.cancel()
        for run in self._runs.values():
            run.detach()


async def _node_for_part(pool: NodePool, request: Request, where: str | None, first: str) -> str:
    """Return the best node for one more part of the job whose part 0 is on `first`. Waits while all suitable nodes are busy."""
    addresses = _range_of((await pool.candidates(None, first))[0])
    while True:
        known = await pool.candidates(where, request.node)
        known = known + await pool.further(where, request, {one.node for one in known})
        if not (found := [one for one in full_nodes(known) if _range_of(one) == addresses]):
            raise NoNode(f'no node that fits has the "{PARTS_FACT}" of node {first}', "see `xos nodes`")
        best = pool.ordered(found, frozenset(), request)[0]
        if (refusal := fits(request, best.state())) is None or not refusal.is_busy or _may_fit_unseen(request, best):
            return best.node
        await asyncio.sleep(CHOOSE_AGAIN_S)


async def _width(pool: NodePool, job: str, first: str) -> int:
    """Return how many parts a job has had, by the node of its part 0; 0 if that node runs no wide jobs."""
    if not (await pool.candidates(None, first))[0].facts.get(WIDE_FACT):
        return 0
    return len(roster_in(await pool.call(first, "part.moved", {"job": job}, JOIN_S)).nodes)


async def add_part(
    spec: JobSpec, pool: NodePool, place: Place, own: Callable[[JobSpec], JobSpec], host: tuple[str, str]
) -> tuple[JobSpec, Placement]:
    """Start a program as one more part of a running parallel job; `host`: its name, and the node of its part 0.

    Raises:
        XosError: why there is no such part; the job goes on.
    """
    job, first = host
    where = both(spec.where, parallel_fact(await _width(pool, job, first)))
    node = await _node_for_part(pool, Request.of(spec), where, first)
    roster = roster_in(await pool.call(first, "part.add", {"job": job, "node": node}, JOIN_S))
    part = Part(job, len(roster.nodes) - 1, len(roster.nodes), is_late=True, is_pinned=spec.node is not None)
    spec = own(msgspec.structs.replace(spec, where=where, node=node, part=part))
    try:
        placed = await place(spec, 1, frozenset(), log.info)
    except XosError:
        await pool.call(first, "part.join", {"job": job, **roster.without(part.index).to_wire()}, JOIN_S)
        raise
    with contextlib.suppress(RemoteError):  # it has ended already
        await pool.call(node, "part.join", {"job": spec.job, **roster.to_wire()}, JOIN_S)
    return spec, placed


async def parts_running(
    pool: NodePool, user: str, job: str, known: Iterable[str] = (), proofs: Proofs | None = None
) -> dict[int, JobStatus]:
    """Return the rows of a job's parts by their numbers, as the nodes that answer have them; `job` may be its driver.

    `known`: nodes to ask in any case. Raises Unreachable, Disputed, and JobUnconfirmed if only late nodes can have parts.
    """
    where = f"users=={user}"
    found = await pool.ask(where, ALL_NODES, GATHER_S)
    proofs = await required(proofs)
    rows, late = await live_claims(pool, found, pool.late(where), known, prove=job if proofs else "")
    if proofs is not None:
        meant = [row for row in rows if row.part_of is not None and job in (row.part_of, row.started_by)]
        rows = [
            row for row in (*(row for row in rows if row.part_of is None), *sifted(proofs.weighed(meant))) if not row.is_unproven
        ]
    if any(row.job == job and is_driver(row.wrapper or row.command) for row in rows):
        job = next((row.part_of for row in rows if row.part_of is not None and row.started_by == job), job)
    rows = [row for row in rows if row.part_of == job]
    if late and not rows:
        raise JobUnconfirmed.of(job, late)
    parts = {row.part or 0: row for row in sorted(rows, key=lambda row: (row.part or 0, row.attempt))}
    for row in rows:
        if row.node != (other := parts[row.part or 0].node):
            raise Disputed.between(f"{job} (p{row.part})", (row.node, other))
    return parts


async def tell_moves(pool: NodePool, user: str, job: str, proofs: Proofs | None = None) -> None:
    """A part of a job has moved: tell all where all are, until each has heard.

    The node that it has left tells them, too. But that may die, and of two parts that move at once neither finds the other.
    """
    end_s = time.monotonic() + TELL_FOR_S
    while time.monotonic() < end_s:
        try:
            if await _tell_moves_once(pool, await parts_running(pool, user, job, proofs=proofs)):
                return
        except XosError as error:
            log.info("the parts of %s are not found: %s", job, error)
        await asyncio.sleep(TELL_AGAIN_S)


async def _tell_moves_once(pool: NodePool, rows: dict[int, JobStatus]) -> bool:
    news = Roster(moves=tuple(Move(index, row.attempt, row.node) for index, row in rows.items() if row.attempt > 1)).to_wire()
    if is_wide := len(rows) > NARROW_PARTS_MAX:
        news["gone"] = []  # asks for the short answer

    async def has_heard(row: JobStatus) -> bool:
        try:
            answer = await pool.call(row.node, "part.moved", {"job": row.job, **news}, JOIN_S)
            return answer.get("living") == len(rows) if is_wide else rows.keys() >= set(roster_in(answer).living)
        except XosError as error:
            log.info("part %s hears of no move: %s", row.job, error)
            return error.code == "not-for-you"  # a job's agent, and a part that a log-in has added: the others pass it on

    return all(await side_by_side(has_heard, rows.values()))
