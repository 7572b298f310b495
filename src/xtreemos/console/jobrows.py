"""Turns jobs into the rows of the console's lists: an array, a flow or a tree of jobs is one row. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

from xtreemos.aem import verdict
from xtreemos.aem.agent.commands.listings import has_failed_alone
from xtreemos.aem.scheduling.explanation import Explanation
from xtreemos.aem.status import JobStatus

KINDS: Final = ("running", "waiting", "done", "failed")
_URGENCY: Final = ("running", "waiting", "failed", "done")
_LIVE_WORDS: Final = {"queued": "waiting", "stopped": "suspended", "away": "unreachable"}
STEPS_NAMED: Final = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """One job, or several that belong together. `kind` is one of KINDS and chooses the colour; `word` may be more exact."""

    name: str
    url: str
    title: str
    remark: str
    kind: str
    word: str
    counts: Mapping[str, int]
    user: str
    nodes: Sequence[str]
    cpu_s: float
    memory_bytes: int
    at: float
    searched: str
    depth: int = 0


def ended_with_its_job(status: JobStatus) -> bool:
    """Tell whether this is a further part of a parallel job, stopped by the job's end. Part 0 has the job's result."""
    return bool(status.part) and status.has_failed and not has_failed_alone(status)


def summary_of(status: JobStatus, stderr: str) -> str:
    """Return how a job has ended, or why it waits."""
    if ended_with_its_job(status):
        return "this part ended with its parallel job"
    return verdict.line(status, "the job", stderr) if status.has_ended else status.reason


def kind_of(status: JobStatus) -> str:
    """Return one of KINDS."""
    if status.has_ended:
        return "failed" if status.has_failed and not ended_with_its_job(status) else "done"
    return "running" if status.state == "running" and not status.frozen else "waiting"


def word_of(status: JobStatus) -> str:
    """Return a job's state in one word."""
    if not status.has_ended:
        return "frozen" if status.frozen else _LIVE_WORDS.get(status.state, status.state)
    if status.was_skipped:
        return "skipped"
    if ended_with_its_job(status):
        return "ended"
    return (
        "stopped"
        if status.has_failed and (status.was_killed or status.signal in verdict.SENT) and not _hit_limit(status)
        else kind_of(status)
    )


def _hit_limit(status: JobStatus) -> bool:
    return bool(status.exit_reason) and not status.was_killed


def refusal_of(why: Explanation) -> str:
    """Return the commonest reason if every node refuses a queued job; "" if some node is only busy, closed or silent."""
    if not why.others or any(group.kind not in ("refused", "unsuitable", "not_matching") for group in why.others):
        return ""
    group = max(why.others, key=lambda one: (one.kind != "not_matching", len(one.nodes)))
    return f"No machine takes it. {group.nodes[0]}: {group.reason}"


def name_of(status: JobStatus) -> str:
    """Return the name by which commands know a job."""
    return f"{status.array}.{status.index}" if status.array else status.job


def counted(counts: Mapping[str, int]) -> str:
    """Return `3 running, 1 failed`."""
    return ", ".join(f"{counts[kind]:,} {kind}" for kind in KINDS if counts.get(kind))


def row_of(heads: Sequence[JobStatus], below: Sequence[JobStatus] = (), *, folds: str = "", depth: int = 0) -> Row:
    """Return the row of one job, or with `folds` ("array", "flow") of several. `below` are their descendants."""
    first, everything = heads[0], [*heads, *below]
    counts = Counter(map(kind_of, heads))
    kind = next(filter(counts.get, _URGENCY))
    name, title, word = name_of(first), first.command, kind
    if folds == "flow" and first.step:
        steps = list(dict.fromkeys(one.step.name for one in sorted(heads, key=lambda one: one.first_seq) if one.step))
        name, title = first.step.flow, ", ".join(steps[:STEPS_NAMED]) + ", …" * (len(steps) > STEPS_NAMED)
        remark = f"flow {first.label.rpartition(':')[0]}".strip() + f": {counted(counts)}"
    elif folds == "array" and first.array:
        name, remark = first.array, f"array: {counted(counts)}"
    else:
        word, why = word_of(first), verdict.judge(first)[0] if kind == "failed" else first.reason
        remark = " · ".join(filter(None, (name, why)))
    if below:
        remark += f" · child jobs: {counted(children := Counter(map(kind_of, below)))}"
        counts += children
    live = [one for one in everything if not one.has_ended]
    texts = {text for one in everything for text in (one.job, one.command, one.label, one.user, one.node)}
    return Row(
        name=name,
        url=f"/{folds or 'job'}s/{quote(name, safe='')}",
        title=title,
        remark=f"{first.label} · {remark}" if first.label and folds != "flow" else remark,
        kind=kind,
        word=word,
        counts=counts,
        user=first.user,
        nodes=sorted({one.node for one in live or everything if one.node}),
        cpu_s=sum(one.cpu_s for one in everything),
        memory_bytes=sum(one.memory_bytes for one in live) if live else max(one.memory_bytes for one in everything),
        at=max(one.submitted_at or one.started_at or 0.0 for one in heads),
        searched="\n".join([name, title, *texts]).lower(),
        depth=depth,
    )


def fold(statuses: Sequence[JobStatus], user: str) -> list[Row]:
    """Return the rows of a list, the latest submission first. Only the flows of `user` have a page, so only they are folded."""
    by_id = {status.job: status for status in statuses}
    groups: dict[tuple[str, str], tuple[list[JobStatus], list[JobStatus]]] = {}
    for status in _without_superseded(statuses):
        root = _root_of(status, by_id)
        key = (
            ("flow", root.step.flow) if root.step and root.user == user else ("array", root.array) if root.array else ("", root.job)
        )
        groups.setdefault(key, ([], []))[root is not status].append(status)
    rows = [row_of(heads or below, below if heads else (), folds=folds) for (folds, _name), (heads, below) in groups.items()]
    return sorted(rows, key=lambda row: (row.at, row.name), reverse=True)


def _without_superseded(statuses: Sequence[JobStatus]) -> Iterable[JobStatus]:
    """Leave out the ended tasks of flows that have been submitted again."""
    latest = {
        (one.user, one.step.flow, one.step.name, one.index or 0): one.job
        for one in sorted(statuses, key=lambda one: one.seq)
        if one.step
    }
    current = set(latest.values())
    return (one for one in statuses if not (one.step and one.has_ended) or one.job in current)


def _parent_of(status: JobStatus) -> str:
    return status.started_by or status.parent or (status.exit or {}).get("started_by") or ""


def _root_of(status: JobStatus, by_id: Mapping[str, JobStatus]) -> JobStatus:
    seen = {status.job}  # nodes report the parents, and may report a circle
    while (parent := by_id.get(_parent_of(status))) is not None and parent.job not in seen:
        seen.add((status := parent).job)
    return status


def descendants(job: str, statuses: Iterable[JobStatus]) -> list[tuple[JobStatus, int]]:
    """Return the jobs below a job, each after its parent, with their depths from 0."""
    children: dict[str, list[JobStatus]] = {}
    for status in statuses:
        children.setdefault(_parent_of(status), []).append(status)
    found, pending = [], [(one, 0) for one in reversed(children.pop(job, []))]
    while pending:
        found.append(pending.pop())
        pending += [(one, found[-1][1] + 1) for one in reversed(children.pop(found[-1][0].job, []))]
    return found
