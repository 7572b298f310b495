"""A far end for code that runs in a thread, because it also waits for the local disk. Closing the far end ends every wait."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Coroutine, Iterator
from concurrent.futures import Future
from typing import Any, TypeVar

from xtreemos.transfer.farend import FarEnd
from xtreemos.transfer.wire import Frame

_T = TypeVar("_T")


class BlockingFarEnd:
    """Made in the far end's event loop, and used in other threads. See `FarEnd` for the errors."""

    def __init__(self, far: FarEnd) -> None:
        self.far = far
        self._loop = asyncio.get_running_loop()

    def wait(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Run a coroutine in the event loop, and return its result."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def send(self, op: str, data: bytes = b"", /, **args: Any) -> Future[Frame]:
        """Send a request without waiting for its answer."""
        answer = self.wait(self.far.send(op, data, **args))
        return asyncio.run_coroutine_threadsafe(asyncio.wait_for(answer, None), self._loop)

    def call(self, op: str, data: bytes = b"", /, **args: Any) -> Frame:
        """Send a request and return its answer."""
        return self.wait(self.far.call(op, data, **args))

    def parts(self, op: str, /, **args: Any) -> Iterator[Frame]:
        """Yield the parts of a long answer. A caller that stops early must close the far end."""
        queue = asyncio.Queue[Frame](4)
        answer = self.wait(self.far.send(op, on_part=queue.put, **args))

        async def following() -> Frame | None:
            part = asyncio.ensure_future(queue.get())
            await asyncio.wait([part, answer], return_when=asyncio.FIRST_COMPLETED)
            if not part.cancel():
                return part.result()
            if not queue.empty():
                return queue.get_nowait()
            answer.result()
            return None

        while (frame := self.wait(following())) is not None:
            yield frame


@contextlib.contextmanager
def started(starting: Coroutine[Any, Any, FarEnd]) -> Iterator[BlockingFarEnd]:
    """Yield a far end to a command that has no event loop: one runs in another thread meanwhile."""

    async def start() -> BlockingFarEnd:
        return BlockingFarEnd(await starting)

    with asyncio.Runner() as runner:
        link, loop = runner.run(start()), runner.get_loop()
        thread = threading.Thread(target=loop.run_forever, name="far end", daemon=True)
        thread.start()
        try:
            yield link
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            runner.run(link.far.close())
