"""The CDA's methods for a member's standing `--on`: a query that every agent of the member adds to every job."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from xtreemos.fabric.caller import Caller
from xtreemos.foundation import attributes, query
from xtreemos.vo.desk import Desk, Method, kinds
from xtreemos.vo.errors import NotAllowed
from xtreemos.vo.model import StandingOn
from xtreemos.vo.sessions import NoParams


class StandingParams(msgspec.Struct, forbid_unknown_fields=True):
    """The query from now on; an empty one clears it."""

    where: Annotated[str, msgspec.Meta(max_length=1024)]


def table(desk: Desk) -> dict[str, Method]:
    """Rows of the CDA's table."""
    shelf = desk.registry.standing_on

    async def standing_on(caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer `{where}`, the caller's own standing `--on`; empty if there is none. Jobs may ask, too."""
        held = await shelf.get(caller.name)
        return {"where": held.record.where if held else ""}

    async def set_standing_on(caller: Caller, params: StandingParams) -> dict[str, Any]:
        """Set the standing `--on` of the calling log-in's user; answers `{where}`. Raises BadQuery, UnknownAttribute."""
        if caller.job:
            raise NotAllowed("a job cannot change its user's standing --on", "change it where you are logged in")
        where = params.where.strip()
        asked = query.parse(where)
        attributes.check_values(asked)
        for name in attributes.unknown(asked)[:1]:
            attributes.refuse_unknown(name, ())
        await shelf.put(caller.name, StandingOn(where=where))
        return {"where": where}

    return {
        "standing_on": Method(kinds("user"), NoParams, standing_on, audited=False),
        "set_standing_on": Method(kinds("user"), StandingParams, set_standing_on),
    }
