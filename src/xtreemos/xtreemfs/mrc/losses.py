"""What object servers lost with the power: files that lack bytes since get the length that is left.

A file's name and length are durable at once, its bytes some seconds later if nobody syncs them. With its old length such a file would read as
zeros, and whoever goes by length and time (`rsync`, `make`) would take it for whole. So the store has, of each OSD, the boot that its machine was in
when all was on its disk that our commands up to some number had told. If the machine has another boot, files that were changed since are looked at.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Collection, Iterable
from typing import Final

from xtreemos.errors import RemoteError, Unreachable, XosError
from xtreemos.fabric.rpc import NoSuchMethod
from xtreemos.foundation.util.async_tasks import cancel_all
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.lease import table_model as table
from xtreemos.xtreemfs.model import OsdRecord, blocks_in, volume_of
from xtreemos.xtreemfs.mrc.background import background_tasks
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import osd_stores, schema, written
from xtreemos.xtreemfs.mrc.machine.model import Synced
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.osds import OsdBackoff, Osds

log = logging.getLogger(__name__)

SYNCED_S: Final = 60.0
"""An OSD that is heard of so long after something was told has it on its disk (`osd.maintenance.SYNC_ALL_S`, and its beats come late)."""
AGAIN_S: Final = 5.0
DISK_BLOCK_BYTES: Final = 4096
BATCH: Final = 64
"""Files that are looked at, or shortened, at once."""


_Life = tuple[str, int, int]


def _life_of(record: OsdRecord) -> _Life:
    """Return the fields after whose change an OSD waits for `osd.judged`."""
    return record.boot, record.verdicts_since, record.since


class Losses:
    """See the module. One per MRC; `look` is called now and then."""

    def __init__(self, osds: Osds) -> None:
        self._osds = osds
        self._unsettled: set[str] = set()
        """The OSDs whose records have changed since they were judged, and those whose new boot is not noted yet."""
        self._untold: set[str] = set()
        """The OSDs that may not have been told of their present boot."""
        self._rebooted: dict[str, str] = {}
        """OSD -> its new boot, for those."""
        self._boots: dict[str, str] = {}
        """OSD -> the boot in its last answer to a fence, which the directory may not have yet."""
        self._beats: dict[str, int] = {}
        self._told: dict[str, tuple[int, float]] = {}
        """OSD -> (number of the last command, when): to be on its disk `SYNCED_S` later."""
        self._own_seq = self._news = 0
        self._checks: dict[str, asyncio.Task[None]] = {}
        self._patience = OsdBackoff()
        self._doubted: dict[int, asyncio.Future[bool]] = {}
        """Files to be shortened if they lack bytes, once nobody writes them; the result says whether they were."""
        self._shortened: set[int] = set()
        self._judged: dict[str, _Life] = {}
        """OSD -> its life when it was told that we know what was lost before."""
        self._telling: set[str] = set()
        self._tasks = background_tasks()
        self._unknown: dict[str, tuple[str, set[int]]] = {}
        """OSD -> its boot, and the files that could not be judged since because another OSD or a disk is away; all others were."""
        self._openings = 0
        """Counts the volumes that were served again after a move. A search that began earlier has left them out."""
        self._core: Core

    def begin(self, core: Core) -> None:
        """Say what to work on."""
        self._core = core
        core.roster.watchers.extend((self._unsettled.update, self._untold.update, self._log_stores))
        self._log_stores(core.roster.followed)
        self._unsettled.update(core.roster.followed)
        self._untold.update(core.roster.followed)

    async def close(self) -> None:
        """End all work; the next start begins again with it."""
        if self._log_stores in (watchers := self._core.roster.watchers):  # the directory's view outlasts a server that steps back
            watchers.remove(self._log_stores)
        await cancel_all(self._checks.values())
        await self._tasks.close()

    # -- which OSDs ------------------------------------------------------------------------------------------------------

    def _log_stores(self, osds: Iterable[str]) -> None:
        """Log the identities of these OSDs' stores as soon as they are known, before another file is made."""
        core = self._core
        try:
            if rows := osd_stores.news(core.journal.store.kv, (core.roster.records[osd] for osd in osds), time.time_ns()):
                core.execute(do.Synced((), rows))
        except XosError as error:
            log.info("the stores of the OSDs are logged with their next heartbeats: %s", error)

    def look(self) -> None:
        """Take what the directory has said of the followed OSDs since the last call."""
        self._tell_judged()
        roster, now_s = self._core.roster, time.monotonic()
        self._unsettled.difference_update([osd for osd in self._unsettled if osd not in roster.followed or not roster.records[osd].boot])
        records = [roster.records[osd] for osd in self._unsettled]
        if not (records := [one for one in records if self._may_judge(one, now_s)]):
            return
        self._look_for_news()
        known = schema.to_synced(self._core.journal.store.kv.get(schema.SYNCED))
        rows = [row for record in records if (row := self._judge(record, known.get(record.node))) is not None]
        if rows:
            self._note(rows)
        self._rebooted = {osd: boot for osd, boot in self._rebooted.items() if osd in self._unsettled}
        for record in records:
            if record.node in known and known[record.node].boot != record.boot:
                self._rebooted[record.node] = record.boot
            else:
                self._rebooted.pop(record.node, None)
                self._unsettled.remove(record.node)

    def _may_judge(self, record: OsdRecord, now_s: float) -> bool:
        """Tell whether an OSD is not waiting for the check of its reboot, or for the next attempt."""
        osd = record.node
        return self._rebooted.get(osd) != record.boot or (osd not in self._checks and self._patience.ready(osd, now_s))

    def note_boot(self, osd: str, boot: str) -> None:
        """An OSD has answered a fence."""
        self._boots[osd] = boot

    def look_again(self) -> None:
        """A volume is served after a move: unfinished searches begin again, with all files."""
        self._unknown.clear()
        self._unsettled.update(self._core.roster.followed)
        self._openings += 1

    def _is_search_postponed(self, osd: str, boot: str) -> bool:
        """Tell whether a volume that is paused for a move has yet to be searched for the losses of an OSD."""
        rows = map(self._core.state.find_volume, self._core.moving.closed)
        return any(one[0] == osd and one[1] != boot for row in rows if row is not None and row.transit for one in row.transit.synced)

    def _tell_judged(self) -> None:
        """Have the OSDs know for which of their boots it is settled what was lost: until then nobody reads their copies of files that others have."""
        roster, untold = self._core.roster, dict[str, _Life]()
        for osd in list(self._untold):
            record = roster.records[osd] if osd in roster.followed else None
            if record is None or not record.boot or self._judged.get(osd) == _life_of(record):
                self._untold.remove(osd)
            elif osd not in self._telling and self._patience.ready(osd, time.monotonic()):
                untold[osd] = _life_of(record)
        if not untold:
            return
        known = schema.to_synced(self._core.journal.store.kv.get(schema.SYNCED))
        for osd, life in untold.items():
            boot = life[0]
            is_settled = osd in known and known[osd].boot == boot and osd not in self._checks
            is_settled |= self._unknown.get(osd, ("",))[0] == boot  # the files that are left have one replica, or nobody gets them
            if is_settled and not self._is_search_postponed(osd, boot):
                self._telling.add(osd)
                self._tasks.start(self._tell(osd, life), f"telling {osd} what is known")

    async def _tell(self, osd: str, life: _Life) -> None:
        boot, _verdicts_since, since = life
        try:
            await self._core.leasing.ordered(None)  # what was struck out is on the disk first
            await self._osds.judged(osd, self._core.group, boot, since)
        except XosError as error:
            if isinstance(error, RemoteError) and error.code == NoSuchMethod.code:  # of an earlier version: it holds no copy back
                self._judged[osd] = life
            elif self._patience.failed(osd, time.monotonic()):
                log.info("%s does not take what is known of its losses yet: %s", osd, error)
        else:
            self._judged[osd] = life
            self._patience.answered(osd)
        finally:
            self._telling.discard(osd)

    def _judge(self, record: OsdRecord, known: Synced | None) -> tuple[str, str, int] | None:
        """Return what is to be noted of an OSD; look for losses if its machine went down."""
        osd, seq = record.node, self._news
        if known is None:
            return osd, record.boot, seq
        if known.boot != record.boot:
            if osd not in self._checks and self._patience.ready(osd, time.monotonic()):
                self._checks[osd] = asyncio.create_task(self._check(osd, record.boot, known.seq))
            return None
        # After a restart, xosd may repeat an earlier heartbeat, which is no sign of life.
        is_alive, self._beats[osd] = record.beat_at > self._beats.get(osd, -1), record.beat_at
        told, at_s = self._told.setdefault(osd, (seq, time.monotonic()))
        if not is_alive or time.monotonic() < at_s + SYNCED_S:
            return None
        self._told[osd] = seq, time.monotonic()
        return (osd, record.boot, told) if told > known.seq else None

    def _note(self, rows: Iterable[tuple[str, str, int]]) -> None:
        self._look_for_news()
        self._core.execute(do.Synced(tuple(rows)))
        self._own_seq = self._core.journal.store.seq

    def _look_for_news(self) -> None:
        seq = self._core.journal.store.seq
        if seq != self._own_seq:
            self._news = seq

    # -- which files -----------------------------------------------------------------------------------------------------

    async def _check(self, osd: str, boot: str, since: int) -> None:
        """Shorten the files that were changed after command `since` and lack bytes on `osd`."""
        waits: dict[int, asyncio.Future[bool]] = {}
        writing = {ino for ino, _client, _row in self._core.state.writers()}
        unknown: XosError | None = None
        openings = self._openings
        before, missed, shortened = self._unknown.get(osd, ("", set[int]())), set[int](), 0
        files = before[1] if before[0] == boot else self._core.files_at(lambda placement: osd in placement.osds)
        try:
            async for inos in self._changed(osd, files, since, writing):
                doubted = [ino for ino in inos if self._is_copied(ino)]  # it may lack what others have: when they are fenced that shows
                alone = [ino for ino in inos if ino not in doubted]
                for ino, left in zip(alone, await asyncio.gather(*map(self._left, alone), return_exceptions=True), strict=True):
                    if isinstance(left, XosError):
                        unknown = left
                        missed.add(ino)
                    elif isinstance(left, BaseException):
                        raise left
                    elif left is not None or ino in writing or self._durable_blocks(ino) is not None:
                        doubted.append(ino)
                waits |= await self._ask_back(doubted)
                shortened += sum(waits.pop(ino).result() for ino in doubted if ino in waits and waits[ino].done())
            unfenced = self._core.leasing.unfenced
            while doubted := [ino for ino, wait in waits.items() if not wait.done() and ino not in unfenced]:
                await self._ask_back(doubted)  # a client that had one of them and was away is back, or given up
            if late := {ino for ino, wait in waits.items() if not wait.done()}:
                missed |= late
                unknown = Unreachable("another object server of files that were written does not answer")
            if openings != self._openings:  # the OSD is still unsettled, so the search is repeated
                return
            self._unknown[osd] = boot, missed
            if unknown is not None:  # another OSD of a striped file is away
                raise unknown
            del self._unknown[osd]
            self._note([(osd, boot, since)])
            self._patience.answered(osd)
        except XosError as error:
            if self._patience.failed(osd, time.monotonic()):
                log.info("what %s lost with the power cannot all be found yet: %s", osd, error)
        except Exception:
            self._patience.failed(osd, time.monotonic())
            log.exception("the look for what %s lost with the power failed", osd)
        finally:
            del self._checks[osd]
            if count := shortened + sum(wait.done() and wait.result() for wait in waits.values()):
                log.warning("%s went down: %d files have lost bytes that nobody had synced, and have the length that is left", osd, count)

    async def _changed(self, osd: str, files: Iterable[int], since: int, writing: Collection[int]) -> AsyncIterator[list[int]]:
        """Yield those of the files with bytes on an OSD that were changed after a command, or are being written, some at a time; others are served meanwhile."""
        state, found = self._core.state, list[int]()
        for count, ino in enumerate(files):
            inode = state.find_inode(ino)
            if inode is not None and inode.is_file and (ino in writing or (inode.size and inode.version > since)):
                layout = state.cold(ino).layout
                if layout is not None and osd in layout.osds:
                    found.append(ino)
            if len(found) == BATCH:
                yield found
                found = []
            if count % BATCH == 0:
                await asyncio.sleep(0)
        yield found

    def _is_copied(self, ino: int) -> bool:
        """Tell whether a file has several replicas, counting one that may become current again by its digest."""
        state, layout = self._core.state, self._core.state.cold(ino).layout
        return layout is not None and (len(layout.replicas) > 1 or any(row.digests for row in state.struck(ino).values()))

    async def _left(self, ino: int, *, may_wait: bool = True) -> tuple[int, int] | None:
        """Return (size, blocks) that a file has left, None if nothing is known to lack. XosError: that cannot be known now."""
        state = self._core.state
        inode, layout = state.find_inode(ino), state.cold(ino).layout
        if inode is None or layout is None:
            return None
        try:
            columns = await self._osds.look(ino, layout)
        except FsError as error:
            records = self._core.directory.state.osds
            if may_wait and any(osd in records and records[osd].state == "failing" for osd in layout.osds):
                raise Unreachable("a disk of an object server is failing or missing") from error  # it may come back
            return None  # damaged
        records = self._core.directory.state.osds
        since = {osd: records[osd].since for osd in layout.osds if osd in records}
        if any(not columns[at].length for at in osd_stores.columns_before(state.kv, inode, layout, since)):
            return None  # the power has not taken them: the server was made anew, and says EIO
        blocks = sum(column.blocks for column in columns)
        size = layout.size_from_columns(tuple(column.length for column in columns))
        # A short append takes no new block, so its loss shows in the length alone.
        last, wanted = ((layout.stored(one) - 1) // DISK_BLOCK_BYTES for one in (size, inode.size))
        in_last_block = len(columns) == 1 and last == wanted
        if inode.written and blocks_in(size) < inode.written[-1]:
            return None  # the power has not taken these blocks, or `_durable_blocks` would have left them out
        return (size, blocks) if size < inode.size and (blocks < inode.blocks or in_last_block) else None

    def _durable_blocks(self, ino: int) -> tuple[int, ...] | None:
        """Return the blocks of an encrypted file that still count as written; None: all do, as when one replica has kept its power."""
        state = self._core.state
        inode, layout = state.find_inode(ino), state.cold(ino).layout
        if inode is None or layout is None or not inode.written:
            return None
        known = schema.to_synced(state.kv.get(schema.SYNCED))
        lossy = {osd for osd in layout.osds & known.keys() if osd in self._rebooted or self._boots.get(osd) not in (None, known[osd].boot)}
        if any(lossy.isdisjoint(replica.osds) for replica in layout.replicas):
            return None
        return None if (left := written.durable(state, inode)) == inode.written else left

    # -- shortening ------------------------------------------------------------------------------------------------------

    async def _ask_back(self, inos: Collection[int]) -> dict[int, asyncio.Future[bool]]:
        """Have all give these files back, with what they know of their lengths. Return what is done when each is judged: soon, but for those of clients that are away."""
        waits = {ino: self._doubted.setdefault(ino, asyncio.get_running_loop().create_future()) for ino in inos}
        self._core.leasing.feed(table.Doubt(tuple(inos)))
        if waits:
            await asyncio.wait(waits.values(), timeout=AGAIN_S)
        return waits

    async def fenced(self, ino: int) -> None:
        """Nobody writes this file now, and none will before this returns: if it lacks bytes, it gets the length that is left."""
        if ino not in self._doubted:
            return
        try:
            if (durable := self._durable_blocks(ino)) is not None:
                self._core.execute(do.Update(ino, written=durable), volume_of(ino))
            left = await self._left(ino, may_wait=False)
            if left is not None:
                self._core.execute(do.Update(ino, size=left[0], blocks=left[1]), volume_of(ino))
                self._shortened.add(ino)
                self._core.evictions.end(ino)  # a writer that resumed would leave a hole where the lost bytes were
        except XosError as error:  # it is tried again
            log.info("inode %x cannot be shortened yet: %s", ino, error)
            return
        if self._core.leasing.table.is_held_away(ino):  # all are asked again
            return
        if wait := self._doubted.pop(ino, None):  # else another fence has ended meanwhile
            wait.set_result(ino in self._shortened)
            self._shortened.discard(ino)
