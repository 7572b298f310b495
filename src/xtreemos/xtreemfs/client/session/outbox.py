"""What an MRC has yet to hear: asynchronous changes, and which of its files are being executed here."""

from __future__ import annotations

import asyncio
import enum
import errno
import functools
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from xtreemos.errors import RemoteError
from xtreemos.fabric.rpc import NoSuchMethod, Peer
from xtreemos.xtreemfs.client.cache.inodes import Inode, Inodes
from xtreemos.xtreemfs.client.identity import Actors
from xtreemos.xtreemfs.client.ledger import Ledger
from xtreemos.xtreemfs.client.pace import Pace
from xtreemos.xtreemfs.client.session.ahead import MESSAGE_MAX, Ahead, Losses, Made
from xtreemos.xtreemfs.client.session.connection import NONE, Link, is_busy, is_postponed, is_session_over, patient
from xtreemos.xtreemfs.errors import ActorUnknown, errno_of
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.constants import PAGE_BYTES
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.model import Request
from xtreemos.xtreemfs.lease import holder_model as h
from xtreemos.xtreemfs.lease.holder import Holder
from xtreemos.xtreemfs.model import volume_of
from xtreemos.xtreemfs.protocol import async_metadata as pa
from xtreemos.xtreemfs.protocol.messages import UPDATES_MAX, Executing, Update

log = logging.getLogger(__name__)

SOON_S: Final = 0.1

SINGLE_S: Final = 0.003
SEND_S: Final = 0.5
"""A change in a stream (see `Pace`) waits so long for others to go with it, unless somebody waits. Each message costs the MRC and its standbys a sync."""
POSTPONE_S: Final = 0.1
"""How long a single change may wait for the `close` or the `fsync` of a new file, so that the file and its size take one commit."""
REFUSED_S: Final = 60.0
"""After the MRC has refused a provisional size, none is sent for so long."""
NO_ROOM_S: Final = 1.0
"""A change that the MRC has no disk space for is sent again after so long."""
FULL_COUNT: Final = 2 * MESSAGE_MAX
"""With so many waiting, a message goes at once. It takes the older half, whose bytes have reached the OSDs, so their sizes go with it."""


class Executed:
    """Tells one MRC which of its files are executed here, so that no other node writes them meanwhile. For this node's programs the kernel refuses it.

    Nobody waits for that. A program that ends within `SOON_S` is not told of: scripts and compilers start thousands of them.
    """

    def __init__(self, call: Callable[..., Awaitable[None]], start: Callable[[Awaitable[None]], None]) -> None:
        """`call` as `Session.call`; `start` does something on the side."""
        self._call, self._start = call, start
        self._uids: dict[int, dict[int, int]] = {}
        """Inode -> handle that it is executed by -> local uid who does."""
        self._told: set[int] = set()
        """What the MRC believes to be executed here, but for what is being told."""
        self._telling: set[int] = set()

    def begin(self, ino: int, fh: int, uid: int) -> None:
        """A file was opened to be executed."""
        self._uids.setdefault(ino, {})[fh] = uid
        self._start(self._tell(ino, SOON_S))

    def end(self, ino: int, fh: int) -> None:
        """It was closed: the program has ended."""
        self._uids[ino].pop(fh)
        if not self._uids[ino]:
            del self._uids[ino]
            if ino in self._told:
                self._start(self._tell(ino))

    def hand_over(self, volumes: Collection[int], other: Executed) -> None:
        """These volumes have moved to the MRC of `other`, whose session is opened again."""
        for ino in [ino for ino in self._uids if volume_of(ino) in volumes]:
            self._told.discard(ino)
            for fh, uid in self._uids.pop(ino).items():
                other.begin(ino, fh, uid)

    def say_all(self) -> tuple[int, ...]:
        """Return what is told by opening the session: the MRC forgets what it was told before."""
        self._told = set(self._uids)
        return tuple(self._uids)

    async def _tell(self, ino: int, after_s: float = 0.0) -> None:
        """Tell what has changed, until nothing has meanwhile: the session may be opened anew during a call, which is then made again."""
        await asyncio.sleep(after_s)
        if ino in self._telling:
            return
        self._telling.add(ino)
        try:
            while (ino in self._uids) != (ino in self._told):
                await self._tell_once(ino, next(iter(self._uids.get(ino, {}).values()), None))
        finally:
            self._telling.remove(ino)

    async def _tell_once(self, ino: int, uid: int | None) -> None:
        """`uid` executes it, or (None) nobody does."""
        request = Request(0, 0, uid or 0, uid or 0, 0)
        try:
            await self._call(request, ino, "mrc.executing", lambda who: Executing(who, ino, over=uid is None), NONE, again=True)
        except FuseError as refused:  # an MRC of an earlier version does not know of it
            log.debug("the MRC was not told who executes inode %x: %s", ino, refused)
        (self._told.discard if uid is None else self._told.add)(ino)


class Bar(enum.Enum):
    """Why a change must not be replayed."""

    SUPERSEDED = "another attempt of its job may have started, and must not hear of the loss"
    LOCK_LOST = "its author has lost a lock that may have protected it"


class What(NamedTuple):
    """What the MRC has to hear of one change, and on whose behalf it was made."""

    request: m.Request
    leases: tuple[tuple[int, int], ...]
    """Rows (inode, epoch), as in `Step`."""
    change: pa.Change
    due_s: float = 0.0
    """When it is sent at the latest, by the loop's clock; `latest_s`: the same if it is postponed."""
    latest_s: float = 0.0
    job: str = ""
    bar: Bar | None = None


class _MessageOutdated(Exception):
    """The session was opened again while a message waited, and the next one needs another method."""


class Outbox:
    """Tells one MRC of the changes that were made here before it was asked. The driver of `ahead.Ahead`; `ahead_rules` says what may be changed so.

    Every other change, and every question about an inode that is concerned (`Ahead.concerns`), is asked after these were told. The lease of such an inode is given
    back after that, too. Programs are told of lost changes as EIO, like lost bytes.
    """

    def __init__(
        self, link: Link, actors: Actors, holder: Holder, feed: Callable[[h.Event], None], inodes: Inodes, ledger: Ledger
    ) -> None:
        self.ahead: Ahead[What] = Ahead()
        self.losses = Losses()
        self.is_understood = True
        """The MRC takes asynchronous changes: one of another version may not."""
        self._on_told: Callable[[list[Made[What]]], None] = lambda _made: None
        self._link, self._actors = link, actors
        self._holder, self._feed = holder, feed
        self._inodes, self._ledger = inodes, ledger
        self._sender: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._is_postponed = False
        """The changes are due, and wait for a new file that is open."""
        self._pace = Pace(SINGLE_S, SEND_S)
        self._wanted = False
        """Somebody waits until it is told."""
        self._takes_written = False
        self._tried = 0
        """The number of the last change that a message has carried."""
        self._syncing: set[int] = set()
        """New files whose Create may carry a provisional size."""
        self._refused_until_s = 0.0
        self._unsized: dict[int, None] = {}
        """New files whose Create could not carry their size: it goes with a later message."""
        self._replay_until = 0
        """The changes up to this number were made before the session expired."""
        self._evicted: set[int] = set()
        self._changed: Callable[[int, int], str] = lambda _thread, _ino: ""
        self._lost: Callable[[str, int, bytes], None] = lambda _job, _ino, _name: None
        self._blame: Callable[[int], None] = lambda _uid: None

    def report_to(
        self, changed: Callable[[int, int], str], lost: Callable[[str, int, bytes], None], blame: Callable[[int], None]
    ) -> None:
        """Name the functions that attribute changes and losses to jobs and users: see `JobWrites.changed`, `lost_change` and `blame`."""
        self._changed, self._lost, self._blame = changed, lost, blame

    def begin_replay(self, evicted: Iterable[int]) -> None:
        """The session had expired, and these leases are gone: all unanswered changes go by `mrc.replay`."""
        if (last := self.ahead.last) is not None:
            self._replay_until, self._evicted = last.number, set(filter(self.ahead.concerns, evicted))

    def forgo_replay(self) -> None:
        """The MRC cannot replay: it will refuse the changes whose leases are gone."""
        self._replay_until = 0

    @property
    def _is_replaying(self) -> bool:
        first = self.ahead.first
        return first is not None and (first.number <= self._replay_until or any(map(self._holder.is_parked, first.under)))

    def bar(self, is_barred: Callable[[Made[What]], bool], reason: Bar) -> None:
        """Never replay these changes. While their leases stand, no other node has looked, and they are reported as usual."""
        for made in filter(is_barred, self.ahead):
            made.amend(made.what._replace(bar=made.what.bar or reason))

    def drop_barred(self) -> None:
        """Drop the barred changes that would be replayed. Their inodes must be parked, or other jobs' changes would go too."""
        for made in self.ahead if self._is_replaying else ():
            if made.what.bar and not made.void and not self._evicted.isdisjoint(made.concerned):
                self._lose(self._drop(made))

    def _drop(self, first: Made[What]) -> list[Made[What]]:
        return self.ahead.drop(first, lambda made: made.what.job == first.what.job)

    def note_server(self, *, takes_written: bool) -> None:
        """Note what the MRC on a new connection understands."""
        self._takes_written = takes_written

    def on_told(self, hear: Callable[[list[Made[What]]], None]) -> None:
        """Name the function that hears which changes the MRC has taken."""
        self._on_told = hear

    def tell_of(
        self, q: m.Request, change: pa.Change, under: tuple[int, ...], *, ino: int = 0, others: tuple[int, ...] = ()
    ) -> None:
        """Have the MRC hear of a change; the numbers are as in `Made`."""
        leases = tuple((one, self._holder.epoch(one)) for one in under)
        now_s = asyncio.get_running_loop().time()
        wait_s = self._pace.wait_s(now_s)
        job = self._changed(q.pid, under[0])
        made = Made(under, What(q, leases, change, now_s + wait_s, now_s + max(wait_s, POSTPONE_S), job), ino, others)
        for concerned in made.concerned:
            inode = self._inodes.get(concerned)
            if inode is not None:
                inode.note_unheard(self)
            self._ledger.note_dirty(concerned)
        self.ahead.add(made)
        self._send_soon()

    async def settled(self) -> None:
        """Return when the MRC has answered all that was made until now."""
        while (last := self.ahead.last) is not None:
            waiter = last.waited_for(asyncio.get_running_loop().create_future)
            self.hurry()
            await patient(functools.partial(asyncio.shield, waiter))
            if not last.void:
                return  # all that was made before it was answered before it

    def prepare_sync(self, ino: int) -> None:
        """Have the size of a file whose bytes are about to be written and synced travel in its Create.

        For a small file the message goes at once, beside the bytes, with a provisional size. Otherwise it waits a moment for them.
        """
        made, inode = self.ahead.find(ino), self._sizable(ino)
        is_small = inode is not None and inode.size <= pa.SMALL_FILE_BYTES
        is_taken = asyncio.get_running_loop().time() >= self._refused_until_s
        if is_small and is_taken and made is not None and not made.sent and self.ahead.is_quiet(ino):
            self._syncing.add(ino)
            self.hurry()
        elif self._timer is not None and (first := self.ahead.first) is not None:
            self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_at(first.what.latest_s, self._send_now)

    def note_closed(self) -> None:
        """A new file was closed, so no `fsync` will bring its size: its Create is postponed no longer."""
        if self._is_postponed:
            self._send_now()

    def hurry(self) -> None:
        """Somebody will soon wait for what was made until now."""
        self._wanted = True
        self._send_now()

    def _send_soon(self) -> None:
        if len(self.ahead) >= FULL_COUNT:
            self._send_now()
        elif self._timer is None and self._sender is None and (first := self.ahead.first) is not None:
            self._timer = asyncio.get_running_loop().call_at(first.what.due_s, self._send_due)

    def _send_due(self) -> None:
        """Send, unless the last change has made a file that is still being written: its `fsync` would need a second commit."""
        first, last, loop = self.ahead.first, self.ahead.last, asyncio.get_running_loop()
        inode = self._inodes.get(last.ino) if last is not None and last.ino else None
        if first is not None and inode is not None and inode.opened.writers and loop.time() < first.what.latest_s:
            self._timer, self._is_postponed = loop.call_at(first.what.latest_s, self._send_now), True
        else:
            self._send_now()

    def _send_now(self) -> None:
        self._is_postponed = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._sender is None:
            self._sender = asyncio.ensure_future(self._send_all())
            self._sender.add_done_callback(self._sent_all)

    def _sent_all(self, sender: asyncio.Task[None]) -> None:
        self._sender, self._wanted = None, False
        self._syncing = {ino for ino in self._syncing if self.ahead.find(ino) is not None}
        if not sender.cancelled() and (error := sender.exception()) is not None:
            log.error("telling %s of changes had an internal error", self._link.label, exc_info=error)
        if len(self.ahead) and not sender.cancelled():
            self._send_soon()

    async def _send_all(self) -> None:
        """Send messages until nothing waits, or nobody waits for it and there are too few for one."""
        while len(self.ahead):
            await self._send_one()
            if not self._wanted and len(self.ahead) < FULL_COUNT:
                return

    async def _send_one(self) -> None:
        sent: list[Made[What]] = []
        barred: list[int] = []
        tell = pa.Tell(())

        async def message(peer: Peer) -> pa.Tell:
            nonlocal tell
            if replays != self._is_replaying:
                raise _MessageOutdated
            sent[:] = self.ahead.message()
            barred.clear()
            steps = []
            for made in sent:
                what, q = made.what, made.what.request
                try:
                    who = await self._actors.who(peer, q.uid, q.gid, q.pid, made.under[0])
                except RemoteError as refused:  # whoever made it may do nothing here any more
                    if is_session_over(refused) or is_busy(refused) or is_postponed(refused) or refused.code == ActorUnknown.code:
                        raise
                    barred.append(errno_of(refused))
                    break
                change = what.change
                if isinstance(change, pa.Create) and made.number > self._tried and not replays:
                    change = self._with_size(change)
                self._tried = max(self._tried, made.number)
                steps.append(pa.Step(who, made.number, what.leases, change))
            tell = pa.Tell(tuple(steps), () if barred or replays else self._late_sizes())
            return tell

        if self._link.peer is None:
            await self._link.wait_up()
        replays = self._is_replaying
        try:
            answer = await self._link.call("mrc.replay" if replays else "mrc.tell", message, tuple[int, ...], again=True)
        except _MessageOutdated:
            return
        except FuseError as error:
            if error.errno == errno.EOPNOTSUPP and any(
                create.provisional for create in _creates(tell)
            ):  # the next try has no sizes
                self._refused_until_s = asyncio.get_running_loop().time() + REFUSED_S
                return
            log.warning("%s takes no changes made asynchronously: %s", self._link.label, error)
            if isinstance(error.__cause__, RemoteError) and error.__cause__.code == NoSuchMethod.code:
                self.is_understood = False
            answer = (error.errno,) * len(sent)
        answer, refusals = answer[: len(sent)], answer[len(sent) :]
        if not any(answer):
            answer = (*answer, *barred)
        if errno.ENOSPC in answer:
            self._take_answer(tell, sent, answer[: answer.index(errno.ENOSPC)], (), replays=replays)
            await asyncio.sleep(NO_ROOM_S)
        else:
            self._take_answer(tell, sent, answer, refusals, replays=replays)

    def _take_answer(
        self, tell: pa.Tell, sent: list[Made[What]], answer: Sequence[int], refusals: Sequence[int], *, replays: bool
    ) -> None:
        """Take the results of a message's steps, and the `refusals` of its updates."""
        refused_steps = (made for made, refused in zip(sent, answer, strict=False) if refused and replays)
        lost = [one for made in refused_steps if not made.void for one in self._drop(made)]
        lost += self.ahead.answered(sent, answer)
        told = [made for made in sent[: len(answer)] if not made.void]
        for made in told:
            self._is_told(made)
        if told and not lost:
            inos = {made.ino for made in told}
            self._note_told(create.written for create in _creates(tell) if create.written is not None and create.ino in inos)
            self._note_told(update for update, refused in zip(tell.updates, refusals, strict=False) if not refused)
            self._on_told(told)
        self._lose(lost)

    def _sizable(self, ino: int) -> Inode | None:
        """Return a file whose size may go with `mrc.tell`: its WRITE lease lasts, and none of its bytes were lost."""
        inode = self._inodes.get(ino)
        if not self._takes_written or inode is None or inode.data is None or inode.data.errors:
            return None
        return inode if self._holder.epoch(ino) and self._holder.lasts(ino) else None

    def _update(self, inode: Inode) -> Update | None:
        update = inode.update(self._holder.epoch(inode.ino))
        if update is not None:
            inode.telling(update)
        return update

    def _with_size(self, create: pa.Create) -> pa.Create:
        """Add the size and times of a file to its Create, if they can go with it.

        The bytes must be at the OSDs unless the size is provisional. No other change of the file may wait, which would be done later.
        """
        inode = self._sizable(create.ino)
        if inode is None:
            return create
        provisional = inode.has_unwritten
        if not self.ahead.is_quiet(create.ino) or (
            provisional and (create.ino not in self._syncing or inode.size > pa.SMALL_FILE_BYTES)
        ):
            self._unsized[create.ino] = None
            return create
        if provisional:  # the OSDs usually confirm this estimate; if they do not, an `mrc.update` follows
            inode.take_blocks(-(-inode.size // PAGE_BYTES) * (PAGE_BYTES // 512))
        return msgspec.structs.replace(create, written=self._update(inode), provisional=provisional)

    def _late_sizes(self) -> tuple[Update, ...]:
        """Return the sizes and times of new files that can follow the steps of this message, so that their releases need no commit."""
        updates: list[Update] = []
        carries_all = self.ahead.sent_count == len(self.ahead)
        for ino in list(self._unsized):
            inode = self._sizable(ino)
            if inode is not None and (inode.has_unwritten or (self.ahead.concerns(ino) and not carries_all)):
                continue
            del self._unsized[ino]
            if inode is not None and (update := self._update(inode)) is not None:
                updates.append(update)
            if len(updates) == UPDATES_MAX:
                break
        return tuple(updates)

    def _note_told(self, updates: Iterable[Update]) -> None:
        for update in updates:
            inode = self._inodes.get(update.ino)
            if inode is not None and self._holder.epoch(update.ino) == update.epoch:
                inode.told(update, self._inodes.tick())

    def _is_told(self, made: Made[What]) -> None:
        for ino in made.concerned:
            if not self.ahead.concerns(ino):
                self.is_even(ino)
        _wake(made)

    def is_even(self, ino: int) -> None:
        """The MRC knows all of an inode that was changed ahead, or what it does not know is lost."""
        inode = self._inodes.get(ino)
        if inode is not None:
            inode.note_unheard(None)
        if inode is None or inode.data is None or not inode.data.at_stake:
            self._ledger.note_clean(ino)

    def lose(self, ino: int) -> None:
        """The lease of an inode is lost, and with it what was made under it."""
        self._lose(self.ahead.lose(ino))

    def _lose(self, lost: list[Made[What]]) -> None:
        """These will never be, though programs believe in them. What else was done under their leases is lost with these: nothing comes without what was before it."""
        if lost:
            log.warning("%d changes that were made asynchronously are lost, the first is %r", len(lost), lost[0].what.change)
        missed = {ino for made in lost if made.what.bar is not Bar.SUPERSEDED for ino in made.concerned}
        for ino in dict.fromkeys(ino for made in lost for ino in made.concerned):
            self._doubt(ino, is_missed=ino in missed)
        for made in lost:
            change = made.what.change
            if made.what.bar is not Bar.SUPERSEDED:
                self._blame(made.what.request.uid)
            self._lost(made.what.job, made.under[0], b"" if isinstance(change, pa.SetAttr) else change.name)
            for ino, epoch in made.what.leases:
                self._feed(h.Stale(ino, epoch))
            if made.ino:
                self._feed(h.Stale(made.ino, self._holder.epoch(made.ino)))
            _wake(made)

    def _doubt(self, ino: int, *, is_missed: bool) -> None:
        """What is believed of an inode is wrong. If the lost change `is_missed`, a program that syncs the inode hears of that."""
        if not self.ahead.concerns(ino):
            self.is_even(ino)
        inode = self._inodes.get(ino)
        if is_missed and (inode is None or inode.attr.is_dir):
            self.losses.add(ino)
        if inode is None:
            return
        inode.believe(False)
        if inode.attr.is_dir:
            inode.names.drop()
        inode.capabilities.clear()
        if is_missed and inode.data is not None:
            inode.data.was_lost()

    async def wait_told(self, inos: Sequence[int]) -> None:
        """Wait until the MRC knows all that was done with these until now, for as long as it takes."""
        while any(map(self.ahead.concerns, inos)):
            try:
                await self.settled()
                return
            except FuseError:  # the MRC is away; it waits for us, or our session is over
                continue

    async def flush(self, ino: int) -> None:
        """As `wait_told`, for one whose lease goes back."""
        inode = self._inodes.get(ino)
        if inode is not None and self.ahead.concerns(ino):
            inode.mark_clean()  # what is made from now on is for the next round
        await self.wait_told((ino,))

    async def close(self) -> None:
        """Tell no more."""
        if self._timer is not None:
            self._timer.cancel()
        if self._sender is not None:
            self._sender.cancel()
            await asyncio.gather(self._sender, return_exceptions=True)


def _creates(tell: pa.Tell) -> list[pa.Create]:
    return [step.change for step in tell.steps if isinstance(step.change, pa.Create)]


def _wake(made: Made[What]) -> None:
    """Let those go on that wait until a change is answered."""
    if made.waiter is not None and not made.waiter.done():
        made.waiter.set_result(None)
