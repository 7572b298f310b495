# ruff: noqa: ARG002  # the arguments are the interface
"""What a file system implements: one method per operation. README.md beside this file is the contract.

A method that a class does not define is answered ENOSYS, and for many operations the kernel then never asks again.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Sequence
from typing import NoReturn, TypeAlias, TypeVar

from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.driver import Session
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.replies import Listing

T = TypeVar("T")
Answer: TypeAlias = T | Awaitable[T]


def _absent() -> NoReturn:
    raise FuseError(errno.ENOSYS)


class Handlers:
    """One method per operation: answers a value, an awaitable of one, or raises FuseError. Runs on the event loop's thread."""

    def init(self, session: Session) -> None:
        """Hear that the mount is there: `session.negotiated` is known. Before any request."""

    def destroy(self) -> None:
        """Hear that the mount has ended. After every request, once."""

    def forget(self, request: m.Forget) -> Answer[None]:
        """Take lookup counts back. Nobody waits for it."""

    def lookup(self, request: m.Lookup) -> Answer[m.Entry | bytes]:
        """Answer an entry. One with nodeid 0 lets the kernel remember that there is none, `FuseError(ENOENT)` does not."""
        _absent()

    def getattr(self, request: m.GetAttr) -> Answer[m.AttrReply | bytes]:
        _absent()

    def statx(self, request: m.Statx) -> Answer[m.StatxReply | bytes]:
        _absent()

    def setattr(self, request: m.SetAttr) -> Answer[m.AttrReply | bytes]:
        _absent()

    def readlink(self, request: m.ReadLink) -> Answer[bytes]:
        _absent()

    def symlink(self, request: m.Symlink) -> Answer[m.Entry | bytes]:
        _absent()

    def mknod(self, request: m.MkNod) -> Answer[m.Entry | bytes]:
        _absent()

    def mkdir(self, request: m.MkDir) -> Answer[m.Entry | bytes]:
        _absent()

    def unlink(self, request: m.Unlink) -> Answer[None]:
        _absent()

    def rmdir(self, request: m.RmDir) -> Answer[None]:
        _absent()

    def rename(self, request: m.Rename) -> Answer[None]:
        _absent()

    def link(self, request: m.Link) -> Answer[m.Entry | bytes]:
        _absent()

    def open(self, request: m.Open) -> Answer[m.Opened | bytes]:
        """Without this method every open succeeds with handle 0."""
        return m.Opened()

    def create(self, request: m.Create) -> Answer[m.Created | bytes]:
        _absent()

    def tmpfile(self, request: m.Create) -> Answer[m.Created | bytes]:
        _absent()

    def read(self, request: m.Read) -> Answer[m.Buffer | Sequence[m.Buffer]]:
        """Answer at most `size` bytes, or a list of buffers, which are sent without being joined. Fewer only at the end of the file."""
        _absent()

    def write(self, request: m.Write) -> Answer[int]:
        """Answer how many bytes were taken."""
        _absent()

    def flush(self, request: m.Flush) -> Answer[None]:
        """Hear of a close, of which a handle may have many. Ends the POSIX locks of `lock_owner` on the inode."""
        _absent()

    def release(self, request: m.Release) -> Answer[None]:
        """Hear that a handle is gone, once. Every lock that was taken through it ends. Nobody sees an error. Without this method handles need no care."""

    def fsync(self, request: m.Fsync) -> Answer[None]:
        _absent()

    def opendir(self, request: m.Open) -> Answer[m.Opened | bytes]:
        """Without this method every opendir succeeds with handle 0."""
        return m.Opened()

    def readdir(self, request: m.Read) -> Answer[Listing | bytes]:
        """Fill a `Listing` until it is full; an empty one is the end."""
        _absent()

    def readdirplus(self, request: m.Read) -> Answer[Listing | bytes]:
        _absent()

    def releasedir(self, request: m.Release) -> Answer[None]:
        """Without this method handles need no care."""

    def fsyncdir(self, request: m.Fsync) -> Answer[None]:
        _absent()

    def statfs(self, request: m.StatFs) -> Answer[m.StatFsReply | bytes]:
        """Without this method df sees zeros."""
        return m.StatFsReply()

    def setxattr(self, request: m.SetXattr) -> Answer[None]:
        _absent()

    def getxattr(self, request: m.GetXattr) -> Answer[bytes]:
        """Answer the whole value: the layer answers size queries and ERANGE."""
        _absent()

    def listxattr(self, request: m.ListXattr) -> Answer[Sequence[bytes]]:
        _absent()

    def removexattr(self, request: m.RemoveXattr) -> Answer[None]:
        _absent()

    def getlk(self, request: m.Lock) -> Answer[m.LockReply]:
        """Answer what is in the way, or F_UNLCK."""
        _absent()

    def setlk(self, request: m.Lock) -> Answer[None]:
        """Take or give back a lock of any kind. EAGAIN if it is taken and `wait` is false."""
        _absent()

    def access(self, request: m.Access) -> Answer[None]:
        """Not asked with default_permissions."""
        _absent()

    def bmap(self, request: m.Bmap) -> Answer[int]:
        _absent()

    def ioctl(self, request: m.Ioctl) -> Answer[m.IoctlReply]:
        raise FuseError(errno.ENOTTY)

    def poll(self, request: m.Poll) -> Answer[int]:
        """Answer the events that are ready; if `wanted`, call `session.notify_poll_nowait(kh)` at a change."""
        _absent()

    def fallocate(self, request: m.Fallocate) -> Answer[None]:
        _absent()

    def lseek(self, request: m.Lseek) -> Answer[int]:
        """Find data or a hole: SEEK_DATA and SEEK_HOLE only."""
        _absent()

    def copy_file_range(self, request: m.CopyFileRange) -> Answer[int]:
        _absent()

    def syncfs(self, request: m.SyncFs) -> Answer[None]:
        """Sent by the kernel on privileged mounts (fuseblk, virtiofs) only."""
        _absent()
