"""The CDA's method by which an administrator changes a member's personal data (`personal_data`)."""

from __future__ import annotations

from typing import Any

import msgspec

from xtreemos import names
from xtreemos.fabric.caller import Caller
from xtreemos.vo.cda.core.context import CdaContext, Method, kinds
from xtreemos.vo.cda.mail import texts
from xtreemos.vo.cda.mail.outbox import Outbox
from xtreemos.vo.cda.members import personal_data
from xtreemos.vo.errors import NoSuchMember
from xtreemos.vo.model import User


class PersonParams(msgspec.Struct, forbid_unknown_fields=True):
    """A member, and the details that change."""

    user: str
    person: personal_data.Details


async def _revoke_misdirected(desk: CdaContext, user: User) -> bool:
    """Revoke an open invitation that was mailed to the earlier address; return whether there was one."""
    token = await desk.registry.tokens.get(user.token) if user.token else None
    if token is None or not token.record.is_mailed:
        return False
    await desk.registry.tokens.delete(user.token)
    return True


def table(desk: CdaContext) -> dict[str, Method]:
    """Rows of the CDA's table."""

    async def set_person(caller: Caller, params: PersonParams) -> dict[str, Any]:
        """Change who a member is. Answers `{user, name, mail, number, origin, revoked}` and the flags of `member`. `revoked`: an invitation to the old address."""
        held = await desk.registry.users.get(names.check_user(params.user))
        if held is None or held.record.state == "removed":
            raise NoSuchMember(f"VO {desk.vo} has no user {params.user}", "see `xos vo members`")
        user, old = held.record, (await personal_data.read(desk, params.user)).mail
        is_moved = params.person.checked().get("mail", old).lower() != old.lower()
        revoked = is_moved and await _revoke_misdirected(desk, user)
        if is_moved and old and user.has_been_used:  # or a new address would hide the notice of a reset
            await Outbox(desk).add(user.name, texts.address_changed(desk.vo, user.name, by=str(caller), to=old))
        person = await personal_data.write(desk, user, params.person)
        return {"user": params.user, **personal_data.row_of(person), **personal_data.marks_of(user, person), "revoked": revoked}

    def field_names(params: PersonParams, _answer: Any) -> dict[str, str]:
        return {"set": ",".join(params.person.checked())}

    return {"set_person": Method(kinds("user", "local"), PersonParams, set_person, admin=True, detail=field_names)}
