"""Asks a member's personal nodes, which hear no query but that member's and are in no directory."""

from __future__ import annotations

import contextlib
import secrets
import time
from typing import Any, Final

from xtreemos.aem.discovery.attendance import Attendance
from xtreemos.aem.discovery.nodes import Candidate, plausible
from xtreemos.aem.scheduling import pilots
from xtreemos.fabric import subjects
from xtreemos.fabric.connection import Fabric
from xtreemos.fabric.roundtrip import UPLINK
from xtreemos.foundation.query import Query
from xtreemos.names import member_of

NAMED_EXTRA_S: Final = 4.0
"""How much longer a query waits for the node that it names. Other people's programs load such a machine, and its daemons have no priority."""


def full_nodes(found: list[Candidate]) -> list[Candidate]:
    """Leave out the personal nodes, which take no parts of parallel jobs and no reservations."""
    return [one for one in found if not member_of(one.node)]


async def ask_own(
    fabric: Fabric, message: bytes, asked: Query, *, wanted: int, wait_s: float, attendance: Attendance, named: str = ""
) -> list[dict[str, Any]]:
    """Return the candidates among the asker's personal nodes, as soon as `wanted` match or all have answered. Raises Unreachable.

    `named`: the node that the query names. If that is a login node and more than one are wanted, all its pilots come with it.
    """
    if not (member := fabric.settings.member):
        return []
    end_s, inbox = time.monotonic() + UPLINK.allow(wait_s), f"{fabric.settings.inbox}.g{secrets.token_hex(8)}"
    heard, found, count = set[str](), dict[str, dict[str, Any]](), 1
    listening = await fabric.listen(inbox)
    try:
        await fabric.publish(subjects.personal_query(member), message, reply=inbox)
        with contextlib.suppress(TimeoutError):
            while len(heard) < count and not _suffices(found, wanted, named):
                extra_s = NAMED_EXTRA_S if named and named not in heard else 0.0
                reply = await listening.next(max(0.0, end_s + extra_s - time.monotonic()))
                if reply is not None and reply.status == "503":  # none is connected
                    break
                answer = plausible(reply.data, asked) if reply is not None else None
                if answer is not None and member_of(node := answer.get("candidate", answer).get("node", "")) == member:
                    heard.add(node)
                    count = max(count, answer["members"])
                    found |= {node: answer["candidate"]} if "candidate" in answer else {}
    finally:
        await listening.close()
    attendance.note_asked(heard, ())
    return [one for node, one in found.items() if not named or wanted > 1 or node == named]


def _suffices(found: dict[str, dict[str, Any]], wanted: int, named: str) -> bool:
    if not named:
        return len(found) >= wanted
    return named in found and (wanted == 1 or pilots.STATE not in found[named].get("facts", ()))
