"""The store of the VO's registry: typed records in two buckets, changed by compare-and-set so that several CDAs may run at once.

The bucket `vo` holds the records that only the CDA role may read: password hashes, sessions and token hashes. Every member and node
may read `pub`: members, nodes and revocations. When both change, `vo` is written first, since it is authoritative.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, Protocol, TypeVar

import msgspec

from xtreemos import names
from xtreemos.errors import TryLater
from xtreemos.fabric.errors import KeyExists, RevisionMismatch
from xtreemos.fabric.kv import Deleted
from xtreemos.vo.model import (
    Accepted,
    Application,
    AuditHead,
    Budget,
    Caps,
    Closing,
    Cluster,
    ClusterNames,
    EndDates,
    Erased,
    Form,
    HomeSite,
    Isolation,
    JobDefaults,
    JobIssues,
    JobSettings,
    Manager,
    Node,
    Person,
    PublicNode,
    PublicUser,
    Record,
    Revocation,
    Rules,
    Service,
    Session,
    Shares,
    SignedDocument,
    StandingOn,
    StorageSettings,
    TemporaryVo,
    TokenRecord,
    TopicLinks,
    TopicsVoid,
    User,
    VoImages,
)
from xtreemos.vo.pki.revocation import ALL_LOGINS, SubjectKind, bounded, continuations, sid_key, subject_key, widen
from xtreemos.vo.records import checkpoint_signers
from xtreemos.vo.records.sites import Site

R = TypeVar("R", bound=Record)
CHANGES_MAX: Final = 32
"""Lost races before a change gives up; each means that another CDA got one through."""


class Entry(Protocol):
    """What the registry needs of `fabric.kv.Entry`."""

    @property
    def key(self) -> str: ...

    @property
    def value(self) -> bytes: ...

    @property
    def revision(self) -> int: ...


class Bucket(Protocol):
    """What the registry needs of `fabric.kv.Bucket`."""

    async def get(self, key: str) -> Entry | None: ...

    async def create(self, key: str, value: bytes, ttl_s: float | None = None) -> int: ...

    async def update(self, key: str, value: bytes, revision: int, ttl_s: float | None = None) -> int: ...

    async def put(self, key: str, value: bytes) -> int: ...

    async def delete(self, key: str, revision: int | None = None) -> None: ...

    async def keys(self, pattern: str = ">") -> list[str]: ...

    async def entries(self, pattern: str = ">") -> Sequence[Entry]: ...

    async def next_after(self, pattern: str, revision: int) -> Entry | Deleted | None: ...


@dataclass(frozen=True, slots=True)
class Held(Generic[R]):
    """A record as it was read, with the revision that a change must name."""

    record: R
    revision: int


class RecordTable(Generic[R]):
    """A table of records of one type, under one prefix of one bucket. Listings skip names with dots unless `is_nested`."""

    def __init__(self, bucket: Bucket, prefix: str, kind: type[R], *, is_nested: bool = False) -> None:
        self._bucket = bucket
        self._pattern = f"{prefix}.{'>' if is_nested else '*'}"
        self._prefix = prefix
        self._kind = kind

    async def get(self, name: str) -> Held[R] | None:
        """Read one record, None if there is none."""
        entry = await self._bucket.get(f"{self._prefix}.{name}")
        return None if entry is None else Held(self._kind.from_bytes(entry.value), entry.revision)

    async def create(self, name: str, record: R, ttl_s: float | None = None) -> int:
        """Make a record; raises KeyExists if there is one."""
        return await self._bucket.create(f"{self._prefix}.{name}", record.to_bytes(), ttl_s)

    async def replace(self, name: str, held: Held[R], record: R, ttl_s: float | None = None) -> int:
        """Change what was read; raises RevisionMismatch if somebody else did."""
        return await self._bucket.update(f"{self._prefix}.{name}", record.to_bytes(), held.revision, ttl_s)

    async def put(self, name: str, record: R) -> None:
        """Write without looking: only for what is derived from a record that decides."""
        await self._bucket.put(f"{self._prefix}.{name}", record.to_bytes())

    async def delete(self, name: str, held: Held[R] | None = None) -> None:
        """Remove; with `held` only if unchanged since (RevisionMismatch otherwise)."""
        await self._bucket.delete(f"{self._prefix}.{name}", held.revision if held else None)

    async def change(
        self, name: str, decide: Callable[[R | None], R], ttl_s: float | Callable[[R], float | None] | None = None
    ) -> R:
        """Read, decide, write, again until nobody came between.

        Args:
            name: of the record.
            decide: from the present record (None if there is none) to the new one, or the same to leave it; it may raise.
            ttl_s: life of what is written, or a function of that record.

        Raises:
            TryLater: too many others changed it at the same time; nothing was written.
        """
        for _ in range(CHANGES_MAX):
            held = await self.get(name)
            new = decide(held.record if held else None)
            if held and new == held.record:
                return new
            life_s = ttl_s(new) if callable(ttl_s) else ttl_s
            try:
                await (self.replace(name, held, new, life_s) if held else self.create(name, new, life_s))
            except (KeyExists, RevisionMismatch):
                continue
            return new
        raise TryLater(f"many changes of {self._prefix} {name} at once", "try again")

    async def names(self) -> list[str]:
        """Names of all records, sorted."""
        cut = len(self._prefix) + 1
        return sorted(key[cut:] for key in await self._bucket.keys(self._pattern))

    async def all(self) -> list[R]:
        """All records, sorted by name."""
        entries = await self._bucket.entries(self._pattern)
        return [self._kind.from_bytes(entry.value) for entry in entries]

    async def all_held(self) -> dict[str, Held[R]]:
        """All records by name, with their revisions."""
        entries, cut = await self._bucket.entries(self._pattern), len(self._prefix) + 1
        return {entry.key[cut:]: Held(self._kind.from_bytes(entry.value), entry.revision) for entry in entries}

    async def next_after(self, revision: int) -> tuple[str, R | None, int] | None:
        """Return the next change after a revision as (name, record or None if deleted, revision); None if there is none."""
        change = await self._bucket.next_after(self._pattern, revision)
        if change is None:
            return None
        record = None if isinstance(change, Deleted) else self._kind.from_bytes(change.value)
        return change.key[len(self._prefix) + 1 :], record, change.revision


class AccountState(Record, frozen=True, kw_only=True):
    """The VO's NATS account JWT as last decided, key `account.jwt` in `vo`."""

    jwt: str
    revocations: dict[str, int]
    version: int
    form: int = 0
    """Of what our own version writes into each account; a later one's is not replaced by an earlier one's."""
    guarded: bool = False
    """Whether the account diverts requests to `fabric.guard`."""

    def unless_same(self, old: AccountState | None) -> AccountState:
        """Keep the old one if it says the same: then no server need be told."""
        same = old is not None and (old.revocations, old.version) == (self.revocations, self.version) and old.form >= self.form
        return old if old is not None and same and old.guarded == self.guarded else self


class VolumeTraits(msgspec.Struct, frozen=True):
    """The part of `xtreemfs.model.VolumePolicy` that the VO's services read."""

    encrypt: bool = False


class VolumePlace(msgspec.Struct, frozen=True):
    """What the VO's services need to know of a volume: which node's metadata server has it. The whole record is `xtreemfs.model.VolumeRecord`."""

    name: str
    mrc: str
    removed: bool = False
    temporary: str = ""
    site: str = ""
    policy: VolumeTraits = VolumeTraits()


class ServerPlace(msgspec.Struct, frozen=True):
    """What they need to know of a metadata server: where it runs, and whether others may take its place. The whole record is `xtreemfs.model.MrcRecord`."""

    node: str
    standbys: list[Any] = []


async def write_revocation(pub: Bucket, key: str, revocation: Revocation, now: int) -> None:
    """See `Registry.revoke`. A restore has the public bucket before it has the other one."""
    stored = await _widen_record(pub, key, revocation, now)
    for further_key, record in continuations(stored, revocation).items():
        await _widen_record(pub, further_key, record, now)


async def _widen_record(pub: Bucket, key: str, revocation: Revocation, now: int) -> Revocation:
    prefix, _dot, name = key.rpartition(".")

    def decide(old: Revocation | None) -> Revocation:
        new = bounded(old, revocation)
        return widen(old, msgspec.structs.replace(new, at=max(new.at, old.at + 1))) if old else new

    return await RecordTable(pub, prefix, Revocation).change(
        name, decide, ttl_s=None if revocation.standing else lambda new: max(1, new.until - now)
    )


class Registry:
    """All shelves of a VO."""

    def __init__(self, vo: Bucket, pub: Bucket) -> None:
        self.users = RecordTable(vo, "user", User)
        self.people = RecordTable(vo, "person", Person)
        self.nodes = RecordTable(vo, "node", Node)
        self.tokens = RecordTable(vo, "token", TokenRecord)
        self.standing_on = RecordTable(vo, "standing", StandingOn)
        self.end_dates = RecordTable(vo, "ends", EndDates)
        self.managers = RecordTable(vo, "manager", Manager)
        self.forms = RecordTable(vo, "form", Form)
        self.applications = RecordTable(vo, "application", Application)
        self.rejected = RecordTable(vo, "rejected", Application)
        self.audit_heads = RecordTable(vo, "audit", AuditHead)
        self.account = RecordTable(vo, "account", AccountState)
        self._topics = RecordTable(vo, "topics", TopicsVoid)
        self._topic_links = RecordTable(vo, "topiclinks", TopicLinks)
        self.public_users = RecordTable(pub, "user", PublicUser)
        self.accepted = RecordTable(pub, "accepted", Accepted)
        self.public_nodes = RecordTable(pub, "node", PublicNode)
        self.former_nodes = RecordTable(pub, checkpoint_signers.KIND, checkpoint_signers.FormerNode)
        self.personal_nodes = RecordTable(pub, "personal", PublicNode)
        self.clusters = RecordTable(pub, "cluster", Cluster)
        self.cluster_names = RecordTable(pub, "clusters", ClusterNames)
        self.sites = RecordTable(pub, "site", Site)
        self.public_standing_on = RecordTable(pub, "standing", StandingOn)
        self.rules = RecordTable(pub, "rules", Rules)
        self.budgets = RecordTable(pub, "budget", Budget, is_nested=True)
        self.settings = RecordTable(pub, "settings", JobSettings)
        self.storage = RecordTable(pub, "storage", StorageSettings)
        self.home_sites = RecordTable(pub, "home", HomeSite)
        self.defaults = RecordTable(pub, "defaults", JobDefaults)
        self.caps = RecordTable(pub, "caps", Caps)
        self.shares = RecordTable(pub, "shares", Shares)
        self.images = RecordTable(pub, "images", VoImages)
        self.services = RecordTable(pub, "service", Service)
        self.temporary_vos = RecordTable(pub, "temporary", TemporaryVo)
        self.isolation = RecordTable(pub, "isolation", Isolation)
        self.trust = RecordTable(pub, "trust", SignedDocument)
        self.closing = RecordTable(pub, "closing", Closing)
        self.erased = RecordTable(pub, "erased", Erased)
        self.revoked = RecordTable(pub, "revoked", Revocation, is_nested=True)
        """Of sessions, users and nodes. Write them by `revoke`."""
        self._vo = vo
        self._pub = pub

    async def is_isolated(self) -> bool:
        """Tell whether the VO is isolated."""
        held = await self.isolation.get("vo")
        return held is not None and held.record.isolated

    async def oldest_release(self) -> str:
        """Return the oldest release that the VO admits; "" if it admits all."""
        held = await self.settings.get("vo")
        return held.record.oldest_release if held else ""

    async def volume(self, name: str) -> VolumePlace | None:
        """Return the volume of this name, None if there is none."""
        entry = await self._pub.get(f"volume.{name}")
        place = None if entry is None else msgspec.json.decode(entry.value, type=VolumePlace)
        return None if place is None or place.removed else place

    async def volumes_at(self, site: str, heads: Collection[str]) -> list[str]:
        """Return the names of the volumes whose metadata these heads of a site store, sorted."""
        servers = set(heads)
        for entry in await self._pub.entries("sitemrc.*"):  # a group of servers keeps the name of its first head
            server = msgspec.json.decode(entry.value, type=ServerPlace)
            if server.node in heads or any(one["node"] in heads for one in server.standbys):
                servers.add(entry.key.partition(".")[2])
        places = [msgspec.json.decode(entry.value, type=VolumePlace) for entry in await self._pub.entries("volume.*")]
        return sorted(place.name for place in places if place.site == site and place.mrc in servers and not place.removed)

    async def encrypted_volumes(self) -> list[str]:
        """Return the names of the encrypted volumes, sorted."""
        places = [msgspec.json.decode(entry.value, type=VolumePlace) for entry in await self._pub.entries("volume.*")]
        return sorted(place.name for place in places if place.policy.encrypt and not place.removed)

    async def has_site_server(self, head: str) -> bool:
        """Tell whether a head has ever registered a metadata server."""
        return await self._pub.get(f"sitemrc.{head}") is not None

    async def topics_void_at(self) -> int:
        """Return up to when tokens for topics are void, seconds since 1970."""
        held = await self._topics.get("void")
        return held.record.at if held else 0

    async def void_topics(self, now: int) -> None:
        """Make every token for topics void that was issued until now."""
        await self._topics.change("void", lambda old: TopicsVoid(at=max(now, old.at + 1 if old else 0)))

    async def topic_links(self) -> TopicLinks:
        """Return what is kept of the VO's topics, and shared."""
        held = await self._topic_links.get("vo")
        return held.record if held else TopicLinks()

    async def change_topic_links(self, decide: Callable[[TopicLinks], TopicLinks]) -> TopicLinks:
        """Change that, with nobody in between."""

        def counted(held: TopicLinks | None) -> TopicLinks:
            old = held or TopicLinks()
            new = decide(old)
            return old if new == old else msgspec.structs.replace(new, changes=old.changes + 1)

        return await self._topic_links.change("vo", counted)

    async def forget_object_server(self, node: str) -> None:
        """Have nobody ask the object server of a node that is gone."""
        await self._pub.delete(f"osd.{node}")
        if await self._pub.get(f"heartbeats.{node}") is not None:
            await self._pub.delete(f"heartbeats.{node}")

    async def forget_metadata_server(self, node: str) -> list[str]:
        """Have nobody ask the metadata server of a node that is gone; return the names of the volumes that are out of reach by that, sorted.

        The volumes' own records stay: their names are not given away, and they are found again if the machine comes back. None are out of reach if
        another core node has its names, or is about to take them over.
        """
        served = await self._pub.get(f"mrc.{node}") or await self._pub.get(f"sitemrc.{node}")
        place = msgspec.json.decode(served.value, type=ServerPlace) if served is not None else ServerPlace(node=node)
        is_kept = place.node != node or bool(place.standbys)
        if is_kept:
            return []
        await self._pub.delete(f"mrc.{node}")
        places = [msgspec.json.decode(entry.value, type=VolumePlace) for entry in await self._pub.entries("volume.*")]
        return sorted(place.name for place in places if place.mrc == node and not place.removed)

    def sessions(self, user: str) -> RecordTable[Session]:
        """Sessions of one user by id; the key names the user, so that suspending one need not read everybody's."""
        return RecordTable(self._vo, f"session.{names.check_user(user)}", Session)

    def private(self, prefix: str, kind: type[R]) -> RecordTable[R]:
        """Records in the bucket `vo` whose type and prefix another module defines."""
        return RecordTable(self._vo, prefix, kind)

    async def outdated_object_servers(self) -> list[str]:
        """Return the nodes whose object server is of a release that knows neither sites nor personal nodes."""
        rows = [msgspec.json.decode(entry.value) for entry in await self._pub.entries("osd.*")]  # `xtreemfs.model.OsdRecord`
        old = {row["node"] for row in rows if row.get("state") != "away" and not row.get("knows_heads")}
        return sorted(old.intersection(await self.public_nodes.names()))

    def job_issues(self, user: str) -> RecordTable[JobIssues]:
        """What was issued to the jobs of one user."""
        return RecordTable(self._vo, f"jobissues.{names.check_user(user)}", JobIssues)

    async def session_owner(self, sid: str) -> str | None:
        """Whose session `sid` is, None if there is none."""
        keys = await self._vo.keys(f"session.*.{names.check_sid(sid)}")
        return keys[0].split(".")[1] if keys else None

    async def revoke(self, key: str, revocation: Revocation, now: int) -> None:
        """Withdraw: write `revoked....`, joined with what stands there; only ever widens, and is later than what stood there."""
        await write_revocation(self._pub, key, revocation, now)

    async def is_revoked(self, sid: str, user: str, issued_at: int) -> bool:
        """Ask the registry itself (not a watch), for renewals."""
        return await self.is_session_revoked(sid) or await self.is_user_revoked(user, issued_at)

    async def is_user_revoked(self, user: str, issued_at: int) -> bool:
        """Tell whether everything is void that was issued to a user at that time."""
        epoch = await self._epoch("user", user)
        return epoch is not None and (epoch.standing or issued_at <= epoch.at)

    async def is_barred(self, user: str) -> bool:
        """Tell whether everything of a user is void, whenever it is issued."""
        epoch = await self._epoch("user", user)
        return epoch is not None and epoch.standing

    async def has_had_node(self, name: str) -> bool:
        """Tell whether the VO has a node of this name, or still keeps the revocation of one."""
        return await self.nodes.get(name) is not None or await self._epoch("node", name) is not None

    async def first_valid(self, kind: SubjectKind, name: str, now: int) -> int:
        """Return the date for what is issued to a user or node from now on: behind the last revocation, which may have been in this very second."""
        epoch = await self._epoch(kind, name)
        if kind == "user":
            now = max(now, await self.logins_ended_at() + 1)
        return now if epoch is None or epoch.standing else max(now, epoch.at + 1)

    async def logins_ended_at(self) -> int:
        """Return the time of `ALL_LOGINS`; 0 if there is no such record."""
        entry = await self._pub.get(ALL_LOGINS)
        return Revocation.from_bytes(entry.value).at if entry else 0

    async def _epoch(self, kind: SubjectKind, name: str) -> Revocation | None:
        entry = await self._pub.get(subject_key(kind, name))
        return Revocation.from_bytes(entry.value) if entry else None

    async def is_session_revoked(self, sid: str) -> bool:
        """Ask the registry itself whether this session id was withdrawn."""
        return await self._pub.get(sid_key(sid)) is not None
