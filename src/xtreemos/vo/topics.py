"""Tokens for the VO's topics: the CDA issues them, agents and nodes hold them for the programs of their users.

A token is for one member and one NATS key of a session's or node's credentials, so that revoking those voids it, too. When it is changed who may do
what (rules, groups, a suspension), *all* tokens of the VO become void at that moment: the servers drop every link within a second, and who still may
gets a new one. No holder of tokens need be trusted to do that.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final

import msgspec

from xtreemos import names
from xtreemos.errors import RemoteError, Unreachable
from xtreemos.fabric import jwt
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.link import Credentials
from xtreemos.fabric.nkeys import KeyKind, KeyPair
from xtreemos.vo.client import CdaClient, Issued
from xtreemos.vo.desk import Desk, Method, kinds
from xtreemos.vo.errors import NotAllowed, Revoked
from xtreemos.vo.model import CREDENTIAL_S_MAX, Issue, User
from xtreemos.vo.topicrights import OF_SIEVES, account_key, permissions

RENEW_AT: Final = 0.5
"""Part of a token's life after which new links get a new one."""


class NoTopics(Unreachable):
    """The VO has no topics yet: its core nodes are too old. Nothing was sent."""

    code = "no-topics"
    definite = True


class TopicsParams(msgspec.Struct, forbid_unknown_fields=True):
    """`key`: the NATS key of the caller's own credentials. `user`: whom a node wants it for; a user gets their own."""

    key: str
    user: str = ""


def table(desk: Desk) -> dict[str, Method]:
    """Rows of the CDA's table."""

    async def topics(caller: Caller, params: TopicsParams) -> dict[str, Any]:
        """Answer `{token, expires_at}`."""
        now = desk.now()
        user = await _active(desk, names.check_user(params.user) if caller.kind == "node" else caller.name)
        issue = next((one for one in await _issues(desk, caller) if one.nats_key == params.key and one.expires_at > now), None)
        if issue is None:
            raise Revoked("the key is none of these credentials")
        await desk.show_topics()
        issued_at = max(now, await desk.registry.topics_void_at() + 1)
        signer, expires_at = account_key(desk.keys.secrets), min(issue.expires_at, issued_at + CREDENTIAL_S_MAX)
        rights = await _rights(desk, user)
        token = jwt.mint_user(
            signer, account=signer.public, user=params.key, name=user.name, now=issued_at, expires_at=expires_at, permissions=rights
        )
        return {"token": token, "expires_at": expires_at}

    return {"topics": Method(kinds("user", "node"), TopicsParams, topics, audited=False)}


async def for_sieves(desk: Desk) -> Credentials:
    """Return what a core node shows for one link of its own that judges a reader's filter (`infra.sieves`)."""
    await desk.show_topics()
    issued_at = max(desk.now(), await desk.registry.topics_void_at() + 1)
    signer, key = account_key(desk.keys.secrets), KeyPair.generate(KeyKind.USER)
    expires_at = issued_at + CREDENTIAL_S_MAX
    token = jwt.mint_user(
        signer, account=signer.public, user=key.public, name="sieve", now=issued_at, expires_at=expires_at, permissions=OF_SIEVES
    )
    return Credentials(token, key)


async def _active(desk: Desk, name: str) -> User:
    held = await desk.registry.users.get(name)
    if held is None or held.record.state != "active":
        raise NotAllowed(f"{name} is no active member of VO {desk.vo}")
    return held.record


async def _issues(desk: Desk, caller: Caller) -> tuple[Issue, ...]:
    """Return what was issued to the calling session or node; none if it is over."""
    shelf = desk.registry.nodes if caller.kind == "node" else desk.registry.sessions(caller.name)
    held = await shelf.get(caller.name if caller.kind == "node" else caller.sid)
    return held.record.issues if held is not None else ()


async def _rights(desk: Desk, user: User) -> jwt.Permissions:
    held = await desk.registry.rules.get("vo")
    if held is None or not held.record.text.strip():
        return permissions((), lambda _word: True, lambda _word: True)
    from xtreemos.vo import policy  # Cedar costs 15 MB: a core node of a VO without rules needs none of it

    rules, hour = policy.load_vo(held.record.text), time.localtime(desk.clock())

    def judge(action: policy.Action) -> Callable[[str], bool]:
        def may(word: str) -> bool:
            request = policy.Request(
                user=user.name, vo=desk.vo, action=action, node="", roles=user.roles, groups=user.groups, core=True, topic=word,
                hour=hour.tm_hour, weekday=hour.tm_wday + 1,
            )  # fmt: skip
            return policy.decide(request, policy.no_rules("user"), rules, policy.no_rules("site")).allowed

        return may

    return permissions(rules.topics, judge("publish"), judge("listen"))


class TopicTokens:
    """The tokens that one agent or node holds, by user."""

    def __init__(self, cda: Callable[[], CdaClient], issued: Callable[[], Issued]) -> None:
        """`issued`: our own credentials of the VO, now."""
        self._cda = cda
        self._issued = issued
        self._held: dict[str, tuple[float, Credentials]] = {}
        """(when it is time for the next one, seconds since 1970; token and key)."""
        self._asking: dict[str, asyncio.Lock] = {}

    async def get(self, user: str, *, refused: str = "") -> Credentials:
        """Return what to show to the servers for `user`, "" for ourselves. `refused`: a token that they do not take any more.

        Raises:
            PermissionRefused: no member (any more). Unreachable, or what the CDA said.
        """
        async with self._asking.setdefault(user, asyncio.Lock()):
            due_at, held = self._held.get(user, (0.0, None))
            if held is not None and held.token != refused and time.time() < due_at:
                return held
            self._held.pop(user, None)
            key, asked_at = self._issued().keys.nats, time.time()
            answer = await self._ask({"key": key.public, "user": user})
            fresh = Credentials(str(answer["token"]), key)
            self._held[user] = (asked_at + (answer["expires_at"] - asked_at) * RENEW_AT, fresh)
            return fresh

    async def _ask(self, params: dict[str, str]) -> dict[str, Any]:
        """Ask core nodes until one knows of topics: a grid is upgraded machine by machine."""
        cda = self._cda()
        for _ in range(2 * len(cda.endpoints)):
            try:
                answer: dict[str, Any] = await cda.call("topics", params)
            except RemoteError as error:
                if error.code != "no-such-method":
                    raise
            else:
                return answer
        raise NoTopics(f"the core nodes of VO {cda.trust.vo} are of a version without topics", "have their operator update them")
