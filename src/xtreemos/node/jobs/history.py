"""Jobs that have ended, as a node lists them: their statuses, out of its store, which keeps them for a week."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Any

import msgspec

from xtreemos.aem.manager.model import Cause
from xtreemos.aem.status import OF_NODE, JobStatus, usage_of
from xtreemos.foundation.jobd.reasons import REASON_SITE
from xtreemos.node.jobs.detached.nodestore import Attempt

ROWS_MAX = 2000
"""Of one answer: the latest. They must fit one frame."""


class Known(msgspec.Struct):
    """The parameter of `job.list` with the jobs whose ends the caller has from the manager."""

    known: frozenset[str] = frozenset()


def rows(ended: Iterable[Attempt], node: str, live: Container[str]) -> list[JobStatus]:
    """Return the statuses of ended attempts, oldest first, but for those that are listed as `live` (their keys) all the same, or have moved."""
    return [_row(one, node) for one in ended if f"{one.job}.{one.attempt}" not in live and "moved" not in (one.exit or {})][::-1]


def _row(one: Attempt, node: str) -> JobStatus:
    record: dict[str, Any] = one.exit or {"code": None, "signal": None, "reason": one.reason or one.cause, "ended_at": one.ended_at}
    if not one.exit and one.cause == Cause.KILLED:
        record["cause"] = one.cause
    if one.reason == REASON_SITE:  # xosd restarts with its site, so the exit record may lack this
        record = record | {"reason": one.reason}
    cpu_s, memory_bytes = usage_of(record)
    status = JobStatus(
        job=one.job,
        attempt=one.attempt,
        user=one.user,
        vo=one.vo,
        node=node,
        state="ended" if one.origin == "sub" else "exited",
        command=one.name,
        started_at=record.get("started_at") or one.started_at or one.accepted_at,
        detached=one.origin == "sub",
        exit=record,
        cpu_s=cpu_s,
        memory_bytes=memory_bytes,
        reported=OF_NODE,
    )
    if "part_of" in record:
        status = status.having(part=record["part"], part_of=record["part_of"])
    return status.having(parent=one.started_by) if one.started_by else status
