"""A job's implicit limits, which its user does not choose: the number of threads, and the size of file systems in memory.

They follow from the job's booking, or else from the size of the machine.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from xtreemos.aem.status import ExitRecord
from xtreemos.foundation.jobd.sandbox import TMP_BYTES
from xtreemos.node.jobs.hooks import JobHook
from xtreemos.node.jobs.running_attempt import RunningAttempt

THREADS_MIN: Final = 4096
HELPERS_PER_RANK: Final = 64
PIDS_MAX: Final = 1 << 22  # of any Linux


@dataclass(frozen=True, slots=True)
class Sizes:
    """A machine's cores and memory, and the number of threads that its kernel allows."""

    cores: int
    memory_bytes: int
    threads: int

    def threads_max(self, cpus: float | None = None) -> int:
        """Return a job's `pids.max`. Plain `mpirun` starts a rank for each core, in which OpenMP and BLAS each start a thread for each.

        A fork bomb gets no more than a quarter of the machine's threads.
        """
        cores = math.ceil(cpus) if cpus else self.cores
        return max(THREADS_MIN, min(cores * (2 * cores + HELPERS_PER_RANK), self.threads // 4))

    def all_threads_max(self, container_max: int | None = None) -> int:
        """Return the `pids.max` of all jobs together, which leaves a quarter to the owner and the daemons.

        `container_max` is the limit of a machine that is a container.
        """
        return min(self.threads or PIDS_MAX, container_max or PIDS_MAX) * 3 // 4

    def tmp_bytes(self, memory_bytes: int | None) -> int:
        """Return the size of a job's /dev/shm, and of a /tmp in memory. Half of the machine is Linux's own default."""
        return max(TMP_BYTES, memory_bytes or self.memory_bytes // 2)


def probe_sizes() -> Sizes:
    """Return the sizes of this machine."""
    files = (Path("/proc/sys/kernel", name) for name in ("pid_max", "threads-max"))
    threads = min((int(file.read_text()) for file in files if os.access(file, os.R_OK)), default=0)
    return Sizes(len(os.sched_getaffinity(0)), os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE"), threads)


class ThreadLimitNotice(JobHook):
    """Tells a job's user that the job has reached its `pids.max`. The program itself sees only EAGAIN."""

    def __init__(self, say: Callable[[RunningAttempt, str], None]) -> None:
        self._say = say

    async def review(self, running: RunningAttempt, record: ExitRecord) -> ExitRecord:
        if limit := record.get("threads_max"):
            who = "the array's tasks on this node together reached their" if running.array else "the job reached its"
            cure = "start fewer, for example with OMP_NUM_THREADS=1 for MPI ranks"
            self._say(
                running,
                f"{who} limit of {limit} threads and processes, or your share of the node's, so some could not start; {cure}",
            )
        return record
