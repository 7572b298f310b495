"""What a restored store has to change about one file, given what the object servers have of it. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from xtreemos.xtreemfs.model import Layout
from xtreemos.xtreemfs.mrc.machine.history import Gap
from xtreemos.xtreemfs.mrc.machine.model import Inode
from xtreemos.xtreemfs.protocol.replicas import ColumnState

Columns = Sequence[ColumnState]


class Verdict(NamedTuple):
    """The default changes nothing."""

    outdated: tuple[str, ...] = ()
    """The object servers of the replicas that lack the newest data."""
    size: int = -1
    blocks: int = 0
    layout_version: int = 0
    is_lost: bool = False


def judge(inode: Inode, layout: Layout, replicas: Sequence[Columns], forgotten: Gap, *, had_writer: bool) -> Verdict:
    """Compare a file with the columns of each replica in its layout. `had_writer`: it may have changed without a new epoch.

    A replica with a column of unknown state is left to repair, unless another one was written since the backup.
    """

    def is_removed(columns: Columns) -> bool:
        absent = [one for one in columns if one.state == "absent"]
        return any(one.layout_version > layout.version for one in absent) or (len(absent) == len(columns) and inode.blocks > 0)

    def news(columns: Columns) -> tuple[int, int]:
        epoch, version = max(one.epoch for one in columns), max(one.layout_version for one in columns)
        return epoch if forgotten[0] < epoch <= forgotten[1] else 0, version if version > layout.version else 0

    left = {at: columns for at, columns in enumerate(replicas) if not is_removed(columns)}
    if not left:
        return Verdict(is_lost=True)
    known = {at: news(columns) for at, columns in left.items() if all(one.state != "unknown" for one in columns)}
    if not known:
        return Verdict()
    best = max(known, key=lambda at: (known[at], sum(one.length for one in left[at])))
    (epoch, version), columns = known[best], left[best]
    current = {at for at in left if known.get(at, (0, 0)) == known[best]}
    outdated = tuple(osd for at, replica in enumerate(layout.replicas) if at not in current for osd in replica.osds)
    size = layout.size_from_columns(tuple(one.length for one in columns))
    if epoch or (had_writer and size != inode.size):
        return Verdict(outdated, size, sum(one.blocks for one in columns), version)
    return Verdict(outdated, layout_version=version)
