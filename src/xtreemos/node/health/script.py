"""Runs the owner's health script, and closes the node while it fails."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import math
import os
import signal
import stat
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from xtreemos.foundation.clocks import span
from xtreemos.foundation.tools import ending_with_us
from xtreemos.node.component import Component
from xtreemos.node.config import NodeConfig

log = logging.getLogger(__name__)

LOOK_S: Final = 2.0
"""A changed setting is noticed within this time."""
OUTPUT_BYTES_MAX: Final = 1 << 20
SAID_CHARS_MAX: Final = 120
LINKS_MAX: Final = 40
NOT_RUN: Final = "its health script has not finished yet"
_ENVIRONMENT: Final = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}


def why_unusable(script: str) -> str:
    """Return why the daemon does not run a file, as words that follow its name; "" if it does.

    The script has the daemon's privileges, so no other user may be able to change or replace it.
    """
    path = Path(script)
    if not path.is_absolute():
        return "is not named by an absolute path"
    try:
        real = path.resolve(strict=True)
        found = [one.lstat() for one in _hops(path)]
    except (OSError, RuntimeError, ValueError):
        return "does not exist, or cannot be reached"
    if not (real.is_file() and os.access(real, os.X_OK)):
        return "is no executable file"
    if any(one.st_uid not in (0, os.geteuid()) or _is_open_to_others(one.st_mode) for one in found):
        return "can be changed by other users, or lies below a directory that can"
    return ""


def _hops(path: Path) -> list[Path]:
    """Return every directory, symbolic link and file that the resolution of an absolute path passes. Raises OSError."""
    here, names, hops, links = Path("/"), list(path.parts), list[Path](), 0
    while names:
        name = names.pop(0)
        hops.append(step := here.parent if name == ".." else here / name)
        if not step.is_symlink():
            here = step
        elif (links := links + 1) > LINKS_MAX:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
        else:
            names[:0] = step.readlink().parts
    return hops


def _is_open_to_others(mode: int) -> bool:
    """In a directory with the sticky bit, others cannot replace an entry."""
    return bool(mode & 0o022) and not stat.S_ISLNK(mode) and not (stat.S_ISDIR(mode) and mode & stat.S_ISVTX)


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
