"""The jobs of one node: admission, the durable record, the sandbox, and the line to jobd.

xosd may die at any moment; what is true is in the store (accepted, ended) and in jobd (running). `recover` compares the two after
a restart. Nobody hears of a start that is not in the store; `reconciliation` removes whatever has no owner.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import logging
import math
import signal
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Literal

import msgspec

from xtreemos.aem.detached.migration import is_preempted
from xtreemos.aem.detached.model import Cause, Ended, Said, short_name
from xtreemos.aem.end_message import SENT
from xtreemos.aem.gpu_use import GpuUse
from xtreemos.aem.interactive import Confinement
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.manager.signed import peek_spec
from xtreemos.aem.recovery.failures import is_recorded
from xtreemos.aem.recovery.policy import holds_lease
from xtreemos.aem.scheduling.fit import memory_remark
from xtreemos.aem.scheduling.foreground import Order
from xtreemos.aem.scheduling.holds import Use
from xtreemos.aem.scheduling.model import WITHHELD
from xtreemos.aem.status import OF_NODE, OTHER_PARTS, JobStatus, OtherParts, has_lost_data, is_success, usage_of, with_lost_data
from xtreemos.errors import RemoteError, Unreachable, XosError
from xtreemos.fabric import rpc
from xtreemos.foundation.identity.accounts import Accounts
from xtreemos.foundation.jobd import sandbox
from xtreemos.foundation.jobd.model import ORDER_BYTES_MAX, SAVED_NAME, NoSpare, Restore, Saved, SuspendedFor
from xtreemos.foundation.jobd.reasons import REASON_JOBD, REASON_NOT_FOUND, REASON_OUTPUT
from xtreemos.foundation.linux.cgroup_paths import Account, cgroup_path
from xtreemos.foundation.linux.cgroups import Cgroups, Group, Stats
from xtreemos.foundation.linux.proctree import Usage, usage_below
from xtreemos.foundation.network.address_ranges import DEFAULTS, Ranges
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.async_tasks import Tasks, until_one_ends
from xtreemos.images.model import remark_on_missing_program
from xtreemos.node.jobs import auxiliary_jobs, earlier_addresses, eviction_mark, notices
from xtreemos.node.jobs import folders as jobs_folders
from xtreemos.node.jobs.attempt_store import Attempt, AttemptState, NodeStore, Offer, plan_recovery
from xtreemos.node.jobs.checkpoint_origin import Origin
from xtreemos.node.jobs.groupcommit import DEFER_S, GroupCommit
from xtreemos.node.jobs.hooks import HookChain, JobHook, Start
from xtreemos.node.jobs.jobd_streams import Lines, wait_reviewed
from xtreemos.node.jobs.keepalive import KeepaliveTuner
from xtreemos.node.jobs.ledger import Ledger
from xtreemos.node.jobs.refusals import CannotRestore, JobdRestarted, NodeFull, NoSuchJob
from xtreemos.node.jobs.running_attempt import SANDBOX, AwayBounds, RunningAttempt, meta_of, running_of, split_key
from xtreemos.node.jobs.sandbox import OwnHosts, Sandboxes
from xtreemos.node.jobs.spares import ShortSeries, Spares, kind_of
from xtreemos.node.jobs.unattended import UnattendedStarts
from xtreemos.node.vo.unix_accounts import Guests

log = logging.getLogger(__name__)

SPOOL_BYTES_MAX = 1 << 30
JOBD_AGAIN_S = 0.2
SLOTS_PER_CPU = 16
VOID_MAX = 10_000
ANSWER_FIRST_S = 0.001  # the hooks of a plain end leave the processor to the caller's answer
RETIRE_S = DEFER_S + 0.02
Request = Literal["run", "restore"]


class LocalJobs:
    """Starts, follows and lists the jobs of this node."""

    is_jobd_silent = False

    def __init__(
        self,
        *,
        paths: NodePaths,
        node: str,
        facts: Callable[[str], Mapping[str, Any]],
        slots: int,
        store: NodeStore,
        commit: GroupCommit,
        accounts: Accounts,
        guests: Guests,
        cgroups: Cgroups,
        take_net: Callable[[str], Awaitable[str | None]],
        give_net: Callable[[str, str], None],
        adopt_net: Callable[[str], str | None],
        ranges: Ranges = DEFAULTS,
        overbooking: Callable[[], float] = lambda: 1.0,
        reserve_bytes: int = 0,
        transfers_max: int = 0,
        away_bounds: Callable[[], AwayBounds] = AwayBounds,
    ) -> None:
        self.paths = paths
        self.node = node
        self.facts = facts
        self.slots = slots
        self.store = store
        self.commit = commit
        self.accounts = accounts
        self.guests = guests
        self.cgroups = cgroups
        self.take_net = take_net
        self.give_net = give_net
        self._adopt_net = adopt_net
        self.ranges = ranges
        self.away_bounds = away_bounds
        self._followers = KeepaliveTuner()
        self.live: dict[str, RunningAttempt] = {}
        self.ledger = Ledger(
            node, slots, facts, self.live, overbooking=overbooking, reserve_bytes=reserve_bytes, transfers_max=transfers_max
        )
        self.life = ""
        self.hooks = HookChain()
        self.jobd_saves = False
        """Whether the jobd that runs knows checkpoints: it outlives upgrades."""
        self.jobd_precopies = self.jobd_executes = False
        self.jobd_restores = False
        """Whether it restores them without root."""
        self.jobd_suspends = False
        self.jobd_fences = False
        self.jobd_lingers = self.jobd_extends = False
        self._jobd_has_spares = False
        self.nests_groups = False
        self.spares = Spares(paths, self._cgroup_path, take_net, give_net, self.own_hosts.applied)
        self._series = ShortSeries()
        self._jobd: rpc.Peer | None = None
        self._lines = Lines(paths.jobd_socket)
        self.sandboxes = Sandboxes(paths, node, guests.shown)
        self._changed = asyncio.Event()
        self._alive = asyncio.Event()
        self._is_recovery_due = asyncio.Event()
        self._beside = Tasks()
        self._requests: dict[str, Request] = {}  # by attempt, until jobd has answered
        self._deferred: dict[str, RunningAttempt] = {}
        """Ended foreground attempts that the store may still show as running. Jobd keeps their exit records meanwhile."""
        self._retiring: dict[str, RunningAttempt] = {}
        """Such attempts, recorded or not, whose callers have everything. They are not live, but jobd still lists them."""
        self._retirement: asyncio.Task[None] | None = None
        self._forgotten: list[str] = []
        self._forgetting: asyncio.Task[None] | None = None
        self._void: deque[tuple[str, str, str, int, int]] = deque(maxlen=VOID_MAX)

    def use_hooks(self, hooks: Iterable[JobHook]) -> None:
        """Call these hooks, in this order. Most hooks need this object, so they cannot be passed to the constructor."""
        self.hooks = HookChain(hooks)

    async def wait_life(self) -> None:
        """Wait until jobd was asked what it has, so that store and jobd agree."""
        await self._alive.wait()

    async def tell_jobd_again(self) -> None:
        """Recover again. The connection stays open: jobd could read a start from a closed one after it has answered `_find_out`."""
        self._is_recovery_due.set()

    # -- jobd ------------------------------------------------------------------------------------------------------------

    async def jobd(self) -> rpc.Peer:
        """Return the connection to jobd, made again if it broke."""
        if self._jobd is None or self._jobd.is_lost:
            self._jobd = await rpc.connect_unix(self.paths.jobd_socket)
        return self._jobd

    async def ask_jobd(self, method: str, params: Any = None) -> Any:
        """Make an idempotent call until this jobd or its successor answers. Raises RemoteError."""
        while True:
            try:
                return await (await self.jobd()).call(method, params)
            except Unreachable as error:
                log.debug("jobd: %s; repeating %s", error, method)
                await asyncio.sleep(JOBD_AGAIN_S)

    async def follow(self) -> None:
        """Keep in step with jobd for ever: recover, then take its events; again after each break."""
        while True:
            try:
                self._is_recovery_due.clear()
                peer = await self.jobd()
                await self._recover(peer)
                await until_one_ends(self._watch(peer), self._is_recovery_due.wait())
            except XosError as error:
                log.warning("jobd: %s; connecting again", error)
            finally:
                self._lines.close()
            await asyncio.sleep(JOBD_AGAIN_S)

    async def _watch(self, peer: rpc.Peer) -> None:
        asked = {"suspends": True, "fences": True, "brief": True, "disk_reserve_bytes": jobs_folders.servers_bytes(self.paths.jobs)}
        with contextlib.closing(peer.open("watch", asked)) as call:
            while True:
                frame = await call.receive()
                if isinstance(frame.body, dict):
                    self._on_jobd_event(frame.body)

    async def _recover(self, peer: rpc.Peer) -> None:
        """Bring `live` and the store in line with jobd. Starts may be under way, so its list counts only for earlier ones."""
        hello = await peer.call("hello", timeout_s=10)
        life = f"{hello['pid']}@{hello['started_at']}"
        own = {*self._retiring, *self.live}
        started = [one for one in self.live.values() if one.started.is_set()]
        rows = await peer.call("list", timeout_s=10)
        own.update(self._retiring, self.live)
        known = {split_key(row["job"]): row for row in rows}
        self.life, self.jobd_saves, self._jobd_has_spares = life, bool(hello.get("saves")), bool(hello.get("spares"))
        self.jobd_restores, self.jobd_suspends = bool(hello.get("restores")), bool(hello.get("suspends"))
        self.jobd_fences, self.jobd_lingers = bool(hello.get("fences")), bool(hello.get("lingers"))
        self.jobd_precopies, self.jobd_extends = bool(hello.get("precopies")), bool(hello.get("extends"))
        self.jobd_executes = bool(hello.get("executes"))
        self.nests_groups = bool(hello.get("nests")) and self.paths.nested_groups.exists()
        adopted = [self._adopt(running_of(row, *key, self._adopt_net)) for key, row in known.items() if row["job"] not in own]
        for running in [one for one in started if self.live.get(one.key) is one]:
            if (row := known.get(split_key(running.key))) is None:
                self.let_go(running)
                running.gone.set()
            elif running.state == "starting":  # an earlier daemon has asked for its start
                running.begins_as(str(row["state"]))
                adopted.append(running)
        await self._go_on_with_held(adopted)
        await self.hooks.recover({key: row.get("started_at") for key, row in known.items()}, life)
        self._alive.set()
        plan = plan_recovery(self.store.live("run"), known, life)
        for row in known.values():
            ended = self.live.get(row["job"])  # None: ended and forgotten while we worked on others
            if row.get("exit") is not None and ended is not None:
                self._begin_end(ended, row["exit"])
        gone = [one for one in plan.lost if (key := f"{one.job}.{one.attempt}") not in self.live and key not in self._retiring]
        lost = [Ended(one.job, one.attempt, Cause.LOST, f"node {self.node} went down while it ran") for one in gone]
        if lost:
            await self.commit.do(self.store.ended, lost, time.time())
            self._tell()

    def _adopt(self, running: RunningAttempt) -> RunningAttempt:
        """Take over an attempt from an earlier daemon, and finish its eviction if that daemon had begun one."""
        self.live[running.key] = running
        if why := eviction_mark.read(self.paths.jobs, running.key):
            running.evict(why)
            self.begin_ending(running)
        return running

    async def _go_on_with_held(self, adopted: list[RunningAttempt]) -> None:
        """Let restored jobs run that an earlier daemon had written down as started."""
        held = [one for one in adopted if one.state == "held"]
        wanted = {one.key for one in self.store.live()} if held else set()
        for running in held:
            if (running.job, running.attempt) in wanted:
                await self.go(running)
            elif not running.arrives:
                running.give_up()
                self.begin_ending(running)

    def let_go(self, running: RunningAttempt) -> None:
        """Jobd does not know it any more: it occupies nothing."""
        self.live.pop(running.key, None)
        running.drop_line()
        running.settle_output(is_lost=True)
        self._release(running)
        self.spares.discard(lambda spare: spare.name == running.spare)

    def _release(self, running: RunningAttempt) -> None:
        self.hooks.release(running)
        if (netns := running.swap_net(None)) and not running.borrows_net:
            # The first two have changed theirs. A job that has moved keeps its address, and could not reach the next job with it.
            is_spent = running.part or running.may_be_restored or running.has_moved
            self.give_net(netns, "" if is_spent else running.vo)

    def _is_dying(self, running: RunningAttempt) -> bool:
        """Tell whether the kernel is still freeing an attempt that has moved away: see jobd's `Job.leave`."""
        return running.has_moved and self.cgroups.is_populated(self.group_of(running))

    def note_jobd(self, *, is_silent: bool) -> None:
        """Take the result of the periodic call to jobd."""
        self.is_jobd_silent = is_silent

    def _on_jobd_event(self, body: dict[str, Any]) -> None:
        running = self.live.get(str(body.get("job", "")))
        if running is None:
            return
        state = str(body.get("state", running.state))
        if body.get("exit") is not None:
            self._begin_end(running, body["exit"])
        elif state in ("running", "stopped"):
            running.changes(state, body)
            if running.left:
                self._tell()

    def _begin_end(self, running: RunningAttempt, record: dict[str, Any]) -> None:
        """Record an end once, in the background: its review may wait for long, and ends that come together share a commit."""
        if running.exit is None:
            running.hears_of_end(record)
            if self._is_dying(running):
                self.ledger.keep_memory_booked(running, lambda: self._is_dying(running))
            self._beside.start(self._end_at_once(running, record), f"end {running.key}")
        if record.get("reason") == REASON_JOBD:  # the unsent output went with that jobd
            running.settle_output(is_lost=self.recorded_end(running) is None)

    def recorded_end(self, running: RunningAttempt) -> Attempt | None:
        """Return the store's row of an attempt, if that row has the attempt's end."""
        rows = self.store.get(running.vo, running.job, running.user)
        return next((one for one in rows if (one.attempt, one.state) == (running.attempt, AttemptState.ENDED)), None)

    async def _end_at_once(self, running: RunningAttempt, record: dict[str, Any]) -> None:
        try:
            await self._ended(running, record)
        except XosError as error:
            log.warning("the end of %s could not be noted: %s; asking jobd again", running.key, error)
            running.hears_of_end(None)
            self._retiring.pop(running.key, None)  # jobd has the only record
            await self.tell_jobd_again()
        finally:
            self._deferred.pop(running.key, None)

    async def _ended(self, running: RunningAttempt, record: dict[str, Any]) -> None:
        reported = record
        if running.is_attempt:
            self.hooks.exited(running)
            record = await self.hooks.review(running, record)
        if running.eviction and running.is_cut_short_by_eviction(reported, record):
            record = with_lost_data(record, running.eviction)
        if record.get("code") == 0 and str(record.get("reason")).startswith(REASON_OUTPUT):
            record = with_lost_data(record, record["reason"])
        if running.spare and _may_leave_data(running, record):
            self.spares.discard(lambda spare: spare.name == running.spare)
        running.ends(self._with_other_parts(running, record))
        end = _end_of(running)
        if running.is_attempt and not running.detached:  # the end of a detached job is recorded by its hook
            is_plain = running.exit is reported and _has_plain_end(running)  # else jobd's record could not replace ours after a crash
            if is_plain or (running.unsent is not None and not end.reason):
                self._deferred[running.key] = running
                self._tell()
                await asyncio.sleep(ANSWER_FIRST_S)
            else:
                await self.commit.do_lightly(self.store.ended, [end], time.time())
        elif running.is_attempt and record.get("reason") == REASON_NOT_FOUND:
            with contextlib.suppress(NoSuchJob):  # its end is recorded already
                if image := self.spec_of(running).image:
                    self.record(running, [remark_on_missing_program(image.name, self.node)])
        if running.detached and running.is_attempt and not running.array:
            self._series.note_end(Account(running.vo, running.user), running.started_at)
        await self.hooks.ended(running, end.cause)
        self._release(running)
        self._tell()
        if running.key in self._deferred:
            if running.unsent is not None:  # a success in the store must mean that all output was delivered
                await running.unsent.wait()
            await self.commit.defer(self.store.ended, [_end_of(running) if running.has_lost_output else end], time.time())
        if running.detached or running.arrives:
            await self.forget(running)

    def _with_other_parts(self, running: RunningAttempt, record: dict[str, Any]) -> dict[str, Any]:
        """Mark the success of a first part that is not yet the success of its job."""
        if (part := running.part) is None or not part.each or part.of != running.job or not is_success(record):
            return record
        try:
            is_restored = bool(self.spec_of(running).resume)
        except NoSuchJob:  # an earlier xosd has recorded this end
            return self.former_exit(running.job, running.vo, running.user, running.attempt) or record
        return record | {OTHER_PARTS: msgspec.to_builtins(OtherParts(part.count, part.lose_part, is_restored))}

    def _tell(self) -> None:
        self._changed.set()
        self._changed.clear()

    def retire(self, running: RunningAttempt) -> None:
        """Forget an attempt whose caller has everything. Those with deferred ends share one call to jobd."""
        if running.key not in self._deferred:
            self._beside.start(self.forget(running), f"forget {running.key}")
            return
        self._retiring[running.key] = running
        self.live.pop(running.key, None)
        if self._retirement is None or self._retirement.done():
            self._retirement = self._beside.start(self._forget_retiring(), "forget retiring jobs")

    async def _forget_retiring(self) -> None:
        while self._retiring:
            await asyncio.sleep(RETIRE_S)
            recorded = [one for key, one in self._retiring.items() if key not in self._deferred]
            if recorded:
                await self.forget(*recorded)
            for running in recorded:
                del self._retiring[running.key]

    async def forget(self, *ended: RunningAttempt) -> None:
        """Let go of ended attempts: jobd drops their streams, their folders go."""
        for running in ended:
            self.live.pop(running.key, None)
            running.drop_line()
            running.settle_output(is_lost=True)
            self._forgotten.append(running.key)
        if self._forgetting is None or self._forgetting.done():
            self._forgetting = self._beside.start(self._forget_all(), "forget")
        await asyncio.shield(self._forgetting)
        for running in ended:
            keeps_output = running.detached and running.is_attempt
            if not (keeps_output or (running.spare and jobs_folders.remove_if_bare(self.paths.jobs, running.key))):
                await asyncio.to_thread(jobs_folders.remove, self.paths.jobs, [running.key])
            if keeps_output:
                self._sweeper.keep(running.key, is_unwanted=_was_killed_with_cut_output(running.exit or {}))
            running.gone.set()

    async def _forget_all(self) -> None:
        """Tell jobd of all that is to be forgotten by now, in one call."""
        while self._forgotten:
            keys, self._forgotten = self._forgotten, []
            try:
                await (await self.jobd()).call("forget", {"jobs": keys}, timeout_s=10)
            except (RemoteError, Unreachable) as error:  # the next jobd lists what it still knows
                log.info("jobd was not told to forget %d jobs: %s", len(keys), error)

    @functools.cached_property
    def _sweeper(self) -> jobs_folders.Sweeper:
        return jobs_folders.Sweeper(self.paths.jobs, self.live, self.store.owners, self._beside)

    async def sweep(self) -> None:
        """Delete what ended jobs left on the disk when its time is over, for ever."""
        await self.wait_life()
        await self._sweeper.run()

    # -- admission -------------------------------------------------------------------------------------------------------

    @property
    def running_count(self) -> int:
        """How many attempts hold a job slot."""
        return sum(not one.is_transfer for one in self.ledger.entries())

    @property
    def free(self) -> int:
        """How many more it would take."""
        return max(0, self.slots - self.running_count)

    def refusal(self, spec: JobSpec, *, is_arriving: bool = False, order: Order = Order.OUTSIDE) -> XosError | None:
        """Tell why this node does not take `spec` now, or None. A detached one may wait here for a slot, unless it `is_arriving` by migration."""
        try:
            if not is_arriving:
                self.hooks.admit_start(spec)
            self._admit(spec, needs_slot=is_arriving or not spec.detached, order=order)
        except XosError as error:
            return error
        return None

    def judge(self, spec: JobSpec, order: Order = Order.OUTSIDE) -> tuple[JobSpec, XosError | None]:
        """Return a job in the form in which it would start, and its `refusal`. A refused file transfer is tried again, sealed."""
        refusal = self.refusal(spec, order=order)
        if refusal is None or not self.ledger.transfers_max or (sealed := auxiliary_jobs.as_transfer(spec)) is None:
            return spec, refusal
        return sealed, self.refusal(sealed, order=order)

    def _admit(self, spec: JobSpec, *, needs_slot: bool, order: Order) -> None:
        misfit = self.ledger.refusal(spec, needs_slot=needs_slot, order=order)
        if misfit is None or isinstance(misfit, NodeFull):  # nobody should wait for a node that would refuse the job anyway
            self.hooks.admit(spec)
            self.hooks.limit(spec)
        if misfit is not None:
            raise misfit

    def confined(self, spec: JobSpec, attempt: int) -> JobSpec:
        """Return what a job is if it is entered now, with no wait in between; raises as `JobHook.limit`. What is here already stays as it is."""
        if attempt == SANDBOX or f"{spec.job}.{attempt}" in self.live:
            return spec
        self.ledger.check_still_free(spec)
        return self.hooks.limit(spec)

    async def make_void(self, vo: str, user: str, job: str, attempt: int, trial: int) -> None:
        """Refuse this start of a user's attempt, which is not here, if it still comes; another trial of it may start.

        Memory suffices for that: a message to an earlier daemon died with it. What that one noted of it is withdrawn.
        """
        self._void.append((vo, user, job, attempt, trial))
        await self.commit.do(self.store.withdraw, vo, user, job, attempt)

    def check_not_void(self, vo: str, user: str, job: str, attempt: int, trial: int) -> None:
        """Raise NoSuchJob for a start that its caller has given up."""
        if (vo, user, job, attempt, trial) in self._void:
            raise NoSuchJob(f"job {job} came too late to node {self.node}", "its agent has started it by another message")

    # -- start -----------------------------------------------------------------------------------------------------------

    async def run(
        self,
        spec: JobSpec,
        *,
        attempt: int,
        sid: str,
        fds: tuple[int, ...] = (),
        netns: str | None = None,
        follow: Mapping[str, Any] | None = None,
        order: Order = Order.OUTSIDE,
    ) -> RunningAttempt:
        """Admit, record and start a foreground job; return when it runs. `netns`: a network that the caller keeps for it; `follow`: `attach` comes next, with these parameters.

        Raises:
            NodeFull, NotMatching, OwnerRefuses, JobdRestarted: not started, another node may take it.
            XosError: not started.
        """
        await self._make_way(spec, attempt)
        self._check_free(spec, attempt)
        spec, refusal = self.judge(spec, order)
        self.hooks.decided(spec, refusal)
        if refusal is not None:
            raise refusal
        offer = _offer(spec, attempt)
        recorded: asyncio.Future[Any] | None = None

        def recording() -> asyncio.Future[Any]:
            """Begin it by the first call: it is written while the container is made; the caller hears of a start only when both are done."""
            nonlocal recorded
            recorded = recorded or self.commit.do_lightly(self._accept_and_hand_over, offer)
            return recorded

        try:
            running = await self.start(spec, attempt=attempt, sid=sid, fds=fds, netns=netns, follow=follow, meanwhile=recording)
        except XosError as error:
            await recording()
            if not is_recorded(error):  # the agent may come again with this very attempt
                await self.commit.do(self.store.withdraw, spec.vo, spec.user, spec.job, attempt)
            else:
                await self.commit.do(self.store.ended, [Ended(spec.job, attempt, Cause.REFUSED, error.line())], time.time())
            raise
        answer = await recording()
        if answer.said is not Said.ACCEPTED:
            await self.signal(running, 9)
            raise NoSuchJob(f"job {spec.job} was already given to node {self.node}", answer.reason)
        return running

    async def _make_way(self, spec: JobSpec, attempt: int) -> None:
        """Remove the copy that a move has left here which was given up."""
        holder = self.live.get(f"{spec.job}.{attempt}")
        if holder is not None and holder.arrives and (holder.vo, holder.user) == (spec.vo, spec.user):
            await self.discard(holder)

    def _check_free(self, spec: JobSpec, attempt: int, *, is_copy: bool = False) -> None:
        """Raise NoSuchJob if the attempt's name is in use: a start must not disturb what runs, least of all another's.

        A detached job of the same user may come twice: jobd then says that it is there. The copy of a moving job may not.
        """
        holder = self.live.get(key := f"{spec.job}.{attempt}") or self._retiring.get(key)
        may_repeat = spec.detached and not is_copy
        if holder is not None and not (may_repeat and (holder.vo, holder.user, holder.detached) == (spec.vo, spec.user, True)):
            raise NoSuchJob(f"job {spec.job} was already given to node {self.node}", "its agent has started it by another message")

    def _accept_and_hand_over(self, offer: Offer) -> Any:
        answer = self.store.accept([offer], time.time())[0]
        if answer.said is Said.ACCEPTED:
            self.store.hand_over([(offer.job, offer.attempt)], self.life)
        return answer

    @property
    def can_freeze(self) -> bool:
        """Whether attempts outlive their leases on this node."""
        return self.cgroups.has_freezer and self.jobd_fences

    def enter(self, spec: JobSpec, *, attempt: int, sid: str, array: str = "", own_streams: bool = False, arrives: str = "") -> RunningAttempt:
        """Count an attempt as live from now on; `let_go` if it does not start. Raises NoSuchJob: its name is in use."""
        self._check_free(spec, attempt, is_copy=bool(arrives))
        leased = holds_lease(spec.retry, is_last=spec.is_last, can_freeze=self.can_freeze)
        running = RunningAttempt(
            spec.job, attempt, spec.user, spec.vo, sid, short_name(spec.argv), leased, spec.detached, spec.tty is not None, time.time(),
            state="starting", array=array, keep_s=spec.keep_s, drop_connections=spec.drop_connections, own_streams=own_streams, arrives=arrives,
            requeue_signal=spec.requeue_signal, wall_s=spec.wall_s, added_s=spec.added_s, has_run=spec.has_run,
            warning=spec.warning if spec.part is None or spec.part.each or not spec.part.index else None,
            has_display=spec.display, volumes=spec.volumes, part=spec.part, service=spec.service, always=spec.always, gpus=spec.gpu_count,
            ancestors=spec.ancestors, again=attempt > 1 and spec.retry > 0 and not arrives, into=spec.into, use=Use.of(spec, time.time()),
            expected=self.ledger.expected_of(spec), pipes=spec.pipes, cards=self.ledger.cards_for(spec, f"{spec.job}.{attempt}"),
            within=spec.within, away_s=0.0 if spec.detached else spec.away_s, anchor=spec.anchor, subleased=spec.subleased,
            may_be_restored=bool(arrives or spec.resume or (attempt > 1 and spec.keep_s is not None)),
            is_transfer=auxiliary_jobs.is_transfer(spec), label=spec.label if spec.detached else "",
            command=short_name([spec.command]) if spec.detached and spec.command else "",
        )  # fmt: skip
        self.live[running.key] = running
        self.ledger.note_start(running)
        return running

    async def start(
        self,
        spec: JobSpec,
        *,
        attempt: int,
        sid: str,
        stdio: str | None = None,
        fds: tuple[int, ...] = (),
        netns: str | None = None,
        follow: Mapping[str, Any] | None = None,
        meanwhile: Callable[[], object] = lambda: None,
        origin: Origin | None = None,
    ) -> RunningAttempt:
        """Make the sandbox and hand the recorded attempt to jobd. `stdio` "tasks" makes the sandbox of an array (see `arrays`)."""
        await self._make_way(spec, attempt)
        asked, spec = spec, self.confined(spec, attempt)
        uid = self.accounts.uid_for(spec.user, spec.vo)
        running = self.enter(spec, attempt=attempt, sid=sid, own_streams=bool(fds), arrives=origin.arrives if origin else "")
        running.notes.extend(_said_of_limits(self.node, asked, spec))
        if asked.memory_bytes and (remark := memory_remark(self.node, asked.memory_bytes, self.ledger.memory_bytes(spec.vo))):
            running.notes.append(remark)
        start = Start(spec, running, uid=uid, folder=self.paths.jobs / running.key, origin=origin)
        try:
            described = await self._prepare(start, stdio=stdio, fds=bool(fds))
            order = self._take_spare(start, described) if start.origin is None and netns is None else b""
            if not order:
                await self._lay_out(start, described, netns)
            params = self._params(spec, running, described, stdio=stdio, order=order)
            meanwhile()
            if start.origin is None:
                self.record(running, running.notes)
                if not await self._try_start(running, params, fds, follow):
                    await self._lay_out(start, described, netns)
                    await self._hand_over(running, self._params(spec, running, described, stdio=stdio, order=b""), fds, follow=follow)
            else:
                await self._restore(start, params, start.origin, asked.wall_s)
        except RemoteError as error:
            if error.code == "job-exists" and spec.detached:
                self.spares.discard(lambda spare: spare.name == running.spare)
                return await self.adopt(running)
            self.let_go(running)
            raise
        except XosError as error:
            try:
                await self.hooks.failed_to_start(start, error)
            finally:
                self.let_go(running)
            raise
        except BaseException:
            self.let_go(running)
            raise
        finally:
            running.started.set()
            start.cancel_background()
        running.begins_as("running")
        return running

    async def _try_start(self, running: RunningAttempt, params: dict[str, Any], fds: tuple[int, ...], follow: Mapping[str, Any] | None) -> bool:
        """As `_hand_over`, but return False if the job's spare sandbox has just ended. Nothing has run then."""
        try:
            await self._hand_over(running, params, fds, follow=follow)
        except RemoteError as error:
            if error.code != NoSpare.code:
                raise
            self.spares.discard(lambda spare: spare.name == running.spare)
            running.moves_out()
            return False
        return True

    @functools.cached_property
    def unattended(self) -> UnattendedStarts:
        """Knows which starts an agent waits for."""
        return UnattendedStarts(self.live)

    def say(self, running: RunningAttempt, text: str, *, is_advice: bool = False) -> None:
        """Tell a job's user something, whether or not anybody follows the job (see `notices`)."""
        running.say(text)
        self.record(running, [text], is_advice=is_advice)

    def record(self, running: RunningAttempt, lines: Iterable[str], *, is_advice: bool = False) -> None:
        """Keep notices for `xos stat`, and add them to a detached job's log and error file."""
        for line in lines:
            notices.add(self.paths.jobs / running.key, line, is_detached=running.detached, is_advice=is_advice)
            self.hooks.noticed(running)

    async def _restore(self, start: Start, params: dict[str, Any], origin: Origin, asked_s: float | None) -> None:
        """Have jobd make the job again from what was saved of it, if there is anything; it runs then, unless it only arrives, or is a part, which waits for the others."""
        running = start.running
        await self.unattended.wait_attended(running)
        try:
            async with origin.prepared(running) as restore:
                if restore is None:
                    await start.check_fresh()
                if restore is not None and running.use.reservation:  # jobd counts the time that it has run before
                    params = {**params, "wall_s": min(asked_s or math.inf, params["wall_s"] + _ran_s(restore))}
                if restore is not None and running.keep_s is not None:
                    running.remembers()
                    params = {**params, "meta": meta_of(running)}
                self.record(running, running.notes)
                recorded = len(running.notes)
                await self._hand_over(running, params, (), follow=None, restore=restore)
        except OSError as error:
            raise CannotRestore(f"node {self.node} cannot lay out the saved job: {error}") from error
        self.record(running, running.notes[recorded:])
        if restore is not None and running.exit is None:
            running.hold()
            if not running.arrives and running.part is None:
                await self.go(running)

    def arrival(self, vo: str, job: str, attempt: int, word: str) -> RunningAttempt | None:
        """Return the copy of a job that waits here under that word."""
        running = self.live.get(f"{job}.{attempt}")
        return running if running is not None and (running.vo, running.state, running.arrives) == (vo, "held", word) else None

    async def take_arrival(self, running: RunningAttempt, spec: JobSpec) -> None:
        """Record the copy of a foreground job as its attempt, and let it run. Raises NoSuchJob: that attempt was here before."""
        answer = await self.commit.do(self._accept_and_hand_over, _offer(spec, running.attempt))
        if answer.said is not Said.ACCEPTED:
            raise NoSuchJob(f"job {spec.job} was already given to node {self.node}", answer.reason)
        await self.go(running)

    async def go(self, running: RunningAttempt) -> None:
        """Let a restored job run, whose attempt is in the store."""
        running.take_over()
        await self.hooks.resume(running)
        await self.hand_over(running, self._ask_to_go(running))

    async def _ask_to_go(self, running: RunningAttempt) -> None:
        running.goes_on(await self.ask_jobd("go", {"job": running.key}))

    async def discard(self, running: RunningAttempt) -> None:
        """Remove a restored job that has not run; its name is free then."""
        running.give_up()
        await self.break_off_restore(running)
        await running.started.wait()
        if self.live.get(running.key) is running:
            await self.end(running)
            if self._alive.is_set():  # else nobody hears of its end yet
                await running.gone.wait()

    async def _hand_over(self, running: RunningAttempt, params: dict[str, Any], fds: tuple[int, ...], *, follow: Mapping[str, Any] | None, restore: Restore | None = None) -> None:
        """Have jobd start or restore a job in its own sandbox. See `hand_over`."""

        async def ask() -> None:
            if restore is not None:
                await (await self.jobd()).call("restore", {**params, "restore": restore})
            elif follow is not None:
                running.swap_line(await self._lines.start({**params, **follow}, fds))
            else:
                await (await self.jobd()).call("start", params, fds=fds)

        await self.hand_over(running, ask(), "run" if restore is None else "restore")

    async def hand_over(self, running: RunningAttempt, request: Awaitable[None], kind: Request = "run") -> None:
        """Await a start's request to jobd. Return when the attempt runs, or may have run and is lost with a jobd that died.

        There is no timeout, because a slow jobd would still carry the request out.

        Raises:
            RemoteError: jobd refused. JobdRestarted: jobd has not received the request, and never will.
        """
        self._requests[running.key] = kind
        try:
            await request
        except rpc.NoConnection as error:
            raise JobdRestarted(f"jobd of node {self.node} does not answer; nothing was started", "try again") from error
        except Unreachable as error:
            log.warning("%s: %s; asking jobd what became of it", running.key, error)
            await self._find_out(running)
        finally:
            self._requests.pop(running.key, None)

    def is_about_to_run(self, running: RunningAttempt) -> bool:
        """Tell whether an attempt's start can no longer be withdrawn, while a signal cannot reach the attempt yet."""
        if running.exit is not None:
            return False
        return running.state == "starting" if running.started.is_set() else self._requests.get(running.key) == "run"

    async def _find_out(self, running: RunningAttempt) -> None:
        """Ask jobd or its successor about a start whose connection has broken. Jobd records each start before the program runs."""
        while True:
            row = await self._row_of(running)
            if running.exit is not None:  # jobd may have been told to forget it by now
                return
            if row is None:
                raise JobdRestarted(f"jobd of node {self.node} was started anew; nothing was started", "try again")
            if row.get("exit") is not None:
                self._begin_end(running, row["exit"])
            if row["state"] != "starting":
                return
            await asyncio.sleep(JOBD_AGAIN_S)

    async def _row_of(self, running: RunningAttempt) -> dict[str, Any] | None:
        return next((row for row in await self.ask_jobd("list") if row["job"] == running.key), None)

    async def adopt(self, asked: RunningAttempt) -> RunningAttempt:
        """An earlier daemon's last word reached jobd after we had looked: follow what runs, also if it has ended by now."""
        self._release(asked)
        row = await self._row_of(asked)
        if row is None:
            return asked  # it ended meanwhile, and the watch told
        running = self.live[asked.key] = running_of(row, asked.job, asked.attempt, self._adopt_net)
        if row.get("exit") is not None:
            self._begin_end(running, row["exit"])
        return running

    async def _prepare(self, start: Start, *, stdio: str | None, fds: bool) -> sandbox.SandboxSpec:
        """Run the hooks and make the job's folder; return its sandbox, without a network."""
        spec = start.spec
        await self.hooks.before_start(start.running)
        await self.hooks.prepare(start)
        is_new = start.origin is None or (spec.baseline and not start.origin.arrives)
        if is_new and spec.image is None:  # else the folder may come with the job
            await self.sandboxes.check_folder(spec, start.binds)
        if start.has_background:
            await asyncio.sleep(0)  # the home is asked for; while the answer is on its way the folder is made
        described = self.sandboxes.describe(
            start,
            groups=self.guests.gids(spec.user, spec.vo),
            cgroup=self._cgroup_path(start.running.key, Account(spec.vo, spec.user)),
            stdio_fds=fds,
            serves_tasks=stdio == "tasks",
        )
        await start.wait_background()
        if start.origin is None:
            await start.check_fresh()
        return start.adapted(described)

    @functools.cached_property
    def own_hosts(self) -> OwnHosts:
        """The hosts files in which the node's name leads to a job itself."""
        return OwnHosts(self.paths, self.node, self.ranges)

    def _cgroup_path(self, container: str, account: Account) -> str:
        return cgroup_path(self.cgroups.tag, container, account if self.nests_groups else None)

    def _take_spare(self, start: Start, described: sandbox.SandboxSpec) -> bytes:
        """Give a job a sandbox that waits, if one fits; return what its init is to be sent, else nothing."""
        spec, running = start.spec, start.running
        is_special = not start.allows_spare or spec.input or any(auxiliary_jobs.bounds_of(spec))
        if spec.detached and not is_special:  # the mounts already have a lease under the name of the job's own sandbox
            is_plain = running.is_attempt and not (running.leased or spec.course or spec.service) and spec.keep_s is None
            is_special = not (is_plain and self._series.is_under_way(Account(spec.vo, spec.user), running.started_at))
        if is_special or not self._jobd_has_spares or len(order := sandbox.order_of(described)) > ORDER_BYTES_MAX:
            return b""
        if (spare := self.spares.take(kind_of(spec.vo, spec.user, described), running)) is None:
            return b""
        running.moves_into(spare.name, spare.netns, spare.cpu_s)
        return order

    async def _lay_out(self, start: Start, described: sandbox.SandboxSpec, netns: str | None) -> None:
        """Give a job a network, unless its caller keeps one for it, and write its bundle."""
        start.running.swap_net(None if netns else await self.take_net(start.spec.vo))
        described = dataclasses.replace(described, netns=netns or start.running.netns)
        described = await start.customized(described)
        if start.running.may_be_restored:
            earlier_addresses.forget(start.folder)
        sandbox.write_bundle(start.folder, self.own_hosts.applied(described, self._restored_in_network(start)))

    def _restored_in_network(self, start: Start) -> str:
        """Return the attempt whose earlier host names a new sandbox needs: its own, or the one beside which it runs. "" for none."""
        spec = start.spec
        if not spec.into:
            return start.running.key if start.running.may_be_restored else ""
        key = self.find(spec.into, spec.vo, spec.user).key
        return key if earlier_addresses.noted(self.paths.jobs / key).names else ""

    def _params(self, spec: JobSpec, running: RunningAttempt, described: sandbox.SandboxSpec, *, stdio: str | None, order: bytes) -> dict[str, Any]:
        """Return what jobd is asked."""
        folder = f"{self.paths.jobs}/{running.key}"
        stdio = "fds" if running.own_streams else stdio
        spool = {"spool_dir": f"{folder}/spool", "spool_bytes_max": SPOOL_BYTES_MAX} if spec.detached and stdio is None else {}
        if spool:
            Path(folder, "spool").mkdir(exist_ok=True, mode=0o700)
        bounds = auxiliary_jobs.bounds_of(spec)
        return {
            "job": running.key,
            "bundle": f"{folder}/bundle",
            "spare": running.spare,
            "order": order,
            "stdio": stdio or ("spool" if spec.detached else "pty" if spec.tty else "pipes"),
            "merged": spec.merged,
            "stderr_apart": spec.stderr_apart,
            "rows": spec.tty.rows if spec.tty else 24,
            "cols": spec.tty.cols if spec.tty else 80,
            **spool,
            "backlog_bytes_max": self.away_bounds().backlog_bytes(running, self.live.values()),
            "wall_s": spec.wall_s,
            "cgroup": {**bounds._asdict(), "pids_max": self.sandboxes.sizes.threads_max(bounds.cpus)},
            "cgroup_path": described.cgroup_path,
            "cores": running.cores,
            "meta": meta_of(running),
            "seen": spec.seen,
        }

    # -- what callers do with jobs ---------------------------------------------------------------------------------------

    def find(self, job: str, vo: str, user: str | None, attempt: int | None = None) -> RunningAttempt:
        """Return a live (or just ended) attempt of `user` (None: anybody's) in `vo`; raises NoSuchJob."""
        found = [
            one
            for one in self.live.values()
            if one.job == job and one.vo == vo and attempt in (None, one.attempt) and one.attempt != SANDBOX and not one.arrives
        ]
        if not found or (user is not None and found[-1].user != user):
            raise NoSuchJob(f"node {self.node} runs no job {job} of yours", "see `xos ps`")
        return found[-1]

    async def signal(self, running: RunningAttempt, number: int, *, tree: bool = False, hangup: bool = False) -> None:
        """Send a signal to a job's program, or with `tree` to all its processes, as SIGKILL always is; to one that is just starting, as soon as it runs."""
        running.note_signal(number)
        if number == signal.SIGKILL:
            await self.break_off_restore(running)
        await running.started.wait()
        await (await self.jobd()).call("signal", {"job": running.key, "signal": number, "tree": tree, "hangup": hangup}, timeout_s=10)

    async def suspend(self, running: RunningAttempt, *, on: bool, reason: SuspendedFor = SuspendedFor.OWNER) -> None:
        """Have jobd freeze a job until further notice, or withdraw that reason. The sandbox of an array stands for its tasks."""
        params = {"job": running.key, "on": on, "reason": reason}
        running.take_suspension(await (await self.jobd()).call("suspend", params, timeout_s=10))

    async def credit(self, running: RunningAttempt, waited_s: float) -> None:
        """Have jobd extend a job's time limit by a time for which the job has waited."""
        running.take_suspension(await (await self.jobd()).call("credit", {"job": running.key, "seconds": waited_s}, timeout_s=10))

    async def break_off_restore(self, running: RunningAttempt) -> None:
        """Make a restore fail that jobd is working on: it can wait for a file without end. A job that merely starts is not affected."""
        if self._requests.get(running.key) == "restore":
            with contextlib.suppress(RemoteError, Unreachable):  # the restore has ended, or jobd has
                await (await self.jobd()).call("signal", {"job": running.key, "signal": signal.SIGKILL}, timeout_s=10)

    def begin_ending(self, running: RunningAttempt) -> None:
        """As `end`, in the background."""
        self._beside.start(self.end(running), f"end {running.key}")

    async def end(self, running: RunningAttempt) -> None:
        """Hang a program up and kill it, as soon as it runs. Jobd may be away for a moment: it is asked until it answers."""
        await self.break_off_restore(running)
        while running.exit is None:
            try:
                await self.signal(running, signal.SIGHUP, tree=True)
                await self.signal(running, signal.SIGKILL)
            except Unreachable as error:
                log.warning("%s is to end; jobd: %s; asking again", running.key, error)
                await asyncio.sleep(JOBD_AGAIN_S)
            except RemoteError:
                return  # it has ended by itself, or never ran
            else:
                return

    async def attach(self, running: RunningAttempt, call: rpc.ServerCall, params: dict[str, Any]) -> Any:
        """Join a caller's open call to jobd's: frames go both ways until the job has ended and all was acknowledged."""
        wanted = {"offsets": params.get("offsets") or {}, "steal": bool(params.get("steal")), "carry": params.get("carry")}
        running.attach(call)
        try:
            with self._followers.following(call.peer, waits=bool(running.agent_roams and self.away_bounds().wait_s)):
                line = await self._lines.open(running, wanted, is_starter="steal" not in params)
                result = running.told(await self._reviewed(running, call, await self._lines.join(call, line, running.key)))
            running.note_reported(call.peer)
            # The caller is told first: should this daemon die now, jobd still has the end, and recovery records it.
            # A later attempt is listed for as long as a lost one may be (see `orphans`).
            if not running.detached and (running.attempt == 1 or running.has_moved):
                self.retire(running)
            return result
        finally:
            running.detach(call)

    async def _reviewed(self, running: RunningAttempt, call: rpc.ServerCall, result: Any) -> Any:
        """Return jobd's result with the reviewed exit record. The caller's signals can end a review that waits."""
        if not (isinstance(result, dict) and result.get("exit")):
            return result
        self._begin_end(running, result["exit"])
        running.settle_output(is_lost=False)
        await wait_reviewed(running, call)
        return result | {"exit": dict(running.verdict or {})}

    def former_exit(self, job: str, vo: str, user: str, attempt: int | None) -> dict[str, Any] | None:
        """Return how a foreground job ended that is here no more. Its agent may not have heard the end.

        None if it did not end, is not known here, or is another user's or VO's.
        """
        rows = [one for one in self.store.get(vo, job, user) if one.origin == "run" and attempt in (None, one.attempt)]
        if rows and (deferred := self._deferred.get(f"{job}.{rows[-1].attempt}")):
            return deferred.verdict
        return rows[-1].exit if rows and rows[-1].state is AttemptState.ENDED else None

    async def describe(self, running: RunningAttempt) -> JobSpec:
        """Return what a foreground job was started as.

        Raises:
            NoSuchJob: it is a detached one, which has no terminal to attach to.
        """
        if running.detached:
            raise NoSuchJob(f"job {running.job} has no terminal to attach to", f"follow its output: xos logs -f {running.job}")
        return self.spec_of(running)

    def spec_of(self, running: RunningAttempt) -> JobSpec:
        """Return what an attempt was started as. Raises NoSuchJob: it has ended."""
        for one in self.store.get(running.vo, running.job, running.user):
            if one.attempt == running.attempt and one.record:
                return peek_spec(one.record).task(running.job) if running.detached else msgspec.msgpack.decode(one.record, type=JobSpec)
        raise NoSuchJob(f"job {running.job} has ended", "see `xos ps -a`")

    def spool_of(self, job: str, vo: str, user: str) -> tuple[Path, Callable[[], bool]]:
        """Return the folder of a detached job's output, and a function that tells whether it has ended.

        Raises:
            NoSuchJob: not known here, not the user's in this VO, or not detached; or its output was deleted.
        """
        attempts = [one for one in self.store.get(vo, job, user) if one.origin == "sub"]
        ran = [one for one in attempts if one.state is not AttemptState.REFUSED and one.cause != Cause.REFUSED]
        attempts = ran if ran and is_preempted(ran[-1].exit) else attempts  # a refused restore must not hide the output so far
        key = f"{job}.{attempts[-1].attempt}" if attempts else ""
        if not attempts:
            raise NoSuchJob(f"node {self.node} has no output of a job {job} of yours", "see `xos ps -a`")
        if attempts[-1].cause == Cause.EXITED and not (self.paths.jobs / key).exists():
            raise NoSuchJob(f"node {self.node} has deleted the output of job {job}", "keep output with `xos sub -o FILE`")
        return self.paths.jobs / key / "spool", lambda: key not in self.live

    async def wait_change(self) -> None:
        """Wait until some job of this node has ended, or its program has left processes behind."""
        await self._changed.wait()

    def group_of(self, running: RunningAttempt) -> Group:
        """Return the control group of an attempt; of one that has ended, none that exists: its sandbox may have the next."""
        return self.cgroups.adopt(running.container if running.exit is None else running.key, Account(running.vo, running.user))

    def bundle_of(self, running: RunningAttempt) -> Path:
        """Return what an attempt's container was made of."""
        return (self.spares.folder if running.spare else self.paths.jobs) / running.container / "bundle"

    def bytes_to_save(self, running: RunningAttempt) -> int:
        """Return the memory that an attempt uses now, with that of its GPUs."""
        return self.usage(running).memory_bytes + ((running.gpu_use and running.gpu_use.memory_bytes) or 0)

    def usage(self, running: RunningAttempt) -> JobStatus:
        """Return the status of an attempt, with what it uses now."""
        status = JobStatus(
            job=running.job,
            attempt=running.attempt,
            user=running.user,
            vo=running.vo,
            node=self.node,
            state=running.state,
            command=running.name,
            started_at=running.started_at,
            tty=running.tty,
            detached=running.detached,
            exit=running.verdict,
            reported=OF_NODE,
        ).having(ancestors=running.ancestors)
        if running.label:
            status = status.having(label=running.label)
        if running.command:
            status = status.having(command=running.command, wrapper=running.name)
        if running.volumes is not None:
            status = status.having(volumes=running.volumes)
        if running.part is not None:
            status = status.having(part=running.part.index, part_of=running.part.of)
        if running.waits_for:
            status = status.having(waits_for=running.waits_for, reason=f"waits for {running.waits_for}")
        elif self.is_jobd_silent and running.exit is None:
            status = status.having(reason=f"jobd of node {self.node} does not answer, so starts, signals and ends are delayed")
        if running.exit is not None:
            cpu_s, memory_bytes = usage_of(running.exit)
            return status.having(cpu_s=cpu_s, memory_bytes=memory_bytes)
        if running.gpus:
            status = status.having(gpu_use=running.gpu_use or GpuUse(running.gpus))
        if paused_s := running.suspension.here_s(time.time()):
            status = status.having(paused_s=paused_s)
        with contextlib.suppress(OSError, XosError):
            keeper = running.keeper if running.array else None  # a task shares the control group of its array
            stats: Usage | Stats = usage_below(keeper) if keeper else self.cgroups.stats(self.group_of(running))
            status = status.having(cpu_s=max(0.0, stats.cpu_s - running.cpu_before_s), memory_bytes=stats.memory_bytes, pids=stats.pids)
        if running.is_frozen:  # agents of earlier versions know no other state for a job that stands still
            why = self.facts(running.vo).get(WITHHELD) or "is lent again"
            if running.is_frozen_for(SuspendedFor.LEASE):
                why = "has no contact with the " + ("job manager" if running.detached else "job's agent or parent")
            return status.having(state="stopped", frozen=True, reason=f"frozen: node {self.node} {why}")
        return status.having(reason=f"left: {running.left}") if running.left else status


def _end_of(running: RunningAttempt) -> Ended:
    """Return the verdict on an attempt in the form that the store takes."""
    record = running.verdict or {}
    cause = Cause.LOST if record.get("reason") == REASON_JOBD or has_lost_data(record) else Cause.EXITED
    part = {"part": running.part.index, "part_of": running.part.of} if running.part else {}
    if part and running.ancestors:
        part["started_by"] = running.ancestors[-1].job
    return Ended(running.job, running.attempt, cause, record.get("reason") or "", record | part)


def _has_plain_end(running: RunningAttempt) -> bool:
    """Tell whether a foreground attempt has ended in a spare sandbox, with no lease to settle and no further attempt to follow."""
    return bool(running.spare) and not (running.leased or running.has_moved) and running.lease.ends_s == math.inf


def _was_killed_with_cut_output(record: Mapping[str, Any]) -> bool:
    return record.get("signal") in SENT and str(record.get("reason")).startswith(REASON_OUTPUT)


def _may_leave_data(running: RunningAttempt, record: dict[str, Any]) -> bool:
    """Tell whether the mounts may still send or discard data under the name of an ended attempt's sandbox."""
    return bool(record.get("reason")) or record.get("signal") in SENT or running.lease.has_expired or running.lease.is_revoked


def _ran_s(restore: Restore) -> float:
    """Return how long a saved job has run. Raises OSError, CannotRestore."""
    try:
        return max(0.0, msgspec.msgpack.decode(Path(restore.images, SAVED_NAME).read_bytes(), type=Saved).past.ran_s)
    except msgspec.DecodeError as error:
        raise CannotRestore("the saved job does not say how long it has run") from error


def _said_of_limits(node: str, asked: JobSpec, given: JobSpec) -> list[str]:
    """Return the line for a user whose program gets limits because of the reservations of others, if it does."""
    if asked.reservation or (asked.cpus, asked.memory_bytes) == (given.cpus, given.memory_bytes):
        return []
    memory = f" --memory {given.memory_bytes >> 20}M" if given.memory_bytes else ""
    return [f"a part of node {node} is reserved; the program runs with --cpus {given.cpus:g}{memory}"]


def _offer(spec: JobSpec, attempt: int) -> Offer:
    record = msgspec.msgpack.encode(msgspec.structs.replace(spec, proof=b""))  # checkpoints and moves take the job from it
    return Offer(
        spec.job, attempt, spec.vo, spec.user, short_name(spec.argv), record, origin="run", leased=spec.retry > 0, ancestors=spec.ancestors, proof=spec.proof,
        confinement=Confinement.of(spec),
    )  # fmt: skip
