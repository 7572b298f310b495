"""The pools that one core node runs for one VO, and root's commands for them."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from xtreemos.aem.manager.scheduling.pool_demand import Question, Survey
from xtreemos.errors import NotFound, UsageError, XosError
from xtreemos.foundation import releases
from xtreemos.foundation.util.async_tasks import wait_and_clear
from xtreemos.foundation.values import attested_attributes
from xtreemos.names import check_full_node
from xtreemos.node.config import POOL_MACHINES_MAX, FollowedSettings, PoolSettings, load_node, save_node
from xtreemos.node.context import Node
from xtreemos.node.pools import programs
from xtreemos.node.pools.driver import Pool, attested_of
from xtreemos.node.pools.record import PoolRecord, pools_in, with_unknown_machines
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.cda.core.context import CdaContext
from xtreemos.vo.records.sites import CORE_SITE

log = logging.getLogger(__name__)

LOOK_S: Final = 1.0
THOROUGH_S: Final = 60.0
ASK_S: Final = 5.0


class Pools:
    """A pool is run by the core node that its record names, if that node has settings for it."""

    def __init__(self, node: Node, runtime: VoRuntime, desk: CdaContext) -> None:
        self._node, self._runtime, self._desk = node, runtime, desk
        self._table = pools_in(desk.registry)
        self._settings = FollowedSettings(node.paths)
        self._records: dict[str, PoolRecord] = {}
        self._pools: dict[str, Pool] = {}
        self._has_looked = False
        self._turn, self._is_due = asyncio.Lock(), asyncio.Event()

    async def run(self) -> None:
        """Look at the pools until this core node is taken out."""
        thorough_s = -math.inf
        while not self._runtime.is_out:
            is_thorough = time.monotonic() >= thorough_s + THOROUGH_S
            try:
                async with self._turn:
                    await self._look(is_thorough=is_thorough)
                thorough_s = time.monotonic() if is_thorough else thorough_s
            except XosError as error:
                log.warning("VO %s: the pools are not looked at: %s", self._runtime.vo, error)
            await wait_and_clear(self._is_due, LOOK_S if self._own_settings() else THOROUGH_S)

    def _own_settings(self) -> dict[str, PoolSettings]:
        return self._settings.now().pools.get(self._runtime.vo, {})

    async def _look(self, *, is_thorough: bool) -> None:
        """With `is_thorough`, also read the records of the pools for which this node has no settings."""
        settings = self._own_settings()
        if is_thorough:
            self._records = {name: held.record for name, held in (await self._table.all_held()).items()}
            self._has_looked = True
        for name in () if is_thorough else settings:
            if (held := await self._table.get(name)) is not None:
                self._records[name] = held.record
            else:
                self._records.pop(name, None)
        own = {name: one for name, one in self._records.items() if one.host == self._runtime.node and name in settings}
        for name in [name for name, record in own.items() if record.is_restored]:
            own[name] = await self._table.change(name, partial(with_unknown_machines, name, settings[name].machines_max))
        before, self._pools = self._pools, {name: self._pool(name, settings[name], record) for name, record in own.items()}
        for pool in set(before.values()).difference(self._pools.values()):
            pool.close()
        for pool in self._pools.values():
            await pool.look(self._runtime.nodes.__contains__)

    def _pool(self, name: str, settings: PoolSettings, record: PoolRecord) -> Pool:
        """Begin anew after a change of the settings, and after a write to the record that the pool has not made or seen succeed."""
        if (pool := self._pools.get(name)) and (pool.settings, pool.record.machines) == (settings, record.machines):
            return pool
        audit, spawn, locks = self._runtime.audit, self._node.spawn, self._node.paths.run / "pools" / self._runtime.vo
        return Pool(name, settings, record, desk=self._desk, audit=audit, survey=self._survey, spawn=spawn, locks=locks)

    async def _survey(self, asked: Question) -> Survey | None:
        """Ask the core node that runs the job manager; None if no manager can tell."""
        runtime = self._runtime
        if runtime.manager is not None and runtime.manager.leads:
            return runtime.manager.survey_pool(asked)
        for core in (one for one in runtime.heads_of(CORE_SITE) if one.name != runtime.node):
            try:
                answer = await asyncio.wait_for(runtime.ask_node(core, "pool.survey", msgspec.to_builtins(asked)), ASK_S)
                if answer is not None:
                    return msgspec.convert(answer, Survey)
            except (XosError, TimeoutError, msgspec.ValidationError) as error:
                log.debug("VO %s: %s gives no survey: %r", runtime.vo, core.name, error)
        return None

    def _troubles(self, name: str) -> list[str]:
        if (record := self._records.get(name)) is None:
            return ["the VO has no record of it, as after a restore; run `xos pool set` or `xos pool remove` for it"]
        if name in self._pools:
            return self._pools[name].troubles()
        is_unattended = record.host == self._runtime.node or self._runtime.is_removed(record.host)
        return ["no core node has its programs; run `xos pool set` for it again"] if is_unattended and record.machines else []

    @property
    def has_trouble(self) -> bool:
        """Whether a pool needs an administrator."""
        return any(map(self._troubles, self._records.keys() | self._own_settings().keys())) if self._has_looked else False

    # -- for root --------------------------------------------------------------------------------------------------------

    async def rows(self) -> Any:
        """Return a row for each pool of the VO. Only the row of a pool that this node runs has `settings` and the machines' states."""
        async with self._turn:
            await self._look(is_thorough=True)
        rows = []
        for name, record in sorted(
            (dict.fromkeys(self._own_settings(), PoolRecord(host=self._runtime.node)) | self._records).items()
        ):
            pool = self._pools.get(name)
            unknown = [
                {"node": node, "state": "unknown", "jobs": None, "started_at": one.at} for node, one in record.machines.items()
            ]
            row = {"pool": name, "host": record.host, "machines_max": record.machines_max, "troubles": self._troubles(name)}
            rows.append(
                row | {"machines": pool.machines() if pool else unknown, "settings": msgspec.to_builtins(pool and pool.settings)}
            )
        return rows

    async def set(self, name: str, changes: dict[str, Any]) -> None:
        """Create or change a pool, which this node runs from now on. Raises UsageError."""
        check_full_node(name), check_full_node(f"{name}-{POOL_MACHINES_MAX}")
        releases.require_assured(await self._desk.registry.oldest_release(), releases.Feature.TRANSIENT_NODES, "pools")
        async with self._turn:
            before = self._own_settings().get(name)
            if before is None and not changes.keys() >= {"start", "stop", "machines_max"}:
                raise UsageError(f"this node has no pool {name}", "a new pool needs --start, --stop and --machines")
            try:
                settings = msgspec.convert((msgspec.to_builtins(before) or {}) | changes, PoolSettings)
            except msgspec.ValidationError as error:
                raise UsageError(f"pool {name}: {error}") from error
            programs.checked(settings.start), programs.checked(settings.stop)
            attested_attributes.checked(attested_of(settings))

            def taken_over(record: PoolRecord | None) -> PoolRecord:
                record = record or PoolRecord(host="", is_restored=before is not None)
                shape = None if "start" in changes else record.shape  # the program may now start another kind of machine
                return replace(record, host=self._runtime.node, machines_max=settings.machines_max, shape=shape)

            self._save(name, settings)
            self._records[name] = await self._table.change(name, taken_over)
            if (pool := self._pools.pop(name, None)) is not None:  # this also ends a pause after failures
                pool.close()
        self._is_due.set()

    async def remove(self, name: str) -> None:
        """Forget a pool without machines. Raises NotFound, UsageError."""
        async with self._turn:
            held = await self._table.get(check_full_node(name))
            if held is None and name not in self._own_settings():
                raise NotFound(f"VO {self._runtime.vo} has no pool {name}", "see `xos pool list`")
            if held is not None and held.record.machines:
                raise UsageError(
                    f"pool {name} still has machines", f"run `xos pool set {name} --machines 0`, and wait until they are stopped"
                )
            if held is not None:
                await self._table.delete(name, held)
            self._save(name, None)
            await self._look(is_thorough=True)

    def _save(self, name: str, settings: PoolSettings | None) -> None:
        config, vo = load_node(self._node.paths), self._runtime.vo
        own = {key: one for key, one in (config.pools.get(vo, {}) | {name: settings}).items() if one is not None}
        save_node(self._node.paths, replace(config, pools={key: one for key, one in (config.pools | {vo: own}).items() if one}))
