"""Ranges of open files: room and holes in them, and copies from one file to another."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Awaitable
from typing import Final, Literal

from xtreemos.foundation.util.atomic_files import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.cache.kernel import Lacking
from xtreemos.xtreemfs.client.data.dirty import Buffer
from xtreemos.xtreemfs.client.data.file import KEPT_BYTES, truncate_all_or_none
from xtreemos.xtreemfs.client.operations.files import Files
from xtreemos.xtreemfs.client.operations.handles import FileHandle, Handler, Handles, Leases
from xtreemos.xtreemfs.client.session.session import Session
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.constants import PAGE_BYTES, WRITE_KILL_SUIDGID
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.lease import holder_model as h
from xtreemos.xtreemfs.model import FILE_BYTES_MAX, Level

SEEK_DATA = 3

# What the kernel copies by one write: up to here it is as fast as we are, and faster if it has the source's pages.
SMALL_BYTES: Final = 64 << 10
PART_BYTES: Final = 1 << 20
ONCE_BYTES: Final = 64 << 20  # in one call, which goes on when its program is killed; programs ask for the rest


class Holes:
    """fallocate, lseek: holes are made, filled and found on the OSDs.

    What programs store through a mapping only the kernel has, until it writes back that page, all of it. So a hole that the OSDs find may be filled already, and
    a page from before a hole was made has the old bytes, and would bring them back.
    """

    def __init__(self, handles: Handles, leases: Leases) -> None:
        self.client, self.handles = handles.client, handles
        self.leases = leases

    def handlers(self) -> dict[str, Handler]:
        """Return operation -> method."""
        return {"fallocate": self.fallocate, "lseek": self.lseek}

    def fallocate(self, q: m.Fallocate) -> Awaitable[None]:
        handle = self.handles.file(q.fh)
        if (
            q.mode & ~(FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE | FALLOC_ZERO_RANGE)
            or q.mode & (FALLOC_PUNCH_HOLE | FALLOC_ZERO_RANGE) == FALLOC_PUNCH_HOLE | FALLOC_ZERO_RANGE
        ):
            raise FuseError(errno.EOPNOTSUPP)
        if q.offset + q.length > FILE_BYTES_MAX:
            raise FuseError(errno.EFBIG)
        return self._fallocate_later(self.client.session_of(handle.inode.ino), handle, q)

    async def _fallocate_later(self, session: Session, handle: FileHandle, q: m.Fallocate) -> None:
        inode = handle.inode
        data = self.client.data_of(inode)

        async def work(go: h.Go) -> None:
            self.handles.check_locks(handle)
            self.client.stakes.changed(q.pid, inode.ino)
            if go.direct:
                await data.learn_size()
            end = q.offset + q.length
            grows = not q.mode & FALLOC_KEEP_SIZE and end > inode.size
            if grows:
                inode.reach(end)
            elif end > inode.size and not q.mode & FALLOC_PUNCH_HOLE and not inode.may_reach(FILE_BYTES_MAX):
                raise FuseError(errno.EOPNOTSUPP)  # quotas count lengths, so space beyond the end of a file would be free
            try:
                if q.mode & (FALLOC_PUNCH_HOLE | FALLOC_ZERO_RANGE):
                    inside = min(q.length, max(0, inode.size - q.offset))
                    await self._clear(inode, q.offset, inside, "p" if q.mode & FALLOC_PUNCH_HOLE else "z")
                if not q.mode & FALLOC_PUNCH_HOLE:  # no column is longer before all have the room
                    await data.allocate(q.offset, q.length, "k")
                if grows:
                    await truncate_all_or_none(data, end, alone=not go.direct)
            except FuseError:  # an OSD has refused, and others may have done it
                await self.client.pages.drop(inode, [(q.offset, end)])
                raise
            found_ns = inode.size and inode.mtime_ns
            if grows:
                inode.resize(end)
            inode.note_write(0, session.clock.now_ns(inode.ctime_ns), lost_bits=self.handles.lost_bits(inode, q, able=q.uid == 0))
            self.client.stakes.edited(q.pid, inode, found_ns)
            inode.kernel.note_served(q.offset, end)

        await self.leases.with_quota(session, inode, q, lambda: self.leases.relying(session, inode, Level.WRITE, q, work))

    async def _clear(self, inode: Inode, offset: int, length: int, how: Literal["p", "z"]) -> None:
        """Have a range punched or zeroed, and the kernel read its pages anew. What it writes back meanwhile has the bytes from before."""
        data = self.client.data_of(inode)
        with inode.kernel.missed.changing(offset, offset + length):
            await data.allocate(offset, length, how)
        await self.client.pages.supersede(inode, Lacking([(offset, offset + length)]))

    def lseek(self, q: m.Lseek) -> Awaitable[int]:
        return self._lseek_later(self.client.session_of(self.handles.file(q.fh).inode.ino), self.handles.file(q.fh).inode, q)

    async def _lseek_later(self, session: Session, inode: Inode, q: m.Lseek) -> int:
        what: Literal["d", "h"] = "d" if q.whence == SEEK_DATA else "h"

        async def work(_go: h.Go) -> int:
            if q.offset < 0 or q.offset >= inode.size:
                raise FuseError(errno.ENXIO)
            found = await self._seek(inode, q.offset, what)
            if inode.opened.storers and (
                found < inode.size if what == "h" else found > q.offset
            ):  # there is a hole, but for what a mapping was given
                begin, end = (q.offset, found) if what == "d" else (found, await self._seek(inode, found, "d"))
                await self.client.pages.renew(inode, begin, end)
                found = await self._seek(inode, q.offset, what)
            if what == "d" and found >= inode.size:
                raise FuseError(errno.ENXIO)
            return found

        return await self.leases.relying(session, inode, inode.read_level, q, work)

    async def _seek(self, inode: Inode, offset: int, what: Literal["d", "h"]) -> int:
        """Return where the next data or hole is on the OSDs; the file's size if there is none."""
        data = self.client.data_of(inode)
        await data.flush()
        found = await data.seek(offset, what)
        return inode.size if found < 0 else min(found, inode.size)


class Copies:
    """copy_file_range."""

    def __init__(self, handles: Handles, leases: Leases, files: Files) -> None:
        self.client, self.handles = handles.client, handles
        self.leases, self.files = leases, files

    def handlers(self) -> dict[str, Handler]:
        """Return operation -> method."""
        return {"copy_file_range": self.copy_file_range}

    def copy_file_range(self, q: m.CopyFileRange) -> int | Awaitable[int]:
        """Through this client, a part at a time, or as one write if a whole file is in memory. Other small ranges are left to the kernel.

        So is what does not begin with a page: when it has our answer, the kernel throws away all pages in which we have written, with what programs stored
        beside that by mappings.
        """
        source, target = self.handles.file(q.fh_in), self.handles.file(q.fh_out)
        if q.flags:
            raise FuseError(errno.EINVAL)
        if target.flags & os.O_DSYNC:  # the kernel then copies by writes, which are synced
            raise FuseError(errno.EOPNOTSUPP)
        if self._is_blank(target.inode) and not (q.offset_in or q.offset_out) and (whole := self._whole(source.inode, q.length)):
            return self.files.write(_as_write(q, whole))
        if q.length <= SMALL_BYTES or q.offset_out % PAGE_BYTES:
            raise FuseError(errno.EOPNOTSUPP)
        return self._copy(source, target, q, min(q.length, ONCE_BYTES))

    def _is_blank(self, inode: Inode) -> bool:
        """Tell whether a file is empty and ours to write, and the kernel has no page of it that a write past its cache would outdate."""
        is_held = inode.fresh and self.client.session_of(inode.ino).can(inode.ino, Level.WRITE)
        return is_held and not inode.size and not inode.kernel.pages and inode.kernel.backing is None

    def _whole(self, inode: Inode, bytes_max: int) -> bytes | None:
        """Return all bytes of a small file if they are in memory and current. A mapping could have newer ones."""
        if inode.data is None or not 0 < inode.size <= min(bytes_max, KEPT_BYTES):
            return None
        is_held = inode.fresh and self.client.session_of(inode.ino).can(inode.ino, Level.READ)
        return inode.data.peek_whole() if is_held and not inode.opened.storers and inode.kernel.backing is None else None

    async def _copy(self, read: FileHandle, written: FileHandle, q: m.CopyFileRange, length: int) -> int:
        """Whatever ends it, what was copied is told: the kernel drops its old pages of so many bytes, and of none if it hears an error."""
        inode, copied = written.inode, 0
        try:
            while part := await self._part(read, q.offset_in + copied, min(PART_BYTES, length - copied), q):
                copied += await self._put(written, q.offset_out + copied, part, q)
                if self.client.passthrough.writes_through(self.client.session_of(inode.ino), inode):
                    await self.client.data_of(inode).flush()
                if self.client.limits.is_full:
                    await self.client.limits.wait_room(self.client.data_of(inode))
        except (FuseError, asyncio.CancelledError):
            if not copied:
                raise
        end = q.offset_out + copied
        return copied - end % PAGE_BYTES if copied > PAGE_BYTES and end < inode.size else copied  # programs ask for the rest

    async def _part(self, handle: FileHandle, at: int, want: int, q: m.CopyFileRange) -> Buffer:
        inode = handle.inode

        async def work(_go: h.Go) -> Buffer:
            self.handles.check_locks(handle)
            length = min(want, inode.size - at)
            return bytes(await self.client.data_of(inode).read(None, at, length)) if length > 0 else b""

        return await self.leases.relying(self.client.session_of(inode.ino), inode, inode.read_level, q, work) if want else b""

    async def _put(self, handle: FileHandle, at: int, part: Buffer, q: m.CopyFileRange) -> int:
        inode = handle.inode
        session = self.client.session_of(inode.ino)

        async def work(_go: h.Go) -> int:
            self.handles.check_locks(handle)
            data = self.client.data_of(inode)
            length = await data.room_for(at, len(part))
            self.client.stakes.changed(q.pid, inode.ino)
            found_ns = inode.size and inode.mtime_ns
            self.files.take(inode, at, part[:length], lost_bits=self.handles.lost_bits(inode, q, able=q.uid == 0), q=q)
            self.client.stakes.edited(q.pid, inode, found_ns)
            await self.client.pages.supersede(inode, Lacking([(at, at + length)]))
            return length

        return await self.leases.with_quota(session, inode, q, lambda: self.leases.relying(session, inode, Level.WRITE, q, work))


def _as_write(q: m.CopyFileRange, data: bytes) -> m.Write:
    """Return the write that a copy to the start of a file amounts to. It is direct, because the kernel's pages do not get the bytes."""
    kills = WRITE_KILL_SUIDGID if q.uid else 0
    header = q.unique, q.nodeid_out, q.uid, q.gid, q.pid
    return m.Write(*header, fh=q.fh_out, offset=0, data=memoryview(data), write_flags=kills, lock_owner=0, flags=os.O_DIRECT)
