"""Messages about the replicas of files and their replication factor. Wire shapes only."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from xtreemos.xtreemfs.protocol.messages import Message, Who

STRUCK_MAX = 1024  # files of one message


class Strike(Message, frozen=True, array_like=True):
    """`mrc.strike` -> for each file the `Grant` that it is written with from now on, or an errno.

    From the client that writes them: the copies on these OSDs lack something, or may. When it is answered nobody will be given them again. The last copy of a file
    is never struck out: look at the layout that comes back. EBUSY: a kernel reads that copy by itself on a node that is heard of. Write to it again, or ask again.
    """

    osds: tuple[str, ...]
    files: Annotated[tuple[tuple[int, int], ...], msgspec.Meta(max_length=STRUCK_MAX)]
    """Rows (inode, epoch of the WRITE lease)."""
    damaged: bool = False
    """They have answered EIO. The other copies are checked first, and healed from these if need be; that takes 3 s at most."""


class Relocate(Message, frozen=True, array_like=True):
    """`mrc.relocate` -> the `Grant` with a new layout: from the writer of an empty file, none of whose replicas takes bytes.

    ENOTEMPTY: the file has bytes, or is in a snapshot. ENOSPC: no other OSD can have it.
    """

    ino: int
    epoch: int


class SetCopies(Message, frozen=True, array_like=True):
    """`mrc.setcopies` -> None: how many copies new files of a volume get, and how far apart. For its owner and administrators."""

    who: Who
    name: str
    copies: int
    spread: Literal["owner", "site", "node", ""] = ""
    """"": as it was."""


class SetSiteReplicas(Message, frozen=True, array_like=True):
    """`mrc.setsitereplicas` -> None: whether each site that reads a volume gets a replica of its files. For the volume's owner and administrators."""

    who: Who
    name: str
    on: bool


class SetDisks(Message, frozen=True, array_like=True):
    """`mrc.setdisks` -> None: which machines may store the files of a volume, see `VolumePolicy.disks`. For its owner and administrators.

    When it is answered, new files obey it. Existing files and snapshots move in the background.
    """

    who: Who
    name: str
    disks: str


class Struck(Message, frozen=True, array_like=True):
    """`mrc.struck` -> map: OSD -> how many copies it has of files of this MRC that were struck out, 10,000 at most; those with none are left out."""


class Judged(Message, frozen=True, array_like=True):
    """`osd.judged` (MRC) -> None: no copy of this MRC's files on the OSD lacks what it had before this boot, unless it was struck out."""

    mrc: str
    boot: str
    since: int = 0
    """The OSD's store as the MRC knows it (`OsdRecord.since`), which may be a former one. 0: the MRC's version does not say."""


class OldBlocks(Message, frozen=True, array_like=True):
    """`osd.oldblocks` (MRC) -> rows (volume id, bytes): the disk space of overwritten blocks that are kept for snapshots."""


class ReplicationFactor(Message, frozen=True, array_like=True):
    """`mrc.wish` -> int: reads or sets the replication factor of a file, or of new files in a folder.

    Only the owner may set it. `copies` is the new factor; 0 selects the volume's factor, and -1 changes nothing.
    """

    who: Who
    ino: int
    copies: int = -1


DELETED_KEEP_S = 86_400
"""How long an OSD remembers deleted files; longer than any capability lives."""
SNAPSHOTS_STEP = 4096
PROOFS_MAX = 32


class AskProofs(Message, frozen=True, array_like=True):
    """`osd.proofs` (MRC) -> at most `PROOFS_MAX` signed capabilities of this MRC: the newest under which files were changed or deleted."""

    mrc: str


class AskRemoved(Message, frozen=True, array_like=True):
    """`osd.removed` (MRC) -> those of these rows (volume, number of a snapshot) that the OSD has seen removed, and refuses to read."""

    snapshots: Annotated[tuple[tuple[int, int], ...], msgspec.Meta(max_length=SNAPSHOTS_STEP)]


class AskColumn(Message, frozen=True, array_like=True):
    """`osd.column` (MRC) -> `ColumnState`."""

    ino: int
    column: int


class ColumnState(Message, frozen=True, array_like=True):
    """What an OSD has of a column. It is `unknown` if it cannot be opened, or may be on a missing disk."""

    state: Literal["there", "absent", "unknown"]
    length: Annotated[int, msgspec.Meta(ge=0)] = 0
    blocks: Annotated[int, msgspec.Meta(ge=0)] = 0
    epoch: int = 0
    """Of its last writer."""
    layout_version: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)] = 0
    """Capabilities of older layouts are refused."""
    is_deleted: bool = False
    """The column is absent because its file was deleted, which an OSD remembers for `DELETED_KEEP_S`."""
    unlinked_epoch: int = 0
    """Of the `Unlinked` that named the file; 0 if none has."""


class Unlinked(Message, frozen=True, array_like=True):
    """`osd.unlinked` (MRC) -> None: these files were deleted, 10,000 at most, but snapshots keep their columns. Durable when it returns."""

    inos: tuple[int, ...]
    proof: bytes
    """As in `OsdDelete`. Its epoch is recorded for each file."""
