"""Looks for files that lack copies, and has them made, a few at a time; when none lacks any, copies move to emptier servers.

One per MRC; whatever it knows it finds again after a start.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator
from typing import Final

from xtreemos.errors import XosError
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation.cancelling import Tasks
from xtreemos.xtreemfs.calls import message_of
from xtreemos.xtreemfs.directory import State
from xtreemos.xtreemfs.model import Layout, volume_of
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.osds import Osds, Patience
from xtreemos.xtreemfs.mrc.placing import Beats
from xtreemos.xtreemfs.mrc.repair.balance import Balance, Move
from xtreemos.xtreemfs.mrc.repair.copier import Copier, Done
from xtreemos.xtreemfs.mrc.repair.missing import Missing
from xtreemos.xtreemfs.mrc.repair.wanted import FILE_COST_BYTES, Fleet, Row, Wanted, is_alone, lack_of, wished
from xtreemos.xtreemfs.protocol_repair import Lacking, Repairs

log = logging.getLogger(__name__)

LOST_S: Final = 300.0
"""An object server that was silent for so long may never come back: its files get other copies. Files that were written meanwhile get them at once."""
TICK_S: Final = 1.0
AT_ONCE: Final = 8
"""Files that are copied at the same time."""
LOOK_S: Final = 300.0
LOOK_PART: Final = 100
"""All files are looked at after so many seconds, or so many times what that takes."""
LEAVING_LOOK_S: Final = 10.0
"""The same while an object server is being emptied: a caller that waits for that wants to know."""
REST_PART: Final = 10
"""When there is another object server, or one less, they are looked at sooner."""
STEP: Final = 128
REST: Final = 4
"""So much longer than a step of that lasts others are served."""
EMPTY_BATCH: Final = 128
LATER_S: Final = 5.0
LATER_S_MAX: Final = 600.0
SETTLED_S: Final = 600.0
"""A file that was changed within so long is not moved for balance."""
MOVED_S: Final = 60.0
"""So long after copies have moved the directory says how full the servers are, and more may move."""


class Repairing:
    """See the module."""

    def __init__(self, core: Core, osds: Osds) -> None:
        self._core, self._osds = core, osds
        self._beats = Beats()
        self._copier = Copier(core, osds, self._fleet_now, self._note_left)
        self._wanted = Wanted()
        self._running: dict[int, Row] = {}
        """Files that are being copied."""
        self._later: dict[int, tuple[float, float]] = {}
        """Files that could not be copied -> when they are looked at again, and how long that was after the last time."""
        self._stuck: dict[int, Row] = {}
        """Files for which no object server has room."""
        self._alone = 0
        """Files whose other copies were silent at the last look."""
        self._moves: list[Move] = []
        """For balance, one at a time; the next one last."""
        self._is_moving = False
        self._moved = 0
        """The file that moves just now."""
        self._leaving: dict[str, int] = {}
        """OSDs that are being emptied -> how many files are there still."""
        self._damage: dict[str, int] = {}
        """OSD -> how many damaged blocks it had when all was done that could be."""
        self._looked: tuple[object, ...] = ()
        """What the last look at all files has found them by."""
        self._look_at_s = 0.0
        self._looking = False
        self._rest_until_s = 0.0
        self._missing = Missing(osds)
        self._tasks = Tasks()
        self._patience = Patience()
        self._emptying: set[str] = set()
        self._mending: set[str] = set()
        self._done_bytes = 0
        self._began_s = 0.0
        core.directory.on_change(self._note_beats)

    def handlers(self) -> dict[str, Handler]:
        """Return method -> handler."""
        return {"mrc.repairs": self._repairs}

    # -- the object servers ----------------------------------------------------------------------------------------------

    def _note_beats(self, state: State) -> None:
        if state.osds:
            self._beats.note(state.osds.values(), time.monotonic())

    def _note_left(self, osds: tuple[str, ...]) -> None:
        for osd in self._leaving.keys() & set(osds):
            self._leaving[osd] = max(0, self._leaving[osd] - 1)

    def _fleet_now(self) -> Fleet:
        return Fleet(self._core.directory.state.osds, self._beats.silent(), self._beats.silent(LOST_S))

    # -- the clock -------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Work for ever."""
        self._note_beats(self._core.directory.state)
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
        fleet, now_s = self._fleet_now(), time.monotonic()
        known = (
            frozenset(fleet.silent), frozenset(fleet.lost), frozenset((osd, record.since) for osd, record in fleet.records.items() if fleet.counts(osd)),
            frozenset(osd for osd, record in fleet.records.items() if fleet.is_heard(osd) and record.has_room),
            tuple((volume.id, volume.policy.copies) for volume in self._core.volumes.values()),
        )  # fmt: skip
        if not self._looking and now_s >= (self._look_at_s if known == self._looked else self._rest_until_s):
            if known != self._looked:
                self._later.clear()
            self._looking, self._looked = True, known
            self._tasks.start(self._look(), "look for missing copies")
        for ino in self._core.rounds.take_struck():
            self._judge(ino, fleet)
        for ino in [ino for ino, (at_s, _wait_s) in self._later.items() if at_s <= now_s and ino not in self._running]:
            self._judge(ino, fleet)
        self._start()
        if self._moves and not self._is_moving:
            self._is_moving = True
            self._tasks.start(self._move_all(), "moves for balance")
        for osd in fleet.records:
            if fleet.is_heard(osd) and osd not in self._emptying and self._patience.ready(osd, now_s):
                self._empty(osd)
            if fleet.is_heard(osd) and fleet.records[osd].damaged_blocks != self._damage.get(osd, 0) and osd not in self._mending:
                self._mending.add(osd)
                self._tasks.start(self._mend_damage(osd, fleet.records[osd].damaged_blocks), f"damage on {osd}")

    def _start(self) -> None:
        while len(self._running) < AT_ONCE and (row := self._wanted.take()) is not None:
            if not self._began_s:
                self._began_s, self._done_bytes = time.monotonic(), 0
            self._running[row.ino] = row
            self._stuck.pop(row.ino, None)
            self._tasks.start(self._mend(row), f"copy of {row.ino:x}")
        if not self._running:
            self._began_s = 0.0

    async def _mend(self, row: Row) -> None:
        ino, done = row.ino, Done.LATER
        try:
            done = await self._copier.mend(ino)
        finally:
            del self._running[ino]
            self._done_bytes += row.size + FILE_COST_BYTES
            if done is Done.WELL:
                self._later.pop(ino, None)
            else:
                if done is Done.STUCK:  # the only server that could take it may just have been silent
                    self._stuck[ino] = row
                wait_s = min(LATER_S_MAX, 2 * self._later.get(ino, (0.0, LATER_S / 2))[1])
                self._later[ino] = time.monotonic() + wait_s, wait_s
        self._start()

    async def _move_all(self) -> None:
        """Move copies as long as nothing lacks one, with a rest after each."""
        try:
            while self._moves and not self._running:
                move, began_s = self._moves.pop(), time.monotonic()
                self._moved = move.ino
                try:
                    await self._copier.move(move)
                finally:
                    self._moved = 0
                if not self._moves:
                    self._look_at_s = min(self._look_at_s, time.monotonic() + MOVED_S)
                await asyncio.sleep(REST * (time.monotonic() - began_s))
        finally:
            self._is_moving = False

    # -- which files -----------------------------------------------------------------------------------------------------

    async def _look(self) -> None:
        """Look at all files of all volumes, some at a time."""
        began_s, fleet, count, alone = time.monotonic(), self._fleet_now(), 0, 0
        self._look_at_s = began_s + LOOK_S
        self._stuck.clear()
        self._wanted.count_anew()
        step_s = began_s
        leaving = {osd: 0 for osd, record in fleet.records.items() if record.leaving}
        balance, self._moves = Balance(fleet, len(self._core.directory.state.mrcs)), []
        settled_ns = time.time_ns() - int(SETTLED_S * 1e9)
        try:
            for volume in list(self._core.volumes.values()):
                for ino in self._files(volume.id):
                    layout, inode = self._core.state.cold(ino).layout, self._core.state.find_inode(ino)
                    if layout is not None and inode is not None:
                        for osd in leaving.keys() & {osd for replica in layout.replicas for osd in replica.osds}:
                            leaving[osd] += 1
                        self._missing.note(inode, layout, fleet)
                        self._judge(ino, fleet)
                        alone += is_alone(layout, wished(inode, volume.policy), fleet)
                        if inode.ctime_ns < settled_ns:
                            balance.offer(ino, layout, inode.blocks * 512, volume.policy.spread)
                    count += 1
                    if count % STEP == 0:
                        await asyncio.sleep(REST * (time.monotonic() - step_s))
                        await self._give_up_missing(fleet)
                        step_s = time.monotonic()
            await self._give_up_missing(fleet, all_told=True)
        finally:
            self._looking = False
        self._leaving, self._moves, self._alone = leaving, balance.moves[::-1], alone
        took_s = time.monotonic() - began_s
        self._look_at_s = time.monotonic() + max(LEAVING_LOOK_S if any(leaving.values()) else LOOK_S, LOOK_PART * took_s)
        self._rest_until_s = time.monotonic() + REST_PART * took_s
        if self._wanted:
            log.info("%d files lack copies, %d of them have one left", len(self._wanted), self._wanted.one_left())

    async def _give_up_missing(self, fleet: Fleet, *, all_told: bool = False) -> None:
        """Strike out copies that are gone with their disks."""
        for osd, ino in await self._missing.ask(fleet, all_told=all_told):
            if not await self._copier.give_up_damaged(ino, osd):
                self._missing.again(osd)

    def _files(self, volume: int) -> Iterator[int]:
        return (schema.ino_of(key) for key, _value in self._core.state.scan_all(*schema.volume_range(schema.COLD, volume)))

    def _judge(self, ino: int, fleet: Fleet) -> None:
        """Put a file on the list if it lacks a copy."""
        state, record = self._core.state, self._core.volumes.get(volume_of(ino))
        layout = state.cold(ino).layout
        if ino in self._running:
            return
        if ino == self._moved:
            self._core.rounds.lost((ino,))  # it is judged when that is over
            return
        inode, lack = state.find_inode(ino), None
        if inode is not None and layout is not None and record is not None:
            lack = lack_of(layout, wished(inode, record.policy), fleet)
        if inode is None or lack is None:
            self._later.pop(ino, None)
            self._stuck.pop(ino, None)
        elif self._later.get(ino, (0.0, 0.0))[0] <= time.monotonic():
            self._stuck.pop(ino, None)
            self._wanted.note(Row(lack.left, inode.size, ino))

    async def _mend_damage(self, osd: str, blocks: int) -> None:
        """Have copies with damaged blocks made anew, where there are others."""
        try:
            rows = await self._osds.damaged(osd)
            inos = {row.ino for row in rows if row.kind == "damaged" and volume_of(row.ino) in self._core.volumes}
            if all([await self._copier.give_up_damaged(ino, osd) for ino in inos]):
                self._damage[osd] = blocks
        except XosError as error:
            log.info("what is damaged on %s is not known: %s", osd, error.line())
        finally:
            self._mending.discard(osd)

    # -- old copies ------------------------------------------------------------------------------------------------------

    def _empty(self, osd: str) -> None:
        """Have an OSD that is heard of give back the room of old copies that nobody needs."""
        if self._core.state.struck_at(osd, 0, 1):
            self._emptying.add(osd)
            self._tasks.start(self._empty_all(osd), f"old copies on {osd}")

    async def _empty_all(self, osd: str) -> None:
        after = 0
        try:
            while rows := self._core.state.struck_at(osd, after, EMPTY_BATCH):
                after, files = rows[-1][0], []
                for ino, row in rows:
                    layout = self._core.state.cold(ino).layout
                    if layout is not None and ino not in self._running and ino != self._moved and not self._may_return(ino, layout, osd):
                        files.append((ino, row.width, layout.version))
                if files:
                    await self._core.leasing.ordered(None)
                    found = await self._osds.empty(osd, tuple(files))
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

    def _may_return(self, ino: int, layout: Layout, osd: str) -> bool:
        """Whether a file lacks a copy, so that the old one there may become one again."""
        record, inode, fleet = self._core.volumes.get(volume_of(ino)), self._core.state.find_inode(ino), self._fleet_now()
        if record is None or inode is None:
            return True
        good = [replica for replica in layout.replicas if all(map(fleet.counts, replica.osds))]
        return fleet.counts(osd) and len(good) < wished(inode, record.policy)

    # -- what people see -------------------------------------------------------------------------------------------------

    async def _repairs(self, call: ServerCall) -> Lacking:
        message_of(call.params, Repairs)
        waiting, beside = len(self._wanted) + len(self._running), (*self._running.values(), *self._stuck.values())
        left_s = -1 if waiting or self._later else 0
        if waiting and self._began_s and self._done_bytes:
            cost = self._wanted.cost_bytes() + sum(row.size + FILE_COST_BYTES for row in self._running.values())
            left_s = 1 + int(cost * (time.monotonic() - self._began_s) / self._done_bytes)
        one_left = self._wanted.one_left() + sum(row.left <= 1 for row in beside)
        stuck = len(self._stuck)
        return Lacking(one_left, waiting + stuck, stuck, self._copier.made, left_s, tuple(self._leaving.items()), len(self._moves), self._alone)
