"""The dissolution of a VO. A core node signs the VO's last document with the root key; every node that sees it removes the VO.

Each step leaves a state on disk from which the next xosd continues, so any step may be interrupted:

| on disk | next step |
|---|---|
| the last document is in `archive` | end the VO's jobs, take it off the node's list, restart |
| and the VO is not on the list | delete its NATS accounts and the bulk of its files while the other VOs are served; set the purge mark, restart |
| and the purge mark exists | `vo_purge.finish_marked`, before xosd opens its databases |
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import logging
import math
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from xtreemos.errors import XosError
from xtreemos.fabric import jwt
from xtreemos.fabric.nkeys import KeyPair
from xtreemos.foundation.paths import RPC_PORT
from xtreemos.node.component import Component
from xtreemos.node.context import Node
from xtreemos.node.core.service import CoreService
from xtreemos.node.membership import vo_purge
from xtreemos.node.vo import archive, authority, known_vos
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.audit.audit_log import AuditRecord
from xtreemos.vo.cda.members import vo_closure
from xtreemos.vo.client import dissolution_check
from xtreemos.vo.model import SignedDocument
from xtreemos.vo.pki.authority_keys import has_issuing_keys, load_vo, sign_dissolution
from xtreemos.vo.pki.topic_permissions import account_key
from xtreemos.vo.records.document import Trust
from xtreemos.vo.records.grid_file import VoEntry, load_grid

log = logging.getLogger(__name__)

LOOK_S: Final = 5.0
CORE_ASK_S: Final = 60.0
"""A core node that was cut off stays connected to its own NATS server, so it asks the other core nodes regularly."""
AGAIN_S: Final = 10.0
PUBLISH_S: Final = 10.0


class VoDissolution(Component):
    """The component that dissolves a VO on this node.

    `retire` ends a VO's jobs and restarts xosd without that VO. `closing_changed` is called when a VO closes or reopens.
    """

    def __init__(
        self, node: Node, core: CoreService, *, retire: Callable[[str], Awaitable[None]], closing_changed: Callable[[], None]
    ) -> None:
        self._node = node
        self._core = core
        self._retire = retire
        self._closing_changed = closing_changed
        self._news: dict[str, asyncio.Event] = collections.defaultdict(asyncio.Event)

    async def serve_vo(self, runtime: VoRuntime) -> None:
        def heard(key: str, _value: bytes | None) -> None:
            if key == "trust.vo":
                self._news[runtime.vo].set()
            elif key == "closing.vo":
                self._closing_changed()

        runtime.watchers.add(heard)
        self._node.spawn(self._watch(runtime.entry), f"end of {runtime.vo}")

    async def run(self) -> None:
        node = self._node
        for entry in load_grid(node.paths.dir).vos.values() if node.paths.grid_json.exists() else ():
            if entry.vo in node.unserved:
                node.spawn(self._watch(entry), f"end of {entry.vo}")
        for vo, root_sha256 in known_vos.roots(node.paths).items():
            if vo not in node.config.vos and archive.is_dissolved(node.paths, vo, root_sha256):
                node.spawn(self._remove(vo, root_sha256), f"removal of {vo}")
        while node.config.core:
            try:
                await asyncio.to_thread(vo_purge.remove_deleted_accounts, node.paths, time.time() - LOOK_S)
            except OSError as error:
                log.warning("the streams of a dissolved VO are not removed yet: %s", error)
            await asyncio.sleep(LOOK_S)

    async def answer(self, sock: socket.socket) -> None:
        """Serve a connection that begins with `dissolution_check.MARK`."""
        await dissolution_check.answer(sock, lambda root_sha256: archive.last_document(self._node.paths, root_sha256))

    async def dissolve(self, runtime: VoRuntime, given: bytes | None, *, early: bool) -> dict[str, Any]:
        """Sign the end of a VO, with the root key in `given` or the one that is here. Raises UsageError, BadKeyFile, TryLater."""
        root, cda = authority.root_key(runtime, given), await runtime.served_cda()
        held = await cda.desk.registry.closing.get("vo")
        vo_closure.check_may_end(runtime.vo, held.record if held else None, time.time() - runtime.clock_off_s, early=early)
        last = sign_dissolution(runtime.issued.trust, root, int(time.time()))
        archive.note_dissolved(self._node.paths, last)
        self._news[runtime.vo].set()
        return {
            "vo": runtime.vo,
            "nodes": sorted(runtime.nodes),
            "audit": str(archive.folder_of(self._node.paths, last.vo, last.root_sha256)),
        }

    async def _watch(self, entry: VoEntry) -> None:
        node, vo = self._node, entry.vo
        await self._wait_dissolved(entry)
        log.warning("VO %s is dissolved: it is removed from this machine", vo)
        if (runtime := node.vos.get(vo)) is not None:
            await _last_words(runtime, archive.last_document(node.paths, entry.root_sha256))
        await self._retire(vo)

    async def _wait_dissolved(self, entry: VoEntry) -> None:
        paths, news, asked_s = self._node.paths, self._news[entry.vo], -CORE_ASK_S
        while not archive.is_dissolved(paths, entry.vo, entry.root_sha256):
            runtime = self._node.vos.get(entry.vo)
            last: Trust | None = runtime.issued.trust if runtime and runtime.issued.trust.document.dissolved_at else None
            if last is None and _should_ask(runtime, time.monotonic() - asked_s):
                asked_s, own = time.monotonic(), f"{self._node.config.address}:{RPC_PORT}"
                others = [one for one in (runtime.entry if runtime else entry).endpoints if one != own]
                last = await dissolution_check.ask(others, entry.vo, entry.root_sha256)
            if last is not None:
                try:
                    archive.note_dissolved(paths, last)
                    return
                except OSError as error:  # a full disk must not stop the other VOs
                    log.warning("VO %s is dissolved, and that cannot be written down: %s", entry.vo, error)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(news.wait(), LOOK_S)
            news.clear()

    async def _remove(self, vo: str, root_sha256: bytes) -> None:
        paths = self._node.paths
        if paths.purge_mark(vo).exists():  # the purge at this start has failed: restarting again and again would harm the other VOs
            return
        while True:
            try:
                await asyncio.to_thread(vo_purge.delete_contents, paths, vo)
                await self._delete_accounts(vo)
                known_vos.mark_purge(paths, vo, root_sha256)
                break
            except (XosError, OSError) as error:
                log.warning("VO %s is not removed yet: %s", vo, error)
                await asyncio.sleep(AGAIN_S)
        self._node.start_anew()

    async def _delete_accounts(self, vo: str) -> None:
        """Every core node does this: one that was off brings its copies of the accounts back to the others."""
        from xtreemos.fabric.store import deletion

        grid, system, folder = self._core.grid, self._core.system, self._node.vo_folder(vo)
        if grid is None or system is None or not has_issuing_keys(folder):
            return
        secrets = load_vo(folder)
        accounts = (KeyPair.from_seed(secrets.nats_account).public, account_key(secrets).public)
        async with deletion.announced(self._node.paths.fabric, accounts[0]):
            await system.purge_streams(accounts[0])
            await system.delete_accounts(jwt.mint_deletion(KeyPair.from_seed(grid.signing_seed), accounts, now=int(time.time())))
            await system.purge_streams(accounts[0])  # another core node may have created one in between
        await asyncio.to_thread(vo_purge.remove_deleted_accounts, self._node.paths, math.inf)


def _should_ask(runtime: VoRuntime | None, since_s: float) -> bool:
    """Tell whether to ask the core nodes now: a node that is connected hears of the end in the public bucket."""
    if runtime is None:
        return since_s >= CORE_ASK_S
    if runtime.secrets is not None:
        return since_s >= (CORE_ASK_S if runtime.cda is not None and runtime.fabric.state.connected else LOOK_S)
    return since_s >= LOOK_S and not runtime.uplink.state.connected


async def _last_words(runtime: VoRuntime, document: bytes) -> None:
    """Record the end in the audit, and on a core node tell the connected nodes. The others will ask."""
    try:
        async with asyncio.timeout(PUBLISH_S):
            await runtime.audit.write(AuditRecord(int(time.time()), runtime.vo, "root key", "vo.dissolved", True))
            if runtime.cda is not None and not runtime.issued.trust.document.dissolved_at:
                await runtime.cda.desk.registry.trust.put("vo", SignedDocument(document=document))
    except (XosError, OSError) as error:
        log.warning("VO %s: its end is not recorded or not published: %r", runtime.vo, error)
