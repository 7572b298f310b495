"""The source's side of a copy. It runs in the far end for a download, and in the client for an upload; standard library only.

Operations on a list of entries answer with `results`: a value and an error for each, so that one bad file fails alone.
"""

from __future__ import annotations

import errno
import glob
import hashlib
import os
import stat
from collections.abc import Callable, Iterator
from typing import Any, Final

from xtreemos.remotefs.cp.model import ABSENT, FILE, FOLDER, LINK, PIECE_BYTES, UNUSABLE, Entry, batches
from xtreemos.transfer.errors import PathRefused
from xtreemos.transfer.guard import PART_PREFIX
from xtreemos.transfer.serving import on_this_node
from xtreemos.transfer.wire import Frame

FATAL: Final = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.ENOTCONN, errno.ESHUTDOWN, errno.ETIMEDOUT)
"""After these, no other file would fare better."""
Rows = list[Any]


def attempt(work: Callable[..., Any], *args: Any) -> list[str]:
    """Return the value and the error of the work on one entry."""
    try:
        return [work(*args) or "", ""]
    except PathRefused as error:
        return ["", f"refused: {error.message[-250:]}"]
    except OSError as error:
        if error.errno in FATAL:
            raise
        return ["", error.strerror or "it failed"]


def checksum(data: bytes | memoryview) -> str:
    """Return the checksum of a piece."""
    return hashlib.sha256(data).hexdigest()


def checksum_at(fd: int, offset: int, length: int) -> str:
    """Return the checksum of a range of a file."""
    digest = hashlib.sha256()
    for at in range(offset, offset + length, PIECE_BYTES):
        digest.update(os.pread(fd, min(PIECE_BYTES, offset + length - at), at))
    return digest.hexdigest()


def _describe(source: str, path: str) -> Entry:
    try:
        status = os.lstat(source)
        kind = {stat.S_IFREG: FILE, stat.S_IFDIR: FOLDER, stat.S_IFLNK: LINK}.get(stat.S_IFMT(status.st_mode), UNUSABLE)
        text = os.readlink(source) if kind == LINK else "it is no file, folder or link" * (kind == UNUSABLE)
    except OSError as error:
        return Entry(source, path, ABSENT if error.errno == errno.ENOENT else UNUSABLE, text=error.strerror or "")
    size = status.st_size if kind == FILE else 0
    return Entry(source, path, kind, size, status.st_mtime_ns, status.st_ctime_ns, status.st_mode & 0o777, text)


def _listing(entries: Iterator[Entry]) -> Iterator[Frame]:
    return (Frame({"entries": batch}) for batch in batches(entries))


def look(_data: bytes, paths: list[str]) -> Iterator[Frame]:
    """List what these paths lead to, with their real paths."""
    return _listing(_describe(os.path.realpath(on_this_node(path)), "") for path in paths)


def match(_data: bytes, folder: str, pattern: str) -> Iterator[Frame]:
    """As `look`, for the names in a folder that match a pattern of the shell."""
    found = sorted(glob.glob(os.path.join(glob.escape(on_this_node(folder)), pattern)))
    return _listing(_describe(os.path.realpath(path), os.path.basename(path)) for path in found)


def walk(_data: bytes, root: str) -> Iterator[Frame]:
    """List everything below a folder; a folder comes before its contents, which come together."""

    def entries() -> Iterator[Entry]:
        folders = [""]
        while folders:
            folder = folders.pop()
            try:
                names = sorted(name for name in os.listdir(os.path.join(root, folder)) if not name.startswith(PART_PREFIX))
            except OSError as error:
                yield Entry(os.path.join(root, folder), folder, UNUSABLE, text=error.strerror or "")
                continue
            for name in names:
                entry = _describe(os.path.join(root, folder, name), os.path.join(folder, name))
                folders += [entry.path] * (entry.kind == FOLDER)
                yield entry

    return _listing(entries())


def _open(path: str) -> int:
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    try:
        return os.open(path, flags | getattr(os, "O_NOATIME", 0))  # saves a request in a volume
    except PermissionError:  # that flag is for the file's owner
        return os.open(path, flags)


def read(_data: bytes, entries: Rows, *, offset: int = 0, length: int = 1 << 63, with_data: bool = True) -> Frame:
    """Answer with the checksum of a range of each file, and the ranges one after the other. A file that has changed fails."""
    pieces = []

    def one(entry: Entry) -> str:
        count = min(length, entry.size - offset)
        fd = _open(entry.source)
        try:
            data = os.pread(fd, count, offset) if with_data else b""
            digest = checksum(data) if with_data else checksum_at(fd, offset, count)
            now = os.fstat(fd)
        finally:
            os.close(fd)
        if (now.st_size, now.st_mtime_ns, now.st_ctime_ns) != entry[3:6] or (with_data and len(data) != count):
            raise OSError(errno.EBUSY, "it was changed while it was copied")
        pieces.append(data)
        return digest

    results = [attempt(one, Entry(*row)) for row in entries]
    return Frame({"results": results}, b"".join(pieces))


OPERATIONS: Final[dict[str, Callable[..., Any]]] = {"look": look, "match": match, "walk": walk, "read": read}
