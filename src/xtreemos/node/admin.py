"""What root of this machine asks of its xosd, over the admin socket: status, founding a VO, serving a joined one, leaving."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from xtreemos.aem.manager.retention import queue_warning
from xtreemos.errors import NotFound, TryLater, Unreachable, UsageError, XosError
from xtreemos.fabric import rpc, subjects
from xtreemos.fabric.caller import Caller, CallerKind
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation import releases
from xtreemos.foundation.util.async_tasks import run_to_end
from xtreemos.foundation.values.attested_attributes import Attested, checked
from xtreemos.names import check_user, check_vo
from xtreemos.node import owner_settings, ownerfiles, start
from xtreemos.node.address import reaching
from xtreemos.node.address.moving import Moving
from xtreemos.node.address.reachability import Reachability
from xtreemos.node.address.relay import Relay
from xtreemos.node.admission.reservations import Reservations
from xtreemos.node.availability import Availability
from xtreemos.node.checkpoint.service import MoveService
from xtreemos.node.cluster.membership import Membership
from xtreemos.node.component import Component
from xtreemos.node.config import load_node, mistakes, usable_settings
from xtreemos.node.console.service import Consoles
from xtreemos.node.context import Node
from xtreemos.node.core import growing, replacing
from xtreemos.node.core.quorum import Quorum
from xtreemos.node.core.service import CoreService
from xtreemos.node.detached.launcher import Launcher
from xtreemos.node.files import servers
from xtreemos.node.files.directory import names_of
from xtreemos.node.files.service import FileService
from xtreemos.node.gpus.service import Gpus
from xtreemos.node.health.script import HealthScript
from xtreemos.node.health.service import Health
from xtreemos.node.jobs import eviction
from xtreemos.node.jobs.descriptors import Deposits
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.service import after, guarded
from xtreemos.node.lending.service import Lending
from xtreemos.node.maintenance import PAUSE_AHEAD_S_MAX, Maintenance
from xtreemos.node.membership import vo_purge
from xtreemos.node.membership.dissolution import VoDissolution
from xtreemos.node.network.firewall import JobFirewall
from xtreemos.node.outdated import Outdated, release_status
from xtreemos.node.people.mapping import MappedAccounts
from xtreemos.node.policy.node_policy import NodePolicy
from xtreemos.node.policy.oversight import Oversight
from xtreemos.node.reconciliation.driver import Reconciler
from xtreemos.node.renewing import is_renewing
from xtreemos.node.sandbox.scratch import Scratch
from xtreemos.node.services.exposing import Ingress
from xtreemos.node.sites import backups as site_backups
from xtreemos.node.sites.service import Sites
from xtreemos.node.ssh.sshd import SshDoors
from xtreemos.node.supervisor.last_words import last_error
from xtreemos.node.supervisor.older import older_daemons
from xtreemos.node.supervisor.supervise import read_pids
from xtreemos.node.usage.metering import Metering
from xtreemos.node.vo import authority, backups, joining, rescue
from xtreemos.node.vo.account import mint_vo_account
from xtreemos.node.vo.audit import noted_head
from xtreemos.node.vo.runtime import VoRuntime, save_credential
from xtreemos.node.volumes.home_binds import unbind_all
from xtreemos.vo.cda.settings.oldest_release import OF_NEW_VO
from xtreemos.vo.pki.authority_keys import VoSecrets, found_vo, save
from xtreemos.vo.records.grid_file import VoEntry, load_grid

if TYPE_CHECKING:  # only heads load these (`node/head_modules.py`)
    from xtreemos.node.backup.schedule import Schedule
    from xtreemos.node.pools.service import Pools

CREATED_S = 600.0  # a new VO's services start together with its file servers, which takes minutes on an overloaded machine
FOUNDED_S = 60.0  # the services of a VO that was just joined answer by then
OPENED_S = 15.0  # a daemon that starts serves its VOs by then
REOPEN_LOOK_S = 0.5


def _seconds(call: ServerCall, name: str) -> float:
    value = call.params.get(name, 0)
    if not isinstance(value, int | float) or not 0 <= value <= PAUSE_AHEAD_S_MAX:
        raise UsageError(f"a deadline is at most {PAUSE_AHEAD_S_MAX // 86400} days ahead")
    return float(value)


async def _queue_warning(runtime: VoRuntime) -> str:
    """Return the warning of a core node or head about its nearly full queue, or ""."""
    if runtime.manager is not None:
        with contextlib.suppress(XosError):  # other lines of the status report a fabric that does not answer
            if warning := queue_warning(await runtime.port.fill(subjects.SUBMIT_STREAM)):
                return f"VO {runtime.vo}: {warning}"
    return ""


class Features(Protocol):
    """The features of the node that `Admin` inspects and controls."""

    jobs: LocalJobs
    availability: Availability
    health_script: HealthScript
    maintenance: Maintenance
    lending: Lending
    core: CoreService
    dissolving: VoDissolution
    quorum: Quorum
    sites: Sites
    guard: JobFirewall
    reconciler: Reconciler
    detached: Launcher
    scratch: Scratch
    policy: NodePolicy
    files: servers.Files
    file_service: FileService
    moving: Moving
    moves: MoveService
    metering: Metering
    reachability: Reachability
    relay: Relay
    ingress: Ingress
    ssh: SshDoors
    consoles: Consoles
    cluster: Membership
    health: Health
    mapped: MappedAccounts
    components: list[Component]
    oversight: Oversight
    reservations: Reservations


class Admin(Component):
    """Serves the admin socket. `open_vo`: see `Xosd.open_vo`."""

    def __init__(self, node: Node, features: Features, open_vo: Callable[[VoEntry], Awaitable[object]]) -> None:
        self.node = node
        self._features = features
        self._open_vo = open_vo
        self._outdated = Outdated()

    async def startup(self) -> None:
        self.node.add_server(await rpc.serve_unix(self.node.paths.admin_socket, self._methods_of_root(), mode=0o600, allowed_uid=os.geteuid()))

    async def serve_vo(self, runtime: VoRuntime) -> None:
        if runtime.vo in self.node.config.transient_in:
            from xtreemos.node.pools.drain import leave_when_asked  # other nodes do not need it

            features, vo = self._features, runtime.vo
            leaving = leave_when_asked(
                lambda: vo in features.detached.by_vo and features.detached.by_vo[vo].is_asked_to_leave,
                lambda: any(one.vo == vo and one.exit is None for one in features.jobs.live.values()),
                lambda: self._leave_vo(runtime, drains=True, is_lossless=True),
            )
            self.node.spawn(leaving, f"leave {vo} for its pool")

    def _methods_of_root(self) -> dict[str, Handler]:
        """Return the table of the socket that only uid 0 may use."""
        root: frozenset[CallerKind] = frozenset({"local"})
        of_vos: dict[str, Handler] = {
            "vo.create": self._vo_create,
            "vo.joined": self._vo_joined,
            "leave": self._leave,
            "pause": self._pause,
            "pause_at": self._pause_at,
            **self._features.cluster.methods_of_root(),
            **self._features.mapped.methods_of_root(),
            **self._features.reservations.methods_of_root(),
            "trust": self._trust,
            "move_away": self._move_away,
            "audit.noted": self._audit_noted,
            "usage.read": self._usage_read,
            "vo.backup": self._vo_backup,
            "vo.recover": self._vo_recover,
            "vo.renew": self._vo_renew,
            "vo.dissolve": self._vo_dissolve,
            "vo.rescue": self._vo_rescue,
            "backup.schedule": self._backup_schedule,
            "backup.unschedule": self._backup_unschedule,
            "backup.schedules": self._backup_schedules,
            "pool.set": self._pool_set,
            "pool.list": self._pool_list,
            "pool.remove": self._pool_remove,
        }
        table = {name: after(self._wait_opened, handler) for name, handler in of_vos.items()}
        table |= {"status": self._status, "depart": self._depart, "health": self._health, **self._features.file_service.local_methods()}
        return {name: guarded(root, handler) for name, handler in table.items()}

    async def _wait_opened(self) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.node.opened.wait(), OPENED_S)
        if self._is_growing:
            raise TryLater("the grid is growing to three core nodes", "try again in a minute")

    @property
    def _is_growing(self) -> bool:
        return self._features.quorum.grows and not self.node.opened.is_set()

    def methods_for_all(self) -> dict[str, Handler]:
        """Return the table for every user of the machine: nothing in it is a secret or changes anything."""
        return {"status": self._status}

    async def _status(self, call: ServerCall) -> Any:
        """`status {outdated?}` of any process of the machine: how the node and its VOs are, as `xos status` shows it. With `outdated` each VO's nodes are asked for their version. `older_daemons` lists the local daemons of an earlier release. Only the owner gets `guests` and `reservations`."""
        node, features = self.node, self._features
        await features.guard.restore()
        status = self.local_status(for_owner=call.caller.uid == os.geteuid())
        for row in status["vos"]:
            row["reserved"] = bool(features.reservations.why_taken(row["vo"]))
        if call.caller.uid == os.geteuid():
            status |= {"guests": features.oversight.guests(), "reservations": features.reservations.rows()}
        for row in status["vos"] if call.params.get("outdated") else ():
            runtime = node.vos[row["vo"]]
            row |= {"outdated": await self._outdated.of(runtime), **release_status(runtime)}
        own = features.core.fabric_disk.told.operators if features.core.fabric_disk is not None else ""
        connected = [runtime for runtime in node.vos.values() if runtime.fabric.state.connected]
        ailments = {own, *await asyncio.gather(*(runtime.fabric.ailment() for runtime in connected), *map(_queue_warning, connected))}
        if features.core.fabric_store is not None:
            ailments.add(features.core.fabric_store.told(node.config.name))
        status["older_daemons"] = await asyncio.to_thread(older_daemons, node.paths)
        return status | {"ailments": sorted(ailments - {""})}

    def local_status(self, *, for_owner: bool = False) -> dict[str, Any]:
        """Return the part of the status for which no other machine is asked."""
        node, features = self.node, self._features
        rows = []
        for vo, runtime in sorted(node.vos.items()):
            state = runtime.fabric.state
            rows.append({
                "vo": vo, "connected": state.connected, "server": state.server, "reason": state.reason, "cut_s": round(runtime.fabric.cut_s(), 1),
                "members": len(runtime.users), "nodes": runtime.node_count, "nodes_held": len(runtime.nodes), "cda": runtime.cda is not None,
                "manager": runtime.manager.leads if runtime.manager else False, **reaching.standing(runtime, features.reachability.calling[vo]),
                "relayed": features.relay.statistics(vo), "share": features.jobs.ledger.share(vo), "waiting": features.jobs.ledger.is_wanted(vo),
                "clock_off_s": round(runtime.clock_off_s), "closing_until": runtime.closing.until if runtime.closing else 0,
                "ends": authority.trouble(runtime, node.config.transient_in.get(runtime.vo, 0)), "out": runtime.is_out, "names": names_of(runtime.public),
                "lacks_registry": runtime.lacks_registry, "failing_members": features.detached.failing_members(vo),
                "credentials_expired": runtime.issued.is_void(time.time()), **features.sites.status(runtime),
            })  # fmt: skip
        unusable, warnings = features.policy.report(for_owner=for_owner)
        running = read_pids(str(node.paths.run))
        stopped = [row["name"] for row in servers.services(node.paths, usable_settings(node.paths), {}) if row["name"] not in running]
        return {
            "node": node.config.name, "address": node.config.address, "core": node.config.core and not node.config.relays,
            "grid": node.config.grid, "pid": os.getpid(), "release": str(releases.CURRENT),
            "jobs": features.jobs.running_count, "free": features.jobs.free, "jobd": features.jobs.life != "", "vos": rows,
            "unexposed": features.ingress.troubles, "console": features.consoles.trouble,
            "unserved": [{"vo": vo, "reason": error.line()} for vo, error in sorted(node.unserved.items())],
            "opening": sorted(set(node.config.vos) - node.vos.keys() - node.unserved.keys()), "grows": self._is_growing,
            "tmp": features.scratch.trouble, "paused": owner_settings.is_paused(node.paths), "pause_at": features.maintenance.begins_at, "lending": features.lending.status(),
            "stopped": stopped, "failed": {name: why for name in stopped if (why := last_error(node.paths.log / f"{name}.log"))},
            "gpus": next((one.lent_uuids() for one in features.components if isinstance(one, Gpus)), []),
            "policy": unusable, "moved": features.moving.doubt, "job_rules": features.guard.trouble,
            "orphans": features.reconciler.stuck(), "unreconciled": features.reconciler.trouble, "health_script": features.health_script.trouble,
            "mistakes": [*mistakes(node.paths), *ownerfiles.mistakes(node.paths), *warnings],
        }  # fmt: skip

    async def _health(self, call: ServerCall) -> Any:
        """`health {vo?}` of root: the report of `xos health` on a VO, by default on this node's only one."""
        vos = self.node.config.vos
        if not call.params.get("vo") and len(vos) > 1:
            raise UsageError(f"this machine is in several VOs: {', '.join(vos)}", "say which with --vo")
        vo = str(call.params.get("vo") or "".join(vos))
        if vo not in vos:
            raise NotFound(f"this machine is in no VO {vo[:64]}".rstrip(), "see `xos status`")
        if error := self.node.unserved.get(vo):
            raise Unreachable(f"this node does not serve VO {vo} now: {error.message}", error.hint)
        if vo not in self.node.vos:
            raise Unreachable(f"this node does not serve VO {vo} now", "see `xos status`")
        return msgspec.to_builtins(await self._features.health.report(self.node.vos[vo]))

    async def _vo_create(self, call: ServerCall) -> Any:
        """`vo.create {vo, admin, attested?}` of root: founds a VO on this grid and makes this node its first resource, with that site, owner and labels; answers the administrator's invitation."""
        return await run_to_end(self._create(call), "the founding of a VO")  # its caller's Ctrl-C must not leave half a VO

    async def _create(self, call: ServerCall) -> Any:
        node, features = self.node, self._features
        vo, admin = check_vo(str(call.params.get("vo"))), check_user(str(call.params.get("admin")))
        if features.core.grid is None or features.core.system is None:
            raise UsageError("this node is not the founding node of a grid", "run it there")
        if vo in node.config.vos:
            raise UsageError(f"VO {vo} exists already", "see `xos vo list`")
        attested = checked(msgspec.convert(call.params.get("attested", {}), Attested))
        founding = found_vo(vo, int(time.time()), fabric_ca=features.core.grid.fabric_ca_pem)
        start.check_no_namesake(node.paths, vo, founding.secrets.root_sha256)
        entry = node.own_entry(vo, founding.secrets)
        folder = node.vo_folder(vo)
        with contextlib.ExitStack() as undo:
            if not folder.exists():  # else it may hold the audit log of an earlier VO
                folder.mkdir(mode=0o700, parents=True)
                undo.callback(shutil.rmtree, folder)
            save(folder, founding.secrets)
            root = save(folder, founding.root)
            token = await self._found(entry, founding.secrets, attested, admin)
            undo.pop_all()
        node.remember(entry)
        await self._open_vo(entry)
        with contextlib.suppress(TryLater):  # the VO exists, and only this answer has its invitation
            await node.vos[vo].served_cda(CREATED_S)
        return {"vo": vo, "invite": token, "admin": admin, "root_key": str(root)}

    async def _found(self, entry: VoEntry, secrets: VoSecrets, attested: Attested, admin: str) -> str:
        """Make a new VO's account and streams, let this node join it, and return the administrator's invitation."""
        node, grid, system = self.node, self._features.core.grid, self._features.core.system
        assert grid is not None
        assert system is not None
        folder, trust = node.vo_folder(entry.vo), joining.trust_of(secrets)
        await system.push_account(mint_vo_account(trust, grid, {}, int(time.time()), guarded=True))
        save_credential(folder, joining.provisional(secrets, node.config.name))
        runtime = await joining.open_first(node.config.name, entry, folder, grid, system)
        assert runtime.cda is not None
        try:
            await runtime.cda.desk.set_guard(is_on=True)
            await runtime.cda.desk.registry.settings.put("vo", OF_NEW_VO)
            save_credential(folder, await joining.join_self(runtime.cda, trust, node.paths, node.config, attested))
            invitation = await runtime.cda.call("invite", Caller("local", uid=0), {"user": admin, "roles": ["admin", "member"]})
        except XosError:
            await joining.abandon(runtime)
            raise
        await runtime.close()
        return str(invitation["token"])

    async def _vo_joined(self, call: ServerCall) -> Any:
        """`vo.joined {vo, placed?}` of root: `xos join` has stored new credentials; the node serves that VO, too.

        Of a core node that was `placed`, `copied` tells how many of how many streams it holds: it is one when it has all, so it is asked again.
        It is nil while the grid has not begun to grow; `missing` says which core node it waits for, "" if for none.
        """
        node, features = self.node, self._features
        vo = check_vo(str(call.params.get("vo")))
        node.take_config(load_node(node.paths))
        if vo not in node.vos:
            await self._open_vo(load_grid(node.paths.dir).entry(vo))
        if call.params.get("placed") and not node.config.routes:
            return {"vo": vo, "copied": None, "missing": await growing.missing(node.vos[vo])}
        if call.params.get("placed"):
            await node.vos[vo].served_cda(FOUNDED_S)
            assert features.core.system is not None
            runtime = node.vos[vo]
            return {"vo": vo, "copied": await replacing.copied(runtime.fabric, features.core.system, runtime.issued.trust.document.nats_account)}
        return {"vo": vo, **await reaching.at_joining(node.vos[vo], features.reachability.calling[vo])}

    def _runtime(self, call: ServerCall) -> VoRuntime:
        vo = check_vo(str(call.params.get("vo")))
        runtime = self.node.vos.get(vo)
        if runtime is None:
            raise NotFound(f"this node is no resource of VO {vo}", "see `xos status`")
        return runtime

    def _pools(self, call: ServerCall) -> Pools:
        vo = self._core_runtime(call).vo
        if vo not in self._features.core.pools:
            raise TryLater(f"the services of VO {vo} are starting", "try again")
        return self._features.core.pools[vo]

    async def _pool_set(self, call: ServerCall) -> Any:
        """`pool.set {vo, pool, changes}` of root on a core node: creates a pool, or changes some fields of its `PoolSettings`."""
        await self._pools(call).set(str(call.params.get("pool")), dict(call.params.get("changes") or {}))

    async def _pool_list(self, call: ServerCall) -> Any:
        """`pool.list {vo}` of root on a core node: rows `{pool, host, machines_max, machines, troubles, settings}`."""
        return await self._pools(call).rows()

    async def _pool_remove(self, call: ServerCall) -> Any:
        """`pool.remove {vo, pool}` of root on a core node: forgets a pool that has no machines."""
        await self._pools(call).remove(str(call.params.get("pool")))

    def _core_runtime(self, call: ServerCall) -> VoRuntime:
        runtime = self._runtime(call)
        if runtime.secrets is None:
            raise UsageError(f"this is no core node of VO {runtime.vo}", "run it on one: see `xos vo node list`")
        return runtime

    def _head_runtime(self, call: ServerCall) -> VoRuntime:
        runtime = self._runtime(call)
        if not runtime.is_head:
            raise UsageError(f"this is no core node of VO {runtime.vo}, and no head of a site", "`xos site list` names them")
        return runtime

    async def _vo_backup(self, call: ServerCall) -> Any:
        """`vo.backup {vo}` of root: backs up at once what a VO has in the fabric of this core node or head."""
        runtime, day = self._head_runtime(call), time.strftime("%Y-%m-%d")
        if runtime.secrets is None:
            folder = await site_backups.back_up(runtime, day, lambda: self._features.sites.before_backup(runtime))
            return {"vo": runtime.vo, "site": runtime.site, "folder": str(folder)}
        folder = self.node.paths.backups(runtime.vo)
        folder = await backups.back_up(runtime.fabric, folder, day, check=lambda: self._features.core.before_backup(runtime))
        return {"vo": runtime.vo, "folder": str(folder)}

    def _schedule(self, call: ServerCall) -> Schedule:
        found = self._core_runtime(call).backup_schedule
        if found is None:
            raise TryLater("this core node does not serve the VO yet", "see `xos status`")
        return found

    async def _backup_schedule(self, call: ServerCall) -> Any:
        """`backup.schedule {vo, plan: {volume, repository: {location, secrets}}}` of root: has a volume ("": all) backed up every night."""
        try:
            from xtreemos.node.backup.schedule import Plan

            plan = msgspec.convert(call.params.get("plan"), Plan)
        except msgspec.ValidationError as error:
            raise UsageError(f"that is no plan of a backup: {error}") from error
        await self._schedule(call).add(plan)
        return {}

    async def _backup_unschedule(self, call: ServerCall) -> Any:
        """`backup.unschedule {vo, volume, location}` of root: ends a nightly backup."""
        await self._schedule(call).remove(str(call.params.get("volume")), str(call.params.get("location")))
        return {}

    async def _backup_schedules(self, call: ServerCall) -> Any:
        """`backup.schedules {vo}` of root: lists the nightly backups and their last outcomes, without secrets."""
        return await self._schedule(call).rows()

    async def _vo_recover(self, call: ServerCall) -> Any:
        """`vo.recover {vo, day?}` of root: brings back what the fabric lost of a VO, from this node's backup of `day` (nil: the last one)."""
        runtime = self._head_runtime(call)
        if runtime.secrets is None:
            return {"vo": runtime.vo, "site": runtime.site, "day": await site_backups.recover(runtime, call.params.get("day"))}
        return {"vo": runtime.vo, **await self._features.core.recover(runtime, call.params.get("day"))}

    async def _vo_rescue(self, call: ServerCall) -> Any:
        """`vo.rescue {vo, user}` of root: makes a user an administrator; answers an invitation, as `cda.invite` does."""
        return await rescue.rescue(await self._core_runtime(call).served_cda(), call.caller, str(call.params.get("user")))

    async def _vo_renew(self, call: ServerCall) -> Any:
        """`vo.renew {vo, root?, new_keys?}` of root: signs the VO's authority to issue credentials anew, by the root key in `root` or the one that is here; with `new_keys` for a stolen one."""
        return await authority.renew(self._core_runtime(call), call.params.get("root"), new_keys=bool(call.params.get("new_keys")))

    async def _vo_dissolve(self, call: ServerCall) -> Any:
        """`vo.dissolve {vo, root?, now?}` of root: ends a VO that has been closing for 7 days, or with `now` for less, by the root key in `root` or the one that is here. Answers `{vo, nodes, audit}`."""
        runtime = self._core_runtime(call)
        return await self._features.dissolving.dissolve(runtime, call.params.get("root"), early=bool(call.params.get("now")))

    async def _usage_read(self, _call: ServerCall) -> Any:
        """`usage.read` of root: adds what jobs have used since the last reading to the node's totals, and sends those to the VOs."""
        await self._features.metering.read()
        return {}

    async def _audit_noted(self, call: ServerCall) -> Any:
        """`audit.noted {vo}` of root: what the VO has noted of this node's audit, `{count, hash}` or nil."""
        noted = await noted_head(self._runtime(call).ask_cda)
        return noted and {"count": noted.count, "hash": noted.hash}

    async def _leave(self, call: ServerCall) -> Any:
        """`leave {vo, drain?, within_s?, lossless?}` of root: takes this node out of a VO. It takes no new jobs; the running ones end at once, or with `drain` they move away or end by themselves.

        If that fails or the caller gives up, the node takes jobs of the VO again. Answers `{vo, told, unwritten}`: a VO that cannot be served
        cannot be told either; `unwritten` says what of the files that were written here did not reach its server.
        With `within_s` the jobs leave as in `depart`, whose answer is added as `departure`.
        With `lossless` the node stays and raises `holds-data` if there are such files, or output of jobs that has no copy in a home.
        """
        vo = check_vo(str(call.params.get("vo")))
        if vo in self.node.unserved:
            self._forget(vo)
            return {"vo": vo, "told": False, "unwritten": ""}
        drains, is_lossless = bool(call.params.get("drain")), bool(call.params.get("lossless"))
        within_s = None if call.params.get("within_s") is None else _seconds(call, "within_s")
        return await self._leave_vo(self._runtime(call), drains=drains, is_lossless=is_lossless, within_s=within_s)

    async def _leave_vo(self, runtime: VoRuntime, *, drains: bool, is_lossless: bool, within_s: float | None = None) -> Any:
        node, features, vo = self.node, self._features, runtime.vo
        if runtime.secrets is not None:
            raise UsageError(
                f"node {node.config.name} is a core node of VO {vo} and cannot leave: the VO's services and names of files are here",
                "that role cannot be moved yet; `xos down` stops the node",
            )
        features.availability.leaving.add(vo)
        features.detached.by_vo[vo].wake()  # its manager hears of it at once
        try:
            departure = None
            if within_s is not None:
                with features.availability.departing(vo):
                    departure = await self._departure("left the VO", within_s, vo=vo)
            elif drains:
                await self._drain(vo)
            else:
                await eviction.end_jobs(features.jobs, vo, f"node {node.config.name} left the VO")
            if is_lossless:
                await vo_purge.wait_output_saved(node.paths, vo)
            elif node.config.rootless is not None and node.config.files == "grid" and not runtime.is_out:
                with contextlib.suppress(vo_purge.HoldsData):  # `life.keep_output` takes the rest
                    await vo_purge.wait_output_saved(node.paths, vo)
            unwritten = await features.files.part(vo)
            if unwritten and is_lossless:
                raise vo_purge.HoldsData(
                    f"not all that was written here has reached the object servers, so this machine stays in VO {vo}: {unwritten}",
                    f"try again, or {vo_purge.DISCARD}",
                )
            async with runtime.leaving:
                await joining.leave(runtime, node.config.name)
        except BaseException:
            features.availability.leaving.discard(vo)
            features.detached.by_vo[vo].wake()
            raise
        self._forget(vo)
        return {"vo": vo, "told": True, "unwritten": unwritten, "departure": departure}

    async def retire(self, vo: str) -> None:
        """End the jobs of a dissolved VO, and serve it no more."""
        self._features.availability.leaving.add(vo)
        await self._features.jobs.wait_life()
        await eviction.end_jobs(self._features.jobs, vo, f"VO {vo} was dissolved")
        self._forget(vo)

    def _forget(self, vo: str) -> None:
        """Serve a VO no more: started again by the supervisor, without it."""
        self.node.gate.remove(vo)
        self._features.ssh.leave(vo)
        if self.node.config.rootless is None:
            unbind_all(vo)
        self._features.scratch.forget(vo)
        self.node.save_vos([name for name in self.node.config.vos if name != vo])
        self.node.start_anew()

    async def _drain(self, vo: str) -> None:
        moving = self._features.moves.handing.begin_clearing(vo)
        try:
            await self._features.detached.wait_idle(vo)
            await eviction.wait_ended(self._features.jobs, vo)
        finally:
            moving.cancel()

    async def _depart(self, call: ServerCall) -> Any:
        """`depart {kind, within_s, past_s?}` of root: empties the node by a deadline, of which `past_s` have passed. Answers as `Departure.run`.

        The kind "pause" also pauses the node. After "down", the node takes no jobs for as long as the caller holds the renewal lock.
        """
        kind, within_s, past_s = call.params.get("kind"), _seconds(call, "within_s"), _seconds(call, "past_s")
        if kind not in ("down", "pause"):
            raise UsageError("a departure is of the kind down or pause")
        if kind == "pause":
            owner_settings.set_paused(self.node.paths, paused=True)
        with contextlib.ExitStack() as closed:
            closed.enter_context(self._features.availability.departing(None))
            answer = await self._departure("was paused" if kind == "pause" else "was shut down", within_s, past_s=past_s)
            if kind == "down":
                self.node.spawn(self._reopen(closed.pop_all()), "the end of a departure")
        return answer

    async def _departure(self, what: str, within_s: float, *, past_s: float = 0.0, vo: str | None = None) -> dict[str, Any]:
        from xtreemos.node.departure import Departure  # a start does without it

        of = self._features
        return await Departure(of.jobs, of.moves, of.detached, what=what, within_s=within_s, past_s=past_s, vo=vo).run()

    async def _reopen(self, closed: contextlib.ExitStack) -> None:
        """Take jobs again if `xos down` ends without having stopped this daemon."""
        with closed:
            while is_renewing(self.node.paths):
                await asyncio.sleep(REOPEN_LOOK_S)

    async def _pause(self, call: ServerCall) -> Any:
        """`pause {on}` of root: this node takes no new jobs, and moves the running ones away; or it takes jobs again. Answers rows `{job, user, node, stays}`."""
        paused = bool(call.params.get("on"))
        owner_settings.set_paused(self.node.paths, paused=paused)
        self._features.detached.wake()  # its manager hears of it at once
        return await self._features.moves.handing.clear() if paused else []

    async def _pause_at(self, call: ServerCall) -> Any:
        """`pause_at {at}` of root: announces a pause for that time, in seconds since 1970; 0 calls it off. Answers `{before}`, the time that was announced."""
        at, maintenance = call.params.get("at"), self._features.maintenance
        if not isinstance(at, int | float) or not 0 <= at <= time.time() + PAUSE_AHEAD_S_MAX:
            raise UsageError(f"a pause can be announced at most {PAUSE_AHEAD_S_MAX // 86400} days ahead")
        if self.node.config.rootless:
            raise UsageError("a node without root cannot be paused")
        before = maintenance.begins_at
        maintenance.announce(at)
        return {"before": before}

    async def _trust(self, call: ServerCall) -> Any:
        """`trust {check?}` of root: the machines that `xos trust` has named, as rows `{node, vo, state}`. Refused if a name in `check` is ambiguous."""
        trust, words = self._features.moves.trust, [str(word) for word in call.params.get("check") or ()]
        for vo in list(self.node.vos):
            await trust.look_up(vo, words)
        trust.check_unambiguous(words)
        return trust.rows()

    async def _move_away(self, call: ServerCall) -> Any:
        """`move_away {vo}` of root: tries once to move each job of a VO to another node. Answers as `pause`."""
        return await self._features.moves.handing.clear(check_vo(str(call.params.get("vo"))))


class GuestSocket(Component):
    """Serves the socket that every user of the machine may use."""

    def __init__(self, node: Node, admin: Admin, deposits: Deposits) -> None:
        self._node = node
        self._methods = {**deposits.methods(), **admin.methods_for_all()}

    async def startup(self) -> None:
        self._node.add_server(await rpc.serve_unix(self._node.paths.guests_socket, self._methods, mode=0o666, strangers=True))
