"""Backs volumes up, one after the other, each from a snapshot that lasts as long as its backup."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Final

import msgspec

from xtreemos.errors import XosError
from xtreemos.foundation import formats
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.backup import access, catalog
from xtreemos.node.backup.access import Access
from xtreemos.node.backup.repository import Repository
from xtreemos.node.backup.restic import Restic
from xtreemos.xtreemfs.errors import VolumeUnknown
from xtreemos.xtreemfs.model import CHECKPOINTS_PREFIX
from xtreemos.xtreemfs.protocol_backup import Manifest

SNAPSHOT_PREFIX: Final = "xos-backup-"
ABANDONED_S: Final = 7 * 86_400
"""Another node's snapshot of this age was left by a run that did not end."""


class Saved(msgspec.Struct, frozen=True):
    """The outcome for one volume. It is safe in the repository unless there is an `error`."""

    volume: str
    error: str = ""
    backup: str = ""
    files: int = 0
    files_read: int = 0
    bytes: int = 0
    bytes_added: int = 0


def back_up(paths: NodePaths, vo: str, repository: Repository, volume: str, *, since: int | None = None) -> Iterator[Saved]:
    """Back up a volume, or ("") all but those of checkpoints. One that fails does not stop the others.

    `since` is for a scheduled run: volumes with a complete backup from that time on are left out, and a missing repository is an
    error, since its disk may not be mounted.

    Raises:
        XosError: nothing can be backed up.
    """
    restic = Restic(repository, paths.restic_cache)
    with access.opened(paths, vo) as mount:
        names: list[str] = mount.ask("backup.volumes")
        if volume and volume not in names:
            raise VolumeUnknown(f"there is no volume {volume[:64]!r}", "`xos fs volumes` lists them")
        stored = catalog.backups_in(restic.snapshots(create=since is None))
        fresh = {row.volume for row in stored if since is not None and row.vo == vo and row.complete and row.at >= since}
        for name in [volume] if volume else [name for name in names if not name.startswith(CHECKPOINTS_PREFIX)]:
            if name in fresh:
                continue
            try:
                yield _back_up_volume(mount, restic, vo, name)
            except XosError as error:
                yield Saved(name, error.line())


def _back_up_volume(mount: Access, restic: Restic, vo: str, volume: str) -> Saved:
    snapshot = f"{SNAPSHOT_PREFIX}{mount.node}"[:64]
    for name, made_at in mount.ask("backup.snapshots", name=volume).items():
        if name == snapshot or (name.startswith(SNAPSHOT_PREFIX) and made_at < time.time() - ABANDONED_S):
            mount.ask("backup.rmsnapshot", name=volume, snapshot=name)
    at = mount.ask("backup.snapshot", name=volume, snapshot=snapshot)
    try:
        manifest = msgspec.convert(mount.ask("backup.describe", name=volume), Manifest)
        folder = mount.work / "volumes" / volume  # the same path in each run: restic finds the previous backup by it
        with mount.shown_at(mount.top / volume / ".snapshots" / snapshot, folder / catalog.FILES):
            summary, unread = restic.back_up(folder, catalog.FILES, host=vo, tags=catalog.files_tags(volume))
    finally:  # fails if somebody has removed the snapshot meanwhile: then the backup does not count
        mount.ask("backup.rmsnapshot", name=volume, snapshot=snapshot)
    tags = catalog.manifest_tags(volume, summary.snapshot_id, at, complete=not unread)
    restic.put(catalog.manifest_name(volume), formats.to_json(manifest), host=vo, tags=tags)
    if not unread:
        mount.ask("backup.done", name=volume, at=at)
    read = summary.files_new + summary.files_changed
    return Saved(
        volume,
        error=f"its backup is incomplete: {unread}" if unread else "",
        backup=summary.snapshot_id[: catalog.ID_LETTERS],
        files=read + summary.files_unmodified,
        files_read=read,
        bytes=summary.total_bytes_processed,
        bytes_added=summary.data_added,
    )
