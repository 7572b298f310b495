"""A job's output in a file with a cap, for jobs that run without anybody attached.

jobd writes the file itself: the job holds a pipe, so no descriptor of the container points outside of it (CRIU), and the cap
holds for whatever the job does. Behind the cap output is dropped, after one line that says so; the job is never blocked by it.

The files lie on the disk of the node's daemons. All that jobd has open may together take a part of the space that would be free
without them (`bound_bytes`), and each member has a share of that. A stream that exceeds the share ends as it would on a full disk. Xosd bounds the
output of ended jobs (`node/jobs/folders.py`).

Members are served in turn, however many streams each has: the loop watches one epoll set for each member.
"""

from __future__ import annotations

import os
import select
import traceback
from collections.abc import Callable, Hashable, Mapping
from pathlib import Path

from xtreemos.foundation.ipc.frames import CHUNK_BYTES, WINDOW_BYTES, BadFrame, Kind
from xtreemos.foundation.jobd.connection import Connection
from xtreemos.foundation.jobd.loop import READ, Loop
from xtreemos.foundation.jobd.model import STDERR, STDOUT, OffsetGone
from xtreemos.foundation.jobd.reasons import OVER_SHARE, REASON_OUTPUT
from xtreemos.foundation.util.shares import share_of

SPOOL_NAMES = {STDOUT: "stdout", STDERR: "stderr"}
FREE_PART = 4
SCARCE_PART = 32
ASSURED_BYTES = 64 << 10
"""Each stream may take so much beyond the share, so that a member's flood does not silence that member's other jobs."""
STREAMS_PER_TURN = 4
TRICKLE_BYTES = 4096
TRICKLE_PAUSE_S = 0.002
"""After a turn with less than TRICKLE_BYTES, a member's lines gather in their pipes. Else jobd would wake for each line."""


class Spools:
    """The open output files of all members. `free_bytes` returns the free space of their disk."""

    def __init__(self, loop: Loop, free_bytes: Callable[[], int]) -> None:
        self.loop = loop
        self._free_bytes = free_bytes
        self._reserve_bytes = 0
        self._members: dict[Hashable, MemberSpools] = {}

    def reserve(self, reserve_bytes: int) -> None:
        """Set the space that the node's file servers need; see `bound_bytes`."""
        self._reserve_bytes = reserve_bytes

    def of(self, member: Hashable) -> MemberSpools:
        """Return the part of one member. It lasts as long as jobd."""
        if member not in self._members:
            self._members[member] = MemberSpools(self)
        return self._members[member]

    def room_bytes(self, own_bytes: int) -> int:
        """Return how much more a member may write whose files have `own_bytes`."""
        total_bytes = sum(one.held_bytes for one in self._members.values())
        all_bytes = bound_bytes(self._free_bytes() + total_bytes, self._reserve_bytes)
        return max(0, share_of(all_bytes - (total_bytes - own_bytes)) - own_bytes)


def bound_bytes(free_bytes: int, reserve_bytes: int) -> int:
    """Return how much output may take of `free_bytes`. Running and ended jobs each get this bound, and together spare the reserve.

    A disk that has little or nothing beyond the reserve still takes some output.
    """
    return min(free_bytes // FREE_PART, max((free_bytes - reserve_bytes) // 2, free_bytes // SCARCE_PART))


def free_bytes_of(folder: Path) -> int:
    """Return the free space of a folder's disk. A file system that states no size counts as very large."""
    disk = os.statvfs(folder)
    return disk.f_bavail * disk.f_frsize if disk.f_blocks else 1 << 62


class MemberSpools:
    """One member's output: its size, and the pipes that share that member's turn."""

    def __init__(self, spools: Spools) -> None:
        self.held_bytes = 0
        self._spools = spools
        self._loop = spools.loop
        self._epoll = select.epoll()
        self._readers: dict[int, Callable[[], int]] = {}
        self._loop.register(self._epoll.fileno(), READ, self._take_turn)

    def room_bytes(self) -> int:
        """Return how much more the member may write."""
        return self._spools.room_bytes(self.held_bytes)

    def count(self, added_bytes: int) -> None:
        """Note that the open files have grown or, with a negative number, that one was closed."""
        self.held_bytes += added_bytes

    def watch(self, fd: int, read: Callable[[], int]) -> None:
        """Call `read`, which returns a number of bytes, in the member's turns while `fd` is readable."""
        self._epoll.register(fd, READ)
        self._readers[fd] = read

    def unwatch(self, fd: int) -> None:
        """Stop that; do this before closing the descriptor."""
        if self._readers.pop(fd, None) is not None:
            self._epoll.unregister(fd)

    def _take_turn(self, _events: int) -> None:
        """The kernel rotates the ready streams of a set."""
        read_bytes = 0
        for fd, read in [(fd, self._readers[fd]) for fd, _ in self._epoll.poll(0, STREAMS_PER_TURN)]:
            if self._readers.get(fd) is read:
                try:
                    read_bytes += read()
                except Exception:  # noqa: BLE001  # as in the loop, which would drop all streams of the member instead
                    traceback.print_exc()
                    self.unwatch(fd)
        if 0 < read_bytes < TRICKLE_BYTES:
            self._loop.modify(self._epoll.fileno(), 0)
            self._loop.call_later(TRICKLE_PAUSE_S, lambda: self._loop.modify(self._epoll.fileno(), READ))


class SpoolStream:
    """One output stream in `path`, at most `bytes_max` of the job's bytes. Opened again, it goes on at the file's end."""

    def __init__(self, path: Path | str, bytes_max: int, member: MemberSpools) -> None:
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        self.end = os.fstat(self._fd).st_size
        self.base = 0
        self.sent = 0
        self.closed = False
        self.eof_sent = False
        self.failure: str | None = None
        self._bytes_max = bytes_max
        self._full = self.end > bytes_max
        self.member = member
        member.count(self.end)

    @property
    def drained(self) -> bool:
        """Nothing more will come and the attachment has it all."""
        return self.closed and self.base == self.end

    def put(self, data: bytes) -> None:
        """Append what the cap and the member's share leave room for."""
        if self._full:
            return
        kept = data[: self._bytes_max - self.end]
        if self.end + len(kept) > ASSURED_BYTES and len(kept) > (room_bytes := self.member.room_bytes()):
            self._full = True
            self.failure = f"{REASON_OUTPUT}: {OVER_SHARE}"
            kept = kept[: max(room_bytes, ASSURED_BYTES - self.end)] + f"\nxos: {OVER_SHARE}; the rest is dropped\n".encode()
        elif len(kept) < len(data):
            self._full = True
            kept += f"\nxos: the limit of {self._bytes_max} bytes of output is reached; the rest is dropped\n".encode()
        try:
            while kept:
                count = os.write(self._fd, kept)
                self.end += count
                self.member.count(count)
                kept = kept[count:]
        except OSError as error:
            self._full = True
            self.failure = f"{REASON_OUTPUT}: {error.strerror}"

    def close(self) -> None:
        """The job's side reached its end."""
        self.closed = True

    def give_up(self) -> None:
        """An attachment went away; the file stays whole."""
        self.base = self.sent = self.end

    def check(self, offset: int | None) -> None:
        """Raise OffsetGone if a new attachment cannot start at `offset`."""
        if offset is not None and not 0 <= offset <= self.end:
            raise OffsetGone(f"output from {offset} was asked for, the file has {self.end} bytes")

    def seek(self, offset: int | None) -> None:
        """Start a new attachment at `offset` (None: the beginning)."""
        self.check(offset)
        offset = offset or 0
        self.base = self.sent = offset
        self.eof_sent = False

    def take(self) -> tuple[int, bytes] | None:
        """Return the next (offset, bytes) within the attachment's window; None when there is nothing to send now."""
        count = min(CHUNK_BYTES, self.end - self.sent, self.base + WINDOW_BYTES - self.sent)
        if count <= 0:
            return None
        data = os.pread(self._fd, count, self.sent)
        offset = self.sent
        self.sent += len(data)
        return (offset, data) if data else None

    def ack(self, offset: int) -> None:
        """The attachment has all below `offset`. Raises BadFrame if it was never sent that much."""
        if offset > self.sent:
            raise BadFrame(f"acknowledged {offset}, sent {self.sent}")
        self.base = max(self.base, offset)

    def take_eof(self) -> int | None:
        """Return the final offset once, when everything was sent and the stream is closed; None otherwise."""
        if self.closed and not self.eof_sent and self.sent == self.end:
            self.eof_sent = True
            return self.end
        return None

    def release(self) -> None:
        """Close the file, which then no longer counts against the member's share."""
        self.member.count(-self.end)
        os.close(self._fd)


class Reader:
    """Reads a job's output into its file. It takes the descriptor over; `moved()` is called when something has changed."""

    def __init__(self, fd: int, stream: SpoolStream, moved: Callable[[], None]) -> None:
        self._fd = fd
        self._moved = moved
        self.stream = stream
        os.set_blocking(fd, False)
        stream.member.watch(fd, self._read)

    def _read(self) -> int:
        """Move one piece, and return its size."""
        try:
            data = os.read(self._fd, CHUNK_BYTES)
        except BlockingIOError:
            return 0
        if data:
            self.stream.put(data)
            self._moved()
        else:
            self.end()
        return len(data)

    def take_all(self) -> None:
        """The job stands still: take what it has written."""
        while self._fd >= 0 and self._read():
            pass

    def force_end(self) -> None:
        """Everything of the job is dead: what is there now is all, even if a write end leaked to somebody."""
        self.take_all()
        self.end()

    def abandon(self) -> None:
        """Nobody reads any more: close, so that the job gets SIGPIPE."""
        self.stream.give_up()
        self.end()

    def end(self) -> None:
        """Close the stream and the descriptor."""
        if self._fd >= 0:
            self.stream.member.unwatch(self._fd)
            os.close(self._fd)
            self._fd = -1
            self.stream.close()
            self._moved()


def send_spooled(readers: Mapping[int, Reader], connection: Connection, channel: int) -> None:
    """Send an attachment what is in the files while its connection takes it."""
    for number, reader in readers.items():
        while connection.writable and (piece := reader.stream.take()) is not None:
            connection.send_data(channel, number, *piece)
        if (final := reader.stream.take_eof()) is not None:
            connection.send(Kind.EOF, channel, stream=number, offset=final)
