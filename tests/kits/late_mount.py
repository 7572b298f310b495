"""`python -m kits.late_mount ...`: a mount that gets its answers 50 ms late.

The length of the file MOUNTPOINT.trips counts round trips: the longest chain of calls of which each began after the one before.
"""

from __future__ import annotations

import asyncio
import os
import sys

from xtreemos.fabric.rpc import ClientCall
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
    delay_answers(os.open(f"{sys.argv[1]}.trips", os.O_RDWR | os.O_CREAT))
    sys.exit(main(sys.argv[1:]))
