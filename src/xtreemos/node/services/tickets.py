"""The check of the tickets that users' programs present to services."""

from __future__ import annotations

import time

from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.xtreemfs.ticket import Holder, chain_judge, verify_ticket


def holder_of(runtime: VoRuntime, ticket: bytes, node: str) -> Holder:
    """Return the holder of a ticket for `node`, by the VO's current trust and revocations. Raise if the ticket is not valid."""
    judge = chain_judge(lambda: runtime.issued.trust, runtime.revoked)
    return verify_ticket(ticket, vo=runtime.vo, node=node, now_s=time.time(), verify_chain=judge)
