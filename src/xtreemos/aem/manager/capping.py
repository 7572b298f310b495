"""Keeps a job in the queue while it would exceed a cap of its member or of a group (`scheduling/caps.py`). Pure.

Such a job waits for no node, so no room is kept or freed for it.
"""

from __future__ import annotations

from xtreemos.aem.manager.placement import Job
from xtreemos.aem.scheduling import caps
from xtreemos.aem.scheduling.fairshare import Accounts
from xtreemos.aem.scheduling.model import Resources
from xtreemos.names import member_of


def _wanted(job: Job) -> Resources:
    """A personal node is its member's own, and the cores of a reservation count from its start."""
    if job.request.node and member_of(job.request.node):
        return Resources()
    wanted = caps.of_parts(job.part.resources, job.width)
    return wanted - Resources(wanted.cpus) if job.request.reservation else wanted


def why_never(job: Job, accounts: Accounts) -> str:
    """Return why a job exceeds a cap by itself; "" if it does not."""
    own = accounts.caps(job.user)
    return caps.why_never(own, _wanted(job)) if own else ""


def why_waiting(job: Job, accounts: Accounts) -> str:
    """Return why a job waits for a cap; "" if it does not."""
    if not (own := accounts.caps(job.user)):
        return ""
    if why := caps.why_never(own, wanted := _wanted(job)):
        return f"{why}; it starts only if an administrator raises the cap again"
    if depth := job.request.depth:
        own = tuple(caps.for_depth(one, depth, accounts.depths(one.holder)) for one in own)
    return caps.why_not_now(own, accounts.counted, wanted)
