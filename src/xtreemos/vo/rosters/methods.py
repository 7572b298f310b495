"""The CDA's method that previews the import of a roster."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from xtreemos.fabric.caller import Caller
from xtreemos.vo import people
from xtreemos.vo.closing import check_open
from xtreemos.vo.desk import Desk, Method, kinds
from xtreemos.vo.mail.outbox import Outbox
from xtreemos.vo.members import Members
from xtreemos.vo.rosters.matching import steps_for
from xtreemos.vo.rosters.model import ROWS_MAX, Plan, Row


class RosterParams(msgspec.Struct, forbid_unknown_fields=True):
    """The rows of a roster, and the group that all of them enter."""

    rows: Annotated[list[Row], msgspec.Meta(max_length=ROWS_MAX)]
    group: str = ""


def table(desk: Desk) -> dict[str, Method]:
    """Rows of the CDA's table."""

    async def plan_roster(_caller: Caller, params: RosterParams) -> Any:
        """Answer `{steps: [{row, action, user, why}], notes}`: what an import would do. Nothing changes."""
        await check_open(desk)
        await Members(desk).usable_groups([params.group] if params.group else [])
        steps, settings = steps_for(params.rows, await people.everybody(desk), params.group), await Outbox(desk).settings()
        if not settings.server:
            note = "the VO has no mail server, so you hand out the invitations yourself"
        elif not any(row.mail for row in params.rows):
            note = "the file has no mail addresses, so you hand out the invitations yourself"
        elif not settings.console:
            note = "the invitations are mailed without a link for browsers, because the mail settings name no console"
        else:
            note = f"the invitations are mailed, with a link to {settings.console}"
        return msgspec.to_builtins(Plan(steps, [note] if any(step.action == "invite" for step in steps) else []))

    return {"plan_roster": Method(kinds("user", "local"), RosterParams, plan_roster, admin=True, audited=False)}
