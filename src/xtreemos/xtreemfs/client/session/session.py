"""The session with one MRC: its connection, renewals and leases. The driver of `lease.holder.Holder`: it decides nothing.

Events go into the holder one at a time and its effects are carried out in their order. What takes time becomes a task whose end is the next
event. What effects mean for inodes, data and the kernel is behind `Caches`.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol, TypeVar

import msgspec

from xtreemos.errors import RemoteError, Unreachable, XosError
from xtreemos.fabric.rpc import ClientCall, Peer
from xtreemos.foundation.clocks import boot_clock_s as now_s
from xtreemos.foundation.clocks import slept_s
from xtreemos.foundation.linux.process_exit import machine_life
from xtreemos.foundation.util.async_tasks import cancel_all
from xtreemos.xtreemfs.client import gridtime, identity
from xtreemos.xtreemfs.client.cache.inodes import Inode, Inodes
from xtreemos.xtreemfs.client.identity import Actors, Identities, Principals
from xtreemos.xtreemfs.client.ledger import Ledger
from xtreemos.xtreemfs.client.session.claims import receive_welcome, send_ahead
from xtreemos.xtreemfs.client.session.connection import (
    NONE,
    Changes,
    Link,
    Make,
    events,
    is_busy,
    is_postponed,
    is_session_over,
    patient,
)
from xtreemos.xtreemfs.client.session.dormancy import Dormancy
from xtreemos.xtreemfs.client.session.outbox import Executed, Outbox
from xtreemos.xtreemfs.client.session.pacing import Paced
from xtreemos.xtreemfs.errors import ActorUnknown
from xtreemos.xtreemfs.filetimes import MrcClock
from xtreemos.xtreemfs.fuse.errors import ELSEWHERE, FuseError
from xtreemos.xtreemfs.fuse.model import Request, Write
from xtreemos.xtreemfs.lease import holder_model as h
from xtreemos.xtreemfs.lease.holder import Holder
from xtreemos.xtreemfs.lease.model import REOPEN_S, Claim
from xtreemos.xtreemfs.model import Attr, Level, volume_of
from xtreemos.xtreemfs.protocol import calls, messages

T = TypeVar("T")
ANSWER_S = 5.0  # a connection on which a renewal is not answered for so long is given up
log = logging.getLogger(__name__)

SLEEP_MIN_S = 0.5  # less is within the lease's margin, or only the time between two readings of the clocks
M = TypeVar("M")
CHANGES_MAX = 8_192  # numbers from the oldest change under way on; the MRC refuses more than twice that
NO_ROOM_S: Final = 1.0  # between tries of a job's change while the MRC's own disk is full
BYE_S: Final = 3.0
"""For all of it: an MRC that hears nothing of us ends the session by itself, and fences what we may have written."""
LOSING_S = 20.0
"""The bound of `Caches.losing`."""


class BlockRecord(bytes):
    """A signed capability for many files: with it an OSD is told which one is meant."""

    __slots__ = ()


@dataclass(eq=False, slots=True)
class Op:
    """One request that relies on the lease of one inode, from `Session.begin` to `Session.end`."""

    number: int
    ino: int
    level: Level
    request: Request | None
    span: tuple[int, int] | None = None
    """Pages that the kernel keeps locked until the request is answered: first byte, byte behind."""
    go: h.Go | None = None
    failed: int = 0
    waiter: asyncio.Future[None] | None = field(default=None, repr=False)

    @property
    def is_waiting(self) -> bool:
        """Whether the lease is still to come."""
        return self.go is None and not self.failed

    @property
    def seen(self) -> tuple[int, int] | None:
        """Bytes of a write that waits while programs here may see them: the kernel has put them into its pages before it asked."""
        q = self.request
        if not self.is_waiting or not isinstance(q, Write) or q.flags & (os.O_APPEND | os.O_DIRECT):
            return None
        return q.offset, q.offset + len(q.data)


def asker(openers: Iterable[tuple[bool, int]], request: Request | None, level: Level) -> Request | None:
    """Return on whose behalf to ask for what an open file needs at this level: the asker's, who has opened it so, else that of a user who has.

    A program may have the file from another user's, and the kernel writes mapped pages back as nobody. The MRC goes by the opener, as with NFS.
    `openers`: rows of (whether for writing, local uid).
    """
    uid, uids = request.uid if request is not None else 0, [uid for writes, uid in openers if writes or level < Level.WRITE]
    return request if not uids or uid in uids else Request(0, 0, uids[-1], uids[-1], 0)


async def asked_as(
    openers: Iterable[tuple[bool, int]], request: Request | None, level: Level, ask: Callable[[Request | None], Awaitable[T]]
) -> T:
    """Call `ask` on behalf of the asker; if that is refused, of the file's opener (see `asker`), at once if it is to be written."""
    opener = asker(openers, request, level)
    if opener is not request and level < Level.WRITE:
        try:
            return await ask(request)
        except (FuseError, RemoteError) as error:
            if (error.code if isinstance(error, RemoteError) else errno.errorcode.get(error.errno)) != "EACCES":
                raise
    return await ask(opener)


def granted(grant: messages.Grant, *, asked: bool = False) -> h.Granted:
    """Return the event for what an answer says is held."""
    return h.Granted(grant.attr.ino, Level(grant.level), grant.epoch, Level(grant.shared), asked, grant.watched)


def held_rows(claims: tuple[Claim, ...], inodes: Inodes) -> tuple[messages.Held, ...]:
    """Return `OpenSession.held` for what the holder claims."""

    def epoch(row: Claim) -> int:
        inode = inodes.get(row.ino) if row.level == Level.READ else None
        return inode.layout.version + 1 if inode is not None and inode.placed and inode.layout is not None else row.epoch

    return tuple([messages.Held(row.ino, row.level, epoch(row), row.pin, row.through, row.shared) for row in claims])


async def renewed(peer: Peer, client: str, clock: MrcClock, link: Link) -> bytes:
    """Renew the session `client`; return its new token. RemoteError, Unreachable."""
    sent = now_s()
    answer = calls.answer_of(
        await peer.call("mrc.renew", calls.params(messages.Renew(client)), timeout_s=ANSWER_S), messages.Renewed
    )
    if answer.now_ns:
        clock.learn(answer.now_ns, sent)
    return link.checked(answer).token


class Caches(Protocol):
    """What a session asks of the rest of the mount: inodes, data, and the kernel's caches."""

    async def ask(self, session: Session, peer: Peer, op: Op, level: Level) -> messages.Grant:
        """Ask the MRC on this connection for a lease on behalf of `op` and take over what it answers. RemoteError, Unreachable."""

    async def flush(self, ino: int) -> bool:
        """Write what is unwritten; tell whether it could be."""

    def drop(self, ino: int, level: Level, names: tuple[bytes, ...]) -> bool:
        """Forget own copies of what `level` does not cover, and of these names. Tell whether the kernel may have any: then `invalidate` follows."""

    async def invalidate(self, ino: int, level: Level, names: tuple[bytes, ...], *, again: bool) -> None:
        """Make the kernel forget the same."""

    def fail_dirty(self, ino: int) -> None:
        """What is unwritten is void."""

    async def doubt(self, inos: set[int]) -> None:
        """Forget all that is believed of these, also in the kernel: nobody knows whether a change of them was made."""

    def rest(self, ino: int) -> bool:
        """Tell whether others may read an inode from now on: nothing of it is unwritten, and READ covers all copies, also the kernel's."""

    def is_only_written(self, ino: int) -> bool:
        """Whether copies of it may go that READ does not cover: nobody here reads them."""

    def last_word(self, ino: int, epoch: int) -> messages.Update | None:
        """Return what the MRC must hear with the release of a WRITE lease of this epoch."""

    def is_void(self, ino: int) -> bool:
        """Whether the inode is gone, and the MRC was not told of all that was written."""

    def released(self, ino: int, level: Level, update: messages.Update | None) -> None:
        """The MRC has heard it."""

    def disown(self, ino: int) -> None:
        """Others may change it from now on, and were not made to wait until our copies are dropped. Nothing of ours is lost."""

    def suspended(self, session: Session, *, early: bool) -> None:
        """Nothing may be answered from caches any more. `early`: the kernel may believe what it was told for some time yet."""

    def locks(self, session: Session) -> tuple[messages.LockRow, ...]:
        """Return all file locks held through this session."""

    def moved_here(self, session: Session) -> tuple[tuple[int, int], ...]:
        """Return `OpenSession.moves`."""

    def session_at(self, mrc: str) -> Session:
        """Return the mount's session with another MRC."""

    def forget_later(self, session: Session, seq: int) -> bool:
        """The MRC's last change was `seq`. If later ones are known here its store was put back from a copy: forget all of it, and return True."""

    def park(self, session: Session, ino: int) -> bool:
        """Keep the unsent changes of an evicted inode for a replay; tell whether it has any. `Session.unpark` follows."""

    async def losing(self, locks: Sequence[messages.LockRow]) -> None:
        """These locks were given to others. Return when their holders can change nothing; `lost` follows."""

    def lost(self, session: Session, inos: Sequence[int], locks: Sequence[messages.LockRow]) -> None:
        """The session stands again, but these inodes and locks were given to others meanwhile."""


class Session:
    """One MRC and what this client holds of it. `run` runs for as long as the mount does."""

    def __init__(
        self,
        mrc: str,
        client: str,
        dial: Callable[[], Awaitable[Peer]],
        identities: Identities,
        caches: Caches,
        inodes: Inodes,
        ledger: Ledger,
        start: Callable[[Awaitable[None]], None],
        *,
        former: tuple[str, ...] = (),
        anew: bool = False,
        check: Callable[[object], None] | None = None,
        is_on_head: Callable[[], bool] = lambda: False,
        osd_count: Callable[[], int] = lambda: 0,
        is_patient: Callable[[int], bool] = lambda _thread: False,
    ) -> None:
        """Make it. The MRC is told of `former` (sessions of ended processes in our place) and `anew` (this one was opened by such a one).

        `start` does something on the side. `check`: as for `Link`. `is_patient` tells whether a thread waits through outages.
        """
        self._is_patient = is_patient
        self.mrc = mrc
        self.client = client
        self.principals = Principals(identities)
        self.actors = Actors(identities, gridtime.now, self.principals, is_on_head)
        self.link = Link(f"the MRC on {mrc}", dial, greet=self._greet, ungreeted=is_session_over, forget_actors=self.actors.forget, check=check, on_use=self.note_use)
        self.dormancy = Dormancy(osd_count)
        self.clock = MrcClock(time.time_ns, now_s)
        self.holder = Holder(now_s())
        self.outbox = Outbox(self.link, self.actors, self.holder, self.feed, inodes, ledger)
        self.executed = Executed(self.call, start)
        self._changes = Changes()
        self._change_over: asyncio.Future[None] | None = None
        self.token = b""
        self.ops: dict[int, Op] = {}
        self.waiting: dict[int, dict[int, Op]] = {}
        """Inode -> operations that wait for its lease, by number, in their order."""
        self._caches, self._inodes = caches, inodes
        self._former, self._anew = former, anew
        self._feeding = False
        self._events: deque[h.Event] = deque()
        self._tasks: set[asyncio.Task[None]] = set()
        self._paced: Paced[h.Invalidate] = Paced(lambda effect: self._start(self._invalidate(effect)))
        """The kernel's copies of lost inodes, which may be all that are cached."""
        self._numbers = 0
        self._refused: dict[int, int] = {}
        self._call: ClientCall | None = None
        self._opening: h.OpenSession | None = None
        self._releases: list[h.SendRelease] = []
        """Those that a task which is about to run will send; more may be added until it does."""
        self._wake: asyncio.TimerHandle | None = None
        self._wake_s = 0.0
        self.heard = asyncio.Event()
        """Is set when the MRC has answered a release or a renewal, or the session was opened; a new one each time."""
        self.recalls = self.suspensions = 0
        self._slept_s = slept_s()

    # ---------------------------------------------------------------------------------------------------- for operations

    def can(self, ino: int, level: Level) -> bool:
        """Whether a cached answer may be given in this very step."""
        self.note_use()
        return self.holder.can(ino, level, now_s())

    def may_change(self, inode: Inode) -> bool:
        """Whether an inode may be changed in this very step. If so, the holder knows that it must be flushed before its lease goes back."""
        if not self.can(inode.ino, Level.WRITE) or (self.link.moved and self.link.has_left(inode.ino)):
            return False
        if not inode.dirty_told:
            inode.mark_dirty()
            self.feed(h.Dirtied(inode.ino))
        return True

    def note_use(self) -> None:
        """Keep the session from lapsing as an unused one."""
        if self.dormancy.use():
            if self.valid_ns():
                self._start(self.renew())
            else:
                self.link.drop()  # the next connection opens the session again

    def _may_lapse(self) -> bool:
        return self.holder.only_caches() and not self._changes.span and not self._caches.locks(self)

    def is_fresh(self, inode: Inode) -> bool:
        """Whether its attributes are those of this moment."""
        return inode.fresh and not inode.changing and self.can(inode.ino, Level.READ)

    def valid_ns(self) -> int:
        """How long the kernel may trust what is held, from now."""
        return max(0, int(self.holder.valid_s(now_s()) * 1e9))

    @property
    def life(self) -> int:
        """Which one the session is in: it changes when the MRC has forgotten it, with all that it had promised."""
        return self._changes.life

    def is_known(self, attr: Attr) -> bool:
        """Whether owner and group can be shown without asking."""
        return self.principals.knows(attr.uid, attr.gid)

    async def learn(self, attrs: Iterable[Attr]) -> None:
        """Ask for the names of owners and groups that are not known yet."""
        await identity.learn(self, {number for attr in attrs for number in self.principals.missing(attr.uid, attr.gid)})

    async def stand(self, ino: int = 0) -> None:
        """Wait until it is certain again what is ours: leases and locks. FuseError(ELSEWHERE): the inode's volume has moved."""
        self.note_use()
        while not (self.valid_ns() or self.link.has_left(ino)):
            await patient(self.heard.wait)
        self.link.require_here(ino)

    def successor(self, ino: int) -> Session:
        """Return the session that has an inode now: another one if its volume has moved since the caller got this one."""
        mrc = self.link.moved.get(volume_of(ino))
        return self if mrc is None else self._caches.session_at(mrc)

    def let_go(self, volumes: frozenset[int]) -> None:
        """These volumes have moved: whoever waits for one of their inodes here has to ask the successor."""
        self.feed(h.Departed(volumes))
        self._tell_heard()

    def reopen(self) -> None:
        """Open the session on a new connection, which tells the MRC all that is held."""
        self.link.begin_anew()
        self.feed(h.Cut())

    async def wait_unparked(self, ino: int) -> None:
        """Wait until it is decided whether the evicted lease of an inode is resumed."""
        while self.holder.is_parked(ino):
            await patient(self.heard.wait)

    def unpark(self, decision: h.Unparked) -> None:
        """It is decided."""
        self.feed(decision)
        self._tell_heard()

    def begin(
        self,
        ino: int,
        level: Level,
        request: Request | None,
        *,
        span: tuple[int, int] | None = None,
        writeback: bool = False,
        cuts: bool = False,
    ) -> Op:
        """Begin an operation that relies on a lease: may be served if `go` is set already, else await `ready`. Always `end` it."""
        self.note_use()
        self._numbers += 1
        if self.link.moved and self.link.has_left(ino):
            return Op(self._numbers, ino, level, request, span, failed=ELSEWHERE)
        op = self.ops[self._numbers] = Op(self._numbers, ino, level, request, span)
        self.waiting.setdefault(ino, {})[op.number] = op
        self._paced.hurry(ino)
        self.feed(h.Begin(op.number, ino, level, writeback, cuts))
        return op

    async def ready(self, op: Op) -> h.Go:
        """Wait for an operation's lease. FuseError: refused; the operation is over then."""
        if op.is_waiting:
            op.waiter = asyncio.get_running_loop().create_future()
            waiter = op.waiter
            try:
                await patient(lambda: asyncio.shield(waiter))
            except BaseException:
                self._give_up(op)
                raise
        if op.go is None:
            self._over(op)
            raise FuseError(op.failed or errno.EIO)
        return op.go

    def hurry(self, ino: int) -> None:
        """A program waits until the kernel has dropped its copies of a lost inode."""
        self._paced.hurry(ino)

    def end(self, op: Op, *, dirty: bool = False) -> None:
        """The operation is over; `dirty` if it left something unwritten."""
        if self.ops.get(op.number) is op:
            self._over(op)
            self.feed(h.End(op.number, dirty))

    def cancel(self, op: Op) -> None:
        """Give up an operation that waits (or has failed)."""
        self._give_up(op)

    def _give_up(self, op: Op) -> None:
        if self.ops.get(op.number) is not op:
            return
        self._over(op)
        if op.is_waiting:
            self.feed(h.Cancel(op.number))
        elif op.go is not None:
            self.feed(h.End(op.number))

    def _over(self, op: Op) -> None:
        self.ops.pop(op.number, None)
        self._leave_queue(op)

    def _leave_queue(self, op: Op) -> None:
        queue = self.waiting.get(op.ino)
        if queue is not None:
            queue.pop(op.number, None)
            if not queue:
                del self.waiting[op.ino]

    async def call(
        self,
        request: Request | None,
        ino: int,
        method: str,
        make: Callable[[messages.Who], msgspec.Struct],
        kind: type[M],
        *,
        again: bool = False,
    ) -> M:
        """Make a call on behalf of the user who made a request of the kernel (None: of the local root). FuseError as `Link.call`.

        If it is about what was changed ahead, the MRC hears of that first.
        """
        if self.outbox.ahead.concerns(ino):
            await self.outbox.settled()
        return await self.link.call(method, self._message(request, ino, make), kind, again=again, thread=_thread_of(request), ino=ino)

    async def tell(self, method: str, message: Make, kind: type[M]) -> M:
        """Make a call about files that this client writes; it may be made twice. Raises as `Link.call`."""
        await self.outbox.settled()
        return await self.link.call(method, message, kind, again=True)

    async def change(
        self,
        request: Request | None,
        ino: int,
        method: str,
        make: Callable[[messages.Who], msgspec.Struct],
        kind: type[M],
        *others: int,
    ) -> M:
        """As `call`, for what must be done once: sent again, with its number, until it is answered. `others`: inodes that are changed beside `ino`.

        FuseError: the errno of the refusal; EIO, our session ended meanwhile. After that, or a cancellation, it may have been done.
        """
        await self.outbox.settled()
        while True:
            try:
                return await self._change(request, ino, method, make, kind)
            except (FuseError, asyncio.CancelledError) as error:
                if not isinstance(error, FuseError) or error.errno == errno.EIO:
                    await asyncio.shield(self._start(self._caches.doubt({ino, *others})))  # a second cancellation must not skip it
                if isinstance(error.__cause__, RemoteError) and is_postponed(error.__cause__):
                    await self.link.back_off(error.__cause__, [_thread_of(request)])
                    continue  # with a new number, because an open one would stop all changes after CHANGES_MAX more
                if not (_is_store_full(error) and self._is_patient(_thread_of(request))):
                    raise
            await asyncio.sleep(NO_ROOM_S)

    async def _change(
        self, request: Request | None, ino: int, method: str, make: Callable[[messages.Who], msgspec.Struct], kind: type[M]
    ) -> M:
        while self._changes.span >= CHANGES_MAX:
            self._change_over = self._change_over or asyncio.get_running_loop().create_future()
            await asyncio.shield(self._change_over)
        change = self._changes.begin()
        try:
            return await self.link.call(method, self._message(request, ino, make), kind, change=change, thread=_thread_of(request), ino=ino)
        finally:
            self._changes.end(change)
            if self._change_over is not None:
                self._change_over.set_result(None)
                self._change_over = None

    def _message(self, request: Request | None, ino: int, make: Callable[[messages.Who], msgspec.Struct]) -> Make:
        uid, gid, pid = (request.uid, request.gid, request.pid) if request is not None else (0, 0, 0)
        return lambda peer: self.actors.message(make, peer, uid, gid, pid, ino)

    async def who(self, peer: Peer, request: Request | None, ino: int) -> messages.Who:
        """Return on whose behalf."""
        if request is None:
            return await self.actors.who(peer, 0, 0, 0, ino)
        return await self.actors.who(peer, request.uid, request.gid, request.pid, ino)

    async def agreed(self, ino: int, level: Level) -> None:
        """Wait until the MRC has heard the declaration that the kernel uses the OSD's file at this level (NONE: no more)."""
        while not self.holder.is_agreed(ino, level):
            await self.heard.wait()

    def _tell_heard(self) -> None:
        self.heard.set()
        self.heard = asyncio.Event()

    def rights(self, capability: bytes, ino: int) -> messages.Rights:
        """Return what an OSD is shown with a capability of a file."""
        if isinstance(capability, BlockRecord):
            return messages.Rights(bytes(capability), self.token, ino)  # msgpack knows no kinds of bytes
        return messages.Rights(capability, self.token)

    # ----------------------------------------------------------------------------------------------------------- holder

    def note_readable(self, folder: int) -> None:
        """A look-up or listing says that we hold a lease of its directory. Without an epoch, that counts as READ whatever its level.

        The MRC may have WRITE on record from a grant whose answer was lost. Changes made under it without the epoch would be refused.
        """
        self.feed(h.Granted(folder, Level.READ))

    def feed(self, event: h.Event) -> None:
        """Tell the holder what happened and carry out what it says."""
        if self.link.moved and isinstance(event, h.Granted | h.Pin | h.Opening | h.Through) and self.link.has_left(event.ino):
            if not isinstance(event, h.Granted):  # from a handler that began before the volume moved
                self.successor(event.ino).feed(event)
            return
        self._events.append(event)
        if self._feeding:
            return
        self._feeding = True
        try:
            while self._events:
                for effect in self.holder.on(self._events.popleft(), now_s()):
                    try:
                        self._do(effect)
                    except FuseError:  # the holder waits for the other effects, and never repeats them
                        log.exception("session with %s: %s failed", self.link.label, effect)
        finally:
            self._feeding = False
        self._arm()

    def _arm(self) -> None:
        due_s = self.holder.next_wake()
        if self._wake is not None:
            if self._wake_s <= due_s:  # it may come too early
                return
            self._wake.cancel()
            self._wake = None
        if due_s != float("inf"):
            self._wake_s = due_s
            self._wake = asyncio.get_running_loop().call_later(max(0.0, due_s - now_s()), self._tick)

    def _tick(self) -> None:
        self._wake = None
        self.feed(h.Tick())

    def _do(self, effect: h.Effect) -> None:
        match effect:
            case h.Go():
                self._went(effect)
            case h.Fail():
                self._went_wrong(effect)
            case h.Ask():
                self._releases = []  # what comes behind this must not overtake it
                self._start(self._ask(effect))
            case h.Flush():
                self._start(self._flush(effect.ino))
            case h.Invalidate():
                self.recalls += not effect.again
                self._drop(effect)
            case h.SendRelease():
                self._release_soon(effect)
            case h.Idle():
                resting = tuple(ino for ino in effect.inos if self._caches.rest(ino))
                self._events.append(h.Rest(resting))
                kept = set(effect.inos).difference(resting)
                self._events += [h.Recalled(0, ino, Level.READ) for ino in sorted(kept) if self._caches.is_only_written(ino)]
            case h.SendForget():
                self._releases = []
                self._start(self._forget(effect.inos))
            case h.FailDirty():
                self._caches.fail_dirty(effect.ino)
                self.outbox.lose(effect.ino)
            case h.SendRenew():
                self._renew_if_used()
            case h.OpenSession():
                self._releases = []
                self._opening = effect
            case h.Reopen():
                if self._call is not None:  # the session ended while the connection stands: begin anew with both
                    self.link.drop()
            case h.Suspend():
                self.suspensions += 1
                has_slept = slept_s() > self._slept_s + SLEEP_MIN_S  # the kernel's timeouts stood still meanwhile
                self._caches.suspended(self, early=effect.early or has_slept)
            case h.Resume():
                self._slept_s = slept_s()
            case _:
                raise AssertionError(f"unknown effect {effect}")

    def _renew_if_used(self) -> None:
        if not self.dormancy.skips_renewal(self._may_lapse):
            self._releases = []
            self._start(self.renew())

    def _drop(self, effect: h.Invalidate) -> None:
        if not self._caches.drop(effect.ino, effect.level, effect.names):
            self._events.append(h.Invalidated(effect.ino))
        elif not self._may_wait(effect.ino):
            self._start(self._invalidate(effect))
        elif self._paced.add(effect.ino, effect):
            self._start(self._paced.run())

    def _may_wait(self, ino: int) -> bool:
        """Whether an inode is a lost file for whose invalidation neither another node nor a program here waits."""
        inode = self._inodes.get(ino) if self.holder.is_lost(ino) else None
        return inode is not None and not (inode.attr.is_dir or inode.opened.handles or ino in self.waiting)

    def _went(self, go: h.Go) -> None:
        op = self.ops.get(go.op)
        if op is None:
            self._events.append(h.End(go.op))
            return
        op.go = go
        self._leave_queue(op)
        if op.waiter is not None and not op.waiter.done():
            op.waiter.set_result(None)

    def _went_wrong(self, fail: h.Fail) -> None:
        op = self.ops.get(fail.op)
        if op is None:
            return
        op.failed = ELSEWHERE if self.link.has_left(op.ino) else self._refused.get(op.ino, errno.EIO)
        self._leave_queue(op)
        if op.waiter is not None and not op.waiter.done():
            op.waiter.set_result(None)

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._finished)
        return task

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("session with %s: a step had an internal error", self.link.label, exc_info=error)
            self.link.drop()  # what it should have told is told by opening the session again

    # ------------------------------------------------------------------------------------------------------------ steps

    async def _ask(self, effect: h.Ask) -> None:
        queue = self.waiting.get(effect.ino)
        peer = self.link.peer
        if peer is None:
            return  # cut: the holder asks again
        op = next(iter(queue.values())) if queue else Op(0, effect.ino, effect.level, None)
        try:
            try:
                grant = await self._caches.ask(self, peer, op, effect.level)
            except RemoteError as error:
                if error.code != ActorUnknown.code:
                    raise
                self.actors.forget()
                grant = await self._caches.ask(self, peer, op, effect.level)
        except RemoteError as error:
            if is_session_over(error):
                self.feed(h.SessionOver())
                return
            if is_busy(error) or is_postponed(error):
                await self.link.back_off(error, [_thread_of(one.request) for one in self.waiting.get(effect.ino, {}).values()])
                self._ask_again(peer, effect)
                return
            self._refused[effect.ino] = self.link.refusal(error)
            self.feed(h.AskFailed(effect.ino))
            self._refused.pop(effect.ino, None)
        except Unreachable:
            self._ask_again(peer, effect)
        except FuseError as error:
            if error.errno != ELSEWHERE:  # else its operations have failed already
                raise
        else:
            self.feed(granted(grant, asked=True))

    def _ask_again(self, peer: Peer, effect: h.Ask) -> None:
        """Repeat a request for a lease while operations wait for it. On a new connection the holder does that itself."""
        if peer is not self.link.peer:
            return
        if effect.ino in self.waiting:
            self._do(effect)
        else:
            self.feed(h.AskFailed(effect.ino))

    async def _flush(self, ino: int) -> None:
        await self.outbox.flush(ino)
        self.feed(h.Flushed(ino, await self._caches.flush(ino)))

    async def _invalidate(self, effect: h.Invalidate) -> None:
        await self._caches.invalidate(effect.ino, effect.level, effect.names, again=effect.again)
        self.feed(h.Invalidated(effect.ino, tuple(op.number for op in self.waiting.get(effect.ino, {}).values() if op.seen)))

    def _release_soon(self, effect: h.SendRelease) -> None:
        """Releases that the holder gives one after the other, with no other message between them, travel together."""
        if not self._releases or len(self._releases) >= messages.RELEASES_MAX:
            self._releases = []
            self._start(self._release(self._releases))
        self._releases.append(effect)

    async def _release(self, effects: list[h.SendRelease]) -> None:
        """Others see an inode when the MRC knows all of it: what was changed ahead is told first."""
        if self._releases is effects:
            self._releases = []
        peer = self.link.peer
        if any(self.outbox.ahead.concerns(effect.ino) for effect in effects):
            await self.outbox.wait_told([effect.ino for effect in effects])
            if self.link.peer is not peer:
                return  # the holder gives it back again on the new connection
        rows = []
        for effect in effects:
            update = self._caches.last_word(effect.ino, effect.epoch) if effect.epoch else None
            rows.append(
                messages.Release(
                    effect.ino,
                    effect.level,
                    effect.seq,
                    update,
                    effect.pin,
                    effect.through,
                    effect.unsure,
                    self._caches.is_void(effect.ino),
                )
            )
        if await (
            self._tell("mrc.release", rows[0]) if len(rows) == 1 else self._tell("mrc.releases", messages.Releases(tuple(rows)))
        ):
            for row in rows:
                self._caches.released(row.ino, Level(row.level), row.update)
                self.feed(h.Released(row.ino))
            self._tell_heard()

    async def _forget(self, inos: tuple[int, ...]) -> None:
        if await self._tell("mrc.forget", messages.Forget(inos)):
            for ino in inos:
                self.feed(h.Released(ino))

    async def renew(self) -> None:
        """Have the MRC say that it hears of us: a new token, if it answers."""
        sent, peer = now_s(), self.link.peer
        if peer is None:
            return
        try:
            self.token = await renewed(peer, self.client, self.clock, self.link)
        except RemoteError as error:
            if is_session_over(error):
                self.feed(h.SessionOver())
            else:
                log.warning("%s refuses to renew: %s", self.link.label, error)
        except Unreachable as error:
            if not peer.is_lost:
                log.warning("%s; a new connection is made", error)
                peer.close()
        else:
            self.link.heard()
            self.feed(h.RenewAnswered(sent))
            self._tell_heard()

    async def _tell(self, method: str, message: msgspec.Struct) -> bool:
        """Make a call that is repeated by the holder itself if the connection breaks; tell whether it was answered."""
        peer = self.link.peer
        if peer is None:
            return False
        try:
            answer = await peer.call(method, calls.params(message))
            if answer is not None and any(answer):
                log.warning(
                    "%s refuses part of %s: %s", self.link.label, method, [errno.errorcode.get(row, row) for row in answer if row]
                )
        except RemoteError as error:
            if is_session_over(error):
                self.feed(h.SessionOver())
                return False
            if is_busy(error):  # to send it later would change the order of messages: the holder repeats it on a new connection
                peer.close()
                return False
            log.warning("%s refuses %s: %s", self.link.label, method, error)
        except Unreachable:
            return False
        return True

    # ------------------------------------------------------------------------------------------------------- connection

    async def run(self) -> None:
        """Keep the session standing, for ever."""
        while True:
            await self.link.wait_up()
            peer = self.link.peer
            if peer is None:
                continue
            reader = asyncio.ensure_future(self._read_recalls())
            try:
                await asyncio.wait({reader, peer.lost}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                await cancel_all([reader])
            self.link.drop()
            self._call = None
            self.feed(h.Cut())

    async def _greet(self, peer: Peer) -> None:
        self._call = None
        try:
            while True:
                self._opening = None
                self.feed(h.Connected())
                opening: h.OpenSession | None = self._opening
                assert opening is not None, "the holder answers Connected by OpenSession"
                if await self._open(peer, opening):
                    return
                await asyncio.sleep(REOPEN_S)
        except BaseException:
            self.feed(h.Cut())
            raise

    async def _open(self, peer: Peer, opening: h.OpenSession) -> bool:
        """Open the session on a connection; tell whether it stands. False: it was over, and the holder has heard that."""
        held = await send_ahead(peer, held_rows(opening.held, self._inodes), self.link.prolong_greeting)
        sent, locks, executed = now_s(), self._caches.locks(self), self.executed.say_all()
        message = messages.OpenSession(
            self.client, held, locks, self._former, self._anew, int(sent * 1000), executed, self._changes.life, since=True, copies=True,
            moves=self._caches.moved_here(self), boot=machine_life(), encrypts=True,
        )  # fmt: skip
        call = peer.open("mrc.session", calls.params(message))
        try:
            welcome = self.link.checked(await receive_welcome(call))
            token = await renewed(peer, self.client, self.clock, self.link)
            if welcome.lost_locks:
                self.link.prolong_greeting(LOSING_S)
                await self._caches.losing(welcome.lost_locks)
        except RemoteError as error:
            call.close()
            if is_session_over(error):
                self.feed(h.SessionOver())
                return False
            raise
        if welcome.seq and self._caches.forget_later(self, welcome.seq):
            log.warning(
                "%s knows less than it did: its store was put back from a copy. What is unwritten here is lost", self.link.label
            )
            self._anew = True  # as if we had died: it asks the OSDs how long the files are that were written here
            call.close()
            self.feed(h.Cut())
            return False
        self.token, self._call = token, call
        self.welcomed(welcome, sent)
        self._former, self._anew = (), False
        return True

    def welcomed(self, welcome: messages.Welcome, sent_s: float) -> None:
        """The MRC has opened the session, as we asked at `sent_s`.

        What we gave back without an answer was claimed, so it is among the lost if the release did arrive. From a session that has never
        lapsed nothing is taken in any other way: then the MRC has our last word, and nothing is void.
        """
        has_lasted = bool(welcome.life) and welcome.life == self.life
        self._changes.begin_life(welcome.life)
        self.outbox.note_server(takes_written=welcome.takes_written)
        parked = self._park(welcome, has_lasted=has_lasted)
        lost, taken = tuple(ino for ino in self.lost_by(welcome) if ino not in parked), []
        for ino in lost:
            level, epoch = self.holder.releasing(ino), self.holder.word_epoch(ino)
            if has_lasted and level is not None and level < Level.WRITE:
                self._caches.released(ino, level, self._caches.last_word(ino, epoch) if epoch else None)
                self._caches.disown(ino)
            else:
                taken.append(ino)
        self._caches.lost(self, taken, welcome.lost_locks)
        self.feed(h.Opened(sent_s, lost, tuple(parked)))
        self.outbox.drop_barred()
        self._tell_heard()

    def _park(self, welcome: messages.Welcome, *, has_lasted: bool) -> set[int]:
        """Begin the replay of what the expiry of the session has interrupted; return the lost inodes that wait for it."""
        if not welcome.replays or self._anew:
            self.outbox.forgo_replay()
            return set()
        if has_lasted:
            return set(filter(self.holder.is_parked, welcome.lost))
        evicted = [ino for ino in welcome.lost if (made := self.outbox.ahead.find(ino)) is None or made.sent]
        self.outbox.begin_replay(evicted)
        return {ino for ino in evicted if self.holder.is_parked(ino) or self._caches.park(self, ino)}

    def lost_by(self, welcome: messages.Welcome) -> tuple[int, ...]:
        """Return which inodes were given to others. What was made asynchronously is claimed before the MRC has said that it heard of it: it may be news to it."""
        return tuple(ino for ino in welcome.lost if self.outbox.ahead.find(ino) is None)

    async def _read_recalls(self) -> None:
        call = self._call
        if call is None:
            return
        try:
            async for body in events(call):
                recall = self.link.checked(calls.answer_of(body, messages.Recall))
                self._paced.hurry(recall.ino)
                self.feed(h.Recalled(recall.seq, recall.ino, Level(recall.level), recall.names))
                # Answers that arrived between this recall and the next are for tasks that must run first.
                await asyncio.sleep(0)
        except RemoteError as error:
            log.warning("%s ended the session: %s", self.link.label, error)
            self.feed(h.SessionOver())
        except XosError as error:
            log.info("%s", error)

    async def close(self) -> None:
        """Stop everything; the MRC keeps what is held until the lease ends."""
        await self.outbox.close()
        if self._wake is not None:
            self._wake.cancel()
        await cancel_all(self._tasks)
        await self.link.close()


async def part(session: Session, caches: Caches) -> None:
    """End a session at its MRC. Nobody asks this mount any more, and everything that could be written back is."""
    if session.link.peer is None:
        return
    end = asyncio.get_running_loop().time() + BYE_S
    written = session.holder.written()
    rows = [messages.Release(ino, Level.NONE, update=caches.last_word(ino, epoch)) for ino, epoch in written]
    try:
        for at in range(0, len(rows), messages.RELEASES_MAX):
            some = messages.Releases(tuple(rows[at : at + messages.RELEASES_MAX]))
            await session.link.call("mrc.releases", some, list[int], deadline_s=_left_s(end), again=False)
        await session.link.call("mrc.bye", messages.Bye(session.client), NONE, deadline_s=_left_s(end), again=False)
    except FuseError as error:
        log.warning("%s was not told that this mount ends: %s", session.link.label, error)


def _thread_of(request: Request | None) -> int:
    return 0 if request is None else request.pid


def _is_store_full(error: BaseException) -> bool:
    """Whether a change was refused because the MRC's own disk is full, which is an outage and no limit of the volume."""
    return isinstance(error.__cause__, RemoteError) and error.__cause__.code == "ENOSPC" and error.__cause__.retry


def _left_s(end: float) -> float:
    return max(0.0, end - asyncio.get_running_loop().time())
