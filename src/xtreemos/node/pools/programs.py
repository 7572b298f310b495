"""Runs a pool's start or stop program as root."""

from __future__ import annotations

import asyncio
import os
import signal
import tempfile
from pathlib import Path
from typing import Final

from xtreemos.aem.end_message import plain
from xtreemos.errors import UsageError, XosError
from xtreemos.foundation.clocks import span
from xtreemos.foundation.tools import SYSTEM_PATH, why_unusable

TAIL_BYTES: Final = 4096
LINE_CHARS_MAX: Final = 200


class ProgramFailed(XosError):
    """A pool's start or stop program has failed."""

    fault = "environment"
    code = "pool-program"


def checked(program: str) -> str:
    """Return the real path of a program. Raises UsageError unless it is executable, and only root can replace it."""
    if why := why_unusable(program):
        raise UsageError(f"{program} {why}", "a pool's programs run as root, and belong in /usr/local/sbin")
    return os.path.realpath(program)


async def run(program: str, machine: str, locks: Path, *, limit_s: float, token: str = "") -> None:
    """Run `program MACHINE` with the token on its standard input. The time limit also holds if this daemon dies.

    At the limit, the program's process group gets SIGKILL: a program that outlived SIGTERM could create its machine after the stop.

    The programs for one machine take turns by a file in the folder `locks`, also with those that an earlier daemon has left.

    Raises:
        ProgramFailed: with the program's last line, which lacks the token.
    """
    words = ["timeout", "--signal=KILL", f"{limit_s:g}", "flock", "--close", str(locks / machine)]
    try:
        locks.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryFile() as output:  # a process that the program leaves behind would keep a pipe open
            process = await asyncio.create_subprocess_exec(
                *words, checked(program), machine, stdin=asyncio.subprocess.PIPE, stdout=output, stderr=output, cwd="/",
                env={"PATH": SYSTEM_PATH, "HOME": str(Path.home()), "LANG": "C.UTF-8"}, start_new_session=True,
            )  # fmt: skip
            await process.communicate(f"{token}\n".encode() if token else b"")
            output.seek(max(0, output.seek(0, os.SEEK_END) - TAIL_BYTES - len(token)))
            said = output.read().decode(errors="replace")
    except (OSError, UsageError) as error:
        raise ProgramFailed(f"{program} cannot run: {error}") from error
    if process.returncode == -signal.SIGKILL:  # `timeout` is in the group that it kills
        raise ProgramFailed(f"{program} did not end within {span(limit_s)}")
    if process.returncode:
        last = (said.replace(token, "TOKEN") if token else said).strip().rpartition("\n")[2]
        raise ProgramFailed(f"{program} exited with {process.returncode}" + (f": {plain(last)[-LINE_CHARS_MAX:]}" if last else ""))
