"""Paths in volumes, and the only way in which the console opens them.

The console runs outside the sandbox. A place has no `..`, and the kernel follows no link on the way to it, so it is always beneath
its volume. A link is shown as a link; its target is just another place, or none.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes

from xtreemos.errors import UsageError
from xtreemos.transfer.serving import on_this_node
from xtreemos.xtreemfs.copying.entry import Entry, Folder, closing

SNAPSHOTS: Final = b".snapshots"
NAME_BYTES_MAX: Final = 255
_FRAGILE: Final = re.compile("[%\x00-\x1f\x7f\udc80-\udcff]")
"""Characters that would not come back unchanged from a form."""


def shown(name: bytes) -> str:
    """Return a name for people. Invisible characters, and bytes that are no UTF-8, become escapes."""
    return "".join(one if one.isprintable() else ascii(one)[1:-1] for one in name.decode(errors="backslashreplace"))


@dataclass(frozen=True, slots=True)
class Place:
    """A volume's name and the names below it. `root` is the folder of the VO's volumes."""

    root: bytes
    names: tuple[bytes, ...]

    def __post_init__(self) -> None:
        for name in self.names or (b"",):
            if name in (b"", b".", b"..") or b"/" in name or b"\0" in name or len(name) > NAME_BYTES_MAX:
                raise UsageError(f'"{shown(name[:64])}" is no file name', f"use 1 to {NAME_BYTES_MAX} bytes without a slash")

    @classmethod
    def parse(cls, root: bytes, key: str) -> Place:
        """Return the place that has this `key`, or this absolute path."""
        key = key.removeprefix(os.fsdecode(root) + "/")
        return cls(root, tuple(unquote_to_bytes(key.encode(errors="surrogatepass")).removesuffix(b"/").split(b"/")))

    @property
    def key(self) -> str:
        """The value of the parameter `path`."""
        return _FRAGILE.sub(lambda found: f"%{ord(found[0]) & 0xFF:02X}", b"/".join(self.names).decode(errors="surrogateescape"))

    def url(self, action: str = "") -> str:
        """Return the address of its page, or of an action on it."""
        return f"/files{action and '/'}{action}?path={quote(self.key)}"

    def __truediv__(self, name: bytes) -> Place:
        return Place(self.root, (*self.names, name))

    @property
    def path(self) -> bytes:
        """Its path in jobs and shells."""
        return os.fsencode(on_this_node(os.fsdecode(os.path.join(self.root, *self.names))))

    @property
    def title(self) -> str:
        """Its own name, for people."""
        return shown(self.names[-1])

    @property
    def volume(self) -> str:
        """The name of its volume."""
        return shown(self.names[0])

    @property
    def is_home(self) -> bool:
        """Whether it is the root of a member's home."""
        return len(self.names) == 1 and self.volume.startswith("home-")

    @property
    def above(self) -> list[Place]:
        """The folders on the way to it, from the volume's root down."""
        return [Place(self.root, self.names[:count]) for count in range(1, len(self.names))]

    @property
    def parent(self) -> Place:
        """Its folder. Raises UsageError for the root of a volume."""
        if len(self.names) == 1:
            raise UsageError("that cannot be done to a whole volume here", "see `xos fs --help`")
        return Place(self.root, self.names[:-1])

    @property
    def snapshot(self) -> str:
        """The name of the snapshot that it is in, or ""."""
        return shown(self.names[2]) if len(self.names) > 2 and self.names[1] == SNAPSHOTS else ""

    @property
    def current(self) -> Place:
        """The same path outside any snapshot."""
        return Place(self.root, self.names[:1] + self.names[3:]) if self.names[1:2] == (SNAPSHOTS,) else self

    def in_snapshot(self, name: str) -> Place:
        """Return the same path in a snapshot."""
        return Place(self.root, (self.names[0], SNAPSHOTS, name.encode(), *self.current.names[1:]))

    def resolve(self, words: bytes) -> Place | None:
        """Return the place that a path means beside this one, judged by its text alone; None if that is in no volume."""
        path = os.path.normpath(os.path.join(self.parent.path, words))
        names = tuple(path.removeprefix(self.root + b"/").split(b"/"))
        return Place(self.root, names) if all(0 < len(name) <= NAME_BYTES_MAX for name in names) else None

    def entry(self) -> Entry:
        """Open its folder. Raises OSError if there is a link on the way."""
        return Entry(Folder(os.path.dirname(self.path)), self.path)


@contextlib.contextmanager
def regular(entry: Entry, flags: int = os.O_RDONLY) -> Iterator[int]:
    """Yield a descriptor of a regular file. Nothing else is opened: that alone would wake the writer of a FIFO."""
    with entry.handle() as handle:
        if not stat.S_ISREG(os.stat(handle).st_mode):
            raise UsageError(f'"{shown(entry.name)}" is not a regular file')
        with closing(os.open(handle, flags)) as descriptor:
            yield descriptor


@contextlib.contextmanager
def locked(entry: Entry) -> Iterator[int]:
    """Yield a descriptor of a regular file for writing, with its lock. Raises BlockingIOError if somebody else has that."""
    with regular(entry, os.O_RDWR) as descriptor:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        try:
            yield descriptor
        finally:
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # FUSE would release it only some time after `close`


class Status(NamedTuple):
    """The fields of an `os.stat_result` that pages need, in a form that a far end can send."""

    st_mode: int
    st_ino: int
    st_size: int
    st_mtime: float
    st_mtime_ns: int
    st_ctime_ns: int

    @classmethod
    def of(cls, status: os.stat_result) -> Status:
        """Take those fields."""
        return cls(*(getattr(status, name) for name in cls._fields))


def version_of(status: os.stat_result | Status | None) -> str:
    """Return a text that changes when a file is written or replaced; "" for no file."""
    return f"{status.st_ino:x}-{status.st_size:x}-{status.st_mtime_ns:x}" if status else ""
