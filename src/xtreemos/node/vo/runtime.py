"""One VO as this node serves it: credentials, fabric connection, admission, revocations, and on core nodes the CDA and the manager.

The node's own credentials of the VO lie in `node/vo/VO/` (0600), on core nodes with the VO's issuing keys beside them.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import hashlib
import logging
import math
import random
import ssl
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

import msgspec

from xtreemos.aem.agent.login.session import fabric_settings, pack, unpack
from xtreemos.aem.detached.model import GONE_S, Revocations
from xtreemos.aem.discovery.nodes import NodePool
from xtreemos.aem.discovery.registry import FRESH_S
from xtreemos.aem.manager.client import JobsClient
from xtreemos.aem.manager.events import AuditEffect, AuditKill
from xtreemos.aem.manager.nats_adapter import FabricPort, ensure_job_streams
from xtreemos.aem.manager.ports import MANAGER_LEASE
from xtreemos.aem.manager.role import roles_shown, signer_shown
from xtreemos.aem.manager.signed import Submission, peek_last_chain, peek_spec, verify_signers, verify_submission
from xtreemos.aem.scheduling.caps import Cap, caps_of
from xtreemos.aem.scheduling.fairshare import HALF_LIFE_S, Share, share_of
from xtreemos.errors import NotFound, RemoteError, TryLater, XosError, errors_in
from xtreemos.fabric import guard, jwt, subjects
from xtreemos.fabric.caller import OUTLIVES, Caller
from xtreemos.fabric.connection import Fabric, Settings
from xtreemos.fabric.errors import ApiError
from xtreemos.fabric.kv import KEYS_PER_RETRY, Bucket, Deleted, Entry, WatchEvent, ensure_bucket, open_bucket, with_deletions
from xtreemos.fabric.lease import Lease
from xtreemos.fabric.link import Credentials as FabricCredentials
from xtreemos.fabric.nkeys import KeyKind, KeyPair
from xtreemos.fabric.rpc import NoConnection
from xtreemos.fabric.stream import NOT_FOUND, Synced, copies_possible, stream_info
from xtreemos.fabric.sysaccount import SystemAccount
from xtreemos.foundation import query
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.paths import RPC_PORT, NodePaths
from xtreemos.foundation.util.async_tasks import until_one_ends
from xtreemos.foundation.util.atomic_files import remove_with_spare, write_atomically
from xtreemos.foundation.util.grid_clock import GridClock
from xtreemos.foundation.values import attested_attributes
from xtreemos.foundation.values.attested_attributes import Attested
from xtreemos.names import member_of, serves
from xtreemos.node.config import NodeConfig
from xtreemos.node.vo import excerpt, registry_copy
from xtreemos.node.vo.account import VoAccount
from xtreemos.node.vo.audit import note_for_ever
from xtreemos.node.vo.excerpt_reader import USED_MAX, ExcerptReader
from xtreemos.node.vo.head_files import HeadFiles
from xtreemos.node.vo.managers import Managers
from xtreemos.node.vo.owner_key import owner_key
from xtreemos.node.vo.reachability_state import Reach
from xtreemos.node.vo.site_fabric import connect_as_head
from xtreemos.vo.audit.audit_log import Audit, AuditRecord
from xtreemos.vo.audit.program_log import ProgramLog
from xtreemos.vo.cda.settings import budgets
from xtreemos.vo.cda.settings.defaults import for_groups
from xtreemos.vo.client import personal_view
from xtreemos.vo.client.cda_client import CdaClient, Issued, OwnCda
from xtreemos.vo.client.site_access import SiteAccess
from xtreemos.vo.client.site_calls import ASK_S, SiteCalls, connect_head
from xtreemos.vo.errors import BadCredential, BadKeyFile, Revoked, VoClosing
from xtreemos.vo.model import (
    Caps,
    Closing,
    DefaultLimits,
    Isolation,
    JobDefaults,
    JobSettings,
    PublicNode,
    PublicUser,
    Record,
    Revocation,
    Rules,
    Shares,
    SignedDocument,
    VoImages,
)
from xtreemos.vo.pki.admission import Admission
from xtreemos.vo.pki.authority_keys import GridSecrets, IssuingKeys, VoSecrets, fabric_dns, load_grid, load_vo, save
from xtreemos.vo.pki.certificate_limits import Limits, bounds_of
from xtreemos.vo.pki.chaincache import ChainCache
from xtreemos.vo.pki.revocation import RevocationSet, is_revocation, subject_key
from xtreemos.vo.pki.tokens import sign_consent
from xtreemos.vo.records import sites
from xtreemos.vo.records.document import Trust, open_document
from xtreemos.vo.records.grid_file import SiteEntry, VoEntry
from xtreemos.vo.records.sites import CORE_SITE, Site
from xtreemos.vo.records.temporary_view import TemporaryView
from xtreemos.vo.registry.revocation_watch import follow
from xtreemos.vo.registry.store import Registry
from xtreemos.xtreemfs.directory.interface import CLOCK_KEY

if TYPE_CHECKING:  # only heads load these (`node/head_modules.py`)
    from xtreemos.aem.manager.driver import ManagerDriver
    from xtreemos.node.backup.schedule import Schedule
    from xtreemos.node.vo.excerpt_server import ExcerptServer
    from xtreemos.vo.cda.server import Cda

log = logging.getLogger(__name__)

SERVICE_TOKEN_S = 12 * 3600
SERVICE_LINK_S = SERVICE_TOKEN_S / 2
ASK_CORE_S = 10.0
PEER_CONNECT_S = 5.0
SYSTEM_PING_S = 2.0  # nothing is heard on that connection that a user waits for, and it is nearly always idle
REVOCATIONS_MAX = 1024  # events that wait while a revocation is carried out; then the watch waits, too
LEASE_S = 5
RESUME_S = 120.0  # bounds the messages that pile up for a manager that cannot write its log; then a new term begins
RETRY_S = 60.0
DUE_LOOK_S = 10.0
CUT_S = 10.0
CORE_IDLE_S = 10.0
CORE_DOWN_S = 3.0  # a change to another core node's server takes less
RETRY_VOID_S = 5.0  # nobody can use the node meanwhile
SERVED_S = 15.0  # who calls a core node that is just starting waits so long
OFFER_S = 1.0  # the first pause before a node asks for the excerpt: all nodes see the VO grow at once
NAME_CHARS_MAX = 64  # no node has a longer name, so none is looked up
_CREDENTIAL_FILE = "node.secret"
_ISOLATED_FILE = "isolated"
_FORMER_FILE = "former-certificates"
_RECORDS: dict[str, type[Record]] = {"user": PublicUser, "node": PublicNode, "site": Site, "personal": PublicNode}


@functools.lru_cache(16)
def _shares_in(record: bytes | None) -> Mapping[str, float]:
    return {} if record is None else Shares.from_bytes(record).shares


@functools.lru_cache(16)
def _settings_in(record: bytes | None) -> JobSettings:
    return JobSettings() if record is None else JobSettings.from_bytes(record)


@functools.lru_cache(16)
def _caps_in(record: bytes) -> tuple[Cap, ...]:
    return tuple(Cap(one.holder, one.cores, one.gpus, one.jobs, one.each) for one in Caps.from_bytes(record).caps)


@functools.lru_cache(16384)
def _caps_for(record: bytes, user: str, groups: tuple[str, ...]) -> tuple[Cap, ...]:
    """The manager asks this of every account, once a second."""
    return caps_of(user, groups, _caps_in(record))


@functools.lru_cache(16384)
def _allows(where: str, node: str, values: Attested) -> bool:
    """The manager asks this of every node, for every queue and twice a second."""
    return attested_attributes.allows(query.parse(where), node, values)


def save_credential(folder: Path, issued: Issued) -> None:
    """Keep the node's own keys and credentials of a VO."""
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_atomically(folder / _CREDENTIAL_FILE, pack(issued))


def load_credential(folder: Path) -> Issued:
    """Read what `save_credential` wrote; raises BadKeyFile."""
    path = folder / _CREDENTIAL_FILE
    try:
        return unpack(path.read_bytes())
    except (OSError, ValueError) as error:  # msgspec's and cryptography's errors are ValueErrors, too
        raise BadKeyFile(f"this node's credentials in {path} cannot be read", "join the VO again with a new token") from error


def _digest(certificate: bytes) -> bytes:
    return hashlib.sha256(certificate).hexdigest().encode()


def with_newest(issued: Issued, trust: Trust) -> Issued:
    """Return our credentials with the newer one of two documents of the VO: theirs, or `trust`."""
    return issued if trust.document.version <= issued.trust.document.version else dataclasses.replace(issued, trust=trust)


class VoRuntime:
    """Everything of one VO while the daemon runs. Make it by `open`; `run` keeps it going; cancel `run` to end it."""

    def __init__(
        self, *, node: str, entry: VoEntry, folder: Path, issued: Issued, fabric: Fabric, secrets: VoSecrets | None
    ) -> None:
        self.node = node
        self.member = member_of(node)
        """The one member whom a personal node serves; "" on a full node."""
        self.vo = entry.vo
        self.entry = entry
        self.folder = folder
        self.issued = issued
        self.fabric = fabric
        """The fabric of this node's site."""
        self.core_fabric = fabric
        """On a node of another site it rests unless it is held: for topics, former jobs, and a head's copy of the registry."""
        self._site_access: SiteAccess | None = None
        self._site_nodes: frozenset[str] | None = None
        self._core_nodes: dict[str, PublicNode] = {}
        self.port = FabricPort(fabric)
        """For a core node's questions to the manager. Each port subscribes for as long as the connection lives, so all share this one."""
        self.secrets = secrets
        self.revoked = RevocationSet()
        self.pools: WeakSet[NodePool] = WeakSet()
        """This node's connections to other nodes, which a revocation has to find."""
        self._chains = ChainCache()
        self.audit = Audit(folder / "audit.jsonl")
        self.audit_findings: list[str] = []
        self.programs = ProgramLog(folder, entry.vo, node)
        self.admission = Admission(issued.trust, self.revoked, self.audit, time.time, self.member)
        self.reach = Reach()
        self.clock = GridClock()
        self.users: dict[str, PublicUser] = {}
        self.nodes: dict[str, PublicNode] = {}
        """All nodes on a head or core node. Elsewhere those of other sites may be missing: see `look_up` and `search`."""
        self._excerpt = ExcerptReader(node)
        self._excerpt_server: ExcerptServer | None = None
        self._has_outgrown = asyncio.Event()
        self.personal: dict[str, PublicNode] = {}
        """The personal nodes, which are not among `nodes`. A personal node knows only those of its member."""
        self.sites: dict[str, Site] = {}
        """The sites that have heads of their own; `CORE_SITE` is not among them."""
        self.site = CORE_SITE
        """The site whose fabric this daemon uses. xosd restarts to change it, or `is_head`."""
        self.is_head = secrets is not None
        self.leaving = asyncio.Lock()
        """Held while the VO is told that this node leaves. The revocation that follows must not restart xosd meanwhile."""
        self._site_calls = SiteCalls(lambda: self.issued, self.head_addresses, self.revoked)
        self.erased: set[str] = set()
        """Former members whose data is to be erased."""
        self.cda: Cda | None = None
        self._served = asyncio.Event()
        self.first_account_jwt = ""
        self.manager: ManagerDriver | None = None
        self.backup_schedule: Schedule | None = None
        self.managers = Managers(self)
        self._managing: list[asyncio.Task[Any]] = []
        self._on_users: Callable[[str | None], None] | None = None
        self._on_revoked: Callable[[str, Revocation], Awaitable[None]] | None = None
        self._on_renewed: Callable[[], None] | None = None
        self.public: dict[str, bytes] = {}
        """The public bucket, without the keys of the nodes that `nodes` lacks."""
        self.temporary = TemporaryView(time.monotonic)
        self.watchers: set[Callable[[str, bytes | None], None]] = {self.temporary.hear}
        self._on_released: Callable[[str], None] = lambda _name: None
        self.lacks_registry = False
        """Whether the core nodes' fabric has answered that the VO's public bucket does not exist."""
        self.synced = asyncio.Event()
        self._attested_changed = asyncio.Event()
        """Set when this node's record in the registry was written: its site, owner or labels may differ from its certificate's."""

    @classmethod
    async def open(cls, *, node: str, entry: VoEntry, folder: Path, core: bool) -> VoRuntime:
        """Load credentials and connect; does not wait for the fabric, a cut-off node serves what it can."""
        issued = load_credential(folder)
        secrets = load_vo(folder) if core else None
        if secrets is not None:
            issued = with_newest(issued, IssuingKeys(secrets).trust)
        fabric = await connect_fabric(node, entry, issued, secrets, wait_s=None)
        runtime = cls(node=node, entry=entry, folder=folder, issued=issued, fabric=fabric, secrets=secrets)
        fabric.set_credentials(runtime.fabric_credentials)
        if secrets is None and entry.site is not None:
            await runtime._enter(entry.site)
        if secrets is not None:  # the CA of the document may have ended, and nobody could sign another one without the fabric
            runtime._trust_fabric(load_grid(NodePaths(folder.parents[2]).private).fabric_ca_pem)
            if secrets.document != issued.trust.signed:
                runtime.take_secrets(msgspec.structs.replace(secrets, document=issued.trust.signed))
        return runtime

    async def _enter(self, site: SiteEntry) -> None:
        """Use the fabric of a site. A head that has lost its keys is a plain node there."""
        record = HeadFiles(self.folder).load() if site.is_head else None
        if record is not None and record.id == site.id:
            self.fabric, self.is_head = await connect_as_head(self.node, site, record.keys), True
        else:
            access = self._site_access = SiteAccess(site, lambda: self.issued, revoked=self.revoked)
            self.fabric = await Fabric.connect(access.settings, access.credentials, wait_s=None)
        self.site, self.port = site.name, FabricPort(self.fabric)
        self.admission.site, self._chains = site.name, ChainCache(site.name)

    def note_site(self, site: SiteEntry | None) -> None:
        """Take what the grid file says of this node's site. Other heads count at once, another fabric after a restart."""
        before, self.entry = self.entry.site, msgspec.structs.replace(self.entry, site=site)
        if site is not None and before is not None and site.id == before.id:
            self.fabric.set_servers(site.servers)
            if self._site_access is not None:
                self._site_access.go_by(site)
                if site.keys_at > before.keys_at:  # the link may be to the server of a former head
                    self.fabric.drop_link("the site gets new keys")

    @property
    def uplink(self) -> Fabric:
        """The connection by which changes of the registry reach this machine."""
        return self.core_fabric if self.is_head else self.fabric

    def tell(self, *, users: Callable[[str | None], None], revoked: Callable[[str, Revocation], Awaitable[None]], renewed: Callable[[], None]) -> None:
        """Call these when a public record changes (with its key; None: all were read), when something is revoked, and when this node has new credentials."""
        self._on_users, self._on_revoked, self._on_renewed = users, revoked, renewed

    def tell_released(self, released: Callable[[str], None]) -> None:
        """Call this with the name of each service that is released from now on."""
        self._on_released = released

    def go_by(self, endpoints: list[str], fabric: list[str]) -> None:
        """Look for the VO's core nodes at these places."""
        self.entry = msgspec.structs.replace(self.entry, endpoints=endpoints, fabric=fabric)
        self.core_fabric.set_servers(tuple(fabric))
        if self.cda is not None:
            self.cda.desk.go_by(endpoints)

    def _trust_fabric(self, ca_pem: str) -> None:
        """Accept the fabric's servers by this certificate of its CA, too."""
        self.core_fabric.settings.tls.load_verify_locations(cadata=ca_pem)

    def fabric_credentials(self) -> FabricCredentials:
        """What this node shows to the fabric, now."""
        if self.secrets is not None:
            return service_credentials(self.node, self.issued.trust, self.secrets)
        return FabricCredentials(self.issued.credentials.nats, self.issued.keys.nats)

    async def account_jwt(self) -> str:
        """Return the VO's account JWT as last decided (core nodes)."""
        vo = await open_bucket(self.fabric, subjects.VO_BUCKET)
        held = await Registry(vo, vo).account.get("jwt")
        return held.record.jwt if held else self.first_account_jwt

    async def serve_core(self, grid: GridSecrets, system: SystemAccount, node_extra: Any, *, first: bool = False) -> None:
        """On a core node: offer the CDA and stand for manager. `first` makes the VO's buckets and streams.

        Only the founding moment may make them: a server of a growing cluster must not fill the place of what is being restored.
        """
        from xtreemos.node.backup.schedule import Schedule, run_in_process
        from xtreemos.vo.cda.server import Cda

        assert self.secrets is not None
        if first:
            copies = copies_possible(self.fabric)
            vo = await ensure_bucket(self.fabric, subjects.VO_BUCKET, copies=copies)
            pub = await ensure_bucket(self.fabric, subjects.PUBLIC_BUCKET, copies=copies)
            await ensure_job_streams(self.fabric, copies=copies)
        else:
            vo = await open_bucket(self.fabric, subjects.VO_BUCKET)
            pub = await open_bucket(self.fabric, subjects.PUBLIC_BUCKET)
            info = await stream_info(self.fabric, subjects.SUBMIT_STREAM)
            copies = int(info["config"]["num_replicas"])
            await ensure_job_streams(self.fabric, copies=copies)
        account = VoAccount(lambda: self.issued.trust, grid, system, copies)
        self.first_account_jwt = account.mint({}, self.issued.trust.document.issued_at, guarded=False)
        self.cda = Cda(
            Registry(vo, pub),
            self.secrets,
            audit=self.audit,
            account=account,
            endpoints=tuple(self.entry.endpoints),
            node=self.node,
            node_extra=node_extra,
        )
        self.cda.desk.ask_nodes_by(self.ask_node)
        self._served.set()
        self.backup_schedule = Schedule(vo, self.node, functools.partial(run_in_process, NodePaths(self.folder.parents[2]), self.vo))
        self.serve_manager(vo)

    def serve_manager(self, vo: Bucket) -> ManagerDriver:
        """On a head: make the candidate for the site's manager, whose lease is in the bucket `vo`. The caller runs it."""
        from xtreemos.aem.manager.driver import ManagerDriver

        self.manager = ManagerDriver(
            FabricPort(self.fabric),
            lambda: Lease(vo, MANAGER_LEASE, self.node, LEASE_S, sole=True, resume_s=RESUME_S),  # a node has one xosd
            verify=self._verify_new,
            matches=lambda where, facts: attested_attributes.may_match(query.parse(where), facts),
            allows=lambda node, where: _allows(where, node, self.attested(node)),
            login_roles=self.login_roles,
            signer_limits=self._signer_limits,
            withdrawn_at=self.revoked.withdrawn_at,
            revocations=Revocations(
                lambda: self.revoked.job_changes + self.temporary.changes(),
                lambda record, at: self._is_revoked(record, at) or bool(self._ended_within(record, at)),
                self._ended_within,
                self._has_valid_signers,
            ),
            is_removed=self.is_removed,
            lost_after_s=self.lost_after_s,
            share=self.share,
            preempt_s=lambda: self.settings().preempt_s,
            oldest_release=self.oldest_release,
            is_member=lambda user: user in self.users,
            erased=self.erased,
            members=lambda: self.site_nodes,
            has_sites=lambda: bool(self.sites),
            has_personal=lambda: bool(self.personal),
            audit=self._audit_for_manager,
            peers=self.managers,
            clock_s=boot_clock_s,
        )
        return self.manager

    async def ask_node(self, node: PublicNode, method: str, params: Mapping[str, Any]) -> Any:
        """Call a node once, on a connection of its own. Raises XosError."""
        place = {node.name: node.addresses[0]}
        with contextlib.closing(await connect_head(node.attested.site, place, self.issued, self.revoked)) as peer:
            return await peer.call(method, dict(params), timeout_s=ASK_S)

    def require_core(self) -> None:
        """Raise NotFound unless this node is a core node of the VO."""
        if self.secrets is None:
            raise NotFound(f"node {self.node} is no core node of VO {self.vo}", "ask a core node")

    async def served_cda(self, within_s: float = SERVED_S) -> Cda:
        """Return the CDA of a core node, which offers it some seconds after its start. TryLater: it does not reach the other core nodes."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._served.wait(), within_s)
        if self.cda is None:
            raise TryLater(
                f"node {self.node} is starting, and does not reach the other core nodes of VO {self.vo}", "see its xosd.log"
            )
        return self.cda

    def verify_chain(self, chain: Any, at: float) -> Caller:
        """Judge the certificates of a submission; they must have been valid when it was made. It outlives its session, not its user's rights."""
        caller, issued_at = self._chains.verify(chain, self.issued.trust, int(at))
        if self.revoked.is_job_revoked(caller, issued_at):
            raise Revoked(f"{caller} or the session was revoked after the job was submitted", hint="submit it again")
        if not serves(self.node, caller.name):
            raise BadCredential("personal node", f"it serves only {self.member}", hint="use another node")
        return caller

    def _is_revoked(self, record: bytes, submitted_at: float) -> bool:
        try:
            verify_signers(record, submitted_at, self.verify_chain)
        except BadCredential as error:  # any other reason is for the job's node to judge, with the VO's document that it has
            return isinstance(error, Revoked)
        return False

    def _has_valid_signers(self, record: bytes, submitted_at: float) -> bool:
        try:
            verify_signers(record, submitted_at, self.verify_chain)
        except BadCredential:
            return False
        return True

    def _ended_within(self, record: bytes, submitted_at: float) -> str:
        """Say that the temporary VO of a submission has ended; "" if it has none, or that one lives."""
        within = peek_spec(record).within
        has_ended = within and self.temporary.has_ended(within, asked_s_ago=time.time() - submitted_at)
        return f"temporary VO {within.partition('.')[0]} has ended" if has_ended else ""

    async def _is_live(self, user: str, job: str) -> bool | None:
        views = await JobsClient(self.port, user, clock_s=time.monotonic).known([job])
        return views[0]["state"] != "ended" if views else await self.managers.is_live_elsewhere(user, job)

    @property
    def is_isolated(self) -> bool:
        """Whether the VO is isolated. Until the registry is read, what `note_isolation` has written counts."""
        held = self.public.get("isolation.vo")
        if held is None:
            return not self.synced.is_set() and (self.folder / _ISOLATED_FILE).exists()
        return Isolation.from_bytes(held).isolated

    def note_isolation(self) -> None:
        """Keep the setting for a start without core nodes. Raises OSError."""
        if self.is_isolated:
            write_atomically(self.folder / _ISOLATED_FILE, b"")
        else:
            remove_with_spare(self.folder / _ISOLATED_FILE)

    @property
    def is_out(self) -> bool:
        """Whether this node was taken out of the VO."""
        own = self.issued.credentials
        return self.revoked.is_revoked(own.sid, own.name, own.issued_at, "node")

    def is_removed(self, node: str) -> bool:
        """Tell whether a node was taken out of the VO and has not joined again."""
        if member_of(node):
            return personal_view.has_ended(self.personal.get(node), self.revoked, time.time())
        return node not in self.nodes and self.revoked.is_revoked("", node, 0, "node")

    def is_transient(self, node: str) -> bool:
        """Tell whether a node that this one `knows` is transient."""
        return node in self.nodes and self.nodes[node].transient_s > 0

    def silent_transient_nodes(self) -> set[str] | None:
        """Return the transient nodes of this site that do not report; None unless this node runs a job manager that can tell."""
        return self.manager.silent_among(filter(self.is_transient, self.site_nodes)) if self.manager else None

    def manage(self, spawn: Callable[[Coroutine[Any, Any, None], str], asyncio.Task[Any]]) -> None:
        """Stand for manager of the VO's jobs, serve the logs of its groups, carry out end dates and start nightly backups from now on, unless this node was taken out."""
        from xtreemos.node.vo.applications import are_others_upgraded, serve_applications
        from xtreemos.vo.cda.members.end_dates import Expiry
        from xtreemos.vo.cda.settings.temporary_vos import Reaper

        if self.manager is not None and self.cda is not None and not self.is_out:
            folder = NodePaths(self.folder.parents[2]).run / "fit" / self.vo
            ca = self.issued.trust.document.fabric_ca
            logs = serve_applications(
                self.fabric,
                self.cda.desk,
                ca,
                folder,
                server_folder=NodePaths(self.folder.parents[2]).fabric,
                oldest_release=self.oldest_release,
                are_cores_upgraded=lambda: are_others_upgraded(self.node, self.heads_of(CORE_SITE)),
            )
            self._managing = [spawn(self._manage(self.manager), f"manager {self.vo}"), spawn(logs, f"logs {self.vo}")]
            expiry = Expiry(self.cda.desk, self.audit).run(lambda: self.fabric.state.connected and not self.clock_off_s)
            self._managing.append(spawn(expiry, f"end dates {self.vo}"))
            reaper = Reaper(self.cda.desk, self.audit, self._is_live)
            reaping = reaper.run(lambda: self.fabric.state.connected and bool(self.temporary.records))
            self._managing.append(spawn(reaping, f"ends of temporary VOs {self.vo}"))
            assert self.backup_schedule is not None, "it is made with the manager"
            self._managing.append(spawn(self.backup_schedule.run(), f"backups of volumes {self.vo}"))

    async def _manage(self, manager: ManagerDriver) -> None:
        await self.synced.wait()  # it judges nodes by the registry
        await manager.run()

    def stop_managing(self) -> None:
        """End what `manage` began, until the next start."""
        for task in self._managing:
            task.cancel()

    async def _audit_for_manager(self, one: AuditEffect) -> None:
        if isinstance(one, AuditKill):
            user, what, why = one.admin, "job.kill", f"signal {one.signal} to job {one.job}"
        else:
            nodes = "one node" if one.node_count == 1 else f"{one.node_count} nodes"
            user, what, why = one.user, "job.hold", f"room on {nodes} was kept for job {one.job!r} for {one.held_s / 60:.0f} min"
        await self.audit.write(AuditRecord(int(time.time()), self.vo, f"user {user}@{self.vo}", what, True, why, {"subject": one.user}))

    def check_may_start(self, submission: Submission) -> None:
        """Judge once more at the last moment: a job may have waited on this node while its user was suspended.

        Only the judgement of the certificates can change. The signature was checked when the `Submission` was made.
        """
        verify_signers(submission.record, submission.spec.submitted_at, self.verify_chain)

    def verify_submission(self, record: bytes, stored_at: float = 0.0) -> Submission:
        """Check what a user signed to have a detached job."""
        return verify_submission(record, self.verify_chain, stored_at)

    def _verify_new(self, record: bytes, stored_at: float = 0.0) -> Submission:
        """Check a submission for the manager. Jobs that were submitted before the VO closed wait for it to reopen."""
        if (closing := self.closing) is not None and stored_at > closing.at:
            raise VoClosing.of(self.vo, "jobs")
        submission = self.verify_submission(record, stored_at)
        if 0 < (ended_at := self.revoked.logins_ended_at) < stored_at - 1:  # a whole second
            signed_at = submission.amendment.signed_at if submission.amendment else submission.spec.submitted_at
            signer, issued_at = self._chains.verify(peek_last_chain(record), self.issued.trust, int(signed_at))
            if issued_at <= ended_at and not signer.has_role(OUTLIVES):
                raise Revoked(f"the login of {signer} is older than the restore of the VO's registry", hint="log in again")
        return submission

    def _signer_limits(self, user: str, record: bytes) -> Limits | None:
        now = int(time.time())
        signer = signer_shown(record, user, trust=self.issued.trust, chains=self._chains, revoked=self.revoked, now=now)
        return None if signer is None else bounds_of(signer)

    def login_roles(self, user: str, record: bytes) -> frozenset[str]:
        """Return the roles of the log-in that has signed `record`, as far as its user still has them."""
        found = self.users.get(user)
        shown = roles_shown(record, user, trust=self.issued.trust, chains=self._chains, revoked=self.revoked, now=int(time.time()))
        return shown.intersection(found.roles if found else ())

    async def run(self, spawn: Callable[[Coroutine[Any, Any, Any], str], Any]) -> None:
        """Follow the VO's public bucket and renew credentials, for ever."""
        if self.is_head:
            from xtreemos.node.vo.excerpt_server import ExcerptServer

            server = self._excerpt_server = ExcerptServer(
                self.fabric, self.site, public=self.public, nodes=self.nodes, sites=self.sites, is_large=self._has_many_far_nodes
            )
            await server.listen()
            await guard.serve(self.fabric)
        spawn(self._renew_for_ever(), f"renew {self.vo}")
        if not self.member:
            spawn(self._note_audit(), f"audit {self.vo}")
        spawn(self.programs.write_for_ever(), f"programs {self.vo}")
        while not (self.member and self.is_out):
            try:
                async with asyncio.TaskGroup() as tasks:
                    revocations: asyncio.Queue[WatchEvent] = asyncio.Queue(REVOCATIONS_MAX)
                    tasks.create_task(follow(revocations.get, self.revoked, self._was_revoked))
                    if self._excerpt_server is not None:
                        tasks.create_task(self._excerpt_server.announce_for_ever())
                    while True:
                        await self._watch_public(revocations)
            except* XosError as group:
                log.warning("VO %s: %s; again", self.vo, group.exceptions[0])
                is_missing = any(isinstance(one, ApiError) and one.err_code in NOT_FOUND for one in errors_in(group))
                self.lacks_registry = is_missing and self.site == CORE_SITE
                if self.member and any(isinstance(one, XosError) and one.code == Revoked.code for one in errors_in(group)):
                    await self.turned_away()
                await asyncio.sleep(random.uniform(0.5, 1.5))

    async def _note_audit(self) -> None:
        await note_for_ever(self.vo, self.audit, self.ask_cda, self.audit_findings.append)

    async def _watch_public(self, revocations: asyncio.Queue[WatchEvent]) -> None:
        """Follow the whole bucket or its excerpt, until this node is to hold the other one."""
        if self.member:
            return await self._follow_public(personal_view.watch(self.core(), self.public), revocations)
        pub = await open_bucket(self.fabric, subjects.PUBLIC_BUCKET, follow=not self.is_head)
        if self.site != CORE_SITE:
            await registry_copy.wait_complete(pub)
        may_be_large = not self.is_head and pub.key_count > excerpt.FAR_NODES_MAX
        if may_be_large and await self._excerpt.is_offered(self.fabric, retries=pub.key_count // KEYS_PER_RETRY):
            return await self._follow_public(self._excerpt.watch(self.fabric, self.public), revocations, is_whole=False)
        events = pub.watch_and_serve()
        if self.site != CORE_SITE:
            events = registry_copy.across_copies(events, self.public)
        elif self.has_excerpt or self._has_outgrown.is_set():
            events = with_deletions(events, self.public)
        if self._excerpt_server is not None:
            self._excerpt_server.begin(pub)
            return await self._follow_public(events, revocations)
        return await until_one_ends(self._follow_public(events, revocations), self._wait_for_excerpt())

    def _has_many_far_nodes(self) -> bool:
        return len(self.nodes) - self.site_size > excerpt.FAR_NODES_MAX

    async def _wait_for_excerpt(self) -> None:
        """Return when the VO has grown so large that the heads offer the excerpt, or when they were upgraded and do."""
        self._has_outgrown.clear()
        pause_s = OFFER_S
        while await self._has_outgrown.wait():
            await asyncio.sleep(pause_s * random.uniform(0.5, 1.5))
            if not self._has_many_far_nodes():
                self._has_outgrown.clear()
            elif await self._excerpt.is_offered(self.fabric):
                return
            pause_s = min(RETRY_S, 2 * pause_s)

    async def _was_revoked(self, key: str, record: Revocation) -> None:
        if self._on_revoked is not None:
            await self._on_revoked(key, record)

    async def _follow_public(
        self, events: AsyncGenerator[WatchEvent, None], revocations: asyncio.Queue[WatchEvent], *, is_whole: bool = True
    ) -> None:
        """Keep users and nodes in memory; told on when the whole state was seen and after each change. Revocations are handed on.

        One watch for both: an idle one costs its server a message a second.
        """
        synced = False
        async with contextlib.aclosing(events):
            async for event in events:
                if isinstance(event, Synced) or is_revocation(event.key):
                    await revocations.put(event)
                if isinstance(event, Synced):
                    synced, self.lacks_registry = True, False
                    self.synced.set()
                    if is_whole:
                        self._excerpt.deactivate()
                else:
                    if isinstance(event, Deleted) and event.key.startswith("service.") and event.key in self.public:
                        self._on_released(event.key.removeprefix("service."))
                    self._apply(event)
                if self._excerpt_server is not None:
                    self._excerpt_server.note(event)
                elif synced and self._has_many_far_nodes():
                    self._has_outgrown.set()
                if synced and self._on_users is not None:
                    self._on_users(None if isinstance(event, Synced) else event.key)

    def hear_time(self, now_at: float, boot_s: float) -> None:
        """Take what time it is by the clocks of most nodes; the file system's processes here go by it."""
        if self.clock.heard(now_at, boot_s):
            for tell in self.watchers:
                tell(CLOCK_KEY, self.clock_record)

    @property
    def clock_record(self) -> bytes:
        """What the file system's processes are told of the grid's time, empty if nothing is known."""
        return b"" if self.clock.began_at is None else repr(self.clock.began_at).encode()

    @property
    def clock_off_s(self) -> float:
        """By how much this machine's clock is ahead if it is wrong, else 0."""
        return self.clock.off_s(time.time(), boot_clock_s())

    def _hear_document(self, value: bytes) -> None:
        known = self.issued.trust
        try:
            self.take_trust(open_document(SignedDocument.from_bytes(value).document, root_sha256=known.root_sha256, vo=self.vo))
        except (XosError, msgspec.MsgspecError) as error:
            log.warning("VO %s: the published VO document is not taken: %s", self.vo, error)

    def _apply(self, event: Entry | Deleted) -> None:
        value = None if isinstance(event, Deleted) else event.value
        if event.key == "trust.vo" and value is not None:
            self._hear_document(value)
        if value is None:
            self.public.pop(event.key, None)
        else:
            self.public[event.key] = value
        for tell in self.watchers:
            tell(event.key, value)
        kind, _dot, name = event.key.partition(".")
        if kind == "erased" and value is not None:
            self.erased.add(name)
        tables: dict[str, dict[str, Any]] = {"user": self.users, "node": self.nodes, "site": self.sites, "personal": self.personal}
        table = tables.get(kind)
        if table is None:
            return
        if value is None:
            table.pop(name, None)
        else:
            try:
                table[name] = _RECORDS[kind].from_bytes(value)
            except msgspec.MsgspecError:
                log.warning("VO %s: the record %s cannot be read", self.vo, event.key)
            if event.key == f"node.{self.node}":
                self._attested_changed.set()
        if kind == "node":
            self._index_node(name)
        elif kind == "site":
            self._site_nodes = None

    def _index_node(self, name: str) -> None:
        """Update `site_nodes` and the core nodes after a change of one node's record, without reading the other records."""
        record = self.nodes.get(name)
        if record is not None and record.core:
            self._core_nodes[name] = record
        else:
            self._core_nodes.pop(name, None)
        is_here = record is not None and self.site_of(name) == self.site
        if self._site_nodes is not None and is_here != (name in self._site_nodes):
            self._site_nodes ^= {name}

    @property
    def has_excerpt(self) -> bool:
        """Whether `nodes` lacks nodes of other sites. It always has the core nodes, this site and this node's cluster."""
        return self._excerpt.is_active

    @property
    def node_count(self) -> int:
        """The number of the VO's nodes."""
        return self._excerpt.node_count if self.has_excerpt else len(self.nodes)

    def knows(self, node: str) -> bool:
        """Tell whether `nodes` and `public` are right about a node, also if they lack it."""
        return self.synced.is_set() and self._excerpt.knows(node)

    def keep(self, names: Collection[str], purpose: str = "") -> None:
        """Make `knows` true for these nodes soon, and until the next call for this purpose."""
        self._excerpt.keep(names, purpose)

    async def look_up(self, names: Collection[str], *, age_s_max: float = math.inf) -> dict[str, PublicNode]:
        """Return those of these nodes that the VO has. Up to USED_MAX of them stay in `nodes` while they are used.

        Raises:
            NoConnection: a record is not held or too old, and nobody answers.
        """
        asked, found = [name for name in names if len(name) <= NAME_CHARS_MAX and not member_of(name)], {}
        for at in range(0, len(asked), USED_MAX):
            await self._excerpt.look_up(some := asked[at : at + USED_MAX], age_s_max)
            found.update({name: self.nodes[name] for name in some if name in self.nodes})
        return found

    async def look_up_heads(self, site: str) -> None:
        """Make `heads_of` right about a site. Raises NoConnection."""
        await self.look_up(self.sites[site].heads if site in self.sites else ())

    async def search(self, search: excerpt.Search) -> dict[str, str]:
        """Return the sites of the selected nodes of the whole VO, by name. Raises NoConnection."""
        if self.has_excerpt:
            return await self._excerpt.search(self.fabric, search)
        return dict(excerpt.found_by(search, self.nodes, self.sites))

    async def all_attested(self, nodes: Collection[str]) -> dict[str, Attested]:
        """Return the attested values of these nodes, for a `NodePool`. Raises NoConnection."""
        found = await self.look_up(nodes, age_s_max=FRESH_S)
        return {name: found[name].attested if name in found else Attested() for name in nodes}

    def attested(self, node: str) -> Attested:
        """Return the site, owner and labels of a node that this one `knows`, as the registry has them now."""
        return self.nodes[node].attested if node in self.nodes else Attested()

    def site_of(self, node: str) -> str:
        """Return the name of a node's site by the registry."""
        return sites.site_of(node, self.nodes, self.sites)

    @property
    def site_nodes(self) -> frozenset[str]:
        """The nodes that belong on this daemon's fabric."""
        if self._site_nodes is None:
            self._site_nodes = frozenset(name for name in self.nodes if self.site_of(name) == self.site)
        return self._site_nodes

    @property
    def site_size(self) -> int:
        """The number of `site_nodes`."""
        return len(self.site_nodes if self.sites else self.nodes)

    def node_news(self, user: str) -> dict[str, Any]:
        """Return the part of the answer to `standing_on` that is about nodes: `removed` (`RevocationSet.removals`) and `fabric_size`."""
        return {"removed": self.revoked.removals(user, self.nodes), "fabric_size": self.site_size}

    @property
    def head_endpoints(self) -> list[str]:
        """`host:port` of the heads that this node depends on: its site's, or for a head the core nodes."""
        if self.entry.site is None or self.is_head:
            return self.entry.endpoints
        return [f"{address}:{RPC_PORT}" for address in self.entry.site.heads.values()]

    def heads_of(self, site: str) -> list[PublicNode]:
        """Return the heads of a site; none if there is no such site."""
        return sites.heads_of(site, self._core_nodes if site == CORE_SITE else self.nodes, self.sites)

    def head_addresses(self, site: str) -> dict[str, str]:
        """Return the addresses of a site's heads, by node name."""
        return {one.name: one.addresses[0] for one in self.heads_of(site)}

    def headed_by(self, caller: Caller) -> str | None:
        """Return the site of which a TLS caller is a head, or None. Raises TryLater if its record has to be looked up first."""
        if not self._excerpt.knows(caller.name) and any(caller.name in site.heads for site in self.sites.values()):
            raise TryLater(f"node {self.node} is no head, and does not hold the record of head {caller.name}", "try again")
        return sites.headed_by(caller, self.nodes, self.sites) if caller.vo == self.vo else None

    def is_cut_from(self, site: str) -> bool:
        """Tell whether a call to a site would only wait for its timeout. A head knows that of the core, to which it keeps a connection."""
        return site == CORE_SITE != self.site and self.is_head and self.core_fabric.cut_s() > CORE_DOWN_S

    async def ask_site(self, site: str, method: str, params: Mapping[str, Any], *, timeout_s: float = ASK_S) -> Any:
        """Call any head of a site once, as this node. Raises Unreachable, which is definite if nothing was sent, or the head's error."""
        if self.is_cut_from(site):
            raise NoConnection(f"site {self.site} is cut off from the core nodes", "see `xos status` on a head")
        await self.look_up_heads(site)
        return await self._site_calls.ask(site, method, params, timeout_s)

    @property
    def rules(self) -> str:
        """The VO's Cedar policies, empty if there are none."""
        held = self.public.get("rules.vo")
        return Rules.from_bytes(held).text if held is not None else ""

    @property
    def closing(self) -> Closing | None:
        """Since when the VO is closing; None while it is open."""
        held = self.public.get("closing.vo")
        return None if held is None else Closing.from_bytes(held)

    def revocation_records(self) -> dict[str, Revocation]:
        """Return the revocations in `public`, by key. `revoked` follows them a moment after the `watchers`."""
        return {key: Revocation.from_bytes(value) for key, value in self.public.items() if is_revocation(key)}

    def settings(self) -> JobSettings:
        """Return what the VO's administrators have set for all its jobs."""
        return _settings_in(self.public.get("settings.vo"))

    def oldest_release(self) -> str:
        """Return the oldest release that the VO admits; "" if it admits all."""
        return self.settings().oldest_release

    def defaults_of(self, user: str) -> DefaultLimits:
        """Return a member's default limits."""
        held = self.public.get("defaults.vo")
        return for_groups(JobDefaults.from_bytes(held) if held else None, self.users[user].groups if user in self.users else ())

    def offers_image(self, digest: str) -> bool:
        """Tell whether a digest is that of one of the VO's own images."""
        held = self.public.get("images.vo")
        return held is not None and any(one.digest == digest for one in VoImages.from_bytes(held).images.values())

    def lost_after_s(self) -> float:
        """Return after which silence of its node a job of this VO ends as lost, if its user says nothing of that."""
        return self.settings().lost_after_s or GONE_S

    def share(self, user: str) -> Share:
        """Return the share under which a member's waiting jobs are served."""
        groups = self.users[user].groups if user in self.users else ()
        own = budgets.binding(self.public, user, groups, gpus=True)
        spent = frozenset("gpus" if one.counts_gpus else "cores" for one in own if budgets.level_of(one, time.time()) >= budgets.SPENT)
        share = share_of(user, groups, _shares_in(self.public.get("shares.vo")))
        return share._replace(spent=spent, caps=self.caps_of(user), half_life_s=self.settings().half_life_s or HALF_LIFE_S)

    def caps_of(self, user: str) -> tuple[Cap, ...]:
        """Return the caps that bind a member."""
        held = self.public.get("caps.vo")
        return _caps_for(held, user, self.users[user].groups if user in self.users else ()) if held else ()

    def core(self) -> CdaClient:
        """Return the way to the VO's core nodes, as this node and with what it knows of them now."""
        return CdaClient(self.issued.trust, self.entry.endpoints, lambda: self.issued.identity)

    async def ask_cda(self, method: str, params: Mapping[str, Any]) -> Any:
        """Call a method of the VO's CDA, on any core node, as this node; raises XosError."""
        return await self.core().call(method, params)

    async def ask_core(self, method: str, params: Mapping[str, Any]) -> Any:
        """Call a method that core nodes have, on any of them, as this node; raises XosError."""
        return await self.core().ask(method, params, timeout_s=ASK_CORE_S)

    def take_trust(self, trust: Trust) -> None:
        """Go by a newer document of the VO from now on; an older one changes nothing."""
        if trust.document.version > self.issued.trust.document.version:
            self._take(with_newest(self.issued, trust))

    def _take(self, issued: Issued) -> None:
        """Use and keep these credentials and what they say of the VO."""
        before, self.issued = self.issued.credentials.x509[0], issued
        try:
            if before != issued.credentials.x509[0]:
                write_atomically(self.folder / _FORMER_FILE, b"\n".join([*self._former(), _digest(before), b""]))
            save_credential(self.folder, issued)
        except OSError as error:  # a full disk: those that are there are good for as long again
            log.warning("VO %s: this node's new credentials cannot be written down: %s", self.vo, error)
        self.admission.go_by(issued.trust)
        self._trust_fabric(issued.trust.document.fabric_ca)
        if self.secrets is not None and self.secrets.document != issued.trust.signed:
            self.take_secrets(msgspec.structs.replace(self.secrets, document=issued.trust.signed))
        if self._on_renewed is not None:
            self._on_renewed()

    def _former(self) -> list[bytes]:
        path = self.folder / _FORMER_FILE
        return path.read_bytes().split() if path.exists() else []

    def has_held(self, certificate: bytes) -> bool:
        """Tell whether a certificate is or was this machine's own. Its name does not prove that: a core node can issue any name."""
        return certificate == self.issued.credentials.x509[0] or _digest(certificate) in self._former()

    def take_secrets(self, secrets: VoSecrets) -> None:
        """On a core node: issue by these keys from now on, unless the VO's document in them has others."""
        keys = IssuingKeys(secrets)
        if keys.certificates:
            save(self.folder, secrets)
            self.secrets = secrets
            if self.cda is not None:
                self.cda.desk.take_keys(keys)

    @property
    def _may_issue(self) -> bool:
        """Whether this is a core node whose issuing keys are those of the VO's document."""
        return self.secrets is not None and self.secrets.document == self.issued.trust.signed

    async def _renew_for_ever(self) -> None:
        while not (self.member and self.is_out):
            await self._wait_due()
            try:
                issued = await self._renewed()
            except (RemoteError, XosError) as error:
                log.warning("VO %s: this node's credentials could not be renewed: %s", self.vo, error)
                void = self.issued.is_void(time.time())
                if void and error.code == Revoked.code and not self.is_out:
                    await self.turned_away()
                self._attested_changed.set()
                await asyncio.sleep((RETRY_VOID_S if void else RETRY_S) * random.uniform(0.5, 1.5))
                continue
            self._take(with_newest(issued, self.issued.trust))  # a core node of an earlier version may have an older document
            if self.secrets is None:
                self.core_fabric.renew()
                self.uplink.renew()

    async def _wait_due(self) -> None:
        """Wait until the credentials are to be renewed, a second at least; a node that is cut off asks whether that is because the VO has other keys.

        They are also due when an administrator has changed the node's site, owner or labels.
        """
        await asyncio.sleep(1.0)
        while (left_s := self.issued.due_s(time.time())) > 0:
            if self._attested_changed.is_set():
                self._attested_changed.clear()
                if self.node in self.nodes and self.attested(self.node) != self.issued.attested:
                    return
            client = self.core()
            if self.uplink.cut_s() > CUT_S and await client.learn():
                self.take_trust(client.trust)
            else:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._attested_changed.wait(), min(left_s, DUE_LOOK_S))

    async def _renewed(self) -> Issued:
        """Get new credentials. Also for a node that was off until its own had ended: a year is no reason to lose a grid.

        A core node asks the CDA in this process, without a connection: the credentials of all core nodes may have ended.
        """
        if self._may_issue:
            cda, caller = await self.wait_cda(), Caller("node", vo=self.vo, name=self.node, roles=frozenset({"core", "node"}))
            return await OwnCda(self.issued.trust, lambda method, params: cda.call(method, caller, params)).renew_node(self.node)
        if not self.issued.is_void(time.time()) and not self.member:
            return await self.core().renew_node(self.node)
        owner = owner_key(NodePaths(self.folder.parents[2]))
        client = CdaClient(self.issued.trust, self.entry.endpoints)
        core = "core" in self.issued.credentials.roles
        issued = await client.readmit(self.node, lambda consent: sign_consent(consent, owner), core=core)
        if self.secrets is not None:
            answer = await CdaClient(issued.trust, self.entry.endpoints, lambda: issued.identity).call("issuing_keys")
            self.take_secrets(VoSecrets.from_bytes(answer["secrets"]))
            self.fabric.renew()
        return issued

    async def wait_cda(self) -> Cda:
        """Return the CDA of this core node as soon as it serves."""
        await self._served.wait()
        assert self.cda is not None
        return self.cda

    async def turned_away(self) -> None:
        """This node was taken out of the VO while it was off or cut off, and hears the revocation from nobody: it acts as if it heard of it now."""
        now = int(time.time())
        record = Revocation(at=now, until=now)
        self.revoked.apply(subject_key("node", self.node), record)
        await self._was_revoked(subject_key("node", self.node), record)

    async def close(self) -> None:
        """End the connection."""
        self._site_calls.close()
        await asyncio.gather(*(fabric.close() for fabric in {self.fabric, self.core_fabric}))
        self.audit.close()
        self.programs.close()


async def connect_fabric(node: str, entry: VoEntry, issued: Issued, secrets: VoSecrets | None, *, wait_s: float | None) -> Fabric:
    """Connect to a VO's account: with `secrets` as a service (core nodes), else as this node."""
    if secrets is None:
        settings = fabric_settings(entry, issued, subjects.node_inbox(node), f"xosd {node}")
        settings = dataclasses.replace(settings, idle_s=CORE_IDLE_S if entry.site else None)
        return await Fabric.connect(settings, lambda: FabricCredentials(issued.credentials.nats, issued.keys.nats), wait_s=wait_s)
    settings = dataclasses.replace(
        fabric_settings(entry, issued, subjects.service_inbox(node), f"xosd {node}"), renew_s=SERVICE_LINK_S
    )
    return await Fabric.connect(settings, lambda: service_credentials(node, issued.trust, secrets), wait_s=wait_s)


def service_credentials(node: str, trust: Trust, secrets: VoSecrets) -> FabricCredentials:
    """Make a fresh short-lived user with the role `service`."""
    key, now = KeyPair.generate(KeyKind.USER), int(time.time())
    token = jwt.mint_user(
        KeyPair.from_seed(secrets.nats_roles["service"]),
        account=trust.document.nats_account,
        user=key.public,
        name=node,
        now=now,
        expires_at=now + SERVICE_TOKEN_S,
    )
    return FabricCredentials(token, key)


async def connect_system(config: NodeConfig, grid: GridSecrets, peers: Sequence[str] = ()) -> SystemAccount:
    """Connect to the system account of this node's server, without waiting; or wait for one of the servers with the route listeners `peers`."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.minimum_version = ssl.TLSVersion.TLSv1_3
    tls.load_verify_locations(cadata=grid.fabric_ca_pem)
    settings = Settings(
        servers=tuple(f"{host}:{config.nats_port}" for host in [peer.rpartition(":")[0] for peer in peers] or [config.address]),
        tls=tls,
        inbox=subjects.service_inbox(config.name),
        name=f"xosd {config.name} system",
        tls_name=fabric_dns(grid.name),
        ping_s=SYSTEM_PING_S,
        renew_s=SERVICE_LINK_S,
    )
    fabric = await Fabric.connect(settings, lambda: system_credentials(grid), wait_s=PEER_CONNECT_S if peers else None)
    return SystemAccount(fabric, operator_claims(grid, int(config.created_at)))


def operator_jwt(grid: GridSecrets, now: int) -> str:
    """Make the operator's token, which every NATS server of the grid is configured with."""
    return jwt.mint_operator(
        KeyPair.from_seed(grid.operator_seed),
        name=grid.name,
        system_account=grid.system_account_public,
        now=now,
        signing_keys=[grid.signing_public],
        strict=bool(grid.system_signer),
    )


def operator_claims(grid: GridSecrets, now: int) -> jwt.Claims:
    """Return the operator as verifiers of account tokens see it."""
    return jwt.verify_operator(operator_jwt(grid, now), operator=grid.operator_public, now=time.time())


def system_credentials(grid: GridSecrets) -> FabricCredentials:
    """Make the token of the system account's user."""
    key, now = KeyPair.from_seed(grid.system_user_seed, KeyKind.USER), int(time.time())
    token = jwt.mint_user(
        KeyPair.from_seed(grid.system_account_seed),
        account=grid.system_account_public,
        user=key.public,
        name="system",
        now=now,
        expires_at=now + SERVICE_TOKEN_S,
    )
    return FabricCredentials(token, key)
