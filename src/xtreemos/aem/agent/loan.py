"""The first bytes of a pipe are only lent to a far program: they stay in the pipe until it has read them.

In `seq 5 | while read n; do far-program; done` the program reads nothing, and the next round must find its line. So the first piece is
copied by tee(2), which takes nothing away. When the program has read all of it, it is taken for real and the rest flows as from any pipe.
If the program ends before, as much is taken as it has read.

The danger: a byte that is lent can be read here, too, and is then read twice. So a second ghost on the same pipe ends the loan.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import select
import sys
import termios

from xtreemos.aem.agent.pumps import Kind, Port, wait_ready

LOAN_BYTES_MAX = 64 * 1024  # a new pipe holds so much

_libc = ctypes.CDLL(None, use_errno=True)
_libc.tee.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_size_t, ctypes.c_uint)
_libc.tee.restype = ctypes.c_ssize_t


def _copy_nowait(pipe: int) -> bytes:
    """Return what is in a pipe and leave it there; b"" at its end. Raises BlockingIOError if it is empty."""
    read_end, write_end = os.pipe2(os.O_CLOEXEC)
    try:
        count = _libc.tee(pipe, write_end, LOAN_BYTES_MAX, os.SPLICE_F_NONBLOCK)
        if count < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        return os.read(read_end, count) if count else b""
    finally:
        os.close(read_end)
        os.close(write_end)


class Loan:
    """Of one ghost's standard input. Nothing is lent of what is no pipe."""

    def __init__(self, port: Port) -> None:
        self._port = port
        self.pipe = os.fstat(port.fd)[1:3] if port.kind is Kind.PIPE else None
        """Inode and device."""
        self._lent = b""
        self._other = b""
        self._is_shared = False

    def share(self) -> None:
        """Another ghost reads this pipe, too: what is lent is given."""
        self._is_shared = True
        self._other += self.take()

    async def lend(self) -> bytes:
        """Wait for the first bytes; b"" if the input has ended, or is to be read as any other."""
        while self.pipe is not None and not self._is_shared:
            try:
                self._lent = _copy_nowait(self._port.fd)
            except BlockingIOError:
                await wait_ready(self._port.fd, writing=False)
            else:
                return self._lent
        return b""

    @property
    def is_all(self) -> bool:
        """Nothing will follow what is lent."""
        poll = select.poll()
        poll.register(self._port.fd, select.POLLHUP)
        if not self._lent or not poll.poll(0):
            return False
        return int.from_bytes(fcntl.ioctl(self._port.fd, termios.FIONREAD, bytes(4)), sys.byteorder) == len(self._lent)

    def take(self, count: int | None = None) -> bytes:
        """End the loan and take `count` of its bytes, or all. Return what the program has yet to get: others, if somebody here was quicker."""
        lent, self._lent = self._lent[:count], b""
        other, self._other = self._other, b""
        try:
            taken = os.read(self._port.fd, len(lent)) if lent else b""
        except BlockingIOError:
            return other
        return other if taken == lent else taken
