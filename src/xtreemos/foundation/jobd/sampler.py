"""Samples the memory of running jobs, for the peak in their exit records.

The kernel's own peak of a control group is of no use here: it includes the page cache, and a spare sandbox or an array has one group
for many jobs. The samples are taken in jobd, so that they go on while xosd restarts, and go into a checkpoint.
"""

from __future__ import annotations

import sys
import time
from collections import deque
from typing import Final, Protocol

from xtreemos.foundation.jobd.loop import Loop
from xtreemos.foundation.jobd.machine import JobMachine
from xtreemos.foundation.jobd.model import State

EVERY_S: Final = 0.5
SHARE: Final = 0.01
"""Of one core, at most. With many jobs or processes, each job's turn comes more rarely."""


class Sampled(Protocol):
    """A job or a task."""

    machine: JobMachine

    def sample(self) -> None:
        """Tell the machine what the processes hold now. Raises OSError."""


class Sampler:
    """Takes the jobs in turn. Without jobs it has no timer."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._turns: deque[Sampled] = deque()

    def add(self, job: Sampled) -> None:
        """Sample a job until it has ended."""
        if not self._turns:
            self._loop.call_later(EVERY_S, self._sample_some)
        self._turns.append(job)

    def _sample_some(self) -> None:
        began_s = time.thread_time()
        self._turns = deque(job for job in self._turns if job.machine.state is not State.EXITED)
        until_s = time.thread_time() + EVERY_S * SHARE
        for _ in range(len(self._turns)):
            job = self._turns[0]
            self._turns.rotate(-1)
            try:
                if job.machine.is_to_be_sampled:
                    job.sample()
            except OSError as error:  # such as a lack of descriptors, for which no job must end
                print(f"jobd: a job's memory was not sampled: {error}", file=sys.stderr, flush=True)
            if time.thread_time() >= until_s:
                break
        if self._turns:
            self._loop.call_later(max(EVERY_S, (time.thread_time() - began_s) / SHARE), self._sample_some)
