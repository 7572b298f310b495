"""The clock by which pytest-timeout ends a test."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterator

GRACE_S = 1.0  # what remains at least of a test's time after a pause: its clean-up is not cut off at once


@contextlib.contextmanager
def paused() -> Iterator[None]:
    """Do not count the time inside against the running test, if there is one."""
    left_s, again_s = signal.setitimer(signal.ITIMER_REAL, 0)
    try:
        yield
    finally:
        if left_s:
            signal.setitimer(signal.ITIMER_REAL, max(left_s, GRACE_S), again_s)
