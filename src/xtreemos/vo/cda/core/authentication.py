"""The authentication of a member for `cda.login` and `cda.renew`: by a password, a one-time ticket or a robot's token.

All three travel in the parameter `password`, so that agents, PAM and ssh need to know only one way of logging in. A text that is
neither a ticket nor a token of this VO is checked as a password, and counts as a guess.

Each account has one authentication method, which `User.password` shows: a hash, a hash behind `WITH_CODE`, or a marker that begins
with `!`. A core node of an earlier version can verify only a plain hash, so it refuses the other accounts and skips no check.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from xtreemos.fabric.caller import Caller
from xtreemos.fabric.errors import KeyExists
from xtreemos.vo.cda.core import overdue_end_dates, stored_secrets, token_makers, totp
from xtreemos.vo.cda.core.context import CdaContext
from xtreemos.vo.cda.core.passwords import WITH_CODE
from xtreemos.vo.cda.core.record_encryption import seal, unseal
from xtreemos.vo.errors import BadToken, Busy, CodeNeeded, FactorNeeded, LoginRefused, Replayed, Revoked
from xtreemos.vo.model import SESSION_S_MAX, SKEW_S, Record, User
from xtreemos.vo.pki.certificate_limits import Limits
from xtreemos.vo.pki.tokens import secret_hash
from xtreemos.vo.registry.store import RecordTable

WRONG: Final = "user name or password is wrong"
TICKET_S: Final = 60
LISTED_S: Final = 30 * 86400
"""A robot's expired token stays in the list for so long, so that a failing robot is told why."""
ROBOT: Final = "!robot"
"""`User.password` of a robot."""
_TICKET_PREFIX: Final = "xos-ticket."
_ROBOT_TOKEN: Final = re.compile(r"xos-robot\.([0-9a-f]{16})\.([0-9a-f]{64})")


class Ticket(Record, frozen=True, kw_only=True):
    """A core node's statement that `user` has just been authenticated. `account` is a digest of `User.password` at that time."""

    id: str
    user: str
    account: bytes
    expires_at: int
    issued_at: int


class Spent(Record, frozen=True, kw_only=True):
    """A ticket was used, key `spent.ID` in bucket `vo`. The key outlives the ticket on every core node's clock."""


class RobotToken(Record, frozen=True, kw_only=True):
    """A robot's token, key `robottoken.USER.ID` in bucket `vo`. Only the hash of its secret is stored."""

    id: str
    secret_sha256: bytes
    expires_at: int
    session_s: int
    note: str = ""
    limits: Limits | None = None
    made_by: str = ""
    """Empty in the tokens of release 0.5 and older."""


@dataclass(frozen=True, slots=True)
class Proof:
    """Who has been authenticated, and the longest session and the roles that this proof gives."""

    user: User
    roles: tuple[str, ...]
    session_s: int = SESSION_S_MAX
    limits: str = ""
    """See `Session.limits`."""


def account_digest(user: User) -> bytes:
    """Return a value that changes whenever the member's password or way of logging in does."""
    return hashlib.sha256(user.password.encode()).digest()


async def make_ticket(desk: CdaContext, user: User) -> str:
    """Return a ticket that opens or prolongs one session of `user`, unless the member's credentials are revoked before."""
    issued_at, expires_at = await desk.registry.first_valid("user", user.name, desk.now()), desk.now() + TICKET_S
    ticket = Ticket(id=desk.rng(16).hex(), user=user.name, account=account_digest(user), expires_at=expires_at, issued_at=issued_at)
    return _TICKET_PREFIX + seal(desk, "ticket", ticket)


async def spend(desk: CdaContext, ticket_id: str) -> bool:
    """Record the use of something that is valid for `TICKET_S`; tell whether this was the first use."""
    try:
        await desk.registry.private("spent", Spent).create(ticket_id, Spent(), ttl_s=2 * (TICKET_S + SKEW_S))
    except KeyExists:
        return False
    return True


def token_hash(secret: bytes, limits: Limits | None) -> bytes:
    """Return what is stored of a robot's token. A core node of release 0.3 would ignore the limits, so it must not recognise the token."""
    return secret_hash(secret if limits is None else b"limited|" + secret)


def robot_tokens(desk: CdaContext, user: str) -> RecordTable[RobotToken]:
    """Return the tokens of one robot by id. The caller has checked the name."""
    return desk.registry.private(f"robottoken.{user}", RobotToken)


async def all_robot_tokens(desk: CdaContext) -> list[tuple[str, RobotToken]]:
    """Return rows of (robot, token), expired tokens included."""
    await desk.roster.refresh()
    robots = [user.name for user in desk.roster.records.values() if user.password == ROBOT]
    return [(robot, token) for robot in robots for token in await robot_tokens(desk, robot).all()]


async def prove(desk: CdaContext, caller: Caller, name: str, secret: str) -> Proof:
    """Authenticate the active member `name`.

    Raises:
        LoginRefused, CodeNeeded, Replayed, Revoked, BadToken: the secret does not prove it. TooManyAttempts, Busy: nothing was checked.
    """
    held = await desk.registry.users.get(name)
    user = await overdue_end_dates.as_of_now(desk, held.record if held else User(name=name, state="invited"))
    proof = await _by_ticket(desk, user, secret) or await _by_token(desk, user, secret)
    proof = proof or await _by_password(desk, caller, user, secret)
    if user.state == "suspended":
        raise LoginRefused(f"{user.name} is suspended in VO {desk.vo}", "ask an administrator of the VO")
    if user.state != "active":
        raise LoginRefused(WRONG)
    return proof


async def prove_password(desk: CdaContext, caller: Caller, name: str, password: str) -> User:
    """As `prove`, for a change that only the owner of a password may make."""
    user = (await prove(desk, caller, name, password)).user
    if user.password.startswith("!"):
        raise LoginRefused(f"{name} does not log in with a password", "")
    return user


async def is_factor_required(desk: CdaContext, user: User) -> bool:
    """Tell whether the VO requires a second factor for this member's password. Robots and linked accounts have no password."""
    held = await desk.registry.settings.get("vo")
    whose = held.record.second_factor if held else ""
    return not user.password.startswith("!") and (whose == "all" or (whose == "admins" and "admin" in user.roles))


async def prove_for_session(desk: CdaContext, caller: Caller, name: str, secret: str) -> Proof:
    """As `prove`, to open or prolong a session. Raises FactorNeeded, too."""
    proof = await prove(desk, caller, name, secret)
    if not proof.user.password.startswith(WITH_CODE) and await is_factor_required(desk, proof.user):
        hint = f"set one up: `xos vo totp` while you are logged in, or else `xos login {name}@{desk.vo}` with release 0.6 or later"
        raise FactorNeeded(f"VO {desk.vo} requires a second factor, and {name} has none", hint)
    return proof


async def _by_ticket(desk: CdaContext, user: User, text: str) -> Proof | None:
    ticket = unseal(desk, "ticket", text.removeprefix(_TICKET_PREFIX), Ticket) if text.startswith(_TICKET_PREFIX) else None
    if ticket is None:
        return None
    if (ticket.user, ticket.account) != (user.name, account_digest(user)):
        raise Replayed("the ticket is for another account")
    if not desk.now() < ticket.expires_at <= desk.now() + TICKET_S + SKEW_S:
        raise Replayed("the ticket has expired")
    if not await spend(desk, ticket.id):
        raise Replayed("the ticket was used before")
    if user.state == "active" and await desk.registry.is_revoked(ticket.id, user.name, ticket.issued_at):
        raise Revoked("the account's credentials were revoked after the ticket was issued")
    return Proof(user, user.roles)


async def _by_token(desk: CdaContext, user: User, text: str) -> Proof | None:
    found = _ROBOT_TOKEN.fullmatch(text) if user.password == ROBOT else None
    held = await robot_tokens(desk, user.name).get(found[1]) if found else None
    if not found or held is None:
        return None
    limits = held.record.limits
    if not hmac.compare_digest(held.record.secret_sha256, token_hash(bytes.fromhex(found[2]), limits)):
        return None
    left_s, hint = held.record.expires_at - desk.now(), f"an administrator makes a new one: xos vo robot token {user.name}"
    if not await token_makers.still_administers(desk, held.record.made_by):
        raise BadToken(f"token {held.record.id} has ended, because its maker is no longer an administrator", hint)
    if left_s <= SKEW_S:  # an agent ends its session that much earlier
        raise BadToken(f"token {held.record.id} has expired", hint)
    return Proof(user, ("member",), min(left_s, held.record.session_s), limits.as_role() if limits else "")


async def _by_password(desk: CdaContext, caller: Caller, user: User, text: str) -> Proof:
    """The work is the same whether the user exists or not."""
    desk.user_attempts.begin(user.name, desk.clock())
    if caller.address:
        desk.address_attempts.begin(caller.address, desk.clock())
    needs_code = user.password.startswith(WITH_CODE)
    password, code = totp.split(text) if needs_code else (text, "")
    try:
        good = await desk.passwords.verify(user.password, password)
        if code and not good:  # the password itself may end like a code
            good, code = await desk.passwords.verify(user.password, text), ""
        if good and needs_code and not code:
            raise CodeNeeded(f"{user.name} also needs a one-time code", "type the password, a space and the code")
    except (Busy, CodeNeeded):  # no guess was wrong, so none counts
        desk.user_attempts.succeeded(user.name, clear=False)
        desk.address_attempts.succeeded(caller.address, clear=False)
        raise
    if not good or user.state in ("invited", "removed"):
        raise LoginRefused(
            WRONG,
            f"or you were not invited; passwords are set by `xos vo accept`; with your institute's account: xos login {desk.vo}",
        )
    if needs_code:
        await _spend_code(desk, user.name, code)
    desk.user_attempts.succeeded(user.name, clear=True)
    desk.address_attempts.succeeded(caller.address, clear=False)
    return Proof(user, user.roles)


async def _spend_code(desk: CdaContext, name: str, code: str) -> None:
    def decide(factor: totp.Factor | None) -> totp.Factor:
        if factor is None:
            raise LoginRefused(f"the second factor of {name} is missing", f"an administrator helps: xos vo invite {name} --again")
        counted = totp.attempt(replace(factor, secret=stored_secrets.key_of(desk, name, factor)), code, desk.now())
        return replace(counted, secret=factor.secret, sealed=factor.sealed)

    if (await stored_secrets.factors(desk).change(name, decide)).failures:
        raise LoginRefused("the one-time code is wrong, or was used before", "wait for the next code")
