"""Finds the open files of a mount whose locks a thread shares.

A thread shares the locks of every open file of which its process or an ancestor has a descriptor. Descriptors cover threads,
`flock FILE COMMAND` and daemons; ancestors cover children that were started without the descriptor. The search ends at a process
that has a terminal of its own, such as the shell in an editor's window. No process id is remembered, so a reused one is harmless.

/proc is read in threads: the kernel may make the reader wait for a process that waits for this mount. Each user has one such
thread, so that slow processes delay only the searches for their own user.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import struct
import sys
import threading
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

from xtreemos.foundation.linux.mountinfo import identity, uppermost
from xtreemos.foundation.linux.process_exit import stat_fields
from xtreemos.xtreemfs.client.operations.handles import FileHandle

log = logging.getLogger(__name__)

PROGRAM: Final = Path(__file__).with_name("handle_program.py")
PROGRAMS_MAX: Final = 4  # at a time, for one user
_IDENTITY: Final = struct.Struct("=QII")  # of `identity`: inode, major, minor
_PARENT, _SESSION, _TERMINAL = 1, 3, 4  # of `stat_fields`
_GONE: Final = FileNotFoundError, ProcessLookupError, PermissionError


class Descriptor(NamedTuple):
    """A process's descriptor of a file of the mount."""

    pid: int
    fd: int
    ino: int
    mount_id: str


class Sharers:
    """Searches the processes of this machine for one user. `files`: the mount's open files by handle."""

    def __init__(self, mountpoint: Path, files: Mapping[int, FileHandle], uid: int) -> None:
        self._mountpoint, self._files, self._uid = str(mountpoint), files, uid
        self._worker = ThreadPoolExecutor(1, "sharers")
        self._turns = asyncio.Semaphore(PROGRAMS_MAX)

    async def shared_by(self, thread: int, handles: Collection[int]) -> set[int]:
        """Return those of these open files whose locks a thread shares."""
        found: set[int] = set()
        for descriptor in await self._descriptors(_lineage(thread), handles):
            found |= await self.handles_of(descriptor, handles)
            if len(found) == len(handles):
                break
        return found

    async def all_descriptors(self, handles: Collection[int]) -> list[Descriptor]:
        """Return the user's descriptors of the files that these handles have open. For root, return those of all users."""
        return await self._descriptors(_processes_of(self._uid), handles)

    async def handles_of(self, descriptor: Descriptor, handles: Collection[int]) -> set[int]:
        """Return the one of these handles that a descriptor belongs to, if any; all that it may belong to if the kernel does not tell."""
        possible = {fh for fh, handle in self._files.items() if handle.inode.ino == descriptor.ino}
        if len(possible) > 1 and not possible.isdisjoint(handles) and (fh := await self._ask_kernel(descriptor)) is not None:
            possible = {fh}
        return possible.intersection(handles)

    async def _descriptors(self, pids: Iterable[int], handles: Collection[int]) -> list[Descriptor]:
        inos = {self._files[fh].inode.ino for fh in handles if fh in self._files}
        return await self._search(pids, inos)

    async def _search(self, pids: Iterable[int], inos: Collection[int]) -> list[Descriptor]:
        """A cancellation, as by a timeout, stops the thread at the next descriptor."""
        ended = threading.Event()

        def search() -> list[Descriptor]:
            mount = uppermost(self._mountpoint)  # None after a lazy unmount
            found = []
            for pid, fd in _fds_of(pids):
                if ended.is_set():
                    break
                if descriptor := _examine(pid, fd, inos, mount and mount.device):
                    found.append(descriptor)
            return found

        try:
            return await asyncio.get_running_loop().run_in_executor(self._worker, search)
        finally:
            ended.set()

    async def _ask_kernel(self, descriptor: Descriptor) -> int | None:
        """Return a descriptor's handle; 0 if the descriptor has been closed. The program's exit is not awaited: its `close` may wait."""
        words = map(str, (descriptor.pid, descriptor.fd, descriptor.mount_id))
        async with self._turns:
            try:
                process = await asyncio.create_subprocess_exec(
                    sys.executable, "-SI", PROGRAM, *words, stdin=DEVNULL, stdout=PIPE, stderr=DEVNULL
                )
            except OSError as error:
                log.warning("the open files of process %d cannot be told apart: %s", descriptor.pid, error)
                return None
            assert process.stdout is not None
            line = await process.stdout.readline()
        if line:
            return int(line)
        return None if descriptor in await self._search([descriptor.pid], {descriptor.ino}) else 0


def _lineage(thread: int) -> Iterator[int]:
    """Yield a thread's process and its ancestors, up to the first that has a terminal of its own."""
    with contextlib.suppress(*_GONE):
        pid = _status(thread, b"Tgid")[0]
        while pid:
            yield pid
            fields = stat_fields(pid)
            pid = 0 if int(fields[_SESSION]) == pid and int(fields[_TERMINAL]) else int(fields[_PARENT])


def _status(thread: int, field: bytes) -> list[int]:
    status = Path(f"/proc/{thread}/status").read_bytes()
    return [int(word) for word in status.partition(b"\n%b:" % field)[2].partition(b"\n")[0].split()]


def _processes_of(uid: int) -> Iterator[int]:
    for pid in (int(name) for name in os.listdir("/proc") if name.isdecimal()):
        with contextlib.suppress(*_GONE):
            if not uid or uid in _status(pid, b"Uid"):
                yield pid


def _fds_of(pids: Iterable[int]) -> Iterator[tuple[int, int]]:
    for pid in pids:
        with contextlib.suppress(*_GONE), os.scandir(f"/proc/{pid}/fdinfo") as entries:
            yield from ((pid, int(entry.name)) for entry in entries)


def _examine(pid: int, fd: int, inos: Collection[int], device: tuple[int, int] | None) -> Descriptor | None:
    with contextlib.suppress(*_GONE), open(f"/proc/{pid}/fdinfo/{fd}", "rb") as file:
        facts = dict(line.partition(b":")[::2] for line in file.read(200).split(b"\n")[:4])
        # Since Linux 5.14 the inode is listed here, so that no other file system need be touched.
        if (b"ino" not in facts or int(facts[b"ino"]) in inos) and (packed := identity(f"/proc/{pid}/fd/{fd}".encode())):
            ino, major, minor = _IDENTITY.unpack(packed)
            if ino in inos and device in (None, (major, minor)):
                return Descriptor(pid, fd, ino, facts[b"mnt_id"].decode().strip())
    return None
