"""A planned departure: empties this node by a deadline, for `xos down`, `xos pause --within` and `xos leave --drain --within`.

`aem/recovery/departure.py` has the decisions. The caller keeps new jobs away. A departure stores only the eviction marks of the jobs
that it has warned or begun to end, so it can be repeated after a restart of xosd, and a cancelled one leaves all other jobs running.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Callable
from typing import Any, Final

from xtreemos.aem import checkpoint_rules
from xtreemos.aem.definition import legacy
from xtreemos.aem.recovery import ends
from xtreemos.aem.recovery.departure import Guest, Plan, Saving, Times, plan
from xtreemos.errors import XosError
from xtreemos.foundation.clocks import span
from xtreemos.foundation.util.async_tasks import Tasks, until_one_ends
from xtreemos.names import checkpoint_id
from xtreemos.node.checkpoint.operations import Stop
from xtreemos.node.checkpoint.service import MoveService
from xtreemos.node.detached.launcher import Launcher
from xtreemos.node.jobs import eviction
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import SANDBOX, RunningAttempt
from xtreemos.node.output.saved_output import unsaved

log = logging.getLogger(__name__)

LOOK_S: Final = 0.1
MOVE_AGAIN_S: Final = 5.0
AT_ONCE_MAX: Final = 4
"""Of migrations, and of checkpoints. With more, all of them could miss the deadline."""
REPORT_S: Final = 2.0
OUTPUT_S: Final = 30.0
"""A node loses its access to a home so long after a job's end."""


class Departure:
    """One departure. `what` happens to the node, as in "was shut down"; with a `vo`, only that VO's jobs leave."""

    def __init__(
        self,
        jobs: LocalJobs,
        moves: MoveService,
        detached: Launcher,
        *,
        what: str,
        within_s: float,
        past_s: float = 0.0,
        vo: str | None = None,
    ) -> None:
        """`past_s`: how much of `within_s` has passed before this call."""
        self._jobs, self._moves, self._detached, self._vo = jobs, moves, detached, vo
        self._why = f"node {jobs.node} {what} {ends.DEPARTED}"
        self._began_s, self._times = time.monotonic() - past_s, Times.within(within_s)
        self._seen: dict[str, RunningAttempt] = {}
        self._repeatable: set[str] = set()
        self._saved: dict[str, str] = {}
        """By attempt, the checkpoint that this departure has made."""
        self._obstacles: dict[str, str] = {}
        """By attempt, why it has not migrated."""
        self._moving, self._saving = asyncio.Semaphore(AT_ONCE_MAX), asyncio.Semaphore(AT_ONCE_MAX)
        self._is_over = False
        self._steps = Tasks()
        self._lasting = Tasks()
        """Checkpoints and ends, which continue when the departure is cancelled."""

    async def run(self) -> dict[str, Any]:
        """Return `{jobs, troubles}`: a row `{job, user, fate, node, checkpoint, why}` for each job, and what was not handed on."""
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._left_s(self._times.done_s)):
                    await self._jobs.wait_life()
                    await self._empty()
                    await self._hand_on()
        finally:
            self._is_over = True
            self._steps.cancel()
        return {"jobs": [self._row(one) for one in self._seen.values()], "troubles": await self._troubles()}

    def _left_s(self, until_s: float) -> float:
        return max(0.0, self._began_s + until_s - time.monotonic())

    def _here(self) -> list[RunningAttempt]:
        return [one for one in self._jobs.live.values() if one.attempt != SANDBOX and self._vo in (None, one.vo)]

    async def _empty(self) -> None:
        """Return when no job is left, and the managers know that the node takes none. Until they do, jobs may still arrive."""
        told = self._steps.start(self._detached.wait_reported(self._vo, REPORT_S), "announce the departure")
        while (left := [one for one in self._here() if one.verdict is None]) or not told.done():
            for running in left:
                if running.is_attempt and self._seen.get(running.key) is not running:
                    self._seen[running.key] = running
                    self._steps.start(self._see_off(running), f"the departure of {running.key}")
            await (asyncio.sleep(LOOK_S) if left else asyncio.wait([told], timeout=LOOK_S))

    # -- one job ---------------------------------------------------------------------------------------------------------

    async def _see_off(self, running: RunningAttempt) -> None:
        try:
            if left_s := self._left_s(self._times.end_s):
                with self._moves.handing.sparing(running), contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(left_s):
                        await until_one_ends(self._preserve(running), running.reviewed.wait())
        finally:
            if running.verdict is None and not self._is_over:
                self._end(running)

    async def _preserve(self, running: RunningAttempt) -> None:
        """Follow the job's plan, and return when the job is to be ended."""
        await running.started.wait()
        await _wait_until(lambda: running.vo in self._detached.by_vo)  # xosd may have just started
        if (guest := self._guest(running)) is None:
            await running.reviewed.wait()
            return
        steps = plan(guest, self._times.end_s)
        if await self._migrate(running, steps):
            await running.reviewed.wait()
            return
        if (left_s := self._left_s(steps.end_s)) >= MOVE_AGAIN_S and guest.saving is not Saving.PERIODIC:
            self._jobs.say(running, f"node {self._jobs.node} departs, and will end this job within {span(left_s)}")
        for at_s in steps.saves_s:
            await asyncio.sleep(self._left_s(at_s))
            if await asyncio.shield(self._lasting.start(self._save(running, guest), f"save {running.key}")):
                break
        if steps.warn_s is not None:
            await asyncio.sleep(self._left_s(steps.warn_s))
            notice_s = self._left_s(self._times.end_s)
            await asyncio.shield(self._lasting.start(self._warn(running, notice_s), f"warn {running.key}"))
        else:
            await asyncio.sleep(self._left_s(steps.end_s))

    def _guest(self, running: RunningAttempt) -> Guest | None:
        """Describe a job; None if its program has exited, or is being ended already."""
        if running.exit is not None or running.eviction or running.key not in self._jobs.live:
            return None
        spec = self._jobs.spec_of(running)
        if running.keep_s is not None:
            saving = Saving.PERIODIC
        elif (running.part.keep_s is not None) if running.part else legacy.has_keep(spec):
            saving = Saving.BY_AGENT
        else:
            is_single = running.detached and not (running.array or spec.drives_parts)
            saving = Saving.FOR_RESTART if is_single and not (spec.retry or running.warning) else Saving.NONE
        return Guest(
            ran_s=time.time() - running.started_at,
            memory_bytes=0 if saving is Saving.NONE else self._jobs.bytes_to_save(running),
            is_repeatable=spec.retry > 0,
            is_service=running.always,
            saving=saving,
            notice_s=running.warning.before_s if running.warning else None,
        )

    async def _migrate(self, running: RunningAttempt, steps: Plan) -> bool:
        try:
            async with asyncio.timeout(self._left_s(steps.move_until_s)):
                while True:
                    async with self._moving:
                        self._obstacles[running.key] = (await self._moves.handing.send_away(running))["stays"]
                    if not self._obstacles[running.key] or running.is_leaving:
                        return True
                    if self._left_s(steps.retry_until_s) < MOVE_AGAIN_S:
                        return False
                    await asyncio.sleep(MOVE_AGAIN_S)
        except TimeoutError:
            self._obstacles.setdefault(running.key, "its migration took too long")
            return running.is_leaving

    async def _save(self, running: RunningAttempt, guest: Guest) -> bool:
        """Try a checkpoint, and tell whether no further one is needed. A job that wants no warning ends in its periodic one."""
        if guest.saving is Saving.BY_AGENT:
            await self._ask_agent_to_save(running)
            return False
        async with self._saving:
            self._moves.saver.cancel_rounds(running)
            try:
                if guest.saving is Saving.PERIODIC:
                    await self._moves.keeping.save_now(running, self._stop(running))
                else:
                    label, _stdin = await self._moves.checkpoints.save(running, checkpoint_id(os.urandom(8)))
                    self._saved[running.key] = label.id
                    self._jobs.say(running, checkpoint_rules.how_to_go_on(label.id), is_advice=True)
            except (XosError, OSError) as error:
                log.info("%s is not saved: %s", running.key, error)
        return running.key in self._saved

    def _stop(self, running: RunningAttempt) -> Stop:
        async def end() -> None:
            self._saved[running.key] = running.job
            if running.warning is None:
                self._note_retries(running)
                await eviction.end(self._jobs, running, self._why, term_s=0.0)

        return Stop(lambda _image, _bytes: asyncio.sleep(0, True), lambda: not self._is_over, self._left_s(self._times.kill_s), end)

    async def _ask_agent_to_save(self, running: RunningAttempt) -> None:
        if running.follower is not None:
            running.follower.send_event({"type": "save"})
        elif running.detached:
            await eviction.send(self._jobs, running, checkpoint_rules.SAVE_SIGNAL, tree=False)

    async def _warn(self, running: RunningAttempt, notice_s: float) -> None:
        self._note_retries(running)
        await eviction.warn(self._jobs, running, self._why, notice_s)
        self._end(running)

    def _end(self, running: RunningAttempt) -> None:
        self._note_retries(running)
        term_s = min(self._times.kill_s - self._times.end_s, self._left_s(self._times.kill_s))
        why = self._why
        if running.keep_s is None and (checkpoint := self._saved.get(running.key)):  # the node's notices are soon out of reach
            why = f"it was saved for `xos restart {checkpoint}` before {why}"
        self._lasting.start(eviction.end(self._jobs, running, why, term_s=term_s), f"end {running.key}")

    def _note_retries(self, running: RunningAttempt) -> None:
        """The store forgets a job's description at its end."""
        with contextlib.suppress(XosError):  # it has ended
            if self._jobs.spec_of(running).retry:
                self._repeatable.add(running.key)

    def _row(self, running: RunningAttempt) -> dict[str, str]:
        record, key = running.verdict or {}, running.key
        if running.has_moved:
            fate = "moved"
        elif not str(record.get("reason")).endswith(self._why) and (running.verdict is not None or key not in self._jobs.live):
            fate = "finished"  # or its start was refused
        else:
            fate = "requeued" if key in self._repeatable else "ended"
        node = record["moved"]["node"] if "moved" in record else self._jobs.node
        row = {"job": running.job, "user": running.user, "fate": fate, "node": node}
        return row | {"checkpoint": self._saved.get(key, ""), "why": self._obstacles.get(key, "")}

    # -- ends and output -------------------------------------------------------------------------------------------------

    async def _hand_on(self) -> None:
        """Wait until agents and managers know all ends, and the homes have all output."""
        await _wait_until(lambda: not any(one.attached or one.detached for one in self._here()))
        while await self._detached.unreported_count(self._vo):
            await self._detached.wait_reported(self._vo, REPORT_S)
        if self._seen:  # a manager sends the order that starts a migrated job after its reply
            await self._detached.wait_reported(self._vo, REPORT_S)
        async with asyncio.timeout(OUTPUT_S):
            while await self._unsaved_count():
                await asyncio.sleep(LOOK_S)

    async def _unsaved_count(self) -> int:
        copies = await asyncio.to_thread(unsaved, self._jobs.paths.jobs)
        return sum(self._vo in (None, vo) and copy.size_bytes > 0 for _user, vo, copy in copies)

    async def _troubles(self) -> list[str]:
        counts = {
            "the job manager has not confirmed the end of {}, and learns of it when this node is back": (
                await self._detached.unreported_count(self._vo)
            ),
            "the output of {} has no copy in a home, and stays on this machine": await self._unsaved_count(),
        }
        return [text.format("1 job" if count == 1 else f"{count} jobs") for text, count in counts.items() if count]


async def _wait_until(holds: Callable[[], bool]) -> None:
    while not holds():
        await asyncio.sleep(LOOK_S)
