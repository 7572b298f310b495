"""The files of a volume of images. Standard library only, since a far end runs it, too.

Jobs and their nodes may have written to the volume, and this code runs outside any sandbox. It therefore follows no link in the
volume, and checks the volume's owner at every access: any member can create a volume of that name while there is none.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import secrets
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

from xtreemos.errors import PermissionRefused
from xtreemos.images import pins
from xtreemos.images.errors import BadImage

_NO_LINK: Final = os.O_NOFOLLOW | os.O_NONBLOCK


class Volume:
    """A mounted volume. `kind` is one of its directories. OSError is the file system's own."""

    def __init__(self, folder: Path, *, is_shared: bool = False) -> None:
        self.folder = folder
        self._is_shared = is_shared

    def pinned(self) -> list[str]:
        """Return the digests that the user's checkpoints need."""
        return sorted(pins.pinned(self.folder))

    def put_link(self, kind: str, name: str, target: str) -> None:
        with self._entered(kind, make=True) as folder:
            os.symlink(target, fresh := _fresh(), dir_fd=folder)
            os.replace(fresh, name, src_dir_fd=folder, dst_dir_fd=folder)
            os.fsync(folder)

    def put(self, kind: str, name: str, data: bytes) -> None:
        """Write a file unless it has this content. A damaged one is replaced, so adding an image again repairs it."""
        with contextlib.suppress(FileNotFoundError, BadImage), self._open(kind, name, "rb") as file:
            if file.read(len(data) + 1) == data:
                return
        with self._entered(kind, make=True) as folder:
            fresh = _fresh()
            try:
                with self._open(kind, fresh, "xb") as file:
                    file.write(data)
                    file.flush()
                    os.fsync(file.fileno())
                os.replace(fresh, name, src_dir_fd=folder, dst_dir_fd=folder)
            finally:
                self.unlink(kind, fresh)
            os.fsync(folder)

    def lock(self, name: str, operation: int) -> int:
        """Return a handle that holds a `flock` until `unlock`."""
        with self._open("locks", name, "ab+") as file:
            fcntl.flock(file, operation)
            return os.dup(file.fileno())

    def unlock(self, handle: int) -> None:
        os.close(handle)

    def link(self, kind: str, name: str) -> tuple[str, float]:
        """Return the text of a link, and its time."""
        with self._entered(kind) as folder:
            return os.readlink(name, dir_fd=folder), os.lstat(name, dir_fd=folder).st_mtime

    def read(self, kind: str, name: str, bytes_max: int) -> bytes:
        with self._open(kind, name, "rb") as file:
            return file.read(min(os.fstat(file.fileno()).st_size, bytes_max))

    def exists(self) -> bool:
        return self.folder.exists()

    def space(self) -> tuple[int, int]:
        """Return the total and the free bytes."""
        disk = shutil.disk_usage(self.folder)
        return disk.total, disk.free

    @contextlib.contextmanager
    def _entered(self, kind: str, *, make: bool = False) -> Iterator[int]:
        """Yield a descriptor of a directory of the volume. Raises PermissionRefused, BadImage."""
        with contextlib.ExitStack() as held:
            held.callback(os.close, top := os.open(self.folder, os.O_RDONLY | os.O_DIRECTORY))
            if not self._is_shared:
                check_owner(self.folder, os.fstat(top))
            if make:
                with contextlib.suppress(FileExistsError):
                    os.mkdir(kind, dir_fd=top)
            with self._refusing_links(kind):
                held.callback(os.close, folder := os.open(kind, os.O_RDONLY | os.O_DIRECTORY | _NO_LINK, dir_fd=top))
            yield folder

    def _open(self, kind: str, name: str, mode: str) -> IO[bytes]:
        with self._entered(kind, make=mode != "rb") as folder, self._refusing_links(f"{kind}/{name}"):
            file = open(name, mode, opener=lambda path, flags: os.open(path, flags | _NO_LINK, 0o666, dir_fd=folder))  # noqa: SIM115  # the caller closes it
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            file.close()
            raise BadImage(f"{kind}/{name} in volume {self.folder.name} is no regular file", "remove it")
        return file

    @contextlib.contextmanager
    def _refusing_links(self, path: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno not in (errno.ELOOP, errno.ENOTDIR):
                raise
            raise BadImage(f"{path} in volume {self.folder.name} is a symbolic link or of the wrong type", "remove it") from error

    def times(self, kind: str) -> dict[str, float]:
        """Return the names in a directory, sorted, with their modification times."""
        found: dict[str, float] = {}
        with contextlib.suppress(FileNotFoundError), self._entered(kind) as folder:
            for name in sorted(os.listdir(folder)):
                with contextlib.suppress(FileNotFoundError):  # it was renamed or removed meanwhile
                    found[name] = os.lstat(name, dir_fd=folder).st_mtime
        return found

    def unlink(self, kind: str, name: str) -> None:
        with contextlib.suppress(FileNotFoundError), self._entered(kind) as folder:
            os.unlink(name, dir_fd=folder)


def _fresh() -> str:
    return f".{secrets.token_hex(8)}"


def check_owner(folder: Path, status: os.stat_result) -> None:
    """Raise PermissionRefused unless a volume is the caller's."""
    if status.st_uid != os.getuid():
        raise PermissionRefused(
            f"volume {folder.name}, which would store your images, belongs to somebody else",
            "its owner or an administrator of the VO can remove it",
        )
