"""`xos fs stat`: the magic attributes of a file (see xtreemfs/client/operations/attributes.py) beside what stat(2) says. Works for whoever may read it."""

from __future__ import annotations

import errno
import grp
import json
import os
import pwd
import stat
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from xtreemos.cli.common import text_formats
from xtreemos.errors import PermissionRefused, UsageError, XosError
from xtreemos.foundation import platform
from xtreemos.foundation.terminal_text import safe_lines

PREFIX = "xtreemfs."  # not `user.`: of links, FIFOs and devices the kernel asks no file system for such attributes
SNAPSHOTS = ".snapshots"
NUMBER = (1 << 40) - 1  # of an inode in its volume: the folder of snapshots has 0
ASK_OWNER = "ask its owner; an administrator of the VO uses `sudo xos fs mount --root --as ADMIN VOLUME DIR`"
_KINDS = {
    stat.S_IFREG: "file",
    stat.S_IFDIR: "folder",
    stat.S_IFLNK: "symbolic link",
    stat.S_IFIFO: "FIFO",
    stat.S_IFSOCK: "socket",
    stat.S_IFCHR: "character device",
    stat.S_IFBLK: "block device",
}


def look(path: Path) -> dict[str, Any]:
    """Return what there is to know of a path.

    Raises:
        UsageError: there is no such file, or it is not in the grid. PermissionRefused: it may not be read.
    """
    try:
        return _look(path)
    except OSError as error:
        raise refused(path, error) from error


def _look(path: Path) -> dict[str, Any]:
    status = os.stat(path, follow_symlinks=False)
    volume = _ask(path, "volume")
    if volume is None:
        raise UsageError(f"{path} is not in the grid's files", "those are below /xos and the homes that are there")
    try:
        layout = _ask(path, "layout")
    except TimeoutError:  # an object server that has some of it is away, and was to say how long the file is
        layout = None
    return {
        "path": str(path),
        "kind": _KINDS.get(stat.S_IFMT(status.st_mode), "other"),
        "volume": volume,
        "ino": status.st_ino,
        "owner": _name(pwd.getpwuid, status.st_uid),
        "group": _name(grp.getgrgid, status.st_gid),
        "mode": f"{stat.S_IMODE(status.st_mode):04o}",
        "size": status.st_size,
        "allocated": status.st_blocks * 512,
        "links": status.st_nlink,
        "mtime": status.st_mtime,
        "mrc": _ask(path, "mrc"),
        "lease": _ask(path, "lease"),
        "epoch": _number(_ask(path, "epoch")),
        "dirty_bytes": _number(_ask(path, "dirty")),
        "passthrough": _ask(path, "passthrough"),
        "layout": json.loads(layout) if layout else None,
        "snapshots": _snapshots(path),
    }


def _snapshots(path: Path) -> int | None:
    """Return how many snapshots a volume has, None if this is not its top folder."""
    try:
        return len(os.listdir(path / SNAPSHOTS)) if os.stat(path / SNAPSHOTS).st_ino & NUMBER == 0 else None
    except OSError:
        return None


def show(paths: list[Path], as_json: bool) -> None:
    """Print what there is to know of each; then raise for those of which there is nothing."""
    found, refusals = [], []
    for path in paths:
        try:
            found.append(look(path))
        except XosError as error:
            refusals.append(error)
    if found:
        text_formats.show(found if len(paths) > 1 else found[0], as_json, "\n\n".join(map(text_of, found)))
        sys.stdout.flush()
    for refusal in refusals[:-1]:
        text_formats.note(refusal.line())
    if refusals:
        raise refusals[-1]


def _ask(path: Path, what: str) -> str | None:
    """Return one magic attribute, None if this kind of file has none, or is in no grid."""
    try:
        platform.need_xattrs()
        return os.getxattr(path, PREFIX + what, follow_symlinks=False).decode()
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.ENOTSUP):
            return None
        raise


def refused(path: Path, error: OSError) -> XosError:
    """Return what is said if the system refuses to tell something of a path."""
    if error.errno in (errno.EACCES, errno.EPERM):
        return PermissionRefused(f"you may not look at {path}", ASK_OWNER)
    if error.errno in (errno.ENOENT, errno.ENOTDIR):
        return UsageError(f"there is no {path}")
    if error.errno == errno.ESTALE:
        return UsageError(f"{path} is in no volume", "name a file or folder below /xos/VO/VOLUME")
    return XosError(f"{path} cannot be looked at: {(error.strerror or str(error)).lower()}", "see `xos fs top`")


def _number(text: str | None) -> int | None:
    return int(text) if text is not None else None


def _name(find: Callable[[int], Any], number: int) -> str:
    try:
        return str(find(number)[0])
    except KeyError:
        return str(number)


def text_of(row: dict[str, Any]) -> str:
    """Return it for people."""
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(row["mtime"]))
    lines = [
        f"{row['path']}: {row['kind']} in volume {row['volume']}",
        f"  owner    {row['owner']}, group {row['group']}, mode {row['mode']}, {row['links']} links",
        f"  size     {row['size']} bytes ({text_formats.size(row['allocated'])} allocated), changed {when}",
        f"  inode    {row['ino']:x} at the metadata server on {row['mrc']}",
        f"  lease    {row['lease']} on this node" + (f", epoch {row['epoch']}" if row["epoch"] else ""),
    ]
    if row["snapshots"]:
        lines.append(f"  past     {row['snapshots']} snapshot{'s' if row['snapshots'] > 1 else ''} in {SNAPSHOTS}; what they keep counts for no quota")
    if row["layout"]:
        copies = row["layout"]["replicas"]
        width = len(copies[0])
        striped = f"{width} columns of {text_formats.size(row['layout']['object_bytes'])} objects" if width > 1 else "whole"
        lines.append(f"  layout   {striped}, version {row['layout']['version']}")
        lines += [f"  data on  {' '.join(osds)}" for osds in copies]
    elif row["kind"] == "file":
        lines.append("  data on  an object server that does not answer: see `xos fs osds`")
    if row.get("passthrough") not in (None, "no"):
        lines.append(f"  kernel   reads the object server's file by itself: {row['passthrough']}")
    if row["dirty_bytes"]:
        lines.append(f"  unsent   {text_formats.size(row['dirty_bytes'])} written here and not yet at the object servers")
    return safe_lines(lines)
