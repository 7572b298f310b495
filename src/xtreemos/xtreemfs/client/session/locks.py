"""The file locks that programs of this mount hold at one MRC, so that a session that is opened again can bring them back. Pure."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from typing import Literal

from xtreemos.foundation.util.shares import Shares
from xtreemos.xtreemfs.client.ledger import Ledger
from xtreemos.xtreemfs.lease.locks import ROWS_PER_CLIENT_MAX
from xtreemos.xtreemfs.lease.spans import Change, Spans
from xtreemos.xtreemfs.model import volume_of
from xtreemos.xtreemfs.protocol.messages import LockRow

Kind = Literal["p", "b"]


class LockBook:
    """A new lock replaces what its owner had in its range; neighbours are one, as at the MRC: it takes back no more than it gave."""

    def __init__(self, ledger: Ledger) -> None:
        """Make it empty; what changes is noted in the ledger, too."""
        self._ledger = ledger
        self.shares = Shares[int](ROWS_PER_CLIENT_MAX)
        """The locked ranges by local uid, and one for each request that is at an MRC."""
        self._charged: dict[tuple[int, Kind, int], int] = {}
        """(inode, kind, owner) -> the uid whose share its ranges count against: the opener of the file of its first lock."""
        self._count = 0
        self._through: dict[tuple[int, Kind, int], int] = {}
        """(inode, kind, owner) -> the handle by which it last asked for a lock, if it has any: closing that one ends what it has."""
        self._files: dict[tuple[str, int, Kind], Spans] = {}
        """By (MRC, inode, kind); the owners there are (MRC, the kernel's lock owner)."""
        self._lost: dict[tuple[int, Kind, int], int] = {}
        """(inode, kind, owner) -> the handle by which it had what it has lost."""
        self._unheard: dict[int, tuple[set[tuple[Kind, int]], asyncio.Event]] = {}
        """By inode: owners that have lost a lock on it and were not told yet; set when all were."""

    def lose(self, mrc: str, row: LockRow) -> None:
        """A lock was given to somebody else while the MRC was away: its owner's descriptors are good for nothing any more."""
        through = self._through.get((row.ino, row.kind, row.owner))
        if through is None:  # given back while the MRC was being asked
            return
        self._ledger.lose_lock(through, row)  # before the lock is gone: we may be killed in between
        self.remove(mrc, row.ino, row.kind, row.owner, row.start, row.end)
        self._lost.setdefault((row.ino, row.kind, row.owner), through)
        self._unheard.setdefault(row.ino, (set(), asyncio.Event()))[0].add((row.kind, row.owner))

    def restore_lost(self, row: LockRow, fh: int) -> None:
        """It was lost in the time of the former process."""
        self._lost[row.ino, row.kind, row.owner] = fh

    def is_lost(self, ino: int, owners: set[tuple[Kind, int]]) -> bool:
        """Whether one of these owners has lost a lock on a file."""
        return bool(self._lost) and any((ino, kind, owner) in self._lost for kind, owner in owners)

    @property
    def has_lost(self) -> bool:
        """Whether any open file has lost a lock."""
        return bool(self._lost)

    def lost_handles(self) -> set[int]:
        """Return the open files that have lost a lock."""
        return set(self._lost.values())

    def handles_of(self, rows: Iterable[LockRow]) -> set[int]:
        """Return the open files through which these locks are held."""
        return {fh for row in rows if (fh := self._through.get((row.ino, row.kind, row.owner))) is not None}

    def forgive(self, ino: int, owners: set[tuple[Kind, int]], fh: int | None = None) -> None:
        """These owners have closed the file; `fh`: an open file has ended, and others may have lost what they had by another one."""
        if fh is not None:
            owners = {(kind, owner) for kind, owner in owners if self._lost.get((ino, kind, owner), fh) == fh}
        for kind, owner in owners:
            if (ino, kind, owner) in self._lost:
                del self._lost[ino, kind, owner]
                self._ledger.forgive_lock(ino, kind, owner)
        self.note_heard(ino, owners)

    def note_heard(self, ino: int, owners: set[tuple[Kind, int]]) -> None:
        """These owners were told if they have lost a lock on a file, or need not be."""
        if ino in self._unheard:
            unheard, all_heard = self._unheard[ino]
            unheard -= owners
            if not unheard:
                all_heard.set()
                del self._unheard[ino]

    async def all_heard(self, ino: int) -> None:
        """Wait until everybody who has lost a lock on a file was told."""
        if ino in self._unheard:
            await self._unheard[ino][1].wait()

    def has(self, mrc: str, ino: int, kind: Kind, owner: int) -> bool:
        """Whether an owner has any lock on a file."""
        file = self._files.get((mrc, ino, kind))
        return file is not None and (mrc, owner) in file.by_owner

    def holder_of(self, row: LockRow) -> int:
        """Return the `job_key` of the job that holds a lock, or 0. The process that took the lock may have ended, as flock(1) does."""
        return self._ledger.locker(self._through.get((row.ino, row.kind, row.owner), 0)) or 0

    def within(self, mrc: str, row: LockRow) -> tuple[LockRow, ...]:
        """Return what the owner of a row has in its range."""
        if not self.has(mrc, row.ino, row.kind, row.owner):
            return ()
        file = self._files[mrc, row.ino, row.kind]
        there = file.removing((mrc, row.owner), row.start, row.end)
        return tuple(
            LockRow(row.ino, row.kind, row.owner, max(start, row.start), min(end, row.end), write, pid)
            for start, end, write, pid in file.by_owner[there.owner][there.start : there.end]
        )

    def ending(self, ino: int, owners: set[tuple[Kind, int]], fh: int) -> set[tuple[Kind, int]]:
        """Return those of these owners whose locks end with an open file.

        Others have closed it before, and locked the file anew by another: a child or a mapping may have kept this one, or the kernel tells late
        that it is gone. It may have given its number as an owner to the next one by then.
        """
        return {(kind, owner) for kind, owner in owners if self._through.get((ino, kind, owner)) == fh}

    def charged(self, row: LockRow, fh: int) -> int:
        """Return the uid whose share a lock counts against."""
        return self._charged.get((row.ino, row.kind, row.owner), self._ledger.opener(fh))

    def has_room(self, mrc: str, row: LockRow, fh: int, *, unlocks: bool) -> bool:
        """Tell whether a user's share allows a request. An unlock needs room too if it splits a range."""
        if self.shares.has_room(self.charged(row, fh)):
            return True
        file, owner = self._files.get((mrc, row.ino, row.kind)) or Spans(), (mrc, row.owner)
        change = (
            file.removing(owner, row.start, row.end) if unlocks else file.adding(owner, (row.start, row.end, row.write, row.pid))
        )
        return change.growth <= 0

    def add(self, mrc: str, row: LockRow, fh: int) -> None:
        """A lock was got through an open file."""
        self._charged[row.ino, row.kind, row.owner] = self.charged(row, fh)
        self._through[row.ino, row.kind, row.owner] = fh
        file = self._files.setdefault((mrc, row.ino, row.kind), Spans())
        self._change(file, row.ino, row.kind, file.adding((mrc, row.owner), (row.start, row.end, row.write, row.pid)))

    def ask(self, mrc: str, row: LockRow, fh: int) -> None:
        """An owner asks for a lock. An owner that shares a whole file and wants it alone does not share it any more, whether it gets that or not (flock(2))."""
        if self.has(mrc, row.ino, row.kind, row.owner):
            self._through[row.ino, row.kind, row.owner] = fh
        if row.kind == "b" and row.write and not all(had.write for had in self.within(mrc, row)):
            self.remove(mrc, row.ino, row.kind, row.owner)

    def remove(self, mrc: str, ino: int, kind: Kind, owner: int, start: int = 0, end: int = (1 << 63) - 1) -> None:
        """A range (both ends inclusive) was unlocked."""
        if not self.has(mrc, ino, kind, owner):
            return
        file = self._files[mrc, ino, kind]
        self._change(file, ino, kind, file.removing((mrc, owner), start, end))
        if not self.has(mrc, ino, kind, owner):
            del self._through[ino, kind, owner], self._charged[ino, kind, owner]
        if not file.by_owner:
            del self._files[mrc, ino, kind]

    def _change(self, file: Spans, ino: int, kind: Kind, change: Change) -> None:
        """Change what an owner has, here and in the ledger."""
        owner = change.owner[1]
        before = file.by_owner.get(change.owner, [])[change.start : change.end]
        file.apply(change)
        self._count += change.growth
        self.shares.add(self._charged[ino, kind, owner], change.growth)
        old, new = ([LockRow(ino, kind, owner, *span) for span in spans] for spans in (before, change.spans))
        self._ledger.change_locks(self._through[ino, kind, owner], old, new)

    def rows(self, mrc: str) -> tuple[LockRow, ...]:
        """Return all locks held at one MRC."""
        return tuple(
            LockRow(ino, kind, owner, *span)
            for (at, ino, kind), file in self._files.items()
            for (_mrc, owner), spans in file.by_owner.items()
            for span in spans
            if at == mrc
        )

    def move(self, old: str, new: str, volumes: Collection[int]) -> list[LockRow]:
        """These volumes have moved to another MRC; return their locks. The ledger names no MRC."""
        moved = [row for row in self.rows(old) if volume_of(row.ino) in volumes]
        for row in moved:
            self._files.pop((old, row.ino, row.kind), None)
            file = self._files.setdefault((new, row.ino, row.kind), Spans())
            file.apply(file.adding((new, row.owner), (row.start, row.end, row.write, row.pid)))
        return moved

    def rows_in(self, mrc: str, ino: int, kind: Kind) -> tuple[LockRow, ...]:
        """Return the locks of one kind in one file."""
        file = self._files.get((mrc, ino, kind)) or Spans()
        return tuple(LockRow(ino, kind, owner, *span) for (_mrc, owner), spans in file.by_owner.items() for span in spans)

    def blocker(self, mrc: str, row: LockRow) -> LockRow | None:
        """Return the first lock of another owner on this mount that is in the way of a request."""
        file = self._files.get((mrc, row.ino, row.kind)) or Spans()
        found = next(file.blockers(row.start, row.end, write=row.write, owner=(mrc, row.owner)), None)
        return LockRow(row.ino, row.kind, found[1][1], *found[0]) if found else None

    def __len__(self) -> int:
        return self._count
