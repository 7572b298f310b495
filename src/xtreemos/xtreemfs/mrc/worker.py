"""What the MRC does by itself: fences, deletion of objects, purging of removed volumes, telling DIR, and the store's housekeeping."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Final

from xtreemos.errors import XosError
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.lease import locks
from xtreemos.xtreemfs.lease import table_model as table
from xtreemos.xtreemfs.model import Capability, volume_of
from xtreemos.xtreemfs.mrc.background import background_tasks
from xtreemos.xtreemfs.mrc.errors import Replaced
from xtreemos.xtreemfs.mrc.expired_sessions import ExpiredSessions
from xtreemos.xtreemfs.mrc.fencing import Fencing
from xtreemos.xtreemfs.mrc.losses import Losses
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.machine.model import PURGE_KEYS
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.methods.locks import Locking
from xtreemos.xtreemfs.mrc.methods.sessions import Opening
from xtreemos.xtreemfs.mrc.osds import DELETE_BATCH, OsdBackoff, Osds

log = logging.getLogger(__name__)

TICK_S: Final = 0.25
GARBAGE_ROWS: Final = 1024  # looked at in one round
FREE_BATCH: Final = 32  # in one command: each look into the store costs more, the more the command has changed before


class Worker:
    """Carries out what the lease table and the store leave to be done (`hooks.Hooks`), and runs the clock. One per MRC."""

    def __init__(self, osds: Osds, absences: ExpiredSessions) -> None:
        self._osds, self._absences = osds, absences
        self.losses = Losses(osds)
        self._beside = background_tasks()
        self._fencing = Fencing(osds, self.losses, self._beside)
        self._unused: list[int] = []
        self._unclosed: list[do.CloseSession] = absences.carry_over()
        self._unnoted: set[str] = set()
        """Sessions that the lease table has opened, and the store has not: its disk was full."""
        self._patience = OsdBackoff()
        self._deleting: set[str] = set()
        self._calling_back: set[int] = set()
        self._after: int = 0
        self._waiting: set[Callable[[], None]] = set()
        """Housekeeping that the store refused when it was tried last."""
        self._had_plenty = True
        self.core: Core
        self.opening: Opening
        self.locking: Locking

    def begin(self, core: Core, opening: Opening, locking: Locking) -> None:
        """Say what to work on: these parts need the lease table, which needs its hooks."""
        self.core, self.opening, self.locking = core, opening, locking
        self._try(self._close_sessions)
        self.losses.begin(core)
        self._fencing.begin(core)
        core.makers.on_loss(self._start_recalling)
        core.directory.on_change(lambda state: core.makers.look(state.groups))

    async def close(self) -> None:
        """End all work; what was not done is in the store and begins again at the next start."""
        await self.losses.close()
        await self._beside.close()
        await self._osds.close()

    # -- hooks of the lease table ----------------------------------------------------------------------------------------

    def opened(self, client: str, *, new: bool) -> None:
        """See `Hooks`."""
        if new:
            self._unnoted.add(client)
        if client in self._unnoted:
            node, is_same = self.opening.nodes.get(client, ""), self.opening.is_same_process(client)
            follows, boot = self.core.moving.followers.get(client, False), self.core.moving.boots.get(client, "")
            self.core.execute(do.OpenSession(client, node, int(time.time()), is_same, follows, boot))
            self._unnoted.discard(client)
            self._unclosed = [command for command in self._unclosed if command.client != client]
        self._end_absence(client)
        self.core.moving.unreported.pop(client, None)
        self.opening.reclaim(client)

    def _end_absence(self, client: str) -> None:
        leasing = self.core.leasing
        for ino in self._absences.end(client, lambda ino: leasing.table.has(client, ino)):
            if not leasing.table.in_grace:  # else `grace_over` follows
                leasing.feed(table.Orphan(ino))

    def contested(self, effect: locks.Contested) -> None:
        """See `locks.Contested`."""
        if (command := self._absences.contest(effect.client, effect.ino, effect.kept)) is not None:
            self._close_session(command)

    def fence(self, effect: table.Fence) -> None:
        """See `Hooks`."""
        if volume_of(effect.ino) in self.core.moving.closed:  # it had no writer when it was sealed, and may have another server's by now
            self.core.leasing.feed(table.Fenced(effect.ino))
            return
        if effect.epoch:
            self.core.evictions.abandoned.add(effect.ino)
        inode = self.core.state.find_inode(effect.ino) if effect.client in self.core.nodes else None
        if inode is not None and inode.is_file:
            self.core.evictions.note(effect.ino, effect.client, effect.epoch)
        elif inode is not None:
            self.core.moving.unreported.setdefault(effect.client, set()).add(inode.volume)
        self._fencing.fence(effect.ino)

    def has_lost_osds(self, ino: int) -> bool:
        """See `Hooks`."""
        layout, known = self.core.state.cold(ino).layout, self.core.directory.state.osds
        return layout is not None and all(any(osd not in known for osd in replica.osds) for replica in layout.replicas)

    def unused(self, ino: int) -> None:
        """See `Hooks`: freed together with others at the next tick."""
        self._unused.append(ino)

    def lapsed(self, client: str) -> None:
        """See `Hooks`."""
        has_open, has_locks = self.core.leasing.table.has_open(client), self.locking.locks.may_hold(client)
        command = self._absences.begin(client, int(time.time()), has_open=has_open, has_locks=has_locks)
        self._close_session(command)  # before others get anything: after a restart its leases are not believed
        self.locking.feed(locks.ClientGone(client))
        self._fencing.note_lapsed(self.core.nodes.get(client, ""))
        self.core.executed.forget(client)

    def forgotten(self, client: str) -> None:
        """See `Hooks`."""
        self.locking.feed(locks.ClientGone(client, forever=True))
        self._end_absence(client)
        self.core.gone(client)
        self._unnoted.discard(client)
        self.opening.nodes.pop(client, None)
        self._close_session(do.CloseSession(client))

    def _close_session(self, command: do.CloseSession) -> None:
        self._unclosed.append(command)
        self._try(self._close_sessions)

    def _close_sessions(self) -> None:
        while self._unclosed:
            self.core.execute(self._unclosed[0])  # if there is no room for it in the log it stays for later
            del self._unclosed[0]

    def grace_over(self) -> None:
        """See `Hooks`: files without a name that nobody claimed go, unless a late client may have them open."""
        self.locking.feed(locks.GraceOver())
        self.look_at_orphans()

    def look_at_orphans(self) -> None:
        """Let the table say of every file without a name when nobody has it open."""
        for ino in self.core.state.orphans():
            if ino not in self._absences.unclaimed:
                self.core.leasing.feed(table.Orphan(ino))

    # -- the clock -------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Tick for ever."""
        while True:
            await asyncio.sleep(TICK_S)
            self.core.leasing.tick()
            for work in (self._close_sessions, self.opening.flush_ended_if_due, self._free_unused, self._delete_garbage, self._purge, self.losses.look):
                self._try(work)
            self._try(self.core.evictions.flush)
            self._look_at_room()
            self.core.journal.tick()

    def _start_recalling(self, volume: int) -> None:
        if volume not in self._calling_back:
            self._calling_back.add(volume)
            self._beside.start(self._recall(volume), f"recalling leases of volume {volume}")

    async def _recall(self, volume: int) -> None:
        """Somebody may do less in a volume than before: whoever relied on it tells what was done, and asks anew."""
        try:
            await self.core.withdraw_all(volume)
        finally:
            self._calling_back.discard(volume)
            self.core.makers.end(volume)

    def _look_at_room(self) -> None:
        """When the disk fills up, recall the directories in which names are made asynchronously: from then on programs hear of it."""
        store, had_plenty = self.core.journal.store, self._had_plenty
        store.look_at_room()
        self._had_plenty = store.has_plenty
        if had_plenty and not store.has_plenty:
            for volume in self.core.volumes.values():
                if volume.policy.ahead:
                    self._beside.start(self.core.withdraw_all(volume.id, folders_only=True), f"withdrawing leases of volume {volume.id}")

    def _try(self, work: Callable[[], None]) -> None:
        """Do a piece of housekeeping; what the store refuses (its disk is full) waits, and is told once. So does what fails by a bug: the rest goes on."""
        try:
            work()
        except FsError as error:
            if not self._waiting:
                log.warning("the MRC's housekeeping waits: %s", error.line())
            self._waiting.add(work)
        except Replaced:
            log.debug("another server does the housekeeping; this process is about to end")
        except Exception:  # a store that is broken ends the process all the same: see `Journal`
            if work not in self._waiting:
                log.exception("a piece of the MRC's housekeeping failed; it is tried again")
            self._waiting.add(work)
        else:
            self._waiting.discard(work)

    def _free_unused(self) -> None:
        while self._unused:
            self.core.free(tuple(self._unused[:FREE_BATCH]))  # if that is refused (a full disk) they stay for later
            del self._unused[:FREE_BATCH]

    def _delete_garbage(self) -> None:
        rows = self.core.state.all_garbage(self._after, GARBAGE_ROWS)
        self._after = rows[-1][0] if len(rows) == GARBAGE_ROWS else 0
        wanted: dict[str, list[int]] = {}
        for ino, osds in rows:
            for osd in osds if volume_of(ino) not in self.core.moving.closed else ():
                wanted.setdefault(osd, []).append(ino)
        now = time.monotonic()
        for osd, inos in wanted.items():
            if osd not in self._deleting and self._patience.ready(osd, now):
                self._deleting.add(osd)
                self._beside.start(self._delete(osd, inos), f"deleting on {osd}")

    async def _delete(self, name: str, inos: list[int]) -> None:
        osd = name.removeprefix(schema.NOTICE)
        try:
            proof = self._proof()
            if name != osd and not proof:  # a notice frees no space, so it can wait for its proof
                self._patience.failed(name, time.monotonic())
                return
            await self.core.leasing.ordered(None)  # nothing is deleted whose end is not on the disk
            for start in range(0, len(inos), DELETE_BATCH):
                batch = tuple(inos[start : start + DELETE_BATCH])
                if name == osd:
                    await self._osds.delete(osd, batch, max(map(self.core.state.garbage_width, batch)), proof)
                else:
                    await self._osds.unlinked(osd, batch, proof)
                self.core.execute(do.Deleted(name, batch))
            self._patience.answered(name)
        except XosError as error:
            if self._patience.failed(name, time.monotonic()):
                if name == osd:
                    log.warning("objects on %s cannot be deleted yet: %s", osd, error)
                else:
                    log.info("%s cannot be told of deleted files yet: %s", osd, error)
        finally:
            self._deleting.discard(name)

    def _proof(self) -> bytes:
        """Return a capability that opens nothing. By its epoch an older copy of the store will know that it has missed a deletion."""
        core = self.core
        try:
            epoch = core.leasing.new_epoch()
        except FsError as error:  # the disk is full, and deleting must go on
            log.debug("files are deleted without a proof: %s", error)
            return b""
        return core.signer.capability(Capability(core.vo, core.group, "", "", 0, "r", epoch, 0, 0, 0))

    def _purge(self) -> None:
        for row in self.core.gone_volumes():
            told = self.core.directory.state.volumes.get(row.record.name)
            if told is not None and told.id == row.record.id and not told.removed:
                continue  # the directory hears of it first (`Telling.all`): afterwards nobody here knows that it was
            if self.core.execute(do.Purge(row.record.id, PURGE_KEYS)):
                self.core.forget_volume(row.record.id)
                log.info("volume %s is gone", row.record.name)
