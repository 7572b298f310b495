"""A parallel job with `--keep`: the agent saves all parts periodically, and restores them all when one is lost with its node.
In the foreground, one with only `--retry` takes the same course without checkpoints.
A driver that `xos restart` has submitted finds its checkpoint here too, with or without `--keep`.

Each restore is a new `ParallelRun`; the ghost sees one run. The nodes know nothing of `--keep` here, since no part can be saved alone.
The images of several parts cannot replace older ones atomically, so checkpoints alternate between two names (`keep.checkpoints_of`),
and the older one is removed when the newer is complete. A new attempt of a detached job's driver finds its checkpoint by these names.
A save that fails while the parts are stored may be complete all the same, so the volume is asked (`_settle`).
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import math
import os
import signal
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from xtreemos.aem import keep
from xtreemos.aem.agent.ghost.ports import Ended, Ending, How, InputRefused, InputSaved, Line, Message, RunEvent
from xtreemos.aem.agent.runs.foreground.remote import ENDING_SIGNALS, EVENTS_MAX, KEPT_BYTES_MAX
from xtreemos.aem.agent.runs.parts.parallel import UNREADABLE, Driver, Former, ParallelRun, named, needs_checkpoint, next_event
from xtreemos.aem.agent.runs.parts.together import save_parts, settled
from xtreemos.aem.definition.restart import decide
from xtreemos.aem.discovery.nodes import NodePool
from xtreemos.aem.jobspec import PREDECESSORS_MAX, JobSpec, Winsize, from_wire
from xtreemos.aem.manager.model import PartsEnd
from xtreemos.aem.roster import roster_in
from xtreemos.aem.status import NOT_RESTORED, JobStatus
from xtreemos.aem.waits import Wait
from xtreemos.errors import EXIT_TRY_LATER, InternalError, TryLater, XosError
from xtreemos.foundation.cancelling import Tasks, side_by_side
from xtreemos.foundation.jobd.model import Seen
from xtreemos.foundation.jobd.reasons import REASON_UNSAVED
from xtreemos.names import job_id

log = logging.getLogger(__name__)

FIRST_S: Final = 10.0
"""The first checkpoint comes early: before it, a restart cannot roll the job's files back."""
USUAL_S: Final = 600.0
"""Without an interval from the user or from a node."""
LOOK_S: Final = 0.5
ASK_S: Final = 20.0
READ_S: Final = 60.0
"""Longer than a node's file calls wait for their servers, so that the node can say what is wrong."""
READERS_MAX: Final = 3
"""So many nodes are asked whether a save is complete."""
RESTORE: Final = Wait("the restore of its parts")

Start = Callable[[list[JobSpec], Driver | None], ParallelRun]


class LostUnsaved(XosError):
    """A parallel job with `--checkpoint-every` has lost a node before its first checkpoint, so its files cannot be rolled back."""

    fault = "environment"
    code = "lost-unsaved"

    def __init__(self) -> None:
        super().__init__(
            "the job has lost a node before its first checkpoint, and its files cannot be rolled back",
            "check what it has written, and run it again; with both --checkpoint-every and --retry it begins anew by itself",
        )


class Saved(NamedTuple):
    """A complete checkpoint. `parts`: the numbers of its parts. `ran_s`: how much of its time limit the job had used."""

    name: str
    parts: tuple[int, ...]
    ran_s: float = 0.0


class Stored(NamedTuple):
    """A complete checkpoint as a node has read it. `made_at` is 0 if that node runs release 0.3 or older."""

    parts: dict[int, JobSpec]
    made_at: float
    nodes: frozenset[str]


def restored(specs: list[JobSpec], saved: Saved | None, job: str) -> list[JobSpec]:
    """Return the parts of the job `job` that goes on from a checkpoint of `specs`, or begins anew. Pure but for the parts' random ids."""
    chosen = [one for one in specs if saved is None or (one.part is not None and one.part.index in saved.parts)]
    changed = [
        msgspec.structs.replace(
            one,
            resume=saved.name if saved else one.resume,
            generation=0,
            seen=one.seen if one.resume and not saved else Seen(anew=one.tty is not None),  # the same offsets as before
            wall_s=max(1.0, one.wall_s - saved.ran_s) if one.wall_s and saved else one.wall_s,
        )
        for one in chosen
    ]
    return named(changed, job)


def restarted(specs: list[JobSpec], earlier: Mapping[int, JobSpec]) -> list[JobSpec]:
    """Return those of a new driver's parts that the checkpoint of `xos restart` has. `earlier`: its parts by their numbers."""
    remaining = [
        msgspec.structs.replace(one, seen=Seen(anew=True), predecessors=(*old.predecessors, old.job)[-PREDECESSORS_MAX:])
        for one in specs
        if one.part is not None and (old := earlier.get(one.part.index)) is not None
    ]
    return named(remaining, specs[0].job)


def _in_series(spec: JobSpec, series: str) -> JobSpec:
    return msgspec.structs.replace(spec, part=spec.part and msgspec.structs.replace(spec.part, series=series))


class KeptParallelRun:
    """See aem/agent/ghost/ports.py, Run. `specs`: of the parts, with `retry`.

    `driver`, `own_node`: the detached job that holds this one, if there is one, and the node on which that runs.
    `own_line`: see `AgentCore`.
    """

    def __init__(
        self,
        specs: list[JobSpec],
        *,
        pool: NodePool,
        start: Start,
        no_stdin: bool,
        driver: Driver | None = None,
        own_node: str = "",
        own_line: tuple[str, ...] = (),
    ) -> None:
        first = self.spec = specs[0]
        assert first.part is not None
        self.token = first.job
        self.wants_tty = first.tty is not None and not no_stdin
        self.program_words = 0 if first.resume else len(first.argv)
        self._frozen_s = math.inf
        """When the present save froze the parts."""
        self.reads_input = not (no_stdin or first.part.index)
        self.replay_bytes_max = KEPT_BYTES_MAX
        self._pool, self._start, self._own_node = pool, start, own_node
        self._driver = driver
        self._every_s = first.part.keep_s
        self._series = first.job if own_line and driver is None else ""
        self._specs = [_in_series(one, self._series) for one in specs]
        self._names = keep.checkpoints_of(*(own_line or [first.job]), series=self._series)
        self._saved: Saved | None = None
        self._unsure: Saved | None = None
        """A later save whose parts were being stored, until it is known whether all are."""
        self._former = Former()
        self._run: ParallelRun | None = None
        self._reading: asyncio.Timeout | None = None
        """Set while a driver reads its checkpoint; a signal ends that wait."""
        self._losses = 0
        self.retried_at = 0.0
        """When the job last began anew on the files of a lost attempt."""
        self._can_replay = True
        self._is_told_to_end = False
        self._signalled: set[int] = set()
        """The parts that ran when the job was told to end."""
        self._broken: set[int] = set()
        self._events: asyncio.Queue[RunEvent] = asyncio.Queue(EVENTS_MAX)
        self._beside = Tasks()
        self._beside.start(self._follow_all(), f"keep {first.job}")

    # -- from restore to restore -----------------------------------------------------------------------------------------

    async def _follow_all(self) -> None:
        try:
            record = await self._follow()
        except XosError as error:
            await self._say(error.line())
            await self._report_failure(error)
            record = {"code": error.exit_code}
        except Exception as error:  # a bug must end the job, or its user would wait for ever
            log.exception("keeping %s has failed", self.token)
            await self._say(InternalError(f"the job could not be kept: {error!r}", "report this as a bug").line())
            record = {"code": 1}
        # A driver's time limit reaches the parts as a plain signal, and they may answer it with exit code 0.
        if keep.ended_well(record) and not (self._driver is not None and self._is_told_to_end):
            if self._every_s is not None:
                await self._remove_all()
        elif checkpoint := self._saved.name if self._saved else self._specs[0].resume:
            await self._warn(keep.how_to_go_on(checkpoint, detach=self._driver is not None), is_advice=True)
        await self._events.put(Ended(record))

    async def _follow(self) -> dict[str, Any]:
        """Run the job until it has ended for good; return its exit record."""
        specs = self._specs if self._driver is None else await self._wait_first_parts(self._driver)
        while not self._is_told_to_end:
            driver = self._driver and dataclasses.replace(self._driver, send=self._report, has_run_parts=self._losses > 0)
            run = self._run = self._start(specs, driver)
            run.follow_on(self._former)
            self.token = run.token
            saving = self._beside.start(self._save_periodically(run), f"save {run.token}")
            record = await self._pass_events(run)
            if self._goes_on():
                self._note_wait(RESTORE)
            await asyncio.wait([saving], timeout=ASK_S)  # a save that is under way may yet leave a checkpoint
            saving.cancel()
            if not self._goes_on():
                if run.has_lost_part and not self._has_input():
                    await self._say("the job cannot resume: its standard input is used up")
                return record
            await self._settle(run)
            if self._lacks_checkpoint():  # if the volume does not answer, the restore waits for it and finds out
                self._saved = self._unsure
            self._unsure = None
            run.detach()
            if self._lacks_checkpoint() and run.may_have_run:
                raise LostUnsaved
            self._losses += 1
            self._former = run.as_former()
            specs = restored(self._specs, self._saved, job_id(os.urandom(8)))
            if not specs[0].resume:
                self.retried_at = time.time()
            how = (
                "resume from their checkpoint"
                if self._saved or specs[0].resume
                else "begin anew, and their files are not rolled back"
            )
            await self._warn(f"all parts {how}" + ("" if self._driver else f", as job {specs[0].job}"))
        return {"code": None, "signal": int(signal.SIGTERM), "core": False} if self._run is None else {"code": EXIT_TRY_LATER}

    async def _wait_first_parts(self, driver: Driver) -> list[JobSpec]:
        """Return `_first_parts`, however long an outage lasts; [] if the job is told to end meanwhile."""
        said = ""
        if driver.attempt > 1 or self._specs[0].resume:
            self._note_wait(RESTORE)
        try:
            async with asyncio.timeout(None) as self._reading:
                while not self._is_told_to_end:
                    try:
                        return await self._first_parts(driver)
                    except XosError as error:
                        if not error.retry:
                            raise
                        self._note_wait(UNREADABLE)
                        if said != error.message:
                            await self._warn(keep.unreadable(said := error.message))
                    await asyncio.sleep(keep.AGAIN_S)
        except TimeoutError:
            if not self._is_told_to_end:
                raise
        finally:
            self._reading = None
        return []

    async def _first_parts(self, driver: Driver) -> list[JobSpec]:
        """Return the parts with which an attempt of a driver begins. Its own checkpoint is newer than that of `xos restart`."""
        first = self._specs[0]
        if driver.attempt > 1 and self._every_s is not None and (own := await self._read_own()):
            name = max(own, key=lambda name: own[name].made_at)
            self._saved, self._former = Saved(name, tuple(own[name].parts)), Former(own[name].nodes)
            self._specs = restarted(self._specs, own[name].parts) if first.resume else self._specs
            return restored(self._specs, self._saved, first.job)
        if first.resume:
            parts, _made_at, nodes = await self._read(self._own_node, first.resume)
            self._former = Former(nodes) if driver.attempt > 1 else self._former
            self._specs = restarted(self._specs, parts)
            await self._warn(f"the output begins at the checkpoint; job {parts[min(parts)].parent} has the earlier output")
        elif driver.attempt > 1 and self._lacks_checkpoint() and driver.was_lost is not None and await driver.was_lost():
            raise LostUnsaved
        return self._specs

    async def _read_own(self) -> dict[str, Stored]:
        """Return the job's complete checkpoints by name. Raises XosError if none can be read, and one may exist."""
        own, errors = dict[str, Stored](), list[XosError]()
        for name in self._names:
            try:
                if stored := await _unless_missing(self._read(self._own_node, name)):
                    own[name] = stored
            except XosError as error:
                log.info("checkpoint %s cannot be read: %s", name, error)
                errors.append(error)
        if errors and not own:
            raise errors[0]
        return own

    def _note_wait(self, wait: Wait | None) -> None:
        if self._driver is not None:
            self._driver.restore.note(wait, time.monotonic())

    def _lacks_checkpoint(self) -> bool:
        """Tell whether the job would begin anew without its user's consent."""
        return self._saved is None and needs_checkpoint(self._specs[0])

    def _has_input(self) -> bool:
        first = self._specs[0]
        has_no_reader = self._saved.parts[0] if self._saved else first.part and first.part.index
        return self._can_replay or first.tty is not None or bool(has_no_reader)

    def _goes_on(self) -> bool:
        """Tell whether the present parts, which are ending, will be followed by others."""
        is_lost = self._run is not None and self._run.has_lost_part
        decision = decide(self._specs[0].retry, self._losses, is_cancelled=self._is_told_to_end, has_input=self._has_input())
        return is_lost and decision.starts_again

    async def _report(self, end: PartsEnd) -> None:
        """The manager would end the driver of lost parts, and with it their output so far."""
        assert self._driver is not None
        if not self._goes_on():
            await self._driver.send(end)

    async def _report_failure(self, error: XosError) -> None:
        """Tell the manager that the driver's exit code is not the program's. After `lost` it would start another attempt."""
        if self._driver is not None and isinstance(error, LostUnsaved):
            await self._driver.report(how="ended", reason=REASON_UNSAVED, **(self._run.usage() if self._run else {}))
        elif self._driver is not None:
            await self._driver.report(how="refused", reason=f"{NOT_RESTORED}: {error.line()}")

    async def _pass_events(self, run: ParallelRun) -> dict[str, Any]:
        """Pass the events of one set of parts on. After a restore the ghost skips the output that it has, and sends the input again."""
        begun: set[int] = set()
        while not isinstance(event := await run.read(), Ended):
            if isinstance(event, Line) and self._driver and not self._losses and event.how & How.INPUT_BEGINS:
                event = dataclasses.replace(event, how=How.ANEW | How.INPUT_GOES_BACK)  # a new driver has the whole input again
            if isinstance(event, Line) and self._losses and event.part not in begun:
                begun.add(event.part)
                is_typed = not event.part and self._specs[0].tty is not None
                anew = How.ANEW if is_typed or self._every_s is None else How(0)
                event = dataclasses.replace(event, how=anew | (How.INPUT_BEGINS if is_typed else How.INPUT_GOES_BACK))
                for stream in self._broken:
                    await run.output_broken(stream)
            if isinstance(event, Message) and not (run.is_ending or event.for_person):
                await self._record(event.text.removeprefix("xos: "))
            if not (isinstance(event, InputRefused | Ending) and run.has_lost_part):
                await self._events.put(event)
        return event.exit

    def say(self, text: str) -> None:
        """Tell the user something before the first event."""
        self._events.put_nowait(Message(text))

    async def _say(self, text: str) -> None:
        if self._driver is None or not await self._driver.diverts(Message(text)):
            await self._events.put(Message(f"xos: {text}"))

    async def _warn(self, text: str, *, is_advice: bool = False) -> None:
        if self._driver is None or not await self._driver.diverts(Message(text), is_advice=is_advice):
            await self._record(text, is_advice=is_advice)
            await self._say(text)

    async def _record(self, text: str, *, is_advice: bool = False) -> None:
        """Put a message into `xos stat` of a detached job. The cause of its end needs none: that is the end of its standard error."""
        if self._driver is not None and self._driver.notice is not None:
            await self._driver.notice(text, is_advice)

    # -- checkpoints -----------------------------------------------------------------------------------------------------

    async def _save_periodically(self, run: ParallelRun) -> None:
        wall_s = await run.wait_started() or math.inf
        self._note_wait(None)
        began_s, ran_s, has_warned = time.monotonic(), self._saved.ran_s if self._saved else 0.0, False
        schedule = keep.Schedule(began_s + min(self._every_s or FIRST_S, FIRST_S), limit_s=began_s + wall_s, wall_s=wall_s)
        while self._every_s is not None and not run.is_ending:
            await asyncio.sleep(LOOK_S)
            now_s, paused_s = time.monotonic(), run.paused_s
            schedule.move_limit(began_s + wall_s + paused_s)
            if run.is_ending or not (schedule.due_s <= now_s or schedule.is_last_due(now_s, lambda: 0)):
                continue
            self._frozen_s = math.inf
            if not await self._settle(run) and run.is_in_outage:
                await asyncio.sleep(keep.AGAIN_S)
                continue
            if run.is_in_outage or run.is_ending:
                continue
            try:
                every_s = await self._save(self._unfinished(run), ran_s + max(0.0, now_s - began_s - paused_s))
            except XosError as error:
                log.info("%s is not saved: %s", run.token, error)
                frozen_s = max(0.0, time.monotonic() - self._frozen_s)
                if schedule.failed(time.monotonic(), self._every_s, frozen_s) and not has_warned and not run.is_ending:
                    has_warned = True
                    await self._warn(keep.not_saved(self._driver.job if self._driver else run.token, error.line()))
            else:
                schedule.saved(time.monotonic(), time.monotonic() - now_s, every_s)
                if has_warned:
                    await self._warn(keep.saved_again(self._driver.job if self._driver else run.token))
                has_warned = False

    def _unfinished(self, run: ParallelRun) -> dict[int, JobStatus]:
        """Return the parts to save. The others never run again, so raise TryLater if one of them may have work left."""
        living = run.living()
        if stopped := run.cut_short | (self._signalled - living.keys() if self._is_told_to_end else set()):
            raise TryLater(f"its part p{min(stopped)} has ended after a signal, at a limit, or with files that are not synced")
        return living

    async def _save(self, parts: Mapping[int, JobStatus], ran_s: float) -> float:
        """Make the next checkpoint and remove the one before; return the interval until another is due."""
        before, was_told = self._saved, self._is_told_to_end
        name = self._names[before is not None and before.name == self._names[0]]
        node = parts[min(parts)].node
        run, saved = self._run, Saved(name, tuple(sorted(parts)), ran_s)
        assert run is not None
        await self._remove(node, name)  # what an interrupted save has left
        self._unsure = None

        async def storing() -> None:
            if self._driver is not None and self._driver.sync_output is not None:
                await self._driver.sync_output()
            self._unsure = saved

        try:
            made = await settled(
                lambda: save_parts(
                    self._pool, parts, name, lambda _left: self._settle(run), self._freezing, series=self._series, sync=storing
                )
            )
        except XosError:
            if self._saved is not saved:
                raise
            return self._every_s or USUAL_S  # the node that has failed may be needed to read it, so the older one stays
        self._take(run, saved)
        self._is_told_to_end &= not was_told
        if 0 in parts:
            await self._events.put(InputSaved(made.stdin))
        if before is not None:
            with contextlib.suppress(XosError):  # the next save tries again
                await self._remove(node, before.name)
        return self._every_s or made.usual_s or USUAL_S

    def _take(self, run: ParallelRun, saved: Saved) -> None:
        self._saved, self._unsure = saved, None
        run.note_saved(len(saved.parts))

    async def _settle(self, run: ParallelRun) -> bool:
        """Take a save of unknown outcome as the job's checkpoint if it is complete, or else remove it. Tell whether all is known."""
        if (unsure := self._unsure) is None:
            return True
        for node in [self._own_node] if self._own_node else run.nodes[:READERS_MAX]:
            try:
                if await _unless_missing(self._read(node, unsure.name)):
                    self._take(run, unsure)
                else:
                    self._unsure = None
                    await self._remove(node, unsure.name)
            except XosError as error:
                log.info("node %s does not settle checkpoint %s: %s", node, unsure.name, error)
            if self._unsure is None:
                return True
        return False

    def _freezing(self) -> None:
        self._frozen_s = time.monotonic()

    async def _remove(self, node: str, name: str) -> None:
        """Remove a checkpoint if it exists, by a node that has the user's files."""
        await _unless_missing(self._pool.call(node, "checkpoint.remove", {"id": name, "series": self._series}, ASK_S))

    async def _remove_all(self) -> None:
        assert self._run is not None
        try:
            for name in self._names:
                await self._remove(self._own_node or self._run.last_node, name)
        except XosError as error:
            await self._say(f"the job's checkpoint is not removed: {error.line()}")

    async def _read(self, node: str, name: str) -> Stored:
        """Have a node read all parts of a checkpoint. Raises XosError, with `keep.NO_CHECKPOINT` if any is missing."""

        async def read(index: int) -> Any:
            params = {"id": name, "part": index, "series": self._series}
            return await self._pool.call(node, "checkpoint.read", params, READ_S)

        first = await read(0)
        parts = (roster := roster_in(first["roster"])).living
        specs = map(from_wire, [first, *await side_by_side(read, parts[1:], keep.READS_MAX)])
        return Stored(dict(zip(parts, specs, strict=True)), first.get("made_at", 0.0), frozenset(filter(None, roster.nodes)))

    # -- what the ghost side calls ---------------------------------------------------------------------------------------

    async def read(self) -> RunEvent:
        return await next_event(self._events, self._driver)

    def input_kept(self, is_kept: bool) -> None:
        self._can_replay = is_kept

    async def signal(self, number: int, *, group: bool = False) -> None:
        """A job that was told to end is not restored, unless it has outlived the signal until its next checkpoint."""
        if not self._is_told_to_end and self._run is not None:
            self._signalled = set(self._run.living())
        self._is_told_to_end = self._is_told_to_end or number in ENDING_SIGNALS
        if self._is_told_to_end and self._reading is not None and not self._reading.expired():
            self._reading.reschedule(0)
        if self._run is not None:
            await self._run.signal(number, group=group)

    async def winsize(self, rows: int, cols: int) -> None:
        if self._specs[0].tty is not None:
            self._specs[0] = msgspec.structs.replace(self._specs[0], tty=Winsize(rows, cols))
        if self._run is not None:
            await self._run.winsize(rows, cols)

    async def renice(self, nice: int) -> None:
        if self._run is not None:
            await self._run.renice(nice)

    async def output_broken(self, stream: int) -> None:
        self._broken.add(stream)
        if self._run is not None:
            await self._run.output_broken(stream)

    def detach(self) -> None:
        self._beside.cancel()
        if self._run is not None:
            self._run.detach()


async def _unless_missing(call: Awaitable[Any]) -> Any:
    """Return the answer to a call about a checkpoint; None if there is no such checkpoint."""
    try:
        return await call
    except XosError as error:
        if error.code != keep.NO_CHECKPOINT:
            raise
        return None
