"""Gives each job with `--cpus` its cores. jobd applies them, and keeps them in the attempt's `meta` for a restarted xosd."""

from __future__ import annotations

import math
import os
from pathlib import Path
from typing import Final

from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling.cores import Assignment, choose_cores
from xtreemos.node.jobs.hooks import JobHook, Start
from xtreemos.node.jobs.ledger import Ledger
from xtreemos.node.jobs.running import Running

CPU_FOLDER: Final = Path("/sys/devices/system/cpu")


def read_siblings(cores: set[int], folder: Path = CPU_FOLDER) -> list[list[int]]:
    """Group cores by their physical core. A core whose topology the kernel does not show has no siblings."""
    rows: dict[str, list[int]] = {}
    for core in sorted(cores):
        file = folder / f"cpu{core}/topology/thread_siblings_list"
        rows.setdefault(file.read_text() if file.exists() else str(core), []).append(core)
    return list(rows.values())


class Pinning(JobHook):
    """Chooses the cores at every start, so a restored job gets cores of its new node."""

    def __init__(self, node: str, ledger: Ledger) -> None:
        self._ledger = ledger
        siblings = read_siblings(os.sched_getaffinity(0))
        first = sum(node.encode()) % len(siblings)  # nodes that share a machine, as in a lab, begin at different cores
        self._siblings = siblings[first:] + siblings[:first]

    async def prepare(self, start: Start) -> None:
        if start.spec.cpus or start.spec.into:
            start.running.pin_to(self._choose(start.spec, self._ledger.entries()))

    def _choose(self, spec: JobSpec, entries: list[Running]) -> tuple[int, ...]:
        """A program beside a job books nothing, so it gets that job's cores if there are any."""
        for one in entries:
            if one.cores and (one.job, one.vo, one.user) == (spec.into, spec.vo, spec.user):
                return one.cores[: math.ceil(spec.cpus)] if spec.cpus else one.cores
        if not spec.cpus:
            return ()
        lenders = {one.key for one in (*self._ledger.lenders(spec), *self._ledger.pipeline(spec))}
        others = [Assignment(one.use.cpus, one.cores, one.key in lenders) for one in entries if one.use.cpus and not one.into]
        return choose_cores(spec.cpus, self._siblings, others)
