"""Makes the kernel refresh a file's length or a folder's place: a helper process stats it, as any program would.

That is needed where the kernel may have dropped what it was told (`kernel.KnownLength`), or another node has moved a directory (`operations.moves`). It is done
before the program that asked is answered; when the helper has its answer, the kernel goes by it. It is a process and no thread, for a thread that waits for its
own mount cannot be killed. It is started when it is needed first.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import sys
import time
from asyncio.subprocess import PIPE, Process
from pathlib import Path
from struct import Struct

from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.cache.probe_program import QUESTION, UNASKED

log = logging.getLogger(__name__)

PROGRAM = Path(__file__).with_name("probe_program.py")
LOOKS = 8  # for one answer: what it looks at may change again meanwhile
LOOK_S = 1.0  # one that takes longer waits for a page that somebody else keeps locked; the program that asked is answered without
START_S = 20.0  # until the process is ready, on a busy machine
_ANSWER = Struct("=q")


class Probe:
    """The helper process of one mount."""

    def __init__(self, mountpoint: str = "") -> None:
        """`mountpoint`: as this process sees it; "": there is none, and nobody looks."""
        self._mountpoint = mountpoint
        self._process: Process | None = None
        self._turn = asyncio.Lock()
        self._asked_s = -LOOK_S
        self.looks = 0

    def look_in(self, mountpoint: str) -> None:
        """The mount is there, at this path."""
        self._mountpoint = mountpoint

    @property
    def pid(self) -> int:
        """By this it is known when it looks up a name; -1: there is no such process."""
        return -1 if self._process is None else self._process.pid

    def asks(self, thread: int) -> bool:
        """Whether this is a thread of it that asks how long a file is."""
        return time.monotonic() < self._asked_s + LOOK_S and os.path.exists(f"/proc/{self.pid}/task/{thread}")

    async def make_sure(self, inode: Inode, node: int) -> bool:
        """Make the kernel go by the size that we know. False: this may have been in vain.

        It is while somebody waits for a page, for then the kernel would cut off from that what lies behind this size, also if there is more when it comes.
        """
        if not self._mountpoint:
            return True
        if inode.kernel.reading or inode.kernel.writing:
            return False
        return (
            await asyncio.shield(self._tell(inode, node)) == 0
        )  # the program that asked may be gone: the answer is read nevertheless

    async def make_sure_for_page(self, inode: Inode, node: int) -> bool:
        """Make the kernel go by no larger size than we know, while the caller keeps pages of the file locked. False: not yet."""
        return not self._mountpoint or (
            await asyncio.shield(self._tell(inode, node)) <= 0 and inode.kernel.length.most <= inode.size
        )

    async def _tell(self, inode: Inode, node: int) -> int:
        """Make the kernel hear a file's size; return by how much the one is larger that it goes by then."""
        async with self._turn:
            size = inode.size
            if inode.kernel.length.is_known(size):  # by what somebody else has asked, which may still wait for our caller's page
                return 0
            for asked in (UNASKED, size) if inode.is_longer else (size,):  # it may hear ours only if it goes by a larger one
                found = await self._look(node, size=asked)
                if found >= 0 and inode.size == size:
                    inode.kernel.length.find(found, size)
                if found <= size:
                    break
            return found - size if found >= 0 else 1

    async def look_up(self, node: int, name: bytes) -> bool:
        """Make the kernel look up a name in a directory. False: it did not get there."""
        return bool(self._mountpoint) and await asyncio.shield(self._look_up(node, name))

    async def _look_up(self, node: int, name: bytes) -> bool:
        async with self._turn:
            return await self._look(node, name) >= 0

    async def _look(self, node: int, name: bytes = b"", *, size: int = 0) -> int:
        """Ask the process. Returns the size that the kernel goes by, or an errno below 0."""
        self.looks += 1
        try:
            process = await self._started()
            assert process.stdin is not None
            self._asked_s = time.monotonic()
            async with asyncio.timeout(LOOK_S):
                process.stdin.write(QUESTION.pack(node, size, len(name)) + name)
                found = await _answer(process)
        except (OSError, TimeoutError, asyncio.IncompleteReadError) as error:
            log.warning("nobody could look at a file or folder: %r", error)
            self._end()
            return -errno.EIO
        if -found in {errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS}:
            log.warning("files that several nodes change may seem to end where they did a moment ago: %s", errno.errorcode[-found])
            self.close()
        return found

    async def _started(self) -> Process:
        """Return the process when it is ready to be asked."""
        process = self._process
        if process is None or process.stdin is None or process.stdin.is_closing():  # it may have been killed
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-SE", PROGRAM, self._mountpoint, stdin=PIPE, stdout=PIPE
            )
            self._process = process
            async with asyncio.timeout(START_S):
                await _answer(process)
        return process

    def _end(self) -> None:
        """End the process. It may wait for an answer of ours, so it is not waited for."""
        process, self._process = self._process, None
        if process is not None and process.returncode is None:
            process.kill()

    def close(self) -> None:
        """Nobody looks from now on, and nothing of ours is in the way of an unmount."""
        self._mountpoint = ""
        self._end()


async def _answer(process: Process) -> int:
    assert process.stdout is not None
    answer: int = _ANSWER.unpack(await process.stdout.readexactly(_ANSWER.size))[0]
    return answer
