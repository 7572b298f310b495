"""Periodic checkpoints of the jobs with `--checkpoint-every` (alias `--keep`).

Each job is checkpointed repeatedly under its own name, and once more shortly before its time limit. The checkpoint is removed when
the job has succeeded. After any other end, the user is told how to restore it. With `--always`, only the manager knows whether an
end is final, so the checkpoint stays until an attempt starts from the beginning.

No checkpoint waits for a capture of the node's software. When the capture is stored, the job is checkpointed again at once.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from xtreemos.aem import checkpoint_rules
from xtreemos.aem.detached.model import LEASE_S, Cause
from xtreemos.aem.recovery.ends import is_start_in_outage
from xtreemos.aem.status import NOT_DUE, UNSAVED, JobStatus
from xtreemos.errors import XosError
from xtreemos.foundation.jobd.reasons import REASON_FENCED
from xtreemos.foundation.util.async_tasks import Tasks, until_one_ends
from xtreemos.foundation.util.shares import in_turns
from xtreemos.node.checkpoint.image import last_checkpoint
from xtreemos.node.checkpoint.image.dump_restore import Checkpointer
from xtreemos.node.checkpoint.operations import Checkpoints, Stop
from xtreemos.node.jobs.attempt_store import KEEP_ENDED_MAX, KEEP_ENDED_S, Attempt
from xtreemos.node.jobs.hooks import JobHook
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.volumes.checkpoint_volume import Whose

log = logging.getLogger(__name__)

CONFIRM_LOOK_S = 0.05
FIRST_S = 60.0  # until the first checkpoint has told what one costs
EVERY_S = (30.0, 3600.0)
SAME_DEATH_S = 60.0
AT_ONCE_MAX = 2
CHILD_NOTICE = (
    "after the start of a child job, --checkpoint-every cannot restore this job until its next checkpoint; "
    "if its children can safely run twice, submit it with --repeatable-children"
)


def interval_s(cost_s: float, deaths: int) -> float:
    """Return how often to save a job whose checkpoint takes so long, on a machine that has died so often under programs within KEEP_ENDED_S. Pure.

    Source: J. W. Young, "A first order approximation to the optimum checkpoint interval", CACM 17(9), 1974. One death is added: the next.
    """
    return min(max(math.sqrt(2 * cost_s * KEEP_ENDED_S / (deaths + 1)), EVERY_S[0]), EVERY_S[1])


def deaths_in(history: Iterable[Attempt]) -> int:
    """Count how often a machine has lost programs, by its ended attempts. Pure."""
    return len({(one.ended_at or 0) // SAME_DEATH_S for one in history if one.cause == Cause.LOST})


def _is_requeued(running: RunningAttempt) -> bool:
    return bool(running.requeue_signal) and (running.exit or {}).get("signal") == running.requeue_signal


@dataclass(slots=True)
class _Kept:
    schedule: checkpoint_rules.Schedule
    trouble: str = ""
    failure: str = ""
    """Why its last save has failed. That becomes `trouble` only when the user is warned."""
    is_saving: bool = False
    lacks_capture: bool = False
    """Its last checkpoint was made before this node's software was stored."""
    is_void: bool = False
    """Its files cannot be rolled back to its last checkpoint."""
    whole_cost_s: float = 0.0
    """The duration of its last checkpoint that was not incremental. The next one, or a restore, may take as long."""
    added_s: float = 0.0
    """The `RunningAttempt.added_s` that the schedule knows of."""


class PeriodicCheckpoints(JobHook):
    """Makes the periodic checkpoints of one node's jobs.

    The time of a job's last checkpoint is in its folder (`node/checkpoint/image/last_checkpoint.py`), so neither a migration nor a restart of xosd
    resets the interval.
    """

    def __init__(self, saver: Checkpointer, checkpoints: Checkpoints, usual_s: Callable[[str], float | None]) -> None:
        """`usual_s`: how often a VO wants jobs saved whose users do not say."""
        self._usual_s = usual_s
        self._saver = saver
        self._jobs = saver.jobs
        self._checkpoints = checkpoints
        self._kept: dict[str, _Kept] = {}
        self._parents: set[str] = set()
        self._of_parts: dict[str, dict[str, Whose]] = {}
        """By attempt of a driver: the checkpoints that its success makes needless."""
        self._part_troubles: dict[str, str] = {}
        """By attempt of a part: why this node has failed to save it the last time."""
        self._saving = Tasks()
        self._beside = Tasks()

    def trouble(self, running: RunningAttempt) -> str:
        """Say why a job's last checkpoints have failed; "" if they have not."""
        return self._kept[running.key].trouble if running.key in self._kept else ""

    def note_part_saved(self, running: RunningAttempt, trouble: str) -> None:
        """Take the outcome of a part's save, which its agent leads."""
        troubles = self._part_troubles | {running.key: trouble}
        self._part_troubles = {key: why for key, why in troubles.items() if why and key in self._jobs.live}

    def with_protection(self, running: RunningAttempt, status: JobStatus) -> JobStatus:
        """Return the status of an attempt with the time of its last periodic checkpoint, if it is to have any."""
        if (running.part or running).keep_s is None or running.exit is not None:
            return status
        last, kept = last_checkpoint.read(self._folder(running), 0.0), self._kept.get(running.key)
        made_at = min(last.made_at or last.since_at, time.time()) if last.checkpoint else None
        trouble = kept.failure if kept else self._part_troubles.get(running.key, "")
        return status.having(checkpoint_at=made_at, checkpoint_trouble=trouble or ("" if made_at else NOT_DUE))

    def cost_s(self, running: RunningAttempt) -> float | None:
        """Return how long a job's next checkpoint will take; None if it has trouble, or will soon reach its time limit anyway."""
        if (kept := self._kept.get(running.key)) is None or kept.trouble:
            return None
        cost_s = kept.schedule.expected_cost_s(self._jobs.bytes_to_save(running))
        return cost_s if kept.schedule.limit_s - time.monotonic() > FIRST_S + checkpoint_rules.LEAD_COSTS * cost_s else None

    async def save_now(self, running: RunningAttempt, stop: Stop) -> None:
        """Make a job's next checkpoint at once, or after the one that is under way."""
        kept = self._kept.get(running.key) or _Kept(self._schedule(running))  # `look` omits a job that is new or waits
        kept.is_saving = True
        await self._save(running, kept, stop)

    def warn_of_child(self, running: RunningAttempt) -> None:
        """At an attempt's first child, tell the user if children can prevent its restore."""
        if running.key in self._parents or running.exit is not None:
            return
        self._parents = {running.key, *(self._parents & self._jobs.live.keys())}
        spec = self._jobs.spec_of(running)
        if (spec.part or spec).keep_s is not None and not spec.repeatable_children:
            self._jobs.say(running, CHILD_NOTICE)

    def look(self) -> None:
        """Begin the checkpoints that are due, of each member in turn. The last one before a time limit waits for no other."""
        now_s = time.monotonic()
        wanted = {key: one for key, one in self._jobs.live.items() if one.keep_s is not None and one.state in ("running", "stopped")}
        wanted = {key: one for key, one in wanted.items() if not (one.is_frozen or one.waits_for or one.exit)}
        for key in wanted.keys() - self._kept.keys():
            self._beside.start(self._checkpoints.begin_capture(wanted[key]), f"capture for {key}")
        self._kept = {key: self._kept.get(key) or _Kept(self._schedule(one), added_s=one.added_s) for key, one in wanted.items()}
        self._report_gaps()
        most_overdue = sorted(self._kept.items(), key=lambda row: (not row[1].is_saving, row[1].schedule.due_s))
        for key, kept in in_turns(most_overdue, lambda row: (wanted[row[0]].vo, wanted[row[0]].user)):
            if more_s := wanted[key].added_s - kept.added_s:
                kept.added_s += more_s
                kept.schedule.extend(more_s)
            is_captured = kept.lacks_capture and bool(self._saver.captures.stored(wanted[key]).digest)
            is_due = (kept.schedule.due_s <= now_s or is_captured or kept.is_void) and len(self._saving) < AT_ONCE_MAX
            if wanted[key].is_leaving or wanted[key].eviction:  # a warned program may be about to exit
                continue
            if is_last_due := self._is_last_due(wanted[key], kept.schedule, now_s):
                self._saver.cancel_rounds(wanted[key])  # also for a save that waits already
            if not kept.is_saving and (is_due or is_last_due):
                kept.is_saving = True
                self._saving.start(self._save(wanted[key], kept), f"save {key}")

    def _report_gaps(self) -> None:
        """Warn the users of all jobs, with or without `--keep`, whose changes the mount has stopped noting."""
        groups = self._saver.moments.take_gaps() if self._jobs.live else ()
        for running in [one for one in self._jobs.live.values() if one.container in groups and one.exit is None]:
            self._jobs.say(running, checkpoint_rules.lost_notes(running.job, self._saver.whose_job(running).shelf))
            if running.key in self._kept:
                self._kept[running.key].is_void = True

    def _schedule(self, running: RunningAttempt) -> checkpoint_rules.Schedule:
        now_s, now_at = time.monotonic(), time.time()
        unsaved_s = max(0.0, now_at - last_checkpoint.read(self._folder(running), now_at).since_at)
        try:
            wall_s = self._jobs.spec_of(running).wall_s
        except XosError:  # it has just ended
            wall_s = None
        limit_at = min(running.started_at + (wall_s or math.inf), running.use.ends_at or math.inf)
        frozen_s = running.suspension.ended_s
        due_s = now_s - unsaved_s + (self._wanted_s(running) or FIRST_S)
        return checkpoint_rules.Schedule(due_s, limit_s=now_s + limit_at + frozen_s - now_at, wall_s=limit_at - running.started_at)

    def _is_last_due(self, running: RunningAttempt, schedule: checkpoint_rules.Schedule, now_s: float) -> bool:
        return schedule.is_last_due(now_s, lambda: self._jobs.bytes_to_save(running))

    def _is_near_limit(self, running: RunningAttempt, kept: _Kept) -> bool:
        cost_s = max(kept.whole_cost_s, self._jobs.bytes_to_save(running) / checkpoint_rules.SAVED_BYTES_A_SECOND)
        return kept.schedule.limit_s - time.monotonic() <= FIRST_S + checkpoint_rules.LEAD_COSTS * cost_s

    def _folder(self, running: RunningAttempt) -> Path:
        return self._jobs.paths.jobs / running.key

    def _wanted_s(self, running: RunningAttempt) -> float | None:
        return running.keep_s or self._usual_s(running.vo)

    async def _save(self, running: RunningAttempt, kept: _Kept, stop: Stop | None = None) -> None:
        self._beside.start(self._checkpoints.begin_capture(running), f"capture for {running.key}")
        began_s, kept.lacks_capture, kept.is_void = time.monotonic(), False, False
        self._saver.take_pause_s(running)
        try:
            label, stdin = await self._checkpoints.save(running, running.job, stop=stop, is_urgent=self._is_near_limit(running, kept))
            kept.lacks_capture = label.software is not None and not label.software.digest
            cost_s = time.monotonic() - began_s
            every_s = running.keep_s or await self.usual_s(running.vo, cost_s)
        except (XosError, OSError) as error:
            self._failed(running, kept, error.line() if isinstance(error, XosError) else str(error))
        else:
            if kept.trouble and not running.is_leaving:
                self._jobs.say(running, checkpoint_rules.saved_again(running.job))
            kept.trouble = kept.failure = ""
            if not label.reused_bytes:
                kept.whole_cost_s = cost_s
            kept.schedule.saved(time.monotonic(), max(cost_s, kept.whole_cost_s), every_s)
            if running.follower is not None:
                running.follower.send_event({"type": "kept", "stdin": stdin})
        finally:
            kept.is_saving = False
        if running.exit is not None and not running.eviction:  # meanwhile
            await self.ended(running, Cause.EXITED)
            self.tidy(running)

    def _failed(self, running: RunningAttempt, kept: _Kept, why: str) -> None:
        log.info("%s is not saved: %s", running.key, why)
        kept.failure = why
        is_news = kept.schedule.failed(time.monotonic(), self._wanted_s(running), self._saver.take_pause_s(running))
        if is_news and not kept.trouble and running.exit is None:
            kept.trouble = UNSAVED + why
            self._jobs.say(running, checkpoint_rules.not_saved(running.job, why))

    async def usual_s(self, vo: str, cost_s: float) -> float:
        """Return how often to save a job whose user does not say, and whose checkpoint takes so long."""
        if wanted_s := self._usual_s(vo):
            return wanted_s
        history, _more = await self._jobs.commit.do(self._jobs.store.history, vo, None, time.time() - KEEP_ENDED_S, KEEP_ENDED_MAX // 25)
        return interval_s(cost_s, deaths_in(history))

    async def ended(self, running: RunningAttempt, cause: Cause) -> None:
        """Tell the user of a detached job that has failed how to go on. The agent of a foreground job does that itself."""
        is_over = running.keep_s is not None and running.is_attempt and cause is Cause.EXITED and not running.has_moved
        has_failed = is_over and running.detached and not running.always and not checkpoint_rules.ended_well(running.exit or {})
        if has_failed and not _is_requeued(running) and (checkpoint := last_checkpoint.read(self._folder(running), 0.0).checkpoint):
            self._jobs.say(running, checkpoint_rules.how_to_go_on(checkpoint), is_advice=True)

    def remove_at_success(self, running: RunningAttempt, whose: Whose, name: str) -> None:
        """Keep a checkpoint of a driver's parts until the driver's results are durable. Otherwise its next attempt would begin anew."""
        self._of_parts.setdefault(running.key, {})[name] = whose

    def tidy(self, running: RunningAttempt) -> None:
        """An attempt has ended. If its job is over too, remove what nobody will go on from."""
        of_parts = self._of_parts.pop(running.key, {})
        if (running.keep_s is None and not of_parts) or running.always or running.has_moved or running.why == REASON_FENCED:
            return
        self._beside.start(self._remove(running, of_parts), f"remove the checkpoints of {running.key}")

    async def _is_final(self, running: RunningAttempt) -> bool:
        """Tell whether an attempt's exit is its job's end. Until the manager or the agent has the exit, another attempt may follow."""
        record = running.exit or {}
        if is_start_in_outage(record) or _is_requeued(running):
            return False
        if not running.detached:
            await until_one_ends(running.reported.wait(), running.gone.wait())
            if running.reported_to is None or not await running.reported_to.has_read_all():
                return False
        for _ in range(round(LEASE_S / CONFIRM_LOOK_S)):
            row = self._jobs.recorded_end(running)
            if row is not None and not (row.cause == Cause.EXITED and running.detached and row.outbox):
                return row.cause == Cause.EXITED
            await asyncio.sleep(CONFIRM_LOOK_S)
            if running.lease.has_expired:  # the manager also confirms the end of an attempt that it has replaced
                break
        return False

    async def _remove(self, running: RunningAttempt, of_parts: dict[str, Whose]) -> None:
        if not await self._is_final(running):
            return
        own = {} if running.keep_s is None else {running.job: self._saver.whose_job(running)}
        for name, whose in (own | of_parts).items():
            up_to = running.attempt if name in own else None
            try:
                await self._checkpoints.remove(whose, name, up_to=up_to, only_empty=not checkpoint_rules.ended_well(running.exit or {}))
            except XosError as error:
                log.info("checkpoint %s is not removed: %s", name, error)
