"""What all groups of operations share: open files and folders, the leases that operations rely on, and who changes a file's length while others read."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import stat
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from xtreemos.foundation.clocks import boot_clock_s as now_s
from xtreemos.foundation.linux.process_exit import has_run, run_ns, waits_in_kernel
from xtreemos.xtreemfs.client.cache.attributes import NeedsRoom
from xtreemos.xtreemfs.client.cache.batching import Batching
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.cache.pages import LOCKED_S
from xtreemos.xtreemfs.client.cache.probe import LOOKS
from xtreemos.xtreemfs.client.data.dirty import Span
from xtreemos.xtreemfs.client.data.file import Planner, truncate_all_or_none
from xtreemos.xtreemfs.client.mount import Client
from xtreemos.xtreemfs.client.session.connection import NONE, following_moves
from xtreemos.xtreemfs.client.session.delegations import Place
from xtreemos.xtreemfs.client.session.locks import Kind
from xtreemos.xtreemfs.client.session.session import Op, Session, asked_as
from xtreemos.xtreemfs.errors import LOST
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import ELSEWHERE, FuseError
from xtreemos.xtreemfs.lease import holder_model as h
from xtreemos.xtreemfs.model import FILE_BYTES_MAX, Level
from xtreemos.xtreemfs.protocol import messages as p

Handler = Callable[[Any], Any]
"""Of one operation, as in `fuse.handlers`."""
LOOK_AGAIN_S = 0.001
T = TypeVar("T")
TRIES = 4  # a lease may be recalled between its grant and the capability; more often in a row is a fault


@dataclass(eq=False, slots=True)
class FileHandle:
    """An open file. How many failed write-backs those who sync know of, and how many those who close need not hear of."""

    inode: Inode
    flags: int
    writes: bool
    append: bool
    planner: Planner | None
    errors_synced: int = 0
    errors_closed: int = 0
    closers: dict[int, int] = field(default_factory=dict)
    """Lock owner (one for each process) -> how many it was told of as it closed this."""
    lock_owners: set[tuple[Kind, int]] = field(default_factory=set)
    """(kind, owner) of locks taken through it."""
    uid: int = 0
    """The local user who opened it."""
    opener: int = 0
    """The thread that opened it; 0 if that was before this mount process."""
    counts: bool = False
    """Among the openers and writers of its inode; not while its opener may not use it so, see `access`."""

    @property
    def direct(self) -> bool:
        """Whether its reads and writes come past the kernel's pages."""
        return self.append or bool(self.flags & os.O_DIRECT)

    def note_opener(self, thread: int) -> None:
        """Set `opener`."""
        self.opener = thread

    def note_synced(self, errors: int) -> None:
        """A program that syncs has heard of so many failures."""
        self.errors_synced = errors

    def forgive(self, errors: int) -> None:
        """A program that closes it need not hear of so many."""
        self.errors_closed = errors

    @property
    def stores(self) -> bool:
        """Whether programs may change the kernel's pages by it: by a mapping, or by writes that are not appended."""
        return self.writes and not (self.append and self.flags & os.O_ACCMODE == os.O_WRONLY)


    @property
    def maps(self) -> bool:
        """Whether programs may have a mapping of it that stores into the file: that takes a right to read, too."""
        return self.flags & os.O_ACCMODE == os.O_RDWR


class Handles:
    """The state of all operations."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.lengths = Lengths(client)
        self.batching = Batching()
        self.files: dict[int, FileHandle] = {}
        self._fenced: set[FileHandle] = set()
        """The open files that count, and that the ledger has as fenced."""
        self._dropping: dict[int, asyncio.Task[None]] = {}
        """By inode: the latest task of `drop_refused`."""
        self._last_handle = client.ledger.generation << 32  # handles given before our time are still in use

    def next_handle(self) -> int:
        """Return a number for a new handle."""
        self._last_handle += 1
        return self._last_handle

    def file(self, fh: int) -> FileHandle:
        """Return an open file. FuseError(EBADF)."""
        handle = self.files.get(fh)
        if handle is None:
            raise FuseError(errno.EBADF)
        self.check_locks(handle)
        return handle

    def lost_bits(self, inode: Inode, q: m.Request, *, able: bool) -> int:
        """Return the set-id bits that a file loses when its bytes are changed. `able`: the asker has the power to keep them.

        Source: setattr_should_drop_suidgid in the kernel's fs/attr.c.
        """
        if able or not inode.mode & (stat.S_ISUID | stat.S_ISGID):
            return 0
        actors = self.client.session_of(inode.ino).actors
        keeps_group = not inode.mode & stat.S_IXGRP and actors.is_member(q.uid, q.gid, q.pid, inode.attr.gid)
        return stat.S_ISUID if keeps_group else stat.S_ISUID | stat.S_ISGID

    def let_count(self, fh: int, handle: FileHandle, *, counts: bool) -> None:
        """Have an open file count as one that its opener uses. Or not: it is closed; or he may not, and the kernel has dropped its pages."""
        inode, change = handle.inode, counts - handle.counts
        handle.counts = counts
        self._fenced.discard(handle)
        if counts and self.client.ledger.is_fenced(fh):
            self._fenced.add(handle)
        # Else it was the machine's root, who is nobody in the VO.
        is_somebody = counts and (handle.uid or self.client.identities.plain)
        uid = handle.uid if is_somebody else None
        inode.opened.count(fh, change, writes=handle.writes, stores=handle.stores, maps=handle.maps, uid=uid)

    def fence(self, fh: int) -> None:
        """Note that the holder of a lost lock may have a shared mapping of an open file."""
        self.client.ledger.fence(fh)
        if self.files[fh].counts:
            self._fenced.add(self.files[fh])

    def has_fenced_mapper(self, inode: Inode) -> bool:
        """Tell whether the holder of a lost lock may store into a file's pages, which the kernel writes back through any open file.

        Only users who may still write the file count, so nobody can block a file that they could not overwrite anyway.
        """
        return any(handle.inode is inode for handle in self._fenced)

    def drop_refused(self, inode: Inode) -> None:
        """Have the kernel drop a file's pages, because it still shows stores whose write-back was refused."""

        async def drop() -> None:
            try:
                await self.client.recall.invalidate(inode.ino, Level.NONE, (), again=False)
            finally:
                if self._dropping.get(inode.ino) is asyncio.current_task():
                    del self._dropping[inode.ino]

        self._dropping[inode.ino] = asyncio.create_task(drop())
        self.client.start(self._dropping[inode.ino])

    async def wait_dropped(self, inode: Inode) -> None:
        """Wait for `drop_refused`. A lock's new holder must not build on stores that are about to vanish."""
        if (dropping := self._dropping.get(inode.ino)) is not None:
            await asyncio.wait([dropping])

    def check_locks(self, handle: FileHandle) -> None:
        """FuseError(EIO): a file lost a lock while the MRC was away, and must not go on as if it had it. To be asked again after every wait for a lease."""
        if handle.lock_owners and self.client.locks.is_lost(handle.inode.ino, handle.lock_owners):
            self.client.locks.note_heard(handle.inode.ino, handle.lock_owners)
            raise FuseError(errno.EIO)

    @following_moves
    async def keeps_locks(self, session: Session, handle: FileHandle) -> None:
        """Return when it is certain that a file has lost no lock so far: to be awaited before success is told of what may have taken longer than a lease.

        FuseError: EIO, it has.
        """
        session = session.successor(handle.inode.ino)
        if any(self.client.locks.has(session.mrc, handle.inode.ino, kind, owner) for kind, owner in handle.lock_owners):
            await session.stand(handle.inode.ino)
        self.check_locks(handle)

    async def unlock_all(self, session: Session, inode: Inode, owners: Iterable[tuple[Kind, int]]) -> None:
        """Give back every lock that these owners have in a file."""
        book, session = self.client.locks, session.successor(inode.ino)
        gone = set(owners)
        book.forgive(inode.ino, gone)
        unlocking = []
        for kind, owner in gone:
            if book.has(session.mrc, inode.ino, kind, owner):
                book.remove(session.mrc, inode.ino, kind, owner)
                if not self.client.delegations.held(place := Place(session, inode.ino, kind)):
                    unlocking.append((place, partial(_unlock, inode.ino, kind, owner)))

        async def unlock() -> None:
            with self.client.delegations.at_server(*(place for place, _message in unlocking)):
                for _place, message in unlocking:
                    await session.call(None, inode.ino, "mrc.unlock", message, NONE, again=True)

        try:
            await unlock()
        except FuseError as error:
            if error.errno != ELSEWHERE:  # else these locks were not brought to the volume's new MRC
                raise
        except asyncio.CancelledError:
            if session.link.peer is not None:  # else the next connection claims only the locks in the book
                self.client.start(unlock())
            raise

    async def fresh_inode(self, session: Session, ino: int, request: m.Request | None) -> Inode:
        """Return an inode whose attributes are true now."""
        client = self.client
        inode = client.inodes.get(ino)
        if inode is not None and session.is_fresh(inode) and session.is_known(inode.attr):
            return inode
        asked_at = client.grants.count

        def ask(whose: m.Request | None) -> Awaitable[p.Grant]:
            return session.call(whose, ino, "mrc.getattr", lambda who: p.GetAttr(who, ino), p.Grant, again=True)

        try:
            grant = await asked_as(inode.opened.openers if inode is not None else (), request, Level.READ, ask)
        except FuseError as error:
            return as_removed(inode, error)
        inode = client.grants.take(session, grant, asked_at)
        await session.learn([inode.attr])
        return inode

    async def fetch_names(
        self, session: Session, ino: int, q: m.Request, after: int, count: int, *, attrs: bool = True, settle: bool = False
    ) -> p.Listing:
        """Ask for a page of a directory, and take over what comes with it: attributes, and names if those are wanted, for then they are looked up next."""
        client = self.client
        asked_at = client.grants.count
        before = client.inodes.get(ino)
        changes = before.names.changes if before is not None else 0
        # Rights are those of the open, which the kernel has checked; a mount as root need not ask again.
        on_behalf = None if client.identities.plain else q
        try:
            page = await session.call(
                on_behalf,
                ino,
                "mrc.readdir",
                lambda who: p.ReadDir(who, ino, after, count, attrs=attrs, settle=settle),
                p.Listing,
                again=True,
            )
        except FuseError as error:
            as_removed(client.inodes.get(ino), error)
            return p.Listing((), end=True, dir_cache=False)
        await self.take_names(session, ino, page, asked_at, changes if attrs else None)
        return page

    async def take_names(self, session: Session, ino: int, page: p.Listing, asked_at: int, changes: int | None) -> None:
        """Take over the leases and attributes of a page. Its names are kept if the directory's own `changes` are still so many."""
        client = self.client
        if page.dir_level:
            session.note_readable(ino)
        if page.dir_attr is not None:
            folder = self.client.grants.take_folder(session, page.dir_attr, asked_at, cache=page.dir_cache)
            if folder.fresh and folder.names.changes == changes:
                for row in page.entries:
                    folder.names.keep(row.name, row.ino)
        for row in page.entries:
            if row.attr is not None:
                client.grants.take(session, p.Grant(row.attr, Level.READ, link=row.link), asked_at)
        await session.learn([row.attr for row in page.entries if row.attr is not None])


def as_removed(inode: Inode | None, error: FuseError) -> Inode:
    """Return a directory or FIFO that the MRC no longer has, now empty and nameless. For anything else, raise `error`.

    Programs may still use either one, and the MRC cannot know: the kernel reports neither a working directory nor an open FIFO.
    """
    if error.errno != errno.ESTALE or inode is None or inode.unborn is not None:
        raise error
    if not (inode.attr.is_dir or stat.S_ISFIFO(inode.attr.mode)):
        raise error
    inode.vanish()
    return inode


def _unlock(ino: int, kind: Kind, owner: int, who: p.Who) -> p.Unlock:
    return p.Unlock(who, ino, kind, owner, all_of_owner=True)


class Lengths:
    """Keeps those who change the length of a file apart from those who read its end.

    A program that reads gets what the kernel has of a page, up to the length that the kernel believes in at that moment. If the page is from when the file was
    shorter, it finds zeros. After each write the kernel believes that the file reaches up to where the program wanted to write, even if another node
    has truncated it meanwhile and the bytes of an append went elsewhere. It takes that over when the program runs on, which nobody is told: on a busy machine
    some time after our answer.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._filling: Counter[int] = Counter()
        """By inode: reads that wait for us for which the kernel keeps pages locked."""

    @contextlib.contextmanager
    def filling(self, inode: Inode, span: Span | None, thread: int) -> Iterator[None]:
        """Around a read that has to wait, from when it comes until it is answered. `span`: pages that the kernel keeps locked for it."""
        if span is None:
            yield
            return
        self._filling[inode.ino] += 1
        try:
            yield
        finally:
            self._filling[inode.ino] -= 1
            if inode.opened.writers:
                inode.kernel.length.note_reader(thread, run_ns(thread))
            if not self._filling[inode.ino]:
                del self._filling[inode.ino]

    async def let_read(self, inode: Inode) -> None:
        """Wait, but not for long, until those who read have run on with their pages. They would show zeros up to the end that the kernel believes in next."""
        end_s = now_s() + LOCKED_S
        while now_s() < end_s:
            reader, ran_ns = inode.kernel.length.reader
            if not self._filling[inode.ino] and has_run(reader, ran_ns):
                break
            await asyncio.sleep(LOOK_AGAIN_S)

    def may_cut(self, inode: Inode) -> bool:
        """Whether the kernel, told the size that we know, could cut off there what a read that waits for us brings: it does so when that has its page."""
        return inode.ino in self._filling and not inode.kernel.length.is_known(inode.size)

    async def let_fill(self, inode: Inode) -> None:
        """Wait, but not for long, until no read waits for us for which the kernel keeps pages locked."""
        end_s = now_s() + LOCKED_S
        while inode.ino in self._filling and now_s() < end_s:
            await asyncio.sleep(LOOK_AGAIN_S)

    async def let_answer(self, inode: Inode, span: Span | None) -> None:
        """Wait for a program that changes the length of a file, without keeping others from dropping its pages: it may need that."""
        with self._client.pages.pending(inode, span, write=False):
            while inode.kernel.length.unanswered:
                await asyncio.sleep(LOOK_AGAIN_S)

    async def let_run_on(self, inode: Inode) -> bool:
        """Wait until whoever has changed the length of a file has run on, if the kernel may believe it longer than it is until then.

        Not for long: he may need a lease that is not to be had now. False: he has not. One that waits in the kernel may be at the next thing, for
        which he may need the file that we were asked for: the kernel has to say what it goes by.
        """
        end_s, heard, waits = now_s() + LOCKED_S, inode.kernel.length, 0
        while waits < LOOKS and heard.is_behind(inode.size) and (heard.unanswered or not _has_run_on(inode)):
            if now_s() > end_s:
                return False
            waits += not heard.unanswered and waits_in_kernel(heard.runs_on(inode.size))
            await asyncio.sleep(LOOK_AGAIN_S)
        return True

    async def let_hear_end(self, inode: Inode, end: int) -> bool:
        """Before the kernel gets the last page of a file that has become shorter: it would show zeros up to the end that it knows.

        Whoever has cut it here, or appended to it, has to run on first; not if he may wait for one of these pages, which reach up to byte `end`.
        False: he has no answer yet.
        """
        looks, heard = 0, inode.kernel.length
        while looks < LOOKS and heard.is_behind(inode.size):
            if heard.cutting:
                await asyncio.sleep(LOOK_AGAIN_S)
                continue
            if heard.unanswered:
                return False
            waits = not _has_run_on(inode) and waits_in_kernel(heard.runs_on(inode.size))
            looks += waits
            if heard.runs_on(inode.size) == 0 or (waits and heard.may_need(inode.size, end)):
                looks += 1
                if await self._client.probe.make_sure_for_page(inode, self._client.node_of(inode.ino)):
                    break
            await asyncio.sleep(LOOK_AGAIN_S)
        return True


def _has_run_on(inode: Inode) -> bool:
    """Whether the kernel has taken over every length that programs here have given a file. One that waits in the kernel may still be at that."""
    while thread := inode.kernel.length.runs_on(inode.size):
        if not has_run(thread, inode.kernel.length.ran_ns) or waits_in_kernel(thread):
            return False
        inode.kernel.length.run_on(thread)
    return True


class Leases:
    """What operations do under a lease."""

    def __init__(self, handles: Handles) -> None:
        self.client, self.handles = handles.client, handles

    # ----------------------------------------------------------------------------------------------------------- relying

    async def relying(
        self,
        session: Session,
        inode: Inode,
        level: Level,
        q: m.Request | None,
        work: Callable[[h.Go], Awaitable[T]],
        *,
        span: Span | None = None,
        writes: bool = False,
        cuts: bool = False,
        op: Op | None = None,
    ) -> T:
        """Do `work` under a lease, with true attributes and a capability.

        `span`: pages that the kernel keeps locked meanwhile; `writes`: for a write; `cuts`: it changes the length. `op`: it was begun already.
        """
        client = self.client
        mode = "w" if level == Level.WRITE else "r"
        outdated, tries = False, TRIES
        refused: set[int] = set()  # versions of the layout: after a server's death copies are struck out and made, each time under a new one
        while (tries := tries - 1) >= 0:
            with client.pages.pending(inode, span, write=writes):
                op = op or session.begin(inode.ino, level, q, span=span, cuts=cuts)
                go = await session.ready(op)
            missing = inode.capability(mode, go.epoch if mode == "w" else 0) is None or not inode.placed
            # A recall on the heels of the grant has marked the attributes as old; they are true as long as the lease is there.
            fresh = inode.fresh or (inode.true_until_released and session.holder.level(inode.ino) >= level)
            if not missing and (fresh or go.direct):
                dirty, version = level == Level.WRITE, inode.layout.version if inode.layout is not None else 0
                try:
                    return await work(go)
                except FuseError as error:
                    if error.errno not in {errno.EACCES, errno.ESTALE, errno.EHOSTUNREACH, LOST}:
                        raise
                    if outdated if error.errno == LOST else version in refused or len(refused) >= TRIES:
                        raise FuseError(errno.EIO) from None
                    if error.errno == LOST:
                        outdated = True
                        data = client.data_of(inode)
                        await data.renewal.outdate(data)
                    else:
                        tries = TRIES
                        refused.add(version)
                        inode.capabilities.clear()
                        await session.renew()
                finally:
                    if dirty:
                        inode.mark_dirty()
                    session.end(op, dirty=dirty)
            else:
                session.end(op)
            op = None
            epoch = session.holder.epoch(inode.ino) if mode == "w" else 0
            with client.pages.pending(inode, span, write=writes):
                if inode.capability(mode, epoch) is None or not inode.placed:
                    await client.grants.acquire(session, inode.ino, q, level, "")
                else:
                    await self.handles.fresh_inode(session, inode.ino, q)
        raise FuseError(errno.EIO)

    async def with_quota(self, session: Session, inode: Inode, q: m.Request, grow: Callable[[], Awaitable[T]]) -> T:
        """A capability says how far a file may grow; the MRC may say more now."""
        for _attempt in range(TRIES):  # the lease may be recalled, and with it the room, between the grant and its use
            try:
                return await grow()
            except NeedsRoom as error:
                end = error.end
            await self.client.grants.acquire(session, inode.ino, q, Level.WRITE, "", end)
            if not inode.may_reach(end) and session.can(inode.ino, Level.WRITE):
                break
        return await grow()

    # ------------------------------------------------------------------------------------------------------------- length

    async def truncate(self, session: Session, inode: Inode, size: int, q: m.Request, *, kill_suid: bool = False) -> None:
        if size > FILE_BYTES_MAX:
            raise FuseError(errno.EFBIG)
        data = self.client.data_of(inode)

        async def work(go: h.Go) -> None:
            if isinstance(q, m.SetAttr) and q.fh is not None:
                self.handles.file(q.fh)  # it may have lost a lock meanwhile
            inode.reach(size)
            if size < inode.size:
                inode.kernel.length.note_cut(now_s())
            await truncate_all_or_none(data, size, alone=not go.direct)
            self.client.stakes.changed(q.pid, inode.ino)
            found_ns = min(size, inode.size) and inode.mtime_ns
            inode.resize(size)
            inode.kernel.length.cut(size, q.pid, run_ns(q.pid))
            inode.note_write(
                0, session.clock.now_ns(inode.ctime_ns), lost_bits=self.handles.lost_bits(inode, q, able=not kill_suid)
            )
            self.client.stakes.edited(q.pid, inode, found_ns)
            inode.kernel.note_served(min(size, inode.size), 1 << 62)

        with inode.kernel.length.answering():
            await self.with_quota(session, inode, q, lambda: self.relying(session, inode, Level.WRITE, q, work, cuts=True))
            # If we die before the MRC has heard of it, the file is as long as it was: its columns could also have lost bytes.
            if inode.size < inode.attr.size:
                with inode.kernel.length.telling_cut():
                    await self.client.updates.now([inode])
            # Again: on a busy machine it may just have begun to wait when the file was cut.
            inode.kernel.length.note_ran(run_ns(q.pid))
        if inode.changed:
            self.client.updates.later(inode)


def of_bytes(error: FuseError) -> FuseError:
    """Return what a program hears if its bytes are refused: EACCES is not about the asker, an OSD refuses this node, whose clock may differ."""
    return FuseError(errno.EIO if error.errno in {errno.ESTALE, errno.EACCES, errno.EHOSTUNREACH, LOST} else error.errno)
