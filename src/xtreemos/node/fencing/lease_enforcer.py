"""Enforces leases: while an attempt's lease is expired, jobd freezes its processes, and the mounts hold back its file calls.

The holder of a lease calls `renew` at each contact, and `freeze` every second once the lease has expired. When the verdict comes, it
calls `kill` for the superseded attempts first, and then `renew` and `thaw` for the others. Every call may be repeated, and a
step that fails is done by the repetition. `xtreemfs/client/jobs/gate.py` is the mounts' half.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import signal
import time
from collections.abc import Iterable
from typing import Any, Final

from xtreemos.aem.definition import legacy
from xtreemos.aem.detached.model import LEASE_S, Cause
from xtreemos.aem.recovery.ends import UNFREEZABLE
from xtreemos.aem.recovery.timeouts import RETRY_S_MAX, SAFE_S, retry_after_s
from xtreemos.errors import RemoteError, TryLater, XosError
from xtreemos.fabric.rpc import NoConnection, NoSuchMethod
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.jobd.model import SuspendedFor
from xtreemos.node.jobs import eviction_mark
from xtreemos.node.jobs.hooks import JobHook, KnownToJobd, Start
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import SANDBOX, RunningAttempt
from xtreemos.node.volumes.checkpoint_volume import ask_mount
from xtreemos.xtreemfs import jobleases
from xtreemos.xtreemfs.jobleases import DRAIN_S, JobLease

log = logging.getLogger(__name__)

Key = tuple[str, int]
ASK_S: Final = 3.0
STARTING_S: Final = 1.0  # a task that is starting delays the freezing of its array for so long
REWRITE_S: Final = 0.5  # a smaller extension of a lease is not written at once
WAITED_FOR: Final = "other programs waited behind the frozen job's file operations"
SHARING: Final = "its frozen sandbox was killed, because a superseded task was about to start there"
LOCKING: Final = "another node asked for a file lock that the frozen job held"


def container_of(running: RunningAttempt) -> str:
    """Return the name under which the mounts know an attempt's processes. The tasks of an array share it."""
    return f"{running.array}.{SANDBOX}" if running.array else running.container


class Fencing(JobHook):
    """Enforces the leases of one node's attempts."""

    def __init__(self, jobs: LocalJobs) -> None:
        self._jobs = jobs
        self._folder = jobs.paths.run / "fs"
        self._published = jobleases.read(self._folder)
        jobleases.reserve(self._folder)
        self._recovered_s = math.inf
        self._failing: set[str] = set()
        """The sandboxes whose latest freezing or thawing has failed, which has been logged."""
        self._are_mounts_silent = False

    @property
    def can_freeze(self) -> bool:
        """Whether attempts outlive their leases on this node."""
        return self._jobs.can_freeze

    def renew(self, keys: Iterable[Key], ends_s: float) -> None:
        """Set the end of the leases of attempts that start or run, by the boot clock."""
        if attempts := self._find(keys):
            for running in attempts:
                running.lease.renew(ends_s)
            self._publish()

    async def freeze(
        self, keys: Iterable[Key], *, spares_locks: bool = False, is_manager_down: bool = False, yields: bool = False
    ) -> dict[Key, str]:
        """Freeze attempts whose leases have expired. Return those that must be killed instead, each with the reason.

        `spares_locks`: no other attempt can be waiting for a file lock yet.
        `is_manager_down`: the fabric answers and no manager does, so no other attempt begins.
        `yields`: the node itself has no outage, so its other programs must not wait behind these attempts.
        Nor must they wait behind a detached attempt whose successor is due, once it has been frozen for RETRY_S_MAX.
        """
        attempts = self._find(keys)
        if not self.can_freeze:
            return {(one.job, one.attempt): UNFREEZABLE for one in attempts if one.exit is None}
        for members in _by_container(attempts).values():
            if not any(one.state == "starting" and boot_clock_s() < one.lease.ends_s + STARTING_S for one in members):
                await self._set_frozen(members, on=True)
        if not attempts or boot_clock_s() < self._recovered_s + DRAIN_S:  # a new daemon first tries to renew the leases
            return {}
        try:
            obstacles = await self._obstacles(attempts, spares_locks=spares_locks or is_manager_down, yields=yields)
        except XosError as error:
            if not self._are_mounts_silent:
                log.info("a mount does not report on frozen jobs: %s", error.line())
            self._are_mounts_silent = True
            has_no_gate = error.code == NoSuchMethod.code  # the mount is of an earlier release
            return {(one.job, one.attempt): UNFREEZABLE for one in attempts if has_no_gate}
        if self._are_mounts_silent:
            log.info("the mounts report on frozen jobs again")
        self._are_mounts_silent = False
        return obstacles

    async def thaw(self, keys: Iterable[Key]) -> None:
        """Let attempts continue whose leases were renewed."""
        await self._thaw(self._find(keys))

    async def kill(self, keys: Iterable[Key]) -> None:
        """Kill attempts, and discard what the mounts hold back of them."""
        attempts = self._find(keys)
        for running in attempts:
            running.lease.revoke()
        self._publish()
        try:
            await self._discard([running for running in attempts if await self._signal(running)])
        except (XosError, OSError) as error:
            log.warning("superseded attempts are not removed yet: %s", error)
        await self._thaw(attempts)  # the init of an array has to report the end of its tasks

    # -- hooks -----------------------------------------------------------------------------------------------------------

    async def prepare(self, start: Start) -> None:
        if start.running.leased or start.running.attempt == SANDBOX:
            start.unless_restored(functools.partial(self._check_start, start.running))

    async def _check_start(self, running: RunningAttempt) -> None:
        if any(one.lease.has_expired or one.lease.is_revoked for one in self._members(running.container)):
            raise TryLater(f"the job's lease expired while node {self._jobs.node} prepared its start")

    async def resume(self, running: RunningAttempt) -> None:
        if self.can_freeze and (running.lease.has_expired or running.lease.is_revoked):
            params = {"job": running.key, "on": True, "reason": SuspendedFor.LEASE}
            running.take_suspension(await self._jobs.ask_jobd("suspend", params))

    async def ended(self, running: RunningAttempt, cause: Cause) -> None:  # noqa: ARG002  # the interface
        """No verdict will come for an attempt that has ended, so its data must not arrive later."""
        if running.lease.has_expired and all(one.exit is not None for one in self._members(container_of(running))):
            await self.kill([(running.job, running.attempt)])

    def release(self, running: RunningAttempt) -> None:
        self._failing.discard(running.key)
        if container_of(running) in self._published:
            running.lease.settle()
            self._publish()

    async def recover(self, known: KnownToJobd, life: str) -> None:  # noqa: ARG002  # the interface
        if self._recovered_s == math.inf:
            self._recovered_s = boot_clock_s()
            for running in self._jobs.live.values():
                if running.is_attempt and (lease := self._published.get(container_of(running))):
                    running.lease.renew(lease.ends_s)
        self._publish()

    # -- jobd ------------------------------------------------------------------------------------------------------------

    def _find(self, keys: Iterable[Key]) -> list[RunningAttempt]:
        return [running for job, attempt in keys if (running := self._jobs.live.get(f"{job}.{attempt}")) is not None]

    def _members(self, container: str) -> list[RunningAttempt]:
        return [one for one in self._jobs.live.values() if one.attempt != SANDBOX and container_of(one) == container]

    def _sandbox(self, running: RunningAttempt) -> RunningAttempt | None:
        return self._jobs.live.get(container_of(running)) if running.array else running

    async def _set_frozen(self, members: list[RunningAttempt], *, on: bool) -> None:
        sandbox = self._sandbox(members[0])
        # An attempt that has ended keeps its state during the review of its end, which waits for the file servers.
        if sandbox is None or sandbox.exit is not None or sandbox.state not in ("running", "stopped"):
            return
        if sandbox.is_frozen_for(SuspendedFor.LEASE) == on:
            return
        try:
            await self._jobs.suspend(sandbox, on=on, reason=SuspendedFor.LEASE)
        except XosError as error:
            if sandbox.key not in self._failing:
                log.warning("%s is not frozen or thawed yet: %s", sandbox.key, error.line())
            self._failing.add(sandbox.key)
            return
        self._failing.discard(sandbox.key)
        if sandbox.is_frozen_for(SuspendedFor.LEASE) == on:  # jobd does not freeze a job that is out of time
            log.info("%s is %s", sandbox.key, "frozen, because its lease has expired" if on else "thawed")

    async def _thaw(self, attempts: list[RunningAttempt]) -> None:
        frozen = [one for one in attempts if (sandbox := self._sandbox(one)) and sandbox.is_frozen_for(SuspendedFor.LEASE)]
        for name, members in _by_container(one for one in frozen if one.array or not one.lease.is_revoked).items():
            if not any(one.lease.has_expired for one in self._members(name)):
                await self._set_frozen(members, on=False)

    async def _signal(self, running: RunningAttempt) -> bool:
        """Kill an attempt. Return False if it is about to run and cannot be killed yet: the mounts' gates must then stay closed.

        A start may wait behind the gate, so it is not awaited. `_check_start` or `resume` keeps an earlier stage from running.
        """
        sandbox, is_about_to_run = self._sandbox(running), self._jobs.is_about_to_run(running)
        if is_about_to_run and running.array and sandbox is not None and sandbox.is_frozen_for(SuspendedFor.LEASE):
            self._kill_sandbox(sandbox)
            return True
        if not running.started.is_set():
            await self._jobs.break_off_restore(running)
        elif running.exit is None:
            with contextlib.suppress(RemoteError):  # it has just ended
                await self._jobs.signal(running, signal.SIGKILL, tree=True)
        return not is_about_to_run

    def _kill_sandbox(self, sandbox: RunningAttempt) -> None:
        """Kill an array's sandbox without thawing it, because its init would start a superseded task. All its tasks are lost."""
        for task in self._members(sandbox.key):
            task.evict(SHARING)
            eviction_mark.write(self._jobs.paths.jobs, task)
        self._jobs.cgroups.kill(self._jobs.group_of(sandbox))

    # -- mounts ----------------------------------------------------------------------------------------------------------

    def _publish(self) -> None:
        leased = (
            one for one in self._jobs.live.values() if one.lease.ends_s < math.inf or (one.lease.is_revoked and one.exit is None)
        )
        leases = {
            name: JobLease(min(one.lease.ends_s for one in members), any(one.lease.is_revoked for one in members))
            for name, members in _by_container(leased).items()
        }
        if leases.keys() == self._published.keys() and all(_is_close(self._published[name], leases[name]) for name in leases):
            return
        try:
            with contextlib.suppress(FileNotFoundError):  # the node has no mount
                jobleases.write(self._folder, leases)
        except OSError as error:
            log.warning("the mounts are not told of the jobs' leases: %s", error)
        else:
            self._published = leases

    async def _ask_mounts(self, method: str, **params: Any) -> list[Any]:
        """A job may use the files of several VOs. A mount process that has died has no calls and no data left."""
        answers = []
        for control in self._folder.glob("*/mount.sock"):
            with contextlib.suppress(NoConnection):
                answers.append(await ask_mount(self._jobs.paths, control.parent.name, method, timeout_s=ASK_S, **params))
        return answers

    async def _obstacles(self, attempts: list[RunningAttempt], *, spares_locks: bool, yields: bool) -> dict[Key, str]:
        threads = [thread for one in attempts for thread in one.lease.threads]
        offered = [one.task for one in attempts if not spares_locks and self._may_be_replaced(one)]
        found = {}
        for answer in await self._ask_mounts("fs.gate", threads=threads, offered=offered):
            for one in attempts:
                if one.task in answer["locking"]:
                    found[one.job, one.attempt] = LOCKING
                elif (yields or (one.task in offered and _is_overdue(one))) and container_of(one) in answer["obstructing"]:
                    found[one.job, one.attempt] = WAITED_FOR
        return found

    def _may_be_replaced(self, running: RunningAttempt) -> bool:
        """Estimate whether the next attempt is about to begin. A wrong estimate delays that attempt's locks, and is not unsafe."""
        if running.exit is not None:
            return False
        expired_s, timeout_s = boot_clock_s() - running.lease.ends_s, SAFE_S
        if running.detached:
            spec, ran_s = self._jobs.spec_of(running), time.time() - running.started_at - expired_s - LEASE_S
            timeout_s = spec.lost_after_s or retry_after_s(ran_s, loses_little=legacy.loses_little(spec))
        return expired_s > timeout_s - SAFE_S + DRAIN_S

    async def _discard(self, revoked: list[RunningAttempt]) -> None:
        """Remove the calls and unsent data of revoked attempts from the mounts."""
        threads = [thread for one in revoked for thread in one.lease.threads]
        for task in {one.task for one in revoked if one.lease.has_expired}:
            try:
                await self._ask_mounts("fs.supersede", job=task, threads=threads)
            except RemoteError as error:
                if error.code != NoSuchMethod.code:
                    raise
        for running in revoked:
            if not running.lease.threads:
                running.lease.settle()
        self._publish()


def _is_overdue(running: RunningAttempt) -> bool:
    """A node cannot tell its own outage from a reboot of the core, which a job must survive. A foreground job may have no successor."""
    return running.detached and boot_clock_s() - running.lease.ends_s > RETRY_S_MAX


def _by_container(attempts: Iterable[RunningAttempt]) -> dict[str, list[RunningAttempt]]:
    groups: dict[str, list[RunningAttempt]] = {}
    for running in attempts:
        groups.setdefault(container_of(running), []).append(running)
    return groups


def _is_close(written: JobLease, lease: JobLease) -> bool:
    return written.has_revoked == lease.has_revoked and written.ends_s <= lease.ends_s <= written.ends_s + REWRITE_S
