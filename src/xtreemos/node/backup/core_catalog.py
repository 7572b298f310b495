"""Which backups of a core node a repository holds, and which of them are kept. Pure.

Such a backup is one snapshot of restic. Its host is the VO whose schedule has made it, although it has all VOs of the node.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from xtreemos.errors import NotFound, UsageError
from xtreemos.node.backup import catalog, retention
from xtreemos.node.backup.restic import Snapshot

TOP: Final = "core"
"""The top folder within the snapshot. It corresponds to /var/lib/xtreemos."""
MANIFEST: Final = "core.json"
ROOT_KEY: Final = "root-key"
"""The tag of a backup that contains a VO's root key."""
RECENT_S: Final = 7 * 86_400
"""No backup is removed until another one is so much newer. The newest backup of a day may be that of a node that was restored
from the wrong one."""


class Manifest(msgspec.Struct, frozen=True):
    """The contents of a backup, as the file `MANIFEST` in it lists them."""

    copied_at: int
    """When the copy was complete. It knows no file that is younger."""
    days: dict[str, str]
    """For each VO of which the node is the core node, the name of its folder of streams in `node/backups/VO`."""
    files: dict[str, str]
    """The SHA-256 of every other file, by its path."""


class CoreBackup(msgspec.Struct, frozen=True, kw_only=True):
    """One backup of a core node."""

    id: str
    vo: str
    node: str
    founded_at: int
    """When the node was made, which tells it from another node of the same name."""
    release: str
    at: int
    has_root_key: bool = False


def tags(node: str, founded_at: float, release: str, at: int) -> list[str]:
    """Return the tags of the snapshot."""
    return [f"core={node}", f"founded={int(founded_at)}", f"release={release}", f"at={at}"]


def growth_tags(node: str, founded_at: float, at: int) -> list[str]:
    """Return the tags of the snapshot which says that a node has become one of three core nodes."""
    return [f"grown={node}", f"founded={int(founded_at)}", f"at={at}"]


def refuse_outgrown(snapshots: Sequence[Snapshot], backup: CoreBackup) -> None:
    """Raise UsageError if the grid has grown since a backup: the restored node would be a second authority with valid keys."""
    for row in snapshots:
        own = catalog.tags_of(row)
        is_of_node = (own.get("grown"), own.get("founded")) == (backup.node, str(backup.founded_at))
        if is_of_node and own.get("at", "").isdecimal() and int(own["at"]) >= backup.at:
            raise UsageError(
                f"node {backup.node} has become one of three core nodes since backup {backup.id}",
                f"replace it with `xos join --core`; only if all three are lost, run `restic forget {row.id[: catalog.ID_LETTERS]}` first",
            )


def backups_in(snapshots: Sequence[Snapshot]) -> list[CoreBackup]:
    """Return the backups of core nodes, the oldest first."""
    found = [
        CoreBackup(
            id=row.id[: catalog.ID_LETTERS],
            vo=row.hostname,
            node=own["core"],
            founded_at=int(own["founded"]),
            release=own.get("release", ""),
            at=int(own["at"]),
            has_root_key=ROOT_KEY in own,
        )
        for row in sorted(snapshots, key=lambda row: row.time)
        if (own := catalog.tags_of(row)).get("core") and own.get("founded", "").isdecimal() and own.get("at", "").isdecimal()
    ]
    return sorted(found, key=lambda row: row.at)


def choose(backups: Sequence[CoreBackup], wanted: str = "") -> CoreBackup:
    """Return the backup with the id `wanted`, or else the newest one.

    Raises:
        NotFound: there is no such backup.
        UsageError: the backups are of several nodes. The newest may be that of an empty grid that was founded after the loss.
    """
    listing = "`xos core backups --from REPOSITORY` lists them"
    if not backups:
        raise NotFound("the repository has no backup of a core node", "see `xos core restore --help` for what remains")
    own = [row for row in backups if wanted in ("", row.id)]
    if not own:
        raise NotFound(f"the repository has no backup {wanted[:64]!r} of a core node", listing)
    if len({(row.node, row.founded_at) for row in own}) > 1:
        raise UsageError("the repository has backups of more than one core node", f"choose one with --backup ID; {listing}")
    return own[-1]


def outdated(backups: Sequence[CoreBackup], keep: retention.Keep) -> list[CoreBackup]:
    """Return the backups that are not kept. The rule applies to each node by itself."""
    gone = []
    for node in {(row.node, row.founded_at) for row in backups}:
        own = [row for row in backups if (row.node, row.founded_at) == node]
        kept = retention.kept_of(own, keep)
        gone += [row for row in own if row not in kept and row.at < own[-1].at - RECENT_S]
    return gone
