"""Detached parallel jobs, as far as the manager knows them. Pure.

Such a job is a *driver*, which runs `xos run --nodes` and so has the parts as its foreground children. The manager keeps the driver
in the queue until enough nodes have room for a part. The driver's agent has the last word, and reports how the parts ended
(`PartsEnd`): the driver's exit code cannot tell a failed node from a failed program.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from typing import Any, Final, NamedTuple

import msgspec

from xtreemos.aem import gpu_use
from xtreemos.aem.detached.model import NAME_CHARS_MAX, PartsEnd, State
from xtreemos.aem.detached_options import Parts
from xtreemos.aem.manager.state.node_index import NodeTable, general
from xtreemos.aem.manager.state.placement import Job, Kept, NodeView, full_nodes, with_claims
from xtreemos.aem.recovery.timeouts import SAFE_S
from xtreemos.aem.scheduling.fit import explain, fits, has_subleases
from xtreemos.aem.scheduling.model import Obstacle, Refusal, Request
from xtreemos.aem.scheduling.queue import Waiting
from xtreemos.aem.scheduling.rank import Verdict
from xtreemos.aem.status import usage_of
from xtreemos.foundation import releases

BOOKING_S: Final = 3.0
"""The memory that a job's parts book shows in the reports of their nodes about so long after they have started."""


def part_verdicts(job: Job, nodes: Mapping[str, NodeView], kept: Kept) -> list[Verdict]:
    """Return whether each node can start a part now, without the nodes that have refused a foreground job. `kept`: see `choose`."""
    request, refusing = job.part, job.refused_by if job.is_foreground else ()
    verdicts = [node.verdict(request) for name, node in nodes.items() if name not in refusing]
    if job.avoided:
        verdicts = [_avoided(job, one) if one.node in job.avoided else one for one in verdicts]
    return with_claims(request, verdicts, nodes, kept)


def _avoided(job: Job, verdict: Verdict) -> Verdict:
    refusal = Refusal(Obstacle.CLOSED, job.avoided[verdict.node].removeprefix("it "))
    return verdict if verdict.refusal and verdict.refusal.is_permanent else Verdict(verdict.node, refusal, [Obstacle.CLOSED])


def too_few(job: Job, parts: Parts, nodes: Mapping[str, NodeView], kept: Kept, *, elsewhere: int) -> Waiting | None:
    """Return why a parallel job has to wait, or None if enough of the live `nodes` can start a part now.

    `kept`: see `choose`. `elsewhere`: see `Slices.room_elsewhere`.
    """
    verdicts = part_verdicts(job, nodes, kept)
    if (missing := parts.count - elsewhere - sum(one.refusal is None for one in verdicts)) <= 0:
        return _unfenced(job, nodes) if elsewhere and job.row.retry else None
    return Waiting(functools.partial(why_too_few, parts.count, elsewhere, verdicts), functools.partial(_awaited, missing, verdicts))


class _Count(NamedTuple):
    free: int
    """No more nodes than these can start a part now."""
    full: AbstractSet[str]
    kept: Kept
    """The key has its `id`, which no other object may get meanwhile."""


class Shortage:
    """Tells quickly that a large fabric has too few nodes for a job. On a busy grid that is true of most waiting jobs at every pass.

    Jobs whose parts have the same size share one count, until a node changes.
    """

    def __init__(self, table: NodeTable) -> None:
        self._table = table
        self._counts: dict[tuple[Request, int], _Count] = {}
        self._version = -1

    def forget(self) -> None:
        """Count anew, because the claims may have changed."""
        self._counts = {}

    def awaited(self, part: Request, wanted: int, kept: Kept) -> AbstractSet[str] | None:
        """Return `Waiting.nodes` if certainly fewer than `wanted` nodes can start a part now; else None."""
        if (version := self._table.update()) != self._version:
            self._version, self._counts = version, {}
        request = general(part)
        if (count := self._counts.get(key := (request, id(kept) if kept else 0))) is None:
            count = self._counts[key] = self._count(request, kept)
        if count.free >= wanted:
            return None
        return count.full if count.free + len(count.full) >= wanted else frozenset()

    def _count(self, request: Request, kept: Kept) -> _Count:
        sieve, nodes = self._table.sieve(request), self._table.nodes

        def is_kept(name: str) -> bool:
            refusal = fits(request, kept[name].state_of(nodes[name]))
            return refusal is not None and refusal.obstacle is Obstacle.FULL

        claimed = (name for name in sieve.hopeful.of if name in kept)
        taken = {name for name in claimed if nodes[name].cached((request, kept[name].key), functools.partial(is_kept, name))}
        return _Count(len(sieve.hopeful.of) - len(taken), sieve.full.keys() | taken, kept)


def _unfenced(job: Job, nodes: Mapping[str, NodeView]) -> Waiting | None:
    """Keep a job waiting if its driver might get a node that gives no subleases to parts: two attempts could run at once."""
    fitting = (node for node in nodes.values() if node.verdict(job.request).refusal is None)
    if old := [node.name for node in fitting if not has_subleases(node.facts)]:
        return Waiting(functools.partial(why_too_old, min(old)))
    return None


def why_too_old(node: str) -> str:
    """Return the reason of a job that waits because a node has no subleases."""
    return f"waiting: a job with --retry or --checkpoint-every that spans sites needs release {releases.Feature.SPANNING_JOBS.since} on {node}"


def anchor_silence_s(job: Job | None, attempt: int, nodes: Mapping[str, NodeView], now_s: float) -> float | None:
    """Return an entry of `ReportReply.anchors`: for how long the node of an attempt has been silent, or None if the attempt is over."""
    if job is None or job.row.state is State.HANDED or (job.row.guest is not None and attempt > job.row.attempt):
        return 0.0  # another site's manager knows
    row = job.row
    if row.attempt != attempt or row.state is State.ENDED or (node := nodes.get(row.node or row.left_on)) is None:
        return None
    if row.state is State.QUEUED and job.parts is not None:  # its parts may hold the room that the next attempt waits for
        refusals = (one.verdict(job.part).refusal for one in nodes.values() if one.is_fresh(now_s) and not one.member)
        if sum(refusal is None or refusal.is_busy for refusal in refusals) >= job.parts.count:
            return None
    return now_s - node.last_s


def may_have_strays(lost_s: float, nodes: Iterable[NodeView], now_s: float) -> bool:
    """Tell whether children of an attempt that was lost at `lost_s` may still act: a node has not reported since, and has its lease."""
    return any(node.reported and now_s - SAFE_S < node.last_s < lost_s for node in nodes)


def _awaited(missing: int, verdicts: list[Verdict]) -> frozenset[str]:
    full = full_nodes(verdicts)
    return full if len(full) >= missing else frozenset()


def why_too_few(count: int, elsewhere: int, verdicts: list[Verdict]) -> str:
    """Return the reason of a job of `count` parts, by its `part_verdicts`."""
    misfits = {one.node: one.refusal for one in verdicts if one.refusal is not None}
    reasons = explain((node, f"it {why.reason}") for node, why in misfits.items() if why.obstacle is not Obstacle.NOT_MATCHING)
    line = f"waiting: the job wants {count} nodes at once, and {len(verdicts) - len(misfits) + elsewhere} can take it now"
    return f"{line} ({reasons})" if reasons else line


def with_parts(record: dict[str, Any] | None, end: PartsEnd | None) -> dict[str, Any] | None:
    """Return the exit record of a driver with the nodes and the usage of its parts, and with the limit that ended one of them."""
    if record is None or end is None:
        return record
    return record | {
        "user_s": end.user_s,
        "system_s": end.system_s,
        "rss_bytes_max": max(end.rss_bytes_max, usage_of(record)[1]),
        "reason": record.get("reason") or end.reason[:NAME_CHARS_MAX] or None,
        "parts": end.where[:NAME_CHARS_MAX],
        **({gpu_use.FIELD: msgspec.to_builtins(end.gpu_use)} if end.gpu_use else {}),
    }
