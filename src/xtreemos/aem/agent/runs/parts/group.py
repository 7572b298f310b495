"""One attempt of a parallel job: joins its parts, passes their events on, and combines their ends."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import signal
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from xtreemos.aem import checkpoint_rules, gpu_use
from xtreemos.aem.agent.ghost.ports import Ended, Ending, How, Line, Message, RunEvent
from xtreemos.aem.agent.runs.foreground.attachment import ENDING_SIGNALS
from xtreemos.aem.agent.runs.foreground.remote import RemoteRun
from xtreemos.aem.agent.runs.parts.partwaits import relay_waits
from xtreemos.aem.agent.runs.parts.specs import part_of
from xtreemos.aem.agent.runs.parts.wide import Announcer
from xtreemos.aem.discovery.nodes import NodePool
from xtreemos.aem.durability import needs_sync
from xtreemos.aem.recovery import ends
from xtreemos.aem.recovery.machine import Lost
from xtreemos.aem.roster import Roster
from xtreemos.aem.status import JobStatus
from xtreemos.errors import RemoteError, XosError
from xtreemos.foundation.util.async_tasks import Tasks, side_by_side

LAST_S = 5.0  # between TERM and KILL for the parts of a job that has ended
JOIN_S = 15.0
JOIN_AGAIN_S = 1.0
JOIN_REFUSALS_MAX = 10
TELL_S = 2.0


def _ending(record: Mapping[str, Any]) -> str:
    """Say how a part has failed."""
    if record.get("lost"):
        return "was lost"
    return f"has ended with signal {record['signal']}" if record.get("signal") else f"has ended with exit code {record.get('code')}"


class PartGroup:
    """The started parts, by their numbers. After a restore some of the `count` may be gone. `emit` takes the ghost's events."""

    def __init__(
        self,
        runs: dict[int, RemoteRun],
        count: int,
        *,
        pool: NodePool,
        emit: Callable[[RunEvent], Awaitable[None]],
        lost_after_s: float,
    ) -> None:
        self._runs = runs
        self._count = count
        self._pool = pool
        self._emit = emit
        self._lost_after_s = lost_after_s
        self.spec = runs[min(runs)].spec
        self.token = self.spec.job
        part = part_of(self.spec)
        self._each, self._lose_part, self._is_wide = part.each, part.lose_part, part.is_wide
        self._living = set(runs)
        self._records: dict[int, dict[str, Any]] = {}
        self._reason: dict[str, Any] | None = None
        """The exit record of the first part whose end ends the job."""
        self._outcome: dict[str, Any] | None = None
        self.joined = asyncio.Event()
        """Set when the parts run, or never will."""
        self.ended: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
        self.loss: Lost | None = None
        """Set if the attempt is lost. Other parts may have failed before that was known."""
        self.is_ended_by_loss = False
        self._beside = Tasks()
        self._announcer = Announcer(pool, lambda: {} if self.is_ending else self.living(), self._beside)
        self._joining = self._beside.start(self._join_all(), f"join {self.token}")
        for index, run in runs.items():
            self._beside.start(self._hear(index, run), f"part {index} of {self.token}")
        if self.spec.wall_s is not None:
            self._beside.start(relay_waits(pool, self._living_runs), f"waits of {self.token}")

    @property
    def is_ending(self) -> bool:
        """Whether the job's end is decided."""
        return self._outcome is not None or self._reason is not None or not self._living

    @property
    def cut_short(self) -> set[int]:
        """The parts that have ended without a complete and durable result, as at a time limit, whatever their exit codes."""
        return {
            index
            for index, record in self._records.items()
            if not checkpoint_rules.ended_well(record) or checkpoint_rules.UNSYNCED in record
        }

    @property
    def fenced_s(self) -> float:
        """When the leases of all parts have expired that were given up in an outage."""
        return max(run.fenced_s for run in self._runs.values())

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

    def living(self) -> dict[int, JobStatus]:
        """Return the id and the node of each part that runs, by its number."""
        return {index: JobStatus(job=run.token, node=run.node) for index, run in self._runs.items() if index in self._living}

    def take_save_request(self) -> bool:
        """Tell whether a departing node has asked for a checkpoint since the last call."""
        asking = [run.save_wanted for run in self._runs.values() if run.save_wanted.is_set()]
        for wanted in asking:
            wanted.clear()
        return bool(asking)

    def usage(self) -> dict[str, Any]:
        """Return the nodes and the usage of the parts, as fields of `PartsEnd`."""
        records = self._records.values()
        return {
            "where": ", ".join(f"p{index} on {run.node}" for index, run in self._runs.items()),
            "user_s": sum(float(one.get("user_s") or 0) for one in records),
            "system_s": sum(float(one.get("system_s") or 0) for one in records),
            "rss_bytes_max": sum(int(one.get("rss_bytes_max") or 0) for one in records),
            "gpu_use": gpu_use.combined(gpu_use.decoded(one.get(gpu_use.FIELD)) for one in records),
        }

    # -- its parts -------------------------------------------------------------------------------------------------------

    def _living_runs(self) -> list[RemoteRun]:
        return [run for index, run in self._runs.items() if index in self._living]

    def _roster(self) -> Roster:
        return Roster(tuple(self._runs[index].node if index in self._runs else "" for index in range(self._count)))

    async def _join_all(self) -> None:
        roster = self._roster().to_wire()
        try:
            await side_by_side(lambda index: self._join(index, roster), self._runs)
        except XosError as error:
            if self._outcome is None:
                is_undone = bool((self.spec.resume or self.spec.baseline) and self.spec.retry)
                self.loss = Lost(error.message, frozenset(self.nodes), time.monotonic(), is_failed_start=is_undone)
                self.is_ended_by_loss = True
                await self._emit(Message(f"xos: {error.line()}"))
                await self._end({"code": error.exit_code}, signal.SIGKILL)
        self.joined.set()

    async def _join(self, index: int, roster: Mapping[str, Any]) -> None:
        """Tell a part's node where all parts are, until the node has heard, the part has ended, or its `--lost-after` is over.

        A call that may have reached a restored part is not repeated, because only the first one lets the part run.
        """
        clock_s = asyncio.get_running_loop().time
        run, until_s = self._runs[index], clock_s() + self._lost_after_s
        timeout_s, refusals = self._lost_after_s if run.spec.resume else JOIN_S, 0
        while index in self._living:
            try:
                await self._pool.call(run.node, "part.join", {"job": run.token, **roster}, timeout_s)
            except XosError as error:
                await asyncio.sleep(JOIN_AGAIN_S)  # the part's own end may explain the error
                timeout_s = min(2 * timeout_s, self._lost_after_s)
                refusals += isinstance(error, RemoteError)
                is_unsafe = bool(run.spec.resume) and (refusals > 0 or not error.definite)
                if index in self._living and (is_unsafe or refusals >= JOIN_REFUSALS_MAX or clock_s() > until_s):
                    raise
            else:
                return

    async def _hear(self, index: int, run: RemoteRun) -> None:
        while not isinstance(event := await run.read(), Ended):
            if isinstance(event, Line):
                await self._emit(dataclasses.replace(event, part=index, how=event.how & ~How.OUTPUT_ENDS))
            elif isinstance(event, Message | Ending) or not index:
                await self._emit(event)
        self._living.discard(index)
        await self._part_ended(index, run, event.exit)

    async def _part_ended(self, index: int, run: RemoteRun, record: dict[str, Any]) -> None:
        self._records[index] = record
        has_failed = record.get("code") != 0
        ends_job = (has_failed or not self._each) if not index else has_failed and not self._lose_part
        if ends_job and self._awaits_results and (record.get("lost") or record.get("reason")):
            self._reason = self._outcome = None  # the results of this part's ranks may be lost, so the success of part 0 is void
        is_cause = ends_job and self._reason is None
        if run.loss is not None and self.loss is None:
            self.is_ended_by_loss = is_cause and self._outcome is None
        if run.loss is not None and self.loss is None and (self.spec.retry or self.is_ended_by_loss):
            reason = run.loss.reason if ends.is_planned(run.loss.reason) else ""
            why = reason or f"node {run.node} died or was cut off while it ran part p{index}"
            self.loss = Lost(why, frozenset(self.nodes), run.loss.since_s, reason=reason)
        if is_cause:  # before anything is awaited: the other parts may end well meanwhile
            self._reason = record
        if run.loss is not None and self.spec.retry:  # the others would only print errors, and start again
            await self._end(record, signal.SIGKILL)
            return
        if self._outcome is None and index and has_failed:
            await self._emit(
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
        return (
            self._outcome is not None
            and checkpoint_rules.ended_well(self._outcome)
            and 0 in self._runs
            and needs_sync(self._runs[0].spec)
        )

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
            self.joined.set()
            await self._signal_all(number)
            self._beside.start(self._kill_late(), f"end {self.token}")
        if not self._living and not self.ended.done():
            self.ended.set_result(self._outcome)

    async def _kill_late(self) -> None:
        """Kill the remaining parts. A further signal ends a node's wait for their data, unless the job has succeeded."""
        for _ in range(2):
            await asyncio.sleep(LAST_S)
            await self._signal_all(signal.SIGKILL)

    async def _signal_all(self, number: int, *, group: bool = False) -> None:
        for run in self._living_runs():
            await run.signal(number, group=group, keeps_data=self._awaits_results)

    # -- what the ghost side calls ---------------------------------------------------------------------------------------

    async def signal(self, number: int, *, group: bool = False) -> None:
        """Signal the parts that run the program; before they do, a signal that ends programs calls the job off."""
        if number == checkpoint_rules.SAVE_SIGNAL:
            self._runs[min(self._runs)].save_wanted.set()
        if not self.joined.is_set():
            if number in ENDING_SIGNALS:
                self._joining.cancel()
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
