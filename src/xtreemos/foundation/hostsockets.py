"""Keeps the machine's sockets and FIFOs from jobs. A read-only mount stops neither `connect` nor the opening of a FIFO.

The kernel finds a listener or a pipe by its inode, and an overlay has inodes of its own. So each sandbox gets its own overlay of
each system folder, and no socket or FIFO in there leads to the host, whenever it was made. That has three consequences:

- An overlay lacks the mounts below it, so each of those gets an overlay, too (`plan`).
- The kernel asks a file system when it makes an overlay, and refuses some. So each place is tried first (`examine`).
- An overlay goes on showing a file that it has looked up, even after the owner has replaced it (`drop_caches`).
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import stat
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

from xtreemos.foundation.jobd.model import SYSTEM
from xtreemos.foundation.mountinfo import MountRow, mount_list, mount_rows
from xtreemos.foundation.sandbox import Way

ESSENTIAL: Final = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/etc")
"""No program runs without these."""
PACKAGE_DATA: Final = (
    *(f"/var/lib/{name}" for name in ("alternatives", "ca-certificates", "dpkg", "ghc", "ghostscript", "rpm", "texmf")),
    *(f"/var/cache/{name}" for name in ("fontconfig", "ldconfig", "man")),
)
FALLBACK: Final = (*ESSENTIAL, "/opt/xtreemos", "/nix/store", "/gnu/store", *PACKAGE_DATA)
"""All that jobs see of a system folder that gets no overlay. These are binds, so a socket in them would be reachable."""
LOCAL_KINDS: Final = ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "tmpfs", "squashfs", "erofs", "overlay", "autofs")
"""Any other file system may have a server that stops answering."""
SILENT: Final = "its file server does not answer"
_FSOPEN, _FSCONFIG, _FSPICK = 430, 431, 433
_SET_STRING, _CREATE, _RECONFIGURE = 1, 6, 7
_AT_FDCWD, _CLOEXEC, _NO_FOLLOW, _NO_AUTOMOUNT = -100, 1, 2, 4

Finding = Way | str | None
"""How jobs see a place, or why it gets no overlay; None if it does not exist."""

_syscall = ctypes.CDLL(None, use_errno=True).syscall


def _call(*arguments: int | bytes | None) -> int:
    if (result := int(_syscall(*arguments))) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _is_in(path: str, folder: str) -> bool:
    return f"{path}/".startswith(f"{folder}/")


def places_of(folders: Collection[str], mounts: Iterable[MountRow], own: Collection[str]) -> dict[str, MountRow | None]:
    """Return the folders and the mounts in them, each with its uppermost mount. The node's `own` folders are left out. Pure."""
    shown = (row for row in mounts if any(_is_in(row.place, folder) for folder in folders))
    return dict.fromkeys(folders) | {row.place: row for row in shown if not any(_is_in(row.place, folder) for folder in own)}


def by_its_row(row: MountRow) -> Finding:
    """Return the finding about a mount that must not be asked, and None for the others. Pure."""
    if not row.place.isprintable() or not set(row.place).isdisjoint(',:\\"'):
        return "its path cannot be an option of a mount"
    if row.kind == "autofs":
        return Way.EMPTY
    # An overlay reads with root's rights, so it would open a private mount to everybody. A user's server could stall each start.
    if row.kind.partition(".")[0] in ("fuse", "fuseblk") and not {"user_id=0", "allow_other"} <= set(row.options.split(",")):
        return "it is a FUSE mount that root has not made with allow_other"
    return None


def examine(place: str, empty: str, fixed: Collection[str]) -> Finding:
    """Try to make an overlay of a place, without mounting it. `fixed`: paths that cannot be renamed. Blocks while a server is down."""
    try:
        if os.path.realpath(place) != place:  # a later mount covers it
            return None
        if movable := _movable_above(place, fixed):
            return f"a user other than root can rename {movable}"
        if stat.S_ISREG(mode := os.lstat(place).st_mode):
            return Way.BIND
        if not stat.S_ISDIR(mode):
            return "it is neither a directory nor a regular file"
    except OSError as error:
        return None if error.errno in (errno.ENOENT, errno.ENOTDIR) else str(error.strerror)
    try:
        with open(_call(_FSOPEN, b"overlay", _CLOEXEC), "rb", buffering=0) as context:
            _call(_FSCONFIG, context.fileno(), _SET_STRING, b"lowerdir", os.fsencode(f"{place}:{empty}"), 0)
            _call(_FSCONFIG, context.fileno(), _CREATE, None, None, 0)
    except OSError as error:
        if place in ESSENTIAL and error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):  # a shortage must not lead to a bind
            return Way.OVERLAY
        return f"the kernel makes no overlay of it ({error.strerror})"
    return Way.OVERLAY


def _movable_above(place: str, fixed: Collection[str]) -> str:
    """Return a directory on the way to a mount that a user could replace with a link, which crun would follow as root; or ""."""
    for folder in Path(place).parents:
        if str(folder) not in fixed and any(_is_in(str(folder), one) for one in fixed):
            status = folder.parent.stat()
            if status.st_uid or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
                return str(folder)
    return ""


def plan(findings: Mapping[str, Finding], exists: Callable[[str], bool]) -> tuple[tuple[str, Way], ...]:
    """Return the mounts of a sandbox, outer ones first. `exists` is asked about folders of FALLBACK."""
    ways: dict[str, Way] = {}
    for place, finding in sorted(findings.items()):
        outer = next((str(folder) for folder in Path(place).parents if str(folder) in findings), None)
        if outer is not None and outer not in ways:  # its mount point is missing
            continue
        if isinstance(finding, Way):
            ways[place] = finding
        elif finding == SILENT:
            ways |= {place: Way.OVERLAY} if place in ESSENTIAL else {}
        elif finding:
            ways |= {folder: Way.BIND for folder in FALLBACK if _is_in(folder, place) and exists(folder)}
    return tuple(sorted(ways.items()))


def drop_caches(pid: int, only: Collection[str] | None = None) -> None:
    """Make the overlays in the sandbox of a process forget all files that are not in use. Blocks while a server is down.

    The kernel drops a file system's unused directory entries before it reconfigures it. The request is empty, and so changes nothing
    else; overlayfs takes it for one to become writable, and refuses it.

    Args:
        pid: a process in the sandbox. It may have ended.
        only: the places of the overlays; None for all.
    Source: `reconfigure_super` in Linux's fs/super.c.
    """
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        rows = mount_rows("\n".join(line for line in mount_list(Path(f"/proc/{pid}")).split("\n") if " - overlay " in line))
        for row in rows:
            if row.options.startswith("ro,") and (row.place in only if only else any(_is_in(row.place, one) for one in SYSTEM)):
                _reconfigure(f"/proc/{pid}/root{row.place}")


def _reconfigure(path: str) -> None:
    try:
        with open(
            _call(_FSPICK, _AT_FDCWD, os.fsencode(path), _CLOEXEC | _NO_FOLLOW | _NO_AUTOMOUNT), "rb", buffering=0
        ) as context:
            _call(_FSCONFIG, context.fileno(), _RECONFIGURE, None, None, 0)
    except OSError as error:
        if error.errno not in (errno.EROFS, errno.ENOENT):  # ENOENT: a mask covers it
            raise
