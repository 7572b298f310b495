"""The epochs that a store has skipped, and the commands that catch up with the object servers after a restore. Pure.

Each start skips the epochs between the last one that the store knows and a number that follows the clock. Nobody has been given these,
unless the store is an older copy: then they are the epochs of the work that it has forgotten. See `mrc.restore`.
"""

from __future__ import annotations

from typing import Final

import msgspec

from xtreemos.xtreemfs.auth import blocksets
from xtreemos.xtreemfs.model import blocks_in
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.machine.kv import Kv
from xtreemos.xtreemfs.mrc.machine.model import LOST, UNLINKED
from xtreemos.xtreemfs.mrc.machine.state import Change, State

GAPS_MAX: Final = 16
SKIPPED_MIN: Final = 1 << 16
"""Each start also skips this many epochs, because they run ahead of the clock after a volume has arrived or a store was repaired."""
Gap = tuple[int, int]
"""The epochs above the first number, up to the second."""


class History(msgspec.Struct, frozen=True, array_like=True):
    """The row `schema.HISTORY`."""

    gaps: tuple[Gap, ...] = ()
    """What the last starts have skipped, the newest last."""
    forgotten: Gap | None = None
    """These epochs were given after all, and not every file has been compared with its object servers since."""
    has_lost: bool = False
    """Files with the flag `LOST` may exist, so each start looks for them."""
    backup_ns: int = 0
    """The time of the last backup that this store comes from, if that backup has recorded it."""


def read(kv: Kv) -> History:
    """Return the history of a store; an empty one if it has no row, or a damaged one."""
    try:
        return msgspec.msgpack.decode(kv.get(schema.HISTORY) or b"\x90", type=History)
    except msgspec.MsgspecError:
        return History()


def skip(kv: Kv, last: int) -> None:
    """Raise `schema.EPOCH` to `last`, and record that this store has not given the epochs on the way, `last` included.

    No release gives an epoch without raising that row above it first, so the record is true whoever has run the store before.
    """
    unused, held = schema.unpack64(kv.get(schema.EPOCH) or bytes(8)), read(kv)
    kv.put(schema.EPOCH, schema.pack64(max(unused, last)))
    if not unused or last <= unused:  # a new store has forgotten nothing
        return
    gaps, first = held.gaps, unused - 1
    if gaps and unused <= gaps[-1][1]:  # no epoch was given since the last gap
        gaps, first = gaps[:-1], gaps[-1][0]
    held = msgspec.structs.replace(held, gaps=(*gaps, (first, last))[-GAPS_MAX:])
    kv.put(schema.HISTORY, msgspec.msgpack.encode(held))


def note_backup(kv: Kv, now_ns: int) -> None:
    """Record in the copy of a store that it has all changes up to this time."""
    kv.put(schema.HISTORY, msgspec.msgpack.encode(msgspec.structs.replace(read(kv), backup_ns=now_ns)))


def restored(state: State, c: do.Restored) -> None:
    """See `commands.Restored`."""
    held = read(state.kv)
    gaps = tuple(gap for gap in held.gaps if c.gap is None or gap != c.gap)
    both = [gap for gap in (held.forgotten, c.gap) if gap is not None]
    forgotten = None if c.gap is None else (min(low for low, _high in both), max(high for _low, high in both))
    state.kv.put(schema.HISTORY, msgspec.msgpack.encode(History(gaps, forgotten, c.has_lost, held.backup_ns)))


def catch_up(state: State, c: do.CatchUp) -> None:
    """See `commands.CatchUp`. ESTALE: the file is gone."""
    inode, cold = state.inode(c.ino), state.cold(c.ino)
    if cold.layout is not None and cold.layout.version < c.layout_version:
        layout = msgspec.structs.replace(cold.layout, version=c.layout_version)
        state.put_cold(c.ino, layout=layout, struck=cold.struck)
    inode.flags &= ~(LOST | UNLINKED)
    if c.is_lost:
        inode.flags |= LOST | UNLINKED if c.is_unlinked else LOST
    if c.size >= 0:
        state.charge(inode.volume, inode.uid, c.size - inode.size, 0, check=False)
        inode.size, inode.blocks = c.size, c.blocks
        inode.written = blocksets.removed(inode.written, blocks_in(c.size))
        inode.mtime_ns = inode.ctime_ns = inode.changed_at(c.now_ns)
        state.follow_promise(inode)
        state.forget_digests(c.ino)
        state.changes.append(Change("data", c.ino))
    state.put_inode(inode)
