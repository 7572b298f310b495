"""Lets a submission wait for core nodes, or for the heads of its own site, that are slow or down."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from xtreemos.aem.manager.client import IN_DOUBT_S_MAX, SubmitUnknown
from xtreemos.aem.manager.model import NoManager
from xtreemos.errors import Unreachable, XosError
from xtreemos.fabric.errors import CannotStore
from xtreemos.fabric.rpc import NoConnection
from xtreemos.foundation.clocks import span

T = TypeVar("T")

WAIT_S_MAX: Final = IN_DOUBT_S_MAX
RETRY_S: Final = 1.0


def _is_outage(error: XosError) -> bool:
    """Tell whether a service has not answered, and the job is certainly not stored. A full disk or queue is an answer."""
    if isinstance(error, SubmitUnknown):
        return error.definite and not isinstance(error.__cause__, CannotStore)
    if isinstance(error.__cause__, XosError) and not error.__cause__.retry:  # a refusal, which the registry's client has wrapped
        return False
    return error.code in (NoManager.code, NoConnection.code, Unreachable.code)


class OutageWait:
    """The wait that all steps of one submission share. `is_local` tells whether an outage is that of the session's own site."""

    def __init__(self, is_local: Callable[[], Awaitable[bool]], warn: Callable[[str], Awaitable[None]]) -> None:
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
                if is_over or not _is_outage(error) or not await self._is_local():
                    raise
                if self._end_s is None:
                    self._end_s = now_s + WAIT_S_MAX
                    why = "the grid does not answer" if isinstance(error, SubmitUnknown) else error.message
                    await self._warn(
                        f"{why}; waiting up to {span(WAIT_S_MAX)} (after Ctrl-C, see `xos ps` before you submit again)"
                    )
            await asyncio.sleep(RETRY_S)
