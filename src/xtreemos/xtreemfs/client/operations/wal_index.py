"""Makes SQLite rebuild the index of its write-ahead log, `NAME-shm`, after a node has vanished with changes of that index.

SQLite never syncs the index. It relies on shared memory to outlast any writer as long as one connection is open, and rebuilds the
index from the log when the first connection opens. Here a node can fail with the newest pages of the index while other nodes keep
their connections. Those would trust the old index, and write over commits that are safe in the log.

So the mount changes the unused word of the index's header, which then looks as if a writer had crashed while updating it. SQLite
recovers from that by itself. The other fields must stay, because a transaction under way reads them without checking them.

Source: SQLite's "WAL-mode File Format", section 2.1; walIndexTryHdr and sqlite3WalBeginWriteTransaction in its wal.c.
"""

from __future__ import annotations

import struct
from typing import Final

from xtreemos.xtreemfs.fuse.model import Buffer

SUFFIX: Final = b"-shm"
VERSION: Final = 3007000
START: Final = struct.Struct("=II")
"""The version and the unused word."""


def invalidated(start: Buffer) -> bytes | None:
    """Return what replaces the first `START.size` bytes of a file; None if the file is no such index."""
    if len(start) < START.size:
        return None
    version, unused = START.unpack_from(start)
    return START.pack(version, (unused + 1) % (1 << 32)) if version == VERSION else None
