"""Finds the programs that use a file or directory which a rollback is about to remove.

`fs.uses {uid, inos, line}` on the control socket asks the MRCs, and an MRC asks each node's mount with `mount.uses`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import os
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from xtreemos.errors import Unreachable
from xtreemos.fabric.rpc import Handler, NoSuchMethod, ServerCall
from xtreemos.xtreemfs.client.jobs.checkpoint_rollback import UndoRecorder
from xtreemos.xtreemfs.client.jobs.programs import is_viewer
from xtreemos.xtreemfs.client.jobs.roll import job_of
from xtreemos.xtreemfs.client.jobs.within import Within
from xtreemos.xtreemfs.client.operations.table import Operations
from xtreemos.xtreemfs.client.session.connection import following_moves
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.model import Request
from xtreemos.xtreemfs.model import Use, volume_of
from xtreemos.xtreemfs.protocol import calls
from xtreemos.xtreemfs.protocol import messages as p

_UNREADABLE: Final = OSError  # a process has ended, or its directory is stale


class _Reference(NamedTuple):
    """A descriptor or the working directory of a process."""

    ino: int
    uid: int
    pid: int
    job: str
    writes: bool


class Uses:
    """Asks and answers for one mount."""

    def __init__(self, operations: Operations, following: UndoRecorder) -> None:
        self._operations, self._client, self._following = operations, operations.client, following
        self._scanning = asyncio.Lock()

    def methods(self) -> dict[str, Handler]:
        """Return those of the control socket."""
        return {"fs.uses": self._find}

    def methods_for(self, mrc: str) -> dict[str, Handler]:
        """Return those that an MRC may call. It learns only of its own volumes."""
        return {"mount.uses": functools.partial(self._answer, mrc)}

    async def _find(self, call: ServerCall) -> p.UseRows:
        found: p.UseRows = ()
        for _volume, inos in itertools.groupby(sorted(call.params["inos"]), volume_of):
            found += await self._find_in_volume(call.params["uid"], inos, call.params["line"])
        return found

    async def _find_in_volume(self, uid: int, inos: Iterator[int], line: str) -> p.UseRows:
        asker = Within(self._operations, uid).asker
        found: p.UseRows = ()
        try:
            while batch := tuple(itertools.islice(inos, p.USES_MAX)):
                found += await self._find_batch(asker, batch, line)
        except FuseError as error:
            if getattr(error.__cause__, "code", "") != NoSuchMethod.code:
                why = os.strerror(error.errno)
                raise Unreachable(f"the metadata server does not report which files are in use: {why}") from error
        return found

    @following_moves
    async def _find_batch(self, asker: Request, batch: tuple[int, ...], line: str) -> p.UseRows:
        session, make = self._client.session_of(batch[0]), functools.partial(p.FindUses, inos=batch, line=line)
        await session.outbox.settled()
        found: p.UseRows = await session.call(asker, batch[0], "mrc.uses", make, p.UseRows, again=True)
        return found

    async def _answer(self, mrc: str, call: ServerCall) -> p.UseRows:
        call.decode(calls.parts_of)
        m, client = calls.message_of(call.params, p.LocalUses), self._client
        known = {
            ino: inode
            for ino in m.inos
            if (inode := client.inodes.get(ino)) is not None and (inode.attr.is_dir or inode.opened.handles)
            if (volume := client.directory.state.volume_by_id(volume_of(ino))) is not None and volume.mrc == mrc
        }
        if not known:
            return ()
        async with self._scanning:
            references = await asyncio.to_thread(_references, known)
        rows = set()
        for one in references:
            inode = known[one.ino]
            if inode.attr.is_file and all(uid != one.uid for _writes, uid in inode.opened.openers):
                continue  # it is a file of another mount
            may_write = inode.mode & 0o022 or one.uid == client.sessions[mrc].principals.local("u", inode.attr.uid)
            job = client.stakes.helpers.get(one.pid, one.job)
            if self._following.line_of_job(job) != m.line:  # neither the rollback nor a frozen earlier attempt is another program
                rows.add((one.ino, Use.WRITING if one.writes else Use.READING if may_write else Use.READ_ONLY))
        return tuple(dict(sorted(rows)).items())


def _references(inos: Collection[int]) -> list[_Reference]:
    """Search the processes of users, except those that only display files. No request reaches the file system."""
    found = []
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(_UNREADABLE):
            uid = int(Path(f"/proc/{pid}/status").read_bytes().partition(b"\nUid:")[2].split()[3])
            if uid and (rows := [row for row in _opened(pid) if row[0] in inos]):
                is_idle = is_viewer(pid)
                found += [_Reference(ino, uid, pid, job_of(pid), writes) for ino, writes in rows if writes or not is_idle]
    return found


def _opened(pid: int) -> Iterator[tuple[int, bool]]:
    """Yield `_described` for the working directory and the descriptors of a process."""
    cwd = os.open(f"/proc/{pid}/cwd", os.O_PATH)
    try:
        yield _described(Path(f"/proc/self/fdinfo/{cwd}"))
    finally:
        os.close(cwd)
    for info in Path(f"/proc/{pid}/fdinfo").iterdir():
        with contextlib.suppress(_UNREADABLE):
            yield _described(info)


def _described(info: Path) -> tuple[int, bool]:
    """Return a descriptor's inode, and whether it is open for writing. Linux names the inode since 5.14."""
    fields = dict(line.partition(b":")[::2] for line in info.read_bytes().splitlines()[:4])
    return int(fields.get(b"ino", 0)), bool(int(fields[b"flags"], 8) & os.O_ACCMODE)
