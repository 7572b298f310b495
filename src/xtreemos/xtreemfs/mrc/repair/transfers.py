"""The orders to object servers that move the bytes of one file: copying a replica, and healing one in place."""

from __future__ import annotations

import errno
import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from xtreemos.errors import RemoteError, XosError
from xtreemos.xtreemfs.errors import FsError, errno_of
from xtreemos.xtreemfs.model import Capability, Layout, Replica, SessionToken
from xtreemos.xtreemfs.mrc.machine import past
from xtreemos.xtreemfs.mrc.machine.model import UNLINKED
from xtreemos.xtreemfs.mrc.machine.placements import File
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.osds import Osds
from xtreemos.xtreemfs.mrc.repair.paths import printable
from xtreemos.xtreemfs.mrc.repair.throttle import Throttle
from xtreemos.xtreemfs.protocol.messages import Rights
from xtreemos.xtreemfs.protocol.repair import COPIER, PIECE_BYTES, STEP_BYTES, Healed, OsdHeal, OsdPull, Pulled

log = logging.getLogger(__name__)

RIGHTS_S: Final = 600
SLACK: Final = 8
"""An object server may take so many times the steps that a file needs: it may still keep blocks of removed snapshots."""
REASON_CHARS: Final = 200


@dataclass(slots=True)
class Copy:
    """One new replica, and what the rounds of its copying have done so far."""

    file: File
    sources: Sequence[Replica]
    """The first one is copied; the others supply the blocks that it cannot read."""
    target: Replica
    may_lose_past: bool
    """The file is short of replicas, so a replica without a damaged snapshot is better than none."""
    epoch: int = 0
    """Of the last round that went to its end; 0: none did."""
    layers: dict[int, tuple[int, ...]] = field(default_factory=dict)
    """Columns -> the snapshots that their copies keep old bytes for."""
    past: int = 0
    """See `Replica.past`."""


class Transfers:
    """Sends the orders, within the VO's limit for the bandwidth of repair. The metadata servers share that limit equally."""

    def __init__(self, core: Core, osds: Osds) -> None:
        self._core, self._osds = core, osds
        self.throttle = Throttle(
            lambda: core.directory.state.storage.repair_bytes_s / max(1, len(core.directory.state.mrcs_at(core.site)))
        )

    def _largest_size(self, file: File) -> int:
        """Return the largest size of a file, which may be growing, now or in a snapshot."""
        inode = self._core.state.find_inode(file.inode.ino) or file.inode
        return past.largest_size(self._core.journal.store.kv, inode)

    def _limits(self, file: File, layer: int) -> tuple[int, int]:
        """Return `OsdPull.length_max` and `OsdPull.needed` for the live column (`layer` 0) or an old state; one of them is 0.

        The metadata knows how long a live file is, so a source that claims much more is lying. It does not know how long a file was
        at its removal, or in a removed snapshot. Honest sources may keep such bytes, but nobody reads them.
        """
        limit = column_limit(file.layout, self._largest_size(file))
        return (0, limit) if layer or _is_removed(file) else (limit, 0)

    def _count(self, file: File, osd: str, steps: int, sent: int) -> None:
        """Charge a step. FsError(EPROTO): the server has taken far more steps than the file and its snapshots need."""
        self.throttle.charge(min(max(0, sent), 2 * STEP_BYTES))
        layers = 2 + len(past.of_volume(self._core.journal.store.kv, file.inode.volume))
        if steps > SLACK * layers * (1 + self._largest_size(file) // STEP_BYTES):
            raise FsError(errno.EPROTO, f"the object server on {osd} does not come to an end")

    async def pull(self, copy: Copy, *, is_alone: bool, is_held: bool) -> None:
        """Make one round of a copy, with its snapshots. `is_alone`: nobody writes the file; `is_held`: writers wait. XosError."""
        epoch = self._core.leasing.new_epoch()
        await self._core.leasing.ordered(None)  # what the epoch is larger than
        file, (source, *rest) = copy.file, copy.sources
        size, steps = past.largest_size(self._core.journal.store.kv, file.inode), Counter[int]()
        others = [replica for replica in rest if replica.past <= source.past]

        async def make(column: int, snapshot: int = 0, keep: int = 0, since: int = 0) -> Pulled:
            here, at = copy.target.osds[column], 0
            # Beside a writer the replicas differ for moments, and only the first source notes what has changed since this round.
            more = tuple(replica.osds[column] for replica in others) if is_alone or snapshot else ()
            while True:
                order = OsdPull(
                    source.osds[column],
                    rights_to_copy(self._core, file, here),
                    file.inode.ino,
                    column,
                    file.layout.version + 1,
                    epoch,
                )
                fields = {"at": at, "make": size > 0, "snapshot": snapshot, "keep": keep, "since": since, "others": more}
                length_max, needed = self._limits(file, snapshot)  # for each order, because a snapshot may have been made meanwhile
                fields |= {"length_max": length_max if is_held else 0, "needed": needed}
                order = msgspec.structs.replace(order, revive=_is_removed(file), **fields)
                found = await self._osds.pull(here, order)
                steps[column] += 1
                self._count(file, here, steps[column], found.sent)
                if found.at <= 0:
                    return found
                at = found.at
                if not is_held:
                    await self.throttle.wait()

        for column in range(len(copy.target.osds)):
            found = await make(column, keep=max(copy.layers.get(column, ()), default=0), since=copy.epoch)
            if found.at == 0:
                keep = 0
                for number in found.past:
                    try:
                        await make(column, snapshot=number, keep=keep)
                    except RemoteError as error:
                        if errno_of(error) != errno.EIO or not copy.may_lose_past:
                            raise
                        log.info("a new replica of inode %x lacks a damaged snapshot: %s", file.inode.ino, error.line())
                        copy.past = max(copy.past, number)
                    keep = number
                copy.layers[column] = found.past
                found = await make(column, keep=keep)
            copy.past = max(copy.past, source.past, *({*found.past} - {*copy.layers.get(column, ())}))
        copy.epoch = epoch

    async def heal(
        self, file: File, replica: Replica, column: int, sources: Sequence[Replica], outdated: tuple[str, ...]
    ) -> Healed:
        """Have one column of a replica checked and healed, also from the `outdated` replicas on these OSDs; return the last answer. XosError."""
        core, ino, here = self._core, file.inode.ino, replica.osds[column]
        epoch = 0 if core.leasing.table.is_written(ino) else core.leasing.new_epoch()
        await core.leasing.ordered(None)
        record = core.volumes.get(file.inode.volume)
        snapshots = tuple(row.number for row in (record.snapshots if record else ()) if row.number > replica.past)
        rows, found = tuple((source.osds[column], source.past) for source in sources), Healed(0, 0, 0, 0)
        steps = 0
        while found.layer >= 0:
            order = OsdHeal(rows, rights_to_copy(self._core, file, here), ino, column, file.layout.version, epoch, snapshots)
            if outdated:
                order = msgspec.structs.replace(
                    order, outdated=outdated, outdated_rights=rights_to_copy(self._core, file, here, ahead=1)
                )
            _length_max, needed = self._limits(file, found.layer)
            order = msgspec.structs.replace(order, layer=found.layer, at=found.at, bad=found.bad, needed=needed)
            step = await self._osds.heal(here, order)
            reason, unchecked = found.reason or printable(step.reason, REASON_CHARS), found.unchecked or step.unchecked
            found, steps = msgspec.structs.replace(step, reason=reason, unchecked=unchecked), steps + 1
            self._count(file, here, steps, step.sent)
            if step.sent:
                await self.throttle.wait()
        return found

    async def discard(self, copy: Copy) -> None:
        """Remove what a failed copy has left on its target, as far as the target answers."""
        file = copy.file
        for osd in copy.target.osds:
            log.info("inode %x: the failed copy on %s is discarded", file.inode.ino, osd)
            try:
                await empty(self._core, self._osds, osd, ((file.inode.ino, len(copy.target.osds), file.layout.version + 1),))
            except XosError as error:
                log.info("a part of a replica of inode %x may be left on %s: %s", file.inode.ino, osd, error.line())


def column_limit(layout: Layout, size: int) -> int:
    """Return how many bytes of a column repair copies at most for a file of `size` bytes; a multiple of PIECE_BYTES."""
    return -(-layout.stored(size) // PIECE_BYTES) * PIECE_BYTES + STEP_BYTES


def _is_removed(file: File) -> bool:
    """Tell whether only snapshots read a file."""
    return not file.is_live or bool(file.inode.flags & UNLINKED)


async def empty(core: Core, osds: Osds, osd: str, files: tuple[tuple[int, int, int], ...]) -> list[int]:
    """As `Osds.empty`, once the decision is durable. All epochs of this server's successor are larger than the order's."""
    epoch = core.leasing.new_epoch()
    await core.leasing.ordered(None)
    return await osds.empty(osd, files, epoch)


def rights_to_copy(core: Core, file: File, node: str, *, ahead: int = 0) -> Rights:
    """Return what a server on `node` shows to an OSD to read a file, with its layout version or one so far `ahead`."""
    now_s = int(core.directory.now())
    largest = msgspec.structs.replace(file.inode, size=past.largest_size(core.journal.store.kv, file.inode))
    capability = Capability(
        vo=core.vo,
        mrc=core.group,
        client=COPIER,
        node=node,
        ino=file.inode.ino,
        mode="r",
        epoch=0,
        layout_version=file.layout.version + ahead,
        quota_bytes=0,
        expires_at=now_s + RIGHTS_S,
        since=core.columns_since(largest, file.layout, now_s),
    )
    session = SessionToken(core.vo, core.group, COPIER, node, (now_s + RIGHTS_S) * 1000)
    return Rights(core.signer.capability(capability), core.signer.session(session))
