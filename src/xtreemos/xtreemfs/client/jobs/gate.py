"""Keeps the file calls of a job whose lease has expired from taking effect, because another attempt of the job may run by now.

Freezing a job does not stop a call that it has begun, and epochs do not either: the call would take a new file lease and succeed.
So until xosd renews the job's lease or supersedes the attempt:

- the job's new changes wait before their handlers;
- the mount keeps no connection to an MRC for which a change of the job is already under way;
- it opens no session through which such a change, or the job's unsent data, would arrive.

The gate goes by the clock and by `jobleases`, so it also closes while xosd is down, and after the machine has slept.

The gate also refuses the changes of a job that has lost a file lock (`lockholders`), and holds them back while that is uncertain.

Methods of the control socket: `fs.gate {threads, offered}` -> {obstructing, locking}; `fs.supersede {job, threads}`.
Both fail the calls of `threads`, with which xosd writes a checkpoint of such a job.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import inspect
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from xtreemos.errors import RemoteError
from xtreemos.fabric.rpc import Handler, Peer, ServerCall
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.linux.process_exit import is_ending, is_exiting
from xtreemos.foundation.values.attempt_names import covers
from xtreemos.xtreemfs import jobleases
from xtreemos.xtreemfs.client.fencing.fence import FENCED, FENCED_OPCODES, is_reading
from xtreemos.xtreemfs.client.jobs.checkpoint_rollback import UndoRecorder
from xtreemos.xtreemfs.client.jobs.lockholders import LockHolders
from xtreemos.xtreemfs.client.jobs.roll import job_of
from xtreemos.xtreemfs.client.operations.table import Operations
from xtreemos.xtreemfs.client.session.connection import is_session_over
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.slow import SlowRequest
from xtreemos.xtreemfs.jobleases import DRAIN_S
from xtreemos.xtreemfs.model import volume_of
from xtreemos.xtreemfs.protocol.calls import params
from xtreemos.xtreemfs.protocol.messages import Renew

log = logging.getLogger(__name__)

LOOK_S: Final = 0.25
IDLE_LOOK_S: Final = DRAIN_S  # while no lease has expired
VERDICT_S: Final = 30.0
"""Once an MRC can be reached, the gate lets other jobs wait so long for the verdict."""
LONG_VERDICT_S: Final = 600.0
"""The same for programs outside jobs: a user who looks at a file should not cost a job its life."""
REDIAL_S: Final = 12.0  # an MRC whose connection has not waited at the gate for so long is unreachable again


class Gate:
    """Stands before the operations that change something, and before each connection to an MRC. `control`: the mount's socket."""

    def __init__(self, operations: Operations, following: UndoRecorder, control: Path) -> None:
        self._client = operations.client
        self._job_of = self._client.stakes.job_of
        self._following = following
        self._folder = control.parent.parent
        self._holders = LockHolders(self._client, control)
        self._expired: set[str] = set()
        self._barred: set[str] = set()
        """The expired jobs whose DRAIN_S is over, too."""
        self._revoked: set[str] = set()
        self._held: dict[int, int] = {}
        """Request -> thread, of the changes that wait before their handlers."""
        self._reachable: dict[str, tuple[float, float]] = {}
        """MRC -> since and until when connections to it have waited at the gate."""
        self._read_leases()
        for name in FENCED:
            setattr(operations, name, self._gated(getattr(operations, name)))
        self._client.stakes.report_lost_locks(self._stop_holder)

    def methods(self) -> dict[str, Handler]:
        """Return those of the control socket."""
        return {"fs.gate": self._report, "fs.supersede": self._supersede}

    async def run(self) -> None:
        """Follow the leases, for ever."""
        while True:
            await asyncio.sleep(LOOK_S if self._expired else IDLE_LOOK_S)
            self._read_leases()
            self._holders.sweep()
            held = set(self._held.values())
            for mrc in {self._mrc_of(call.nodeid) for _job, call in self._changes_of(self._barred) if call.pid not in held}:
                if (session := self._client.sessions.get(mrc)) is not None and session.link.peer is not None:
                    log.info("a change of a job without a lease is under way; disconnecting from %s", session.link.label)
                    session.link.drop()

    def _read_leases(self) -> None:
        leases, now_s = jobleases.read(self._folder), boot_clock_s()
        self._expired = {job for job, lease in leases.items() if now_s > lease.ends_s}
        self._barred = {job for job, lease in leases.items() if now_s > lease.ends_s + DRAIN_S}
        self._revoked = {job for job, lease in leases.items() if lease.has_revoked}

    # ---------------------------------------------------------------------------------------------------------- requests

    def _gated(self, handler: Callable[[Any], Any]) -> Callable[[Any], Any]:
        def gated(q: Any) -> Any:
            return self._hold(q, handler) if self._must_wait(q) else handler(q)

        return gated

    def _must_wait(self, q: m.Request) -> bool:
        """FuseError: the caller has lost a lock, or is superseded.

        A killed process may make one more call, if it has waited for a lock of the kernel.
        """
        if is_reading(q):
            return False
        if self._holders.has_lost(q.pid):
            raise FuseError(errno.EIO)
        job = self._job_of(q.pid) if self._barred or self._revoked else ""
        if job in self._revoked and self._is_killed(q.pid):
            raise FuseError(errno.EIO)
        return job in self._barred or self._has_uncertain_lock(q)

    def _has_uncertain_lock(self, q: m.Request) -> bool:
        """A change at the lock's own MRC needs no check, because it waits for the session."""
        lapsed = self._holders.lapsed_for(q.pid) if len(self._client.sessions) > 1 else None
        return bool(lapsed and lapsed != {self._mrc_of(q.nodeid)})

    def _stop_holder(self, key: int, path: str) -> None:
        """Fail the waiting changes of a job that has lost a lock, before the reopened session would carry them out."""
        self._holders.mark(key, path)
        self._abort(lambda request: request.opcode in FENCED_OPCODES and self._holders.has_lost(request.pid))

    async def _hold(self, q: m.Request, handler: Callable[[Any], Any]) -> Any:
        self._held[q.unique] = q.pid
        try:
            with self._following.waiting(q):
                while self._must_wait(q):
                    await asyncio.sleep(LOOK_S)
        finally:
            del self._held[q.unique]
        answer = handler(q)
        return await answer if inspect.isawaitable(answer) else answer

    def _is_killed(self, thread: int) -> bool:
        """Tell a revoked task's threads from those of the other tasks in its sandbox. A rollback ends with its attempt."""
        return is_ending(thread) or is_exiting(thread) or thread in self._client.stakes.helpers

    def _calls(self) -> list[SlowRequest]:
        return self._client.kernel.slow_requests() if self._client.kernel is not None else []

    def _changes_of(self, jobs: set[str]) -> list[tuple[str, SlowRequest]]:
        calls = self._calls() if jobs else ()
        return [(job, call) for call in calls if call.opcode in FENCED_OPCODES and (job := self._job_of(call.pid)) in jobs]

    def _mrc_of(self, ino: int) -> str:
        record = self._client.directory.state.volume_by_id(volume_of(ino))
        return "" if record is None else record.mrc

    # ---------------------------------------------------------------------------------------------------------- sessions

    async def wait_open(self, mrc: str, peer: Peer) -> None:
        """Return when a new connection to an MRC may be used. Raises XosError if the server does not serve."""
        if self._is_closed(mrc):
            await self._check_serves(peer)
            if self._waited_s(mrc) is None:
                log.info("the MRC on %s can be reached; the mount waits for the verdict on frozen jobs", mrc)
            while self._is_closed(mrc):
                now_s = boot_clock_s()
                self._reachable[mrc] = now_s - (self._waited_s(mrc) or 0.0), now_s
                await asyncio.sleep(LOOK_S)
        self._reachable.pop(mrc, None)

    def _is_closed(self, mrc: str) -> bool:
        """A lapsed session first waits in any case, because the MRC may refuse a job's reads until the manager has heard of the job."""
        self._read_leases()
        session = self._client.sessions[mrc]
        is_early = session.life and not session.valid_ns() and (self._waited_s(mrc) or 0.0) < VERDICT_S
        return bool(self._expired and (is_early or self._pending_at(mrc)))

    async def _check_serves(self, peer: Peer) -> None:
        """A standby or a stalled server accepts connections, too. A renewal changes nothing on a connection without a session."""
        try:
            await peer.call("mrc.renew", params(Renew(self._client.id)))
        except RemoteError as error:
            if not is_session_over(error):
                raise

    def _waited_s(self, mrc: str) -> float | None:
        """Return for how long only the gate has kept the mount from an MRC; None if it does not."""
        times, now_s = self._reachable.get(mrc), boot_clock_s()
        return now_s - times[0] if times is not None and now_s - times[1] < REDIAL_S else None

    def _pending_at(self, mrc: str) -> set[str]:
        """Return the expired jobs whose changes a session with an MRC would deliver."""
        calling = {job for job, call in self._changes_of(self._expired) if self._mrc_of(call.nodeid) == mrc}
        return calling | {job for job in self._expired if self._client.stakes.has_unsent(job, mrc)}

    def _endangers_locks(self, mrc: str) -> bool:
        """Tell whether the gate is about to let a session lapse in which other programs hold locks."""
        if self._waited_s(mrc) is None or not self._client.sessions[mrc].valid_ns():
            return False
        return any(job_of(row.pid) not in self._expired for row in self._client.locks.rows(mrc))

    def _is_needed(self, mrc: str) -> bool:
        """Tell whether other programs have waited long enough at the gate before an MRC."""
        if (waited_s := self._waited_s(mrc)) is None:
            return False
        callers = {call.pid: job_of(call.pid) for call in self._calls() if self._mrc_of(call.nodeid) in (mrc, "")}
        return any(
            waited_s >= VERDICT_S if job else waited_s >= LONG_VERDICT_S and _is_of_user(pid)
            for pid, job in callers.items()
            if job not in self._expired
        )

    # -------------------------------------------------------------------------------------------------------------- xosd

    async def _report(self, call: ServerCall) -> dict[str, Any]:
        """Name the expired jobs that make others wait or endanger their locks, and the `offered` jobs whose locks are wanted."""
        self._read_leases()
        self._abort(lambda request: request.pid in call.params["threads"])
        sessions = self._client.sessions
        standing = {mrc for mrc, session in sessions.items() if session.link.peer is not None and session.valid_ns()}
        needed = [mrc for mrc in sessions if self._is_needed(mrc) or self._endangers_locks(mrc)]
        obstructing = {job for mrc in needed for job in self._pending_at(mrc)}
        # A held change keeps its file or folder locked in the kernel, where the mount cannot see who waits.
        obstructing |= {
            job for job, one in self._changes_of(self._barred) if one.age_s >= VERDICT_S and self._mrc_of(one.nodeid) in standing
        }
        locking = await self._holders.offer(call.params["offered"], [sessions[mrc] for mrc in standing])
        return {"obstructing": sorted(obstructing), "locking": sorted(locking)}

    async def _supersede(self, call: ServerCall) -> None:
        """Return when nothing of a killed attempt can take effect. Its exit is not awaited, because that may need the gate to open."""
        job = call.params["job"]

        def is_its(request: SlowRequest) -> bool:
            is_change = request.opcode in FENCED_OPCODES and covers(job, self._client.stakes.task_of(request.pid))
            return (is_change and self._is_killed(request.pid)) or request.pid in call.params["threads"]

        self._read_leases()
        while tasks := self._abort(is_its):
            await asyncio.wait(tasks, timeout=LOOK_S)
        self._client.stakes.supersede(job)

    def _abort(self, is_wanted: Callable[[SlowRequest], bool]) -> list[asyncio.Future[Any]]:
        return self._client.kernel.abort(is_wanted, errno.EIO) if self._client.kernel is not None else []


def _is_of_user(thread: int) -> bool:
    """Tell a user's program from the node's daemons, which try again by themselves."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return os.stat(f"/proc/{thread}").st_uid != 0
    return False
