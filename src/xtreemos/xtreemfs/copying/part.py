"""The bytes of a copy that is not whole yet (see `copying.copier`): where the next run may go on, whatever has ended this one; and holes.

Written bytes reach the disk in any order, so a part's length says nothing of them by itself. Here it does: all but the last
UNSYNCED_BYTES of a part are on disk.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import os
import stat
import threading
from collections.abc import Iterator

from xtreemos.xtreemfs.copying.entry import Entries, Entry

PART_START = b".xos-part-"
UNSYNCED_BYTES = 64 << 20  # are copied again; fewer would mean to wait for the disks more often


class Parts:
    """Where parts are: each under a name of its own beside its target, the same as long as the source does not change."""

    def __init__(self, entries: Entries) -> None:
        self._entries = entries
        self._left: list[bytes] = []

    def look_in(self, folder: bytes) -> None:
        """Note what earlier copies have left in a folder of the target."""
        with contextlib.suppress(OSError):
            names = os.listdir(self._entries.folder(folder).handle)
            self._left += [os.path.join(folder, name) for name in names if name.startswith(PART_START)]

    def part_of(self, target: Entry, source: os.stat_result) -> Entry:
        """Return a file's part; those of other sources, and of this one as it was before, are removed."""
        folder, name = os.path.split(target.path)
        begin = os.path.join(folder, PART_START + _mark(name))
        facts = (source.st_ino, source.st_size, source.st_mtime_ns, source.st_ctime_ns)  # not st_dev: the next mount may change it
        part = Entry(target.folder, begin + _mark(b"%d %d %d %d" % facts))
        for former in self._left:
            if former.startswith(begin) and former != part.path:
                Entry(target.folder, former).remove()
        return part


class Claim:
    """That nobody else makes the same copy into the same folder, on any node: a locked file there, as long as something is made.

    Else each would rename or remove what the other one is writing.
    """

    def __init__(self, entries: Entries) -> None:
        self._entries = entries
        self._threads = threading.Lock()
        self._held: tuple[Entry, int] | None = None

    @property
    def is_held(self) -> bool:
        """Whether we have it."""
        return self._held is not None

    def take(self, folder: bytes, source: Entry) -> bool:
        """Have it for a folder and what is copied into it; False: another process has it."""
        lock = self._entries.at(os.path.join(folder, PART_START + b"lock-" + _mark(b"%d %s" % (source.look().st_ino, source.name))))
        with self._threads:
            while self._held is None:
                descriptor = lock.open(os.O_RDWR | os.O_CREAT)
                with contextlib.suppress(PermissionError):  # another member has made it, and that member did this
                    os.fchmod(descriptor, 0o666)
                try:
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    here = lock.look_if_there()
                    if here is not None and os.path.samestat(here, os.fstat(descriptor)):  # else whoever had it has just removed it
                        self._held = lock, descriptor
                except BlockingIOError:
                    return False
                finally:
                    if self._held is None:
                        os.close(descriptor)
        return True

    def end(self) -> None:
        """Give it back."""
        if self._held is not None:
            lock, descriptor = self._held
            for step in (lock.remove, lambda: os.close(descriptor)):
                with contextlib.suppress(OSError):  # its volume may have been removed
                    step()
            self._held = None


def open_part(part: Entry) -> int:
    """Return a descriptor of what there is of a part, or of a new one."""
    new = os.O_RDWR | os.O_CREAT | os.O_EXCL
    try:
        return part.open(new)
    except FileExistsError:
        pass
    with contextlib.suppress(OSError):  # for reading only, if a copy was ended just before it got its right name
        descriptor = part.open(os.O_RDWR)
        if _is_private(descriptor):
            return descriptor
        os.close(descriptor)
    part.remove()
    return part.open(new)


def _is_private(descriptor: int) -> bool:
    """Tell whether nobody else can have a file open. A user who put it into a shared folder could read and change what we copy."""
    before = os.fstat(descriptor)
    if not stat.S_ISREG(before.st_mode) or before.st_uid != os.geteuid() or before.st_nlink != 1:
        return False
    with contextlib.suppress(OSError):
        os.chmod(descriptor, 0o600)
    return os.fstat(descriptor).st_mode == before.st_mode  # also where the file system has one mode for all files


def _mark(what: bytes) -> bytes:
    return hashlib.blake2b(what, digest_size=8).hexdigest().encode()


class Part:
    """A copy of a file of `length` bytes that is written from its beginning, or from `begin` if there is some of it, to its end."""

    def __init__(self, descriptor: int, length: int) -> None:
        self._fd = descriptor
        self._length = length
        self.begin = max(0, min(os.fstat(descriptor).st_size, length) - UNSYNCED_BYTES)
        """All before is there already."""
        self._synced = self.begin

    def write(self, data: memoryview, at: int) -> Iterator[int]:
        """Write all; yield how much each time. What is between this and the bytes before is a hole."""
        self._sync_before(at, at + len(data))
        while data:
            count = os.pwrite(self._fd, data, at)
            yield count
            data, at = data[count:], at + count

    def finish(self) -> None:
        """Everything is written: have all of it on disk."""
        self._sync_before(self._length, self._length)
        os.ftruncate(self._fd, self._length)
        os.fsync(self._fd)

    def _sync_before(self, at: int, end: int) -> None:
        """It is written up to `at`, and will be `end` bytes long."""
        if end - self._synced > UNSYNCED_BYTES:
            os.fsync(self._fd)
            self._synced = at


def extents(descriptor: int, begin: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield (first byte, byte after the last) of what is no hole between two offsets; all of it where the file system cannot tell."""
    at = begin
    while at < end:
        try:
            data = os.lseek(descriptor, at, os.SEEK_DATA)
            hole = os.lseek(descriptor, data, os.SEEK_HOLE)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            if error.errno != errno.EINVAL:
                raise
            data, hole = at, end
        if data >= end:
            return
        yield data, min(hole, end)
        at = hole
