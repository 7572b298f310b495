"""Going on where a mount process ended: with its connection to the kernel, so that programs keep working folders and open files; or clearing it up.

A kept mount (`fuse.keeping`) leaves three things: a descriptor of the connection, what was agreed on it (`Will`), and the ledger. Node ids
are inode numbers, so the kernel's are good. Whatever else it believes on the dead process's word is taken back before the MRCs hear of us, for only
then others get what that process held: names and attributes before anything is answered, pages while requests that keep some locked are
already waiting (see `session.recall`). Requests that were not answered come again from the kernel. Programs are told what was lost with the process:
unwritten bytes at fsync and close, locks that others got meanwhile, changes of names and appends of which nobody knows whether they were done.

A mount that was not kept is dead: every program gets ENOTCONN there until it is taken away.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import logging
import mmap
import os
import secrets
import select
import stat
import struct
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import msgspec

from xtreemos.errors import XosError
from xtreemos.foundation import portable
from xtreemos.foundation.linux.process_exit import is_ending
from xtreemos.xtreemfs.client.data.passthrough import Lent
from xtreemos.xtreemfs.client.job_writes import JobWrites
from xtreemos.xtreemfs.client.ledger import LEDGER_BYTES, Ledger
from xtreemos.xtreemfs.client.mount import Client
from xtreemos.xtreemfs.client.operations.table import Operations
from xtreemos.xtreemfs.client.session.connection import within
from xtreemos.xtreemfs.directory.interface import Directory
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse import syscalls
from xtreemos.xtreemfs.fuse.constants import NOTIFY_MINOR, ROOT_ID, UNIQUE_RESEND, InitFlag, Notify, Op
from xtreemos.xtreemfs.fuse.driver import Session as Kernel
from xtreemos.xtreemfs.fuse.errors import FuseError, MountFailed
from xtreemos.xtreemfs.fuse.keeping import Keeper, Kept
from xtreemos.xtreemfs.fuse.mounting import Mount, resumed
from xtreemos.xtreemfs.fuse.options import MountOptions, Negotiated
from xtreemos.xtreemfs.fuse.replies import ROUTES
from xtreemos.xtreemfs.model import Attr, volume_of

log = logging.getLogger(__name__)

FORMER_MAX = 8  # ids kept: one MRC may hear of us only after several starts
STACK_MAX = 16  # dead mounts over one another
_LOCK = struct.Struct("hhqqi4x")  # struct flock: type, whence, first byte, bytes (0: all), holder
_ANY = _LOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)

DIRECTORY_S: Final = 15.0  # without an answer for so long nobody knows where open files are, and they are closed
PURGE_S: Final = 8.0  # the kernel drops its pages within milliseconds; after so long something is wrong, and programs wait no more
WRITE_BACK_S: Final = 3.0  # twice as a mount is handed over; servers that are started anew, too, are back within two
ANSWER_S: Final = 3.0  # in between, for what programs have asked
ONCE_OPS: Final = {
    Op.CREATE, Op.MKNOD, Op.MKDIR, Op.SYMLINK, Op.LINK, Op.UNLINK, Op.RMDIR, Op.RENAME, Op.RENAME2, Op.SETXATTR, Op.REMOVEXATTR,
}  # fmt: skip
DONE_ALREADY: Final = {errno.EEXIST, errno.ENOENT, errno.ENODATA, errno.ENOTEMPTY}


class SessionFile:
    """The ids of this process's sessions (`mine`) and of its forerunners' (`former`). Locked until `close`, or the end of the process.

    The leases of a dead process would keep others (and us) waiting until they expire. Whoever gets the lock on this file knows that the processes named in it
    have ended, and may tell the MRCs (`OpenSession.dead`). So has one that was killed, though the kernel still holds a thread of it, and with that its lock.
    """

    def __init__(self, path: Path, mine: str = "") -> None:
        """Take the file; `mine` if we go on with the sessions of a process before us. MountFailed: another process that runs has it."""
        self._fd, holder = _open_locked(path)
        words = os.pread(self._fd, 4096, 0).decode("ascii", errors="replace").split()
        self.is_held = holder != 0 and is_ending(holder)
        """Whether the kernel holds a thread of the process before us."""
        if self.is_held:
            os.close(self._fd)
            path.unlink()  # the lock goes with the old file
            self._fd, holder = _open_locked(path)
        if holder:
            os.close(self._fd)
            raise MountFailed(f"another mount process holds {path}", "end that one first")
        self.mine = mine or secrets.token_hex(16)
        self.former: tuple[str, ...] = tuple(word for word in words[-FORMER_MAX:] if word != self.mine)
        text = "\n".join((*self.former, self.mine)).encode() + b"\n"
        os.ftruncate(self._fd, 0)
        os.pwrite(self._fd, text, 0)

    def close(self) -> None:
        """Let go of it."""
        os.close(self._fd)


def _open_locked(path: Path) -> tuple[int, int]:
    """Open and lock a file. Returns its descriptor, and 0 or the process that has it locked."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    while True:
        try:
            fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            kind, _whence, _first, _bytes, holder = _LOCK.unpack(fcntl.fcntl(fd, fcntl.F_GETLK, _ANY))
            if kind != fcntl.F_UNLCK:  # else it was let go in between
                return fd, max(1, holder)  # 0: a process of another name space, which lives for all we know
        else:
            return fd, 0


def is_dead(folder: Path) -> bool:
    """Tell whether a folder is a mount whose process has ended. Asks for what the kernel never answers from its cache."""
    try:
        os.statvfs(folder)
    except OSError as error:
        return error.errno == errno.ENOTCONN
    return False


def take_away_dead(folder: Path, *, held: bool = False) -> int:
    """Unmount whatever dead mounts lie at a folder; those that live stay. Returns how many there were.

    `held`: the kernel holds a thread of the process that served the uppermost one. That would never answer whether it is dead; with it
    the thread is let go.
    """
    if held:
        with contextlib.suppress(MountFailed):  # it was unmounted before
            syscalls.unmount(str(folder), lazy=True, force=True)
    for count in range(STACK_MAX):
        if not is_dead(folder):
            return count
        log.info("a dead mount is taken away from %s", folder)
        with contextlib.suppress(MountFailed):  # somebody else was faster; the next look tells
            syscalls.unmount(str(folder), lazy=True, force=True)
    raise MountFailed(f"{folder} is covered by more than {STACK_MAX} dead mounts", "unmount them: umount -l")


class Will(msgspec.Struct, frozen=True):
    """What is kept beside the descriptors of connection and ledger."""

    mountpoint: str
    device: tuple[int, int]
    client: str
    minor: int
    flags: int
    max_write: int
    max_readahead: int

    @property
    def negotiated(self) -> Negotiated:
        """What the kernel agreed on."""
        return Negotiated(self.minor, InitFlag(self.flags), self.max_write, self.max_readahead)


class Left(msgspec.Struct, frozen=True):
    """A mount whose process has died, and that can be taken over. `fd` is ours."""

    fd: int
    will: Will
    ledger: Ledger


def find(keeper: Keeper, mountpoint: Path) -> Left | None:
    """Return what was left of the mount at a folder. What cannot be gone on with is let go: its programs get ENOTCONN."""
    kept = keeper.look()
    if kept is None:
        return None
    try:
        return _read(kept, mountpoint)
    except (ValueError, msgspec.MsgspecError) as unfit:
        log.warning("the mount that is there is not taken over: %s", unfit)
        kept.close()
        keeper.clear()
        return None


def _read(kept: Kept, mountpoint: Path) -> Left:
    will = msgspec.json.decode(kept.text, type=Will)
    fd, memory = kept.fds
    if will.minor < NOTIFY_MINOR[Notify.RESEND]:
        raise ValueError("this kernel cannot send requests again")
    watch = select.poll()
    watch.register(fd, 0)
    if watch.poll(0):
        raise ValueError("its connection has ended")
    if will.mountpoint != str(mountpoint) or syscalls.device_of(str(mountpoint)) != will.device:
        raise ValueError(f"it is not at {mountpoint}")
    left = Left(fd, will, Ledger(mmap.mmap(memory, LEDGER_BYTES)))
    os.close(memory)
    return left


def fresh_memory() -> tuple[int, mmap.mmap]:
    """Return memory for a ledger that can be kept, and its descriptor."""
    fd = portable.memfd_create("xtreemfs-ledger", portable.MFD_CLOEXEC)
    os.ftruncate(fd, LEDGER_BYTES)
    return fd, mmap.mmap(fd, LEDGER_BYTES)


def keep(keeper: Keeper, mounted: Mount, memory: int, client: str) -> None:
    """Have a new mount outlive this process; `memory` is the ledger's descriptor, `client` the id of our sessions."""
    agreed = mounted.session.negotiated
    keeper.clear()
    if mounted.device is not None:
        will = Will(mounted.mountpoint, mounted.device, client, agreed.minor, agreed.flags, agreed.max_write, agreed.max_readahead)
        keeper.put(msgspec.json.encode(will), [mounted.session.fd, memory])


async def hand_over(client: Client, kernel: Kernel) -> None:
    """End, for a newer process to take over: nothing is lost if the servers answer in time. Never returns."""
    write_back = client.flush_all, WRITE_BACK_S
    for step, limit_s in (write_back, (kernel.finish, ANSWER_S), write_back):  # most of it while programs go on
        with contextlib.suppress(XosError):  # was logged, and programs that have the file open hear of it
            await within(limit_s, step())
    log.info("the next process takes over the mount")
    os._exit(0)


async def take_over(left: Left, client: Client, operations: Operations, options: MountOptions) -> Mount:
    """Go on with a mount; it is served when this returns. `client` was made with its ledger and session id."""
    await _wait_directory(client.directory)
    doubt_repeated(operations)
    mounted = resumed(left.will.mountpoint, left.fd, operations, options, left.will.negotiated)
    kernel = mounted.session
    restore(client, operations)
    known = [ROOT_ID, *(client.node_of(ino) for ino in client.ledger.inodes())]
    if client.has_epochs:
        await kernel.increase_epoch()
    await kernel.invalidate_inodes(known, pages=False)
    await kernel.resend()  # before anything is read: what we have read ourselves would come twice
    kernel.start()
    client.start(_purge(client, kernel, known))
    log.info("taken over: %d inodes, %d open files", len(known), len(operations.handles.files))
    return mounted


async def _wait_directory(directory: Directory) -> None:
    """Wait until the directory has told where the volumes are."""
    try:
        async with asyncio.timeout(DIRECTORY_S):
            await directory.wait_synced()
    except TimeoutError:
        log.warning("the directory does not answer; files that are open here are closed")


def restore(client: Client, operations: Operations) -> None:
    """Have open, locked and lost what the ledger says."""
    ledger = client.ledger
    client.inodes.adopted.update(ledger.inodes())
    client.stakes.unsynced.note_boots({node: osd.boot for node, osd in client.directory.state.osds.items()})
    for ino in {volume_of(ino): ino for ino in client.inodes.adopted}.values():
        with contextlib.suppress(FuseError):  # its volume is gone
            client.session_of(ino)  # others wait for what the dead process had, also if nobody here uses the mount
    proofs = ledger.proofs()
    for fh, ino, flags, uid in ledger.files():
        try:
            session = client.session_of(ino)
        except FuseError:
            ledger.close(fh)
            continue
        inode = client.inodes.take(_unknown_file(ino))
        inode.restore(proofs.get(ino, b""))
        operations.opening.keep_open(session, inode, fh, flags, uid)
    for ino, number, *lent in ledger.passed():
        _restore_passed(client, operations, ino, number, Lent(*lent))
    for fh, row in ledger.left_locks():
        handle = operations.handles.files.get(fh)
        if handle is not None:
            handle.lock_owners.add((row.kind, row.owner))
            client.locks.add(client.session_of(row.ino).mrc, row, fh)
    ledger.forget_left_locks()
    for fh, row in ledger.lost_locks():
        handle = operations.handles.files.get(fh)
        if handle is None:
            ledger.forgive_lock(row.ino, row.kind, row.owner)
        else:
            handle.lock_owners.add((row.kind, row.owner))
            client.locks.restore_lost(row, fh)
    for ino in ledger.dirty():
        lost = client.inodes.get(ino)
        if lost is None:
            ledger.note_clean(ino)
            with contextlib.suppress(FuseError):  # its volume is gone
                client.session_of(ino).outbox.losses.add(ino)  # a closed file, or a directory in which names were made asynchronously
                client.stakes.blame(None)
        else:
            log.warning("unwritten bytes of inode %x are lost", ino)
            client.data_of(lost).was_lost()


def _restore_passed(client: Client, operations: Operations, ino: int, number: int, lent: Lent) -> None:
    try:
        session = client.session_of(ino)
    except FuseError:
        client.ledger.end_pass(ino)
        return
    inode = client.inodes.take(_unknown_file(ino))
    client.passthrough.restore(session, inode, number, lent)
    stores = any(handle.inode is inode and handle.flags & os.O_ACCMODE == os.O_RDWR for handle in operations.handles.files.values())
    if inode.kernel.backing is not None and stores:
        client.start(operations.opening.lend(session, inode, None))


def _unknown_file(ino: int) -> Attr:
    """Attributes of a file of which nothing is known but its number."""
    return Attr(ino, stat.S_IFREG, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, -1)


async def _purge(client: Client, kernel: Kernel, known: list[int]) -> None:
    """Make the kernel drop all pages, then let sessions be opened. Of files that nobody has open no page is locked.

    After `PURGE_S` sessions are opened all the same. The old pages stay fenced until the kernel has dropped them.
    """

    def admit_early() -> None:
        log.error("the kernel has not dropped its pages within %g s; they may be old", PURGE_S)
        client.admit()

    timer = asyncio.get_running_loop().call_later(PURGE_S, admit_early)
    try:
        in_use = {client.node_of(inode.ino) for inode in client.inodes if inode.opened.handles}
        await kernel.invalidate_inodes([node for node in known if node not in in_use], pages=True)
        await client.recall.empty_kernel(lambda inode: bool(inode.opened.handles))
        for inode in client.inodes:
            inode.kernel.end_inheritance()
            if not client.is_admitted:
                inode.kernel.has_no_pages()  # else it would not be shown where a file ends that has grown since (`Inode.is_longer`)
    finally:
        timer.cancel()
        client.admit()


def doubt_repeated(operations: Operations) -> None:
    """Have changes that must not be done twice answered EIO when they come again: of names if they look as if they had been done, appends always."""
    for op, (name, _encode) in ROUTES.items():
        if op == Op.WRITE:
            setattr(operations, name, _appending_once(operations.write, operations.client.stakes))
        elif op in ONCE_OPS and op != Op.RENAME2:  # which has RENAME's method
            setattr(operations, name, _doubting(getattr(operations, name)))


def _appending_once(write: Callable[[m.Write], Any], stakes: JobWrites) -> Callable[[m.Write], Any]:
    def appending_once(request: m.Write) -> Any:
        if request.unique & UNIQUE_RESEND and request.flags & os.O_APPEND:
            # The ledger knows only of bytes that were taken, and many programs ignore the errors of their writes.
            log.warning("an unanswered append to inode %x is refused, and may be lost", request.nodeid)
            stakes.lost_change(stakes.changed(request.pid, request.nodeid), request.nodeid, b"")
            raise FuseError(errno.EIO)
        return write(request)

    return appending_once


def _doubting(handler: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def doubting(request: Any) -> Any:
        answer = handler(request)
        return _doubted(answer) if request.unique & UNIQUE_RESEND else answer

    return doubting


async def _doubted(answer: Awaitable[Any]) -> Any:
    try:
        return await answer
    except FuseError as error:
        raise FuseError(errno.EIO if error.errno in DONE_ALREADY else error.errno) from error
