"""The driver of the store: commands in, and answers out in order, each not before everything that it has seen is on the disk.

Group commit without threads: what became ready in one turn of the event loop is executed, then synced together. A lone request is thus
synced at once. Only a disk whose syncs take long is synced in a thread, so that renewals are not held up by it. No decisions about
files here; whoever executes a command says `then(...)` what is to be done when it is durable.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from xtreemos.errors import TryLater, XosError
from xtreemos.xtreemfs.mrc.errors import Replaced
from xtreemos.xtreemfs.mrc.machine import apply
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.store.database import Store

log = logging.getLogger(__name__)

COMMIT_COMMANDS: Final = 50_000  # between commits of the store: replaying so many takes some seconds
COMMIT_S: Final = 5.0  # and a busy store is committed so often: a commit's length is what changed since the last
LATE: Final = 4  # so many times later if there is always something that not all copies have: what is committed cannot be taken back
SLOW_SYNC_S: Final = 0.02  # a disk slower than this is synced in a thread; the hop costs 0.1 ms and more on a busy machine


class Copies(Protocol):
    """Other machines that have a copy of the log, or should: see `mrc.group`."""

    def safe(self, durable: int) -> int:
        """Return up to which command everything is on all disks that count, `durable` being ours; -1 while nobody may be answered."""

    def ask(self) -> int:
        """Ask all who may take our place whether they hear us; return the question's number."""

    def answered(self, question: int) -> bool:
        """Tell whether they have said so."""

    def outdated(self) -> list[str]:
        """Return the nodes among them that are not known to understand `schema.FORMAT`."""

    def without_moves(self) -> list[str]:
        """Return the nodes among them that are not known to understand `schema.MOVES`."""

    def without_encryption(self) -> list[str]:
        """Return the nodes among them that are not known to understand `schema.ENCRYPTION`."""

    def without_owners(self) -> list[str]:
        """Return the nodes among them that are not known to understand `schema.OWNERS`."""


class Journal:
    """See the module. `on_broken` is called once with the error when the disk fails: the process must end then."""

    def __init__(self, store: Store, on_broken: Callable[[XosError], None]) -> None:
        self.store = store
        self._loop = asyncio.get_running_loop()
        self._on_broken = on_broken
        self._waiting: deque[tuple[int, int, Callable[[], None]]] = deque()
        """Rows of (command, question to `copies` or 0, what is called when both are done)."""
        self.copies: Copies | None = None
        """None: there are none, and nothing is different from a server alone."""
        self._scheduled = False
        self._in_thread = False
        self._broken: XosError | None = None
        self._committed_s = time.monotonic()
        self.sync_s = 0.0
        """Moving average of how long a sync takes, seconds."""
        self.syncs = 0
        self.commands = 0

    def wait_for(self, copies: Copies | None) -> None:
        """From now on answers wait for these copies too; None: for our own disk only."""
        self.copies = copies

    def execute(self, command: do.Command) -> apply.Outcome:
        """Apply a command now; it is on the disk when a later `then` is called. Raises as `Store.execute` and `require_newest`."""
        if self._broken is not None:
            raise self._broken
        if do.needs_newest(command):
            self.require_newest()
            if do.is_of_move(command):
                self.require_moves()
            if do.is_of_encryption(command):
                self.require_encryption()
            if do.is_of_owners(command):
                self.require_owners()
        try:
            outcome = self.store.execute(command)
        except XosError as error:
            if error.code == "mrc-store-broken":
                self._break(error)
            raise
        self.commands += 1
        self._schedule()
        return outcome

    def require_newest(self) -> None:
        """Raise TryLater while a server follows this log that would not understand the commands of `schema.FORMAT`."""
        if self.copies is not None and not self.store.is_newest and (nodes := self.copies.outdated()):
            raise TryLater(f"core nodes of an older version keep this metadata: {', '.join(nodes)}", "upgrade all core nodes first")

    def require_moves(self) -> None:
        """Raise TryLater while a server follows this log that would not understand the commands of `schema.MOVES`."""
        if self.copies is not None and not self.store.has_moves and (nodes := self.copies.without_moves()):
            raise TryLater(f"nodes that cannot move volumes keep this metadata: {', '.join(nodes)}", "upgrade or start them first")

    def require_encryption(self) -> None:
        """Raise TryLater while a server follows this log that would not understand the commands of `schema.ENCRYPTION`."""
        if self.copies is not None and not self.store.has_encryption and (nodes := self.copies.without_encryption()):
            raise TryLater(
                f"nodes that cannot encrypt volumes keep this metadata: {', '.join(nodes)}", "upgrade or start them first"
            )

    def require_owners(self) -> None:
        """Raise TryLater while a server follows this log that would not understand the commands of `schema.OWNERS`."""
        if self.copies is not None and not self.store.has_owners and (nodes := self.copies.without_owners()):
            raise TryLater(f"nodes before release 0.6 keep this metadata: {', '.join(nodes)}", "upgrade or start them first")

    @property
    def has_outdated_copies(self) -> bool:
        """Whether a server follows this log that is not known to understand `schema.FORMAT`."""
        return self.copies is not None and not self.store.is_newest and bool(self.copies.outdated())

    def then(self, call: Callable[[], None], *, heard: bool = False) -> None:
        """Call when everything executed so far is durable; calls keep their order. At once if nothing is waited for.

        `heard`: whoever may take our place must have heard from us later than now: it counts the time of leases from then.
        """
        question = self.copies.ask() if heard and self.copies is not None else 0
        if not (self._waiting or question) and self.safe >= self.store.seq:
            call()
            return
        self._waiting.append((self.store.seq, question, call))
        self._schedule()

    @property
    def safe(self) -> int:
        """Up to which command may be answered what it did; -1: nothing may be."""
        if self._broken is not None:
            return -1
        return self.store.durable if self.copies is None else self.copies.safe(self.store.durable)

    def _schedule(self) -> None:
        if not self._scheduled and not self._in_thread:
            self._scheduled = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._scheduled = False
        if self._broken is not None:
            return
        started = time.monotonic()
        try:
            if self.store.durable < self.store.seq:
                if self.sync_s > SLOW_SYNC_S or self.copies is not None:  # the copies write meanwhile
                    self._sync_in_thread(started)
                    return
                self.store.sync()
                self._measured(time.monotonic() - started)
            self.deliver()
            self._maybe_commit()
        except XosError as error:
            self._break(error)

    def _sync_in_thread(self, started: float) -> None:
        data, at, last = self.store.log.take()
        self._in_thread = True

        def done(future: asyncio.Future[None]) -> None:
            self._in_thread = False
            error = future.exception()
            if error is not None:
                self._break(error if isinstance(error, XosError) else XosError(str(error)))
                return
            self.store.log.landed(last)
            self._measured(time.monotonic() - started)
            self.deliver()
            if self.store.durable < self.store.seq:
                self._schedule()
            else:
                self.tick()

        self._loop.run_in_executor(None, self.store.log.write_out, data, at, last).add_done_callback(done)

    def _measured(self, taken_s: float) -> None:
        self.syncs += 1
        self.sync_s += (taken_s - self.sync_s) / 16

    def deliver(self) -> None:
        """Call what waits for nothing any more."""
        safe = self.safe if self._waiting else 0
        while self._waiting and self._waiting[0][0] <= safe:
            question = self._waiting[0][1]
            if question and self.copies is not None and not self.copies.answered(question):
                return
            self._waiting.popleft()[2]()

    def _maybe_commit(self) -> None:
        behind = self.store.seq - self.store.committed
        now = time.monotonic()
        patience = LATE if self.copies is not None and self.safe < self.store.seq else 1
        if behind and (behind >= COMMIT_COMMANDS * patience or now - self._committed_s >= COMMIT_S * patience):
            self.store.commit()
            self._committed_s = now

    def tick(self) -> None:
        """Commit what is left over from busier times; called now and then."""
        if self._broken is None and not self._in_thread:
            try:
                self._maybe_commit()
            except XosError as error:
                self._break(error)

    def commit(self) -> None:
        """Commit now, and see to it that the process ends if the disk fails. StoreBroken."""
        try:
            self.store.commit()
        except XosError as error:
            self._break(error)
            raise

    async def scrub(self) -> None:
        """Compare the store with its checksum, and see to it that the process ends if they differ."""
        try:
            await self.store.scrub()
        except XosError as error:
            self._break(error)

    def _break(self, error: XosError) -> None:
        if self._broken is None:
            self._broken = error
            self._waiting.clear()  # nobody may be told of what may not be on the disk
            log.error("%s", error.line())
            self._on_broken(error)

    def stop(self, error: Replaced) -> None:
        """Answer nobody any more, and execute nothing: another server has taken our place."""
        self._broken = self._broken or error
        self._waiting.clear()

    def close(self) -> None:
        """Sync, deliver, commit and close the store. After a broken disk it only lets go; a server that was replaced commits nothing more."""
        if self._broken is None:
            self.store.sync()
            self.deliver()
        try:
            if isinstance(self._broken, Replaced):
                self.store.drop()
            else:
                self.store.close()
        except XosError:
            if self._broken is None:
                raise
