"""One column: a plain file of bytes and beside it a file of sums, kept in step. Synchronous; one thread changes it at a time.

Beside a change others may read: such a reader may meet a block between its bytes and its sum, gets `Mismatch`, and asks again alone.
What a mismatch *means* (damage, or a torn write after a crash) is not known here: `trusted` is set by the caller that knows what was synced.

The sums file begins with a header that holds the file's fence: it is written before the first change of a new epoch and synced with it.
The header also has a stamp that grows with each change. The column's mark repeats it, which reveals an older copy of both files.
Whatever fails in the middle of a change (no space, a bad disk) leaves bytes of unknown content behind; their sums are made anew from what
is there, so that a failed write is no damage. If that fails too, `trusted` ends.
"""

from __future__ import annotations

import errno
import os
import struct
import time
from array import array
from collections.abc import Iterable

from isal.isal_zlib import crc32

from xtreemos.foundation.util.atomic_files import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE
from xtreemos.xtreemfs import checksums
from xtreemos.xtreemfs.auth.capability import Fence
from xtreemos.xtreemfs.checksums import HOLE, NO_ZERO, Buffer, fits, stored
from xtreemos.xtreemfs.model import SUM_BYTES
from xtreemos.xtreemfs.osd.files import File, parts
from xtreemos.xtreemfs.osd.model import Key

SLOT_BYTES = 512
HEADER_BYTES = 2 * SLOT_BYTES
"""Two places for the header, written in turn: one that was torn leaves the other."""
STEP_BYTES = 1 << 20  # read at a time by `check`
_HEADER = struct.Struct("<8sQQ")
_CHECK = struct.Struct("<I")
_OWNER = struct.Struct("<QH")
"""Whose sums these are, with a check of its own, behind the header: an older program does not write it, and reads over it."""
_MAGIC = b"XOSUMS1\n"
_STAMP_AT = 256
_STAMP_BYTES = 12  # a number and its CRC-32


class Mismatch(Exception):  # not an error of ours: it may be a race, a torn write or damage
    """Blocks (numbers, ascending) that do not fit their sums."""

    def __init__(self, bad: list[int]) -> None:
        super().__init__(f"blocks {bad[:8]} do not fit their sums")
        self.bad = bad


def header_of(key: Key, fence: Fence) -> bytes:
    """Return the contents of one header slot of a sums file."""
    head, owner = _HEADER.pack(_MAGIC, fence.epoch, fence.layout_version), _OWNER.pack(*key)
    return head + _CHECK.pack(crc32(head)) + owner + _CHECK.pack(crc32(owner))


def _stamp(number: int) -> bytes:
    raw = number.to_bytes(8, "big")
    return raw + _CHECK.pack(crc32(raw))


def _stamp_number(raw: bytes) -> int:
    """Return 0 for a missing or damaged stamp."""
    number = int.from_bytes(raw[:8], "big")
    return number if raw == _stamp(number) else 0


def is_outdated(sums: File, marked: bytes) -> bool:
    """Tell whether a file of sums is from before the stamp in its column's mark."""
    return bool(marked) and 0 < _stamp_number(sums.pread(_STAMP_BYTES, _STAMP_AT) or b"") < _stamp_number(marked)


def has_stamp(sums: File) -> bool:
    """Tell whether a column was changed in its own files. A mere copy of a pack's record has no stamp."""
    return _stamp_number(sums.pread(_STAMP_BYTES, _STAMP_AT) or b"") > 0


def _header(raw: bytes) -> Fence | None:
    if len(raw) < _HEADER.size + _CHECK.size:
        return None
    magic, epoch, layout = _HEADER.unpack_from(raw)
    (check,) = _CHECK.unpack_from(raw, _HEADER.size)
    return Fence(epoch, layout) if magic == _MAGIC and check == crc32(raw[: _HEADER.size]) else None


def _owner(raw: bytes) -> Key | None:
    """Return what a header says of whose it is, None if nothing."""
    at = _HEADER.size + _CHECK.size
    if len(raw) < at + _OWNER.size + _CHECK.size:
        return None
    (check,) = _CHECK.unpack_from(raw, at + _OWNER.size)
    return Key(*_OWNER.unpack_from(raw, at)) if check == crc32(raw[at : at + _OWNER.size]) else None


class Column:
    """An open column. `trusted`: a block that does not fit its sum is damage; else its sum is old and the bytes are taken."""

    def __init__(self, key: Key, data: File, sums: File, *, trusted: bool, lent: bool = False, fence: Fence | None = None) -> None:
        """Take two open files; `fence` is what the header says, if that is known."""
        self.key = key
        self.owner: Key | None = None
        """Whose column this is by its header; None if that does not say."""
        self.data = data
        self.sums = sums
        self.trusted = trusted
        self.lent = lent
        """Somebody else had it open for writing when we opened it."""
        self.headless = False
        """No place has a header that can be read: the next `raise_fence` writes one."""
        self.length, self.blocks = data.size()
        self.counted_bytes = self.taken_bytes()
        """So much of it is in the count of what all columns take, see `Space.count`."""
        self._slot = 1
        self.stamp = b""
        """That of the last change, as it is stored."""
        self.fence = self._read_header() if fence is None else fence
        if not self.trusted:
            taken, end = self.sums.size()[0], HEADER_BYTES + 4 * -(-self.length // SUM_BYTES)
            if taken > end or (taken > HEADER_BYTES and taken % 4):
                self.sums.truncate(min(end, taken // 4 * 4))  # a crash may have kept sums of blocks that it did not keep, or a part of one

    def drop_lost_append(self) -> None:
        """After a crash, cut off the zeros that stand for a lost append.

        ext4 can commit the length of an append within a disk block before its bytes. The last checksum then still describes
        the shorter block. A sync covers the checksums, so no synced byte is cut off.
        """
        if not self.length:
            return
        block = (self.length - 1) // SUM_BYTES
        there = self.data.pread(SUM_BYTES, block * SUM_BYTES) or b""
        if (summed := checksums.summed_length(there, self._load_now(block, 1)[0])) < len(there):
            self.data.truncate(block * SUM_BYTES + summed)
            self.refresh()

    def counted_as(self, taken_bytes: int) -> None:
        """This much of it is in the count of what all columns take."""
        self.counted_bytes = taken_bytes

    def lend(self) -> None:
        """Somebody else gets a descriptor for writing: its sums count for nothing from now on."""
        self.trusted, self.lent = False, True

    def recovered(self, at: int) -> None:
        """Its sums fit up to this byte; it is trusted if that is its end."""
        self.trusted = at >= self.length

    def close(self) -> None:
        """Close both files."""
        self.data.close()
        self.sums.close()

    # ------------------------------------------------------------------------------------------------------------ header

    def _read_header(self) -> Fence:
        raw = self.sums.pread(HEADER_BYTES, 0) or b""
        self.stamp = raw[_STAMP_AT : _STAMP_AT + _STAMP_BYTES]
        found = [(fence, slot) for slot in (0, 1) if (fence := _header(raw[slot * SLOT_BYTES :])) is not None]
        if not found:
            self.headless = True  # the sums are another matter: each is judged by its block
            return Fence()
        fence, self._slot = max(found, key=lambda pair: (pair[0].epoch, pair[0].layout_version))
        self.owner = _owner(raw[self._slot * SLOT_BYTES :])
        return fence

    def raise_fence(self, fence: Fence) -> None:
        """Remember a larger epoch or layout version; durable with the next sync."""
        raised = Fence(max(fence.epoch, self.fence.epoch), max(fence.layout_version, self.fence.layout_version))
        if raised == self.fence and not self.headless:
            return
        self.sums.pwrite(header_of(self.key, raised), (1 - self._slot) * SLOT_BYTES)
        self._slot, self.fence, self.headless = 1 - self._slot, raised, False

    def raise_stamp(self) -> None:
        """Note a change; durable with the next sync. The clock keeps the stamp growing after it was damaged."""
        stamp = _stamp(max(_stamp_number(self.stamp) + 1, time.time_ns()))
        self.sums.pwrite(stamp, _STAMP_AT)
        self.stamp = stamp

    # -------------------------------------------------------------------------------------------------------------- sums

    def _load(self, first: int, count: int, *, wait: bool = True) -> array[int] | None:
        raw = self.sums.pread(count * 4, HEADER_BYTES + first * 4, wait=wait)
        if raw is None:
            return None
        found = array("I", raw[: len(raw) // 4 * 4])
        found.extend([HOLE] * (count - len(found)))
        return found

    def _load_now(self, first: int, count: int) -> array[int]:
        found = self._load(first, count)
        assert found is not None
        return found

    def _store(self, first: int, sums: array[int]) -> None:
        self.sums.pwrite(sums.tobytes(), HEADER_BYTES + first * 4)

    def _covered(self, block: int, length: int) -> int:
        """How many bytes of a block there are in a column of `length` bytes."""
        return min(SUM_BYTES, max(0, length - block * SUM_BYTES))

    # ----------------------------------------------------------------------------------------------------------- reading

    def read(self, at: int, length: int, *, wait: bool = True, verify: bool = True) -> tuple[memoryview, tuple[int, ...]] | None:
        """Read a range; fewer bytes only at the end of the column.

        Args:
            at: first byte.
            length: bytes.
            wait: if False, only what is in memory.
            verify: if False, sums are those of what is there, whatever is stored.

        Returns:
            The bytes and the CRC-32 of each block part; None if that would have waited for the disk.

        Raises:
            Mismatch: some of the blocks do not fit. OSError: the disk failed.
        """
        total = self.length
        end = min(at + length, total)
        if at >= end:
            return memoryview(b""), ()
        first = at // SUM_BYTES
        begin = first * SUM_BYTES
        upto = min(-(-end // SUM_BYTES) * SUM_BYTES, total)
        raw = self.data.pread(upto - begin, begin, wait=wait)
        if raw is None:
            return None
        sums = self._load(first, -(-upto // SUM_BYTES) - first, wait=wait)
        if sums is None:
            return None
        if not verify:
            there = memoryview(raw)[at - begin : end - begin]
            return there, checksums.sums_of(there, at)
        view = memoryview(raw)
        crcs = [crc32(view[cut : cut + SUM_BYTES]) for cut in range(0, upto - begin, SUM_BYTES)]
        lengths = [min(SUM_BYTES, upto - place) for place in range(begin, upto, SUM_BYTES)]
        bad = [first + number for number, row in enumerate(zip(sums, crcs, lengths, strict=True)) if not fits(*row)]
        if bad or len(raw) < upto - begin:
            raise Mismatch(bad or [first + len(raw) // SUM_BYTES])
        found = view[at - begin : end - begin]
        if at != begin:
            crcs[0] = crc32(found[: SUM_BYTES - (at - begin)])
        if end != upto and not (len(crcs) == 1 and at != begin):
            last = (len(crcs) - 1) * SUM_BYTES
            crcs[-1] = crc32(view[max(last, at - begin) : end - begin])
        return found, tuple(crcs)

    def _old_block(self, block: int, length: int, sum_: int) -> bytes:
        """Bytes of a block that a change leaves in part; checked, or damage would get a fresh sum."""
        old = self.data.pread(length, block * SUM_BYTES) or b""
        if self.trusted and not fits(sum_, crc32(old), length):
            raise Mismatch([block])
        return old.ljust(length, b"\0")

    def is_in_memory(self, at: int, length: int) -> bool:
        """Whether a write there would not wait for the disk: what it must read is in memory."""
        if not self.length:
            return True
        block, last = at // SUM_BYTES, (at + length - 1) // SUM_BYTES
        if self._load(block, last - block + 1, wait=False) is None:
            return False
        for edge in {block, last}:
            there = self._covered(edge, self.length)
            if there and self.data.pread(there, edge * SUM_BYTES, wait=False) is None:
                return False
        return True

    # ---------------------------------------------------------------------------------------------------------- changing

    def write(self, at: int, data: Buffer, crcs: tuple[int, ...]) -> None:
        """Write bytes whose block parts have these CRC-32s (the caller checked them).

        Raises:
            Mismatch: a block of which a part stays is damaged; nothing was written. OSError: see the module.
        """
        view = memoryview(data)
        end = at + len(view)
        if at == end:
            return
        length = self.length
        first, last = at // SUM_BYTES, (end - 1) // SUM_BYTES
        sums = array("I", [stored(crc) for crc in crcs])
        for number, (block, inside, take) in enumerate(checksums.parts(at, len(view))):
            covered = self._covered(block, length)
            if inside or take < covered:  # something of the block stays
                cut = block * SUM_BYTES + inside - at
                sums[number] = self._sum_after(block, inside, view[cut : cut + take], covered)
        try:
            self._fill_gap(first * SUM_BYTES)
            self.data.pwrite(view, at)
            self._store(first, sums)
        except OSError:
            self._retake(min(first, length // SUM_BYTES), last + 1)
            raise
        self.length, self.blocks = self.data.size()

    def _sum_after(self, block: int, inside: int, part: memoryview, covered: int) -> int:
        """Stored sum of a block of `covered` bytes after `part` was put at `inside`."""
        sum_ = self._load_now(block, 1)[0] if covered else HOLE  # whatever a crash left behind the end
        after = inside + len(part)
        if inside >= covered and sum_ not in (HOLE, NO_ZERO):  # appended: the old bytes need not be read
            return stored(crc32(part, checksums.zeros_after(sum_, inside - covered)))
        if sum_ == HOLE and self.trusted:
            old: bytes = bytes(covered)
        else:
            old = self._old_block(block, covered, sum_) if covered else b""
        head = crc32(old[:inside].ljust(inside, b"\0"))
        return stored(crc32(old[after:], crc32(part, head)))

    def _fill_gap(self, until: int) -> None:
        """The last block, if only partly there, grows by zeros when something is put behind it."""
        block, there = divmod(self.length, SUM_BYTES)
        if not there or until <= self.length:
            return
        sums = self._load_now(block, 1)
        grown = min(SUM_BYTES, until - block * SUM_BYTES)
        if sums[0] == NO_ZERO:
            old = self._old_block(block, there, sums[0])
            sums[0] = stored(crc32(bytes(grown - there), crc32(old)))
        else:
            sums[0] = checksums.zeros_after(sums[0], grown - there)
        self._store(block, sums)

    def truncate(self, length: int) -> None:
        """Set the length. A column that has it keeps what was set aside behind its end. Raises as `write` does."""
        if length == self.length:
            return
        block, keep = divmod(length, SUM_BYTES)
        sums: array[int] | None = None
        if length < self.length and keep:
            sums = self._load_now(block, 1)
            if sums[0] != HOLE or not self.trusted:
                old = self._old_block(block, self._covered(block, self.length), sums[0])
                sums[0] = stored(crc32(memoryview(old)[:keep]))
        try:
            if length > self.length:
                self._fill_gap(length)
                self.data.truncate(length)
            else:
                self.data.truncate(length)
                self.sums.truncate(HEADER_BYTES + 4 * -(-length // SUM_BYTES))
                if sums is not None:
                    self._store(block, sums)
        except OSError:
            self._retake(min(block, self.length // SUM_BYTES), block + 1)
            raise
        self.length, self.blocks = self.data.size()

    def allocate(self, at: int, length: int, how: str) -> None:
        """As `OsdAllocate`: a(llocate), k(eep size), p(unch), z(ero). Raises as `write` does."""
        if how in ("a", "k"):
            try:
                if how == "a":
                    self._fill_gap(at + length)
                self.data.allocate(FALLOC_KEEP_SIZE if how == "k" else 0, at, length)
            except OSError:
                self._retake(self.length // SUM_BYTES, self.length // SUM_BYTES + 1)
                raise
            self.length, self.blocks = self.data.size()
            return
        if how == "z" and at + length > self.length:
            self.truncate(at + length)
        end = min(at + length, self.length)
        if at < end:
            self._zero(at, end - at, FALLOC_KEEP_SIZE | (FALLOC_PUNCH_HOLE if how == "p" else FALLOC_ZERO_RANGE))
        self.length, self.blocks = self.data.size()

    def _zero(self, at: int, length: int, mode: int) -> None:
        """Blocks that go as a whole cost nothing, however many: their sums are a hole, too."""
        end = at + length
        first, upto = at // SUM_BYTES, -(-end // SUM_BYTES)
        edges: dict[int, array[int]] = {}
        for block in {first, upto - 1}:
            covered = self._covered(block, self.length)
            begin, after = max(at - block * SUM_BYTES, 0), min(end - block * SUM_BYTES, covered)
            sums = self._load_now(block, 1)
            if (begin or after < covered) and (sums[0] != HOLE or not self.trusted):
                old = bytearray(self._old_block(block, covered, sums[0]))
                old[begin:after] = bytes(after - begin)
                edges[block] = array("I", [stored(crc32(old))])
        try:
            _clear(self.data, mode, at, end)
            _clear(self.sums, FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE, HEADER_BYTES + 4 * first, HEADER_BYTES + 4 * upto)
            for block, sums in edges.items():
                self._store(block, sums)
        except OSError:
            self._retake(first, upto)
            raise

    def _retake(self, first: int, upto: int) -> None:
        """After a change that failed half-way: sums are made of what is there."""
        try:
            self.length, self.blocks = self.data.size()
            self.sums.truncate(HEADER_BYTES + 4 * -(-self.length // SUM_BYTES))
            end = min(upto * SUM_BYTES, self.length)
            if first * SUM_BYTES >= end:
                return
            _clear(self.sums, FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE, HEADER_BYTES + 4 * first, HEADER_BYTES + 4 * -(-end // SUM_BYTES))
            for begin, after in parts(self.data, first * SUM_BYTES, end):
                self.retake(range(begin // SUM_BYTES, -(-after // SUM_BYTES)))
        except OSError:
            self.trusted = False

    def retake(self, bad: Iterable[int]) -> None:
        """Take blocks as they are, if they are still there: make their sums anew."""
        self.refresh()
        for block in bad:
            if block * SUM_BYTES < self.length:
                data = self.data.pread(SUM_BYTES, block * SUM_BYTES) or b""
                self._store(block, array("I", [stored(crc32(data))]))

    def heal(self, block: int, data: bytes, *, is_certain: bool) -> bool:
        """Replace a damaged block by bytes that fit its checksum, or by any that are `is_certain`; tell whether the block is good now.

        Missing bytes count as zeros. A crash on the way leaves the block damaged or healed.
        """
        at, length = block * SUM_BYTES, self._covered(block, self.length)
        if not length:
            return True
        good, sum_ = data[:length].ljust(length, b"\0"), self._load_now(block, 1)[0]
        there = self.data.pread(length, at) or b""
        if len(there) == length and fits(sum_, crc32(there), length):
            return True  # it was written since
        is_summed = fits(sum_, crc32(good), length)
        if not (is_summed or is_certain):
            return False
        if there != good:
            self.data.pwrite(good, at)
        if not is_summed:
            self._store(block, array("I", [stored(crc32(good))]))
        self.blocks = self.data.size()[1]
        return True

    def condemn(self, block: int) -> None:
        """Give a block a checksum that it does not fit, so that it counts as damaged."""
        if length := self._covered(block, self.length):
            crc = crc32(self.data.pread(length, block * SUM_BYTES) or b"")
            self._store(block, array("I", [next(wrong for wrong in (1, 2) if not fits(wrong, crc, length))]))

    def holes(self, at: int, length: int) -> list[bool]:
        """Tell for each block of a range that begins with a whole one whether nobody has written it."""
        return [self.trusted and sum_ == HOLE for sum_ in self._load_now(at // SUM_BYTES, -(-length // SUM_BYTES))]

    # ------------------------------------------------------------------------------------------------------------- whole

    def check(self, at: int) -> tuple[int, list[int]]:
        """Compare STEP_BYTES with their sums, the next ones from `at` on that are no hole; returns (where to go on, blocks that do not fit)."""
        at = self.next_used(at)
        try:
            self.read(at, STEP_BYTES)
        except Mismatch as mismatch:
            return at + STEP_BYTES, mismatch.bad
        return at + STEP_BYTES, []

    def next_used(self, at: int) -> int:
        """Position of the next byte at or after `at` that is no hole, or has a sum as if it were none; the length if there is none."""
        data, sums = self.data.seek(at, os.SEEK_DATA), self.sums.seek(HEADER_BYTES + 4 * (at // SUM_BYTES), os.SEEK_DATA)
        summed = max(at, (sums - HEADER_BYTES) // 4 * SUM_BYTES) if sums >= 0 else self.length
        return min(data if data >= 0 else self.length, summed)

    def seek(self, at: int, what: str) -> int:
        """Position of the next data ("d") or hole ("h") at or after `at`; -1: none."""
        if at >= self.length:
            return -1
        return self.data.seek(at, os.SEEK_DATA if what == "d" else os.SEEK_HOLE)

    def refresh(self, *, alone: bool = True) -> tuple[int, int]:
        """Return length and blocks, read anew: a passthrough descriptor may have changed them. Beside a change, which needs its own, they are not kept."""
        found = self.data.size()
        if alone:
            self.length, self.blocks = found
        return found

    def taken_bytes(self) -> int:
        """What both files take of the disk."""
        return 512 * (self.data.size()[1] + self.sums.size()[1])

    def sync(self) -> None:
        """Make bytes and sums durable (names are the disk's business)."""
        self.data.sync()
        self.sums.sync()


def _clear(file: File, mode: int, at: int, end: int) -> None:
    """Have a range of a file read as zeros. Where its file system cannot do that, they are written over what is there."""
    try:
        file.allocate(mode, at, end - at)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        for begin, after in parts(file, at, end):
            for step in range(begin, after, STEP_BYTES):
                file.pwrite(bytes(min(STEP_BYTES, after - step)), step)
