"""Brings volumes back from their backups. Nothing that a volume holds is replaced, and an interrupted recovery can be repeated.

The files are restored into a folder of the volume that only root can enter. When all are on disk, they are renamed to the top of the
volume if that is empty, and else into a new folder there. Members may rename things in the top folder meanwhile, so both folders are
used through descriptors.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from xtreemos.errors import XosError
from xtreemos.foundation import formats
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.backup import access, catalog
from xtreemos.node.backup.access import Access
from xtreemos.node.backup.catalog import Backup
from xtreemos.node.backup.repository import Repository
from xtreemos.node.backup.restic import Restic
from xtreemos.node.files.mounts import NotWritten, unwritten
from xtreemos.xtreemfs.protocol_backup import Manifest, UserLimit

STAGING: Final = ".xos-recovering"
RECOVERED: Final = "user.xos.recovered"
"""An attribute of a volume's top folder: the backup that was recovered into it last."""
_PLAN: Final = "user.xos.plan"
"""An attribute of the staging folder, set when all files are in it: `BACKUP FOLDER`, or `BACKUP .` for the top."""
_ACLS: Final = ("system.posix_acl_access", "system.posix_acl_default")
_FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


class Recovered(msgspec.Struct, frozen=True):
    """The outcome for one volume."""

    volume: str
    error: str = ""
    backup: str = ""
    at: int = 0
    folder: str = ""
    """Where the files are within the volume; "" for its top."""
    before: bool = False
    """An earlier run has recovered this backup, and nothing was done."""
    skipped: str = ""
    """A newer backup that was not taken, because it is incomplete."""


def recover(paths: NodePaths, vo: str, repository: Repository, volume: str, *, of_vo: str, wanted: str = "") -> Iterator[Recovered]:
    """Recover a volume, or ("") all that the repository has of the VO `of_vo`. One that fails does not stop the others.

    `wanted` is the id of a backup; by default the newest complete one is taken.

    Raises:
        XosError: nothing can be recovered.
    """
    access.require_core(paths, vo)
    restic = Restic(repository, paths.restic_cache)
    stored = catalog.of_vo(catalog.backups_in(restic.snapshots()), of_vo)
    newest = {row.volume: row for row in stored}
    with access.opened(paths, vo) as mount:
        for name in [volume] if volume else sorted(newest):
            try:
                backup = catalog.choose(stored, name, wanted)
                folder = _recover_volume(mount, restic, backup, again=bool(volume))
            except XosError as error:
                yield Recovered(name, error.line())
            except OSError as error:
                yield Recovered(name, f"its files cannot be put in place: {error.strerror}")
            else:
                skipped = "" if wanted or newest[name] == backup else newest[name].id
                yield Recovered(name, backup=backup.id, at=backup.at, folder=folder or "", before=folder is None, skipped=skipped)


def _recover_volume(mount: Access, restic: Restic, backup: Backup, *, again: bool) -> str | None:
    """Return where the files are, as `Recovered.folder`; None if this backup was recovered before, and is not wanted `again`."""
    manifest = _manifest(restic, backup)
    mount.ask("backup.recreate", manifest=manifest)
    with _opened(mount.top / manifest.name) as top:
        plan = _unfinished(top, backup.id)
        if plan is None and not again and _attribute(top, RECOVERED) == backup.id:
            return None
        if plan is None:
            _make_staging(top)
        with _opened(STAGING, top) as staging:
            if not _is_roots(staging):
                raise OSError(errno.EEXIST, f"{STAGING} was replaced")
            plan = plan or _stage(mount, restic, backup, top, staging)
            _put_in_place(top, staging, plan)
            for limit in _limits(manifest) if plan == "." else ():
                mount.ask("backup.limit", name=manifest.name, **msgspec.structs.asdict(limit))
        os.setxattr(top, RECOVERED, backup.id.encode())
        shutil.rmtree(STAGING, dir_fd=top)
        os.fsync(top)
    return "" if plan == "." else plan


def _manifest(restic: Restic, backup: Backup) -> Manifest:
    name = catalog.manifest_name(backup.volume)
    try:
        return formats.from_json(Path(name), restic.get(backup.manifest, name), Manifest)
    except msgspec.DecodeError as error:
        raise XosError(f"the manifest of backup {backup.id} cannot be read: {error}", "choose another one with --backup") from error


def _limits(manifest: Manifest) -> list[UserLimit]:
    own = UserLimit("", manifest.policy.quota_bytes, manifest.policy.quota_files)
    return [row for row in (own, *manifest.limits) if row.bytes_max or row.files_max]


@contextlib.contextmanager
def _opened(path: Path | str, parent: int | None = None) -> Iterator[int]:
    folder = os.open(path, _FOLDER, dir_fd=parent)
    try:
        yield folder
    finally:
        os.close(folder)


def _is_roots(folder: int) -> bool:
    found = os.fstat(folder)
    return found.st_uid == 0 and not found.st_mode & 0o077


def _attribute(folder: int, name: str) -> str:
    return os.getxattr(folder, name).decode(errors="replace") if name in os.listxattr(folder) else ""


def _unfinished(top: int, backup_id: str) -> str | None:
    """Return the plan of a recovery of this backup that was interrupted after all its files had arrived."""
    if STAGING not in os.listdir(top) or not stat.S_ISDIR(os.lstat(STAGING, dir_fd=top).st_mode):
        return None
    with _opened(STAGING, top) as staging:
        found, _space, plan = _attribute(staging, _PLAN).partition(" ")
        return plan if _is_roots(staging) and found == backup_id and plan and "/" not in plan else None


def _make_staging(top: int) -> None:
    if STAGING in os.listdir(top):
        shutil.rmtree(STAGING, dir_fd=top)
    os.mkdir(STAGING, 0o700, dir_fd=top)
    with _opened(STAGING, top) as staging:  # else the restored files would inherit the top folder's default ACL
        for name in set(_ACLS).intersection(os.listxattr(staging)):
            os.removexattr(staging, name)


def _stage(mount: Access, restic: Restic, backup: Backup, top: int, staging: int) -> str:
    """Restore the files, wait until they are on disk, and note where they are to go."""
    restic.restore(backup.id, staging, "target")  # newer versions replace a target that is a link, as a descriptor's path is
    os.rename(f"target/{catalog.FILES}", catalog.FILES, src_dir_fd=staging, dst_dir_fd=staging)
    if lost := unwritten(mount.ask("fs.sync")):
        raise NotWritten(f"bytes of {lost} did not reach the object servers", "see `xos fs osds`, and repeat the command")
    taken = set(os.listdir(top)) - {STAGING}
    plan = _free_name(time.strftime("recovered-%Y-%m-%d", time.localtime(backup.at)), taken) if taken else "."
    os.setxattr(staging, _PLAN, f"{backup.id} {plan}".encode())
    return plan


def _free_name(name: str, taken: set[str]) -> str:
    candidates = (name, *(f"{name}.{number}" for number in range(2, len(taken) + 2)))
    return next(one for one in candidates if one not in taken)


def _put_in_place(top: int, staging: int, plan: str) -> None:
    """Move the staged files to where the plan says. It can be repeated after any step."""
    if catalog.FILES not in os.listdir(staging):
        return
    if plan != ".":
        os.rename(catalog.FILES, plan, src_dir_fd=staging, dst_dir_fd=top)
        return
    with _opened(catalog.FILES, staging) as files:
        _copy_permissions(files, top)  # first: nobody sees files through a top folder that is more open than theirs was
        taken = set(os.listdir(top))
        for name in os.listdir(files):
            target = _free_name(f"{name[:200]}.recovered", taken) if name in taken else name  # a member has just made that name
            os.rename(name, target, src_dir_fd=files, dst_dir_fd=top)


def _copy_permissions(source: int, target: int) -> None:
    found, attributes = os.fstat(source), os.listxattr(source)
    os.chown(target, found.st_uid, found.st_gid)
    for name in set(_ACLS).intersection(os.listxattr(target)).difference(attributes):
        os.removexattr(target, name)
    for name in attributes:
        os.setxattr(target, name, os.getxattr(source, name))
    os.chmod(target, stat.S_IMODE(found.st_mode))
