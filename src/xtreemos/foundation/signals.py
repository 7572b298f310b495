"""Names and numbers of the signals of jobs. They are Linux's, also on a client whose system numbers signals differently.

HUP, INT, QUIT, KILL, PIPE and TERM have the same number everywhere, so `signal.SIGTERM` serves for a job, too.
"""

from __future__ import annotations

import signal
from typing import NamedTuple

SIGNAL_MAX = 64
_CLASSIC = (
    "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP TTIN TTOU URG XCPU XFSZ "
    "VTALRM PROF WINCH IO PWR SYS"
)
NAMES = {number: f"SIG{name}" for number, name in enumerate(_CLASSIC.split(), 1)} | {34: "SIGRTMIN", SIGNAL_MAX: "SIGRTMAX"}
NUMBERS = {name: number for number, name in NAMES.items()} | {"SIGIOT": 6, "SIGCLD": 17, "SIGPOLL": 29}
CONT, STOP, TSTP, TTIN, TTOU, URG = range(18, 24)

TO_LOCAL = {number: int(getattr(signal, name)) for number, name in NAMES.items() if hasattr(signal, name)}
"""This system's number for a job's signal, if it has that signal."""
if hasattr(signal, "SIGRTMIN"):
    TO_LOCAL |= {number: number for number in range(32, SIGNAL_MAX + 1)}
FROM_LOCAL = {local: number for number, local in TO_LOCAL.items()}


def signal_name(number: int) -> str:
    """Return `SIGTERM` for 15, and `signal 44` for a signal without a name, as most real-time signals are."""
    return NAMES.get(number, f"signal {number}")


WARNING_S = 60.0
WARNING_S_MAX = 24 * 3600.0
WARNING_AFTER_S_MIN = 10.0
"""A program gets this long to install its handler, if its time limit is shorter than the notice that it asks for."""


class WarningSignal(NamedTuple):
    """The signal that a job wants `before_s` before the grid ends it: for its program, or with `to_all` for all its processes."""

    number: int
    before_s: float
    to_all: bool = False

    def after_s(self, wall_s: float) -> float:
        """Return after how much of a time limit the signal is due."""
        return max(wall_s - self.before_s, 0) or min(WARNING_AFTER_S_MIN, wall_s / 2)


SUPERVISOR = "srun"
"""The process name of an `srun` that passes signals on to its tasks."""
STEP_PIDS = (
    f'_pids() {{ echo "$1"; read -r _c <"/proc/$1/comm" && [ "$_c" != {SUPERVISOR} ] || return 0; '
    'for _p in $(command -p cat "/proc/$1"/task/*/children); do _pids "$_p"; done; }'
)
"""Defines the shell function `_pids PID`, which lists a process and its descendants, but none below a SUPERVISOR."""
