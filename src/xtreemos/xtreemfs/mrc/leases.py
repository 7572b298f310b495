"""The driver of the lease table: requests wait in it, recalls and answers go out in the order in which the table gives them.

An operation is two functions. `needs()` says what it needs of which inodes, from the store as it is now; `execute(allowed)` does it, and
returns what it wants granted and how the answer is made of what was. Both are synchronous: between Proceed and Done nothing else
happens. Answers wait for the log (`journal.then`); what goes to one client never overtakes what was decided before it.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import itertools
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Any, Final, Protocol, TypeVar

from xtreemos.errors import InternalError, XosError
from xtreemos.fabric.rpc import Peer, ServerCall
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.xtreemfs.errors import FsError, VolumeMoving
from xtreemos.xtreemfs.lease import table_model as table
from xtreemos.xtreemfs.lease.model import LEASE_S, RETURN_S, Given, Need
from xtreemos.xtreemfs.lease.table import Table
from xtreemos.xtreemfs.model import volume_of
from xtreemos.xtreemfs.mrc.errors import SessionOver
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine.names import Moved
from xtreemos.xtreemfs.mrc.moving.state import Moving
from xtreemos.xtreemfs.mrc.reply_queue import Allowed, Outbox, Pending, Plan
from xtreemos.xtreemfs.mrc.store.journal import Journal
from xtreemos.xtreemfs.protocol.messages import Recall


class Hooks(Protocol):
    """What else the table may want done."""

    def fence(self, effect: table.Fence) -> None:
        """Fence a file whose writer was evicted, ask its size, then feed Fenced."""

    def has_lost_osds(self, ino: int) -> bool:
        """Tell whether each replica of a file needs an OSD that has left the VO."""

    def opened(self, client: str, *, new: bool) -> None:
        """A client opens its session: a new one's id is made durable, an old one's locks are taken back before others get them. FsError: not now."""

    def unused(self, ino: int) -> None:
        """Nobody has this inode any more, and it has no name."""

    def lapsed(self, client: str) -> None:
        """A client's session has expired: its locks end."""

    def forgotten(self, client: str) -> None:
        """Nothing is left of a client's session."""

    def grace_over(self) -> None:
        """All clients from before the restart are back or given up."""


log = logging.getLogger(__name__)

WITHDRAW_AGAIN_S: Final = 1.0
T = TypeVar("T")


now_s = boot_clock_s
"""The clock of leases."""


class LeaseDriver:
    """The driver of one MRC's lease table: runs each operation once its leases allow it, and sends recalls and replies in order."""

    def __init__(
        self,
        journal: Journal,
        hooks: Hooks,
        note: Callable[[ServerCall, Exception], None],
        *,
        sessions: Iterable[str],
        lapsed: Collection[str],
        writers: Iterable[table.Writer],
        doubted: Collection[str],
        epoch: int,
        since_s: float | None = None,
        absent_s: Mapping[str, float] | None = None,
    ) -> None:
        """`since_s`: when the server before us was heard last; it renewed no session later."""
        self.journal = journal
        self._loop = asyncio.get_running_loop()
        started_s = now_s() if since_s is None else max(since_s, now_s() + RETURN_S - LEASE_S)
        self.table = Table(started_s, sessions=sessions, lapsed=lapsed, writers=writers, doubted=doubted, absent_s=absent_s)
        self._hooks = hooks
        self._note = note
        """Is told of refusals that no handler raises: those of an `rpc.Prompt`."""
        self._ops = itertools.count(1)
        self._pending: dict[int, Pending] = {}
        self._renewals: dict[str, Pending] = {}
        self._openings: dict[str, Pending] = {}
        self._boxes: dict[str, Outbox] = {}
        self._by_peer: dict[Peer, str] = {}
        self._epoch = epoch
        self._effects: deque[table.Effect] = deque()
        self._carrying_out = False
        self._given_back: asyncio.Future[None] | None = None
        self._lapses = 0
        self.recalls = 0
        self.moving = Moving()
        self.unfenced: set[int] = set()
        """Files that lost a writer and have an OSD that has been away for long: nobody is kept waiting for them."""

    # -- events and effects ----------------------------------------------------------------------------------------------

    def feed(self, event: table.Event) -> None:
        """Feed the table, and carry out what it wants, in order."""
        self._effects.extend(self.table.on(event, now_s()))
        if self._carrying_out:
            return
        self._carrying_out = True
        try:
            while self._effects:
                self._carry_out(self._effects.popleft())
        finally:
            self._carrying_out = False
        if isinstance(event, (table.Release, table.Fenced)):
            self._wake_withdrawals()

    def _wake_withdrawals(self) -> None:
        if self._given_back is not None and not self._given_back.done():
            self._given_back.set_result(None)

    async def withdraw(self, inos: Iterable[int], within_s: float, *, needed: bool = True) -> bool:
        """Ask the right to write these back from all who have it now; return True when they gave it, False after `within_s`. `needed`: see `Withdraw`."""
        epoch, end_s = self._epoch, now_s() + within_s
        left, asked_s, lapses = list(inos), -WITHDRAW_AGAIN_S, 0
        while self._are_written(left, epoch, away=needed) and now_s() < end_s:
            if now_s() >= asked_s + WITHDRAW_AGAIN_S or self._lapses != lapses:  # again: a server that was cut off is back, or given up
                asked_s, lapses = now_s(), self._lapses
                left = [ino for ino in left if self.table.is_written(ino, epoch, away=needed)]
                self.feed(table.Withdraw(tuple(left), needed))
            if self._given_back is None or self._given_back.done():
                self._given_back = self._loop.create_future()
            await asyncio.wait({self._given_back}, timeout=min(WITHDRAW_AGAIN_S, max(0.0, end_s - now_s())))
        return not left

    def _are_written(self, inos: list[int], epoch: int, *, away: bool) -> bool:
        """Whether any of them is still written; those at the end that are not are left out, so that to ask after each release costs one look."""
        while inos and not self.table.is_written(inos[-1], epoch, away=away):
            inos.pop()
        return bool(inos)

    def _carry_out(self, effect: table.Effect) -> None:
        match effect:
            case table.Proceed(op, allowed):
                self._proceed(op, {row.ino: row for row in allowed})
            case table.Answer(op, given):
                self._answer(op, given)
            case table.SendRecall():
                self._send_recall(effect)
            case table.Refuse(op):
                self._fail(self._pending.pop(op, None), FsError(errno.EAGAIN, "too many operations of this client wait"))
            case table.NoSession(client, op):
                self._no_session(client, op)
            case table.Opened(client, new, _lost):
                opening = self._openings.pop(client, None)
                try:
                    self._hooks.opened(client, new=new)
                except FsError as error:  # no room to note it: the client comes again
                    self._fail(opening, error)
                else:
                    self._succeed(opening, effect)
            case table.Renewed(client):
                self._succeed(self._renewals.pop(client, None), None, heard=True)
            case table.Lapsed(client):
                self._hooks.lapsed(client)
                self._lapses += 1
                self._wake_withdrawals()
            case table.Forgotten(client):
                self._hooks.forgotten(client)
            case table.Fence():
                self._hooks.fence(effect)
            case table.Unused(ino):
                self._hooks.unused(ino)
            case table.GraceOver():
                self._hooks.grace_over()
            case _:
                raise AssertionError(f"unknown effect {effect}")

    def _proceed(self, op: int, allowed: Allowed) -> None:
        pending = self._pending.get(op)
        if pending is None or pending.execute is None:
            self.feed(table.Done(op))
            return
        plan = Plan((), lambda _given: None)
        try:
            plan = pending.execute(allowed)
        except Moved:
            try:
                needs = pending.needs()
            except XosError as error:
                pending.fail(error)
            else:
                self.feed(table.Again(op, needs))
                return
        except XosError as error:
            pending.fail(error)
        except Exception as error:  # a bug in one operation must not stop the table, in whose midst we are
            log.exception("operation %d failed", op)
            pending.fail(InternalError(f"the operation had an internal error: {type(error).__name__}", "please report it with the node's log"))
        pending.executed(plan)
        self.feed(table.Done(op, plan.gives))
        for event in plan.after:
            self.feed(event)

    def _answer(self, op: int, given: tuple[Given, ...]) -> None:
        pending = self._pending.pop(op, None)
        if pending is None:
            return
        if pending.error is not None:
            self._fail(pending, pending.error)
            return
        assert pending.finish is not None, "Answer follows Done"
        self._succeed(pending, pending.finish(given))

    def _no_session(self, client: str, op: int) -> None:
        error = SessionOver()
        if op:
            self._fail(self._pending.pop(op, None), error)
        else:
            self._fail(self._renewals.pop(client, None), error)
            self._fail(self._openings.pop(client, None), error)

    # -- answers in order ------------------------------------------------------------------------------------------------

    def _succeed(self, pending: Pending | None, result: Any, *, heard: bool = False) -> None:
        if pending is not None:
            pending.succeed(result)
            self.journal.then(pending.deliver, heard=heard)

    def _fail(self, pending: Pending | None, error: XosError) -> None:
        if pending is not None:
            if pending.call is not None:
                self._note(pending.call, error)
            pending.fail(error)
            self.journal.then(pending.deliver)

    async def ordered(self, result: T, call: ServerCall | None = None) -> T:
        """Return `result` when everything that it may have seen is on the disk; for a call on a session's connection, in its turn."""
        pending = Pending(self._box_of(call))
        self._succeed(pending, result)
        await pending.wait()
        return result

    def refuse(self, call: ServerCall, error: XosError) -> None:
        """Refuse a call of an `rpc.Prompt` in its turn: a refusal, too, may tell of what is not on the disk yet."""
        self._fail(Pending(self._box_of(call), call), error)

    def _box_of(self, call: ServerCall | None) -> Outbox | None:
        client = self._by_peer.get(call.peer) if call is not None else None
        return self._boxes.get(client) if client is not None else None

    def _send_recall(self, effect: table.SendRecall) -> None:
        self.recalls += 1
        box = self._boxes.get(effect.client)
        if box is not None:
            recall = Recall(effect.seq, effect.ino, int(effect.level), effect.names)
            self.journal.then(lambda: box.recall(recall))

    # -- operations ------------------------------------------------------------------------------------------------------

    def ask(
        self, client: str, needs: Callable[[], tuple[Need, ...]], execute: Callable[[Allowed], Plan], *, first: bool = False
    ) -> Awaitable[Any]:
        """Start an operation (now, in this very call); await the result for its answer. `first`: see `table.Ask`.

        Raises (from the awaitable):
            FsError: as `needs` or `execute`, or EAGAIN: too many wait. SessionOver. Cancelling gives up waiting; what was done stays.
        """
        pending = Pending(self._boxes.get(client), first=first)
        return self._await_op(self._begin(pending, client, needs, execute), pending)

    def serve(
        self, call: ServerCall, client: str, needs: Callable[[], tuple[Need, ...]], execute: Callable[[Allowed], Plan]
    ) -> None:
        """As `ask`, for a call of an `rpc.Prompt`: it is answered when the answer's turn has come."""
        op = self._begin(Pending(self._boxes.get(client), call), client, needs, execute)
        if op in self._pending:
            call.on_given_up(functools.partial(self._give_up, op))

    def _begin(
        self, pending: Pending, client: str, needs: Callable[[], tuple[Need, ...]], execute: Callable[[Allowed], Plan]
    ) -> int:
        pending.operate(needs, execute)
        op = next(self._ops)
        self._enter(op, client, pending)
        return op

    def _enter(self, op: int, client: str, pending: Pending) -> None:
        """Have an operation done when it has what it needs as things are now; or refuse it."""
        try:
            needed = self._at_hand(pending.needs())
        except XosError as error:
            self._fail(pending, error)
        else:
            self._pending[op] = pending
            self.feed(table.Ask(op, client, needed, pending.first))

    async def _await_op(self, op: int, pending: Pending) -> Any:
        try:
            return await pending.wait()
        except asyncio.CancelledError:
            self._give_up(op)
            raise

    def _give_up(self, op: int) -> None:
        if self._pending.pop(op, None) is not None:
            self.feed(table.Drop(op))

    def wait_no_more(self, ino: int) -> None:
        """A file is `unfenced` from now on: what waits for it is done without, or refused if it cannot be."""
        self.unfenced.add(ino)
        for op, client in self.table.waiting(ino).items():
            pending = self._pending.pop(op, None)
            self.feed(table.Drop(op))
            if pending is not None:
                self._enter(op, client, pending)

    def _at_hand(self, needs: tuple[Need, ...]) -> tuple[Need, ...]:
        if self.moving.closed and any(volume_of(need.ino) in self.moving.closed for need in needs):  # it has waited for something else until now
            raise VolumeMoving
        if self.unfenced and (stuck := [need.ino for need in needs if need.ino in self.unfenced]):
            if any(map(self._hooks.has_lost_osds, stuck)):
                raise FsError(errno.EIO, "an object server of this file has left the VO")
            raise _osd_away()
        return needs

    def is_stuck(self, client: str, ino: int) -> bool:
        """Tell whether an inode is `unfenced` and no other client has a lease of it.

        All but its bytes and its true length is known then, and may change. A client that only has the file open caches nothing.
        """
        return ino in self.unfenced and not any(self.table.others(client, ino))

    @property
    def last_epoch(self) -> int:
        """The largest epoch that was given."""
        return self._epoch

    def new_epoch(self) -> int:
        """Return an epoch larger than every earlier one; durable before any answer that tells it.

        Each one is logged, so the store knows exactly which it has not given: `machine.history` rests on that.
        """
        self.journal.execute(do.Epochs(self._epoch + 2))  # if that is refused none is given
        self._epoch += 1
        return self._epoch

    def skip_epochs(self, last: int) -> None:
        """Give only epochs above `last` from now on, also after a restart."""
        if last > self._epoch:
            self.journal.execute(do.Epochs(last + 1))
            self._epoch = last

    # -- sessions --------------------------------------------------------------------------------------------------------

    def client_of(self, peer: Peer) -> str:
        """Return the session of a connection; SessionOver if it has none."""
        client = self._by_peer.get(peer)
        if client is None:
            raise SessionOver
        return client

    def require_live(self, client: str) -> None:
        """Raise SessionOver if a session has expired although its connection stands."""
        if not self.table.is_live(client):
            raise SessionOver

    def client_count(self) -> int:
        """Return how many sessions have a connection."""
        return len(self._boxes)

    async def attach(self, call: ServerCall, opening: table.Open, sent_ms: int) -> tuple[asyncio.Future[None], table.Opened]:
        """Open a session (again) on a connection; the one that it had before ends.

        Returns (a future that is done when another connection takes over, what the table says). SessionOver: not now, try later; or what was sent
        later has arrived before.
        """
        client = opening.client
        before = self._boxes.get(client)
        if before is not None:
            if sent_ms < before.sent_ms:
                raise SessionOver
            self._by_peer.pop(before.call.peer, None)
            if not before.ended.done():
                before.ended.set_result(None)
        box = self._boxes[client] = Outbox(call, sent_ms)
        self._by_peer[call.peer] = client
        pending = self._openings[client] = Pending(box)
        self.feed(opening)
        try:
            opened = await pending.wait()
        except BaseException:
            self.detach(call, client)
            raise
        return box.ended, opened

    def connections(self) -> list[tuple[Peer, str]]:
        """Return the connections that have a session, each with its client."""
        return list(self._by_peer.items())

    def detach(self, call: ServerCall, client: str) -> None:
        """The connection of a session is gone (unless another one has taken over)."""
        current = self._boxes.get(client)
        if current is not None and current.call is call:
            del self._boxes[client]
            self._by_peer.pop(call.peer, None)
            self._openings.pop(client, None)
            self.feed(table.Cut(client))

    def renew(self, client: str) -> Awaitable[Any]:
        """Renew a session; SessionOver if it is over."""
        pending = self._renewals[client] = Pending(self._boxes.get(client))
        self.feed(table.Renew(client))
        return pending.wait()

    @staticmethod
    def now_s() -> float:
        """The table's clock."""
        return now_s()

    def tick(self) -> None:
        """Let the table see the time; called some times a second."""
        if now_s() >= self.table.next_wake():
            self.feed(table.Tick())


def _osd_away() -> FsError:
    return FsError(errno.ETIMEDOUT, "an object server of this file has been away for long", "start it, or wait for it")
