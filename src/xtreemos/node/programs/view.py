"""Looks at files as a job will see them, without a sandbox.

Its paths and links are a guest's. So the caller acts as the job's user, and the kernel never follows a link: each name is opened below
the descriptor of its folder, and a link is resolved here, within the places that the job is shown.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import re
import stat
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from xtreemos.foundation.beneath import open_below
from xtreemos.node.programs import elf

LINKS_MAX = 40
STEPS_MAX = 20_000
"""The names that one check may look at."""
HEAD_BYTES = 4096
LOADER_CACHE = "/etc/ld.so.cache"
_KEPT_MAX = 256
_kept: dict[tuple[int, ...], elf.Elf] = {}


class Unknown(Exception):  # never shown to a user
    """What the job will find cannot be told from outside its sandbox."""


@dataclass(frozen=True, slots=True)
class File:
    """A name that exists. `path` is the job's, without links. `head` and `elf` are read only on request."""

    path: str
    is_executable: bool
    head: bytes = b""
    elf: elf.Elf | None = None


class View:
    """The files of one job. All methods raise Unknown."""

    def __init__(self, shown: Mapping[str, str], links: Mapping[str, str], unknown: Collection[str]) -> None:
        """`shown`: place in the sandbox -> folder of this machine. `links`: those of its root. `unknown`: places with other content."""
        self._shown = shown
        self._links = links
        self._unknown = unknown
        self._steps = 0

    def find(self, path: str, *, read: bool = False) -> File | None:
        """Return the file at an absolute path, or None if there is none."""
        names = path.split("/")
        try:
            for _ in range(LINKS_MAX):
                found = self._walk(names, read=read)
                if not isinstance(found, list):
                    return found
                names = found
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ENOTDIR):
                return None
            raise Unknown(path) from error
        except elf.Unreadable as error:
            raise Unknown(path) from error
        raise Unknown(path)

    def _walk(self, names: list[str], *, read: bool) -> File | list[str] | None:
        """Go down to the file, or to the first link or `..`; then return the names with which to start again."""
        at, handle = "", None
        with contextlib.ExitStack() as handles:
            for index, name in enumerate(names):
                if name in ("", "."):
                    continue
                self._steps += 1
                if name == "..":
                    return [*at.split("/")[:-1], *names[index + 1 :]]
                above, at = at, f"{at}/{name}"
                if at in self._unknown or self._steps > STEPS_MAX:
                    raise Unknown(at)
                target = self._links.get(at)
                if at in self._shown:
                    handle = os.open(self._shown[at], os.O_PATH)
                    handles.callback(os.close, handle)
                elif handle is not None:
                    handle = open_below(handle, [name], os.O_PATH)
                    handles.callback(os.close, handle)
                    target = os.readlink("", dir_fd=handle) if stat.S_ISLNK(os.fstat(handle).st_mode) else None
                elif target is None and not any(
                    place.startswith(f"{at}/") for place in (*self._shown, *self._links, *self._unknown)
                ):
                    return None
                if target is not None:
                    return [*os.path.join(above, target).split("/"), *names[index + 1 :]]
            return File(at, is_executable=False) if handle is None else _file(at, handle, read=read)

    def cached_libraries(self, name: str) -> list[str]:
        """Return the paths that the loader's cache has for a library, for any architecture."""
        try:
            return _loader_cache(os.stat(LOADER_CACHE).st_mtime_ns).get(name, [])
        except OSError as error:
            raise Unknown(LOADER_CACHE) from error


def _file(path: str, handle: int, *, read: bool) -> File:
    facts = os.fstat(handle)
    is_regular = stat.S_ISREG(facts.st_mode)
    is_executable = is_regular and bool(facts.st_mode & 0o111)
    if not (read and is_regular):
        return File(path, is_executable)
    key = facts.st_dev, facts.st_ino, facts.st_size, facts.st_mtime_ns, facts.st_ctime_ns, facts.st_uid
    is_public = facts.st_uid == 0 and facts.st_mode & stat.S_IROTH
    if is_public and (known := _kept.get(key)) is not None:
        return File(path, is_executable, elf=known)
    with open(f"/proc/self/fd/{handle}", "rb") as file:

        def pread(count: int, offset: int) -> bytes:
            file.seek(min(offset, facts.st_size))
            return file.read(count)

        if not (head := pread(HEAD_BYTES, 0)).startswith(elf.MAGIC):
            return File(path, is_executable, head)
        parsed = elf.parse(pread)
    if is_public:
        if len(_kept) >= _KEPT_MAX:
            _kept.clear()
        _kept[key] = parsed
    return File(path, is_executable, elf=parsed)


@functools.lru_cache(1)
def _loader_cache(_changed_ns: int) -> dict[str, list[str]]:
    """Every format of the cache ends with a table of strings, in which a library's path ends with the name by which it is needed."""
    found: dict[str, list[str]] = {}
    with open(LOADER_CACHE, "rb") as file:
        for path in map(os.fsdecode, re.findall(rb"/[ -~]+(?=\0)", file.read())):
            found.setdefault(os.path.basename(path), []).append(path)
    return found
