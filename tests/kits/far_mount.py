"""`python -m kits.far_mount ...`: a mount whose connections report a round trip of 50 ms.

Answers come that late only if the file MOUNTPOINT.trips exists. Its length then counts round trips:
the longest chain of calls of which each began after the one before.
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

from xtreemos.fabric.rpc import ClientCall, Peer
from xtreemos.xtreemfs.client.__main__ import main

TRIP_S = 0.05


def delay_answers(counter: int) -> None:
    result = ClientCall.result

    async def late(call: ClientCall) -> object:
        trips = os.fstat(counter).st_size + 1
        await asyncio.sleep(TRIP_S)
        answer = await result(call)
        os.ftruncate(counter, max(trips, os.fstat(counter).st_size))
        return answer

    ClientCall.result = late  # type: ignore[method-assign, assignment]


if __name__ == "__main__":
    Peer.trip_s = TRIP_S  # type: ignore[assignment, method-assign]  # a constant in place of the property
    if (trips_file := Path(f"{sys.argv[1]}.trips")).exists():
        delay_answers(os.open(trips_file, os.O_RDWR))
    sys.exit(main(sys.argv[1:]))
