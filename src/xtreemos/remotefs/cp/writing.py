"""The target's side of a copy. It runs in the far end for an upload, and in the client for a download; standard library only.

Every path goes through `guard.Folder`. Data is compared with its checksum, and synced before it is acknowledged. Each operation can be
repeated, because its answer may be lost.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import stat
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from xtreemos.remotefs.cp.model import FOLDER, LINK, PIECE_BYTES, Entry
from xtreemos.remotefs.cp.reading import Rows, attempt, checksum, checksum_at
from xtreemos.transfer import guard
from xtreemos.transfer.wire import Frame

YES: Final = "yes"
SYNCS_AT_ONCE: Final = 125 if "XOS_JOB" in os.environ else 16  # a volume's servers need half the time for syncs that come together
_NEW: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL
_UMASK: Final = os.umask(0o077)
os.umask(_UMASK)


@contextlib.contextmanager
def _closing(fd: int) -> Iterator[int]:
    try:
        yield fd
    finally:
        os.close(fd)


def _part_start(name: str) -> str:
    return guard.PART_PREFIX + checksum(os.fsencode(name))[:16]


def _write(fd: int, data: memoryview, offset: int) -> None:
    while data:
        count = os.pwrite(fd, data, offset)
        data, offset = data[count:], offset + count


def _check(data: memoryview, length: int, digest: str) -> None:
    if len(data) != length or checksum(data) != digest:
        raise OSError(errno.EIO, "the data does not match its checksum")


def _remove(folder: int, name: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(name, dir_fd=folder)


def _status(folder: int, name: str) -> os.stat_result | None:
    try:
        return os.lstat(name, dir_fd=folder)
    except FileNotFoundError:
        return None


class Target:
    """The folder that receives a copy, during one request. `guarded`: refuse protected names, outward links and loose modes."""

    def __init__(self, root: str, guarded: bool, stack: contextlib.ExitStack) -> None:
        self._guarded = guarded
        self._refused = guard.REFUSED if guarded else frozenset()
        self._stack = stack
        self._folder = stack.enter_context(contextlib.closing(guard.Folder(root, self._refused)))
        self._parents: dict[tuple[str, ...], int] = {}

    def _place(self, entry: Entry) -> tuple[int, str]:
        """Return an entry's open folder and name. Folders stay open: in a volume each step of a path costs several requests."""
        *above, name = guard.steps(entry.path, self._refused)
        if tuple(above) not in self._parents:
            self._parents[tuple(above)] = self._stack.enter_context(self._folder.parent(entry.path, create=True))[0]
        return self._parents[tuple(above)], name

    def _mode(self, entry: Entry) -> int:
        return guard.safe_mode(entry.mode) if self._guarded else entry.mode & 0o777

    def _stamp(self, fd: int, entry: Entry) -> None:
        status = os.fstat(fd)
        mode = self._mode(entry) | (status.st_mode & (stat.S_ISGID | stat.S_ISVTX) if entry.kind == FOLDER else 0)
        with contextlib.suppress(PermissionError):  # another member's folder, or a disk without modes
            if status.st_mtime_ns != entry.mtime_ns:
                os.utime(fd, ns=(entry.mtime_ns, entry.mtime_ns))
            if stat.S_IMODE(status.st_mode) != mode:
                os.fchmod(fd, mode)

    def prepare(self, entry: Entry) -> str:
        """Make a folder, writable for now, or a link; for a file, answer YES if one of its size exists."""
        folder, name = self._place(entry)
        here = _status(folder, name)
        if entry.kind == FOLDER:
            if here is None:
                with contextlib.suppress(FileExistsError):  # another stream needed it
                    os.mkdir(name, self._mode(entry) | 0o700, dir_fd=folder)
                return YES
            with _closing(os.open(name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=folder)) as fd:
                if ~here.st_mode & 0o700:
                    os.fchmod(fd, stat.S_IMODE(here.st_mode) | 0o700)
        elif here is not None and stat.S_ISDIR(here.st_mode):
            raise OSError(errno.EISDIR, "the target has a folder of that name")
        elif entry.kind == LINK:
            target = self._folder.check_link(entry.path, entry.text) if self._guarded else entry.text
            _remove(folder, _part_start(name))
            os.symlink(target, _part_start(name), dir_fd=folder)
            os.rename(_part_start(name), name, src_dir_fd=folder, dst_dir_fd=folder)
        elif here is not None and stat.S_ISREG(here.st_mode) and here.st_size == entry.size:
            return YES
        return ""

    def adopt(self, entry: Entry, digest: str) -> str:
        """Answer YES if the existing file has this checksum; it then gets the source's mode and time."""
        with contextlib.suppress(PermissionError), _closing(self._folder.open(entry.path)) as fd:
            status = os.fstat(fd)
            if (status.st_nlink, status.st_size) == (1, entry.size) and checksum_at(fd, 0, entry.size) == digest:
                self._stamp(fd, entry)
                os.fsync(fd)  # a killed copy may have left it unsynced
                return YES
        return ""

    def store(self, entries: list[Entry], digests: list[str], data: bytes) -> list[list[str]]:
        """Write small files, then sync them side by side, so that the disks commit them together."""
        written: dict[int, tuple[int, str]] = {}
        ends = list(itertools.accumulate(entry.size for entry in entries))

        def create(index: int) -> None:
            written[index] = self._create(
                entries[index], memoryview(data)[ends[index] - entries[index].size : ends[index]], digests[index]
            )

        def commit(index: int) -> None:
            (fd, used), (folder, name) = written[index], self._place(entries[index])
            os.fsync(fd)
            if used != name:
                os.rename(used, name, src_dir_fd=folder, dst_dir_fd=folder)

        results = [attempt(create, index) for index in range(len(entries))]
        with ThreadPoolExecutor(SYNCS_AT_ONCE) as pool:
            commits = {index: pool.submit(attempt, commit, index) for index in written}
        return [commits[index].result() if index in commits else result for index, result in enumerate(results)]

    def _create(self, entry: Entry, data: memoryview, digest: str) -> tuple[int, str]:
        """Return the open file and its name. Only a replacement gets a temporary name: a rename costs as much as the file."""
        _check(data, entry.size, digest)
        (folder, name), mode = self._place(entry), self._mode(entry)
        try:
            fd = os.open(name, _NEW, mode, dir_fd=folder)
        except FileExistsError:
            name = _part_start(name)
            _remove(folder, name)
            fd = os.open(name, _NEW, mode, dir_fd=folder)
        self._stack.callback(os.close, fd)
        try:
            _write(fd, data, 0)
        except OSError:
            _remove(folder, name)
            raise
        with contextlib.suppress(PermissionError):  # a disk without modes
            os.utime(fd, ns=(entry.mtime_ns, entry.mtime_ns))
            if mode & _UMASK:
                os.fchmod(fd, mode)
        return fd, name

    def begin(self, entry: Entry) -> str:
        """Answer with the name and length of a large file's part. Parts of other versions of the source are removed.

        No name is used twice, so a slow second copy never completes a part that was made anew behind its back.
        """
        folder, name = self._place(entry)
        start = _part_start(name)
        version = start + checksum(repr(entry[3:6]).encode())[:16]
        for part in sorted(other for other in os.listdir(folder) if other.startswith(start)):
            status = os.lstat(part, dir_fd=folder)
            if part.startswith(version) and status.st_uid == os.geteuid():
                with _closing(self._open_part(entry, part, os.O_RDONLY)) as fd:
                    if not status.st_mode & 0o200:  # killed just before the rename
                        os.fchmod(fd, 0o600)
                return f"{part} {status.st_size}"
            _remove(folder, part)
        part = version + os.urandom(4).hex()
        os.close(os.open(part, _NEW, 0o600, dir_fd=folder))
        return f"{part} 0"

    def _open_part(self, entry: Entry, part: str, flags: int) -> int:
        return self._folder.open(os.path.join(os.path.dirname(entry.path), part), flags)

    def piece(self, entry: Entry, digest: str, data: bytes, part: str, offset: int) -> str:
        """Write one piece. Without data, answer YES if the part has the piece already."""
        length = min(PIECE_BYTES, entry.size - offset)
        with _closing(self._open_part(entry, part, os.O_WRONLY if data else os.O_RDONLY)) as fd:
            if data:
                _check(memoryview(data), length, digest)
                _write(fd, memoryview(data), offset)
            elif checksum_at(fd, offset, length) != digest:
                return ""
            os.fsync(fd)
        return YES

    def finish(self, entry: Entry, part: str) -> str:
        """Give a complete part its name, and answer YES. The part is gone if an earlier request has done that."""
        folder, name = self._place(entry)
        with contextlib.suppress(FileNotFoundError), _closing(self._open_part(entry, part, os.O_RDONLY)) as fd:
            self._stamp(fd, entry)
            os.fsync(fd)
            os.rename(part, name, src_dir_fd=folder, dst_dir_fd=folder)
            return YES
        return ""

    def seal(self, entry: Entry) -> None:
        """Give a filled folder its mode and time."""
        folder, name = self._place(entry)
        with _closing(os.open(name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=folder)) as fd:
            self._stamp(fd, entry)

    def sync_names(self) -> None:
        """Make the changes of all opened folders durable."""
        for fd in self._parents.values():
            os.fsync(fd)


def change(data: bytes, step: str, root: str, guarded: bool, entries: Rows, digests: list[str], **args: Any) -> Frame:
    """Apply one step, a method of `Target`, to each entry."""
    listed = [Entry(*row) for row in entries]
    with contextlib.ExitStack() as stack:
        target = Target(root, guarded, stack)
        steps: dict[str, Callable[[int], Any]] = {
            "prepare": lambda at: target.prepare(listed[at]),
            "adopt": lambda at: target.adopt(listed[at], digests[at]),
            "begin": lambda at: target.begin(listed[at]),
            "piece": lambda at: target.piece(listed[at], digests[at], data, **args),
            "finish": lambda at: target.finish(listed[at], **args),
            "seal": lambda at: target.seal(listed[at]),
        }
        results = (
            target.store(listed, digests, data) if step == "store" else [attempt(steps[step], at) for at in range(len(listed))]
        )
        target.sync_names()
    return Frame({"results": results})


OPERATIONS: Final[dict[str, Callable[..., Any]]] = {"change": change}
