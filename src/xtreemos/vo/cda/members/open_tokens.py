"""The CDA's methods that list a VO's open tokens, and revoke one of them: invitations, resets, join tokens and robots' tokens.

The tokens of personal nodes and of clusters are not the administrators', and have methods of their own.
"""

from __future__ import annotations

from typing import Any

import msgspec

from xtreemos.errors import NotFound
from xtreemos.fabric.caller import Caller
from xtreemos.vo.cda.core import authentication, token_makers
from xtreemos.vo.cda.core.context import CdaContext, Method, kinds
from xtreemos.vo.cda.members.members import PAGE_MAX, is_awaited
from xtreemos.vo.cda.members.robots import RevokeParams, Robots
from xtreemos.vo.model import TokenRecord


class PageParams(msgspec.Struct, forbid_unknown_fields=True):
    """The tokens whose ids sort behind `after`."""

    after: str = ""


class IdParams(msgspec.Struct, forbid_unknown_fields=True):
    """A token by its id."""

    id: str


def _row(key: str, kind: str, user: str, token: TokenRecord | authentication.RobotToken) -> dict[str, Any]:
    return {
        "id": key,
        "kind": kind,
        "user": user,
        "made_by": token_makers.member_in(token.made_by) or token.made_by,
        "expires_at": token.expires_at,
        "uses_left": token.uses_left if isinstance(token, TokenRecord) else None,
    }


class OpenTokens:
    """The handlers; state is in the registry."""

    def __init__(self, desk: CdaContext) -> None:
        self._desk = desk

    def _kind_of(self, key: str, token: TokenRecord) -> str:
        """Return "" for an invitation that was replaced or withdrawn."""
        if token.kind == "join":
            return "core-join" if token.core else "transient-join" if token.transient_s else "join"
        user = self._desk.roster.records.get(token.user)
        if user is None or not is_awaited(user, key):
            return ""
        return "reset" if user.has_been_used else "invitation"

    async def _rows(self) -> list[dict[str, Any]]:
        """Return the unexpired tokens, sorted by id. A token without a maker's authority is among them until it is deleted."""
        desk = self._desk
        stored = await token_makers.unexpired(desk)
        await desk.roster.refresh()
        rows = [_row(key, kind, one.user, one) for key, one in stored.items() if (kind := self._kind_of(key, one))]
        rows += [_row(one.id, "robot", robot, one) for robot, one in await authentication.all_robot_tokens(desk)]
        return sorted((row for row in rows if desk.now() < row["expires_at"]), key=lambda row: str(row["id"]))

    async def tokens(self, _caller: Caller, params: PageParams) -> dict[str, Any]:
        """Answer `{tokens: [{id, kind, user, made_by, expires_at, uses_left}], more}`, sorted by id."""
        rows = [row for row in await self._rows() if row["id"] > params.after]
        return {"tokens": rows[:PAGE_MAX], "more": len(rows) > PAGE_MAX}

    async def revoke_token(self, caller: Caller, params: IdParams) -> dict[str, Any]:
        """Revoke one token; answers its row. A robot's sessions and jobs end with its token."""
        row = next((row for row in await self._rows() if row["id"] == params.id), None)
        if row is None:
            raise NotFound(f"VO {self._desk.vo} has no open token with this id", "see `xos vo token list`")
        if row["kind"] == "robot":
            await Robots(self._desk).revoke_robot_token(caller, RevokeParams(user=row["user"], id=params.id))
        else:
            await self._desk.registry.tokens.delete(params.id)
        return row


def _revoked(_params: IdParams, answer: dict[str, Any]) -> dict[str, str]:
    return {"subject": answer["user"] or answer["kind"], "token": answer["id"]}


def table(desk: CdaContext) -> dict[str, Method]:
    """Rows of the CDA's table."""
    tokens, admin = OpenTokens(desk), kinds("user", "local")
    return {
        "tokens": Method(admin, PageParams, tokens.tokens, admin=True, audited=False),
        "revoke_token": Method(admin, IdParams, tokens.revoke_token, admin=True, detail=_revoked),
    }
