"""Decides whether a job starts again after an attempt was lost with its node. The agent and the job manager both ask here. Pure."""

from __future__ import annotations

import enum


class Decision(enum.Enum):
    """The next step after a lost attempt. A new attempt of a job with `--keep` continues from its checkpoint."""

    RETRY = enum.auto()
    """The job starts again, and has used one of its retries."""
    RESTART = enum.auto()
    """The job starts again, and keeps its retries."""
    CANCELLED = enum.auto()
    NO_RETRY = enum.auto()
    NO_INPUT = enum.auto()

    @property
    def starts_again(self) -> bool:
        """Whether another attempt follows."""
        return self in (Decision.RETRY, Decision.RESTART)


def decide(retry: int, losses: int, *, is_cancelled: bool = False, is_free: bool = False, has_input: bool = True) -> Decision:
    """Return the next step of a job that allows `retry` retries, and has used `losses` of them before this loss.

    `is_free`: the loss costs no retry, because the job has `--always` or its pilot has ended. `has_input`: the job's standard
    input can be read again.
    """
    if is_cancelled:
        return Decision.CANCELLED
    if not is_free and losses >= retry:
        return Decision.NO_RETRY
    if not has_input:
        return Decision.NO_INPUT
    return Decision.RESTART if is_free else Decision.RETRY
