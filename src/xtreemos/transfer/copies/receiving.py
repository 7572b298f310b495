"""Puts the results of a job into the local folder. Every frame is untrusted, and taking one twice changes nothing."""

from __future__ import annotations

import contextlib
import errno
import functools
import hashlib
import itertools
import os
import stat
import time
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Annotated, Literal

import msgspec

from xtreemos.transfer import backups, databases, guard
from xtreemos.transfer.copies import ignoring, model, tree
from xtreemos.transfer.copies.model import Fate
from xtreemos.transfer.copies.records import Origin, Record, Row
from xtreemos.transfer.errors import FarEndMisbehaves, PathRefused
from xtreemos.transfer.wire import Frame

_Text = Annotated[str, msgspec.Meta(max_length=guard.PATH_BYTES_MAX)]


class _Change(msgspec.Struct, frozen=True):
    """A `file` consists of the chunks before it. `same`: a job has written a file again, with the agreed content.

    A `log` is a file that waits for the `file` or the `gone` of its database's main file.
    `marked` and `open` come first, and name the files that an ended or a running attempt may have left incomplete.
    """

    kind: Literal["gone", "folder", "link", "chunk", "file", "log", "same", "left", "marked", "open"]
    path: _Text
    target: _Text = ""
    mode: int = 0
    size: int = 0


class Receiver:
    """One pass; `close` it, and then store the record."""

    def __init__(
        self, record: Record, rules: tree.Rules, *, bytes_max: int, removes: bool, origins: Callable[[], dict[str, Origin]] = dict
    ) -> None:
        """Unless it `removes`, no job has run, and an entry that the copy has lost is sent again."""
        self.new_origins: dict[str, Origin] = {}
        self.needs_second_run = False
        self._origins = functools.cache(origins)
        self._origin = Origin("", record.key, record.job, record.inputs_ns or record.sent_ns)
        self._pending_ns = record.sent_ns or record.inputs_ns
        self._rivals = defaultdict[str, list[str]](list)
        self._rows = record.rows
        self._record = record
        self._doubts: dict[str, str] = {}
        """The kinds `marked` and `open` by path."""
        self._in_progress = set(record.in_progress)
        self._marks_ns = iter(tree.SUSPECT_NS)
        self._rules = rules
        self._bytes_max = bytes_max
        self._removes = removes
        # Results are dated just after the job's inputs, so a source that was edited meanwhile is newer, and make sees that.
        self._times_ns = itertools.count(record.sent_ns or record.inputs_ns or time.time_ns(), 1000)
        self._folder = guard.Folder(record.root)
        self._own = guard.Folder(record.root, ())
        self._part = f"{backups.OWN}/{record.name}.part"
        self._stage = f"{backups.OWN}/{record.name}.database"
        self._staged: dict[str, str] = {}
        """The signatures of the received members of one database, by path; "" if a member was refused."""
        self._old = f"{backups.OLD}/{backups.new_name()}"
        self._hashed, self._part_bytes = hashlib.sha256(), 0
        self._frames = self._read_bytes = self._taken_bytes = 0
        self._lists = defaultdict[str, list[str]](list)

    def date_before(self, at_ns: int) -> None:
        """Make the results older than the files of that time, even on a file system that counts in steps of two seconds."""
        self._times_ns = itertools.count(at_ns - 3 * 10**9, 1000)

    def close(self) -> None:
        with contextlib.closing(self._folder), contextlib.closing(self._own):
            for path in (self._part, *databases.members(self._stage).values()):
                self._own.remove(path)

    def run(self, frames: Iterable[Frame]) -> bool:
        """Take all changes, and tell whether no result is left in the copy. Raises FarEndMisbehaves, CopyTooLarge, OSError."""
        self._own.remove(self._part)
        self._staged.clear()
        self._doubts.clear()
        self._lists["left"], self._lists["refused"] = [], []
        doubt_count = 0
        for frame in frames:
            try:
                change = msgspec.convert(frame.head, _Change)
                chunk = zlib.decompressobj().decompress(frame.data, tree.CHUNK_BYTES)
            except (msgspec.ValidationError, UnicodeError, zlib.error) as error:
                raise FarEndMisbehaves("the far end has sent a malformed result") from error
            if change.kind in ("marked", "open"):
                self._take_doubt(change, doubt_count := doubt_count + 1)
                continue
            self._frames += change.kind != "chunk" or not chunk
            self._read_bytes += len(chunk)
            model.check_size("the results", self._frames, max(self._read_bytes, change.size), self._bytes_max)
            if change.kind == "chunk":
                self._append(chunk)
            elif change.kind == "left":
                self._lists["left"].append(change.path[:100])
            else:
                self._try(change)
        self._date_unchanged()
        self._sync_names()
        backups.prune(self._own, ignoring.is_protected)
        return not (self._lists["left"] or self._lists["refused"])

    def lines(self) -> list[str]:
        """Return the report of the changes so far."""
        lists = self._lists
        title = f"fetched {model.files_text(len(lists['taken']), self._taken_bytes)}:"
        lines = [
            model.line("", {title: lists["taken"], "removed": lists["removed"], "left in the grid:": lists["left"]}),
            model.line("", {f"{self._old} has your earlier": lists["old"]}),
            model.line("", {"your own version has changed too, so the result is in": lists["beside"]}),
            model.line("", {**self._rivals}),
            model.line("", {"refused as unsafe or impossible here:": lists["refused"]}),
            model.in_progress_text(sorted(running)) if (running := {*lists["open"]} - {*lists["marked"]}) else "",
            model.suspect_text(sorted({*lists["marked"]})) if lists["marked"] else "",
        ]
        return list(filter(None, lines))

    def _append(self, chunk: bytes, last: _Change | None = None) -> None:
        """With `last`, the whole file has arrived."""
        backups.prepare(self._own)
        with open(self._own.open(self._part, os.O_WRONLY | os.O_CREAT | os.O_APPEND), "ab") as file:
            file.write(chunk)
            if last is not None:
                os.fchmod(file.fileno(), guard.safe_mode(last.mode))
                os.utime(file.fileno(), ns=(next(self._marks_ns if last.path in self._doubts else self._times_ns),) * 2)
                os.fsync(file.fileno())  # after a power cut, an empty file would count as the user's edit
        self._hashed.update(chunk)
        self._part_bytes += len(chunk)

    def _try(self, change: _Change) -> None:
        main = databases.main_of(change.path)
        self._staged = {path: one for path, one in self._staged.items() if databases.main_of(path) == main}
        if change.kind == "log":
            self._staged[change.path] = ""
        try:
            self._take(change)
        except (PathRefused, OSError) as error:
            if isinstance(error, OSError) and error.errno not in (errno.ENAMETOOLONG, errno.EILSEQ, errno.EINVAL):
                raise OSError(error.errno, error.strerror, change.path) from error
            self._lists["refused"].append(change.path[:100])
        self._own.remove(self._part)
        self._hashed, self._part_bytes = hashlib.sha256(), 0

    def _check(self, change: _Change) -> None:
        guard.steps(change.path)
        row = self._rows.get(change.path, Row(""))
        is_folder = change.kind == "folder" or (change.kind == "gone" and row.signature == tree.FOLDER)
        paths = tree.lineage(change.path)
        is_left = any(self._rules.leaves_out(self._folder.root, one, is_folder=is_folder or one != change.path) for one in paths)
        if (status := self._folder.stat(change.path)) is not None:
            is_left |= self._rules.leaves_out(self._folder.root, change.path, is_folder=stat.S_ISDIR(status.st_mode))
        if is_left or not self._rules.wants_back(change.path, is_folder=is_folder):
            raise PathRefused("it was not asked for")
        if change.kind == "link":
            self._folder.check_link(change.path, change.target)
        if change.kind != "gone":
            self._frames += sum(self._folder.stat(one) is None for one in paths[:-1])  # folders on the way take space, too

    def _local(self, path: str) -> str:
        status, row = self._folder.stat(path), self._rows.get(path)
        if status is None:
            return ""
        return row.signature if row and row.version == tree.version(status) else tree.signature(self._folder, path, status)

    def _take(self, change: _Change) -> None:
        self._check(change)
        path, row = change.path, self._rows.get(change.path, Row(""))
        if change.kind == "same":
            self._take_same(path, row)
            return
        if change.kind in ("file", "log"):
            self._append(b"", change)
            if path in self._doubts:
                self._lists[self._doubts[path]].append(path)
        of_file = tree.file_signature(change.mode, self._hashed.hexdigest())
        result = {"gone": "", "folder": tree.FOLDER, "link": tree.LINK + change.target}.get(change.kind, of_file)
        if change.kind == "log":
            self._stage_member(path, result)
        elif self._staged or (tree.is_file(result or row.signature) and self._has_logs(path)):
            if tree.is_file(result):
                self._stage_member(path, result)
            self._take_database(databases.main_of(path))
        else:
            self._take_entry(change, row, result)

    def _fate(self, path: str, row: Row, local: str, result: str) -> Fate:
        fate = model.fate(agreed=row.signature, local=local, result=result, was_result=row.is_result)
        if fate is Fate.UNTOUCHED or not (result or self._removes):
            return Fate.UNTOUCHED
        rival = self._rival(path, local)
        return Fate.CONFLICT if rival and rival.inputs_ns > self._origin.inputs_ns else fate

    def _take_entry(self, change: _Change, row: Row, result: str) -> None:
        path, local = change.path, self._local(change.path)
        fate = self._fate(path, row, local, result)
        if fate is not Fate.UNTOUCHED and (tree.is_file(local) or tree.is_file(result)) and self._splits_database(path):
            fate = Fate.CONFLICT
        if fate in (Fate.REPLACED, Fate.BACKED_UP) and local and not self._clear(path, local, result, fate):
            fate = Fate.CONFLICT
        if not result:
            self._rows.pop(path, None)
        elif fate is Fate.UNTOUCHED:
            self._confirm(path)
            self._rows[path] = Row(result)
            self._note_origin(path, result)
        elif fate is Fate.CONFLICT and (self._splits_database(path) or not self._supersede(path, local)):
            self._put_beside(change, local, result)
            self._rows[path] = Row(result)
        else:
            self._put(change, path)
            self._note_placed(path, result)
            self._note_origin(path, result)

    def _has_logs(self, main: str) -> bool:
        return any(databases.present(self._folder, main)) or any(self._agreed_members(main))

    def _splits_database(self, path: str) -> bool:
        """Tell whether a change of this entry alone would pair a local main file with other logs than its own."""
        found = databases.present(self._folder, main := databases.main_of(path))
        return "" in found and (path != main or any(found))

    def _members(self, main: str) -> dict[str, str]:
        """Return the signatures of a local database by suffix. A folder or a link in the place of the main file counts, too."""
        found = {suffix: self._local(main + suffix) for suffix in databases.present(self._folder, main) if suffix}
        return found | ({"": local} if (local := self._local(main)) else {})

    def _agreed_members(self, main: str) -> dict[str, str]:
        rows = {suffix: self._rows[path] for suffix, path in databases.members(main).items() if path in self._rows}
        return {suffix: row.signature for suffix, row in rows.items() if tree.is_file(row.signature)}

    def _stage_member(self, path: str, result: str) -> None:
        self._own.rename(self._part, self._stage + path.removeprefix(databases.main_of(path)))
        self._staged[path] = result

    def _take_database(self, main: str) -> None:
        """Give the staged members one fate. They replace all local members, or none."""
        results, self._staged = {path.removeprefix(main): one for path, one in self._staged.items()}, {}
        if not all(results.values()):
            raise PathRefused("one of its logs was refused")
        members, agreed = self._members(main), self._agreed_members(main)
        local, result = databases.signature(members), databases.signature(results)
        was_result = all(self._rows[main + suffix].is_result for suffix in agreed) and "" in results
        fate = self._fate(main, Row(databases.signature(agreed), is_result=was_result), local, result)
        if not self._removes and results.items() <= agreed.items():
            fate = Fate.UNTOUCHED
        elif fate is not Fate.UNTOUCHED and not all(self._may_replace(main + suffix) for suffix in members | results):
            fate = Fate.CONFLICT
        elif fate is Fate.CONFLICT and "" not in members and members.items() <= agreed.items() | results.items():
            fate = Fate.REPLACED  # a kill has left these logs
        elif fate is Fate.CONFLICT and results and self._supersede(main, local):
            fate = Fate.REPLACED
        if is_placed := fate in (Fate.REPLACED, Fate.BACKED_UP):
            self._clear_database(main, fate)
            self._lists["removed"] += [main + suffix for suffix in members if suffix not in results]
            self._put_staged(results, main)
        elif fate is Fate.CONFLICT and results:
            self._put_staged(results, name := self._conflict_name(main, result))
            self._note_beside(main, local, name + min(results))
        for suffix in agreed:
            del self._rows[main + suffix]
        for suffix, signature in results.items():
            self._rows[main + suffix] = Row(signature)
            if is_placed:
                self._note_placed(main + suffix, signature)
        if results and (is_placed or local == result):
            self._note_origin(main, result)

    def _may_replace(self, member: str) -> bool:
        status = self._folder.stat(member)
        return not status or (
            stat.S_ISREG(status.st_mode) and not self._rules.leaves_out(self._folder.root, member, is_folder=False)
        )

    def _clear_database(self, main: str, fate: Fate) -> None:
        if fate is Fate.BACKED_UP and databases.is_free(self._own, backup := f"{self._old}/{main}"):
            self._move(main, backup)
            self._lists["old"].append(main)
        for suffix in reversed(databases.present(self._folder, main)):
            self._folder.remove(main + suffix)

    def _move(self, path: str, new: str) -> None:
        """Rename an entry with its logs. Copies of the logs go ahead, since a laptop's file system may lack hard links."""
        backups.prepare(self._own)
        logs = [suffix for suffix in databases.present(self._folder, path) if suffix]
        for suffix in logs:
            with open(self._own.open(new + suffix, os.O_WRONLY | os.O_CREAT), "wb") as file:
                file.writelines(tree.chunks(self._folder, path + suffix))
        for suffix in ["", *logs] if self._folder.stat(path) else logs:
            self._own.rename(path + suffix, new + suffix)

    def _put_staged(self, suffixes: Iterable[str], main: str) -> None:
        for suffix in sorted(suffixes, reverse=True):
            self._taken_bytes += os.lstat(f"{self._own.root}/{self._stage}{suffix}").st_size
            self._folder.rename(self._stage + suffix, main + suffix, self._own)
            self._lists["taken"].append(main + suffix)

    def _take_same(self, path: str, row: Row) -> None:
        """Such a file competes with other jobs' results like any other. Its content is fetched only if the folder has lost it."""
        local = self._local(path)
        if local == row.signature:
            self._confirm(path)
            self._note_origin(path, local)
        elif not row.is_unknown and (not local or self._rival(path, local)):
            self._rows.pop(path, None)
            self.needs_second_run = True

    def _confirm(self, path: str) -> None:
        """End the suspicion of a file that another job has written with the same content."""
        if path not in self._doubts and (status := self._folder.stat(path)) and status.st_mtime_ns in tree.SUSPECT_NS:
            self._set_time(path, next(self._times_ns))

    def _set_time(self, path: str, at_ns: int) -> None:
        with self._folder.parent(path) as (fd, name):
            os.utime(name, ns=(at_ns, at_ns), dir_fd=fd, follow_symlinks=False)

    def _take_doubt(self, change: _Change, count: int) -> None:
        model.check_size("the results", count, 0, self._bytes_max)
        self._doubts[change.path] = change.kind

    def _date_unchanged(self) -> None:
        """Mark the doubtful files that an earlier fetch has brought, and unmark those whose jobs have ended cleanly since."""
        waiting = {path for path in self._in_progress if not self._rules.wants_back(path, is_folder=False)}
        for path in (*self._doubts, *sorted(self._in_progress - waiting - self._doubts.keys())):
            with contextlib.suppress(PathRefused):  # its folder has become a file
                self._date(path, self._doubts.get(path, ""))
        self._in_progress = waiting | {path for path in self._doubts.keys() & self._rows.keys() if self._doubts[path] == "open"}
        self._record.note_in_progress(sorted(self._in_progress))

    def _date(self, path: str, doubt: str) -> None:
        """A file that the user has changed or touched keeps its date."""
        if (row := self._rows.get(path)) is None or not tree.is_file(row.signature) or (status := self._folder.stat(path)) is None:
            return
        if row.mtime_ns not in (0, status.st_mtime_ns) or self._local(path) != row.signature:
            return
        is_marked = status.st_mtime_ns in tree.SUSPECT_NS
        if is_marked != bool(doubt):
            self._set_time(path, next(self._marks_ns if doubt else self._times_ns))
        if doubt and (not is_marked or path in self._in_progress):
            self._lists[doubt].append(path)
        if status := self._folder.stat(path):
            self._rows[path] = row._replace(version=tree.version(status), mtime_ns=status.st_mtime_ns)

    def results(self) -> list[str]:
        """Return the files that the copy's pending jobs have made, in this fetch or an earlier one, from old to new."""
        origins = self._origins() | self.new_origins
        own = {path for path, one in origins.items() if one.key == self._origin.key and one.inputs_ns >= self._pending_ns}
        rows = {path: self._rows[path] for path in own & self._rows.keys()}
        return sorted((path for path, row in rows.items() if tree.is_file(row.signature)), key=lambda path: rows[path].mtime_ns)

    def _note_placed(self, path: str, result: str) -> None:
        status = self._folder.stat(path)
        self._rows[path] = Row(result, tree.version(status), status.st_mtime_ns, is_result=True) if status else Row(result)
        for above in tree.lineage(path)[:-1]:
            if self._rows.get(above) == Row(tree.unknown(tree.FOLDER)):  # the user had removed it, but it stayed in the copy
                self._note_placed(above, tree.FOLDER)

    def _note_origin(self, path: str, result: str) -> None:
        rival = self._rival(path, result)
        if result != tree.FOLDER and (rival is None or rival.inputs_ns < self._origin.inputs_ns):
            self.new_origins[path] = self._origin._replace(signature=result)

    def _rival(self, path: str, local: str) -> Origin | None:
        """Return the origin of a local file that is the unedited result of another copy."""
        origin = self._origins().get(path)
        return origin if origin and origin.signature == local and origin.key != self._origin.key else None

    def _supersede(self, path: str, local: str) -> bool:
        """Move the result of a job with older inputs aside; False if the local file is anything else."""
        rival = self._rival(path, local)
        if rival is None or rival.inputs_ns > self._origin.inputs_ns:
            return False
        self._move(path, name := self._conflict_name(path, local))
        self._rivals[model.rivals_text(rival.job, self._origin.job)].append(name)
        return True

    def _conflict_name(self, path: str, signature: str) -> str:
        return next((name for name in tree.conflict_names(path) if databases.signature(self._members(name)) in ("", signature)), "")

    def _clear(self, path: str, local: str, result: str, fate: Fate) -> bool:
        """Make way for a result; False if a folder still holds something."""
        if local == tree.FOLDER:
            if os.listdir(f"{self._folder.root}/{path}"):
                return False
            self._folder.remove(path)
        elif fate is Fate.BACKED_UP and self._own.stat(f"{self._old}/{path}") is None:
            backups.prepare(self._own)
            if local.startswith(tree.LINK):  # at another depth, it could lead elsewhere
                self._own.write(f"{self._old}/{path}", os.fsencode(f"a link to {local[1:]}\n"))
                self._folder.remove(path)
            else:
                self._own.rename(path, f"{self._old}/{path}")
            self._lists["old"].append(path)
        elif result in ("", tree.FOLDER):
            self._folder.remove(path)
        if not result:
            self._lists["removed"].append(path)
        return True

    def _put_beside(self, change: _Change, local: str, result: str) -> None:
        if result == tree.FOLDER:
            raise FileExistsError(errno.EEXIST, "the job has made a folder of this name; move your file away")
        self._put(change, name := self._conflict_name(change.path, result))
        self._note_beside(change.path, local, name)

    def _note_beside(self, path: str, local: str, name: str) -> None:
        rival = self._rival(path, local)
        (self._rivals[model.rivals_text(self._origin.job, rival.job)] if rival else self._lists["beside"]).append(name)

    def _put(self, change: _Change, path: str) -> None:
        if change.kind == "folder":
            self._folder.mkdir(path)
            return
        if change.kind == "link":
            self._folder.symlink(path, change.target)
        else:
            self._folder.rename(self._part, path, self._own)
        self._lists["taken"].append(path)
        self._taken_bytes += self._part_bytes

    def _sync_names(self) -> None:
        """The copy may be removed next, and the record may lie on another disk."""
        paths = (*self._lists["taken"], *(f"{self._old}/{path}" for path in self._lists["old"]))
        for one in {os.path.dirname(one): one for path in paths for one in tree.lineage(path)}.values():
            with contextlib.suppress(FileNotFoundError, PathRefused), self._own.parent(one) as (fd, _name):  # replaced since
                os.fsync(fd)
