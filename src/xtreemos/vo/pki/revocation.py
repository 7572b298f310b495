"""What has been withdrawn: a set in memory, fed by a watch, asked on every admission; and what NATS and sshd need of it.

Monotone: once `is_revoked` said True for a credential it says so until that credential has expired by itself; late, repeated or
reordered events, and deletions by TTL, change nothing. Judged against the time of *issue*, never against now (CVE-2020-26892): who
was suspended and comes back gets new credentials, the old ones stay void.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Final, Literal

import msgspec

from xtreemos.fabric.caller import OUTLIVES, PROXY_ROLE, Caller
from xtreemos.names import serves
from xtreemos.vo.model import Revocation

SubjectKind = Literal["user", "node"]
_PREFIX = "revoked."
_OF_NODE: Final = f"{_PREFIX}node."
ALL_LOGINS: Final = f"{_PREFIX}sid.all"
"""The key that voids every login, but no detached job, that was issued at or before its time. Releases before 0.6 ignore it."""
REMOVALS_MAX: Final = 1000
"""An agent is told of so many removed nodes."""
LISTED_MAX: Final = 3000
"""The revoked keys in one NATS account. The registry stores the account as one value, which has room for about 3,300."""
USED_MAX: Final = 2000
"""The part of LISTED_MAX that keys can take which were used after their revocation."""
RECORD_KEYS_MAX: Final = 256
"""The keys in one record, which is one value of the registry."""


def is_revocation(key: str) -> bool:
    """Tell whether a registry key is that of a revocation."""
    return key.startswith(_PREFIX)


def sid_key(sid: str) -> str:
    """Registry key of a revoked session."""
    return f"{_PREFIX}sid.{sid}"


def line_of(login: str, *, outlives: bool) -> str:
    """Return the session id of the jobs below a log-in (see `vo.cda.core.job_credentials`). The function is its own inverse."""
    return f"{int(login, 16) ^ (2 if outlives else 1):032x}"


def login_of(caller: Caller) -> str:
    """Return the session id of the log-in that a caller is, or descends from."""
    return line_of(caller.sid, outlives=caller.has_role(OUTLIVES)) if caller.job else caller.sid


def subject_key(kind: SubjectKind, name: str) -> str:
    """Registry key of a revoked user or node."""
    return f"{_PREFIX}{kind}.{name}"


def widen(known: Revocation, new: Revocation) -> Revocation:
    """Join two revocations of one key: whatever either withdraws is withdrawn; the later one says whether it stands."""
    latest = new.at >= known.at
    until = new.until if latest and known.standing else max(known.until, new.until)
    keys_until = max(_keys_end(known), _keys_end(new))
    return Revocation(
        at=max(known.at, new.at),
        until=until,
        standing=new.standing if latest else known.standing,
        jobs=known.jobs or new.jobs,
        who=new.who,
        serials=tuple(sorted({*known.serials, *new.serials})),
        nats_keys=tuple(sorted({*known.nats_keys, *new.nats_keys})),
        keys_until=keys_until if keys_until < until else 0,
    )


def _keys_end(record: Revocation) -> int:
    return (record.keys_until or record.until) if record.serials or record.nats_keys else 0


def bounded(known: Revocation | None, new: Revocation) -> Revocation:
    """Return the part of `new` that is stored under its own key. Only the first revocation with keys stores any there.

    Otherwise the record of a node's name that is used again and again, or of a login with many jobs, would outgrow its value.
    """
    room = 0 if known is not None and _keys_end(known) else RECORD_KEYS_MAX
    return msgspec.structs.replace(new, serials=new.serials[:room], nats_keys=new.nats_keys[:room])


def continuations(stored: Revocation, new: Revocation) -> dict[str, Revocation]:
    """Return records, by their registry keys, for the serials and NATS keys of `new` that `stored` lacks.

    Their session ids belong to no session. All releases refuse the serials and NATS keys of any record.
    """
    serials, nats_keys = sorted({*new.serials} - {*stored.serials}), sorted({*new.nats_keys} - {*stored.nats_keys})
    found = {}
    for start in range(0, max(len(serials), len(nats_keys)), RECORD_KEYS_MAX):
        part = slice(start, start + RECORD_KEYS_MAX)
        record = msgspec.structs.replace(new, jobs=False, serials=tuple(serials[part]), nats_keys=tuple(nats_keys[part]))
        found[sid_key(hashlib.sha256(msgspec.msgpack.encode((record.serials, record.nats_keys))).hexdigest()[:32])] = record
    return found


class RevocationSet:
    """All revocations of one VO that matter now. `synced` is True once the registry's whole state has been seen."""

    def __init__(self) -> None:
        self._by_key: dict[str, Revocation] = {}
        self._serials: set[int] = set()
        self._removed_at: dict[str, int] = {}
        self.synced = False
        self.job_changes = 0
        """How many events may have voided detached jobs. A log-out is none of them."""

    def mark_synced(self) -> None:
        """The registry's whole state has been applied."""
        self.synced = True

    def apply(self, key: str, revocation: Revocation) -> bool:
        """Take one event; returns True if it withdraws something that was not withdrawn before."""
        self._serials.update(revocation.serials)
        known = self._by_key.get(key)
        merged = revocation if known is None else widen(known, revocation)
        if known is not None and msgspec.structs.replace(merged, who=known.who) == known:
            return False
        self._by_key[key] = merged
        if key.startswith(_OF_NODE):
            self._removed_at[key.removeprefix(_OF_NODE)] = merged.at
        self.job_changes += merged.jobs or key.startswith(subject_key("user", ""))
        return True

    def covers(self, caller: Caller, issued_at: int) -> bool:
        """Tell whether the credential by which `caller` was admitted has been withdrawn."""
        if caller.kind == "personal" and self.is_revoked("", caller.member, issued_at):
            return True
        for role in caller.roles:  # no core node has noted a proxy certificate, so no record names it
            if role.startswith(PROXY_ROLE):
                login = "" if caller.has_role(OUTLIVES) else login_of(caller)
                head, _, head_issued_at = role.removeprefix(PROXY_ROLE).partition(":")
                if self.is_revoked(login, head, int(head_issued_at), "node"):
                    return True
        kind: SubjectKind = "node" if caller.kind in ("node", "personal") else "user"
        outlives = caller.has_role(OUTLIVES)
        return caller.serial in self._serials or self.is_revoked(caller.sid, caller.name, issued_at, kind, outlives=outlives)

    def has_serial(self, serial: int) -> bool:
        """Tell whether any record names a certificate's serial."""
        return serial in self._serials

    def is_revoked(self, sid: str, name: str, issued_at: int, kind: SubjectKind = "user", *, outlives: bool = False) -> bool:
        """Tell whether a credential of session `sid`, issued to `name` at `issued_at`, has been withdrawn. `outlives`: it is a detached job's."""
        if sid and sid_key(sid) in self._by_key:
            return True
        logins = self._by_key.get(ALL_LOGINS)
        if logins is not None and sid and kind == "user" and not outlives and (logins.standing or issued_at <= logins.at):
            return True
        epoch = self._by_key.get(subject_key(kind, name))
        return epoch is not None and (epoch.standing or issued_at <= epoch.at)

    def is_job_revoked(self, caller: Caller, issued_at: int) -> bool:
        """Tell whether what `caller` signed for a detached job is void: by a revocation of the user or the session, not by a log-out."""
        session = self._by_key.get(sid_key(caller.sid))
        return (session is not None and session.jobs) or self.is_revoked("", caller.name, issued_at)

    @property
    def logins_ended_at(self) -> int:
        """The time of `ALL_LOGINS`, in seconds since 1970; 0 if there is no such record."""
        logins = self._by_key.get(ALL_LOGINS)
        return logins.at if logins else 0

    def withdrawn_at(self, user: str) -> float:
        """Return up to when everything of a user is void, seconds since 1970: 0 if nothing is, inf if all is, whenever it is from."""
        epoch = self._by_key.get(subject_key("user", user))
        return 0 if epoch is None else math.inf if epoch.standing else epoch.at + 1

    def prune(self, now: int, kept: Container[str] = ()) -> None:
        """Forget what no longer can be valid by its own expiry. Not what the registry still has (`kept`, its keys): our clock may be wrong."""
        self._by_key = {key: item for key, item in self._by_key.items() if now < item.until or key in kept}
        self._serials = {serial for item in self._by_key.values() for serial in item.serials}
        self._removed_at = {node: at for node, at in self._removed_at.items() if _OF_NODE + node in self._by_key}

    def removals(self, user: str, present: Container[str]) -> dict[str, int]:
        """Return when nodes were removed that a user could have used. Names that are `present` again come first, then the latest."""
        rows = sorted((node in present, at, node) for node, at in self._removed_at.items() if serves(node, user))
        return {node: at for _is_present, at, node in rows[-REMOVALS_MAX:]}

    def apply_removals(self, removals: Mapping[str, int]) -> None:
        """Take the `removals` of another set. Members cannot read the registry's own records."""
        for node, at in removals.items():
            if at > self._removed_at.get(node, 0):
                self.apply(subject_key("node", node), Revocation(at=at, until=at))

    def records(self) -> Iterable[Revocation]:
        """All of them, in no order."""
        return self._by_key.values()

    def __len__(self) -> int:
        return len(self._by_key)


def nats_revocations(
    records: Iterable[Revocation], now: int, keys_of: Callable[[Revocation], Iterable[str]] = lambda record: record.nats_keys
) -> dict[str, int]:
    """Return the revoked NATS user keys that could still be valid, each with its time for an account JWT; the latest revocation last.

    A server refuses the tokens that were issued up to that time, so it is when the keys expire, and not `at`. A token can be dated after
    its revocation: by `Registry.first_valid`, or by a core node whose clock is ahead. No key is used for a second credential.
    """
    found: dict[str, int] = {}
    for record in sorted(records, key=lambda one: (one.at, one.serials)):
        if now < (expired_at := _keys_end(record)):
            for key in keys_of(record):
                found[key] = max(expired_at, found.get(key, 0))
    return found


class AccountList:
    """Selects the revoked keys that a NATS account lists. The account is one message, and so has room for LISTED_MAX keys.

    The keys that clients have used after their revocation come first, and the latest revocations fill the rest. A server admits an
    omitted key, but reports the connection, and `node.vo.account.RevokedClients` then has the key listed.

    NATS can also void all tokens up to a time. That would lock out the nodes and logins of earlier releases, which fetch no new token.
    """

    def __init__(self) -> None:
        self._used: dict[str, int] = {}

    def note_use(self, key: str, until: int) -> None:
        """List a key until its tokens have expired. Beyond USED_MAX, the key with the oldest use loses this priority."""
        self._used[key] = max(until, self._used.pop(key, 0))
        if len(self._used) > USED_MAX:
            del self._used[next(iter(self._used))]

    def forget_uses(self) -> None:
        """Drop all priorities, since the keys that signed the tokens were replaced."""
        self._used.clear()

    def _used_at(self, now: int) -> dict[str, int]:
        return {key: until for key, until in self._used.items() if now < until}

    def used_percent(self, now: int) -> int:
        """Return how much of USED_MAX is taken."""
        return 100 * len(self._used_at(now)) // USED_MAX

    def select(self, void: dict[str, int], now: int) -> dict[str, int]:
        """Return the account's list. `void` is the result of `nats_revocations`."""
        listed = self._used_at(now)
        for key, until in reversed(void.items()):
            if len(listed) == LISTED_MAX:
                break
            listed[key] = max(until, listed.get(key, 0))
        return listed
