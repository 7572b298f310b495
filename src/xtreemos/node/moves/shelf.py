"""Checkpoints as files: `ID.image` in the user's volume for them, and `ID.pN.image` for further parts of a parallel job. All here blocks, and is for a thread.

    the file       AES-256-CTR of: length of the `Image` (4 bytes, big-endian), the `Image` as MessagePack, its members
    user.xos.key   the key, which is used once
    user.xos.label the `Label`, signed by the node that has saved the job; it has the SHA-256 of what was encrypted
    user.xos.image the digest of the software image that it needs, if any: see `images.pins`
    user.xos.expiry see `expiry`

Attributes lie with the names, on core nodes. So the owners of the disks that hold the file cannot read it, and its user can. Its user can change it, too:
only what a trusted node has signed is given to CRIU.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import itertools
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from xtreemos.errors import NotFound
from xtreemos.foundation.criu.wire import BadImage
from xtreemos.foundation.files import allocate
from xtreemos.images import pins
from xtreemos.node.moves import expiry, members, space
from xtreemos.node.moves.model import Image, Software, read_image
from xtreemos.node.moves.volume import Whose, acting_as
from xtreemos.vo.statement import Statement, read_statement

DOMAIN = b"xos-checkpoint-v1|"
SUFFIX = ".image"
KEY, LABEL = "user.xos.key", "user.xos.label"
KEY_BYTES = 32
PIECES_A_CHECK = 16
RESERVED_BYTES_MIN = 64 << 20
LABEL_BYTES_MAX = 64 * 1024
HEAD_BYTES_MAX = 16 << 20


class NoCheckpoint(NotFound):
    """The user has no checkpoint of that name; `xos checkpoint` lists them."""

    code = "no-checkpoint"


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


def part_name(checkpoint: str, index: int) -> str:
    """Return under which name a checkpoint has a part of its job."""
    return f"{checkpoint}.p{index}" if index else checkpoint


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


class Shelf:
    """One user's checkpoints in `folder`. OSError is the file system's own word."""

    def __init__(self, folder: Path, whose: Whose) -> None:
        self.folder = folder
        self._whose = whose

    def put(self, label: Label, image: Image, files: Path, sign: Callable[[bytes], bytes]) -> None:
        """Store an image whose members are in `files`, in the place of one of the same id. It is there whole and on the disks, or not at all."""
        fresh, key, digest = self.folder / f".{label.id}.new", os.urandom(KEY_BYTES), hashlib.sha256()
        head, cipher = msgspec.msgpack.encode(image), _cipher(key).encryptor()
        with acting_as(self._whose):
            fresh.unlink(missing_ok=True)
            file = open(fresh, "xb", opener=lambda path, flags: os.open(path, flags, 0o600))  # noqa: SIM115  # closed below
        try:
            for piece in itertools.chain([len(head).to_bytes(4, "big") + head], self._while_space_lasts(files, image, file)):
                digest.update(piece)
                with acting_as(self._whose):
                    file.write(cipher.update(piece))
            record = sign(msgspec.msgpack.encode(msgspec.structs.replace(label, sha256=digest.digest())))
            with acting_as(self._whose):
                file.flush()
                os.setxattr(file.fileno(), KEY, key)
                os.setxattr(file.fileno(), LABEL, record)
                os.setxattr(file.fileno(), expiry.MARK, expiry.UNANNOUNCED)
                if needed := image.spec.image or image.software:
                    pins.pin(file.fileno(), needed.digest)
                os.fsync(file.fileno())
                fresh.replace(self._path(label.id))
                self._sync()
        finally:
            with contextlib.suppress(OSError), file, acting_as(self._whose):  # the file is also closed after the job's lease
                fresh.unlink(missing_ok=True)
                file.close()

    def check_space(self, size_bytes: int) -> None:
        """Raise NoSpaceForJob if the volume's quota or its disks cannot take so much."""
        with acting_as(self._whose):
            found = os.statvfs(self.folder)
        if found.f_blocks:  # else its server has not heard of any disk yet
            hint = "remove old checkpoints, or see `xos fs quota` and `xos fs osds`"
            space.check(size_bytes, found.f_bavail * found.f_frsize, f"volume {self.folder.name}", hint)

    def reserve(self, file: BinaryIO, size_bytes: int) -> bool:
        """Extend a file by space for its next bytes. Return False if its disks cannot reserve space.

        The volume's free space is a sum, and the disks of one file may have much less. Raises NoSpaceForJob before they fill up.
        """
        self.check_space(size_bytes)
        with acting_as(self._whose):
            file.flush()
            os.fsync(file.fileno())  # the first bytes move the file away from a failed disk
            try:
                allocate(file.fileno(), 0, file.tell(), size_bytes + size_bytes // space.MARGIN_PART)
            except OSError as error:
                if error.errno == errno.EOPNOTSUPP:
                    return False
                if error.errno in (errno.ENOSPC, errno.EDQUOT):
                    text = f"it needs {size_bytes >> 20} MiB, and the disks that were chosen for its checkpoint cannot spare that"
                    raise space.NoSpaceForJob(text, "see `xos fs osds`") from error
                raise
            file.truncate(file.tell() + size_bytes)
        return True

    def _while_space_lasts(self, files: Path, image: Image, file: BinaryIO) -> Iterator[bytes]:
        """Yield the pieces of an image. Other checkpoints may be written meanwhile, and a replica may share the disk with `files`."""
        left, margin_bytes = image.size_bytes, space.free_on(files.parent.parent) // space.MARGIN_PART
        is_large = left >= RESERVED_BYTES_MIN  # the label at a job's start has no image, and no folder `files`
        fits_here = is_large and left + left // space.MARGIN_PART <= space.free_on(files) - margin_bytes
        is_reserved = fits_here and self.reserve(file, left)
        for number, piece in enumerate(members.pieces(files, image)):
            if not is_reserved and not number % PIECES_A_CHECK:
                self.check_space(left)
            if space.free_on(files) < margin_bytes:
                raise space.NoSpaceForJob(f"the node's disk cannot hold both its image of {image.size_bytes >> 20} MiB and a replica")
            left -= len(piece)
            yield piece

    def sweep(self, now_at: float) -> tuple[list[str], list[str]]:
        """Return the paths that have got their notice of expiry just now, and the checkpoints that are to be removed."""
        images = {self._path(name).name: name for name in self.names() if name == checkpoint_of(name)}
        with acting_as(self._whose):
            found = expiry.sweep(self.folder, list(images), now_at)
        return found.announced, [images[path] for path in found.expired if path in images]

    def expiring(self, labels: list[Label], now_at: float) -> dict[str, float]:
        """Return from when on those of these checkpoints that have a notice may be deleted."""
        old = [label.id for label in labels if now_at - label.made_at >= expiry.UNUSED_DAYS * expiry.DAY_S]
        with acting_as(self._whose):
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
            with acting_as(self._whose):
                return os.getxattr(self._path(name), LABEL, follow_symlinks=False)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENODATA):
                raise
        return None

    def names(self) -> list[str]:
        """Return those of all images."""
        with acting_as(self._whose):
            return [name.removesuffix(SUFFIX) for name in os.listdir(self.folder) if name.endswith(SUFFIX)]

    def labels(self) -> list[Label]:
        """Return what the checkpoints say of themselves, the oldest first. Files that are none are left out."""
        found = []
        for name in self.names():
            with contextlib.suppress(BadImage):
                found += [label for label in [label_of(self.record(name) or b"")[0]] if label.id == name]
        return sorted(found, key=lambda label: label.made_at)

    def remove(self, name: str) -> None:
        """Remove a checkpoint's file; it may be gone."""
        with acting_as(self._whose):
            self._path(name).unlink(missing_ok=True)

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
            if image.size_bytes != label.size_bytes:
                raise BadImage(f"checkpoint {label.id} is damaged")
            unpacker = members.Unpacker(files, image)
            while piece := read(members.PIECE_BYTES):
                unpacker.put(piece)
        if digest.digest() != label.sha256:
            raise BadImage(f"checkpoint {label.id} is damaged")
        with acting_as(self._whose):
            os.utime(self._path(label.id), follow_symlinks=False)  # it expires by the time of its last use
        return image

    @contextlib.contextmanager
    def _reading(self, name: str) -> Iterator[Callable[[int], bytes]]:
        """Yield what reads the next bytes of a checkpoint in the clear."""
        with acting_as(self._whose):
            file: BinaryIO = open(self._path(name), "rb", opener=lambda path, flags: os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK))  # noqa: SIM115
        with file:
            with acting_as(self._whose):
                is_file = stat.S_ISREG(os.fstat(file.fileno()).st_mode)
                cipher = _cipher(os.getxattr(file.fileno(), KEY) if is_file else b"").decryptor()

            def read(count: int) -> bytes:
                with acting_as(self._whose):
                    return cipher.update(file.read(count))

            yield read


def _head(read: Callable[[int], bytes]) -> Image:
    return read_image(read(min(int.from_bytes(read(4), "big"), HEAD_BYTES_MAX)))
