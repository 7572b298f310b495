"""The context that all CDA methods share (`CdaContext`), and `Method`, the type of a row in the CDA's method table.

The context holds the keys, the registry and the clock. It also revokes credentials and publishes the VO's NATS accounts.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import msgspec

from xtreemos.fabric.caller import Caller, CallerKind
from xtreemos.fabric.errors import KeyExists, RevisionMismatch
from xtreemos.fabric.jwt import Claims
from xtreemos.vo.cda.core.passwords import Attempts, Passwords
from xtreemos.vo.errors import ProviderFailed, TooManyAttempts
from xtreemos.vo.model import (
    AWAY_TICKET_S,
    CREDENTIAL_S_MAX,
    FOR_EVER,
    ISSUES_MAX,
    JOB_S_MAX,
    NODE_CREDENTIAL_S,
    NODE_ISSUES_MAX,
    SKEW_S,
    Issue,
    PublicNode,
    Revocation,
    TopicLinks,
    User,
)
from xtreemos.vo.pki.authority_keys import IssuingKeys
from xtreemos.vo.pki.credentials import Issuer
from xtreemos.vo.pki.revocation import AccountList, nats_revocations, subject_key
from xtreemos.vo.pki.tokens import Token
from xtreemos.vo.pki.topic_permissions import account_key
from xtreemos.vo.registry.record_cache import RecordCache
from xtreemos.vo.registry.store import AccountState, Registry

ACCOUNT_FORM: Final = 4
"""Of the VO's NATS account: higher whenever `Account.mint` writes something new into all of them."""
USER_FREE_ATTEMPTS: Final = 10
ADDRESS_FREE_ATTEMPTS: Final = 50


class Account(Protocol):
    """How the VO's NATS account follows revocations; given by `node/`, which holds the operator's signing key."""

    def mint(self, revocations: Mapping[str, int], issued_at: int, *, guarded: bool) -> str:
        """Make the account JWT with these user keys void (key -> time)."""
        ...

    async def publish(self, jwt: str) -> None:
        """Bring it to the servers' resolvers; idempotent; raises Unreachable."""
        ...

    async def publish_topics(self, account: str, revocations: Mapping[str, int], issued_at: int, links: TopicLinks) -> None:
        """Bring the account of the VO's topics to the servers' resolvers, with these user keys void ("*": all); idempotent; raises Unreachable."""
        ...

    async def topics_of(self, vo: str) -> Claims | None:
        """Return the account of another VO's topics as the servers have it; None if they have none."""
        ...

    async def silent_beside(self, node: str) -> list[str]:
        """Name the core nodes that are silent, so that the fabric needs this one."""
        ...


Fetch = Callable[[str, Mapping[str, str], Mapping[str, str] | None], Awaitable[tuple[int, bytes]]]
"""(URL, headers, form to post or None) -> (HTTP status, body); given by `node/`, which decides what may be contacted."""
AskVo = Callable[[Token, str, Mapping[str, Any]], Awaitable[Any]]
"""(another VO's link, method of its CDA, parameters) -> the answer; given by `node/`, too."""
AskNode = Callable[[PublicNode, str, Mapping[str, Any]], Awaitable[Any]]
"""(a node of this VO, method, parameters) -> the answer."""


async def _not_yet(*_arguments: object) -> Any:
    raise ProviderFailed("this core node is starting", "try again")


@dataclass(frozen=True)
class Method:
    """One row of the table: who may call (`admin` among `roles` narrows users), what it takes, what does it.

    `audited` False is for what decides nothing; its refusals are still written.
    """

    kinds: frozenset[CallerKind]
    params: type[msgspec.Struct]
    run: Callable[[Caller, Any], Awaitable[Any]]
    admin: bool = False
    audited: bool = True
    detail: Callable[[Any, Any], Mapping[str, str]] | None = None
    """(parameters, answer) -> what the audit adds about a call that succeeded: `subject`, `set`. Never a secret."""


@dataclass
class CdaContext:
    """The state that all methods of one CDA instance share: keys, registry, clock and randomness."""

    registry: Registry
    keys: IssuingKeys
    clock: Callable[[], float]
    rng: Callable[[int], bytes]
    passwords: Passwords
    account: Account | None = None
    endpoints: tuple[str, ...] = ()
    node: str = ""
    """The core node on which this CDA runs."""
    fetch: Fetch = _not_yet
    ask_vo: AskVo = _not_yet
    ask_node: AskNode = _not_yet
    user_attempts: Attempts = field(default_factory=lambda: Attempts(free=USER_FREE_ATTEMPTS))
    address_attempts: Attempts = field(default_factory=lambda: Attempts(free=ADDRESS_FREE_ATTEMPTS))

    def __post_init__(self) -> None:
        self.vo = self.keys.secrets.vo
        self.issuer = Issuer(self.keys)
        self.roster = RecordCache(self.registry.users, self.clock, lambda user: user.groups if user.state != "removed" else ())
        """All users, tagged with their groups."""
        self.people = RecordCache(self.registry.people, self.clock)
        self.tokens = RecordCache(self.registry.tokens, self.clock, lambda token: (token.made_by,))
        """Invitations and join tokens, tagged with their makers. Expired ones may be among them."""
        self.mail_queued = asyncio.Event()
        self.end_dates = RecordCache(self.registry.end_dates, self.clock)
        self.budgets = RecordCache(self.registry.budgets, self.clock)
        self._revoked = RecordCache(self.registry.revoked, self.clock)
        self.account_list = AccountList()
        self._guard_shown: bool | None = None
        self._topics_shown: TopicLinks | None = None
        """What we have brought to the servers of the account of the topics. Before that they may have lost it, or never had it."""

    def take_keys(self, keys: IssuingKeys) -> None:
        """Issue by these from now on: the VO has a new document."""
        if keys.secrets.nats_roles != self.keys.secrets.nats_roles:
            self.account_list.forget_uses()
        self.keys, self.issuer = keys, Issuer(keys)

    def go_by(self, endpoints: list[str]) -> None:
        """Write these places of the VO's core nodes into tokens from now on."""
        self.endpoints = tuple(endpoints)

    def allow_all_attempts(self) -> None:
        """Let no wrong password delay a login. Where passwords cannot be guessed, a delay only lets others lock a member out."""
        self.user_attempts, self.address_attempts = Attempts(free=sys.maxsize), Attempts(free=sys.maxsize)

    def fetch_by(self, fetch: Fetch) -> None:
        """Reach identity providers by this function from now on."""
        self.fetch = fetch

    def ask_vos_by(self, ask: AskVo) -> None:
        """Reach trusted VOs by this function from now on."""
        self.ask_vo = ask

    def ask_nodes_by(self, ask: AskNode) -> None:
        """Reach the VO's nodes by this function from now on."""
        self.ask_node = ask

    def now(self) -> int:
        """Whole seconds since 1970."""
        return int(self.clock())

    def serial(self) -> int:
        """A fresh serial for certificates, 62 random bits, never 0."""
        return int.from_bytes(self.rng(8), "big") >> 2 | 1

    async def logged_in(self, caller: Caller) -> User | None:
        """Return the record of a calling user who is active and whose session still exists, by the registry itself."""
        held = await self.registry.users.get(caller.name)
        is_good = held is not None and held.record.state == "active" and await self.registry.sessions(caller.name).get(caller.sid)
        return held.record if held is not None and is_good else None

    async def administers(self, caller: Caller) -> bool:
        """Tell whether the caller of a method that is open to all members is root, or an administrator now."""
        if caller.kind == "local":
            return True
        user = await self.logged_in(caller) if caller.has_role("admin") else None
        return user is not None and "admin" in user.roles

    async def revoke(self, key: str, issues: tuple[Issue, ...], who: str, *, jobs: bool = False, tickets: bool = False) -> None:
        """Withdraw credentials by a registry key, and their NATS keys from the account; `jobs`: and what they signed for detached jobs.

        `tickets`: they are a login's, whose tickets may outlast them.
        """
        now = self.now()
        live = [issue for issue in issues if now < issue.expires_at]
        expired_at = max([now + SKEW_S, *(issue.expires_at for issue in live)])
        until = expired_at + max(jobs * JOB_S_MAX, tickets * AWAY_TICKET_S)
        await self.registry.revoke(
            key,
            Revocation(
                at=now,
                until=until,
                jobs=jobs,
                who=who,
                serials=tuple(sorted(issue.serial for issue in live)),
                nats_keys=tuple(sorted(issue.nats_key for issue in live)),
                keys_until=expired_at if tickets and not jobs else 0,  # expired keys need no room in the account
            ),
            now,
        )

    async def revoke_user(self, name: str, who: str, *, standing: bool) -> None:
        """Void all that a user was ever issued; with `standing` all that anybody will issue, until called without."""
        now = self.now()
        until = FOR_EVER if standing else now + CREDENTIAL_S_MAX + JOB_S_MAX + SKEW_S
        revocation = Revocation(at=now, until=until, standing=standing, who=who)
        await self.registry.revoke(subject_key("user", name), revocation, now)

    async def publish_account(self) -> None:
        """Make the accounts of the VO and of its topics say what the registry says, and publish them."""
        await self._publish_own(guarded=None)
        await self.publish_topics()

    async def republish_account(self) -> None:
        """As `publish_account`, unless the VO has a newer document: replaced issuing keys must not return into the account."""
        held = await self.registry.account.get("jwt")
        if held is None or held.record.version <= self.keys.trust.document.version:
            await self.publish_account()

    async def _listed_keys(self) -> dict[str, int]:
        await self._revoked.refresh()
        return self.account_list.select(nats_revocations(self._revoked.records.values(), self.now()), self.now())

    async def _publish_own(self, *, guarded: bool | None) -> None:
        """Decide the VO's account JWT and publish it. With `guarded` None the reply guard stays as it is.

        Two CDAs may do so at once: the JWT is decided by compare-and-set in the registry, and whoever published looks again
        whether his was the last; so the newest one is always published after every older one.
        """
        account, shelf = self.account, self.registry.account
        while account is not None:
            held = await shelf.get("jwt")  # before the revocations, so that an older list never replaces a newer one
            state = self._minted(account, await self._listed_keys(), held.record if held else None, guarded=guarded)
            try:
                if held is None or state != held.record:
                    await (shelf.replace("jwt", held, state) if held else shelf.create("jwt", state))
            except (KeyExists, RevisionMismatch):
                continue
            await account.publish(state.jwt)
            latest = await shelf.get("jwt")
            if latest and latest.record.jwt == state.jwt:
                self._guard_shown = state.guarded
                break

    def _minted(self, account: Account, void: dict[str, int], old: AccountState | None, *, guarded: bool | None) -> AccountState:
        if guarded is None:
            guarded = old is not None and old.guarded
        token, version = account.mint(void, self.now(), guarded=guarded), self.keys.trust.document.version
        return AccountState(jwt=token, revocations=void, version=version, form=ACCOUNT_FORM, guarded=guarded).unless_same(old)

    async def set_guard(self, *, is_on: bool | None) -> None:
        """Switch the fabric's reply guard; None keeps it as it is. A switch disconnects members and nodes, which return at once.

        Each CDA publishes a decision once, since the one that made it may have been killed before it told the servers.
        """
        held = await self.registry.account.get("jwt")
        state, version = held.record if held else None, self.keys.trust.document.version
        if self.account is None or (state and state.version > version):
            return  # our issuing keys may have been replaced, and must not return into the account
        if is_on not in (None, bool(state and state.guarded)):
            await self._publish_own(guarded=is_on)
        elif state and state.guarded != self._guard_shown:
            if state.version == version:
                await self.account.publish(state.jwt)  # not minted anew: the clock of a machine that has just started may be wrong
            if state.version != version or await self.registry.account.get("jwt") != held:
                await self._publish_own(guarded=None)
            self._guard_shown = state.guarded

    async def upgrade_account(self) -> None:
        """Publish the account if an earlier release has made it. Those whose permissions change are disconnected, and return at once."""
        held = await self.registry.account.get("jwt")
        if held is None or held.record.form < ACCOUNT_FORM or self._topics_shown is None:
            await self.publish_account()

    async def publish_topics(self) -> None:
        """Make the account of the VO's topics say what the registry says. Of two who do so at once the later one looks again, as above."""
        void: dict[str, int] | None = None
        links = TopicLinks()
        isolated = False
        while self.account is not None and (void, links, isolated) != (
            latest := (await self._void_for_topics(), await self.registry.topic_links(), await self.registry.is_isolated())
        ):
            void, links, isolated = latest
            in_force = msgspec.structs.replace(links, given=(), accepted=()) if isolated else links
            await self.account.publish_topics(account_key(self.keys.secrets).public, void, self.now(), in_force)
        self._topics_shown = links

    async def show_topics(self, links: TopicLinks | None = None) -> None:
        """See to it that the servers know the account of the topics; with `links`, that they know it at least as new as that."""
        if self._topics_shown is None:
            await self.publish_account()  # of a VO that an earlier version founded it says nothing of logs
        elif links is not None and links != self._topics_shown:
            await self.publish_topics()

    async def _void_for_topics(self) -> dict[str, int]:
        void_at = await self.registry.topics_void_at()
        return await self._listed_keys() | ({"*": void_at} if void_at else {})

    async def void_topics(self) -> None:
        """It was changed who may do what: everybody needs a new token for topics, and the links by old ones end."""
        await self.registry.void_topics(self.now())
        await (self.publish_account() if self._topics_shown is None else self.publish_topics())


def kinds(*names: CallerKind) -> frozenset[CallerKind]:
    """Write a row's callers; `anonymous` stands for everybody."""
    return frozenset(names)


def add_issue(issues: tuple[Issue, ...], new: Issue, now: int) -> tuple[Issue, ...]:
    """Note what was issued, forgetting what has expired; raises TooManyAttempts for a client renewing in a loop, or who logs in again and again."""
    live = tuple(issue for issue in issues if now < issue.expires_at)
    if len(live) >= ISSUES_MAX:
        raise TooManyAttempts(f"renewed {ISSUES_MAX} times within {CREDENTIAL_S_MAX // 3600} hours, which is the most", "what you have stays good; try again in some hours")
    return (*live, new)


def add_node_issue(issues: tuple[Issue, ...], new: Issue, now: int) -> tuple[Issue, ...]:
    """Do the same for a node, which also renews after each change of its attested values. A renewal that is due is never refused."""
    live = tuple(issue for issue in issues if now < issue.expires_at)
    if len(live) >= NODE_ISSUES_MAX and live[-1].expires_at - now > NODE_CREDENTIAL_S // 2:
        raise TooManyAttempts(
            f"the node has got {NODE_ISSUES_MAX} certificates within {NODE_CREDENTIAL_S // 86400} days, which is the most",
            "its certificate stays good, and is renewed when half of its time is over",
        )
    return (*live, new)
