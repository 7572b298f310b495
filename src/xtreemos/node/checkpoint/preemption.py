"""The node's side of preemption: offers jobs to their manager, and checkpoints and ends the jobs that the manager asks for.

The job stays frozen from its dump to its end, so a restore has nothing to roll back and repeats no work. After any failure before
that end, the job continues and the offer is withdrawn. A job is spared if the ordinary work of other programs could prevent its
restore.

A job with `--signal` is warned after its checkpoint and ended after its notice, so that no checkpoint has a program that is about to exit.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from xtreemos.aem import checkpoint_rules
from xtreemos.aem.recovery.ends import PREEMPTED_WARNED
from xtreemos.errors import XosError
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.node.checkpoint.image import dump_notes, program_copies
from xtreemos.node.checkpoint.image.dump_restore import TMP_NAME, Checkpointer
from xtreemos.node.checkpoint.image.model import Image
from xtreemos.node.checkpoint.operations import Stop
from xtreemos.node.checkpoint.periodic import PeriodicCheckpoints
from xtreemos.node.checkpoint.rollback import preserved_inputs
from xtreemos.node.checkpoint.rollback.open_files import opened_by
from xtreemos.node.jobs import eviction
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.volumes import thread_pools
from xtreemos.node.volumes.checkpoint_volume import ask

log = logging.getLogger(__name__)

OFFER_S: Final = 5.0
SPARED_S: Final = 600.0
SPARED_COSTS: Final = 20
"""A job that runs on after a request is not offered for so many times the duration of that try, and for `_Offer.spared_s`."""
STORE_S: Final = 60.0
STORE_COSTS: Final = 5
"""A job is thawed if its checkpoint is not stored within STORE_S and so many times the expected duration."""
NOTICE_S_MAX: Final = 60.0
"""The longest wait after a warning signal. Another user's job waits meanwhile."""
SLOW_COPY_BYTES_PER_S: Final = 10 << 20
TMP_BYTES_MAX: Final = 64 << 20
"""A restore needs room in the user's /tmp, which their other jobs may fill."""


def risk_in(image: Image) -> str:
    """Return why a checkpoint might be refused after a wait; "" if nothing is known. Pure."""
    risks = {
        "holds a file lock": image.locks,
        "has a file open in an owner's folder": image.folder_files,
        "has much data in /tmp": dict(image.members).get(TMP_NAME, 0) > TMP_BYTES_MAX,
    }
    return next((text for text, applies in risks.items() if applies), "")


@dataclass(slots=True)
class _Offer:
    since_s: float
    save_s: float | None = None
    until_s: float = -math.inf
    is_taken: bool = False
    spared_s: float = checkpoint_rules.AGAIN_S
    """It doubles with each failure up to SPARED_S, and is that long at once for a job with a risk."""


class PreemptionOffers:
    """One node's offers to preempt its jobs.

    `is_on` tells whether a VO allows preemption; for `is_asked` see `Launcher.is_to_preempt`.
    """

    def __init__(
        self,
        saver: Checkpointer,
        keeping: PeriodicCheckpoints,
        *,
        is_on: Callable[[str], bool],
        is_asked: Callable[[RunningAttempt], bool],
    ) -> None:
        self._saver, self._jobs, self._keeping = saver, saver.jobs, keeping
        self._is_on, self._is_asked = is_on, is_asked
        self._offers: dict[str, _Offer] = {}
        self._tasks = Tasks()

    def save_s(self, job: str, attempt: int) -> float | None:
        """Return `Live.save_s`."""
        return offer.save_s if self._offers and (offer := self._offers.get(f"{job}.{attempt}")) else None

    def look(self) -> None:
        """Renew the offers, and begin the preemptions that a manager has asked for."""
        now_s, is_on = time.monotonic(), functools.cache(self._is_on)
        kept = [one for one in self._jobs.live.values() if one.keep_s is not None and one.detached and is_on(one.vo)]
        self._offers = {one.key: self._offers.get(one.key) or _Offer(now_s) for one in kept}
        for running in kept:
            if (offer := self._offers[running.key]).is_taken:
                continue
            if offer.save_s is not None and self._is_asked(running):
                offer.is_taken = True
                self._tasks.start(self._preempt(running, offer, offer.save_s), f"preempt {running.key}")
            elif now_s >= offer.until_s:
                offer.save_s, offer.until_s = self._cost_s(running), now_s + OFFER_S

    def _cost_s(self, running: RunningAttempt) -> float | None:
        """Return how long a job's preemption would take; None if it is not offered."""
        save_s = self._keeping.cost_s(running) if self._is_free(running) else None
        return save_s + min(running.warning.before_s, NOTICE_S_MAX) if save_s is not None and running.warning else save_s

    def _is_free(self, running: RunningAttempt) -> bool:
        """Tell whether a job runs, no other job here depends on it, and this node could restore it."""
        has_guests = any(one.into == running.job and one.exit is None for one in self._jobs.live.values())
        is_active = (
            running.state == "running" and running.exit is None and not (running.is_frozen or running.eviction or running.cards)
        )
        return is_active and not (has_guests or self._jobs.ledger.is_driver(running) or self._saver.restore_trouble)

    async def _preempt(self, running: RunningAttempt, offer: _Offer, save_s: float) -> None:
        began_s, is_safe = time.monotonic(), functools.partial(self._is_safe, running, offer)
        stop = Stop(is_safe, lambda: self._is_asked(running) and self._is_free(running), STORE_S + STORE_COSTS * save_s)
        is_saved = asyncio.Event()

        async def note_saved() -> None:
            is_saved.set()

        try:
            if await is_safe(None, 0):  # that spares most such jobs the freeze
                await self._keeping.save_now(running, stop._replace(end=note_saved) if running.warning else stop)
            if is_saved.is_set():
                why = f"node {self._jobs.node} {PREEMPTED_WARNED}"
                await eviction.warn(self._jobs, running, why, NOTICE_S_MAX)
                await eviction.end(self._jobs, running, why, term_s=0.0)
        finally:
            if not running.is_leaving:
                now_s = time.monotonic()
                offer.save_s, offer.until_s, offer.is_taken = None, now_s + offer.spared_s + SPARED_COSTS * (now_s - began_s), False
                offer.spared_s = min(2 * offer.spared_s, SPARED_S)

    async def _is_safe(self, running: RunningAttempt, offer: _Offer, image: Image | None, unstored_bytes: int) -> bool:
        try:
            risk = (risk_in(image) if image else "") or await self._risk(running)
            risk = risk or await self._keep_inputs(running, offer, image, unstored_bytes)
        except (XosError, OSError) as error:
            log.info("%s is not preempted: %r", running.key, error)
            return False
        if risk:
            offer.spared_s = SPARED_S
            log.info("%s is not preempted: it %s", running.key, risk)
        return not risk

    async def _risk(self, running: RunningAttempt) -> str:
        """Raises XosError if this node would not admit the job again, as when its user's budget is spent."""
        spec, whose = self._jobs.spec_of(running), self._saver.whose_job(running)
        if not checkpoint_rules.is_preemptible(spec):
            return "is exempt by its options"
        self._jobs.hooks.admit_start(spec)
        self._jobs.hooks.admit(spec)
        if await self._saver.moments.has_had_children(whose, self._saver.moment_of(running)):
            return "has started child jobs"
        if await self._saver.holds_lock(running):
            return "holds a file lock"
        opened = await thread_pools.for_user(whose.uid, opened_by, self._saver.pids(running))
        updated = next((one for one in opened if one.access == os.O_RDWR and not one.appends), None)
        return f"has {updated.shown!r} open for reading and writing" if updated else ""

    async def _keep_inputs(self, running: RunningAttempt, offer: _Offer, image: Image | None, unstored_bytes: int) -> str:
        """Make the stand-ins for an image, and return why that has failed. Without an image, only foresee that."""
        whose, pids, inputs = self._saver.whose_job(running), self._saver.pids(running), image.inputs if image else ()
        folder = self._saver.folder(running).parent
        links = await thread_pools.locally(dump_notes.other_links, folder)
        large = await thread_pools.for_user(whose.uid, program_copies.left_out, folder, whose, pids, links)
        if not (large or inputs):
            return ""
        files = await thread_pools.for_user(whose.uid, preserved_inputs.find, whose, pids, set(large), inputs, links)
        limit_bytes = preserved_inputs.copy_limit_bytes(time.monotonic() - offer.since_s)
        volumes = await ask(self._jobs.paths, whose, "volumes")
        owned = {row["name"] for row in volumes if row["owner"] == whose.user}
        why = preserved_inputs.why_not_copied([one for one in files if one.volume not in owned], volumes, limit_bytes)
        if why or image is None:
            return why
        if outside := set(large) - {os.fsdecode(one.shown) for one in files}:
            return f"uses {min(outside)!r}, which is too large for its checkpoint and in no volume of its VO"
        if not {one.version for one in files}.issuperset(inputs):
            return "reads a file that is changing"
        async with asyncio.timeout(
            STORE_S + min(limit_bytes, sum(one.version.size_bytes for one in files)) / SLOW_COPY_BYTES_PER_S
        ):
            stand_ins = await self._saver.moments.stand_ins(whose, image.moment)
            return await stand_ins.make(files, pid=pids[0], limit_bytes=limit_bytes, spare_bytes=unstored_bytes)
