"""The decisions that the agent, the manager and the nodes share: whether a job starts again, and when a node is asked again."""

from __future__ import annotations

import enum
import math
from typing import Final

from xtreemos.aem.detached.model import FULL_BACKOFF_S, PILOT_RESTARTS_MAX, REFUSED_BACKOFF_S, PartsEnd
from xtreemos.aem.recovery import ends
from xtreemos.aem.recovery.failures import Failure

RESTORE_TRIES: Final = 10
RESTORE_BACKOFF_S: Final = 300.0  # each try may read a whole checkpoint
PASSING_TRIES: Final = 300
"""A trouble that may pass costs a job its checkpoint after so many tries on one node. That is a day at RESTORE_BACKOFF_S."""
UNREADABLE_S: Final = 24 * 3600.0
"""A checkpoint whose data cannot be read for so long counts as damaged. `--lost-after` may be shorter than a file server's reboot."""
WITNESSES: Final = 2
"""So many nodes must find a checkpoint unusable everywhere, unless no other node fits."""
PLANNED_RESTARTS_MAX: Final = 100
"""After so many restarts, a planned departure uses a retry. Otherwise a job that outlasts every node's uptime would never end."""
FIRST_BACKOFF_S: Final = 1.0
CONTACT_BACKOFF_S: Final = 2.0
DOUBLINGS_MAX: Final = 8


class Decision(enum.Enum):
    """The next step after a lost attempt. A new attempt of a job with `--keep` continues from its checkpoint."""

    RETRY = enum.auto()
    """The job starts again, and has used one of its retries."""
    RESTART = enum.auto()
    """The job starts again, and keeps its retries."""
    CANCELLED = enum.auto()
    NO_RETRY = enum.auto()
    NO_INPUT = enum.auto()
    NO_CHECKPOINT = enum.auto()

    @property
    def starts_again(self) -> bool:
        """Whether another attempt follows."""
        return self in (Decision.RETRY, Decision.RESTART)


def decide(
    retry: int, losses: int, *, is_cancelled: bool = False, is_free: bool = False, has_input: bool = True, is_unsaved: bool = False
) -> Decision:
    """Return the next step of a job that allows `retry` retries, and has used `losses` of them before this loss.

    `is_free`: the loss costs no retry, because the job has `--always`, its pilot has ended, or it `costs_no_retry`.
    `has_input`: the job's standard input can be read again.
    `is_unsaved`: the job has run, and may continue only from a checkpoint that it lacks.
    """
    if is_cancelled:
        return Decision.CANCELLED
    if not is_free and losses >= retry:
        return Decision.NO_RETRY
    if not has_input:
        return Decision.NO_INPUT
    if is_unsaved:
        return Decision.NO_CHECKPOINT
    return Decision.RESTART if is_free else Decision.RETRY


def costs_no_retry(reason: str, *, retry: int, restarts: int) -> bool:
    """Tell whether a job that has restarted so often keeps its retries after this loss. Only a job with retries may run twice."""
    bound = PLANNED_RESTARTS_MAX if ends.is_planned(reason) else PILOT_RESTARTS_MAX if ends.is_interruption(reason) else 0
    return retry > 0 and restarts < bound


def starts_anew(*, is_repeatable: bool, has_run: bool, is_anew: bool) -> bool:
    """Tell whether a job whose checkpoint cannot be used fares as it would have without one. Its loss has already used the retry.

    `is_repeatable`: see `checkpoint_rules.is_repeatable`.
    `is_anew`: that was decided before, and a node of an earlier release has tried the checkpoint all the same.
    """
    return is_repeatable and has_run and not is_anew


def holds_lease(retry: int, *, is_last: bool, can_freeze: bool) -> bool:
    """Tell whether a node stops an attempt when it loses contact. A last attempt has no successor, so it is never killed for that."""
    return retry > 0 and (can_freeze or not is_last)


def after_tries(failure: Failure, tries: int) -> Failure:
    """Return what a failure counts as after so many tries on one node. Each try of a restore reads the whole checkpoint."""
    return Failure.INCOMPATIBLE if failure is Failure.RESTORE and tries >= RESTORE_TRIES else failure


def backoff_s(failure: Failure, tries: int) -> float:
    """Return how long an agent leaves a node alone that has failed in the same way so many times."""
    if failure is Failure.FULL:
        return 0.0  # the manager's turns pace that wait
    if failure.is_permanent:
        may_change = failure in (
            Failure.FORBIDDEN,
            Failure.NO_FOLDER,
            Failure.NO_CHECKPOINT,
        )  # by an owner, or as a mount catches up
        return REFUSED_BACKOFF_S if may_change else math.inf
    longest_s = CONTACT_BACKOFF_S if failure in (Failure.UNREACHABLE, Failure.UNAVAILABLE, Failure.MISFIT) else REFUSED_BACKOFF_S
    return min(FIRST_BACKOFF_S * (1 << min(tries - 1, DOUBLINGS_MAX)), longest_s)


def awaits_restore(*, is_lasting: bool | None, may_start_anew: bool, is_service: bool) -> bool:
    """Tell whether a queued job asks a node again that has given its restore up.

    `is_lasting` is None from nodes before release 0.6, which give up alike for a full disk and for a damaged checkpoint.
    """
    if may_start_anew and is_lasting is not None:
        return not is_lasting
    return is_service


def in_queue(failure: Failure, *, has_run: bool, awaits_restore: bool = False) -> tuple[Failure, float]:
    """Return what a node's refusal counts as for a queued job, and how long the manager leaves that node alone.

    A job that `has_run` waits for a node that has its program.
    """
    if failure is Failure.NO_PROGRAM and has_run:
        return Failure.UNAVAILABLE, REFUSED_BACKOFF_S
    if failure is Failure.NO_CHECKPOINT:
        failure = Failure.INCOMPATIBLE
    if failure in (Failure.INCOMPATIBLE, Failure.UNRESTORABLE):
        return (Failure.RESTORE, RESTORE_BACKOFF_S) if awaits_restore else (failure, math.inf)
    return failure, FULL_BACKOFF_S if failure is Failure.FULL else REFUSED_BACKOFF_S


def rejects_parts(end: PartsEnd, *, awaits_node: bool) -> bool:
    """Tell whether a job ends whose parts have not started. `awaits_node`: a node that it has lost may still return."""
    return end.how == "refused" and (ends.is_unrestorable(end) or not awaits_node)
