"""The chains of one node's jobs. A chain can grow as long as its pager lives, which has the hashes of the stored pages."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import AsyncIterator

from xtreemos.errors import XosError
from xtreemos.foundation.jobd.container import read_pid
from xtreemos.node.checkpoint.image.dump_restore import Checkpointer
from xtreemos.node.checkpoint.incremental import support
from xtreemos.node.checkpoint.incremental.draft import Chain, Draft
from xtreemos.node.checkpoint.incremental.model import CheckpointStrategy, Sizes, Way
from xtreemos.node.checkpoint.precopy import pager
from xtreemos.node.checkpoint.precopy.model import JOB_BYTES_MIN, PrecopyFailed
from xtreemos.node.checkpoint.store import CheckpointStore, in_volume
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.volumes import thread_pools

log = logging.getLogger(__name__)


class Chains:
    """Keeps the chains of attempts between their checkpoints."""

    def __init__(self, saver: Checkpointer, nodes: support.Support) -> None:
        self._saver, self._jobs, self._nodes = saver, saver.jobs, nodes
        self._idle: dict[str, Chain] = {}
        self._courses: dict[str, CheckpointStrategy] = {}

    async def look(self) -> None:
        """End the pagers of the attempts that have ended."""
        for key in [key for key in {*self._courses, *self._idle} if key not in self._jobs.live or self._jobs.live[key].exit]:
            self._courses.pop(key, None)
            await self._end(key)

    @contextlib.asynccontextmanager
    async def drafting(
        self, running: RunningAttempt, place: CheckpointStore, *, is_urgent: bool
    ) -> AsyncIterator[tuple[Way, Draft | None]]:
        """Yield how a job's own checkpoint is made, in the job's turn. The block stores that checkpoint, or raises.

        Raises:
            PrecopyFailed: also from the block. The caller tries again, and gets Way.PLAIN at the third try at the latest.
        """
        course = self._courses.setdefault(running.key, CheckpointStrategy())
        await self._prune(place, running.job)  # xosd or the node may have died during a checkpoint
        sizes, chain = await self._sizes(running, place), await self._intact(running, place)
        way = course.choose(sizes, chain.tally if chain else None, is_urgent=is_urgent)
        if way is not Way.CHANGES:
            await self._end(running.key)
        try:
            if way is Way.PLAIN:
                yield way, None
            else:
                async with self._draft(running, place, sizes) as draft:
                    yield way, draft
                course.saved(way, draft.round_bytes)
        except PrecopyFailed:
            course.failed(way)
            raise
        finally:
            await self._prune(place, running.job)

    @contextlib.asynccontextmanager
    async def drafting_once(self, running: RunningAttempt, place: CheckpointStore, name: str) -> AsyncIterator[Draft | None]:
        """As `drafting`, for a checkpoint of another name. Its chain never grows, so it has one only if forks share much memory."""
        sizes = await self._sizes(running, place, repeated_bytes_min=JOB_BYTES_MIN)
        if CheckpointStrategy().choose(sizes, None, is_urgent=True) is Way.PLAIN:
            yield None
            return
        chain = await self._begin(running)
        async with chain.stack as stack:
            draft = Draft(self._saver, running, place, chain, sizes, name=name)
            stack.push_async_callback(self._prune, place, name)
            stack.push_async_callback(thread_pools.for_user, place.whose.uid, draft.close)
            yield draft

    @contextlib.asynccontextmanager
    async def _draft(self, running: RunningAttempt, place: CheckpointStore, sizes: Sizes) -> AsyncIterator[Draft]:
        chain = self._idle.pop(running.key, None) or await self._begin(running)
        draft, is_stored = Draft(self._saver, running, place, chain, sizes, name=running.job), False
        began_s = time.monotonic()
        try:
            yield draft
            is_stored = True
        finally:
            if is_stored or (chain.layers and not draft.has_begun):
                self._idle[running.key] = draft.chain
            else:
                await chain.stack.aclose()
            if draft.has_begun and not is_stored:
                self._saver.add_pause(running, time.monotonic() - began_s)  # checkpoints back off after wasted rounds, too
            await thread_pools.for_user(place.whose.uid, draft.close)

    async def _begin(self, running: RunningAttempt) -> Chain:
        """The layers ask for no huge pages, since the owner of the node that will restore them is unknown."""
        stack = contextlib.AsyncExitStack()
        try:
            init = read_pid(self._jobs.bundle_of(running).parent)
            return Chain(await stack.enter_async_context(pager.started(init, huge_pages=False)), stack)
        except OSError as error:
            raise PrecopyFailed(f"the pager cannot start: {error.strerror}") from error

    async def _end(self, key: str) -> None:
        if (chain := self._idle.pop(key, None)) is not None:
            await chain.stack.aclose()

    async def _sizes(self, running: RunningAttempt, place: CheckpointStore, *, repeated_bytes_min: int = 0) -> Sizes:
        """A job that is too large for a plain checkpoint gets layers even if only some nodes can restore them."""
        is_able = self._nodes.format and not (support.obstacle() or running.cards)  # the pager would miss the state of a GPU
        areas = await thread_pools.locally(pager.carried, self._saver.pids(running)) if is_able else []
        size, plain_bytes = sum(one.proportional_bytes for one in areas), sum(one.used_bytes for one in areas)
        if not size or plain_bytes - size < repeated_bytes_min:
            return Sizes(0, 0)
        if not (plain_bytes > self._saver.spare_bytes(is_alone=True) or await self._nodes.is_everywhere(running.vo)):
            return Sizes(0, 0)
        limit_bytes = self._jobs.cgroups.memory_limit(self._jobs.group_of(running)) or math.inf
        memory_bytes = max(size, self._jobs.usage(running).memory_bytes)
        free_bytes = await in_volume(place.whose, place.spare_bytes) - (memory_bytes - size)
        return Sizes(size, memory_bytes, limit_bytes, free_bytes, repeated_bytes=plain_bytes - size)

    async def _intact(self, running: RunningAttempt, place: CheckpointStore) -> Chain | None:
        """Return a job's chain, unless a layer has been removed, changed or lost."""
        if (chain := self._idle.get(running.key)) is None:
            return None
        store = place.layers(running.job)
        try:
            await in_volume(place.whose, store.probe, chain.layers)
        except XosError as error:
            log.info("%s begins a new chain: %s", running.key, error)
            return None
        return chain if await in_volume(place.whose, store.versions, chain.layers) == list(chain.versions) else None

    async def _prune(self, place: CheckpointStore, name: str) -> None:
        try:
            await in_volume(place.whose, place.prune, name)
        except XosError as error:
            log.info("the unused layers of %s stay until its next checkpoint or a sweep: %s", name, error)
