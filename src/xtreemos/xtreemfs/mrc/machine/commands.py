"""Everything that can change the MRC's state: the commands of its log. Wire shapes only; what they do is in `machine`.

A command carries all that its outcome depends on besides the state: who (`cred`), when (`now_ns`), which layout, who has it pinned. So it
has the same outcome each time it is applied. Fields are only ever added at the end, with defaults: old logs are read by newer programs.
"""

from __future__ import annotations

from typing import Final, Literal, cast

import msgspec

from xtreemos.xtreemfs.model import Account, Layout, Share, VolumeRecord
from xtreemos.xtreemfs.mrc.machine.checkpoint_locks import Marks
from xtreemos.xtreemfs.mrc.machine.model import Absence, Cred, Volume


class Command(msgspec.Struct, frozen=True, array_like=True):
    """Base of all commands."""


class Create(Command, frozen=True, array_like=True, tag=1):
    """Make an inode of the type in `mode` and give it a name (or none: `anonymous`).

    `session` gets a WRITE lease of `epoch` with a regular file. A name that is there is EEXIST.
    """

    cred: Cred
    dir: int
    name: bytes
    mode: int
    umask: int
    now_ns: int
    rdev: int = 0
    link: bytes = b""
    layout: Layout | None = None
    session: str = ""
    epoch: int = 0
    anonymous: bool = False
    promise: bool = False
    """Promise its writer some room (`quota`); logs of older servers made none here."""
    ino: int = 0
    """Made asynchronously by `session`, with this number out of those reserved for it, under its WRITE lease of the directory. 0: the next free one."""


class Link(Command, frozen=True, array_like=True, tag=2):
    """Give an inode that is no directory one more name."""

    cred: Cred
    ino: int
    dir: int
    name: bytes
    now_ns: int


class Unlink(Command, frozen=True, array_like=True, tag=3):
    """Take a name away. `ino`: what it stood for when its holders were asked (0: nobody was); `keep`: somebody has it open."""

    cred: Cred
    dir: int
    name: bytes
    now_ns: int
    directory: bool = False
    ino: int = 0
    keep: bool = False


class Rename(Command, frozen=True, array_like=True, tag=4):
    """As renameat2. `ino`, `new_ino`: what the names stood for when holders were asked; `keep`: somebody has open what is replaced."""

    cred: Cred
    dir: int
    name: bytes
    new_dir: int
    new_name: bytes
    flags: int
    now_ns: int
    ino: int = 0
    new_ino: int = 0
    keep: bool = False


class SetAttr(Command, frozen=True, array_like=True, tag=5):
    """chmod, chown, truncate, utimens; -1: unchanged. `held`: the asker proved its right to write (it holds the WRITE lease)."""

    cred: Cred
    ino: int
    now_ns: int
    mode: int = -1
    uid: int = -1
    gid: int = -1
    size: int = -1
    atime_ns: int = -1
    mtime_ns: int = -1
    times_now: int = 0
    held: bool = False
    ahead: bool = False
    """It was done by its client already: no quota of a new owner refuses it."""


class Update(Command, frozen=True, array_like=True, tag=6):
    """What the holder of a WRITE lease changed by itself; -1: unchanged."""

    ino: int
    size: int = -1
    blocks: int = -1
    """A file that has none, and gets a size without them, is taken to be full."""
    mtime_ns: int = -1
    ctime_ns: int = -1
    atime_ns: int = -1
    mode: int = -1
    done: bool = False
    """Nobody writes it any more, so nothing beyond its size need be promised."""
    written: tuple[int, ...] | None = None
    """See `Attr.written`."""


class SetXattr(Command, frozen=True, array_like=True, tag=7):
    """Set an xattr or an ACL. `flags`: 1 create, 2 replace."""

    cred: Cred
    ino: int
    name: bytes
    value: bytes
    flags: int
    now_ns: int


class RemoveXattr(Command, frozen=True, array_like=True, tag=8):
    """Remove an xattr or an ACL."""

    cred: Cred
    ino: int
    name: bytes
    now_ns: int


class Free(Command, frozen=True, array_like=True, tag=9):
    """Nobody has these any more: those among them that have no name are deleted."""

    inos: tuple[int, ...]


class Writer(Command, frozen=True, array_like=True, tag=11):
    """A client may write a file from now on, or (`client` "") its writer was evicted and the file is being fenced with `epoch`."""

    client: str
    ino: int
    epoch: int
    through: int = 0
    provisional: int = 0
    """See `model.Writer`. Servers of `schema.SHARED` drop it, so it is not set while one of them follows."""


class WritersDone(Command, frozen=True, array_like=True, tag=10):
    """These (ino, client) have given their right to write back, or have been fenced (client "")."""

    rows: tuple[tuple[int, str], ...]
    lock_marks: tuple[int, Marks] | None = None
    """An inode and its new marks. Servers up to release 0.3 skip this field, but could not follow a log with a new command."""


class OpenSession(Command, frozen=True, array_like=True, tag=12):
    """A client came."""

    client: str
    node: str
    now_s: int
    keeps_answers: bool = False
    """The same process is back after an expiry. Standbys of release 0.3 forget the answers all the same, so `Once` names the newest life."""
    follows_moves: bool = False
    boot: str = ""


class CloseSession(Command, frozen=True, array_like=True, tag=13):
    """Nothing is left of a client's session; or it has only `lapsed`, and what nobody wanted of it stays."""

    client: str
    lapsed: bool = False
    absence: Absence | None = None


class Epochs(Command, frozen=True, array_like=True, tag=14):
    """Epochs below `below` may have been given. Releases before 0.6 log many at a time, later ones each."""

    below: int
    skips: bool = False
    """The epochs up to `below` are left out instead (`history.skip`). Releases before 0.6 ignore this field."""


class Principals(Command, frozen=True, array_like=True, tag=15):
    """Make sure that these (kind u or g, name) have numbers."""

    names: tuple[tuple[str, str], ...]


class MakeVolume(Command, frozen=True, array_like=True, tag=16):
    """Make an empty volume, whose root belongs to `uid`. It is `new` until DIR knows it (`VolumeTold`).

    `inherited`: what is made in it gets permissions as far as the root has them, by a default ACL, and so in spite of umasks.
    """

    record: VolumeRecord
    mode: int
    uid: int
    gid: int
    now_ns: int
    inherited: bool = False
    key: bytes = b""


class VolumeTold(Command, frozen=True, array_like=True, tag=17):
    """DIR has the volume's record now."""

    volume: int


class RemoveVolume(Command, frozen=True, array_like=True, tag=18):
    """Withdraw a volume: it is served no more, and `Purge` deletes it. Refused (ENOTEMPTY) unless empty or `force`."""

    volume: int
    force: bool = False


class Purge(Command, frozen=True, array_like=True, tag=19):
    """Delete some of a withdrawn volume."""

    volume: int
    keys: int


class Deleted(Command, frozen=True, array_like=True, tag=20):
    """An OSD has deleted these files' columns; with `schema.NOTICE` before its name, it has recorded that only snapshots have them."""

    osd: str
    inos: tuple[int, ...]


class SetQuota(Command, frozen=True, array_like=True, tag=21):
    """Limits of a volume (`owner` -1) or of one owner in it; 0: none."""

    volume: int
    owner: int
    bytes: int
    files: int


class Promise(Command, frozen=True, array_like=True, tag=22):
    """Promise a file's writers room to grow: up to `end` bytes if that can be, and some more (`quota`)."""

    ino: int
    end: int = 0


Changing = Create | Link | Unlink | Rename | SetAttr | SetXattr | RemoveXattr
"""What a program waits for and a client may send again when the answer was lost."""


class Once(Command, frozen=True, array_like=True, tag=23):
    """Do a change, and keep what it answers until the session says (`below`) that it has heard. Refused if it was done (`replies`)."""

    session: str
    life: int
    number: int
    below: int
    change: Changing


class SetShare(Command, frozen=True, array_like=True, tag=24):
    """The agreement about a volume with one other VO, in the place of an older one; `share` None: there is none any more."""

    volume: int
    vo: str
    share: Share | None


class Reserve(Command, frozen=True, array_like=True, tag=25):
    """Reserve a block of a volume's inode numbers for what a session makes ahead; such files are written with `epoch` first."""

    session: str
    volume: int
    epoch: int
    layouts: tuple[Layout, ...] = ()
    """Of files with these numbers: each for an equal part of the block, in its order."""


class SetAhead(Command, frozen=True, array_like=True, tag=26):
    """Whether names are made asynchronously in a volume."""

    volume: int
    on: bool


class SetVerify(Command, frozen=True, array_like=True, tag=50):
    """Whether every read in a volume is checked against checksums."""

    volume: int
    on: bool


class BackedUp(Command, frozen=True, array_like=True, tag=51):
    """A complete backup has a volume as it was at a time, in seconds since 1970."""

    volume: int
    at: int


class SetAccount(Command, frozen=True, array_like=True, tag=52):
    """What a volume counts against its owner's quota, and what that quota leaves to it; None: the owner has none."""

    volume: int
    account: Account | None


class Ahead(Command, frozen=True, array_like=True, tag=27):
    """Do a change that a session has made asynchronously as its `number`-th. Refused if it was done (`ahead.done`)."""

    session: str
    number: int
    change: Changing


class Begin(Command, frozen=True, array_like=True, tag=28):
    """A server begins to work on this store. If it was put back from a copy, inode numbers and epochs given since the copy are not given again."""

    now_ms: int  # since 1970; in a second it may have given numbers, and be put back
    term: int = 0
    """As in `Era`."""


class Synced(Command, frozen=True, array_like=True, tag=29):
    """What commands up to a number have told of files is on an OSD's disk, unless it has another boot by now."""

    rows: tuple[tuple[str, str, int], ...]
    """OSD, boot, number."""
    stores: tuple[tuple[str, int, int], ...] = ()
    """Rows of `osd_stores`. Releases before 0.6 ignore this field."""


class Strike(Command, frozen=True, array_like=True, tag=30):
    """The copies of these files on some OSDs lack something, or may: they are current no more. The last copy of a file stays what it is."""

    osds: tuple[str, ...]
    inos: tuple[int, ...]
    digests: tuple[bytes, ...] = ()
    """See `Struck.digests`. A copy that is struck out again loses those that it had."""


class SetCopies(Command, frozen=True, array_like=True, tag=31):
    """How many copies new files of a volume are to have, and how far apart."""

    volume: int
    copies: int
    spread: Literal["owner", "site", "node"]


class SetReplicationFactor(Command, frozen=True, array_like=True, tag=32):
    """Set the replication factor of a file, or of future files in a folder; 0 selects the volume's factor."""

    cred: Cred
    ino: int
    copies: int


class Copied(Command, frozen=True, array_like=True, tag=33):
    """A copy of a file was made, with all that its current ones have; nobody has written since. Copies on the OSDs `instead` are current no more.

    Nothing is done if the file's layout has another version than that which was copied, or the copy is of another width.
    """

    ino: int
    version: int
    osds: tuple[str, ...]
    past: int = 0
    """See `Replica.past`."""
    instead: tuple[str, ...] = ()


class Emptied(Command, frozen=True, array_like=True, tag=34):
    """What an OSD had of these files beside their current copies takes no room any more, or is given up with it."""

    osd: str
    inos: tuple[int, ...]


class MakeSnapshot(Command, frozen=True, array_like=True, tag=35):
    """Keep a volume as it is now, under a name, and show it as a volume with this id. Refused: EEXIST (name or id), EMLINK (too many)."""

    volume: int
    id: int
    name: str
    now_ns: int
    nightly: bool = False
    for_backup: bool = False
    """It may take one of the spare places beyond the volume's limit."""


class DropSnapshot(Command, frozen=True, array_like=True, tag=36):
    """Remove a snapshot: it is shown no more, and `Thin` deletes what only it needed."""

    volume: int
    name: str


class Thin(Command, frozen=True, array_like=True, tag=37):
    """Delete some rows that were kept for removed snapshots of a volume."""

    volume: int
    keys: int


class SetNights(Command, frozen=True, array_like=True, tag=38):
    """How long nightly snapshots of a volume are kept, see `VolumePolicy.nights`."""

    volume: int
    nights: int


class ReplaceKept(Command, frozen=True, array_like=True, tag=39):
    """Change the replicas of a removed file that a snapshot has: add one on `osds` (none if empty), and delete those on `instead`.

    Nothing is done if the layout has another version, or if no replica would remain.
    """

    ino: int
    version: int
    osds: tuple[str, ...]
    past: int = 0
    """See `Replica.past`."""
    instead: tuple[str, ...] = ()


class SetDisks(Command, frozen=True, array_like=True, tag=40):
    """Which machines may store the files of a volume, see `VolumePolicy.disks`."""

    volume: int
    disks: str


class SetReaders(Command, frozen=True, array_like=True, tag=53):
    """Set `VolumePolicy.site_replicas` and `VolumeRecord.readers`."""

    volume: int
    on: bool
    readers: tuple[str, ...]


class SetVolume(Command, frozen=True, array_like=True, tag=54):
    """Write the row of a volume that moves. Its name and the ids of its snapshots are found only while it is live or sealed."""

    row: Volume


class PutRows(Command, frozen=True, array_like=True, tag=55):
    """Store rows of an arriving volume; None deletes one."""

    volume: int
    rows: tuple[tuple[bytes, bytes | None], ...]


class DropRows(Command, frozen=True, array_like=True, tag=56):
    """Delete some rows of a volume that has left. Its objects stay."""

    volume: int
    keys: int


class Restored(Command, frozen=True, array_like=True, tag=57):
    """An object server has proved that epochs of this gap were given (`history`). None: all files have been compared since."""

    gap: tuple[int, int] | None
    has_lost: bool = True
    """See `History.has_lost`."""


class CatchUp(Command, frozen=True, array_like=True, tag=58):
    """Take over what has happened to a file's data since this store was copied. A `size` of -1: it was not written."""

    ino: int
    now_ns: int
    size: int
    blocks: int
    layout_version: int
    is_lost: bool
    is_unlinked: bool = False
    """Of a lost file: see `model.UNLINKED`."""


class SetOwner(Command, frozen=True, array_like=True, tag=59):
    """Give a volume to another member. Its inodes keep their owners."""

    volume: int
    owner: str


def is_of_owners(command: Command) -> bool:
    """Tell whether a command needs the format `schema.OWNERS`."""
    return isinstance(command, Restored | CatchUp | SetOwner)


def is_of_move(command: Command) -> bool:
    """Tell whether a command needs the format `schema.MOVES`."""
    return isinstance(command, SetVolume | PutRows | DropRows)


def is_of_encryption(command: Command) -> bool:
    """Tell whether a command needs the format `schema.ENCRYPTION`: it brings an encrypted volume into the store."""
    if isinstance(command, MakeVolume):
        return command.record.policy.encrypt
    return isinstance(command, SetVolume) and command.row.record.policy.encrypt


SHARED_TAGS: Final = 38
"""Commands with tags up to this number belong to `schema.SHARED`."""


def needs_newest(command: Command) -> bool:
    """Tell whether a server of the format `schema.SHARED` would not understand a command, or would drop a part of it."""
    if isinstance(command, MakeVolume):
        record, policy = command.record, command.record.policy
        return bool(policy.disks or policy.verify or policy.site_replicas or policy.encrypt or record.account or record.site)
    if isinstance(command, MakeSnapshot):
        return command.for_backup
    return cast("int", command.__struct_config__.tag) > SHARED_TAGS


AnyCommand = (
    Create | Link | Unlink | Rename | SetAttr | Update | SetXattr | RemoveXattr | Free | Writer | WritersDone | OpenSession | CloseSession
    | Epochs | Principals | MakeVolume | VolumeTold | RemoveVolume | Purge | Deleted | SetQuota | Promise | Once | SetShare | Reserve | SetAhead | SetVerify | BackedUp | SetAccount | Ahead | Begin | Synced
    | Strike | SetCopies | SetReplicationFactor | Copied | Emptied | MakeSnapshot | DropSnapshot | Thin | SetNights | ReplaceKept | SetDisks | SetReaders
    | SetVolume | PutRows | DropRows | Restored | CatchUp | SetOwner
)  # fmt: skip

encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(AnyCommand).decode
