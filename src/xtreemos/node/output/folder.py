"""The folder of a user's saved output, `~/.xos-output`, with one file `JOB.ATTEMPT.stdout` or `.stderr` for each stream that is not empty.
While a job runs, these names end in `.interim`.

Short streams of an array's tasks that end together share a file `FIRST-LAST.RANDOM.pack` instead. It is a MessagePack map from those
names to the streams; FIRST and LAST are the least and the greatest of its job ids in ASCII order.

Each file is encrypted with AES-256-CTR under a key of its own, which is the file's attribute `user.xos.key`. As with checkpoints, the
attribute is stored on core nodes, so the owners of the home's disks cannot read output that `--on` has kept from their machines.

Everything here blocks and is for a thread. The user can change anything in the folder, so it is used with the user's rights, no link
is followed, and only regular files are read. An OSError is the file system's own.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from xtreemos.errors import UsageError
from xtreemos.foundation import documents
from xtreemos.node.output import retention
from xtreemos.node.output.retention import LIMITS_NAME, Limits, Saved
from xtreemos.node.volumes.checkpoint_volume import Whose, acting_as

NAME: Final = ".xos-output"
ERROR_NAME: Final = "limits.error"
KEY: Final = "user.xos.key"
KEY_BYTES: Final = 32
BLOCK_BYTES: Final = 16
PIECE_BYTES: Final = 1 << 20
FREE_PART: Final = 8
"""A long stream takes at most this fraction of the home's free space."""
PACK_BYTES_MAX: Final = 16 << 20
_PACK: Final = re.compile(r"(j[a-z2-7]{12})-(j[a-z2-7]{12})\.[0-9a-f]{16}\.pack")
_OURS: Final = re.compile(rf"(j[a-z2-7]{{12}}\.\d+\.std(out|err)(\.interim)?|{_PACK.pattern})(\.new)?")


def pieces(source: BinaryIO, bytes_max: int) -> Iterator[bytes]:
    """Yield the content of a file; of a longer one than `bytes_max` the beginning and the end, with a line between them."""
    size = os.fstat(source.fileno()).st_size
    spans = [(0, size)] if size <= bytes_max else [(0, bytes_max // 2), (size - bytes_max // 2, size)]
    for start, end in spans:
        if start:
            yield f"\nxos: {start - spans[0][1]} bytes are left out of this saved copy of the output\n".encode()
        for at in range(start, end, PIECE_BYTES):
            yield os.pread(source.fileno(), min(PIECE_BYTES, end - at), at)


def _cipher(key: bytes, offset: int = 0) -> Callable[[bytes], bytes]:
    """Return the function that encrypts, or decrypts, the successive pieces of a file from `offset` on."""
    if len(key) != KEY_BYTES:
        raise OSError(errno.EINVAL, "its key is damaged")
    context = Cipher(algorithms.AES(key), modes.CTR((offset // BLOCK_BYTES).to_bytes(BLOCK_BYTES, "big"))).encryptor()
    context.update(bytes(offset % BLOCK_BYTES))
    return context.update


class OutputFolder:
    """The saved output of one user, whose home volume is mounted at `home`."""

    def __init__(self, home: Path, whose: Whose) -> None:
        self._home = home
        self._whose = whose

    @contextlib.contextmanager
    def _entered(self, *, make: bool = False) -> Iterator[int]:
        """Act as the user, and yield a descriptor of the folder."""
        with acting_as(self._whose):
            if make and not os.path.lexists(self._home / NAME):
                (self._home / NAME).mkdir(mode=0o700, exist_ok=True)
            folder = os.open(self._home / NAME, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            try:
                yield folder
            finally:
                os.close(folder)

    def save(self, sources: Mapping[str, Path], *, packed: bool = False) -> tuple[int, Limits | None]:
        """Copy files of this node under the given names; each is whole and durable, or absent. If `packed`, they must be short.

        Returns how much they count towards the quota, and the user's limits: None if the file of limits has a mistake.
        """
        with contextlib.ExitStack() as stack:
            pack = _pack(sources) if packed else {}
            opened = {} if packed else {name: stack.enter_context(path.open("rb")) for name, path in sources.items()}
            folder = stack.enter_context(self._entered(make=True))
            limits = _limits(folder)
            if limits is not None and not limits.days:
                return 0, limits
            bytes_max = (limits or Limits()).stream_bytes_max
            if any(os.fstat(file.fileno()).st_size > PIECE_BYTES for file in opened.values()):  # others need the free space, too
                home = os.fstatvfs(folder)
                bytes_max = min(bytes_max, max(PIECE_BYTES, home.f_bavail * home.f_frsize // FREE_PART))
            files = pack | {name: pieces(file, bytes_max) for name, file in opened.items()}
            sizes = [_put(folder, name, content, os.urandom(KEY_BYTES)) for name, content in files.items()]
            os.fsync(folder)
            return sum(map(retention.counted_bytes, sizes)), limits

    def read(self, name: str, offset: int, count: int) -> bytes:
        """Return a part of a saved stream. Raises FileNotFoundError if it was not saved, or has expired."""
        with self._entered() as folder:
            try:
                return _decrypted(folder, name, offset, count)
            except FileNotFoundError:
                if (stream := _from_packs(folder, name)) is None:
                    raise
                return stream[offset : offset + count]

    def remove(self, names: Iterable[str]) -> None:
        """Delete those of these files that exist."""
        with self._entered() as folder:
            for name in names:
                _remove(folder, name)

    def prune(self, limits: Limits, now_at: float) -> None:
        """Delete the saved output that exceeds the limits. Other files are left alone."""
        with self._entered() as folder:
            files = []
            for name in filter(_OURS.fullmatch, os.listdir(folder)):
                with contextlib.suppress(FileNotFoundError):  # another node has deleted it
                    found = os.lstat(name, dir_fd=folder)
                    files += [Saved(name, found.st_mtime, found.st_size)] if stat.S_ISREG(found.st_mode) else []
            for name in retention.expired(files, limits, now_at):
                _remove(folder, name)


def _pack(sources: Mapping[str, Path]) -> dict[str, Iterator[bytes]]:
    """Return the name and the content of one file that holds all these streams."""
    jobs = [name.partition(".")[0] for name in sources]
    content = msgspec.msgpack.encode({name: path.read_bytes() for name, path in sources.items()})
    return {f"{min(jobs)}-{max(jobs)}.{os.urandom(8).hex()}.pack": iter([content])}


def _from_packs(folder: int, name: str) -> bytes | None:
    """Return a stream that shares its file with others. A pack that cannot be read matters only if no other one has the stream."""
    job, failure = name.partition(".")[0], None
    for pack in filter(None, map(_PACK.fullmatch, os.listdir(folder))):
        if not pack[1] <= job <= pack[2]:
            continue
        try:
            streams = msgspec.msgpack.decode(_decrypted(folder, pack[0], 0, PACK_BYTES_MAX), type=dict[str, bytes])
        except OSError as error:
            failure = error
        except (msgspec.DecodeError, UnicodeDecodeError):
            failure = OSError(errno.EINVAL, f"{pack[0]} is damaged")
        else:
            if name in streams:
                return streams[name]
    if failure:
        raise failure
    return None


def _decrypted(folder: int, name: str, offset: int, count: int) -> bytes:
    with _open_regular(folder, name) as file:
        return _cipher(os.getxattr(file.fileno(), KEY), offset)(os.pread(file.fileno(), count, offset))


def _remove(folder: int, name: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(name, dir_fd=folder)


def _open_regular(folder: int, name: str) -> BinaryIO:
    fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY, dir_fd=folder)
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        os.close(fd)
        raise OSError(errno.EINVAL, "not a regular file", name)
    return open(fd, "rb")


def _put(folder: int, name: str, content: Iterator[bytes], key: bytes = b"") -> int:
    """Write a file under a temporary name, encrypted if there is a key; sync it and rename it; return its size."""
    fresh = f"{name}.new"
    try:
        with open(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder), "wb") as file:
            if key:
                os.setxattr(file.fileno(), KEY, key)
            size = sum(map(file.write, map(_cipher(key), content) if key else content))
            file.flush()
            os.fsync(file.fileno())
        os.rename(fresh, name, src_dir_fd=folder, dst_dir_fd=folder)
    except OSError:
        _remove(folder, fresh)  # it would take the user's space, and stand in the way of the next try
        raise
    return size


def _limits(folder: int) -> Limits | None:
    """Return the user's limits. A mistake in their file is written beside it, since no user is there to be told."""
    try:
        with _open_regular(folder, LIMITS_NAME) as file:
            limits = retention.limits_of(documents.read_stream(file, LIMITS_NAME, bytes_max=retention.LIMITS_BYTES_MAX))
    except FileNotFoundError:
        return Limits()
    except UsageError as error:
        _put(folder, ERROR_NAME, iter([f"{error.line()}; no output is deleted until that is corrected\n".encode()]))
        return None
    _remove(folder, ERROR_NAME)
    return limits
