"""Reads and writes below one folder, by paths that an untrusted far end may have chosen. Standard library and POSIX only.

No link in a path is followed; see `foundation.beneath`. A file is replaced by a rename and never written in place, so
a hard link carries no change out of the folder, and a kill leaves the old version or the new one.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import stat
import unicodedata
from collections.abc import Collection, Iterator
from typing import Final

from xtreemos.foundation.beneath import FOLDER, open_below
from xtreemos.transfer.errors import PathRefused
from xtreemos.transfer.wire import shown

REFUSED: Final = frozenset({".git", "git~1", ".hg", ".svn", ".jj", ".envrc", ".direnv", ".vscode", ".idea", ".xosignore", ".xos"})
"""Local programs obey these without being asked. `git~1` is the short name of `.git` on a Windows drive."""
PART_PREFIX: Final = ".xos-part-"
DEPTH_MAX: Final = 128
PATH_BYTES_MAX: Final = 4096


def folded(name: str) -> str:
    """Return one spelling for the names that macOS may treat as one: case, Unicode form and invisible characters do not count."""
    if name.isascii():
        return name.lower()
    return "".join(char for char in unicodedata.normalize("NFKD", name).casefold() if unicodedata.category(char) != "Cf")


def is_refused(name: str, refused: Collection[str] = REFUSED) -> bool:
    """Tell whether some file system would take a name for a refused one. Windows drops a stream's name, final dots and spaces."""
    return any(piece.partition(":")[0].rstrip(". ") in refused for piece in folded(name).split("\\"))


def steps(path: str, refused: Collection[str] = REFUSED) -> list[str]:
    """Return the names of a relative path. Raises PathRefused."""
    names = path.split("/")
    try:
        is_valid = len(os.fsencode(path)) <= PATH_BYTES_MAX and os.fsdecode(os.fsencode(path)) == path and "\0" not in path
    except UnicodeError:
        is_valid = False
    if not is_valid or len(names) > DEPTH_MAX or not {"", ".", ".."}.isdisjoint(names):
        raise PathRefused(f"{shown(path)} is no path inside the folder")
    if refused and any(is_refused(name, refused) for name in names):
        raise PathRefused(f"{shown(path)} has a protected name")
    return names


def safe_mode(mode: int) -> int:
    """Return the permissions for a received file: no set-id bits, readable by its owner, and writable by nobody else."""
    return mode & 0o755 | 0o400


class Folder:
    """An open folder; `close` it. Methods take relative paths, raise PathRefused or OSError, and never follow a link."""

    def __init__(self, root: str, refused: Collection[str] = REFUSED) -> None:
        self.root = os.path.realpath(root)
        self._refused = refused
        self._fd = os.open(self.root, FOLDER)

    def close(self) -> None:
        os.close(self._fd)

    @contextlib.contextmanager
    def parent(self, path: str, *, create: bool = False) -> Iterator[tuple[int, str]]:
        """Yield a descriptor of the folder that holds a path, and the last name. With `create`, missing folders are made."""
        *above, last = steps(path, self._refused)
        fd = _enter(self._fd, above, path, create=create)
        try:
            yield fd, last
        finally:
            os.close(fd)

    def stat(self, path: str) -> os.stat_result | None:
        """Return the status of an entry, or None if there is none."""
        try:
            with self.parent(path) as (fd, name):
                return os.lstat(name, dir_fd=fd)
        except FileNotFoundError:
            return None

    def open(self, path: str, flags: int = os.O_RDONLY, mode: int = 0o600) -> int:
        """Return a descriptor of a regular file. One with several names is not opened for writing."""
        assert not flags & os.O_TRUNC, "that would act before the check"
        with self.parent(path, create=bool(flags & os.O_CREAT)) as (fd, name):
            opened = os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY, mode, dir_fd=fd)
        status = os.fstat(opened)
        if not stat.S_ISREG(status.st_mode) or (flags & (os.O_WRONLY | os.O_RDWR) and status.st_nlink > 1):
            os.close(opened)
            raise PathRefused(f"{shown(path)} is no plain file")
        return opened

    def write(self, path: str, data: bytes, mode: int = 0o644, *, mtime_ns: int | None = None) -> None:
        """Create or replace a small file. For a large one, `open` a part file and `rename` it."""
        with self._replacing(path) as (fd, part):
            with open(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, safe_mode(mode), dir_fd=fd), "wb") as file:
                file.write(data)
            if mtime_ns is not None:
                os.utime(part, ns=(mtime_ns, mtime_ns), dir_fd=fd, follow_symlinks=False)

    def mkdir(self, path: str) -> None:
        """Make a folder and those above it, unless they exist."""
        os.close(_enter(self._fd, steps(path, self._refused), path, create=True))

    def rename(self, old: str, new: str, source: Folder | None = None) -> None:
        """Move an entry of this folder, or of `source`, replacing a file. A link that moves to another depth needs `check_link`."""
        with (source or self).parent(old) as (old_fd, old_name), self.parent(new, create=True) as (new_fd, new_name):
            os.rename(old_name, new_name, src_dir_fd=old_fd, dst_dir_fd=new_fd)

    def remove(self, path: str) -> None:
        """Remove a file, a link or an empty folder, if it exists."""
        with contextlib.suppress(FileNotFoundError), self.parent(path) as (fd, name):
            (os.rmdir if stat.S_ISDIR(os.lstat(name, dir_fd=fd).st_mode) else os.unlink)(name, dir_fd=fd)

    def symlink(self, path: str, target: str) -> None:
        """Create or replace a link that passes `check_link`."""
        target = self.check_link(path, target)
        with self._replacing(path) as (fd, part):
            os.symlink(target, part, dir_fd=fd)

    def check_link(self, path: str, target: str) -> str:
        """Return the target to store. Refuse a link that leads out of the folder, or could do so together with other links.

        `..` may stand only at the start: behind a link it means another folder. A linked folder must hold no way out, since an
        earlier, dangling link may lead through the new one.
        """
        above, names = steps(path, self._refused)[:-1], [name for name in target.split("/") if name not in ("", ".")]
        while above and names[:1] == [".."]:
            del above[-1], names[0]
        refusal = PathRefused(f"{shown(path)} is a link that may lead out of the folder")
        if target.startswith("/") or not names or ".." in names:
            raise refusal
        place = os.path.join(self.root, *steps("/".join(above + names), self._refused))
        if not self._holds(place):
            raise refusal
        for folder, folders, files in os.walk(place):
            links = filter(os.path.islink, (os.path.join(folder, name) for name in folders + files))
            if any(os.path.isdir(link) or not self._holds(link) for link in links):
                raise refusal
        return re.sub("/+", "/", target)  # Python's realpath takes the loop a -> a//etc for /etc

    def _holds(self, place: str) -> bool:
        names = os.path.relpath(os.path.realpath(place), self.root).split("/")
        return names[0] != ".." and not any(is_refused(name, self._refused) for name in names)

    @contextlib.contextmanager
    def _replacing(self, path: str) -> Iterator[tuple[int, str]]:
        part = PART_PREFIX + os.urandom(8).hex()
        with self.parent(path, create=True) as (fd, name):
            try:
                yield fd, part
                os.rename(part, name, src_dir_fd=fd, dst_dir_fd=fd)
            except BaseException:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(part, dir_fd=fd)
                raise


def _enter(fd: int, names: list[str], path: str, *, create: bool) -> int:
    try:
        return open_below(fd, names, FOLDER, create_mode=0o777 if create else None)
    except OSError as error:
        if error.errno in (errno.ELOOP, errno.ENOTDIR):
            raise PathRefused(f"{shown(path)} leads through a link or a file") from error
        raise
