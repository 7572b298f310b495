"""What the files of a metadata server lack, judged placement by placement. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from dataclasses import dataclass, field

from xtreemos.xtreemfs.model import Layout
from xtreemos.xtreemfs.mrc import osd_selection
from xtreemos.xtreemfs.mrc.machine.placements import Placement
from xtreemos.xtreemfs.mrc.repair.wanted import Fleet, is_alone, lack_of


def _lacks_room(layout: Layout, fleet: Fleet, shunned: Container[str]) -> bool:
    """Tell whether too few allowed machines have room for one more replica."""
    targets = osd_selection.candidates(fleet.permitted(), {*fleet.silent, *fleet.lost, *fleet.remote, *layout.osds})
    return sum(record.node not in shunned for record in targets) < len(layout.replicas[0].osds)


def trouble_of(layout: Layout, wish: int, fleet: Fleet) -> str:
    """Return the worst thing about the replicas of a file, in words for people; "" if nothing is wrong."""
    readable = sum(all(map(fleet.is_heard, replica.osds)) for replica in layout.replicas)
    if not readable:
        return "no replica is reachable"
    if any(osd in fleet.barred for replica in layout.replicas for osd in replica.osds):
        return "a replica is outside the disks of its volume"
    if (lack := lack_of(layout, wish, fleet)) is not None and lack.more and not lack.sites and _lacks_room(layout, fleet, ()):
        width = len(layout.replicas[0].osds)
        return (
            "another replica needs "
            + ("one more allowed machine" if width == 1 else f"{width} more allowed machines")
            + " with room"
        )
    wish = min(wish, fleet.copies_max(len(layout.replicas[0].osds)))
    return f"{readable} of {wish} replicas are reachable" if readable < wish else ""


@dataclass(slots=True)
class Survey:
    """Numbers of files, and the placements that repair can work on."""

    work: list[tuple[int, Placement]] = field(default_factory=list)
    """Rows (`Lack.left`, placement)."""
    files: int = 0
    lacking: int = 0
    """Files that need a replica made or removed."""
    one_left: int = 0
    stuck: int = 0
    """Files that need a replica for which no allowed object server has room."""
    alone: int = 0
    short: int = 0
    """Files with fewer reachable replicas than they should have, but at least one."""
    unreachable: int = 0
    outside: int = 0
    """Files with a replica on a machine that their volume does not allow."""
    removed_bytes: int = 0
    """Disk space of all replicas of the files that only snapshots have."""
    at: Counter[str] = field(default_factory=Counter)
    """Object server -> the files with a replica there."""

    def note(self, placement: Placement, wish: int, fleet: Fleet, shunned: Container[str], lost: int = 0) -> None:
        """Count the files of a placement. `fleet` is that of their volume; `lost` of them have no data since a restore, and lack nothing."""
        layout, count, held = placement.layout, placement.files - lost, placement.osds
        width = len(layout.replicas[0].osds)
        readable = sum(all(map(fleet.is_heard, replica.osds)) for replica in layout.replicas)
        self.files += placement.files
        if count <= 0:
            return
        self.removed_bytes += placement.removed_bytes * len(layout.replicas)
        self.at.update(dict.fromkeys(held, count))
        self.unreachable += count * (not readable)
        self.short += count * (0 < readable < min(wish, fleet.copies_max(width)))
        self.outside += count * any(osd in fleet.barred for osd in held)
        self.alone += count * is_alone(layout, wish, fleet)
        if (lack := lack_of(layout, wish, fleet)) is None:
            return
        self.lacking += count
        self.one_left += count * (lack.left <= 1)
        if lack.more and not lack.sites and _lacks_room(layout, fleet, shunned):
            self.stuck += count
        else:
            self.work.append((lack.left, placement))
