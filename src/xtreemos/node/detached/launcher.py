"""Connects the detached jobs of each VO (`NodeJobs`) to this node: admits, launches and signals them, and records their ends."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import os
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec

from xtreemos.aem.detached.model import AWAY_S, Capacity, Cause, Ended
from xtreemos.aem.discovery.need import VISITS
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.manager.nats_adapter import FabricPort
from xtreemos.aem.manager.signed import Submission
from xtreemos.aem.scheduling.tenants import Absence
from xtreemos.errors import RemoteError, XosError
from xtreemos.fabric.connection import Fabric
from xtreemos.foundation import clocks
from xtreemos.foundation.jobd.reasons import REASON_TIME, REASON_UNKNOWN
from xtreemos.foundation.jobd.spool import SPOOL_NAMES
from xtreemos.node.admission.reservations import Reservations
from xtreemos.node.availability import Availability
from xtreemos.node.checkpoint.image.model import NotMoved
from xtreemos.node.component import Component
from xtreemos.node.context import Node
from xtreemos.node.detached import former_manager, notification, stop_mark, time_extension
from xtreemos.node.detached.manager_contact import ContactFile
from xtreemos.node.detached.node_jobs import Hooks, NodeJobs
from xtreemos.node.detached.recent_users import RecentUsers
from xtreemos.node.facts import MachineFacts
from xtreemos.node.fencing.foreground_leases import ForegroundLeases
from xtreemos.node.fencing.lease_enforcer import Fencing
from xtreemos.node.jobs.arrays import Arrays, may_share
from xtreemos.node.jobs.hooks import JobHook, KnownToJobd
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.refusals import NodeFull, NotMatching
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.monitoring.job_clocks import FROZEN_S_MAX
from xtreemos.node.renewing import is_renewing
from xtreemos.node.vo.runtime import VoRuntime

RECONNECT_S = 10.0  # a fabric restarts in this time, as it does after its disk was full


class Launcher(JobHook, Component):
    """Owns the `NodeJobs` of each VO. `see_folder`: see `Files.see_folder`. `card`: see `DiscoveryService.card`."""

    def __init__(
        self,
        node: Node,
        *,
        jobs: LocalJobs,
        fencing: Fencing,
        foreground: ForegroundLeases,
        machine: MachineFacts,
        availability: Availability,
        reservations: Reservations,
        see_folder: Callable[[JobSpec], Awaitable[None]],
        card: Callable[[str], dict[str, Any]],
        save_s: Callable[[str, int], float | None],
    ) -> None:
        self._card = card
        self._save_s = save_s
        self._visits: dict[str, RecentUsers] = {}
        self._node = node
        self._jobs = jobs
        self._fencing = fencing
        self._foreground = foreground
        self._machine = machine
        self._availability = availability
        self._reservations = reservations
        self._see_folder = see_folder
        self._arrays = Arrays(jobs)
        self._absence = Absence(AWAY_S)
        self.by_vo: dict[str, NodeJobs] = {}
        self._former: dict[tuple[str, str], NodeJobs] = {}
        """By VO and manager: the jobs from before this node changed its site."""
        jobs.ledger.follow_demand(lambda: {vo: detached.wanted() for vo, detached in self.by_vo.items()}, self._has_line)

    async def serve_vo(self, runtime: VoRuntime) -> None:
        jobs, vo = self._jobs, runtime.vo
        visits = self._visits[vo] = RecentUsers(jobs.store.last_ends(vo))
        hooks = Hooks(
            verify=runtime.verify_submission,
            admit=self._admit,
            launch=functools.partial(self._launch, runtime),
            signal=functools.partial(self._signal, vo),
            extend=functools.partial(time_extension.extend, jobs),
            fence=self._fencing,
            capacity=functools.partial(self._capacity, vo),
            facts=lambda: (int(self._machine.read_s), dict(jobs.facts(vo))),
            draining=lambda: self._availability.takes_none(vo) or self._availability.is_closing(vo) or is_renewing(jobs.paths),
            clock_s=clocks.boot_clock_s,
            wall_at=time.time,
            told_time=runtime.hear_time,
            has_arrived=lambda job, attempt, word: jobs.arrival(vo, job, attempt, word) is not None,
            may_offer=self._may_offer,
            book=lambda: self._reservations.book(vo),
            frozen_s=self._frozen_s,
            told_unknown=functools.partial(self._note_unknown, vo),
            save_s=self._save_s,
            stopped_at=functools.partial(stop_mark.read, jobs.paths),
            card=lambda: self._card(vo) | {VISITS: visits.told(time.time())},
        )
        own = runtime.entry.site.id if runtime.entry.site else ""
        anchored = dataclasses.replace(
            hooks,
            anchors=functools.partial(self._foreground.anchors, vo),
            told_held=lambda held: self._reservations.note_held(vo, held),
            told_anchors=functools.partial(self._foreground.hear_manager, vo),
        )
        self.by_vo[vo] = self._connect(vo, own, runtime.fabric, anchored)
        draining = dataclasses.replace(
            hooks, draining=lambda: True, capacity=functools.partial(jobs.ledger.capacity, vo), told_time=lambda _at, _s: None
        )
        for manager in jobs.store.managers(vo) - {own}:
            fabric = await former_manager.fabric_of(runtime, manager)
            left = self._former[vo, manager] = self._connect(vo, manager, fabric, draining)
            done = functools.partial(self._forget, vo, manager)
            self._node.spawn(former_manager.finish(runtime, manager, left, fabric, live=jobs.live, done=done), f"former jobs {vo}")
        self._node.spawn(self.by_vo[vo].run(), f"detached {vo}")
        await jobs.tell_jobd_again()

    def _connect(self, vo: str, manager: str, fabric: Fabric, hooks: Hooks) -> NodeJobs:
        jobs, boot = self._jobs, Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        port, contact = FabricPort(fabric), ContactFile(self._contact_path(vo, manager), boot)
        hooks = dataclasses.replace(hooks, is_connected=lambda: fabric.cut_s() < RECONNECT_S)
        return NodeJobs(port, jobs.node, vo, jobs.store, jobs.commit, hooks, clock_id=boot, contact=contact, manager=manager)

    def _contact_path(self, vo: str, manager: str) -> Path:
        return self._node.vo_folder(vo) / f"contact-{manager}" if manager else self._jobs.paths.private / f"contact-{vo}"

    async def _forget(self, vo: str, manager: str) -> None:
        del self._former[vo, manager]
        await self._jobs.commit.do(self._jobs.store.forget_manager, vo, manager)
        self._contact_path(vo, manager).unlink(missing_ok=True)

    def _former_of(self, vo: str) -> list[NodeJobs]:
        return [left for (of, _manager), left in self._former.items() if of == vo]

    def _capacity(self, vo: str) -> Capacity:
        whole, taken = self._jobs.ledger.capacity(vo), sum(len(left.held) for left in self._former_of(vo))
        return msgspec.structs.replace(whole, slots=max(0, whole.slots - taken)) if taken else whole

    def holder_of(self, running: RunningAttempt) -> NodeJobs:
        """Return the `NodeJobs` that reports a job to the manager that has placed it."""
        key = running.job, running.attempt
        return next((left for left in self._former_of(running.vo) if key in left.held), self.by_vo[running.vo])

    async def check_manager(self, running: RunningAttempt) -> None:
        """Raise NotMoved unless a job's manager would follow it to another node. A former manager does not know this site's nodes."""
        detached = self.by_vo[running.vo]
        if self.holder_of(running) is not detached:
            raise NotMoved("the job began before its node changed sites", "such a job cannot migrate")
        if await detached.wait_may_move():
            return
        if detached.is_manager_silent:
            raise NotMoved("the VO's job manager does not answer", "try again")
        raise NotMoved("the VO's job manager runs an earlier release", "upgrade the core nodes")

    def is_to_preempt(self, running: RunningAttempt) -> bool:
        """Tell whether the present manager of a job's VO wants it saved and ended."""
        return running.vo in self.by_vo and self.by_vo[running.vo].is_to_preempt((running.job, running.attempt))

    async def wait_idle(self, vo: str) -> None:
        """Wait until the node holds no detached job of a VO, and the managers know how each has ended."""
        await self.by_vo[vo].wait_idle()
        while self._former_of(vo):
            await asyncio.sleep(former_manager.LOOK_S)

    def _all_of(self, vo: str | None) -> list[NodeJobs]:
        managed = [*self.by_vo.items(), *((of, left) for (of, _manager), left in self._former.items())]
        return [detached for of, detached in managed if vo in (None, of)]

    async def wait_reported(self, vo: str | None, timeout_s: float) -> None:
        """Wait until the managers of a VO, or of all VOs, have answered a new report, or until the timeout."""
        await asyncio.gather(*(detached.wait_reported(timeout_s) for detached in self._all_of(vo)))

    async def unreported_count(self, vo: str | None) -> int:
        """Count the attempts of a VO, or of all VOs, whose end no manager has confirmed."""
        return sum([await detached.unreported_count() for detached in self._all_of(vo)])

    async def run(self) -> None:
        await self._arrays.tidy()

    def wake(self) -> None:
        """Look at the queues again, and report to the managers: the node's capacity may have changed."""
        for detached in self.by_vo.values():
            detached.wake()

    async def announce(self, vo: str) -> None:
        """Return when those who look for this node by its present facts will find it."""
        if vo in self.by_vo:
            await self.by_vo[vo].announce()

    def _may_offer(self) -> bool:
        is_known = [vo in self.by_vo and self.by_vo[vo].knows_demand for vo in self._node.config.vos]
        return self._absence.may_offer(is_known, clocks.boot_clock_s())

    def _note_unknown(self, vo: str, job: str, attempt: int) -> None:
        if (running := self._jobs.live.get(f"{job}.{attempt}")) and running.vo == vo:
            running.must_end(REASON_UNKNOWN)

    def _frozen_s(self, job: str, attempt: int) -> float:
        running = self._jobs.live.get(f"{job}.{attempt}")
        return running.suspension.total_s(time.time()) if running is not None else 0.0

    def may_freeze(self, running: RunningAttempt) -> bool:
        """Tell whether a job keeps its files if it stands still any longer: the manager ends the access of a job with `--time`."""
        if not running.detached or not running.use.ends_at or running.vo not in self.by_vo:
            return True
        return self.by_vo[running.vo].manager_credits_freezes and running.suspension.total_s(time.time()) < FROZEN_S_MAX

    def manager_knows_programs(self, vo: str) -> bool:
        """Tell whether a VO's manager ends a job whose program no node can execute."""
        return vo in self.by_vo and self.by_vo[vo].manager_knows_programs

    def failing_members(self, vo: str) -> int:
        """Return how many members' jobs a VO's manager keeps from this node, because they fail here at once."""
        return self.by_vo[vo].failing_members if vo in self.by_vo else 0

    async def recover(self, known: KnownToJobd, life: str) -> None:
        for detached in (*self.by_vo.values(), *self._former.values()):
            live = {(one.job, one.attempt): one.started_at for one in self._jobs.live.values() if one.started.is_set()}
            await detached.recover({**live, **known}, life)  # some may have started since jobd made its list

    def exited(self, running: RunningAttempt) -> None:
        if running.detached and running.vo in self.by_vo:
            self.holder_of(running).exited(running.job, running.attempt)

    async def ended(self, running: RunningAttempt, cause: Cause) -> None:
        if running.vo in self._visits:
            self._visits[running.vo].note(running.user, time.time())
        if running.detached and running.is_attempt:
            assert running.exit is not None
            record = running.exit | self._remarks(running)
            if running.vo in self.by_vo:
                await self.holder_of(running).ended(running.job, running.attempt, record, cause)
            else:  # jobd still had a job of a VO that this node has left, or cannot serve now
                end = Ended(running.job, running.attempt, cause, str(record.get("reason") or ""), record)
                await self._jobs.commit.do(self._jobs.store.ended, [end], time.time())
        self._wake_waiting()

    async def resume(self, running: RunningAttempt) -> None:
        self._begin_lease(running)

    def _begin_lease(self, running: RunningAttempt) -> None:
        if running.detached and running.leased and running.is_attempt and running.vo in self.by_vo:
            self._fencing.renew([(running.job, running.attempt)], self.holder_of(running).lease_ends_s)

    async def before_start(self, running: RunningAttempt) -> None:
        self._begin_lease(running)
        if not running.detached:
            self._wake_waiting()
        if (visits := self._visits.get(running.vo)) is not None:
            visits.note(running.user, time.time())
            if not visits.is_announced(running.user):  # else `xos ps` could miss a job that has started
                await self.announce(running.vo)
                visits.announced(running.user)

    def _wake_waiting(self) -> None:
        """Tell the managers whose jobs wait that the free room has changed. The others hear it with the next heartbeat."""
        for detached in self.by_vo.values():
            if detached.has_line or detached.wanted():
                detached.wake()

    def _has_line(self, vo: str) -> bool:
        return vo in self.by_vo and self.by_vo[vo].has_line

    def _remarks(self, running: RunningAttempt) -> dict[str, Any]:
        """Return what the node adds to jobd's exit record: the sizes of the output, and why the node has ended the job."""
        remarks: dict[str, Any] = dict(running.sampled)
        with contextlib.suppress(FileNotFoundError):  # the program never ran
            spool = f"{self._jobs.paths.jobs}/{running.key}/spool"
            remarks["output_bytes"] = [os.stat(f"{spool}/{name}").st_size for name in SPOOL_NAMES.values()]
        held = running.use.reservation
        if held and (running.exit or {}).get("reason") == REASON_TIME and self._reservations.is_over(held):
            remarks["reservation"] = held
        if running.why and not (running.exit or {}).get("reason"):
            remarks["reason"] = running.why
        return remarks

    async def _admit(self, submission: Submission, _attempt: int) -> None:
        error = self._jobs.refusal(submission.spec)
        self._jobs.hooks.decided(submission.spec, error, submission)
        if error is not None:
            raise error
        await self._see_folder(submission.spec)  # else it would end at once

    async def _launch(self, runtime: VoRuntime, submission: Submission, attempt: int) -> float:
        if notification.awaited_by(submission.spec):  # not in `_admit`, for which other jobs wait
            submission = dataclasses.replace(submission, spec=await notification.hand_over(runtime.core(), submission))
        # Nothing may wait between this check and the job's entry among the live ones, which `Revocations` ends.
        runtime.check_may_start(submission)
        jobs, spec, sid = self._jobs, submission.spec, submission.caller.sid
        try:
            if submission.arrives:
                arrived = jobs.arrival(spec.vo, spec.job, attempt, submission.arrives)
                running = arrived or jobs.find(spec.job, spec.vo, spec.user, attempt)
                await jobs.go(running)
                if spec.added_s > running.added_s:
                    await self._catch_up(running, submission)
            elif submission.array and may_share(jobs.confined(spec, attempt)) and self._arrays.admits(spec, submission.array, sid):
                running = await self._arrays.launch(spec, submission.array, attempt=attempt, sid=sid)
            else:
                running = await jobs.start(spec, attempt=attempt, sid=sid)
        except (NodeFull, NotMatching) as error:  # the ledger and the reservations decide again at the start
            jobs.hooks.decided(spec, error, submission)
            raise
        except RemoteError as error:
            if error.code == "job-exists":
                return time.time()
            raise
        return running.started_at

    async def _catch_up(self, running: RunningAttempt, submission: Submission) -> None:
        """Give an arrived job the time that its former node granted while the move was under way."""
        try:
            await time_extension.extend(self._jobs, submission, running.attempt)
        except XosError as error:
            self._jobs.say(running, f"job {running.job} has its former time limit on node {self._jobs.node}: {error.message}")

    async def _signal(self, vo: str, job: str, attempt: int, number: int, tree: bool) -> None:
        await self._jobs.signal(self._jobs.find(job, vo, None, attempt), number, tree=tree)
