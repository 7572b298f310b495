"""What the manager tells a pool of machines (`node/pools`): how many further machines jobs wait for, and how its machines are used. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from xtreemos.aem.detached.model import Capacity
from xtreemos.aem.manager.state.placement import Job, NodeView
from xtreemos.aem.scheduling.model import NOTHING, Resources
from xtreemos.aem.scheduling.wire import ReportedLedger
from xtreemos.foundation import query
from xtreemos.foundation.values import attested_attributes
from xtreemos.foundation.values.attested_attributes import Attested

ASKED_S: Final = 10.0
"""A request to leave ends so long after the pool has last repeated it."""
REFUSED_S: Final = 5.0
"""A job that waits beside enough idle machines of a pool gains nothing by a further one. After this time that is remembered."""
IGNORED_S: Final = 3600.0
"""Such a job counts again after this time, because rules and programs change."""
LIGHT_PART: Final = 2
"""A machine is nearly idle if its jobs need at most this fraction of its cores."""


class Shape(msgspec.Struct, frozen=True):
    """An empty machine of a pool."""

    capacity: Capacity
    facts: dict[str, Any]


class Question(msgspec.Struct, frozen=True, kw_only=True):
    """`machines` are the pool's nodes, and those in `leaving` are asked to leave."""

    pool: str
    machines: list[str] = []
    leaving: list[str] = []
    shape: Shape | None = None
    attested: Attested = Attested()
    machines_max: int = 1
    empties: bool = True
    """Whether the pool empties machines that are nearly idle."""


class Use(msgspec.Struct, frozen=True):
    """`is_dispensable`: the machine is nearly idle, and its jobs fit on other nodes. `is_closed`: it takes no jobs."""

    jobs: int
    is_idle: bool
    is_dispensable: bool = False
    is_closed: bool = False


class Survey(msgspec.Struct, frozen=True):
    """`uses` has the machines that report. `shape` is that of an idle one, or of any if the question had none."""

    wanted: int
    uses: dict[str, Use]
    shape: Shape | None = None


def _has_only_jobs(node: NodeView) -> bool:
    """Tell whether nothing but this manager's detached jobs uses a node."""
    ledger = node.capacity.ledger
    return not (node.parts or node.turns or node.book or node.capacity.foreground or (ledger and ledger.used.slots))


def _is_idle(node: NodeView) -> bool:
    return not node.jobs and _has_only_jobs(node)


def _cores(jobs: Iterable[Job]) -> float:
    """A job that books no core may well use one."""
    return sum(job.booked.cpus or 1.0 for job in jobs)


def _shape_of(node: NodeView) -> Shape:
    size = node.size()
    ledger = ReportedLedger(node.state().cores, size)
    return Shape(Capacity(size.slots, size.cpus, size.memory_bytes, ledger=ledger), node.facts)


def _part_of(booking: Resources, size: Resources) -> float:
    """Return the part of a machine that one job takes, if the machine runs only such jobs."""
    sizes = zip(
        (booking.cpus, booking.memory_bytes, booking.slots, booking.gpus),
        (size.cpus, size.memory_bytes, size.slots, size.gpus),
        strict=True,
    )
    return 1 / max(1, min((int(whole / each + 1e-6) for each, whole in sizes if each), default=1))


def _fits_elsewhere(node: NodeView, others: Sequence[NodeView]) -> bool:
    """Tell whether all jobs of a node find room and an unused core on the other nodes."""
    added = dict[str, tuple[Resources, float]]()

    def takes(other: NodeView, job: Job) -> bool:
        booked, cores = added.get(other.name, (NOTHING, 0.0))
        if other.verdict(job.request, extra=booked).refusal is not None:
            return False
        state = other.state()
        if _cores(other.jobs.values()) + (state.used.slots - len(other.jobs)) + cores + _cores([job]) > state.cores:
            return False
        added[other.name] = booked + job.booked, cores + _cores([job])
        return True

    return all(job.parts is None and any(takes(other, job) for other in others) for job in node.jobs.values())


class PoolDemand:
    """`lines` returns the lines of the queue whose jobs wait only for a node."""

    def __init__(self, lines: Callable[[], Iterable[Sequence[Job]]]) -> None:
        self._lines = lines
        self._leaving: dict[str, tuple[float, list[str]]] = {}
        """By pool: until when these machines are asked to leave."""
        self._refused: dict[str, dict[str, float]] = {}
        """By pool and job: since when the job has waited beside an idle machine."""

    def is_to_leave(self, name: str, now_s: float) -> bool:
        """Return `ReportReply.leave` for a node."""
        return bool(self._leaving) and any(now_s < until_s and name in names for until_s, names in self._leaving.values())

    def survey(self, asked: Question, live: Mapping[str, NodeView], now_s: float) -> Survey:
        """Answer a pool, and take its requests to leave."""
        self._leaving.pop(asked.pool, None)
        if asked.leaving:
            self._leaving[asked.pool] = now_s + ASKED_S, asked.leaving
        own = [live[name] for name in asked.machines if name in live and live[name].facts]
        taking = [node for node in own if node.state().is_open]
        idle = {node.name: node for node in taking if _is_idle(node)}
        staying = [node for node in live.values() if node.name not in asked.leaving and node.name not in idle]
        model = next(iter(idle.values() if idle or asked.shape else taking), None)
        wanted = self._wanted(asked, asked.shape, len(idle), now_s) if asked.shape else 0
        uses, may_empty = {}, asked.empties and not wanted
        for node in sorted(own, key=lambda one: _cores(one.jobs.values())):
            is_light = (
                node.jobs
                and node.name not in asked.leaving
                and _has_only_jobs(node)
                and _cores(node.jobs.values()) * LIGHT_PART <= node.state().cores
            )
            is_dispensable = bool(may_empty and is_light) and _fits_elsewhere(node, [one for one in staying if one is not node])
            may_empty &= not is_dispensable  # the same room cannot take the jobs of two machines
            jobs = len(node.jobs) + sum(one.slots for one in node.capacity.foreground.values())
            uses[node.name] = Use(jobs, _is_idle(node), is_dispensable, not node.state().is_open)
        return Survey(wanted, uses, None if model is None else _shape_of(model))

    def _wanted(self, asked: Question, shape: Shape, idle_count: int, now_s: float) -> int:
        empty = _empty_machine(asked, shape)
        before, refused, machines = self._refused.get(asked.pool, {}), {}, 0.0
        for line in self._lines():
            job = line[0]
            if empty.verdict(job.part).refusal is not None:
                continue
            waited_s, count = now_s - before.get(job.row.job, now_s), job.parts.count if job.parts else 1
            if waited_s < IGNORED_S and (waited_s >= REFUSED_S or idle_count >= min(count, asked.machines_max)):
                refused[job.row.job] = now_s - waited_s
            elif job.parts:
                machines += max(0, count - idle_count)
            else:
                machines += len(line) * _part_of(empty.booking(job.part), empty.size())
        self._refused[asked.pool] = refused
        return math.ceil(machines - 1e-6)


def _empty_machine(asked: Question, shape: Shape) -> NodeView:
    name = f"{asked.pool}-0"
    return NodeView(
        name,
        reported=True,
        capacity=shape.capacity,
        facts=attested_attributes.over(shape.facts, name, asked.attested),
        matches=lambda where, facts: attested_attributes.may_match(query.parse(where), facts),
        allows=lambda where: attested_attributes.allows(query.parse(where), name, asked.attested),
    )
