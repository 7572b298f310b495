"""A foreground job in a copy, as its ghost sees it: it ends only when its results have been fetched."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from signal import SIGKILL
from typing import Any, Final

from xtreemos.aem.agent.ghost.ports import Ended, InputRefused, Line, Message, RawMode, Run, RunEvent
from xtreemos.aem.agent.runs.foreground.attachment import ENDING_SIGNALS
from xtreemos.errors import XosError
from xtreemos.transfer.farend import Say

log = logging.getLogger(__name__)

STAYS: Final = "xos: some results may still be in the grid; `xos copies --fetch` or the next run fetches them"


class CopiedRun:
    """Wraps a run; see aem/agent/ghost/ports.py, Run."""

    def __init__(
        self,
        run: Run,
        *,
        fetch: Callable[[Say, dict[str, Any]], Coroutine[Any, Any, None]],
        on_detach: Callable[[], None],
        on_attempt: Callable[[], Awaitable[None]],
        on_kill: Callable[[], Awaitable[None]],
        program_words: int = 0,
    ) -> None:
        self.token, self.reads_input = run.token, run.reads_input
        self.wants_tty = False  # it is raw only while the program runs, so that Ctrl-C can end the copying
        self.replay_bytes_max, self.program_words = run.replay_bytes_max, program_words
        self._run = run
        self._fetch = fetch
        self._on_detach = on_detach
        self._on_attempt = on_attempt
        self._on_kill = on_kill
        self._fetching: asyncio.Task[None] | None = None
        self._lines = asyncio.Queue[str | None]()
        self._exit: dict[str, Any] = {}
        self._next = deque[RunEvent]()
        self._was_raw = self._was_interrupted = False

    async def read(self) -> RunEvent:
        while not self._next:
            self._next.extend(await (self._of_job() if self._fetching is None else self._of_fetch(self._fetching)))
        return self._next.popleft()

    async def _of_job(self) -> list[RunEvent]:
        event = await self._run.read()
        if isinstance(event, Line):
            await self._on_attempt()
        if isinstance(event, Line) and self._run.wants_tty and not self._was_raw:
            self._was_raw = True
            return [RawMode(True), event]
        if not isinstance(event, Ended):
            return [event]
        if event.is_given_up:
            await self._note_kill()
            return [Message(STAYS), event]
        if self._was_interrupted and event.exit.get("code"):  # the program has caught the signal, which its node cannot know
            await self._note_kill()
        self._exit = event.exit
        self._fetching = asyncio.create_task(self._fetch(self._lines.put_nowait, event.exit), name=f"results of {self.token}")
        self._fetching.add_done_callback(lambda _task: self._lines.put_nowait(None))
        return [InputRefused(), RawMode(False)] if self._was_raw else []

    async def _note_kill(self) -> None:
        """The ghost may never see the job's end, so the next fetch must know that files may be unfinished."""
        try:
            await self._on_kill()
        except XosError as error:
            log.warning("the kill of job %s was not recorded with its copy: %s", self.token, error.line())

    async def _of_fetch(self, fetching: asyncio.Task[None]) -> list[RunEvent]:
        if (line := await self._lines.get()) is not None:
            return [Message(f"xos: {line}")]
        if self._was_raw and self._exit.get("signal"):  # only a raw ghost passes a typed Ctrl-C on to the script around it
            return [RawMode(True), *self._ending(fetching)]
        return self._ending(fetching)

    def _ending(self, fetched: asyncio.Task[None]) -> list[RunEvent]:
        if fetched.cancelled():
            return [Message(STAYS), Ended(self._exit)]
        try:
            fetched.result()
        except XosError as error:
            record = self._exit | {"code": error.exit_code} if self._exit.get("code") == 0 else self._exit
            return [Message(f"xos: {error.line()}"), Message(STAYS), Ended(record)]
        return [Ended(self._exit)]

    async def signal(self, number: int, *, group: bool = False) -> None:
        if self._fetching is None:
            self._was_interrupted |= number in ENDING_SIGNALS
            await self._run.signal(number, group=group)
            if number == SIGKILL:
                await self._note_kill()
        elif number in ENDING_SIGNALS and self._fetching.cancel():
            self._exit = {"code": None, "signal": number, "core": False}

    def input_kept(self, is_kept: bool) -> None:
        self._run.input_kept(is_kept)

    async def winsize(self, rows: int, cols: int) -> None:
        if self._fetching is None:
            await self._run.winsize(rows, cols)

    async def renice(self, nice: int) -> None:
        if self._fetching is None:
            await self._run.renice(nice)

    async def output_broken(self, stream: int) -> None:
        if self._fetching is None:
            await self._run.output_broken(stream)

    def detach(self) -> None:
        if self._fetching is not None:
            self._fetching.cancel()
        self._run.detach()
        self._on_detach()
