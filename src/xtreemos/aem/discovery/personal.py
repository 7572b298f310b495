"""Asks a member's personal nodes, which hear no query but that member's and are in no directory."""

from __future__ import annotations

import asyncio
import secrets
from typing import Any

from xtreemos.aem.discovery.attendance import Attendance
from xtreemos.aem.discovery.lateness import Overdue, Tally
from xtreemos.aem.discovery.need import Need
from xtreemos.aem.discovery.nodes import Candidate, plausible
from xtreemos.aem.scheduling import pilots
from xtreemos.fabric import subjects
from xtreemos.fabric.connection import Fabric
from xtreemos.fabric.roundtrip import UPLINK
from xtreemos.foundation.query import Query
from xtreemos.names import member_of


def full_nodes(found: list[Candidate]) -> list[Candidate]:
    """Leave out the personal nodes, which take no parts of parallel jobs and no reservations."""
    return [one for one in found if not member_of(one.node)]


class OwnNodes:
    """One asker's personal nodes. No manager tells which are up, so those count as up that have answered before, or are named."""

    def __init__(self) -> None:
        self._up: set[str] = set()
        self._overdue = Overdue()

    async def ask(
        self,
        fabric: Fabric,
        message: bytes,
        asked: Query,
        *,
        wanted: int,
        wait_s: float,
        need: Need,
        attendance: Attendance,
        named: str = "",
    ) -> list[dict[str, Any]]:
        """Return the candidates as soon as `wanted` match or all have answered; late ones are awaited as in `nodes.gather`. Raises Unreachable.

        `named`: the node that the query names. If that is a login node and more than one are wanted, all its pilots come with it.
        """
        if not (member := fabric.settings.member):
            return []
        clock_s, tally = asyncio.get_running_loop().time, Tally(asked, need, self._overdue)
        tally.note_up({named} if member_of(named) == member else self._up)
        usual_s, inbox = clock_s() + UPLINK.allow(wait_s), f"{fabric.settings.inbox}.g{secrets.token_hex(8)}"
        heard, found, late_s = set[str](), dict[str, dict[str, Any]](), 0.0
        listening = await fabric.listen(inbox)
        try:
            await fabric.publish(subjects.personal_query(member), message, reply=inbox)
            while tally.missing_count and not _suffices(found, wanted, named):
                is_short = (named in found if named else len(found)) < need.enough_of(wanted)
                late_s = need.late_s if is_short and tally.is_waiting(clock_s(), for_overdue=False) else 0.0
                reply = await listening.next(max(0.0, usual_s + late_s - clock_s()))
                if reply is not None and reply.status == "503":  # none is connected
                    self._up.clear()
                    break
                answer = plausible(reply.data, asked) if reply is not None else None
                if answer is not None and member_of(node := answer.get("candidate", answer).get("node", "")) == member:
                    heard.add(node)
                    tally.note_answer(node, answer["members"])
                    found |= {node: answer["candidate"]} if "candidate" in answer else {}
        except TimeoutError:
            attendance.note_late(tally.late())
            if late_s:
                tally.note_timeout(clock_s())
                self._up.clear()
        finally:
            await listening.close()
        self._up = self._up | heard if tally.missing_count else heard
        attendance.note_asked(heard, ())
        return [one for node, one in found.items() if not named or wanted > 1 or node == named]


def _suffices(found: dict[str, dict[str, Any]], wanted: int, named: str) -> bool:
    if not named:
        return len(found) >= wanted
    return named in found and (wanted == 1 or pilots.STATE not in found[named].get("facts", ()))
