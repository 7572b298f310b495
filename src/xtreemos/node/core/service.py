"""The services that a core node provides to its VOs: the CDA, the manager of detached jobs, backups, and care of the fabric.

Every node has this component. One that is no core node of the caller's VO refuses `cda.*`, and says where the core nodes are.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from xtreemos.aem.discovery.need import SMALL_MAX
from xtreemos.errors import NotFound, XosError
from xtreemos.fabric import subjects
from xtreemos.fabric.caller import CallerKind
from xtreemos.fabric.link import Message
from xtreemos.fabric.rpc import Handler, ServerCall, params_as
from xtreemos.fabric.sysaccount import SystemAccount
from xtreemos.foundation import releases
from xtreemos.foundation.util.async_tasks import wait_and_clear
from xtreemos.node import daemons
from xtreemos.node.component import Component
from xtreemos.node.config import NodeConfig, usable_settings
from xtreemos.node.context import Node
from xtreemos.node.core import certificate, growing, replacing
from xtreemos.node.core.disk import FabricDisk
from xtreemos.node.core.refused import audit_refused
from xtreemos.node.core.store import FabricStore
from xtreemos.node.jobs.service import NotForYou, guarded
from xtreemos.node.renewing import renew
from xtreemos.node.vo import authority, backups, joining
from xtreemos.node.vo.account import RevokedClients
from xtreemos.node.vo.other_vos import OtherVos
from xtreemos.node.vo.runtime import VoRuntime, connect_system
from xtreemos.node.vo.web import Web
from xtreemos.vo.pki.authority_keys import load_grid
from xtreemos.vo.pki.revocation import is_revocation, nats_revocations
from xtreemos.vo.pki.topic_permissions import account_key
from xtreemos.vo.records.grid_file import VoEntry
from xtreemos.vo.records.sites import CORE_SITE

if TYPE_CHECKING:  # only core nodes load it
    from xtreemos.node.pools.service import Pools

log = logging.getLogger(__name__)

ACCOUNT_LOOK_S = 30.0
REVOCATIONS_BATCH_S = 1.0
CDA_METHODS = (
    "challenge", "login", "renew", "logout", "whoami", "sessions", "revoke_session", "invite", "accept", "set_password", "members",
    "suspend", "restore", "remove", "set_roles", "resource_invite", "join_node", "renew_node", "remove_node", "node_list", "trust",
    "issuing_keys", "readmit_node", "audit_note", "audit_heads", "set_groups", "accept_share", "rules", "set_rules", "settings",
    "set_settings", "topics", "move_node", "cluster_found", "cluster_invite", "cluster_join", "cluster_settings", "cluster_remove", "cluster_dissolve", "share_topics", "accept_topics", "topic_shares",
    "change_groups", "renew_lapsed", "state_release", "revoke_join_tokens", "tokens", "revoke_token",
    "provider_names", "login_way", "portal", "set_portal",
    "begin_login", "finish_login", "add_provider", "remove_provider", "providers", "check_identity", "set_totp", "first_totp",
    "add_robot", "add_robot_token", "revoke_robot_token", "robots", "trust_vo", "login_by_vo", "vouch", "confirm_member",
    "services", "claim_service", "release_service",
    "member", "member_sessions", "end_dates", "set_end_date", "reminders",
    "add_form", "forms", "remove_form", "set_manager", "read_form", "apply", "applications", "approve", "reject",
    "create_temporary_vo", "temporary_vos", "temporary_vo", "renew_temporary_vo", "end_temporary_vo", "isolation", "set_isolation",
    "set_person", "plan_roster", "mail", "set_mail", "set_webhook", "retry_mail", "test_mail", "withdrawals", "report_withdrawal",
    "close", "reopen", "erase",
    "images", "offer_image", "set_default_image",
    "attest_node", "standing_on", "set_standing_on",
    "standing_on_of", "rule_versions", "rule_version", "set_budget", "defaults", "set_defaults",
    "storage", "set_storage", "home_site", "shares", "set_share", "caps", "set_cap",
    "create_site", "replace_head", "renew_site_keys", "remove_site", "site_list", "site", "own_site",
    "personal_invite", "personal_join", "personal_renew", "personal_remove", "personal_list", "set_personal_limit",
)  # fmt: skip


class CoreService(Component):
    """`grid`, `system`, `fabric_disk` and `fabric_store` are None on a node that is not core."""

    def __init__(self, node: Node, of_grid: Callable[[], Awaitable[dict[str, bool]]]) -> None:
        """`of_grid` returns further fields for the answer to `standing_on`."""
        self._node = node
        self._of_grid = of_grid
        self.grid = load_grid(node.paths.private) if node.config.core else None
        self.system: SystemAccount | None = None
        self.fabric_disk: FabricDisk | None = None
        self.fabric_store: FabricStore | None = None
        self.pools: dict[str, Pools] = {}
        """By VO, once its services run."""

    async def startup(self) -> None:
        node, grid = self._node, self.grid
        if grid is None:
            return
        self.system = await connect_system(node.config, grid)
        await audit_refused(self.system, node.config.server_name, node.vos)
        self.fabric_disk = FabricDisk(
            node.paths, node.config.name, lambda: daemons.server_config(node.paths, node.config, grid), self.system
        )
        node.spawn(self.fabric_disk.watch(), "disk of the message service")
        self.fabric_store = FabricStore(
            lambda: daemons.server_config(node.paths, node.config, grid),
            self.system,
            lambda peers: connect_system(node.config, grid, peers),
            lambda: renew(node.paths, "nats-server"),
        )
        node.spawn(self.fabric_store.watch(), "store of the message service")

    async def before_backup(self, runtime: VoRuntime) -> None:
        """Raise XosError if a backup of a VO's streams could lack messages now."""
        assert self.fabric_store is not None
        await self.fabric_store.before_copy(runtime.fabric, runtime.issued.trust.document.nats_account)

    async def recover(self, runtime: VoRuntime, day: str | None) -> dict[str, Any]:
        """Restore the streams that a VO has lost. Raises XosError."""
        from xtreemos.node.core import recovery

        assert self.fabric_store is not None
        return await recovery.recover(runtime, self.fabric_store.folder, self._node.paths.backups(runtime.vo), day)

    async def serve_vo(self, runtime: VoRuntime) -> None:
        if runtime.secrets is not None:
            self._node.spawn(authority.renew_for_ever(runtime), f"authority {runtime.vo}")
            await runtime.fabric.subscribe(subjects.AILMENT_FILTER, self._answer_ailment, queue=subjects.CDA_QUEUE)
            self._node.spawn(self._serve(runtime), f"core {runtime.vo}")

    async def run(self) -> None:
        await certificate.renew_for_ever(self._node.paths, self._node.config)

    def methods(self) -> dict[str, Handler]:
        """Return the table for the TLS listener; `cda.*` checks callers by itself."""
        anybody: frozenset[CallerKind] = frozenset({"anonymous", "user", "node", "personal"})
        return {
            **{f"cda.{name}": functools.partial(self._call_cda, name) for name in CDA_METHODS},
            "ping": guarded(anybody, _ping),
            "grid.facts": guarded(anybody, self._grid_facts),
            "pool.survey": guarded(frozenset({"node"}), self._survey_pool),
        }

    async def _survey_pool(self, call: ServerCall) -> Any:
        """`pool.survey` of a core node: answers a `pool_demand.Question` with a `Survey`; nil unless this node's job manager can tell."""
        runtime = self._node.vos[call.caller.vo]
        if runtime.headed_by(call.caller) != CORE_SITE:
            raise NotForYou(f"{call.caller} is no core node")
        from xtreemos.aem.manager.scheduling.pool_demand import Question  # only heads load the manager

        asked = params_as(call, Question)
        return msgspec.to_builtins(runtime.manager.survey_pool(asked)) if runtime.manager else None

    async def _answer_ailment(self, _message: Message) -> bytes:
        return (self.fabric_disk.told.users if self.fabric_disk is not None else "").encode()

    async def _serve(self, runtime: VoRuntime) -> None:
        from xtreemos.node.core import guarding, old_logins, sealing, transient_nodes

        node = self._node
        assert self.grid is not None
        assert self.system is not None
        await node.opened.wait()  # what is written while the grid grows is lost
        while True:
            try:
                await runtime.fabric.wait_connected(60)
                await self.system.check_safe(1)
                await old_logins.before_serving(runtime.fabric)
                await runtime.serve_core(self.grid, self.system, functools.partial(self._welcome, runtime))
                break
            except XosError as error:
                log.warning("VO %s: the fabric is not ready: %s; again", runtime.vo, error)
                await asyncio.sleep(1.0)
        check = functools.partial(self.before_backup, runtime)
        node.spawn(backups.back_up_for_ever(runtime.fabric, node.paths.backups(runtime.vo), check=check), f"backups {runtime.vo}")
        runtime.manage(node.spawn)
        node.spawn(self._serve_providers(runtime), f"identity providers {runtime.vo}")
        node.spawn(self._upgrade_account(runtime), f"account {runtime.vo}")
        node.spawn(guarding.keep_for_ever(runtime), f"reply guard {runtime.vo}")
        node.spawn(old_logins.disconnect_for_ever(runtime, self.system), f"old logins {runtime.vo}")
        node.spawn(_disconnect_revoked(runtime, self.system), f"revoked clients {runtime.vo}")
        node.spawn(sealing.keep_for_ever(runtime), f"stored secrets {runtime.vo}")
        node.spawn(transient_nodes.remove_silent_for_ever(runtime), f"transient nodes {runtime.vo}")
        node.spawn(self._run_pools(runtime), f"pools {runtime.vo}")

    async def _run_pools(self, runtime: VoRuntime) -> None:
        from xtreemos.node.pools.service import Pools

        pools = self.pools[runtime.vo] = Pools(self._node, runtime, (await runtime.wait_cda()).desk)
        await pools.run()

    async def _upgrade_account(self, runtime: VoRuntime) -> None:
        """A large VO needs the permission to ask single nodes, which each revocation by a core node of an earlier release takes away."""
        while True:
            try:
                if len(runtime.nodes) > SMALL_MAX and not runtime.is_out:
                    await (await runtime.wait_cda()).desk.upgrade_account()
            except XosError as error:
                log.info("VO %s: its account is not upgraded yet: %s", runtime.vo, error)
            await asyncio.sleep(ACCOUNT_LOOK_S)

    async def _serve_providers(self, runtime: VoRuntime) -> None:
        cda = await runtime.wait_cda()
        settings = functools.partial(usable_settings, self._node.paths)
        web = Web(lambda: settings().private_providers, proxy=lambda: settings().provider_proxy, ca=lambda: settings().provider_ca)
        cda.desk.fetch_by(web.fetch)
        if (rootless := self._node.config.rootless) and rootless.personal_grid:  # its password has 256 random bits
            cda.desk.allow_all_attempts()
        cda.desk.ask_vos_by(OtherVos(web, self._node.vos).ask)
        await cda.providers.checks.run(lambda: not runtime.is_out and not runtime.clock_off_s)  # a wrong clock must end no jobs

    async def _call_cda(self, name: str, call: ServerCall) -> Any:
        runtime = self._node.vos.get(call.caller.vo)
        if runtime is None or runtime.secrets is None:
            raise NotFound(f"node {self._node.config.name} is no core node of VO {call.caller.vo}", "ask a core node")
        params = call.params
        if name == "node_list" and params == {"core": True} and runtime.synced.is_set():  # the CDA would read all records for them
            params = {"core": True, "nodes": [one.name for one in runtime.heads_of(CORE_SITE)]}
        answer = await (await runtime.served_cda()).call(name, call.caller, params)
        if name != "standing_on":
            return answer
        return answer | runtime.node_news(call.caller.name) | await self._of_grid()

    async def _grid_facts(self, call: ServerCall) -> Any:
        """`grid.facts` of anybody: `{grid, endpoints, fabric, was, now, guard, release}`, where the VO's core nodes are. `now` is this node's own address, `was` those that it had before. `guard`: its version has the reply guard."""
        return {**self._facts_of(call.caller.vo), "guard": True, releases.FACT: str(releases.CURRENT)}

    def _facts_of(self, vo: str) -> dict[str, Any]:
        entry = self._node.vos[vo].entry
        return {"grid": entry.grid, **where_now(self._node.config, entry)}

    async def _welcome(self, runtime: VoRuntime, name: str, facts: Mapping[str, Any]) -> Mapping[str, Any]:
        """What a joining node is told beside its credentials."""
        told = self._facts_of(runtime.vo)
        if facts["core"]:
            assert self.grid is not None
            place = await replacing.find_place(self._node.config, self.system, self._node.vos, name, facts)
            grows = growing.is_due(self._node.config, runtime, name)
            told["core"] = joining.core_parcel(self.grid, name, tuple(facts["addresses"]), place, grows=grows)
        return told


async def _disconnect_revoked(runtime: VoRuntime, system: SystemAccount) -> None:
    """Keep the clients off the fabric whose revoked keys have no room in the VO's accounts."""
    desk, changed, due = (await runtime.wait_cda()).desk, asyncio.Event(), asyncio.Event()
    accounts = runtime.issued.trust.document.nats_account, account_key(desk.keys.secrets).public
    clients = RevokedClients(system, accounts, desk.account_list, due)

    def hear(key: str, _value: bytes | None) -> None:
        if is_revocation(key):
            changed.set()

    async def publish_when_due() -> None:
        while not runtime.is_out:
            await wait_and_clear(due, None)
            try:
                await desk.republish_account()
            except XosError as error:
                log.info("VO %s: clients with revoked keys are not disconnected yet: %s", runtime.vo, error)
                due.set()
                await asyncio.sleep(1.0)

    runtime.watchers.add(hear)
    await runtime.synced.wait()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(clients.run())
        tasks.create_task(publish_when_due())
        while True:
            clients.update(nats_revocations(runtime.revocation_records().values(), int(time.time())))
            await asyncio.sleep(REVOCATIONS_BATCH_S)
            await wait_and_clear(changed, None)


async def _ping(_call: ServerCall) -> Any:
    """`ping` of anybody: answers; used each second or so to notice dead connections."""
    return {}


def where_now(config: NodeConfig, entry: VoEntry) -> dict[str, Any]:
    """Return what a core node tells others of where it is, and was. Pure."""
    return {"was": config.former, "now": config.address, "endpoints": entry.endpoints, "fabric": entry.fabric}
