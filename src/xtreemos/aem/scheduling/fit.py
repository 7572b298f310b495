"""Whether a node can run a job now: the one answer for agent, manager, parallel jobs, futures, migration and the node itself. Pure.

Callers differ only in how recent their `NodeState` is. The node calls `fits` with its own ledger, and so has the last word.
Model: Nomad, scheduler/feasible.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from xtreemos.aem.scheduling.attributes import ATTRIBUTES
from xtreemos.aem.scheduling.cards import check_free_cards, check_has_cards
from xtreemos.aem.scheduling.lookahead import check_hours
from xtreemos.aem.scheduling.model import (
    NOTHING,
    Check,
    NodeState,
    Obstacle,
    Refusal,
    Request,
    Resources,
    memory_text,
    why_withheld,
)
from xtreemos.aem.scheduling.pilots import check_login_node, check_pilots_suit, check_time
from xtreemos.aem.scheduling.rootless import check_rootless
from xtreemos.foundation import gpus, releases
from xtreemos.foundation.namelists import first_names
from xtreemos.names import login_node_of

BESIDE_SPARE: Final = 4
"""Extra slots for programs beside a job: a full node is exactly when somebody wants to look into a job."""
NAMES_SHOWN: Final = 3
REASONS_SHOWN: Final = 4
_ROUNDING: Final = 1e-6
_CLOSED: Final = Refusal(Obstacle.CLOSED, "takes no new jobs now")
_NO_SLOT: Final = Refusal(Obstacle.FULL, "has no free job slot")


def _check_wanted(request: Request, node: NodeState) -> Refusal | None:
    if request.node is not None and request.node not in (node.name, login_node_of(node.name) or None):
        return Refusal(Obstacle.NOT_MATCHING, f"is not {request.node}")
    if request.where and not node.matches(request.where):
        return not_matching(request.where)
    return None


def not_matching(where: str) -> Refusal:
    """Return the refusal of a node that a query excludes."""
    return Refusal(Obstacle.NOT_MATCHING, f"does not match {where!r}")


def memory_remark(node: str, wanted_bytes: int | None, usable_bytes: int) -> str:
    """Return the remark on a `--memory` that the machine has, but that is more than its jobs get; "" otherwise."""
    if not wanted_bytes or not 0 < usable_bytes < wanted_bytes:
        return ""
    return (
        f"the job can use only about {memory_text(usable_bytes)} on node {node}, which keeps the rest of its memory for its owner"
    )


def _machine_bytes(node: NodeState) -> int:
    """Return a node's memory including the owner's reserve, which `capacity` leaves out."""
    return max(node.capacity.memory_bytes, int(node.facts.get("memory", 0)))


def unbooked(node: NodeState) -> Resources:
    """Return the largest limits that a node's ledger has room for, without what jobs lend and without regard to reservations."""
    used = node.used - node.expected
    free = node.capacity - used
    memory_bytes = free.memory_bytes if used.memory_bytes else _machine_bytes(node)
    return Resources(min(free.cpus, node.cores), memory_bytes, free.slots, len(gpus.reported(node.facts)) - used.gpus)


def _check_size(request: Request, node: NodeState) -> Refusal | None:
    wanted = request.resources
    if wanted.cpus > node.cores:
        return Refusal(Obstacle.UNSUITABLE, f"has {node.cores:g} cores, {wanted.cpus:g} are wanted")
    if wanted.memory_bytes > node.capacity.memory_bytes and wanted.memory_bytes > (size_bytes := _machine_bytes(node)):
        has, wants = memory_text(size_bytes), memory_text(wanted.memory_bytes)
        if has == wants:  # `xos nodes` rounds, and a user may have copied its figure
            has = f"{size_bytes >> 20}M"
        return Refusal(Obstacle.UNSUITABLE, f"has {has} of memory, {wants} are wanted")
    return None


def _check_program(request: Request, node: NodeState) -> Refusal | None:
    if not request.unable:
        return None
    return next((Refusal(Obstacle.UNSUITABLE, reason) for name, reason in request.unable if name == node.name), None)


def has_subleases(facts: Mapping[str, object]) -> bool:
    """Tell whether a node gives subleases to the parts of detached jobs, and obeys them."""
    return releases.can(releases.of_node(facts), releases.Feature.SPANNING_JOBS)


def _check_release(request: Request, node: NodeState) -> Refusal | None:
    if request.is_preempted and not releases.can(releases.of_node(node.facts), releases.Feature.PREEMPTION):
        return Refusal(Obstacle.UNSUITABLE, "is of an earlier release, which takes no preempted jobs")
    if request.needs_sublease and node.is_remote and not has_subleases(node.facts):
        since = releases.Feature.SPANNING_JOBS.since
        return Refusal(Obstacle.UNSUITABLE, f"needs release {since} for a job with --retry or --checkpoint-every that spans sites")
    return None


def _check_open(_request: Request, node: NodeState) -> Refusal | None:
    if node.is_open:
        return None
    return Refusal(Obstacle.CLOSED, why) if (why := why_withheld(node.facts) or node.closed) else _CLOSED


def _borrowable(request: Request, node: NodeState) -> Resources:
    """Return what shallower jobs lend to a job: all their slots, and the cores and memory of those of the same user."""
    lent = sum(node.lent[: request.depth], NOTHING)
    for user, by_depth in node.lent_by_user.items():
        if request.user and user != request.user:
            withheld = sum(by_depth[: request.depth], NOTHING)
            lent -= Resources(withheld.cpus, withheld.memory_bytes)
    return lent


def _check_ledger(request: Request, node: NodeState) -> Refusal | None:
    """Check the sums. A job may use what shallower jobs lend: they may be waiting for this very job, which has inherited their limits."""
    wanted, capacity, used = request.resources, node.capacity, node.used
    if request.is_beside:
        return _NO_SLOT if used.slots >= capacity.slots + BESIDE_SPARE else None
    if request.depth and node.lent:
        used -= _borrowable(request, node)
    if wanted.cpus or wanted.memory_bytes:
        used -= node.expected
    if wanted.slots and used.slots + wanted.slots > capacity.slots:
        return Refusal(Obstacle.FULL, node.closed) if node.closed else _NO_SLOT
    if wanted.cpus and used.cpus + wanted.cpus > capacity.cpus + _ROUNDING and not request.reservation:
        of = f"cores of {capacity.cpus:g} with overbooking" if capacity.cpus > node.cores else f"of its {capacity.cpus:g} cores"
        return Refusal(Obstacle.FULL, f"has booked {used.cpus:g} {of}, {wanted.cpus:g} more are wanted")
    # A job that asks for the whole machine, as `xos nodes` shows it, books all that is not the owner's reserve.
    if wanted.memory_bytes and used.memory_bytes + min(wanted.memory_bytes, capacity.memory_bytes) > capacity.memory_bytes:
        if node.reservations is not None and node.reservations.has_memory_for(request):
            return None  # the reservation is a promise, also if an earlier job has lasted longer than expected
        booked = f"{memory_text(used.memory_bytes)} of its {memory_text(capacity.memory_bytes)} of memory"
        return Refusal(Obstacle.FULL, f"has booked {booked}, {memory_text(wanted.memory_bytes)} more are wanted")
    return None


def _check_expected(request: Request, node: NodeState) -> Refusal | None:
    """An expected need is a guess, so it makes a job wait only for bookings that will end, never for a service or a foreground job."""
    if request.expected is NOTHING or request.is_overdue:
        return None
    need = request.expected_on(node.cores, node.capacity.memory_bytes)
    need = Resources(need.cpus if node.ending.cpus > _ROUNDING else 0.0, need.memory_bytes if node.ending.memory_bytes > 0 else 0)
    refusal = _check_ledger(request._replace(resources=need), node._replace(expected=NOTHING))
    return refusal and refusal._replace(reason=refusal.reason.replace("are wanted", "are expected"))


def _check_resident(request: Request, node: NodeState) -> Refusal | None:
    if request.resident_bytes is None or (free := int(node.facts.get("memory_free", 0))) > request.resident_bytes:
        return None
    return Refusal(
        Obstacle.FULL, f"has {memory_text(free)} of memory available, the job uses {memory_text(request.resident_bytes)}"
    )


def _check_reservations(request: Request, node: NodeState) -> Refusal | None:
    if node.reservations is None or request.is_beside or not (reason := node.reservations.why_reserved(request)):
        return None
    return Refusal(Obstacle.RESERVED, reason)


CHECKS: Final[tuple[Check, ...]] = (
    _check_wanted,
    check_pilots_suit,
    _check_size,
    check_has_cards,
    _check_program,
    _check_release,
    check_rootless,
    *(attribute.check for attribute in ATTRIBUTES if attribute.check is not None),
    check_time,
    check_hours,
    _check_open,
    check_login_node,
    check_free_cards,
    _check_ledger,
    _check_expected,
    _check_resident,
    _check_reservations,
)
"""Lasting obstacles come first, so that no job waits for a node that could never run it."""


def fits(request: Request, node: NodeState) -> Refusal | None:
    """Return why a node cannot run a job now, or None if it can."""
    for check in CHECKS:
        if (refusal := check(request, node)) is not None:
            return refusal
    return None


def explain(reasons: Iterable[tuple[str, str]]) -> str:
    """Join (node, reason) pairs into one line of bounded length, in which nodes with the same reason stand together."""
    groups: dict[str, list[str]] = {}
    for node, reason in reasons:
        groups.setdefault(reason, []).append(node)
    rows = list(groups.items())
    parts = [f"{names_text(nodes)}: {reason}" for reason, nodes in rows[:REASONS_SHOWN]]
    if others := [node for _reason, nodes in rows[REASONS_SHOWN:] for node in nodes]:
        parts.append(f"{names_text(others)}: other reasons")
    return "; ".join(parts)


def names_text(nodes: Sequence[str]) -> str:
    """Return the first few names, and how many more there are."""
    return first_names(nodes, NAMES_SHOWN)
