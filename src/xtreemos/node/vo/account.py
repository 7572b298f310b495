"""The NATS account of a VO, as a core node makes it with the operator's key and brings it to the fabric's servers.

`RevokedClients` enforces the revocations that an account does not list, at the core's fabric and at a site's.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, Never

from xtreemos.errors import XosError
from xtreemos.fabric import jwt, subjects
from xtreemos.fabric.nkeys import KeyPair
from xtreemos.fabric.sysaccount import SystemAccount
from xtreemos.node.config import node_of
from xtreemos.vo.model import CREDENTIAL_S_MAX, SKEW_S, TopicLinks
from xtreemos.vo.pki.authority_keys import GridSecrets
from xtreemos.vo.pki.credentials import LOGIN_TAG
from xtreemos.vo.pki.revocation import LISTED_MAX, AccountList
from xtreemos.vo.records import topic_links
from xtreemos.vo.records.document import Trust

log = logging.getLogger(__name__)

LIST_S: Final = 60.0
"""The servers' connections are also listed at this interval, because the event of a connection can be lost."""


class VoAccount:
    """The VO's NATS account as the operator's key makes it (vo.desk.Account)."""

    def __init__(self, trust: Callable[[], Trust], grid: GridSecrets, system: SystemAccount, copies: int) -> None:
        self._trust = trust
        self._copies = copies
        self._grid = grid
        self._system = system

    def mint(self, revocations: Mapping[str, int], issued_at: int, *, guarded: bool) -> str:
        """Make the account's JWT: roles as scoped keys, these user keys void."""
        return mint_vo_account(self._trust(), self._grid, revocations, issued_at, guarded=guarded)

    async def publish(self, token: str) -> None:
        """Bring it to the servers."""
        await self._system.push_account(token)

    async def publish_topics(self, account: str, revocations: Mapping[str, int], issued_at: int, links: TopicLinks) -> None:
        """Bring the account of the VO's topics to the servers. It stores nothing there; logs of groups are in the VO's own."""
        token = jwt.mint_account(
            KeyPair.from_seed(self._grid.signing_seed),
            account=account,
            name=f"{self._trust().vo} topics",
            now=issued_at,
            limits=topic_links.LIMITS,
            revocations=revocations,
            exports=topic_links.exports(links),
            imports=topic_links.imports(links, self._trust().document.nats_account),
            mappings=topic_links.MAPPINGS,
        )
        await self._system.push_account(token)

    async def topics_of(self, vo: str) -> jwt.Claims | None:
        """Return the account of another VO's topics as the servers have it; of a name that was used again, the newest."""
        found = [await self._system.account(key) for key in await self._system.accounts()]
        return max((one for one in found if one is not None and one.name == f"{vo} topics"), key=lambda one: one.issued_at, default=None)

    async def silent_beside(self, node: str) -> list[str]:
        """Name the core nodes that are silent, so that the fabric needs this one; none if it is silent itself."""
        peers = await self._system.peers() if self._copies > 1 else {}
        heard = {node_of(one.name): one.is_heard for one in peers.values()}
        return [name for name, is_heard in heard.items() if not is_heard] if heard.get(node) else []


def mint_vo_account(trust: Trust, grid: GridSecrets, revocations: Mapping[str, int], issued_at: int, *, guarded: bool) -> str:
    """Make a VO's account JWT, signed by the grid's operator."""
    document = trust.document
    scopes = [jwt.Scope(key, role, subjects.permissions(role, guarded=guarded)) for role, key in document.nats_roles.items()]
    return jwt.mint_account(
        KeyPair.from_seed(grid.signing_seed),
        account=document.nats_account,
        name=document.vo,
        now=issued_at,
        scopes=scopes,
        limits=jwt.AccountLimits(),
        revocations=revocations,
        exports=subjects.log_exports(),
        mappings=subjects.guard_mappings() if guarded else None,
    )


class _Client(NamedTuple):
    key: str
    issued_at: int
    expires_at: int
    is_login: bool


class RevokedClients:
    """Finds the clients of `accounts` whose tokens are revoked, notes their keys in `listed`, and sets `due`.

    The owner publishes the accounts whenever `due` is set, which disconnects those clients. The servers are watched only while the
    accounts cannot list every revoked key.
    """

    def __init__(self, system: SystemAccount, accounts: Sequence[str], listed: AccountList, due: asyncio.Event) -> None:
        self._system = system
        self._accounts = accounts
        self._listed = listed
        self._due = due
        self._void: dict[str, int] = {}
        self._logins_ended_at = 0
        self._is_needed = asyncio.Event()
        self._clients: dict[str, _Client] = {}
        """By their tokens. Those that have left since the last listing are still among them."""

    def update(self, void: dict[str, int], *, logins_ended_at: int = 0) -> None:
        """Take the present `nats_revocations`. The tokens of logins that are dated up to `logins_ended_at` are revoked, too."""
        self._void, self._logins_ended_at, now = void, logins_ended_at, int(time.time())
        if len(void) <= LISTED_MAX and now >= logins_ended_at + CREDENTIAL_S_MAX + SKEW_S:
            if self._is_needed.is_set():
                self._due.set()  # the published accounts may still omit keys
            self._is_needed.clear()
            return
        if not self._is_needed.is_set():
            self._is_needed.set()
            self._due.set()  # an earlier release has failed to publish so many keys
        listed = self._listed.select(void, now)
        for client in self._clients.values():
            if client.key not in listed and now < client.expires_at:
                self._judge(client)

    async def run(self) -> Never:
        """Watch the servers whenever that is needed, until cancelled."""
        while True:
            await self._is_needed.wait()
            try:
                await self._watch()
            except XosError as error:
                log.info("clients with revoked keys are not looked for yet: %s", error)
                await asyncio.sleep(1.0)

    async def _watch(self) -> None:
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self._clients.clear)
            for account in self._accounts:
                stack.push_async_callback((await self._system.hear_admitted(account, self._hear)).close)
            while self._is_needed.is_set():
                await self._list_clients()
                await asyncio.sleep(LIST_S)

    async def _list_clients(self) -> None:
        gone = set(self._clients)
        for account in self._accounts:
            for token in await self._system.connected(account):
                gone.discard(token)
                await self._hear(token)
                await asyncio.sleep(0)  # there may be thousands, and the daemon has other work
        for token in gone:
            del self._clients[token]

    async def _hear(self, token: str) -> None:
        if token not in self._clients:
            claims = jwt.admitted(token)
            self._clients[token] = _Client(claims.subject, claims.issued_at, claims.expires_at, LOGIN_TAG in claims.tags)
        self._judge(self._clients[token])

    def _judge(self, client: _Client) -> None:
        if client.key in self._void or (client.is_login and client.issued_at <= self._logins_ended_at):
            self._listed.note_use(client.key, self._void.get(client.key, client.expires_at))
            self._due.set()
