"""A file named by its folder, which is open. Nothing here follows a link, whatever others do to the tree meanwhile.

Else whoever owns a part of a tree that root copies could have root read or write any file of the machine, by a link made at the right
moment. What is open cannot be exchanged any more: all about a file is read and set through its descriptor, or its handle: a path below
/proc/self/fd, which serves also where a descriptor does not (for FIFOs, and for links themselves).
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from xtreemos.foundation import platform, portable
from xtreemos.foundation.beneath import open_below

FOLDERS_OPEN = 64
_RENAME_NOREPLACE: Final = 1


class Folder:
    """A folder that is open, by a path without links, as long as somebody knows it."""

    def __init__(self, path: bytes) -> None:
        self.fd = -1
        if not platform.HAS_LINUX_CALLS:
            raise OSError(errno.ENOSYS, "this machine has only the client; use `xos fs cp`", path)
        names, flags = os.path.normpath(path).split(b"/"), os.O_PATH | os.O_DIRECTORY
        ascent = names.count(b"..")
        try:
            with closing(os.open(b"/" if os.path.isabs(path) else b"../" * ascent + b".", flags)) as top:
                self.fd = open_below(top, names[ascent:], flags)
        except OSError as error:
            error.filename = path
            raise
        self.handle = b"/proc/self/fd/%d" % self.fd

    def __del__(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)


@dataclass(frozen=True, slots=True)
class Entry:
    """A name in an open folder; there need be nothing of that name."""

    folder: Folder
    path: bytes
    """By which others know it."""

    @property
    def name(self) -> bytes:
        """What it is called in its folder."""
        return os.path.basename(self.path) or b"."

    def look(self) -> os.stat_result:
        """Return what it is."""
        return os.stat(self.name, dir_fd=self.folder.fd, follow_symlinks=False)

    def look_if_there(self) -> os.stat_result | None:
        """Return what it is, None if there is nothing."""
        try:
            return self.look()
        except FileNotFoundError:
            return None

    def words(self) -> bytes:
        """Return where a link leads."""
        return os.readlink(self.name, dir_fd=self.folder.fd)

    def remove(self) -> None:
        """Remove it if it is there."""
        try:
            os.unlink(self.name, dir_fd=self.folder.fd)
        except FileNotFoundError:
            return

    def beside(self, name: bytes) -> Entry:
        """Return another entry of the same folder."""
        return Entry(self.folder, os.path.join(os.path.dirname(self.path), name))

    def rename(self, target: Entry, *, replace: bool = False) -> None:
        """Give it the name of `target`. Without `replace`, raises FileExistsError if that name is taken."""
        portable.renameat2(self.folder.fd, self.name, target.folder.fd, target.name, 0 if replace else _RENAME_NOREPLACE)

    def supersede(self, target: Entry) -> Entry | None:
        """Give it the name of `target`. What had that name is kept as NAME.replaced-DATE, and returned."""
        kept = None
        if target.look_if_there() is not None:
            kept = target.beside(target.name + time.strftime(".replaced-%Y-%m-%d-%H%M%S").encode())
            while kept.look_if_there() is not None:  # twice in one second
                kept = kept.beside(kept.name + b"+")
            target.rename(kept)
        self.rename(target)
        return kept

    def make_folder(self, mode: int) -> bool:
        """Have a folder of that name; whether it is new."""
        try:
            os.mkdir(self.name, mode, dir_fd=self.folder.fd)
        except OSError as error:
            if isinstance(error, FileExistsError) and stat.S_ISDIR(self.look().st_mode):
                return False
            error.filename = self.path
            raise
        return True

    def open(self, flags: int) -> int:
        """Return a descriptor of it; what is made is private. A FIFO does not keep us waiting."""
        try:
            return os.open(self.name, flags | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, 0o600, dir_fd=self.folder.fd)
        except OSError as error:
            error.filename = self.path
            raise

    @contextmanager
    def handle(self) -> Iterator[bytes]:
        """Give a path that leads to this very file, of any kind, as long as it is needed."""
        descriptor = self.open(os.O_PATH)
        handle = b"/proc/self/fd/%d" % descriptor
        try:
            yield handle
        except OSError as error:
            if error.filename == handle:
                error.filename = self.path
            raise
        finally:
            os.close(descriptor)


class Entries:
    """Entries by their paths. The folders used last stay open."""

    def __init__(self) -> None:
        self.folder = lru_cache(FOLDERS_OPEN)(Folder)

    def at(self, path: bytes) -> Entry:
        """Return the entry of a path; OSError if there is a link on the way to it."""
        return Entry(self.folder(os.path.dirname(path)), path)


@contextmanager
def closing(descriptor: int) -> Iterator[int]:
    """Close a descriptor at the end."""
    try:
        yield descriptor
    finally:
        os.close(descriptor)
