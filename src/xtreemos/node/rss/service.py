"""The methods `rss.*` of heads: who may call each, and how often."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any, Final

from xtreemos.errors import TryLater
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.node.component import Component, Spawn
from xtreemos.node.jobs.service import NotForYou, guarded
from xtreemos.node.rss.directory import SiteDirectory
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.rss import wire
from xtreemos.rss.allowance import Allowance

CALLS_PER_S: Final = {"rss.gossip": 10, "rss.step": 400, "rss.announce": 100, "rss.nodes": 100}
"""For one site; `rss.nodes` for one member or node."""


class Selection(Component):
    """Resource selection between sites, in the VOs in which this node is a head."""

    def __init__(self, vos: Mapping[str, VoRuntime], spawn: Spawn) -> None:
        self._vos = vos
        self._spawn = spawn
        self._directories: dict[str, SiteDirectory] = {}
        self._allowances = {method: Allowance(per_s) for method, per_s in CALLS_PER_S.items()}

    async def serve_vo(self, runtime: VoRuntime) -> None:
        if runtime.is_head:
            directory = self._directories[runtime.vo] = SiteDirectory(runtime)
            self._spawn(directory.run(), f"overlay of sites {runtime.vo}")

    def of(self, vo: str) -> SiteDirectory:
        """Return this head's directory. Raises TryLater: a new head is in the registry some seconds before it serves."""
        if vo not in self._directories:
            raise TryLater(f"this node is not a head of a site of VO {vo}", "see `xos site list`")
        return self._directories[vo]

    def methods(self) -> dict[str, Handler]:
        return {
            "rss.gossip": guarded(frozenset({"node"}), self._gossip),
            "rss.step": guarded(frozenset({"node"}), self._step),
            "rss.announce": guarded(frozenset({"node"}), self._announce),
            "rss.nodes": guarded(frozenset({"user", "node"}), self._nodes),
        }

    def _admit_head(self, call: ServerCall) -> str:
        site = self._vos[call.caller.vo].headed_by(call.caller)
        if site is None:
            raise NotForYou(f"{call.caller} is not a head of a site, and may not call {call.method}")
        self._allowances[call.method].spend(f"site {site}@{call.caller.vo}", time.monotonic())
        return site

    async def _gossip(self, call: ServerCall) -> Any:
        """`rss.gossip {space, entries}` of a head: this head's routing table, in the same form. Heads only."""
        site = self._admit_head(call)
        return wire.written(self.of(call.caller.vo).gossip.answer(site, wire.read(call.params, wire.Exchange)))

    async def _step(self, call: ServerCall) -> Any:
        """`rss.step {space?, word?, question?}` of a head: `{links, holders, found, kinds, hint, hinted}`, one step of a search. Heads only."""
        self._admit_head(call)
        return wire.written(await self.of(call.caller.vo).step(wire.read(call.params, wire.Step)))

    async def _announce(self, call: ServerCall) -> Any:
        """`rss.announce {word, kinds}` of a head: stores for 10 minutes that the caller's site has the word with this hash. Heads only."""
        site, said = self._admit_head(call), wire.read(call.params, wire.Announcement)
        if not self.of(call.caller.vo).gossip.peer.store.put(int.from_bytes(said.word), (site, said.kinds), time.monotonic()):
            raise TryLater(f"this head stores no more words for site {site}")
        return {}

    async def _nodes(self, call: ServerCall) -> Any:
        """`rss.nodes {where, count, need?, wants_members?}` of a user or node: `{candidates, absent, members}`, matching nodes of the other sites. Heads only."""
        self._allowances[call.method].spend(str(call.caller), time.monotonic())
        return wire.written(await self.of(call.caller.vo).nodes(wire.read(call.params, wire.Question)))
