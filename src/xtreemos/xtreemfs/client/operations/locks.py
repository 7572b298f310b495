"""Operations on file locks: POSIX and OFD locks by range, BSD locks by file. The MRC decides, except under a delegation."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
from collections.abc import Awaitable, Callable
from typing import Any, cast

import msgspec

from xtreemos.errors import RemoteError, Unreachable
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.data.dirty import without
from xtreemos.xtreemfs.client.operations import wal_index
from xtreemos.xtreemfs.client.operations.attributes import Attrs
from xtreemos.xtreemfs.client.operations.handles import FileHandle, Handler, Handles
from xtreemos.xtreemfs.client.session.connection import AGAIN_S, NONE, is_busy, is_session_over
from xtreemos.xtreemfs.client.session.delegations import Locker, Place
from xtreemos.xtreemfs.client.session.session import Session, asker
from xtreemos.xtreemfs.errors import ActorUnknown, errno_of
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.lease.locks_model import Lenders
from xtreemos.xtreemfs.model import Level
from xtreemos.xtreemfs.protocol import calls
from xtreemos.xtreemfs.protocol import messages as p
from xtreemos.xtreemfs.protocol.messages import Inherit

HEARD_S = 1.0
"""A program that gets a lock waits so long until those of this node that lost theirs have noticed: the kernel shows what they write until we refuse it."""

END = (1 << 63) - 1
NO_ACTOR = p.Who(0)
"""To unlock is for the session. A mount as root by another's ticket has no actor any more."""

_BLOCKER: type[p.LockRow | None] = cast("Any", p.LockRow | None)


class Locks:
    """getlk, setlk; and giving locks back at close."""

    def __init__(self, handles: Handles, attributes: Attrs) -> None:
        self.client, self.handles = handles.client, handles
        self.attributes = attributes
        self._lenders_of: Callable[[int], Lenders | None] = lambda _thread: None
        self._line_of: Callable[[m.Request], str] = lambda _request: ""
        self._requested: Callable[[m.Lock], None] = lambda _request: None

    def inherit_by(self, lenders_of: Callable[[int], Lenders | None]) -> None:
        """`lenders_of` tells whose locks a thread inherits, if its job is being restored (see `jobs.migration_locks`)."""
        self._lenders_of = lenders_of

    def name_lines_by(self, line_of: Callable[[m.Request], str]) -> None:
        """`line_of` returns `messages.SetLock.line` for a request."""
        self._line_of = line_of

    def report_requests(self, requested: Callable[[m.Lock], None]) -> None:
        """`requested` is called before each attempt to take a lock."""
        self._requested = requested

    def handlers(self) -> dict[str, Handler]:
        """Return operation -> method."""
        return {"getlk": self.getlk, "setlk": self.setlk}

    def getlk(self, q: m.Lock) -> Awaitable[m.LockReply]:
        return self._getlk(self.client.session_of(self.handles.file(q.fh).inode.ino), self.handles.file(q.fh).inode.ino, q)

    def _asker(self, q: m.Lock) -> m.Request | None:
        handle = self.handles.files.get(q.fh)
        return asker(handle.inode.opened.openers, q, Level.READ) if handle is not None else q

    def _locker(self, q: m.Lock) -> Locker:
        return q.uid, self._line_of(q)

    async def _getlk(self, session: Session, ino: int, q: m.Lock) -> m.LockReply:
        wanted = _row(ino, q)
        place = Place(session, ino, wanted.kind)
        if self.client.delegations.covering(place, wanted, self._locker(q)):
            row = self.client.locks.blocker(session.mrc, wanted)
        else:
            with self.client.delegations.at_server(place):
                row = await session.call(self._asker(q), ino, "mrc.testlock", lambda who: p.TestLock(who, wanted), _BLOCKER, again=True)
        if row is None:
            return m.LockReply(fcntl.F_UNLCK)
        return m.LockReply(fcntl.F_WRLCK if row.write else fcntl.F_RDLCK, row.start, row.end, row.pid)

    def setlk(self, q: m.Lock) -> Awaitable[None]:
        return self._setlk(q)

    async def _setlk(self, q: m.Lock) -> None:
        handle = self.handles.file(q.fh)
        handle.inode.kernel.length.run_on(q.pid)
        ino = handle.inode.ino
        session = self.client.session_of(ino)
        row = _row(ino, q)
        place = Place(session, ino, row.kind)
        book = self.client.locks
        if not book.has_room(session.mrc, row, q.fh, unlocks=q.type == fcntl.F_UNLCK):
            raise FuseError(errno.ENOLCK)
        if q.type == fcntl.F_UNLCK:
            await self._give_back(place, row, q.fh)
            return
        self._check_wal_index(handle.inode)
        self._requested(q)
        if self.client.ledger.locker(q.fh) is None:
            self.client.ledger.note_locker(q.fh, self.client.stakes.task_of(q.pid))
        handle.lock_owners.add((row.kind, q.owner))
        locker = self._locker(q)
        if self._lenders_of(q.pid) is None and await self._take_here(place, handle, q, locker):
            return
        with self.client.delegations.at_server(place), book.shares.holding(book.charged(row, q.fh)):
            await self._take_at_server(session, handle, q, row)
            self.client.delegations.note_grant(place, row, locker)

    def _check_wal_index(self, inode: Inode) -> None:
        """FuseError(EIO): stores into this index would be discarded. SQLite never syncs its index, so only a lock can tell it."""
        if inode.is_named(wal_index.SUFFIX) and self.handles.has_fenced_mapper(inode):
            raise FuseError(errno.EIO)

    async def _take_here(self, place: Place, handle: FileHandle, q: m.Lock, locker: Locker) -> bool:
        """Take a lock under a delegation; False if the MRC has to be asked. FuseError(EAGAIN): another owner here has it."""
        book, delegations, mrc, row = self.client.locks, self.client.delegations, place.session.mrc, _row(place.ino, q)
        delegations.request_if_due(place, row, locker, self._asker(q))
        await delegations.wait_answered(place)
        if (delegation := delegations.covering(place, row, locker)) is None:
            return False
        if book.blocker(mrc, row) is None:
            await self._catch_up(place.session, handle, q)  # first, so that nothing has to be undone: no other node gets in between
        is_blocked = book.blocker(mrc, row) is not None
        if delegations.held(place) is not delegation or not handle.counts or (is_blocked and q.wait):
            return False
        book.ask(mrc, row, q.fh)
        if is_blocked:
            raise FuseError(errno.EAGAIN)
        book.add(mrc, row, q.fh)
        return True

    async def _catch_up(self, session: Session, handle: FileHandle, q: m.Lock) -> None:
        """Wait until a new holder sees the file as the earlier ones have left it."""
        session.note_use()  # a lock lasts only while its session is renewed
        await self.client.recall.caught_up(handle.inode)
        await self.handles.wait_dropped(handle.inode)
        if handle.append:
            await self.attributes.show_size(session, handle.inode, q)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HEARD_S):
                await self.client.locks.all_heard(handle.inode.ino)
        self._check_wal_index(handle.inode)  # the request may have waited through the outage

    async def _take_at_server(self, session: Session, handle: FileHandle, q: m.Lock, row: p.LockRow) -> None:
        if not await self._ask(session, q, row):
            raise FuseError(errno.EAGAIN)
        had = self.client.locks.within(session.mrc, row)
        self.client.locks.add(session.mrc, row, q.fh)
        if not handle.counts:  # shut out while he waited for it
            await self.lose_locks(q.fh, handle)
            raise FuseError(errno.EACCES)
        try:
            await self._catch_up(session, handle, q)
        except (FuseError, asyncio.CancelledError):
            session = session.successor(row.ino)
            self.client.locks.remove(session.mrc, row.ino, row.kind, row.owner, row.start, row.end)
            for one in had:
                self.client.locks.add(session.mrc, one, q.fh)
            await self._undo(session, q, row)
            raise

    async def lose_locks(self, fh: int, handle: FileHandle) -> None:
        """Give others what was locked by a file whose opener is shut out. If he comes back he hears that he has lost it (`check_locks`)."""
        book, ino = self.client.locks, handle.inode.ino
        held = book.ending(ino, handle.lock_owners, fh)
        await self.client.recall.losing([p.LockRow(ino, kind, owner, 0, END, True, 0) for kind, owner in held])
        owners = book.ending(ino, handle.lock_owners, fh)
        if not owners:
            return
        session = self.client.session_of(ino)
        for kind, owner in owners:
            book.lose(session.mrc, p.LockRow(ino, kind, owner, 0, END, True, 0))
        book.note_heard(ino, owners)  # he is refused all but stores in a mapping, and of those we do not hear
        for kind, owner in owners:
            with contextlib.suppress(FuseError):  # then the session will be opened anew, with what the book has
                await session.link.call("mrc.unlock", p.Unlock(NO_ACTOR, ino, kind, owner, all_of_owner=True), NONE)

    async def _ask(self, session: Session, q: m.Lock, row: p.LockRow) -> bool:
        """Ask for a lock; return whether it was got. If that fails or is given up, the owner has what it had, whatever the MRC did."""
        self.client.locks.ask(session.mrc, row, q.fh)
        try:
            if (lenders := self._lenders_of(q.pid)) is not None:
                marked = next((one for one in lenders.marked if one.ino == row.ino), None)
                heir = tuple(lenders.owners), tuple(lenders.pids), self._line_of(q), marked
                return await session.call(self._asker(q), row.ino, "mrc.inherit", lambda who: Inherit(who, row, *heir), bool, again=True)
            if q.wait:
                return await self._wait_for(session, q, row)
            return await self._lock(session, q, row)
        except (FuseError, asyncio.CancelledError):
            await self._undo(session, q, row)
            raise

    async def _undo(self, session: Session, q: m.Lock, row: p.LockRow) -> None:
        """Have the MRC know again what an owner had in the range of a row, which it may just have been given."""
        if session.link.peer is not None and session.valid_ns():
            with contextlib.suppress(FuseError):  # then the session will be opened anew, with what the book has
                await self._set_again(session, q, row)

    async def _set_again(self, session: Session, q: m.Lock, row: p.LockRow) -> None:
        had = self.client.locks.within(session.mrc, row)
        for start, end in without([(row.start, row.end + 1)], [(one.start, one.end + 1) for one in had], 1):
            await self._unlock(session, msgspec.structs.replace(row, start=start, end=end - 1))
        for one in had:
            if not await self._lock(session, q, one):  # it was given less than it had, and others have got the rest
                self.client.locks.lose(session.mrc, one)

    async def _lock(self, session: Session, q: m.Lock, row: p.LockRow) -> bool:
        line = self._line_of(q)
        return await session.call(self._asker(q), row.ino, "mrc.lock", lambda who: p.SetLock(who, row, line=line), bool, again=True)

    async def _unlock(self, session: Session, row: p.LockRow) -> None:
        place = row.ino, row.kind, row.owner, row.start, row.end
        await session.call(None, row.ino, "mrc.unlock", lambda who: p.Unlock(who, *place), NONE, again=True)

    async def _give_back(self, place: Place, row: p.LockRow, fh: int) -> None:
        """End what an owner has locked in the range of a row. It is not claimed any more from now on: the answer may be lost, and others have it."""
        book, delegations, session = self.client.locks, self.client.delegations, place.session
        if delegations.held(place):
            book.remove(session.mrc, row.ino, row.kind, row.owner, row.start, row.end)
            return
        with delegations.at_server(place):
            had = book.within(session.mrc, row)
            book.remove(session.mrc, row.ino, row.kind, row.owner, row.start, row.end)
            try:
                await self._unlock(session, row)
            except (FuseError, asyncio.CancelledError):
                for one in had if not session.link.has_left(row.ino) else ():  # else the volume has moved without this lock
                    book.add(session.mrc, one, fh)
                raise

    async def _wait_for(self, session: Session, q: m.Lock, row: p.LockRow) -> bool:
        """Wait for a lock as long as it takes; a signal gives up. A connection that breaks is no reason to give up."""
        await session.outbox.wait_told((row.ino,))
        is_shown = False
        while True:
            await session.link.wait_up(row.ino)
            peer = session.link.peer
            if peer is None:
                continue
            try:
                who = await session.who(peer, self._asker(q), row.ino)
                call = peer.open("mrc.lock", calls.params(p.SetLock(who, row, wait=True, line=self._line_of(q))))
            except (RemoteError, Unreachable) as error:
                if is_shown and errno_of(error) == errno.EACCES:
                    raise FuseError(errno.EACCES) from None
                await asyncio.sleep(AGAIN_S)
                continue
            try:
                got = bool(calls.answer_of(await call.result(), bool))
                session.link.require_here(row.ino)
                return got
            except RemoteError as error:
                if error.code == ActorUnknown.code and not is_shown:  # the MRC may have lost contact with the job manager
                    is_shown = True
                    session.actors.forget()
                    continue
                is_shown = False  # a long wait may outlast several actors
                if is_busy(error):
                    await asyncio.sleep(AGAIN_S)
                    continue
                if not is_session_over(error):
                    raise FuseError(errno_of(error)) from None
                if peer is session.link.peer:
                    session.link.drop()  # the next one opens the session anew
            except Unreachable:
                is_shown = False
            finally:
                call.close()


def _row(ino: int, q: m.Lock) -> p.LockRow:
    return p.LockRow(ino, "b" if q.flock else "p", q.owner, q.start, q.end, q.type == fcntl.F_WRLCK, q.lock_pid or q.pid)
