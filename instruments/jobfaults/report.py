"""The summary of a history. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from instruments.jobfaults import check
from instruments.jobfaults.check import Class, Verdict
from instruments.jobfaults.history import Action, Fault, History

UNSYNCED_S = 30.0
"""A fault this long after a job's end can still explain its wrong result."""


def fault_line(fault: Fault) -> str:
    """Describe a fault."""
    target = f" of {fault.target}" if fault.target else ""
    trigger = f" at {fault.trigger}" if fault.trigger else ""
    error = f" ({fault.error})" if fault.error else ""
    return f"{fault.began_s:.1f} to {fault.ended_s:.1f} s: {fault.action}{target} on {'+'.join(fault.nodes)}{trigger}{error}"


def summary(history: History) -> Iterator[str]:
    """Yield the lines: each submission that is not exact, then the orphans, the health and the counts."""
    verdicts = check.classify(history)
    for outcome in (Class.REFUSED, Class.PERMITTED, Class.UNEXCUSED, Class.ENDED, Class.HUNG, Class.DOUBLE, Class.WRONG):
        for is_at_start in (False, True):
            listed = [one for one in verdicts if (one.outcome, one.is_at_start) == (outcome, is_at_start)]
            if listed:
                yield f"\n== {outcome.upper()}{', AT A START' * is_at_start}: {len(listed)}"
            for verdict in listed:
                yield from _details(verdict, history)
    yield ""
    yield from (f"ORPHAN {kind}: {text}" for kind, text in check.orphans(history.aftermath))
    yield from (f"BAD HEALTH: {text}" for text in history.aftermath.health_problems)
    yield from _counts(verdicts, history)


def _details(verdict: Verdict, history: History) -> Iterator[str]:
    submission, order = verdict.submission, verdict.submission.order
    end = "never ended" if submission.ended_s is None else f"ended at {submission.ended_s:.1f} s"
    yield f"{order.name} {order.kind.name} of {order.user}, submitted at {submission.submitted_s:.1f} s, {end} {' '.join(submission.ids)}"
    yield f"    reason: {verdict.reason}"
    for one in history.processes:
        if one.name == order.name:
            yield f"    ran    {one.appeared_s:.1f} to {one.seen_s:.1f} s: task {one.task} on {one.node}, to step {one.step} of {order.steps}"
    for fault in check.faults_during(submission, history.faults, after_s=UNSYNCED_S * (verdict.outcome is Class.WRONG)):
        yield f"    fault  {fault_line(fault)}"


def _counts(verdicts: list[Verdict], history: History) -> Iterator[str]:
    actions = Counter(one.action for one in history.faults if not (one.action is Action.MIGRATE and one.error))
    triggers = Counter(one.trigger for one in history.faults if one.trigger)
    acknowledged = [one.submission.order.kind.name for one in verdicts if one.outcome is not Class.REFUSED]
    yield "faults: " + (", ".join(f"{action} {count}" for action, count in actions.items()) or "none")
    yield "triggered by: " + (", ".join(f"{event} {count}" for event, count in triggers.items()) or "nothing")
    yield f"{len(acknowledged)} acknowledged submissions of {len(set(acknowledged))} kinds; the witness saw {len(history.processes)} processes"
    for outcome in Class:
        members = [one for one in verdicts if one.outcome is outcome]
        at_start = sum(one.is_at_start for one in members)
        yield f"{len(members):5} {outcome}" + (f" ({at_start} at a start)" if at_start else "")
    yield f"{len(check.orphans(history.aftermath)):5} orphans"
    yield f"{len(history.aftermath.health_problems):5} health problems"
