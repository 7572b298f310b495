"""The login node's part of xosd: it drives `machine.Machine`, and keeps the gateway open."""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
import time
from typing import Any, Final

from xtreemos.aem.scheduling import pilots
from xtreemos.errors import XosError
from xtreemos.foundation.network.addresses import own_addresses
from xtreemos.foundation.util.async_tasks import despite_full_disk
from xtreemos.node.component import Component
from xtreemos.node.context import Node
from xtreemos.node.detached.launcher import Launcher
from xtreemos.node.folders import store as folders
from xtreemos.node.pools import supply
from xtreemos.node.pools.supply import Report
from xtreemos.node.rootless_config import Cluster
from xtreemos.node.slurm import machine
from xtreemos.node.slurm.commands import Slurm
from xtreemos.node.slurm.exchange import Exchange
from xtreemos.node.slurm.forwarding import Forwarder
from xtreemos.node.slurm.model import LIMIT_S_MAX, Door, Order
from xtreemos.node.vo.excerpt import Search
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.records.grid_file import split_endpoint

log = logging.getLogger(__name__)

LOOK_S: Final = 1.0


async def _is_of_vo(runtime: VoRuntime, host: str) -> bool:
    """Raises XosError."""
    cores = (split_endpoint(one)[0] for one in runtime.entry.endpoints)
    if host in cores or any(host in node.addresses for node in (*runtime.nodes.values(), *runtime.personal.values())):
        return True
    return bool(host and await runtime.search(Search(address=host)))


class LoginNode(Component):
    """Runs no job: the scheduler refuses them all by its facts (`aem/scheduling/pilots.py`)."""

    def __init__(self, node: Node, cluster: Cluster, detached: Launcher) -> None:
        self._node, self._cluster, self._detached = node, cluster, detached
        self._slurm, self._exchange = Slurm(cluster.programs, cluster.options), Exchange(cluster.folder)
        self._machine = machine.Machine(pilots_max=cluster.pilots_max, idle_s=cluster.idle_s, keys=self._exchange.pilots())

    def facts(self, _vo: str) -> dict[str, Any]:
        shape = self._cluster.shape
        return {
            pilots.STATE: self._machine.state(),
            pilots.TIME: shape.job_s,
            pilots.ALL_CPUS: shape.partition_cpus,
            pilots.ALL_MEMORY: shape.partition_memory_bytes,
        }

    async def serve_vo(self, runtime: VoRuntime) -> None:
        self._node.spawn(self._serve(runtime), "pilots")

    def _listen(self) -> tuple[socket.socket, bytes]:
        """Open the gateway, if possible on the port that running pilots know."""
        self._exchange.make()
        before = self._exchange.door() or Door(hosts=[], port=0, key=secrets.token_bytes(32))
        try:
            listener = socket.create_server(("", before.port))
        except OSError as error:
            log.warning("the gateway cannot have port %d again: %s", before.port, error)
            listener = socket.create_server(("", 0))
        hosts = [one.address for one in own_addresses() if not one.address.startswith("127.")]
        if (door := Door(hosts=hosts, port=listener.getsockname()[1], key=before.key)) != before:  # the home may be over its quota
            try:
                self._exchange.set_door(door)
            except OSError:
                listener.close()
                raise
        return listener, before.key

    async def _serve(self, runtime: VoRuntime) -> None:
        listener, key = await despite_full_disk(lambda: asyncio.to_thread(self._listen), "the gateway of the pilots")
        forwarder = Forwarder(listener, key, lambda host: _is_of_vo(runtime, host))
        try:
            while True:
                look = supply.Look(self._is_wanted(runtime), await self._reports())
                for effect in self._machine.on(look, time.monotonic()):
                    if (result := await self._carry_out(runtime, effect)) is not None:
                        self._machine.on(result, time.monotonic())
                await asyncio.sleep(LOOK_S)
        finally:
            await forwarder.close()

    def _is_wanted(self, runtime: VoRuntime) -> bool | None:
        if runtime.is_out:
            return False
        jobs = self._detached.by_vo.get(runtime.vo)
        return bool(jobs.wanted()) if jobs is not None and jobs.knows_demand else None

    async def _reports(self) -> dict[str, Report]:
        try:
            return await asyncio.to_thread(self._exchange.reports, self._machine.keys)
        except OSError as error:
            log.warning("the pilots' reports cannot be read: %s", error)
            return {}

    async def _carry_out(self, runtime: VoRuntime, effect: machine.Effect) -> machine.Event | None:
        if isinstance(effect, supply.Submit):
            return await self._submit(runtime)
        if isinstance(effect, supply.Remove):
            return await self._remove(runtime, effect)
        try:
            return machine.Polled(await asyncio.to_thread(self._slurm.queue, self._machine.keys), await self._reports())
        except XosError as error:
            log.warning("Slurm's queue cannot be read: %s", error)
            return machine.Polled({}, {}, error.message)

    async def _submit(self, runtime: VoRuntime) -> supply.Submitted:
        key = ""
        try:
            invited = await runtime.ask_cda("personal_invite", {"life_s": LIMIT_S_MAX})
            key = bytes.fromhex(invited["id"]).hex()  # it becomes a file's name
            order = Order(cluster=self._cluster, token=invited["token"], folders=folders.read(self._node.paths))
            await asyncio.to_thread(self._exchange.add, key, order)
            job = await asyncio.to_thread(self._slurm.submit, self._exchange.folder, key, self._cluster.setup)
        except (XosError, OSError) as error:
            log.warning("no pilot was submitted: %s", error)
            return supply.Submitted(key, trouble=str(error))
        log.info("pilot %s is Slurm job %s", key, job)
        return supply.Submitted(key, job)

    async def _remove(self, runtime: VoRuntime, effect: supply.Remove) -> supply.Removed | None:
        try:
            if not runtime.is_out:  # else the pilots have gone with this node
                await runtime.ask_cda("personal_remove", {"token": effect.key})
            if effect.cancel:
                await asyncio.to_thread(self._slurm.cancel, effect.key)
            await asyncio.to_thread(self._exchange.remove, effect.key)
        except (XosError, OSError) as error:
            log.warning("pilot %s is not removed yet: %s", effect.key, error)
            return None
        log.info("pilot %s has ended", effect.key)
        return supply.Removed(effect.key)
