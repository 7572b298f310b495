"""Gap filling: lets jobs with checkpoints fill any gap before a large job, and preempts them in time. Pure.

Such a *filler* counts as ending at once (`aem/manager/scheduling/forecast.py`), so it does not delay the large job's start. Its node is asked
to preempt it shortly before that start, or as soon as only fillers are in the way. Whether a job can be preempted shows only then.
A filler that cannot be preempted continues as an ordinary job, since a kill would repeat its work and its side effects. Its user
then fills no gaps for a week.

The log says which attempts are fillers (`Row.fills`). A new manager learns the rest from the nodes' reports.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from xtreemos.aem.manager.scheduling.backfill import Claims, Nodes
from xtreemos.aem.manager.state.placement import Job, NodeView
from xtreemos.aem.scheduling.model import NOTHING

GAP_S: Final = 600.0
"""A filler must be able to run for so long, and for as long again as it needs to leave."""
LEAVE_S: Final = 90.0
LEAVE_SAVES: Final = 6
"""A filler has LEAVE_S and so many times the duration of its save to leave. By then its node has given up (`checkpoint.preemption`)."""
BARRED_S: Final = 7 * 86400.0
"""A user whose filler has not left fills no gap for so long."""


class Leaver(NamedTuple):
    """A filler that is to leave its node for a job of `user`."""

    job: Job
    user: str
    is_overdue: bool


class GapFilling:
    """Tracks the fillers of one VO, and decides when they are preempted."""

    def __init__(self, claims: Claims, preempt_s: Callable[[], float | None]) -> None:
        self._claims, self._preempt_s = claims, preempt_s
        self._nodes: dict[str, NodeView] = {}
        """Those that have fillers."""
        self._save_s: WeakKeyDictionary[Job, float] = WeakKeyDictionary()
        """The latest offer for each job that has been a filler."""
        self._barred_s: dict[str, float] = {}  # by user, until when
        self._asked_s: dict[tuple[Job, int], float] = {}  # by attempt, since when

    def _leave_s(self, job: Job) -> float:
        return LEAVE_S + LEAVE_SAVES * self._save_s.get(job, 0.0)

    def least_gap_s(self, job: Job, now_s: float) -> float:
        """Return the shortest gap that a job may fill."""
        return math.inf if now_s < self._barred_s.get(job.user, now_s) else GAP_S + 2 * self._leave_s(job)

    def fillers(self) -> Iterator[tuple[Job, NodeView]]:
        """Yield one filler of each node that has any."""
        return ((job, node) for node in self._nodes.values() if (job := next(_fillers_on(node), None)))

    def reported(self, node: NodeView, offers: Mapping[Job, float]) -> list[Job]:
        """Take `checkpoint_preemption.offers_of` a node, and return the jobs that it is to preempt."""
        if not (here := list(_fillers_on(node))):
            self._nodes.pop(node.name, None)
            return []
        self._nodes[node.name] = node
        self._save_s.update({job: offers[job] for job in here if job in offers})
        return [job for job in here if (job, job.row.attempt) in self._asked_s]

    def forget_node(self, name: str) -> None:
        """Forget a removed node, which sends no last report."""
        self._nodes.pop(name, None)

    def review(self, nodes: Nodes, now_s: float) -> list[Leaver]:
        """Return the fillers that have to leave now. A filler runs on if no job waits any more, or if preemption was switched off."""
        found, asked_s = [], dict[tuple[Job, int], float]()
        for node in (node for name, node in self._nodes.items() if name in nodes and self._preempt_s()):
            if (claim := self._claims.on(node.name)) is None or not claim.is_timed:
                continue
            staying = NOTHING
            for job in _fillers_on(node):  # the oldest may stay, as far as the large job fits beside them
                if claim.fits_beside(node, staying + job.booked):
                    staying += job.booked
                elif (key := (job, job.row.attempt)) in self._asked_s or claim.start_s - now_s <= self._leave_s(job):
                    asked_s[key] = self._asked_s.get(key, now_s)
                    if is_overdue := now_s - asked_s[key] >= self._leave_s(job):
                        self._barred_s[job.user] = now_s + BARRED_S
                    found.append(Leaver(job, claim.job.user, is_overdue))
        self._asked_s = asked_s
        return found


def _fillers_on(node: NodeView) -> Iterator[Job]:
    return (job for job in node.jobs.values() if job.row.fills)
