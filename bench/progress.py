"""Waits that depend on progress, so that a slow machine only takes longer.

A benchmark has its machine to itself. While the processors work or wait for the disk, a step is therefore making progress. A wait gives
up only after a whole period in which the machine was idle. A step that loops for ever is not noticed; Ctrl-C ends it.
"""

from __future__ import annotations

import contextlib
import os
import select
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Any

BUSY_CORES_MIN = 0.25  # idle daemons, and the polling of `until`, use less
STEP_IDLE_S = 600.0  # NFS at a distance waits for minutes, with idle processors
START_IDLE_S = 60.0
PAUSE_S_MIN, PAUSE_S_MAX = 0.1, 5.0


class Stalled(RuntimeError):
    """A step has not ended, and the machine has been idle for a whole period."""


def machine_times() -> dict[str, float]:
    """Return the seconds that all processors have spent in each state since the boot (proc(5))."""
    ticks = Path("/proc/stat").read_text(encoding="utf-8").split()[1:9]
    states = ("user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal")
    return {state: int(count) / os.sysconf("SC_CLK_TCK") for state, count in zip(states, ticks, strict=True)}


def busy_s() -> float:
    """Return the processors' busy time. Waits for a disk, and time that a hypervisor took, count as busy."""
    return sum(seconds for state, seconds in machine_times().items() if state != "idle")


def cpu_s() -> float:
    """Return the CPU time of all processes and of the kernel."""
    return sum(seconds for state, seconds in machine_times().items() if state not in ("idle", "iowait", "steal"))


class Activity:
    """Watches whether the machine works."""

    def __init__(self) -> None:
        self._at_s, self._busy_s = time.monotonic(), busy_s()

    def has_worked(self) -> bool:
        """Tell whether the machine was busy since the previous call, or since the construction."""
        at_s, was_busy_s = self._at_s, self._busy_s
        self._at_s, self._busy_s = time.monotonic(), busy_s()
        return self._busy_s - was_busy_s > BUSY_CORES_MIN * (self._at_s - at_s)

    def check(self, what: str, idle_s: float) -> None:
        """Raise Stalled if a period of `idle_s` is over, and the machine was idle in it."""
        if time.monotonic() - self._at_s >= idle_s and not self.has_worked():
            raise Stalled(f"gave up waiting for {what}: the machine has been idle for {idle_s:g} s")


def until(what: str, holds: Callable[[], object], idle_s: float = START_IDLE_S) -> None:
    """Poll a condition, more rarely as time passes. Raises Stalled."""
    activity, began_s = Activity(), time.monotonic()
    while not holds():
        activity.check(what, idle_s)
        time.sleep(min(PAUSE_S_MAX, PAUSE_S_MIN + (time.monotonic() - began_s) / 10))


def wait_readable(what: str, file: IO[bytes], idle_s: float = STEP_IDLE_S) -> None:
    """Wait until a pipe has data or has ended. Raises Stalled."""
    activity = Activity()
    while not select.select([file], [], [], idle_s)[0]:
        activity.check(what, idle_s)


def run(argv: Sequence[str | Path], idle_s: float = STEP_IDLE_S, **options: Any) -> str:
    """Run a command without input, and return its output.

    Raises:
        RuntimeError: it failed; the text has its last words. After Stalled, it has been killed.
    """
    what, activity, said = " ".join(map(str, argv))[:200], Activity(), None
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(argv, text=True, **pipes, **options) as child:
        try:
            while said is None:
                activity.check(what, idle_s)
                with contextlib.suppress(subprocess.TimeoutExpired):  # a period is over
                    said = child.communicate(timeout=idle_s)
        finally:
            child.kill()
    output, errors = said
    if child.returncode:
        raise RuntimeError(f"{what}: {(errors or output).strip()[-400:]}")
    return output
