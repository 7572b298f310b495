"""The description that accompanies a job's CRIU image, and the errors that refuse a checkpoint or a migration. Values only."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated

import msgspec

from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.roster import Roster
from xtreemos.errors import TryLater, XosError
from xtreemos.foundation.criu.fitness import Machine
from xtreemos.foundation.criu.wire import BadImage
from xtreemos.foundation.network.address_ranges import DEFAULTS, Ranges
from xtreemos.node.folders.model import Shown
from xtreemos.node.jobs.earlier_addresses import NONE, EarlierAddresses
from xtreemos.xtreemfs.protocol.messages import MarkedLocks
from xtreemos.xtreemfs.rollback.undo_records import Input

FORMAT = 1
PRECOPIED_FORMAT = 2
"""Of an image that lacks the memory which the pager has carried."""
LAYERED_FORMAT = 3
"""Of a checkpoint that has that memory in `layers`."""
MEMBER = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
ITEM_BYTES = 8
ITEMS_MAX = 16_000
SYSTEM_FILES_MAX = 1000


class CannotMove(XosError):
    """The job has something that cannot be saved; the text says what. It runs on where it is."""

    fault = "caller"
    code = "cannot-move"


class NotMoved(TryLater):
    """No other node has taken the job; the text has their reasons. It runs on where it is."""

    code = "not-moved"

    def __init__(self, message: str, hint: str = "", *, refusals: Sequence[XosError] = ()) -> None:
        """`refusals`: the errors of the nodes that were tried."""
        super().__init__(message, hint)
        self.refusals = refusals


class OtherSoftware(TryLater):
    """The node has other software than the job, and takes the job once that software is stored in the user's images."""

    code = "other-software"


class Software(msgspec.Struct, frozen=True):
    """The software of a job without `--image`. `fingerprint`: "" if no node's own is good enough. `digest`: of its capture, if there is one."""

    fingerprint: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{0,64}\Z")]
    digest: Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-f]{64})?\Z")] = ""


class Requirements(msgspec.Struct, frozen=True):
    """What a job needs of a node with another fingerprint to go on without a capture: see `software_requirements.py`."""

    installed: Annotated[bytes, msgspec.Meta(min_length=ITEM_BYTES, max_length=ITEMS_MAX * ITEM_BYTES)]
    """A hash of ITEM_BYTES for each thing that is installed on the job's node."""
    files: Annotated[tuple[tuple[bytes, bytes], ...], msgspec.Meta(max_length=SYSTEM_FILES_MAX)]
    """Rows of (path, digest) of the system's files that the job has open or mapped."""


class LockedFile(msgspec.Struct, frozen=True):
    """A file in which the job of a checkpoint holds locks. `shown`: the end of its path, for messages."""

    vo: str
    shown: bytes
    marked: MarkedLocks


class FolderFile(msgspec.Struct, frozen=True):
    """A file that the job of a checkpoint has open in an owner's folder. `is_overwritten`: it neither reads nor appends."""

    path: bytes
    size_bytes: int
    mtime_ns: int
    is_overwritten: bool
    is_log: bool = False
    """It is a standard output or error to which the job only appends."""
    offset: int = 0
    identity: bytes = b""
    """If the file may grow: its inode number, and a checksum of bytes before `offset`."""

    @property
    def may_grow(self) -> bool:
        """Whether the job can go on after its own later writes."""
        return self.is_overwritten or self.is_log


class Layer(msgspec.Struct, frozen=True):
    """A file with records of the pager: see `node/checkpoint/incremental/wire.py`."""

    name: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\Z")]
    size_bytes: Annotated[int, msgspec.Meta(ge=1)]
    key: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    digest: bytes
    frame_count: Annotated[int, msgspec.Meta(ge=1)]


class Layers(msgspec.Struct, frozen=True):
    """The large memory of a checkpoint. Its `files`, in their order, are one stream of records of that `format`."""

    format: int
    files: Annotated[tuple[Layer, ...], msgspec.Meta(max_length=1024)]
    peak_bytes: Annotated[int, msgspec.Meta(ge=0)]
    """The most memory that their replay needs."""
    reused_bytes: int = 0
    """The size of the files that the previous checkpoint had, too."""

    @property
    def size_bytes(self) -> int:
        """Of all files."""
        return sum(one.size_bytes for one in self.files)


class Image(msgspec.Struct, frozen=True, kw_only=True):
    """One job at one moment. Without `members` it is what a node needs to say whether it would take the job.

    `sid`: the session that started it. `uid`, `machine`, `ranges`: of the node that saved it. `places`: "TYPE PATH" of all that is mounted in its sandbox.
    `members`: rows of (name, bytes), the files of the image. `locks` and `moment` are those of the modules of these names.
    `roster`: of a part of a parallel job. `software`: None of a job with `--image`, and from earlier versions.
    """

    format: int = FORMAT
    spec: JobSpec
    sid: str
    uid: int
    machine: Machine
    places: frozenset[str]
    members: tuple[tuple[str, int], ...] = ()
    locks: bytes = b""
    moment: bytes = b""
    roster: Roster | None = None
    ranges: Ranges = DEFAULTS
    software: Software | None = None
    expected_bytes: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The estimate of `size_bytes` from before the freeze; 0 from releases 0.2 and 0.3."""
    memory_bytes: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The memory that the job used then; 0 from those releases."""
    init_protocol: int = 0
    """See `node_programs.PROTOCOL`. Those releases speak protocol 1, but have 0 here, and do not store their init."""
    inputs: tuple[Input, ...] = ()
    """The files that the job of a checkpoint reads and that are no `originals`. Releases 0.2 and 0.3 record none."""
    locked: tuple[LockedFile, ...] = ()
    """Empty for a migration, and if the node or the metadata server is of those releases."""
    folders: tuple[Shown, ...] = ()
    """The owner's folders. Nodes of those releases refuse such a job, because they lack its `places`."""
    folder_files: tuple[FolderFile, ...] = ()
    layers: Layers | None = None
    requirements: Requirements | None = None
    """None for a job in an image or on a capture, and before release 0.6."""
    largest_tmp: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    """For messages: the job's largest file in /tmp, with its size."""
    left_in_tmp: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    """For messages: the entries of the shared /tmp that were left out."""
    addresses: EarlierAddresses = NONE
    """Releases before 0.6 record none."""
    card_kind: Annotated[str, msgspec.Meta(max_length=200)] = ""
    """The `Card.kind` of the job's GPU, if it has one."""

    @property
    def size_bytes(self) -> int:
        """Of all its files."""
        return sum(size for _name, size in self.members)


def read_image(data: bytes, known: int = FORMAT) -> Image:
    """Decode one. Raises BadImage, or BadSpec."""
    try:
        image = msgspec.msgpack.decode(data, type=Image)
    except (msgspec.MsgspecError, ValueError) as error:
        raise BadImage("the description of the saved job cannot be read") from error
    if image.format > known:
        raise BadImage("the job was saved by a newer version of XtreemOS", "upgrade this node")
    if not all(MEMBER.fullmatch(name) and size >= 0 for name, size in image.members):
        raise BadImage("the saved job names a file that none has")
    if image.members and not image.size_bytes:
        raise BadImage("the files of the saved job are empty")
    return image
