"""Synchronizes this node with each of its VOs: the members' accounts, the core nodes' addresses, and the node's own credentials."""

from __future__ import annotations

import asyncio
import functools
import logging

from xtreemos.errors import XosError
from xtreemos.fabric.rpc import Handler
from xtreemos.foundation.paths import NATS_PORT, RPC_PORT
from xtreemos.node.address import moving
from xtreemos.node.component import Component
from xtreemos.node.config import with_vos
from xtreemos.node.context import Node
from xtreemos.node.core import growing
from xtreemos.node.core.quorum import Quorum
from xtreemos.node.jobs.service import guarded
from xtreemos.node.membership.revocations import Revocations
from xtreemos.node.ssh.sshd import SshDoors
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.node.vo.unix_accounts import Guests
from xtreemos.vo.records.grid_file import CORES
from xtreemos.vo.records.sites import CORE_SITE

log = logging.getLogger(__name__)

FULL_DISK_AGAIN_S = 2.0


class Memberships(Component):
    """Runs each `VoRuntime`, and reacts to its changes. `moved`: see `Moving.hear`."""

    def __init__(
        self, node: Node, *, guests: Guests, ssh: SshDoors, moved: Handler, quorum: Quorum, revocations: Revocations
    ) -> None:
        self._node = node
        self._guests = guests
        self._ssh = ssh
        self._moved = moved
        self._quorum = quorum
        self._revocations = revocations
        self._is_incomplete = asyncio.Event()
        self._followed: dict[str, tuple[object, set[str]]] = {}
        """By VO: the configuration, and the keys of the core nodes' records, when these were last acted on."""

    async def serve_vo(self, runtime: VoRuntime) -> None:
        runtime.tell(
            users=functools.partial(self._members_changed, runtime),
            revoked=functools.partial(self._revocations.revoked, runtime),
            renewed=functools.partial(self._present, runtime),
        )
        self._present(runtime)
        self._guests.add_vo(runtime.vo)
        self._node.spawn(runtime.run(self._node.spawn), f"vo {runtime.vo}")

    def methods(self) -> dict[str, Handler]:
        return {"core.moved": guarded(frozenset({"node"}), self._moved)}

    async def run(self) -> None:
        """Enter the members and groups that a full disk has kept out."""
        while await self._is_incomplete.wait():
            log.warning("new members and groups get no accounts while the disk is full")
            while self._guests.is_incomplete:
                await asyncio.sleep(FULL_DISK_AGAIN_S)
                self._update_guests()
            self._is_incomplete.clear()

    def _update_guests(self) -> None:
        self._guests.update({vo: self._node.vos.get(vo) for vo in self._node.config.vos})
        if self._guests.is_incomplete:
            self._is_incomplete.set()

    def _present(self, runtime: VoRuntime) -> None:
        """Show the node's current credentials of a VO wherever it listens."""
        self._node.gate.set_identity(runtime.issued.identity, runtime.admission)
        config = self._node.config
        places = (config if runtime.vo in config.vos else with_vos(config, [*config.vos, runtime.vo])).vo_places()
        try:
            self._ssh.offer(runtime.vo, places[runtime.vo], runtime.issued)
        except XosError as error:
            log.warning("%s", error.line())

    def _members_changed(self, runtime: VoRuntime, key: str | None) -> None:
        """A public record of a VO changed (None: any may have): accounts, and who the core nodes are."""
        kind, _dot, name = (key or "").partition(".")
        if key is None or (kind == "user" and not self._guests.is_current(runtime.vo, name, runtime.users.get(name))):
            self._update_guests()
        config, cores = self._followed.get(runtime.vo, (None, set()))
        is_core = key in cores or (kind == "node" and name in runtime.nodes and runtime.nodes[name].core)
        if key is not None and not is_core and config == (self._node.config, runtime.entry):
            return  # the rest goes through all nodes
        self._followed.pop(runtime.vo, None)
        config = self._node.config, runtime.entry
        try:
            self._follow_cores(runtime)
            self._followed[runtime.vo] = config, {f"node.{one.name}" for one in runtime.nodes.values() if one.core}
        except OSError as error:  # a full disk: the next start hears it anew
            log.warning("VO %s: where its core nodes are cannot be written down: %s", runtime.vo, error)
        self._quorum.look(runtime)

    def _follow_cores(self, runtime: VoRuntime) -> None:
        node = self._node
        if node.config.rootless and node.config.rootless.personal_grid:
            return  # the only core node of a personal grid has ports of its own, and never moves
        cores = growing.core_addresses(node.config, runtime)
        carriers = growing.carriers(runtime.entry.endpoints, [f"{address}:{RPC_PORT}" for address in cores])
        if runtime.site != CORE_SITE:  # this registry is the heads' word, and they must not take away our way to the core nodes
            kept = runtime.entry.endpoints[-CORES:]
            carriers = [*(one for one in carriers[:CORES] if one not in kept), *kept]
        if carriers:
            node.go_by(runtime, carriers, [one.replace(f":{RPC_PORT}", f":{NATS_PORT}") for one in carriers])
        known = [one.addresses[0] for one in runtime.nodes.values() if one.core]
        rerouted = moving.reroute(node.config, known, cores, carries=runtime.secrets is not None)
        node.take_config(moving.keep(node.paths, node.config, rerouted))
