"""The client's side of one far end: pipelined requests over the standard streams of a child process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final

from xtreemos.errors import XosError
from xtreemos.transfer import wire
from xtreemos.transfer.errors import FarEndLost, FarEndMisbehaves, FarFailed
from xtreemos.transfer.wire import Frame

REQUESTS_MAX: Final = 4096
CLOSE_S: Final = 2.0
OnPart = Callable[[Frame], Awaitable[None]]
Say = Callable[[str], None]


class FarEnd:
    """A running far end. `launch.start` makes one, and its owner must `close` it. It never makes requests of the client."""

    def __init__(self, process: asyncio.subprocess.Process, say: Say, *, books_room: bool = False) -> None:
        assert process.stdin is not None
        self.process = process
        self.books_room = books_room
        self.home = self.node = ""
        self.failure: XosError | None = None
        """Why it takes no more requests."""
        self.last_line = ""
        self._stdin = process.stdin
        self._open: deque[tuple[asyncio.Future[Frame], OnPart | None]] = deque()
        self._room = asyncio.Semaphore(REQUESTS_MAX)
        self._remarks = asyncio.create_task(self._read_remarks(say), name="remarks of a far end")
        self._answers = asyncio.create_task(self._read_answers(), name="answers of a far end")

    async def greet(self, program: bytes) -> None:
        """Send the far end its program, and wait until that runs. Raises FarEndLost."""
        self._stdin.write(program)
        head = (await self.call("hello")).head
        self.home, self.node = wire.shown(head.get("home")), wire.shown(head.get("node"))

    async def send(self, op: str, data: bytes = b"", /, *, on_part: OnPart | None = None, **args: Any) -> asyncio.Future[Frame]:
        """Send a request, waiting only for room, and return the future of its answer: see `call`.

        `on_part` receives the parts of a long answer. No other answer is read meanwhile, so it must not wait for this far end.
        """
        frame = wire.encode({"op": op, "args": args}, data)
        await self._room.acquire()
        if self.failure is not None:
            self._room.release()
            raise self.failure
        answer: asyncio.Future[Frame] = asyncio.get_running_loop().create_future()
        answer.add_done_callback(lambda done: done.cancelled() or done.exception())  # a sender stops at its first failure
        self._open.append((answer, on_part))
        if not self._stdin.is_closing():
            with contextlib.suppress(ConnectionError):  # the reader of answers reports why the process has ended
                self._stdin.write(frame)
                await self._stdin.drain()
        return answer

    async def call(self, op: str, data: bytes = b"", /, *, on_part: OnPart | None = None, **args: Any) -> Frame:
        """Send a request and return its answer. Raises FarFailed, FarEndLost, FarEndMisbehaves, or the error of `on_part`."""
        return await (await self.send(op, data, on_part=on_part, **args))

    async def close(self) -> None:
        """End the job. Unanswered requests fail."""
        is_idle = not self._open and self.failure is None
        self._fail(FarEndLost("the far end was closed"))
        self._answers.cancel()
        self._stdin.close()
        try:
            await asyncio.wait([self._answers])
            if is_idle:
                await self._wait_ended()
        finally:
            if self.process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    # The agent ends the job of a killed ghost. `Process.kill` could reap it behind the back of asyncio.
                    os.kill(self.process.pid, signal.SIGKILL)
        await self._wait_ended()
        self._remarks.cancel()

    async def _wait_ended(self) -> None:
        assert self.process.stdout is not None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                while await self.process.stdout.read(1 << 20):
                    pass
                await self.process.wait()
                with contextlib.suppress(ConnectionError):  # or asyncio would print this error when the command ends
                    await asyncio.shield(self._stdin.wait_closed())

    def _fail(self, error: XosError) -> None:
        self.failure = self.failure or error
        while self._open:
            answer, _on_part = self._open.popleft()
            self._room.release()
            if not answer.done():
                answer.set_exception(self.failure)

    async def _read_remarks(self, say: Say) -> None:
        assert self.process.stderr is not None
        while text := await self.process.stderr.read(1 << 16):
            for line in text.decode(errors="replace").splitlines():
                self.last_line = wire.shown(line.removeprefix("xos: "), 1000)
                if "waiting" in line:
                    say(self.last_line)

    async def _read_answers(self) -> None:
        assert self.process.stdout is not None
        read = self.process.stdout.readexactly
        try:
            while True:
                head_bytes, data_bytes = wire.lengths(await read(wire.LENGTHS.size))
                kind, values = wire.answer_of(await read(head_bytes))
                await self._on_answer(kind, Frame(values, await read(data_bytes)))
        except (asyncio.IncompleteReadError, ConnectionError):
            await self._wait_ended()
            await asyncio.wait([self._remarks], timeout=CLOSE_S)
            self._fail(FarEndLost(f"the job that copies files has ended: {self.last_line or 'it gave no reason'}"))
        except FarEndMisbehaves as error:
            self._fail(error)

    async def _on_answer(self, kind: str, frame: Frame) -> None:
        if not self._open or (kind == "part" and self._open[0][1] is None):
            raise FarEndMisbehaves("the far end has sent an answer that nobody asked for")
        answer, on_part = self._open[0]
        if kind != "part":
            self._open.popleft()
            self._room.release()
        if answer.done():
            return
        if kind == "done":
            answer.set_result(frame)
        elif kind == "error":
            text, name = wire.shown(frame.head.get("text")), wire.shown(frame.head.get("errno", ""))
            hint = "see `xos fs volumes`; the copies in `xos copies` count, too" if name == "EDQUOT" else ""
            answer.set_exception(FarFailed(f"in the grid: {text}", hint, errno_name=name))
        elif on_part is not None:
            try:
                await on_part(frame)
            except Exception as error:  # noqa: BLE001  # the request's sender gets it
                if not answer.done():
                    answer.set_exception(error)
