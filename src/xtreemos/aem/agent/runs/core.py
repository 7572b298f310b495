"""The agent's foreground jobs: options come in, a running job comes out.

It starts attempts on the nodes that a search has chosen (each node has its own last word) and keeps what `xos ps`, `kill`, `wait`
need to know of the jobs it started. What a ghost is told is `ghosts`, what a node `remote`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import logging
import signal
import time
import weakref
from collections import deque
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from xtreemos.aem import checkpoint_rules
from xtreemos.aem.agent.ghost.ports import Hello, Run
from xtreemos.aem.agent.hints.learner import Learner
from xtreemos.aem.agent.hints.locality import Locality
from xtreemos.aem.agent.login.tickets import Need, Tickets
from xtreemos.aem.agent.runs import supervisor
from xtreemos.aem.agent.runs.control.job_location import Locator
from xtreemos.aem.agent.runs.copies.localfolder import folder_hint
from xtreemos.aem.agent.runs.foreground import exec_failures, into_placement
from xtreemos.aem.agent.runs.foreground.attachment import ANSWER_S, Placement
from xtreemos.aem.agent.runs.foreground.attempt_start import Start
from xtreemos.aem.agent.runs.foreground.carrier_links import CarrierLinks
from xtreemos.aem.agent.runs.foreground.display import Display, has_windows
from xtreemos.aem.agent.runs.foreground.local import LocalNode
from xtreemos.aem.agent.runs.foreground.manager_queue import ManagerQueue, QueueEntry
from xtreemos.aem.agent.runs.foreground.node_outage import NodeOutages
from xtreemos.aem.agent.runs.foreground.refusals import reworded
from xtreemos.aem.agent.runs.foreground.remote import RemoteRun
from xtreemos.aem.agent.runs.foreground.search import NodeDied, NodeSearch, Say, candidates
from xtreemos.aem.agent.runs.foreground.search_status import SearchStatus
from xtreemos.aem.agent.runs.parts import wide
from xtreemos.aem.agent.runs.parts.driver import Driver
from xtreemos.aem.agent.runs.parts.membership import add_part, tell_moves
from xtreemos.aem.agent.runs.parts.parallel import ParallelRun, parts_of
from xtreemos.aem.agent.runs.reserving import Reserving
from xtreemos.aem.agent.runs.software.imaging import Imaging
from xtreemos.aem.agent.runs.submission import exposed, startable
from xtreemos.aem.agent.runs.submission.description import describe
from xtreemos.aem.agent.runs.submission.filework import FileWork, is_confined
from xtreemos.aem.agent.runs.submission.folders import ImpliedFolders
from xtreemos.aem.agent.runs.submission.numbers import NOT_NUMBERED, Source, numbered, wants_number
from xtreemos.aem.agent.runs.submission.outage import OutageWait
from xtreemos.aem.agent.runs.submission.within import entered
from xtreemos.aem.agent.runs.why import stalls
from xtreemos.aem.definition.compiler import within_volumes
from xtreemos.aem.definition.conflicts import remark_on, with_retry_only
from xtreemos.aem.definition.constraints import has_scoped_memory
from xtreemos.aem.definition.defaults import is_batch, nodes_for_checkpoints, with_checkpoints, with_defaults
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.detached.model import GONE_S
from xtreemos.aem.discovery import groups
from xtreemos.aem.discovery.nodes import Candidate, NodePool, NoNode, is_for_bursts
from xtreemos.aem.discovery.registry import RegistryView, is_personal_grid, within_standing
from xtreemos.aem.jobspec import DISPLAY, NARROW_PARTS_MAX, JobSpec, to_wire
from xtreemos.aem.recovery.failures import Failure, Scope, classify, uses_attempt
from xtreemos.aem.recovery.machine import JobMachine, Terms
from xtreemos.aem.recovery.timeouts import LOST_S, START_S
from xtreemos.aem.scheduling import family
from xtreemos.aem.scheduling.foreground import Order
from xtreemos.aem.scheduling.rank import Verdict
from xtreemos.aem.scheduling.rootless import lacking_error
from xtreemos.aem.status import JobStatus
from xtreemos.errors import RemoteError, TryLater, Unreachable, UsageError, XosError
from xtreemos.fabric.roundtrip import CONNECT_TRIPS, UPLINK
from xtreemos.fabric.rpc import ClientCall, NoSuchMethod
from xtreemos.foundation import filescope, gpus, query
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.names import unix_name
from xtreemos.transfer.launch import ONLY_TRUSTED
from xtreemos.vo.client.cda_client import Issued

log = logging.getLogger(__name__)

ENDS_MAX = 1000

T = TypeVar("T")
Before = Callable[[JobSpec, Say], Awaitable[None]]
Vouch = Callable[[JobSpec, Placement], Awaitable[None]]


class AgentCore:
    """Everything that one session does, apart from terminals and sockets."""

    driver: Driver | None = None
    """Set in the agent of a job that holds a detached parallel job."""
    own_job: JobSpec | None = None
    """The job whose agent this is; None for a log-in."""
    own_line: tuple[str, ...] = ()
    """That job's ancestors and itself, as its certificate names them."""

    def __init__(
        self,
        *,
        vo: str,
        user: str,
        grid: Path,
        pool: NodePool,
        local: LocalNode | None = None,
        vouch: Vouch | None = None,
        carrier: Path | None = None,
        tickets: Tickets | None = None,
        registry: RegistryView | None = None,
        learner: Learner | None = None,
        locality: Locality | None = None,
        away: NodeOutages | None = None,
        issued: Callable[[], Issued] | None = None,
    ) -> None:
        """`grid`: the folder of the grid that the session is of. `vouch(spec, placement)` tells a node that we follow that job there. `carrier`: see `CarrierLinks`."""
        self.away = away or NodeOutages(pool)
        self.vo = vo
        self.grid = grid
        self.user = user
        self.pool = pool
        self.lines = CarrierLinks(pool, carrier, seldom=self.away.roams)
        self.registry = registry
        self.reserving = Reserving(pool, vo, user, registry)
        self.queueing = ManagerQueue()
        self.unable = exec_failures.ExecFailures()
        self._folders = ImpliedFolders(vo, user, pool, local.name if local else "")
        self._file_work = FileWork(user, pool, registry, local.name if local else "")
        self.imaging = Imaging(vo, user, pool, tickets, registry)
        self.local = local
        self.tickets = tickets
        self.learner = learner
        self._locality = locality
        self._vouch = vouch
        self.runs: dict[str, RemoteRun] = {}
        self._parallel = weakref.WeakSet[ParallelRun]()
        self._parallel_ends = deque[tuple[set[str], asyncio.Future[dict[str, Any] | None]]](maxlen=ENDS_MAX)
        self.away.count_nodes_by(lambda part: run.nodes_needed if (run := self.parallel_run(part.of)) else part.count)
        self.locator = Locator(pool, user, registry, lambda: {job: run.node for job, run in self.runs.items()}, issued)
        self._targets = weakref.WeakKeyDictionary[RemoteRun, set[str]]()
        """The nodes that this agent has accepted as targets of a job's moves."""
        self._before = weakref.WeakKeyDictionary[RemoteRun, Before]()
        self._on_full: Callable[[], None] = lambda: None
        self._beside = Tasks()
        self._numbers: Source | None = None

    def take_numbers_from(self, source: Source) -> None:
        """Get the short numbers of `srun` and `salloc` from `source`."""
        self._numbers = source

    # -- running ---------------------------------------------------------------------------------------------------------

    async def resolved(
        self,
        chosen: JobDefinition,
        hello: Hello,
        *,
        wrapper: str = "",
        other_user: str = "",
        standing: str = "",
        is_new: bool = True,
    ) -> JobDefinition:
        """Complete a definition with what the VO knows, before it is compiled. A second call changes nothing.

        `wrapper` names a part of the job that needs a shell in its image. With `other_user`, the default limits are that user's,
        and `standing` is that user's standing `--on`. Only a job that `is_new` gets default limits.
        """
        if self.registry and is_new and (defaults := await self.registry.defaults(other_user)).stated():
            standing = standing if other_user else await self.registry.standing_on()
            parent = self.own_job and family.as_parent_of(chosen.independent, self.own_job)
            chosen = with_defaults(chosen, defaults, parent, standing=standing)
        chosen = await self._file_work.resolved(chosen)
        if chosen.files is None and self.tickets and (scope := self.tickets.token_scope) is not None:
            chosen = dataclasses.replace(chosen, files=filescope.text_of(scope))
        if chosen.nodes and chosen.node and self.registry:
            await self.registry.standing_on()  # this also fetches the clusters
            if chosen.node in self.registry.clusters:
                chosen = dataclasses.replace(chosen, node=None, where=query.narrowed(chosen.where, groups.query_of(chosen.node)))
        if has_scoped_memory(chosen) and self.registry and self.own_job is None:
            await startable.check_scoped_memory(self.pool, self.registry)
        if chosen.output and chosen.output.startswith("~/"):
            chosen = dataclasses.replace(chosen, output=f"/home/{unix_name(other_user or self.user, self.vo)}{chosen.output[1:]}")
        chosen = await self.imaging.resolved(chosen, hello, self.own_job, wrapper=wrapper)
        chosen = await self._folders.resolved(chosen, hello, has_sandbox=not await is_personal_grid(self.registry, self.vo))
        if chosen.keep_s is None or not chosen.gpu_count or chosen.resume:
            return chosen
        if query.parse(gpus.CHECKPOINTS) in query.conditions(query.parse(chosen.where)):  # the user prefers to wait for such a node
            return chosen
        standing = await self.registry.standing_on() if self.registry and not other_user else standing
        return chosen if await self._count_nodes(chosen, standing) else with_retry_only(chosen)

    async def with_default_checkpoints(self, chosen: JobDefinition) -> JobDefinition:
        """Give a long batch job the periodic checkpoints of its user's defaults, or a `remark` that says why it cannot have them."""
        if self.registry is None or not is_batch(chosen):
            return chosen
        defaults, lost_after_s = await self.registry.defaults(), self.registry.lost_after_s or GONE_S
        complete = functools.partial(with_checkpoints, chosen, defaults, lost_after_s, oldest_release=self.registry.oldest_release)
        if (kept := complete()).keep_s == chosen.keep_s:
            return kept
        standing = await self.registry.standing_on()
        able = await self._count_nodes(kept, standing)
        if 0 < able < chosen.nodes:  # an answer may name only some nodes, and parts may share one
            return complete(has_nodes=able >= await self._count_nodes(chosen, standing))
        return complete(has_nodes=able > 0)

    async def _count_nodes(self, job: JobDefinition, standing: str) -> int:
        where = query.narrowed(nodes_for_checkpoints(job, self.user), standing)
        try:
            return len(await self.pool.candidates(query.narrowed(where, (self.own_job and self.own_job.where) or ""), job.node))
        except NoNode:
            return 0

    async def prepare(self, chosen: JobDefinition, hello: Hello) -> JobSpec:
        """Check a command line of `xos run`, and return the job that it asks for."""
        if chosen.vo not in (None, self.vo):
            raise UsageError(f"this session is of VO {self.vo}, not {chosen.vo}", f"log in first: xos login USER@{chosen.vo}")
        chosen = await self.resolved(chosen, hello)
        spec = await entered(self.registry, describe(chosen, hello, self.vo, self.user), keeps_folder=chosen.cwd is not None)
        if not (chosen.nodes or chosen.into) and (
            chosen.display or (chosen.display is None and has_windows(chosen.argv[0], hello.environment))
        ):
            env = {name: value for name, value in spec.env.items() if name != "WAYLAND_DISPLAY"}  # so that toolkits speak X11
            spec = msgspec.structs.replace(spec, display=True, env=env | {"DISPLAY": DISPLAY})
        if (chosen.nodes or chosen.into or spec.reservation) and await is_personal_grid(self.registry, self.vo):
            raise lacking_error("parallel jobs" if chosen.nodes else "--into" if chosen.into else "reservations")
        if chosen.into is not None and not chosen.part:
            spec = self._like_host(*await into_placement.place_beside(spec, chosen, self.pool, self.locator))
        if chosen.where:
            await self.pool.check_query(chosen.where)
        await self.reserving.check(spec)
        if self.learner is not None and not (chosen.nodes or chosen.into):
            spec = self.learner.with_needs(spec)
        if self._locality is not None and not (chosen.nodes or chosen.into):
            spec = await self._locality.with_data(spec, is_urgent=not chosen.why)
        return await within_standing(self.registry, spec)

    async def outwait(self, step: Callable[[], Awaitable[T]], limit_s: float | None = None) -> T:
        """Run a step that is safe to repeat. Inside a job, wait for silent core nodes: the job would fail with its command."""
        if self.own_job is None or self.away.notice is None:
            return await step()
        return await OutageWait(None, self.away.notice, limit_s or self.away.policy.lost_after_s(self.own_job)).retry(step)

    async def run(self, chosen: JobDefinition, hello: Hello, before: Before | None = None) -> Run:
        """Begin to place and start a program; what becomes of it are the run's events. No node is asked until `before` has ended."""
        spec = await self.outwait(lambda: self.prepare(chosen, hello), chosen.lost_after_s)
        if self._numbers is not None:
            spec = await numbered(spec, self._numbers)
        of_cards, of_secrets = await startable.shared_cards(spec, self.pool), self.secrets_warning(spec, hello)
        lines = remark_on(chosen, spec), of_cards, of_secrets, NOT_NUMBERED * wants_number(spec)
        remarks = [f"xos: {line}" for line in lines if line]
        if before is not None and (chosen.nodes or chosen.part):
            await before(spec, remarks.append)
        if chosen.nodes:
            own_node = hello.environment.get("XOS_NODE", "") if self.driver else ""
            parts = self.follow_parts(parts_of(spec, chosen), chosen.nodes, no_stdin=chosen.no_stdin, own_node=own_node)
            for line in remarks:
                parts.say(line)
            return parts
        placement: Placement | None
        refusal: XosError | None = None
        verdicts: list[Verdict] = []
        if chosen.part:
            host = await into_placement.host_of(str(chosen.into), self.pool, self.locator, as_part=True)
            spec, placement = await add_part(self._like_host(spec, host), self.pool, self.place, self.own, (host.job, host.node))
        else:
            verdicts = [] if before else await self._verdicts_here(spec, chosen, hello)
            outcome = await self._place_here(spec, hello) if verdicts else None
            placement, refusal = (None, outcome) if isinstance(outcome, XosError) else (outcome, None)
        has_descriptors = placement is not None and placement.has_descriptors
        run = self.follow(spec, placement, no_stdin=has_descriptors or chosen.no_stdin, times=chosen.times)
        if before is not None and placement is None:
            self._before[run] = before
        if refusal is not None:
            run.machine.note_refusal(verdicts[0].node, refusal, time.monotonic())
        run.placing.note_options(chosen)
        for line in remarks:
            run.say(line)
        if (learner := self.learner) is not None:
            run.on_exit(lambda: learner.ran(spec, run.exit))
        if verdicts and placement is not None:
            run.placing.note_ranking(verdicts)
            run.placing.note_start(placement.node, [])
        if spec.display:
            run.on_done(self._beside.start(Display(self.pool, run, hello.environment).serve(), f"display of {spec.job}").cancel)
        return run

    def _like_host(self, spec: JobSpec, host: into_placement.Host) -> JobSpec:
        """Give a program that joins a running job the volumes of that job, unless it has `--files` of its own."""
        volumes = host.volumes if self.tickets is None else self.tickets.scope_of(host.job, host.volumes)
        return spec if volumes is None or spec.volumes is not None else within_volumes(spec, volumes)

    def follow_parts(self, specs: list[JobSpec], count: int, *, no_stdin: bool = False, own_node: str = "") -> ParallelRun:
        """Begin to place and start a parallel job. `own_node`: the node of its driver."""
        if count > NARROW_PARTS_MAX:
            wide.claim_descriptors(specs[0], count)
        run = ParallelRun(self, specs, count, machine=self._machine(specs[0], whole=True), no_stdin=no_stdin, own_node=own_node)
        self._parallel.add(run)
        self._parallel_ends.append((run.ids, run.end))
        return run

    def parallel_run(self, job: str) -> ParallelRun | None:
        """Return the unfinished parallel job of this agent that has or had this id."""
        return next((run for run in self._parallel if run.has_id(job) and not run.end.done()), None)

    def parallel_end(self, job: str) -> asyncio.Future[dict[str, Any] | None] | None:
        """Return `ParallelRun.end` of a recent parallel job of this agent; None for any other job."""
        return next((end for ids, end in self._parallel_ends if job in ids), None)

    def _machine(self, spec: JobSpec, *, whole: bool = False) -> JobMachine:
        """Return the machine of a job; with `whole`, of the parallel job that `spec` leads."""
        own, policy = self.own_job, self.away.policy
        is_child = own is not None and (whole or not own.spreads)  # a spreading job runs a refused program itself
        terms = Terms(
            retry=spec.retry,
            lost_after_s=policy.lost_after_s(own if own and not spec.lost_after_s else spec),
            contact_s=round(UPLINK.allow(LOST_S, CONNECT_TRIPS)),
            is_patient=is_child or bool(whole and spec.resume and spec.retry),
            is_protected=is_child and bool(spec.retry or (own and own.retry)),
            has_file_timeouts=spec.file_timeouts,
            has_queue=whole and self.driver is not None,
            is_repeatable=checkpoint_rules.is_repeatable(spec),
        )
        return JobMachine(terms)

    def secrets_warning(self, spec: JobSpec, hello: Hello) -> str:
        """Return the line of `exposed.warning` for a log-in on a machine without a node; "" elsewhere."""
        return "" if self.local is None or self.local.name else exposed.warning(spec, on_terminal=hello.isatty[2])

    def when_full(self, give_way: Callable[[], None]) -> None:
        """Take a function that ends the session's idle helper jobs. It is called whenever a job finds no room."""
        self._on_full = give_way

    def give_way(self) -> None:
        """A job has found no room."""
        self._on_full()

    def own(self, wish: JobSpec) -> JobSpec:
        """Return what this session starts for a wish."""
        return wish

    def lease_on(self, _node: str, /) -> contextlib.AbstractAsyncContextManager[None]:
        """Return the context of a start. The agent of a job passes that job's lease on to the node."""
        return contextlib.nullcontext()

    async def check(self, spec: JobSpec) -> None:
        """Refuse at once what no node could ever match because of a slip of the pen."""
        if spec.where:
            await self.pool.check_query(spec.where)
        await self.reserving.check(spec)
        await self.check_startable(spec)

    async def check_startable(self, spec: JobSpec) -> None:
        """Refuse a detached job whose VO is closing, whose `--node` is excluded or whose volumes do not exist. Raises VoClosing, NoNode, VolumeUnknown."""
        await startable.check_open(spec, self.registry)
        await startable.check_node(spec, self.registry)
        await startable.check_volumes(spec, self.pool, self.tickets)

    def follow(
        self,
        spec: JobSpec,
        placement: Placement | None,
        *,
        joined: bool = False,
        resumed: bool = False,
        no_stdin: bool = False,
        times: bool = False,
    ) -> RemoteRun:
        """Return the run of a job, see `RemoteRun`. It is known here until it is done; one that attached later takes its place and stays."""
        if joined and self.tickets is not None:
            spec = msgspec.structs.replace(spec, volumes=self.tickets.scope_of(spec.job, spec.volumes))
        if not joined:
            spec = self._with_wait(spec)
        run = self.runs[spec.job] = RemoteRun(
            spec,
            placement,
            self,
            machine=self._machine(spec),
            place=self.place,
            joined=joined,
            resumed=resumed,
            no_stdin=no_stdin,
            times=times,
        )
        if joined and self.tickets is not None:
            self._beside.start(self.tickets.renew(self.needs()), f"ticket for {spec.job}")
        run.on_done(lambda: self.runs.pop(spec.job) if self.runs.get(spec.job) is run else None)
        return run

    def _with_wait(self, spec: JobSpec) -> JobSpec:
        away_s = self.away.policy.away_s(spec)
        return spec if away_s == spec.away_s else msgspec.structs.replace(spec, away_s=away_s)

    def waiting_run(self, job: str) -> RemoteRun | ParallelRun | None:
        """Return the run of a foreground job of this agent that waits for its first node; None for any other job."""
        return next((run for run in (self.parallel_run(job), self.runs.get(job)) if run is not None and run.is_waiting), None)

    def waiting(self) -> list[JobStatus]:
        """Return the foreground jobs of this agent that wait for their first node. No node and no manager lists them."""
        runs: list[RemoteRun | ParallelRun] = [*self._parallel, *self.runs.values()]
        return [run.placing.status(run.spec) for run in runs if run.is_waiting]

    def unreachable(self) -> list[JobStatus]:
        """Return the foreground jobs of this agent that wait for an unreachable node."""
        return [run.status_in_outage() for run in self.runs.values() if run.outage]

    def needs(self) -> list[Need]:
        """Return the nodes on which this session's foreground programs run, with their volumes."""
        return [(run.node, run.spec.volumes) for run in self.runs.values() if self._needs_files(run)]

    def _needs_files(self, run: RemoteRun) -> bool:
        """Tell whether a run's node gets tickets. The node that a job has left names the next one, so that must be a target which was checked.

        Of a job that was joined an earlier agent may have checked it.
        """
        if not run.node or run.spec.detached or run.exit:
            return False
        return not run.placement.arrives or run.was_joined or run.node in self._targets.get(run, ())

    async def with_files(self, spec: JobSpec, node: str) -> JobSpec:
        """Give a node the ticket for a foreground job that is about to run there; return the job to send. Raises NoConnection."""
        if self.tickets is not None:
            await self.tickets.give(node, spec.volumes, for_run=True)
        return spec

    async def stranded(self, node: str, lost: str) -> int:
        """Ask a node how many of the user's files have their only replica on the node `lost`; 0 if that is not known."""
        try:
            return int(
                (await self.pool.call(node, "files.ask", {"method": "ownonlyat", "params": {"node": lost}}, ANSWER_S))["files"]
            )
        except XosError as error:  # the node has no grid files, or is of an earlier version
            log.info("node %s does not say which files are only on %s: %s", node, lost, error)
            return 0

    def introduce(self, job: str, node: str, other: str) -> None:
        """Get ready for the migration of a job to `other`, and tell its present node."""

        async def introduce() -> None:
            try:
                if (run := self.runs.get(job)) is not None:
                    await self.pool.verify(other, run.spec.where)
                    await self._files_for_move(run.spec, node, other)
                    self._targets.setdefault(run, set()).add(other)
                    await self._expect(run.spec, node, other)
                await self.pool.call(node, "job.follow", {"job": job, "node": other})
            except XosError as error:  # then the job stays where it is
                log.info("job %s is not followed to node %s: %s", job, other, error)

        self._beside.start(introduce(), f"follow {job} to {other}")

    async def _files_for_move(self, spec: JobSpec, node: str, other: str) -> None:
        """Give the target of a move its ticket. One that the job itself must bring is there only if its present node needed it, too."""
        if await self.with_files(spec, other) is not spec and await self.with_files(spec, node) is spec:
            raise TryLater(f"node {other} is of an earlier version, and takes no ticket for a child that moves there")

    async def _expect(self, spec: JobSpec, node: str, other: str) -> None:
        """Give `other` the user's consent to the move of a job from `node`."""
        try:
            await self.pool.call(other, "move.expect", {"spec": self._for_node(spec, other), "sender": node})
        except RemoteError as error:
            if error.code not in (NoSuchMethod.code, "not-for-you"):  # a node of an earlier version needs no consent
                raise

    def _for_node(self, spec: JobSpec, node: str) -> dict[str, Any]:
        return to_wire(self.locator.proofs.given(spec, node) if self.locator.proofs else spec)

    def arrived(self, spec: JobSpec) -> None:
        """Tell the parts of a job where they are, if any has moved."""
        if (part := spec.part) is None:
            return
        if any(run.spec.part and run.spec.part.of == part.of and run.placement.arrives for run in self.runs.values()):
            self._beside.start(tell_moves(self.pool, self.user, part.of, self.locator.proofs), f"tell the parts of {part.of}")

    def vouch_for(self, spec: JobSpec, placement: Placement) -> None:
        """Tell a node that this agent follows a job there."""

        async def vouch() -> None:
            if self._vouch is not None:
                await self._vouch(spec, placement)

        self._beside.start(vouch(), f"vouch for {spec.job}")

    async def _verdicts_here(self, spec: JobSpec, chosen: JobDefinition, hello: Hello) -> list[Verdict]:
        """Return the ranking of the nodes if this machine's node is the best, and the program may have the caller's descriptors; else [].

        Not with `--retry`: who reads the descriptors itself leaves nothing to replay.
        """
        if self.local is None or not self.local.name or hello.descriptors is None or spec.tty or spec.retry or chosen.no_stdin:
            return []
        if spec.node not in (None, self.local.name):
            return []
        try:
            verdicts = self.pool.verdicts(await candidates(self, spec), (), self.unable.request(spec))
        except (NoNode, Unreachable):
            return []  # `place` looks again, and has the patience for daemons that are just starting anew
        return verdicts if verdicts and verdicts[0].node == self.local.name else []

    async def _place_here(self, spec: JobSpec, hello: Hello) -> Placement | XosError | None:
        """Start a program on this machine's node, with the caller's own descriptors, or return the refusal that the node has recorded."""
        assert self.local is not None
        assert hello.descriptors is not None
        ticket = await self.local.deposit(spec.vo, hello.descriptors)
        if ticket is None:
            return None
        try:
            order = QueueEntry(self.queueing, spec).order
            return await self._start_on(spec, 1, self.local.name, log.info, order, ticket)  # its user hears nothing before it runs
        except NodeDied:
            raise
        except XosError as error:
            if classify(error).scope is Scope.JOB:
                raise
            return error if uses_attempt(error) else None

    async def place(self, spec: JobSpec, run: RemoteRun | None = None) -> Placement:
        """Start the next attempt of a run, or a job that has no run yet, and wait for a node as long as its machine says.

        Raises:
            NodeDied: the attempt may have started. XosError: why no node takes it.
        """
        machine, placing, say = (run.machine, run.placing, run.say) if run else (self._machine(spec), SearchStatus(), log.info)
        if run is not None and (before := self._before.pop(run, None)):
            await before(spec, say)
        try:
            startable.check_personal(spec, self.registry)
            return await supervisor.place(NodeSearch(self, spec, machine, placing, say), machine, self.away)
        except (RemoteError, NoNode) as error:
            lacks_folder = classify(error) is Failure.NO_FOLDER
            if lacks_folder and self.local is not None and not self.local.name:
                raise reworded(error, hint=folder_hint(spec.cwd or "/")) from error
            if not lacks_folder and is_confined(spec):
                raise reworded(error, hint=ONLY_TRUSTED) from error
            raise

    def warn_of_stall(self, spec: JobSpec, reason: str, say: Say) -> bool:
        """Tell whether there was a warning. Of several waiting children, only the first gives its parent a notice."""
        running = [run.spec for run in self.runs.values() if run.node]
        is_first = next(iter(self.runs), None) == spec.job
        line = stalls.warning(spec, reason, running, is_child=self.own_job is not None and is_first)
        if line and self.away.notice is not None:
            self._beside.start(self.away.notice(line), f"notice of {spec.job}")
        elif line:
            say(f"xos: {line}")
        return bool(line)

    async def try_node(self, spec: JobSpec, attempt: int, offer: Candidate, say: Say, order: Order) -> Placement | XosError:
        """Start an attempt on a node, or return why it has certainly not started. Raises NodeDied if that is unknown."""
        try:
            self.pool.check_open(offer)
            return await self._start_on(spec, attempt, offer.node, say, order)
        except NodeDied:
            raise
        except XosError as error:
            if classify(error) not in (Failure.FULL, Failure.NO_PROGRAM):
                self.pool.forget(offer.node)
            return error

    async def _start_on(
        self, spec: JobSpec, attempt: int, node: str, say: Say, order: Order = Order.OUTSIDE, ticket: str = ""
    ) -> Placement:
        with self.tickets.starting(spec.job, node, spec.volumes) if self.tickets is not None else contextlib.nullcontext():
            try:
                with self.pool.starting(node) if is_for_bursts(spec.where) else contextlib.nullcontext():
                    async with self.lease_on(node):
                        return await Start(self, self._with_wait(spec), attempt, node, run=self._run_of(spec), say=say).send(
                            order, ticket
                        )
            except XosError as error:
                self.unable.note(spec, node, error)
                raise

    async def open_start(self, spec: JobSpec, node: str, params: dict[str, Any]) -> ClientCall:
        """Send `run.start` to a node that may have the job. After an error nothing was sent."""
        await self.pool.learn_removals()  # the job may have waited for hours
        if spec.where:
            await self.pool.verify(node, spec.where)
        asked = node, "run.start", {**params, "spec": self._for_node(await self.with_files(spec, node), node)}
        call = await (self.pool.open(*asked) if "fds" in params else self.lines.open(*asked, spec.env))
        self.pool.started(node)
        return call

    def _run_of(self, spec: JobSpec) -> RemoteRun | ParallelRun | None:
        """Return the run that starts an attempt. An added part has none yet."""
        return self.parallel_run(spec.part.of) if spec.part and not spec.part.is_late else self.runs.get(spec.job)

    def unwanted(self, call: ClientCall, spec: JobSpec, node: str) -> None:
        """Nobody waits for a program any more whose start is under way: end it when it is there."""

        async def end() -> None:
            call.send_event({"type": "signal", "signal": int(signal.SIGKILL)})
            for stream in (1, 2):
                call.send_event({"type": "broken", "stream": stream})
            try:
                await asyncio.wait_for(call.result(), START_S)
            except (XosError, TimeoutError):
                self.away.end_later(spec, node)
            call.close()

        self._beside.start(end(), f"end {spec.job}")

    async def reattach(self, node: str, params: dict[str, Any]) -> ClientCall:
        """Open the streams of a running job on `node` again. A daemon that has started anew there needs the ticket again, for services."""
        if (run := self.runs.get(params["job"])) is not None and run.node == node and self._needs_files(run):
            await self.with_files(run.spec, node)
        return await self.lines.open(node, "job.attach", params, {})
