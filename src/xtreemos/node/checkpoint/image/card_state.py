"""The step of a save and of a restore that concerns a job's GPU. `node/gpus/suspension.py` runs NVIDIA's tool.

    save:     lock --> checkpoint --> the usual dump --> thaw --> restore --> unlock
    restore:  book a card of the same kind --> the usual restore --> thaw --> restore --> unlock

The last two steps follow every thaw of a job whose folder has a record, also after a restart of xosd. A job whose state cannot be put
back is evicted without a signal that it could handle, and so continues from its last checkpoint.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

from xtreemos.aem.scheduling.model import memory_text
from xtreemos.aem.status import ExitRecord, with_lost_data
from xtreemos.errors import TryLater, Unreachable, XosError
from xtreemos.foundation.gpus import Card
from xtreemos.foundation.jobd.reasons import REASON_MEMORY, REASON_NODE_MEMORY
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.node.checkpoint.image.model import CannotMove
from xtreemos.node.gpus import self_test_results, suspension
from xtreemos.node.gpus.service import Gpus
from xtreemos.node.gpus.suspension import Suspension
from xtreemos.node.jobs import eviction
from xtreemos.node.jobs.hooks import JobHook, KnownToJobd, Start
from xtreemos.node.jobs.local import JOBD_AGAIN_S, LocalJobs
from xtreemos.node.jobs.refusals import CannotRestore
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.volumes import thread_pools

log = logging.getLogger(__name__)

PLACE: Final = "state GPU driver, which cannot restore it"
"""Among the `places` of a job with a card, so that nodes of earlier releases refuse the job."""
SAVE_FAILED: Final = "a checkpoint of its GPU has failed"
RESTORE_FAILED: Final = "the state of its GPU was not restored"
FAILURES_MAX: Final = 2
"""After so many lost attempts for one of these reasons, a node does not try that step for the job again."""
RESUME_WAIT_S: Final = 60.0
SPARE_BYTES: Final = 64 << 20
BLAMED_S: Final = 10.0
"""If a process has ended while its state was off the card, a crash of the job within this time counts as the driver's."""
_CRASHES: Final = (signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGABRT, signal.SIGKILL)
_OUT_OF_MEMORY: Final = (REASON_MEMORY, REASON_NODE_MEMORY)


class CardStates(JobHook):
    """Saves and restores the GPU state of one node's jobs."""

    def __init__(self, jobs: LocalJobs, gpus: Gpus) -> None:
        self._jobs = jobs
        self._gpus = gpus
        self._resuming: dict[str, asyncio.Task[None]] = {}
        self._tasks = Tasks()
        self._blamed_until_s: dict[str, float] = {}
        self._restored: set[str] = set()
        """The restored attempts whose state has not reached their card yet."""
        self._failures: dict[str, list[str]] = {}
        """By attempt: the reasons with which this node has lost earlier attempts of its job."""

    @property
    def trouble(self) -> str:
        """Why this node neither saves nor restores GPU state; "" if it does."""
        if not self._gpus.is_tested:
            return f"the node's GPUs have not passed `{self_test_results.COMMAND}`"
        return "" if self._jobs.jobd_executes else "the node runs an earlier version of jobd until it is restarted"

    def _suspension(self, running: RunningAttempt) -> Suspension:
        async def execute(params: dict[str, Any]) -> Any:
            return await (await self._jobs.jobd()).call("exec", {"job": running.key, **params})

        return Suspension(self._jobs.paths.jobs / running.key, execute, lambda: self._pids(running))

    def _pids(self, running: RunningAttempt) -> list[int]:
        return self._jobs.cgroups.pids(self._jobs.group_of(running))

    def is_suspended(self, running: RunningAttempt) -> bool:
        """Tell whether a job's GPU state may be off its card."""
        return bool(running.cards) and (self._jobs.paths.jobs / running.key / suspension.FILE).exists()

    def card_of(self, running: RunningAttempt) -> Card | None:
        """Return the card of a job that has exactly one."""
        return self._gpus.card(running.cards[0]) if len(running.cards) == 1 else None

    def _note_failures(self, running: RunningAttempt) -> None:
        earlier = self._jobs.store.get(running.vo, running.job, running.user)
        self._failures[running.key] = [one.reason.partition(":")[0] for one in earlier]

    def _has_failed(self, running: RunningAttempt, reason: str) -> bool:
        return self._failures.get(running.key, []).count(reason) >= FAILURES_MAX

    # -- saving ----------------------------------------------------------------------------------------------------------

    def obstacle(self, running: RunningAttempt, *, is_optional: bool) -> str:
        """Return why a job with cards is not saved; "" if nothing is known. A failure can cost work, so no optional move tries it."""
        card = self.card_of(running)
        if len(running.cards) > 1 or running.part:
            return "holds a GPU, and only a job with a single GPU can be saved"
        if running.keep_s is None or running.into:
            return "holds a GPU, and was submitted without --checkpoint-every, or while no node that was up could checkpoint it"
        if is_optional:
            return "holds a GPU, so it is not moved for an optional reason such as load balancing"
        if self.trouble or card is None:
            return f"holds a GPU of node {self._jobs.node}, but {self.trouble or 'that card does not answer'}"
        if running.is_frozen or running.state == "stopped":
            return "holds a GPU, and is stopped"
        if self._has_failed(running, SAVE_FAILED):
            return f"holds a GPU, and checkpoints of it have ended {FAILURES_MAX} earlier attempts on this node"
        mapped_bytes, least_bytes = suspension.unified_bytes(self._pids(running)), self._gpus.managed_bytes(card)
        if mapped_bytes >= least_bytes:
            sizes = f"it maps {mapped_bytes >> 20} MiB of unified memory; a job without managed memory maps less than {least_bytes >> 20} MiB"
            return f"uses managed memory of its GPU, which NVIDIA's driver cannot save ({sizes})"
        return ""

    async def bytes_to_copy(self, running: RunningAttempt) -> int:
        """Return by how much a save will enlarge a job's memory. Raises CannotMove if that would exceed the job's limit."""
        if not running.cards:
            return 0
        await self._wait_resumed(running)
        if (used_bytes := await self._gpus.used_bytes(running.cards[0])) is None:
            raise CannotMove("holds a GPU that does not report its used memory")
        group = self._jobs.group_of(running)
        needed = self._jobs.cgroups.held_bytes(group) + used_bytes + SPARE_BYTES
        if (limit_bytes := self._jobs.cgroups.memory_limit(group)) and needed > limit_bytes:
            why = f"has {memory_text(used_bytes)} on its GPU, and a checkpoint must copy that into the job's memory"
            raise CannotMove(why, f"start it with --memory {-(-needed >> 30)}G or more")
        return used_bytes

    @contextlib.asynccontextmanager
    async def suspended(self, running: RunningAttempt, add_pause: Callable[[RunningAttempt, float], None]) -> AsyncIterator[None]:
        """Keep a job's GPU state in its memory during the block, in the job's turn. Raises XosError.

        `add_pause` gets twice the time that this has taken, because the state must also be copied back.
        """
        if not running.cards:
            yield
            return
        await self._wait_resumed(running)
        state, began_s = self._suspension(running), time.monotonic()
        try:
            try:
                await state.lock(running.cards[0], await thread_pools.locally(suspension.users_of_cards, self._pids(running)))
                await state.checkpoint()
            finally:
                add_pause(running, 2 * (time.monotonic() - began_s))
            yield
        finally:
            self._begin_resuming(running)

    async def _wait_resumed(self, running: RunningAttempt) -> None:
        if (task := self._resuming.get(running.key)) and (await asyncio.wait([task], timeout=RESUME_WAIT_S))[1]:
            raise TryLater(f"the GPU of job {running.job} is still being restored", "try again")

    # -- restoring -------------------------------------------------------------------------------------------------------

    def book(self, running: RunningAttempt, kind: str) -> None:
        """Give a starting job a card of the kind on which it was saved. Raises CannotRestore, or NodeFull if all such are booked."""
        if self.trouble:
            raise CannotRestore(f"the job has a GPU, but {self.trouble}", is_lasting=not self._gpus.is_tested)
        if self._has_failed(running, RESTORE_FAILED):
            raise CannotRestore(f"its GPU has failed {FAILURES_MAX} times to restore the job", is_lasting=True)
        if len(running.cards) != 1 or not self._gpus.lends(kind):
            raise CannotRestore(f"the job needs one GPU of the kind on which it was saved: {kind}", is_lasting=True)
        self._jobs.ledger.rebook_card(running, kind)

    def _reason(self, running: RunningAttempt) -> str:
        return RESTORE_FAILED if running.key in self._restored else SAVE_FAILED

    def _begin_resuming(self, running: RunningAttempt) -> None:
        if self.is_suspended(running) and running.key not in self._resuming:
            self._resuming[running.key] = self._tasks.start(self._resume(running), f"resume the GPU of {running.key}")

    async def _resume(self, running: RunningAttempt) -> None:
        state = self._suspension(running)
        try:
            while running.exit is None and not running.has_moved:
                try:
                    await state.restore(running.cards[0])
                    if not await state.unlock():
                        self._blamed_until_s[running.key] = time.monotonic() + BLAMED_S
                        return
                except Unreachable:  # a jobd that has died takes the job with it
                    await asyncio.sleep(JOBD_AGAIN_S)
                else:
                    self._restored.discard(running.key)
                    return
        except (XosError, OSError) as error:
            if running.exit is None and not running.is_leaving:
                log.warning("%s: %s: %s", running.key, self._reason(running), error)
                await eviction.end(self._jobs, running, f"{self._reason(running)}: {error}", term_s=0.0)
        finally:
            del self._resuming[running.key]

    # -- hooks -----------------------------------------------------------------------------------------------------------

    async def prepare(self, start: Start) -> None:
        if start.running.cards:
            (start.folder / suspension.FILE).unlink(missing_ok=True)  # of a failed start
            self._note_failures(start.running)

    async def resume(self, running: RunningAttempt) -> None:
        if running.cards:
            self._restored.add(running.key)
            self._begin_resuming(running)

    async def recover(self, known: KnownToJobd, life: str) -> None:  # noqa: ARG002  # the interface
        for running in [one for one in self._jobs.live.values() if one.cards and one.key not in self._failures]:
            self._note_failures(running)
            if running.state in ("running", "stopped"):  # `resume` follows for a job that is still being restored
                self._begin_resuming(running)

    async def review(self, running: RunningAttempt, record: ExitRecord) -> ExitRecord:
        """The driver may end a process whose state it copies, and the copy may exhaust the memory. The job has then not failed by itself."""
        if not (self.is_suspended(running) or time.monotonic() < self._blamed_until_s.get(running.key, 0.0)):
            return record
        has_crashed = (record.get("signal") or (record.get("code") or 0) - 128) in _CRASHES and not record.get("reason")
        if (
            running.why
            or running.eviction
            or running.is_being_killed
            or not (has_crashed or record.get("reason") in _OUT_OF_MEMORY)
        ):
            return record
        return with_lost_data(record, f"{self._reason(running)}: {record.get('reason') or 'the program has crashed meanwhile'}")

    def release(self, running: RunningAttempt) -> None:
        self._failures.pop(running.key, None)
        self._blamed_until_s.pop(running.key, None)
        self._restored.discard(running.key)


class SameCard(JobHook):
    """Calls `book` for a job with a card, before its sandbox gets that card: see `MoveService.book_saved_card`."""

    def __init__(self, book: Callable[[Start], Awaitable[None]]) -> None:
        self._book = book

    async def prepare(self, start: Start) -> None:
        if start.running.cards:
            await self._book(start)
