"""The clock that two processes of a machine may compare, and that a sleep of the machine does not stop; times as people read them."""

from __future__ import annotations

import time

_BOOT_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # on macOS the latter counts sleep, unlike time.monotonic
SLURM_TIME = r"(?:[0-9]{1,6}-)?[0-9]{1,9}(?::[0-9]{1,9}){0,2}"
"""The pattern of `MINUTES`, `M:S`, `H:M:S`, `D-H`, `D-H:M` and `D-H:M:S`. Source: sbatch(1), --time."""


def boot_clock_s() -> float:
    """Seconds since boot, those of sleep included: a machine that slept must not believe in a lease that ended meanwhile."""
    return time.clock_gettime(_BOOT_CLOCK)


def slept_s() -> float:
    """Seconds for which the machine has been suspended since boot."""
    return boot_clock_s() - time.monotonic()


def slurm_time_s(text: str) -> float:
    """Return the seconds of a text that matches SLURM_TIME."""
    days, _, clock = text.rpartition("-")
    parts = [int(part) for part in clock.split(":")]
    units_s = (3600, 60, 1) if days or len(parts) == 3 else (60, 1)
    return float(int(days or 0) * 86400 + sum(part * unit for part, unit in zip(parts, units_s, strict=False)))


def moment(at_s: float) -> str:
    """Return a time (seconds since 1970) as people here read it, to the minute."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(at_s))


def span(seconds: float) -> str:
    """Return how long something takes as people say it, with one or two units: `90 s`, `2 min`, `1 h 20 min`, `3 d`."""
    if seconds < 120:
        return f"{max(0, round(seconds))} s"
    minutes = round(seconds / 60)
    if minutes < 60:
        return f"{minutes} min"
    hours, minutes = divmod(minutes, 60)
    if hours < 48:
        return f"{hours} h {minutes} min" if minutes else f"{hours} h"
    return f"{round(hours / 24)} d"
