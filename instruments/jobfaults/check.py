"""The checker: it classifies the submissions of a history, and finds the orphans. Pure.

It permits only what the manual permits: docs/use/failures.md and docs/reference/guarantees.md.
"""

from __future__ import annotations

import itertools
import math
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum

from instruments.jobfaults.history import Action, Aftermath, Fault, History, NodeState, Process, Submission
from instruments.jobfaults.kinds import SERVER_TASK, STDOUT, Place
from xtreemos.aem.checkpoint_rules import is_about_protection
from xtreemos.foundation.linux.cgroup_paths import parse_path

RECOVERY_S = 10.0
"""A daemon gets this long after a fault to act again."""
UNSEEN_STEPS = 2
"""The witness may miss this many of a program's last steps."""
_LOST_DATA = re.compile(r"data that it wrote to .* was lost")
_LASTING_MOUNTS = re.compile(r"/xos/demo|/home/\w+\.demo|/run/xtreemos/netns/xj\d+|/var/lib/xtreemos/node/scratch/\d+")


class Class(StrEnum):
    """The outcomes of a submission."""

    EXACT = "exact"
    PERMITTED = "permitted failure"
    ENDED = "ended though protected"
    UNEXCUSED = "ended without a cause"
    WRONG = "wrong result"
    HUNG = "hung"
    DOUBLE = "double run"
    REFUSED = "not acknowledged"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The class of one submission, and the evidence."""

    submission: Submission
    outcome: Class
    reason: str = ""
    is_at_start: bool = False

    def is_acceptable(self) -> bool:
        return self.outcome in {Class.EXACT, Class.PERMITTED, Class.REFUSED}


def classify(history: History) -> list[Verdict]:
    """Return one verdict for each submission."""
    processes = defaultdict(list)
    for process in sorted(history.processes, key=lambda one: one.appeared_s):
        processes[process.name].append(process)
    return [_judge(one, processes[one.order.name], history.faults) for one in history.submissions]


def passes(history: History) -> bool:
    """Tell whether the grid kept its promises. A run without an exact result, or with a blind witness, proves nothing and fails."""
    verdicts = classify(history)
    has_evidence = bool(history.processes) and any(one.outcome is Class.EXACT for one in verdicts)
    are_acceptable = all(one.is_acceptable() for one in verdicts)
    return has_evidence and are_acceptable and is_clean(history.aftermath)


def faults_during(submission: Submission, faults: Sequence[Fault], *, after_s: float = 0.0) -> list[Fault]:
    """Return the faults between a submission and its end, or up to `after_s` later."""
    end_s = math.inf if submission.ended_s is None else submission.ended_s + after_s
    return [
        fault
        for fault in faults
        if fault.began_s <= end_s and submission.submitted_s <= fault.ended_s + RECOVERY_S
        if fault.action is not Action.MIGRATE or fault.target == submission.order.name
    ]


def _judge(submission: Submission, processes: list[Process], faults: Sequence[Fault]) -> Verdict:
    if double := next(_double_runs(submission, processes, faults), ""):
        return Verdict(submission, Class.DOUBLE, double)
    if submission.ended_s is None:
        return Verdict(submission, Class.HUNG, submission.reason)
    if wrong := "; ".join(_wrong_results(submission)):
        return Verdict(submission, Class.WRONG, wrong)
    if submission.has_succeeded:
        return Verdict(submission, Class.EXACT)
    kind = submission.order.kind
    if not (submission.ids or (kind.is_foreground and (processes or submission.jobs))):
        return Verdict(submission, Class.REFUSED, submission.reason)
    if _may_fail(submission, processes, faults_during(submission, faults)):
        return Verdict(submission, Class.PERMITTED, submission.reason)
    outcome = Class.ENDED if kind.retries else Class.UNEXCUSED
    return Verdict(submission, outcome, submission.reason, _has_ended_at_start(submission, processes))


def _wrong_results(submission: Submission) -> Iterator[str]:
    kind = submission.order.kind
    for name, expected in submission.order.expected().items():
        found = submission.results.get(name)
        found = found and re.sub(
            r"(?m)^xos: (.*)\n", lambda line: "" if is_about_protection(line[1]) else line[0], found
        )  # in `-o`
        is_fetched = kind.place is Place.LAPTOP and found is not None and name not in submission.marked
        if found == expected or not (submission.has_succeeded or is_fetched):
            continue
        may_repeat = name == STDOUT and kind.is_foreground and kind.retries and not kind.is_checkpointed
        if found is None:
            yield f"{name} is missing"
            continue
        if not (may_repeat and found.endswith(expected)):
            same = len(os.path.commonprefix([found, expected]))  # noqa: RUF071  # these are no paths
            yield f"{name} has {len(found)} of {len(expected)} bytes, and differs from byte {same} on: {found[same : same + 30]!r}"


def _double_runs(submission: Submission, processes: list[Process], faults: Sequence[Fault]) -> Iterator[str]:
    for old, new in itertools.combinations(processes, 2):
        if old.task != new.task:
            continue
        if not submission.order.kind.retries and old.nonce != new.nonce:
            yield f"task {old.task} has no retry, but started on {old.node} and again on {new.node} at {new.appeared_s:.1f} s"
        if _steps_after(old, new.stepped_before_s) and _steps_after(new, old.stepped_before_s) and not _is_unfenced(old, faults):
            yield (
                f"task {old.task} ran on {old.node} until {old.stepped_after_s:.1f} s, "
                f"and on {new.node} from {new.stepped_before_s:.1f} s"
            )
    for one in processes if submission.has_succeeded else ():
        if one.task != SERVER_TASK and _steps_after(one, submission.ended_s) and not _is_unfenced(one, faults):
            yield f"task {one.task} ran on {one.node} until {one.stepped_after_s:.1f} s, after its success was reported"


def _steps_after(process: Process, time_s: float | None) -> bool:
    return time_s is not None and process.stepped_after_s is not None and process.stepped_after_s > time_s


def _is_unfenced(process: Process, faults: Sequence[Fault]) -> bool:
    """Tell whether the node's xosd, which alone can stop an old attempt, stood still or starved until the process's last step."""
    return any(
        _steps_after(process, fault.began_s) and not _steps_after(process, fault.ended_s + RECOVERY_S)
        for fault in faults
        if process.node in fault.nodes and (fault.action in {Action.FREEZE, Action.THROTTLE} or fault.target == "xosd")
    )


def _may_fail(submission: Submission, processes: list[Process], faults: list[Fault]) -> bool:
    """Tell whether a job had no retry left, and a fault destroyed its processes or its unsynced data."""
    failed = [job for job in submission.jobs if job.has_failed]
    retries = submission.order.kind.retries
    if retries and not (len(faults) > retries and any(job.attempt > retries for job in failed)):
        return False
    # A node that loses power forgets its foreground jobs, so the witness and the error must name their nodes.
    nodes = {job.node for job in failed} | set(re.findall(r"\bnode (n\d)\b", submission.reason))
    nodes |= {one.node for one in processes if one.step < submission.order.steps}
    has_lost_data = bool(_LOST_DATA.search(submission.reason))
    for fault in faults:
        is_own = not nodes.isdisjoint(fault.nodes)
        if fault.action is Action.POWER and (is_own or has_lost_data):
            return True
        if fault.action is Action.KILL and is_own and (fault.target == "jobd" or (fault.target == "mount" and has_lost_data)):
            return True
    return False


def _has_ended_at_start(submission: Submission, processes: list[Process]) -> bool:
    """Tell whether a program of the last attempt never began, and no other program of that attempt was interrupted."""
    failed = [job for job in submission.jobs if job.has_failed and job.job in submission.ids]
    since_s = min((math.inf if job.started_s is None else job.started_s for job in failed), default=0.0)
    latest = {one.task: one for one in processes if one.task != SERVER_TASK}
    finished = {task for task, one in latest.items() if one.step >= submission.order.steps - UNSEEN_STEPS}
    begun = {task for task, one in latest.items() if one.appeared_s >= since_s}
    return not begun or (begun <= finished and finished != submission.order.kind.tasks)


def is_clean(aftermath: Aftermath) -> bool:
    """Tell whether the grid is healthy and has no orphan."""
    return not orphans(aftermath) and not aftermath.health_problems


def orphans(aftermath: Aftermath) -> list[tuple[str, str]]:
    """Return rows of (kind, description) for everything that an idle grid must not have."""
    found = [(kind, f"{state.node}: {text}") for state in aftermath.nodes for kind, text in _orphans_of(state)]
    return found + [("job", text) for text in aftermath.unfinished]


def _orphans_of(state: NodeState) -> Iterator[tuple[str, str]]:
    sandboxes = dict.fromkeys(state.containers, 0)
    for group in state.groups:
        if group.is_frozen:
            yield "frozen group", group.path
        if (path := parse_path(group.path)) and group.path.endswith(f"/{path.job}"):
            sandboxes[path.job] = group.process_count
    for name, process_count in sandboxes.items():
        if not (name.startswith("spare-") and process_count == 1):  # an idle spare has only its init
            yield "sandbox", f"{name} with {process_count} processes"
    if booked := {name: amount for name, amount in state.booked.items() if amount}:
        yield "booking", str(booked)
    for place, count in Counter(state.new_mounts).items():
        if count > 1 or not _LASTING_MOUNTS.fullmatch(place):
            yield "mount", place if count == 1 else f"{place}, {count} times"
