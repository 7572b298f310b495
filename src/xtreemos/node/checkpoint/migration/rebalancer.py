"""The rebalancer: migrations that the node starts without a request from the job's user.

A node that is paused, is not lent at present, or leaves a VO migrates all affected jobs. Otherwise its migration policy
(`node/moves/policies.py`) chooses single jobs.

A job that was started with `--node` stays, because its user may not want other owners to see it. No policy is offered a part of a
parallel job, because all other parts would wait for that part.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from xtreemos.aem import checkpoint_rules
from xtreemos.aem.discovery.nodes import Candidate
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling.fit import fits
from xtreemos.aem.scheduling.model import NodeState, Request
from xtreemos.errors import XosError
from xtreemos.foundation.linux.cgroups import read_unless_gone
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.node import owner_settings
from xtreemos.node.checkpoint.image.dump_restore import LOOKED_AT_MAX, Checkpointer
from xtreemos.node.checkpoint.migration.source import MigrationSource
from xtreemos.node.jobs import queries
from xtreemos.node.jobs.running_attempt import SANDBOX, RunningAttempt
from xtreemos.node.moves.policies import Policy, Site, Stay, Work
from xtreemos.node.volumes import thread_pools

log = logging.getLogger(__name__)

LOOK_S = 5.0
SETTLED_S = 60.0  # a job stays so long where it has come, or where a move of it has failed
NEW_PART = 0.3  # of a mean that each look makes up: it follows within some 15 s
CLEAR_AGAIN_S = 5.0
PAUSE_S_MAX = 120.0  # in a large VO each search in vain doubles the pause before the next, up to this

Stays = Callable[[RunningAttempt, XosError], Awaitable[None]]


def runnable(group: Path) -> int:
    """Count the threads of a control group that run or wait for a core."""
    count = 0
    for thread in read_unless_gone(group / "cgroup.threads").split():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            count += Path(f"/proc/{thread}/stat").read_bytes().rpartition(b") ")[2].startswith(b"R")
    return count


def _is_here(running: RunningAttempt) -> bool:
    return running.state in ("running", "stopped") and running.exit is None and not running.is_leaving


def _site(one: Candidate) -> Site:
    facts = one.facts
    return Site(one.node, float(facts.get("cpus", 1)), float(facts.get("busy", 0)), one.free, int(facts.get("memory_free", 0)))


def _owners_load(one: Candidate) -> float:
    return float(one.facts.get("load", 0) - one.facts.get("busy", 0))


def _state(one: Candidate) -> NodeState:
    """Return a node that was not found by the job's query. Only the node itself knows which programs it has."""
    return one.state()._replace(matches=lambda where: queries.matches(where, one.facts, lambda _name: True))


class Rebalancer:
    """Migrates one node's jobs away: all of them when the node must be cleared, and single ones by its migration policy."""

    def __init__(self, saver: Checkpointer, leaving: MigrationSource, evicts: Callable[[], bool], stays: Stays) -> None:
        """`evicts`: whether the owner's terms want all jobs gone now. `stays` then hears of each job that did not move."""
        self._evicts = evicts
        self._stays = stays
        self._saver = saver
        self._jobs = saver.jobs
        self._leaving = leaving
        self._busy: dict[str, float] = {}
        self._since_s: dict[str, float] = {}
        """When each job was first seen here, or tried last."""
        self._policy: tuple[str, Policy] = ("", Stay())
        self._pauses: dict[str, tuple[float, float]] = {}
        """By VO, the length and the end of the pause."""
        self._backoffs: dict[str, tuple[int, float]] = {}
        """By attempt, how many moves have frozen it in vain, and when the next one may be tried."""
        self._spared: list[str] = []
        self._clearing = asyncio.Lock()
        self._beside = Tasks()

    @property
    def busy(self) -> float:
        """How many cores the jobs here would use if they could."""
        return round(sum(self._busy.values()), 2)

    async def run(self) -> None:
        """Look now and then, for ever."""
        await self._jobs.wait_life()
        while True:
            await asyncio.sleep(LOOK_S)
            await self._measure()
            try:
                if owner_settings.is_paused(self._jobs.paths) or self._evicts():
                    await self.clear(is_retry=True)
                elif not self._saver.trouble:
                    await self._balance(time.monotonic())
            except XosError as error:
                log.info("no job is handed over: %s", error.line())

    def _here(self) -> list[RunningAttempt]:
        return [one for one in self._jobs.live.values() if _is_here(one)]

    def _is_free(self, running: RunningAttempt) -> bool:
        return _is_here(running) and running.key not in self._spared

    async def _measure(self) -> None:
        groups = {one.key: self._jobs.group_of(one).v2 for one in self._here() if not one.array}
        counts = await thread_pools.locally(lambda: {key: runnable(group) for key, group in groups.items()}) if groups else {}
        self._busy = {key: NEW_PART * count + (1 - NEW_PART) * self._busy.get(key, count) for key, count in counts.items()}
        self._since_s = {key: self._since_s.get(key, time.monotonic()) for key in counts}
        self._backoffs = {key: row for key, row in self._backoffs.items() if key in self._jobs.live}

    def _backs_off(self, running: RunningAttempt) -> bool:
        return time.monotonic() < self._backoffs.get(running.key, (0, 0.0))[1]

    async def _move(self, running: RunningAttempt, node: str | None = None, *, must: bool = True) -> dict[str, Any]:
        self._saver.take_pause_s(running)
        try:
            return await self._leaving.move(running, node, must=must)
        except XosError:
            if paused_s := self._saver.take_pause_s(running):
                failures = self._backoffs.get(running.key, (0, 0.0))[0] + 1
                self._backoffs[running.key] = failures, time.monotonic() + checkpoint_rules.backoff_s(failures, paused_s)
            raise

    # -- all of them -----------------------------------------------------------------------------------------------------

    async def clear(self, vo: str | None = None, *, is_retry: bool = False) -> list[dict[str, Any]]:
        """Try once to move each job away, or those of one VO. Returns rows `{job, user, node, stays}`: where it is, and why if that is here."""
        async with self._clearing:
            jobs = [one for one in self._here() if one.attempt != SANDBOX and vo in (None, one.vo) and not (is_retry and self._backs_off(one))]
            return [await self.send_away(one) for one in jobs if self._is_free(one)]  # a job may move or end while those before it move

    def begin_clearing(self, vo: str) -> asyncio.Task[None]:
        """Try again and again, until the task is cancelled: what stands in a job's way may end, and other nodes get room."""
        return self._beside.start(self._clear_for_ever(vo), f"move the programs of {vo} away")

    async def _clear_for_ever(self, vo: str) -> None:
        while True:
            await self.clear(vo, is_retry=True)
            await asyncio.sleep(CLEAR_AGAIN_S)

    @contextlib.contextmanager
    def sparing(self, running: RunningAttempt) -> Iterator[None]:
        """Begin no migration of a job during the block, whose caller decides on that."""
        self._spared.append(running.key)
        try:
            yield
        finally:
            self._spared.remove(running.key)

    async def send_away(self, running: RunningAttempt) -> dict[str, Any]:
        """Try once to move a job away, and return its row of `clear`."""
        row = {"job": running.job, "user": running.user, "node": self._jobs.node, "stays": ""}
        try:
            if self._jobs.spec_of(running).named_node == self._jobs.node:
                return row | {"stays": "its user has asked for this machine"}
            return row | {"node": (await self._move(running))["node"]}
        except XosError as error:
            if moved := (running.exit or {}).get("moved"):  # by another request
                return row | {"node": moved["node"]}
            if self._evicts():
                await self._tell_stays(running, error)
            return row | {"stays": error.message}

    async def _tell_stays(self, running: RunningAttempt, why: XosError) -> None:
        try:
            await self._stays(running, why)
        except XosError as error:
            log.info("%s stays: %s", running.key, error.line())

    # -- by the policy ---------------------------------------------------------------------------------------------------

    def _policy_now(self) -> Policy:
        name = owner_settings.policy_name(self._jobs.paths)
        if name != self._policy[0]:
            self._policy = name, owner_settings.make_policy(name)
        return self._policy[1]

    async def _balance(self, now_s: float) -> None:
        settled = [one for one in self._here() if one.attempt != SANDBOX and not one.part and now_s - self._since_s.get(one.key, now_s) >= SETTLED_S]
        settled = [one for one in settled if self._is_free(one) and not self._backs_off(one)]
        for vo in {one.vo for one in settled}:
            facts = self._jobs.facts(vo)
            own = _site(Candidate(self._jobs.node, "", 0, self._jobs.free, facts=dict(facts)))
            pause_s, until_s = self._pauses.get(vo, (LOOK_S, now_s))
            if now_s < until_s or not self._policy_now().wants(own):
                continue
            if self._leaving.is_large(vo):
                self._pauses[vo] = (pause_s := min(2 * pause_s, PAUSE_S_MAX)), now_s + pause_s
            if await self._hand_one(vo, own, [one for one in settled if one.vo == vo][:LOOKED_AT_MAX], facts["load"]):
                self._pauses.pop(vo, None)
                return  # the figures are old now

    async def _hand_one(self, vo: str, own: Site, settled: list[RunningAttempt], load: float) -> bool:
        async with self._leaving.pool(vo) as pool:
            # not to a machine that its owner keeps busy
            others = [one for one in await self._leaving.others(pool) if one.free and _owners_load(one) < max(load, one.facts.get("cpus", 1) / 2) + 0.5]
        if not others:
            return False
        obstacles = await self._saver.obstacles(settled, is_optional=True)
        free = {one.key: one for one, why in zip(settled, obstacles, strict=True) if not why and one.exit is None}
        work = [self._work(one, self._jobs.spec_of(one), others) for one in free.values()]
        chosen = self._policy_now().choose(own, work, [_site(one) for one in others])
        if chosen is not None:
            self._since_s[chosen[0].key] = time.monotonic()
            await self._move(free[chosen[0].key], chosen[1].node, must=False)
        return chosen is not None

    def _work(self, running: RunningAttempt, spec: JobSpec, others: Iterable[Candidate]) -> Work:
        request = Request.of(spec)._replace(node=None)
        fitting = frozenset(one.node for one in others if spec.node != self._jobs.node and fits(request, _state(one)) is None)
        memory_bytes = self._jobs.usage(running).memory_bytes
        return Work(running.key, time.time() - running.started_at, self._busy.get(running.key, 0.0), memory_bytes, fitting)
