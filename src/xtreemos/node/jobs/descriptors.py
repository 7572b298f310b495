"""Descriptors that agents of this machine deposit for programs that start here; each ticket is good once and for a moment.

A program gets only what is a stream of bytes and nothing else. By a folder it could leave its sandbox, and by a network socket the network
that it was given: `connect` to AF_UNSPEC sets a connected one free, to be connected anew from where it was made. The agent carries the bytes
of what is refused here, so the program runs all the same.
"""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import os
import secrets
import socket
import stat
import sys
from collections.abc import Iterable, Mapping

from xtreemos.errors import PermissionRefused, TryLater, UsageError
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation.ipc.untrusted_sockets import discard
from xtreemos.foundation.util.shares import Shares
from xtreemos.node.volumes.mount_threads import in_mount_thread
from xtreemos.vo.pki.admission import Gated

TICKET_S = 10.0
TICKETS_MAX = 128  # three descriptors each, of the 1024 that xosd may have
STDIO = 3
MEMORY_DEVICES = {os.makedev(1, minor) for minor in (3, 5, 7, 8, 9)}  # null, zero, full, random, urandom
KERNEL_FILES = {
    0x9FA0: "proc", 0x62656572: "sysfs", 0x27E0EB: "cgroup", 0x63677270: "cgroup2", 0x64626720: "debugfs", 0x74726163: "tracefs",
    0x73636673: "securityfs", 0xCAFE4A11: "bpf", 0x6E736673: "nsfs", 0x50494446: "pidfs", 0x09041934: "anon_inode",
}  # fmt: skip
"""File systems whose files are the kernel's own interfaces, by their magic numbers (linux/magic.h)."""


class BadTicket(PermissionRefused):
    """A ticket is not known (any more); nothing was started."""

    code = "bad-ticket"


class NoStream(PermissionRefused):
    """A descriptor is more than a stream of bytes, so no program in a sandbox gets it; its bytes can be carried."""

    code = "no-stream"


def _file_system(fd: int) -> int:
    """Return the magic number of the file system that a file is on. May wait for that file system."""
    answer = ctypes.create_string_buffer(256)  # larger than struct statfs on any architecture
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.fstatfs(fd, answer):
        raise OSError(ctypes.get_errno(), "fstatfs")
    return int.from_bytes(answer.raw[: ctypes.sizeof(ctypes.c_long)], sys.byteorder) & 0xFFFFFFFF


def _is_bound(fd: int) -> bool:
    """Tell whether a socket leads to one other program of this machine and can lead nowhere else."""
    with socket.socket(fileno=os.dup(fd)) as one:
        if (one.family, one.type) != (socket.AF_UNIX, socket.SOCK_STREAM):
            return False
        try:
            one.getpeername()
        except OSError:
            return False
        return True


def beyond_bytes(fd: int) -> str:
    """Say what a descriptor is if a program could do more with it than read and write its bytes; "" if not. May wait for a file system."""
    status = os.fstat(fd)
    if stat.S_ISDIR(status.st_mode):
        return "a folder"
    if fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_PATH:
        return "a place and no open file"
    if stat.S_ISSOCK(status.st_mode):
        return "" if _is_bound(fd) else "a socket that can be connected anew"
    if stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode):
        return "" if status.st_rdev in MEMORY_DEVICES and stat.S_ISCHR(status.st_mode) else "a device"
    if stat.S_ISFIFO(status.st_mode):
        return ""
    return "a file of the kernel" if _file_system(fd) in KERNEL_FILES else ""


def _first_beyond(fds: Iterable[int]) -> str:
    return next((f"descriptor {number} is {what}" for number, fd in enumerate(fds) if (what := beyond_bytes(fd))), "")


class Deposits:
    """Tickets and what they stand for. Who holds a ticket may have the descriptors: it has 128 random bits and one use."""

    def __init__(self, vos: Mapping[str, Gated]) -> None:
        """`vos`: those of the moment, for the audit."""
        self._vos = vos
        self._held: dict[str, tuple[int | None, tuple[int, ...]]] = {}
        """By ticket: the caller's uid, and the descriptors."""
        self._shares = Shares[int | None](TICKETS_MAX)

    def methods(self) -> dict[str, Handler]:
        """Return the table of the socket that anybody on this machine may use."""
        return {"fds.deposit": self._deposit}

    async def _deposit(self, call: ServerCall) -> dict[str, str]:
        """`fds.deposit {vo}` of any process of the machine: `{ticket}` for the three descriptors of the call. `run.start` takes it once, within 10 s."""
        if len(call.fds) != STDIO:
            raise UsageError("three descriptors are due")
        uid = call.caller.uid
        if not self._shares.has_room(uid):
            raise TryLater("too many programs start at once", "try again")
        with self._shares.holding(uid):  # a file system may be slow to answer, and all members need these threads
            why = await in_mount_thread(_first_beyond, call.fds)
        if why:
            vo = self._vos.get(str(call.params.get("vo")))
            if vo is not None:
                vo.admission.refuse(str(call.caller), "fds.deposit", why)
            raise NoStream(why)
        ticket = secrets.token_hex(16)
        self._held[ticket] = uid, tuple(os.dup(fd) for fd in call.fds)
        self._shares.add(uid)
        asyncio.get_running_loop().call_later(TICKET_S, self._expire, ticket)
        return {"ticket": ticket}

    def take(self, ticket: str) -> tuple[int, ...]:
        """Return what a ticket stands for; the caller closes them by `discard`.

        Raises:
            BadTicket: never given, used before, or expired.
        """
        if ticket not in self._held:
            raise BadTicket("the descriptors of this start are not here (any more)", "try again")
        uid, fds = self._held.pop(ticket)
        self._shares.remove(uid)
        return fds

    def _expire(self, ticket: str) -> None:
        if ticket in self._held:
            discard(self.take(ticket))
