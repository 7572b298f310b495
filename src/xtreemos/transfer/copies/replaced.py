"""Holds the files that were replaced or removed in a copy, because a job may still have them open. Standard library only.

NAME        a hard link to the file; the name begins with the client's time of sending, in nanoseconds
NAME.note   a symbolic link whose text is `SIZE.MTIME/PATH`, as the file was when both sides agreed on it
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from xtreemos.transfer import databases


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

    def changed(self) -> list[tuple[dict[str, Path], str]]:
        """Return each held file to which a job has written since, as a database: its members by suffix, and its former path."""
        groups: dict[tuple[str, str], dict[str, Path]] = {}
        written = set()
        for note in list(self.folder.glob("*.note")):
            stamp, _, path = os.readlink(note).partition("/")
            if (held := note.with_suffix("")).exists():
                key = note.name.partition("-")[0], (main := databases.main_of(path))
                groups.setdefault(key, {})[path.removeprefix(main)] = held
                if _stamp(held.stat()) != stamp:
                    written.add(key)
        return [(groups[key], key[1]) for key in sorted(written)]

    def release(self, before_ns: int) -> None:
        """Remove the files that were replaced before a time at which no job used the copy."""
        for note in list(self.folder.glob("*.note")):
            if int(note.name.partition("-")[0]) < before_ns:
                note.with_suffix("").unlink(missing_ok=True)
                note.unlink()
