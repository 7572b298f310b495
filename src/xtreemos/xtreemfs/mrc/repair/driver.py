"""Finds the files that need repair and has them repaired, a few at a time; when none does, copies move to emptier servers.

One per MRC; whatever it knows it finds again after a start. It judges the placements of the index, and never walks all files.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from typing import Final

from xtreemos.errors import XosError
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.xtreemfs.directory.disk_rules import Zones
from xtreemos.xtreemfs.model import OSD_SILENT_S, VolumeRecord, volume_of
from xtreemos.xtreemfs.mrc.background import background_tasks
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import placements
from xtreemos.xtreemfs.mrc.machine.placements import File, Placement
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.osds import OsdBackoff, Osds
from xtreemos.xtreemfs.mrc.repair.backlog import Backlog
from xtreemos.xtreemfs.mrc.repair.balance import Balance, Move
from xtreemos.xtreemfs.mrc.repair.copier import Busy, Copier
from xtreemos.xtreemfs.mrc.repair.damaged import Damaged
from xtreemos.xtreemfs.mrc.repair.forged import Forged
from xtreemos.xtreemfs.mrc.repair.missing import Missing
from xtreemos.xtreemfs.mrc.repair.paths import printable
from xtreemos.xtreemfs.mrc.repair.returning import Returning
from xtreemos.xtreemfs.mrc.repair.survey import Survey
from xtreemos.xtreemfs.mrc.repair.transfers import REASON_CHARS, empty
from xtreemos.xtreemfs.mrc.repair.wanted import FILE_COST_BYTES, FILES_MAX, Fleet, Row, Wanted, wished
from xtreemos.xtreemfs.protocol.calls import message_of
from xtreemos.xtreemfs.protocol.repair import Lacking, Repairs

log = logging.getLogger(__name__)

LOST_S: Final = 300.0
"""An object server that was silent for so long may never come back: its files get other copies. Written files get them at once."""
TICK_S: Final = 1.0
AT_ONCE: Final = 8
"""Files that are copied at the same time."""
WINDOW: Final = 1024
"""Files that are read from the index ahead of their repair."""
SURVEY_S: Final = 30.0
"""While nothing lacks a replica and no machine changes, the placements are judged so often."""
SURVEY_REST: Final = 10
QUICK_SURVEY_S: Final = 0.05
"""A survey that took longer is used again for SURVEY_REST times its duration."""
LOOK_S: Final = 300.0
"""Copies that went with their disks, and moves for balance, are looked for so often, and when the machines change."""
BALANCE_FILES: Final = 100_000
"""One plan for balance looks at so many files at most."""
STEP: Final = 128
REST: Final = 4
"""So much longer than a step of that lasts others are served."""
EMPTY_BATCH: Final = 128
SETTLED_S: Final = 600.0
"""A file that was changed within so long is not moved for balance."""
MOVED_S: Final = 60.0
"""So long after copies have moved the directory says how full the servers are, and more may move."""
CHECK_S: Final = 3.0
"""A writer that has hit a damaged block waits so long at most for the check of the other replicas."""


class Repairing:
    """The repair of all files of one metadata server."""

    def __init__(self, core: Core, osds: Osds) -> None:
        self._core, self._osds = core, osds
        self._beats = core.roster.beats
        self._missing, self._returning = Missing(osds), Returning(core, osds)
        self._copier = Copier(core, osds, self.fleet, self._missing, self._returning)
        self._partial: set[int] = set()
        """Files that had a replica without one of their snapshots when they were looked at last."""
        self._wanted = Wanted()
        self._unjudged: set[int] = set()
        """Files that may need repair; WINDOW of them are judged in a turn."""
        self.backlog = Backlog(lambda placement, after, limit: placements.files(core.journal.store.kv, placement, after, limit))
        self.damaged = Damaged(osds, self._is_at)
        self._forged = Forged(core, osds)
        self._running: dict[int, Row] = {}
        """Files that are being repaired."""
        self._survey, self._surveying = Survey(), asyncio.Lock()
        self._leaving: dict[str, int] = {}
        """OSDs that were being emptied at the last survey -> how many files were there."""
        self._survey_at_s = self._survey_good_until_s = 0.0
        self._moves: list[Move] = []
        """For balance, one at a time; the next one last."""
        self._is_moving = False
        self._moved = 0
        """The file that moves just now."""
        self._known: tuple[object, ...] = ()
        """The machines and policies at the last turn."""
        self._seen: tuple[object, ...] = ()
        """While this stays the same, so does `_known`."""
        self._zones: dict[int, Zones] = {}
        self._snapshots: dict[int, set[int]] = {}
        self._look_at_s = 0.0
        self._looking = False
        self._tasks = background_tasks()
        self._patience = OsdBackoff()
        self._emptying: set[str] = set()
        self._done_bytes = self._done_files = 0
        self._began_s = 0.0
        core.roster.watchers.append(self.damaged.watch)
        self.damaged.watch(core.roster.followed)

    def handlers(self) -> dict[str, Handler]:
        """Return method -> handler."""
        return {"mrc.repairs": self._repairs, "mrc.suspect": self._forged.suspect}

    # -- the object servers ----------------------------------------------------------------------------------------------

    def fleet(self, volume: int = 0, silent_s: float = OSD_SILENT_S) -> Fleet:
        """Return the object servers as they are now, with those that a volume does not allow."""
        core, zones = self._core, self._core.zones(volume)
        return Fleet(core.roster.records, self._beats.silent(silent_s), self._beats.silent(LOST_S)).within(zones)

    def _followed(self) -> Fleet:
        """Return only the followed servers. That is not for judging replicas, where a missing record means a removed server."""
        fleet = self.fleet()
        return fleet._replace(records={osd: fleet.records[osd] for osd in self._core.roster.followed})

    def _is_at(self, ino: int, osd: str) -> bool:
        file = self._copier.find(ino)
        return file is not None and osd in file.layout.osds

    async def check_others(self, inos: Iterable[int], going: tuple[str, ...]) -> None:
        """Heal the other replicas of files before a writer strikes out the damaged ones on `going`. Repair does what is left after CHECK_S."""
        try:
            async with asyncio.timeout(CHECK_S):
                for ino in inos:
                    await self._copier.check_others(ino, going)
        except (XosError, TimeoutError) as error:
            log.info("the replicas that stay beside those on %s are not all checked yet: %r", " ".join(going), error)

    # -- the clock -------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Work for ever."""
        try:
            while True:
                await asyncio.sleep(TICK_S)
                if self._core.leasing.table.in_grace:
                    continue
                try:
                    self._turn()
                except XosError as error:
                    log.info("the look for missing copies waits: %s", error.line())
        finally:
            await self._tasks.close()

    def _turn(self) -> None:
        self._notice_changes()
        fleet, now_s = self.fleet(), time.monotonic()
        self._notice_removed_snapshots()
        for osd in self._returning.take_returned(fleet):
            self._patience.answered(osd)
        struck = self._core.rounds.take_struck()
        if not self._surveying.locked() and (struck or self._survey.lacking or now_s >= self._survey_at_s):
            self._tasks.start(self._plan(), "survey of replicas")
        if not self._looking and now_s >= self._look_at_s:
            self._looking, self._look_at_s = True, now_s + LOOK_S
            self._tasks.start(self._look(), "look for missing copies")
        self._unjudged |= struck | self.damaged.take_news()
        due = (ino for ino in self.backlog.due(now_s) if ino not in self._wanted and ino not in self._running)
        news = [self._unjudged.pop() for _file in range(min(WINDOW, len(self._unjudged)))]
        for ino in (*news, *itertools.islice(due, WINDOW)):
            self._judge(ino)
        self._start()
        if self._moves and not self._is_moving:
            self._is_moving = True
            self._tasks.start(self._move_all(), "moves for balance")
        for osd in self._core.state.struck_osds():
            if fleet.is_heard(osd) and osd not in self._emptying and self._patience.ready(osd, now_s):
                self._emptying.add(osd)
                self._tasks.start(self._empty_all(osd), f"old copies on {osd}")
        for record in self.damaged.due(fleet.records, now_s):
            if fleet.is_heard(record.node):
                self._tasks.start(self.damaged.ask(record), f"damage on {record.node}")

    def _notice_changes(self) -> None:
        """Plan anew when the machines or a volume's policy have changed."""
        core = self._core
        zones = {volume: core.zones(volume) for volume in core.volumes}
        policies = tuple(
            (volume, core.volumes[volume].policy.copies, one.allowed, one.remote, one.readers) for volume, one in zones.items()
        )
        seen = (self._beats.silent(OSD_SILENT_S), self._beats.silent(LOST_S), policies, core.roster.version)
        if seen == self._seen:
            return
        self._seen, fleet = seen, self._followed()
        known = (
            seen[:-1],
            frozenset((osd, record.since, record.state == "failing", fleet.counts(osd)) for osd, record in fleet.records.items()),
            frozenset(osd for osd, record in fleet.records.items() if fleet.is_heard(osd) and record.has_room),
        )
        if known == self._known:
            return
        for volume, now in zones.items():
            before = self._zones.get(volume, now)
            if any(osd in now.barred and osd not in before.barred for osd in (*fleet.records, *(before.allowed or ()))):
                self._tasks.start(core.recall_places(volume), f"recalling the places of volume {volume}")
        self._known, self._zones, self._wanted = known, zones, Wanted()
        self._survey_at_s = self._look_at_s = 0.0
        self._patience = OsdBackoff()
        self.backlog.hurry()
        self.damaged.repeat()

    def _notice_removed_snapshots(self) -> None:
        """Try the failed repairs of a volume again when it has lost a snapshot: the damage may have gone with it."""
        before = self._snapshots
        self._snapshots = {volume.id: {row.number for row in volume.snapshots} for volume in self._core.volumes.values()}
        if thinned := {volume for volume, numbers in before.items() if numbers - self._snapshots.get(volume, set())}:
            self.backlog.hurry_files(lambda ino: volume_of(ino) in thinned)

    # -- which files -----------------------------------------------------------------------------------------------------

    async def placements(self) -> AsyncIterator[tuple[Placement, VolumeRecord]]:
        """Yield the placements of all volumes that are served; others are served meanwhile."""
        for count, placement in enumerate(placements.scan(self._core.journal.store.kv), 1):
            if (record := self._core.volumes.get(placement.volume)) is not None:
                yield placement, record
            if count % STEP == 0:
                await asyncio.sleep(0)

    async def survey(self) -> Survey:
        """Return what the files lack now; in a store with very many placements, what they lacked a moment ago."""
        async with self._surveying:
            began_s, fleet = time.monotonic(), self.fleet()
            if began_s < self._survey_good_until_s:
                return self._survey
            self._survey_at_s = began_s + SURVEY_S
            leaving = sorted(self._core.roster.leaving)
            found = await self.count(fleet)
            if found.lacking and not self._survey.lacking:
                log.info("%d files lack copies, %d of them have one left", found.lacking, found.one_left)
            self._survey, self._leaving = found, {osd: found.at[osd] for osd in leaving}
            if (took_s := time.monotonic() - began_s) > QUICK_SURVEY_S and found.files > WINDOW:
                self._survey_good_until_s = time.monotonic() + SURVEY_REST * took_s
            return found

    async def count(self, fleet: Fleet) -> Survey:
        """Judge all placements by these object servers."""
        core, found = self._core, Survey()
        shunned = core.shunned()
        lost = Counter(placements.key_of(core.journal.store.kv, ino) for ino in core.restore.without_data())
        async for placement, record in self.placements():
            wish = placement.wish or record.policy.copies
            found.note(placement, wish, fleet.within(core.zones(record.id)), shunned, lost[placement.key])
        return found

    async def _plan(self) -> None:
        self.backlog.plan((await self.survey()).work, time.monotonic())
        self._start()

    def _judge(self, ino: int) -> None:
        """Put a file on the list if it needs repair."""
        if ino in self._running or ino == self._moved:
            self._core.rounds.lost((ino,))  # it is judged when that is over
            return
        file = self._copier.find(ino)
        lack, is_damaged = self._copier.lack(file) if file is not None else None, bool(self.damaged.at(ino))
        is_partial = self._note_partial(ino, file)
        if not is_damaged:
            self.damaged.forget(ino)
        if file is None or not (lack is not None or is_damaged or is_partial):
            self.backlog.forget(ino)
        elif not self.backlog.is_waiting(ino, time.monotonic()):
            self._wanted.note(
                Row(1 if lack is None or is_damaged else lack.left, min(file.inode.size, file.inode.blocks * 512), ino)
            )

    def _note_partial(self, ino: int, file: File | None) -> bool:
        """Tell, and remember, whether a file has a replica that lacks one of its snapshots."""
        is_partial = file is not None and bool(self._copier.partial(file))
        if not is_partial:
            self._partial.discard(ino)
        elif len(self._partial) < FILES_MAX:
            self._partial.add(ino)
        return is_partial

    def partial(self) -> set[int]:
        """Return the files that have a replica without one of their snapshots."""
        return {ino for ino in list(self._partial) if self._note_partial(ino, self._copier.find(ino))}

    def _start(self) -> None:
        if len(self._wanted) < WINDOW // 2:
            for ino in self.backlog.take(STEP, time.monotonic()):
                self._judge(ino)
        while len(self._running) < AT_ONCE and (row := self._wanted.take()) is not None:
            if not self._began_s:
                self._began_s, self._done_bytes, self._done_files = time.monotonic(), 0, 0
            self._running[row.ino] = row
            self._tasks.start(self._mend(row), f"copy of {row.ino:x}")
        if not self._running:
            self._began_s = 0.0

    async def _mend(self, row: Row) -> None:
        ino, damaged = row.ino, self.damaged.at(row.ino)
        try:
            await self._copier.mend(ino, damaged, self.backlog.tries(ino))
        except XosError as error:
            was_failing = ino in self.backlog.retries and self.backlog.retries[ino].is_failing
            reason = printable(error.message, 2 * REASON_CHARS)
            self.backlog.failed(ino, reason, time.monotonic(), is_busy=isinstance(error, Busy))
            if not was_failing:
                log.info("inode %x cannot be repaired yet: %s", ino, reason)
        else:
            self.backlog.forget(ino)
            self.damaged.healed(ino, damaged)
        finally:
            del self._running[ino]
            self._note_partial(ino, self._copier.find(ino))
            self._done_bytes += row.size + FILE_COST_BYTES
            self._done_files += 1
        self._start()

    # -- lost disks and balance ------------------------------------------------------------------------------------------

    def look_again(self, volume: int) -> None:
        """A volume is served after a move. Earlier looks for replicas that went with a disk have left it out."""
        self._core.roster.follow(osds := placements.osds_of(self._core.journal.store.kv, volume))
        for osd in osds:
            self._missing.again(osd)
        self._look_at_s = 0.0

    async def _look(self) -> None:
        try:
            self._moves = []
            await self._look_for_missing(self._followed())
            await self._look_for_partial()
            self._moves = (await self._plan_balance(self._followed()))[::-1]
        finally:
            self._looking = False

    async def _look_for_missing(self, fleet: Fleet) -> None:
        """Ask for the replicas that may have gone with a disk: of a failing server, or of one whose store is younger than their volume."""
        core, step_s = self._core, time.monotonic()

        def may_lack(placement: Placement) -> bool:
            record = core.volumes.get(placement.volume)
            return record is not None and self._missing.may_lack(core.journal.store.kv, placement.osds, record.created_at, fleet)

        for count, ino in enumerate(core.files_at(may_lack), 1):
            if (file := self._copier.find(ino)) is not None:
                self._missing.note(core.journal.store.kv, file, fleet)
            if count % STEP == 0:
                await asyncio.sleep(REST * (time.monotonic() - step_s))
                await self._note_missing(fleet)
                step_s = time.monotonic()
        await self._note_missing(fleet, all_told=True)

    async def _look_for_partial(self) -> None:
        """Judge the files of those placements in which a replica may lack a snapshot that still exists."""

        def may_lack(placement: Placement) -> bool:
            record, newest = self._core.volumes.get(placement.volume), max(replica.past for replica in placement.layout.replicas)
            return record is not None and any(row.number <= newest for row in record.snapshots)

        for count, ino in enumerate(self._core.files_at(may_lack), 1):
            await self._offer(ino)
            if count % STEP == 0:
                await asyncio.sleep(0)

    async def _offer(self, ino: int) -> None:
        """Judge a file that a look has found, as soon as the list has room."""
        while len(self._wanted) >= WINDOW:  # the list shrinks all the time
            await asyncio.sleep(TICK_S)
        self._judge(ino)
        self._start()

    async def _plan_balance(self, fleet: Fleet) -> list[Move]:
        """Return moves from fuller servers to emptier ones. Only placements with a server that is too full are read."""
        core, count = self._core, 0
        balance = Balance(fleet, len(core.directory.state.mrcs_at(core.site)))
        settled_ns, step_s = time.time_ns() - int(SETTLED_S * 1e9), time.monotonic()
        async for placement, record in self.placements():
            if record.readers:  # a move could take a site's replica away, and repair would bring it back
                continue
            spread, barred = record.policy.spread, core.barred(record.id)
            for ino in (
                placements.all_files(core.journal.store.kv, placement) if balance.wants(placement.layout, spread, barred) else ()
            ):
                if count >= BALANCE_FILES or not balance.wants(placement.layout, spread, barred):
                    break
                if (file := self._copier.find(ino)) is not None and file.is_live and file.inode.ctime_ns < settled_ns:
                    balance.offer(ino, file.layout, file.inode.blocks * 512, spread, barred)
                count += 1
                if count % STEP == 0:
                    await asyncio.sleep(REST * (time.monotonic() - step_s))
                    step_s = time.monotonic()
        return balance.moves

    async def _note_missing(self, fleet: Fleet, *, all_told: bool = False) -> None:
        """Have the replicas repaired that are gone with their disks."""
        for osd, ino in await self._missing.ask(fleet, all_told=all_told):
            for forgotten in self.damaged.note_missing(osd, ino):
                self._missing.again(forgotten)
            await self._offer(ino)

    async def _move_all(self) -> None:
        """Move copies as long as nothing lacks one, with a rest after each."""
        try:
            while self._moves and not self._running:
                move, began_s = self._moves.pop(), time.monotonic()
                self._moved = move.ino
                try:
                    await self._copier.move(move)
                except XosError as error:
                    log.info("inode %x is not moved to %s: %s", move.ino, move.target, error.line())
                finally:
                    self._moved = 0
                if not self._moves:
                    self._look_at_s = min(self._look_at_s, time.monotonic() + MOVED_S)
                await asyncio.sleep(REST * (time.monotonic() - began_s))
        finally:
            self._is_moving = False

    # -- old copies ------------------------------------------------------------------------------------------------------

    async def _empty_all(self, osd: str) -> None:
        """Have an OSD that is heard of give back the room of old copies that nobody needs."""
        after = 0
        try:
            while rows := self._core.state.struck_at(osd, after, EMPTY_BATCH):
                after, files = rows[-1][0], []
                for ino, row in rows:
                    if (file := self._copier.find(ino)) is None or ino in self._running or ino == self._moved:
                        continue
                    if not (self._is_needed(file, osd) or self._core.restore.is_uncompared(ino)):
                        files.append((ino, row.width, file.layout.version))
                        if row.digests:  # a crash may leave the column without its snapshots
                            self._core.execute(do.Strike((osd,), (ino,)))
                    elif (
                        row.digests
                        and row.replica is not None
                        and self._returning.is_back(row.replica, self.fleet(file.inode.volume))
                    ):
                        self._wanted.note(Row(0, file.inode.size, ino))
                self._start()
                if files:
                    found = await empty(self._core, self._osds, osd, tuple(files))
                    if done := tuple(ino for (ino, _width, _version), error in zip(files, found, strict=True) if not error):
                        self._core.execute(do.Emptied(osd, done))
                await asyncio.sleep(0)
            self._patience.answered(osd)
            self._patience.failed(osd, time.monotonic())  # what is still needed is looked at again, less and less often
        except XosError as error:
            if self._patience.failed(osd, time.monotonic()):
                log.info("old copies on %s cannot be removed yet: %s", osd, error.line())
        finally:
            self._emptying.discard(osd)

    def _is_needed(self, file: File, osd: str) -> bool:
        """Tell whether a file's old copy on an OSD may become a current one again, or may have blocks that the current ones lack."""
        ino, replicas = file.inode.ino, file.layout.replicas
        record, fleet = self._core.volumes[file.inode.volume], self.fleet(file.inode.volume)
        good = [replica for replica in replicas if all(map(fleet.counts, replica.osds))]
        if fleet.counts(osd) and len(good) < wished(file.inode, record.policy):
            return True
        is_reachable = any(all(map(fleet.is_heard, replica.osds)) for replica in replicas)
        return not is_reachable or bool(self._copier.lack(file) or self.damaged.at(ino) or self._copier.partial(file))

    # -- what people see -------------------------------------------------------------------------------------------------

    async def lacking(self) -> Lacking:
        """Return how far repair is."""
        survey, failing = await self.survey(), self.backlog.failing()
        waiting = survey.lacking - survey.stuck
        left_s = -1 if waiting else 0
        if waiting and self._began_s and self._done_bytes:
            known = len(self._wanted) + len(self._running)
            cost = self._wanted.cost_bytes() + sum(row.size + FILE_COST_BYTES for row in self._running.values())
            cost += max(0, waiting - known) * (cost + self._done_bytes) // (known + self._done_files)
            left_s = 1 + int(cost * (time.monotonic() - self._began_s) / self._done_bytes)
        return Lacking(
            one_left=survey.one_left,
            lacking=survey.lacking,
            stuck=survey.stuck,
            copied=self._copier.made,
            left_s=left_s,
            leaving=tuple(self._leaving.items()),
            moving=len(self._moves),
            alone=survey.alone,
            failing=sum(map(self._lacks, failing)),
        )

    def failing(self) -> dict[int, str]:
        """Return the files whose repair keeps failing, with the reasons. Unless they are many, those that were removed since are left out."""
        found = self.backlog.failing()
        return (
            found if len(found) > WINDOW else {ino: reason for ino, reason in found.items() if self._copier.find(ino) is not None}
        )

    def _lacks(self, ino: int) -> bool:
        return (file := self._copier.find(ino)) is not None and self._copier.lack(file) is not None

    async def _repairs(self, call: ServerCall) -> Lacking:
        """For every node of the VO: the answer has counts only."""
        message_of(call.params, Repairs)
        return await self.lacking()
