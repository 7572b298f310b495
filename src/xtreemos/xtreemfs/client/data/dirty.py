"""What was written to one file and is not yet on its OSDs: ranges of bytes, the newest wins, cut into pieces worth a request. Pure.

The file is seen as buckets of `BUCKET_BYTES`; in each lie disjoint extents in order. An extent that is being sent ("flying") is no
longer changed: writes over it make new extents, which are not taken before the old one has landed, so an OSD never gets two
writes of one place at the same time. Reads lay flying and then waiting extents over what the OSDs answer.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

Span = tuple[int, int]
"""First byte, and the byte behind the last."""

Buffer = bytes | bytearray | memoryview
BUCKET_BYTES = 1 << 20  # a full one is sent at once; also the most that one request carries
# What holding and sending an extent costs, whatever its length; counts against the bound over all files.
EXTENT_COST_BYTES = 16 << 10
KEEP_BYTES = 1 << 18  # a write at least so long is kept where it arrived; shorter ones are copied (the buffer they came in is long)


def overlaps(span: Span, others: Iterable[Span]) -> bool:
    """Tell whether a range touches one of others."""
    return any(span[0] < end and begin < span[1] for begin, end in others)


def widened(spans: Iterable[Span], unit: int) -> list[Span]:
    """Return the whole units (pages) of which ranges have bytes, in order, each once: ranges that meet are one."""
    joined: list[Span] = []
    for begin, end in sorted({(begin // unit * unit, -(-end // unit) * unit) for begin, end in spans}):
        if joined and begin <= joined[-1][1]:
            joined[-1] = (joined[-1][0], max(end, joined[-1][1]))
        else:
            joined.append((begin, end))
    return joined


def without(whole: Iterable[Span], holes: Iterable[Span], unit: int) -> list[Span]:
    """Return ranges less other ranges, which are widened to whole units (pages) first."""
    cuts = widened(holes, unit)
    left = []
    for begin, end in whole:
        at = begin
        for hole_begin, hole_end in cuts:
            if hole_end <= at or hole_begin >= end:
                continue
            if hole_begin > at:
                left.append((at, hole_begin))
            at = max(at, hole_end)
        if at < end:
            left.append((at, end))
    return left


@dataclass(slots=True, eq=False)
class Extent:
    """Bytes `data` at `start`; `data` is a bytearray of ours, or a view that nobody changes."""

    start: int
    data: Buffer
    mark: int = 0
    """The newest one (`DirtyFile.mark`) when the oldest of its bytes were written."""

    @property
    def end(self) -> int:
        """First byte behind it."""
        return self.start + len(self.data)

    def owned(self) -> bytearray:
        """Return the data as a bytearray that may be changed."""
        if not isinstance(self.data, bytearray):
            self.data = bytearray(self.data)
        return self.data


class DirtyFile:
    """The unwritten bytes of one file. `waiting_bytes` and `flying_bytes` count them, `waiting_count` the extents that wait."""

    __slots__ = ("_buckets", "_mark", "bucket_bytes", "flying", "flying_bytes", "waiting_bytes", "waiting_count")

    def __init__(self) -> None:
        self._buckets: dict[int, list[Extent]] = {}
        """What waits; the bucket that has waited longest comes first."""
        self._mark = 0
        self.bucket_bytes = BUCKET_BYTES
        self.flying: list[Extent] = []
        self.waiting_bytes = 0
        self.waiting_count = 0
        self.flying_bytes = 0

    @property
    def total_bytes(self) -> int:
        """All bytes that it holds."""
        return self.waiting_bytes + self.flying_bytes

    @property
    def cost_bytes(self) -> int:
        """What it costs to hold: small pieces cost more than their bytes."""
        return self.waiting_bytes + self.flying_bytes + EXTENT_COST_BYTES * (self.waiting_count + len(self.flying))

    def __bool__(self) -> bool:
        return bool(self.waiting_bytes or self.flying_bytes)

    def cut_at(self, bucket_bytes: int) -> None:
        """Use buckets of another size. Only while it holds nothing."""
        self._buckets.clear()
        self.bucket_bytes = bucket_bytes

    def mark(self) -> int:
        """Return a mark between what was written until now and what will be."""
        self._mark += 1
        return self._mark

    def has_before(self, mark: int) -> bool:
        """Tell whether anything from before a mark is unwritten; what was joined with it counts as old, too."""
        return any(extent.mark < mark for extent in self.extents())

    def write(self, offset: int, data: Buffer) -> bool:
        """Take bytes written at `offset` (>= 0). Return whether a bucket is full now, so worth sending."""
        rest = memoryview(data)
        full = False
        while rest:
            room = self.bucket_bytes - offset % self.bucket_bytes
            full |= self._write_in(offset // self.bucket_bytes, offset, rest[:room])
            rest, offset = rest[room:], offset + room
        return full

    def _write_in(self, index: int, start: int, data: memoryview) -> bool:
        extents = self._buckets.setdefault(index, [])
        length = len(data)
        end = start + length
        if not extents:  # as in each new file
            extents.append(Extent(start, data if length >= KEEP_BYTES else bytearray(data), self._mark))
            self.waiting_count += 1
            self.waiting_bytes += length
            return length == self.bucket_bytes
        if extents[-1].end == start and length < KEEP_BYTES:  # the usual case: going on where the last one ended
            self.waiting_bytes += length
            extents[-1].owned().extend(data)
            return end - extents[-1].start == self.bucket_bytes
        first = bisect_left(extents, start, key=lambda e: e.end)
        last = first
        while last < len(extents) and extents[last].start <= end:
            last += 1
        touched = extents[first:last]
        before = sum(len(e.data) for e in touched)
        mark = min((e.mark for e in touched), default=self._mark)
        merged = _merge(touched, start, data)
        merged.mark = mark
        extents[first:last] = [merged]
        self.waiting_count += 1 - len(touched)
        self.waiting_bytes += len(merged.data) - before
        return len(merged.data) == self.bucket_bytes

    def take(self, *, full_only: bool = False, bytes_max: int = 1 << 62, count_max: int = 1 << 62) -> list[Extent]:
        """Move extents from waiting to flying until `bytes_max` or `count_max` is reached; with `full_only` only full buckets.

        Buckets that have waited longest go first, else a steady writer would keep some back for ever. Extents under which something still flies are left.
        """
        taken: list[Extent] = []
        got = 0
        flying: dict[int, list[Extent]] = {}
        for extent in self.flying:
            flying.setdefault(extent.start // self.bucket_bytes, []).append(extent)
        for index in list(self._buckets):
            keep: list[Extent] = []
            under = flying.get(index, ())
            for extent in self._buckets[index]:
                held = got >= bytes_max or len(taken) >= count_max or (full_only and not self._is_full(index, extent))
                if held or any(f.start < extent.end and extent.start < f.end for f in under):
                    keep.append(extent)
                    continue
                taken.append(extent)
                got += len(extent.data)
            if keep:
                self._buckets[index] = keep
            else:
                del self._buckets[index]
            if got >= bytes_max or len(taken) >= count_max:
                break
        self.flying += taken
        self.flying_bytes += got
        self.waiting_bytes -= got
        self.waiting_count -= len(taken)
        return taken

    def _is_full(self, index: int, extent: Extent) -> bool:
        """Whether a bucket is worth sending; also one that a full one goes on from: if there is no room for all, the first bytes come first."""
        if len(extent.data) == self.bucket_bytes:
            return True
        following = self._buckets.get(index + 1, ()) if extent.end == (index + 1) * self.bucket_bytes else ()
        return any(len(after.data) == self.bucket_bytes for after in following)

    def landed(self, *extents: Extent) -> None:
        """Extents given by `take` are on their OSDs, or given up. Unknown ones (cleared meanwhile) are ignored."""
        gone = set(extents)
        self.flying_bytes -= sum(len(extent.data) for extent in self.flying if extent in gone)
        self.flying = [extent for extent in self.flying if extent not in gone]

    def take_back(self, extents: Iterable[Extent]) -> None:
        """Extents that fly wait again, below what was written since."""
        for extent in extents:
            newer = [(start, bytes(data)) for start, data in self._waiting_over(extent.start, len(extent.data))]
            self.landed(extent)
            for start, data in ((extent.start, extent.data), *newer):
                self.write(start, data)
        for waiting in self._buckets.values():
            for extent in waiting:
                extent.mark = 0

    def _waiting_over(self, offset: int, length: int) -> list[tuple[int, memoryview]]:
        end = offset + length
        indexes = range(offset // self.bucket_bytes, (end - 1) // self.bucket_bytes + 1) if self.waiting_bytes and length else ()
        return [_cut(e, offset, end) for index in indexes for e in self._buckets.get(index, ()) if e.start < end and offset < e.end]

    def overlay(self, offset: int, length: int) -> list[tuple[int, memoryview]]:
        """Return what lies over a range, as (position in the file, bytes), to be laid on in this order."""
        end = offset + length
        return [_cut(e, offset, end) for e in self.flying if e.start < end and offset < e.end] + self._waiting_over(offset, length)

    def covers(self, offset: int, length: int) -> bool:
        """Tell whether `overlay` has every byte of the range (length >= 1), so that no OSD need be asked."""
        at = offset
        for start, data in sorted((start, len(data)) for start, data in self.overlay(offset, length)):
            if start > at:
                return False
            at = max(at, start + data)
        return at >= offset + length

    def truncate(self, size: int) -> None:
        """Forget what waits at or behind byte `size`. What flies has to be waited for by whoever truncates."""
        for index in [i for i in self._buckets if (i + 1) * self.bucket_bytes > size]:
            keep = []
            for extent in self._buckets[index]:
                if extent.start >= size:
                    self.waiting_bytes -= len(extent.data)
                    self.waiting_count -= 1
                    continue
                if extent.end > size:
                    self.waiting_bytes -= extent.end - size
                    extent.data = memoryview(extent.data)[: size - extent.start]
                keep.append(extent)
            if keep:
                self._buckets[index] = keep
            else:
                del self._buckets[index]

    def clear(self) -> int:
        """Forget everything; return how many bytes that was."""
        lost = self.total_bytes
        self._buckets.clear()
        self.flying.clear()
        self.waiting_bytes = self.waiting_count = self.flying_bytes = 0
        return lost

    def extents(self) -> Iterator[Extent]:
        """Everything held: flying, then waiting."""
        yield from self.flying
        for waiting in self._buckets.values():
            yield from waiting


def _merge(touched: list[Extent], start: int, data: memoryview) -> Extent:
    """Lay `data` at `start` over extents that overlap or touch it."""
    if not touched:
        return Extent(start, data if len(data) >= KEEP_BYTES else bytearray(data))
    end = start + len(data)
    low, high = touched[0], touched[-1]
    if low.start >= start and high.end <= end:
        return Extent(start, data if len(data) >= KEEP_BYTES else bytearray(data))
    if low is high and low.start <= start and end <= low.end:
        low.owned()[start - low.start : end - low.start] = data
        return low
    joined = bytearray()
    begin = min(low.start, start)
    if low.start < start:
        joined += memoryview(low.data)[: start - low.start]
    joined += data
    if high.end > end:
        joined += memoryview(high.data)[end - high.start :]
    return Extent(begin, joined)


def _cut(extent: Extent, begin: int, end: int) -> tuple[int, memoryview]:
    """The part of an extent in [begin, end), which is not empty."""
    start = max(extent.start, begin)
    return start, memoryview(extent.data)[start - extent.start : min(extent.end, end) - extent.start]
