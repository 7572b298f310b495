"""Runs blocking work on the mounted volumes. A mount that hangs holds up neither other pages nor the console's exit."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final, TypeVar

from xtreemos.console.files import calls
from xtreemos.errors import Unreachable

THREADS_MAX: Final = 16
CALL_S: Final = 30.0
TREE_S: Final = 600.0
"""For work on a whole folder."""
T = TypeVar("T")


class Mount:
    """Bounded daemon threads. An executor would wait for its threads at exit."""

    def __init__(self) -> None:
        self._free = asyncio.Semaphore(THREADS_MAX)

    async def run(self, work: Callable[[], T], timeout_s: float = CALL_S) -> T:
        """Return the result of `work`, or raise its OSError as an XosError. Work that has begun outlives a timeout."""
        loop, result = asyncio.get_running_loop(), Future[T]()
        result.set_running_or_notify_cancel()

        def in_thread() -> None:
            try:
                result.set_result(calls.carry_out(work))
            except Exception as error:  # noqa: BLE001  # the caller gets it
                result.set_exception(error)
            with contextlib.suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(self._free.release)

        try:
            async with asyncio.timeout(timeout_s):
                await self._free.acquire()
                threading.Thread(target=in_thread, name="files", daemon=True).start()
                return await asyncio.wrap_future(result)
        except TimeoutError:
            raise Unreachable(calls.NO_ANSWER, "a change may be made all the same; see `xos fs osds`") from None
