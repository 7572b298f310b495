"""Extracts the tar archives of a job's /tmp and /dev/shm with exact times, modes, extended attributes, links and holes.

`tarfile` rounds times and drops attributes, and GNU tar 1.34 cannot extract a read-only file that has an attribute.
The names in an archive are not checked, so the caller must be confined, with the rights of the job's user.
Source: the keywords of the pax headers are those of GNU tar.
"""

from __future__ import annotations

import os
import tarfile
from decimal import Decimal
from typing import BinaryIO, cast

PIECE_BYTES = 1 << 20
ATTRIBUTE = "SCHILY.xattr."
ATTRIBUTE_KINDS = ("user.", "system.posix_acl_")
"""The attributes that a job can set, in the order of extraction: an ACL can take away the right to set the others."""
SPARSE_MAP, SPARSE_SIZE, SPARSE_NAME = "GNU.sparse.map", "GNU.sparse.size", "GNU.sparse.name"


def headers_of(path: str, status: os.stat_result) -> dict[str, str]:
    """Return the pax headers with a file's times and extended attributes."""
    headers = {key: f"{Decimal(ns).scaleb(-9):f}" for key, ns in (("atime", status.st_atime_ns), ("mtime", status.st_mtime_ns))}
    for name in attributes_of(path):
        value = os.getxattr(path, name, follow_symlinks=False)
        headers[ATTRIBUTE + name.replace("%", "%25").replace("=", "%3D")] = value.decode(errors="surrogateescape")
    return headers


def attributes_of(path: str) -> list[str]:
    """Return the names of the extended attributes that are saved with a file."""
    return [name for name in os.listxattr(path, follow_symlinks=False) if name.startswith(ATTRIBUTE_KINDS)]


def extract(archive: tarfile.TarFile, top: str) -> None:
    """Extract an archive below `top`. Existing names, such as mount points, stay as they are. Raises OSError, TarError."""
    folders = []
    for member in archive:
        path = f"{top}/{member.pax_headers.get(SPARSE_NAME, member.name)}"
        if os.path.lexists(path):
            continue
        os.makedirs(os.path.dirname(path), exist_ok=True)  # another program may have replaced it during the save
        if member.isdir():
            os.mkdir(path, 0o700)
            folders.append((member, path))
        elif member.islnk():
            os.link(f"{top}/{member.linkname}", path, follow_symlinks=False)
        else:
            _create(archive, member, path)
            _set_metadata(member, path)
    for member, path in reversed(folders):  # a new entry changes its directory's time, and inherits a default ACL
        _set_metadata(member, path)


def _create(archive: tarfile.TarFile, member: tarfile.TarInfo, path: str) -> None:
    if member.issym():
        os.symlink(member.linkname, path)
    elif member.isfifo():
        os.mkfifo(path)
    elif member.isreg():
        with open(path, "xb") as file:
            _copy(archive, member, file)
    else:
        raise tarfile.ExtractError(f"{member.name} is a device or of an unknown type")


def _copy(archive: tarfile.TarFile, member: tarfile.TarInfo, file: BinaryIO) -> None:
    """Write a file's data. `tarfile` would take the wrong size for a sparse file with more than 8 GiB of data."""
    archive.fileobj.seek(member.offset_data)
    for offset, length in cast("list[tuple[int, int]]", member.sparse) or [(0, member.size)]:
        file.seek(offset)
        for left in range(length, 0, -PIECE_BYTES):
            if file.write(archive.fileobj.read(wanted := min(left, PIECE_BYTES))) < wanted:
                raise tarfile.ReadError("the archive breaks off")
    file.truncate(int(member.pax_headers.get(SPARSE_SIZE, member.size)))


def _set_metadata(member: tarfile.TarInfo, path: str) -> None:
    headers = member.pax_headers
    for key in (key for kind in ATTRIBUTE_KINDS for key in headers if key.startswith(ATTRIBUTE + kind)):
        name = key.removeprefix(ATTRIBUTE).replace("%3D", "=").replace("%25", "%")
        os.setxattr(path, name, headers[key].encode(errors="surrogateescape"), follow_symlinks=False)
    if not member.issym():
        os.chmod(path, member.mode)
    atime_ns, mtime_ns = (int(Decimal(headers.get(key, member.mtime)).scaleb(9)) for key in ("atime", "mtime"))
    os.utime(path, ns=(atime_ns, mtime_ns), follow_symlinks=False)
