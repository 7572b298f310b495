"""The work of a head: its server, the site's streams, the copy of the registry, the account's revocations, and the manager.

A new head prepares the fabric while its xosd still uses the former one. When `is_ready` is set, xosd restarts on the site's fabric.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import logging
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

import msgspec

from xtreemos.aem.manager.nats_adapter import ensure_job_streams
from xtreemos.errors import TryLater, XosError
from xtreemos.fabric import subjects
from xtreemos.fabric.connection import Fabric
from xtreemos.fabric.kv import Bucket, ensure_bucket, open_bucket
from xtreemos.fabric.lease import Lease
from xtreemos.fabric.link import Message
from xtreemos.fabric.natsserver import ServerConfig
from xtreemos.fabric.sysaccount import SystemAccount
from xtreemos.foundation.paths import ROUTE_PORT
from xtreemos.foundation.util.async_tasks import until_one_ends, wait_and_clear
from xtreemos.node.context import Node
from xtreemos.node.core import certificate, replacing
from xtreemos.node.core.disk import FabricDisk
from xtreemos.node.core.store import FabricStore, choose_whole_leaders
from xtreemos.node.files.servers import replace_signing_keys
from xtreemos.node.renewing import renew
from xtreemos.node.sites import backups, server
from xtreemos.node.vo import registry_copy
from xtreemos.node.vo.account import RevokedClients
from xtreemos.node.vo.head_files import HeadFiles, HeadRecord
from xtreemos.node.vo.runtime import VoRuntime, connect_system
from xtreemos.node.vo.site_fabric import connect_as_head
from xtreemos.vo.cda.settings.topic_tokens import named_in
from xtreemos.vo.client.site_calls import connect_head
from xtreemos.vo.model import SKEW_S
from xtreemos.vo.pki.revocation import ALL_LOGINS, AccountList, is_revocation, subject_key
from xtreemos.vo.pki.site_keys import SiteKeys, TopicTerms
from xtreemos.vo.records.grid_file import SiteEntry

log = logging.getLogger(__name__)

AGAIN_S: Final = 0.5
WAIT_S: Final = 30.0
COPY_LEASE: Final = "lease.copy"
COPY_LEASE_S: Final = 9
PUSH_S: Final = 60.0
"""The account is pushed at least this often, for servers that were away."""
T = TypeVar("T")


class Head:
    """This machine as a head of one fabric. `on_ready` is called once that fabric can take nodes."""

    def __init__(self, node: Node, runtime: VoRuntime, site: SiteEntry, on_ready: Callable[[], None]) -> None:
        self._node = node
        self._runtime = runtime
        self._files = HeadFiles(runtime.folder)
        self._on_ready = on_ready
        self._moved = asyncio.Event()
        self._keys_ordered = asyncio.Event()
        self._system: SystemAccount | None = None
        self._troubles: dict[str, str] = {}
        self.site = site
        self.record: HeadRecord | None = None
        self.disk: FabricDisk | None = None
        self._store: FabricStore | None = None
        self.is_ready = False
        self.topic_terms: TopicTerms | None = None
        """Those by which the servers admit tokens for topics."""
        self.serves = False
        """Whether the servers know the VO's revocations, so that tokens may be issued."""

    @property
    def trouble(self) -> str:
        """Why the head does not work fully; "" if it does."""
        own = "; ".join(f"{step}: {why}" for step, why in self._troubles.items()) or (self.disk and self.disk.told.operators)
        damaged = self._store.told(self._runtime.node) if self._store else ""
        return damaged or own or ("" if self.serves else "it is starting")

    @property
    def keys_at(self) -> int:
        """The `SiteKeys.keys_at` of this head's keys."""
        return self.record.keys.keys_at if self.record else 0

    def go_by(self, site: SiteEntry) -> None:
        """Take the present heads of the site, and its order for new keys."""
        if site.keys_at > self.keys_at:
            self._keys_ordered.set()
        if site.heads != self.site.heads:
            self._moved.set()
        self.site = site

    async def run(self) -> None:
        """Work until cancelled. The server runs on then."""
        node, runtime = self._node, self._runtime
        record = self.record = await self._patiently("the site's keys", self._obtain_record)
        await self._patiently("its server", self._configure)
        async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
            stack.enter_context(runtime.core_fabric.held())
            tasks.create_task(self._keep_server())
            tasks.create_task(self._renew_keys_when_ordered())
            system = self._system = await connect_system(node.config, record.keys.grid)
            stack.push_async_callback(system.close)
            self.disk = FabricDisk(node.paths, node.config.name, self._describe, system)
            tasks.create_task(self.disk.watch())
            connect = functools.partial(connect_system, node.config, record.keys.grid)
            self._store = FabricStore(self._describe, system, connect, lambda: renew(node.paths, "nats-server"))
            tasks.create_task(self._store.watch())
            fabric = runtime.fabric
            if not runtime.is_head:
                fabric = await stack.enter_async_context(await connect_as_head(runtime.node, self.site, record.keys))
            vo, pub = await self._patiently("the site's fabric", functools.partial(self._open_buckets, fabric, system, record.keys))
            tasks.create_task(self._copy_for_ever(vo, pub))
            await self._patiently("the copy of the registry", lambda: registry_copy.wait_complete(pub))
            self.is_ready = True
            self._on_ready()
            if runtime.is_head:
                await fabric.subscribe(subjects.AILMENT_FILTER, self._answer_ailment, queue=subjects.CDA_QUEUE)
                await runtime.synced.wait()
                tasks.create_task(runtime.serve_manager(vo).run())
                tasks.create_task(backups.back_up_for_ever(runtime, self.before_backup))
                await self._push_for_ever(system, record.keys)

    async def before_backup(self) -> None:
        """Raise XosError if a backup of the site's streams could lack messages now."""
        if self._store is None or self.record is None:
            raise TryLater(f"head {self._runtime.node} is starting", "")
        await self._store.before_copy(self._runtime.fabric, self.record.keys.account)

    async def _patiently(self, step: str, work: Callable[[], Awaitable[T]]) -> T:
        """Repeat a step until it succeeds. Its failure is shown by `xos site show` and `xos status`."""
        while True:
            try:
                result = await work()
            except (XosError, OSError) as error:
                if self._troubles.get(step) != str(error):
                    log.info("site %s: %s: %s; again", self.site.name, step, error)
                self._troubles[step] = str(error)
                await asyncio.sleep(AGAIN_S)
            else:
                self._troubles.pop(step, None)
                return result

    # -- keys and server -------------------------------------------------------------------------------------------------

    async def _obtain_record(self) -> HeadRecord:
        site, name, record = self.site, self._runtime.node, self._files.load()
        if record is not None and record.id == site.id:
            return record
        if len(site.heads) < site.size:
            raise TryLater("another head is missing", "")
        await asyncio.to_thread(server.stop, self._node.paths, self._files)
        await asyncio.to_thread(self._files.delete)
        record = HeadRecord(site.id, f"{name}.{secrets.token_hex(4)}", await self._obtain_keys())
        if not self._runtime.is_head:  # else it has only lost its record, and its metadata servers are running
            await asyncio.to_thread(replace_signing_keys, self._node.paths, self._runtime.vo, site)
        self._files.save(record)
        return record

    async def _obtain_keys(self) -> SiteKeys:
        """Fetch the keys from another head. The founder generates them only if no other head has any: it may have lost its disk."""
        site, runtime = self.site, self._runtime
        for name in site.heads:
            if name != runtime.node and (keys := await self._keys_of(site, name, has_server=False)):
                return keys
        if site.founder != runtime.node:
            raise TryLater("no other head has them", "")
        if (
            runtime.entry.site is not None and runtime.entry.site.is_head
        ):  # the nodes' fences would refuse an empty fabric of this id
            raise TryLater(
                f"they are lost; begin anew with: xos site replace {site.name} {runtime.node} {runtime.node} --force", ""
            )
        return SiteKeys.generate(site.id, int(time.time()))

    async def _keys_of(self, site: SiteEntry, name: str, *, has_server: bool) -> SiteKeys | None:
        runtime = self._runtime
        with contextlib.closing(await connect_head(site.name, {name: site.heads[name]}, runtime.issued, runtime.revoked)) as peer:
            answer = await peer.call("site.keys", {"id": site.id, "has_server": has_server}, timeout_s=WAIT_S)
        try:
            return msgspec.convert(answer, SiteKeys) if answer else None
        except msgspec.ValidationError as error:
            raise TryLater(f"head {name} has sent malformed keys", "") from error

    async def confirmed(self) -> SiteEntry:
        """Return the site as a core node has it. A former head may have written the site's copy of the registry. Raises XosError."""
        site = msgspec.convert((await self._runtime.ask_cda("own_site", {}))["site"], SiteEntry | None)
        if site is None or site.id != self.site.id or self._runtime.node not in site.heads:
            raise TryLater(f"node {self._runtime.node} is no head of this site any more", "")
        return site

    async def _renew_keys_when_ordered(self) -> None:
        """Store the new keys and restart xosd. `server.keep_running` then restarts the server with them."""
        while self.site.keys_at <= self.keys_at or (keys := await self._patiently("new keys", self._new_keys)) is None:
            await wait_and_clear(self._keys_ordered, None)
        assert self.record is not None
        record = msgspec.structs.replace(self.record, keys=keys)
        await self._patiently("new keys", lambda: asyncio.to_thread(self._files.save, record))
        self.record, self.serves = record, False
        log.info("site %s: xosd restarts with new keys", self.site.name)
        self._node.start_anew()

    async def _new_keys(self) -> SiteKeys | None:
        """Fetch the ordered keys; None if none are ordered. The founder generates them once all other heads say that they lack them."""
        site, failure = await self.confirmed(), None
        if site.keys_at <= self.keys_at:
            return None
        for name in sorted(site.heads.keys() - {self._runtime.node}, key=site.founder.__ne__):
            try:
                keys = await self._keys_of(site, name, has_server=True)
            except XosError as error:
                failure = error
            else:
                if keys is not None and keys.keys_at >= site.keys_at:
                    return keys
        if failure is not None or site.founder != self._runtime.node:
            raise failure or TryLater("no other head has them", "")
        assert self.record is not None
        return self.record.keys.renewed(site.keys_at, int(time.time()))

    async def make_room(self, joining: str) -> None:
        """Strike off the lost server whose place a head with an empty disk takes. Raises XosError."""
        if not self._runtime.is_head or joining == self._runtime.node:
            return
        if self._system is None or self.record is None:
            raise TryLater(f"head {self._runtime.node} is starting", "")
        others = {name: self._runtime.vo for name in self.site.heads if name != joining}
        if (lost := replacing.lost_peer(await self._system.peers(), others, joining)) is not None:
            await replacing.shorten_logs(self._runtime.fabric)
            await choose_whole_leaders(self._runtime.fabric, self._system, self.record.keys.account)
            await self._system.strike_off(lost)

    def _describe(self) -> ServerConfig:
        assert self.record is not None
        return server.describe(self._node.paths, self._node.config, self._files, self.record)

    async def _configure(self) -> None:
        assert self.record is not None
        peers = tuple(sorted(f"{address}:{ROUTE_PORT}" for address in self.site.heads.values()))
        if len(peers) == self.site.size and peers != self.record.peers:  # with fewer, a server would leave its cluster
            record = msgspec.structs.replace(self.record, peers=peers)
            self._files.save(record)
            self.record = record
        await asyncio.to_thread(server.keep_running, self._node.paths, self._node.config, self._files, self.record)

    async def _keep_server(self) -> None:
        while True:
            await wait_and_clear(self._moved, certificate.LOOK_S)
            await self._patiently("its server", self._configure)

    async def _answer_ailment(self, _message: Message) -> bytes:
        return (self.disk.told.users if self.disk is not None else "").encode()

    # -- what the fabric stores ------------------------------------------------------------------------------------------

    async def _open_buckets(self, fabric: Fabric, system: SystemAccount, keys: SiteKeys) -> tuple[Bucket, Bucket]:
        """Return `vo` and `pub`. Only a new head creates streams: empty ones must not hide that a serving site has lost its own."""
        size = self.site.size
        await fabric.wait_connected(WAIT_S)
        await system.check_safe(1 if self._runtime.is_head else size)
        if not self._runtime.is_head:
            for name in (subjects.VO_BUCKET, subjects.PUBLIC_BUCKET):
                await ensure_bucket(fabric, name, copies=size)
            await ensure_job_streams(fabric, copies=size)
            whole, count = await replacing.copied(fabric, system, keys.account) if size > 1 else (0, 0)
            if whole < count:
                raise TryLater(f"{whole} of {count} streams are replicated", "")
        return await open_bucket(fabric, subjects.VO_BUCKET), await open_bucket(fabric, subjects.PUBLIC_BUCKET)

    async def _copy_for_ever(self, vo: Bucket, pub: Bucket) -> None:
        while True:
            await _wait_state(self._runtime.core_fabric, connected=True)
            await self._patiently("copying the registry", lambda: self._copy_in_turn(vo, pub))

    async def _copy_in_turn(self, vo: Bucket, pub: Bucket) -> None:
        """Copy until the lease or the core's fabric is lost. Another head may still reach that."""
        core, lease = self._runtime.core_fabric, Lease(vo, COPY_LEASE, self._runtime.node, COPY_LEASE_S, sole=True)
        if not core.state.connected:
            return
        source = await open_bucket(core, subjects.PUBLIC_BUCKET, follow=True)
        self._troubles.pop("copying the registry", None)
        await lease.acquire_wait()
        try:
            await until_one_ends(registry_copy.copy_for_ever(source, pub), lease.lost.wait(), _wait_state(core, connected=False))
        finally:
            with contextlib.suppress(TimeoutError):  # then it expires
                await asyncio.wait_for(lease.release(), AGAIN_S)

    async def _push_for_ever(self, system: SystemAccount, keys: SiteKeys) -> None:
        """Keep the site's accounts in step with the VO's revocations, issuing keys, rules and members."""
        runtime, changed, listed, derived = self._runtime, asyncio.Event(), AccountList(), dict[int, str]()
        clients = RevokedClients(system, (keys.account, keys.topics_account), listed, changed)

        def hear(key: str, _value: bytes | None) -> None:
            if is_revocation(key) or key in ("trust.vo", "rules.vo") or key.startswith("user."):
                changed.set()

        async def push() -> None:
            records, now = runtime.revocation_records(), int(time.time())
            void = await asyncio.to_thread(keys.void_keys, records.values(), now, derived)
            # A site's token is dated like the start of its certificate, which is backdated.
            clients.update(void, logins_ended_at=records[ALL_LOGINS].at - SKEW_S if ALL_LOGINS in records else 0)
            void = listed.select(void, now)
            await system.push_account(keys.account_token(runtime.issued.trust.document.nats_roles, void, now))
            terms = topic_terms(runtime)
            await system.push_account(keys.topics_account_token(terms, void, now))
            self.topic_terms = terms

        runtime.watchers.add(hear)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(clients.run())
                while True:
                    await self._patiently("revocations", push)
                    self.serves = keys.keys_at == self.keys_at
                    await wait_and_clear(changed, PUSH_S)
        finally:
            runtime.watchers.discard(hear)


def topic_terms(runtime: VoRuntime) -> TopicTerms:
    """Return the terms by the site's copy of the registry. A plain new member or a logout does not change them."""
    rules, users = runtime.rules, sorted(runtime.users.items())
    barred = [name for name, user in users if user.state in ("suspended", "removed")]
    special = [(name, user.roles, user.groups) for name, user in users if rules and (user.groups or user.roles != ("member",))]
    withdrawn = sorted((key, value) for key, value in runtime.public.items() if key.startswith(subject_key("user", "")))
    facts = rules, sorted(runtime.issued.trust.document.nats_roles.items()), barred, special, withdrawn
    return TopicTerms(named_in(rules), hashlib.sha256(msgspec.json.encode(facts)).hexdigest())


async def _wait_state(fabric: Fabric, *, connected: bool) -> None:
    async for state in fabric.states():
        if state.connected == connected:
            return
