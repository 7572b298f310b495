"""What the next mount process has to know if this one is killed: rows in memory that outlives it. No I/O.

    inode   the kernel knows it: attributes, pages and names of it may be cached there
    dirty   bytes of it were taken and are not at the OSDs, so they are lost if we die; or some were lost. Its open files have to hear that
    file    an open file, by the handle that the kernel shows us
    passed  a file of the OSD that the kernel reads by itself (`passthrough`), or that is perhaps still mapped
    lock    a file lock that the MRC gave us, and the handle that it was taken through
    lost    whose lock on a file was given to somebody else, and the handle whose programs must not go on as if they had it
    proof   what an MRC that has started again wants to see of an open file (`Grant.proof`)
    stake   a job may have unsent changes in an inode (`stakes`)
    loss    a job has lost changes
    unsynced a job's changes of a file may not be on the disks (`unsynced`)
    locker  the job that takes locks through an open file
    fenced  an open file whose mappings are not written back, because their program has lost a lock

Rows have one size; the kind is its last byte and is written last (and cleared first), so that a row that is there is whole, wherever
the kill comes. Slot 0 is the head. The memory is shared: another process maps it and reads the rows.
"""

from __future__ import annotations

import functools
import hashlib
import math
import mmap
from collections.abc import Iterable, Iterator
from enum import IntEnum
from struct import Struct
from typing import Final, Literal, NamedTuple

from xtreemos.xtreemfs.protocol.messages import LockRow

SLOTS_MAX: Final = 1 << 20  # 48 MiB; pages of it are taken only as rows come. More, and nothing can be taken over
MAGIC: Final = 0x584F534C_00000001  # with the version of the layout

LockKind = Literal["p", "b"]

_HEAD = Struct("<QIIB")  # magic, how often it was taken over, slots used, whether rows did not fit
_ROW = Struct("<QQQQQIxxxB")  # five numbers, a short one, the kind
_PROOF = Struct("<QQQQ")
_NAME = Struct("<QQQ")  # the end of a file's name
_BYTES = _ROW.size
_KIND_AT = _BYTES - 1
LEDGER_BYTES: Final = SLOTS_MAX * _BYTES


class _Kind(IntEnum):
    FREE = 0
    INODE = 1
    DIRTY = 2
    FILE = 3
    LOCK = 4
    PASSED = 5
    PROOF = 6
    LOST_LOCK = 7
    STAKE = 8
    LOSS = 9
    LOCKER = 10
    UNSYNCED = 11
    FENCED = 12


@functools.lru_cache(maxsize=1024)
def job_key(job: str) -> int:
    """Return the number that stands for a job's name in rows."""
    return int.from_bytes(hashlib.blake2b(job.encode(), digest_size=8).digest())


class KeptLock(NamedTuple):
    """A lock, and the handle of the open file that it was taken through."""

    fh: int
    row: LockRow


class Ledger:
    """The rows. One thread; whoever made the memory says whether another process can have it."""

    def __init__(self, memory: mmap.mmap | None = None) -> None:
        """Take over the rows that are in `memory` (of `LEDGER_BYTES`, zeros if fresh); memory of its own if none is given.

        Raises:
            ValueError: another version wrote it, or rows are missing in it.
        """
        self._memory = mmap.mmap(-1, LEDGER_BYTES) if memory is None else memory
        self._slots: dict[tuple[int, int], int] = {}
        self._locks: dict[tuple[int, LockKind, int, int], int] = {}
        """By (inode, kind, owner, first byte)."""
        self._left_locks: list[int] = []
        """Those of the former process, until ours are there."""
        self._lost_locks: dict[tuple[int, LockKind, int], int] = {}
        """By (inode, kind, owner)."""
        self._free: list[int] = []
        self._end = 1
        self.generation = 0
        """How often it was taken over."""
        magic, generation, end, overflown = _HEAD.unpack_from(self._memory)
        if magic:
            if magic != MAGIC or overflown:
                raise ValueError("what the former mount process has left cannot be taken over")
            self.generation, self._end = generation + 1, end
            self._read()
        self._write_head()

    def _write_head(self, *, overflown: bool = False) -> None:
        _HEAD.pack_into(self._memory, 0, MAGIC, self.generation, self._end, overflown)

    def _read(self) -> None:
        for slot, row in self._rows():
            kind = row[6]
            if kind == _Kind.LOCK:
                self._left_locks.append(slot)
            elif kind == _Kind.LOST_LOCK:
                lock = _lock_of(row).row
                self._lost_locks[lock.ino, lock.kind, lock.owner] = slot
            elif kind:
                self._slots[kind, row[0]] = slot
            else:
                self._free.append(slot)

    def _rows(self) -> Iterator[tuple[int, tuple[int, ...]]]:
        for slot in range(1, self._end):
            yield slot, _ROW.unpack_from(self._memory, slot * _BYTES)

    def _put(self, kind: _Kind, *numbers: int, short: int = 0) -> int:
        if self._free:
            slot = self._free.pop()
        elif self._end < SLOTS_MAX:
            slot = self._end
            self._end += 1
            self._write_head()
        else:
            self._write_head(overflown=True)
            return 0
        five = (*numbers, 0, 0, 0, 0, 0)[:5]
        _ROW.pack_into(self._memory, slot * _BYTES, *five, short, kind)
        return slot

    def _clear(self, slot: int) -> None:
        if slot:
            self._memory[slot * _BYTES + _KIND_AT] = 0
            self._free.append(slot)

    def _add(self, kind: _Kind, first: int, *more: int, short: int = 0) -> None:
        if (kind, first) not in self._slots:
            self._slots[kind, first] = self._put(kind, first, *more, short=short)

    def _remove(self, kind: _Kind, first: int) -> None:
        self._clear(self._slots.pop((kind, first), 0))

    # ----------------------------------------------------------------------------------------------------------- writing

    def know(self, ino: int) -> None:
        """The kernel knows an inode from now on."""
        self._add(_Kind.INODE, ino)

    def forget(self, ino: int) -> None:
        """The kernel knows it no more."""
        self._remove(_Kind.INODE, ino)

    def note_dirty(self, ino: int) -> None:
        """Bytes of a file are with us alone, or were lost and nobody has heard of that."""
        self._add(_Kind.DIRTY, ino)

    def note_clean(self, ino: int) -> None:
        """No more."""
        self._remove(_Kind.DIRTY, ino)

    def note_stake(self, job: str, ino: int, name: bytes) -> None:
        """A job may have unsent changes in an inode from now on."""
        self._add(_Kind.STAKE, job_key(job) ^ ino, ino, *_numbers_of(name))

    def end_stake(self, job: str, ino: int) -> None:
        """The job has none any more."""
        self._remove(_Kind.STAKE, job_key(job) ^ ino)

    def note_unsynced(self, key: int, ino: int) -> None:
        """The job with this `job_key` has changed a file, which is not synced yet."""
        self._add(_Kind.UNSYNCED, key ^ ino, ino)

    def end_unsynced(self, key: int, ino: int) -> None:
        """The job's changes of the file are durable."""
        self._remove(_Kind.UNSYNCED, key ^ ino)

    def note_loss(self, key: int, written_at: float, name: str) -> None:
        """The job with this `job_key` has lost a change of that time. For a moment its earlier loss is there, too."""
        earlier = self._slots.pop((_Kind.LOSS, key), 0)
        self._add(_Kind.LOSS, key, math.ceil(written_at * 1e6), *_numbers_of(name.encode()))
        self._clear(earlier)

    def forget_loss(self, key: int) -> None:
        """Nobody will ask for a job's loss any more."""
        self._remove(_Kind.LOSS, key)

    def inherit_losses(self, now_at: float) -> list[tuple[int, float, str]]:
        """End the former process's stakes: those in dirty inodes are losses. Return all losses, as `note_loss` takes them."""
        for row in self._all(_Kind.STAKE):
            if (_Kind.DIRTY, row[1]) in self._slots:
                self.note_loss(row[0] ^ row[1], now_at, _name_of(row) or f"inode {row[1]:x}")
            self._remove(_Kind.STAKE, row[0])
        return [(row[0], row[1] / 1e6, _name_of(row)) for row in self._all(_Kind.LOSS)]

    def open(self, fh: int, ino: int, flags: int, uid: int) -> None:
        """A file was opened under this handle by a local user."""
        self._add(_Kind.FILE, fh, ino, uid, short=flags)

    def close(self, fh: int) -> None:
        """It was closed."""
        self._remove(_Kind.FILE, fh)
        self._remove(_Kind.LOCKER, fh)
        self._remove(_Kind.FENCED, fh)

    def fence(self, fh: int) -> None:
        """No mapping of a file is written back while this handle of it is open."""
        self._add(_Kind.FENCED, fh)

    def note_locker(self, fh: int, job: str) -> None:
        """A job takes locks through an open file; "" stands for a program outside jobs."""
        self._add(_Kind.LOCKER, fh, job_key(job) if job else 0)

    def prove(self, ino: int, proof: bytes) -> None:
        """This is the proof for an open file from now on; b"": it is not open any more. One for more than two users has no room and is not kept."""
        self._remove(_Kind.PROOF, ino)
        if 0 < len(proof) <= _PROOF.size:
            self._add(_Kind.PROOF, ino, *_PROOF.unpack(proof.ljust(_PROOF.size, b"\0")), short=len(proof))

    def pass_by(self, ino: int, number: int, lent_ns: int = 0, uid: int = 0) -> None:
        """The kernel has the OSD's file of an inode under this number; 0: closed, but perhaps still mapped. `lent_ns`, `uid`: see `passthrough.Lent`."""
        self._remove(_Kind.PASSED, ino)
        self._add(_Kind.PASSED, ino, number, lent_ns, uid)

    def end_pass(self, ino: int) -> None:
        """It has it no more."""
        self._remove(_Kind.PASSED, ino)

    def change_locks(self, fh: int, old: Iterable[LockRow], new: Iterable[LockRow]) -> None:
        """An owner has other locks instead of some old ones, through this handle. For a moment both are there: a kill must not take what it keeps."""
        slots = [self._locks.pop((row.ino, row.kind, row.owner, row.start)) for row in old]
        for row in new:
            self._locks[row.ino, row.kind, row.owner, row.start] = self._put_lock(_Kind.LOCK, fh, row)
        for slot in slots:
            self._clear(slot)

    def _put_lock(self, kind: _Kind, fh: int, row: LockRow) -> int:
        packed = fh << 2 | row.write << 1 | (row.kind == "p")
        return self._put(kind, row.ino, row.owner, row.start, row.end, packed, short=row.pid)

    def lose_lock(self, fh: int, row: LockRow) -> None:
        """The owner of a lock, taken through this handle, has lost it."""
        if (row.ino, row.kind, row.owner) not in self._lost_locks:
            self._lost_locks[row.ino, row.kind, row.owner] = self._put_lock(_Kind.LOST_LOCK, fh, row)

    def forgive_lock(self, ino: int, kind: LockKind, owner: int) -> None:
        """An owner that may have lost a lock has closed the file."""
        self._clear(self._lost_locks.pop((ino, kind, owner), 0))

    def forget_left_locks(self) -> None:
        """What is still right of the former process's locks was told anew."""
        while self._left_locks:
            self._clear(self._left_locks.pop())

    # ----------------------------------------------------------------------------------------------------------- reading

    def inodes(self) -> list[int]:
        """Return what the kernel knows."""
        return [first for kind, first in self._slots if kind == _Kind.INODE]

    def dirty(self) -> set[int]:
        """Return the files of which bytes were not at the OSDs."""
        return {first for kind, first in self._slots if kind == _Kind.DIRTY}

    def stakes(self) -> dict[int, set[int]]:
        """Return the inodes in which each job has a stake, by `job_key`."""
        return self._by_job(_Kind.STAKE)

    def unsynced(self) -> dict[int, set[int]]:
        """Return the unsynced files of each job, by `job_key`."""
        return self._by_job(_Kind.UNSYNCED)

    def _by_job(self, kind: _Kind) -> dict[int, set[int]]:
        inos: dict[int, set[int]] = {}
        for row in self._all(kind):
            inos.setdefault(row[0] ^ row[1], set()).add(row[1])
        return inos

    def files(self) -> list[tuple[int, int, int, int]]:
        """Return rows of (handle, inode, flags of the open, uid that opened it)."""
        return [(row[0], row[1], row[5], row[2]) for row in self._all(_Kind.FILE)]

    def opener(self, fh: int) -> int:
        """Return the uid that opened a file; 0 if none is noted."""
        slot = self._slots.get((_Kind.FILE, fh))
        return int(_ROW.unpack_from(self._memory, slot * _BYTES)[2]) if slot else 0

    def locker(self, fh: int) -> int | None:
        """Return the `job_key` of the job that locks through an open file; 0 for another program, None if none is noted."""
        slot = self._slots.get((_Kind.LOCKER, fh))
        return _ROW.unpack_from(self._memory, slot * _BYTES)[1] if slot else None

    def is_fenced(self, fh: int) -> bool:
        """Tell whether `fence` was called for an open file."""
        return (_Kind.FENCED, fh) in self._slots

    def proofs(self) -> dict[int, bytes]:
        """Return the proofs for open files, by inode."""
        return {row[0]: _PROOF.pack(*row[1:5])[: row[5]] for row in self._all(_Kind.PROOF)}

    def passed(self) -> list[tuple[int, int, int, int]]:
        """Return rows of what `pass_by` was told."""
        return [(row[0], row[1], row[2], row[3]) for row in self._all(_Kind.PASSED)]

    def _all(self, wanted: _Kind) -> list[tuple[int, ...]]:
        return [_ROW.unpack_from(self._memory, slot * _BYTES) for (kind, _first), slot in self._slots.items() if kind == wanted]

    def left_locks(self) -> list[KeptLock]:
        """Return the locks of the former process. Some may overlap: it was killed while it changed them."""
        return [_lock_of(_ROW.unpack_from(self._memory, slot * _BYTES)) for slot in self._left_locks]

    def lost_locks(self) -> list[KeptLock]:
        """Return for each owner that has lost locks on a file one of them."""
        return [_lock_of(_ROW.unpack_from(self._memory, slot * _BYTES)) for slot in self._lost_locks.values()]

    def __len__(self) -> int:
        return len(self._slots) + len(self._locks) + len(self._lost_locks)


def _numbers_of(name: bytes) -> tuple[int, ...]:
    short = name if len(name) <= _NAME.size else b"..." + name[3 - _NAME.size :]
    return _NAME.unpack(short.ljust(_NAME.size, b"\0"))


def _name_of(row: tuple[int, ...]) -> str:
    return _NAME.pack(*row[2:5]).rstrip(b"\0").decode(errors="replace")


def _lock_of(row: tuple[int, ...]) -> KeptLock:
    ino, owner, start, end, packed, pid, _kind = row
    return KeptLock(packed >> 2, LockRow(ino, "p" if packed & 1 else "b", owner, start, end, bool(packed & 2), pid))
