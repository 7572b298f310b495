"""Runs the console's file work in jobs, for an account that has no mounted volumes, as on a laptop."""

from __future__ import annotations

import asyncio
import functools
import typing
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

import msgspec

from xtreemos.console.files import calls
from xtreemos.console.files.mount import CALL_S
from xtreemos.errors import RemoteError, Unreachable
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.transfer import launch
from xtreemos.transfer.errors import FarEndLost, FarEndMisbehaves
from xtreemos.transfer.farend import FarEnd
from xtreemos.transfer.wire import Frame

MODULES: Final = (
    *(f"xtreemos.console.files.{name}" for name in ("calls", "changing", "places", "reading", "sharing", "trees", "uploads")),
    *(f"xtreemos.xtreemfs.copying.{name}" for name in ("attributes", "copier", "entry", "part", "tally")),
    "xtreemos.xtreemfs.fuse.acl",
    "xtreemos.foundation.platform",
    "xtreemos.foundation.portable",
    "xtreemos.names",
)
JOBS_MAX: Final = 3
"""A far end answers one call at a time, and a call on a whole folder takes long."""
NETWORK_S: Final = 60.0
"""Added to each timeout, for the start of a job and a slow connection."""
RESULT_BYTES_MAX: Final = 64 << 20
T = TypeVar("T")


class _Failure(msgspec.Struct):
    code: str
    message: str
    hint: str
    exit_code: int


class FarMount:
    """Like `Mount`. Far ends start on demand, and end by themselves when they are idle."""

    def __init__(self, start: Callable[[tuple[str, ...]], Awaitable[FarEnd]]) -> None:
        self._start = start
        self._free = asyncio.Semaphore(JOBS_MAX)
        self._idle: list[tuple[FarEnd, float]] = []

    async def run(self, work: Callable[[], T], timeout_s: float = CALL_S) -> T:
        """Return the result of `work`, which is checked against its function's annotation. A call is never repeated."""
        assert isinstance(work, functools.partial)
        try:
            async with asyncio.timeout(timeout_s + NETWORK_S), self._free:
                far = await self._take()
                try:
                    data, has_failed = await _call(far, calls.request_for(work))
                except FarEndLost as error:
                    await far.close()
                    raise FarEndLost(error.message, "check whether your change was made, and if not, try again") from error
                except BaseException:
                    await far.close()
                    raise
                self._idle.append((far, boot_clock_s()))
        except TimeoutError:
            raise Unreachable(calls.NO_ANSWER, "a change may be made all the same; see `xos nodes`") from None
        kind = _Failure if has_failed else typing.get_type_hints(work.func)["return"]
        try:
            result = data if kind is bytes else msgspec.json.decode(data, type=kind)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise FarEndMisbehaves(f"the machine {far.node} has sent a malformed answer") from error
        if isinstance(result, _Failure):
            raise RemoteError(msgspec.structs.asdict(result))
        return typing.cast("T", result)

    async def _take(self) -> FarEnd:
        while self._idle:
            far, since_s = self._idle.pop()
            if far.failure is None and boot_clock_s() < since_s + launch.IDLE_S / 2:  # or it could end under the call
                return far
            await far.close()
        return await self._start(MODULES)

    async def close(self) -> None:
        """End the idle jobs."""
        await asyncio.gather(*(far.close() for far, _ in self._idle))


async def _call(far: FarEnd, request: Frame) -> tuple[bytes, bool]:
    data, has_failed = bytearray(), False

    async def take(part: Frame) -> None:
        nonlocal has_failed
        has_failed = bool(part.head.get("failed"))
        data.extend(part.data)
        if len(data) > RESULT_BYTES_MAX:
            raise FarEndMisbehaves(f"the machine {far.node} has sent an answer that is too long")

    await far.call("console", request.data, on_part=take, **request.head)
    return bytes(data), has_failed
