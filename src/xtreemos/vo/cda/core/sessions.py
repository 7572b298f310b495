"""CDA methods of a session's life: challenge, log-in, renewal, log-out, revocation.

Races that matter, and why they end well:
- Replay, or one challenge at two CDAs: a log-in *creates* `session.USER.SID` and the sid stands in the challenge; one of two fails.
  A renewal names the generation it replaces, and the session is changed by compare-and-set.
- Suspension during a log-in: suspending writes the user's state first and then revokes every session it finds. A log-in creates its
  session first and then reads the user again. Whichever came first, one of them sees the other.
- Revocation during a renewal: revoking writes the revocation first, then removes the session by compare-and-set; if a renewal came
  between, the revocation is widened by what that renewal issued.
"""

from __future__ import annotations

import contextlib
from typing import Any

import msgspec

from xtreemos import names
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.errors import KeyExists, RevisionMismatch
from xtreemos.vo.cda.core import authentication, job_credentials, overdue_end_dates, personal_grants, token_makers
from xtreemos.vo.cda.core.context import CdaContext, Method, add_issue, kinds
from xtreemos.vo.errors import LoginRefused, NoSuchMember, NotAllowed, Replayed, Revoked
from xtreemos.vo.model import (
    CHALLENGE_S,
    CREDENTIAL_S_MAX,
    Credentials,
    Issue,
    Proofs,
    PublicKeys,
    Session,
    User,
)
from xtreemos.vo.pki import expired_renewal, proof_of_possession
from xtreemos.vo.pki.credentials import check_proofs
from xtreemos.vo.pki.revocation import sid_key
from xtreemos.vo.registry.store import Held


class NoParams(msgspec.Struct, forbid_unknown_fields=True):
    """Takes nothing."""


class ChallengeParams(msgspec.Struct, forbid_unknown_fields=True):
    """`subject` is the user (login) or node name (join); renewals know it from the caller, or from `lapsed` (see that module)."""

    purpose: proof_of_possession.Purpose
    subject: str = ""
    lapsed: bytes = b""


class LoginParams(msgspec.Struct, forbid_unknown_fields=True):
    """`keys` and `proofs` as `SessionKeys.public()` and `.prove()`; `roles` narrows the session (None: all of the user's)."""

    user: str
    password: str
    challenge: str
    keys: PublicKeys
    proofs: Proofs
    roles: list[str] | None = None
    life_s: int = CREDENTIAL_S_MAX


class RenewParams(msgspec.Struct, forbid_unknown_fields=True):
    """Fresh keys, proven; the old session is proven by the connection. With the user's `password` its time begins anew."""

    challenge: str
    keys: PublicKeys
    proofs: Proofs
    password: str = ""


class LapsedParams(msgspec.Struct, forbid_unknown_fields=True):
    """As `RenewParams`; the session is proven by `lapsed`, a signature of its last key."""

    challenge: str
    keys: PublicKeys
    proofs: Proofs
    lapsed: bytes


class SidParams(msgspec.Struct, forbid_unknown_fields=True):
    """A session by its id."""

    sid: str


class Sessions:
    """The handlers; state is in the registry."""

    def __init__(self, desk: CdaContext) -> None:
        self.desk = desk

    async def challenge(self, caller: Caller, params: ChallengeParams) -> dict[str, Any]:
        """Answer `{challenge, sid, vo, expires_at, takes_release?}` for one later call of `purpose`."""
        subject, sid, generation = await self._challenge_facts(caller, params)
        now = self.desk.now()
        challenge = proof_of_possession.Challenge(
            purpose=params.purpose,
            vo=self.desk.vo,
            subject=subject,
            sid=sid,
            generation=generation,
            expires_at=now + CHALLENGE_S,
            nonce=self.desk.rng(16),
        )
        text = challenge.seal(self.desk.keys.secrets.challenge_key)
        answer = {"challenge": text, "sid": sid, "vo": self.desk.vo, "expires_at": challenge.expires_at}
        return answer | ({"takes_release": True} if params.purpose in ("join", "readmit") else {})

    async def _challenge_facts(self, caller: Caller, params: ChallengeParams) -> tuple[str, str, int]:
        """Subject, session id and generation that a challenge is bound to."""
        if params.purpose == "login":
            return names.check_user(params.subject), self.desk.rng(16).hex(), 0
        if params.purpose in ("join", "readmit"):
            return names.check_node(params.subject), self.desk.rng(16).hex(), 0
        if params.purpose == "renew" and params.lapsed:
            caller = expired_renewal.signer(params.lapsed, expired_renewal.FOR_CHALLENGE, self.desk.keys.trust, self.desk.now())
        if params.purpose == "renew" and caller.kind == "user":
            held = await self._own_session(caller)
            return caller.name, caller.sid, held.record.generation
        if params.purpose == "renew-node" and caller.kind == "node":
            node = await self.desk.registry.nodes.get(caller.name)
            if node is None:
                raise Revoked("this node is no longer in the VO")
            return caller.name, node.record.sid, node.record.generation
        raise NotAllowed(f"{caller} has nothing to renew", "log in first: `xos login USER@VO`")

    async def login(self, caller: Caller, params: LoginParams) -> dict[str, Any]:
        """Open a session; answers `{credentials, document}`."""
        desk, now = self.desk, self.desk.now()
        names.check_user(params.user)
        challenge = proof_of_possession.open_challenge(
            params.challenge,
            desk.keys.secrets.challenge_key,
            purpose="login",
            vo=desk.vo,
            subject=params.user,
            now=now,
        )
        check_proofs(params.keys, params.proofs, vo=desk.vo, sid=challenge.sid, challenge=params.challenge)
        now = await desk.registry.first_valid("user", params.user, now)  # before the user's record is read: a revocation after that voids this
        proof = await authentication.prove_for_session(desk, caller, params.user, params.password)
        user, session = proof.user, self._new_session(proof, challenge.sid, params, now)
        serial = desk.serial()
        session = _issued(msgspec.structs.replace(session, address=caller.address), serial, params.keys.nats, now)
        shelf = desk.registry.sessions(user.name)
        try:
            await shelf.create(session.sid, session, ttl_s=session.ends_at - now)
        except KeyExists as error:
            raise Replayed("challenge was used before", hint="try again") from error
        if await desk.registry.is_session_revoked(session.sid):  # the same message, sent again after the log-out
            await self.end(user.name, session.sid, str(caller))
            raise Replayed("challenge was used before", hint="try again")
        again = await desk.registry.users.get(user.name)
        if again is None or again.record.state != "active" or again.record.password != user.password:
            await self.end(user.name, session.sid, str(caller))
            raise LoginRefused(authentication.WRONG)
        if user.password.startswith("!") and await desk.registry.is_revoked(session.sid, user.name, now):  # see `revoke_all`
            await self.end(user.name, session.sid, str(caller))
            raise Revoked("the account's credentials were revoked during the log-in")
        return self._answer(desk.issuer.issue_user(session, params.keys, serial=serial, now=now))

    def _answer(self, credentials: Credentials) -> dict[str, Any]:
        return {"credentials": credentials.to_bytes(), "document": self.desk.keys.secrets.document}

    def _new_session(self, proof: authentication.Proof, sid: str, params: LoginParams, now: int) -> Session:
        user, roles = proof.user, tuple(sorted(proof.roles if params.roles is None else {*params.roles}))
        if not roles or not set(roles) <= set(proof.roles):
            raise NotAllowed(
                f"{user.name} does not have the roles {', '.join(roles)}", "leave the role away, or ask an administrator"
            )
        life_s = max(60, min(params.life_s, CREDENTIAL_S_MAX, proof.session_s))
        return Session(sid=sid, user=user.name, created_at=now, ends_at=now + proof.session_s, expires_at=now + life_s, roles=roles, limits=proof.limits)

    async def renew(self, caller: Caller, params: RenewParams) -> dict[str, Any]:
        """Give the session new credentials on new keys; answers as `login`. With a password it lasts as long, and has the roles, as after a log-in now."""
        return await self._renew(caller, params, is_lapsed=False)

    async def renew_lapsed(self, _caller: Caller, params: LapsedParams) -> dict[str, Any]:
        """As `renew`, for a session whose certificate has ended while its machine was away. The session's end stays as it is."""
        text = expired_renewal.for_renewal(params.challenge, params.keys)
        signer = expired_renewal.signer(params.lapsed, text, self.desk.keys.trust, self.desk.now())
        return await self._renew(signer, RenewParams(params.challenge, params.keys, params.proofs), is_lapsed=True)

    async def _renew(self, caller: Caller, params: RenewParams, *, is_lapsed: bool) -> dict[str, Any]:
        desk, now = self.desk, self.desk.now()
        key = desk.keys.secrets.challenge_key
        challenge = proof_of_possession.open_challenge(params.challenge, key, purpose="renew", vo=desk.vo, subject=caller.name, now=now)
        if challenge.sid != caller.sid:
            raise Replayed("challenge is of another session")
        check_proofs(params.keys, params.proofs, vo=desk.vo, sid=challenge.sid, challenge=params.challenge)
        proof = await authentication.prove_for_session(desk, caller, caller.name, params.password) if params.password else None
        held = await self._own_session(caller)
        if held.record.generation != challenge.generation:
            raise Replayed("challenge was used before", hint="try again")
        known = await desk.registry.users.get(caller.name)
        user = await overdue_end_dates.as_of_now(desk, known.record) if known else None
        if user is None or user.state != "active":
            raise Revoked(f"{caller.name} is no longer an active member", hint="ask an administrator of the VO")
        before = held.record
        now = max(now, before.created_at)  # the log-in may be dated ahead, to follow a revocation (`first_valid`)
        if proof is not None:
            before = msgspec.structs.replace(before, ends_at=now + proof.session_s, roles=proof.roles, limits=proof.limits)
        session, serial = self._renewed(before, user, now), desk.serial()
        session = _issued(session, serial, params.keys.nats, now)
        if is_lapsed:
            session = _keeping(session, before, caller.serial)
        try:
            await desk.registry.sessions(caller.name).replace(caller.sid, held, session, ttl_s=session.ends_at - now)
        except RevisionMismatch as error:
            raise Replayed("session changed meanwhile", hint="try again") from error
        return self._answer(desk.issuer.issue_user(session, params.keys, serial=serial, now=now))

    def _renewed(self, session: Session, user: User, now: int) -> Session:
        """The next generation, as long as the one before lived; roles only shrink within a session."""
        roles = tuple(sorted(set(session.roles) & set(user.roles)))
        if not roles:
            raise Revoked("none of the session's roles is left")
        return msgspec.structs.replace(
            session, expires_at=min(now + CREDENTIAL_S_MAX, session.ends_at), generation=session.generation + 1, roles=roles
        )

    async def _own_session(self, caller: Caller) -> Held[Session]:
        held = await self.desk.registry.sessions(caller.name).get(caller.sid)
        if held is None or self.desk.now() >= held.record.ends_at or held.record.created_at <= await self.desk.registry.logins_ended_at():
            raise Revoked("the session is over")
        if await self.desk.registry.is_revoked(caller.sid, caller.name, held.record.created_at):
            raise Revoked("the session was revoked")
        return held

    async def end(self, user: str, sid: str, who: str, *, jobs: bool = False) -> None:
        """Revoke one session, with `jobs` its detached jobs too, and remove it. Repeating it is harmless."""
        shelf, key = self.desk.registry.sessions(user), sid_key(sid)
        while True:
            held = await shelf.get(sid)
            await self.desk.revoke(key, held.record.issues if held else (), who, jobs=jobs, tickets=True)
            if held is None:
                break
            try:
                await shelf.delete(sid, held)
            except RevisionMismatch:
                continue
            break
        await job_credentials.end(self.desk, user, sid, who, jobs=jobs)
        if jobs:
            await personal_grants.end(self.desk, user, who, lambda grant: grant.login == sid)

    async def end_all(self, user: str, who: str, *, but: str = "") -> int:
        """End a member's sessions, except the one with the id `but`, and return their number. Detached jobs continue."""
        sids = [sid for sid in await self.desk.registry.sessions(user).names() if sid != but]
        for sid in sids:
            await self.end(user, sid, who)
        if sids:
            await self.desk.publish_account()
        return len(sids)

    async def revoke_all(self, user: str, who: str) -> None:
        """Revoke everything that was issued to a member so far, detached jobs included. A suspension stays in force.

        The member stays active, so a concurrent log-in looks for this revocation after it has created its session.
        """
        desk = self.desk
        if not await self._is_barred(user):
            await desk.revoke_user(user, who, standing=False)
        if await self._is_barred(user):  # also if the revocation above has replaced that of a concurrent suspension
            await desk.revoke_user(user, who, standing=True)
        await self.disconnect(user, who)

    async def disconnect(self, user: str, who: str) -> int:
        """After a member was revoked, end the sessions and tell the fabric of every key of the member's sessions and jobs.

        The member's open tokens end, too, and their number is returned.
        """
        desk = self.desk
        for sid in await desk.registry.sessions(user).names():
            await self.end(user, sid, who)
        await job_credentials.end_all(desk, user, who)
        await personal_grants.end(desk, user, who)
        await desk.registry.void_topics(desk.now())  # nodes have tokens for this user, by keys of their own
        revoked = await self.revoke_tokens_of(user, who)
        await desk.publish_account()
        return revoked

    async def revoke_tokens_of(self, maker: str, who: str) -> int:
        """End the open tokens that a member has made, and return their number.

        The maker may be logged in with a robot's token, so that robot's sessions end. Its detached jobs continue.
        """
        desk, now = self.desk, self.desk.now()
        keys = list(await token_makers.made_by_member(desk, maker))
        for key in keys:
            await desk.registry.tokens.delete(key)
        for robot, token in await authentication.all_robot_tokens(desk):
            if token_makers.member_in(token.made_by) == maker and now < token.expires_at:
                await self.end_all(robot, who)  # first, so that repeating an interrupted call completes it
                await self._expire(robot, token.id)
                await self.end_all(robot, who)  # those that were opened meanwhile
                keys.append(token.id)
        return len(keys)

    async def _expire(self, robot: str, key: str) -> None:
        shelf = authentication.robot_tokens(self.desk, robot)
        if held := await shelf.get(key):
            expired = msgspec.structs.replace(held.record, expires_at=self.desk.now())
            with contextlib.suppress(RevisionMismatch):  # every other change of the record also ends the token
                await shelf.replace(key, held, expired, authentication.LISTED_S)

    async def _is_barred(self, user: str) -> bool:
        held = await self.desk.registry.users.get(user)
        return held is not None and held.record.state in ("suspended", "removed")

    async def logout(self, caller: Caller, _params: NoParams) -> dict[str, Any]:
        """End the caller's own session everywhere; answers `{sid}`."""
        await self.end(caller.name, caller.sid, str(caller))
        await self.desk.publish_account()
        return {"sid": caller.sid}

    async def whoami(self, caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer `{vo, user, sid, roles, created_at, expires_at, ends_at}` of the caller's session."""
        session = (await self._own_session(caller)).record
        return {
            "vo": self.desk.vo,
            "user": session.user,
            "sid": session.sid,
            "roles": list(session.roles),
            "created_at": session.created_at,
            "expires_at": session.expires_at,
            "ends_at": session.ends_at,
        }

    async def sessions(self, caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer `{sessions: [{sid, created_at, expires_at, ends_at, roles, address}]}` of the calling user."""
        found = await self.desk.registry.sessions(caller.name).all()
        fields = ("sid", "created_at", "expires_at", "ends_at", "roles", "address")
        return {"sessions": [{name: getattr(session, name) for name in fields} for session in found]}

    async def revoke_session(self, caller: Caller, params: SidParams) -> dict[str, Any]:
        """End a session: one's own, or as administrator anybody's. Its keys may be stolen, so what it signed for detached jobs is void, too."""
        owner = await self.desk.registry.session_owner(params.sid)
        may_any = caller.kind == "local" or caller.has_role("admin")
        if owner is None or (owner != caller.name and not may_any):
            raise NoSuchMember(f"you have no session {params.sid}", "see `xos whoami`")
        await self.end(owner, params.sid, str(caller), jobs=True)
        await self.desk.publish_account()
        return {"sid": params.sid, "user": owner}


def _issued(session: Session, serial: int, nats_key: str, now: int) -> Session:
    issue = Issue(serial=serial, nats_key=nats_key, expires_at=session.expires_at)
    return msgspec.structs.replace(session, issues=add_issue(session.issues, issue, now))


def _keeping(session: Session, before: Session, serial: int) -> Session:
    """Keep the lapsed credentials on record until the next renewal, since this one's answer may be lost. Raises Revoked if they are not."""
    shown = next((issue for issue in before.issues if issue.serial == serial), None)
    if shown is None:
        raise Revoked("the session has been renewed with other keys since")
    return session if shown in session.issues else msgspec.structs.replace(session, issues=(shown, *session.issues))


def _whose(_params: LapsedParams, answer: dict[str, Any]) -> dict[str, str]:
    made = Credentials.from_bytes(answer["credentials"])
    return {"subject": made.name, "sid": made.sid}


def table(desk: CdaContext) -> dict[str, Method]:
    """Rows of the CDA's table."""
    sessions = Sessions(desk)
    anybody, user = kinds("anonymous"), kinds("user")
    return {
        "challenge": Method(anybody, ChallengeParams, sessions.challenge, audited=False),
        "login": Method(anybody, LoginParams, sessions.login),
        "renew": Method(user, RenewParams, sessions.renew),
        "renew_lapsed": Method(anybody, LapsedParams, sessions.renew_lapsed, detail=_whose),
        "logout": Method(user, NoParams, sessions.logout),
        "whoami": Method(user, NoParams, sessions.whoami, audited=False),
        "sessions": Method(user, NoParams, sessions.sessions, audited=False),
        "revoke_session": Method(kinds("user", "local"), SidParams, sessions.revoke_session),
    }
