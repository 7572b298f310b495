"""A copy's side: it follows the primary, and takes its place when `machine.Follower` says so and the directory agrees.

While it tries to take that place it answers the primary nothing, until it is certain what the directory has: else the primary would believe that it still waits.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import IO, Any, Final

from xtreemos.errors import RemoteError, XosError
from xtreemos.fabric.rpc import ClientCall, Peer
from xtreemos.foundation.clocks import boot_clock_s as now_s
from xtreemos.foundation.ipc.frames import Kind
from xtreemos.foundation.util.async_tasks import cancel_all
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.foundation.util.log_limit import Repeats
from xtreemos.xtreemfs.directory.interface import Directory
from xtreemos.xtreemfs.model import DAMAGE_NOTE, MrcRecord, Standby
from xtreemos.xtreemfs.mrc.errors import LogDamaged, StoreBroken
from xtreemos.xtreemfs.mrc.group.machine import Follower
from xtreemos.xtreemfs.mrc.group.post import note_following, take
from xtreemos.xtreemfs.mrc.group.trail import StandbyStore, open_trail, replace_store
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.store.database import scrub_for_ever
from xtreemos.xtreemfs.mrc.store.journal import COMMIT_S
from xtreemos.xtreemfs.net.listeners import deepest
from xtreemos.xtreemfs.protocol import calls
from xtreemos.xtreemfs.protocol.standby import Commands, Follow, Have, Lead, Over, Stored

log = logging.getLogger(__name__)

TICK_S: Final = 0.2
UNUSABLE: Final = "the copy of %s's names cannot be used, and is made anew: %s"
AGAIN_S: Final = 0.25  # between tries to reach the primary
REFUSED_S: Final = 5.0  # at most, if it refuses us
KEY_FILE: Final = "signing.key"
NEW: Final = "new"
"""Folder for a store that is being copied."""


class Following:
    """One group that this node keeps a copy of. The caller holds the `Lock` of its folder."""

    def __init__(
        self,
        directory: Directory,
        group: str,
        folder: Path,
        place: Standby,
        dial: Callable[[MrcRecord], Awaitable[Peer]],
    ) -> None:
        """Open what is there.

        Args:
            directory: of the VO.
            group: name of the record.
            folder: for store, log and key.
            place: of this server.
            dial: connects to a primary.
        """
        self._directory, self._group, self._folder, self._place, self._dial = directory, group, folder, place, dial
        self._trail: StandbyStore | None = None
        self._damaged: StandbyStore | None = None
        """The store that a scrub has rejected. It is dropped when no task uses it any more."""
        self._machine = Follower(now_s())
        self._said = Repeats(again_s=600.0, most=100)
        self._beat = 0
        self._safe = 0
        self._more = asyncio.Event()
        self._syncing = False
        self._committed_s = time.monotonic()
        self._open()

    def _open(self) -> None:
        try:
            self._trail = open_trail(self._folder)
        except (StoreBroken, LogDamaged) as error:
            self._report(error)

    def _report(self, damage: XosError) -> None:
        log.warning(UNUSABLE, self._group, damage)
        try:
            write_atomically(self._folder / DAMAGE_NOTE, damage.message.encode())
        except OSError as error:
            log.warning("`xos health` cannot report this damage: %s", error)

    @property
    def heard_s(self) -> float:
        """When the last primary was heard last."""
        return self._machine.heard_s

    @property
    def has_store(self) -> bool:
        """Whether the copy is open, so its pages were found sound."""
        return self._trail is not None

    def status(self) -> dict[str, Any]:
        """For `mrc.status`."""
        trail, record = self._trail, self._record()
        return {
            "follows": record.node if record is not None else "",
            "seq": trail.last if trail is not None else 0,
            "silent_s": round(now_s() - self._machine.heard_s, 1),
        }

    def _record(self) -> MrcRecord | None:
        return self._directory.state.mrcs.get(self._group)

    # -- taking the primary's place --------------------------------------------------------------------------------------

    async def run(self) -> MrcRecord:
        """Follow until this server is the primary; return its record. `close` then brings everything into the store."""
        link: asyncio.Task[None] | None = None
        try:
            while True:
                link = link or asyncio.create_task(self._link(), name=f"following {self._group}")
                await asyncio.sleep(TICK_S)
                if link.done():
                    link.result()
                record = self._record()
                if record is None:
                    continue
                if record.node == self._place.node:
                    return record
                standbys = [one.node for one in record.standbys]
                if self._machine.is_due(self._place.node, standbys, now_s()) and self._trail is not None:
                    await cancel_all([link])
                    link = None
                    taken = await self._take(record)
                    if taken is not None:
                        return taken
                    self._machine.tried(now_s())
        finally:
            if link is not None:
                await cancel_all([link])

    async def _take(self, record: MrcRecord) -> MrcRecord | None:
        """Try to take the primary's place; return when it is known whether that succeeded."""
        if not self._said.is_repeat(f"term {record.term}", now_s()):
            log.info("core node %s no longer serves the names of %s: this one tries to take them over", record.node, self._group)
        while True:
            try:
                held = await take(self._directory, record, self._place)
            except XosError as error:
                if not self._said.is_repeat(error.message, now_s()):
                    log.warning("the names of %s cannot be taken over yet: %s", self._group, error)
                if error.definite:
                    return None
            else:
                if held is not None and held.node == self._place.node:
                    return held
                log.info("the names of %s are kept by %s", self._group, held.node if held is not None else "nobody")
                return None
            await asyncio.sleep(AGAIN_S)

    # -- following -------------------------------------------------------------------------------------------------------

    async def _link(self) -> None:
        pause_s, me = AGAIN_S, asyncio.current_task()
        assert me is not None
        while True:
            record = self._record()
            if record is not None and record.node != self._place.node:
                try:
                    if self._trail is not None:
                        self._trail.check_room()
                    await self._follow(await self._dial(record))
                except* (XosError, OSError, TimeoutError) as group:
                    error = deepest(group)
                    if not self._said.is_repeat(str(error), now_s()):
                        log.info("%s is not followed: %s", record.node, error)
                    refused = isinstance(error, RemoteError)  # it is there, and may not change its mind for long
                    pause_s = min(2 * pause_s, REFUSED_S) if refused else AGAIN_S
                if me.cancelling():  # a group of tasks forgets it if one of them fails in that moment
                    raise asyncio.CancelledError
            await asyncio.sleep(pause_s)

    async def _follow(self, peer: Peer) -> None:
        trail = self._trail
        message = Follow(
            schema.SHARED.decode(),
            trail.last if trail else 0,
            trail.applied if trail else 0,
            trail.eras if trail else (),
            self._place,
            schema.FORMAT.decode(),
            tuple(later.decode() for later in schema.LATER[1:]),
        )
        try:
            call = peer.open("mrc.follow", calls.params(message))
            self._beat = 0
            self._more.clear()
            async with asyncio.TaskGroup() as tasks:
                storing = tasks.create_task(self._store(call))
                scrubbing = tasks.create_task(scrub_for_ever(self._scrub))
                try:
                    await self._listen(call)
                finally:
                    storing.cancel()
                    scrubbing.cancel()
        finally:
            peer.close()
            if (damaged := self._damaged) is not None:
                self._trail = self._damaged = None
                damaged.drop()

    async def _scrub(self) -> None:
        if (trail := self._trail) is None:
            return
        try:
            await trail.kv.scrub()
        except StoreBroken as error:
            if trail is self._trail:  # else a new copy has replaced it meanwhile
                self._report(error)
                self._damaged = trail
                raise

    async def _listen(self, call: ClientCall) -> None:
        """Take what the primary sends, until it ends the call."""
        copy: IO[bytes] | None = None
        try:
            while (frame := await call.receive()).kind is not Kind.RESULT:
                match calls.answer_of(frame.body, Stored | Lead | Commands | Over):  # type: ignore[arg-type]  # mypy takes a union for no type
                    case Stored(data):
                        copy = copy or self._new_copy()
                        copy.write(data)
                        if not data:
                            copy.flush()
                            await asyncio.to_thread(os.fsync, copy.fileno())
                    case Lead(after, key):
                        last = self._begin(after, is_copied=copy is not None)
                        write_atomically(self._folder / KEY_FILE, key, 0o600)
                        call.send_event(Have(last, 0))
                    case Commands() as m:
                        self._take_in(call, m)
                    case Over():
                        self._machine.release()
        finally:
            if copy is not None:
                copy.close()
                shutil.rmtree(self._folder / NEW, ignore_errors=True)

    def _new_copy(self) -> IO[bytes]:
        shutil.rmtree(self._folder / NEW, ignore_errors=True)
        (self._folder / NEW).mkdir(mode=0o700)
        return (self._folder / NEW / "data.mdb").open("wb")

    def _begin(self, after: int, *, is_copied: bool) -> int:
        """Go on after a command: what we have later is void, unless it came in a copy that was made a moment later. Return the last one that we have."""
        note_following(self._folder)
        if is_copied or self._trail is None:
            if self._trail is not None:
                trail, self._trail = self._trail, None
                trail.drop()
            replace_store(self._folder, self._folder / NEW / "data.mdb" if is_copied else None)
            self._trail = open_trail(self._folder)
        if not is_copied:
            self._trail.cut(after)
        if self._trail.last < after:
            raise StoreBroken(f"the copy of the names ends with command {self._trail.last}, not {after}", "it is made anew")
        return self._trail.last

    def _take_in(self, call: ClientCall, m: Commands) -> None:
        if self._trail is None:
            raise StoreBroken("the store of the copy did not take what came before", "it is made anew")
        self._machine.hear(now_s())
        is_new, self._beat, self._safe = m.beat > self._beat, m.beat, m.safe
        if m.payloads:
            self._trail.write(m.first, m.payloads)
        if is_new and (self._syncing or not m.payloads):
            call.send_event(Have(self._trail.log.durable, self._beat))
        self._more.set()

    async def _store(self, call: ClientCall) -> None:
        """Bring what came to the disk, say so, and bring what was answered into the store."""
        while True:
            await self._more.wait()
            self._more.clear()
            trail = self._trail
            assert trail is not None, "commands came"
            if trail.log.durable < trail.last:
                data, at, last = trail.log.take()
                self._syncing, writing = True, asyncio.ensure_future(asyncio.to_thread(trail.log.write_out, data, at, last))
                try:
                    await asyncio.shield(writing)
                finally:
                    self._syncing = False
                    await asyncio.wait({writing})  # whoever comes next may cut the log
                trail.log.landed(last)
                call.send_event(Have(trail.log.durable, self._beat))
            try:
                while trail.follow(self._safe):
                    await asyncio.sleep(0)
            except StoreBroken:
                self._trail = None
                trail.drop()
                raise
            if trail.log.durable < trail.last:
                self._more.set()
            if trail.applied > trail.committed and time.monotonic() > self._committed_s + COMMIT_S:
                trail.commit()
                self._committed_s = time.monotonic()

    def close(self) -> None:
        """Bring all that is in the log into the store, and close it."""
        trail, self._trail = self._trail, None
        if trail is None:
            return
        try:
            while trail.follow(trail.last):
                pass
        finally:
            with contextlib.suppress(StoreBroken):
                trail.close()
