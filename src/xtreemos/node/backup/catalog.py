"""Which backups a repository holds, by the tags of its snapshots. Pure.

A backup is two snapshots of restic: the files, and then the volume's manifest, whose tags name the first. The second one is the commit:
files without it are left by an interrupted run, and only make the next run faster.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from xtreemos.errors import NotFound
from xtreemos.node.backup.restic import Snapshot

FILES: Final = "files"
"""The top folder of a volume within its snapshot."""
ID_LETTERS: Final = 8
_INCOMPLETE: Final = "incomplete"


class Backup(msgspec.Struct, frozen=True):
    """One backup of one volume."""

    id: str
    """Restic's short id of the snapshot with the files."""
    vo: str
    volume: str
    at: int
    """When the volume was in this state, in seconds since 1970."""
    complete: bool
    """False: some files could not be read."""
    manifest: str
    """Restic's id of the snapshot with the manifest."""


def manifest_name(volume: str) -> str:
    """Return the name of a manifest's file. `restic forget` groups by paths, so each volume has its own."""
    return f"{volume}.json"


def files_tags(volume: str) -> list[str]:
    """Return the tags of the snapshot with the files."""
    return [f"volume={volume}"]


def manifest_tags(volume: str, files_id: str, at: int, *, complete: bool) -> list[str]:
    """Return the tags of the snapshot with the manifest."""
    return [f"volume={volume}", f"files={files_id[:ID_LETTERS]}", f"at={at}", *([] if complete else [_INCOMPLETE])]


def backups_in(snapshots: Sequence[Snapshot]) -> list[Backup]:
    """Return the backups of which both snapshots exist, the oldest first. Other snapshots are ignored."""
    present = {row.id[:ID_LETTERS] for row in snapshots}
    found = []
    for row in sorted(snapshots, key=lambda row: row.time):
        tags = dict(tag.partition("=")[::2] for tag in row.tags or ())
        if tags.get("files") in present and tags.get("volume") and tags.get("at", "").isdecimal():
            found.append(Backup(tags["files"], row.hostname, tags["volume"], int(tags["at"]), _INCOMPLETE not in tags, row.id))
    return found


def of_vo(backups: Sequence[Backup], vo: str) -> list[Backup]:
    """Return the backups of one VO. NotFound: there are none."""
    found = [row for row in backups if row.vo == vo]
    if not found:
        others = ", ".join(sorted({row.vo for row in backups}))
        raise NotFound(f"the repository has no backups of VO {vo}", f"it has those of {others}: see --of" if others else "")
    return found


def choose(backups: Iterable[Backup], volume: str, wanted: str = "") -> Backup:
    """Return the backup of a volume with the id `wanted`, or else its newest complete one. NotFound."""
    own = [row for row in backups if row.volume == volume]
    fitting = [row for row in own if (row.id == wanted if wanted else row.complete)]
    if fitting:
        return fitting[-1]
    if own and not wanted:
        raise NotFound(f"all backups of volume {volume} are incomplete", f"the newest is taken with --backup {own[-1].id}")
    which = f"backup {wanted[:64]!r}" if wanted else "backup"
    raise NotFound(f"the repository has no {which} of volume {volume[:64]!r}", "`xos fs backups --from REPOSITORY` lists them")
