"""The two sides of a copy behind one interface: this machine, and a pool of far ends that replaces those that die."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, Protocol, TypeVar

from xtreemos.errors import XosError, errors_in
from xtreemos.remotefs.cp import reading, writing
from xtreemos.transfer.errors import FarEndLost
from xtreemos.transfer.farend import FarEnd
from xtreemos.transfer.wire import Frame

LOSSES_MAX: Final = 5
"""Of far ends during one request."""
Start = Callable[[str], Awaitable[FarEnd]]
"""Starts a far end on the named node, or for "" on any."""
OnPart = Callable[[Frame | None], None]
"""Receives the parts of a long answer, and None whenever the answer begins anew."""
_T = TypeVar("_T")


class Side(Protocol):
    """A machine that carries out the operations of `reading.py` and `writing.py`."""

    async def call(self, op: str, data: bytes = b"", /, *, on_part: OnPart | None = None, **args: Any) -> Frame: ...


class Here:
    """This machine."""

    async def call(self, op: str, data: bytes = b"", /, *, on_part: OnPart | None = None, **args: Any) -> Frame:
        """Carry out an operation in a thread."""
        answer = await asyncio.to_thread((reading.OPERATIONS | writing.OPERATIONS)[op], data, **args)
        if isinstance(answer, Frame):
            return answer
        assert on_part is not None
        while part := await asyncio.to_thread(next, answer, None):
            on_part(part)
        return Frame({})


class Streams:
    """Up to `count` far ends, each with one request at a time. They are started when requests wait; `close` ends them.

    All run on one node, because writers of one file on several nodes would take its lease from each other.
    """

    def __init__(self, start: Start, count: int) -> None:
        self.count = count
        self._start = start
        self._allowed = count
        self._all: list[FarEnd] = []
        self._busy: set[FarEnd] = set()
        self._starting: set[asyncio.Task[FarEnd]] = set()
        self._requests = 0
        self._failed_starts = 0
        self._failure: BaseException | None = None
        self._changed = asyncio.Event()

    async def call(self, op: str, data: bytes = b"", /, *, on_part: OnPart | None = None, **args: Any) -> Frame:
        """Have a far end carry out an operation; if the far end is lost, another one repeats it."""

        async def receive(part: Frame | None) -> None:
            if on_part:
                on_part(part)

        self._requests += 1
        try:
            for left in reversed(range(LOSSES_MAX)):
                far = await self._take()
                try:
                    await receive(None)
                    return await far.call(op, data, on_part=receive if on_part else None, **args)
                except FarEndLost:
                    if not left:
                        raise
                    await self._drop_idle()
                finally:
                    self._busy.remove(far)
                    self._changed.set()
        finally:
            self._requests -= 1
        raise AssertionError("the last loss is raised")

    async def _drop_idle(self) -> None:
        """After a loss, the idle far ends have probably died, too, and so has the node that the starting ones wait for."""
        self._allowed = self.count
        for task in self._starting if self._alive() else ():
            task.cancel()
        await asyncio.gather(*(far.close() for far in self._alive() if far not in self._busy))

    def _alive(self) -> list[FarEnd]:
        return [far for far in self._all if far.failure is None]

    async def _take(self) -> FarEnd:
        while self._failure is None:
            alive = self._alive()
            for far in alive:
                if far not in self._busy:
                    self._busy.add(far)
                    return far
            if len(alive) + len(self._starting) < (min(self._allowed, self._requests) if alive else 1):
                task = asyncio.ensure_future(self._start(alive[-1].node if alive else ""))
                self._starting.add(task)
                task.add_done_callback(self._started)
            self._changed.clear()
            await self._changed.wait()
        raise self._failure

    def _started(self, task: asyncio.Task[FarEnd]) -> None:
        self._starting.remove(task)
        self._changed.set()
        if task.cancelled():
            return
        if (error := task.exception()) is None:
            self._all.append(task.result())
            self._failed_starts = 0
        elif not isinstance(error, XosError) or not self._all:
            self._failure = error
        elif self._alive():  # the node takes no more jobs of this user
            self._allowed = len(self._alive())
        elif not self._starting:
            self._failed_starts += 1
            self._failure = error if self._failed_starts >= LOSSES_MAX else None

    async def close(self) -> None:
        """End all far ends."""
        for task in self._starting:
            task.cancel()
        if self._starting:
            await asyncio.wait(self._starting)
        await asyncio.gather(*(far.close() for far in self._all))


async def each(items: Iterable[_T], work: Callable[[_T], Awaitable[object]], count: int) -> None:
    """Work on `count` items at a time. The first error cancels the others and is raised."""
    rest = iter(items)

    async def worker() -> None:
        for item in rest:
            await work(item)

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(count):
                group.create_task(worker())
    except BaseExceptionGroup as errors:
        raise errors_in(errors)[0] from None
