"""What a metadata server does next about a volume that moves. Pure.

The decision depends only on the volume's row in the store and on its record in the directory, so it is the same after a crash or a
failover. The view of the directory may be old: only a step beyond the row's own counts as an outcome.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from xtreemos.xtreemfs.model import VolumeRecord
from xtreemos.xtreemfs.mrc.machine.model import Session, Transit, Volume

Action = Literal["send", "undo", "finish", "keep", "open", "leave", "drop"]
"""
| action | meaning |
|---|---|
| send | Copy the volume to the target, and seal it. |
| undo, finish | Ask the directory for that step. |
| keep | The directory has decided for this server. |
| open | Wait for the mounts with open files or locks, then serve. |
| leave | The directory has decided for another server. |
| drop | Delete the rows, but no objects. |
"""


def next_action(row: Volume, told: VolumeRecord | None, mrc: str) -> Action | None:
    """Return what the server `mrc` has to do; None: nothing for now. `told`: the directory's record under the volume's name."""
    if row.state == "left":
        return "drop"
    if row.state in ("arriving", "sealed"):
        assert row.transit is not None, "a volume is arriving or sealed for one move"
        return None if told is None else _in_transit(row, row.transit, told, mrc)
    if row.state != "live":
        return None
    if told is not None and told.id == row.record.id and told.mrc != mrc and told.move_step > row.record.move_step:
        return "leave"  # this store was restored from a copy
    if row.transit is not None:
        return "open"
    return "send" if told is not None and told.id == row.record.id and told.mrc == mrc and told.running_move else None


def _in_transit(row: Volume, transit: Transit, told: VolumeRecord, mrc: str) -> Action | None:
    if told.id != row.record.id:
        return "leave" if told.created_at > row.record.created_at else None
    if told.removed or told.move_step > transit.step:
        return "keep" if told.mrc == mrc and transit.is_complete else "leave"
    if row.state == "sealed":
        return "undo"  # the task that sealed it has ended without an outcome
    return "finish" if transit.is_complete else None


def may_know(row: Session, record: VolumeRecord) -> bool:
    """Tell whether a session may have used a volume: it had not expired yet when the volume was created."""
    return not row.lapsed or row.absence is None or row.absence.since_s >= record.created_at


def without_dead(sessions: Sequence[Session]) -> list[Session]:
    """Leave out the expired sessions whose node has restarted and opened another one, as after a power cut.

    Another session alone proves nothing: a node can have several mounts, and one of them may be frozen. Nor does an unknown boot.
    """
    newest = {row.node: row.boot for row in sorted(sessions, key=lambda row: row.life)}
    return [row for row in sessions if not row.lapsed or not row.boot or newest[row.node] in ("", row.boot)]
