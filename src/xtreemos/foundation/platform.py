"""The features of this system that the client asks for, so that the same code runs on Linux, macOS and Android.

Nothing here reads the system's name. Nodes have every feature, so their code need not ask. Jobs, jobd and the supervisor import this
module: it uses only small parts of the standard library. `portable.py` has the calls that the kernel offers but a Python build lacks.
"""

from __future__ import annotations

import errno
import os
import select
import sys

HAS_LINUX_CALLS = hasattr(select, "epoll") and not hasattr(sys, "getandroidapilevel")
"""Whether Linux's system calls may be made by number. Trying is unsafe: another kernel makes another call, and Android kills the caller."""
HAS_PROC = os.path.isdir("/proc/self/fd")
"""Whether /proc describes at least the user's own processes."""

NODE_MODULES = frozenset({"aiosmtplib", "argon2", "cedarpy", "isal", "joserfc", "lmdb", "nacl", "pynvml", "uvloop", "yaml"})
"""The modules of the packages that have an environment marker in pyproject.toml. A client may lack each of them."""

READABLE, WRITABLE = 1, 4  # POLLIN and POLLOUT


def can_run_node() -> bool:
    """Tell whether this installation is more than a client. `xos doctor` checks the rest."""
    from importlib.util import find_spec

    return HAS_LINUX_CALLS and find_spec("lmdb") is not None


def temporary_root() -> str:
    """Return /tmp, on which all processes of a user agree; TMPDIR where there is no usable /tmp, as in Termux."""
    usual = "/tmp"  # noqa: S108  # callers make private folders in it
    return usual if HAS_LINUX_CALLS or os.access(usual, os.W_OK) else os.environ.get("TMPDIR") or usual


def need_xattrs() -> None:
    """Raise the OSError of a file system without extended attributes, if this Python cannot read any."""
    if not hasattr(os, "getxattr"):
        raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))


class SelectPoller:
    """The part of `select.poll` that we use, by select(2)."""

    def __init__(self) -> None:
        self._wanted: dict[int, int] = {}

    def register(self, fd: int, events: int) -> None:
        self._wanted[fd] = events

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        reading, writing = ([fd for fd, events in self._wanted.items() if events & kind] for kind in (READABLE, WRITABLE))
        reading, writing, _ = select.select(reading, writing, [], None if timeout_ms is None else timeout_ms / 1000)
        return [(fd, READABLE * (fd in reading) | WRITABLE * (fd in writing)) for fd in {*reading, *writing}]


def poller() -> select.poll | SelectPoller:
    """Return a poller that also takes terminals and other devices, which the poll(2) of macOS refuses."""
    return select.poll() if HAS_LINUX_CALLS else SelectPoller()
