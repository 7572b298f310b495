"""Which node is best for a job. Pure.

Nodes that fit come first, then those whose obstacle is likely to go away soonest. Among equals the scorers decide, the first one
first. A caller chooses its scorers; it cannot choose what fits.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from xtreemos.aem.scheduling import rootless
from xtreemos.aem.scheduling.attributes import ATTRIBUTES
from xtreemos.aem.scheduling.fit import fits
from xtreemos.aem.scheduling.model import NOTHING, NodeState, Refusal, Request, Scorer
from xtreemos.foundation import gpus

_SCORE: Final = attrgetter("score")
_OF_ATTRIBUTES: Final = tuple(attribute.score for attribute in ATTRIBUTES if attribute.score is not None)


class Verdict(NamedTuple):
    """The scheduler's judgement of one node for one job."""

    node: str
    refusal: Refusal | None
    score: Sequence[float | str]
    """The lowest is the best."""


def judge(request: Request, node: NodeState, scorers: Sequence[Scorer]) -> Verdict:
    """Check and score one node. The verdict holds until the node's state changes, so a caller may keep it for `best`."""
    refusal = fits(request, node)
    scores: list[float | str] = [0 if refusal is None else refusal.obstacle]
    for score in (*_OF_ATTRIBUTES, *scorers) if _OF_ATTRIBUTES else scorers:
        scores.append(score(request, node))  # noqa: PERF401  # a comprehension is a further call, on the manager's hottest path
    return Verdict(node.name, refusal, scores)


def best(verdicts: Iterable[Verdict]) -> Verdict:
    """Return the verdict that `rank` would put first."""
    return min(verdicts, key=_SCORE)


def rank(request: Request, nodes: Iterable[NodeState], scorers: Sequence[Scorer], avoid: Collection[str] = ()) -> list[Verdict]:
    """Return a verdict for each node, the best first; equal ones keep their order. The nodes in `avoid` come last, also if only they fit."""
    ranked = sorted((judge(request, node, scorers) for node in nodes), key=_SCORE)
    return sorted(ranked, key=lambda verdict: verdict.node in avoid) if avoid else ranked


def deciding_scorer(first: Verdict, second: Verdict, scorers: Sequence[Scorer]) -> str | None:
    """Return the name of the scorer or attribute that puts one node before another that fits; None if their scores do not."""
    names = [attribute.name for attribute in ATTRIBUTES if attribute.score is not None] + [scorer.__name__ for scorer in scorers]
    if min(second, first, key=_SCORE) is second:
        return None
    return next((name for name, ours, theirs in zip(names, first.score[1:], second.score[1:], strict=True) if ours != theirs), None)


def books_its_gpus(request: Request, node: NodeState) -> float:
    """Prefer the nodes that give a job cards of its own. One of an earlier release shows all its cards to every job."""
    return request.resources.gpus > 0 and gpus.CARDS not in node.facts


def full_node_for_shared_files(request: Request, node: NodeState) -> float:
    """Prefer the nodes that can use a group's files. It is no condition: a node without root can use the user's own and public ones."""
    return request.uses_shared_files and rootless.LEVEL in node.facts


def most_room_for_expected_needs(request: Request, node: NodeState) -> float:
    """Prefer the nodes that have the expected memory and cores free, and of the others the one that lacks least. Memory counts first.

    A job's limits fit beside the expected needs of others in any case, so they count here, too.
    """
    need = request.expected
    if node.expected.memory_bytes or node.expected.cpus:
        need += request.resources
    if need is NOTHING:
        return 0
    memory_bytes = need.memory_bytes and max(0, node.used.memory_bytes + need.memory_bytes - node.capacity.memory_bytes)
    cpus = need.cpus and max(0.0, node.used.cpus + need.cpus - node.cores)
    return memory_bytes + cpus


def at_the_own_site(request: Request, node: NodeState) -> float:
    """Prefer the caller's site. A site that stores the job's large files is as good."""
    return node.is_remote and (request.data is None or node.facts.get("site") not in request.data.sites)


def at_the_site_of_its_data(request: Request, node: NodeState) -> float:
    """Prefer the sites that store the job's large files."""
    return request.data is not None and bool(request.data.sites) and node.facts.get("site") not in request.data.sites


def stores_its_data(request: Request, node: NodeState) -> float:
    """Prefer the nodes that store the job's large files. It comes after the load, because reading within a site is cheap."""
    return request.data is not None and node.name not in request.data.nodes


def least_room_left(request: Request, node: NodeState) -> float:
    """Pack the jobs that book resources, so that whole nodes stay free. Once a node has a job for each core, the load decides."""
    if not request.books:
        return 0
    left = node.cores - max(node.used.cpus + (request.resources.cpus or 1), node.used.slots + 1)
    return left if left >= 0 else math.inf


def fewest_jobs_per_core(_request: Request, node: NodeState) -> float:
    """Prefer the node on which a job is likely to run fastest."""
    return node.used.slots / max(node.cores, 0.1)


def most_free_slots(_request: Request, node: NodeState) -> float:
    """Prefer the node that can take most further jobs."""
    return node.used.slots - node.capacity.slots


def most_free_cores(_request: Request, node: NodeState) -> float:
    """Prefer the node with the most cores that are not booked."""
    return node.used.cpus - node.capacity.cpus


def by_name(_request: Request, node: NodeState) -> str:
    """Break ties in the same way everywhere."""
    return node.name
