"""Acts on a VO's revocations: ends the jobs and connections of a revoked user or session, and withdraws a removed node."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable

from xtreemos.fabric.rpc import Peer
from xtreemos.foundation.util.async_tasks import despite_full_disk, despite_outages
from xtreemos.node.availability import Availability
from xtreemos.node.config import NodeConfig, load_node
from xtreemos.node.context import Node
from xtreemos.node.core import growing
from xtreemos.node.core.service import CoreService
from xtreemos.node.jobs.eviction import end_jobs
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.people.seats import Seats
from xtreemos.node.ssh.sshd import SshDoors
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.model import Revocation
from xtreemos.vo.pki.revocation import ALL_LOGINS

log = logging.getLogger(__name__)

LAST_WORDS_S = 1.5  # a revoked session's programs tell how they ended before its connections go


class Revocations:
    """`Memberships` passes each revocation to `revoked`."""

    def __init__(
        self, node: Node, *, jobs: LocalJobs, availability: Availability, core: CoreService, ssh: SshDoors, seats: Seats
    ) -> None:
        self._node = node
        self._jobs = jobs
        self._availability = availability
        self._core = core
        self._ssh = ssh
        self._seats = seats
        self._began_at = time.time()

    async def revoked(self, runtime: VoRuntime, key: str, record: Revocation) -> None:
        """Drop connections and end programs of what was revoked. Old records come again at each start: what began later is not meant."""
        node, jobs = self._node, self._jobs
        _word, kind, name = key.split(".", 2)
        if key == ALL_LOGINS:
            self._drop_logins(runtime, record)
            return
        if (kind, name) == ("node", node.config.name):
            node.spawn(self._taken_out(runtime), "taken out")
        if kind in ("user", "sid"):
            jobs.spares.withdraw(runtime.vo, **{kind: name})
        for running in list(jobs.live.values()):
            hit = running.sid == name if kind == "sid" else kind == "user" and running.user == name
            hit = hit and (kind == "sid" or record.standing or running.started_at <= record.at + 1)
            if (
                running.vo == runtime.vo
                and hit
                and running.exit is None
                and (kind == "user" or record.jobs or not running.detached)
            ):
                log.info("%s", running.revoked(kind, standing=record.standing))
                node.spawn(jobs.end(running), f"end {running.key}")  # one that is slow to start keeps no other one alive
        connected = node.peers()  # whoever comes later is judged at the door
        if kind == "node":  # data also comes in on the connections that we have made
            connected += [peer for pool in runtime.pools for peer in pool.peers()]
        asyncio.get_running_loop().call_later(LAST_WORDS_S, self._drop, runtime, kind, name, record, connected)

    def _drop_logins(self, runtime: VoRuntime, record: Revocation) -> None:
        """A foreground job ends with its connection."""
        for one in list(self._ssh.connections.values()):
            self._ssh.revoked(runtime.vo, "sid", one.sid, record.at + 1)
        for peer in self._node.peers():
            if peer.caller.vo == runtime.vo and runtime.revoked.covers(peer.caller, peer.caller.issued_at):
                log.info("revoked: connection of %s ends", peer.caller)
                peer.close()

    async def _taken_out(self, runtime: VoRuntime) -> None:
        """Run nothing for the VO any more: nobody there hears how it ends. Other VOs' programs go on.

        Of a core node the others take what it says with the VO's keys, so it falls silent by itself: no CDA, no manager.
        """
        node = self._node
        if runtime.is_out:
            self._availability.leaving.add(runtime.vo)
            why = f"node {node.config.name} was removed from the VO"
            node.spawn(end_jobs(self._jobs, runtime.vo, why), f"end the programs of {runtime.vo}")
        if runtime.secrets is not None and runtime.is_out:
            node.gate.remove(runtime.vo)
            runtime.stop_managing()

        def leave() -> Awaitable[NodeConfig]:
            return growing.give_place_up(node.paths, load_node(node.paths), node.vos, self._core.system)

        config = await despite_outages(lambda: despite_full_disk(leave, "leaving the fabric"), "leaving the fabric")
        node.take_config(config)

    def _drop(self, runtime: VoRuntime, kind: str, name: str, record: Revocation, connected: list[Peer]) -> None:
        """End the connections of a revoked credential; those of later ones of a user who was restored stay."""
        vo, until = runtime.vo, math.inf if kind == "sid" or record.standing else record.at + 1
        self._ssh.revoked(vo, kind, name, until)
        if kind == "user":
            self._node.spawn(self._seats.revoked(vo, name, until), f"{name} gets up")
        for peer in connected:
            caller = peer.caller
            if (
                kind != "sid"
                and not record.standing
                and record.at < self._began_at
                and not runtime.revoked.has_serial(caller.serial)
            ):
                continue
            if caller.vo == vo and name == (caller.sid if kind == "sid" else caller.name) and kind in ("sid", caller.kind):
                log.info("revoked: connection of %s ends", peer.caller)
                peer.close_after("cda.remove_node" if caller.kind == "node" else "cda.logout")  # it may be the cause
