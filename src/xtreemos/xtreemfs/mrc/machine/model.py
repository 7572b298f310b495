"""Values of the MRC's state: an inode, a name, a volume, who acts, what is counted. And the bounds of all of it.

Pure. `Inode` alone is mutable: the machine works on a fresh copy out of the store and puts it back whole, so nobody shares one.
"""

from __future__ import annotations

import errno
import stat
from typing import Final, Literal

import msgspec

from xtreemos.foundation import filescope
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.filetimes import after
from xtreemos.xtreemfs.model import NUMBER_BITS, Attr, Layout, Replica, Untold, VolumePolicy, VolumeRecord

VOLUME_ID_MAX: Final = (1 << 23) - 1  # so that inode numbers stay below 2^63: signed numbers are all some programs have
ROOT_NUMBER: Final = 1
DIRECTORY_BYTES: Final = 4096
XATTRS_BYTES_MAX: Final = 1 << 20  # names and values of one inode together
LIST_BYTES_MAX: Final = 64 * 1024  # names of one inode as listxattr gives them: the kernel takes no more
PURGE_KEYS: Final = 512  # keys deleted by one purge command: a removed volume never holds up others for long
CLIENT_BYTES: Final = 32  # of a session id
VOLUME_NAME: Final = filescope.VOLUME_NAME
HOME_PREFIX: Final = filescope.HOME_PREFIX

LINKABLE: Final = 1  # flag of an inode made by O_TMPFILE: link may give it its first name
HAS_XATTRS: Final = 2  # flag: rows under the inode's xattr prefix may exist
LOST: Final = 4  # flag: the file's data was deleted, moved or lost with its disks after the backup from which this store was restored
UNLINKED: Final = 8  # flag beside LOST: this version cannot be read, as after a deletion, but the layout names columns for snapshots
WISH_SHIFT: Final = 8  # from here on: how many copies are wished for, of a file or of all that is made in a folder; 0: as many as its volume says
WISH: Final = 7 << WISH_SHIFT
TYPE_SHIFT: Final = 12

READ, WRITE, SEARCH = 4, 2, 1
"""What is asked of a permission check, as in `access(2)`."""


class Inode(msgspec.Struct, array_like=True):
    """One inode as it is stored (hot part; layout and symlink target lie apart). Fields as in `Attr`, times in nanoseconds."""

    ino: int
    mode: int
    nlink: int
    uid: int
    gid: int
    size: int
    blocks: int
    rdev: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    btime_ns: int
    version: int
    """Number of the last command that changed it."""
    flags: int = 0
    parent: int = 0
    """Of a directory: the one that holds its name (its own number for a volume's root). Others may have many names and know none."""
    entries: int = 0
    """Of a directory: how many names it holds."""
    cookie: int = 0
    """Of a directory: the largest cookie it ever gave; cookies are never used again."""
    acl: bytes = b""
    """Access ACL in the xattr's own format, "" if the mode bits say all."""
    default_acl: bytes = b""
    written: tuple[int, ...] = ()
    recent: tuple[int, int] | None = None
    """Of an encrypted file: (block, command). From that block on, `written` is durable only when the OSDs have synced that command."""

    @property
    def is_dir(self) -> bool:
        """Whether it is a directory."""
        return stat.S_ISDIR(self.mode)

    @property
    def is_file(self) -> bool:
        """Whether it is a regular file."""
        return stat.S_ISREG(self.mode)

    @property
    def lacks_data(self) -> bool:
        """Whether a restore has left nothing where its layout says, not even for snapshots."""
        return self.flags & (LOST | UNLINKED) == LOST

    @property
    def wish(self) -> int:
        """How many copies are wished for; 0: as many as its volume says."""
        return (self.flags & WISH) >> WISH_SHIFT

    @property
    def volume(self) -> int:
        """Id of its volume."""
        return self.ino >> NUMBER_BITS

    def changed_at(self, now_ns: int) -> int:
        """Return the time of a change: after the last one, for clients look at the clock before they wait for others. Unless that one's clock was wrong."""
        return after(self.ctime_ns, now_ns)

    def attr(self) -> Attr:
        """Return what others may see of it."""
        return Attr(
            self.ino, self.mode, self.nlink, self.uid, self.gid, self.size, self.blocks, self.rdev,
            self.atime_ns, self.mtime_ns, self.ctime_ns, self.btime_ns, self.version,
            bare=not (self.flags & HAS_XATTRS or self.acl or self.default_acl), written=self.written,
        )  # fmt: skip


class Name(msgspec.Struct, frozen=True, array_like=True):
    """A directory entry: whose name it is, of which type (`mode >> 12`), and its place in listings."""

    ino: int
    type: int
    cookie: int


class Cred(msgspec.Struct, frozen=True, array_like=True):
    """Who acts, in principals (or plain ids on a mount as root). `root`: holds the powers of uid 0 in this volume.

    `reader`: changes nothing, whatever mode bits, ACLs and owners say.
    """

    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    root: bool = False
    reader: bool = False

    def in_group(self, gid: int) -> bool:
        """Whether `gid` is one of its groups."""
        return gid == self.gid or gid in self.groups


class Transit(msgspec.Struct, frozen=True, array_like=True):
    """What a volume's row remembers of a move, until the volume is served again."""

    step: int
    """`Move.step` while the move runs."""
    is_complete: bool = False
    """This store has all rows of the volume."""
    awaited: tuple[str, ...] = ()
    """The sessions that have yet to bring their open files and locks."""
    synced: tuple[tuple[str, str, int], ...] = ()
    """As `commands.Synced.rows`, for this volume alone."""


class Volume(msgspec.Struct, frozen=True, array_like=True):
    """A volume of this MRC. `state`: new (DIR was not told yet), live, gone (its tree is being deleted).

    During a move: sealed (it may be the target's by now), arriving (it may still be the source's), left (its rows are being dropped).
    """

    record: VolumeRecord
    state: Literal["new", "live", "gone", "sealed", "arriving", "left"]
    quota_bytes: int = 0
    quota_files: int = 0
    transit: Transit | None = None
    key: bytes = b""
    """Of an encrypted volume. It is in no record, and leaves this server only for its standbys and for the target of a move."""

    @property
    def is_own(self) -> bool:
        """Whether it exists, and this server certainly answers for it and for its objects."""
        return self.state in ("new", "live")


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    """A volume as it was at one moment. Those of a volume have growing numbers; an older one reads through the newer ones (see `past`)."""

    number: int
    """About when it was made, seconds since 1970. Object servers keep old bytes under it, so no volume uses a number twice, also if this store is put back from a copy."""
    id: int
    """It is shown as a volume with this id."""
    name: str
    made_ns: int
    largest: int
    """Inode number that was given last: what has a larger one came later."""
    bytes: int
    files: int
    """What the volume had."""
    nightly: bool = False
    going: bool = False
    """It was removed, and some of its rows are still here."""


class Usage(msgspec.Struct, frozen=True, array_like=True):
    """What a volume or one owner in it has: sum of file sizes in bytes, number of inodes. Also used for limits (0: none)."""

    bytes: int = 0
    files: int = 0

    def grown(self, untold: Untold, owner: int | None) -> Usage:
        """Add what a client has not told yet of an owner's files, or of all (None)."""
        return Usage(self.bytes + (sum(untold.values()) if owner is None else untold.get(owner, 0)), self.files)


class Cold(msgspec.Struct, frozen=True, array_like=True):
    """What is read only when a file is opened or a symlink followed."""

    layout: Layout | None = None
    link: bytes = b""
    struck: tuple[str, ...] = ()
    """OSDs with a copy that was struck out; more of it is in the table `STRUCK`."""


class Struck(msgspec.Struct, frozen=True, array_like=True):
    """A copy that lacks something, or may: it had all of layout `version`, and has `width` columns."""

    version: int
    width: int
    replica: Replica | None = None
    """What it was in that layout; None if an older version struck it out."""
    digests: tuple[bytes, ...] = ()
    """Of the columns of the current replicas, while nobody has written the file since: with these the copy lacks nothing."""


class Writer(msgspec.Struct, frozen=True, array_like=True):
    """Somebody may write a file with `epoch`. `through`: level of passthrough, by which writes go past the lease."""

    epoch: int
    through: int = 0
    provisional: int = 0
    """A size that was recorded before the bytes were at the OSDs; 0: none."""


class Synced(msgspec.Struct, frozen=True, array_like=True):
    """What commands up to number `seq` have told is on an OSD's disk, if it still has this boot."""

    boot: str
    seq: int


class Promise(msgspec.Struct, frozen=True, array_like=True):
    """A file may be made `reach` bytes long by its writers; `rest` of that was not used when it was counted for `owner`. Bytes."""

    reach: int
    owner: int
    rest: int


class Absence(msgspec.Struct, frozen=True, array_like=True):
    """What a restarted server has to know of an expired session. Servers of release 0.3 drop it, and then grant the client less."""

    since_s: int
    """When the session expired, in seconds since 1970."""
    seq: int
    """The first command of the server that noted this. Only its successor trusts `contested`: earlier releases do not maintain it."""
    has_open: bool
    """The client may have unlinked files open."""
    contested: tuple[int, ...] | None
    """Inodes in which its locks went to others. None: none of its locks is believed."""
    kept: tuple[tuple[int, Literal["p", "b"], int, int, int, bool], ...] = ()
    """Rows of (inode, kind, owner, first byte, last byte, write) that are believed although their inode is contested."""


class Session(msgspec.Struct, frozen=True, array_like=True):
    """A client that was heard of: its node ("" on a server without TLS) and when it came, seconds since 1970."""

    client: str
    node: str
    opened_at: int
    life: int = 0
    """Number of the command that opened it (0: by an older server). A session that is opened anew has another one."""
    doubted: bool = False
    """The store was repaired since: what its client remembers of names and attributes may be otherwise now."""
    lapsed: bool = False
    """It has expired: others may have had since what its client says it has."""
    first_life: int = 0
    """The answers of all lives from this one on are kept. 0: only those of `life`."""
    absence: Absence | None = None
    follows_moves: bool = False
    """Its client follows a volume to another server. Servers of release 0.3 drop this and `boot`."""
    boot: str = ""
    """See `messages.OpenSession.boot`."""


class Reply(msgspec.Struct, frozen=True, array_like=True):
    """What a change answered that may be sent again: attributes as they were then, in the order of its result."""

    attrs: tuple[Attr, ...]


def new_volume_record(*, name: str, number: int, mrc: str, owner: str, kind: str, now_s: int, policy: VolumePolicy) -> VolumeRecord:
    """Return the DIR record of a new volume; raises FsError(EINVAL) for an id out of range."""
    if not 1 <= number <= VOLUME_ID_MAX:
        raise FsError(errno.EINVAL, f"volume id {number} is not between 1 and {VOLUME_ID_MAX}")
    shape: Literal["home", "shared"] = "home" if kind == "home" else "shared"
    return VolumeRecord(name=name, id=number, mrc=mrc, owner=owner, kind=shape, created_at=now_s, policy=policy)
