"""Creates, saves, renames, deletes and restores files. Each change is durable when its function returns."""

from __future__ import annotations

import hashlib
import os
import secrets
import shutil
import stat
from typing import Final

from xtreemos.console.files.places import Place, locked, regular, shown, version_of
from xtreemos.console.files.reading import TEXT_BYTES_MAX, Head
from xtreemos.errors import NotFound, UsageError, XosError
from xtreemos.xtreemfs.copying import attributes
from xtreemos.xtreemfs.copying.copier import Copier, CopyIncomplete
from xtreemos.xtreemfs.copying.entry import Entry, closing

COPY_THREADS: Final = 4
_NEW: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL
_CHANGED: Final = "the file has changed since you opened it, and was not overwritten; save your text under another name"


def sync_folder(entry: Entry) -> None:
    """Make the names in an entry's folder durable."""
    with closing(os.open(entry.folder.handle, os.O_RDONLY)) as folder:
        os.fsync(folder)


def write_durably(descriptor: int, data: bytes, offset: int = 0) -> None:
    """Write all of `data`, and wait for the disks."""
    written = 0
    while written < len(data):
        written += os.pwrite(descriptor, data[written:], offset + written)
    os.fsync(descriptor)


def make_folder(place: Place) -> None:
    """Create a folder under a free name."""
    entry = place.entry()
    os.mkdir(entry.name, dir_fd=entry.folder.fd)
    sync_folder(entry)


def make_folders(place: Place) -> None:
    """Create a folder and those above it in its volume, unless they exist."""
    for one in [*place.above, place][1:]:
        if (entry := one.entry()).make_folder(0o777):
            sync_folder(entry)


def set_executable(place: Place, *, is_executable: bool) -> None:
    """Let those who may read a file execute it, or nobody."""
    with regular(place.entry()) as descriptor:
        mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
        os.fchmod(descriptor, mode | (mode & 0o444) >> 2 if is_executable else mode & ~0o111)
        os.fsync(descriptor)


def make_file(place: Place, data: bytes = b"", mode: int = 0o666) -> None:
    """Create a file under a free name."""
    entry = place.entry()
    with closing(os.open(entry.name, _NEW, mode, dir_fd=entry.folder.fd)) as descriptor:
        try:
            write_durably(descriptor, data)
        except OSError:
            entry.remove()
            raise
    sync_folder(entry)


def rename(place: Place, target: Place) -> None:
    """Rename or move an entry. Nothing is replaced."""
    place.entry().rename(entry := target.entry())
    sync_folder(entry)


def delete(place: Place) -> None:
    """Remove an entry with everything below it. Links are not followed."""
    entry = place.entry()
    if not stat.S_ISDIR(entry.look().st_mode):
        entry.remove()
    else:
        try:
            shutil.rmtree(os.fsdecode(entry.name), dir_fd=entry.folder.fd)
        except RecursionError:
            raise UsageError("the folder is nested too deeply", "delete the rest with rm -r in a terminal") from None
    sync_folder(entry)


def encoded(text: str, newline: bytes) -> bytes:
    """Return the bytes of an editor's text."""
    data = text.encode(errors="replace").replace(b"\r\n", b"\n").replace(b"\n", newline)
    if len(data) > TEXT_BYTES_MAX:
        raise UsageError(f"the editor saves at most {TEXT_BYTES_MAX >> 10} KiB", "upload the text as a file")
    return data


def take_attributes(old: int, new: int) -> None:
    """Give a file the group, mode, ACL and extended attributes of the file that it will replace."""
    status = os.fstat(old)
    if os.fstat(new).st_gid != status.st_gid:
        os.fchown(new, -1, status.st_gid)
    if unkept := attributes.keep(old, status, new, owner=False):
        raise XosError(f"the file was not replaced: it would lose its attribute {unkept[0]}")
    os.utime(new)


def save_copy(place: Place, copy: Place, data: bytes) -> None:
    """Save an editor's text under a free name. The copy is private unless everybody could read the original."""
    status = place.entry().look_if_there()
    mode = status.st_mode & 0o777 if status else 0o600
    make_file(copy, data, mode if mode & stat.S_IROTH else mode & 0o700)


def save(place: Place, text: str, digest: str) -> None:
    """Replace a file's text, if it still has the `Head.digest` that the editor loaded."""
    entry = place.entry()
    with locked(entry) as descriptor:  # of two editors, one wins
        status, head = os.fstat(descriptor), Head.read(descriptor)
        if head.digest != digest or version_of(entry.look()) != version_of(status):
            raise XosError(_CHANGED)
        if head.obstacle:
            raise UsageError(head.obstacle)
        data = encoded(text, head.newline)
        is_own = status.st_uid == os.geteuid() and status.st_gid in (os.getegid(), *os.getgroups())
        if is_own and status.st_nlink == 1 and os.access(entry.folder.handle, os.W_OK):
            _replace(entry, descriptor, status, data)
        else:
            _overwrite(descriptor, head.data, data)


def _replace(entry: Entry, old: int, status: os.stat_result, data: bytes) -> None:
    draft = entry.beside(b".xos-save-" + secrets.token_hex(8).encode())
    try:
        with closing(draft.open(_NEW)) as new:
            write_durably(new, data)
            take_attributes(old, new)
            os.fsync(new)
        if version_of(entry.look()) != version_of(status):
            raise XosError(_CHANGED)
        draft.rename(entry, replace=True)
    finally:
        draft.remove()
    sync_folder(entry)


def _overwrite(descriptor: int, old: bytes, new: bytes) -> None:
    """Write in place, where a new file would lose the owner or a hard link. Growing comes first, since a quota may refuse it."""
    try:
        write_durably(descriptor, new[len(old) :], len(old))
        write_durably(descriptor, new[: len(old)])
        os.ftruncate(descriptor, len(new))
        os.fsync(descriptor)
    except OSError:
        os.ftruncate(descriptor, len(old))
        write_durably(descriptor, old)
        raise


def restore(place: Place) -> str:
    """Copy an entry out of its snapshot. Return the name under which the current version is kept, or ""."""
    if not place.snapshot or len(place.current.names) == 1:
        raise UsageError("choose a file or folder in a snapshot", "`xos fs restore` restores a whole volume")
    place.entry().look()
    try:
        target = place.current.entry()
    except FileNotFoundError:
        raise NotFound("its folder no longer exists", "restore that folder") from None
    copy = target.beside(b".restoring-" + hashlib.sha256(place.path).hexdigest()[:16].encode())
    copier = Copier(os.fsdecode(place.path), os.fsdecode(copy.path), threads=COPY_THREADS, verify=False, owners=False)
    copier.run()
    if copier.fatal or copier.tally.problems:
        hint = f"restore again to resume, or delete the unfinished copy {shown(copy.name)}"
        raise CopyIncomplete(f"nothing was replaced: {copier.fatal or copier.tally.problems[0]}", hint)
    kept = copy.supersede(target)
    sync_folder(target)
    return shown(kept.name) if kept else ""
