"""Performs a rollback: undoes a job's changes since a restore point, by its undo records (`xtreemfs/rollback/undo_records.py`).

This code runs with the user's rights, in the folder of volumes. A rollback is complete, or it changes nothing:

1. It finds the recorded inodes, and checks that all can be recovered and whether other programs have built on the job's changes
   (`xtreemfs/rollback/authorship.py`).
2. It copies all files that it will replace (`node/checkpoint/rollback/replaced_files.py`).
3. From the top folders down, it gives each recorded name its earlier content, and moves the present entry out of the way.
4. From the bottom up, it removes the entries that did not exist at the restore point.

A file that other programs have written to, and that the job has only appended to, is left as it is. A new empty file stays too if
another program is about to write it, or shares it with the job as a lock file: a second file of that name would give the lock two
holders. A new folder that other programs use stays only if the job accepts an existing one. Files and folders that the job has made
read-only or unreadable get their owner's permissions for the duration of the rollback.

The rollback's own changes get undo records like the job's, so it can be killed and started again at any time.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import itertools
import os
import secrets
import stat
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgspec

from xtreemos.aem.checkpoint_rules import LASTING, OUTAGE, WARNING
from xtreemos.errors import XosError
from xtreemos.foundation import datemarks
from xtreemos.node.checkpoint.rollback import read_side_effects, writer_exclusion
from xtreemos.node.checkpoint.rollback.replaced_files import ReplacedFileStore
from xtreemos.xtreemfs.filetimes import has_tag
from xtreemos.xtreemfs.model import NUMBER_BITS, Use, make_ino, volume_of
from xtreemos.xtreemfs.rollback import record_encryption
from xtreemos.xtreemfs.rollback.authorship import tag_of
from xtreemos.xtreemfs.rollback.undo_records import TAIL_BYTES, Input, Name, Old, StateAtRestorePoint, UndoRecord, bytes_name

PART_BYTES: Final = 1 << 20
LINES_MAX: Final = 10
PATH_CHARS_MAX: Final = 150  # the manager cuts a long refusal, and the remedy comes last
CACHES: Final = frozenset({b"__pycache__", b".cache", b".nv", b".triton"})
"""Jobs that run side by side replace each other's files in these directories, and any version will do."""

FindUses = Callable[[list[int]], dict[int, Use]]
"""Tells which of these inodes other programs have open, or as their working directory."""


class FilesCannotGoBack(XosError):
    """The files of a job cannot be made as they were at its checkpoint, so it is not restarted from that; the text names the file and why."""

    fault = "environment"
    code = "files-cannot-go-back"

    def __init__(self, message: str, hint: str = "", *, is_lasting: bool = True, is_outage: bool = False) -> None:
        """`is_lasting`: trying again later will not help. `is_outage`: the file servers or the mount have failed."""
        super().__init__(message, hint)
        self.is_lasting = is_lasting
        self.is_outage = is_outage

    def to_wire(self) -> dict[str, Any]:
        return super().to_wire() | {LASTING: self.is_lasting, OUTAGE: self.is_outage}


class Terms(msgspec.Struct, frozen=True):
    """The conditions of one rollback."""

    force: bool = False
    """Conflicts with other programs are no obstacle."""
    inputs: tuple[Input, ...] = ()
    """Files that must have these versions afterwards."""
    has_children: bool = False
    """The job has started child jobs since the moment."""
    is_task: bool = False
    """The job is a task of an array. Any task may come first, so all accept an existing directory that they share."""
    repeatable_children: bool = False
    """The job's children may run twice."""
    point: str = "the checkpoint"
    """What messages call the restore point."""


def _stat(path: bytes) -> os.stat_result | None:
    try:
        return os.lstat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None


def _remove_if_empty(folder: bytes) -> bool:
    """Look first, because the mount notes even a failed rmdir, and the next rollback would take that for the job's."""
    if os.listdir(folder):
        return False
    try:
        os.rmdir(folder)
    except OSError as error:
        if error.errno != errno.ENOTEMPTY:
            raise
        return False
    return True


def _is_cache(path: bytes) -> bool:
    return not CACHES.isdisjoint(path.split(b"/"))


def _is_empty_file(found: os.stat_result) -> bool:
    return stat.S_ISREG(found.st_mode) and not found.st_size


def _head(path: bytes, count: int) -> bytes:
    """Return the first bytes of a regular file; none if it is missing or unreadable."""
    if (found := _stat(path)) is None or not stat.S_ISREG(found.st_mode) or not os.access(path, os.R_OK):
        return b""
    with open(path, "rb") as file:
        return file.read(count)


class _Entry(NamedTuple):
    """A noted name before the rollback: what it has now, what it had then, and `StateAtRestorePoint.is_rewritten`."""

    path: bytes
    found: os.stat_result | None
    old: Old | None
    is_rewritten: bool | None

    @property
    def file(self) -> os.stat_result | None:
        """What it has now, if that is a file with bytes."""
        return self.found if self.found is not None and stat.S_ISREG(self.found.st_mode) and self.found.st_size else None


class Rollback:
    """One rollback. Paths are relative to the folder of volumes; `top` is that folder's name in messages."""

    def __init__(self, then: StateAtRestorePoint, line: bytes, aside: ReplacedFileStore, top: str, terms: Terms) -> None:
        """`line`: the folder of the segments. `aside`: where what is replaced goes."""
        self._terms, self._point = terms, terms.point
        self._never_spared: set[int] = set()
        self._kept: dict[tuple[int, int, int], int] = {}
        """(Inode, mtime, size) of a file -> the byte from which on it has been copied aside."""
        self._then, self._line, self._aside, self._top = then, line, aside, top
        self._order = {name: turn for turn, name in enumerate(then.names)}
        self._in: dict[int, set[bytes]] = {}
        for folder, name in (*then.names, *then.passed):
            self._in.setdefault(folder, set()).add(name)
        self._tops = {make_ino(volume_of(note.way[0][0] if note.way else note.old.ino if note.old else 0), 1): note.volume.encode()
                      for note in (*then.names.values(), *then.inodes.values())}  # fmt: skip
        self._places: dict[int, Name] = {}
        """Where inodes are now."""
        self._stands_for: dict[int, int] = {}
        """Folder that is there now -> one that is gone, whose place it takes."""
        self._heirs: dict[int, int] = {}
        """The other way round, also for files."""
        self._settled: set[int] = set()
        self._spared: set[int] = set()
        """Files that keep their names, because of what another program has written."""
        self._shareable: set[int] = set()
        """The new folders that may stay for the files of others."""
        self._surplus: list[Name] = []
        self._in_use: set[int] = set()
        """The new empty files and the new folders that stay, because other programs use them."""
        self._was_called: dict[bytes, bytes] = {}
        """Temporary name -> the name that the user knows."""
        self._final_modes: dict[int, int] = {}
        """Inode -> the mode that it gets when the rollback has ended or was refused."""
        self._changed: set[bytes] = set()
        self._lines: list[str] = []

    def run(self, find_uses: FindUses) -> list[str]:
        """Do it; return what the user is to be told. FilesCannotGoBack; OSError."""
        tops = self._present_tops()
        with contextlib.ExitStack() as held:
            held.callback(self._set_final_modes)
            for top in tops:
                if top in self._then.attributes:
                    self._permit(self._path(top))
                self._look(top)
            self._check(tops)
            self._prepare(tops, held, find_uses)
            for top in tops:
                self._fill(top)
            for name in reversed(self._surplus):
                self._take_away(name)
        return self._told()

    def foresee(self, read_again: Callable[[], StateAtRestorePoint]) -> str:
        """Name the files of a running job in which another program's change would refuse the rollback; "" if there are none.

        Nothing is changed or locked. The job records each change beforehand, so records that are read after the look at its
        files cover all that was seen. Raises OSError.
        """
        tops = self._present_tops()
        for top in tops:
            self._look(top, may_permit=False)
        entries = [one for top in tops for one in self._entries(self._path(top), (top, top))]
        self._then = read_again()
        planned = [(one, self._replaced_from(one)) for one in entries if one.file and self._is_shared(one.file)]
        self._never_spared = {one.file.st_ino for one, start in planned if one.file and not self._may_spare(one, start)}
        spared = {one.path for one, start in planned if one.file and start is not None and self._is_spared(one.file)}
        conflicts = self._written_by_both(planned, spared)
        return self._first_of(conflicts) if conflicts else ""

    def _present_tops(self) -> list[int]:
        return [ino for ino, volume in self._tops.items() if (found := _stat(volume)) is not None and found.st_ino == ino]

    def _told(self) -> list[str]:
        more = len(self._lines) - LINES_MAX
        lines = self._lines[:LINES_MAX] + ([f"and {more} more like that"] if more > 0 else [])
        if self._changed:
            what = self._said(min(map(self._called, self._changed))) + (
                " is as it was" if len(self._changed) == 1 else f" and {len(self._changed) - 1} more are as they were"
            )
            kept = " and ".join(map(self._said, self._aside.folders[:LINES_MAX]))
            lines.insert(0, f"{what} at {self._point}" + (f"; what was written since is in {kept}" if kept else ""))
        return lines + [f"{WARNING}{self._children()}; they may run twice"] * self._terms.has_children

    def _children(self) -> str:
        return f"the job has started child jobs since {self._point}, whose changes to files cannot be rolled back"

    def _called(self, path: bytes) -> bytes:
        return b"/".join(self._was_called.get(name, name) for name in path.split(b"/"))

    def _said(self, path: bytes) -> str:
        text = f"{self._top}/{path.decode(errors='replace')}"
        return text if text.isprintable() else ascii(text)

    def _first_of(self, paths: set[bytes]) -> str:
        first, more = self._said(min(paths)), f" and {len(paths) - 1} more" if len(paths) > 1 else ""
        return (first if len(first) <= PATH_CHARS_MAX else f"...{first[-PATH_CHARS_MAX:]}") + more

    def _path(self, ino: int, *below: bytes) -> bytes:
        while ino not in self._tops:
            ino, name = self._places[ino]
            below = (name, *below)
        return b"/".join((self._tops[ino], *below))

    # ----------------------------------------------------------------------------------------------------------- looking

    def _look(self, folder: int, *, may_permit: bool = True) -> None:
        for name in self._in.get(folder, ()):
            found = _stat(self._path(folder, name))
            if found is not None and found.st_ino not in self._places:
                self._places[found.st_ino] = folder, name
                is_new = (folder, name) in self._order and not self._is_wanted(found.st_ino)
                # After a crash, no other mode could be put right.
                if may_permit and (is_new or found.st_ino in self._then.attributes):
                    self._permit(self._path(folder, name))
                if stat.S_ISDIR(found.st_mode):
                    self._look(found.st_ino, may_permit=may_permit)

    def _check(self, tops: list[int]) -> None:
        for (folder, _name), note in self._then.names.items():
            is_there = folder in tops or folder in self._places or folder in self._then.lengths  # or it is made again
            if note.old is not None and not is_there and not self._is_in_new_folder(note):
                raise self._refusal(note, "its folder was moved or removed by another program")
        for ino, note in self._then.inodes.items():
            if not note.way and not (ino in self._tops or ino in self._places or ino in self._then.called):
                raise FilesCannotGoBack(
                    f"the job has changed a file in volume {note.volume} whose name is not known", "run it anew"
                )
            if note.way and (old := self._then.lengths.get(ino)) is not None and stat.S_ISREG(old.mode):
                self._check_bytes(note, old)

    def _is_in_new_folder(self, note: UndoRecord) -> bool:
        """Whether it lay in a folder that the job has made since."""
        steps = itertools.pairwise(note.way)
        return any(
            step in self._then.names and self._then.names[step].old is None and not self._is_wanted(below[0])
            for step, below in steps
        )

    def _check_bytes(self, note: UndoRecord, old: Old) -> None:
        if old.tail < 0:
            raise self._refusal(note, "you could not read it, so its bytes were not kept")
        why = "its old bytes are gone" if old.ino in self._then.contents else "another program has changed or removed it"
        length = min(old.size, TAIL_BYTES)
        try:
            with self._old_bytes(old.ino, old.size - length) as read:
                tail = read(length)
        except (FileNotFoundError, KeyError):
            raise self._refusal(note, why) from None
        if len(tail) < length or crc32(tail) != old.tail:
            raise self._refusal(note, why)

    def _check_input(self, saved: Input, found: Input | None) -> None:
        if found in (saved, msgspec.structs.replace(saved, mtime_ns=datemarks.mark_of(saved.mtime_ns))):
            return
        changed = f"{self._first_of({saved.path})} has changed since {self._point}, and the job has it open for reading"
        if found is None or found.size_bytes != saved.size_bytes:  # CRIU would refuse it
            raise FilesCannotGoBack(changed, "put the old file back, or run the job anew")
        if not self._terms.force:
            raise FilesCannotGoBack(changed, "run the job anew, or read on in the present file with `xos restart --force`")
        self._lines.append(f"{changed}; the job reads on in the present file")

    def _after_rollback(self, path: bytes, spared: set[bytes]) -> Input | None:
        """Return the version of a file that a path will name after the rollback; None if it will name nothing."""
        ino, now = 0, b"."  # `now`: the present path of `ino`; b"" if the job has removed it
        for name in path.split(b"/"):
            now = now and os.path.normpath(b"%b/%b" % (now, name))
            if now not in spared and (note := self._then.names.get((ino, name))) is not None:
                ino = note.old.ino if note.old is not None else 0
                now = self._path(ino) if ino in self._places else b""
            elif (found := _stat(now)) is not None:
                ino = found.st_ino
            else:
                return None
        if ino in self._then.lengths and now not in spared:
            return Input(path, ino, self._then.lengths[ino].size, self._then.attributes[ino].mtime_ns)
        if (found := _stat(now)) is None:
            return None
        is_touched = ino in self._then.attributes and not self._is_shared(found)
        return Input(path, ino, found.st_size, self._then.attributes[ino].mtime_ns if is_touched else found.st_mtime_ns)

    def _refusal(self, note: UndoRecord, why: str) -> FilesCannotGoBack:
        return FilesCannotGoBack(
            f"{self._said(note.path)} cannot be made as it was at {self._point}: {why}", "put it back, or run the job anew"
        )

    @contextlib.contextmanager
    def _old_bytes(self, ino: int, start: int = 0, noted: tuple[int, UndoRecord] | None = None) -> Iterator[Callable[[int], bytes]]:
        """Yield a reader of the bytes that a file had, from `start` on. They are in a copy, a snapshot, or the file itself if it has only grown."""
        segment, note = noted or self._then.contents.get(ino) or (0, None)
        if note is None or note.old is None:
            path, at = self._path(ino), 0
        elif note.old.snapshot:
            volume, _slash, below = note.path.partition(b"/")
            path, at = b"/".join((volume, b".snapshots", note.old.snapshot.encode(), below)), 0
            if (os.lstat(path).st_ino ^ ino) % (1 << NUMBER_BITS):
                raise FileNotFoundError(path)
        else:
            path, at = b"%b/%b" % (self._line, bytes_name(segment, note.old.writer).encode()), note.old.at
        key = note.old.key if note is not None and note.old is not None else b""
        decrypt = record_encryption.stream(key, start).update if key else bytes
        with open(path, "rb") as file:
            file.seek(at + start)
            yield lambda count: decrypt(file.read(count))

    # --------------------------------------------------------------------------------------------------------- preparing

    def _prepare(self, tops: list[int], locks: contextlib.ExitStack, find_uses: FindUses) -> None:
        """Refuse a rollback that could not be whole, and copy aside all that it will replace. No file of the job changes yet."""

        def entries() -> list[_Entry]:
            return [one for top in tops for one in self._entries(self._path(top), (top, top))]

        self._lock(entries(), locks, find_uses)
        planned = [(one, self._replaced_from(one)) for one in entries()]
        self._never_spared = {one.file.st_ino for one, start in planned if one.file and not self._may_spare(one, start)}
        spared = {one.path for one, start in planned if one.file and start is not None and self._is_spared(one.file)}
        found = [one for one, _start in planned]
        exclusive = self._classify_new_folders(found)
        contested = self._classify_used(found, find_uses) | {one.path for one in found if self._is_foreign_marker(one)}
        spared |= {one.path for one in found if one.found and one.found.st_ino in self._in_use}
        if not self._terms.force:
            self._check_others(planned, exclusive, spared, contested)
        for saved in self._terms.inputs:
            self._check_input(saved, self._after_rollback(saved.path, spared))
        planned = [(one, start) for one, start in planned if one.path not in spared]
        for one, start in planned:
            self._check_permitted(one, start)
        doubts = {one.path: why for one, start in planned if start is not None and (why := self._doubt(one))}
        for one, start in planned:
            if start is not None:
                self._keep_aside(one.path, one.path, start)
            elif self._is_foreign_link(one):
                self._lines.append(f"{self._said(one.path)} was another program's link to {os.fsdecode(os.readlink(one.path))!r}")
        self._lines += [
            f"{WARNING}the rollback of {self._said(path)} may undo a write of another program, {why}; "
            f"the replaced content is in {self._said(self._aside.copies[path])}"
            for path, why in sorted(doubts.items())
            if path in self._aside.copies  # a file with several names is copied once, and one that has only shrunk never
        ]

    def _doubt(self, one: _Entry) -> str:
        """Return why a file's changes, which count as the job's, may be another program's; "" if they are the job's."""
        file, authorship = one.file, self._then.authorship
        if file is None or _is_cache(one.path) or self._is_shared(file):
            return ""
        if file.st_ino in authorship.mapped_by_others:
            return "which could change it through a memory mapping on the job's node"
        if authorship.is_only_claimed(file.st_ino, file.st_mtime_ns):
            is_proven = has_tag(file.st_mtime_ns, tag_of(os.fsdecode(os.path.basename(self._line))))
        else:  # a time that was set, as by `cp -p`, has no tag; under a new name the file is taken for one that the job was unpacking
            is_proven = one.old is None or not self._then.is_shared(file.st_ino, file.st_mtime_ns)
        return "" if is_proven else "since it was changed at the time when the job's node failed"

    def _lock(self, entries: list[_Entry], locks: contextlib.ExitStack, find_uses: FindUses) -> None:
        """Keep writers out. A BSD lock counts if its holder writes, or may write and takes turns with the job."""
        files = {
            one.file.st_ino: one for one in sorted(entries, key=lambda one: one.old is None) if one.file and self._needs_lock(one)
        }

        @functools.cache
        def heeds_flock(ino: int) -> bool:
            is_own = ino in files and (file := files[ino].file) is not None and file.st_uid == os.getuid()
            use = find_uses([ino]).get(ino) if is_own else None  # None: the holder is unknown
            return use in (None, Use.WRITING) or (use == Use.READING and ino in self._then.authorship.locked)

        busy = writer_exclusion.keep_out(locks, [one.path for one in files.values()], heeds_flock=heeds_flock)
        if busy is not None and not self._terms.force:
            raise FilesCannotGoBack(
                f"another program has locked {self._first_of({busy})}",
                "restore the job again when that program has finished, or ignore the lock with `xos restart --force`",
                is_lasting=False,
            )

    def _classify_used(self, entries: list[_Entry], find_uses: FindUses) -> set[bytes]:
        """Fill `_in_use`. Return the new paths that other programs use, but that might mislead the job if they stayed."""
        new = {
            path: found
            for path, found, old, _is_rewritten in entries
            if found and not old and not self._is_wanted(found.st_ino) and (_is_empty_file(found) or stat.S_ISDIR(found.st_mode))
        }
        uses, contested = find_uses([found.st_ino for found in new.values() if found.st_uid == os.getuid()]), set()
        for path, found in new.items():
            ino, use = found.st_ino, uses.get(found.st_ino, Use.NONE)
            is_lock_file = (use and ino in self._then.authorship.locked) or self._is_held_lock_file(path, found)
            if is_lock_file or use == Use.WRITING or (use == Use.READING and (ino in self._shareable or _is_cache(path))):
                self._in_use.add(ino)
            elif use == Use.READING or (not use and _is_empty_file(found) and writer_exclusion.is_locked(path)):
                contested.add(path)
        return contested

    def _is_held_lock_file(self, path: bytes, found: os.stat_result) -> bool:
        return found.st_ino in self._then.authorship.locked and _is_empty_file(found) and writer_exclusion.is_locked(path)

    def _is_foreign_marker(self, one: _Entry) -> bool:
        """Tell whether another program has created an empty file or folder, such as a `mkdir` lock, where the job has had its own."""
        if one.found is None or not one.is_rewritten or _is_cache(one.path):
            return False
        ino = one.found.st_ino
        if self._is_wanted(ino) or ino in self._in_use or self._then.authorship.has_changed(ino) or not self._is_shared(one.found):
            return False
        return _is_empty_file(one.found) or (stat.S_ISDIR(one.found.st_mode) and not os.listdir(one.path))

    def _needs_lock(self, one: _Entry) -> bool:
        """Tell whether the rollback may rewrite or remove a file with bytes."""
        return one.file is not None and (one.is_rewritten is not False or (one.old is None and not self._is_shared(one.file)))

    def _is_foreign_link(self, one: _Entry) -> bool:
        """Tell whether the rollback would remove another program's symbolic link. Release 0.3 does not record the job's links."""
        if one.found is None or not stat.S_ISLNK(one.found.st_mode) or self._is_wanted(one.found.st_ino) or not one.is_rewritten:
            return False
        is_as_before = one.old is not None and one.old.link == os.readlink(one.path)
        return self._is_shared(one.found) and not is_as_before and not _is_cache(one.path)

    def _entries(self, path: bytes, both: tuple[int, int]) -> Iterator[_Entry]:
        """Yield the noted names below a folder. `both`: its inode, and that of the removed folder for which it will stand."""
        for name in {name for one in both for name in self._in.get(one, ())}:
            below, noted = b"%b/%b" % (path, name), self._first_noted(both, name)
            found, old = _stat(below), self._then.names[noted].old if noted is not None else None
            ino = found.st_ino if found is not None else 0
            if noted is not None:
                yield _Entry(below, found, old, self._then.is_rewritten(ino, *((one, name) for one in both)))
            if found is not None and stat.S_ISDIR(found.st_mode):
                gone = old.ino if old is not None and old.ino not in self._places and not self._is_wanted(ino) else ino
                yield from self._entries(below, (ino, gone))

    def _replaced_from(self, one: _Entry) -> int | None:
        """Return from which byte on the rollback would destroy the content of a file; None if it would not."""
        if one.file is None:
            return None
        if self._is_wanted(one.file.st_ino):
            old = self._then.lengths.get(one.file.st_ino)
        elif one.old is not None and one.old.ino not in self._places and self._may_stand_for(one.file, one.path, one.old):
            old = self._then.lengths.get(one.old.ino)
        else:
            return 0
        return None if old is None else self._changed_from(one.path, old)

    def _may_spare(self, one: _Entry, start: int | None) -> bool:
        """Tell whether the job can go on with a file that is not rolled back. `start`: see `_replaced_from`."""
        if one.file and not self._is_wanted(one.file.st_ino) and _is_cache(one.path):
            return True
        if one.is_rewritten is None:  # only the content can tell
            return start != 0 or one.old is None or not one.old.size
        return not one.is_rewritten

    def _is_taken(self, ino: int) -> bool:
        """Tell whether another program has moved or removed an inode of which the notes have no copy."""
        return ino not in self._places and ino not in self._then.lengths

    def _check_others(
        self, planned: list[tuple[_Entry, int | None]], exclusive: dict[bytes, int], spared: set[bytes], contested: set[bytes]
    ) -> None:
        """Refuse if the rollback would harm other programs, or their work would mislead the job.

        One `--force` overrides all these reasons, so the refusal names them all.
        """
        reasons: list[tuple[str, str]] = []  # each with the condition under which --force is right
        remedy = "run the job anew"
        if conflicts := self._conflicts(planned, spared):
            edited = {
                path
                for path in conflicts
                if not read_side_effects.is_written_by_readers(path, _head(path, read_side_effects.HEADER_BYTES))
            }
            reason = f"both the job and another program have changed {self._first_of(edited or conflicts)} since {self._point}"
            looked = "the other programs have only run `git status` or SQLite queries (which write too) and have ended"
            reasons.append((reason, "the other program's changes may be undone too" if edited else looked))
        if foreign := self._foreign_in(exclusive, spared):
            reason = f"another program has written {self._first_of(foreign)} in a directory that the job made after {self._point}"
            reasons.append((reason, "the job accepts an existing directory, as `mkdir -p` does"))
            remedy = remedy if conflicts else f"move such files away and restore the job again, or {remedy}"
        if self._terms.has_children and not self._terms.repeatable_children:
            reason = f"{self._children()}, and it was submitted without --repeatable-children"
            reasons.append((reason, "those child jobs have ended and can safely run twice"))
        is_lasting = bool(reasons)
        if contested and not foreign:
            reason = f"another program uses {self._first_of(contested)}, which is newer than {self._point}"
            reasons.append((reason, "the program that uses the new path can do without it"))
            remedy = remedy if is_lasting else "restore the job again when that program has finished"
        if reasons:
            messages, conditions = zip(*reasons, strict=True)
            hint = f"use `xos restart --force` if {', and '.join(conditions)}; otherwise {remedy}"
            raise FilesCannotGoBack("; ".join(messages), hint, is_lasting=is_lasting)

    def _is_refreshed_index(self, path: bytes, spared: set[bytes], noted: tuple[int, UndoRecord] | None = None) -> bool:
        """Tell whether another program's git index has only what the job has committed, or had at the moment, as after `git status`.

        `noted`: of a version that the job has replaced since.
        """
        git = path.removesuffix(b"index")
        if not read_side_effects.is_git_index(path) or git + b"logs/HEAD" in spared:
            return False
        tree = self._tree_in(noted) if noted else read_side_effects.tree_of(_head(path, read_side_effects.INDEX_BYTES_MAX))
        if tree is None:
            return False
        if (first := self._git_notes.get(git + tree)) is not None and first.old is None:
            return True
        old = first.old if (first := self._git_notes.get(path)) is not None else None
        return old is not None and old.ino in self._then.contents and tree == self._tree_in(self._then.contents[old.ino])

    @functools.cached_property
    def _git_notes(self) -> dict[bytes, UndoRecord]:
        return {note.path: note for note in reversed(self._then.names.values()) if b"/.git/" in note.path}

    def _tree_in(self, noted: tuple[int, UndoRecord]) -> bytes | None:
        if (old := noted[1].old) is None or (old.at < 0 and not old.snapshot):
            return None
        with contextlib.suppress(FileNotFoundError), self._old_bytes(old.ino, noted=noted) as read:
            return read_side_effects.tree_of(read(min(old.size, read_side_effects.INDEX_BYTES_MAX)))
        return None

    def _conflicts(self, planned: list[tuple[_Entry, int | None]], spared: set[bytes]) -> set[bytes]:
        """Return the files in which another program has built on the job's changes."""
        conflicts = self._written_by_both(planned, spared)
        for name, note in self._then.names.items():
            if note.old is not None and self._is_taken(note.old.ino) and self._then.is_rewritten(name) is not False:
                conflicts.add(note.path)  # the job has renamed it, and another program has taken it from there
        return conflicts

    def _written_by_both(self, planned: list[tuple[_Entry, int | None]], spared: set[bytes]) -> set[bytes]:
        conflicts = {
            note.path
            for segment, note in self._then.overwritten()
            if not _is_cache(note.path) and not self._is_refreshed_index(note.path, spared, (segment, note))
        }
        for one, start in planned:
            is_mixed = one.file and start is not None and one.file.st_ino in self._never_spared and self._is_shared(one.file)
            if (is_mixed and not self._is_refreshed_index(one.path, spared)) or self._is_foreign_link(one):
                conflicts.add(one.path)
        return conflicts

    def _classify_new_folders(self, entries: list[_Entry]) -> dict[bytes, int]:
        """Fill `_shareable`, and return the inodes of the other new folders by path.

        A folder that the job has renamed or copied into place must go, or its `mv a b` or `cp -r a b` would make `b/a`.
        So must one whose `mkdir` might fail the second time. Release 0.3 does not record that.
        """
        exclusive: dict[bytes, int] = {}
        for path, found, old, is_rewritten in entries:  # a folder comes before its content
            if found is None or not stat.S_ISDIR(found.st_mode) or self._is_wanted(found.st_ino):
                continue
            is_moved = found.st_ino in self._then.called if is_rewritten is None else is_rewritten
            note = self._then.names.get(self._places.get(found.st_ino, (0, b"")))
            exist_ok = self._terms.is_task or is_rewritten is None or (note is not None and note.exist_ok)
            if (_is_cache(path) or (exist_ok and not (old or is_moved))) and os.path.dirname(path) not in exclusive:
                self._shareable.add(found.st_ino)
            elif old is None or not self._is_taken(old.ino):
                exclusive[path] = found.st_ino
        return exclusive

    def _foreign_in(self, folders: dict[bytes, int], spared: set[bytes]) -> set[bytes]:
        """Return the paths for which one of these folders would stay."""
        foreign: set[bytes] = set()
        for path, ino in folders.items():
            for name in {*os.listdir(path), *(name for name in self._in.get(ino, ()) if (ino, name) in self._order)}:
                note, below = self._then.names.get((ino, name)), b"%b/%b" % (path, name)
                if note is None or note.old is not None or below in spared:
                    foreign.add(below)
        return foreign

    def _check_permitted(self, one: _Entry, start: int | None) -> None:
        """Raise the PermissionError that would otherwise stop the rollback halfway."""
        if one.old is not None and self._is_taken(one.old.ino):
            return
        if (one.found and one.found.st_ino) != (one.old and one.old.ino):
            written = os.path.dirname(one.path)
        elif one.file and start is not None and one.file.st_uid != os.getuid():
            written = one.path
        else:
            return
        if not os.access(written, os.W_OK):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), written)

    # ------------------------------------------------------------------------------------------------------------- names

    def _fill(self, folder: int) -> None:
        """Give the names in a folder what they had, and so on downwards."""
        both = folder, self._stands_for.get(folder, folder)
        self._plan_old_mode(both[1])
        for name in sorted({name for one in both for name in self._in.get(one, ())}):
            noted = self._first_noted(both, name)
            old = self._then.names[noted].old if noted is not None else None
            if old is not None:
                self._bring((folder, name), old)
            elif noted is not None:
                self._surplus.append((folder, name))
            found = _stat(self._path(folder, name))
            if (
                found is not None
                and stat.S_ISDIR(found.st_mode)
                and (found.st_ino in self._settled or not self._is_wanted(found.st_ino))
            ):
                self._places[found.st_ino] = folder, name
                self._fill(found.st_ino)

    def _first_noted(self, folders: tuple[int, int], name: bytes) -> Name | None:
        return min((key for one in folders if (key := (one, name)) in self._order), key=self._order.__getitem__, default=None)

    def _is_wanted(self, ino: int) -> bool:
        return ino in self._then.inodes

    def _bring(self, name: Name, old: Old) -> None:
        path, ino = self._path(*name), self._heirs.get(old.ino, old.ino)
        found = _stat(path)
        if self._is_taken(ino):
            self._lines.append(f"{self._said(path)} was moved or removed by another program, and is left so")
            return
        if found is not None and found.st_ino != ino and not self._is_wanted(found.st_ino) and self._spares(path, found):
            self._spared.add(ino)  # it may have been renamed, and has nowhere to go back to
            return
        if found is not None and found.st_ino != ino and ino not in self._places and self._may_stand_for(found, path, old):
            ino = found.st_ino
        elif found is None or found.st_ino != ino:
            if found is not None:
                self._move_away(name, found)
            ino = self._put(path, ino, old)
            self._changed.add(path)
        if ino != old.ino:
            self._heirs[old.ino], self._stands_for[ino] = ino, old.ino
        self._places[ino] = name
        if ino not in self._settled and stat.S_ISREG(old.mode):
            self._restore(path, old.ino)
        elif not stat.S_ISDIR(old.mode) and not stat.S_ISLNK(old.mode):
            self._plan_old_mode(old.ino)
        self._settled.add(ino)

    def _spares(self, path: bytes, found: os.stat_result) -> bool:
        """Tell whether a file is left as it is because another program has written to it; the user is told so."""
        if stat.S_ISLNK(found.st_mode):
            return _is_cache(path) and self._is_shared(found)
        if not stat.S_ISREG(found.st_mode) or not found.st_size or not self._is_spared(found):
            return False
        self._lines.append(
            f"{WARNING}{self._said(path)} is not rolled back, because another program has written to it too; "
            f"it may get the job's output since {self._point} a second time"
        )
        return True

    def _is_spared(self, file: os.stat_result) -> bool:
        return file.st_ino not in self._never_spared and self._is_shared(file)

    def _is_shared(self, file: os.stat_result) -> bool:
        """The job may have set any mtime just before its node failed, as `cp -p` does. Then only the ctime lies in its last claim."""
        return all(self._then.is_shared(file.st_ino, time_ns) for time_ns in (file.st_mtime_ns, file.st_ctime_ns))

    def _may_stand_for(self, found: os.stat_result, path: bytes, old: Old) -> bool:
        """Whether what has the name of an inode that is gone can be made as that was. A folder stays so with what others have put into it."""
        if stat.S_IFMT(found.st_mode) != stat.S_IFMT(old.mode) or self._is_wanted(found.st_ino) or found.st_ino in self._settled:
            return False
        if stat.S_ISLNK(old.mode):
            return os.readlink(path) == old.link
        return stat.S_ISDIR(old.mode) or (found.st_nlink == 1 and found.st_uid == os.getuid())

    def _move_away(self, name: Name, found: os.stat_result) -> None:
        away = name[0], b".xos-%b" % secrets.token_hex(8).encode()
        os.rename(self._path(*name), self._path(*away))
        if self._places.get(found.st_ino, name) == name:
            self._places[found.st_ino] = away
        self._surplus.append(away)
        self._was_called[away[1]] = name[1]
        if stat.S_ISDIR(found.st_mode) and not self._is_wanted(found.st_ino):
            self._fill(found.st_ino)

    def _put(self, path: bytes, ino: int, old: Old) -> int:
        """Give a free name to an inode, or to a new one like it; return its number."""
        if ino in self._settled:
            os.link(self._path(ino), path, follow_symlinks=False)
        elif ino in self._places:
            os.rename(self._path(ino), path)
        elif stat.S_ISDIR(old.mode):
            os.mkdir(path, 0o700)
        elif stat.S_ISLNK(old.mode):
            os.symlink(old.link, path)
        else:
            os.mknod(path, stat.S_IFMT(old.mode) | 0o600)
        return os.lstat(path).st_ino

    def _take_away(self, name: Name) -> None:
        path = self._path(*name)
        found = _stat(path)
        if found is None or found.st_ino in self._spared:
            return
        called = self._called(path)
        if not self._is_wanted(found.st_ino) and found.st_ino not in self._settled and self._spares(path, found):
            return
        is_new = called == path and not self._is_wanted(found.st_ino)
        if is_new and (found.st_ino in self._in_use or self._is_held_lock_file(path, found)):
            self._lines.append(f"{self._said(path)} was made after {self._point}, and stays: another program uses it")
            return
        if stat.S_ISDIR(found.st_mode):
            if not _remove_if_empty(path):
                self._leave_folder(path, found.st_ino)
                return
        else:
            if stat.S_ISREG(found.st_mode) and found.st_ino not in self._settled:
                self._keep_aside(path, called)
            os.unlink(path)
        self._changed.add(called)

    def _leave_folder(self, path: bytes, ino: int) -> None:
        if _is_cache(path):
            return
        if ino not in self._shareable and not self._terms.force:
            raise FilesCannotGoBack(
                f"the rollback is unfinished, because another program has put files into {self._first_of({path})} meanwhile",
                "move those files away, and restore the job again",
            )
        self._lines.append(f"{self._said(path)} was made after {self._point}, and stays: other programs have put files there")

    # ------------------------------------------------------------------------------------------------------------- modes

    def _permit(self, path: bytes) -> None:
        """Let the owner read a file, or list and change a folder, until the rollback has ended."""
        found = os.lstat(path)
        needed = stat.S_IRWXU if stat.S_ISDIR(found.st_mode) else stat.S_IRUSR
        if needed & ~found.st_mode and found.st_uid == os.getuid():
            self._final_modes[found.st_ino] = found.st_mode
            os.chmod(path, stat.S_IMODE(found.st_mode) | needed)

    def _set_final_modes(self) -> None:
        """A folder comes after its content, which its mode may put out of reach."""
        for path, ino in sorted(((self._path(ino), ino) for ino in self._final_modes), reverse=True):
            found, mode = _stat(path), self._final_modes[ino]
            if found is not None and (found.st_ino, found.st_uid) == (ino, os.getuid()) and found.st_mode != mode:
                os.chmod(path, stat.S_IMODE(mode))

    def _plan_old_mode(self, ino: int) -> None:
        if (old := self._then.attributes.get(ino)) is not None:
            self._final_modes[self._heirs.get(ino, ino)] = old.mode

    # ------------------------------------------------------------------------------------------------------------- bytes

    def _restore(self, path: bytes, ino: int) -> None:
        """Make a file's bytes, mode and time as those of an inode were."""
        old = self._then.lengths.get(ino)
        if old is not None and (found := os.lstat(path)).st_ino == ino and self._spares(path, found):
            return
        if old is not None and (start := self._changed_from(path, old)) is not None:
            self._keep_aside(path, path, start)
            if (found := os.lstat(path)).st_ino == ino and self._spares(path, found):  # the copy has taken time
                return
            self._rewrite(path, old)
            self._changed.add(path)
        attributes = self._then.attributes.get(ino)
        if attributes is not None and (found := os.lstat(path)).st_uid == os.getuid() and found.st_mtime_ns != attributes.mtime_ns:
            os.utime(path, ns=(found.st_atime_ns, attributes.mtime_ns))
        self._plan_old_mode(ino)

    def _changed_from(self, path: bytes, old: Old) -> int | None:
        """Return the old length of a file that has only grown, 0 if it has changed otherwise, and None if it has its old bytes."""
        if old.ino in self._then.contents and next(self._differences(path, old), None) is not None:
            return 0
        return old.size if os.lstat(path).st_size != old.size else None

    def _differences(self, path: bytes, old: Old) -> Iterator[tuple[int, bytes]]:
        """Yield rows of (offset, old bytes) where a file has others, or none."""
        with self._old_bytes(old.ino) as read, open(path, "rb") as now:
            for at in range(0, old.size, PART_BYTES):
                part = read(min(PART_BYTES, old.size - at))
                if os.pread(now.fileno(), len(part), at) != part:
                    yield at, part

    def _rewrite(self, path: bytes, old: Old) -> None:
        if not os.access(path, os.W_OK):
            os.chmod(path, 0o600)
        with open(os.open(path, os.O_WRONLY), "wb") as file:
            file.truncate(old.size)
            for at, part in self._differences(path, old) if old.ino in self._then.contents else ():
                file.seek(at)
                file.write(part)
            file.flush()
            os.fsync(file.fileno())

    def _keep_aside(self, path: bytes, called: bytes, start: int = 0) -> None:
        """Copy a file from byte `start` on to where the user finds it."""
        found = os.lstat(path)
        version = found.st_ino, found.st_mtime_ns, found.st_size
        if self._kept.get(version, found.st_size) <= start:
            return
        self._kept[version] = start
        self._permit(path)
        if not self._aside.keep(path, called, start):
            raise FilesCannotGoBack(
                f"{self._said(called)} cannot be kept before it is replaced: its volume has --disks or --encrypt, and you may write to no folder above it",
                "ask for the permission to write to its folder, or run the job anew",
            )
