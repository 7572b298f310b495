"""Limits the average bandwidth of repair."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

LOOK_S: Final = 1.0
"""A waiting transfer notices a changed limit within this time."""


class Throttle:
    """A queue of transfers: each starts when the bytes of those before it are paid for. `rate` gives bytes a second, or 0 for no limit."""

    def __init__(
        self,
        rate: Callable[[], float],
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._rate, self._clock, self._sleep = rate, clock, sleep
        self._charged = self._paid = 0.0
        self._paid_s = clock()

    def charge(self, count: int) -> None:
        """Count bytes that were transferred; a negative count returns a part of an estimate."""
        self._pay()
        self._charged += count

    async def wait(self, estimate: int = 0) -> None:
        """Wait for the turn of a transfer, and charge its estimated size."""
        turn = self._charged
        self.charge(estimate)
        while (owed := min(turn, self._charged) - self._paid) >= 1 and (rate := self._rate()):
            await self._sleep(min(LOOK_S, owed / rate))
            self._pay()

    def _pay(self) -> None:
        now_s, rate = self._clock(), self._rate()
        self._paid = min(self._charged, self._paid + rate * (now_s - self._paid_s)) if rate else self._charged
        self._paid_s = now_s
