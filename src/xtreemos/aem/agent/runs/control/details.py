"""The details of a job that only its node has: usage over time, events, and the end of its standard error."""

from __future__ import annotations

import asyncio
from typing import Final

import msgspec

from xtreemos.aem.discovery.nodes import NodePool
from xtreemos.aem.scheduling.explanation import ahead_of
from xtreemos.aem.scheduling.rank import most_free_cores, most_free_slots
from xtreemos.aem.status import JobStatus, has_lost_data
from xtreemos.aem.usage_samples import Notice, UsageHistory
from xtreemos.errors import XosError
from xtreemos.fabric.roundtrip import CONNECT_TRIPS, UPLINK

ASK_S: Final = 5.0
_BY_ROOM: Final = ("", most_free_slots.__name__, most_free_cores.__name__)


class Asked(msgspec.Struct, frozen=True):
    """The placement that a job's user asked for: `--node` and `--on`."""

    node: str | None = None
    where: str | None = None


class JobDetails(msgspec.Struct, frozen=True):
    """A node's answer to `job.stat`."""

    trail: UsageHistory = msgspec.field(default_factory=UsageHistory)
    stderr: str = ""
    asked: Asked | None = None
    notices: tuple[Notice, ...] = ()
    unknown: str | None = None
    """Why there is no answer, in which case the other fields are empty."""


async def details_of(pool: NodePool, status: JobStatus, *, trail: bool) -> JobDetails:
    """Ask the node on which a job runs, or last ran. Without `trail` the node omits usage and events."""
    node = status.node or (status.before[-1].node if status.before else "")
    if not node:
        return JobDetails()
    if status.state == "away" or (status.outcome == "lost" and not status.parts and not has_lost_data(status.exit or {})):
        return JobDetails(unknown=f"it was lost with node {node}" if status.has_ended else f"node {node} does not answer")
    try:
        async with asyncio.timeout(UPLINK.allow(ASK_S, CONNECT_TRIPS)):  # includes the time to connect
            return msgspec.convert(await pool.call(node, "job.stat", {"job": status.job, "trail": trail}), JobDetails)
    except TimeoutError:
        return JobDetails(unknown=f"node {node} does not answer")
    except XosError as error:
        return JobDetails(unknown=f"node {node}: {error.message}")
    except msgspec.ValidationError as error:
        return JobDetails(unknown=f"node {node} sent a malformed answer: {error}")


def why_there(status: JobStatus, details: JobDetails) -> str:
    """Say why a job runs or ran on its node, "" if nobody knows any more."""
    among, asked = status.among, details.asked
    if not status.node:
        return ""
    if (among or 0) > 1 and status.won_by is not None and status.won_by[0] not in _BY_ROOM:
        return ahead_of(status.won_by[1], status.won_by[0])
    if among is not None:
        return {0: "you named it", 1: "no other node fitted and had room"}.get(
            among, f"it had the most room of {among} nodes that fitted"
        )
    if status.moves:
        return "it has moved there"
    if asked is None or status.detached:
        return ""
    return "you named it" if asked.node else "it was the least busy node" + (f" with {asked.where}" if asked.where else "")
