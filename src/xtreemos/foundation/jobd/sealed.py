"""The container runtime's program in sealed memory, out of which jobd executes it.

crun must not run from a file that a container might overwrite: started from any other place it copies itself into sealed memory and
executes itself again. One copy that all starts share saves each of them that. A runtime in a private prefix is executed by the
prefix's own loader (see tools/packaging/prefixed.c), so there the copy is of the loader.
"""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

from xtreemos.foundation import portable

SEALS = portable.F_SEAL_SEAL | portable.F_SEAL_SHRINK | portable.F_SEAL_GROW | portable.F_SEAL_WRITE


class SealedProgram:
    """A program that is copied when first wanted, and again when its file has been replaced."""

    def __init__(self, path: Path) -> None:
        prefix = path.parent.parent
        loader, inner = prefix / "lib" / "ld.so", prefix / "libexec" / path.name
        self.words = [str(path)]
        """What its command line begins with."""
        self.folder = path.parent
        self._file = path
        if loader.exists() and inner.exists():
            self.words = ["ld.so", "--library-path", str(prefix / "lib"), "--argv0", str(path), str(inner)]
            self._file = loader
        self._seen: tuple[int, int] | None = None
        self._fd = -1

    def open(self) -> int:
        """Return the descriptor to execute, which stays ours. OSError: the file is gone or cannot be copied."""
        status = os.stat(self._file)
        seen = (status.st_ino, status.st_mtime_ns)
        if seen != self._seen:
            if self._fd >= 0:
                os.close(self._fd)
            self._fd = _sealed_copy(self._file)
            self._seen = seen
        return self._fd


def _sealed_copy(path: Path) -> int:
    copy = portable.memfd_create(path.name, portable.MFD_CLOEXEC | portable.MFD_ALLOW_SEALING)
    try:
        data = memoryview(path.read_bytes())
        while data:
            data = data[os.write(copy, data) :]
        fcntl.fcntl(copy, portable.F_ADD_SEALS, SEALS)
    except BaseException:
        os.close(copy)
        raise
    return copy
