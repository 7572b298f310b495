"""Messages about the health of files. Wire shapes only."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from xtreemos.xtreemfs.model import OSD_BEAT_S, OSD_QUIET_S
from xtreemos.xtreemfs.protocol.messages import Message, Who
from xtreemos.xtreemfs.protocol.repair import NAMED_MAX

REASONS_MAX: Final = 5
LATE_S: Final = OSD_QUIET_S + OSD_BEAT_S + 5
"""An object server whose record is overdue counts as unreachable for health, before anything else gives it up."""


class AskHealth(Message, frozen=True, array_like=True):
    """`mrc.health` -> `Health`. Every node may ask for the counts. `paths` are given to an administrator for all volumes, and to another member for the member's own."""

    who: Who
    paths: bool = False
    inos: Annotated[tuple[int, ...], msgspec.Meta(max_length=NAMED_MAX)] = ()
    """Files whose paths are wanted in `Health.named`, whatever their state; shown as `paths` are, and to root of a core node."""


class FileCounts(msgspec.Struct, frozen=True, kw_only=True):
    """Numbers of files, including removed files that a snapshot has."""

    all: int = 0
    unreachable: int = 0
    """No replica is on a machine that is up."""
    short: int = 0
    """Fewer replicas are reachable than the file should have and the allowed machines could hold."""
    damaged: int = 0
    """A replica has blocks that fail their checksums, or is on a disk that is missing."""
    outside: int = 0
    """A replica is on a machine that the volume's `--disks` excludes."""
    stuck: int = 0
    """No allowed machine has room for a replica that is needed."""
    failing: int = 0
    """Repair was tried several times and has failed."""
    partial: int = 0
    """A replica lacks the file as one of its snapshots shows it."""
    lost: int = 0
    """The data was deleted, moved or lost with its disks after the backup from which the metadata was restored. A removed snapshot counts as one file."""


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """The answer of one metadata server."""

    files: FileCounts = FileCounts()
    removed_bytes: int = 0
    """Disk space of all replicas of removed files that only snapshots have."""
    reasons: tuple[str, ...] = ()
    """Why repairs fail, REASONS_MAX at most."""
    paths: tuple[tuple[str, str], ...] = ()
    """Rows (VOLUME/FOLDER/NAME, what is wrong with the file), `repair.NAMED_MAX` at most."""
    lack_of_room: str = ""
    """Why the server's own disk is too full for snapshots, if it is."""
    named: tuple[tuple[int, str], ...] = ()
    """Rows (inode, VOLUME/FOLDER/NAME) for `AskHealth.inos`."""
    answered: tuple[str, ...] = ()
    """Object servers that have just answered the restarted server. Their records may be from before an outage of the directory."""
