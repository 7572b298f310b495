"""The values of a VO: users, sessions, nodes, tokens, revocations, and how the registry keeps them.

No I/O, clock or randomness. Times are whole seconds since 1970, UTC. Records are MessagePack maps, so that a field can be added.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, Self, TypeVar

import msgspec

from xtreemos.foundation.values.attested_attributes import Attested

SKEW_S: Final = 60
"""Credentials are backdated by this much, for clocks that differ."""
CREDENTIAL_S_MAX: Final = 12 * 3600
"""Life of a user's credentials; renewed by the agent without password."""
SESSION_S_MAX: Final = 7 * 86400
"""A session ends after this even if always renewed."""
AWAY_S_MAX: Final = 24 * 3600
"""How long a foreground job waits for a machine that is no node."""
AWAY_TICKET_S: Final = AWAY_S_MAX + 3600
"""The life of such a job's ticket for files, which is renewed every hour and outlasts the certificate that has signed it."""
JOB_S_MAX: Final = 30 * 86400
"""What a session has signed for a detached job is good for so long, also after it has ended."""
CHAIN_S: Final = 30 * 86400
"""The default of `JobSettings.chain_s`."""
CHAIN_S_MAX: Final = 365 * 86400
FOR_EVER: Final = 1 << 52
NODE_CREDENTIAL_S: Final = 30 * 86400
"""Life of a node's credentials: a machine may be off for a holiday; revocation is pushed, not waited for."""
CHALLENGE_S: Final = 120
"""A challenge must come back within this."""
INVITE_S: Final = 7 * 86400
JOIN_S: Final = 86400
TRANSIENT_COUNT_MAX: Final = 100_000
"""Joins with one token for transient nodes."""

ACCEPTED_MAX: Final = 256
"""Volumes of one other VO that are accepted."""
GROUPS_MAX: Final = 64
"""Groups of one user."""
USER_ROLES: Final = frozenset({"member", "admin"})
SIGNING_ROLES: Final = ("admin", "member", "node", "service")
UserState = Literal["invited", "active", "suspended", "removed"]
Dialect = Literal["ssh", "nats", "x509"]

R = TypeVar("R", bound="Record")


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Base of what is stored: `to_bytes` and `from_bytes` are inverse; unknown fields of later versions are dropped."""

    def to_bytes(self) -> bytes:
        """Encode for the registry."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def from_bytes(cls, data: bytes) -> Self:
        """Decode; raises msgspec.ValidationError if the record is not one."""
        return msgspec.msgpack.decode(data, type=cls)


class AuditHead(Record, frozen=True, kw_only=True):
    """How far a node's audit was when it last told the VO: `count` records, the last one's `hash`; key `audit.NODE` in `vo`."""

    count: int
    hash: str
    at: int


class Issue(Record, frozen=True, kw_only=True):
    """One set of credentials that was issued: what revocation must name until it expires."""

    serial: int
    nats_key: str
    expires_at: int


SEALED_BYTES_MAX: Final = 96 * 1024
"""Of the settings that a cluster shares."""
ISSUES_MAX: Final = 32
"""Unexpired issues of one session or job: more mean a client renewing in a loop; it must wait."""
NODE_ISSUES_MAX: Final = 256
"""The same for a node, whose certificates last for weeks."""


class User(Record, frozen=True, kw_only=True):
    """A member of the VO, key `user.NAME` in bucket `vo`. `password` is an argon2id string, empty before acceptance.

    A removed user leaves this record behind, so that the name (and with it uids and files) never passes to another person.
    """

    name: str
    state: UserState
    roles: tuple[str, ...] = ("member",)
    groups: tuple[str, ...] = ()
    password: str = ""
    created_at: int = 0
    invited_by: str = ""
    token: str = ""
    """Id of the only invitation that is good now. Empty in records of earlier versions: any that an invited user has."""
    is_unused: bool = False
    """Nobody has been a member under this name, so its removal frees it. It does not count while the state is `active`."""

    @property
    def has_been_used(self) -> bool:
        """Whether somebody has been a member under this name, so that an invitation resets an account."""
        return self.state == "active" or not self.is_unused


class Person(Record, frozen=True, kw_only=True):
    """Who a user is, key `person.USER` in bucket `vo`. These are no fields of `User`, which earlier core nodes would drop."""

    since: int = 0
    """`User.created_at`, because the name of an unused invitation can pass to another person."""
    name: str = ""
    mail: str = ""
    number: str = ""
    origin: str = ""
    is_unverified: bool = False
    """An applicant has written the name and the address. It ends when an administrator or a provider sets the address."""
    lapsed: str = ""
    """The marker in `User.password` of an account that its provider no longer confirms."""


class PublicUser(Record, frozen=True, kw_only=True):
    """What everybody in the VO may know of a user, key `user.NAME` in bucket `pub`."""

    name: str
    state: UserState
    roles: tuple[str, ...] = ("member",)
    groups: tuple[str, ...] = ()


class Session(Record, frozen=True, kw_only=True):
    """One log-in, key `session.USER.SID` in bucket `vo`, gone when `ends_at` is past.

    `generation` counts issues: a renewal names the one it replaces, so a renewal challenge works once.
    """

    sid: str
    user: str
    created_at: int
    ends_at: int
    expires_at: int
    roles: tuple[str, ...]
    generation: int = 0
    issues: tuple[Issue, ...] = ()
    address: str = ""
    """Where the log-in came from."""
    limits: str = ""
    """Those of a robot's token, as the role that its certificates carry beside `roles`."""


class JobIssues(Record, frozen=True, kw_only=True):
    """What was issued to a job that starts jobs, key `jobissues.USER.JOB-LINE` in bucket `vo`, gone when the last of it has expired. `line`: see `cda/core/job_credentials.py`."""

    line: str
    issues: tuple[Issue, ...]


class Node(Record, frozen=True, kw_only=True):
    """A machine of the VO, key `node.NAME` in bucket `vo`. `owner` is the base64 Ed25519 key that signed the consent."""

    name: str
    sid: str
    addresses: tuple[str, ...]
    core: bool
    owner: str
    consent: bytes
    joined_at: int
    expires_at: int
    generation: int = 0
    issues: tuple[Issue, ...] = ()
    attested: Attested = Attested()
    """Site, owner's name and labels, as an administrator gave them."""
    release: str = ""
    """As the node has stated it; see `oldest_release`."""
    transient_s: int = 0
    """The silence after which a transient node is removed; 0 for any other node."""
    token: str = ""
    """The id of a transient node's token, which does not list the machines that have used it."""


class Accepted(Record, frozen=True, kw_only=True):
    """Volumes of another VO whose sharing this VO has accepted, key `accepted.VO` in bucket `pub`."""

    vo: str
    volumes: tuple[str, ...]


class SignedDocument(Record, frozen=True, kw_only=True):
    """The newest VO document, key `trust.vo` in bucket `pub`: so that everybody hears of it at once. It is proven by the root's signature alone."""

    document: bytes


class Rules(Record, frozen=True, kw_only=True):
    """The VO's Cedar policies as its administrators wrote them, key `rules.vo` in bucket `pub`. They were valid when they were written."""

    text: str
    version: int = 0
    """See `rule_versions`; 0 if a core node of an earlier release has set the rules."""


class Budget(Record, frozen=True, kw_only=True):
    """The core hours or GPU hours of a member or a group, key `budget.HOLDER` in bucket `pub`. See `budgets`."""

    holder: str
    """See `budgets.key_of`. Release 0.3 lists only `budget.*`, so it neither applies nor resets a budget with a dot in this name."""
    core_hours: float
    """GPU hours if it `counts_gpus`."""
    first_day: int = 0
    """From this day on use is counted; 0: the hours are for each calendar month."""
    level: int = 0
    """The highest of `budgets.LEVELS` that the use has reached."""
    renews_at: int = 0
    """When the level becomes void because the next month begins; 0: never."""
    levels: dict[str, int] = {}
    """If it `is_for_each`: the members who have reached a level. `level` is then the highest of them."""
    member: str = ""
    """Set only by `part_of`, and never stored."""

    @property
    def name(self) -> str:
        """The member or the group."""
        return self.holder.partition(".")[0]

    @property
    def is_for_each(self) -> bool:
        """Whether each member of the group has these hours."""
        return ".each" in self.holder

    @property
    def counts_gpus(self) -> bool:
        return self.holder.endswith(".gpu")

    @property
    def amount(self) -> str:
        """The hours with their unit."""
        return f"{self.core_hours:.12g} {'GPU' if self.counts_gpus else 'core'} hours"

    def part_of(self, user: str) -> Budget:
        """Return the budget as it binds one member."""
        return msgspec.structs.replace(self, level=self.levels.get(user, 0), levels={}, member=user) if self.is_for_each else self


class StorageSettings(Record, frozen=True, kw_only=True):
    """What administrators set for the files of the VO, key `storage.vo` in bucket `pub`.

    `home_disks`: the query of `--disks` for homes and checkpoint volumes that have none of their own; empty: any machine.
    `repair_bytes_s`: the average bandwidth of all repair together; 0: no limit.
    """

    home_disks: str = ""
    encrypt_homes: bool = False
    """New homes are encrypted volumes."""
    repair_bytes_s: int = 0
    member_bytes: int = 0
    """The quota of each member over all volumes that the member owns, snapshots included; 0: none."""
    member_quotas: dict[str, int] = {}
    """Members who have another quota than that; 0: none."""

    def quota_of(self, user: str) -> int:
        """Return a member's quota in bytes; 0: none."""
        return self.member_quotas.get(user, self.member_bytes)


class HomeSite(Record, frozen=True, kw_only=True):
    """The site at which a member's home is created, key `home.USER` in bucket `pub`."""

    site: str


class JobSettings(Record, frozen=True, kw_only=True):
    """What administrators set for all jobs of the VO, key `settings.vo` in bucket `pub`.

    `lost_after_s`: a detached job whose node is silent for so long ends as lost, unless its user said otherwise; None: as the software has it.
    `keep_s`: a job with `--keep` and no time is saved so often; None: its node chooses.
    `preempt_s`: a job that has waited so long may preempt others; None: never. Earlier core nodes drop it, which is the safe value.
    `catalogue`: which programs of a grid shell go into the grid, see `aem.shell.catalogue`.
    `oldest_release`: see `releases.admits`; "": all are admitted. It can be set only when no core node would drop it.
    `has_no_older_nodes`: the VO has never admitted a release before that one, so jobs need no condition against such nodes.
    Release 0.4 drops it, which is the safe value.
    `half_life_s`: of past use in the order of service; None: as the software has it. It can be set only when no core node would drop it.
    `chain_s`: the lifetime of a chain of independent jobs; None: CHAIN_S; 0: there are none. It can be set only as `half_life_s` can.
    `second_factor`: whose passwords need one; "": nobody's. It can be set only as `half_life_s` can.
    """

    lost_after_s: float | None = None
    keep_s: float | None = None
    catalogue: str = ""
    preempt_s: float | None = None
    oldest_release: str = ""
    has_no_older_nodes: bool = False
    half_life_s: float | None = None
    chain_s: float | None = None
    second_factor: Literal["", "admins", "all"] = ""


class Shares(Record, frozen=True, kw_only=True):
    """The shares of members and groups by name, key `shares.vo` in bucket `pub`. It is no field of `JobSettings`, which earlier core nodes would drop."""

    shares: dict[str, float] = {}


class CapRow(msgspec.Struct, frozen=True):
    """The most that a member or a group uses at once; None: no limit. With `each` it binds each member of the group, or of the VO for ""."""

    holder: str
    each: bool = False
    cores: int | None = None
    gpus: int | None = None
    jobs: int | None = None


class Caps(Record, frozen=True, kw_only=True):
    """All caps of the VO, key `caps.vo` in bucket `pub`."""

    caps: tuple[CapRow, ...] = ()


class DefaultLimits(msgspec.Struct, frozen=True):
    """The limits of a job that states none; None: there is no default."""

    cpus: float | None = None
    memory_bytes: int | None = None
    wall_s: float | None = None
    keep_s: float | None = None
    """The interval of the checkpoints of long batch jobs. Earlier core nodes and agents drop it, which is the safe value."""

    def stated(self) -> dict[str, float]:
        """Return the defaults that exist, by field."""
        return {name: value for name, value in msgspec.structs.asdict(self).items() if value}


class JobDefaults(Record, frozen=True, kw_only=True):
    """The default limits by group, and the VO's under "", key `defaults.vo` in bucket `pub`."""

    groups: dict[str, DefaultLimits] = {}


class Isolation(Record, frozen=True, kw_only=True):
    """Whether the VO is isolated, key `isolation.vo` in bucket `pub`. It is no field of `JobSettings`, which earlier core nodes would drop."""

    isolated: bool = False


class TemporaryVo(Record, frozen=True, kw_only=True):
    """A VO inside this one, key `temporary.NAME` in bucket `pub`. The record never changes; see `cda/settings/temporary_vos.py`.

    `where` and `rules` narrow the parent's nodes and rules. `job`: the detached job with which it ends; "" if it lives by a lease.
    `mrc`: the metadata server that makes its volume, which is called `name`, too.
    """

    name: str
    id: str
    owner: str
    members: tuple[str, ...]
    where: str = ""
    rules: str = ""
    isolated: bool = False
    job: str = ""
    mrc: str = ""
    created_at: int = 0
    creator: tuple[str, ...] = ()
    """`Limits.line` of the job that has created it; empty for a login. No other job renews or ends it."""

    @property
    def full_name(self) -> str:
        """What jobs name, so that none of them enters a later VO of the same name."""
        return f"{self.name}.{self.id}"


class Closing(Record, frozen=True, kw_only=True):
    """The VO is being dissolved since `at`, and may be ended from `until` on, key `closing.vo` in bucket `pub`."""

    at: float
    until: int
    by: str


class Erased(Record, frozen=True, kw_only=True):
    """Every node is to erase what it keeps of a former member, key `erased.USER` in bucket `pub`."""


class OfferedImage(msgspec.Struct, frozen=True):
    """An image in the VO's volume `images`, with the part of its configuration that a submission needs."""

    digest: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    arch: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9_]{1,16}\Z")]
    command: tuple[Annotated[str, msgspec.Meta(pattern=r"\A[^\x00]*\Z")], ...] = ()
    has_sh: bool = False
    size_bytes: int = 0
    added_at: float = 0.0


class VoImages(Record, frozen=True, kw_only=True):
    """The VO's software images by name, key `images.vo` in bucket `pub`. `default`: a name, `mine`, or "" for each node's software."""

    images: dict[str, OfferedImage] = {}
    default: str = ""


class StandingOn(Record, frozen=True, kw_only=True):
    """A member's standing `--on`, key `standing.USER` in bucket `vo`. It is no field of `User`, which earlier core nodes would drop."""

    where: str
    keep_s: float | None = None
    """Replaces `DefaultLimits.keep_s` for this member; 0: no checkpoints. Earlier core nodes drop it when they change `where`."""


class EndDates(Record, frozen=True, kw_only=True):
    """When a user's membership and role `admin` end (0: never), key `ends.USER` in bucket `vo`. A date that has been carried out is 0 again."""

    user: str
    member_until: int = 0
    admin_until: int = 0
    ended_at: int = 0
    """The end date for which the user was suspended last; 0 after a new one was set."""


class Manager(Record, frozen=True, kw_only=True):
    """The groups for which a member decides applications, key `manager.USER` in bucket `vo`."""

    groups: tuple[str, ...] = ()


class Form(Record, frozen=True, kw_only=True):
    """What a public link to the VO stands for, key `form.ID` in bucket `vo`. Approved people enter `group`, for `member_s` seconds (0: no end)."""

    id: str
    secret: bytes
    terms: str = ""
    group: str = ""
    member_s: int = 0


class Application(Record, frozen=True, kw_only=True):
    """A stranger's request for membership, key `application.ID` in bucket `vo`, or `rejected.ID` with the `answer`.

    `id` and `secret_sha256` are those of the applicant's token, which the approval turns into an invitation.
    """

    id: str
    secret_sha256: bytes
    form: str
    user: str
    contact: str
    reason: str
    address: str
    applied_at: int
    terms_sha256: str
    group: str = ""
    member_s: int = 0
    approved_as: str = ""
    """The name of an approval that has begun."""
    answer: str = ""


class Service(Record, frozen=True, kw_only=True):
    """A name by which jobs of one user are reached, key `service.NAME` in bucket `pub`. It is his until he gives it up.

    `share`: who else may connect: `owner` (nobody), `vo`, `group:NAME`, or `world`: the VO, and anybody where an owner exposes it. `number`: makes its address in jobs. `job`: the last job or array
    that was submitted for it; `alone`: no other may run beside that.
    """

    name: str
    user: str
    port: int
    share: str
    number: int
    job: str
    alone: bool = False
    within: str = ""
    """The full name of the isolated temporary VO to which it belongs. Only that VO's jobs and its members' logins connect."""

    @property
    def is_public(self) -> bool:
        """Whether all members may connect, so that a node need not prove for whom it calls."""
        return self.share in ("vo", "world") and not self.within

    def admits(self, user: PublicUser) -> bool:
        """Tell whether a member may connect."""
        return user.state == "active" and (user.name == self.user or self.share in ("vo", "world", *(f"group:{group}" for group in user.groups)))


class TopicsVoid(Record, frozen=True, kw_only=True):
    """Every token for the VO's topics that was issued at or before `at` is void, key `topics.void` in bucket `vo`."""

    at: int


class TopicShare(Record, frozen=True, kw_only=True):
    """One half of an agreement about the topics below `word`: the other VO, the account of its topics, and the token that the servers go by."""

    word: str
    vo: str
    account: str
    activation: str
    ended_at: int = 0


class TopicLinks(Record, frozen=True, kw_only=True):
    """Patterns of durable subscriptions by `WORD.NAME`, and what is shared with other VOs, key `topiclinks.vo` in bucket `vo`."""

    durable: dict[str, str] = {}
    given: tuple[TopicShare, ...] = ()
    accepted: tuple[TopicShare, ...] = ()
    changes: int = 0
    """Counts them: a core node knows by it whether what it told the servers is the newest."""


NAMED_NODES_MAX = 64


class NodeListParams(msgspec.Struct, forbid_unknown_fields=True):
    """With `nodes` only those are listed, and with `core` only the core nodes."""

    nodes: list[str] | None = None
    core: bool = False

    def __post_init__(self) -> None:
        if len(self.nodes or ()) > NAMED_NODES_MAX:
            raise ValueError(f"at most {NAMED_NODES_MAX} nodes can be named")


class PublicNode(Record, frozen=True, kw_only=True):
    """What everybody in the VO may know of a node, key `node.NAME` in bucket `pub`."""

    name: str
    addresses: tuple[str, ...]
    core: bool
    joined_at: int
    ssh_host_key: str = ""
    attested: Attested = Attested()
    owner_key: str = ""
    """`Node.owner`; empty if a core node of an earlier version wrote this record."""
    release: str = ""
    """See `Node.release`."""
    ends_at: int = 0
    """When a personal node ends, whose key is `personal.NAME`; 0: never."""
    transient_s: int = 0
    """See `Node.transient_s`."""


class Cluster(Record, frozen=True, kw_only=True):
    """Key `cluster.NAME` in bucket `pub`. `founder` is a `Node.owner`; only the cluster's machines can open the `sealed` settings."""

    name: str
    founder: str
    sealed: bytes
    version: int = 1
    token_sha256: bytes = b""
    token_expires_at: int = 0


class ClusterNames(Record, frozen=True, kw_only=True):
    """The names of all clusters, key `clusters.vo` in bucket `pub`. Agents need them for every `--node`."""

    names: tuple[str, ...] = ()


class TokenRecord(Record, frozen=True, kw_only=True):
    """A token, key `token.ID` in bucket `vo`; only the hash of its secret is kept."""

    kind: Literal["invite", "join"]
    secret_sha256: bytes
    expires_at: int
    made_by: str
    is_mailed: bool = False
    user: str = ""
    roles: tuple[str, ...] = ()
    core: bool = False
    attested: Attested = Attested()
    uses_left: int = 1
    """Only a token for machines can have more. A core node of release 0.4 or older spends them all at once."""
    count: int = 0
    """The uses that a token for machines had at first; 0 if a core node of release 0.5 or older has written the record."""
    joined: tuple[str, ...] = ()
    """The machines that have used it, unless they are transient."""
    transient_s: int = 0
    """The machines get this `Node.transient_s`."""
    group: str = ""
    """The group of the application that an invitation approves. Release 0.5 and older do not record it."""

    @property
    def is_approval(self) -> bool:
        """Whether it approves an application, as the manager of a group may. Every other invitation has roles."""
        return self.kind == "invite" and not self.roles

    def may_be_known_to(self, node: str) -> bool:
        """Tell whether a machine has joined with this token, or an earlier core node has left that unrecorded."""
        return self.kind == "join" and (node in self.joined or not self.count)


class Revocation(Record, frozen=True, kw_only=True):
    """Key `revoked.sid.SID`, `revoked.user.NAME` or `revoked.node.NAME` in bucket `pub`.

    Everything of that session, or issued to that user or node at or before `at`, is void. Kept until `until`, when the last
    such credential has expired by itself. `standing`: everything is void whenever it was issued, until a later record (of a
    restored user) says otherwise; so a CDA that read an old user record cannot undo a suspension. `jobs`: of a session, also
    what it signed for detached jobs, which a log-out leaves. `keys_until`: when all `nats_keys` have expired, if that is before `until`.
    """

    at: int
    until: int
    standing: bool = False
    jobs: bool = False
    who: str = ""
    serials: tuple[int, ...] = ()
    nats_keys: tuple[str, ...] = ()
    keys_until: int = 0


class PublicKeys(Record, frozen=True, kw_only=True):
    """Three fresh public keys: OpenSSH line, nkey text, X.509 SubjectPublicKeyInfo DER."""

    ssh: str
    nats: str
    x509: bytes


class Proofs(Record, frozen=True, kw_only=True):
    """Proof of possession of each of `PublicKeys`: raw signatures over `proof_of_possession.proof_text`."""

    ssh: bytes
    nats: bytes
    x509: bytes


class Credentials(Record, frozen=True, kw_only=True):
    """What a session (or node) gets: three certificates, one session id, one expiry. No private key."""

    vo: str
    name: str
    sid: str
    serial: int
    issued_at: int
    expires_at: int
    ends_at: int
    roles: tuple[str, ...]
    ssh: str
    nats: str
    x509: tuple[bytes, ...]


class Consent(Record, frozen=True, kw_only=True):
    """The owner of a machine agrees that it serves a VO; signed by the owner's key (see `tokens.sign_consent`)."""

    vo: str
    node: str
    core: bool
    at: int
    x509_public: bytes
