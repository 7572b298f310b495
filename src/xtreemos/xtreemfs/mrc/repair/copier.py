"""Repairs one file: heals its damaged replicas, makes those that it lacks, and gives up those that have to go.

No replica is given up before those that remain are known to be good: they were just copied, or all their blocks were just checked.
Only a writer, or the death of one, strikes a replica out unchecked. Its bytes stay until the file is whole again, and heal the others.

The server that gets a copy compares what it has, piece by piece, and takes what differs. So a round after the first, or after years,
costs little. While a small file is copied nobody begins to write it. A large one is copied beside its writers first.
"""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Callable, Collection, Iterable
from typing import Final

from xtreemos.errors import RemoteError, TryLater, XosError
from xtreemos.fabric.rpc import NoSuchMethod
from xtreemos.xtreemfs.errors import FsError, errno_of
from xtreemos.xtreemfs.lease.table_model import Moved
from xtreemos.xtreemfs.model import NUMBER_BITS, Replica, make_ino, volume_of
from xtreemos.xtreemfs.mrc import osd_selection
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import past, placements
from xtreemos.xtreemfs.mrc.machine.placements import File
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.osds import Osds
from xtreemos.xtreemfs.mrc.repair.balance import Move
from xtreemos.xtreemfs.mrc.repair.missing import Missing
from xtreemos.xtreemfs.mrc.repair.returning import Returning
from xtreemos.xtreemfs.mrc.repair.rounds import Round
from xtreemos.xtreemfs.mrc.repair.transfers import Copy, Transfers
from xtreemos.xtreemfs.mrc.repair.wanted import Fleet, Lack, lack_of, wished
from xtreemos.xtreemfs.protocol.repair import STEP_BYTES, Healed

log = logging.getLogger(__name__)

HELD_S: Final = 3.0
HELD_S_MAX: Final = 9.0
"""A client that wants to write a file that is being copied waits HELD_S at most; longer after failed attempts, up to this."""
HELD_BYTES: Final = 32 << 20
"""Files up to this are copied in one round, in which nobody writes."""
GIVE_BACK_S: Final = 2.0
ROUNDS: Final = 4
TARGETS: Final = 3
"""So many targets are tried for a replica before the file has to wait."""
PAST_TRIES: Final = 2
"""After so many failed attempts, between which damage is healed if it can be, a file gets a replica that lacks a snapshot."""
_UNFIT: Final = frozenset({errno.EIO, errno.EROFS, errno.ENOSPC})
"""An object server that answers so cannot heal its replica."""


class Busy(TryLater):
    """A file's users keep it from being repaired just now. Nothing was changed."""

    code = "repair-busy"

    def __init__(self) -> None:
        super().__init__("the file is being written, or a kernel reads the replica that has to go")


def _is_unfit(error: XosError) -> bool:
    """Tell whether healing has failed because of the server that has the replica."""
    if isinstance(error, RemoteError):
        return error.code == NoSuchMethod.code or errno_of(error) in _UNFIT
    return isinstance(error, FsError) and error.errno == errno.EPROTO


class Copier:
    """Repairs files. `fleet` gives the object servers of the moment, as a volume sees them."""

    def __init__(self, core: Core, osds: Osds, fleet: Callable[[int], Fleet], missing: Missing, returning: Returning) -> None:
        self._core, self._fleet, self._missing, self._returning = core, fleet, missing, returning
        self._transfers = Transfers(core, osds)
        self._turn = 0
        self.made = 0
        """Copies, so far."""

    def find(self, ino: int) -> File | None:
        """Return a file of a volume that is served, live or kept by a snapshot. One without data since a restore has nothing to repair."""
        file = placements.find(self._core.journal.store.kv, ino) if volume_of(ino) in self._core.volumes else None
        return None if file is None or file.inode.lacks_data else file

    def lack(self, file: File, unfit: Collection[str] = ()) -> Lack | None:
        """Return what a file lacks, None if nothing. Replicas on `unfit` servers have to go."""
        fleet, record = self._fleet(file.inode.volume), self._core.volumes[file.inode.volume]
        return lack_of(
            file.layout, wished(file.inode, record.policy), fleet._replace(barred={*fleet.barred, *unfit}) if unfit else fleet
        )

    def partial(self, file: File) -> list[Replica]:
        """Return the replicas that lack the file as a snapshot shows it: they were made while that could not be read."""
        return [replica for replica in file.layout.replicas if replica.past and self._has_snapshot(file, 0, replica.past)]

    async def mend(self, ino: int, damaged: Collection[str] = (), tries: int = 0) -> None:
        """Repair a file that has damage on the OSDs `damaged`, after `tries` failed attempts. XosError says why that failed."""
        failures: dict[str, XosError] = {}
        unfit: set[str] = set()
        await self._core.restore.before_use(ino)
        if await self._returning.reinstate(ino, self._fleet(volume_of(ino))):
            await self._announce(ino)
        for osd in sorted(damaged):
            try:
                await self._heal_or_drop(ino, osd)
            except XosError as error:
                failures[osd] = error
                if _is_unfit(error):
                    unfit.add(osd)
        try:
            await self._fill(ino, unfit, tries)
            await self._regain(ino)
        except XosError as error:
            raise next(iter(failures.values()), error) from error
        for osd, failure in failures.items():
            if (file := self.find(ino)) is not None and osd in file.layout.osds:
                raise failure

    async def _fill(self, ino: int, unfit: Collection[str], tries: int) -> None:
        """Make the replicas that a file lacks, and give up those that have to go. XosError."""
        records = self._core.directory.state.osds
        while (file := self.find(ino)) is not None and (lack := self.lack(file, unfit)) is not None:
            if not file.is_live:
                self._core.journal.require_newest()
            if lack.more:
                if not await self._add(file, lack, tries):
                    return  # the survey counts the file as stuck, and has it repaired when a server has room
            elif any(osd in unfit and osd in records and records[osd].state == "failing" for osd in lack.instead):
                return  # no machine can take its place, and its disk may come back
            else:
                await self._give_up(file, lack)

    async def _regain(self, ino: int) -> None:
        """Replace the replicas that lack a snapshot, if another one has all of it by now. XosError: one still lacks it."""
        file = self.find(ino)
        for replica in self.partial(file) if file is not None else ():
            if (file := self.find(ino)) is None or replica not in file.layout.replicas:
                continue
            best = self._readable(file)[:1]
            if not best or not self._has_snapshot(file, best[0].past, replica.past):
                raise FsError(errno.EIO, "no reachable replica has the file as one of its snapshots shows it")
            if self._core.barred(file.inode.volume).isdisjoint(best[0].osds):
                await self._verify(file, best)
            lack = Lack(len(file.layout.replicas) - 1, 1, replica.osds)
            if not await self._add(file, lack, 0):
                await self._give_up(file, lack._replace(more=0))  # it is made anew in its place
                await self._fill(ino, (), 0)

    async def check_others(self, ino: int, going: Collection[str]) -> None:
        """Heal the replicas of a file that is being written, but for those on the OSDs `going`, which still serve as sources. XosError."""
        if (file := self.find(ino)) is not None:
            skipped = {*going, *self._core.barred(file.inode.volume)}
            for replica in (replica for replica in self._readable(file) if skipped.isdisjoint(replica.osds)):
                for column in range(len(replica.osds)):
                    await self._heal_column(file, replica, column)

    async def move(self, move: Move) -> None:
        """Move a copy, if the file is still as when that was planned: whole, and used by nobody whom it would disturb. XosError."""
        await self._core.restore.before_use(move.ino)
        core, file = self._core, self.find(move.ino)
        if file is None or not file.is_live or self.lack(file) is not None or core.is_shunned(move.target):
            return
        held = [osd for replica in file.layout.replicas for osd in replica.osds]
        is_used = core.leasing.table.is_written(move.ino) or core.read_directly(move.ino, file.layout)
        if move.source in held and move.target not in {*held, *core.barred(file.inode.volume)} and not is_used:
            await self._copy(file, Lack(len(held), 0, (move.source,)), Replica((move.target,)), 0)

    def _readable(self, file: File) -> list[Replica]:
        """Return the replicas that can be read: first those with most snapshots, then those that have not failed lately."""
        fleet = self._fleet(file.inode.volume)
        heard = [replica for replica in file.layout.replicas if all(map(fleet.is_heard, replica.osds))]
        return sorted(heard, key=lambda replica: (replica.past, any(map(self._core.is_shunned, replica.osds))))

    # -- healing ---------------------------------------------------------------------------------------------------------

    async def _heal_or_drop(self, ino: int, osd: str) -> None:
        """Heal a replica; give it up if it went with its disk and another one is there. XosError: neither was done."""
        file = self.find(ino)
        replica = next((replica for replica in file.layout.replicas if osd in replica.osds), None) if file is not None else None
        if file is not None and replica is not None and await self._is_gone(file, replica):
            others = [other for other in self._readable(file) if other != replica and not await self._is_gone(file, other)]
            if others:
                await self._give_up(file, Lack(len(others), 0, replica.osds), is_gone=True)
        await self._heal(ino, osd)

    async def _is_gone(self, file: File, replica: Replica) -> bool:
        kv, records = self._core.journal.store.kv, self._core.directory.state.osds
        for column, osd in enumerate(replica.osds):
            if osd in records and await self._missing.is_gone(kv, file, records[osd], column):
                return True
        return False

    async def _heal(self, ino: int, osd: str) -> None:
        """Have all blocks of a file on one OSD checked, and the damaged ones replaced. XosError: some are not good, or not checked."""
        if osd in self._core.barred(volume_of(ino)):
            raise FsError(errno.EPERM, f"the replica on {osd} is outside the disks of its volume, and gets no bytes")
        if (file := self.find(ino)) is None:
            return
        for replica in (replica for replica in file.layout.replicas if osd in replica.osds):
            column, is_written = replica.osds.index(osd), self._core.leasing.table.is_written(ino)
            if await self._is_gone(file, replica):
                raise FsError(errno.EIO, f"the replica on {' '.join(replica.osds)} went with its disk")
            found = await self._heal_column(file, replica, column)
            if found.bad and is_written:  # beside a writer only blocks that fit their checksums were taken
                await self._ask_back(ino)
                found = await self._heal_column(file, replica, column)
            if found.bad:
                raise FsError(errno.EIO, f"{found.bad} damaged blocks on {osd} cannot be healed: {found.reason}")
            if found.unchecked:
                raise Busy

    async def _heal_column(self, file: File, replica: Replica, column: int) -> Healed:
        sources, fleet = [other for other in self._readable(file) if other != replica], self._fleet(file.inode.volume)
        outdated = tuple(filter(fleet.is_heard, self._core.state.struck(file.inode.ino)))
        return await self._transfers.heal(file, replica, column, sources, outdated)

    async def _verify(self, file: File, staying: Iterable[Replica]) -> None:
        """Make sure that these replicas are good. An OSD of an older version cannot check one file: it must know of no damage."""
        for osd in (osd for replica in staying for osd in replica.osds):
            try:
                await self._heal(file.inode.ino, osd)
            except RemoteError as error:
                record = self._core.directory.state.osds.get(osd)
                if error.code != NoSuchMethod.code or record is None or record.damaged_blocks:
                    raise

    # -- giving a replica up ---------------------------------------------------------------------------------------------

    def _instead(self, file: File, lack: Lack, new: tuple[Replica, ...] = ()) -> tuple[str, ...]:
        """Return the OSDs whose replicas can go now: none that a kernel reads, that alone has a snapshot, or that is not replaced yet."""
        replicas, readable = file.layout.replicas, self._readable(file)
        kept = [replicas[at] for at in self._core.read_directly(file.inode.ino, file.layout)]
        staying = [*new, *(replica for replica in replicas if not set(replica.osds) & set(lack.instead))]
        oldest = min((replica.past for replica in staying), default=0)
        kept += [replica for replica in readable if self._has_snapshot(file, replica.past, oldest)]
        going = [replica for replica in (*readable, *replicas) if set(replica.osds) & set(lack.instead)]
        kept += [*dict.fromkeys(going)][: max(0, lack.more - len(new))]
        return tuple(osd for osd in lack.instead if not any(osd in replica.osds for replica in kept))

    def _has_snapshot(self, file: File, after: int, until: int) -> bool:
        """Tell whether a snapshot with a number in this range has the file."""
        kv, volume, ino = self._core.journal.store.kv, file.inode.volume, file.inode.ino
        numbers = (row.number for row in past.of_volume(kv, volume) if after < row.number <= until and not row.going)
        return any(past.has(kv, number, ino) for number in numbers)

    async def _give_up(self, file: File, lack: Lack, *, is_gone: bool = False) -> None:
        """Give up replicas that are not needed; `is_gone`: one replica, of which a column went with its disk. XosError: not now."""
        core, ino, is_empty = self._core, file.inode.ino, is_gone and len(lack.instead) == 1
        if not is_empty:
            await self._verify(file, [replica for replica in file.layout.replicas if not set(replica.osds) & set(lack.instead)])
        await self._ask_back(ino)
        if (now := self.find(ino)) is not None and now.layout.osds.isdisjoint(lack.instead):
            return  # the fence of an evicted writer has struck the replica out
        if not is_empty:
            await self._compare_lengths(file, lack.instead)
        if core.leasing.table.is_written(ino) or (now := self.find(ino)) is None or now.layout != file.layout:
            raise Busy
        if not (instead := lack.instead if is_empty and not core.read_directly(ino, file.layout) else self._instead(now, lack)):
            if core.read_directly(ino, file.layout):
                raise Busy
            raise FsError(errno.EIO, f"only the replica on {' '.join(lack.instead)} has the file as a snapshot shows it")
        core.execute(do.Strike(instead, (ino,)) if now.is_live else do.ReplaceKept(ino, file.layout.version, (), 0, instead))
        await self._announce(ino)

    async def _compare_lengths(self, file: File, going: Collection[str]) -> None:
        """Raise XosError if a replica that stays lacks bytes at its end that one on `going` has. No checksum shows that."""
        ino, readable = file.inode.ino, self._readable(file)
        for column, osds in enumerate(zip(*(replica.osds for replica in readable), strict=True)):
            needed = file.layout.column_bytes(file.inode.size, column)
            staying = [osd for osd, replica in zip(osds, readable, strict=True) if not set(replica.osds) & set(going)]
            shortest = min([await self._missing.length(osd, ino, column) for osd in staying], default=needed)
            for osd in set(osds).difference(staying) if shortest < needed else ():
                if await self._missing.length(osd, ino, column) > shortest:
                    raise FsError(errno.EIO, f"the replica on {osd} has bytes that another one lacks")

    async def _ask_back(self, ino: int) -> None:
        """Recall a file from its writer. One whose session has expired is evicted, and may resume later (`mrc.evictions`)."""
        core, table = self._core, self._core.leasing.table
        if table.is_written(ino):
            await core.leasing.withdraw([ino], GIVE_BACK_S)
        writers = core.state.writers_of(ino)
        if writers and not table.is_written(ino) and core.state.find_inode(ino) is not None:
            # At once: after a restart of ours a client that writes no more would be in the way of readers, and of their next writes.
            core.execute(do.WritersDone(tuple((ino, client) for client in writers)))

    async def _announce(self, ino: int) -> None:
        """Tell the readers of a file, and those of its snapshots, that its layout has changed; return when that is durable."""
        record = self._core.volumes.get(volume_of(ino))
        shown = (make_ino(row.id, ino & (1 << NUMBER_BITS) - 1) for row in (record.snapshots if record else ()))
        self._core.leasing.feed(Moved((ino, *shown)))
        await self._core.leasing.ordered(None)

    # -- making a replica ------------------------------------------------------------------------------------------------

    async def _add(self, file: File, lack: Lack, tries: int) -> bool:
        """Make one more replica, on the first of some targets that takes it; False if there is no target. XosError: none took it."""
        failure: XosError | None = None
        tried: set[str] = set()
        for _attempt in range(TARGETS):
            if (target := self._target(file, lack, tried)) is None:
                break
            try:
                await self._prepare(file, target)
                await self._copy(file, lack, target, tries)
            except Busy:
                raise
            except XosError as error:
                log.info("inode %x cannot be copied to %s yet: %s", file.inode.ino, " ".join(target.osds), error.line())
                failure = error
                tried.add(target.osds[self._turn % len(target.osds)])
            else:
                return True
        if failure is not None:
            raise failure
        return False

    async def _prepare(self, file: File, target: Replica) -> None:
        """Heal the sources before a copy rewinds an outdated replica to the file's snapshots, and so destroys good blocks of it."""
        ino = file.inode.ino
        if self._core.state.struck(ino).keys() & target.osds and past.newest_of(self._core.journal.store.kv, ino):
            try:
                await self._verify(file, self._readable(file)[:1])
            except FsError as error:  # the outdated replica does not have these blocks either, or the source may not get them
                log.info("inode %x is copied with damage: %s", ino, error.line())

    def _target(self, file: File, lack: Lack, tried: Collection[str]) -> Replica | None:
        """Choose where the copy goes: best where an old one is, of which most may still be right."""
        core, ino, layout = self._core, file.inode.ino, file.layout
        if (record := core.volumes.get(file.inode.volume)) is None:
            return None
        fleet, held = self._fleet(record.id), layout.osds
        excluded = {*fleet.silent, *fleet.lost, *held, *tried, *core.state.garbage(ino)}
        excluded.update(osd for replica in core.state.reinstatable(ino) for osd in replica.osds)  # they are compared, not copied
        good = [one for one in osd_selection.candidates(fleet.permitted(), excluded) if not core.is_shunned(one.node)]
        if lack.sites:
            by_site = ([one for one in good if one.node in site] for site in lack.sites)
            good = next((some for some in by_site if len(some) >= len(layout.replicas[0].osds)), [])
        else:
            good = [one for one in good if one.node not in fleet.remote]
        if len(layout.replicas[0].osds) == 1:
            old = core.state.cold(ino).struck
            good = [one for one in good if one.node in old] or good
        others = [fleet.records[osd] for osd in held - set(lack.instead) if osd in fleet.records]
        self._turn += 1
        return osd_selection.choose_more(record.policy, layout, good, others, self._turn)

    async def _copy(self, file: File, lack: Lack, target: Replica, tries: int) -> None:
        """Copy a file to one target, from each source in turn until that succeeds. XosError."""
        core, sources, throttle = self._core, self._readable(file), self._transfers.throttle
        if (record := core.volumes.get(file.inode.volume)) is None:
            raise Busy
        may_lose_past = tries >= PAST_TRIES and bool(lack.more) and len(sources) < wished(file.inode, record.policy)
        estimate = min(file.inode.size, file.inode.blocks * 512, STEP_BYTES)
        if any(row.digests for osd, row in core.state.struck(file.inode.ino).items() if osd in target.osds):
            core.execute(do.Strike(target.osds, (file.inode.ino,)))  # a copy that fails may leave the digest, but not the snapshots
        await throttle.wait(estimate)
        try:
            for at in range(len(sources)):
                copy = Copy(file, (*sources[at:], *sources[:at]), target, may_lose_past)
                try:
                    await self._rounds(copy, lack, min(HELD_S_MAX, HELD_S * (1 + tries)))
                except XosError as error:
                    is_silent = not isinstance(error, RemoteError | FsError | Busy)
                    if is_silent:
                        core.shun(target.osds)
                    elif errno_of(error) in {errno.ETIMEDOUT, errno.EHOSTUNREACH}:
                        core.shun(sources[at].osds)
                    if is_silent or isinstance(error, Busy) or at == len(sources) - 1:
                        if not is_silent and self._is_stray(copy):
                            await self._transfers.discard(copy)
                        raise
                else:
                    return
            raise FsError(errno.EIO, "no replica of the file is reachable")
        finally:
            throttle.charge(-estimate)

    def _is_stray(self, copy: Copy) -> bool:
        """Tell whether nothing records the bytes on the target of a failed copy, so that nothing else would ever remove them."""
        ino = copy.file.inode.ino
        if self._core.has_moved(volume_of(ino)):  # its new server may have made the same replica
            return False
        file = self.find(ino)
        held = file.layout.osds if file is not None else set()
        return not any(osd in held or self._core.state.is_struck(osd, ino) for osd in copy.target.osds)

    async def _rounds(self, copy: Copy, lack: Lack, held_s: float) -> None:
        """Copy until nobody has written meanwhile, and record the new replica. Busy, or XosError of an object server."""
        core, ino, took_s = self._core, copy.file.inode.ino, held_s
        for number in range(ROUNDS):
            is_last = copy.file.inode.size <= HELD_BYTES or took_s < held_s or number == ROUNDS - 1
            found, began_s = core.rounds.begin(ino, held_s if is_last else 0.0), time.monotonic()
            try:
                if is_last or number:
                    await self._ask_back(ino)
                is_alone = not core.leasing.table.is_written(ino)
                if is_last and not is_alone:
                    raise Busy
                found.start(is_alone=is_alone)
                await self._transfers.pull(copy, is_alone=is_alone, is_held=is_last)
                if self._note(copy, lack, found):
                    self.made += 1
                    await self._announce(ino)
                    return
            finally:
                core.rounds.end(ino, found)
            took_s = time.monotonic() - began_s
        raise Busy

    def _note(self, copy: Copy, lack: Lack, found: Round) -> bool:
        """Let the new copy be a current one, unless the file was written. Nothing else happens between the look and the change.

        Raises:
            Busy: the layout or the allowed disks have changed, or the copy lacks a snapshot that it has to have.
        """
        core, ino, layout, osds = self._core, copy.file.inode.ino, copy.file.layout, copy.target.osds
        if (now := self.find(ino)) is None or now.layout != layout or core.barred(now.inode.volume) & set(osds):
            raise Busy
        if not found.is_still or core.leasing.table.is_written(ino):
            return False
        if not copy.may_lose_past and self._has_snapshot(now, min(source.past for source in copy.sources), copy.past):
            raise Busy
        instead = self._instead(now, lack, (Replica(osds, past=copy.past),))
        command = do.Copied if now.is_live else do.ReplaceKept
        if core.execute(command(ino, layout.version, osds, copy.past, instead), volume_of(ino)) is None:
            raise Busy
        return True
