"""Opens a path below an open folder without following any link. Standard library and POSIX only, because far ends use it.

Each name is opened from the descriptor of the name before it. So whoever can change the tree meanwhile cannot lead the caller out of it.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterable
from typing import Final

FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY


def open_below(top: int, names: Iterable[str | bytes], flags: int, *, create_mode: int | None = None) -> int:
    """Return a new descriptor of the path with these names. Each is opened with `flags`; empty names are skipped.

    With `create_mode`, missing folders are created. With O_PATH alone, the last name may be a link, which is opened itself.

    Raises:
        OSError: ELOOP for a link that is opened as a folder, EXDEV for `..` or a name with a slash, or the error of a step.
    """
    fd = os.dup(top)
    try:
        for name in (one for one in names if one):
            above, fd = fd, _step(fd, name, flags, create_mode)
            os.close(above)
    except BaseException:
        os.close(fd)
        raise
    return fd


def _step(folder: int, name: str | bytes, flags: int, create_mode: int | None) -> int:
    if (encoded := os.fsencode(name)) == b".." or b"/" in encoded:
        raise OSError(errno.EXDEV, "The name leads out of its folder", name)
    try:
        return os.open(name, flags | os.O_NOFOLLOW, dir_fd=folder)
    except FileNotFoundError:
        if create_mode is None:
            raise
    except OSError as error:
        if error.errno in (errno.ENOTDIR, errno.EMLINK) and stat.S_ISLNK(os.lstat(name, dir_fd=folder).st_mode):  # Linux, FreeBSD
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), name) from error
        raise
    with contextlib.suppress(FileExistsError):
        os.mkdir(name, create_mode, dir_fd=folder)
    return _step(folder, name, flags, None)
