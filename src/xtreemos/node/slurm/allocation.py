"""A pilot's part of xosd: it tells the scheduler how much time is left, and decides when the pilot ends."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import time
from pathlib import Path
from typing import Any, Final

from xtreemos.aem.detached.model import Cause
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling import pilots
from xtreemos.aem.status import is_success
from xtreemos.errors import XosError
from xtreemos.foundation.jobd.reasons import REASON_TIME
from xtreemos.foundation.util.async_tasks import despite_full_disk
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.node.availability import Availability
from xtreemos.node.component import Component
from xtreemos.node.context import Node
from xtreemos.node.detached.launcher import Launcher
from xtreemos.node.jobs.hooks import JobHook
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.refusals import NodeLeaves
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.output.saved_output import unsaved
from xtreemos.node.pools.supply import Report
from xtreemos.node.rootless_config import Role
from xtreemos.node.slurm.exchange import Exchange, end_mark
from xtreemos.node.slurm.login import LoginNode
from xtreemos.node.slurm.model import time_left_s, why_to_end
from xtreemos.node.vo.runtime import VoRuntime

log = logging.getLogger(__name__)

LOOK_S: Final = 0.5
NOTICE_S_MAX: Final = 3.0
"""The manager must hear that the pilot takes no more jobs, since one that it places on a dead pilot is lost."""
DOUBT_S: Final = 1.0
"""Slurm signals a pilot's processes one by one, so a job may fail just before this daemon hears of the end."""


def features(node: Node, jobs: LocalJobs, detached: Launcher, availability: Availability) -> list[Component | JobHook]:
    """Return what a node adds for its part in a Slurm cluster. It comes after the hook that saves output, and before those that report an end."""
    if node.config.rootless is None or (role := node.config.rootless.slurm) is None:
        return []
    if not role.pilot:
        return [LoginNode(node, role.cluster, detached)]
    return [Allocation(node, role, jobs=jobs, detached=detached, availability=availability)]


class Allocation(Component, JobHook):
    """See the module. `pilot.py` stops the node once `end_mark` exists."""

    def __init__(self, node: Node, role: Role, *, jobs: LocalJobs, detached: Launcher, availability: Availability) -> None:
        self._node, self._role, self._jobs, self._detached, self._availability = node, role, jobs, detached, availability
        self._mark: Path = end_mark(node.paths)
        self._busy_s = time.monotonic()
        self._has_worked = False
        self._interrupted: dict[str, RunningAttempt] = {}
        """The jobs that were told to end with the pilot, and have not ended yet."""

    def facts(self, _vo: str) -> dict[str, Any]:
        return {pilots.TIME: self._role.cluster.shape.job_s, pilots.TIME_LEFT: int(time_left_s(self._role, time.time()))}

    def limit(self, spec: JobSpec) -> JobSpec:
        if (spec.wall_s or 0.0) >= time_left_s(self._role, time.time()) and not spec.into:  # it may have waited on this node
            raise NodeLeaves(f"node {self._jobs.node} ends too soon for the job")
        return spec

    async def ended(self, running: RunningAttempt, _cause: Cause) -> None:
        """Never report the end of a job that dies with the pilot: it would count as the job's own failure."""
        self._busy_s, self._has_worked = time.monotonic(), True
        was_interrupted = self._interrupted.pop(running.key, None) is not None
        if running.detached and running.is_attempt:
            if not is_success(running.exit or {}):
                await asyncio.sleep(DOUBT_S)
            if was_interrupted or self._node.stopping.is_set() or self._mark.exists():
                await asyncio.Event().wait()

    async def serve_vo(self, runtime: VoRuntime) -> None:
        self._node.spawn(self._serve(runtime), "allocation")

    async def _serve(self, runtime: VoRuntime) -> None:
        exchange, told, why = Exchange(self._role.cluster.folder), None, ""
        await self._node.opened.wait()
        while not why:
            if (report := Report(phase="serving", has_worked=self._has_worked)) != told:
                await asyncio.to_thread(exchange.report, self._role.pilot, told := report)
            await asyncio.sleep(LOOK_S)
            if (entries := self._jobs.ledger.entries()) or self._detached.by_vo[runtime.vo].held:
                self._busy_s = time.monotonic()
                self._has_worked |= any(one.started.is_set() for one in entries)
            why = "it is out of the VO" if runtime.is_out else why_to_end(self._role, time.time(), time.monotonic() - self._busy_s)
        self._availability.leaving.add(runtime.vo)
        if not runtime.is_out:
            await self._hand_in(runtime.vo)
        await despite_full_disk(lambda: asyncio.to_thread(write_atomically, self._mark, why.encode()), "the end of the pilot")

    async def _interrupt(self) -> None:
        """End the remaining jobs as Slurm would. A foreground job with `--retry` is left to be lost, so that it starts again."""
        live = (one for one in self._jobs.live.values() if one.is_attempt and one.exit is None and one.started.is_set())
        self._interrupted = {one.key: one for one in live if one.detached or not one.leased}
        for number, wait_s in ((signal.SIGTERM, self._role.cluster.shape.closing_s / 4), (signal.SIGKILL, LOOK_S)):
            for running in list(self._interrupted.values()):
                log.info("%s", running.must_end(REASON_TIME))
                try:
                    await self._jobs.signal(running, number, tree=True)
                except XosError as error:
                    log.info("%s gets no signal: %s", running.key, error)
            until_s = time.monotonic() + wait_s
            while self._interrupted and time.monotonic() < until_s:
                await asyncio.sleep(LOOK_S)

    async def _hand_in(self, vo: str) -> None:
        """Wait until the manager knows all ends and the home has all output, as far as there is time."""
        await self._detached.by_vo[vo].wait_reported(NOTICE_S_MAX)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(time_left_s(self._role, time.time()) + LOOK_S):
                await self._detached.wait_idle(vo)
        await self._interrupt()
        until_s = time.monotonic() + self._role.cluster.shape.closing_s / 3
        while await asyncio.to_thread(unsaved, self._node.paths.jobs) and time.monotonic() < until_s:
            await asyncio.sleep(LOOK_S)
