"""The leases of foreground jobs and parts that may be replaced. `Fencing` freezes such a job when either of two leases expires.

- A job with `retry` has a lease from its agent, which lasts FENCE_S from the agent's last message. After an expiry only a new
  attachment renews it: the old connection may still deliver messages from before the agent started another attempt.
- A descendant of a detached job with `retry` shares the lease of that attempt, its *anchor*, as the job manager reports it.

A descendant whose anchor is over is killed, with or without a lease. It would otherwise keep its cores until `orphans` ends it.
"""

from __future__ import annotations

import asyncio
import logging
import math
import signal
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from xtreemos.aem.manager.model import ANCHORS_MAX, LEASE_S
from xtreemos.aem.manager.silence import RETRY_S_MAX
from xtreemos.fabric.rpc import Peer
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.jobd.reasons import REASON_FENCED, REASON_ORPHANED
from xtreemos.node.component import Component
from xtreemos.node.jobs.fencing import Fencing, Key
from xtreemos.node.jobs.hooks import JobHook
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.orphans import FENCE_S
from xtreemos.node.jobs.running import Running

log = logging.getLogger(__name__)

LOOK_S: Final = 0.5


@dataclass(slots=True)
class _Leases:
    """The ends of one attempt's leases, by the boot clock."""

    running: Running
    agent_s: float
    anchor_s: float
    peer: Peer | None = None
    """The connection over which the agent has attached last."""
    is_orphaned: bool = False

    def hear_agent(self, now_s: float) -> None:
        """Renew the agent's lease, or make the agent attach again."""
        if (follower := self.running.follower) is None or self.agent_s == math.inf:
            return
        if follower.peer is self.peer and now_s > self.agent_s:
            follower.peer.close()
        else:
            self.peer, self.agent_s = follower.peer, max(self.agent_s, follower.peer.heard_s + FENCE_S)

    def may_be_replaced(self, now_s: float) -> bool:
        """Estimate whether another attempt is due, which would wait for this one's file locks."""
        running, expired_s = self.running, now_s - self.running.lease.ends_s
        if (running.part or running).keep_s is not None:
            return now_s > self.agent_s or expired_s > RETRY_S_MAX
        return expired_s > min(time.time() - running.started_at - expired_s, RETRY_S_MAX)


class ForegroundLeases(JobHook, Component):
    """Renews and enforces those leases on one node."""

    def __init__(self, jobs: LocalJobs, fencing: Fencing) -> None:
        self._jobs = jobs
        self._fencing = fencing
        self._leases: dict[Key, _Leases] = {}
        self._heard_s: dict[str, float] = {}
        """By VO: when the latest answered report was made."""
        self._began_s = boot_clock_s()
        self._has_work = asyncio.Event()

    def anchors(self, vo: str) -> list[Key]:
        """Return the attempts that the next report asks about."""
        found = (one.running.anchor for one in self._leases.values() if one.running.vo == vo)
        return sorted({(anchor.job, anchor.attempt) for anchor in found if anchor})[:ANCHORS_MAX]

    def hear_manager(self, vo: str, asked_s: float, silences: Mapping[Key, float | None]) -> None:
        """Take `ReportReply.anchors` for a report that was made at `asked_s`."""
        self._heard_s[vo] = asked_s
        for one in self._leases.values():
            if one.running.vo == vo and (anchor := one.running.anchor) and (key := (anchor.job, anchor.attempt)) in silences:
                if (silent_s := silences[key]) is None:
                    one.is_orphaned = True
                else:
                    one.anchor_s = max(one.anchor_s, asked_s - silent_s + LEASE_S)

    async def before_start(self, running: Running) -> None:
        if _is_concerned(running):
            self._has_work.set()

    async def run(self) -> None:
        await self._jobs.wait_life()
        while True:
            self._has_work.clear()
            await self.look()
            if not any(map(_is_concerned, self._jobs.live.values())):
                await self._has_work.wait()
            await asyncio.sleep(LOOK_S)

    async def look(self) -> None:
        """Kill the superseded attempts; then renew, freeze and thaw the others."""
        self._track()
        await self._kill([key for key, one in self._leases.items() if one.is_orphaned], REASON_ORPHANED)
        await self._kill([key for key, one in self._leases.items() if _is_given_up(one.running)], "")
        leases = {key: one for key, one in self._leases.items() if _is_concerned(one.running) and not one.running.lease.is_revoked}
        now_s = boot_clock_s()
        for key, one in leases.items():
            one.hear_agent(now_s)
            if (ends_s := min(one.agent_s, one.anchor_s)) != one.running.lease.ends_s:
                self._fencing.renew([key], ends_s)
        doomed = [key for key, one in leases.items() if self._has_unfenced_children(one, now_s)]
        expired = {
            key: (self._spares_locks(one, now_s), self._hears_manager(one, now_s))
            for key, one in leases.items()
            if one.running.lease.has_expired
        }
        for spares, yields in set(expired.values()):
            keys = [key for key in expired if expired[key] == (spares, yields)]
            doomed += await self._fencing.freeze(keys, spares_locks=spares, yields=yields)
        await self._kill(doomed, REASON_FENCED)
        await self._fencing.thaw(leases.keys() - expired.keys())

    def _has_unfenced_children(self, one: _Leases, now_s: float) -> bool:
        """Children do not share an agent's lease, and end only when their ghosts die. A new daemon first lets the agent attach."""
        return now_s > max(one.agent_s, self._began_s + FENCE_S) and self._jobs.ledger.is_driver(one.running)

    def _hears_manager(self, one: _Leases, now_s: float) -> bool:
        """Tell whether the manager has answered lately, and since the lease expired. It then places further jobs on this node."""
        return self._heard_s.get(one.running.vo, -math.inf) > max(one.running.lease.ends_s, now_s - LEASE_S)

    def _spares_locks(self, one: _Leases, now_s: float) -> bool:
        would_hear = now_s <= one.agent_s and now_s - self._heard_s.get(one.running.vo, -math.inf) < LEASE_S
        return would_hear or not one.may_be_replaced(now_s)

    def _track(self) -> None:
        known, self._leases = self._leases, {}
        for running in self._jobs.live.values():
            if _is_concerned(running) and running.started.is_set() and not running.arrives:
                one = known.get(key := (running.job, running.attempt))
                self._leases[key] = one if one is not None and one.running is running else self._first_leases(running)

    def _first_leases(self, running: Running) -> _Leases:
        """A lease that an earlier daemon has published is not extended."""

        def end_s(lease_s: float, *, applies: bool) -> float:
            return min(running.lease.ends_s, boot_clock_s() + lease_s) if applies and self._fencing.can_freeze else math.inf

        shares = running.anchor is not None and running.anchor.is_leased
        return _Leases(running, end_s(FENCE_S - LOOK_S, applies=running.leased), end_s(LEASE_S - LOOK_S, applies=shares))

    async def _kill(self, keys: list[Key], why: str) -> None:
        for running in (self._leases[key].running for key in keys):
            if why and not running.why:
                log.info("%s", running.must_end(why))
        if keys:
            await self._fencing.kill(keys)


def _is_concerned(running: Running) -> bool:
    """An agent of an earlier release asks for no wait. A job that has exited keeps its lease until its files are written."""
    return bool(running.away_s and (running.leased or running.anchor)) and (running.exit is None or running.lease.ends_s < math.inf)


def _is_given_up(running: Running) -> bool:
    """Tell whether an attempt is being killed, or was killed while it was frozen: that is its agent's verdict."""
    return running.lease.is_revoked or (running.lease.has_expired and (running.exit or {}).get("signal") == signal.SIGKILL)
