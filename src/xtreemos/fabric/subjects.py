"""Every subject, stream and bucket name of the fabric, and what each role may do with them. The only place that joins them.

Inside a VO's account:

| subject | who publishes | who listens |
|---|---|---|
| `node.<node>.<method>` | service; the method `query` also members and nodes | that node |
| `nodes.<method>` | service, nodes; members only the methods of MEMBER_SCATTER | every node; of `sample` one, by a queue group |
| `jobs.nodes` | members, nodes | service (the manager) |
| `cda.<kind>.<name>.<method>` | node and member, only as itself (`kind` is node, user or core) | service, queue group `cda` |
| `beat.<node>` | that node | service |
| `personalbeat.<node>` | that personal node | service; no manager of an earlier release |
| `cda.user.<user>.query` | that member | the member's personal nodes |
| `jobs.submit.<user>.<job>` | that member; captured by stream JOBSUB | service, from the stream |
| `jobs.q.<user>.<method>` | that member | service (the manager) |
| `jobs.manager` | a new manager, as it begins | who waits for an answer of the one before: members, nodes |
| `jobs.ended.<node>.<job>` | that node | nobody; unused |
| `log.<word>.guard.<shard>.<kind>.<group>` | members, on topics | service (the log guard) |
| `logguard` | service: the log guard that forwards | service |
| `log.<word>.<shard>.<kind>.<group>` | service; captured by the streams `LOG<shard>` | service, from the stream |
| `logask.<word>.<question>.<group>` | members, on topics | service, queue group `log` |
| `$g.<word>.to.<reader>` | the servers, for a reader's consumer | members, on topics |
| `logto.<word>.<reader>` | the same, while a core node runs release 0.4 or older | members, on topics |
| `kept.<topic>` | members, on topics with a durable subscription; captured by the streams `KEPT_<word>` | service, from the stream |
| `_INBOX.<kind>.<id>.>` | service and nodes, to answer a request; each has a random inbox | its owner |
| `$JS.API`, `$KV` | service; nodes read bucket `pub` only | the servers |
| `guard.<subject>` | whoever may publish a subject of GUARDED, which the account maps to this one | service (`guard`) |
| `direct.<subject>` | service; the account maps it to that subject of GUARDED | the servers |

The name in a subject is enforced by the server out of the JWT (`{{name()}}`, `{{tag(sid)}}`), so a receiver may believe it.
A requester chooses its reply subject unchecked by the server: `connection` therefore answers only into `_INBOX.`. No role has NATS's
permission to respond, which would open every subject to a client that can send a request to itself.
Every subject that the server itself answers, and that another role than service may publish, must be in GUARDED.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

from xtreemos.fabric.errors import BadSubject
from xtreemos.fabric.jwt import Permissions
from xtreemos.names import member_of

TLS_NAME = "fabric.xtreemos.internal"
PUBLIC_BUCKET = "pub"
VO_BUCKET = "vo"
SUBMIT_STREAM = "JOBSUB"
SUBMIT_FILTER = "jobs.submit.>"
QUESTIONS_FILTER = "jobs.q.>"
NEW_MANAGER = "jobs.manager"
BEATS_FILTER = "beat.*"
PERSONAL_BEATS_FILTER = "personalbeat.*"
CDA_QUEUE = "cda"
INBOX = "_INBOX."
SERVICE_INBOX = f"{INBOX}core."
QUERY = "query"
ORDERS = "jobs"
MEMBER_SCATTER = (QUERY, "sample")
SAMPLE = "nodes.sample"
SAMPLE_QUEUE = "sample"
DIRECTORY = "jobs.nodes"
_FINDING = (DIRECTORY, f"node.*.{QUERY}")

_TOKEN = re.compile(r"[A-Za-z0-9_-]{1,64}")
_KEY = re.compile(r"[A-Za-z0-9_=/-]+(\.[A-Za-z0-9_=/-]+)*")
_PATTERN = re.compile(r"(([A-Za-z0-9_=/-]+|\*)\.)*([A-Za-z0-9_=/-]+|\*|>)")
_KEY_CHARS_MAX = 256


def token(text: str) -> str:
    """Return `text` if it may be one part of a subject; raise BadSubject otherwise."""
    if not isinstance(text, str) or not _TOKEN.fullmatch(text):
        raise BadSubject(f"{str(text)[:64]!r} cannot be part of a subject", "use 1 to 64 of A-Z, a-z, 0-9, _ and -")
    return text


def check_key(text: str) -> str:
    """Return `text` if it may be a key of a bucket; raise BadSubject otherwise."""
    if not isinstance(text, str) or len(text) > _KEY_CHARS_MAX or not _KEY.fullmatch(text):
        raise BadSubject(f"{str(text)[:64]!r} cannot be a key", "use parts of A-Z, a-z, 0-9, _, =, / and -, joined by dots")
    return text


def check_pattern(text: str) -> str:
    """Return `text` if it may be a pattern over keys (`*` is one part, `>` the rest); raise BadSubject otherwise."""
    if not isinstance(text, str) or len(text) > _KEY_CHARS_MAX or not _PATTERN.fullmatch(text):
        raise BadSubject(f"{str(text)[:64]!r} cannot be a pattern over keys", "use a key with * for one part or > for the rest")
    return text


def matches(pattern: str, subject: str) -> bool:
    """Tell whether a subject (or key) matches a pattern, as the servers do."""
    wanted, found = pattern.split("."), subject.split(".")
    if wanted[-1] == ">":
        wanted.pop()
        if len(found) <= len(wanted):
            return False
        found = found[: len(wanted)]
    return len(wanted) == len(found) and all(w in {"*", f} for w, f in zip(wanted, found, strict=True))


def node(name: str, method: str) -> str:
    """A request to one node."""
    return f"node.{token(name)}.{token(method)}"


def nodes(method: str) -> str:
    """A request to all nodes; use Fabric.gather."""
    return f"nodes.{token(method)}"


NODES_FILTER = "nodes.>"


def cda(kind: str, name: str, method: str) -> str:
    """A request to the CDA by node, user or core node `name`."""
    return f"cda.{token(kind)}.{token(name)}.{token(method)}"


AILMENT = "ailment"
"""The method by which nodes and members hear why the fabric cannot store, "" if it can: any core node answers, also then."""
AILMENT_FILTER = f"cda.*.*.{AILMENT}"


MOVING = "moving"
"""The method by which a node tells the manager of detached jobs where one of its jobs is about to move."""
MOVING_FILTER = f"cda.node.*.{MOVING}"


HEARTBEAT = "heartbeat"
"""The method by which a node sends its object server's heartbeat to all core nodes, or to all heads of its site."""
HEARTBEAT_FILTER = f"cda.*.*.{HEARTBEAT}"
HEARTBEATS = "heartbeats"
"""The method by which a node fetches the last heartbeats of all object servers."""
HEARTBEATS_FILTER = f"cda.node.*.{HEARTBEATS}"


SNAPSHOT = "snapshot"
"""The method by which a node fetches the bucket `pub` in pages."""
SNAPSHOT_FILTER = f"cda.node.*.{SNAPSHOT}"


EXCERPT = "excerpt"
"""The method by which a node of a large VO fetches its site's excerpt of `pub`, and the records of further nodes."""
EXCERPT_FILTER = f"cda.node.*.{EXCERPT}"
EXCERPT_CHANGES = f"kv.{PUBLIC_BUCKET}.local.{EXCERPT}"
"""Where heads announce the excerpt's changes. Nodes of all releases may listen there and not publish, and no key has this name."""
NODE_SEARCH = "nodes"
"""The method by which such a node has the nodes of the whole VO searched."""
NODE_SEARCH_FILTER = f"cda.node.*.{NODE_SEARCH}"
OSDS = "osds"
"""The method by which such a node lists the records of object servers."""
OSDS_FILTER = f"cda.node.*.{OSDS}"


def snapshot(inbox: str) -> str:
    """Where the node with this inbox asks for a page."""
    return cda("node", part(inbox, 2), SNAPSHOT)


def beat(name: str) -> str:
    """Heartbeats of one node."""
    return f"personalbeat.{token(name)}" if member_of(name) else f"beat.{token(name)}"


def personal_query(member: str) -> str:
    """A query to all personal nodes of a member. The accounts of all releases let only that member publish it."""
    return cda("user", member, QUERY)


def submit(user: str, job: str) -> str:
    """Submission of a job; append to it."""
    return f"jobs.submit.{token(user)}.{token(job)}"


def question(user: str, method: str) -> str:
    """A request of a user to the manager of its jobs."""
    return f"jobs.q.{token(user)}.{token(method)}"


GROUPS = "$g"
"""First word of the topics by which programs reach groups, as `infra.log.names` has it."""
OTHERS = "$vo"
"""First word of the topics that other VOs share with one: `$vo.VO.TOPIC`."""
KEPT_BUCKET = "kept"
KEPT_STREAMS = "KEPT_"
LOG_QUEUE = "log"
LOG_ASKED_FILTER = "logask.*.*.>"
LOG_GUARD_FILTER = "log.*.guard.>"
"""Where appends arrive. No stream captures it, and the accounts of earlier releases export it, too."""
LOG_GUARD_BEAT = "logguard"
IMPORTED_INBOX = "_R_."
"""Where answers to another account's requests go: the servers choose these subjects, nobody else can."""
LOG_READERS = f"{GROUPS}.*.to.>"
"""Where consumers deliver. It must be the same in both accounts: through an import that renames, only the first subscriber gets a delivery
with its stored subject, and the others with the subject that has routed it (tried with nats-server 2.15.1)."""
LOG_EXPORTS = (
    ("log", "log.*.>", "service"),
    ("logask", "logask.*.>", "service"),
    ("logto", "logto.*.>", "stream"),  # core nodes of release 0.4 or older deliver there
    ("readers", LOG_READERS, "stream"),
)
"""What programs reach of the VO's account from the account of its topics: name, subject, kind."""
LOG_LOCAL = {"log": f"{GROUPS}.*.log.>", "logask": f"{GROUPS}.*.ask.>", "logto": f"{GROUPS}.$1.to.>", "readers": LOG_READERS}
"""What these subjects are there. The group's first word stays, since rights go by it."""


def log_stream(shard: int) -> str:
    """Stream of a part of all groups' logs."""
    return f"LOG{shard}"


def log_filter(shard: int) -> str:
    """What such a stream captures."""
    return f"log.*.{shard}.>"


def log_subject(word: str, shard: int, kind: str, group: str) -> str:
    """Where a group's log is in its stream."""
    return f"log.{token(word)}.{shard}.{token(kind)}.{check_key(group)}"


def log_reader(word: str, reader: str) -> str:
    """Where a consumer delivers to a reader."""
    return f"{GROUPS}.{token(word)}.to.{check_key(reader)}"


def renamed_log_reader(word: str, reader: str) -> str:
    """The same in the accounts that release 0.4 or older publishes; see LOG_READERS for its flaw."""
    return f"logto.{token(word)}.{check_key(reader)}"


def kept(topic: str) -> str:
    """Where a topic, or a pattern of them, is stored for durable subscriptions."""
    return f"kept.{check_pattern(topic)}"


def kept_stream(word: str) -> str:
    """Stream of those that begin with a word."""
    return KEPT_STREAMS + token(word)


def stored_below(word: str) -> tuple[str, ...]:
    """Patterns of the subjects with which consumers deliver a word's durable messages and the records of its logs."""
    return f"kept.{word}", f"kept.{word}.>", f"log.{word}.*.rec.>"


def log_exports() -> list[dict[str, Any]]:
    """What the token of a VO's account says of logs, and of topics that are kept."""
    return [{"name": name, "subject": subject, "type": kind} for name, subject, kind in (*LOG_EXPORTS, ("kept", kept(">"), "service"))]


def log_imports(account: str) -> list[dict[str, Any]]:
    """What the token of the account of its topics says of them; `account` is the VO's. By `share` the servers tell core nodes who asks."""
    return [
        {
            "name": name,
            "subject": LOG_GUARD_FILTER if name == "log" else subject,
            "type": kind,
            "account": account,
            "local_subject": LOG_LOCAL[name],
            "share": kind == "service",
        }
        for name, subject, kind in LOG_EXPORTS
    ]


def part(subject: str, index: int) -> str:
    """One part of a subject: `part("jobs.submit.alice.j1", 2)` is alice."""
    return subject.split(".")[index]


FLOODABLE = ("cda.", "jobs.", "nodes.", "beat.", "personalbeat.", "logask.", "guard.")
"""The beginnings of the subjects on which members or nodes publish requests, apart from the queries to one node."""
_SENDER = re.compile(r"(?:guard\.)?(?:cda\.[^.]+|jobs\.submit|jobs\.q|beat|personalbeat)\.[^.]+")


def sender(subject: str) -> str:
    """Return the beginning of a subject that only one member or node may publish; "" if the subject names no sender."""
    return found[0] if (found := _SENDER.match(subject)) else ""


def user_inbox(sid: str) -> str:
    """Inbox of a member's session; its JWT carries the tag `sid:<sid>`."""
    return f"{INBOX}user.{token(sid)}"


def node_inbox(name: str) -> str:
    """Inbox of a node."""
    return f"{INBOX}node.{token(name)}"


def service_inbox(name: str) -> str:
    """Inbox of a core node's services."""
    return f"{SERVICE_INBOX}{token(name)}"


def kv_stream(bucket: str) -> str:
    """Stream behind a bucket."""
    return f"KV_{token(bucket)}"


def kv_subject(bucket: str, key: str) -> str:
    """Subject of a key (or a pattern) of a bucket."""
    return f"$KV.{token(bucket)}.{key}"


PUBLIC_READS = (f"$JS.API.STREAM.INFO.{kv_stream(PUBLIC_BUCKET)}", f"$JS.API.STREAM.MSG.GET.{kv_stream(PUBLIC_BUCKET)}")
GUARDED = (SUBMIT_FILTER, *PUBLIC_READS)
TO_GUARD = "guard."
DIRECT = "direct."


def is_guarded(subject: str) -> bool:
    """Tell whether a guarded account diverts this subject to the guard."""
    return any(matches(pattern, subject) for pattern in GUARDED)


def guard_mappings() -> dict[str, str]:
    """The subject mappings of a guarded account. A server maps each message once."""
    return {one: TO_GUARD + one for one in GUARDED} | {DIRECT + one: one for one in GUARDED}


def _member() -> Permissions:
    return Permissions(
        pub_allow=("jobs.submit.{{name()}}.>", "jobs.q.{{name()}}.>", "cda.user.{{name()}}.>", *map(nodes, MEMBER_SCATTER), *_FINDING),
        sub_allow=("_INBOX.user.{{tag(sid)}}.>", NEW_MANAGER),
        pub_deny=("$JS.>", "$KV.>", "$SYS.>"),
        sub_deny=("$JS.>", "$KV.>", "$SYS.>"),
    )


def _node() -> Permissions:
    return Permissions(
        pub_allow=(
            "beat.{{name()}}",
            "jobs.ended.{{name()}}.>",
            "cda.node.{{name()}}.>",
            NODES_FILTER,
            *_FINDING,
            f"{INBOX}>",
            *PUBLIC_READS,
        ),
        sub_allow=("_INBOX.node.{{name()}}.>", "node.{{name()}}.>", NODES_FILTER, NEW_MANAGER, f"{PUBLISHED}.{PUBLIC_BUCKET}.>"),
    )


def personal_permissions(name: str) -> Permissions:
    """The rights of one personal node. They are no role, but stand in its token."""
    return Permissions(
        pub_allow=(beat(name), cda("node", name, AILMENT), cda("node", name, HEARTBEATS), f"{INBOX}user.>", f"{INBOX}core.>"),
        sub_allow=(f"{node_inbox(name)}.>", node(name, ORDERS), personal_query(member_of(name)), NEW_MANAGER),
        subscriptions_max=100,
    )


def _service() -> Permissions:
    return Permissions(pub_allow=(">",), sub_allow=(">",))


PUBLISHED = "kv"
"""The servers repeat each change of a bucket on `kv.<bucket>.<key>`: readers without rights to make consumers follow these."""


def published(bucket: str, key: str) -> str:
    """Where the servers repeat the changes of a key (or pattern) of a bucket."""
    return f"{PUBLISHED}.{token(bucket)}.{key}"


def permissions(role: str, *, guarded: bool = False) -> Permissions:
    """Template of a role. Admins act through the CDA, so on the fabric they are members.

    A server checks a subject after it has mapped it. So a `guarded` role lacks the original subjects, and an unmapped message is refused.
    """
    plain = {"admin": _member, "member": _member, "node": _node, "service": _service}[role]()
    return replace(plain, pub_allow=tuple(TO_GUARD + one if guarded and is_guarded(one) else one for one in plain.pub_allow))
