"""Sessions of `ssh CLUSTER`: jobs that are bound to the cluster, and for which the user's agent vouches."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from xtreemos.aem import cluster_login
from xtreemos.aem.discovery import groups
from xtreemos.aem.jobspec import JobSpec
from xtreemos.errors import NotFound, PermissionRefused, TryLater
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.node.component import Component
from xtreemos.node.jobs.hooks import Start
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running import Running
from xtreemos.node.jobs.service import guarded
from xtreemos.vo.limits import bounds_of

VOUCH_S: Final = 15.0


class ClusterLogins(Component):
    """`cluster_in`: see `Membership`."""

    def __init__(self, jobs: LocalJobs, cluster_in: Callable[[str], str]) -> None:
        self._jobs = jobs
        self._cluster_in = cluster_in
        self._agents: list[ServerCall] = []
        self._asked: dict[tuple[str, str], tuple[str, asyncio.Future[bytes]]] = {}
        """By log-in and job: the job's seed, and the ticket that is waited for."""

    def methods(self) -> dict[str, Handler]:
        return {
            "cluster.attend": guarded(frozenset({"user"}), self._attend),
            "cluster.vouch": guarded(frozenset({"user"}), self._vouch),
        }

    def bound(self, spec: JobSpec, sid: str) -> JobSpec | None:
        """Return the job of an ssh session that has asked for a cluster; None for any other. Raises PermissionRefused."""
        if not (cluster := spec.env.get(cluster_login.CLUSTER)):
            return None
        if cluster != self._cluster_in(spec.vo):
            raise PermissionRefused(f"node {self._jobs.node} is no machine of cluster {cluster[:64]}", "try again")
        seed, node = secrets.token_hex(16), self._jobs.node
        job, env = cluster_login.job_of(sid, node, seed), spec.env | {cluster_login.SEED: seed}
        return msgspec.structs.replace(spec, job=job, env=env, where=groups.query_of(cluster))

    def _seed_of(self, running: Running) -> str:
        """Return "" unless the job is such a session."""
        if running.detached or running.ancestors or not self._cluster_in(running.vo):
            return ""
        return self._seed_in(self._jobs.spec_of(running), running)

    def _seed_in(self, spec: JobSpec, running: Running) -> str:
        seed = spec.env.get(cluster_login.SEED, "")
        return seed if cluster_login.job_of(running.sid, self._jobs.node, seed) == running.job else ""

    def is_starting(self, start: Start) -> bool:
        """Tell whether a job that starts is such a session. Its children have the variable, too."""
        return cluster_login.SEED in start.spec.env and bool(self._seed_in(start.spec, start.running))

    def is_session(self, caller: Caller) -> bool:
        """Tell whether a caller has the credentials of a session that runs here. A job may name its children as it likes."""
        if not caller.job or (bounds := bounds_of(caller)).is_cut or tuple(bounds.line) != (caller.job,):
            return False
        own = caller.vo, caller.name, caller.job
        return any(
            (one.vo, one.user, one.job) == own and one.exit is None and self._seed_of(one) for one in self._jobs.live.values()
        )

    def ticket(self, running: Running) -> Awaitable[bytes] | None:
        """Ask the user's agent for its word, by which a session starts jobs; None for any other job."""
        return self._ask(running, seed) if (seed := self._seed_of(running)) else None

    async def _ask(self, running: Running, seed: str) -> bytes:
        answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._asked[running.sid, running.job] = seed, answer
        for call in self._agents:
            if call.caller.sid == running.sid:
                call.send_event(seed)
        try:
            return await asyncio.wait_for(answer, VOUCH_S)
        except TimeoutError:
            raise TryLater("the log-in from which you ran ssh does not vouch for this session", "connect again") from None
        finally:
            self._asked.pop((running.sid, running.job), None)

    async def _attend(self, call: ServerCall) -> Any:
        """`cluster.attend` of a user's log-in: stays open. Each EVENT is the seed of one of its `ssh CLUSTER` sessions that wants to start jobs."""
        if not self._cluster_in(call.caller.vo):
            raise NotFound(f"node {self._jobs.node} is in no cluster")
        for (sid, _job), (seed, _answer) in self._asked.items():
            if sid == call.caller.sid:
                call.send_event(seed)
        self._agents.append(call)
        try:
            while True:
                await call.receive()
        finally:
            self._agents.remove(call)

    async def _vouch(self, call: ServerCall) -> Any:
        """`cluster.vouch {job, ticket}` of a user's log-in: the answer to an EVENT of `cluster.attend`."""
        asked = self._asked.get((call.caller.sid, str(call.params.get("job"))))
        if asked is not None and not asked[1].done():
            asked[1].set_result(call.params.get("ticket") or b"")
        return {}
