"""Requests that have waited for a while, as a session shows them to its file system."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

OVERDUE: Final = "overdue"
"""The message with which a handler is cancelled when its time is over. The handler should not wait for one more answer."""


class SlowRequest(NamedTuple):
    """An unanswered request."""

    opcode: int
    pid: int
    """The calling thread; 0 for the kernel itself, or a thread in a namespace that is not visible here."""
    nodeid: int
    name: bytes
    """The name that is looked up; empty for other operations."""
    has_caller: bool
    """False for write-back, release and forget: no program would receive their errors."""
    age_s: float
    """Time since it was read, or since its handler was last cancelled."""
    uid: int = 0


Verdict = Callable[[SlowRequest], int]
"""Returns the errno with which a request ends now, or 0 if it waits on."""
