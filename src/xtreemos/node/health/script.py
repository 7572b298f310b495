"""Runs the owner's health script, and closes the node while it fails."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import signal
import subprocess
import time
from collections.abc import Callable
from typing import Final

from xtreemos.foundation.clocks import span
from xtreemos.foundation.tools import ending_with_us, why_unusable
from xtreemos.node.component import Component
from xtreemos.node.config import NodeConfig

log = logging.getLogger(__name__)

LOOK_S: Final = 2.0
"""A changed setting is noticed within this time."""
OUTPUT_BYTES_MAX: Final = 1 << 20
SAID_CHARS_MAX: Final = 120
NOT_RUN: Final = "its health script has not finished yet"
_ENVIRONMENT: Final = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}


def _first_line(output: bytes) -> str:
    line = output.decode(errors="replace").strip().partition("\n")[0]
    return "".join(filter(str.isprintable, line))[:SAID_CHARS_MAX]


class HealthScript(Component):
    """`changed` is called when the node opens or closes."""

    def __init__(self, settings: Callable[[], NodeConfig], changed: Callable[[], None]) -> None:
        self._settings = settings
        self._changed = changed
        self.trouble = NOT_RUN if settings().health_script else ""
        """Why the node takes no jobs; "" if it does. A restart of the daemon must not open a faulty node."""

    async def run(self) -> None:
        script, ran_s = "", -math.inf
        while True:
            config = self._settings()
            if config.health_script != script or time.monotonic() - ran_s >= config.health_every_s:
                script = config.health_script
                self._note(await self.check(script, config.health_timeout_s) if script else "")
                ran_s = time.monotonic()
            await asyncio.sleep(min(LOOK_S, config.health_every_s))

    def _note(self, trouble: str) -> None:
        if trouble != self.trouble:
            log.info("the node %s", f"takes no new jobs because {trouble}" if trouble else "is not closed by a health script")
            self.trouble = trouble
            self._changed()

    async def check(self, script: str, timeout_s: float) -> str:
        """Run a script once, and return the node's `trouble`. Cancellation kills the script."""
        if why := why_unusable(script):
            return f"its health script {why}"
        try:
            code, output = await self._execute(os.path.realpath(script), timeout_s)
        except OSError as error:
            return f"its health script cannot be started: {error.strerror}"
        if code is None:
            return _hangs(timeout_s)
        how = f"exit code {code}" if code > 0 else f"signal {-code}"
        return f"its health script fails: {_first_line(output) or how}" if code else ""

    async def _execute(self, script: str, timeout_s: float) -> tuple[int | None, bytes]:
        """Return the exit code, or None after the timeout, and the beginning of the standard output.

        The pipe is not asyncio's, whose `wait` would also wait for a process that the script has left behind.
        """
        loop, output, (ours, theirs) = asyncio.get_running_loop(), bytearray(), os.pipe()

        def read() -> None:
            with contextlib.suppress(BlockingIOError):
                if not (data := os.read(ours, 1 << 16)) or len(output) >= OUTPUT_BYTES_MAX:
                    loop.remove_reader(ours)  # a script that prints without end blocks, and so costs the daemon nothing
                output.extend(data)

        with contextlib.ExitStack() as stack:
            stack.callback(os.close, ours)
            with open(theirs, "wb", buffering=0) as pipe:
                process = await asyncio.create_subprocess_exec(
                    *ending_with_us("KILL"),
                    script,
                    stdin=subprocess.DEVNULL,
                    stdout=pipe,
                    stderr=subprocess.DEVNULL,
                    cwd="/",
                    env=_ENVIRONMENT,
                    start_new_session=True,
                )
            os.set_blocking(ours, False)
            loop.add_reader(ours, read)
            stack.callback(loop.remove_reader, ours)
            code = await self._wait(process, timeout_s)
            read()
            return code, bytes(output)

    async def _wait(self, process: asyncio.subprocess.Process, timeout_s: float) -> int | None:
        try:
            return await asyncio.wait_for(process.wait(), timeout_s)
        except TimeoutError:
            self._note(_hangs(timeout_s))
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        await process.wait()  # a script that hangs in the kernel outlives the signal, and must not be joined by further ones
        return None


def _hangs(timeout_s: float) -> str:
    return f"its health script has not ended within {span(timeout_s)}"
