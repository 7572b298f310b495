"""The checkpoint store: keeps checkpoints as files in the user's checkpoint volume. Its methods block, so call them in a thread.

A checkpoint is the file `ID.image`, with `ID.pN.image` for each further part of a parallel job.

    the file       AES-256-CTR of: length of the `Image` (4 bytes, big-endian), the `Image` as MessagePack, its members
    user.xos.key   the key, which is used once
    user.xos.label the `Label`, signed by the node that has saved the job; it has the SHA-256 of what was encrypted
    user.xos.image the digest of the software image that the checkpoint needs, if any: see `images/pins.py`
    user.xos.expiry see `node/checkpoint/rollback/expiry.py`
    ID.layers/     the large memory of an incremental checkpoint; the `Image` has the names, keys and digests of these files

Extended attributes are stored with the metadata, on core nodes. So the owners of the disks that hold the file cannot read it, but
its user can. The user can also change the file, so CRIU gets only data that a trusted node has signed.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import itertools
import math
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated, Any, BinaryIO, TypeVar

import msgspec
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from xtreemos.aem.checkpoint_rules import EVERYWHERE
from xtreemos.errors import NotFound
from xtreemos.foundation.criu.wire import BadImage
from xtreemos.foundation.util.atomic_files import allocate
from xtreemos.foundation.values import outage_errnos
from xtreemos.images import pins
from xtreemos.node.checkpoint.image import image_stream, space_check
from xtreemos.node.checkpoint.image.model import FORMAT, LAYERED_FORMAT, Image, Software, read_image
from xtreemos.node.checkpoint.incremental import store
from xtreemos.node.checkpoint.precopy.model import PrecopyFailed
from xtreemos.node.checkpoint.rollback import expiry
from xtreemos.node.volumes import thread_pools
from xtreemos.node.volumes.checkpoint_volume import ShelfAway, Whose, acting_as
from xtreemos.vo.pki.signed_statement import Statement, read_statement

T = TypeVar("T")

DOMAIN = b"xos-checkpoint-v1|"
SUFFIX = ".image"
KEY, LABEL = "user.xos.key", "user.xos.label"
KEY_BYTES = 32
PIECES_A_CHECK = 16
RESERVED_BYTES_MIN = 64 << 20
LABEL_BYTES_MAX = 64 * 1024
HEAD_BYTES_MAX = 16 << 20
ORPHANED_S = 2 * expiry.DAY_S
"""A layer that no image names after this time belongs to no save that is still under way."""


class NoCheckpoint(NotFound):
    """The user has no checkpoint of that name; `xos checkpoint` lists them."""

    code = "no-checkpoint"

    def __init__(self, message: str, hint: str = "", *, is_everywhere: bool = False) -> None:
        """`is_everywhere`: the node has found the job's records, so any other node would say the same."""
        super().__init__(message, hint)
        self.is_everywhere = is_everywhere

    def to_wire(self) -> dict[str, Any]:
        return super().to_wire() | {EVERYWHERE: self.is_everywhere}


async def in_volume(whose: Whose, work: Callable[..., T], *args: Any) -> T:
    """Run work on a user's volume of checkpoints in a thread. Raises ShelfAway in place of OSError."""
    try:
        return await thread_pools.for_user(whose.uid, work, *args)
    except OSError as error:
        raise ShelfAway.of(str(error.strerror), is_outage=error.errno in outage_errnos.IN_TRANSFER) from error


class Label(msgspec.Struct, frozen=True, kw_only=True):
    """What is signed of a checkpoint. `made_at`: seconds since 1970. `size_bytes` 0: it has only the moment of the files in which its job began.

    `parts`: the numbers of all that were saved together, of a parallel job. `software`, `memory_bytes`: as in its `Image`.
    """

    id: str
    job: str
    attempt: int
    user: str
    vo: str
    command: str
    node: str
    made_at: float
    size_bytes: int
    moment: bytes
    sha256: bytes = b""
    parts: tuple[int, ...] = ()
    software: Software | None = None
    memory_bytes: int = 0
    layers_bytes: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The part of `size_bytes` that is in layers. A negative one would let an image pass for an empty one."""
    reused_bytes: int = 0
    """See `Layers`."""


def part_name(checkpoint: str, index: int, leader: int = 0) -> str:
    """Return under which name a checkpoint has a part of its job. `leader`: its lowest part."""
    return f"{checkpoint}.p{index}" if index != leader else checkpoint


def checkpoint_of(name: str) -> str:
    """The other way round."""
    return name.partition(".")[0]


def _cipher(key: bytes) -> Cipher[modes.CTR]:
    if len(key) != KEY_BYTES:
        raise BadImage("the key of the checkpoint is damaged")
    return Cipher(algorithms.AES(key), modes.CTR(bytes(16)))


def label_of(record: bytes) -> tuple[Label, Statement]:
    """Read a label *without* checking who signed it. Raises BadImage."""
    statement = read_statement(record, what="checkpoint", bytes_max=LABEL_BYTES_MAX, refuse=BadImage)
    try:
        return msgspec.msgpack.decode(statement.body, type=Label), statement
    except (msgspec.MsgspecError, ValueError) as error:
        raise BadImage("the checkpoint's label cannot be read") from error


class CheckpointStore:
    """The store of one user's checkpoints, in `folder`. Errors of the file system are raised as OSError."""

    def __init__(self, folder: Path, whose: Whose) -> None:
        self.folder = folder
        self.whose = whose

    def put(self, label: Label, image: Image, files: Path, sign: Callable[[bytes], bytes]) -> None:
        """Store an image whose members are in `files`, in the place of one of the same id. It is there whole and on the disks, or not at all."""
        key, digest = os.urandom(KEY_BYTES), hashlib.sha256()
        head, cipher = msgspec.msgpack.encode(image), _cipher(key).encryptor()
        fresh = self.folder / f".{label.id}.new"
        with acting_as(self.whose):
            fresh.unlink(missing_ok=True)
            file = open(fresh, "xb", opener=lambda path, flags: os.open(path, flags, 0o600))  # noqa: SIM115  # closed below
        try:
            for piece in itertools.chain([len(head).to_bytes(4, "big") + head], self._while_space_lasts(files, image, file)):
                digest.update(piece)
                with acting_as(self.whose):
                    file.write(cipher.update(piece))
            record = sign(msgspec.msgpack.encode(msgspec.structs.replace(label, sha256=digest.digest())))
            with acting_as(self.whose):
                file.flush()
                os.setxattr(file.fileno(), KEY, key)
                os.setxattr(file.fileno(), LABEL, record)
                os.setxattr(file.fileno(), expiry.MARK, expiry.UNANNOUNCED)
                if needed := image.spec.image or image.software:
                    pins.pin(file.fileno(), needed.digest)
                os.fsync(file.fileno())
                self._check_layers(label.id, image)
                fresh.replace(self._path(label.id))
                self._sync()
                self._check_layers(label.id, image, is_stored=True)
        finally:
            with contextlib.suppress(OSError), file, acting_as(self.whose):  # the file is also closed after the job's lease
                fresh.unlink(missing_ok=True)
                file.close()

    def _check_layers(self, name: str, image: Image, *, is_stored: bool = False) -> None:
        """The user may `remove` a checkpoint while the next one, which needs the same layers, is being stored."""
        if image.layers and self.layers(name).versions(image.layers.files) is None:
            if is_stored:
                self.remove(name)
            raise PrecopyFailed("its earlier checkpoint was removed meanwhile")  # the caller begins a new chain at once

    def layers(self, name: str) -> store.LayerStore:
        """Return the layers of a checkpoint."""
        return store.LayerStore(self.folder, name, self.whose)

    def prune(self, name: str, before_at: float = math.inf) -> None:
        """Delete the layers that a checkpoint does not name. Outside its job's turn, `before_at` must spare those of a save.

        Raises:
            BadImage: the checkpoint is damaged or of a later version, and keeps all.
        """
        if not (layers := self.layers(name)).exists():
            return
        named = self.describe(name).layers if self.record(name) else None
        if (unused := layers.others(named.files if named else (), before_at)) or not named:
            with acting_as(self.whose):
                self._sync()  # else a power cut could bring the previous image back
            layers.delete(unused)

    def spare_bytes(self) -> float:
        """Return the largest size that passes `check_space`."""
        return math.inf if (free_bytes := self._free_bytes()) is None else space_check.usable_of(free_bytes)

    def check_space(self, size_bytes: int) -> None:
        """Raise NoSpaceForJob if the volume's quota or its disks cannot take so much."""
        if (free_bytes := self._free_bytes()) is not None:
            hint = "remove old checkpoints, or see `xos fs quota` and `xos fs osds`"
            space_check.check(size_bytes, free_bytes, f"volume {self.folder.name}", hint)

    def _free_bytes(self) -> int | None:
        """Return None if the volume's server has not heard of any disk yet."""
        with acting_as(self.whose):
            found = os.statvfs(self.folder)
        return space_check.free_in_volume(found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize) if found.f_blocks else None

    def reserve(self, file: BinaryIO, size_bytes: int) -> bool:
        """Extend a file by space for its next bytes. Return False if its disks cannot reserve space.

        The volume's free space is a sum, and the disks of one file may have much less. Raises NoSpaceForJob before they fill up.
        """
        self.check_space(size_bytes)
        with acting_as(self.whose):
            file.flush()
            os.fsync(file.fileno())  # the first bytes move the file away from a failed disk
            try:
                allocate(file.fileno(), 0, file.tell(), size_bytes + size_bytes // space_check.MARGIN_PART)
            except OSError as error:
                if error.errno == errno.EOPNOTSUPP:
                    return False
                if error.errno in (errno.ENOSPC, errno.EDQUOT):
                    text = f"it needs {size_bytes >> 20} MiB, and the disks that were chosen for its checkpoint cannot spare that"
                    raise space_check.NoSpaceForJob(text, "see `xos fs osds`") from error
                raise
            file.truncate(file.tell() + size_bytes)
        return True

    def _while_space_lasts(self, files: Path, image: Image, file: BinaryIO) -> Iterator[bytes]:
        guard = SpaceGuard(self, image.size_bytes, files.parent.parent)
        written_bytes = 0
        for piece in image_stream.pieces(files, image):
            guard.check(file, written_bytes)
            written_bytes = len(piece)
            yield piece

    def sweep(self, now_at: float) -> tuple[list[str], list[str]]:
        """Return the paths that have got their notice of expiry just now, and the checkpoints that are to be removed. Delete orphaned layers."""
        for name in self.names(store.SUFFIX):
            with contextlib.suppress(BadImage, FileNotFoundError):  # its layers go when it is removed
                self.prune(name, now_at - ORPHANED_S)
        images = {self._path(name).name: name for name in self.names() if name == checkpoint_of(name)}
        with acting_as(self.whose):
            found = expiry.sweep(self.folder, list(images), now_at)
        return found.announced, [images[path] for path in found.expired if path in images]

    def expiring(self, labels: list[Label], now_at: float) -> dict[str, float]:
        """Return from when on those of these checkpoints that have a notice may be deleted."""
        old = [label.id for label in labels if now_at - label.made_at >= expiry.UNUSED_DAYS * expiry.DAY_S]
        with acting_as(self.whose):
            return {name: at for name in old if (at := expiry.expires_at(self.folder, self._path(name).name))}

    def _path(self, name: str) -> Path:
        return self.folder / f"{name}{SUFFIX}"

    def _sync(self) -> None:
        folder = os.open(self.folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)

    def record(self, name: str) -> bytes | None:
        """Return the signed label of a checkpoint; None if there is none of that name."""
        try:
            with acting_as(self.whose):
                return os.getxattr(self._path(name), LABEL, follow_symlinks=False)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENODATA):
                raise
        return None

    def names(self, suffix: str = SUFFIX) -> list[str]:
        """Return those of all images, or of all files with another suffix."""
        with acting_as(self.whose):
            return [name.removesuffix(suffix) for name in os.listdir(self.folder) if name.endswith(suffix)]

    def labels(self) -> list[Label]:
        """Return what the checkpoints say of themselves, the oldest first. Files that are none are left out."""
        found = []
        for name in self.names():
            with contextlib.suppress(BadImage):
                found += [label for label in [label_of(self.record(name) or b"")[0]] if label.id == name]
        return sorted(found, key=lambda label: label.made_at)

    def remove(self, name: str) -> None:
        """Remove a checkpoint's files; they may be gone."""
        with acting_as(self.whose):
            self._path(name).unlink(missing_ok=True)
            if (layers := self.layers(name)).exists():
                layers.delete(layers.others(()))
                self._path(name).unlink(missing_ok=True)  # its job may have stored the next image on those layers

    def describe(self, name: str) -> Image:
        """Return what a checkpoint says that it is, unchecked."""
        with self._reading(name) as read:
            return _head(read)

    def get(self, label: Label, files: Path) -> Image:
        """Put the members of a checkpoint into the new folder `files`. Raises BadImage: it is not what its label says, and they must not be used."""
        digest = hashlib.sha256()
        with self._reading(label.id) as plain:

            def read(count: int) -> bytes:
                digest.update(data := plain(count))
                return data

            image = _head(read)
            if image.size_bytes != label.size_bytes - label.layers_bytes:
                raise BadImage(f"checkpoint {label.id} is damaged")
            unpacker = image_stream.Unpacker(files, image)
            while piece := read(image_stream.PIECE_BYTES):
                unpacker.put(piece)
        if digest.digest() != label.sha256:
            raise BadImage(f"checkpoint {label.id} is damaged")
        with acting_as(self.whose):
            os.utime(self._path(label.id), follow_symlinks=False)  # it expires by the time of its last use
        return image

    @contextlib.contextmanager
    def _reading(self, name: str) -> Iterator[Callable[[int], bytes]]:
        """Yield what reads the next bytes of a checkpoint in the clear. Raises NoCheckpoint."""
        try:
            with acting_as(self.whose):
                file: BinaryIO = open(self._path(name), "rb", opener=lambda path, flags: os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK))  # noqa: SIM115
        except FileNotFoundError as error:
            raise NoCheckpoint(f"checkpoint {checkpoint_of(name)} lacks its image {name}", "see `xos checkpoint`") from error
        with file:
            with acting_as(self.whose):
                is_file = stat.S_ISREG(os.fstat(file.fileno()).st_mode)
                cipher = _cipher(os.getxattr(file.fileno(), KEY) if is_file else b"").decryptor()

            def read(count: int) -> bytes:
                with acting_as(self.whose):
                    return cipher.update(file.read(count))

            yield read


class SpaceGuard:
    """Watches the space for one new file of `size_bytes`. Other checkpoints may be written meanwhile.

    `disk`: a folder on the node's own disk, which may hold a replica of the file.
    """

    def __init__(self, place: CheckpointStore, size_bytes: int, disk: Path) -> None:
        self._place, self._disk = place, disk
        self._size_bytes = self._left_bytes = size_bytes
        self._free_bytes = space_check.free_on(disk)
        self._margin_bytes = self._free_bytes // space_check.MARGIN_PART
        self._is_reserved = False
        self._count = 0

    def check(self, file: BinaryIO, written_bytes: int) -> None:
        """Raise NoSpaceForJob unless the rest fits, after a further piece. The first call may extend the file: see `CheckpointStore.reserve`."""
        left = self._left_bytes = max(0, self._left_bytes - written_bytes)
        if not self._count and left >= RESERVED_BYTES_MIN:
            fits_here = left + left // space_check.MARGIN_PART <= space_check.free_on(self._disk) - self._margin_bytes
            self._is_reserved = fits_here and self._place.reserve(file, left)
        if not self._is_reserved and not self._count % PIECES_A_CHECK:
            self._place.check_space(left)
        if space_check.free_on(self._disk) < self._margin_bytes:
            raise space_check.NoSpaceForJob(
                f"the node's disk cannot hold both its image of {self._size_bytes >> 20} MiB and a replica: "
                f"replicas or other files have used up the {space_check.usable_of(self._free_bytes) >> 20} MiB that it could spare",
                space_check.FREE_DISK,
            )
        self._count += 1


def _head(read: Callable[[int], bytes]) -> Image:
    image = read_image(read(min(int.from_bytes(read(4), "big"), HEAD_BYTES_MAX)), LAYERED_FORMAT)
    if image.format != (LAYERED_FORMAT if image.layers else FORMAT):
        raise BadImage("the checkpoint lacks the job's memory")
    return image
