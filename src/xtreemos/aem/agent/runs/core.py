"""The agent's foreground jobs: options come in, a running job comes out.

It decides where a program goes (candidates in order, each node has its own last word) and keeps what `xos ps`, `kill`, `wait`
need to know of the jobs it started. What a ghost is told is `ghosts`, what a node `remote`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import itertools
import logging
import math
import signal
import time
import weakref
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec

from xtreemos.aem.agent.ghost.ports import Hello, Run
from xtreemos.aem.agent.hints.learner import Learner
from xtreemos.aem.agent.hints.locality import Locality
from xtreemos.aem.agent.login.tickets import Need, Tickets
from xtreemos.aem.agent.runs.control.locating import Locator
from xtreemos.aem.agent.runs.copies.localfolder import folder_hint
from xtreemos.aem.agent.runs.foreground import beside, executing, piloting
from xtreemos.aem.agent.runs.foreground.away import Away
from xtreemos.aem.agent.runs.foreground.display import Display, has_windows
from xtreemos.aem.agent.runs.foreground.lines import Lines
from xtreemos.aem.agent.runs.foreground.local import LocalNode
from xtreemos.aem.agent.runs.foreground.outage import LOST_S, Timeouts
from xtreemos.aem.agent.runs.foreground.patience import AWAY, FULL, Patience, Refusals
from xtreemos.aem.agent.runs.foreground.placing import Placing
from xtreemos.aem.agent.runs.foreground.queueing import Place, Queueing
from xtreemos.aem.agent.runs.foreground.remote import ANSWER_S, RECONNECT_EVERY_S, SAY_AFTER_S, NodeDied, Placement, RemoteRun
from xtreemos.aem.agent.runs.parts import wide
from xtreemos.aem.agent.runs.parts.keptparts import KeptParallelRun
from xtreemos.aem.agent.runs.parts.parallel import Driver, ParallelRun, add_part, parts_of, tell_moves
from xtreemos.aem.agent.runs.reserving import Reserving
from xtreemos.aem.agent.runs.software.imaging import Imaging
from xtreemos.aem.agent.runs.submission import exposed, startable
from xtreemos.aem.agent.runs.submission.description import describe
from xtreemos.aem.agent.runs.submission.filework import FileWork, is_confined
from xtreemos.aem.agent.runs.submission.folders import ImpliedFolders
from xtreemos.aem.agent.runs.submission.within import entered
from xtreemos.aem.agent.runs.why import stalls
from xtreemos.aem.definition.compiler import within_volumes
from xtreemos.aem.definition.constraints import has_scoped_memory
from xtreemos.aem.definition.defaults import with_defaults
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.discovery import groups
from xtreemos.aem.discovery.nodes import Candidate, NodePool, NoNode, in_order, is_for_bursts
from xtreemos.aem.discovery.registry import RegistryView, within_standing
from xtreemos.aem.jobspec import DISPLAY, NARROW_PARTS_MAX, JobSpec, to_wire
from xtreemos.aem.manager.model import NOT_EXECUTED
from xtreemos.aem.scheduling.foreground import Order
from xtreemos.aem.scheduling.rank import Verdict
from xtreemos.aem.status import JobStatus
from xtreemos.errors import RemoteError, TryLater, Unreachable, UsageError, XosError
from xtreemos.fabric.roundtrip import CONNECT_TRIPS, UPLINK
from xtreemos.fabric.rpc import ClientCall, ConnectionLost, NoSuchMethod
from xtreemos.foundation import filescope, query
from xtreemos.foundation.cancelling import Tasks
from xtreemos.foundation.clocks import span
from xtreemos.foundation.frames import Frame, Kind
from xtreemos.names import unix_name
from xtreemos.transfer.launch import ONLY_TRUSTED
from xtreemos.vo.client import Issued

log = logging.getLogger(__name__)

START_S = 30.0
LOOK_AGAIN_S = 0.25
ELSEWHERE = frozenset(
    {
        "node-full",
        "not-matching",
        "not-attested",
        "folder-missing",
        "node-leaves",
        "owner-refuses",
        "home-missing",
        "no-connection",
        "node-shut",
        "clock-off",
        "nodes-silent",
        "try-later",
        "jobd-restarted",
        "job-store-broken",
        "cannot-restore",
        "not-trusted",
        *NOT_EXECUTED,
    }
)

Say = Callable[[str], None]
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
        away: Away | None = None,
        issued: Callable[[], Issued] | None = None,
    ) -> None:
        """`grid`: the folder of the grid that the session is of. `vouch(spec, placement)` tells a node that we follow that job there. `carrier`: see `Lines`."""
        self.away = away or Away(pool)
        self.vo = vo
        self.grid = grid
        self.user = user
        self.pool = pool
        self.lines = Lines(pool, carrier, seldom=self.away.roams)
        self.registry = registry
        self.reserving = Reserving(pool, vo, user, registry)
        self.queueing = Queueing()
        self.unable = executing.Unable()
        self._folders = ImpliedFolders(vo, user, pool, local.name if local else "")
        self._file_work = FileWork(user, pool, registry, local.name if local else "")
        self.imaging = Imaging(vo, user, pool, tickets, registry)
        self.local = local
        self.tickets = tickets
        self.learner = learner
        self._locality = locality
        self._vouch = vouch
        self.runs: dict[str, RemoteRun] = {}
        self._parallel = weakref.WeakValueDictionary[str, ParallelRun]()
        self.away.count_nodes_by(lambda part: run.nodes_needed if (run := self._parallel.get(part.of)) else part.count)
        self.locator = Locator(pool, user, registry, lambda: {job: run.node for job, run in self.runs.items()}, issued)
        self._targets = weakref.WeakKeyDictionary[RemoteRun, set[str]]()
        """The nodes that this agent has accepted as targets of a job's moves."""
        self._before = weakref.WeakKeyDictionary[RemoteRun, Before]()
        self._on_full: Callable[[], None] = lambda: None
        self._trials = itertools.count(1)
        self._beside = Tasks()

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
            chosen = with_defaults(chosen, defaults, self.own_job, standing=standing)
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
        return await self._folders.resolved(chosen, hello)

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
        if chosen.into is not None and not chosen.part:
            spec = self._like_host(*await beside.place_beside(spec, chosen, self.pool, self.locator))
        if chosen.where:
            await self.pool.check_query(chosen.where)
        await self.reserving.check(spec)
        if self.learner is not None and not (chosen.nodes or chosen.into):
            spec = self.learner.with_needs(spec)
        if self._locality is not None and not (chosen.nodes or chosen.into):
            spec = await self._locality.with_data(spec, is_urgent=not chosen.why)
        return await within_standing(self.registry, spec)

    async def run(self, chosen: JobDefinition, hello: Hello, before: Before | None = None) -> Run:
        """Begin to place and start a program; what becomes of it are the run's events. No node is asked until `before` has ended."""
        spec = await self.prepare(chosen, hello)
        lines = chosen.remark, await startable.shared_cards(spec, self.pool), self.secrets_warning(spec, hello)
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
        verdicts: list[Verdict] = []
        if chosen.part:
            host = await beside.host_of(str(chosen.into), self.pool, self.locator, as_part=True)
            spec, placement = await add_part(self._like_host(spec, host), self.pool, self.place, self.own, (host.job, host.node))
        else:
            verdicts = [] if before else await self._verdicts_here(spec, chosen, hello)
            placement = await self._place_here(spec, hello) if verdicts else None
        has_descriptors = placement is not None and placement.has_descriptors
        run = self.follow(spec, placement, no_stdin=has_descriptors or chosen.no_stdin, times=chosen.times)
        if before is not None and placement is None:
            self._before[run] = before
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

    def _like_host(self, spec: JobSpec, host: beside.Host) -> JobSpec:
        """Give a program that joins a running job the volumes of that job, unless it has `--files` of its own."""
        volumes = host.volumes if self.tickets is None else self.tickets.scope_of(host.job, host.volumes)
        return spec if volumes is None or spec.volumes is not None else within_volumes(spec, volumes)

    def follow_parts(
        self, specs: list[JobSpec], count: int, *, no_stdin: bool = False, own_node: str = ""
    ) -> ParallelRun | KeptParallelRun:
        """Begin to place and start a parallel job, see `ParallelRun` and `KeptParallelRun`."""
        place = functools.partial(self.place, wait_for_room=False)
        if count > NARROW_PARTS_MAX:
            wide.claim_descriptors(specs[0], count)

        def start(parts: list[JobSpec], driver: Driver | None) -> ParallelRun:
            run = self._parallel[parts[0].job] = ParallelRun(
                parts,
                count,
                pool=self.pool,
                place=place,
                follow=self.follow,
                own=self.own,
                no_stdin=no_stdin,
                driver=driver,
                line=self.queueing,
            )
            return run

        if specs[0].part is None or not (specs[0].retry or (self.driver and specs[0].resume)):
            return start(specs, self.driver)
        return KeptParallelRun(
            specs, pool=self.pool, start=start, no_stdin=no_stdin, driver=self.driver, own_node=own_node, own_line=self.own_line
        )

    def secrets_warning(self, spec: JobSpec, hello: Hello) -> str:
        """Return the line of `exposed.warning` for a log-in on a machine without a node; "" elsewhere."""
        return "" if self.local is None or self.local.name else exposed.warning(spec, on_terminal=hello.isatty[2])

    def when_full(self, give_way: Callable[[], None]) -> None:
        """Take a function that ends the session's idle helper jobs. It is called whenever a job finds no room."""
        self._on_full = give_way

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
        retryable = not joined or (spec.keep_s is not None and spec.tty is not None)  # else its input is not known here
        run = self.runs[spec.job] = RemoteRun(
            spec, placement, place=self.place, reattach=self.reattach, unwanted=self.unwanted, introduce=self._introduce, vouch=self._vouch_for,
            stranded=self._stranded, arrived=self._arrived, claim=self.lines.claim, retryable=retryable, joined=joined, resumed=resumed, no_stdin=no_stdin, times=times,
            away=self.away,
        )  # fmt: skip
        if joined and self.tickets is not None:
            self._beside.start(self.tickets.renew(self.needs()), f"ticket for {spec.job}")
        run.on_done(lambda: self.runs.pop(spec.job) if self.runs.get(spec.job) is run else None)
        return run

    def _with_wait(self, spec: JobSpec) -> JobSpec:
        away_s = self.away.policy.away_s(spec)
        return spec if away_s == spec.away_s else msgspec.structs.replace(spec, away_s=away_s)

    def waiting_run(self, job: str) -> RemoteRun | ParallelRun | None:
        """Return the run of a foreground job of this agent that waits for its first node; None for any other job."""
        return next((run for run in (self._parallel.get(job), self.runs.get(job)) if run is not None and run.is_waiting), None)

    def waiting(self) -> list[JobStatus]:
        """Return the foreground jobs of this agent that wait for their first node. No node and no manager lists them."""
        runs: list[RemoteRun | ParallelRun] = [*self._parallel.values(), *self.runs.values()]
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

    async def _stranded(self, node: str, lost: str) -> int:
        try:
            return int(
                (await self.pool.call(node, "files.ask", {"method": "ownonlyat", "params": {"node": lost}}, ANSWER_S))["files"]
            )
        except XosError as error:  # the node has no grid files, or is of an earlier version
            log.info("node %s does not say which files are only on %s: %s", node, lost, error)
            return 0

    def _introduce(self, job: str, node: str, other: str) -> None:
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

    def _arrived(self, spec: JobSpec) -> None:
        """Tell the parts of a job where they are, if any has moved."""
        if (part := spec.part) is None:
            return
        if any(run.spec.part and run.spec.part.of == part.of and run.placement.arrives for run in self.runs.values()):
            self._beside.start(tell_moves(self.pool, self.user, part.of, self.locator.proofs), f"tell the parts of {part.of}")

    def _vouch_for(self, spec: JobSpec, placement: Placement) -> None:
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
            verdicts = self.pool.verdicts(await self._candidates(spec), (), self.unable.request(spec))
        except (NoNode, Unreachable):
            return []  # `place` looks again, and has the patience for daemons that are just starting anew
        return verdicts if verdicts and verdicts[0].node == self.local.name else []

    async def _place_here(self, spec: JobSpec, hello: Hello) -> Placement | None:
        """Start a program on this machine's node, with the caller's own descriptors; None if the node does not take it."""
        assert self.local is not None
        assert hello.descriptors is not None
        ticket = await self.local.deposit(spec.vo, hello.descriptors)
        if ticket is None:
            return None
        try:
            order = Place(self.queueing, spec, may_wait=True).order
            return await self._start_on(spec, 1, self.local.name, log.info, order, ticket)  # its user hears nothing before it runs
        except XosError as error:
            if error.code not in ELSEWHERE or not error.definite:
                raise
            return None

    async def place(
        self,
        spec: JobSpec,
        attempt: int,
        avoid: frozenset[str],
        say: Say,
        offer: Candidate | None = None,
        order: Order = Order.OUTSIDE,
        *,
        wait_for_room: bool = True,
    ) -> Placement:
        """Find a node that takes this attempt and start it there; one of `avoid`, which lost the attempt before, only if no other does.

        Waits for its turn while every matching node is full, and up to LOST_S for nodes that are away (the user is told); gives up
        at once when none matches or all refuse. Without `wait_for_room` it raises the refusal of a full node.
        `offer`: a fresh answer of the node that `spec` names, which saves the first query. `order`: see `Place.order_of_part`.

        Raises:
            NoNode, or what the last node said. Definite: not started.
        """
        if (run := self.runs.get(spec.job)) is not None and (before := self._before.pop(run, None)):
            await before(spec, say)
        place = Place(self.queueing, spec, may_wait=wait_for_room, of_whole=order)
        try:
            return await self._search(spec, attempt, avoid, say, place, offer=offer, wait_for_room=wait_for_room)
        except (RemoteError, NoNode) as error:
            if error.code == "folder-missing" and self.local is not None and not self.local.name:
                raise RemoteError(error.to_wire() | {"hint": folder_hint(spec.cwd or "/")}) from error
            if error.code != "folder-missing" and is_confined(spec):
                raise RemoteError(error.to_wire() | {"hint": ONLY_TRUSTED}) from error
            raise
        finally:
            place.leave()

    async def _search(
        self,
        spec: JobSpec,
        attempt: int,
        avoid: frozenset[str],
        say: Say,
        place: Place,
        *,
        offer: Candidate | None,
        wait_for_room: bool,
    ) -> Placement:
        startable.check_personal(spec, self.registry)
        patience = Patience(time.monotonic(), round(UPLINK.allow(LOST_S, CONNECT_TRIPS)), lost=avoid)
        placing = run.placing if (run := self.runs.get(spec.job)) is not None else Placing()
        stalls_s = time.monotonic() + stalls.STALL_S
        # A script would fail with its child. A spreading job runs the program itself instead.
        waits = self.own_job is not None and not self.own_job.spreads and wait_for_room
        outage_ends_s = time.monotonic() + (self.away.policy.lost_after_s(spec) if waits else 0)
        while True:
            if place.node and (placement := await self._take_turn(spec, attempt, say, place)) is not None:
                placing.note_start(placement.node, [one for one in patience.refusals if one[0] != placement.node])
                return placement
            found, silence = ([offer], None) if offer else await self._look(spec, avoid, placing)
            offer = None
            if isinstance(silence, Unreachable) and time.monotonic() < outage_ends_s:
                placing.note_wait("the grid does not answer")
                await asyncio.sleep(RECONNECT_EVERY_S)
                continue
            unable = {node: error for node, error in patience.refusals if error.code in NOT_EXECUTED}
            if silence is not None:
                placement, refusals = None, await self._silence(spec, silence, patience)
            else:
                placement, refusals = await self._try_each(spec, attempt, found, say, place.order, unable)
                for every in (False, True):  # all nodes of a large fabric are asked only for a job that would fail otherwise
                    if placement is not None or (every and any(error.code in FULL for _node, error in refusals)):
                        break
                    if further := await self._look_further(spec, found, avoid, every=every):
                        placement, more = await self._try_each(spec, attempt, further, say, place.order, unable)
                        found, refusals = found + further, refusals + more
            if placement is not None:
                placing.note_start(placement.node, refusals)
                return placement
            refusals = piloting.without_hopeless(refusals)
            if any(error.code in FULL for _node, error in refusals):
                self._on_full()
                if not wait_for_room:
                    raise _no_node(refusals, [])
            elif time.monotonic() < outage_ends_s and (cut := [node for node, error in refusals if isinstance(error, Unreachable)]):
                placing.note_wait(f"no contact with node {cut[0]}")
                await asyncio.sleep(RECONNECT_EVERY_S)
                continue
            if line := patience.look([one.node for one in found]):
                say(line)
            if not patience.lasts(refusals, time.monotonic()):
                verdict = _no_node(patience.refusals, sorted(avoid) if patience.only_lost_ones else [])
                if found and spec.node is None and not isinstance(verdict, NodeDied) and (late := self.pool.late(spec.where)):
                    raise NoNode(late.line(verdict.message), verdict.hint)
                raise verdict
            placing.note_refusals(patience.refusals, place.why)
            if line := patience.line(time.monotonic(), place.why, piloting.news(found, refusals)):
                say(line)
            if time.monotonic() > stalls_s and not patience.some_were_there:
                stalls_s = math.inf if self._warn_of_stall(spec, placing.reason, say) else time.monotonic() + stalls.STALL_S
            if spec.pipes is not None:  # only now, because free cores on any node are better than shared ones
                spec = msgspec.structs.replace(spec, pipes=msgspec.structs.replace(spec.pipes, may_share=True))
            await place.wait(refusals, LOOK_AGAIN_S)

    def _warn_of_stall(self, spec: JobSpec, reason: str, say: Say) -> bool:
        """Tell whether there was a warning. Of several waiting children, only the first gives its parent a notice."""
        running = [run.spec for run in self.runs.values() if run.node]
        is_first = next(iter(self.runs), None) == spec.job
        line = stalls.warning(spec, reason, running, is_child=self.own_job is not None and is_first)
        if line and self.away.notice is not None:
            self._beside.start(self.away.notice(line), f"notice of {spec.job}")
        elif line:
            say(f"xos: {line}")
        return bool(line)

    async def _take_turn(self, spec: JobSpec, attempt: int, say: Say, place: Place) -> Placement | None:
        """Start a job on the node that keeps room for it. If the node does not take it after all, the turn is over."""
        try:
            named = [one for one in await self.pool.candidates(spec.where, place.node) if one.node == place.node]
        except (NoNode, Unreachable) as error:
            log.info("node %s, which keeps room for %s, does not answer: %s", place.node, spec.job, error)
            named = []
        placement, refusals = await self._try_each(spec, attempt, named, say, Order.TURN, {})
        if placement is None:
            place.miss(refusals if named else [(place.node, NoNode(f"node {place.node} does not answer"))])
        return placement

    async def _look(self, spec: JobSpec, avoid: frozenset[str], placing: Placing) -> tuple[list[Candidate], XosError | None]:
        """Return the nodes that say they match, best first, or why there is none."""
        try:
            found = await self._candidates(spec)
        except (NoNode, Unreachable) as error:
            return [], error
        placing.note_ranking(self.pool.verdicts(found, avoid, self.unable.request(spec)))
        return in_order(found, placing.verdicts), None

    async def _candidates(self, spec: JobSpec) -> list[Candidate]:
        """Return the nodes that have answered first; for a job with large files all nodes, if those with its data are not among them."""
        found = await self.pool.candidates(spec.where, spec.node)
        if spec.data is None or any(one.node in spec.data.nodes for one in found):
            return found
        return found + await self._look_further(spec, found, frozenset())

    async def _look_further(
        self, spec: JobSpec, tried: list[Candidate], avoid: frozenset[str], *, every: bool = False
    ) -> list[Candidate]:
        """Return more nodes to try, after those that answered first have all refused."""
        try:
            return await self.pool.further(spec.where, self.unable.request(spec), {one.node for one in tried}, avoid, every=every)
        except Unreachable as error:
            log.info("no further nodes for %s: %s", spec.job, error)
            return []

    async def _silence(self, spec: JobSpec, error: XosError, patience: Patience) -> Refusals:
        """Say what it means that no node offered itself: raises `error` if that is the answer."""
        if isinstance(error, Unreachable):
            return [(spec.node or "the nodes", error)]
        if self.pool.was_seen(spec.node):
            if spec.where and not patience.some_were_there:
                await self.pool.check_fits(str(spec.node), spec.where)
            return [(str(spec.node), Unreachable(f"node {spec.node} does not answer", "see `xos nodes`"))]
        if not patience.some_were_there:
            raise await self.pool.none_matches(spec.where, spec.node) or error
        return []

    async def _try_each(
        self, spec: JobSpec, attempt: int, candidates: list[Candidate], say: Say, order: Order, unable: dict[str, XosError]
    ) -> tuple[Placement | None, list[tuple[str, XosError]]]:
        """`unable`: the nodes that could not execute the program earlier in this search. They are not asked again."""
        refusals = [(one.node, unable[one.node]) for one in candidates if one.node in unable]
        for one in (one for one in candidates if one.node not in unable):
            try:
                self.pool.check_open(one)
                return await self._start_on(spec, attempt, one.node, say, order), refusals
            except XosError as error:
                if error.code not in ELSEWHERE or not error.definite:
                    raise
                refusals.append((one.node, error))
                if error.code not in (*FULL, *NOT_EXECUTED):
                    self.pool.forget(one.node)
        return None, refusals

    async def _start_on(
        self, spec: JobSpec, attempt: int, node: str, say: Say, order: Order = Order.OUTSIDE, ticket: str = ""
    ) -> Placement:
        with self.tickets.starting(spec.job, node, spec.volumes) if self.tickets is not None else contextlib.nullcontext():
            try:
                with self.pool.starting(node) if is_for_bursts(spec.where) else contextlib.nullcontext():
                    async with self.lease_on(node):
                        return await self._send(spec, attempt, node, say, order, ticket)
            except XosError as error:
                self.unable.note(spec, node, error)
                raise

    async def _send(self, spec: JobSpec, attempt: int, node: str, say: Say, order: Order, ticket: str) -> Placement:
        params: dict[str, Any] = {"attempt": attempt, "order": order.value}
        if ticket:
            params["fds"] = ticket
        spec = self._with_wait(spec)
        while True:
            trial = next(self._trials)
            await self.pool.learn_removals()  # the job may have waited for hours
            if spec.where:
                await self.pool.verify(node, spec.where)
            params["spec"] = self._for_node(await self.with_files(spec, node), node)
            asked = node, "run.start", {**params, "trial": trial}
            call = await (self.pool.open(*asked) if ticket else self.lines.open(*asked, spec.env))
            self.pool.started(node)
            try:
                frame = await self._first_frame(call, spec, node)
            except NodeDied:
                self.away.end_later(spec, node, attempt)
                raise
            except ConnectionLost as error:
                timeouts = Timeouts(LOST_S) if ticket else self.away.start_timeouts(spec, node, can_repeat=self._can_repeat(spec))
                sure = asyncio.ensure_future(self._make_sure(spec, attempt, trial, node, timeouts))
                line = f"no contact with node {node}; waiting up to {span(timeouts.first_s)}"
                telling = asyncio.get_running_loop().call_later(SAY_AFTER_S, self._tell_wait, spec, line, say)
                try:
                    placement = await asyncio.shield(sure)
                except asyncio.CancelledError:
                    sure.add_done_callback(lambda done: self._call_off(done, spec))
                    self.away.end_later(spec, node, attempt)
                    raise
                finally:
                    telling.cancel()
                if placement is not None:
                    return dataclasses.replace(placement, has_descriptors=bool(ticket))
                if ticket:  # the descriptors are gone with the daemon that held them
                    raise TryLater(f"node {node} has just started again; nothing was started", "try again") from error
                continue
            assert frame.kind is Kind.EVENT, "a start is answered by the event `started` first"
            return Placement(node, call, attempt, has_descriptors=bool(ticket))

    def _can_repeat(self, spec: JobSpec) -> bool:
        return (run := self.runs.get(spec.job)) is not None and run.has_retry

    def _tell_wait(self, spec: JobSpec, line: str, say: Say) -> None:
        """Report an outage during a start. The standard error of a calling job is a part of its result, so that job gets a notice."""
        if (run := self._parallel.get(spec.part.of) if spec.part else self.runs.get(spec.job)) is not None:
            run.placing.note_wait(line)
        if self.away.notice is None:
            say(f"xos: {line} (Ctrl-C gives up)")
        else:
            self._beside.start(self.away.notice(line), f"notice of {spec.job}")

    async def _first_frame(self, call: ClientCall, spec: JobSpec, node: str) -> Frame:
        """Return a node's first word on a program that is being started: it runs."""
        try:
            async with asyncio.timeout(None if spec.seen else START_S):  # to restore takes as long as the job is large
                return await call.receive()
        except TimeoutError:
            call.close()
            raise NodeDied(f"node {node} took the program and does not answer", "it may have started; see `xos ps`") from None
        except asyncio.CancelledError:
            self.unwanted(call, spec, node)
            raise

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

    def _call_off(self, sure: asyncio.Future[Placement | None], spec: JobSpec) -> None:
        """What became of a start is known, and nobody waits for it any more."""
        if not sure.cancelled() and sure.exception() is None and (placement := sure.result()) is not None:
            self.unwanted(placement.call, spec, placement.node)

    async def _make_sure(self, spec: JobSpec, attempt: int, trial: int, node: str, timeouts: Timeouts) -> Placement | None:
        """The line broke before the node said that it started: find the program there (returned), or have it never start (None).

        Raises:
            NodeDied: the node does not come back; nobody knows.
        """
        named, placement = {"job": spec.job, "attempt": attempt}, None

        async def find() -> None:
            nonlocal placement
            while placement is None and (await self.pool.call(node, "run.void", {**named, "trial": trial}))["here"]:
                call = await self.reattach(node, {**named, "offsets": {}, "steal": True})
                try:
                    placement = Placement(node, call, attempt, await self._first_frame(call, spec, node))
                except RemoteError as error:
                    if error.code != "job-not-here":  # else its start has just failed
                        raise
                    await asyncio.sleep(LOOK_AGAIN_S)

        if why := await self.away.wait_for(spec, node, timeouts, attach=find):
            self.away.end_later(spec, node, attempt)
            raise NodeDied(f"{why} while it was asked to start the program", "it may have started; see `xos ps`", given_up=node)
        return placement

    async def reattach(self, node: str, params: dict[str, Any]) -> ClientCall:
        """Open the streams of a running job on `node` again. A daemon that has started anew there needs the ticket again, for services."""
        if (run := self.runs.get(params["job"])) is not None and run.node == node and self._needs_files(run):
            await self.with_files(run.spec, node)
        return await self.lines.open(node, "job.attach", params, {})


def _no_node(refusals: Refusals, lost: list[str]) -> XosError:
    """Say why nobody takes a program; `lost`: the only nodes that match have lost it before."""
    if lost and all(error.code in AWAY for _node, error in refusals):
        why = f"{' and '.join(lost)} did not come back, and no other node can take the program"
        return NodeDied(why, "see `xos nodes`", is_unplaced=True)
    if not refusals:
        return NoNode("no node of the VO takes programs now", "see `xos nodes`")
    if (error := executing.nowhere(refusals)) is not None:
        return error
    error = next((error for _node, error in reversed(refusals) if error.code not in NOT_EXECUTED), refusals[-1][1])
    if len(refusals) == 1:
        return error
    reasons = {error.message for _node, error in refusals}
    if len(reasons) == 1:
        return error
    rows = "; ".join(f"{node}: {error.message}" for node, error in refusals[:3])
    rows += f"; and {len(refusals) - 3} more" if len(refusals) > 3 else ""
    return RemoteError({**error.to_wire(), "message": f"none of {len(refusals)} nodes takes the program ({rows})"})
