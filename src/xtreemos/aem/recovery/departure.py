"""The plan of a planned departure: what a node does with each job, and when, so that it is empty by a deadline.

A job migrates if it can. Otherwise it is saved, or warned if it saves itself, and then ended. The attempt is reported as lost, with a
reason that `ends.is_planned` recognises, so `policy` starts a job with retries again without using one. All times are seconds
from the beginning of the departure.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from xtreemos.aem.checkpoint_rules import LEAD_COSTS, SAVED_BYTES_A_SECOND

CLOSING_S: Final = (14.0, 20.0)
"""The last third of the time, within these bounds, is for ending jobs, reporting their ends and stopping the daemons."""
STOPPING_S: Final = 8.0
"""The part of that for the daemons, which stop more slowly while the core nodes are unreachable."""
SAVE_LEAD_S: Final = 15.0
"""A last checkpoint begins so long, and LEAD_COSTS times its expected duration, before the job is ended."""


@dataclass(frozen=True, slots=True)
class Times:
    """The remaining jobs get SIGTERM at `end_s` and SIGKILL at `kill_s`. Their ends and data are handed on until `done_s`."""

    end_s: float
    kill_s: float
    done_s: float

    @classmethod
    def within(cls, within_s: float) -> Times:
        """Return the times for a deadline. One below the shortest closing time ends all jobs at once, and may be exceeded."""
        closing_s = min(max(within_s / 3, CLOSING_S[0]), CLOSING_S[1])
        end_s = max(0.0, within_s - closing_s)
        done_s = end_s + closing_s - STOPPING_S
        return cls(end_s, (end_s + done_s) / 2, done_s)


class Saving(enum.Enum):
    """How the grid can preserve the work of a job that does not migrate."""

    NONE = enum.auto()
    PERIODIC = enum.auto()
    """The job has `--checkpoint-every`, and its next attempt continues from the checkpoint."""
    BY_AGENT = enum.auto()
    """The same for a part or the driver of a parallel job, whose agent makes the checkpoints."""
    FOR_RESTART = enum.auto()
    """No attempt follows, so the job gets a checkpoint for `xos restart`."""


@dataclass(frozen=True, slots=True)
class Guest:
    """A job on the departing node. `notice_s`: how long before its end it wants its warning signal; None if it wants none."""

    ran_s: float
    memory_bytes: int = 0
    is_repeatable: bool = False
    is_service: bool = False
    saving: Saving = Saving.NONE
    notice_s: float | None = None


@dataclass(frozen=True, slots=True)
class Plan:
    """The steps for one job."""

    retry_until_s: float
    """A failed migration is tried again until then."""
    move_until_s: float
    """A migration that is still under way is cancelled then."""
    saves_s: tuple[float, ...]
    """When a checkpoint is tried, until one succeeds."""
    warn_s: float | None
    end_s: float
    """When a job is ended that is neither saved in its periodic checkpoint nor warned."""


def plan(guest: Guest, window_s: float) -> Plan:
    """Return the steps for a job that must have ended after `window_s`.

    A job that would lose its work gets the whole window, in which it may finish. A restart discards `ran_s` of work, so a repeatable
    job is awaited for that long. A service never finishes, and a job that saves itself loses nothing.
    """
    last_save_s = max(
        0.0, window_s - SAVE_LEAD_S - LEAD_COSTS * guest.memory_bytes / SAVED_BYTES_A_SECOND - (guest.notice_s or 0.0)
    )
    saves_s: tuple[float, ...] = () if guest.saving is Saving.NONE else (last_save_s,)
    if guest.saving in (Saving.PERIODIC, Saving.BY_AGENT):  # the node does not know how long all parts take
        saves_s = (0.0, *saves_s)
    end_s = window_s
    if guest.is_repeatable and not saves_s:
        end_s = 0.0 if guest.is_service else min(guest.ran_s, window_s)
    warn_s = None
    if guest.notice_s is not None:
        is_prompt = guest.is_repeatable and guest.saving is not Saving.BY_AGENT
        warn_s = 0.0 if is_prompt else max(0.0, window_s - guest.notice_s)
    steps_s = [*saves_s, *([] if warn_s is None else [warn_s])]
    move_until_s = max(min(steps_s), window_s / 2) if steps_s else window_s
    return Plan(min([end_s, *steps_s]), move_until_s, saves_s, warn_s, end_s)
