"""The terminal or the pipes of one job. The carrier moves their bytes; jobd keeps what must outlive it: the descriptors, and a memory file with rings and offsets.

The file: three `struct stream` (native/streams.h), which the carrier writes; jobd's wishes; from the second page on a ring for each stream.
The rings of a job with a backlog are larger by that much. The carrier sees it by the file's size, and frees what was acknowledged.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import select
import struct
import termios
from collections.abc import Callable, Mapping
from typing import NamedTuple

from xtreemos.foundation import portable
from xtreemos.foundation.ipc.frames import WINDOW_BYTES
from xtreemos.foundation.jobd import checkpoint_stdin
from xtreemos.foundation.jobd.carrier import Carrier
from xtreemos.foundation.jobd.loop import Loop
from xtreemos.foundation.jobd.model import STDERR, STDIN, STDOUT, NotSaved, OffsetGone, Saved, StartFailed

PAGE_BYTES = 4096
RING_BYTES = 2 * WINDOW_BYTES
OUTPUTS = (STDOUT, STDERR)
EOF_AGAIN_S = 0.05
_STREAM = struct.Struct("<6Q4?4x")
_WISHES = 3 * _STREAM.size
_HELD, _OVER, _DROPPED = range(3)


class Stream(NamedTuple):
    """See native/streams.h."""

    base: int = 0
    end: int = 0
    here: int = 0
    told: int = 0
    shift: int = 0
    staged: int = 0
    is_staging: bool = False
    is_closed: bool = False
    is_end_sent: bool = False
    is_dropped: bool = False

    @property
    def is_through(self) -> bool:
        """Nothing more will come, and all is where it belongs."""
        return self.is_closed and self.base == self.end


@functools.lru_cache(maxsize=16)
def _streams_of(rows: bytes) -> tuple[Stream, ...]:
    return tuple(map(Stream._make, _STREAM.iter_unpack(rows)))


def _waiting(pipe: int) -> int:
    return int(struct.unpack("i", fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)))[0])


class Carried:
    """`fds`: jobd's ends by stream, which it takes over; a terminal's is that of 0 and 1. `saved`: where they go on. `changed` is called after news."""

    def __init__(self, loop: Loop, carrier: Carrier, fds: Mapping[int, int], saved: Saved, changed: Callable[[], None], backlog_bytes: int = 0) -> None:
        self._ring_bytes = RING_BYTES + max(0, backlog_bytes) // WINDOW_BYTES * WINDOW_BYTES
        self.terminal = fds[STDOUT] if fds[STDIN] == fds[STDOUT] else -1
        self._loop = loop
        self._carrier = carrier
        self._fds = dict(fds)
        self._changed = changed
        self._rest = -1  # a read end of the job's input, from when our write end is closed
        self._read_bytes: int | None = None
        self._is_terminal = self.terminal >= 0
        self._is_held = self._has_ended = self._was_routed = False
        self._memory = portable.memfd_create("streams")
        os.ftruncate(self._memory, PAGE_BYTES + 3 * self._ring_bytes)
        if saved.written:  # the zeros of a new file are three empty streams
            self._put(STDIN, Stream(saved.written, saved.written))
        for number in OUTPUTS:
            if number in fds and number not in saved.outputs:
                continue
            first, kept = saved.outputs.get(number, (0, b""))
            self._put(number, Stream(first, first + len(kept)) if number in fds else Stream(is_closed=True, is_dropped=True))
            self._write_ring(number, first, kept)
        for fd in fds.values():
            os.set_blocking(fd, False)
        self._number = carrier.add(self)

    # -- the memory file -----------------------------------------------------------------------------------------------------

    def streams(self) -> tuple[Stream, ...]:
        """Return how far each has come."""
        return _streams_of(os.pread(self._memory, _WISHES, 0))

    def _put(self, number: int, stream: Stream) -> None:
        """Only while no carrier writes there."""
        os.pwrite(self._memory, _STREAM.pack(*stream), number * _STREAM.size)

    def _write_ring(self, number: int, offset: int, data: bytes) -> None:
        size = self._ring_bytes
        for at, piece in ((offset % size, data[: -offset % size or size]), (0, data[-offset % size or size :])):
            if piece:
                os.pwrite(self._memory, piece, PAGE_BYTES + number * size + at)

    def _kept(self, number: int, stream: Stream) -> bytes:
        ring, at, count = PAGE_BYTES + number * self._ring_bytes, stream.base % self._ring_bytes, stream.end - stream.base
        first = os.pread(self._memory, min(count, self._ring_bytes - at), ring + at)
        return first + os.pread(self._memory, count - len(first), ring)

    def _wish(self, wish: int, *, is_so: bool = True) -> None:
        os.pwrite(self._memory, bytes([is_so]), _WISHES + wish)
        self._carrier.look(self._number)

    # -- see `carrier.Load` --------------------------------------------------------------------------------------------------

    def for_carrier(self) -> tuple[int, list[int]]:
        return sum(1 << number for number in self._fds), [self._memory, *(self._fds[number] for number in sorted(self._fds))]

    def mend(self, stage: int) -> None:
        """What is left on the stage has not reached the job, or not the ring. `staged` is the offset behind it, once the carrier has noted that."""
        for number, stream in enumerate(self.streams()):
            if stream.is_staging:
                left = _waiting(stage)
                if number == STDIN:
                    self._put(number, stream._replace(base=max(stream.base, stream.staged - left), is_staging=False))
                else:
                    at = max(stream.end, stream.staged - left)
                    self._write_ring(number, at, os.read(stage, left) if left else b"")
                    self._put(number, stream._replace(end=at + left, is_staging=False))

    def on_news(self) -> None:
        if self._memory < 0:
            return
        given, *outputs = self.streams()
        if STDIN in self._fds and given.is_dropped:
            self._close_input()
        elif STDIN in self._fds and given.is_through and not self._is_held:
            self._finish_input()
        for number, stream in zip(OUTPUTS, outputs, strict=True):
            if stream.is_closed:
                self._close(number)
        self._changed()

    def _close(self, number: int) -> None:
        """A terminal stays until its job has ended: else that would be hung up."""
        if (fd := self._fds.pop(number, -1)) not in (-1, self.terminal):
            os.close(fd)
        if self.terminal >= 0 and self._has_ended and STDOUT not in self._fds:
            self._fds.pop(STDIN, None)
            os.close(self.terminal)
            self.terminal = -1

    # -- the input -----------------------------------------------------------------------------------------------------------

    def _finish_input(self) -> None:
        if not self._is_terminal:
            self._rest = os.open(f"/proc/self/fd/{self._fds[STDIN]}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        else:
            try:
                os.write(self.terminal, b"\x04")  # a terminal's end of file is a character
            except BlockingIOError:
                self._loop.call_later(EOF_AGAIN_S, self.on_news)
                return
        self._close(STDIN)

    def _close_input(self) -> None:
        self._read_bytes = self.read_by_job()
        if self._read_bytes is None and not self._is_terminal and self._input_pipe() >= 0:
            self._wish(_DROPPED + STDIN)
            with contextlib.suppress(StartFailed):  # a carrier that is lost writes no more either, and its last step is mended
                self._carrier.settle(self._number)
            self._read_bytes = self.read_by_job()
        self._close(STDIN)
        if self._rest >= 0:
            os.close(self._rest)
            self._rest = -1

    def _input_pipe(self) -> int:
        return self._fds.get(STDIN, self._rest)

    def read_by_job(self) -> int | None:
        """How many bytes of input the job took out of its pipe; None for a terminal, and while the carrier has put more there than it has noted."""
        if self._is_terminal or self._input_pipe() < 0:
            return self._read_bytes
        before, waiting, after = self.streams()[STDIN], _waiting(self._input_pipe()), self.streams()[STDIN]
        return None if before.is_staging or after.is_staging or before.base != after.base else after.base - waiting

    # -- who is attached -----------------------------------------------------------------------------------------------------

    def check(self, offsets: Mapping[int, int]) -> None:
        """Raise OffsetGone if a new attachment cannot begin there; of a stream that nobody reads any more, any offset will do."""
        for number, stream in enumerate(self.streams()):
            if number != STDIN and not stream.is_dropped and not stream.base <= offsets.get(number, stream.base) <= stream.end:
                raise OffsetGone(f"output from {offsets[number]} was asked for, kept is {stream.base} to {stream.end}")

    def route(self, link: int, channel: int, offsets: Mapping[int, int]) -> Stream:
        """Have the frames go there, from `offsets` on; return the input as the new caller finds it."""
        self.cut_off()
        streams = self.streams()
        for number in offsets.keys() & OUTPUTS:
            if streams[number].base < offsets[number] <= streams[number].end:
                os.pwrite(self._memory, offsets[number].to_bytes(8, "little"), number * _STREAM.size)  # only a link moves `base`
        self._was_routed = True
        self._carrier.route(self._number, link, channel)
        return streams[STDIN]

    def cut_off(self) -> None:
        """Return when whoever was attached says and hears nothing more."""
        if self._was_routed:
            self.unroute()
            self._carrier.settle(self._number)

    def unroute(self) -> None:
        """Nobody is attached."""
        if self._memory >= 0:
            self._carrier.route(self._number)

    @property
    def is_drained(self) -> bool:
        """Whoever is attached has all output. Looked at twice: the first look may be torn."""
        return all(one.is_dropped or (one.is_through and one.is_end_sent) for _look in range(2) for one in self.streams()[STDOUT:])

    def has_unsent_output(self) -> bool:
        """Tell whether an ended job has written bytes that nobody has acknowledged. The checks follow the path of a byte."""
        pipes = select.poll()  # unlike FIONREAD, it sees the bytes that a terminal has only queued
        for number in self._fds.keys() & OUTPUTS:
            pipes.register(self._fds[number], select.POLLIN)
        for _pipe, events in pipes.poll(0):
            if events & select.POLLIN:
                return True
        outputs = self.streams()[STDOUT:] + self.streams()[STDOUT:]  # the first look may be torn
        return any(not one.is_dropped and (one.is_staging or one.base != one.end) for one in outputs)

    def written(self) -> list[int]:
        """Return the ends of the outputs with all that the job has written by now, as far as there is room."""
        self._carrier.settle(self._number)
        return [one.end for one in self.streams()[STDOUT:]]

    def abandon(self, number: int) -> None:
        """Nobody reads this output any more: the job gets SIGPIPE."""
        self._wish(_DROPPED + number)
        self._close(number)

    # -- the job's life ------------------------------------------------------------------------------------------------------

    def hold(self) -> Saved:
        """The job stands still: give it no more input, and return its streams. Raises NotSaved."""
        self._is_held = True
        self._wish(_HELD)
        self._carrier.settle(self._number)
        streams, pipe = self.streams(), self._input_pipe()
        if any(one.end - one.base >= RING_BYTES for one in streams[STDOUT:]):
            raise NotSaved("nobody takes its output")
        outputs = {number: (streams[number].base, self._kept(number, streams[number])) for number in OUTPUTS if not streams[number].is_dropped}
        waiting = b"" if pipe < 0 else checkpoint_stdin.peek_terminal(pipe) if self._is_terminal else checkpoint_stdin.peek_pipe(pipe)
        return Saved(written=streams[STDIN].base, unread=waiting, outputs=outputs)

    def go_on(self) -> None:
        """It runs again."""
        if self._is_held:
            self._is_held = False
            self._wish(_HELD, is_so=False)
            self.on_news()

    def ended(self) -> None:
        """Nothing of the job is left."""
        self._has_ended = True
        self._close_input()

    def force_end(self) -> None:
        """What is in its outputs by now is all, even if a write end has leaked to somebody."""
        if self._memory >= 0 and self._fds:
            self._wish(_OVER)

    def release(self) -> None:
        """Let go of everything."""
        if self._memory >= 0:
            self.ended()
            for number in OUTPUTS:
                self._close(number)
            self._carrier.forget(self._number)
            os.close(self._memory)
            self._memory = -1
