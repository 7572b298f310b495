"""One invocation of a command: the process that called `xos`, and the way to its standard output and error."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from typing import Final

import msgspec

from xtreemos.aem.agent.ghost.ports import Hello, Output, Owned, RunEvent
from xtreemos.aem.jobspec import Winsize
from xtreemos.errors import XosError, error_report
from xtreemos.foundation.terminal_text import safe_bytes
from xtreemos.foundation.util.argument_encoding import bytes_of

CHUNK_BYTES: Final = 32768
ERRORS_SHOWN: Final = 3


def error_output(error: XosError, hello: Hello) -> bytes:
    """Return the line that reports an error to the calling process."""
    return safe_bytes(bytes_of(error_report(error, hello.environment) + "\n"))


def indented_json(value: object) -> str:
    """Return `json.dumps(value, indent=1)`. That runs in Python, and takes five times as long for a long listing."""
    try:
        return msgspec.json.format(json.dumps(value), indent=1)
    except msgspec.DecodeError:  # an infinite number, or a byte that was not UTF-8
        return json.dumps(value, indent=1)


class Invocation:
    """The calling process, as a command sees it. Output goes to its ghost through `events`."""

    def __init__(self, events: asyncio.Queue[RunEvent], hello: Hello, stdin: Owned | None = None) -> None:
        self._events = events
        self.hello = hello
        self.stdin = stdin
        self.terminal = hello.isatty[1]
        self.interactive = hello.isatty[2]
        """Whether a person reads standard error. Scripts get no advice, and do not wait for any."""
        self.size = Winsize(hello.tty.rows, hello.tty.cols) if hello.tty else Winsize(24, 80)

    @property
    def width(self) -> int | None:
        """The column at which listings are cut; None if standard output is no terminal."""
        return self.size.cols if self.terminal else None

    def resize(self, size: Winsize) -> None:
        """Note the new size of the terminal."""
        self.size = size

    async def write(self, text: str | bytes, stream: int = 1) -> None:
        """Write to standard output, or to standard error (2). Text loses its control characters, and bytes stay exact."""
        data = safe_bytes(bytes_of(text)) if isinstance(text, str) else text
        for at in range(0, len(data), CHUNK_BYTES):
            await self._events.put(Output(stream, data[at : at + CHUNK_BYTES]))

    async def write_json(self, value: object) -> None:
        """Write the result of `--json`."""
        await self.write(indented_json(value) + "\n")

    async def warn(self, text: str) -> None:
        """Write one line to standard error."""
        await self._events.put(Output(2, safe_bytes(bytes_of(f"xos: {text}\n"))))

    async def fail(self, error: XosError) -> int:
        """Report an error, and return its exit code."""
        await self._events.put(Output(2, error_output(error, self.hello)))
        return error.exit_code

    async def fail_all(self, errors: Sequence[XosError]) -> int:
        """Report the first ERRORS_SHOWN errors. Return the exit code of the last one, or 0 if there is none."""
        for error in errors[:ERRORS_SHOWN]:
            await self.fail(error)
        return errors[-1].exit_code if errors else 0
