"""The CDA's methods by which a member adds, replaces or removes the second factor of their password."""

from __future__ import annotations

from typing import Any

import msgspec

from xtreemos import names
from xtreemos.errors import UsageError
from xtreemos.fabric.caller import Caller
from xtreemos.vo.cda.core import authentication, personal_grants, stored_secrets, totp
from xtreemos.vo.cda.core.context import CdaContext, Method, kinds
from xtreemos.vo.cda.core.passwords import WITH_CODE
from xtreemos.vo.cda.core.sessions import NoParams, Sessions
from xtreemos.vo.errors import LoginRefused, NotAllowed
from xtreemos.vo.model import User


class TotpParams(msgspec.Struct, forbid_unknown_fields=True):
    """`password` is as at a log-in. `code` shows that the member's app has the new `secret`; an empty secret removes the factor."""

    password: str
    secret: bytes = b""
    code: str = ""


class FirstFactorParams(msgspec.Struct, forbid_unknown_fields=True):
    """As `TotpParams`, for a member who cannot log in without a second factor."""

    user: str
    password: str
    secret: bytes
    code: str


async def _mark(desk: CdaContext, proven: User, *, needs_code: bool) -> User:
    def decide(user: User | None) -> User:
        if user is None or user.state != "active" or user.password != proven.password:
            raise LoginRefused("the account changed meanwhile", "log in again")
        return msgspec.structs.replace(user, password=WITH_CODE * needs_code + user.password.removeprefix(WITH_CODE))

    return await desk.registry.users.change(proven.name, decide)


async def _set(desk: CdaContext, proven: User, factor: totp.Factor, *, who: str, own: str = "") -> tuple[User, dict[str, Any]]:
    """Store a factor, and end the member's sessions except `own`; return the member and the answer's fields."""
    name = proven.name
    # The factor is written first and deleted last, so that a crash never leaves an account that needs a missing factor.
    factor = stored_secrets.stored_factor(desk, name, factor, seals=await stored_secrets.is_sealing(desk))
    await stored_secrets.factors(desk).put(name, factor)
    user = await _mark(desk, proven, needs_code=True)
    ended = await Sessions(desk).end_all(name, who, but=own)
    return user, {"ended": ended, **await personal_grants.end_of_other_logins(desk, name, who, own)}


def table(desk: CdaContext) -> dict[str, Method]:
    """Rows of the CDA's table."""

    async def set_totp(caller: Caller, params: TotpParams) -> dict[str, Any]:
        """Set or remove the caller's second factor. Setting one ends the member's other sessions; answers `{ended}`, their number."""
        factor = _confirmed(params, desk.now()) if params.secret else None
        proven = await authentication.prove_password(desk, caller, caller.name, params.password)
        if factor is not None:
            return (await _set(desk, proven, factor, who=str(caller), own=caller.sid))[1]
        if await authentication.is_factor_required(desk, proven):
            raise NotAllowed(f"VO {desk.vo} requires a second factor", "to replace yours: xos vo totp")
        await _mark(desk, proven, needs_code=False)
        await stored_secrets.factors(desk).delete(caller.name)
        return {"ended": 0}

    async def first_totp(caller: Caller, params: FirstFactorParams) -> dict[str, Any]:
        """Set the required factor of a member who has none and knows the password; answers as `set_totp`, and a `ticket` for the log-in."""
        factor = _confirmed(params, desk.now())
        proven = await authentication.prove_password(desk, caller, names.check_user(params.user), params.password)
        if proven.password.startswith(WITH_CODE) or not await authentication.is_factor_required(desk, proven):
            raise NotAllowed(f"{proven.name} can log in without a new second factor", "log in, and then type: xos vo totp")
        user, answer = await _set(desk, proven, factor, who=f"{proven.name} set up a second factor")
        return answer | {"ticket": await authentication.make_ticket(desk, user)}

    async def login_way(caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer `{way}`: how the caller logs in. It is `password`, `code` for a password with a second factor, or `other`."""
        held = await desk.registry.users.get(caller.name)
        if held is None or held.record.password.startswith("!"):
            return {"way": "other"}
        return {"way": "code" if held.record.password.startswith(WITH_CODE) else "password"}

    return {
        "set_totp": Method(kinds("user"), TotpParams, set_totp),
        "first_totp": Method(kinds("anonymous"), FirstFactorParams, first_totp),
        "login_way": Method(kinds("user"), NoParams, login_way, audited=False),
    }


def _confirmed(params: TotpParams | FirstFactorParams, now: int) -> totp.Factor:
    if len(params.secret) != totp.SECRET_BYTES:
        raise UsageError(f"the secret of a second factor has {totp.SECRET_BYTES} bytes", "")
    factor = totp.attempt(totp.Factor(secret=params.secret), params.code, now)
    if factor.failures:
        raise LoginRefused("the code does not belong to the new key; nothing was changed", "check the clock of your device")
    return factor
