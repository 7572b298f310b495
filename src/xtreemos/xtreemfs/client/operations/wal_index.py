"""Makes SQLite rebuild the index of its write-ahead log, `NAME-shm`, after a node has vanished with changes of that index.

SQLite never syncs the index. It relies on shared memory to outlast any writer as long as one connection is open, and rebuilds the
index from the log when the first connection opens. Here a node can fail with the newest pages of the index while other nodes keep
their connections. Those would trust the old index, and write over commits that are safe in the log.

So the mount changes the unused word of the index's header, which then looks as if a writer had crashed while updating it. SQLite
recovers from that by itself. The other fields must stay, because a transaction under way reads them without checking them.

The same is done when the mount refuses pages of the index because a process that maps them has lost a lock (`fencing.fence`):
they may also hold the commits of other processes. No new lock on the index is granted meanwhile. A transaction that still has
SQLite's write lock excludes all other writers and would overwrite the changed header, so its pages are accepted.

Source: SQLite's "WAL-mode File Format", sections 2.1 and 2.3; walIndexTryHdr and sqlite3WalBeginWriteTransaction in its wal.c.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final

from xtreemos.xtreemfs.fuse.model import Buffer
from xtreemos.xtreemfs.protocol.messages import LockRow

SUFFIX: Final = b"-shm"
WRITE_LOCK_BYTE: Final = 120
VERSION: Final = 3007000
START: Final = struct.Struct("=II")
"""The version and the unused word."""


def has_writer(locks: Iterable[LockRow]) -> bool:
    """Tell whether these POSIX locks of an index include SQLite's write lock."""
    return any(lock.write and lock.start == WRITE_LOCK_BYTE for lock in locks)


def invalidated(start: Buffer) -> bytes | None:
    """Return what replaces the first `START.size` bytes of a file; None if the file is no such index."""
    if len(start) < START.size:
        return None
    version, unused = START.unpack_from(start)
    return START.pack(version, (unused + 1) % (1 << 32)) if version == VERSION else None
