"""Reads the names and statuses of the grid's files through a far end, for a machine that does not mount them. Standard library only."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, Final

from xtreemos.transfer.errors import FarEndMisbehaves
from xtreemos.transfer.wire import Frame

ROWS_PER_FRAME: Final = 128
ROWS_MAX: Final = 2_000_000
SINGLE_LOOKUPS_MAX: Final = 8
"""After so many requests for single names of a folder, the whole folder is read."""


def _row(path: str) -> list[Any]:
    found = os.lstat(path)
    target = os.readlink(path) if stat.S_ISLNK(found.st_mode) else ""
    return [found.st_mode, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns, target]


def _entries(_data: bytes, folder: str, names: list[str] | None) -> Iterator[Frame]:
    try:
        names = os.listdir(folder) if names is None else names
        for at in range(0, len(names), ROWS_PER_FRAME):
            rows = {}
            for name in names[at : at + ROWS_PER_FRAME]:
                with contextlib.suppress(FileNotFoundError):
                    rows[name] = _row(os.path.join(folder, name))
            yield Frame({"rows": rows})
    except OSError as error:
        yield Frame({"errno": errno.errorcode.get(error.errno or 0, "")})


OPERATIONS: Final = {"look": _entries}


class FarFiles:
    """One look at the files, with the calls of `os`. They block, and raise OSError. `parts` is that of a `BlockingFarEnd`."""

    def __init__(self, parts: Callable[..., Iterator[Frame]]) -> None:
        self._parts = parts
        self._listed: dict[str, dict[str, tuple[os.stat_result, str]]] = {}
        self._lookups = Counter[str]()
        self._rows_left = ROWS_MAX

    def _ask(self, folder: str, names: list[str] | None) -> dict[str, tuple[os.stat_result, str]]:
        found, number = {}, 0
        for head, _data in self._parts("look", folder=folder, names=names):
            try:
                if "errno" in head:
                    number = next((one for one, name in errno.errorcode.items() if name == head["errno"]), errno.EIO)
                for name, (mode, ino, size, mtime_ns, ctime_ns, target) in head.get("rows", {}).items():
                    times = {"st_mtime_ns": int(mtime_ns), "st_ctime_ns": int(ctime_ns)}
                    found[name] = os.stat_result((int(mode) & 0xFFFF, int(ino), 0, 1, 0, 0, int(size), 0, 0, 0), times), str(target)
                    self._rows_left -= 1
            except (ValueError, TypeError, AttributeError, OverflowError) as error:
                raise FarEndMisbehaves("the far end has sent a malformed listing") from error
            if self._rows_left < 0:
                raise FarEndMisbehaves(f"the far end has listed more than {ROWS_MAX} files")
        if number:
            raise OSError(number, os.strerror(number))
        return found

    def _entry(self, path: bytes) -> tuple[os.stat_result, str]:
        folder, name = os.path.split(os.fsdecode(path))
        self._lookups[folder] += 1
        if self._lookups[folder] == SINGLE_LOOKUPS_MAX:
            try:
                self.listdir(os.fsencode(folder))
            except (FileNotFoundError, NotADirectoryError):
                self._listed[folder] = {}
            except PermissionError:  # its names may still be looked up
                pass
        rows = self._listed[folder] if name and folder in self._listed else self._ask(folder, [name])
        if name not in rows:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        return rows[name]

    def lstat(self, path: bytes, /) -> os.stat_result:
        """Return the mode, inode number, size, `st_mtime_ns` and `st_ctime_ns` of a path."""
        return self._entry(path)[0]

    def readlink(self, path: bytes, /) -> bytes:
        """Return the target of a link."""
        return os.fsencode(self._entry(path)[1])

    def listdir(self, path: bytes, /) -> list[bytes]:
        """Return the names in a folder. Their statuses then cost no request."""
        if (folder := os.fsdecode(path)) not in self._listed:
            self._listed[folder] = self._ask(folder, None)
        return list(map(os.fsencode, self._listed[folder]))
