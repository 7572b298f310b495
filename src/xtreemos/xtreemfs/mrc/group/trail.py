"""What a standby keeps of its primary: the log as it comes, and a store that has of it only what the primary has answered.

So whatever another primary does not know can be cut off the log again, and the store need not be taken back. Synchronous, as `store.database`; when to
sync is the driver's business. After `close` the folder is that of any metadata server: one that opens it plays the rest of the log.
"""

from __future__ import annotations

import contextlib
import os
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import Era
from xtreemos.xtreemfs.mrc.errors import ChangeUnknown, StoreBroken
from xtreemos.xtreemfs.mrc.fsck.rows import UNREADABLE
from xtreemos.xtreemfs.mrc.machine import apply, schema
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine.names import Moved
from xtreemos.xtreemfs.mrc.store import log as logs
from xtreemos.xtreemfs.mrc.store.database import RESERVE_BYTES, Base, LmdbKv, adopt_format, refresh_index, refuse_damaged
from xtreemos.xtreemfs.mrc.store.disk import Disk, FolderDisk
from xtreemos.xtreemfs.mrc.store.log_folder import LogFolder

APPLIED_AT_ONCE: Final = 1_000  # commands: about 0.1 s, in which the primary hears nothing
COMMIT_COMMANDS: Final = 50_000  # as in `store.journal`


class StandbyStore:
    """A standby's copy of the primary's log and store."""

    def __init__(self, base: Base, disk: Disk, *, reserve_bytes: int = RESERVE_BYTES) -> None:
        """Go on from what is there.

        Raises:
            LogDamaged, StoreBroken: it cannot be used; the primary has another one.
        """
        self.kv = base
        self._base = base
        self._disk = disk
        self._reserve_bytes = reserve_bytes
        self.applied = self.committed = apply.last_seq(base)
        """Number of the last command in the store, and of that in its last commit."""
        found = [record for record in logs.recover(disk).records if record.seq > self.committed]
        if found and found[0].seq != self.committed + 1:
            raise StoreBroken(f"the log begins with command {found[0].seq}, the store ends with {self.committed}", "it is copied anew")
        self._ahead: deque[bytes] = deque(record.payload for record in found)
        """Commands that are not in the store yet, the first behind `applied`."""
        self.log = logs.Log(disk, self.committed + len(found))

    @property
    def last(self) -> int:
        """Number of the last command in the log."""
        return self.log.last

    @property
    def eras(self) -> tuple[Era, ...]:
        """Who has written the log."""
        known = schema.to_eras(self.kv.get(schema.ERAS))
        more = []
        for at, payload in enumerate(self._ahead):
            if payload[1:2] == _BEGIN and isinstance(command := do.decode(payload), do.Begin):
                more.append(Era(command.term, command.now_ms, self.applied + 1 + at))
        return (*known, *more)

    def write(self, first: int, payloads: Sequence[bytes]) -> None:
        """Append commands, the first of which has number `first`; those that are there already are left out. They are on the disk after the log was synced.

        Raises:
            StoreBroken: there is no room, the disk failed, or they do not follow: the connection has to begin anew.
        """
        if first > self.last + 1:
            raise StoreBroken(f"command {first} came after {self.last}", "it is asked for again")
        self.check_room()
        for payload in payloads[self.last + 1 - first :]:
            try:
                self.log.reserve(len(payload))
            except OSError as error:
                raise StoreBroken(f"there is no room for the log of a standby: {error}", "make room") from error
            self.log.append(payload)
            self._ahead.append(payload)

    def check_room(self) -> None:
        """StoreBroken: the disk is too full to follow."""
        if self._disk.free_bytes() < self._reserve_bytes:
            raise StoreBroken("the disk is too full for a replica of the metadata", "free some space; replication then resumes by itself")

    def follow(self, safe: int) -> bool:
        """Bring commands up to `safe` into the store, APPLIED_AT_ONCE at most; return whether there are more.

        Raises:
            StoreBroken: they do not fit it: it has to be copied anew.
        """
        for _ in range(min(safe - self.applied, len(self._ahead), APPLIED_AT_ONCE)):
            try:
                apply.apply(self.kv, self.applied + 1, do.decode(self._ahead[0]), again=True)
            except (FsError, ChangeUnknown, Moved, *UNREADABLE) as error:
                raise StoreBroken(f"command {self.applied + 1} does not fit the store: {error}", "it is copied anew") from error
            self._ahead.popleft()
            self.applied += 1
        return self.applied < safe and bool(self._ahead)

    def cut(self, after: int) -> None:
        """Forget the commands after `after`: the primary does not know them. It is not less than `applied`."""
        assert after >= self.applied, "what is in the store was answered"
        if after >= self.last:
            return
        self.log.close()
        logs.cut_after(self._disk, after)
        self.log = logs.Log(self._disk, after)
        while self.applied + len(self._ahead) > after:
            self._ahead.pop()

    def commit(self) -> None:
        """Make the store durable, and trim the log. StoreBroken: the disk failed."""
        self.log.sync()
        self._base.commit()
        self.committed = self.applied
        self.log.trim(self.committed)

    def close(self) -> None:
        """Commit and close. After StoreBroken it only closes."""
        try:
            self.commit()
            self.log.close()
        finally:
            self._base.close()

    def drop(self) -> None:
        """Close, and commit nothing: what is there is about to be replaced."""
        with contextlib.suppress(StoreBroken):
            self.log.close()
        self._base.close()


_BEGIN: Final = do.encode(do.Begin(0))[1:2]


def open_trail(folder: Path) -> StandbyStore:
    """Open (or begin) the store of a standby in `folder`, whose `Lock` the caller holds.

    Raises:
        LogDamaged, StoreBroken: it cannot be used. NewerFormat: a newer version has begun to write it.
    """
    refuse_damaged(folder / "db", quick=True)
    base = LmdbKv(folder / "db")
    try:
        adopt_format(folder, base)
        refresh_index(base)
        disk = LogFolder(folder)
        disk.refuse_shortened(apply.last_seq(base))
        return StandbyStore(base, disk)
    except BaseException:
        base.close()
        raise


def replace_store(folder: Path, copy: Path | None) -> None:
    """Put a copy of another server's store in the place of what is in `folder`, which nobody has open; None: an empty one.

    The log goes first: with a store that it does not belong to it would be believed. A server that is stopped in between has less than before, and is no standby while it is given a copy.
    """
    disk = LogFolder(folder)
    disk.forget_last()
    for name in reversed(disk.names()):
        disk.remove(name)
    disk.sync_names()
    db = FolderDisk(folder / "db")
    if copy is None:
        for name in db.names():
            db.remove(name)
    else:
        os.replace(copy, folder / "db" / "data.mdb")
    db.sync_names()
