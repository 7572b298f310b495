"""Ties a token to the authority of the member who has made it.

Each use of a token checks its maker. That covers overdue end dates, a core node that died halfway through a suspension, and the
tokens of earlier releases. The tokens are also deleted, so that they do not return with their maker.
"""

from __future__ import annotations

from xtreemos.vo.cda.core import overdue_end_dates
from xtreemos.vo.cda.core.context import CdaContext
from xtreemos.vo.model import TokenRecord, User


def member_in(made_by: str) -> str:
    """Return the member whom a `str(Caller)` names; "" for root of a core node, and for an unknown maker."""
    return made_by.removeprefix("user ").partition("@")[0] if made_by.startswith("user ") else ""


async def _active(desk: CdaContext, name: str) -> User | None:
    held = await desk.registry.users.get(name)
    user = await overdue_end_dates.as_of_now(desk, held.record) if held else None
    return user if user is not None and user.state == "active" else None


async def still_administers(desk: CdaContext, made_by: str) -> bool:
    """Tell whether a token's maker is an active administrator, or no member at all."""
    if not (name := member_in(made_by)):
        return True
    user = await _active(desk, name)
    return user is not None and "admin" in user.roles


async def is_backed(desk: CdaContext, token: TokenRecord) -> bool:
    """Tell whether the maker of an invitation or a join token could still make it."""
    if await still_administers(desk, token.made_by):
        return True
    if not token.is_approval or await _active(desk, name := member_in(token.made_by)) is None:
        return False
    held = await desk.registry.managers.get(name)
    groups = held.record.groups if held else ()
    return token.group in groups if token.group else bool(groups)


async def unexpired(desk: CdaContext) -> dict[str, TokenRecord]:
    """Return the unexpired invitations and join tokens by id."""
    return {key: one.record for key, one in (await desk.registry.tokens.all_held()).items() if desk.now() < one.record.expires_at}


async def made_by_member(desk: CdaContext, name: str) -> dict[str, TokenRecord]:
    """Return a member's `unexpired` tokens. Suspending a class does not read all its invitations for each student."""
    await desk.tokens.refresh()
    if not desk.tokens.has_tag(maker := f"user {name}@{desk.vo}"):
        return {}
    return {key: one for key, one in (await unexpired(desk)).items() if one.made_by == maker}
