"""Backs volumes up, one after the other, each from a snapshot that lasts as long as its backup."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from xtreemos.errors import TryLater, XosError
from xtreemos.foundation.filescope import is_checkpoints_of
from xtreemos.foundation.util import formats
from xtreemos.node.backup import catalog, failures, staging
from xtreemos.node.backup.access import Access
from xtreemos.node.backup.restic import Restic, ResticFailed, Snapshot, TimeIsUp
from xtreemos.xtreemfs.errors import VolumeUnknown
from xtreemos.xtreemfs.protocol.backup import LiveVolume, Manifest
from xtreemos.xtreemfs.protocol.snapshots import SnapshotRow
from xtreemos.xtreemfs.snapshots import BACKUP_PREFIX

ABANDONED_S: Final = 7 * 86_400
"""Another node's snapshot of this age was left by a run that did not end."""
FIRST_TURN_S: Final = 900.0
"""A volume that takes longer while others have not had their turn is interrupted, and backed up after them."""


class Saved(msgspec.Struct, frozen=True):
    """The outcome for one volume. It is safe in the repository unless there is an `error`."""

    volume: str
    error: str = ""
    backup: str = ""
    files: int = 0
    files_read: int = 0
    bytes: int = 0
    bytes_added: int = 0


class Saving:
    """One run. `limit_s` is the longest time that the files of one volume may take. Raises ResticFailed."""

    def __init__(self, mount: Access, restic: Restic, limit_s: float) -> None:
        self._mount, self._restic, self._limit_s, self._vo = mount, restic, limit_s, mount.vo
        self._snapshots: Sequence[Snapshot] = restic.snapshots()
        self._parents = catalog.parents_in(self._snapshots, self._vo)

    def run(self, volume: str, *, since: int | None = None) -> Iterator[Saved]:
        """Back up a volume, or ("") all but those of checkpoints. One that fails does not stop the others.

        The volume whose last backup is the oldest comes first. Those with a complete backup from `since` on are left out.

        Raises:
            XosError: nothing can be backed up.
        """
        live = self._mount.volumes()
        if volume:
            require_volume(self._mount, volume)
        stored = [row for row in catalog.backups_in(self._snapshots) if row.vo == self._vo]
        if removed := {row.volume for row in stored} - live.keys() - catalog.removed_in(self._snapshots, self._vo):
            self._restic.put(catalog.REMOVED, b"\n", host=self._vo, tags=catalog.removal_tags(removed))
        last = {row.volume: row.at for row in stored if row.complete}
        chosen = [row for row in live.values() if (row.name == volume if volume else not is_checkpoints_of(row.owner, row.name))]
        due = [row for row in chosen if since is None or last.get(row.name, 0) < max(since, row.created_at)]
        yield from self._in_turns(sorted(due, key=lambda row: (last.get(row.name, 0), row.name)))

    def _in_turns(self, volumes: Sequence[LiveVolume]) -> Iterator[Saved]:
        waiting = deque((row, True) for row in volumes)
        while waiting:
            volume, is_first_turn = waiting.popleft()
            is_short = is_first_turn and bool(waiting) and waiting[0][1] and self._limit_s > FIRST_TURN_S
            trouble = ""
            try:
                outcome = self._back_up(volume, FIRST_TURN_S if is_short else self._limit_s)
            except Exception as error:  # noqa: BLE001  # it is reported as this volume's outcome
                if is_short and isinstance(error, TimeIsUp):
                    waiting.append((volume, False))
                    continue
                outcome = Saved(volume.name, failures.line_of(error))
                trouble = self._trouble() if waiting and isinstance(error, ResticFailed) else ""
            yield outcome
            if trouble:  # else each further volume would wait for a dead server in turn
                yield from (Saved(row.name, f"it was not tried: {trouble}") for row, _is_first_turn in waiting)
                return

    def _trouble(self) -> str:
        """Return why the repository cannot be opened; "" if it can."""
        try:
            self._restic.probe()
        except XosError as error:
            return error.line()
        return ""

    def _back_up(self, volume: LiveVolume, limit_s: float) -> Saved:
        mount, name = self._mount, volume.name
        made = self._make_snapshot(name)
        try:
            manifest = msgspec.convert(mount.ask("backup.describe", name=name), Manifest)
            shown, folder = mount.top / name / ".snapshots" / made.name, mount.work / "volumes" / name
            with staging.opened(shown) as top:
                if staging.is_half_filled(top):
                    raise TryLater("its recovery is unfinished", "repeat `xos fs recover`, or remove the volume")
                without = [f"{catalog.FILES}/{staging.STAGING}"] if staging.is_begun(top) else []
                origin = staging.origin_of(top, catalog.origin_of(volume.created_at, volume.id))
            with mount.shown_at(shown, folder / catalog.FILES):
                tags, parent = catalog.files_tags(name), self._parents.get(name, "")
                summary, unread = self._restic.back_up(
                    folder, catalog.FILES, host=self._vo, tags=tags, parent=parent, limit_s=limit_s, without=without
                )
        finally:
            has_lasted = mount.ask("backup.snapshots", name=name).get(made.name) == made.made_ns
            if has_lasted:
                mount.ask("backup.rmsnapshot", name=name, snapshot=made.name)
        if not has_lasted:  # newer versions of restic skip vanished files in silence
            raise TryLater(f"its snapshot {made.name} was removed during the backup", "repeat the command")
        flaws = [failures.listed(unread, mount.log_of("backup", name))] if unread else []
        flaws += [f"nodes that do not answer were writing {made.unheard} of its files"] if made.unheard else []
        at = made.made_ns // 10**9
        tags = catalog.manifest_tags(name, summary, at, (volume.owner, origin), complete=not flaws)
        tags += catalog.former_tags(volume.former_owners)
        self._restic.put(catalog.manifest_name(name), formats.to_json(manifest, manifest.stored_format), host=self._vo, tags=tags)
        if not flaws:
            mount.ask("backup.done", name=name, at=at)
        return Saved(
            name,
            error=f"its backup is incomplete: {'; '.join(flaws)}" if flaws else "",
            backup=summary.snapshot_id[: catalog.ID_LETTERS],
            files=summary.files,
            files_read=summary.files_new + summary.files_changed,
            bytes=summary.total_bytes_processed,
            bytes_added=summary.data_added,
        )

    def _make_snapshot(self, volume: str) -> SnapshotRow:
        own = f"{BACKUP_PREFIX}{self._mount.node}"[:64]
        for name, made_ns in self._mount.ask("backup.snapshots", name=volume).items():
            if name == own or (name.startswith(BACKUP_PREFIX) and made_ns / 10**9 < time.time() - ABANDONED_S):
                self._mount.ask("backup.rmsnapshot", name=volume, snapshot=name)
        return msgspec.convert(self._mount.ask("backup.snapshot", name=volume, snapshot=own), SnapshotRow)


def require_volume(mount: Access, volume: str) -> None:
    """Raise VolumeUnknown unless the VO has a volume of this name."""
    if volume not in mount.volumes():
        raise VolumeUnknown(f"there is no volume {volume[:64]!r}", "`xos fs volumes` lists them")
