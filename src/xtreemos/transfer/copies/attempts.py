"""The record, inside a copy, of the attempts that may have left partial files. Standard library only; see `transfer/README.md`.

    .attempts/open/ATTEMPT          it runs, or nobody has seen its end; the entry's mtime is its start
    .attempts/killed/ATTEMPT        its node has seen an unclean end
    .attempts/marked/ATTEMPT        the files that were written since its start are marked
    .attempts/done/ATTEMPT          it has ended cleanly; the entry lists its edits, as rows of `_ROW`
    .attempts/unlisted/FIRST        a job without such a list ran from FIRST until the entry's mtime, and has ended cleanly
    .attempts/sent/FIRST.STOP.STEP  a range of mtimes that the client has given to files, which are never marked

A list counts only once its attempt is no longer open, and all other entries are empty files, so each step is atomic.
Nodes and far ends use the log concurrently, and may repeat any step.
The user can change all of it, so no link is followed and all reading is bounded.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import math
import os
import re
import stat
import struct
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from xtreemos.foundation import datemarks
from xtreemos.foundation.beneath import FOLDER, open_below
from xtreemos.transfer import guard
from xtreemos.transfer.copies import tree

LOG: Final = tree.LOG
OPEN: Final = "open"
KILLED: Final = "killed"
MARKED: Final = "marked"
DONE: Final = "done"
UNLISTED: Final = "unlisted"
SENT: Final = "sent"
PRUNE_EVERY: Final = 256
"""The useless entries of MARKED and SENT are removed after so many sendings."""
ENTRIES_MAX: Final = 100_000
SENDINGS_MAX: Final = 1024
"""The files of so many sendings during an attempt are spared. Both bounds limit the work that a member can give to a node."""
ROWS_MAX: Final = 200_000
"""So many of the latest edits are read."""
_ROW: Final = struct.Struct("<Qqq")
"""An inode, its mtime before an attempt's changes (0 if no earlier byte is left), and its mtime after them."""
_NEVER_MARKED: Final = tree.CACHES | {".xos-flow"}
_NAME: Final = re.compile(r"(\w+)\.([0-9]{1,19})\.(\w+)\.(\w+)\.(\w*)\.(\w*)")
_RANGE: Final = re.compile(r"[0-9]+\.[0-9]+\.[1-9][0-9]*")


class Attempt(NamedTuple):
    """The name of an entry."""

    job: str
    number: int
    whole: str
    """The job's own id, or a name that all parts of a parallel job keep through its retries."""
    run: str
    """It changes when `whole` is submitted again, or when all its parts start again."""
    parent: str = ""
    """The job with whose attempt this one ends."""
    nonce: str = ""
    """It tells two starts of one attempt apart, since another node may take an attempt whose start has failed."""

    @property
    def name(self) -> str:
        return ".".join(map(str, self))

    def follows(self, other: Attempt) -> bool:
        """Tell whether this attempt takes the place of another one, which has therefore ended."""
        return (other.job == self.job and other.number < self.number) or (other.whole == self.whole and other.run != self.run)


def parse(names: Iterable[str]) -> list[Attempt]:
    """Return the attempts that an untrusted list names."""
    found = filter(None, map(_NAME.fullmatch, names))
    return [Attempt(one[1], int(one[2]), one[3], one[4], one[5], one[6]) for one in found]


def written_ns(status: os.stat_result) -> int:
    """Return when a file was last written. An mtime beyond the ctime was set by a program."""
    return min(status.st_mtime_ns, status.st_ctime_ns)


class Finished:
    """The edits of attempts that have ended cleanly. They cast no doubt on a file, but neither do they lift an earlier doubt."""

    def __init__(self, rows: Iterable[Sequence[int]]) -> None:
        self._before: dict[tuple[int, int], int] = {}
        for ino, found_ns, left_ns in sorted(rows, key=lambda row: row[2]):
            self._before[ino, left_ns] = self._before.get((ino, found_ns), found_ns)
        whole = (key for key, found_ns in self._before.items() if not (found_ns or datemarks.is_mark(key[1])))
        self._unmarked = {(ino, datemarks.mark_of(left_ns)): left_ns for ino, left_ns in whole}

    def is_doubtful(self, status: os.stat_result, since_ns: float, spared: Iterable[range]) -> bool:
        """Tell whether another writer has changed a file since a time, and left an mtime that is not `spared`."""
        mtime_ns = self._before.get((status.st_ino, status.st_mtime_ns), status.st_mtime_ns)
        return since_ns <= min(mtime_ns, written_ns(status)) and not any(mtime_ns in one for one in spared)

    def unmarked_ns(self, status: os.stat_result) -> int | None:
        """Return the earlier mtime of a marked file whose bytes are all from these edits."""
        return self._unmarked.get((status.st_ino, status.st_mtime_ns))


def with_descendants(attempts: Iterable[Attempt], others: Iterable[Attempt]) -> set[Attempt]:
    """Return some attempts with their foreground descendants among `others`."""
    children: dict[str, list[Attempt]] = {}
    for one in others:
        children.setdefault(one.parent, []).append(one)
    family = set(attempts)
    parents = list(family)
    while parents:
        found = children.pop(parents.pop().job, [])
        family.update(found)
        parents += found
    return family


def mark(folder: int, name: str, status: os.stat_result) -> None:
    """Mark a regular file durably."""
    os.utime(name, ns=(status.st_atime_ns, datemarks.mark_of(status.st_mtime_ns)), dir_fd=folder, follow_symlinks=False)
    if status.st_mode & stat.S_IRUSR:
        with _closing(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder)) as file:
            os.fsync(file)


@contextlib.contextmanager
def _closing(fd: int) -> Iterator[int]:
    try:
        yield fd
    finally:
        os.close(fd)


class AttemptLog:
    """The log of the copy `name` in a home. All methods block, and raise OSError."""

    def __init__(self, home: str, name: str) -> None:
        self._home = home
        self._name = name
        self._lists: dict[str, bytes] = {}
        """The lists that `finished` has read last. They never change."""

    def _folder(self, *names: str, create_mode: int | None = None) -> contextlib.AbstractContextManager[int]:
        with _closing(os.open(self._home, FOLDER)) as home:
            return _closing(open_below(home, (tree.TOP, self._name, *names), FOLDER, create_mode=create_mode))

    def _names(self, state: str) -> list[str]:
        try:
            with self._folder(LOG, state) as folder, os.scandir(folder) as entries:
                names = [entry.name for entry in itertools.islice(entries, ENTRIES_MAX + 1)]
        except FileNotFoundError:
            return []
        if len(names) > ENTRIES_MAX and state != DONE:  # a list that is left out only causes needless marks
            raise OSError(errno.E2BIG, f"{LOG}/{state} has more than {ENTRIES_MAX} entries")
        return names

    def _times(self, state: str) -> dict[str, int]:
        times = {}
        with contextlib.suppress(FileNotFoundError), self._folder(LOG, state) as folder:
            for name in self._names(state):
                with contextlib.suppress(FileNotFoundError):
                    times[name] = os.lstat(name, dir_fd=folder).st_mtime_ns
        return times

    def _add(self, state: str, name: str) -> int:
        """Create an entry unless it exists, and return its time."""
        with self._folder(LOG, state) as folder:
            with contextlib.suppress(FileExistsError):
                os.close(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder))
            return os.lstat(name, dir_fd=folder).st_mtime_ns

    def _remove(self, state: str, names: Iterable[str]) -> None:
        for name in names:
            with contextlib.suppress(FileNotFoundError), self._folder(LOG, state) as folder:
                os.unlink(name, dir_fd=folder)

    def _move(self, attempts: Iterable[Attempt], old: str, new: str) -> None:
        for one in attempts:
            with contextlib.suppress(FileNotFoundError), self._folder(LOG, old) as source, self._folder(LOG, new) as target:
                os.rename(one.name, one.name, src_dir_fd=source, dst_dir_fd=target)

    def _sync(self) -> None:
        with contextlib.suppress(FileNotFoundError), self._folder(LOG, OPEN) as folder:
            os.fsync(folder)

    def exists(self) -> bool:
        """Tell whether the copy has a log. A client of release 0.4 makes none, and would take one for a result."""
        try:
            with self._folder(LOG, OPEN):
                return True
        except FileNotFoundError:
            return False

    def attempts(self, *states: str) -> list[Attempt]:
        """Return the attempts in some states."""
        return [one for state in states for one in parse(self._names(state))]

    def start_ns(self, attempts: Collection[Attempt]) -> float:
        """Return the earliest start of those attempts that are still open or killed; infinity if there is none."""
        starts = [math.inf]
        for state in (OPEN, KILLED):
            for one in attempts:
                with contextlib.suppress(FileNotFoundError), self._folder(LOG, state) as folder:
                    starts.append(os.lstat(one.name, dir_fd=folder).st_mtime_ns)
        return min(starts)

    def open_ns(self) -> float:
        """Return the earliest start of all open or killed attempts."""
        return self.start_ns(self.attempts(OPEN, KILLED))

    # -- for nodes -------------------------------------------------------------------------------------------------------

    def open(self, attempt: Attempt, *, continued: Collection[Attempt] = (), since_ns: float = math.inf) -> int:
        """Record an attempt durably, and return the time of the record.

        A restored attempt answers for the files of those that it has `continued`, or else for the files from `since_ns` on.
        """
        now_ns, start_ns = self._add(OPEN, attempt.name), self.start_ns(continued)
        if (start_ns := since_ns if start_ns == math.inf else start_ns) < now_ns:
            with self._folder(LOG, OPEN) as folder, _closing(open_below(folder, [attempt.name], os.O_NONBLOCK)) as entry:
                os.utime(entry, ns=(int(start_ns),) * 2)
                os.fsync(entry)
        for state in (OPEN, KILLED):
            self._remove(state, (one.name for one in continued))
        self._sync()
        return now_ns

    def withdraw(self, attempt: Attempt) -> None:
        """Remove the entry of a start that has failed."""
        self._remove(OPEN, [attempt.name])

    def end(self, job: str, number: int, *, is_clean: bool, edits: Iterable[Sequence[int]] | None = None) -> None:
        """Record the end of an attempt. After a migration, its entry has an earlier number. A clean end needs durable files."""
        own = [one for one in self.attempts(OPEN) if one.job == job and one.number <= number]
        if is_clean and own and edits is not None:
            flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_NONBLOCK
            with (
                self._folder(LOG, DONE, create_mode=0o700) as folder,
                open(os.open(own[0].name, flags, 0o600, dir_fd=folder), "wb") as file,
            ):
                file.write(b"".join(_ROW.pack(*row) for row in edits if max(map(abs, row[1:])) < 2**63))
        if is_clean:
            self._remove(OPEN, (one.name for one in own))
        else:
            self._move(own, OPEN, KILLED)
        self._sync()

    # -- for nodes and far ends ------------------------------------------------------------------------------------------

    def settle(self, ended: Iterable[Attempt] = (), *, unknown: Iterable[Attempt] = (), until_ns: float = math.inf) -> list[str]:
        """Mark the files of the killed and the `ended` attempts, and return their paths.

        The files of `unknown` attempts are marked too, but their entries stay open, because they may write further files.
        """
        ended, paths = [*ended, *self.attempts(KILLED)], list[str]()
        if (since_ns := self.start_ns([*ended, *unknown])) == math.inf:
            return paths
        sent = sorted((one for one in self.sent() if one.stop > since_ns), key=lambda one: one.stop)[-SENDINGS_MAX:]
        finished = self.finished()
        for folder, path, status in self._files():
            if written_ns(status) <= until_ns and finished.is_doubtful(status, since_ns, sent):
                with contextlib.suppress(FileNotFoundError):  # another job has just removed it
                    mark(folder, os.path.basename(path), status)
                    paths.append(path.partition("/")[2] or f"../{path}")
        for state in (OPEN, KILLED):
            self._move(ended, state, MARKED)
        self._sync()
        return sorted(paths)

    def finished(self) -> Finished:
        """Return the listed edits. A foreground child may have done only a share of its parent's work, so it counts with its parent."""
        times = self._times(DONE)
        done = parse(sorted(times, key=times.__getitem__, reverse=True))
        unfinished = with_descendants(self.attempts(OPEN, KILLED, MARKED), done) if done else set()
        known, self._lists, left_bytes = self._lists, {}, ROWS_MAX * _ROW.size
        for name in (one.name for one in done if one not in unfinished):
            self._lists[name] = known[name][:left_bytes] if name in known else self._read_list(name, left_bytes)
            left_bytes -= len(self._lists[name])
        return Finished(row for rows in self._lists.values() for row in _ROW.iter_unpack(rows))

    def _read_list(self, name: str, bytes_max: int) -> bytes:
        rows = b""
        if not bytes_max:
            return rows
        with (
            contextlib.suppress(FileNotFoundError),
            self._folder(LOG, DONE) as folder,
            _closing(open_below(folder, [name], os.O_NONBLOCK)) as file,
        ):
            rows = os.read(file, min(bytes_max, os.fstat(file).st_size))
        return rows[: len(rows) - len(rows) % _ROW.size]

    def _files(self) -> Iterator[tuple[int, str, os.stat_result]]:
        """Yield each regular file in or beside the copy, with a descriptor of its folder. `os.fwalk` would hide an outage."""
        todo: list[tuple[str, ...]] = [()]
        while todo:
            above = todo.pop()
            with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError), self._folder(*above) as folder:
                for name in os.listdir(folder):
                    if name in _NEVER_MARKED or guard.is_refused(name) or (not above and name.startswith(".")):
                        continue
                    with contextlib.suppress(FileNotFoundError):
                        status = os.lstat(name, dir_fd=folder)
                        if stat.S_ISDIR(status.st_mode):
                            todo.append((*above, name))
                        elif stat.S_ISREG(status.st_mode):
                            yield folder, "/".join((*above, name)), status

    def sent(self) -> list[range]:
        """Return the mtimes of the files that are no job's work."""
        return [range(*map(int, name.split("."))) for name in self._names(SENT) if _RANGE.fullmatch(name)]

    # -- for far ends ----------------------------------------------------------------------------------------------------

    def note_sending(self, mtimes: range) -> None:
        """Create the log if necessary, and record the mtimes of the files that are about to be sent."""
        if not self.exists():
            for state in (SENT, MARKED, KILLED, OPEN):
                with self._folder(LOG, state, create_mode=0o700) as folder:
                    if state == SENT:  # a client of release 0.4 may have sent the present files
                        self._add(SENT, _name_of(range(os.fstat(folder).st_mtime_ns)))
        if mtimes:
            if len(self._names(SENT)) % PRUNE_EVERY == 0:
                self._prune()
            self._add(SENT, _name_of(mtimes))

    def note_unlisted(self, since_ns: int) -> None:
        """Record that any file since a time may be the result of a job that has just ended, because its node has given no full list."""
        if self.attempts(OPEN):
            with self._folder(LOG, UNLISTED, create_mode=0o700):
                self._remove(UNLISTED, [str(since_ns)])
                self._add(UNLISTED, str(since_ns))

    def unlisted(self) -> list[range]:
        """Return the mtimes that `note_unlisted` has recorded."""
        return [range(int(name), at_ns + 1) for name, at_ns in self._times(UNLISTED).items() if name.isdecimal()]

    def distrust(self, job: str) -> None:
        """Remove the lists of a job and its children, whose end only its node has taken for a clean one."""
        done = self.attempts(DONE)
        self._remove(DONE, (one.name for one in with_descendants((one for one in done if job in (one.job, one.parent)), done)))

    def forget_finished(self, open_ns: float) -> None:
        """Remove the entries of jobs that ended before the start of all open attempts. A list stays until it has been read."""
        self._remove(UNLISTED, (name for name, at_ns in self._times(UNLISTED).items() if at_ns < open_ns))
        old = parse(name for name, at_ns in self._times(DONE).items() if at_ns < open_ns)
        void = with_descendants(self.attempts(MARKED), old) if any(one.parent for one in old) else set()
        self._remove(DONE, (one.name for one in old if one.name in self._lists or one in void))

    def _prune(self) -> None:
        present = {status.st_mtime_ns for _folder, _path, status in self._files()}
        self._remove(SENT, [_name_of(one) for one in self.sent() if not any(mtime_ns in one for mtime_ns in present)])
        parents = {one.parent for one in self.attempts(DONE)}
        self._remove(MARKED, (one.name for one in self.attempts(MARKED) if one.job not in parents))


def _name_of(mtimes: range) -> str:
    return f"{mtimes.start}.{mtimes.stop}.{mtimes.step}"
