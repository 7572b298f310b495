"""The lists of jobs and nodes that several pages show, as snapshots."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from xtreemos.aem.agent.commands.listings import is_own_transfer
from xtreemos.aem.discovery.attendance import Absent
from xtreemos.aem.discovery.nodes import Candidate
from xtreemos.aem.status import JobStatus
from xtreemos.console import jobrows
from xtreemos.console.session import Session

DAY_S: Final = 24 * 3600.0
LARGE_LIST_JOBS: Final = 1000


@dataclass(frozen=True, slots=True)
class JobList:
    """Jobs and their rows. `absent` are the nodes whose jobs may be missing."""

    statuses: Sequence[JobStatus]
    rows: Sequence[jobrows.Row]
    counts: dict[str, int]
    absent: Absent


def counts_of(rows: Iterable[jobrows.Row]) -> dict[str, int]:
    """Return the number of jobs of each kind."""
    counts = dict.fromkeys(jobrows.KINDS, 0)
    for row in rows:
        for kind, count in row.counts.items():
            counts[kind] += count
    return counts


async def jobs_of(session: Session, *, days: int = 7, all_users: bool = False) -> JobList:
    """Return the live jobs, and those that have ended within `days`."""

    async def fetch() -> JobList:
        asked = {"ended_since": time.time() - days * DAY_S, "all_users": all_users}
        statuses, absent = await session.agent.rows(JobStatus, "jobs.list", asked)
        statuses = [one for one in statuses if all_users or not is_own_transfer(one)]
        rows = await asyncio.to_thread(lambda: jobrows.by_urgency(jobrows.fold(statuses, session.who.user), time.time()))
        return JobList(statuses, rows, counts_of(rows), msgspec.convert(absent, Absent))

    return await session.snapshots.get(("jobs", days, all_users), fetch, lambda jobs: len(jobs.statuses) > LARGE_LIST_JOBS)


async def nodes_of(session: Session) -> tuple[list[Candidate], Absent]:
    """Return the nodes that answer, sorted by name, and the others."""

    async def fetch() -> tuple[list[Candidate], Absent]:
        nodes, absent = await session.agent.rows(Candidate, "jobs.nodes")
        return sorted(nodes, key=lambda one: one.node), msgspec.convert(absent, Absent)

    return await session.snapshots.get("nodes", fetch)
