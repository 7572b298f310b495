"""What the MRC grants: leases, attributes and capabilities, taken over from its answers and asked for anew.

An answer may be older than a recall that has come meanwhile. So whoever asks notes `Grants.count` first, and of what was recalled or changed
here since then the answer is not believed.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable

from xtreemos.xtreemfs.client.cache.attributes import Attributes
from xtreemos.xtreemfs.client.cache.inodes import Inode, Inodes
from xtreemos.xtreemfs.client.ledger import Ledger
from xtreemos.xtreemfs.client.session.connection import following_moves
from xtreemos.xtreemfs.client.session.session import Session, asker, granted
from xtreemos.xtreemfs.client.session.strikes import Strikes
from xtreemos.xtreemfs.client.session.updates import Updates
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.model import Request
from xtreemos.xtreemfs.lease import holder_model as h
from xtreemos.xtreemfs.model import Attr, Layout, Level
from xtreemos.xtreemfs.protocol import messages
from xtreemos.xtreemfs.protocol.messages import Grant, Rights
from xtreemos.xtreemfs.protocol.replicas import Relocate


class Grants:
    """Of all inodes of a mount. To the data of files it is `data.limits.FileLeases`."""

    def __init__(
        self, session_of: Callable[[int], Session], inodes: Inodes, ledger: Ledger, updates: Updates, strikes: Strikes
    ) -> None:
        self._session_of, self._inodes = session_of, inodes
        self._ledger, self._updates, self._strikes = ledger, updates, strikes

    @property
    def count(self) -> int:
        """Grows with every recall, own change or report of anything: answers to questions from before are not kept for it."""
        return self._inodes.count

    def outdate(self, inode: Inode, *, altered: bool = False) -> None:
        """Something of an inode was recalled or changed here, or (`altered`) changed ahead: what the MRC says of it to older questions is not kept."""
        inode.outdate(self._inodes.tick(), altered=altered)

    def outdate_all(self) -> None:
        """A session is over for now."""
        self._inodes.tick()

    def take(self, session: Session, grant: Grant, asked_at: int) -> Inode:
        """Take over what an answer says of an inode; `asked_at` is `coherence.count` from before the question."""
        session.feed(granted(grant))
        return self.note(session, grant, asked_at)

    def note(self, session: Session, grant: Grant, asked_at: int) -> Inode:
        """As `take`, without telling the holder."""
        inode = self._inodes.take(grant.attr, asked_at)
        inode.take_grant(grant)
        if inode.opened.handles and grant.proof:
            self._ledger.prove(inode.ino, grant.proof)
        # Of a file nothing changes before we have answered a recall that is still to come. Of a directory it may have been answered already.
        keep = (inode.attr.is_file and inode.altered <= asked_at) or (grant.cache and inode.invalidated <= asked_at)
        inode.believe(keep and session.can(inode.ino, Level.READ))
        return inode

    def take_folder(self, session: Session, attr: Attr, asked_at: int, *, cache: bool) -> Inode:
        """Take over a directory's attributes that came with an answer; they are good if it is held."""
        inode = self._inodes.take(attr, asked_at)
        inode.believe(cache and inode.invalidated <= asked_at and session.can(attr.ino, Level.READ))
        return inode

    # -------------------------------------------------------------------------------------------------- for the data path

    def generation(self, ino: int) -> int:
        return self._session_of(ino).holder.generation(ino)

    def rights(self, inode: Attributes) -> Rights:
        session = self._session_of(inode.ino)
        epoch = session.holder.epoch(inode.ino)
        record = (inode.capability("w", epoch, margin_s=0) if epoch else None) or inode.capability("r", margin_s=0)
        if record is None:
            raise FuseError(errno.EACCES)
        return session.rights(record, inode.ino)

    def fenced(self, inode: Attributes, epoch: int) -> None:
        self._tell(inode, h.Stale(inode.ino, epoch))

    def is_alone(self, inode: Attributes) -> bool:
        try:
            return self._session_of(inode.ino).holder.level(inode.ino) == Level.WRITE
        except FuseError:  # its volume was removed
            return False

    def is_write_recalled(self, inode: Attributes) -> bool:
        return self.is_alone(inode) and self._session_of(inode.ino).holder.owes_release(inode.ino)

    async def tell(self, inode: Attributes) -> None:
        assert isinstance(inode, Inode), "a file's attributes are those of an inode"
        await self._updates.now([inode])

    async def strike(self, inode: Attributes, osds: tuple[str, ...], *, damaged: bool = False) -> Layout:
        return await self._strikes.out(inode, osds, damaged=damaged)

    def suspect(self, inode: Attributes, osd: str, begin: int, end: int) -> None:
        if inode.layout is not None and len(inode.layout.replicas) > 1:
            self._strikes.suspect(inode.ino, osd, begin, end)

    async def relocate(self, inode: Attributes) -> None:
        session = self._session_of(inode.ino)
        message = Relocate(inode.ino, session.holder.epoch(inode.ino))
        try:
            inode.take_grant(await session.tell("mrc.relocate", lambda _peer: message, Grant))
        except FuseError as error:
            if error.errno == errno.EIO:  # it may have been done: bytes must not go to the old place
                self.gave_up(inode)
            raise

    def gave_up(self, inode: Attributes) -> None:
        self._tell(inode, h.GaveUp(inode.ino))

    def _tell(self, inode: Attributes, event: h.Event) -> None:
        with contextlib.suppress(FuseError):  # its volume was removed, and with it all leases
            self._session_of(inode.ino).feed(event)

    @following_moves
    async def stand(self, inode: Attributes, *, refused: bool = False) -> None:
        session = self._session_of(inode.ino)
        if refused:
            await session.renew()
        await session.stand(inode.ino)
        await session.wait_unparked(inode.ino)
        epoch = session.holder.epoch(inode.ino)
        if inode.layout is None or inode.capability("w" if epoch else "r", epoch) is None:
            await self.ask_anew(inode)
        elif refused:  # after an outage, our idea of the grid's time may lag behind the OSD's
            with contextlib.suppress(FuseError):  # the OSD then judges the old capability once more
                await self.ask_anew(inode)

    @following_moves
    async def ask_anew(self, inode: Attributes, *, is_empty: bool = False) -> None:
        """Also while the lease is being recalled: what it covers the MRC answers at once."""
        session = self._session_of(inode.ino)
        level = Level.WRITE if session.holder.epoch(inode.ino) else Level.READ
        await self.acquire(session, inode.ino, None, level, "", is_empty=is_empty)

    async def acquire(
        self, session: Session, ino: int, q: Request | None, level: Level, mode: str, end: int = 0, *, is_empty: bool = False
    ) -> Inode:
        """Get a capability (and, if nothing is in the way, the lease) by the rights of the asker, to make the file `end` bytes long.

        `mode` "": by the rights of its openers.
        """
        known = self._inodes.get(ino)
        if not mode and known is not None:
            q = asker(known.opened.askers(by_program=q is not None), q, level)
        proof = known.proof if known is not None and not mode else b""
        asked_at = self.count
        grant = await session.call(
            q,
            ino,
            "mrc.acquire",
            lambda who: messages.Acquire(who, ino, level, mode, end=end, proof=proof, is_empty=is_empty),
            messages.Grant,
            again=True,
        )
        return self.take(session, grant, asked_at)
