"""Telling the MRC what was changed under a WRITE lease, and giving back the leases of inodes that nobody here needs any more."""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import msgspec

from xtreemos.fabric.rpc import Peer
from xtreemos.foundation.util.async_tasks import cancel_all
from xtreemos.xtreemfs.client.cache.attributes import Changed
from xtreemos.xtreemfs.client.cache.inodes import Inode, Inodes
from xtreemos.xtreemfs.client.session.connection import patient
from xtreemos.xtreemfs.client.session.session import Session
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.lease import holder_model as h
from xtreemos.xtreemfs.model import Attr, Level, Untold, volume_of
from xtreemos.xtreemfs.protocol import messages
from xtreemos.xtreemfs.protocol.messages import Update

log = logging.getLogger(__name__)

TELL_S: Final = 4.0
LOOK_S: Final = 1.0
"""Sizes and times of closed files are told after so long, and so much later at most: or with an fsync, or with the lease, which mostly goes back before."""

FAR_S: Final = 0.005
"""A round trip of this length costs more than a second update does."""
TIMES: Final = Changed.MTIME | Changed.CTIME

GIVE_S: Final = 0.2
TOGETHER_S: Final = 0.05
"""Some wait so much longer, to be given back with others."""


class Updates:
    """Length, times and mode of files: told soon after the last close, and at once for a program that syncs.

    The lease may be on its way back at the same time. Its release tells the same, and may have gone before: when a connection comes back, releases are
    repeated first. So a refusal of what we say is an error only if our changes were void.
    """

    def __init__(self, inodes: Inodes, session_of: Callable[[int], Session], start: Callable[[Awaitable[None]], None]) -> None:
        """`start` does something on the side."""
        self._inodes, self._session_of, self._start = inodes, session_of, start
        self.untold: dict[int, tuple[Inode, float]] = {}
        """Inodes whose changes wait to be told, and when they are, the next one first."""
        self._handle: asyncio.TimerHandle | None = None

    def later(self, inode: Inode) -> None:
        """Have an inode's changes told to the MRC soon."""
        loop = asyncio.get_running_loop()
        self.untold.setdefault(inode.ino, (inode, loop.time() + TELL_S))
        if self._handle is None:
            self._handle = loop.call_later(TELL_S, self._tell_due)

    def _tell_due(self) -> None:
        loop = asyncio.get_running_loop()
        due = [inode for inode, _at in itertools.takewhile(lambda row: row[1] <= loop.time(), self.untold.values())]
        for inode in due:
            del self.untold[inode.ino]
        self._handle = loop.call_later(LOOK_S, self._tell_due) if self.untold else None
        changed = [inode for inode in due if inode.changed]
        for inode in changed:
            if inode.data is not None and inode.data.dirty:
                self.later(inode)
        self._start(self.now([inode for inode in changed if inode.ino not in self.untold]))

    async def now(self, inodes: Iterable[Inode]) -> None:
        """Tell of many inodes by few messages. What is not heard or refused is said by the release, or the lease is lost."""
        by_session: dict[Session, list[tuple[Inode, Update]]] = {}
        for inode in inodes:
            try:
                session = self._session_of(inode.ino)
            except FuseError as gone:  # the volume
                log.debug("telling of inode %x: %s", inode.ino, gone)
                continue
            update = _update_of(inode, session.holder.epoch(inode.ino))
            if update is not None and (update.epoch or (inode.rested and inode.changed == Changed.ATIME)):
                by_session.setdefault(session, []).append((inode, update))
        await asyncio.gather(
            *(
                self._tell_some(session, rows[at : at + messages.UPDATES_MAX])
                for session, rows in by_session.items()
                for at in range(0, len(rows), messages.UPDATES_MAX)
            )
        )

    async def all(self, inodes: Iterable[Inode]) -> None:
        """As `now`, and wait for the leases that are on their way back with the last word on a file."""
        changed = list(inodes)
        await self.now(changed)
        await asyncio.gather(*map(self.surely, changed), return_exceptions=True)  # a program that syncs is told of a failure

    async def _tell_some(self, session: Session, rows: list[tuple[Inode, Update]]) -> None:
        for inode, _update in rows:
            inode.give_back_room()

        async def message(_peer: Peer) -> messages.Updates:
            return messages.Updates(tuple(inode.as_sent(update) if update.epoch else update for inode, update in rows))

        try:
            answers = await session.tell("mrc.updates", message, tuple[int, ...])
        except FuseError as error:
            log.debug("telling of %d inodes: %s", len(rows), error)
            return
        for (inode, update), refused in zip(rows, answers, strict=False):
            if not refused:
                self.told(session, inode, update)
            elif not update.epoch:  # others have the file, too
                inode.forget_read()

    def told(self, session: Session, inode: Inode, update: Update) -> None:
        """The MRC has heard this of an inode."""
        inode.told(update, self._inodes.tick())
        if not inode.changed and not (inode.data is not None and inode.data.dirty):
            inode.mark_clean()
            session.feed(h.Cleaned(inode.ino))

    async def surely(self, inode: Inode) -> None:
        """Return when the MRC's log has what was changed. FuseError: ESTALE, the lease is lost and the changes with it."""
        session = self._session_of(inode.ino)
        voided = inode.voided
        update = _update_of(inode, session.holder.word_epoch(inode.ino))
        while update is not None and update.epoch:  # again under a new epoch if the lease was resumed
            heard, is_parked = session.heard, session.holder.is_parked(inode.ino)
            if not is_parked and session.holder.epoch(inode.ino) == update.epoch and await self._is_taken(session, inode, update):
                self.told(session, inode, update)
                return
            await patient(heard.wait)
            update = _update_of(inode, session.holder.word_epoch(inode.ino)) if inode.voided == voided else None
        if inode.voided != voided:
            raise FuseError(errno.ESTALE)

    async def sync_beside(self, inode: Inode, sync: Callable[[], Awaitable[None]]) -> None:
        """For fdatasync: await `sync` of a file's bytes, and in the same round trip make a new mtime durable. Raises as `surely`.

        Backups and rollbacks take equal times for equal bytes. So the old time must not outlast this call, and the final time must
        not arrive before the bytes: a snapshot might show it without them. The MRC therefore gets an interim time first.
        """
        session, time_ns = self._session_of(inode.ino), inode.interim_ns
        before = _standing(session, inode)
        is_far = session.link.trip_s >= FAR_S
        is_overwritten = _has_only_new_times(inode) and inode.mtime_ns == inode.ctime_ns == time_ns + 1
        if not (is_far and is_overwritten and session.can(inode.ino, Level.WRITE)):
            await sync()
            await self.surely(inode)
            return
        update = Update(inode.ino, session.holder.epoch(inode.ino), mtime_ns=time_ns, ctime_ns=time_ns)
        early = asyncio.create_task(self._is_taken(session, inode, update))
        try:
            await sync()
            is_taken = await early
        finally:
            await cancel_all([early])
        if is_taken and _has_only_new_times(inode) and session.can(inode.ino, Level.WRITE) and _standing(session, inode) == before:
            self._start(self.now([inode]))
        else:  # others may have seen the interim time with the old bytes
            await self.surely(inode)

    @staticmethod
    async def _is_taken(session: Session, inode: Inode, update: Update) -> bool:
        """Send an update; tell whether it came under the lease."""
        inode.give_back_room()

        async def message(_peer: Peer) -> Update:
            return inode.as_sent(update)

        try:
            await session.tell("mrc.update", message, Attr)
        except FuseError as error:
            if error.errno != errno.ESTALE:
                raise
            return False
        return True


def _has_only_new_times(inode: Inode) -> bool:
    return inode.unborn is None and inode.changed & ~Changed.ATIME == TIMES


def _standing(session: Session, inode: Inode) -> tuple[object, ...]:
    """Return a value that changes when the connection or the inode's lease is interrupted."""
    return (session.link.peer, session.suspensions, session.holder.epoch(inode.ino), inode.voided)


def _update_of(inode: Inode, epoch: int) -> Update | None:
    """Return what the MRC may be told now. After an eviction, readers would see zeros for a size that came before its bytes."""
    update = inode.update(epoch)
    if update is not None and inode.data is not None and update.size > inode.data.sent_size:
        return msgspec.structs.replace(update, size=inode.data.sent_size)
    return update


def untold_bytes(inodes: Inodes, volume: int) -> Untold:
    """Return by how much files of a volume have grown of which its MRC has not heard yet."""
    untold: Untold = {}
    for inode in inodes:
        if inode.size > inode.attr.size and volume_of(inode.ino) == volume:
            untold[inode.attr.uid] = untold.get(inode.attr.uid, 0) + inode.size - inode.attr.size
    return untold


class Releases:
    """Gives back the leases of unneeded inodes, many together. What is unwritten of removed files is dropped if it may be."""

    def __init__(self, inodes: Inodes, session_of: Callable[[int], Session], updates: Updates) -> None:
        self._inodes, self._session_of, self._updates = inodes, session_of, updates
        self._giving: dict[int, float] = {}
        """Inode -> when it may be given back, the next one first."""
        self._handle: asyncio.TimerHandle | None = None
        self._void: set[int] = set()

    def is_void(self, ino: int) -> bool:
        """Whether an inode is gone, and the MRC was not told of all that was written."""
        return ino in self._void

    def released(self, ino: int) -> None:
        """The MRC has heard that."""
        self._void.discard(ino)

    def give_later(self, inode: Inode) -> None:
        """Give back the lease of an inode soon, if it is idle then or has no name. If it was removed, others may have it open, or be about to open what they looked up a moment ago."""
        if inode.attr.nlink == 0:
            self._updates.untold.pop(inode.ino, None)  # what there is to tell goes with the lease
        loop = asyncio.get_running_loop()
        self._giving.setdefault(inode.ino, loop.time() + GIVE_S)
        if self._handle is None:
            self._handle = loop.call_later(GIVE_S, self._give_due)

    def _give_due(self) -> None:
        loop = asyncio.get_running_loop()
        giving = list(itertools.takewhile(lambda ino: self._giving[ino] <= loop.time(), self._giving))
        for ino in giving:
            del self._giving[ino]
        self._handle = loop.call_later(TOGETHER_S, self._give_due) if self._giving else None
        by_session: dict[Session, list[int]] = {}
        for ino in giving:
            inode = self._inodes.get(ino)
            if inode is None or inode.opened.handles:
                continue
            if inode.attr.nlink and not inode.is_idle:  # the kernel has it (again), and would not hear that the lease is gone
                continue
            try:
                session = self._session_of(ino)
            except FuseError:
                self._inodes.remove(inode)
                continue
            if inode.attr.is_dir and not inode.attr.nlink and session.outbox.ahead.concerns(ino):
                self.give_later(inode)  # its release would have the unsent changes sent now, and cut their batch short
                continue
            if (
                inode.sole and inode.attr.nlink == 0 and not inode.kernel.lookups
            ):  # else a program that has found its name may be about to open it
                self.drop_unsaid(inode)
            inode.drop(Level.NONE, ())
            inode.displace()
            by_session.setdefault(session, []).append(ino)
            if inode.is_idle:
                if inode.data is not None and inode.data.errors > inode.data.told_synced and inode.attr.nlink:
                    # Only `close` has reported the loss, and shells ignore that: the next sync has to.
                    session.outbox.losses.add(ino)
                self._inodes.remove(inode)
        for session, inos in by_session.items():
            session.feed(h.Give(tuple(inos)))

    def drop_unsaid(self, inode: Inode) -> None:
        """An inode is gone that nobody else has ever had: what is unwritten need not be written."""
        if inode.changed & ~Changed.ATIME:
            self._void.add(inode.ino)
        if inode.data is not None:
            inode.data.discard()
        inode.nothing_to_tell()
        inode.mark_clean()
        self._session_of(inode.ino).feed(h.Cleaned(inode.ino))
