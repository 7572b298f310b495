"""Removes old backups from a repository, as `retention` decides."""

from __future__ import annotations

import msgspec

from xtreemos.errors import NotFound
from xtreemos.node.backup import catalog, core_catalog, retention
from xtreemos.node.backup.restic import Restic


class Pruned(msgspec.Struct, frozen=True):
    """The outcome for one volume, as ids of backups."""

    volume: str
    kept: list[str]
    removed: list[str]


def prune(restic: Restic, vo: str, volume: str, keep: retention.Keep, *, dry_run: bool = False) -> list[Pruned]:
    """Remove the outdated backups of a volume, or ("") of all and of the core node, and free their space. NotFound, ResticFailed."""
    snapshots = restic.snapshots()
    stored = catalog.of_vo(catalog.backups_in(snapshots), vo)
    if volume and volume not in stored:
        raise NotFound(f"the repository has no backup of volume {volume[:64]!r}", "`xos fs backups --from REPOSITORY` lists them")
    gone = {name: retention.outdated(stored[name], keep) for name in ([volume] if volume else sorted(stored))}
    if not dry_run:
        ids = [one for rows in gone.values() for row in rows for one in (row.manifest, row.files)]
        if not volume:
            ids += [row.id for row in core_catalog.outdated(core_catalog.backups_in(snapshots), keep) if row.vo == vo]
        restic.forget(ids + retention.leftovers(snapshots, [row for name in gone for row in stored[name]]))
    return [
        Pruned(name, [row.id for row in stored[name] if row not in rows], [row.id for row in rows]) for name, rows in gone.items()
    ]
