"""Watches the store of a core node's or a head's server for damage, and replaces a damaged replica.

The rules are in `fabric/store/`. This module only ends the server: the supervisor starts it again, through `fabric.store.gate`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final, Never

from xtreemos.errors import TryLater, XosError
from xtreemos.fabric import subjects
from xtreemos.fabric.connection import Fabric
from xtreemos.fabric.natsserver import GATE, ServerConfig, gate_env
from xtreemos.fabric.store import damage, replicas
from xtreemos.fabric.stream import api
from xtreemos.fabric.sysaccount import SystemAccount

log = logging.getLogger(__name__)

LOOK_S: Final = 2.0
COMPARE_S: Final = 10.0
SURVEY_S: Final = 60.0
THOROUGH_S: Final = 3600.0
AGAIN_S: Final = 600.0
"""A running server is not ended for damage more often than this."""
STEP_DOWNS_MAX: Final = 10
LOOKS_MAX: Final = 30
RESTORE: Final = "restore the latest backup with `xos vo recover VO`; without one on this node, use `xos core restore --from REPOSITORY --replace`"

Connect = Callable[[Sequence[str]], Awaitable[SystemAccount]]


def troubles(folder: Path) -> set[str]:
    """Return the words of `health.troubles` for a server's folder."""
    if any(damage.why_held(store) for store in folder.glob("cluster*/")):
        return {"store-held"}
    if damage.lost_streams(folder):
        return {"store-lost"}
    return {"store-replaced"} if damage.newest_aside(folder) else set()


async def choose_whole_leaders(fabric: Fabric, system: SystemAccount, account: str) -> None:
    """Before a copy is made of an account's streams: see to it that no leader lacks messages of a follower. Raises XosError."""
    short: dict[str, str] = {}
    for attempt in range(STEP_DOWNS_MAX):
        found = await system.replicas(account)
        earlier, short = short, {one.name: server for one, row in found.items() if (server := replicas.fuller_than_leader(row))}
        if not short:
            return
        for name in short.keys() & earlier.keys() if attempt % 2 else ():  # else the followers may only be late with a deletion
            await api(fabric, f"STREAM.LEADER.STEPDOWN.{name}", {"placement": {"preferred": short[name]}})
        await asyncio.sleep(1.0)  # the servers announce neither a deletion nor a new leader
    raise TryLater(f"the replicas of {', '.join(sorted(short))} differ", "see `xos health`")


class FabricStore:
    """The store of this node's server.

    Args:
        server: describes the server as it should be now.
        system: is connected to that server.
        connect: connects to the system account of the servers at other addresses.
        end_server: ends the server, and blocks until it has ended.
    """

    def __init__(
        self, server: Callable[[], ServerConfig], system: SystemAccount, connect: Connect, end_server: Callable[[], None]
    ) -> None:
        self._server = server
        self._system = system
        self._connect = connect
        self._end_server = end_server
        self._comparison = replicas.Comparison()
        self._ends: dict[str, int] = {}
        self._compared_s = self._ended_s = -math.inf
        self._surveyed_s = self._thorough_s = time.monotonic()  # the gate surveys at the server's start

    @property
    def folder(self) -> Path:
        return self._server().store_dir

    @property
    def differs(self) -> bool:
        """Whether this server's replicas and the others' have differed for some time."""
        return bool(self._comparison.different)

    def told(self, node: str) -> str:
        """Return the line for `xos status` while damage impairs the server; "" otherwise."""
        config = self._server()
        if why := damage.why_held(config.store_dir):
            return f"the message service on {node} has a damaged store ({why}); it is replaced when both other servers are up and whole"
        if lost := damage.lost_streams(config.folder):
            return f"the message service on {node} had a damaged store, and lacks {', '.join(sorted(lost))}; {RESTORE}"
        names = ", ".join(one.name for one in self._comparison.different)
        return names and f"the replicas of {names} on {node} differ from those of the other servers"

    async def before_copy(self, fabric: Fabric, account: str) -> None:
        """Check an account's streams before a backup. Raises XosError if the backup could lack messages."""
        config = self._server()
        if config.clustered:
            await choose_whole_leaders(fabric, self._system, account)
        elif damage.lost_streams(config.folder, account) or await self._damage_in(config, "thorough"):
            self._thorough_s = -math.inf
            raise TryLater("the store is damaged, so it is not backed up", "see `xos status`")

    async def watch(self) -> Never:
        """Look after the store for ever."""
        while True:
            await asyncio.sleep(LOOK_S)
            try:
                if not (config := self._server()).relays:
                    await self._look(config)
            except XosError as error:  # a server is away
                log.debug("the store of the message service is not checked now: %s", error)
            except OSError as error:
                log.warning("the store of the message service cannot be checked: %s", error)

    async def _look(self, config: ServerConfig) -> None:
        now_s = time.monotonic()
        if why := damage.why_held(config.store_dir):
            await self._replace(config, why)
        elif (waiting := config.store_dir / damage.WAITING).exists():
            if await self._do_others_suffice(config):
                waiting.unlink(missing_ok=True)
        elif now_s - self._surveyed_s >= SURVEY_S or now_s - self._thorough_s >= THOROUGH_S:
            await self._survey(config, now_s)
        elif config.clustered and (self._comparison.is_suspicious or now_s - self._compared_s >= COMPARE_S):
            await self._compare(config)
        elif not config.clustered:
            await self._note_ends(config)

    async def _note_ends(self, config: ServerConfig) -> None:
        """A lone server syncs each write before it counts it. It may count a durable topic's message without writing it."""
        from xtreemos.fabric.store import ledger

        ends = {
            f"{stream.account}/streams/{stream.name}": row[config.name].last_seq
            for stream, row in (await self._system.replicas()).items()
            if config.name in row and not stream.name.startswith(subjects.KEPT_STREAMS)
        }
        if ends and ends != self._ends:  # a server that has crashed reports nothing
            self._ends = ends
            await asyncio.to_thread(ledger.save_ends, config.store_dir, ends)

    async def _survey(self, config: ServerConfig, now_s: float) -> None:
        self._surveyed_s, is_thorough = now_s, now_s - self._thorough_s >= THOROUGH_S
        if is_thorough:
            self._thorough_s = now_s
        found = await self._damage_in(config, "thorough" if is_thorough else "quick")
        if found and self._may_end():
            log.warning("the store of the message service seems damaged, so its server restarts: %s", found)
            await asyncio.to_thread(self._end_server)

    async def _damage_in(self, config: ServerConfig, mode: str) -> str:
        """Return the damage that two surveys in a row find. A single one may have met a file that the server was changing."""
        return await _run_survey(config, mode) and await _run_survey(config, "thorough")

    def _may_end(self) -> bool:
        if is_due := time.monotonic() - self._ended_s >= AGAIN_S:
            self._ended_s = time.monotonic()
        return is_due

    async def _compare(self, config: ServerConfig) -> None:
        found = await self._system.replicas()
        self._compared_s = time.monotonic()
        self._comparison.note(config.name, found, self._compared_s)
        if (short := self._comparison.short) and await _can_do_without(config, self._system) and self._may_end():
            why = "; ".join(f"{one.name}: the other servers have more messages" for one in short)
            await asyncio.to_thread(damage.hold, config.store_dir, why)
            await self._replace(config, why)

    async def _do_others_suffice(self, config: ServerConfig) -> bool:
        own = f"{config.host}:{config.route_port}"
        system = await self._connect([peer for peer in config.peers if peer != own])
        try:
            return await _can_do_without(config, system)
        finally:
            await system.close()

    async def _replace(self, config: ServerConfig, why: str) -> None:
        """An empty server has forgotten its votes and what it had acknowledged, so it may start only beside two whole ones."""
        if not await self._do_others_suffice(config):
            return
        await asyncio.to_thread(self._end_server)
        folder = await asyncio.to_thread(_set_aside, config.store_dir, why)
        self._comparison = replicas.Comparison()
        log.warning("the damaged store of the message service is set aside in %s, and is copied anew: %s", folder, why)


async def _can_do_without(config: ServerConfig, system: SystemAccount) -> bool:
    looks, health = [await system.replicas()], await system.health(len(config.peers))
    others = [server for server, ailment in health.items() if server != config.name and not ailment]
    for _ in range(LOOKS_MAX if len(others) >= 2 else 0):
        looks.append(await system.replicas())
        if replicas.can_do_without(others, looks):
            return True
        await asyncio.sleep(0.1)  # for another sample of the busy streams
    return False


def _set_aside(store: Path, why: str) -> Path:
    with damage.locked(store):
        return damage.set_aside(store, {store.name: store}, why)


async def _run_survey(config: ServerConfig, mode: str) -> str:
    """A process of its own keeps the hashing away from xosd's event loop."""
    process = await asyncio.create_subprocess_exec(
        *GATE,
        mode,
        str(config.config_file),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        env=os.environ | gate_env(),
    )
    try:
        found, _ = await process.communicate()
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
    if process.returncode:
        log.warning("the survey of the message service's store has failed with status %s", process.returncode)
    return found.decode(errors="replace")
