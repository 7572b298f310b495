"""Drives one pool: carries out what `supply` and `retirement` decide, and keeps the pool's record."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from xtreemos.aem.manager.scheduling.pool_demand import Question, Survey
from xtreemos.errors import TryLater, XosError
from xtreemos.fabric.caller import Caller
from xtreemos.foundation.clocks import span
from xtreemos.foundation.values.attested_attributes import Attested
from xtreemos.node.config import PoolSettings
from xtreemos.node.pools import programs
from xtreemos.node.pools.record import PoolRecord, Started, machine_names, pools_in
from xtreemos.node.pools.retirement import Retirement
from xtreemos.node.pools.supply import Look, Remove, Removed, Report, Submitted, Supply
from xtreemos.vo.audit.audit_log import Audit, AuditRecord
from xtreemos.vo.cda.core.context import CdaContext
from xtreemos.vo.cda.nodes.membership import Machines, ResourceInviteParams
from xtreemos.vo.pki.tokens import parse_token

log = logging.getLogger(__name__)

SUBMIT_S: Final = 1.0
STOP_S: Final = 600.0
ROOT: Final = Caller("local", uid=0)
Spawn = Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]]


def attested_of(settings: PoolSettings) -> Attested:
    """Return the values that a pool's machines get."""
    return Attested(owner=settings.owner, labels=tuple(settings.labels))


class Pool:
    """One pool under fixed settings. For `locks` see `programs.run`."""

    def __init__(
        self,
        name: str,
        settings: PoolSettings,
        record: PoolRecord,
        *,
        desk: CdaContext,
        audit: Audit,
        survey: Callable[[Question], Awaitable[Survey | None]],
        spawn: Spawn,
        locks: Path,
    ) -> None:
        self.name, self.settings, self.record = name, settings, record
        self._desk, self._audit, self._ask, self._spawn, self._locks = desk, audit, survey, spawn, locks
        self._work: dict[str, asyncio.Task[None]] = {}
        self._attested = attested_of(settings)
        self._supply = Supply(workers_max=settings.machines_max, submit_s=SUBMIT_S, keys=record.machines)
        self._retirement = Retirement(idle_s=settings.idle_s, machines_max=settings.machines_max)
        self._survey: Survey | None = None
        self._reports: dict[str, Report] = {}
        self._failures: dict[str, str] = {}
        """By machine, the latest error of its start or stop."""
        self._stopped: list[str] = []
        self._is_closed = False

    def close(self) -> None:
        """Begin no further stop, because a successor may use the machines' names again."""
        self._is_closed = True

    async def look(self, is_node: Callable[[str], bool]) -> None:
        """Do what is due. `is_node` is this node's view of the registry, which may be behind. Raises XosError."""
        while self._stopped:
            await self._forget(self._stopped[-1])
            self._supply.removed(Removed(self._stopped.pop()))
        keys, shape = self._supply.keys, self.record.shape
        asked = Question(
            pool=self.name,
            machines=keys,
            leaving=self._retirement.leaving,
            shape=shape,
            attested=self._attested,
            machines_max=self.settings.machines_max,
            empties=self.settings.empties,
        )
        self._survey = survey = await self._ask(asked)
        self._reports = {name: await self._report(name, is_node=is_node(name)) for name in keys}
        wanted = None
        if survey is not None:
            wanted = survey.wanted if shape else int(survey.shape is None)  # the first machine shows which jobs fit the pool
            was_leaving = self._retirement.leaving
            self._retirement.look(survey.uses, survey.wanted, time.monotonic())
            if survey.shape and (shape is None or self._retirement.leaving != was_leaving):
                await self._change(lambda record: replace(record, shape=survey.shape))
        for effect in self._supply.look(Look(wanted, self._reports), time.monotonic()):
            if isinstance(effect, Remove):
                self._begin_stop(effect.key)
            else:
                self._supply.submitted(await self._begin_start(is_node), time.monotonic())

    async def _report(self, name: str, *, is_node: bool) -> Report:
        before = self._reports.get(name, Report(phase="starting"))
        use = self._survey.uses.get(name) if self._survey else None
        has_worked = before.has_worked or (use is not None and not use.is_closed)
        started = self.record.machines[name]
        if has_worked and is_node:
            return Report(phase="serving", has_worked=True)
        if await self._is_own_node(name):
            return Report(phase="serving", has_worked=has_worked)
        trouble = self._failures.get(name, "it has joined, and never taken jobs" if before.phase == "serving" else "")
        if before.phase == "starting" and not trouble:
            if self._desk.now() < started.at + self.settings.start_s:
                return before
            trouble = f"it has not joined within {span(self.settings.start_s)}"
        return Report(phase="ended", has_worked=has_worked, trouble=trouble)

    async def _is_own_node(self, name: str) -> bool:
        held = await self._desk.registry.nodes.get(name)
        return held is not None and bool(held.record.token) and held.record.token == self.record.machines[name].token

    async def _change(self, change: Callable[[PoolRecord], PoolRecord]) -> None:
        def if_host(record: PoolRecord | None) -> PoolRecord:
            if record is None or record.host != self.record.host:
                raise TryLater(f"another core node has taken over pool {self.name}")
            return change(record)

        self.record = await pools_in(self._desk.registry).change(self.name, if_host)

    async def _forget(self, name: str) -> None:
        await self._change(
            lambda record: replace(record, machines={key: one for key, one in record.machines.items() if key != name})
        )

    async def _note(self, action: str, name: str) -> None:
        await self._audit.write(
            AuditRecord(self._desk.now(), self._desk.vo, "core node", action, True, f"pool {self.name}", {"subject": name})
        )
        log.info("%s: %s", action, name)

    # -- the two programs ------------------------------------------------------------------------------------------------

    async def _begin_start(self, is_node: Callable[[str], bool]) -> Submitted:
        settings = self.settings
        free = (name for name in machine_names(self.name, settings.machines_max) if name not in self.record.machines)
        if (name := next((name for name in free if not is_node(name)), None)) is None:
            return Submitted("", trouble="other nodes have the names of the pool's machines")
        terms = ResourceInviteParams(life_s=settings.start_s, attested=self._attested, transient_s=settings.silence_s)
        try:
            token = (await Machines(self._desk, None).resource_invite(ROOT, terms))["token"]
            await self._note("pool.start", name)
        except XosError as error:
            return Submitted("", trouble=error.line())
        started = Started(parse_token(token).id, self._desk.now())
        await self._change(lambda record: replace(record, machines=record.machines | {name: started}))
        self._failures.pop(name, None)
        self._work[name] = self._spawn(self._start(name, token), f"start {name}")
        return Submitted(name)

    async def _start(self, name: str, token: str) -> None:
        try:
            await programs.run(self.settings.start, name, self._locks, limit_s=self.settings.start_s, token=token)
        except XosError as error:
            log.warning("machine %s is not started: %s", name, error)
            self._failures[name] = error.message

    def _begin_stop(self, name: str) -> None:
        self._work[name] = self._spawn(self._stop(name, self._work.get(name)), f"stop {name}")

    async def _stop(self, name: str, earlier: asyncio.Task[None] | None) -> None:
        if earlier is not None:  # a start program could otherwise create the machine after its stop
            await asyncio.wait([earlier])
        if self._is_closed or name in self._stopped or name not in self.record.machines or name in self._supply.keys:
            return
        try:
            await self._withdraw(name)
            await programs.run(self.settings.stop, name, self._locks, limit_s=STOP_S)
            await self._note("pool.stop", name)
        except XosError as error:
            log.warning("machine %s is not stopped: %s", name, error)
            self._failures[name] = f"it may still run: {error.message}"
        else:
            self._failures.pop(name, None)
            self._stopped.append(name)

    async def _withdraw(self, name: str) -> None:
        """Revoke a machine's token, and remove the node if the machine has joined at the last moment."""
        desk, machines = self._desk, Machines(self._desk, None)
        if token := self.record.machines[name].token:
            await desk.registry.tokens.delete(token)
        if await self._is_own_node(name):
            await machines.expel(name, "core node")
            await desk.publish_account()

    # -- what is told of it ----------------------------------------------------------------------------------------------

    def troubles(self) -> list[str]:
        """Return what needs an administrator."""
        supply = self._supply
        unstopped = [
            f"{name}: {why}" for name, why in self._failures.items() if name in self.record.machines and name not in supply.keys
        ]
        stuck = [f"{name} is idle, and does not leave; see its xosd.log" for name in self._retirement.stuck]
        return [
            *([f"starts pause for {span(supply.pause_s)} after this: {supply.trouble}"] if supply.is_failing else []),
            *unstopped,
            *stuck,
        ]

    def machines(self) -> list[dict[str, Any]]:
        """Return `{node, state, jobs, started_at}` for each machine that may be running."""
        uses = self._survey.uses if self._survey else {}
        return [
            {"node": name, "state": self._state(name), "jobs": uses[name].jobs if name in uses else None, "started_at": one.at}
            for name, one in self.record.machines.items()
        ]

    def _state(self, name: str) -> str:
        if name not in self._supply.keys:
            return "stopping"
        if name in self._retirement.leaving:
            return "leaving"
        if not self._reports.get(name, Report(phase="starting")).has_worked:
            return "starting"
        return "unknown" if self._survey is None else "up" if name in self._survey.uses else "silent"
