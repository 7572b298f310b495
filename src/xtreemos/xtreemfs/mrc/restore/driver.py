"""Notices that the store is an older copy, and brings its files up to date with the object servers.

After each start every object server is asked for the newest capabilities that it has seen (`osd.witness`). One that we have signed with an
epoch that the store has skipped (`machine.history`) proves a restore, however the store was put back. From then on each file is compared
with its columns before anybody gets it, and all others in the background.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from xtreemos.errors import XosError
from xtreemos.xtreemfs.auth.capability import Verifier
from xtreemos.xtreemfs.errors import CapabilityRefused, FsError
from xtreemos.xtreemfs.lease import table_model as table
from xtreemos.xtreemfs.model import Layout, volume_of
from xtreemos.xtreemfs.mrc.background import background_tasks
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import history, osd_stores, past, placements
from xtreemos.xtreemfs.mrc.machine.model import LOST, Inode
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.osds import OsdBackoff, Osds
from xtreemos.xtreemfs.mrc.restore.verdict import Verdict, judge
from xtreemos.xtreemfs.protocol.messages import FenceRow
from xtreemos.xtreemfs.protocol.replicas import ColumnState

log = logging.getLogger(__name__)

TURN_S: Final = 0.5
ANSWER_S: Final = 1.0
"""After a start, a file waits this long for the first answer of its object servers."""
AGAIN_S: Final = 5.0
BATCH: Final = 32


class Restore:
    """See the module. `is_takeover`: a standby has all that was acknowledged, so no file waits for the first answers.

    `probes` are connections for the first questions alone. They are closed afterwards, because most object servers need no other call.
    """

    def __init__(self, core: Core, osds: Osds, probes: Osds, *, is_takeover: bool) -> None:
        self._core, self._osds, self._probes, self._is_takeover = core, osds, probes, is_takeover
        self._verifier = Verifier(core.vo, lambda mrc: (core.signer.public,) if mrc == core.group else ())
        self._forgotten = history.read(core.journal.store.kv).forgotten
        self._began_ns = time.time_ns()
        self._written = {ino for ino, _client, _row in core.state.writers()}
        self._heard: dict[str, float] = {}
        """Object server -> when it has answered the first question."""
        self._asking: dict[str, tuple[asyncio.Task[None], float]] = {}
        """Object server -> the question that is under way, and until when files wait for it."""
        self._unheard: set[str] = set(core.roster.followed)
        self._backoff = OsdBackoff()
        self._silent: dict[str, float] = {}
        """Object server -> when it has failed to describe a column."""
        self._compared: set[int] = set()
        self._counts = Counter[str]()
        self._lost: set[int] = set()
        self._removed: set[tuple[int, int]] = set()
        """Rows (volume, number) of this store's snapshots that an object server has seen removed."""
        self._tasks = background_tasks()
        core.roster.watchers.append(lambda osds: self._unheard.update(set(osds).difference(self._heard)))
        core.compare_by(self)

    async def run(self) -> None:
        """Ask and compare, for ever."""
        try:
            if history.read(self._core.journal.store.kv).has_lost:
                self._tasks.start(self._find_lost(), "looking for the files that a restore has lost")
            while True:
                self._unheard &= self._core.roster.followed.difference(self._heard)
                for osd in self._unheard:
                    if self._backoff.ready(osd, time.monotonic()):
                        self._ask(osd)
                if self._forgotten is not None and not self._core.leasing.table.in_grace:
                    await self._compare_all()
                await asyncio.sleep(TURN_S)
        finally:
            await self._tasks.close()

    # -- the proof -------------------------------------------------------------------------------------------------------

    def _ask(self, osd: str) -> tuple[asyncio.Task[None], float]:
        if osd not in self._asking:
            task = self._tasks.start(self._hear(osd), f"asking {osd} for its newest capabilities")
            self._asking[osd] = task, time.monotonic() + ANSWER_S
        return self._asking[osd]

    async def _hear(self, osd: str) -> None:
        core = self._core
        try:
            epochs = list(self._epochs_in(osd, await self._probes.proofs(osd, core.group)))
            for gap in history.read(core.journal.store.kv).gaps:
                if any(gap[0] < epoch <= gap[1] for epoch in epochs):
                    core.execute(do.Restored(gap))
                    log.warning("this metadata is older than the data on %s, as after a restore; each file is checked", osd)
                    self._forgotten, self._compared = history.read(core.journal.store.kv).forgotten, set()
            snapshots = tuple((record.id, row.number) for record in core.volumes.values() for row in record.snapshots)
            self._removed |= await self._probes.removed(osd, snapshots)
            self._heard[osd] = time.monotonic()
            core.roster.beats.note_answer(osd)
            self._backoff.answered(osd)
        except XosError as error:
            if self._backoff.failed(osd, time.monotonic()):
                log.info("whether %s has newer data than this metadata is not known yet: %s", osd, error)
        finally:
            del self._asking[osd]
            if not self._asking:
                await self._probes.close()

    def answered(self, within_s: float) -> tuple[str, ...]:
        """Return the object servers whose first answer has come lately."""
        return tuple(osd for osd, heard_s in self._heard.items() if time.monotonic() < heard_s + within_s)

    def _epochs_in(self, osd: str, proofs: Iterable[bytes]) -> Iterator[int]:
        for proof in proofs:
            try:
                yield self._verifier.capability(proof).epoch
            except CapabilityRefused as error:
                log.info("%s shows a capability that is not ours: %s", osd, error)

    # -- one file --------------------------------------------------------------------------------------------------------

    def is_uncompared(self, ino: int) -> bool:
        """Tell whether a file's size may be outdated."""
        if (self._forgotten is None and (self._is_takeover or not self._unheard)) or (found := self._old_file(ino)) is None:
            return False
        waits = (self._asking[osd][1] for osd in found[1].osds & self._asking.keys())
        return self._forgotten is not None or any(time.monotonic() < until_s for until_s in waits)

    def _old_file(self, ino: int) -> tuple[Inode, Layout] | None:
        """Return a file that is older than this process, and has not been compared. A snapshot's files do not change."""
        state = self._core.raw_state
        inode = None if ino in self._compared else state.find_inode(ino)
        if inode is None or not inode.is_file or inode.lacks_data or inode.btime_ns > self._began_ns:
            return None
        layout = state.cold(ino).layout
        return None if layout is None or inode.volume not in self._core.volumes else (inode, layout)

    async def before_use(self, ino: int) -> None:
        """Return when a file's metadata is not known to be older than its data. FsError(ETIMEDOUT): an object server does not say."""
        if self._unheard and not self._is_takeover and (found := self._old_file(ino)) is not None:
            for task, until_s in [self._ask(osd) for osd in (found[1].osds & self._unheard).difference(self._heard)]:
                if (left_s := until_s - time.monotonic()) > 0:
                    await asyncio.wait([task], timeout=left_s)
        while (forgotten := self._forgotten) is not None and (found := self._old_file(ino)) is not None:
            inode, layout = found
            replicas, wiped = await self._columns(inode, layout), self._wiped(inode, layout)
            has_equal_replica = layout.osds <= wiped and await self._has_equal_replica(ino)
            if self._core.leasing.table.has_connected_writer(
                ino
            ):  # it has kept its lease since before the backup, and knows better
                return
            if self._old_file(ino) == found:
                verdict = judge(
                    inode,
                    layout,
                    replicas,
                    forgotten,
                    had_writer=ino in self._written,
                    wiped=wiped,
                    has_equal_replica=has_equal_replica,
                    backup_ns=history.read(self._core.journal.store.kv).backup_ns,
                    now_ns=time.time_ns(),
                )
                self._carry_out(ino, verdict)

    def _wiped(self, inode: Inode, layout: Layout) -> set[str]:
        kv, records = self._core.journal.store.kv, self._core.directory.state.osds
        return {osd for osd in layout.osds if osd in records and osd_stores.predates(kv, inode.btime_ns, osd, records[osd].since)}

    async def _has_equal_replica(self, ino: int) -> bool:
        """Tell whether a struck-out replica has the digests of the current ones. A newer epoch proves nothing: half a copy has it too."""
        for replica, digests in self._core.state.reinstatable(ino).items():
            self._core.roster.follow(replica.osds)
            if tuple([await self._digest(osd, ino, column) for column, osd in enumerate(replica.osds)]) == digests:
                return True
        return False

    async def _digest(self, osd: str, ino: int, column: int) -> bytes:
        if osd not in self._core.directory.state.osds:
            return b""
        try:
            return (await self._osds.fence(osd, (FenceRow(ino, 0, column, digest=True),)))[0].digest
        except XosError as error:
            raise _unanswered(osd) from error

    async def _columns(self, inode: Inode, layout: Layout) -> list[list[ColumnState]]:
        records = self._core.directory.state.osds
        self._core.roster.follow(layout.osds)

        async def state_of(osd: str, column: int) -> ColumnState:
            if osd not in records:
                return ColumnState("unknown")
            if osd in self._silent and time.monotonic() < self._silent[osd] + TURN_S:
                raise _unanswered(osd)
            try:
                return await self._osds.column(osd, inode.ino, column)
            except XosError as error:
                self._silent[osd] = time.monotonic()
                raise _unanswered(osd) from error

        return [[await state_of(osd, column) for column, osd in enumerate(replica.osds)] for replica in layout.replicas]

    def _carry_out(self, ino: int, verdict: Verdict) -> None:
        core = self._core
        if verdict != Verdict():
            if verdict.outdated:
                core.execute(do.Strike(verdict.outdated, (ino,)))
            command = do.CatchUp(
                ino, time.time_ns(), verdict.size, verdict.blocks, verdict.layout_version, verdict.is_lost, verdict.is_unlinked
            )
            core.execute(command, volume_of(ino))
            self._counts.update(lost=verdict.is_lost, newer=verdict.size >= 0 and not verdict.is_lost)
            if verdict.is_lost:
                self._lost.add(ino)
            core.leasing.feed(table.Vacate((ino,)) if verdict.is_lost else table.Doubt((ino,)))
        self._compared.add(ino)

    # -- lost files ------------------------------------------------------------------------------------------------------

    def lost(self) -> set[int]:
        """Return the files that cannot be opened since a restore, with removed ones that a snapshot still has."""
        self._lost = set(filter(self._is_lost, self._lost))
        return self._lost

    def without_data(self) -> set[int]:
        """Return the lost files of which repair has nothing to copy, not even for a snapshot."""
        files = (placements.find(self._core.journal.store.kv, ino) for ino in self._lost)
        return {file.inode.ino for file in files if file is not None and file.inode.lacks_data}

    def lost_snapshots(self) -> list[tuple[int, str]]:
        """Return rows (volume, name) of the snapshots that were removed after the backup. fsck removes them again."""
        kv = self._core.journal.store.kv
        return [
            (volume, row.name)
            for volume, number in sorted(self._removed)
            for row in past.of_volume(kv, volume)
            if row.number == number and not row.going and volume in self._core.volumes
        ]

    def _is_lost(self, ino: int) -> bool:
        file = placements.find(self._core.journal.store.kv, ino)
        return file is not None and bool(file.inode.flags & LOST)

    async def _find_lost(self) -> None:
        files = self._core.files_at(lambda _placement: True)
        while batch := list(itertools.islice(files, BATCH)):
            self._lost.update(filter(self._is_lost, batch))
            await asyncio.sleep(0)
        if self._forgotten is None and not self.lost():
            try:
                self._core.execute(do.Restored(None, has_lost=False))
            except FsError as error:  # the disk is full
                log.info("the next start looks for lost files again: %s", error)

    # -- all files -------------------------------------------------------------------------------------------------------

    async def _compare_all(self) -> None:
        compared, left = self._compared, list[int]()
        files = self._core.files_at(lambda _placement: True)
        while batch := list(itertools.islice(files, BATCH)):
            left += await self._compare(batch)
        while left and compared is self._compared:
            await asyncio.sleep(AGAIN_S)
            again, left = left, []
            for at in range(0, len(again), BATCH):
                left += await self._compare(again[at : at + BATCH])
        if compared is not self._compared:  # another restore was proved meanwhile
            return
        try:
            self._core.execute(do.Restored(None))
        except FsError as error:  # the disk is full
            log.info("the end of the comparison is not recorded yet: %s", error)
            await asyncio.sleep(AGAIN_S)
            return
        self._forgotten, self._compared = None, set()
        newer, lost = self._counts.pop("newer", 0), self._counts.pop("lost", 0)
        log.warning("all files are compared: %d had newer data, and %d have none any more, which `xos fs fsck` lists", newer, lost)

    async def _compare(self, inos: list[int]) -> list[int]:
        """Compare some files; return those that have to wait."""
        found = await asyncio.gather(*map(self.before_use, inos), return_exceptions=True)
        for outcome in found:
            if outcome is not None and not isinstance(outcome, XosError):
                raise outcome
        return [ino for ino, outcome in zip(inos, found, strict=True) if outcome is not None]


def _unanswered(osd: str) -> FsError:
    text = f"the metadata was restored, and {osd}, which may have newer data of this file, does not answer"
    return FsError(errno.ETIMEDOUT, text, f"start {osd}, or remove it from the VO")
