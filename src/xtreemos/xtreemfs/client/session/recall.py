"""Giving back what was cached: our own copies, the kernel's, and what is unwritten, so that no deadlock can come of it.

The rules, with their reasons, are in README.md beside this package.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import stat
from collections.abc import Awaitable, Callable, Collection, Sequence

from xtreemos.fabric.rpc import Peer
from xtreemos.foundation.clocks import boot_clock_s as now_s
from xtreemos.xtreemfs.client.cache.answers import KernelNames
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.cache.kernel import WHOLE
from xtreemos.xtreemfs.client.cache.pages import Pages
from xtreemos.xtreemfs.client.core import Core
from xtreemos.xtreemfs.client.session.connection import asked, patient
from xtreemos.xtreemfs.client.session.outbox import Bar
from xtreemos.xtreemfs.client.session.parking import Parking
from xtreemos.xtreemfs.client.session.session import Op, Session, asked_as
from xtreemos.xtreemfs.fuse.errors import FuseError, NotifyFailed, SessionEnded
from xtreemos.xtreemfs.fuse.model import Request
from xtreemos.xtreemfs.model import Level, volume_of
from xtreemos.xtreemfs.protocol import calls, messages

log = logging.getLogger(__name__)


class Recall:
    """Of one mount: `session.Caches`, which a session asks."""

    def __init__(self, core: Core, names: KernelNames, pages: Pages) -> None:
        self._core, self._names, self._pages = core, names, pages
        self._parking = Parking(core, self._give_up)
        self._follow: Callable[[Inode, int, bytes], None] = lambda _inode, _folder, _name: None
        self._give_way: Callable[[Inode], None] = lambda _inode: None
        self._stop_holders: Callable[[Collection[int]], Awaitable[None]] | None = None

    def on_losing_locks(self, stop_holders: Callable[[Collection[int]], Awaitable[None]]) -> None:
        """Name the function that gets the open files whose locks are lost (see `fencing.fence`)."""
        self._stop_holders = stop_holders

    def on_wanted(self, give_way: Callable[[Inode], None]) -> None:
        """Name the function that hears of each inode that another node is about to change (see `operations.prefetch`)."""
        self._give_way = give_way

    def on_moved(self, follow: Callable[[Inode, int, bytes], None]) -> None:
        """Name the function that hears of a directory that another node has moved, with its new folder and name (see `operations.moves`)."""
        self._follow = follow

    async def caught_up(self, inode: Inode) -> None:
        """Wait until the kernel shows no pages from before others had the file. To be awaited before an answer that a program takes as a sign of what is
        there now: a lock, attributes.
        """
        await self._core.session_of(inode.ino).wait_unparked(inode.ino)
        while (taken := inode.kernel.taken) is not None:
            self._core.session_of(inode.ino).hurry(inode.ino)
            await patient(lambda: asyncio.shield(taken))

    # ------------------------------------------------------------------------------------------------------ for a session

    async def ask(self, session: Session, peer: Peer, op: Op, level: Level) -> messages.Grant:
        inode = self._core.inodes.get(op.ino)
        openers = inode.opened.askers(by_program=op.request is not None) if inode is not None else ()
        return await asked_as(openers, op.request, level, lambda whose: self._ask_as(session, peer, whose, op.ino, level))

    async def _ask_as(self, session: Session, peer: Peer, request: Request | None, ino: int, level: Level) -> messages.Grant:
        core = self._core
        asked_at = core.grants.count
        inode = core.inodes.get(ino)
        who = await session.who(peer, request, ino)
        if inode is not None and stat.S_ISREG(inode.mode):
            method, message = "mrc.acquire", messages.Acquire(who, ino, level, proof=inode.proof if inode.opened.handles else b"")
        else:
            method, message = "mrc.getattr", messages.GetAttr(who, ino)  # type: ignore[assignment]  # one of two
        grant = session.link.checked(calls.answer_of(await asked(session.link, peer, ino, method, message), messages.Grant))
        inode = core.grants.note(session, grant, asked_at)
        if grant.level and inode.attr.is_file:
            inode.believe(True)  # it is held as soon as the holder hears of it, in this same step
        return grant

    async def flush(self, ino: int) -> bool:
        inode = self._core.inodes.get(ino)
        if inode is None:
            return True
        inode.mark_clean()
        data = inode.data
        if data is None:
            return True
        errors = data.errors
        await data.flush()
        return data.errors == errors

    def drop(self, ino: int, level: Level, names: tuple[bytes, ...]) -> bool:
        inode = self._core.inodes.get(ino)
        if inode is None:
            return False
        for place in names:
            if place.startswith(b"/"):  # see `model.place_of`
                folder, name = place[1:].split(b"/")
                self._follow(inode, int(folder, 16), name)
        if inode.attr.is_dir and (names or level < Level.READ):
            inode.note_shared(now_s())
        session = self._session_or_none(ino)
        if inode.names.tree is not None and session is not None and session.holder.is_recalled(ino):
            inode.names.tree.end()
        if names or level < Level.READ:
            self._give_way(inode)
        self._core.grants.outdate(inode)
        inode.begin_recall()
        inode.drop(level, names)
        if session is None or session.holder.level(ino) < Level.READ:  # it is lost
            inode.displace()
        if inode.kernel.served is None:
            ops = () if session is None else session.ops.values()
            inode.kernel.begin_recall([op.span for op in ops if op.ino == ino and op.span is not None and op.go is not None])
        return True

    def _session_or_none(self, ino: int) -> Session | None:
        """Return an inode's session, or None if its volume was removed. Leases outlive their volume, and may still be lost."""
        try:
            return self._core.session_of(ino)
        except FuseError:
            return None

    async def invalidate(self, ino: int, level: Level, names: tuple[bytes, ...], *, again: bool) -> None:
        inode = self._core.inodes.get(ino)
        kernel = self._core.kernel
        if inode is None or kernel is None:
            return
        taken = inode.kernel.taken  # by others before this began: a drop that was under way then may have come too early
        try:
            # It is told nothing without need: it drops the answer to whoever asks for attributes just then, and goes by old ones.
            if names or level < Level.READ:
                await self._names.drop(kernel, inode, names if level >= Level.READ else ())
            if inode.kernel.length.relies and (names or level < Level.READ or inode.changing):
                await self._pages.drop_attributes(inode)
            if inode.kernel.pages and (level < Level.READ or inode.opened.storers or inode.kernel.invalidating is not None):
                stored = inode.kernel.length.is_stored_into(now_s())
                if inode.opened.storers and stored and not again and level < Level.WRITE and self._goes_on(ino):
                    # All in the next round, when programs wait for the next lease: now they would change them at once again. What they write until then is
                    # served, as while pages are dropped: others see it in the kernel's pages already.
                    inode.kernel.serve_all()
                else:
                    spans = (inode.kernel.served or []) if again else [WHOLE]
                    if again and stored:
                        inode.kernel.begin_recall(())  # what is served from now on is for another round, if there is one
                    await self._pages.drop(inode, spans)
                for _turn in range(2):  # of the loop: then it has read what the kernel had sent before it dropped them
                    await asyncio.sleep(0)
                    kernel.start_requests_of(self._core.node_of(ino))
            inode.kernel.catch_up(taken)
        except SessionEnded:
            return
        except NotifyFailed as failed:
            log.error("the kernel does not take back inode %x: %s", ino, failed)  # noqa: TRY400  # no stack tells more

    def _goes_on(self, ino: int) -> bool:
        """Whether programs may go on writing under a lease that is recalled."""
        session = self._session_or_none(ino)
        return session is not None and session.holder.is_recalled(ino) and session.can(ino, Level.WRITE)

    def rest(self, ino: int) -> bool:
        inode = self._core.inodes.get(ino)
        if inode is None:
            return True
        if inode.data is not None and inode.data.dirty:
            inode.data.pump(full_only=False)  # the lease goes when it is looked at next
        if inode.unborn is not None or not inode.may_rest or inode.names.is_growing(now_s()):
            return False
        self._core.grants.outdate(inode)
        inode.rest()
        return True

    def is_only_written(self, ino: int) -> bool:
        inode = self._core.inodes.get(ino)
        return inode is not None and inode.is_only_written

    def fail_dirty(self, ino: int) -> None:
        inode = self._core.inodes.get(ino)
        if inode is None:
            return
        if inode.data is not None:
            inode.data.fail(errno.EIO)
            if self._core.stakes.bar_of(ino) is Bar.SUPERSEDED:
                inode.data.note_told()  # the next attempt may open the file here, and has lost nothing
        inode.fail()

    def last_word(self, ino: int, epoch: int) -> messages.Update | None:
        inode = self._core.inodes.get(ino)
        return None if inode is None else inode.update(epoch)

    def is_void(self, ino: int) -> bool:
        return self._core.releases.is_void(ino)

    def released(self, ino: int, level: Level, update: messages.Update | None) -> None:
        self._core.releases.released(ino)
        inode = self._core.inodes.get(ino)
        if inode is None:
            return
        if update is not None:
            inode.told(update, self._core.inodes.tick())
        if level < Level.READ:
            inode.displace()
        if inode.data is not None and level < Level.READ:
            inode.data.given_back()  # also what came for reads which were served until now
        inode.end_recall()
        inode.kernel.end_recall(all_gone=level < Level.READ or inode.opened.storers > 0)

    def disown(self, ino: int) -> None:
        inode = self._core.inodes.get(ino)
        if inode is not None:
            inode.believe(False)
            inode.displace()
            inode.kernel.take_away()
            if inode.data is not None:
                inode.data.unpark()

    def suspended(self, session: Session, *, early: bool) -> None:
        self._core.grants.outdate_all()
        self._core.start(self._empty_kernel(session, early=early))

    async def _empty_kernel(self, session: Session, *, early: bool) -> None:
        def is_its(inode: Inode) -> bool:
            record = self._core.directory.state.volume_by_id(volume_of(inode.ino))
            return record is not None and record.mrc == session.mrc

        kernel = self._core.kernel
        if early and self._core.has_epochs and kernel is not None:
            with contextlib.suppress(SessionEnded):
                await self._names.forget_all(kernel)
        # In good time the names have ended with the session by themselves: the kernel looks them up again without dropping them first.
        await self.empty_kernel(is_its, names=False)

    async def empty_kernel(self, wanted: Callable[[Inode], bool], *, names: bool = True) -> None:
        """Make the kernel forget attributes and pages of the inodes that are wanted, and (`names`) all names in them: it asks again."""
        core = self._core
        kernel = core.kernel
        if kernel is None:
            return
        try:
            for inode in filter(wanted, list(core.inodes)):
                if names:
                    await self._names.drop(kernel, inode, ())
                if inode.kernel.lookups:
                    await self._pages.drop_attributes(inode)
                if inode.kernel.pages:
                    await self._pages.drop(inode, [WHOLE])
        except SessionEnded:
            return
        except NotifyFailed as failed:
            log.error("the kernel's caches could not be emptied: %s", failed)  # noqa: TRY400

    def forget_later(self, session: Session, seq: int) -> bool:
        volumes = {row.id for row in self._core.directory.state.volumes.values() if row.mrc == session.mrc}
        known = [inode for inode in self._core.inodes if volume_of(inode.ino) in volumes]
        if all(inode.attr.version <= seq for inode in known):
            return False
        for inode in known:
            inode.forget()
        self._core.start(self.empty_kernel(lambda inode: volume_of(inode.ino) in volumes))
        return True

    def locks(self, session: Session) -> tuple[messages.LockRow, ...]:
        return self._core.locks.rows(session.mrc)

    def moved_here(self, session: Session) -> tuple[tuple[int, int], ...]:
        volumes = self._core.directory.state.volumes.values()
        return tuple(
            (row.id, row.move.step) for row in volumes if row.move is not None and row.mrc == session.mrc and not row.removed
        )

    def session_at(self, mrc: str) -> Session:
        return self._core.session_at(mrc)

    def park(self, session: Session, ino: int) -> bool:
        return self._parking.park(session, ino)

    def _give_up(self, session: Session, ino: int) -> None:
        """A parked lease is not resumed. If its release was under way, all bytes are at the OSDs, and nothing is void."""
        level, epoch = session.holder.releasing(ino), session.holder.word_epoch(ino)
        if level is not None and level < Level.WRITE:
            self.released(ino, level, self.last_word(ino, epoch) if epoch else None)
        else:
            self.fail_dirty(ino)
        self.disown(ino)

    async def losing(self, locks: Sequence[messages.LockRow]) -> None:
        if self._stop_holders is not None and (handles := self._core.locks.handles_of(locks)):
            await self._stop_holders(handles)

    def lost(self, session: Session, inos: Sequence[int], locks: Sequence[messages.LockRow]) -> None:
        if inos:
            log.warning("%d inodes were given to others while %s was away", len(inos), session.link.label)
        for ino in inos:
            # Others have changed it since: nothing of ours, bytes or size, told or not, may go over theirs when we get it again.
            self.fail_dirty(ino)
            self.disown(ino)
        if locks:
            self._core.stakes.lost_locks(session, {row: self._core.locks.holder_of(row) for row in locks})
        for row in locks:
            log.warning("a lock on inode %x was given to others while %s was away", row.ino, session.link.label)
            self._core.locks.lose(session.mrc, row)

    async def doubt(self, inos: set[int]) -> None:
        """The MRC tells others only, so what we believe may be wrong, whatever leases we have: a name that has moved would have its former file written over.

        What is asked from now on is answered after the change, if there is one.
        """
        for inode in filter(None, map(self._core.inodes.get, inos)):
            self._core.grants.outdate(inode)
            inode.drop(Level.NONE, ())
            if inode.attr.is_dir:
                inode.names.note_change()
            await self.invalidate(inode.ino, Level.NONE, (), again=False)
