"""The checkpoints of a parallel job. The agent saves all parts periodically, since no part can be saved alone.

The images of several parts cannot replace older ones atomically, so checkpoints alternate between two names (`checkpoint_rules.checkpoints_of`),
and the older one is removed when the newer is complete. A new attempt of a detached job's driver finds its checkpoint by these names.
Until the first save, the second name holds the job's baseline.
A save that fails while the parts are stored may be complete all the same, so the volume is asked (`_settle`).
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, NamedTuple

import msgspec

from xtreemos.aem import checkpoint_rules
from xtreemos.aem.agent.ghost.ports import InputSaved, RunEvent
from xtreemos.aem.agent.runs.foreground.start_anew import FirstInput
from xtreemos.aem.agent.runs.parts import rollback_baseline
from xtreemos.aem.agent.runs.parts.coordinated_checkpoint import save_parts, settled
from xtreemos.aem.agent.runs.parts.driver import Driver
from xtreemos.aem.agent.runs.parts.group import PartGroup
from xtreemos.aem.agent.runs.parts.search import PartStarter
from xtreemos.aem.agent.runs.parts.specs import Saved, needs_checkpoint, part_of, restarted, restored
from xtreemos.aem.jobspec import (
    JobSpec,
    Winsize,
    from_wire,
)
from xtreemos.aem.recovery.failures import Failure, classify
from xtreemos.aem.roster import roster_in
from xtreemos.aem.status import JobStatus
from xtreemos.errors import TryLater, XosError
from xtreemos.foundation import filescope
from xtreemos.foundation.util.async_tasks import side_by_side

log = logging.getLogger(__name__)

FIRST_S: Final = 10.0
"""The first checkpoint comes early: before it, the files of a job without a baseline cannot be rolled back."""
USUAL_S: Final = 600.0
"""Without an interval from the user or from a node."""
LOOK_S: Final = 0.5
ASK_S: Final = 20.0
READ_S: Final = 60.0
"""Longer than a node's file calls wait for their servers, so that the node can say what is wrong."""
READERS_MAX: Final = 3
"""So many nodes are asked whether a save is complete."""
OUTPUT_REPEATS: Final = "the file of -o is not rolled back, so the output since the checkpoint can appear twice in it"


class LostUnsaved(XosError):
    """A parallel job with `--checkpoint-every` has lost a node before its first checkpoint, and its VO admits releases that cannot roll its files back."""

    fault = "environment"
    code = "lost-unsaved"

    def __init__(self) -> None:
        super().__init__(
            "the job has lost a node before its first checkpoint, and its files cannot be rolled back",
            "check what it has written, and run it again; with both --checkpoint-every and --retry it begins anew by itself",
        )


class Stored(NamedTuple):
    """A complete checkpoint as a node has read it. `made_at` is 0 if that node runs release 0.3 or older."""

    parts: dict[int, JobSpec]
    made_at: float
    nodes: frozenset[str]


def _in_series(spec: JobSpec, series: str) -> JobSpec:
    return msgspec.structs.replace(spec, part=spec.part and msgspec.structs.replace(spec.part, series=series))


class PartCheckpoints:
    """Makes, finds and removes the checkpoints of one job. `own_node`: the node of its driver."""

    def __init__(
        self,
        agent: PartStarter,
        specs: list[JobSpec],
        *,
        own_node: str,
        events: asyncio.Queue[RunEvent],
        warn: Callable[[str], Awaitable[None]],
    ) -> None:
        first = specs[0]
        self._pool, self._driver, self._own = agent.pool, agent.driver, agent.own
        self._own_node = own_node
        self._has_run = agent.own_job is not None and agent.own_job.has_run
        self._events = events
        self._warn = warn
        self._every_s = part_of(first).keep_s
        self._series = first.job if first.retry and agent.own_line and agent.driver is None else ""
        self._names = checkpoint_rules.checkpoints_of(*(agent.own_line or [first.job]), series=self._series)
        self.specs = [_in_series(one, self._series) for one in specs] if first.retry else specs
        """The parts as they began."""
        is_new = self._every_s is not None and first.retry and not first.resume
        if is_new and (
            rollback_baseline.is_submitted(agent.own_job) if agent.driver else rollback_baseline.is_assured(agent.registry)
        ):
            self.specs = [rollback_baseline.for_part(one, self._names[1]) for one in self.specs]
        self.first_input = FirstInput(first)
        self._is_in_conflict = False
        self.saved: Saved | None = None
        self._unsure: Saved | None = None
        """A later save whose parts were being stored, until it is known whether all are."""
        self._unconfirmed: Saved | None = None
        """Such a save from which a restore is tried."""
        self._frozen_s = math.inf
        """When the present save froze the parts."""
        self.is_told_to_end = False
        """Such a job is not restored, unless it has outlived the signal until its next checkpoint."""
        self._signalled: set[int] = set()
        """The parts that ran when the job was told to end."""

    @functools.cached_property
    def _place(self) -> dict[str, str]:
        """The parameters that tell a node where the checkpoints are."""
        spec = self._own(self.specs[0])
        return {"series": self._series, "volume": filescope.checkpoints_of(spec.user, spec.volumes, spec.within)}

    @property
    def is_lacking(self) -> bool:
        """Whether the job would begin anew without its user's consent."""
        return self.saved is None and needs_checkpoint(self.specs[0])

    @property
    def has_only_baseline(self) -> bool:
        """Whether there is nothing from which `xos restart` could resume."""
        return bool(self.specs[0].baseline) and not (self.saved or self._unsure)

    @property
    def latest(self) -> str:
        """The name of the checkpoint from which the job would continue; "" if there is none."""
        return self.saved.name if self.saved else self.specs[0].resume

    def note_ending_signal(self, living: Iterable[int]) -> None:
        """These parts have received a signal that ends programs."""
        if not self.is_told_to_end:
            self.is_told_to_end, self._signalled = True, set(living)

    def note_winsize(self, size: Winsize) -> None:
        """Give later attempts this size of the terminal."""
        if self.specs[0].tty is not None:
            self.specs[0] = msgspec.structs.replace(self.specs[0], tty=size)

    async def first_parts(self, driver: Driver) -> tuple[list[JobSpec], frozenset[str]]:
        """Return the parts with which an attempt of a driver begins, and their former nodes. Raises XosError.

        The job's own checkpoint is newer than that of `xos restart`.
        """
        first, nodes = self.specs[0], frozenset[str]()
        if driver.attempt > 1 and self._every_s is not None and (own := await self._read_own()):
            name = max(own, key=lambda name: own[name].made_at)
            self.saved = Saved(name, tuple(own[name].parts))
            self.specs = restarted(self.specs, own[name].parts) if first.resume else self.specs
            if driver.sync_output is not None and driver.losses is not None and await driver.losses():
                await self._warn(OUTPUT_REPEATS)
            return restored(self.specs, self.saved, first.job), own[name].nodes
        if first.resume:
            parts, _made_at, nodes = await self._read(self._own_node, first.resume)
            self.specs = restarted(self.specs, parts)
            await self._warn(f"the output begins at the checkpoint; job {parts[min(parts)].parent} has the earlier output")
        elif driver.attempt > 1 and self.is_lacking and driver.losses is not None and await driver.losses():
            raise LostUnsaved
        elif self._has_run and first.baseline:
            return [msgspec.structs.replace(one, has_run=True) for one in self.specs], nodes
        return self.specs, nodes if driver.attempt > 1 else frozenset()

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

    async def settle_after_loss(self, run: PartGroup) -> None:
        """Find out which checkpoint the job has. If the volume does not answer, a restore waits for it and finds out."""
        await self._settle(run)
        if self.saved is None:
            self.saved = self._unconfirmed = self._unsure
        self._unsure = None

    def drop_unconfirmed(self, refusals: Iterable[XosError]) -> bool:
        """Tell whether a restore has found the job's first save incomplete, and the job may do without it."""
        if self.saved is None or self.saved is not self._unconfirmed or Failure.NO_CHECKPOINT not in map(classify, refusals):
            return False
        self.saved = None
        if self.is_lacking:
            raise LostUnsaved
        return True

    async def give_up(self) -> None:
        """Do without the job's checkpoints. A driver removes them, since its next attempt would find them. Raises XosError."""
        self.saved = self._unsure = self._unconfirmed = None
        for name in self._names if self._driver is not None else ():
            await self._remove(self._own_node, name)

    # -- saving ----------------------------------------------------------------------------------------------------------

    async def save_periodically(self, run: PartGroup) -> None:
        """Save the parts of one attempt until they end."""
        self._unconfirmed = None
        wall_s = run.spec.wall_s or math.inf
        began_s, ran_s, has_warned = time.monotonic(), self.saved.ran_s if self.saved else 0.0, False
        schedule = checkpoint_rules.Schedule(
            began_s + min(self._every_s or FIRST_S, FIRST_S), limit_s=began_s + wall_s, wall_s=wall_s
        )
        while self._every_s is not None and not run.is_ending:
            await asyncio.sleep(LOOK_S)
            now_s, paused_s = time.monotonic(), run.paused_s
            schedule.move_limit(began_s + wall_s + paused_s)
            if run.take_save_request():
                schedule.make_due(now_s)
            if run.is_ending or not (schedule.due_s <= now_s or schedule.is_last_due(now_s, lambda: 0)):
                continue
            self._frozen_s = math.inf
            if not await self._settle(run) and run.is_in_outage:
                await asyncio.sleep(checkpoint_rules.AGAIN_S)
                continue
            if run.is_in_outage or run.is_ending:
                continue
            try:
                every_s = await self._save(run, ran_s + max(0.0, now_s - began_s - paused_s))
            except XosError as error:
                log.info("%s is not saved: %s", run.token, error)
                frozen_s = max(0.0, time.monotonic() - self._frozen_s)
                if schedule.failed(time.monotonic(), self._every_s, frozen_s) and not has_warned and not run.is_ending:
                    has_warned = True
                    await self._warn(checkpoint_rules.not_saved(self._driver.job if self._driver else run.token, error.line()))
            else:
                schedule.saved(time.monotonic(), time.monotonic() - now_s, every_s)
                if has_warned:
                    await self._warn(checkpoint_rules.saved_again(self._driver.job if self._driver else run.token))
                has_warned = False

    def _unfinished(self, run: PartGroup) -> dict[int, JobStatus]:
        """Return the parts to save. The others never run again, so raise TryLater if one of them may have work left."""
        living = run.living()
        if stopped := run.cut_short | (self._signalled - living.keys() if self.is_told_to_end else set()):
            raise TryLater(f"its part p{min(stopped)} has ended after a signal, at a limit, or with files that are not synced")
        return living

    async def _save(self, run: PartGroup, ran_s: float) -> float:
        """Make the next checkpoint and remove the one before; return the interval until another is due."""
        parts = self._unfinished(run)
        before, was_told = self.saved, self.is_told_to_end
        name = self._names[before is not None and before.name == self._names[0]]
        node = parts[min(parts)].node
        saved = Saved(name, tuple(sorted(parts)), ran_s)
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
            if self.saved is not saved:
                raise
            return self._every_s or USUAL_S  # the node that has failed may be needed to read it, so the older one stays
        self.saved, self._unsure = saved, None
        self.is_told_to_end &= not was_told
        if 0 in parts and self.first_input.is_released_at(made.stdin):
            await self._events.put(InputSaved(made.stdin))
        if older := before.name if before else self.specs[0].baseline:
            with contextlib.suppress(XosError):  # the next save tries again
                await self._remove_older(run, node, older)
        return self._every_s or made.usual_s or USUAL_S

    async def _remove_older(self, run: PartGroup, node: str, name: str) -> None:
        """Remove the checkpoint that a save has replaced, and warn once if it could not have been restored."""
        answer = await self._remove(node, name, foresees=not self._is_in_conflict)
        if isinstance(answer, dict) and (files := answer.get("conflict")):
            self._is_in_conflict, job = True, self._driver.job if self._driver else run.token
            is_repeatable = checkpoint_rules.is_repeatable(self.specs[0])
            await self._warn(checkpoint_rules.in_conflict(job, str(files), is_repeatable=is_repeatable))

    async def _settle(self, run: PartGroup) -> bool:
        """Take a save of unknown outcome as the job's checkpoint if it is complete, or else remove it. Tell whether all is known."""
        if (unsure := self._unsure) is None:
            return True
        for node in [self._own_node] if self._own_node else run.nodes[:READERS_MAX]:
            try:
                if await _unless_missing(self._read(node, unsure.name)):
                    self.saved, self._unsure = unsure, None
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

    async def _remove(self, node: str, name: str, **when: bool) -> Any:
        """Remove a checkpoint if it exists, by a node that has the user's files."""
        return await _unless_missing(self._pool.call(node, "checkpoint.remove", {"id": name, **self._place, **when}, ASK_S))

    async def remove_all(self, run: PartGroup, *, at_once: bool = False) -> None:
        """Remove the checkpoints that no restart needs. A driver may still be lost, so its node waits for its end, unless `at_once`."""
        try:
            for name in self._names if self._every_s is not None else ():
                await self._remove(self._own_node or run.last_node, name, at_success=self._driver is not None and not at_once)
        except XosError as error:
            await self._warn(f"the job's checkpoint is not removed: {error.line()}")

    async def _read(self, node: str, name: str) -> Stored:
        """Have a node read all parts of a checkpoint. Raises XosError, with `checkpoint_rules.NO_CHECKPOINT` if any is missing."""

        async def read(index: int) -> Any:
            params = {"id": name, "part": index, **self._place}
            return await self._pool.call(node, "checkpoint.read", params, READ_S)

        first = await read(0)
        parts = (roster := roster_in(first["roster"])).living
        specs = map(from_wire, [first, *await side_by_side(read, parts[1:], checkpoint_rules.READS_MAX)])
        return Stored(dict(zip(parts, specs, strict=True)), first.get("made_at", 0.0), frozenset(filter(None, roster.nodes)))


async def _unless_missing(call: Awaitable[Any]) -> Any:
    """Return the answer to a call about a checkpoint; None if there is no such checkpoint."""
    try:
        return await call
    except XosError as error:
        if error.code != checkpoint_rules.NO_CHECKPOINT:
            raise
        return None
