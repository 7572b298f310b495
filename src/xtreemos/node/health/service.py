"""The component that publishes this node's troubles, answers for it as a head, and collects the health of a VO."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from xtreemos.aem.discovery.asking import ask_up
from xtreemos.errors import XosError
from xtreemos.fabric import rpc
from xtreemos.fabric.rpc import Handler, NoSuchMethod, ServerCall
from xtreemos.fabric.stream import stream_names
from xtreemos.foundation.util.async_tasks import side_by_side
from xtreemos.node.component import Component
from xtreemos.node.config import usable_settings
from xtreemos.node.context import Node
from xtreemos.node.core.service import CoreService
from xtreemos.node.files.directory import names_of
from xtreemos.node.health import local, troubles, verdict
from xtreemos.node.health.model import CoreBackup, HeadReport, NightlyBackup, Report, SiteState
from xtreemos.node.health.scrub import Scrub
from xtreemos.node.jobs.service import guarded
from xtreemos.node.sites import backups as site_backups
from xtreemos.node.vo import authority, backups
from xtreemos.node.vo.excerpt import Search
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.model import PublicNode
from xtreemos.vo.records.sites import CORE_SITE, heads_of
from xtreemos.xtreemfs import health as files
from xtreemos.xtreemfs.failover_status import CORES

log = logging.getLogger(__name__)

LOOK_S: Final = 15.0
"""A node checks itself at this interval."""
MANAGER_S: Final = 3.0
ANSWER_S: Final = 5.0
"""A head or mount process that takes longer counts as silent. All are asked at the same time."""
FRESH_S: Final = 1.0
"""Any member may ask, so the answers of the heads are reused for this time."""


class Health(Component):
    """`status` returns this node's answer to `xos status`, without asking other machines."""

    def __init__(self, node: Node, core: CoreService, status: Callable[[], Mapping[str, Any]]) -> None:
        self._node = node
        self._core = core
        self._status = status
        self._warnings: dict[str, set[str]] = {}
        self._published: dict[str, list[str]] = {}
        self._sites: dict[str, tuple[float, dict[str, verdict.SiteFacts]]] = {}
        self._turns = defaultdict[str, asyncio.Lock](asyncio.Lock)

    def methods(self) -> dict[str, Handler]:
        return {
            "health.vo": guarded(frozenset({"user"}), self._of_vo),
            "health.head": guarded(frozenset({"node"}), self._of_head),
            "health.silent": guarded(frozenset({"node"}), self._silent),
        }

    def facts(self, vo: str) -> dict[str, Any]:
        return {troubles.FACT: self._published.get(vo, [])}

    async def serve_vo(self, runtime: VoRuntime) -> None:
        self._node.spawn(self._watch(runtime), f"health {runtime.vo}")

    async def _watch(self, runtime: VoRuntime) -> None:
        vo = runtime.vo
        scrub = Scrub(self._node.paths, vo)
        await self._read_warnings(runtime, scrub)
        self._published[vo] = sorted(self._warnings[vo])  # the node's processes and connections are still starting
        while True:
            await asyncio.sleep(LOOK_S)
            await self._read_warnings(runtime, scrub)
            self._published[vo] = [word for word in self._troubles(runtime) if word != "cut-off"]  # it would arrive when untrue

    async def _read_warnings(self, runtime: VoRuntime, scrub: Scrub) -> None:
        paths, vo = self._node.paths, runtime.vo
        try:
            found = await asyncio.to_thread(local.warnings, paths, usable_settings(paths), vo, time.time())
            found |= await asyncio.to_thread(scrub.look, time.monotonic(), runtime.audit_findings)
            self._warnings[vo] = found
        except (OSError, XosError) as error:
            log.info("VO %s: this node cannot check its stores: %s", vo, error)
            self._warnings[vo] = {"unchecked"}

    def _troubles(self, runtime: VoRuntime) -> list[str]:
        found = set(self._warnings.get(runtime.vo, ()))
        try:
            found.update(troubles.in_status(self._status(), runtime.vo))
        except (OSError, XosError) as error:
            log.info("VO %s: this node cannot check itself: %s", runtime.vo, error)
            found.add("unchecked")
        own, disk = runtime.issued.credentials, self._core.fabric_disk
        if local.is_late(own.issued_at, own.expires_at, time.time()):
            found.add("renewal")
        if runtime.secrets is not None and disk is not None and disk.told.users:
            found.add("fabric")
        if self._core.fabric_store is not None and self._core.fabric_store.differs:
            found.add("store-differs")
        if (pools := self._core.pools.get(runtime.vo)) is not None and pools.has_trouble:
            found.add("pool")
        return sorted(found)

    async def _of_head(self, call: ServerCall) -> Any:
        """`health.head` of a node: `{troubles, backup_age_s, core_backup, site}`, the state of this node and, if it runs the job manager, of its site's nodes and queue."""
        return msgspec.to_builtins(await self._own_report(self._node.vos[call.caller.vo]))

    async def _silent(self, call: ServerCall) -> list[str] | None:
        """`health.silent` of a node: the names of this site's transient nodes that do not report; nil unless this node's job manager can tell."""
        names = self._node.vos[call.caller.vo].silent_transient_nodes()
        return None if names is None else sorted(names)

    async def _own_report(self, runtime: VoRuntime) -> HeadReport:
        age_s = None
        if runtime.secrets is not None and runtime.node in runtime.nodes:
            since_at = backups.newest_at(self._node.paths.backups(runtime.vo)) or runtime.nodes[runtime.node].joined_at
            age_s = max(0, int(time.time() - since_at))
        elif runtime.secrets is None and runtime.is_head:
            age_s = max(0, int(time.time() - site_backups.newest_at(runtime)))
        try:
            site = await asyncio.wait_for(_site_state(runtime), MANAGER_S)
        except (XosError, TimeoutError) as error:
            log.debug("VO %s: the job manager's state cannot be read: %r", runtime.vo, error)
            site = None
        return HeadReport(troubles=self._troubles(runtime), backup_age_s=age_s, core_backup=self._core_backup(runtime), site=site)

    def _core_backup(self, runtime: VoRuntime) -> CoreBackup | None:
        if runtime.secrets is None:
            return None
        from xtreemos.node.backup import core_record

        if not core_record.is_only_core(self._node.config):
            return None
        done_at = core_record.load(self._node.paths).done_at
        return CoreBackup(exists=bool(done_at), age_s=max(0, int(time.time() - (done_at or self._node.config.created_at))))

    async def _of_vo(self, call: ServerCall) -> Any:
        """`health.vo` of a user: `{vo, node, areas, problems, figures}`, the report of `xos health`."""
        return msgspec.to_builtins(await self.report(self._node.vos[call.caller.vo]))

    async def report(self, runtime: VoRuntime) -> Report:
        """Return the health of a VO, within about ANSWER_S."""
        return verdict.judge(await self.collect(runtime))

    async def collect(self, runtime: VoRuntime, fresh_s: float = FRESH_S) -> verdict.Facts:
        """Ask all sources. The heads are not asked if their last answers are younger than `fresh_s`."""
        sites, of_files = await asyncio.gather(self._ask_sites(runtime, fresh_s), self._ask_mount(runtime.vo))
        left_s = int(runtime.issued.trust.life[1] - time.time())
        return verdict.Facts(
            vo=runtime.vo,
            node=runtime.node,
            troubles=self._troubles(runtime),
            sites=sites,
            has_excerpt=runtime.has_excerpt,
            files=of_files,
            has_files=self._node.config.files == "grid" or any(key.startswith("mrc.") for key in runtime.public),
            failovers=names_of(runtime.public),
            authority_left_s=left_s,
            is_authority_ending=left_s < authority.WARN_S,
            personal=self._of_personal_grid(runtime) if self._node.config.rootless else {},
        )

    def _of_personal_grid(self, runtime: VoRuntime) -> dict[str, bool]:
        """Pilots come and go, and are left out."""
        connected = {one["node"] for row in self._status()["vos"] for one in row["relayed"]}
        return {name: name in connected for name, record in runtime.personal.items() if not record.ends_at}

    async def _ask_sites(self, runtime: VoRuntime, fresh_s: float) -> dict[str, verdict.SiteFacts]:
        if not runtime.synced.is_set():
            return {}
        async with self._turns[runtime.vo]:
            answered_s, sites = self._sites.get(runtime.vo, (-math.inf, {}))
            if time.monotonic() - answered_s > fresh_s:
                layout = await _layout(runtime)
                answers = await asyncio.gather(*(self._ask_site(runtime, site, *row) for site, row in layout.items()))
                sites = dict(zip(layout, answers, strict=True))
                self._sites[runtime.vo] = time.monotonic(), sites
            return sites

    async def _ask_site(self, runtime: VoRuntime, site: str, nodes: list[str], records: list[PublicNode]) -> verdict.SiteFacts:
        heads = {one.name: one for one in records}
        size = runtime.sites[site].size if site in runtime.sites else max(len(heads), CORES if len(heads) > 1 else 1)
        answers = await asyncio.gather(*(self._ask_head(runtime, head) for head in heads.values()))
        return verdict.SiteFacts(size=size, heads=dict(zip(heads, answers, strict=True)), nodes=nodes)

    async def _ask_head(self, runtime: VoRuntime, head: PublicNode) -> verdict.Answer:
        if head.name == runtime.node:
            return await self._own_report(runtime)
        try:
            return msgspec.convert(await asyncio.wait_for(runtime.ask_node(head, "health.head", {}), ANSWER_S), HeadReport)
        except (XosError, TimeoutError, msgspec.ValidationError) as error:
            log.debug("VO %s: %s does not report its health: %r", runtime.vo, head.name, error)
            return "outdated" if isinstance(error, XosError) and error.code == NoSuchMethod.code else "silent"

    async def _ask_mount(self, vo: str) -> files.Report | None:
        try:
            async with asyncio.timeout(ANSWER_S):
                with contextlib.closing(await rpc.connect_unix(self._node.paths.run / "fs" / vo / "users.sock")) as peer:
                    return msgspec.convert(await peer.call("health", {}), files.Report)
        except (XosError, TimeoutError) as error:
            log.debug("the mount of VO %s gives no figures: %r", vo, error)
            return None


async def _layout(runtime: VoRuntime) -> dict[str, tuple[list[str], list[PublicNode]]]:
    """Return the nodes and the heads of each site; nothing if this node cannot look them up."""
    try:
        found = await runtime.search(Search())
        heads = await runtime.look_up([head for site in runtime.sites.values() for head in site.heads])
    except XosError as error:
        log.info("VO %s: its sites are not checked: %s", runtime.vo, error)
        return {}
    layout = {CORE_SITE: (list[str](), runtime.heads_of(CORE_SITE))}
    layout |= {site: ([], heads_of(site, heads, runtime.sites)) for site in sorted(runtime.sites)}
    for name, site in found.items():
        if site in layout:  # else it has just been created or removed
            layout[site][0].append(name)
    return layout


async def _site_state(runtime: VoRuntime) -> SiteState | None:
    """Return None unless this node runs the job manager. Raises XosError."""
    manager = runtime.manager
    if manager is None or not manager.leads:
        return None
    counts, known = manager.statistics(), manager.node_facts()
    up = set(await ask_up(runtime.fabric) or ())
    names = await stream_names(runtime.fabric)
    fills = zip(names, await side_by_side(runtime.port.fill, names), strict=True)
    plans = await runtime.backup_schedule.rows() if runtime.backup_schedule else []
    reporting = {facts["node"]: troubles.in_facts(facts) for facts in known if facts["node"] in up}
    return SiteState(
        up=reporting,
        away=sorted(filter(runtime.is_transient, runtime.site_nodes.difference(reporting))),
        unfinished_jobs=counts["live"],
        queued_jobs=counts["queued"],
        streams={name: (fill.used_bytes, fill.bytes_max) for name, fill in fills if fill.bytes_max > 0},
        revocations_percent=runtime.cda.desk.account_list.used_percent(int(time.time())) if runtime.cda else 0,
        backups=[NightlyBackup(has_failed=bool(row["error"]), disk_percent=row["disk_percent"]) for row in plans],
    )
