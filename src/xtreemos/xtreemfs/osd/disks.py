"""The folders that an OSD keeps its columns in: each knows which OSD it belongs to and which others belong with it.

Without that a disk that is not mounted would look like an empty one, and every file on it like a hole. If some are missing the others are
served; an empty folder is left alone then, for it may be the place where a missing disk is to be mounted. If the folder of a missing disk is not
given any more its owner has given it up: the others go on as a store that was made just now, so what they lack of older files is lost. Should the
disk come back all the same, its files are there again, but for those that were written anew meanwhile. A disk whose table is lost does not know
what it should have, so the store counts as made just now then, too.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import os
import secrets
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import msgspec

from xtreemos.errors import XosError
from xtreemos.foundation.util import formats
from xtreemos.foundation.util.atomic_files import SPARE_SUFFIX, write_atomically
from xtreemos.xtreemfs.model import DAMAGE_NOTE
from xtreemos.xtreemfs.osd.disk_store import DiskStore
from xtreemos.xtreemfs.osd.files import RealDisk
from xtreemos.xtreemfs.osd.marks import Marks, mark_row
from xtreemos.xtreemfs.osd.model import FORMAT, NAME_FILE, DiskName, data_name, key_of, sums_name
from xtreemos.xtreemfs.osd.packs import FOLDER as PACKS
from xtreemos.xtreemfs.osd.table_repair import open_marks

log = logging.getLogger(__name__)

LOCKED_FILE = "locked"
"""A disk whose folder has a file of this name gets no new bytes; put there by an administrator."""


class DiskRefused(XosError):
    """A folder given to an OSD is another OSD's, is in use, or has columns but no name. Nothing was started."""

    fault = "environment"
    code = "osd-disk"


@contextlib.contextmanager
def _left_out_if_it_fails(folder: Path) -> Iterator[None]:
    """A disk that is dead must not keep the others from being served."""
    try:
        yield
    except OSError as error:
        log.warning("%s cannot be used: %s", folder, error)
    except msgspec.MsgspecError:
        log.warning("%s cannot be used: its %s is damaged, restore that file", folder, NAME_FILE)


def _read(path: Path) -> DiskName:
    """Return the name of a disk. OSError: it cannot be read, or the disk is dead. MsgspecError: the file is damaged."""
    try:
        file = path.open("r+b", buffering=0)  # of a dead disk the name may still be in memory
    except OSError as error:
        if error.errno != errno.EROFS:
            raise
        file = path.open("rb", buffering=0)  # it is read on
    with file:
        return formats.from_json(path, file.read(), DiskName, FORMAT)


def _announce_packs(folder: Path, names: dict[Path, DiskName]) -> None:
    """Raise the format of a disk, durably: an earlier version would take its packed files for holes."""
    write_atomically(folder / NAME_FILE, formats.to_json(names[folder], FORMAT))


def _write_name(folder: Path, name: DiskName) -> None:
    number = FORMAT if (folder / "columns" / PACKS).exists() else formats.FIRST
    write_atomically(folder / NAME_FILE, formats.to_json(name, number))


def _leave_note(folder: Path, reason: str) -> None:
    """Add a reason to the note for `node.repairs`."""
    note = folder / DAMAGE_NOTE
    try:
        before = note.read_bytes() + b"; " if note.exists() else b""
        if os.fsencode(reason) not in before:
            write_atomically(note, before + os.fsencode(reason))
    except OSError as error:
        log.warning("`xos health` cannot report this damage: %s", error)


def _takes_writes(folder: Path) -> bool:
    try:
        os.close(os.open(folder / NAME_FILE, os.O_RDWR | os.O_CLOEXEC))
    except OSError as error:
        return error.errno not in (errno.EROFS, errno.EIO)
    return True


class Disks:
    """The disks of one OSD, opened: `folders`, and `shelves` in the order of their ids, which is the same at every start."""

    def __init__(self, folders: Sequence[Path], *, vo: str, node: str) -> None:
        self._locks: list[int] = []
        try:
            names = self._find(folders, vo, node)
        except DiskRefused:
            self._unlock()
            raise
        self.folders = [folder for folder in folders if folder in names]
        ordered = sorted(names, key=lambda folder: names[folder].id)
        self.disks = [RealDisk(folder / "columns") for folder in ordered]
        on_loss = partial(self._on_lost_marks, names, folders[0])
        self.tables = [  # a disk is joined only after its table was made
            open_marks(folder / "marks", disk, int(time.time()), on_loss if names[folder].together else None)
            for folder, disk in zip(ordered, self.disks, strict=True)
        ]
        self.shelves = [
            DiskStore(disk, Marks(table), partial(_announce_packs, folder, names))
            for folder, disk, table in zip(ordered, self.disks, self.tables, strict=True)
        ]
        if not self.missing:
            self._forget_replaced([names[folder] for folder in ordered])
            self._join(names)

    def shelves_beside(self, folder: Path) -> list[DiskStore]:
        """Return the shelves on the same file system as `folder`."""
        device = folder.stat().st_dev
        return [shelf for shelf, disk in zip(self.shelves, self.disks, strict=True) if disk.folder.stat().st_dev == device]

    def _find(self, folders: Sequence[Path], vo: str, node: str) -> dict[Path, DiskName]:
        """Return the folders to use; all of them know each other then, or one is missing."""
        found: dict[Path, DiskName | None] = {}
        for folder in folders:
            with _left_out_if_it_fails(folder):
                found[folder] = self._name(folder, vo, node)
        names = {folder: name for folder, name in found.items() if name is not None}
        self.since = max((name.since for name in names.values()), default=int(time.time()))
        """See `DiskName`."""
        self.missing = {one for name in names.values() for one in name.together} - {name.id for name in names.values()}
        """Ids of disks that belong here and are not there."""
        self._left_out = [folder for folder in folders if folder not in names]
        places = {one: folder for name in names.values() for one, folder in name.folders.items()}
        given = set(map(str, folders))
        if any(places[one] in given if one in places else self._left_out for one in self.missing):
            where = ", ".join(map(str, self._left_out)) or "another one is in its place"
            log.error("a disk of this OSD is missing (%s): mount it; until then what may be on it cannot be read", where)
            return names
        if self.missing:
            log.warning("%d disks of this OSD are given up: the files that were on them are lost", len(self.missing))
            self.missing, self.since = set(), int(time.time())
        for folder in [folder for folder, name in found.items() if name is None]:
            with _left_out_if_it_fails(folder):
                name = DiskName(vo, node, secrets.token_hex(8), (), self.since)
                write_atomically(folder / NAME_FILE, formats.to_json(name))
                names[folder] = name
        if not names:
            raise DiskRefused("no folder of this OSD can be used", "see its log")
        return names

    def _on_lost_marks(self, names: dict[Path, DiskName], first: Path, reason: str) -> None:
        """Count as a store that was made just now, durably, and leave a note in the first folder.

        One name is enough, for the newest counts. It must not be that of a disk that was given up: see `_forget_replaced`.
        """
        folder = max(names, key=lambda one: (_takes_writes(one), names[one].since))
        self.since = max(int(time.time()), self.since + 1)
        names[folder] = msgspec.structs.replace(names[folder], since=self.since)
        (folder / (NAME_FILE + SPARE_SUFFIX)).unlink(missing_ok=True)  # the node would undo a change of one bit as damage
        _write_name(folder, names[folder])
        if first in names:  # else that disk is reported as missing
            _leave_note(first, reason)

    def _forget_replaced(self, names: Sequence[DiskName]) -> None:
        """Remove from disks that were given up, and are there again, the columns that others have: those were written anew meanwhile."""
        for at, name in enumerate(names):
            if any(one.since > name.since and one.together and name.id not in one.together for one in names):
                shelf = self.shelves[at]
                others = [(disk.folder, other) for disk, other in zip(self.disks, self.shelves, strict=True) if other is not shelf]
                own = {key for path, _taken in shelf.disk.walk() if (key := key_of(path))}
                own |= {key for key, mark in shelf.marks.marks() if mark.pack}
                keys = [key for key in own if any(other.is_packed(key) or (folder / data_name(key)).exists() for folder, other in others)]
                for key in keys:
                    shelf.disk.unlink(data_name(key))
                    shelf.disk.unlink(sums_name(key))
                    shelf.ledger.drop(key)
                shelf.marks.table.commit({mark_row(key): None for key in keys})

    def _join(self, names: dict[Path, DiskName]) -> None:
        """Let each disk know all others. All have names before: one that a crash left without would look like a missing one."""
        together = tuple(sorted(name.id for name in names.values()))
        folders = {name.id: str(folder) for folder, name in names.items()}
        for folder, name in names.items():
            joined = msgspec.structs.replace(name, together=together, since=self.since, folders=folders)
            if (name.together, name.folders) != (together, folders):  # for `since` alone, one disk is enough
                _write_name(folder, joined)
                names[folder] = joined

    def _name(self, folder: Path, vo: str, node: str) -> DiskName | None:
        """Lock a folder and return its name; None if it has none yet."""
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._locks.append(lock)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise DiskRefused(f"another OSD runs on {folder}") from error
        path = folder / NAME_FILE
        if not path.exists():
            if (folder / "columns").exists():
                raise DiskRefused(f"{folder} has columns but no {NAME_FILE}", "restore that file")
            return None
        name = _read(path)
        if (name.vo, name.node) != (vo, node):
            raise DiskRefused(f"{folder} belongs to the OSD of {name.node} in VO {name.vo}")
        return name

    def is_back(self) -> bool:
        """Whether a disk that was missing at the start is there now."""
        for folder in self._left_out:
            with contextlib.suppress(OSError, msgspec.MsgspecError):  # not yet
                if _read(folder / NAME_FILE).id in self.missing:
                    return True
        return False

    def failing(self) -> bool:
        """Whether one of the disks takes no writes any more: Linux makes a file system read-only at its first error."""
        return not all(map(_takes_writes, self.folders))

    def writable(self) -> Path:
        """The first folder that takes writes, if one does."""
        return next(filter(_takes_writes, self.folders), self.folders[0])

    def locked(self) -> bool:
        """Whether an administrator locked one of the disks."""
        return any((folder / LOCKED_FILE).exists() for folder in self.folders)

    def close(self) -> None:
        """Close tables and folders."""
        for table in self.tables:
            table.close()
        for disk in self.disks:
            disk.close()
        self._unlock()

    def _unlock(self) -> None:
        for lock in self._locks:
            os.close(lock)
        self._locks.clear()
