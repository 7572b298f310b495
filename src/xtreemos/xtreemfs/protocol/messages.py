"""The basic messages between client, MRC and OSD: parameters and results of methods, as MessagePack arrays. Wire shapes only.

They travel as calls of `fabric.rpc` (TLS between nodes, a root-only Unix socket on the same node). The method `mrc.lookup` takes
the struct `Lookup`, whose docstring names the result. A refusal is an ERROR frame whose `code` is the errno's name ("ENOENT"), see
`xtreemfs/errors.py`.

Every file system method begins with `who`: an actor number that `mrc.act` gave for a user's ticket on this connection, and, for an
actor that is root of the volume, the plain ids to act as.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from xtreemos.xtreemfs.model import FILE_BYTES_MAX, WIDTH_MAX, Attr, Layout, Untold, Use


class Message(msgspec.Struct, frozen=True, array_like=True):
    """Base of all messages: arrays, so fields may be added at the end with defaults."""


class Who(Message, frozen=True, array_like=True):
    """On whose behalf a request is made. `uid`, `gid`, `groups` count only if the actor is root of the volume; else the MRC looks them up."""

    actor: int
    uid: int = -1
    gid: int = -1
    groups: tuple[int, ...] = ()


# ---------------------------------------------------------------------------------------------------- sessions and leases


class Once(Message, frozen=True, array_like=True):
    """Stands beside the message of a change (see `calls`), which can then be sent again after its answer was lost, and takes effect once.

    Numbers of one session grow by one; all below `below` were answered or given up, so their answers need not be kept any longer.
    """

    life: int
    """`Welcome.life` of the session when it was sent first."""
    number: int
    below: int


class OpenSession(Message, frozen=True, array_like=True):
    """`mrc.session`, a call that stays open: results come as EVENTs (`Welcome`, then `Recall`s), ERROR ends the session.

    `held` is what a client still has after the connection (or the MRC) went away: within the lease it goes on as if nothing happened.
    A session id belongs to the node that opened it first. A second connection of a session ends the first.
    """

    client: str  # 128 random bits, hex; made by the client once and used by no other process, but the one that takes over its mount (`anew`)
    held: tuple[Held, ...] = ()
    locks: tuple[LockRow, ...] = ()
    dead: tuple[str, ...] = ()  # earlier sessions of this node whose process is certain to have ended: closed at once, not after their lease
    anew: bool = False  # another process opened it, which was killed: its leases are taken as from an expired one; locks and pins named here stay
    sent_ms: int = 0  # on a clock that all processes of the client's machine share: what arrives behind a later one is refused
    executed: tuple[int, ...] = ()  # files that programs run from there, as if told by `mrc.executing`
    life: int = 0  # `Welcome.life` of the last time that it was opened, as far as the client has heard; after a restart of the MRC only claims under the right one are believed
    since: bool = False  # the client takes capabilities with `since`; older ones refuse what they do not know
    copies: bool = False  # it writes to all copies of a file; older ones know the first only, and the others are struck out when they write
    moves: tuple[tuple[int, int], ...] | None = None  # (id, `Move.step`) of the volumes that have moved here: their open files and locks are among those above. None: the client cannot follow a volume
    boot: str = ""  # the same for all mounts of a machine until it restarts
    encrypts: bool = False  # it knows `Layout.encrypted`; other clients are refused the files of an encrypted volume (ENOKEY)


class Held(Message, frozen=True, array_like=True, gc=False):
    """One inode that a client has something of. `pin`: open there, so it must live on although its last name is gone."""

    ino: int
    level: int
    epoch: int  # of a right to write. With READ: 1 + the version of the layout that it reads by, or 0; if there is a newer one the lease is recalled
    pin: bool
    through: int = 0  # level of passthrough: the kernel reads or writes the OSD's file itself
    shared: int = 0  # level without a lease: each read and write goes to the OSDs


CLAIMS_PIECE = 2_048


class Claims(Message, frozen=True, array_like=True):
    """`mrc.claims` -> None: a piece of `OpenSession.held`, sent before it on the same connection. `first`: earlier pieces are void."""

    held: Annotated[tuple[Held, ...], msgspec.Meta(max_length=CLAIMS_PIECE)]
    first: bool


class Lost(Message, frozen=True, array_like=True, tag="lost"):
    """A piece of `Welcome.lost`, sent before it. Only a client that has sent `mrc.claims` gets these."""

    inos: Annotated[tuple[int, ...], msgspec.Meta(max_length=CLAIMS_PIECE)]


class Welcome(Message, frozen=True, array_like=True, tag="welcome"):
    """The session stands. `lease_ms`: it ends so long after the *sending* of the last renewal that was answered."""

    lease_ms: int
    lost: tuple[int, ...] = ()  # inodes of `held` that were given to others meanwhile: unwritten data of these is void (EIO), unless it is replayed
    lost_locks: tuple[LockRow, ...] = ()  # others have them now: their owners must not go on as if they had them (EIO)
    life: int = 0
    """Goes into `Once`: another one means that the session has expired in between."""
    seq: int = 0  # of its last change; a client that knows of a later one (`Attr.version`) speaks to a store that was restored from a copy
    takes_written: bool = False  # it understands `written`, `provisional` and `updates` in `async_metadata.py`
    replays: bool = False  # it understands `Acquire.resumes` and `mrc.replay`


class Recall(Message, frozen=True, array_like=True, tag="recall"):
    """Give back: after it the client has at most `level` of `ino`, and of a directory nothing about `names`.

    Answer by `mrc.release` with this `seq`, after everything unwritten is on the OSDs, sizes told, and the kernel's copies gone.
    Among `names`, `.` stands for the directory's own attributes. `/FOLDER/NAME` takes nothing back: it tells the holders of a directory that was
    renamed where it is (FOLDER: inode number in hexadecimal). Answer it like any other.
    """

    seq: int
    ino: int
    level: int
    names: tuple[bytes, ...] = ()


class Release(Message, frozen=True, array_like=True):
    """`mrc.release` -> None. Answers a recall, or gives back freely (`seq` 0). `update`: the writer's last word on size and times.

    If `update` has an old epoch the answer is ESTALE, and the lease is given back all the same.
    """

    ino: int
    level: int
    seq: int = 0
    update: Update | None = None
    pin: bool = False
    through: int = 0
    """Level of passthrough that goes on (or begins: with `seq` 0 and the level that is held)."""
    unsure: bool = False
    """Writes were given up and may still arrive at the OSDs: the file must be fenced."""
    void: bool = False
    """The file is removed, and not all that was written was told."""


RELEASES_MAX = 256  # of one message


class Releases(Message, frozen=True, array_like=True):
    """`mrc.releases` -> [int...], for each in its order 0, or the errno that `mrc.release` would have had; all of them are done."""

    releases: Annotated[tuple[Release, ...], msgspec.Meta(max_length=RELEASES_MAX)]


class Update(Message, frozen=True, array_like=True):
    """`mrc.update` -> Attr; also in a Release. What the holder of a WRITE lease changed by itself; -1 means unchanged. Refused (ESTALE) under an older epoch.

    With epoch 0 the holder of a READ lease, if nobody else has one, says when the file was read last (`atime_ns` alone).
    """

    ino: int
    epoch: int
    size: int = -1
    blocks: int = -1  # of 512 bytes, in all columns together; always sent with a size, for programs like `tar --sparse` take a file without blocks for zeros
    mtime_ns: int = -1
    ctime_ns: int = -1
    atime_ns: int = -1
    mode: int = -1  # only to clear set-user-id and set-group-id bits after a write
    done: bool = False
    """No program here writes it now: space that was promised beyond its size is given back, and the capability is not used beyond it."""
    written: tuple[int, ...] | None = None
    """The new `Attr.written`. Add a block when all replicas have it; remove it here before it is cut off or punched there."""


UPDATES_MAX = 256
"""Of one message: each is a record of the log, and all are executed in one step."""


class Updates(Message, frozen=True, array_like=True):
    """`mrc.updates` -> [int...], for each in its order 0, or the errno that `mrc.update` would have had; the others are done all the same."""

    updates: Annotated[tuple[Update, ...], msgspec.Meta(max_length=UPDATES_MAX)]


class Renew(Message, frozen=True, array_like=True):
    """`mrc.renew` -> Renewed."""

    client: str


class Renewed(Message, frozen=True, array_like=True):
    """A fresh session token for the OSDs, and the MRC's clock, by which the client makes the times of files (0: from an older server)."""

    token: bytes
    now_ns: int = 0


class Act(Message, frozen=True, array_like=True):
    """`mrc.act` -> Acting. `ticket`: a user's signed permission for this node; empty for the rights of nobody."""

    ticket: bytes
    root_of: int = 0
    """Volume id: act as its root (refused unless the user owns it or administers the VO)."""


class Acting(Message, frozen=True, array_like=True):
    """The actor number, good on this connection until `expires_at` (seconds since 1970)."""

    actor: int
    uid: int
    gid: int
    groups: tuple[int, ...]
    expires_at: int


class Bye(Message, frozen=True, array_like=True):
    """`mrc.bye` -> None: the client ends its session; everything was given back."""

    client: str


class Forget(Message, frozen=True, array_like=True):
    """`mrc.forget` -> None: gives back READ leases of many inodes that fell out of the client's cache.

    It answers no recall, and leaves alone what is pinned or held at WRITE.
    """

    inos: tuple[int, ...]


class Executing(Message, frozen=True, array_like=True):
    """`mrc.executing` -> None: a program runs here from this file, so no other client may open it for writing; `over`: none does any more."""

    who: Who
    ino: int
    over: bool = False


# ---------------------------------------------------------------------------------------------------------------- names


class Grant(Message, frozen=True, array_like=True):
    """An inode and what the client now holds of it."""

    attr: Attr
    level: int = 0
    epoch: int = 0  # of a WRITE lease, else 0
    capability: bytes = b""
    layout: Layout | None = None
    link: bytes = b""
    """Target of a symlink."""
    named: bool = True
    """Whether the name may be cached as well (the directory is held at READ, and no client is about to change this name)."""
    cache: bool = True
    """Whether `attr` may be kept under `level`. False while another client waits to change it: use it for this answer only."""
    shared: int = 0
    """Not 0: no lease, for a kernel writes the file by passthrough; each read and write goes to the OSDs, with `capability`."""
    watched: bool = False
    """Another kernel reads the file by passthrough: what is written under WRITE has to be at the OSD before the program goes on."""
    proof: bytes = b""
    """By whose rights the file is open there. Shown in `Acquire` to an MRC that has restarted; only the MRC can read it."""
    resumed: bool | None = None
    """In the answer to `Acquire`: whether the previous WRITE lease was that of the killed process whose mount the client took over, or the one of `resumes`. Nil: not known."""
    key: bytes = b""
    """With a capability for an encrypted file: that file's key. It stands beside the capability, which OSDs see."""
    abandoned: bool = False
    """With a WRITE lease: the file's last writer was evicted, so the file may lack that writer's last changes."""


class Lookup(Message, frozen=True, array_like=True):
    """`mrc.lookup` -> Looked. Never waits for other clients."""

    who: Who
    dir: int
    name: bytes


class NoEntry(Message, frozen=True, array_like=True):
    """There is no such name. `named`: this may be remembered while the directory is held."""

    named: bool
    dir_attr: Attr | None = None


class Looked(Message, frozen=True, array_like=True):
    """Answer of `mrc.lookup`."""

    entry: Grant | None
    missing: NoEntry | None = None
    dir_level: int = 0
    """What the client now holds of the directory."""
    dir_cache: bool = True
    """Whether the directory's attributes may be kept under that."""


class GetAttr(Message, frozen=True, array_like=True):
    """`mrc.getattr` -> Grant, for any actor that may search the volume's root: the node's kernel checks the rest of the way."""

    who: Who
    ino: int


class Acquire(Message, frozen=True, array_like=True):
    """`mrc.acquire` -> Grant with capability and layout of a file: asks for a lease, and `open`s by the rights asked for.

    `mode` is checked against the file's permissions: "r", "w", "rw", "x" to have it executed, or "" to ask for the lease alone under rights checked before.
    """

    who: Who
    ino: int
    level: int
    mode: str = ""
    truncate: bool = False
    end: int = 0
    """With level WRITE, where there is a quota: how long the file wants to become, bytes. If it cannot, the capability says less."""
    proof: bytes = b""  # with mode "" the last `Grant.proof`: an MRC that has restarted does not know which users have it open
    resumes: int = 0
    """The epoch of an evicted WRITE lease that this one continues. ESTALE, and nothing is recalled, if another client has had one since."""
    is_empty: bool = False
    """None of the writer's bytes has reached an OSD, so a provisional size does not mean that a replaced disk had any."""


class Create(Message, frozen=True, array_like=True):
    """`mrc.create` -> Made. Makes any kind of inode (`mode` carries the type); a regular file comes with a WRITE lease.

    `umask` is applied by the MRC unless the directory has a default ACL. `exclusive` False opens an existing regular file.
    """

    who: Who
    dir: int
    name: bytes
    mode: int
    umask: int
    now_ns: int
    rdev: int = 0
    link: bytes = b""
    exclusive: bool = True
    near: str = ""
    """Node whose OSD is preferred."""
    anonymous: bool = False
    """O_TMPFILE: no name; lives while pinned or until it is linked."""


class Made(Message, frozen=True, array_like=True):
    """The new (or found) inode, and its directory afterwards."""

    entry: Grant
    dir_attr: Attr
    found: bool = False
    dir_cache: bool = True
    """Whether `dir_attr` may be kept under the lease of the directory."""


class Link(Message, frozen=True, array_like=True):
    """`mrc.link` -> Made."""

    who: Who
    ino: int
    dir: int
    name: bytes
    now_ns: int


class Unlink(Message, frozen=True, array_like=True):
    """`mrc.unlink` -> Gone. `directory`: rmdir. Refused (ESTALE) if the name stands for another inode than `ino`; 0: for any."""

    who: Who
    dir: int
    name: bytes
    now_ns: int
    directory: bool = False
    ino: int = 0


class Gone(Message, frozen=True, array_like=True):
    """The inode that lost a name. With nlink 0 it lives on while this client has it pinned. `dir_cache` as in `Made`."""

    attr: Attr
    dir_attr: Attr
    dir_cache: bool = True


class Rename(Message, frozen=True, array_like=True):
    """`mrc.rename` -> Renamed. `flags` as renameat2: 1 NOREPLACE, 2 EXCHANGE. Refused (ESTALE) if the new name stands for another inode than `new_ino`; 0: for any."""

    who: Who
    dir: int
    name: bytes
    new_dir: int
    new_name: bytes
    flags: int
    now_ns: int
    new_ino: int = 0


class Renamed(Message, frozen=True, array_like=True):
    """Attributes afterwards; `replaced` is what lost its name, or (EXCHANGE) the other one."""

    attr: Attr
    dir_attr: Attr
    new_dir_attr: Attr
    replaced: Attr | None = None
    dir_cache: bool = True  # whether `dir_attr` and `new_dir_attr` may be kept under the leases of these directories


class ReadDir(Message, frozen=True, array_like=True):
    """`mrc.readdir` -> Listing: entries after `cookie` (0: from the start; "." and ".." are the client's business).

    It needs read permission, and search permission for attributes.
    """

    who: Who
    dir: int
    cookie: int
    count: int
    attrs: bool = True
    settle: bool = False
    """Files that others write are recalled to READ first, so that they come with attributes: for half a second at most, and not from clients that are cut off."""


class ListedEntry(Message, frozen=True, array_like=True):
    """One name. Its cookie stays the same for as long as the name exists. `attr` None if a writer elsewhere would have to be asked."""

    name: bytes
    cookie: int
    ino: int
    mode: int
    attr: Attr | None = None
    link: bytes = b""


class Listing(Message, frozen=True, array_like=True):
    """A page of a directory in the order of cookies, none beyond `last`; it may be kept if `dir_cache`. READ is granted on each entry with an `attr`.

    A client that reads on shows nothing beyond the `last` of its first page: a program that renames each name it reads would never end.
    """

    entries: tuple[ListedEntry, ...]
    end: bool
    dir_level: int = 0
    parent: int = 0  # the directory above, for `..`
    dir_cache: bool = True
    dir_attr: Attr | None = None
    last: int = 0  # the largest cookie that the directory has given


# ------------------------------------------------------------------------------------------------------------- attributes


class SetAttr(Message, frozen=True, array_like=True):
    """`mrc.setattr` -> Grant: chmod, chown, utimens, and truncate of a file whose WRITE lease the client holds. -1: unchanged.

    Other negative times are before 1970 (the last nanosecond before it cannot be said: round it to -2).
    """

    who: Who
    ino: int
    now_ns: int
    mode: int = -1
    uid: int = -1
    gid: int = -1
    size: int = -1
    atime_ns: int = -1
    mtime_ns: int = -1
    times_now: int = 0
    """1: atime, 2: mtime are "now" (write permission suffices for these)."""
    epoch: int = 0


class GetXattr(Message, frozen=True, array_like=True):
    """`mrc.getxattr` -> bytes."""

    who: Who
    ino: int
    name: bytes


class SetXattr(Message, frozen=True, array_like=True):
    """`mrc.setxattr` -> Grant. `flags` 1 create, 2 replace. `kill_sgid`: an ACL by one outside the file's group clears that bit."""

    who: Who
    ino: int
    name: bytes
    value: bytes
    flags: int
    now_ns: int
    kill_sgid: bool = False


class ListXattr(Message, frozen=True, array_like=True):
    """`mrc.listxattr` -> list of names (bytes)."""

    who: Who
    ino: int


class RemoveXattr(Message, frozen=True, array_like=True):
    """`mrc.removexattr` -> Grant."""

    who: Who
    ino: int
    name: bytes
    now_ns: int


class StatFs(Message, frozen=True, array_like=True):
    """`mrc.statfs` -> StatFsAnswer."""

    who: Who
    ino: int
    untold: Untold = {}  # msgspec copies defaults


class StatFsAnswer(Message, frozen=True, array_like=True):
    """As statvfs, of the volume: its quota, or what its OSDs have."""

    bytes_total: int
    bytes_free: int
    files_total: int
    files_free: int


# ------------------------------------------------------------------------------------------------------------------ locks


class LockRow(Message, frozen=True, array_like=True):
    """One lock: `kind` p(osix and OFD, by byte range) or b(sd, whole file). `end` inclusive, FILE_BYTES_MAX for "to the end"."""

    ino: int
    kind: Literal["p", "b"]
    owner: int
    """The kernel's lock owner, 64 bits; together with the client it names the holder."""
    start: int
    end: int
    write: bool
    pid: int


class SetLock(Message, frozen=True, array_like=True):
    """`mrc.lock` -> bool: whether the lock was granted. `wait`: the call stays open until it is; closing the call gives up."""

    who: Who
    row: LockRow
    wait: bool = False
    line: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """The line of checkpoints of the requesting job, if it has one. See `CheckLocks`."""


class Inherit(Message, frozen=True, array_like=True):
    """`mrc.inherit` -> bool: as `mrc.lock` without `wait`, for a restored program: locks of the owners `lenders`, on whatever client, are not in its way.

    They are those of the program as it was saved, which stands still. Both have the lock until one of them ends, so it is never free.
    Without a `row` nothing is locked: a client learns that the server knows the method.
    """

    who: Who
    row: LockRow | None = None
    lenders: tuple[int, ...] = ()
    pids: tuple[int, ...] = ()
    """The pids in the lenders' locks. The kernel reuses owner numbers, so a lock with another pid is in the way. Empty: any pid."""
    line: Annotated[str, msgspec.Meta(max_length=32)] = ""
    marked: MarkedLocks | None = None
    """The lock is denied if `CheckLocks` would answer true for these."""


class MarkLocks(Message, frozen=True, array_like=True):
    """`mrc.marklocks` -> MarkedLocks: a checkpoint contains these locks of one file. ENOLCK if the client does not hold them."""

    who: Who
    ino: int
    rows: tuple[LockRow, ...]


class LockRange(Message, frozen=True, array_like=True):
    """A lock without its file and its owner."""

    kind: Literal["p", "b"]
    start: int
    end: int
    write: bool


class MarkedLocks(Message, frozen=True, array_like=True):
    """The ranges of a file in which the server durably notes conflicting grants, from command number `seq` on."""

    ino: int
    seq: int
    ranges: tuple[LockRange, ...]


class CheckLocks(Message, frozen=True, array_like=True):
    """`mrc.checklocks` -> bool: whether a conflicting lock was granted since the marking, to a request with another `line`."""

    who: Who
    marked: MarkedLocks
    line: str


class Unlock(Message, frozen=True, array_like=True):
    """`mrc.unlock` -> None. `all_of_owner`: everything of this owner in the file (close)."""

    who: Who
    ino: int
    kind: Literal["p", "b"]
    owner: int
    start: int = 0
    end: int = (1 << 63) - 1
    all_of_owner: bool = False


DELEGATED_RANGES_MAX = 64
DELEGATED_LOCKS_MAX = 4_096
"""A client that has so many locks grants none itself."""


class DelegateLocks(Message, frozen=True, array_like=True):
    """`mrc.delegatelocks`, a call that stays open: after its EVENT the client grants the locks in `ranges` itself.

    The RESULT refuses or recalls the delegation. The client then sends `mrc.returnlocks`. Closing the call returns nothing.
    """

    who: Who
    ino: int
    kind: Literal["p", "b"]
    ranges: Annotated[tuple[tuple[int, int, bool], ...], msgspec.Meta(max_length=DELEGATED_RANGES_MAX)]
    """Rows of (first byte, last byte, whether for writing too)."""
    line: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """As in `SetLock`, for all locks that the client grants."""


class ReturnLocks(Message, frozen=True, array_like=True):
    """`mrc.returnlocks` -> None: ends the client's delegation, if it has one. `rows`: all its locks of this kind in the file."""

    ino: int
    kind: Literal["p", "b"]
    rows: Annotated[tuple[LockRow, ...], msgspec.Meta(max_length=2 * DELEGATED_LOCKS_MAX)]


class OfferLocks(Message, frozen=True, array_like=True):
    """`mrc.offerlocks` -> [LockRow]: offers the locks of frozen jobs; returns a row for each owner whose lock another client wants.

    The locks stay held. For 5 s, requests that meet them and do not wait get EAGAIN, and are repeated while the client kills the job.
    """

    rows: tuple[LockRow, ...]


class LockPause(Message, frozen=True, array_like=True):
    """A lock or a request for one, and the wait of the job that holds the lock: its length, and through how many locks it came."""

    row: LockRow
    for_s: Annotated[float, msgspec.Meta(ge=0, le=1e12)]
    depth: Annotated[int, msgspec.Meta(ge=0, le=255)]


PAUSES_MAX = 4096


class PausedLocks(Message, frozen=True, array_like=True):
    """`mrc.pausedlocks` -> [LockPause]: reports, for 5 s, the client's locks whose holders' clocks have stopped.

    Returns the client's own requests that wait for such a lock of any client.
    """

    held: Annotated[tuple[LockPause, ...], msgspec.Meta(max_length=PAUSES_MAX)]


USES_MAX = 1024
UseRows = tuple[tuple[int, Use], ...]


class FindUses(Message, frozen=True, array_like=True):
    """`mrc.uses` -> [(inode, Use)]: the strongest use of each inode by programs on nodes, except jobs of `line`. For the inodes' owner."""

    who: Who
    inos: Annotated[tuple[int, ...], msgspec.Meta(max_length=USES_MAX)]
    line: Annotated[str, msgspec.Meta(max_length=32)]


class LocalUses(Message, frozen=True, array_like=True):
    """`mount.uses` -> [(inode, Use)]: the MRC passes `FindUses` on to a node, over the connection of that node's session."""

    inos: Annotated[tuple[int, ...], msgspec.Meta(max_length=USES_MAX)]
    line: str


class TestLock(Message, frozen=True, array_like=True):
    """`mrc.testlock` -> LockRow | None: a lock that stands in the way."""

    who: Who
    row: LockRow


# ---------------------------------------------------------------------------------------------------------------- volumes


class MakeVolume(Message, frozen=True, array_like=True):
    """`mrc.mkvol` -> VolumeRecord as a map, for users. `kind` "home" is made for the actor itself, once; its record if it is there.

    `group`, for its members and administrators: the top folder belongs to this group of the VO, and what is made in it gets permissions as far as
    that folder has them, by a default ACL. `temporary`, for a volume of checkpoints: the id of the temporary VO with which it is removed.
    `site`: a core node's MRC assigns the volume to the heads of that site, and answers a record that is still `pending`.
    """

    who: Who
    name: str
    kind: str
    mode: int
    policy: dict[str, bool | int | str] = {}  # msgspec copies defaults
    group: str = ""
    temporary: str = ""
    site: str = ""


class RemoveVolume(Message, frozen=True, array_like=True):
    """`mrc.rmvol` -> None, for the owner and administrators: refused (ENOTEMPTY) unless it is empty or `force`."""

    who: Who
    name: str
    force: bool = False


class VolumeStat(Message, frozen=True, array_like=True):
    """`mrc.volstat` -> Quotas: what a volume and its owners have, and their limits. For its owner and administrators; others see themselves."""

    who: Who
    name: str
    untold: Untold = {}
    renews: bool = False
    """The owner renews the lease of a volatile volume."""


class QuotaRow(Message, frozen=True, array_like=True):
    """Use and limits (0: none) of one owner in a volume; `user` is "" for the volume itself."""

    user: str
    bytes_used: int
    files_used: int
    bytes_max: int
    files_max: int


class Quotas(Message, frozen=True, array_like=True):
    """The volume's own row first, then one per owner that has files or a limit, by number."""

    rows: tuple[QuotaRow, ...]


class SetVerify(Message, frozen=True, array_like=True):
    """`mrc.setverify` -> None: whether every read is checked against checksums, in files that are opened from now on. For the volume's owner and administrators."""

    who: Who
    name: str
    on: bool


class SetOwner(Message, frozen=True, array_like=True):
    """`mrc.setowner` -> `OwnerSet`: the volume and its top folder go to `user`. For administrators. It may be repeated.

    With `files_of`, so do some of that user's inodes with numbers above `after`.
    """

    who: Who
    name: str
    user: str
    files_of: str = ""
    after: Annotated[int, msgspec.Meta(ge=0, lt=(1 << 63) - 1)] = 0


class OwnerSet(Message, frozen=True, array_like=True):
    """Who owned the volume before the call, how many inodes of `files_of` were given, and the `after` of the next call; 0: none is needed."""

    former: str
    files: int
    after: int


class SetQuota(Message, frozen=True, array_like=True):
    """`mrc.setquota` -> None: limits of a volume (`user` "") or of one user in it; 0: none. For its owner and administrators.

    `user` is a member, a guest, or a user who has had a limit or files there.
    """

    who: Who
    name: str
    user: str
    bytes_max: int
    files_max: int


class ShareVolume(Message, frozen=True, array_like=True):
    """`mrc.share` -> None: members of VO `vo` may use the volume ("r" reading, "rw" writing too), or may no more (""). For administrators.

    `until`: seconds since 1970, 0: for ever. It takes effect when that VO has accepted it as well (`accepted.VO` in its directory).
    """

    who: Who
    name: str
    vo: str
    mode: Literal["r", "rw", ""]
    until: int = 0


class Follow(Message, frozen=True, array_like=True):
    """`mrc.events`, a call that stays open: EVENTs `Changes` of one volume, from those after number `after` on (-1: from now on).

    For its owner and administrators. RESULT nil when the volume is removed. The last 65,536 rows of all volumes are kept, in memory.
    """

    who: Who
    name: str
    after: int = -1


class ChangeRow(Message, frozen=True, array_like=True):
    """One change. `kind`: create, link, unlink, rmdir, rename-from, rename-to, attr, data, xattr; the rows of one command share `number`."""

    number: int
    kind: str
    ino: int
    dir: int
    name: bytes


class Changes(Message, frozen=True, array_like=True):
    """Changes in order. `lost`: those between `after` and the first one here are not kept any more, look at the volume itself."""

    rows: tuple[ChangeRow, ...]
    lost: bool = False


class Status(Message, frozen=True, array_like=True):
    """`mrc.status` (root of the node, or an administrator) -> map: counts, rates and log position for operators."""

    who: Who


class Names(Message, frozen=True, array_like=True):
    """`mrc.names` -> list of Principal for these numbers (unknown ones are left out), 10,000 at most."""

    numbers: tuple[int, ...]


class Numbers(Message, frozen=True, array_like=True):
    """`mrc.numbers` -> list of principal numbers for these (kind, name), given now to members and groups that had none; -1 for others."""

    names: tuple[tuple[Literal["u", "g"], str], ...]


# ------------------------------------------------------------------------------------------------------------------- OSD


class Rights(Message, frozen=True, array_like=True):
    """What a client shows with every OSD request: signed capability and session token as they came from the MRC; `ino` if it is for many files."""

    capability: bytes
    session: bytes
    ino: int = 0


class OsdRead(Message, frozen=True, array_like=True):
    """`osd.read` -> OsdData. `at`, `length` in the OSD's column; bytes after the column's end are not sent, holes are zeros.

    At most 4 MiB less 16 KiB, for the sums must fit into the frame, too. With `"tail": true` beside the message the bytes come as the RESULT's tail.
    """

    rights: Rights
    column: int
    at: int
    length: int
    spare: bool = False  # there is another copy: refuse (EBUSY) as long as this one may lack bytes since the power went


class OsdData(Message, frozen=True, array_like=True):
    """Bytes and the CRC-32 of each SUM_BYTES block they touch, cut at their ends (the OSD checked its stored sums first)."""

    data: bytes
    sums: tuple[int, ...]


class OsdWrite(Message, frozen=True, array_like=True):
    """`osd.write` -> OsdWritten. `sums`: CRC-32 of each SUM_BYTES-aligned block part of `data`, computed where the bytes were made.

    At most 4 MiB less 16 KiB, in `data` or, if that is empty, in the CALL's tail. EBADMSG if they do not fit `sums`.
    """

    rights: Rights
    column: int
    at: int
    data: bytes
    sums: tuple[int, ...]


class OsdWritten(Message, frozen=True, array_like=True):
    """`boot`: if it differs at the next sync from what the write answered, unsynced data was lost in a power cut."""

    boot: str
    length: int
    """Of the column, now."""
    blocks: int  # bytes allocated / 512, now
    room_bytes: int = FILE_BYTES_MAX  # what the column's disk still takes, said by what changes it
    longest_bytes: int = FILE_BYTES_MAX  # no disk of this OSD has longer columns (ext4: 16 TiB)
    digest: bytes = b""  # of its length and sums, where a fence asks for it: the same in all copies that have the same bytes. Empty: not known
    synced: bool = False  # the write asked for a sync, and the column is on the disk


class OsdPart(Message, frozen=True, array_like=True):
    """Bytes for one place of a column; `sums` as in OsdWrite. `shown`: where they lie (first byte, bytes) in the memory of `osd.memory`, then `data` is empty."""

    at: int
    data: bytes
    sums: tuple[int, ...]
    shown: tuple[int, int] | None = None


class OsdPatch(Message, frozen=True, array_like=True):
    """What one column gets: all parts, in this order, or an error."""

    rights: Rights
    column: int
    parts: tuple[OsdPart, ...]
    sync: bool = False  # also sync the column. Unless the answer says `synced`, an `osd.sync` is still needed


class OsdMemory(Message, frozen=True, array_like=True):
    """`osd.memory` (Unix socket only) with a descriptor of memory that cannot be made shorter -> nothing. The OSD looks there for what `OsdPart.shown` says on this connection."""


class OsdWrites(Message, frozen=True, array_like=True):
    """`osd.writes` -> for each patch an OsdWritten, or the errno of what an `osd.write` would have said."""

    patches: tuple[OsdPatch, ...]


class OsdTruncate(Message, frozen=True, array_like=True):
    """`osd.truncate` -> OsdWritten: cuts the column, or makes it longer."""

    rights: Rights
    column: int
    length: int


class OsdAllocate(Message, frozen=True, array_like=True):
    """`osd.allocate` -> OsdWritten. `how`: a(llocate), k(eep size), p(unch a hole), z(ero)."""

    rights: Rights
    column: int
    at: int
    length: int
    how: Literal["a", "k", "p", "z"]


class OsdSeek(Message, frozen=True, array_like=True):
    """`osd.seek` -> int: position of the next data (`what` "d") or hole ("h") at or after `at` in the column; -1: none (ENXIO)."""

    rights: Rights
    column: int
    at: int
    what: Literal["d", "h"]


class OsdSync(Message, frozen=True, array_like=True):
    """`osd.sync` -> OsdWritten: data, length and sums of the column are on disk."""

    rights: Rights
    column: int


class OsdStat(Message, frozen=True, array_like=True):
    """`osd.stat` -> OsdWritten, without side effects (length 0 if there is no such column)."""

    rights: Rights
    column: int


class OsdFile(Message, frozen=True, array_like=True):
    """`osd.file` (Unix socket only) -> OsdWritten and a descriptor of the column's file, for passthrough. `write`: sums are void until `osd.sync`."""

    rights: Rights
    column: int
    write: bool


class OsdInUse(Message, frozen=True, array_like=True):
    """`osd.inuse` (Unix socket only) -> bool: somebody beside the OSD has the column's file open or mapped."""

    ino: int
    column: int


NO_COLUMN = b"-"
"""The digest of a column that does not exist."""


class FenceRow(Message, frozen=True, array_like=True):
    """One column of a file that no smaller epoch may write from now on."""

    ino: int
    epoch: int
    column: int
    digest: bool = False  # tell `OsdWritten.digest`


class OsdFence(Message, frozen=True, array_like=True):
    """`osd.fence` (MRC) -> tuple of `OsdWritten`: from now on no smaller epoch may write this file; how long the columns here are, and what they take."""

    ino: int
    epoch: int
    columns: tuple[int, ...]
    sure: bool = False  # refuse (EIO) to say of a column that cannot be read that it is empty
    more: tuple[FenceRow, ...] = ()
    """Other files, told of behind this one. The answer may end before any of them (one cannot be fenced now, or the OSD's version does not know the field): ask again for the rest."""
    digest: bool = False  # tell `OsdWritten.digest` of the first


class OsdDelete(Message, frozen=True, array_like=True):
    """`osd.delete` (MRC) -> None: these files are gone, 10,000 at most; space is free when it returns, a repeated call changes nothing."""

    inos: tuple[int, ...]
    width: int = WIDTH_MAX
    """None of them ever had a column with this number or a larger one, so these need not be looked for."""
    proof: bytes = b""
    """A capability that opens nothing, with a new epoch. The OSD keeps it for `osd.proofs`."""


class OsdStatus(Message, frozen=True, array_like=True):
    """`osd.status` -> map with total_bytes, free_bytes, files, state, disks, damaged (rows), counters."""


class OsdScrub(Message, frozen=True, array_like=True):
    """`osd.scrub` (root of the node, a node with an MRC, or an administrator) -> EVENTs {done, total, damaged}, then RESULT {files, bytes, damaged: rows, torn: rows, mended: rows}."""


class OsdColumns(Message, frozen=True, array_like=True):
    """`osd.columns` (root of the node, or a node with an MRC) -> EVENTs of lists of ColumnRow, then {columns}. `inos`: only these files."""

    inos: tuple[int, ...] = ()


class ColumnRow(Message, frozen=True, array_like=True, order=True):
    """A column that an OSD has. `state`: there; lost (it should be there, with `length` bytes, and is not); deleted (the whole file)."""

    ino: int
    column: int
    state: Literal["there", "lost", "deleted"]
    length: int
    """Bytes, holes included; -1: not known (only told of clean columns, or where files were asked for)."""
    taken_bytes: int
    is_unlinked: bool = False
    """The file was deleted, and the column stays for snapshots."""
