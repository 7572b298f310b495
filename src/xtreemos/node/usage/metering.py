"""Drives the meter once a minute, stores its steps, and reports the totals to each VO."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import sqlite3
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

import msgspec

from xtreemos.aem.usage.asking import NoAccounting, ask_core
from xtreemos.aem.usage.machine import Booking, advance
from xtreemos.aem.usage.model import IDLE_REPORT_S, READING_S, Receipt, Report, Size
from xtreemos.errors import TryLater, XosError
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.node.component import Component
from xtreemos.node.context import Node
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.usage.readings import Readings
from xtreemos.node.usage.store import FILE, UsageStore
from xtreemos.node.vo.runtime import VoRuntime

log = logging.getLogger(__name__)

AGAIN_S: Final = 5.0
"""The first pause after a report has failed. It doubles up to READING_S."""
NEXT_S: Final = 1.0
"""The pause before a report that the VO's answer has made necessary. The VO must not be able to keep the node busy."""
T = TypeVar("T")


async def _send(runtime: VoRuntime, report: Report) -> int:
    """Return how far the VO has this node's store. Raises XosError, also for a malformed answer: the node may serve other VOs."""
    answer = await ask_core(runtime.core(), "usage.report", msgspec.to_builtins(report))
    try:
        return msgspec.convert(answer, Receipt).serial
    except msgspec.ValidationError as cause:
        raise TryLater(f"a core node of VO {runtime.vo} gave a malformed answer to a report") from cause


class Metering(Component):
    """The accounting of one node. `readings` is its job hook. A full disk delays it, and stops nothing else."""

    def __init__(self, node: Node, jobs: LocalJobs, reserved: Callable[[float], Sequence[Booking]] = lambda _now_s: ()) -> None:
        """`reserved` returns `Reading.reserved` for the time of a reading."""
        self._reserved = reserved
        self._node = node
        self._jobs = jobs
        self.readings = Readings(jobs, self._now_at)
        self._store: UsageStore | None = None
        self._thread = ThreadPoolExecutor(1, "usage")
        self._reading = asyncio.Lock()
        self._was_read: dict[str, asyncio.Event] = {}
        """By VO; set after each stored reading. A node that cannot store any stops reporting, and `xos usage` names it."""

    def _now_at(self) -> float:
        """Return the time by the clocks of most nodes, if a VO has told it."""
        clocks = [runtime.clock for runtime in self._node.vos.values() if runtime.clock.began_at is not None]
        return clocks[0].now(time.time(), boot_clock_s()) if clocks else time.time()

    async def _in_store(self, work: Callable[[UsageStore], T]) -> T:
        def call() -> T:
            try:
                self._store = self._store or UsageStore(self._node.paths.private / FILE)
                return work(self._store)
            except (sqlite3.Error, msgspec.DecodeError, OSError) as cause:
                if self._store is not None:
                    self._store.close()
                self._store = None  # opening it again sets a damaged file aside
                raise TryLater(f"node {self._node.config.name} cannot store its usage: {cause}", "look at its disk") from cause

        return await asyncio.get_running_loop().run_in_executor(self._thread, call)

    async def read(self) -> None:
        """Take a reading now, and store what was used since the last one. Raises TryLater."""
        await self._jobs.wait_life()
        async with self._reading:
            while not self.readings.is_ready:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._jobs.wait_change(), 1.0)
            mark = await self._in_store(UsageStore.mark)
            try:
                reading = await self.readings.take(mark.now_s if mark is not None and mark.boot == self.readings.boot else 0.0)
            except OSError as cause:
                raise TryLater(f"the control groups cannot be read: {cause}") from cause
            step = advance(mark, dataclasses.replace(reading, reserved=self._reserved(reading.now_s)))
            await self._in_store(lambda store: store.commit(step))
        for event in self._was_read.values():
            event.set()

    async def run(self) -> None:
        while True:
            try:
                await self.read()
            except TryLater as error:
                log.warning("%s", error.line())
            await asyncio.sleep(READING_S)

    async def serve_vo(self, runtime: VoRuntime) -> None:
        was_read = self._was_read[runtime.vo] = asyncio.Event()
        was_read.set()
        self._node.spawn(self._report_for_ever(runtime, was_read), f"usage {runtime.vo}")

    async def _report_for_ever(self, runtime: VoRuntime, was_read: asyncio.Event) -> None:
        after: int | None = None
        due_s, pause_s, trouble = 0.0, AGAIN_S, ""
        while True:
            await was_read.wait()
            was_read.clear()
            try:
                report = await self._next_report(runtime.vo, after)
                if not report.rows and time.monotonic() < due_s:
                    continue
                after = await _send(runtime, report)
            except XosError as error:
                if error.code != trouble:
                    log.info("VO %s has not got this node's usage: %s", runtime.vo, error.line())
                await asyncio.sleep(READING_S if isinstance(error, NoAccounting) else pause_s)
                due_s, pause_s, trouble = 0.0, min(2 * pause_s, READING_S), error.code
                was_read.set()
                continue
            due_s, pause_s, trouble = time.monotonic() + report.next_s - 1.5 * READING_S, AGAIN_S, ""
            if after != report.upto or not report.is_last:
                await asyncio.sleep(NEXT_S)
                due_s = 0.0
                was_read.set()

    async def _next_report(self, vo: str, after: int | None) -> Report:
        facts = self._jobs.facts(vo)
        cards = max(int(facts.get("gpus") or 0), len(self._jobs.ledger.busy_cards()))  # a job keeps a card that is no longer lent
        size = Size(os.cpu_count() or int(facts["cpus"]), int(facts["memory"]), cards, self._jobs.slots)
        report = await self._in_store(lambda store: store.report(vo, after, size))
        is_busy = bool(report.rows) or any(one.vo == vo for one in self._jobs.ledger.entries())
        return msgspec.structs.replace(report, next_s=READING_S if is_busy else IDLE_REPORT_S)
