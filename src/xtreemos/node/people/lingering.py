"""Keeps the processes that an ssh session leaves behind, and lets the user's next sessions reach them.

Such a *lingering* session remains the foreground job that it was, with its limits and its connection's network. A new session
joins its PID namespace, and gets its ports through `mirrors`. The job ends with its login, or when the agent stays away too long.
Of several lingering sessions that were open at the same time, a new session joins only the oldest.

A session does not wait for a cap. It is refused if the user's sessions on this node would exceed one, unless no other is connected:
its user must be able to log in to end something. Such a session is ended when it would begin to linger beyond the cap.

An interactive login (`seats`) is no job. Its processes keep the connection's network, and have the same mirrors and the same end.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from xtreemos.aem import cluster_login
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling import caps
from xtreemos.aem.scheduling.model import Resources
from xtreemos.errors import TryLater
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation.clocks import boot_clock_s, span
from xtreemos.node.component import Component
from xtreemos.node.jobs.auxiliary_jobs import as_transfer, is_sealed
from xtreemos.node.jobs.hooks import JobHook, Start
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.orphans import ORPHAN_S
from xtreemos.node.jobs.refusals import NoSuchJob, OwnerRefuses
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.jobs.service import after, guarded
from xtreemos.node.people.mirrors import Mirrors, Network
from xtreemos.node.ssh.sshd import LOOK_S, Connection, SshDoors
from xtreemos.node.tree.beside import namespaces_of

SEATS_EACH_MAX: Final = 32
"""No job slots bound a user's lingering interactive logins, and each counts among the node's connections."""
ONLY_GUESTS: Final = "later-sessions"
"""Init reports this name when the job has no process left, but other sessions still use its PID namespace."""


_BEYOND_CAP: Final = "the session's background processes were ended"
_REMEDY: Final = "end another session with `xos kill`, or use `xos sub`"


def check_not_refused(job: RunningAttempt) -> None:
    """Raise OwnerRefuses if a cap has ended a session. Its program may have exited with 0, which ssh must not report."""
    if job.why and job.why.startswith(_BEYOND_CAP):
        raise OwnerRefuses(job.why, _REMEDY)


def _counted(job: RunningAttempt | JobSpec) -> Resources:
    cpus, gpus = (job.cpus, job.gpu_count) if isinstance(job, JobSpec) else (job.use.cpus, job.gpus)
    return caps.of_parts(Resources(cpus or 0.0, gpus=gpus), 1)


def why_beyond_cap(own: Sequence[caps.Cap], job: RunningAttempt | JobSpec, kept: Sequence[RunningAttempt]) -> str:
    """Return the cap that a session would exceed beside the `kept` ones of its user; "" if there is none. Pure."""
    used = sum((_counted(one) for one in kept if (one.vo, one.user) == (job.vo, job.user)), Resources())
    return next(filter(None, (caps.reached(cap, used, _counted(job)) for cap in own)), "")


class Lingering(JobHook, Component):
    """The jobs of a node's ssh connections."""

    def __init__(self, jobs: LocalJobs, caps_of: Callable[[str, str], Sequence[caps.Cap]] = lambda _vo, _user: ()) -> None:
        """`caps_of(vo, user)` returns the caps that bind a member."""
        self._jobs = jobs
        self._caps_of = caps_of
        self._kept: set[str] | None = None
        """The attempts that may linger. Those that an earlier xosd has kept stay, also under a lower cap."""
        self.doors = SshDoors(jobs.paths, jobs.node, jobs.take_net, jobs.give_net, wait_jobs=self._wait_jobs, changed=self._mirror)
        self._mirrors = Mirrors()
        self._starting: dict[str, tuple[tuple[str, str], ...]] = {}
        """By job: the namespaces that it joins."""
        self._heard_s: dict[str, float] = {}
        """By attempt: when its connection or its agent was last there."""
        self._seats_heard_s: dict[int, float] = {}
        """The same for interactive logins, by the inode of the network."""
        self._wanted = asyncio.Event()

    def methods(self) -> dict[str, Handler]:
        return {"ssh.sessions": guarded(frozenset({"user"}), after(self._jobs.wait_life, self._list))}

    async def _list(self, call: ServerCall) -> Any:
        """`ssh.sessions {cluster}` of a user's log-in: `{jobs, seats}`, its ssh sessions for that cluster, or for none, and the number of its interactive logins. Keeps those without a connection alive."""
        wanted = call.caller.vo, call.caller.sid, call.params.get("cluster", "")
        own = [job for connection, job in self._sessions() if (job.vo, job.sid, connection.jobs[job.key]) == wanted]
        self._heard_s |= {job.key: boot_clock_s() for job in own}
        seats = [one for one in self.doors.connections.values() if one.seat_uid and (one.vo, one.sid, "") == wanted]
        self._seats_heard_s |= {one.space: boot_clock_s() for one in seats}
        return {"jobs": [job.job for job in own], "seats": len(seats)}

    def _lingering_seats(self) -> list[Connection]:
        return [one for one in self.doors.connections.values() if one.seat_uid and one.is_closed]

    def _connection_of(self, spec: JobSpec, space: int) -> Connection | None:
        wanted = space, spec.vo, spec.user
        found = (one for one in self.doors.connections.values() if (one.space, one.vo, one.user) == wanted)
        return min(found, key=lambda one: one.is_closed, default=None)  # an inode may have been reused

    def seat(self, spec: JobSpec, space: int, uid: int) -> None:
        """Note that a session is an interactive login in the network with the inode `space`.

        Raises:
            TryLater: too many of the user's logins linger. A terminal is still admitted, to end them, and so is SFTP.
        """
        count = sum(one.seat_uid == uid for one in self._lingering_seats())
        if count >= SEATS_EACH_MAX and spec.tty is None and as_transfer(spec) is None:
            raise TryLater(
                f"{count} of your ssh connections have left processes on node {self._jobs.node}",
                "log in with a terminal and end some, or use `xos sub`",
            )
        if connection := self._connection_of(spec, space):
            self.doors.set_seat(connection, uid)

    def _jobs_of(self, connection: Connection) -> list[RunningAttempt]:
        found = filter(None, map(self._jobs.live.get, connection.jobs))
        return [job for job in found if job.exit is None and (job.vo, job.user) == (connection.vo, connection.user)]

    def _sessions(self) -> list[tuple[Connection, RunningAttempt]]:
        return [(connection, job) for connection in self.doors.connections.values() for job in self._jobs_of(connection)]

    def _lingering(self) -> list[tuple[Connection, RunningAttempt]]:
        """Return the lingering sessions, the oldest first."""
        found = [(one, job) for one, job in self._sessions() if job.left != ONLY_GUESTS and (job.left or one.is_closed)]
        return sorted(found, key=lambda row: row[1].started_at)

    def admit_start(self, spec: JobSpec) -> None:
        if spec.job not in self._starting or is_sealed(spec) or not (own := self._caps_of(spec.vo, spec.user)):
            return
        member = spec.vo, spec.user
        rows = [(one, job) for one, job in self._sessions() if (job.vo, job.user) == member and not (job.is_transfer or job.why)]
        is_connected = any(not (job.left or one.is_closed) for one, job in rows)
        if is_connected and (why := why_beyond_cap(own, spec, [job for _one, job in rows if job.left != ONLY_GUESTS])):
            raise OwnerRefuses(f"your ssh sessions on node {self._jobs.node} have reached a cap: {why}", _REMEDY)

    async def enforce_caps(self) -> None:
        """End the sessions that have just begun to linger beyond a cap. Their `why` says so."""
        lingering = [job for _connection, job in self._lingering() if not job.why]
        kept = [job for job in lingering if self._kept is None or job.key in self._kept]
        refused = []
        for job in [one for one in lingering if self._kept is not None and one.key not in self._kept]:
            if why := why_beyond_cap(self._caps_of(job.vo, job.user), job, kept):
                job.must_end(f"{_BEYOND_CAP}: {why}")
                refused.append(job)
            else:
                kept.append(job)
        self._kept = {job.key for job in kept}
        for job in refused:
            self._jobs.say(job, job.why)
        await asyncio.shield(asyncio.gather(*map(self._jobs.end, refused)))  # a caller may leave, and no later pass ends them

    async def _wait_jobs(self, connection: Connection) -> None:
        await self._jobs.wait_life()
        while self._jobs_of(connection):
            await asyncio.sleep(LOOK_S)  # nothing announces a failed start

    @contextlib.contextmanager
    def starting(self, spec: JobSpec, space: int) -> Iterator[None]:
        """Enclose the start of a session in the network with the inode `space`. A jobd of release 0.3 keeps no session."""
        connection, cluster = self._connection_of(spec, space), spec.env.get(cluster_login.CLUSTER, "")
        with contextlib.ExitStack() as stack:
            if connection is not None and self._jobs.jobd_lingers:
                earlier = {job.key: connection.jobs[job.key] for job in self._jobs_of(connection)}
                self.doors.set_jobs(connection, earlier | {f"{spec.job}.1": cluster})
                # A grid shell has its own `ps`. SFTP is exempt from budgets, so no other program may trace it.
                is_apart = cluster or as_transfer(spec) is not None
                self._starting[spec.job] = () if is_apart else self._joined(spec, stack)
                stack.callback(self._starting.pop, spec.job)
                self._mirror()
            yield

    def _joined(self, spec: JobSpec, stack: contextlib.ExitStack) -> tuple[tuple[str, str], ...]:
        for connection, job in self._lingering():
            if (job.vo, job.user, connection.jobs[job.key]) == (spec.vo, spec.user, ""):
                with contextlib.suppress(NoSuchJob):  # it has just ended
                    return (("pid", stack.enter_context(namespaces_of(self._jobs, job))["pid"]),)
        return ()

    async def prepare(self, start: Start) -> None:
        if (beside := self._starting.get(start.spec.job)) is not None:
            start.adapt(lambda sandbox: dataclasses.replace(sandbox, lingers=True, beside=beside))

    def _mirror(self) -> None:
        def network(one: Connection) -> Network:
            return Network(one.network, self._jobs.accounts.uid_for(one.user, one.vo))

        self._wanted.set()
        lingering = [one for one, _job in self._lingering()] + self._lingering_seats()
        sources = [network(one) for one in lingering if one.network]
        self._mirrors.update(
            sources, [network(one) for one in self.doors.connections.values() if sources and one.user and one.network]
        )

    async def run(self) -> None:
        await self._jobs.wait_life()
        while True:
            await self.enforce_caps()
            self._mirror()
            await self._end_abandoned()
            if not self.doors.connections:
                self._wanted.clear()
                await self._wanted.wait()
            await asyncio.sleep(LOOK_S)

    async def _end_abandoned(self) -> None:
        now_s, wait_s = boot_clock_s(), max(ORPHAN_S, self._jobs.away_bounds().wait_s)
        seats = self._lingering_seats()
        self._seats_heard_s = {one.space: self._seats_heard_s.get(one.space, now_s) for one in seats}
        for one in seats:
            if now_s - self._seats_heard_s[one.space] > wait_s and not one.is_dismissed:
                self.doors.dismiss(one)
        alone = [job for connection, job in self._sessions() if connection.is_closed]
        self._heard_s = {job.key: self._heard_s.get(job.key, now_s) for job in alone}
        for job in alone:
            if now_s - self._heard_s[job.key] > wait_s and not job.why:
                job.must_end(f"the machine from which you ran ssh was away for {span(wait_s)}")
                self._jobs.say(job, job.why)
                await self._jobs.end(job)

    def close(self) -> None:
        self._mirrors.update([], [])
