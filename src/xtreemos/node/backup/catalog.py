"""Which backups a repository holds, by the tags of its snapshots. Pure.

A backup is two snapshots of restic: the files, and then the volume's manifest, whose tags name the first. The second one is the commit:
files without it are left by an interrupted run, and only make the next run faster. A third kind of snapshot notes the volumes that a
run has found removed.

A name can belong to several volumes in turn. So each backup has a lineage: the volume's owner and origin. The origin is the time and id
of the volume's creation, and passes to the volume into which a backup is recovered.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from xtreemos.errors import NotFound, UsageError
from xtreemos.node.backup.restic import Snapshot, Summary

FILES: Final = "files"
"""The top folder of a volume within its snapshot."""
REMOVED: Final = "removed"
"""The name of the empty file in a note of removed volumes."""
ID_LETTERS: Final = 8
ORIGIN: Final = re.compile(r"[0-9]{12}-[0-9]{1,12}")
_FORMER: Final = "former"
_INCOMPLETE: Final = "incomplete"


class Backup(msgspec.Struct, frozen=True, kw_only=True):
    """One backup of one volume."""

    id: str
    """Restic's short id of the snapshot with the files."""
    vo: str
    volume: str
    owner: str
    origin: str
    at: int
    """When the volume was in this state, in seconds since 1970."""
    complete: bool
    """False: some files could not be read, or were being written by a node that did not answer."""
    file_count: int
    bytes: int
    """The sum of the files' lengths."""
    files: str
    """Restic's id of the snapshot with the files."""
    manifest: str
    """Restic's id of the snapshot with the manifest."""

    @property
    def lineage(self) -> tuple[str, str]:
        """What tells its volume from others of the same name."""
        return self.owner, self.origin


def origin_of(created_at: int, volume_id: int) -> str:
    """Return the origin of a new volume. Origins sort by time."""
    return f"{created_at:012}-{volume_id}"


def manifest_name(volume: str) -> str:
    """Return the name of a manifest's file."""
    return f"{volume}.json"


def files_tags(volume: str) -> list[str]:
    """Return the tags of the snapshot with the files."""
    return [f"volume={volume}"]


def manifest_tags(volume: str, files: Summary, at: int, lineage: tuple[str, str], *, complete: bool) -> list[str]:
    """Return the tags of the snapshot with the manifest."""
    tags = [
        f"volume={volume}",
        f"files={files.snapshot_id[:ID_LETTERS]}",
        f"at={at}",
        f"owner={lineage[0]}",
        f"origin={lineage[1]}",
    ]
    tags += [f"count={files.files}", f"bytes={files.total_bytes_processed}"]
    return tags if complete else [*tags, _INCOMPLETE]


def former_tags(owners: Iterable[str]) -> list[str]:
    """Return the tags of a manifest that name the earlier owners of its volume."""
    return [f"{_FORMER}={owner}" for owner in sorted(set(owners))]


def removal_tags(volumes: Iterable[str]) -> list[str]:
    """Return the tags of a note that these volumes no longer exist."""
    return [f"{REMOVED}={name}" for name in sorted(volumes)]


def tags_of(snapshot: Snapshot) -> dict[str, str]:
    """Return a snapshot's tags as names and values."""
    return dict(tag.partition("=")[::2] for tag in snapshot.tags or ())


def _by_time(snapshots: Iterable[Snapshot]) -> list[tuple[Snapshot, dict[str, str]]]:
    return [(row, tags_of(row)) for row in sorted(snapshots, key=lambda row: row.time)]


def backups_in(snapshots: Sequence[Snapshot]) -> list[Backup]:
    """Return the backups of which both snapshots exist, the oldest first. Other snapshots are ignored."""
    rows = _by_time(snapshots)
    present = {(row.hostname, tags.get("volume"), row.id[:ID_LETTERS]): row.id for row, tags in rows if "files" not in tags}
    owners = _latest_owners(rows)
    return [
        Backup(
            id=tags["files"],
            vo=row.hostname,
            volume=tags["volume"],
            owner=owners[row.id],
            origin=tags.get("origin", ""),
            at=int(tags["at"]),
            complete=_INCOMPLETE not in tags,
            file_count=_number(tags.get("count", "")),
            bytes=_number(tags.get("bytes", "")),
            files=files,
            manifest=row.id,
        )
        for row, tags in rows
        if tags.get("volume") and tags.get("at", "").isdecimal()
        if (files := present.get((row.hostname, tags["volume"], tags.get("files", ""))))
    ]


def _latest_owners(rows: Sequence[tuple[Snapshot, dict[str, str]]]) -> dict[str, str]:
    """Return, by id of a snapshot, the owner that its volume has had last. So a change of owner begins no new lineage."""
    heirs: dict[tuple[str, ...], str] = {}
    owners = {}
    for row, tags in reversed(rows):
        volume, owner = (row.hostname, tags.get("volume", ""), tags.get("origin", "")), tags.get("owner", "")
        owners[row.id] = heirs.setdefault((*volume, owner), owner)
        for tag in row.tags or ():
            if tag.startswith(f"{_FORMER}="):
                heirs.setdefault((*volume, tag.partition("=")[2]), owners[row.id])
    return owners


def _number(text: str) -> int:
    return int(text) if text.isdecimal() else 0


def parents_in(snapshots: Sequence[Snapshot], vo: str) -> dict[str, str]:
    """Return volume -> id of its newest snapshot of files, with or without a manifest."""
    rows = _by_time(row for row in snapshots if row.hostname == vo)
    return {tags["volume"]: row.id for row, tags in rows if "volume" in tags and "files" not in tags}


def removed_in(snapshots: Sequence[Snapshot], vo: str) -> set[str]:
    """Return the volumes that a run has found removed, and that were not backed up since."""
    removed: set[str] = set()
    for row, tags in _by_time(row for row in snapshots if row.hostname == vo):
        removed.discard(tags.get("volume", ""))
        removed.update(tag.partition("=")[2] for tag in row.tags or () if tag.startswith(f"{REMOVED}="))
    return removed


def of_vo(backups: Sequence[Backup], vo: str) -> dict[str, list[Backup]]:
    """Return volume -> its backups in one VO. NotFound: there are none."""
    found: dict[str, list[Backup]] = {}
    for row in backups:
        if row.vo == vo:
            found.setdefault(row.volume, []).append(row)
    if not found:
        others = ", ".join(sorted({row.vo for row in backups}))
        raise NotFound(f"the repository has no backups of VO {vo}", f"it has those of {others}: see --of" if others else "")
    return found


def choose(backups: Iterable[Backup], volume: str, wanted: str = "") -> Backup:
    """Return the backup of a volume with the id `wanted`, or else its newest complete one.

    Raises:
        NotFound: there is no such backup.
        UsageError: an earlier volume had the same name. The newest backup may be that of an empty replacement.
    """
    own = [row for row in backups if row.volume == volume]
    if wanted:
        own = [row for row in own if row.id == wanted]
    if not own:
        which = f"backup {wanted[:64]!r}" if wanted else "backup"
        raise NotFound(f"the repository has no {which} of volume {volume[:64]!r}", "`xos fs backups --from REPOSITORY` lists them")
    if wanted:
        return own[-1]
    latest = _best([row for row in own if row.lineage == own[-1].lineage])
    if earlier := [row for row in own if row.origin < latest.origin or row.owner != latest.owner]:
        former = _best([row for row in earlier if row.lineage == earlier[-1].lineage])
        raise UsageError(
            f"the repository has backups of more than one volume named {volume}",
            f"recover it by name, with --backup {former.id} for the earlier volume ({former.file_count} files, owner {former.owner}) "
            f"or --backup {latest.id} for the later one ({latest.file_count} files, owner {latest.owner})",
        )
    if not latest.complete:
        raise NotFound(f"all backups of volume {volume} are incomplete", f"the newest is taken with --backup {latest.id}")
    return latest


def _best(backups: Sequence[Backup]) -> Backup:
    return next((row for row in reversed(backups) if row.complete), backups[-1])
