"""What a restored store has to change about one file, given what the object servers have of it. Pure."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import NamedTuple

from xtreemos.xtreemfs.model import Layout
from xtreemos.xtreemfs.mrc.machine.history import Gap
from xtreemos.xtreemfs.mrc.machine.model import UNLINKED, Inode
from xtreemos.xtreemfs.protocol.replicas import DELETED_KEEP_S, ColumnState

Columns = Sequence[ColumnState]


class Verdict(NamedTuple):
    """The default changes nothing."""

    outdated: tuple[str, ...] = ()
    """The object servers of the replicas that lack the newest data."""
    size: int = -1
    blocks: int = 0
    layout_version: int = 0
    is_lost: bool = False
    is_unlinked: bool = False
    """Of a lost file: its columns have stayed for snapshots."""


def _news(columns: Columns, layout: Layout, forgotten: Gap) -> tuple[int, int]:
    """Return the epoch and the layout version of a replica; each is 0 unless it is newer than the backup."""
    epoch, version = max(one.epoch for one in columns), max(one.layout_version for one in columns)
    return epoch if forgotten[0] < epoch <= forgotten[1] else 0, version if version > layout.version else 0


def judge(
    inode: Inode,
    layout: Layout,
    replicas: Sequence[Columns],
    forgotten: Gap,
    *,
    had_writer: bool,
    wiped: Container[str] = (),
    has_equal_replica: bool = False,
    backup_ns: int = 0,
    now_ns: int = 0,
) -> Verdict:
    """Compare a file with the columns of each replica in its layout.

    A replica with a column of unknown state is left to repair, unless another one was written since the backup.

    Args:
        inode: as in the backup.
        layout: as in the backup.
        replicas: the answers of the object servers.
        forgotten: the epochs that were given after the backup.
        had_writer: the file may have changed without a new epoch, and its recorded size may be outdated.
        wiped: the object servers whose disks were replaced since the file was created.
        has_equal_replica: a struck-out replica is proven to lack nothing, so repair will reinstate it.
        backup_ns: the backup is not older than this.
        now_ns: the current time.
    """
    # A file with a writer may have had data although its inode says 0 blocks, and its deletion is not remembered for ever.
    is_deletion_forgotten = now_ns - max(inode.ctime_ns, backup_ns) > DELETED_KEEP_S * 10**9
    had_data = inode.blocks > 0 or (had_writer and (inode.size > 0 or is_deletion_forgotten))

    def is_removed(columns: Columns) -> bool:
        absent = [one for one in columns if one.state == "absent"]
        return any(one.is_deleted or one.layout_version > layout.version for one in absent) or (
            had_data and len(absent) == len(columns)
        )

    def known_of(osd: str, column: int, found: ColumnState) -> ColumnState:
        may_have_had_bytes = had_writer or layout.column_bytes(inode.size, column)
        is_gone = osd in wiped and found == ColumnState("absent", layout_version=found.layout_version) and may_have_had_bytes
        return ColumnState("unknown") if is_gone else found

    told = replicas
    replicas = [
        [known_of(osd, column, found) for column, (osd, found) in enumerate(zip(replica.osds, columns, strict=True))]
        for replica, columns in zip(layout.replicas, told, strict=True)
    ]
    left = {at: columns for at, columns in enumerate(replicas) if not is_removed(columns)}
    is_nowhere = all(one.state == "absent" for at in left for one in told[at])
    if not left or (is_nowhere and any(one.is_deleted for columns in told for one in columns)):
        return Verdict(is_lost=True)
    known = {at: _news(found, layout, forgotten) for at, found in left.items() if all(one.state != "unknown" for one in found)}
    # One object server's word is enough: the others may have been down, and nothing is destroyed because of it.
    is_unlinked = any(forgotten[0] < one.unlinked_epoch <= forgotten[1] for columns in told for one in columns)
    is_unlinked |= bool(inode.flags & UNLINKED)
    if not known and is_nowhere and (len(left) < len(replicas) or not has_equal_replica):
        return Verdict(is_lost=True)
    verdict = Verdict(is_lost=is_unlinked, is_unlinked=is_unlinked)
    if not known:
        return verdict
    best = max(known, key=lambda at: (known[at], sum(one.length for one in left[at])))
    (epoch, version), columns = known[best], left[best]
    current = {at for at in left if known.get(at, (0, 0)) == known[best]}
    outdated = tuple(osd for at, replica in enumerate(layout.replicas) if at not in current for osd in replica.osds)
    # An unlinked file catches up, too: its snapshots are read and repaired through its layout.
    verdict = verdict._replace(outdated=outdated, layout_version=version)
    size = layout.size_from_columns(tuple(one.length for one in columns))
    if epoch or (had_writer and size != inode.size):
        return verdict._replace(size=size, blocks=sum(one.blocks for one in columns))
    return verdict
