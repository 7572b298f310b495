"""A descriptor that becomes readable when a process ends, also on a system without pidfds. Only the standard library: jobs use it."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import threading
from collections.abc import Callable

from xtreemos.foundation import portable

LOOK_S = 0.5


def exit_descriptor(pid: int, has_ended: Callable[[], bool] | None = None) -> int:
    """Return the descriptor, which the caller closes. For a child, pass a `has_ended` that reaps it. Raises OSError.

    Without pidfds it is a socket, whose other end a thread holds until the process has ended or the descriptor is closed.
    """
    try:
        return portable.pidfd_open(pid)
    except OSError as error:
        if error.errno != errno.ENOSYS:
            raise
    held, given = socket.socketpair()
    threading.Thread(target=_hold, args=(held, has_ended or (lambda: _is_gone(pid))), name=f"exit of {pid}", daemon=True).start()
    return given.detach()


def _hold(held: socket.socket, has_ended: Callable[[], bool]) -> None:
    with held:
        held.settimeout(LOOK_S)  # select(2) refuses descriptors above 1023
        while not has_ended():
            with contextlib.suppress(TimeoutError):
                held.recv(1)
                return


def _is_gone(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as error:
        return error.errno == errno.ESRCH
    return False
