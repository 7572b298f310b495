"""Orders and questions to the NATS servers themselves, over a connection of the system account."""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any

from xtreemos.fabric.connection import Fabric, Subscription
from xtreemos.fabric.errors import ApiError, BadToken, NoResponders, Unreachable
from xtreemos.fabric.jwt import Claims, verify_account
from xtreemos.fabric.link import Message
from xtreemos.fabric.natsserver import check_safe
from xtreemos.fabric.store.replicas import Replica, Replicas, StreamId
from xtreemos.fabric.stream import api

SERVERS_MAX = 64
CONNECTIONS_PAGE = 256
NO_PEER = 10044  # the servers' own number
ELECTION_S = 10.0
HEARD_S = 3.0  # each server that runs is heard of every second


@dataclass(frozen=True, slots=True)
class ServerInfo:
    """One running server. `varz` is what it reports about itself."""

    name: str
    server_id: str
    version: str
    varz: dict[str, Any]


@dataclass(frozen=True, slots=True)
class RefusedClient:
    """A client that a server did not let in. `token` is the JWT that it showed, "" if none; nothing in it is proven."""

    server: str
    address: str
    token: str


@dataclass(frozen=True, slots=True)
class ServerPeer:
    """One of the servers that hold the streams together, running or not, and for how long it was not heard of."""

    name: str
    silent_s: float = 0.0

    @property
    def is_heard(self) -> bool:
        """Whether it runs, as far as is known."""
        return self.silent_s < HEARD_S


def can_spare(peers: Mapping[str, ServerPeer], peer: str) -> bool:
    """Tell whether the servers go on when one of them is struck off: most of the others must run. Pure."""
    others = [one.is_heard for known, one in peers.items() if known != peer]
    return 2 * sum(others) > len(others)


def _replica(server: str, stream: Mapping[str, Any]) -> Replica:
    state, leader = stream["state"], (stream.get("cluster") or {}).get("leader")
    return Replica(int(state["last_seq"]), int(state["messages"]), leads=leader == server)


class SystemAccount:
    """See the module. `fabric` is connected as a user of the system account; its owner closes it.

    `operator` are the grid's verified claims (jwt.verify_operator).
    """

    def __init__(self, fabric: Fabric, operator: Claims) -> None:
        self._fabric = fabric
        self._operator = operator

    async def close(self) -> None:
        """End the connection."""
        await self._fabric.close()

    async def servers(self, expected: int | None = None, deadline_s: float = 1.0) -> list[ServerInfo]:
        """List the servers that answer, sorted by name; returns at once when `expected` have."""
        answers = await self._fabric.gather("$SYS.REQ.SERVER.PING.VARZ", b"", expected or SERVERS_MAX, deadline_s)
        found: dict[str, ServerInfo] = {}
        for answer in answers:
            body = json.loads(answer)
            server, varz = body.get("server") or {}, body.get("data") or {}
            found[server.get("id", "")] = ServerInfo(server.get("name", ""), server.get("id", ""), server.get("ver", ""), varz)
        return sorted(found.values(), key=lambda server: server.name)

    async def health(self, expected: int) -> dict[str, str]:
        """Tell what ails the servers that answer, by name; "" if nothing does. Returns at once when `expected` have answered."""
        answers = [json.loads(one) for one in await self._fabric.gather("$SYS.REQ.SERVER.PING.HEALTHZ", b"", expected, HEARD_S)]
        return {one["server"]["name"]: str((one.get("data") or {}).get("error") or "") for one in answers}

    async def wait_servers(self, count: int, timeout_s: float = 20) -> list[ServerInfo]:
        """Wait until `count` servers answer; Unreachable otherwise."""
        deadline_s = time.monotonic() + timeout_s
        while True:
            found = await self.servers(count)
            if len(found) >= count:
                return found
            if time.monotonic() > deadline_s:
                raise Unreachable(f"only {len(found)} of {count} servers of the fabric answer", definite=True)
            await asyncio.sleep(0.1)  # servers find each other without telling us

    async def check_safe(self, expected: int) -> None:
        """Raise UnsafeServer if any server has unsafe settings; Unreachable if fewer than `expected` answer."""
        for server in await self.wait_servers(expected):
            check_safe(server.varz)

    async def push_account(self, token: str, *, copies: int = 1, timeout_s: float = 10) -> None:
        """Store (or replace) an account's JWT on the servers; revocations in it take effect at once.

        Waits until `copies` servers have stored it. BadToken if we or one of them refuse it: the servers store an account of a
        stranger without a word and refuse its users later [tried, 2.15.1], so it is checked here.
        """
        verify_account(token, operator=self._operator, now=time.time())
        await self._order("$SYS.REQ.CLAIMS.UPDATE", token, copies, timeout_s)

    async def delete_accounts(self, order: str) -> None:
        """Have the running servers forget the accounts in a `jwt.mint_deletion`, and disconnect their clients. Their streams stay."""
        await self._order("$SYS.REQ.CLAIMS.DELETE", order, 1, 10)

    async def purge_streams(self, account: str) -> None:
        """Delete all streams of an account, also of a deleted one."""
        await api(self._fabric, f"ACCOUNT.PURGE.{account}")

    async def _order(self, subject: str, token: str, copies: int, timeout_s: float) -> None:
        deadline_s = time.monotonic() + timeout_s
        while True:
            answers = [json.loads(one) for one in await self._fabric.gather(subject, token.encode(), copies, 2.0)]
            refused = next((one["error"] for one in answers if one.get("error")), None)
            if refused is not None:
                raise BadToken("server", f"a server of the fabric refused an account: {refused.get('description', refused)}")
            if len(answers) >= copies:
                return
            if time.monotonic() > deadline_s:
                raise Unreachable(f"only {len(answers)} of {copies} servers stored an account", definite=False)
            await asyncio.sleep(0.1)  # a server that is starting does not answer yet

    async def accounts(self) -> list[str]:
        """Public keys of the accounts one server knows."""
        body = json.loads(await self._fabric.request("$SYS.REQ.CLAIMS.LIST", b""))
        return [str(one) for one in body.get("data") or []]

    async def hear_refused(self, hear: Callable[[RefusedClient], Awaitable[None]]) -> Subscription:
        """Call `hear` for each client that a server refuses, over all reconnections; the servers do not say why."""

        async def handler(message: Message) -> None:
            body = json.loads(message.data)
            client = body["client"]
            await hear(RefusedClient(body["server"]["name"], client.get("host", ""), client.get("jwt", "")))

        return await self._fabric.subscribe("$SYS.SERVER.*.CLIENT.AUTH.ERR", handler)

    async def hear_admitted(self, account: str, hear: Callable[[str], Awaitable[None]]) -> Subscription:
        """Call `hear` with the token of each client that a server admits to an account."""

        async def handler(message: Message) -> None:
            if token := json.loads(message.data)["client"].get("jwt"):
                await hear(token)

        return await self._fabric.subscribe(f"$SYS.ACCOUNT.{account}.CONNECT", handler)

    async def connected(self, account: str) -> set[str]:
        """Return the tokens of an account's clients on the servers that answer."""
        tokens, offset = set[str](), 0
        while True:
            question = json.dumps({"auth": True, "acc": account, "offset": offset, "limit": CONNECTIONS_PAGE}).encode()
            answers = await self._fabric.gather("$SYS.REQ.SERVER.PING.CONNZ", question, self._fabric.cluster_size, HEARD_S)
            pages = [(json.loads(answer).get("data") or {}).get("connections") or [] for answer in answers]
            tokens.update(row["jwt"] for page in pages for row in page if row.get("jwt"))
            if all(len(page) < CONNECTIONS_PAGE for page in pages):
                return tokens
            offset += CONNECTIONS_PAGE

    async def peers(self) -> dict[str, ServerPeer]:
        """Return the servers that hold the streams together by their ids, who was heard of last first.

        Whom no server has seen since its start has no proper name. Waits while they choose a leader, who alone knows.
        """
        answer, deadline_s = None, time.monotonic() + ELECTION_S
        while answer is None:
            try:
                answer = await self._fabric.request("$SYS.REQ.SERVER.PING.JSZ", b'{"leader_only": true}', 1.0)
            except Unreachable:
                if time.monotonic() > deadline_s:
                    raise
                await asyncio.sleep(0.1)  # a leader does not tell that it is one
        group = json.loads(answer)["data"]["meta_cluster"]
        replicas = group.get("replicas") or []
        running: set[str] = set()
        if any(not one["active"] for one in replicas):  # a new leader has not heard of it yet, or it is dead: then that never changes
            running = {one.name for one in await self.servers(len(replicas) + 1, HEARD_S)}
        others = {}
        for one in replicas:
            silent_s = one["active"] / 1e9 if one["active"] or one["name"] in running else math.inf
            others[one["peer"]] = ServerPeer(one["name"], math.inf if one.get("offline") else silent_s)
        return {group["peer"]: ServerPeer(group["leader"]), **dict(sorted(others.items(), key=lambda row: row[1].silent_s))}

    async def held(self, account: str) -> dict[str, dict[str, int]]:
        """Tell up to which message each server has the streams of an account: sequences by stream, by server."""
        found = await self.replicas(account)
        return {stream.name: {server: one.last_seq for server, one in row.items()} for stream, row in found.items()}

    async def replicas(self, account: str = "") -> Replicas:
        """Return what each server that answers holds of the streams of an account, or of all accounts."""
        question = json.dumps({"account": account, "accounts": True, "streams": True}).encode()
        found: dict[StreamId, dict[str, Replica]] = {}
        servers = self._fabric.cluster_size  # with those that only relay, who answer first
        for answer in await self._fabric.gather("$SYS.REQ.SERVER.PING.JSZ", question, servers, HEARD_S):
            body = json.loads(answer)
            server = body["server"]["name"]
            for row in (body.get("data") or {}).get("account_details") or []:
                for stream in row.get("stream_detail") or []:
                    found.setdefault(StreamId(row["id"], stream["name"]), {})[server] = _replica(server, stream)
        return found

    async def strike_off(self, peer: str) -> None:
        """Have the servers count on one of them no more, for good; by its id."""
        try:
            await api(self._fabric, "SERVER.REMOVE", {"peer": "", "peer_id": peer})
        except ApiError as error:
            if error.err_code != NO_PEER:  # it is off already, by a call whose answer was lost
                raise

    async def account(self, account: str) -> Claims | None:
        """Return what the servers hold of an account, verified; None if they do not know it."""
        token = await self.lookup(account)
        return verify_account(token, operator=self._operator, now=time.time()) if token else None

    async def lookup(self, account: str) -> str | None:
        """JWT of an account as the servers have it, or None."""
        try:
            return (await self._fabric.request(f"$SYS.REQ.ACCOUNT.{account}.CLAIMS.LOOKUP", b"")).decode() or None
        except NoResponders:
            return None
