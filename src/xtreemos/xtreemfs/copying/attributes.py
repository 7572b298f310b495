"""What a copy keeps of a file besides its bytes: owner, mode, extended attributes with ACLs, times.

Files are given by descriptors or handles (see `copying.entry`), never by paths: those could lead to another file meanwhile.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from xtreemos.xtreemfs.fuse import acl

ACCESS_ACL, DEFAULT_ACL = acl.ACCESS.decode(), acl.DEFAULT.decode()
MAGIC = ("user.xtreemfs.", "xtreemfs.")
UNKEPT = {errno.ENOTSUP, errno.EPERM, errno.EINVAL, errno.ENODATA, errno.ENOSPC, errno.E2BIG, errno.ERANGE}
"""How file systems say that they cannot keep an extended attribute. ENOSPC: ext4 has 4 KiB for all of a file, however empty the disk is."""


@dataclass(frozen=True, slots=True)
class Heritage:
    """What files get from the folder that they are made in: that of a group's volume gives both."""

    default: acl.Acl | None = None
    """Its default ACL."""
    setgid: bool = False
    umask: int | None = None
    """If given, a copy is a new file: it loses the source's ACLs and special bits, and the default ACL or else this mask limits its mode."""

    def give(self, status: os.stat_result, xattrs: dict[str, bytes]) -> tuple[int, dict[str, bytes]]:
        """Return the mode and the xattrs of a copy of a file with these. Without `umask`, one that has ACLs keeps them.

        By the default ACL those whom it names may do what the owner may, unless the source's group may not even read: a private key stays private.
        """
        mode, folder = stat.S_IMODE(status.st_mode), stat.S_ISDIR(status.st_mode)
        if self.umask is not None:
            if ACCESS_ACL in xattrs and not self.default:  # the mode shows the mask, which may allow more than the group has
                mode &= ~stat.S_IRWXG | next(bits for tag, bits, _ in acl.decode(xattrs[ACCESS_ACL]) if tag == acl.GROUP_OBJ) << 3
            mode &= 0o777 if self.default else 0o777 & ~self.umask
            xattrs = {name: value for name, value in xattrs.items() if name not in (ACCESS_ACL, DEFAULT_ACL)}
        if folder and self.setgid:
            mode |= stat.S_ISGID
        if self.default is None or stat.S_ISLNK(status.st_mode) or {ACCESS_ACL, DEFAULT_ACL} & xattrs.keys():
            return mode, xattrs
        if mode & stat.S_IRGRP:
            mode |= (mode & stat.S_IRWXU) >> 3
        mode, access = acl.inherit(self.default, mode, 0)
        given = {ACCESS_ACL: access, DEFAULT_ACL: self.default if folder else None}
        return mode, xattrs | {name: acl.encode(rows) for name, rows in given.items() if rows is not None}


def heritage(folder: bytes, source: int | None = None, umask: int | None = None) -> Heritage:
    """Return what is inherited from a folder by what is copied into it; no ACLs if that is a folder, `source`, with a default ACL of its own."""
    own = umask is None and source is not None and DEFAULT_ACL in _xattrs(source)
    default = None if own else _xattrs(folder).get(DEFAULT_ACL)
    return Heritage(acl.decode(default) if default else None, bool(os.stat(folder).st_mode & stat.S_ISGID), umask)


def keep(
    source: int | bytes, status: os.stat_result, target: int | bytes, *, owner: bool, inherited: Heritage = Heritage()
) -> list[str]:
    """Give `target` the attributes of `source`, whose `status` was taken before it was read; return the names of xattrs that it cannot have.

    The mode comes after the owner, whose change clears bits of it, and after the ACL: of a file without one its group may do what the ACL's mask says.
    What is as it should be is not touched: only the owner may do that, and others may repeat a copy.
    """
    there = os.stat(target)
    try:
        return _give(source, status, target, there, owner=owner, inherited=inherited)
    except PermissionError:
        if there.st_uid == os.geteuid():
            raise
        return []  # it was there, and is another member's


def _give(
    source: int | bytes, status: os.stat_result, target: int | bytes, there: os.stat_result, *, owner: bool, inherited: Heritage
) -> list[str]:
    if owner and (there.st_uid, there.st_gid) != (status.st_uid, status.st_gid):
        os.chown(target, status.st_uid, status.st_gid)
    mode, wanted = inherited.give(status, _xattrs(source))
    if not owner and not stat.S_ISDIR(status.st_mode):
        mode &= ~_foreign(status, there)
    changes = _xattr_changes(wanted, _xattrs(target))
    if changes.get(ACCESS_ACL, b"") is None:
        os.chmod(target, mode & ~stat.S_IRWXG)  # what an ACL that goes leaves in the mode is for nobody
    if any(name.startswith("user.") for name in changes):
        make_writable(target)  # a read-only file takes none
    unkept = _change_xattrs(target, changes)
    if ACCESS_ACL in unkept:
        mode &= ~stat.S_IRWXG
    there = os.stat(target)
    if not stat.S_ISLNK(status.st_mode) and stat.S_IMODE(there.st_mode) != mode:
        os.chmod(target, mode)
    if there.st_mtime_ns != status.st_mtime_ns:
        os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
    return unkept


def _foreign(status: os.stat_result, there: os.stat_result) -> int:
    """Return the bits by which a copy would run as its owner or group, where these are not those of the source."""
    return (stat.S_ISUID if status.st_uid != there.st_uid else 0) | (stat.S_ISGID if status.st_gid != there.st_gid else 0)


def make_writable(target: int | bytes) -> None:
    """Have the owner of a file or folder able to change it. Of others' the modes say what may be done."""
    mode = os.stat(target).st_mode
    needed = stat.S_IRWXU if stat.S_ISDIR(mode) else stat.S_IWUSR
    if mode & needed != needed:
        with contextlib.suppress(PermissionError):
            os.chmod(target, stat.S_IMODE(mode) | needed)


def _xattr_changes(wanted: dict[str, bytes], there: dict[str, bytes]) -> dict[str, bytes | None]:
    """Return the xattrs that are wanted and not there, and (None) the ACLs that are too many: new files get some from their folder."""
    surplus = {name: None for name in (ACCESS_ACL, DEFAULT_ACL) if name in there and name not in wanted}
    return surplus | {name: value for name, value in wanted.items() if there.get(name) != value}


def _xattrs(file: int | bytes) -> dict[str, bytes]:
    found = {name: _ask(os.getxattr, file, name) for name in _ask(os.listxattr, file) or () if not name.startswith(MAGIC)}
    return {name: value for name, value in found.items() if value is not None}


def _ask(call: Callable[..., Any], *what: int | bytes | str) -> Any:
    """Return what a file says of its xattrs, None if it has none, or that one no more."""
    try:
        return call(*what)
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.ENODATA):
            raise
        return None


def _change_xattrs(target: int | bytes, changes: dict[str, bytes | None]) -> list[str]:
    """Return the names of those that cannot be changed."""
    unkept = []
    for name, value in sorted(changes.items(), reverse=True):  # user.* before system.*: an ACL can take the right to set them
        try:
            if value is None:
                os.removexattr(target, name)
            else:
                os.setxattr(target, name, value)
        except OSError as error:
            if error.errno not in UNKEPT:
                raise
            unkept.append(name)
    return unkept
