"""Job clocks: stops the clock of a job's time limit while the job waits, by the rule in `aem/waits.py`.

The mounts, the agents of parent jobs and the agents of parallel jobs report waits. Once a second, this module has jobd extend the time
limits, and publishes the result: in the job's status, to the agent that follows the job, and in a file for timers inside the job.
`LimitWarnings` sends the warning signal of `--signal` by the same clock.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from xtreemos.aem.end_message import plain
from xtreemos.aem.scheduling.holds import Book
from xtreemos.aem.waits import DEPTH_MAX, IdleTime, Report, ReportedWait, Wait, longest
from xtreemos.errors import UsageError, XosError
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation import batchfiles
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.identity.accounts import Account
from xtreemos.node.component import Component
from xtreemos.node.jobs.app_folder import folder_of
from xtreemos.node.jobs.hooks import JobHook
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import SANDBOX, RunningAttempt
from xtreemos.node.jobs.service import after, guarded, job_of_agent

log = logging.getLogger(__name__)

TICK_S: Final = 1.0
STALL_S: Final = 5.0
"""If a tick takes longer, the whole machine may have stood still."""
AGENT_SILENT_S: Final = 6.0
"""The agent of a part or a child pings at least every 2 s."""
FROZEN_S_MAX: Final = 23 * 3600.0
"""The longest extension of a time limit. The manager allows 24 h (`START_S_MAX`), including the wait on the node."""
WARNED_FILE: Final = "warned"  # in an attempt's folder, for the next daemon
PAUSED_FOLDER: Final = "paused"
"""Holds a file for each job whose clock has stopped, with the seconds in all. `adapters/batch/` reads it.

The timers of a batch script follow every change of that number, so it includes `JobSpec.added_s`. The file JOB.limit then has that part
of the number, and the time limit.
"""


@dataclass(slots=True)
class _Clock:
    """The waits of one attempt, by their source."""

    idle: IdleTime
    files: ReportedWait = field(default_factory=ReportedWait)
    commands: ReportedWait = field(default_factory=ReportedWait)
    """Of its `xos` commands and its children."""
    mount: ReportedWait = field(default_factory=ReportedWait)
    parts: ReportedWait = field(default_factory=ReportedWait)
    unreachable: str = ""
    """The kind of the server in `files`, unless that server is merely slow."""
    pause: Wait | None = None
    """The wait for which the job did not compute in the latest tick."""
    sent: Report = field(default_factory=Report)
    written_s: int = 0
    written_added_s: int = 0


class JobClocks(JobHook, Component):
    """The clocks of one node's jobs. `is_cut_off` tells whether the node has lost the core nodes, or the heads, of a VO."""

    def __init__(self, jobs: LocalJobs, is_cut_off: Callable[[str], bool], book: Callable[[str], Book | None]) -> None:
        self._book = book
        self._jobs = jobs
        self._is_cut_off = is_cut_off
        self._clocks: dict[str, _Clock] = {}

    def methods(self) -> dict[str, Handler]:
        return {"part.waits": guarded(frozenset({"user"}), after(self._jobs.wait_life, self._part_waits))}

    # -- reports ---------------------------------------------------------------------------------------------------------

    def note_files(self, running: RunningAttempt, wait: Wait | None, unreachable: str = "") -> None:
        """Take the longest wait of a live job's file calls, and the kind of its server if that is unreachable."""
        if wait or running.key in self._clocks:
            clock = self._clock_of(running)
            clock.files.note(wait, time.monotonic())
            clock.unreachable = unreachable

    def note_mount(self, running: RunningAttempt, wait: Wait | None) -> None:
        """Take the silence of a mount process. It cannot say which jobs wait for it, so all idle ones count as waiting."""
        if wait or running.key in self._clocks:
            self._clock_of(running).mount.note(wait, time.monotonic())

    async def agent_waits(self, account: Account, call: ServerCall) -> Any:
        """Take `{attempt, wait}` from the agent of an account's jobs, and answer `{paused_s}`."""
        running = job_of_agent(self._jobs, account, call)
        self._clock_of(running).commands.note(_wait_in(call), time.monotonic())
        return {"paused_s": running.suspension.here_s(time.time())}

    async def _part_waits(self, call: ServerCall) -> Any:
        """`part.waits {job, wait}` of a user: their job here is a part, and another part has this wait (`{cause, for_s}`), or none."""
        running = self._jobs.find(str(call.params.get("job", "")), call.caller.vo, call.caller.name)
        if running.part is None:
            raise UsageError(f"job {running.job} is no parallel job")
        if running.exit is None:
            self._clock_of(running).parts.note(_wait_in(call), time.monotonic())
        return {}

    def pause_of(self, running: RunningAttempt) -> Wait | None:
        """Return the wait that a job passes on to the jobs that wait for its locks."""
        if running.is_frozen:
            return Wait(f"the frozen job {running.job}", STALL_S)
        clock = self._clocks.get(running.key)
        return clock.pause if clock and clock.pause and clock.pause.depth < DEPTH_MAX else None

    def _clock_of(self, running: RunningAttempt) -> _Clock:
        if running.key not in self._clocks:
            self._clocks[running.key] = _Clock(IdleTime(running.use.cpus))
        return self._clocks[running.key]

    def release(self, running: RunningAttempt) -> None:
        if (clock := self._clocks.pop(running.key, None)) is not None and (clock.written_s or clock.written_added_s):
            self._file_of(running).unlink(missing_ok=True)
            self._file_of(running, ".limit").unlink(missing_ok=True)

    async def before_start(self, running: RunningAttempt) -> None:
        if running.added_s and running.attempt != SANDBOX:  # a script reads the file as it begins, and follows only later changes
            self._write(running)

    # -- ticks -----------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        await self._jobs.wait_life()
        now_s = time.monotonic()
        while True:
            await asyncio.sleep(TICK_S)
            watched = [one for one in self._jobs.live.values() if self._is_watched(one)]
            readings = await asyncio.to_thread(self._read_cpu_s, watched) if watched else []
            before_s, now_s = now_s, time.monotonic()
            stall = Wait(f"node {self._jobs.node}", now_s - before_s) if now_s - before_s > STALL_S else None
            for running, cpu_s in zip(watched, readings, strict=True):
                if self._is_watched(running):  # it may have ended meanwhile
                    await self.tick(running, now_s, cpu_s, stall)
            for running in self._jobs.live.values():
                if running.exit is not None and running.waits_for:  # its end waits for the delivery of its data
                    self._send(running, Wait(f"the data of job {running.job} to reach the file servers", 2 * TICK_S))

    def _read_cpu_s(self, attempts: list[RunningAttempt]) -> list[float]:
        return [self._jobs.usage(one).cpu_s for one in attempts]

    def _is_watched(self, running: RunningAttempt) -> bool:
        is_live = running.key in self._jobs.live and running.exit is None and running.state in ("running", "stopped")
        return is_live and running.is_attempt and bool(running.use.ends_at or running.key in self._clocks)

    async def tick(self, running: RunningAttempt, now_s: float, cpu_s: float, stall: Wait | None = None) -> None:
        """Apply the rule to a job that has used `cpu_s` so far."""
        clock = self._clock_of(running)
        clock.idle.sample(now_s, cpu_s)
        if running.is_frozen:  # jobd has stopped the clock
            clock.idle.skip()
        files = clock.files.at(now_s)
        unreachable = clock.unreachable if files else ""
        # No member can cause these outages, so CPU time does not count in them. MPI ranks spin while they wait.
        is_outage = unreachable == "mrc" or self._is_cut_off(running.vo)
        commands = longest((clock.commands.at(now_s), clock.mount.at(now_s)))
        others = longest((clock.parts.at(now_s), _wait_for_agent(running)))
        if not (is_outage or clock.idle.is_idle):
            commands = others = None
        shown = files or commands or others
        running.waits(shown.cause if shown else "")
        frozen = Wait(f"the frozen job {running.job}", TICK_S) if running.is_frozen else None
        self._send(running, frozen or files or commands)  # the other waits would come back as an echo
        direct = min(filter(None, (files, commands, others)), key=lambda wait: wait.depth, default=None)
        clock.pause = direct if is_outage or clock.idle.is_idle else None
        may_use_gpu = running.cards and not (is_outage or unreachable)  # CPU time does not show that work
        if (wait := longest((files, commands, others, stall))) and not may_use_gpu:
            waited_s = clock.idle.take(now_s - wait.for_s, counts_cpu=not is_outage)
            await self._credit(running, waited_s if is_outage else min(waited_s, self._unreserved_s(running)))
        if running.exit is None:
            self._write(running)

    def _unreserved_s(self, running: RunningAttempt) -> float:
        """Return the time between a job's limit and the next reservation, which counts on the job's end."""
        book, ends_at = self._book(running.vo), running.ends_at
        if book is None or ends_at is None:
            return math.inf
        return min((one.begins_at - ends_at for one in book.holds if one.begins_at > ends_at - TICK_S), default=math.inf)

    async def _credit(self, running: RunningAttempt, waited_s: float) -> None:
        """Extend a job's time limit. The end of a reservation is fixed, since the next one may begin then."""
        waited_s = min(waited_s, FROZEN_S_MAX - running.suspension.total_s(time.time()))
        if waited_s <= 0 or not running.use.ends_at or running.use.reservation:
            return
        try:
            await self._jobs.credit(running, waited_s)
        except XosError as error:  # the job has just ended, or jobd is of an earlier release
            log.debug("the time limit of %s is not extended: %s", running.key, error)

    def _send(self, running: RunningAttempt, wait: Wait | None) -> None:
        clock, report = self._clock_of(running), Report(wait, running.suspension.here_s(time.time()))
        if running.follower is not None and (running.part or running.ancestors) and (wait or report != clock.sent):
            running.follower.send_event({"type": "waits", **msgspec.to_builtins(report)})
            clock.sent = report

    def _write(self, running: RunningAttempt) -> None:
        clock, added_s = self._clock_of(running), round(running.added_s)
        paused_s = int(running.suspension.total_s(time.time())) + added_s
        if (paused_s, added_s) != (clock.written_s, clock.written_added_s):
            file = self._file_of(running)
            try:
                file.parent.mkdir(mode=0o711, exist_ok=True)
                if added_s != clock.written_added_s:
                    limit = b"%d %d\n" % (added_s, running.wall_s or 0)
                    batchfiles.write(self._file_of(running, ".limit"), limit, 0o644)
                batchfiles.write(file, b"%d\n" % paused_s, 0o644)
            except OSError as error:
                log.info("the timers of %s do not learn of its pause: %s", running.key, error)
            else:
                clock.written_s, clock.written_added_s = paused_s, added_s

    def _file_of(self, running: RunningAttempt, suffix: str = "") -> Path:
        return folder_of(self._jobs.paths, running.vo) / PAUSED_FOLDER / f"{running.job}{suffix}"


class LimitWarnings(Component):
    """Sends a job its warning signal before its time limit, once."""

    def __init__(self, jobs: LocalJobs) -> None:
        self._jobs = jobs
        self._seen: set[str] = set()

    async def run(self) -> None:
        await self._jobs.wait_life()
        while True:
            await asyncio.sleep(TICK_S if self._jobs.live else 2 * TICK_S)
            await self.look(time.time())

    async def look(self, now_at: float) -> None:
        """Send the signals that are due."""
        wanting = [
            one for one in self._jobs.live.values() if one.warning and one.is_attempt and one.state in ("running", "stopped")
        ]
        seen, self._seen = self._seen, {one.key for one in wanting}
        for running in wanting:
            late_s, mark = now_at - _warning_at(running), self._jobs.paths.jobs / running.key / WARNED_FILE
            if late_s < 0 or running.is_frozen or running.is_leaving or running.eviction or running.exit or mark.exists():
                continue
            assert running.warning is not None
            was_warned_elsewhere = running.may_be_restored and running.key not in seen and late_s > STALL_S
            try:
                if not was_warned_elsewhere:
                    await self._jobs.signal(running, running.warning.number, tree=running.warning.to_all)
                mark.touch()
            except (XosError, OSError) as error:
                log.info("the warning of %s is not confirmed: %s", running.key, error)


def _warning_at(running: RunningAttempt) -> float:
    """Return when a job's warning is due. `started_at` includes the time on former nodes, and `Use.ends_at` a reservation's end."""
    if running.warning is None or not running.use.ends_at:
        return math.inf
    wall_s = min(running.wall_s or math.inf, running.use.ends_at - running.started_at)
    return running.started_at + running.suspension.ended_s + running.warning.after_s(wall_s)


def _wait_for_agent(running: RunningAttempt) -> Wait | None:
    """A part or a foreground child that has lost its agent gets neither input nor the reports of other parts."""
    if running.detached or not (running.part or running.ancestors):
        return None
    for_s = boot_clock_s() - (running.follower.peer.heard_s if running.follower else running.left_s)
    return Wait("the machine that started it", for_s) if for_s >= AGENT_SILENT_S else None


def _wait_in(call: ServerCall) -> Wait | None:
    try:
        wait = msgspec.convert(call.params, Report).wait
    except msgspec.ValidationError as error:
        raise UsageError(f"bad parameters: {error}") from error
    return wait and Wait(plain(wait.cause), wait.for_s, wait.depth)
