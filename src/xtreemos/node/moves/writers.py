"""Keeps programs that lock their files, such as SQLite, from writing while those files are rolled back."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import struct
import time
from typing import Final

LOCKED_MAX: Final = 256  # files: each needs a descriptor
WAIT_S: Final = 10.0
AGAIN_S: Final = 0.1
_WHOLE_FILE: Final = struct.pack("hhqqi4x", fcntl.F_RDLCK, os.SEEK_SET, 0, 0, 0)


def keep_out(held: contextlib.ExitStack, paths: list[bytes], wait_s: float = WAIT_S) -> bytes | None:
    """Read-lock the first LOCKED_MAX files until `held` is closed. Return a file whose writer has not let go within `wait_s`, if any."""
    end_s = time.monotonic() + wait_s
    for path in paths[:LOCKED_MAX]:
        try:
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        except (FileNotFoundError, PermissionError):
            continue
        held.callback(os.close, fd)
        while not _lock(fd):
            if time.monotonic() >= end_s:
                return path
            time.sleep(AGAIN_S)
    return None


def _lock(fd: int) -> bool:
    try:
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, _WHOLE_FILE)  # closing another descriptor of the file would end a process's lock
    except OSError as error:
        if error.errno not in (errno.EAGAIN, errno.EACCES):
            raise
        return False
    return True
