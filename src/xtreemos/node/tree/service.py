"""Puts the parts together: takes the ghosts of jobs, hands each to the agent of its user, and keeps count of the jobs that start jobs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from xtreemos.aem import interactive, spread
from xtreemos.aem.agent.ghost import ghostwire
from xtreemos.aem.definition.outputs import error_files_of
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling.family import Parent
from xtreemos.errors import TryLater, Unreachable, XosError
from xtreemos.fabric.rpc import Handler
from xtreemos.foundation.identity.accounts import Account
from xtreemos.foundation.ipc.peer_credentials import peer_ids
from xtreemos.foundation.jobd import sandbox
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.foundation.util.shares import Shares
from xtreemos.node.component import Component, Spawn
from xtreemos.node.folders import store as folders
from xtreemos.node.jobs.app_folder import folder_of
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.jobs.service import guarded
from xtreemos.node.tree import door
from xtreemos.node.tree.agents import Agents, Asked
from xtreemos.node.tree.beside import Beside
from xtreemos.node.tree.rights import NoChildren, Rights, SessionTicket
from xtreemos.node.tree.shells import shell_of
from xtreemos.node.vo.runtime import VoRuntime

log = logging.getLogger(__name__)

LOOK_S: Final = 1.0
IDLE_LOOK_S: Final = 5.0
HAND_S: Final = 20.0
HANDING_MAX: Final = 256  # connections of jobs on their way to an agent
"""Connections of one account that this daemon holds; who is above it is not accepted, and asks again."""
KNOWN_S: Final = 1.0
"""A task may call before jobd has told us its keeper."""
LISTEN_S: Final = 1.0
AGAIN_S: Final = 30.0
MARK: Final = "driver"


class Trees(Component):
    """Of one node. `wake`: there may be room for detached jobs that there was not."""

    def __init__(
        self,
        jobs: LocalJobs,
        vos: Mapping[str, VoRuntime],
        wake: Callable[[], None],
        spawn: Spawn,
        of_session: SessionTicket | None = None,
        *,
        for_agents: Mapping[str, Asked],
    ) -> None:
        self._vos = vos
        self._spawn = spawn
        self._jobs = jobs
        self._wake = wake
        self._rights = Rights(jobs, vos, of_session)
        self._agents = Agents(jobs.paths, jobs.node, {"credentials": self._rights.credentials, **for_agents})
        self.beside = Beside(jobs)
        self._drivers: dict[str, RunningAttempt] = {}
        """Attempts that have called, by key. Each has the file MARK in its folder, for the next daemon."""
        jobs.ledger.follow_drivers(self._drivers.values())
        self._tidied: dict[str, RunningAttempt] = {}
        """Attempts for which what the one before has started is being ended, or was."""
        self._handing = Shares[int](HANDING_MAX)
        self._tasks = Tasks()

    def methods(self) -> dict[str, Handler]:
        return {
            "job.vouch": guarded(frozenset({"user"}), self._rights.vouch),
            "job.credentials": guarded(frozenset({"node", "personal"}), self._rights.issue),
        }

    def restrict(self, methods: Mapping[str, Handler]) -> dict[str, Handler]:
        """Return the node's whole table, with `--into` in `run.start`, and with only a part of it open to the credentials of jobs."""
        table = {**methods, "run.start": self.beside.around(methods["run.start"])}
        return {name: self._rights.narrowed(handler) for name, handler in table.items()}

    def facts(self, _vo: str) -> dict[str, Any]:
        return {"trees": True}

    async def end_agent_of(self, account: Account) -> None:
        """See `Agents.end`."""
        await self._agents.end(account)

    # -- ghosts ----------------------------------------------------------------------------------------------------------

    async def serve_vo(self, runtime: VoRuntime) -> None:
        self._spawn(self._serve(runtime.vo), f"ghosts of jobs {runtime.vo}")

    async def _serve(self, vo: str) -> None:
        """Take the ghosts of a VO's jobs, for ever. Without a door the jobs run all the same."""
        folder = folder_of(self._jobs.paths, vo)
        while True:
            try:
                door.furnish(folder, sandbox.probe_system().folders)
                with door.listen(folder) as listener:
                    await self._jobs.wait_life()
                    while True:
                        connection, _address = await asyncio.get_running_loop().sock_accept(listener)
                        self._take(vo, connection)
            except (OSError, XosError) as error:  # a full disk, or no descriptor left
                log.warning("VO %s: jobs cannot call xos: %s", vo, error)
                await asyncio.sleep(IDLE_LOOK_S)

    def _take(self, vo: str, connection: socket.socket) -> None:
        pid, uid = peer_ids(connection)
        if not self._handing.has_room(uid):
            connection.close()
            return
        self._handing.add(uid)
        self._tasks.start(self._hand_on(vo, connection, pid, uid), f"ghost {pid}")

    async def _hand_on(self, vo: str, connection: socket.socket, pid: int, uid: int) -> None:
        try:
            running = await self._job_of(vo, pid, uid)
            parent = self._parent(running)
            self._note_driver(running)
            agent = await self._agents.need(self._account(running))
            await agent.call("ghost", {"parent": parent}, fds=[connection.fileno()], timeout_s=HAND_S)
        except Unreachable as error:  # unless the agent has accepted it, the ghost asks again
            log.info("a ghost of uid %d has no agent: %s", uid, error)
        except XosError as error:
            await _turn_away(connection, error)
        finally:
            connection.close()
            self._handing.remove(uid)

    async def _job_of(self, vo: str, pid: int, uid: int) -> RunningAttempt:
        end_s = time.monotonic() + KNOWN_S
        while (running := door.job_of(self._jobs, vo, pid, uid)) is None:
            if time.monotonic() > end_s:
                raise NoChildren(f"this process is in no job of VO {vo}")
            await asyncio.sleep(KNOWN_S / 50)
        await running.started.wait()
        while (
            not self._is_recorded(running) and time.monotonic() < end_s + HAND_S
        ):  # a foreground job's record is written while it starts
            await asyncio.sleep(KNOWN_S / 50)
        return running

    def _is_recorded(self, running: RunningAttempt) -> bool:
        return any(one.attempt == running.attempt for one in self._jobs.store.get(running.vo, running.job, running.user))

    def _parent(self, running: RunningAttempt) -> bytes:
        """Return what the agent has to know of a job: its limits and ancestors."""
        spec = self._jobs.spec_of(running)
        error_files = tuple(error_files_of(spec, running.job, "p0")) if spec.drives_parts else ()
        spec = msgspec.structs.replace(spec, argv=[running.name or "-"], env={}, input=None, files=b"", error_files=error_files)
        spec = msgspec.structs.replace(interactive.as_parent(spec), where=spread.scope_of(spec), has_run=running.has_run)
        shell = str(folder) if (folder := shell_of(self._jobs.paths, running.key)).exists() else ""
        ids = {one.path: one.identity for one in folders.noted(self._jobs.paths.jobs / running.key)}
        parent = Parent(spec, running.attempt, running.started_at, running.again, self._jobs.node, shell, folder_ids=ids)
        return msgspec.msgpack.encode(msgspec.structs.replace(parent, gives_subleases=self._gives_subleases(spec)))

    def _gives_subleases(self, spec: JobSpec) -> bool:
        """The manager passes on the lease of a detached job, but only within its site."""
        if not spec.detached:
            return spec.retry > 0 or spec.subleased
        return spec.retry > 0 and bool(self._vos[spec.vo].sites)

    def _account(self, running: RunningAttempt) -> Account:
        return Account(running.user, running.vo, self._jobs.accounts.uid_for(running.user, running.vo))

    def _mark(self, running: RunningAttempt) -> Path:
        return self._jobs.paths.jobs / running.key / MARK

    def _note_driver(self, running: RunningAttempt) -> None:
        if running.key not in self._drivers:
            try:
                self._mark(running).touch()
            except OSError as error:
                raise TryLater(f"node {self._jobs.node} cannot write to its disk: {error.strerror}", "tell its owner") from error
            self._drivers[running.key] = running
            self._wake()

    # -- beginnings and ends ---------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Find the drivers and agents of the daemon before; then see to attempts that follow a lost one, and to drivers that have ended. For ever."""
        await self._jobs.wait_life()
        self._drivers |= {key: one for key, one in self._jobs.live.items() if self._mark(one).exists()}
        for account in {self._account(one) for one in self._drivers.values()}:
            await self._agents.find(account)
        while True:
            if self._drivers:
                self._wake()  # foreground children end without a word to those who wait for their slots
            self._tell_ends()
            for running in self._jobs.live.values():
                if running.again and running.state == "running" and running.key not in self._tidied:
                    self._tidied[running.key] = running
                    self._tasks.start(self._tidy(running), f"what was before {running.key}")
            await asyncio.sleep(LOOK_S if self._jobs.live or self._drivers else IDLE_LOOK_S)

    def _tell_ends(self) -> None:
        ended: dict[Account, list[str]] = {}
        for known in (self._drivers, self._tidied):
            for key in [key for key in known if key not in self._jobs.live or self._jobs.live[key].exit is not None]:
                ended.setdefault(self._account(known.pop(key)), []).append(key)
        for account, keys in ended.items():
            self._tasks.start(self._tell_end(account, keys), f"ends of {account.unix_name}")

    async def _tell_end(self, account: Account, keys: list[str]) -> None:
        if (agent := await self._agents.find(account)) is not None:
            with contextlib.suppress(Unreachable):  # it has ended, or forgets them by itself
                await agent.call("ended", {"keys": keys}, timeout_s=HAND_S)

    async def _tidy(self, running: RunningAttempt) -> None:
        """Have what the attempts before this one have started ended."""
        while running.key in self._tidied:
            try:
                await (await self._agents.need(self._account(running))).call("again", {"parent": self._parent(running)})
            except XosError as error:
                log.info("%s: jobs that an earlier attempt has started may still run: %s", running.key, error)
                if not error.retry:
                    return
                await asyncio.sleep(AGAIN_S)
            else:
                return


async def _turn_away(connection: socket.socket, error: XosError) -> None:
    """Have a ghost say why and end. What it has sent is read: else it would find the connection reset, and not our words."""
    loop = asyncio.get_running_loop()
    connection.setblocking(False)
    with contextlib.suppress(OSError):  # it has gone, or does not listen in time
        async with asyncio.timeout(LISTEN_S):
            for message in (ghostwire.line(f"xos: {error.line()}"), ghostwire.leave(error.exit_code)):
                await loop.sock_sendall(connection, message)
            while await loop.sock_recv(connection, 1):
                continue
