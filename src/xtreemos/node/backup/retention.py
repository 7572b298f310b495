"""Which backups are kept when old ones are removed. Pure.

`restic forget` cannot decide that: it does not know that a backup is a pair of snapshots, that it may be incomplete, or that a name may
have belonged to several volumes.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol, TypeVar

from xtreemos.node.backup import catalog
from xtreemos.node.backup.catalog import Backup
from xtreemos.node.backup.restic import Snapshot

LEFTOVER_S: Final = 7 * 86_400
"""Half a backup was left by an interrupted run if the volume has a backup that is so much newer."""
_PERIODS: Final = ("%Y-%m-%d", "%G-%V", "%Y-%m")


class _Dated(Protocol):
    @property
    def at(self) -> int: ...


_Row = TypeVar("_Row", bound=_Dated)


class Keep(NamedTuple):
    """Of so many of the last days, weeks and months that have a backup, the newest backup is kept."""

    daily: int = 0
    weekly: int = 0
    monthly: int = 0


def outdated(backups: Sequence[Backup], keep: Keep) -> list[Backup]:
    """Return those of one volume's backups, given the oldest first, that are not kept.

    The rule applies to each lineage, and there once to the complete backups and once to all. So no incomplete backup, and no backup
    of a later volume of the same name, takes the place of a complete one.
    """
    kept: set[Backup] = set()
    for lineage in {row.lineage for row in backups}:
        own = [row for row in backups if row.lineage == lineage]
        kept |= kept_of(own, keep) | kept_of([row for row in own if row.complete], keep)
    return [row for row in backups if row not in kept]


def kept_of(backups: Sequence[_Row], keep: Keep) -> set[_Row]:
    """Return the backups that the rule keeps, of a series that is given the oldest first."""
    kept = set(backups[-1:])
    for count, period in zip(keep, _PERIODS, strict=True):
        newest = {time.strftime(period, time.localtime(row.at)): row for row in backups}
        kept.update(newest[name] for name in sorted(newest, reverse=True)[:count])
    return kept


def leftovers(snapshots: Sequence[Snapshot], backups: Sequence[Backup]) -> list[str]:
    """Return the ids of snapshots that belong to no backup, and not to a run that is under way.

    `backups` are all backups of some volumes; snapshots of other volumes and of other programs are left alone.
    """
    used = {one for row in backups for one in (row.files, row.manifest)}
    newest = {(row.vo, row.volume): row.at for row in backups if row.complete}
    return [
        row.id
        for row in snapshots
        if row.id not in used
        and row.time.timestamp() < newest.get((row.hostname, catalog.tags_of(row).get("volume", "")), 0) - LEFTOVER_S
    ]
