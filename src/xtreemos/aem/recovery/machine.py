"""The attempts of one job with one or many parts, as its agent supervises them. `runs/supervisor.py` performs the steps.

The events have a method each, because they have no answer in common.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from xtreemos.aem.recovery import policy
from xtreemos.aem.recovery.failures import (
    Failure,
    Scope,
    classify,
    is_file_outage,
    is_full,
    is_over_budget,
    spares_checkpoint,
    uses_attempt,
)
from xtreemos.aem.recovery.policy import Decision
from xtreemos.aem.recovery.timeouts import LOST_S, RETRY_S_MAX, START_S
from xtreemos.errors import XosError

ANNOUNCE_S: Final = 1.0
"""A shorter wait of a new job is not worth a message."""
ROUND_S: Final = 0.25
ROUND_S_MAX: Final = 4.0


@dataclass(frozen=True, slots=True)
class Terms:
    """The protection of a job."""

    retry: int
    lost_after_s: float
    contact_s: float = LOST_S
    """Every job waits so long for a node that was there a moment ago, since its daemon may be restarting."""
    is_patient: bool = False
    """Even the first start waits out the grid's faults, because work depends on it: that of a calling job, or of a checkpoint."""
    is_protected: bool = False
    """The job is a child, and it or its parent has retries. Its first start also waits for nodes that are down or paused."""
    has_file_timeouts: bool = False
    """The job has asked not to wait for file servers."""
    has_queue: bool = False
    """The job is detached, and can wait in its manager's queue."""
    is_repeatable: bool = False
    """See `checkpoint_rules.is_repeatable`."""


@dataclass(frozen=True, slots=True)
class Unplaced:
    """One round of the search has not started the job. `error` is its end if it does not wait."""

    error: XosError
    refusals: Mapping[str, XosError] = field(default_factory=dict)
    """By node, as noted with `note_refusal`. A node that was left out as `barred` has its earlier error."""
    offered: Collection[str] = ()
    """The nodes that could take a part now, or when they have the capacity."""
    closed: Collection[str] = ()
    """The nodes that were not asked because they take no jobs now."""
    obstacle: Failure | None = None
    """A failure that is no node's refusal."""
    has_late_nodes: bool = False
    """Nodes that may take the job have not answered in time."""
    count: int = 1
    restores: bool = False


@dataclass(frozen=True, slots=True)
class Lost:
    """An attempt on `nodes` may have run, and has no result. Its outage began at `since_s`."""

    why: str
    nodes: frozenset[str]
    since_s: float
    has_input: bool = True
    is_cancelled: bool = False
    is_unsaved: bool = False
    is_failed_start: bool = False
    """The program has not run. Or not all parts were restored, and the next restore undoes what the others did."""
    reason: str = ""
    """The reason in the attempt's exit record, if its node has reported the loss."""


class Pause(NamedTuple):
    """Search again after `pause_s`. The job waits for the end of `failure`, for `left_s` at most; `is_news`: tell its user."""

    failure: Failure
    pause_s: float
    left_s: float = math.inf
    is_news: bool = False


class Requeue(NamedTuple):
    """Return the job to its manager's queue, where the wait costs no retry and none of its time limit."""

    why: str


class Fail(NamedTuple):
    """End the job."""

    error: XosError


class _Refusal(NamedTuple):
    error: XosError
    failure: Failure
    tries: int
    again_s: float


@dataclass(slots=True)
class _Search:
    """The state of the search for the nodes of one attempt."""

    awaited: set[str] = field(default_factory=set)
    """The nodes that have run the job or were ready to. Their silence is an outage."""
    refusals: dict[str, _Refusal] = field(default_factory=dict)
    announced: set[Failure] = field(default_factory=set)
    began_s: float = math.inf
    failing_since_s: float = math.inf
    outage_since_s: float = math.inf
    is_anew: bool = False
    """The job has given its checkpoint up."""
    lacks_nodes: bool = False
    """In the last round, too few nodes were there even for a start without the checkpoint."""


class JobMachine:
    """Decides what follows a refusal or a loss."""

    def __init__(self, terms: Terms) -> None:
        self._terms = terms
        self._has_queue = terms.has_queue
        self.losses = 0
        self._free_losses = 0
        self.former: frozenset[str] = frozenset()
        """The nodes of the previous attempt."""
        self._attempt = 1
        self._used_on: set[str] = set()
        """The nodes that have recorded a failed start with that number."""
        self._search = _Search()

    # -- facts that need no step -----------------------------------------------------------------------------------------

    def note_refusal(self, node: str, error: XosError, now_s: float) -> None:
        """A node has certainly not started the job. If no node can, `error` is raised as the job's end."""
        failure, before = classify(error), self._search.refusals.get(node)
        if failure.scope is Scope.JOB:
            raise error
        tries = before.tries + 1 if before is not None and classify(before.error) is failure else 1
        failure = policy.after_tries(failure, tries)
        self._search.refusals[node] = _Refusal(error, failure, tries, now_s + policy.backoff_s(failure, tries))
        if uses_attempt(error):
            self._used_on.add(node)

    def note_attempt(self, attempt: int) -> None:
        """The job has this attempt number by now, since each migration takes one."""
        self._attempt = max(self._attempt, attempt)

    def note_former(self, nodes: Collection[str]) -> None:
        """The job has run on these nodes before."""
        self.former = frozenset(nodes)
        self.note_awaited(nodes)

    def note_awaited(self, nodes: Collection[str]) -> None:
        """These nodes may take the job when they are back."""
        self._search.awaited.update(nodes)

    def note_removed(self, node: str) -> None:
        """A node will never take the job, for example because it has left the VO."""
        self._search.awaited.discard(node)

    def forget_refusals(self) -> None:
        """The job now asks for another start than the one that was refused."""
        self._search.refusals.clear()
        self.note_awaited(self.former)

    def note_no_queue(self) -> None:
        """The manager is of a release that takes no job back."""
        self._has_queue = False

    # -- questions of the search -----------------------------------------------------------------------------------------

    @property
    def has_retry(self) -> bool:
        """Whether the job may lose one more attempt."""
        return policy.decide(self._terms.retry, self.losses - self._free_losses).starts_again

    def rest_s(self, event: Lost, now_s: float, *, all_answer: bool = False) -> float:
        """Return the pause before the next attempt. Unless all nodes answer, the lost one may have a child that is cut off."""
        if event.is_failed_start:
            return policy.backoff_s(Failure.BROKEN, self._free_losses)
        return 0.0 if all_answer else max(0.0, event.since_s + LOST_S - now_s)

    def awaits_down_nodes(self, event: Unplaced) -> bool:
        """Tell whether the nodes that are down must be named by `note_awaited`. Other jobs wait only for nodes that they have met."""
        is_busy = event.obstacle is Failure.FULL or any(map(is_full, event.refusals.values()))
        return self._terms.is_protected and not (self._has_queue or self.former or is_busy)

    def slow_start_s(self, *, is_part: bool) -> float:
        """Return after which time a slow start moves to another node. That costs a part no retry, but all nodes may be as slow."""
        if is_part:
            return START_S if all(one.error.definite for one in self._search.refusals.values()) else RETRY_S_MAX
        return RETRY_S_MAX if self.has_retry else math.inf

    def barred(self, now_s: float) -> dict[str, XosError]:
        """Return the nodes that are not to be asked now, with their refusals."""
        return {node: one.error for node, one in self._search.refusals.items() if now_s < one.again_s}

    def absent(self, event: Unplaced) -> list[str]:
        """Return the awaited nodes that have not answered in a round."""
        return sorted(self._search.awaited.difference(event.offered, event.refusals))

    def number_for(self, node: str) -> int:
        """Return the attempt number for a start on a node. A new number costs no retry."""
        if node in self._used_on:
            self._next_number()
        return self._attempt

    def _next_number(self) -> None:
        self._attempt += 1
        self._used_on.clear()

    # -- events ----------------------------------------------------------------------------------------------------------

    def on_lost(self, event: Lost) -> Decision:
        """Return whether another attempt follows."""
        is_spared = policy.costs_no_retry(event.reason, retry=self._terms.retry, restarts=self._free_losses)
        decision = policy.decide(
            self._terms.retry,
            self.losses - self._free_losses,
            is_free=is_spared or (event.is_failed_start and self._free_losses < policy.RESTORE_TRIES),
            is_cancelled=event.is_cancelled,
            has_input=event.has_input,
            is_unsaved=event.is_unsaved,
        )
        self.losses += 1
        self._free_losses += decision is Decision.RESTART
        self._next_number()
        self._search = _Search(outage_since_s=event.since_s)
        self.note_former(event.nodes)
        return decision

    def on_failed(self, error: XosError) -> str:
        """A search has ended with this error. Return why the job starts anew without its checkpoint; "" if it ends."""
        if not (why := self._why_anew(error)):
            return ""
        self._next_number()
        self._search = _Search(is_anew=True)
        self.note_awaited(self.former)
        return why

    def _why_anew(self, error: XosError) -> str:
        errors = [*(one.error for one in self._search.refusals.values() if one.failure.is_of_restore), error]
        is_of_job = classify(error).scope is Scope.JOB  # a new driver may learn of its job's earlier run only thus
        cause = error if is_of_job else errors[0]
        if spares_checkpoint(cause) or (not is_of_job and (self._search.lacks_nodes or any(map(spares_checkpoint, errors)))):
            return ""
        may_start = policy.starts_anew(
            is_repeatable=self._terms.is_repeatable, has_run=bool(self.former) or is_of_job, is_anew=self._search.is_anew
        )
        return cause.message if may_start and classify(cause).is_of_restore else ""

    def on_unplaced(self, event: Unplaced, now_s: float) -> Pause | Requeue | Fail:
        """Return whether and where the job waits."""
        search = self._search
        is_first_round = search.began_s == math.inf
        search.began_s = min(search.began_s, now_s)
        failures = {node: search.refusals[node].failure for node in event.refusals}
        search.lacks_nodes = len({*event.offered, *(node for node, one in failures.items() if one.is_of_restore)}) < event.count
        passing = self._passing(event, failures)
        if Failure.FULL in passing:
            search.failing_since_s = search.outage_since_s = math.inf
            return self._requeue(event) if self._has_queue else self._pause(Failure.FULL, math.inf, now_s)
        search.failing_since_s = min(search.failing_since_s, now_s)
        search.outage_since_s = min(search.outage_since_s, now_s)
        for failure in passing:
            if now_s < (until_s := self._deadline_s(failure, event)):
                return self._pause(failure, until_s, now_s)
        may_queue = self._has_queue and not self._why_anew(event.error)  # the next driver would wait for the same node
        if may_queue and (passing or not any(one.is_permanent for one in failures.values())):
            return self._requeue(event)
        if is_first_round and failures and all(one.is_missing_path for one in failures.values()):
            return Pause(Failure.NO_FOLDER, ROUND_S)  # the node that has the path may not have answered in time
        return Fail(event.error)

    def _passing(self, event: Unplaced, failures: Mapping[str, Failure]) -> list[Failure]:
        """Return the failures whose end may let the job start."""
        awaited = self._search.awaited
        awaited.update(event.offered, failures)
        awaited.difference_update(node for node, failure in failures.items() if failure.is_permanent)
        passing = {event.obstacle}
        if len(awaited) >= event.count:
            passing.update(one for one in failures.values() if not one.is_permanent)
            if self.absent(event):
                passing.add(Failure.UNREACHABLE)
        if event.closed and not self._has_queue and len(awaited.union(event.closed)) >= event.count:
            passing.add(Failure.UNAVAILABLE)
        if event.has_late_nodes and (self.former or self._terms.is_patient):
            passing.add(Failure.UNREACHABLE)
        return [failure for failure in Failure if failure in passing]

    def _deadline_s(self, failure: Failure, event: Unplaced) -> float:
        """Return until when the agent itself waits for the end of a failure."""
        terms, search = self._terms, self._search
        waits = bool(self.former) or self._first_start_waits(failure, event)
        if waits and event.restores and failure is Failure.STORAGE:
            return math.inf  # the job's work is in a checkpoint that nobody can read now
        if self._has_queue:
            if failure is Failure.RESTORE:
                return math.inf  # the next driver would count the tries anew
            may_pass_soon = event.obstacle or not all(map(is_over_budget, event.refusals.values()))
            # Else a return to the queue would cut the job's output, or the job would lose its checkpoint.
            if not ((self.losses and may_pass_soon) or self._why_anew(event.error)):
                return -math.inf
        contact_ends_s = search.failing_since_s + terms.contact_s
        if waits:
            since_s = search.outage_since_s if failure is Failure.UNREACHABLE else search.failing_since_s
            return max(contact_ends_s, since_s + terms.lost_after_s)
        return contact_ends_s if failure is Failure.UNREACHABLE else -math.inf

    def _first_start_waits(self, failure: Failure, event: Unplaced) -> bool:
        if failure is Failure.STORAGE and any(map(is_file_outage, event.refusals.values())) and not self._terms.has_file_timeouts:
            return True  # a timeout is no refusal, and the program would wait for these servers, too
        if not self._terms.is_patient or any(classify(error).is_missing_path for error in event.refusals.values()):
            return False  # a mistyped name is likelier than a program that only the failed node has
        return failure.is_fault or (failure is Failure.UNAVAILABLE and self._terms.is_protected)

    def _pause(self, failure: Failure, until_s: float, now_s: float) -> Pause:
        search = self._search
        is_news = failure not in search.announced and (bool(self.former) or now_s - search.began_s >= ANNOUNCE_S)
        if is_news:
            search.announced.add(failure)
        pause_s = min(max(ROUND_S, (now_s - search.failing_since_s) / 10), ROUND_S_MAX)
        return Pause(failure, pause_s, until_s - now_s, is_news)

    def _requeue(self, event: Unplaced) -> Requeue:
        absent = self.absent(event)
        return Requeue(f"node {absent[0]} was not available, and {event.error.message}" if absent else event.error.message)
