"""Writes a job's authorship records (`xtreemfs/rollback/authorship.py`) into its undo log, so that a rollback spares the writes of others.

One record precedes a series of changes, and then one follows each second.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import secrets
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.rollback.authorship import CLAIM_NS, IDLE_NS, Activity, Tracker

log = logging.getLogger(__name__)

EVERY_S: Final = 1.0


class AuthorshipRecorder:
    """Writes the authorship records of one segment on one mount.

    A record that cannot be written delays no change; its files may then be taken for shared ones.
    """

    def __init__(
        self,
        write: Callable[[Activity], Awaitable[None]],
        now_ns: Callable[[], int],
        start: Callable[[Awaitable[object]], None],
        tag: int = 0,
    ) -> None:
        """`write` returns when a record is on the disks, or raises FuseError. `now_ns` is the clock of mtimes. `start` runs a task."""
        self._write, self._now_ns, self._start = write, now_ns, start
        self._tracker = Tracker(secrets.token_hex(4), tag)
        self._turn = asyncio.Lock()
        self._until_ns = self._active_ns = 0
        self._idle: set[int] = set()
        """The files that the latest record, or one under way, leaves out of its claim."""
        self._is_ticking = self._is_gone = False
        self._under_way: list[tuple[int, int]] = []
        """Rows of (when a change began, its inode)."""

    def appends_to(self, ino: int) -> None:
        """See `Tracker.appends_to`."""
        self._tracker.appends_to(ino, self._now_ns())

    def locks(self, ino: int) -> None:
        """See `Tracker.locks`. The lock does not wait for the record."""
        self._tracker.locks(ino)
        if self._tracker.has_news:
            self._tick_soon(0)

    def maps_with_others(self, ino: int) -> None:
        """See `Tracker.maps_with_others`. The record of the store includes that."""
        self._tracker.maps_with_others(ino)

    def noted(self, ino: int, mtime_ns: int) -> None:
        """See `Tracker.noted`."""
        self._tracker.noted(ino, mtime_ns)

    def tag_for(self, ino: int, found_ns: int) -> int | None:
        """See `Tracker.tag_for`."""
        return self._tracker.tag_for(ino, found_ns)

    def has_claim(self, ino: int) -> bool:
        """Tell whether the job may change a file now; else it has to `claim` first."""
        self._active_ns = self._now_ns()
        self._tracker.wants(ino, self._active_ns)
        return self._is_gone or (self._active_ns < self._until_ns and ino not in self._idle)

    async def claim(self, ino: int) -> None:
        """Return when the job may change a file.

        A claim counts from before its record, so one that has outwaited an outage is repeated. After two slow records, the next
        allows for the shorter delay, so that a slow volume cannot stop a job's writes. A claim that then proves too long is replaced.
        """
        took_ns = [0]
        async with self._turn:
            while not self.has_claim(ino) or self._until_ns > self._now_ns() + 2 * CLAIM_NS:
                began_ns = self._now_ns()
                await self._record(is_open=True, delay_ns=min(took_ns))
                took_ns = [took_ns[-1], self._now_ns() - began_ns]
        self._tick_soon(EVERY_S)

    @contextlib.contextmanager
    def changing(self, ino: int) -> Iterator[None]:
        """A change is under way whose mtime is not known yet, so claims reach back to its beginning and are renewed until its end."""
        self._under_way.append(change := (self._now_ns(), ino))
        try:
            yield
        finally:
            self._under_way.remove(change)

    def changed(self, ino: int, found_ns: int, left_ns: int, *, is_set: bool = False) -> None:
        """See `Tracker.changed`. Stores into a mapping come without a claim, and are recorded at once."""
        self._tracker.changed(ino, found_ns, left_ns, is_set=is_set)
        self._active_ns = self._active_ns if is_set else max(self._active_ns, left_ns)
        self._tick_soon(0)

    async def loses_sight_of(self, ino: int) -> None:
        """See `Tracker.loses_sight_of`; returns when that is recorded."""
        self._tracker.loses_sight_of(ino)
        async with self._turn:
            await self._record(is_open=True)
        self._tick_soon(EVERY_S)

    def _tick_soon(self, first_s: float) -> None:
        if not self._is_ticking and not self._is_gone:
            self._is_ticking = True
            self._start(self._tick(first_s))

    async def _tick(self, pause_s: float) -> None:
        try:
            while (self._until_ns or self._tracker.has_news) and not self._is_gone:
                await asyncio.sleep(pause_s)
                pause_s = EVERY_S
                async with self._turn:
                    await self._record(is_open=bool(self._under_way) or self._now_ns() - self._active_ns < IDLE_NS)
        finally:
            self._is_ticking = False

    async def _record(self, *, is_open: bool, delay_ns: int = 0) -> None:
        now_ns = from_ns = self._now_ns()
        for began_ns, ino in self._under_way:
            self._tracker.wants(ino, now_ns)
            from_ns = min(from_ns, max(began_ns, now_ns - CLAIM_NS))
        activity = self._tracker.record(from_ns, now_ns + delay_ns + CLAIM_NS if is_open else 0)
        self._until_ns = min(self._until_ns, activity.until_ns)
        self._idle.update(activity.idle)
        try:
            await self._write(activity)
        except FuseError as error:
            self._is_gone = error.errno == errno.ESTALE  # the notes were removed with the last checkpoint that needed them
            log.info("a job's changes are not recorded: %r", error)
            self._until_ns = activity.until_ns and self._now_ns() + CLAIM_NS
        else:
            self._tracker.recorded(activity)
            self._until_ns = activity.until_ns
        self._idle = set(activity.idle)
