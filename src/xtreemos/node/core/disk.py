"""The disk under a core node's server of the fabric: what is said while it is full, and how the server comes back when there is room again.

The decisions are in `fabric.diskroom`. A server that has to start anew is only ended: the supervisor starts it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, Never

from xtreemos.errors import XosError
from xtreemos.fabric import diskroom
from xtreemos.fabric.diskroom import Room
from xtreemos.fabric.natsserver import ServerConfig, write_config, written_bytes_max
from xtreemos.fabric.sysaccount import SystemAccount
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.config import node_of
from xtreemos.node.renewing import renew

log = logging.getLogger(__name__)

LOOK_S: Final = 2.0
LOOKS: Final = 5
"""A server is asked for its health at each so many looks; at each one while anything is wrong."""
AGAIN_S: Final = 60.0
"""A server that is stuck again is not started anew sooner: then it is not the disk's room."""
WAIT: Final = "log-ins and new detached jobs wait"


@dataclass(frozen=True, slots=True)
class Told:
    """What operators hear (`xos status` here), and what users do, whose log-ins and submissions wait for it; "" if there is nothing to say."""

    operators: str = ""
    users: str = ""


def judge(node: str, own: str, folder: str, room: Room, health: Mapping[str, str], servers: int) -> Told:
    """Say in one line what is wrong. Pure.

    Args:
        node: this one.
        own: the name of its server.
        folder: where that stores.
        room: on its disk.
        health: what ails the servers that answer, by name; "" if nothing.
        servers: how many there are.
    """
    stores, free = diskroom.can_store(health, servers), f"{room.free >> 20} MB free at {folder}"
    waits = not stores or (room.is_full and servers == 1)
    then = f"; {WAIT}" if waits else "; the other core nodes keep working"
    if room.is_full:
        what = f"the disk of the message service on {node} is full: {free}{then}"
    elif diskroom.is_stuck(health.get(own, "")):
        what = f"the disk of the message service on {node} was full, and its server starts anew{then}"
    elif room.is_low:
        return Told(f"the disk of the message service on {node} has little room: {free}; when it is full, {WAIT}")
    elif not stores and (others := sorted(name for name, ailment in health.items() if diskroom.is_stuck(ailment))):
        what = f"the disk of the message service on {' and '.join(others)} is full{then}"
    elif health and not stores:
        what = f"only {' and '.join(sorted(map(node_of, health)))} of {servers} core nodes {'is' if len(health) == 1 else 'are'} on{then} for another one"
    else:
        return Told()
    return Told(what, what if waits else "")


class FabricDisk:
    """Of this core node. `told` is what there is to say now."""

    def __init__(self, paths: NodePaths, node: str, server: Callable[[], ServerConfig], system: SystemAccount) -> None:
        """`server` describes the node's server as it should be now."""
        self.told = Told()
        self._paths, self._node = paths, node
        self._server = server
        self._system = system
        self._ended_s = -AGAIN_S

    async def watch(self) -> Never:
        """Look after it for ever."""
        looks = 0
        while True:
            await asyncio.sleep(LOOK_S)
            looks += 1
            config = self._server()
            if config.relays:
                continue  # it stores nothing
            try:
                room = diskroom.look(config.store_dir)
                if self.told.operators or room.is_low or looks % LOOKS == 0:
                    await self._look(config, room)
            except OSError as error:  # the disk itself fails, or is not there: the server's log says it, too
                log.warning("the disk of the message service cannot be looked at: %s", error)

    async def _look(self, config: ServerConfig, room: Room) -> None:
        servers = max(1, len(config.peers))
        try:
            health = await self._system.health(servers)
        except XosError:  # our own server is away, and the supervisor starts it
            health = {}
        told = judge(self._node, config.name, str(config.folder), room, health, servers)
        if (
            told.operators and told.operators.partition(":")[0] != self.told.operators.partition(":")[0]
        ):  # the bytes change all the time
            log.warning("%s", told.operators)
        self.told = told
        stuck = diskroom.is_stuck(health.get(config.name, "")) or _is_starved(config)
        turn = diskroom.turn_of(f"{config.host}:{config.route_port}", config.peers)
        may = diskroom.may_start_anew(config.name, health, turn=turn, servers=servers, now_s=time.time())
        if stuck and may and not room.is_full and time.monotonic() - self._ended_s >= AGAIN_S:
            self._ended_s = time.monotonic()
            log.warning("the fabric's server could not write; there is room again, so it starts anew")
            write_config(config)
            await asyncio.to_thread(renew, self._paths, "nats-server")


def _is_starved(config: ServerConfig) -> bool:
    """Tell whether a server was started while its disk was full, and so may store hardly anything though there is room by now."""
    written = written_bytes_max(config)
    return (
        written < diskroom.RESERVE_BYTES
        and diskroom.look(config.store_dir, count=True).bytes_max(config.disk_bytes_max) >= 4 * written
    )
