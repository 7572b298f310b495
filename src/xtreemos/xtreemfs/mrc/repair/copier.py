"""Makes one more copy of one file: an object server pulls it from another, and when nobody has written meanwhile it becomes a current one.

The server that gets the copy compares what it has, piece by piece, and takes what differs. So a round after the first, or after years, costs little.
While a small file is copied nobody begins to write it: that takes some hundredths of a second. A large one is copied beside its writers first.
"""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from xtreemos.errors import RemoteError, XosError
from xtreemos.xtreemfs.errors import FsError, errno_of
from xtreemos.xtreemfs.lease.table_model import Moved
from xtreemos.xtreemfs.model import Capability, Layout, OsdRecord, Replica, SessionToken, volume_of
from xtreemos.xtreemfs.mrc import placing
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine.model import Inode
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.osds import Osds
from xtreemos.xtreemfs.mrc.repair.balance import Move
from xtreemos.xtreemfs.mrc.repair.rounds import Round
from xtreemos.xtreemfs.mrc.repair.wanted import Fleet, Lack, lack_of, wished
from xtreemos.xtreemfs.protocol import Rights
from xtreemos.xtreemfs.protocol_repair import COPIER, OsdPull, Pulled

log = logging.getLogger(__name__)

RIGHTS_S: Final = 600
HELD_S: Final = 3.0
"""So long at most a client waits that wants to write a file that is being copied."""
HELD_BYTES: Final = 32 << 20
"""Files up to this are copied in one round, in which nobody writes."""
GIVE_BACK_S: Final = 2.0
ROUNDS: Final = 4


class Done(Enum):
    """What came of a file."""

    WELL = "it lacks nothing more that could be done now"
    LATER = "it is being written, or a server did not answer"
    STUCK = "no object server has room for it"


@dataclass(slots=True)
class Before:
    """What the rounds of one file have done so far."""

    failures: int = 0
    epoch: int = 0
    """Of the last one that went to its end; 0: none did."""
    past: dict[int, tuple[int, ...]] = field(default_factory=dict)
    """Columns -> the snapshots that their copies keep old bytes for."""


class Copier:
    """See the module. `fleet` gives the object servers of the moment."""

    def __init__(self, core: Core, osds: Osds, fleet: Callable[[], Fleet], left: Callable[[tuple[str, ...]], None]) -> None:
        """`left`: is told when the copy of a file on these OSDs is current no more."""
        self._core, self._osds, self._fleet, self._left = core, osds, fleet, left
        self._turn = 0
        self.made = 0
        """Copies, so far."""

    async def mend(self, ino: int) -> Done:
        """Make the copies that a file lacks, and give up those that have to go."""
        while (found := self._look(ino)) is not None:
            inode, layout, lack = found
            if not lack.more:
                if not await self._give_up(ino, layout, lack):
                    return Done.LATER
                continue
            target = self._target(inode, layout, lack)
            if target is None:
                return Done.STUCK
            if not await self._copy(inode, layout, lack, target):
                return Done.LATER
        return Done.WELL

    async def move(self, move: Move) -> None:
        """Move a copy, if the file is still as when that was planned: whole, and used by nobody whom it would disturb."""
        core = self._core
        inode, layout = core.state.find_inode(move.ino), core.state.cold(move.ino).layout
        if inode is None or layout is None or self._look(move.ino) is not None or core.is_shunned(move.target):
            return
        held = [osd for replica in layout.replicas for osd in replica.osds]
        is_used = core.leasing.table.is_written(move.ino) or core.read_directly(move.ino, layout)
        if move.source in held and move.target not in held and not is_used:
            await self._copy(inode, layout, Lack(len(held), 0, (move.source,)), Replica((move.target,)))

    def _look(self, ino: int) -> tuple[Inode, Layout, Lack] | None:
        """Return a file and what it lacks now, None if nothing, or it is gone."""
        state, record = self._core.state, self._core.volumes.get(volume_of(ino))
        inode, layout = state.find_inode(ino), state.cold(ino).layout
        if inode is None or layout is None or record is None:
            return None
        lack = lack_of(layout, wished(inode, record.policy), self._fleet())
        return (inode, layout, lack) if lack is not None else None

    # -- where -----------------------------------------------------------------------------------------------------------

    def _target(self, inode: Inode, layout: Layout, lack: Lack) -> Replica | None:
        """Choose where the copy goes: best where an old one is, of which most may still be right."""
        core, fleet = self._core, self._fleet()
        held = {osd for replica in layout.replicas for osd in replica.osds}
        good = [
            record for record in placing.candidates(fleet.records.values(), {*fleet.silent, *fleet.lost})
            if record.node not in held and not core.is_shunned(record.node)
        ]  # fmt: skip
        if len(layout.replicas[0].osds) == 1:
            old = core.state.cold(inode.ino).struck
            good = [record for record in good if record.node in old] or good
        others = [fleet.records[osd] for osd in held - set(lack.instead) if osd in fleet.records]
        self._turn += 1
        return placing.choose_more(core.volumes[inode.volume].policy, layout, good, others, self._turn)

    def _instead(self, ino: int, layout: Layout, lack: Lack) -> tuple[str, ...]:
        """Return the OSDs whose copies can go now: none that a kernel reads by itself."""
        kept = {osd for at in self._core.read_directly(ino, layout) for osd in layout.replicas[at].osds}
        return tuple(osd for osd in lack.instead if osd not in kept)

    async def give_up_damaged(self, ino: int, osd: str) -> bool:
        """Strike out a copy with damaged blocks, if there is another: then it is made anew of that. Return whether nothing more can be done."""
        layout = self._core.state.cold(ino).layout
        if layout is None or self._core.state.find_inode(ino) is None or not any(osd in replica.osds for replica in layout.replicas):
            return True
        others = [replica for replica in layout.replicas if osd not in replica.osds]
        if not others:
            return True
        if ino in self._core.rounds or not all(map(self._fleet().is_heard, others[0].osds)):
            return False
        instead = tuple(one for replica in layout.replicas if osd in replica.osds for one in replica.osds)
        return await self._give_up(ino, layout, Lack(len(others), 0, instead))

    # -- getting it ------------------------------------------------------------------------------------------------------

    async def _give_up(self, ino: int, layout: Layout, lack: Lack) -> bool:
        """There are enough copies without those that have to go. Return whether they are current no more."""
        core = self._core
        await self._ask_back(ino, lack)
        instead = self._instead(ino, layout, lack)
        if core.leasing.table.is_written(ino) or not instead or core.state.cold(ino).layout != layout:
            return False
        core.execute(do.Strike(instead, (ino,)))
        self._left(instead)
        core.leasing.feed(Moved((ino,)))
        await core.leasing.ordered(None)
        return True

    async def _ask_back(self, ino: int, lack: Lack) -> None:
        """Recall a file from its writer. A writer that is away keeps it, unless its machine seems to be lost with a copy."""
        core, table = self._core, self._core.leasing.table
        if table.is_written(ino):
            await core.leasing.withdraw([ino], GIVE_BACK_S, needed=bool(set(lack.instead) & set(self._fleet().lost)))
        writers = core.state.writers_of(ino)
        if writers and not table.is_written(ino) and core.state.find_inode(ino) is not None:
            # At once: after a restart of ours a client that writes no more would be in the way of those who read, and of what they are about to write.
            core.execute(do.WritersDone(tuple((ino, client) for client in writers)))

    async def _copy(self, inode: Inode, layout: Layout, lack: Lack, target: Replica) -> bool:
        """Copy it until nobody has written meanwhile; return whether there is one copy more."""
        ino, is_small, took_s = inode.ino, inode.size <= HELD_BYTES, HELD_S
        sources, before = self._sources(layout), Before()
        for number in range(ROUNDS):
            is_last = is_small or took_s < HELD_S
            found = self._core.rounds.begin(ino, HELD_S if is_last else 0.0)
            began_s = time.monotonic()
            try:
                if is_last or number:
                    await self._ask_back(ino, lack)
                is_alone = not self._core.leasing.table.is_written(ino)
                if is_last and not is_alone:
                    return False
                found.start(is_alone=is_alone)
                past = await self._pull(inode, layout, sources[before.failures % len(sources)], target, before)
                if self._note(ino, layout, lack, target, past, found):
                    await self._core.leasing.ordered(None)
                    return True
            except XosError as error:
                if not isinstance(error, RemoteError):
                    self._core.shun(target.osds)  # it does not answer
                elif errno_of(error) in {errno.ETIMEDOUT, errno.EHOSTUNREACH}:
                    self._core.shun(sources[before.failures % len(sources)].osds)
                before = Before(before.failures + 1)
                log.info("inode %x cannot be copied to %s yet: %s", ino, " ".join(target.osds), error.line())
                if before.failures >= len(sources):  # else it may be the other one's fault
                    return False
            finally:
                self._core.rounds.end(ino, found)
            took_s = time.monotonic() - began_s
        return False

    def _sources(self, layout: Layout) -> Sequence[Replica]:
        fleet = self._fleet()
        heard = [replica for replica in layout.replicas if all(map(fleet.is_heard, replica.osds))]
        return sorted(heard, key=lambda replica: any(map(self._core.is_shunned, replica.osds)))

    async def _pull(self, inode: Inode, layout: Layout, source: Replica, target: Replica, before: Before) -> int:
        """Have a copy made of another, with its past; return up to which snapshot only older copies know what the file was. XosError."""
        past, epoch = source.past, self._core.leasing.new_epoch()
        await self._core.leasing.ordered(None)  # what the epoch is larger than

        async def make(column: int, snapshot: int = 0, keep: int = 0, since: int = 0) -> Pulled:
            at = 0
            here = target.osds[column]
            while True:
                rights = self._rights(inode, layout, here)
                found = await self._osds.pull(here, OsdPull(
                    source.osds[column], rights, inode.ino, column, layout.version + 1, epoch, at, inode.size > 0, snapshot, keep, since,
                ))  # fmt: skip
                if found.at <= 0:
                    return found
                at = found.at

        for column in range(len(target.osds)):
            found = await make(column, keep=max(before.past.get(column, ()), default=0), since=before.epoch)
            if found.at == 0:
                keep = 0
                for number in found.past:
                    await make(column, snapshot=number, keep=keep)
                    keep = number
                before.past[column] = found.past
                found = await make(column, keep=keep)
            past = max(past, *({*found.past} - {*before.past.get(column, ())}), 0)
        before.epoch = epoch
        return past

    def _rights(self, inode: Inode, layout: Layout, node: str) -> Rights:
        """Return what an OSD shows to another one to read a file."""
        core, now_s = self._core, int(self._core.directory.now())
        osds: Mapping[str, OsdRecord] = core.directory.state.osds
        capability = Capability(
            vo=core.vo, mrc=core.group, client=COPIER, node=node, ino=inode.ino, mode="r", epoch=0, layout_version=layout.version,
            quota_bytes=0, expires_at=now_s + RIGHTS_S, since=placing.columns_since(layout, inode, now_s, osds),
        )  # fmt: skip
        session = SessionToken(core.vo, core.group, COPIER, node, (now_s + RIGHTS_S) * 1000)
        return Rights(core.signer.capability(capability), core.signer.session(session))

    def _note(self, ino: int, layout: Layout, lack: Lack, target: Replica, past: int, found: Round) -> bool:
        """Let the new copy be a current one, if the file is what it was. Nothing else happens between the look and the change."""
        core = self._core
        if not found.is_still or core.leasing.table.is_written(ino) or core.state.cold(ino).layout != layout:
            return False
        if past and not lack.more:  # it only moves: that is not worth what snapshots have of it
            return False
        instead = self._instead(ino, layout, lack)
        try:
            made = core.execute(do.Copied(ino, layout.version, target.osds, past, instead), volume_of(ino))
        except FsError as error:
            log.info("a copy of inode %x is not noted: %s", ino, error.line())
            return False
        if made is not None:
            self.made += 1
            self._left(instead)
        core.leasing.feed(Moved((ino,)))
        return made is not None
