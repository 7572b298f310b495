"""Lets a submission, `xos run` inside a job, or the fetch of a job's results wait for core nodes or heads that are slow or down."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from xtreemos.aem.manager.client import IN_DOUBT_S_MAX, SubmitUnknown
from xtreemos.aem.recovery import failures
from xtreemos.errors import XosError
from xtreemos.fabric.errors import is_disk_full
from xtreemos.foundation.clocks import span

T = TypeVar("T")

WAIT_S_MAX: Final = IN_DOUBT_S_MAX
RETRY_S: Final = 1.0


def _is_outage(error: XosError) -> bool:
    """Tell whether a service has not answered, and the job is certainly not stored. A full disk or queue is an answer."""
    if isinstance(error, SubmitUnknown):
        return error.definite and not is_disk_full(error.__cause__)
    if isinstance(error.__cause__, XosError) and not error.__cause__.retry:  # a refusal, which the registry's client has wrapped
        return False
    return failures.is_silence(error)


class OutageWait:
    """The wait that all steps of one command share. With `is_local`, only an outage of the session's own site is waited out."""

    def __init__(
        self, is_local: Callable[[], Awaitable[bool]] | None, warn: Callable[[str], Awaitable[None]], limit_s: float = WAIT_S_MAX
    ) -> None:
        self._limit_s = limit_s
        self._is_local = is_local
        self._warn = warn
        self._end_s: float | None = None

    async def retry(self, step: Callable[[], Awaitable[T]]) -> T:
        """Return the result of a step that is safe to repeat. Raises its last error if the outage lasts too long."""
        while True:
            try:
                return await step()
            except XosError as error:
                now_s = asyncio.get_running_loop().time()
                is_over = self._end_s is not None and now_s >= self._end_s
                if is_over or not _is_outage(error) or (self._is_local is not None and not await self._is_local()):
                    raise
                if self._end_s is None:
                    self._end_s = now_s + self._limit_s
                    why = "the grid does not answer" if isinstance(error, SubmitUnknown) else error.message
                    advice = " (after Ctrl-C, see `xos ps` before you submit again)" if self._is_local else ""
                    await self._warn(f"{why}; waiting up to {span(self._limit_s)}{advice}")
            await asyncio.sleep(RETRY_S)
