"""Tells a metadata server what a returning client holds, in pieces whose size does not grow with the cache."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from xtreemos.errors import RemoteError
from xtreemos.fabric.rpc import NoSuchMethod, Peer
from xtreemos.xtreemfs import calls
from xtreemos.xtreemfs.protocol import CLAIMS_PIECE, Claims, Held

CLAIM_S: Final = 100e-6
"""For each claim, the server gets so much more time to open the session: it enters them all in one step."""


async def send_ahead(peer: Peer, held: tuple[Held, ...], prolong: Callable[[float], None]) -> tuple[Held, ...]:
    """Send claims ahead of `mrc.session`; return those that go with it. `prolong` gives the next step more time.

    Raises:
        RemoteError, Unreachable: as the calls.
    """
    rest = held
    if len(held) > CLAIMS_PIECE:
        try:
            for start in range(0, len(held), CLAIMS_PIECE):
                await peer.call("mrc.claims", calls.params(Claims(held[start : start + CLAIMS_PIECE], first=not start)))
                prolong(0.0)
            rest = ()
        except RemoteError as error:
            if error.code != NoSuchMethod.code:  # an older server takes all in one message
                raise
        prolong(len(held) * CLAIM_S)
    return rest
