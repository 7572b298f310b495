"""Holds the files that were replaced or removed in a copy, because a job may still have them open. Standard library only.

NAME        a hard link to the file; the name begins with the client's time of sending, in nanoseconds
NAME.note   a symbolic link whose text is `SIZE.MTIME/PATH`, as the file was when both sides agreed on it
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path


def _stamp(status: os.stat_result) -> str:
    return f"{status.st_size}.{status.st_mtime_ns}"


class ReplacedFiles:
    """The replaced files of the copy at `root`. All methods raise OSError."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.folder = root.with_name(".replaced")

    def hold(self, path: str, status: os.stat_result, sent_ns: int) -> None:
        """Give a file a second name, before it loses its first one."""
        held = self.folder / f"{sent_ns}-{os.urandom(8).hex()}"
        self.folder.mkdir(exist_ok=True)
        held.with_suffix(".note").symlink_to(f"{_stamp(status)}/{path}")
        with contextlib.suppress(FileNotFoundError):  # a job has just removed the file
            os.link(self._root / path, held)

    def changed(self) -> Iterator[tuple[Path, str]]:
        """Yield each held file to which a job has written since, with its former path."""
        for note in list(self.folder.glob("*.note")):
            stamp, _, path = os.readlink(note).partition("/")
            if (held := note.with_suffix("")).exists() and _stamp(held.stat()) != stamp:
                yield held, path

    def release(self, before_ns: int) -> None:
        """Remove the files that were replaced before a time at which no job used the copy."""
        for note in list(self.folder.glob("*.note")):
            if int(note.name.partition("-")[0]) < before_ns:
                note.with_suffix("").unlink(missing_ok=True)
                note.unlink()
