"""Makes other people's text safe to print: control characters, which could steer a terminal, become question marks.

Commands need not call this module. Their text passes it in the agent's `Invocation` and messages, or in the streams of `filtered`.
Only the code that lays out rows also calls `safe_line`, because a newline in a cell would forge a row.
JSON is unaffected, since it has escaped these characters. The output of jobs is bytes, and does not pass here.
"""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Iterable, Iterator
from typing import Any, Final, TextIO, cast

# C0 without tab and newline, DEL and C1; Unicode's line breaks and overrides of direction; C1 as bytes that were not UTF-8.
# NUL stays: terminals ignore it, and `argument_encoding` needs it.
# `str.isprintable` would also refuse the joiners and spaces that names in many scripts need.
_CONTROLS: Final = r"[\x01-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\udc80-\udc9f]"


def safe_text(text: str) -> str:
    """Return text whose only control characters are tabs and newlines."""
    return text if text.isprintable() else re.sub(_CONTROLS, "?", text)


def safe_line(text: str) -> str:
    """Return `safe_text` that is one line."""
    return safe_text(text).replace("\n", "?")


def safe_lines(lines: Iterable[str]) -> str:
    """Join lines, each of which stays one line."""
    return safe_text("\n".join([line.replace("\n", "?") for line in lines]))


def safe_bytes(data: bytes) -> bytes:
    """Return `safe_text` of encoded text, which may have file names that are not UTF-8."""
    return safe_text(data.decode(errors="surrogateescape")).encode(errors="surrogateescape")


class _Filter:
    """A text stream that writes `safe_text` to another one."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream

    def write(self, text: str) -> int:
        return self.stream.write(safe_text(text))

    def writelines(self, lines: Iterable[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)


@contextlib.contextmanager
def filtered() -> Iterator[None]:
    """Filter all text that a command writes to `sys.stdout` and `sys.stderr`. A closed descriptor has None there."""
    out, err = (cast("TextIO", stream and _Filter(stream)) for stream in (sys.stdout, sys.stderr))
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        yield


def unfiltered(stream: TextIO) -> TextIO:
    """Return the stream behind a filter, for our own colours and progress bars."""
    return stream.stream if isinstance(stream, _Filter) else stream
