"""Each member's share of the files that a mount has open, and of those that are being executed. Pure."""

from __future__ import annotations

import errno
from collections import Counter
from typing import Final

from xtreemos.foundation.util.shares import Shares
from xtreemos.xtreemfs.fuse.constants import FMODE_EXEC
from xtreemos.xtreemfs.fuse.errors import FuseError

EXECUTED_MAX: Final = 10_000
"""Different files; an MRC protects no more against writes (`mrc.executed.FILES_MAX`)."""


class OpenShares:
    """Counts open files by their opener's local uid. `flags` are those of the open."""

    def __init__(self, open_max: int) -> None:
        self._open, self._executed = Shares[int](open_max), Shares[int](EXECUTED_MAX)
        self._executions = Counter[tuple[int, int]]()
        """By (uid, inode)."""

    def check(self, uid: int, ino: int, flags: int) -> None:
        """FuseError(ENFILE): the user has no share left for this open. `ino` is 0 for a new file."""
        is_new_program = flags & FMODE_EXEC and (uid, ino) not in self._executions
        if not self._open.has_room(uid) or (is_new_program and not self._executed.has_room(uid)):
            raise FuseError(errno.ENFILE)

    def opened(self, uid: int, ino: int, flags: int) -> None:
        """Count an open file."""
        self._open.add(uid)
        if flags & FMODE_EXEC:
            self._executions[uid, ino] += 1
            if self._executions[uid, ino] == 1:
                self._executed.add(uid)

    def closed(self, uid: int, ino: int, flags: int) -> None:
        """Undo `opened`."""
        self._open.remove(uid)
        if flags & FMODE_EXEC:
            self._executions[uid, ino] -= 1
            if not self._executions[uid, ino]:
                del self._executions[uid, ino]
                self._executed.remove(uid)
