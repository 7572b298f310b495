"""Keeps the machine's sockets and FIFOs from jobs. A read-only mount stops neither `connect` nor the opening of a FIFO.

The kernel finds a listener or a pipe by its inode, and an overlay has inodes of its own. So a sandbox gets SERVICE_DATA as overlays,
which also stop the sockets that appear later. The other system folders stay binds, because an overlay lacks the mounts below it, does
not notice that a file has been replaced, and begins with a cold cache. Their few sockets and FIFOs are searched for, and masked.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import stat
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from xtreemos.foundation.jobd.model import SERVICE_DATA, SOFTWARE
from xtreemos.foundation.mountinfo import MountRow
from xtreemos.foundation.sandbox import SystemTree

PACKAGE_DATA: Final = (
    *(f"/var/lib/{name}" for name in ("alternatives", "ca-certificates", "dpkg", "ghc", "ghostscript", "rpm", "texmf")),
    *(f"/var/cache/{name}" for name in ("fontconfig", "ldconfig", "man")),
)
"""All that jobs see of SERVICE_DATA on a machine without overlays."""
SEARCHED: Final = ("/etc", "/opt", "/usr/local")
SEARCH_DEPTH: Final = 5
MASK_DEPTH_MAX: Final = 32
REMOTE_KINDS: Final = ("nfs", "fuse", "cifs", "smb", "ceph", "lustre", "gpfs", "beegfs", "afs", "9p", "autofs")
_FSOPEN, _FSCONFIG, _FSOPEN_CLOEXEC, _SET_STRING, _CREATE = 430, 431, 1, 1, 6


def overlay_trouble(folder: str, empty: str) -> str:
    """Return why the kernel makes no overlay of a folder, or "". Nothing is mounted."""
    call, layers = ctypes.CDLL(None, use_errno=True).syscall, os.fsencode(f"{folder}:{empty}")
    if (fd := call(_FSOPEN, b"overlay", _FSOPEN_CLOEXEC)) < 0:
        return os.strerror(ctypes.get_errno())
    has_failed = call(_FSCONFIG, fd, _SET_STRING, b"lowerdir", layers, 0) or call(_FSCONFIG, fd, _CREATE, None, None, 0)
    os.close(fd)
    return os.strerror(ctypes.get_errno()) if has_failed else ""


def screened(system: SystemTree, empty: Path) -> tuple[SystemTree, str]:
    """Return the tree with overlays, and ""; or else the tree with PACKAGE_DATA, and the reason. The folder `empty` is made."""
    empty.mkdir(parents=True, exist_ok=True)
    for folder in set(SERVICE_DATA).intersection(system.folders):
        if trouble := overlay_trouble(folder, str(empty)):
            kept = (one for one in system.folders if one not in SERVICE_DATA)
            return replace(system, folders=(*kept, *filter(os.path.isdir, PACKAGE_DATA))), trouble
    return replace(system, empty=str(empty)), ""


def bound_paths(table: str) -> set[str]:
    """Return the absolute paths in the text of /proc/net/unix. Pure."""
    return {row[7] for line in table.split("\n") if len(row := line.split(None, 7)) == 8 and row[7].startswith("/")}


def on_local_disks(paths: Iterable[str], mounts: Iterable[MountRow]) -> set[str]:
    """Leave out the paths on file servers. crun looks up each mask, so a dead server would block every start. Pure."""
    remote = tuple(f"{row.place}/" for row in mounts if row.kind.startswith(REMOTE_KINDS))
    return {path for path in paths if not path.startswith(remote)}


def on_file_servers(table: str, mounts: Iterable[MountRow]) -> list[str]:
    """Return the sockets in the text of /proc/net/unix that jobs see, and that get no mask because they lie on a file server. Pure."""
    seen = {path for path in bound_paths(table) if path.startswith(tuple(f"{folder}/" for folder in SOFTWARE))}
    return sorted(seen - on_local_disks(seen, mounts))


def search(folder: str, skipped: Collection[str], depth: int = SEARCH_DEPTH) -> Iterator[str]:
    """Yield the special files below a folder, without following links or entering the `skipped` folders. Blocks."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError), os.scandir(folder) as entries:
        for entry in entries:
            if entry.is_symlink() or entry.is_file() or entry.path in skipped:
                continue
            if not entry.is_dir():
                yield entry.path
            elif depth > 1:
                yield from search(entry.path, skipped, depth - 1)


def exposed(paths: Iterable[str], folders: Iterable[str]) -> dict[str, int]:
    """Return the real paths of those `paths` that are sockets or FIFOs below `folders`, sorted. Blocks.

    Each has a number that changes when a socket is made anew: its ctime. That of a FIFO changes with each write, so it has its inode.
    """
    below, found = tuple(f"{folder}/" for folder in folders), {}
    for listed in (one for one in paths if one.startswith(below)):
        with contextlib.suppress(OSError, RecursionError):  # it has gone or is a chain of links, and crun could not reach it either
            path = os.path.realpath(listed)
            status = os.lstat(path)
            is_channel = stat.S_IFMT(status.st_mode) in (stat.S_IFSOCK, stat.S_IFIFO)
            if is_channel and path.startswith(below) and path.isprintable():  # a bundle holds only UTF-8
                found[path] = status.st_ctime_ns if stat.S_ISSOCK(status.st_mode) else status.st_ino
    return dict(sorted(found.items()))


def covering(paths: Collection[str], count_max: int, folder: str = "") -> list[str]:
    """Return at most `count_max` (> 0) masks that cover all `paths`: the paths themselves, or else folders that hold them. Pure.

    The entries of a folder share its masks by max-min fairness. A user who creates many sockets thus uncovers no other socket,
    and leaves other folders their share. `folder` holds all `paths`.
    """
    if len(paths) <= count_max:
        return sorted(paths)
    entries: dict[str, list[str]] = {}
    for path in paths:
        entries.setdefault(path[len(folder) + 1 :].partition("/")[0], []).append(path)
    if len(entries) > count_max or folder.count("/") >= MASK_DEPTH_MAX:
        return [folder]
    masks: list[str] = []
    for done, name in enumerate(sorted(entries, key=lambda one: (len(entries[one]), one))):
        masks += covering(entries[name], (count_max - len(masks)) // (len(entries) - done), f"{folder}/{name}")
    return sorted(masks)
