"""Atomic and durable replacement of small files, their removal only by their creator, and preallocation of large files."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import secrets
import stat
from pathlib import Path
from typing import Final

from xtreemos.errors import TryLater

SPARE_SUFFIX: Final = ".spare"
FALLOC_KEEP_SIZE: Final = 1
FALLOC_PUNCH_HOLE: Final = 2
FALLOC_ZERO_RANGE: Final = 16
_libc = ctypes.CDLL(None, use_errno=True)


def allocate(descriptor: int, mode: int, at: int, length: int) -> None:
    """As fallocate(2), which a client may lack; OSError."""
    if _libc.fallocate(descriptor, mode, ctypes.c_int64(at), ctypes.c_int64(length)) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


class DiskFull(TryLater):
    """A disk of this machine is full: the file that is named was not written, and is what it was. Make room there."""

    code = "disk-full"


def lacks_space(error: BaseException) -> bool:
    """Tell whether a file or an SQLite database could not grow: no bug, and for an operator to mend."""
    return getattr(error, "errno", 0) in {errno.ENOSPC, errno.EDQUOT} or getattr(error, "sqlite_errorname", "") == "SQLITE_FULL"


def as_disk_full(error: OSError) -> DiskFull | None:
    """Return what a user is told if a disk, or somebody's part of it, is full; None if the error is another one."""
    if error.errno not in (errno.ENOSPC, errno.EDQUOT):
        return None
    return DiskFull(f"the disk is full: {error.filename or 'a file'} cannot be written", "make room there, then try again")


def write_atomically(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Replace a file whole, durable before the new name shows. One that is so already stays: a daemon starts on a full disk, too.

    Raises:
        OSError: it names `path`, which is what it was; nothing else is left behind.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    if not _is_so(path, data, mode):
        temporary = path.parent / f".{path.name}.{secrets.token_hex(6)}"
        try:
            _write_new(temporary, data, mode)
            temporary.replace(path)
        except BaseException as error:
            temporary.unlink(missing_ok=True)
            if isinstance(error, OSError):
                error.filename = str(path)
            raise
    sync_path(path.parent)


def remove_with_spare(path: Path) -> None:
    """Delete a file, and the spare copy from which a node would restore it (`node/spares.py`)."""
    for one in (path, path.with_name(path.name + SPARE_SUFFIX)):
        one.unlink(missing_ok=True)


def sync_path(path: Path | str) -> None:
    """Make a file's content, or the names in a folder, durable; OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _is_so(path: Path, data: bytes, mode: int) -> bool:
    try:
        status = path.lstat()
        return status.st_mode == stat.S_IFREG | mode and status.st_size == len(data) and path.read_bytes() == data
    except OSError:  # there is none, or it cannot be read: it is written anew
        return False


def _write_new(path: Path, data: bytes, mode: int) -> None:
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode), "wb") as out:
        os.fchmod(out.fileno(), mode)
        out.write(data)
        out.flush()
        os.fsync(out.fileno())


def unlink_own(path: Path, inode: int) -> None:
    """Remove `path` if it is still the file with that inode: a successor may have put its own in its place."""
    with contextlib.suppress(FileNotFoundError):
        if path.lstat().st_ino == inode:
            path.unlink()
