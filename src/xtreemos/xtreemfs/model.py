"""Values of XtreemFS that every part of it shares: inode numbers, attributes, layouts, capabilities, records of the directory service.

Pure: no I/O, clock or randomness. What they mean together is told in xtreemfs/README.md and docs/protocols/files.md.
"""

from __future__ import annotations

import stat
from collections.abc import Iterator
from enum import IntEnum
from typing import Annotated, Literal

import msgspec

from xtreemos.errors import UsageError
from xtreemos.foundation import filescope
from xtreemos.foundation.values.attested_attributes import Attested

NUMBER_BITS = 40
"""An inode number is `volume id << 40 | number in the volume`: unique in the VO, and the FUSE node id, so no table maps them."""
VO_ROOT_INO = 1  # volume ids begin at 1, so this can be no file: the list of the VO's volumes
DEPTH_MAX = 256  # folders of a path
NAME_BYTES_MAX = 255
SYMLINK_BYTES_MAX = 4095
XATTR_NAME_BYTES_MAX = 255
XATTR_BYTES_MAX = 64 * 1024
LINKS_MAX = 1 << 20
FIRST_COOKIE = 16
"""A directory's names get the next cookies, one after the other. Smaller ones are the client's own ("." and "..")."""
MRC_RESERVE_BYTES = 256 << 20
"""With less free space on its disk, a metadata server adds nothing."""
MRC_GROWTH_BYTES = 3 * MRC_RESERVE_BYTES
"""Stays free beyond a metadata server's reserve, for new names and snapshots."""
MRC_GROWTH_PART = 32  # or 1/32 of the disk, whichever is smaller
FILE_BYTES_MAX = (1 << 63) - 1
OBJECT_BYTES = 4 << 20  # of a striped file: one request of 1 MiB touches one OSD, 4 of them fill an object
WIDTH_MAX = 64
COPIES_MAX = 4
READERS_MAX = 16
"""Sites that get a replica of one volume because they read it. A writer sends its bytes to all of them."""
CHECKPOINTS_PREFIX = filescope.CHECKPOINTS_PREFIX
COPIES_OF_NEW = 2
"""Copies of files in new homes and volumes whose maker does not say how many. It is a wish: files get the second one when a second machine gives space."""
SUM_BYTES = 16 * 1024  # bytes under one checksum
STORED_BYTES = 4096  # of a block of an encrypted file: one page, which a disk writes whole or not at all
PLAIN_BYTES = STORED_BYTES - 28  # what such a block holds beside its nonce and its tag
SIGNATURE_BYTES = 64  # before a signed record; not in `capability`, so that a mount does not load libsodium

NOBODY = 65534


def make_ino(volume: int, number: int) -> int:
    """Return the inode number of file `number` (>= 1; 1 is the root) of volume id `volume` (>= 1)."""
    return volume << NUMBER_BITS | number


def volume_of(ino: int) -> int:
    """Return the volume id in an inode number; 0 for the VO's own root."""
    return ino >> NUMBER_BITS


def blocks_in(size: int) -> int:
    """Return how many blocks an encrypted file of `size` bytes has."""
    return -(-size // PLAIN_BYTES)


def stored_length(size: int) -> int:
    """Return how long an encrypted file of `size` bytes is on its OSDs: whole blocks, and a trailer.

    The trailer has as many bytes as the last block holds, and their values mean nothing. So the size follows from the lengths of the
    columns, as for a plain file, although the last block is padded.
    """
    return min(FILE_BYTES_MAX, blocks_in(size) * STORED_BYTES + (size - 1) % PLAIN_BYTES + 1) if size else 0


def plain_length(stored: int) -> int:
    """Inverse of `stored_length`. A last block without a trailer does not count."""
    blocks, trailer = divmod(stored, STORED_BYTES)
    return (blocks - 1) * PLAIN_BYTES + min(trailer, PLAIN_BYTES) if blocks else 0


def place_of(folder: int, name: bytes) -> bytes:
    """Return what stands among the names of a `messages.Recall` when a directory was moved: where it is now. No name has a slash."""
    return b"/%x/%s" % (folder, name)


class Use(IntEnum):
    """How a program uses an inode. A working directory counts as open for reading."""

    NONE = 0
    READ_ONLY = 1
    """It is open for reading, by a user who may not change it."""
    READING = 2
    WRITING = 3


class Level(IntEnum):
    """What a client may do with an inode by itself, from the MRC's grant until it gives it back or its session expires."""

    NONE = 0
    READ = 1  # shared: answer reads, attributes and (of a directory) names from its cache
    WRITE = 2  # alone: also keep writes, sizes and times to itself for a while


class Attr(msgspec.Struct, frozen=True, array_like=True):
    """Attributes of one inode as the VO knows them. Times are nanoseconds since 1970; `uid`, `gid` are principals (see `Principal`)."""

    ino: int
    mode: int
    """Type and permission bits, as st_mode."""
    nlink: int
    uid: int
    gid: int
    size: int
    blocks: int
    """Bytes allocated / 512, as last told by the writer; 0 for what has no data."""
    rdev: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    btime_ns: int
    version: int
    """Grows with every change of this inode in the MRC, and never repeats: of two copies the one with the larger version is newer."""
    bare: bool = False
    """The inode certainly has no ACLs and no other extended attributes, so the client need not ask for them (`ls -l` does, for each file)."""
    written: tuple[int, ...] = ()
    """Of an encrypted file: ranges of blocks (first, end, first, end, ...) that were written, and so are no holes."""

    @property
    def is_dir(self) -> bool:
        """Whether it is a directory."""
        return stat.S_ISDIR(self.mode)

    @property
    def is_file(self) -> bool:
        """Whether it is a regular file, so has a layout."""
        return stat.S_ISREG(self.mode)


class Replica(msgspec.Struct, frozen=True, array_like=True):
    """One whole copy of a file: object k lies on `osds[k % len(osds)]`. No OSD has two copies."""

    osds: tuple[str, ...]
    complete: bool = True
    past: int = 0
    """It was made when there were snapshots: what those up to this number have of the file only older copies say."""


class Layout(msgspec.Struct, frozen=True, array_like=True):
    """Where the bytes of a file are. `version` grows when replicas change; an OSD refuses a client that has an older one.

    `replicas` are its current copies, all of the same width: each has all that was synced. Copies that lack something were struck out.

    A file of width 1 is one file on its OSD, byte for byte (so that a client of the same node can be given that very file).
    In a striped file an OSD packs its objects: object k of width w begins at `(k // w) * object_bytes` of the OSD's column.
    """

    version: int
    object_bytes: int
    replicas: tuple[Replica, ...]
    encrypted: bool = False
    """The columns hold encrypted blocks. Byte ranges are then those of the stored form, while sizes remain those that programs see."""

    def stored(self, size: int) -> int:
        """Return how long the stored form of a file of `size` bytes is."""
        return stored_length(size) if self.encrypted else size

    def plain(self, stored: int) -> int:
        """Inverse of `stored`."""
        return plain_length(stored) if self.encrypted else stored

    def room_range(self, offset: int, length: int) -> tuple[int, int]:
        """Return (first byte, bytes) of the stored form that a write of this range of the file may need."""
        at = offset // PLAIN_BYTES * STORED_BYTES if self.encrypted else offset
        return at, self.stored(offset + length) - at

    @property
    def osds(self) -> set[str]:
        """The object servers of all replicas."""
        return {osd for replica in self.replicas for osd in replica.osds}

    def pieces(self, offset: int, length: int, replica: int = 0) -> Iterator[Piece]:
        """Cut a byte range of the file into what goes to one OSD in one piece.

        Args:
            offset: first byte of the file, >= 0.
            length: bytes, >= 0; 0 gives nothing.
            replica: index into `replicas`.

        Returns:
            Pieces in file order, not empty, together exactly the range.
        """
        osds = self.replicas[replica].osds
        width = len(osds)
        if width == 1:
            if length:
                yield Piece(osds[0], 0, offset, offset, length)
            return
        end = offset + length
        while offset < end:
            index, inside = divmod(offset, self.object_bytes)
            take = min(end - offset, self.object_bytes - inside)
            column = index % width
            yield Piece(osds[column], column, offset, index // width * self.object_bytes + inside, take)
            offset += take

    def columns(self) -> list[tuple[str, ...]]:
        """Return on which OSDs each column is: one for each copy."""
        return list(zip(*(replica.osds for replica in self.replicas), strict=False))

    def column_bytes(self, size: int, column: int, replica: int = 0) -> int:
        """Return how long column `column` of a file of `size` bytes is (bytes on that OSD, holes included)."""
        return self._before(self.stored(size), column, replica)

    def _before(self, size: int, column: int, replica: int) -> int:
        """Return how many of the first `size` stored bytes a column has."""
        width = len(self.replicas[replica].osds)
        if width == 1:
            return size
        whole, rest = divmod(size, self.object_bytes)
        rounds, last = divmod(whole, width)
        own = rounds * self.object_bytes
        if column < last:
            return own + self.object_bytes
        return own + rest if column == last else own

    def shares(self, offset: int, length: int, replica: int = 0) -> dict[int, tuple[int, int]]:
        """Return what each column has of a byte range of the file: column -> (first byte there, bytes). However many objects, it is one range in each."""
        found = {}
        for column in range(len(self.replicas[replica].osds)):
            at, end = (self._before(size, column, replica) for size in (offset, offset + length))
            if at < end:
                found[column] = at, end - at
        return found

    def offset_of(self, column: int, at: int, width: int) -> int:
        """Return where in a file of `width` columns a byte of one of them lies."""
        rounds, inside = divmod(at, self.object_bytes)
        return (rounds * width + column) * self.object_bytes + inside

    def size_from_columns(self, columns: tuple[int, ...]) -> int:
        """Return the smallest file size that explains columns of these lengths (after a writer died without telling)."""
        ends = (self.offset_of(column, length - 1, len(columns)) + 1 for column, length in enumerate(columns) if length)
        return self.plain(max(ends, default=0))


class Piece(msgspec.Struct, frozen=True, array_like=True):
    """A part of a file that lies in one piece on one OSD."""

    osd: str
    column: int
    offset: int
    """In the file."""
    at: int
    """In the OSD's column."""
    length: int


class Capability(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What an MRC lets one client do with the data of one file; signed (see `xtreemfs.auth.capability`). OSDs need nothing else."""

    vo: str
    mrc: str
    """The node whose MRC signed it, which names the key."""
    client: str
    """The session that it was given to; void when that session's `SessionToken` has expired."""
    node: str
    """TLS peer that may show it; "" only where there is no TLS (Unix socket of the own node)."""
    ino: int
    mode: Literal["r", "w"]
    epoch: int
    """Grows with every WRITE lease of the file: an OSD that saw a larger one refuses this one's writes."""
    layout_version: int
    quota_bytes: int
    """The writer may not grow the file beyond this size, in its stored form, before it asks the MRC again."""
    expires_at: int
    """Seconds since 1970; hours away, for the session token is what expires soon."""
    since: tuple[int, ...] = ()
    """Of each column, a time before its first bytes (seconds since 1970): an OSD whose store is clearly younger and lacks it has lost it. Empty: not known."""
    snapshot: int = 0
    """Mode "w": the newest snapshot that has the file, for which old bytes are kept before they are changed. "r": the file is read as it was then. 0: none."""


class BlockCapability(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The same for files that its client will make asynchronously: a capability to write, good for its `ino` and the numbers after it, `count` in all."""

    first: Capability
    count: int

    @property
    def vo(self) -> str:
        """The VO."""
        return self.first.vo

    @property
    def mrc(self) -> str:
        """Whose key has signed."""
        return self.first.mrc


class SessionToken(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The MRC has heard of this client lately; signed. Each renewal (some seconds) brings a new one."""

    vo: str
    mrc: str
    client: str
    node: str
    expires_at_ms: int
    """Milliseconds since 1970: the lease's end on the MRC's clock."""


class Principal(msgspec.Struct, frozen=True, array_like=True):
    """The user or group that a number stands for in one VO: `kind` u(ser) or g(roup), `name` in the VO.

    Numbers of users and groups begin at FIRST_PRINCIPAL (a user's own group has the user's number); smaller ones are plain numbers
    as they came in on a mount by the volume's owner as its root (`xos fs mount --root`), shown as they are.
    """

    kind: Literal["u", "g"]
    number: int
    name: str


FIRST_PRINCIPAL = 1 << 30


class VolumePolicy(msgspec.Struct, frozen=True, kw_only=True):
    """What a volume's owner decided for new files."""

    width: int = 1
    object_bytes: int = OBJECT_BYTES
    placement: Literal["near", "spread"] = "near"
    """near: on the node of the client that makes the file, if it has an OSD with room."""
    nights: int = -1
    """For how many days nightly snapshots are kept; 0: none are made; -1: 7 for homes, none for others."""
    quota_bytes: int = 0  # 0: none
    quota_files: int = 0
    ahead: bool = False
    """Asynchronous changes: a client that holds a directory alone changes names in it before it tells the MRC (docs/protocols/leases.md)."""
    copies: int = 1
    """Wished for; a file has fewer while there are not so many OSDs."""
    spread: Literal["owner", "site", "node"] = "owner"
    """Where the further copies are if that can be: with other owners (and other sites), at other sites, or on any other node."""
    verify: bool = False
    """Mounts of release 0.3 check every read against checksums, as newer ones always do."""
    disks: str = ""
    """A query that every machine with bytes of the volume must match (`xtreemfs.directory.disk_rules`). "": the VO's default for homes, else any."""
    site_replicas: bool = False
    """Each site that reads the volume gets a replica of its files, see `VolumeRecord.readers`."""
    volatile: bool = False
    """The volume is removed when its owner stops renewing its lease (`mrc.volatile`)."""
    encrypt: bool = False
    """Mounts encrypt the contents of its files (`xtreemfs.auth.encryption`). This never changes."""

    def __post_init__(self) -> None:
        if not 1 <= self.width <= WIDTH_MAX:
            raise UsageError(f"a width of {self.width} is not between 1 and {WIDTH_MAX}")
        if self.object_bytes < SUM_BYTES or self.object_bytes % SUM_BYTES:
            raise UsageError(f"objects of {self.object_bytes} bytes are not whole checksum blocks of {SUM_BYTES}")
        if not 1 <= self.copies <= COPIES_MAX:
            raise UsageError(f"{self.copies} copies are not between 1 and {COPIES_MAX}")


class Share(msgspec.Struct, frozen=True, array_like=True):
    """A volume's VO agrees that members of another VO use the volume: to read it, or to write as well."""

    vo: str
    root_sha256: bytes
    """Of the other VO's root certificate, so that no other VO of that name is meant."""
    write: bool
    until: int
    """Seconds since 1970; 0: until it is taken back."""

    def is_over(self, now_s: float) -> bool:
        """Whether its time is over."""
        return 0 < self.until <= now_s


class SnapshotPlace(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot of a volume: its number, and the id of the volume as which it is shown."""

    number: int
    id: int


class Account(msgspec.Struct, frozen=True):
    """What a volume counts against its owner's quota over all volumes, as its MRC has last published it."""

    file_bytes: int = 0
    """The lengths of its files."""
    snapshot_bytes: int = 0
    """What only its snapshots hold, in one replica."""
    allowance: int = 1
    """The owner's quota less everything else that counts: the lengths of its files may add up to this. At least 1."""

    @property
    def charged_bytes(self) -> int:
        """All that counts."""
        return self.file_bytes + self.snapshot_bytes


class TopFolder(msgspec.Struct, frozen=True):
    """The permissions and the group with which the root of a volume is to be created."""

    mode: int
    group: str = ""


class Move(msgspec.Struct, frozen=True):
    """The latest move of a volume to the metadata server `mrc` of `site` ("": the core nodes)."""

    step: int
    """Grows by one when a move begins, and by one when it is finished or undone."""
    site: str
    mrc: str
    force: bool = False
    """The unsent changes, locks and open files of the `absent` nodes are given up."""
    failure: str = ""
    """Why it was undone."""
    absent: tuple[str, ...] = ()
    """The nodes whose expired sessions stood in its way when it was asked for. Those that are up open a session with the source."""

    @property
    def is_running(self) -> bool:
        """Whether it is neither finished nor undone."""
        return self.step % 2 == 1

    @property
    def given_up(self) -> tuple[str, ...]:
        """The nodes whose expired sessions it passes over. A node that falls silent after the request is not among them."""
        return self.absent if self.force and not self.failure else ()


class VolumeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """DIR: a volume, key `volume.NAME`. Its MRC writes it; a core node writes the first record of a site's volume."""

    name: str
    id: int
    mrc: str
    owner: str
    """User name in the VO."""
    kind: Literal["home", "shared"] = "shared"
    created_at: int = 0
    policy: VolumePolicy = VolumePolicy()
    removed: bool = False
    shares: tuple[Share, ...] = ()
    """At most one with each other VO."""
    snapshots: tuple[SnapshotPlace, ...] = ()
    """The oldest first."""
    snapshots_until: int = 0
    """The largest number that a snapshot of it ever had. Object servers delete what was kept for those up to here that are not in `snapshots`."""
    backed_up_at: int = 0
    """The time of the state in its newest complete backup (`xos fs backup`), seconds since 1970; 0: it has none."""
    account: Account | None = None
    """None while its owner has no quota over all volumes."""
    temporary: str = ""
    """The id of the temporary VO with which it is removed."""
    site: str = ""
    """The site whose heads store its metadata; "": the core nodes do."""
    pending: TopFolder | None = None
    """A core node has assigned the volume to a site, whose MRC has not created it yet."""
    readers: tuple[str, ...] = ()
    """The sites that have read it since `policy.site_replicas` was set."""
    private: bool = False
    """It was created although the VO's rules refuse its owner a volume, so the owner cannot open it to others (`mrc.automatic`)."""
    former_owners: tuple[str, ...] = ()
    """Its earlier owners, the latest last. Their backups of it count as its own."""
    move: Move | None = None
    """Only the directory changes this (`xtreemfs.directory.volume_moves`)."""

    @property
    def move_step(self) -> int:
        """`Move.step`; 0 if no move has ever begun."""
        return 0 if self.move is None else self.move.step

    @property
    def running_move(self) -> Move | None:
        """The move that is under way."""
        return self.move if self.move is not None and self.move.is_running and not self.removed else None

    @property
    def ids(self) -> frozenset[int]:
        """Its id and those of its snapshots."""
        return frozenset((self.id, *(place.id for place in self.snapshots)))

    @property
    def is_of_temporary_vo(self) -> bool:
        """Whether it is a temporary VO's own volume, and not that of a member's checkpoints."""
        return bool(self.temporary) and not self.name.startswith(CHECKPOINTS_PREFIX)

    def has(self, number: int) -> bool:
        """Whether this is the id of the volume, or of one of its snapshots."""
        return number == self.id or any(number == row.id for row in self.snapshots)

    def share_with(self, vo: str, now_s: float) -> Share | None:
        """Return the agreement with another VO that is in force, None if there is none."""
        return next((share for share in self.shares if share.vo == vo and not share.is_over(now_s)), None)


class Standby(msgspec.Struct, frozen=True, kw_only=True):
    """A server that has everything that the one of a `MrcRecord` has answered, and may take its place."""

    node: str
    address: str
    """host:port."""
    socket: str = ""
    """Unix socket for clients of the same node."""


class MrcRecord(msgspec.Struct, frozen=True, kw_only=True):
    """DIR: a metadata server, key `mrc.NODE`, or `sitemrc.NODE` on a head. `keys` are its raw Ed25519 public keys, the newest first: OSDs verify with these."""

    node: str
    """Where it runs: the node of the key, or another one that has taken its place."""
    address: str
    """host:port."""
    keys: tuple[bytes, ...]
    socket: str = ""
    """Unix socket for clients of the same node."""
    group: str = ""
    """The node of the key, if the server runs on another one."""
    term: int = 0
    """How often another node has taken the place of the last one. What a server of an earlier term writes is refused."""
    version: int = 0
    """Grows with each change that is made by compare-and-set."""
    standbys: tuple[Standby, ...] = ()
    site: str = ""
    """The site on whose heads it runs; "": on core nodes. See `xtreemfs.directory.site_authority`."""
    encrypts: bool = False
    """It knows `VolumePolicy.encrypt`. An earlier release would create an assigned volume without encryption."""

    @property
    def name(self) -> str:
        """The node of its key: by that volumes, capabilities and clients name it, wherever it runs."""
        return self.group or self.node


class Era(msgspec.Struct, frozen=True, array_like=True):
    """A metadata server began to write a log. Logs that have an era in common are the same up to where the next one begins in either."""

    term: int
    """As in `MrcRecord`."""
    began_ms: int
    """By its clock, since 1970."""
    first: int
    """Number of its first command."""


Untold = dict[int, Annotated[int, msgspec.Meta(ge=0)]]
"""Owner -> by how many bytes their files have grown of which the MRC has not heard yet: they count against quotas."""


class OsdRecord(msgspec.Struct, frozen=True, kw_only=True):
    """DIR: an object server, key `osd.NODE`, which it reports every `OSD_BEAT_S`. `heartbeat` names the fields that may be old in a large VO."""

    node: str
    address: str
    socket: str = ""
    total_bytes: int = 0
    free_bytes: int = 0
    state: Literal["online", "full", "locked", "failing", "away"] = "online"
    """away: its node's owner has ended it. The record stays, so that it is known where files are."""
    damaged_blocks: int = 0
    """Known from reads and scrubs; a scrub names them, and forgets those that were written anew."""
    keeps: bool = False
    """It keeps old bytes for snapshots."""
    beat_at: int = 0
    """Seconds since 1970; in a grid by the clock of the core node that was told."""
    boot: str = ""
    """Another one when its machine went down, or a sync failed: bytes that were not synced may be lost."""
    since: int = 0
    """When its store was made or lost a part, seconds since 1970: it may lack what was written before. 1: not known; 0: its version knows no `Capability.since`."""
    used_bytes: int = -1
    """What its files take, with their sums; others may use the same disks. -1: it does not say."""
    site: str = ""
    """Where its machine stands, and whose it is: replicas are kept apart by these. They are the `attested` values, or the owner's own word where none was given."""
    owner: str = ""
    leaving: bool = False
    """Its files move to others. `state` is `away` all the time, so that it gets no new ones."""
    relays: tuple[str, ...] = ()
    """Endpoints by which it is reached, if its node can only call out."""
    attested: Attested = Attested()
    """Site, owner and labels of its node, copied from the VO's registry and never from the OSD. Only these may decide where bytes are allowed."""
    core: bool = False
    """Its node is a core node, according to the VO's registry."""
    scrubbed_at: int = -1
    """When its last whole scrub ended, seconds since 1970. 0: none has; -1: its version does not say."""
    snapshot_bytes: int = -1
    """What the old blocks of overwritten files take, which only snapshots need. -1: its version does not say."""
    knows_heads: bool = False
    """It accepts the metadata servers of sites, each for its own volumes. Earlier versions accept none of them."""
    retracted: bool = False
    """It is away because its node gives no storage any more, so new files do not wait for it."""
    verdicts_since: int = 0
    """Since when it remembers `osd.judged`, seconds since 1970. A restarted container forgets that, and has the same `boot`."""

    def __post_init__(self) -> None:
        if not 0 <= self.free_bytes <= self.total_bytes <= OSD_BYTES_MAX or self.damaged_blocks < 0:
            raise ValueError(f"no object server has {self.free_bytes} of {self.total_bytes} bytes free and {self.damaged_blocks} blocks damaged")

    @property
    def has_room(self) -> bool:
        """Whether there is room for new files: some is left to those that grow, and to whatever else its disks are for."""
        return self.free_bytes >= _free_for_new_files(self.total_bytes)

    def state_at(self, now_s: float) -> str:
        """Return its state for people: "silent" if it was not heard of lately, "full" if it gets no new files. What an MRC goes by is `mrc.osd_selection`."""
        if (self.leaving or self.state != "away") and now_s - self.beat_at > OSD_SILENT_S:
            return "silent"
        if self.leaving:
            return "leaving"
        return "full" if self.state == "online" and not self.has_room else self.state


OSD_BYTES_MAX = 1 << 60
OSD_FREE_BYTES_MIN = 64 << 20  # an OSD with less gets no new files, nor one with less than a hundredth, or
OSD_FREE_BYTES_MAX = 1 << 30
OSD_RESERVE_BYTES = 64 << 20
OSD_RESERVE_PART = 100  # or 1/100 of the disk, whichever is smaller
DAMAGE_NOTE = "store.damaged"
"""A server that replaces its damaged store or table leaves the reason in this file of its folder, for `node.repairs`."""
OSD_BEAT_S = 10
SEED_BYTES = 32
"""The length of a metadata server's stored signing key."""
OSD_QUIET_S = 30
"""An OSD's record that says nothing new is written this seldom: each write goes into the VO's replicated log."""
OSD_SILENT_S = 60


def free_beside_mrc(total_bytes: int, free_bytes: int) -> int:
    """Return how much others may still write to a disk that a metadata server may use; negative if they have taken too much."""
    return free_bytes - MRC_RESERVE_BYTES - min(MRC_GROWTH_BYTES, total_bytes // MRC_GROWTH_PART)


def free_beside_servers(total_bytes: int, free_bytes: int) -> int:
    """As `free_beside_mrc`, but an object server on the same disk must also still accept new files."""
    return free_beside_mrc(total_bytes, free_bytes) - osd_reserve(total_bytes) - _free_for_new_files(total_bytes)


def osd_reserve(total_bytes: int) -> int:
    """Return how much of a disk an object server leaves unused."""
    return min(OSD_RESERVE_BYTES, total_bytes // OSD_RESERVE_PART)


def _free_for_new_files(total_bytes: int) -> int:
    return max(OSD_FREE_BYTES_MIN, min(total_bytes // 100, OSD_FREE_BYTES_MAX))
