"""Tells whether only a job has written to a file since a moment, so that a rollback never undoes the writes of other programs. No I/O.

Every write gives its file a later mtime. A job's mount records the mtimes that the job's changes have produced, as *runs*: series of changes
between which nobody else wrote. A file is the job's alone if its present mtime, and the mtime that each run began with, lie in some run.

Runs are recorded about once a second, so a node may fail with changes unrecorded. Each record therefore also claims the next few seconds,
and the job changes nothing without such a claim. The last claim of a failed node counts as a run of every file, except those
that it names as *idle*: files that the job appends to, but has not written lately. Tasks of a sweep share such files.

Another program may write within that last claim too. The job's writes therefore carry its *tag* in the lowest digits of their mtimes,
unless they build on a foreign change that no record shows yet. An mtime without the tag is another program's, or comes from a rarer
change by the job, such as a truncation. A store into a file that another program on the node can map too is equally uncertain.
Refusing these would refuse ordinary restores, so a rollback counts them as the job's, and warns.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable
from typing import Final
from zlib import crc32

import msgspec

from xtreemos.foundation import datemarks
from xtreemos.xtreemfs.filetimes import TAGS, has_tag, interim

FOREVER_NS: Final = (1 << 63) - 1
CLAIM_NS: Final = 3 * 10**9
IDLE_NS: Final = 5 * 10**8
"""A job gives up its claim on what it has not changed for so long, with the next record."""
APPENDED_MAX: Final = 64  # the latest files that were opened for appending; every record may name them all
REMEMBERED_MAX: Final = 100_000  # files; then each begins a new run, which costs only space


def tag_of(line: str) -> int:
    """Return the tag of a job, which all its parts and attempts share. `line` is the name of its undo log."""
    return crc32(line.encode()) % TAGS


class Run(msgspec.Struct, frozen=True, array_like=True):
    """Changes of one file by the job alone, by the mtimes of the first and the last. `found_ns`: the mtime before; 0 if the file was empty."""

    ino: int
    found_ns: int
    first_ns: int
    last_ns: int


class Activity(msgspec.Struct, frozen=True, array_like=True):
    """One record of one `Tracker`. All its changes before `from_ns` are in this or earlier records; it may make more until `until_ns` (0: none)."""

    tracker: str
    from_ns: int
    until_ns: int
    runs: tuple[Run, ...] = ()
    idle: tuple[int, ...] = ()
    """The inodes that it does not change before a further record."""
    locked: tuple[int, ...] = ()
    """Files that the job has begun to lock."""
    mapped_by_others: tuple[int, ...] = ()
    """Files whose runs include stores that another program may have made."""


class Tracker:
    """Collects the runs of one job on one mount."""

    def __init__(self, name: str, tag: int = 0) -> None:
        self._name, self._tag = name, tag
        self._known_ns: dict[int, int] = {}
        """Inode -> the mtime that an undo record has, or that the job has left since."""
        self._after_others: dict[int, int] = {}
        """Inode -> `first_ns` of an unrecorded run that began with an unknown mtime."""
        self._latest: dict[int, Run] = {}
        self._unrecorded: dict[tuple[int, int], Run] = {}
        self._appended: dict[int, int] = {}
        """Inode -> when the job last wanted to change it."""
        self._locked: set[int] = set()
        self._newly_locked: set[int] = set()
        self._mapped_by_others: set[int] = set()

    @property
    def has_news(self) -> bool:
        """Whether there are changes that no record has yet."""
        return bool(self._unrecorded or self._newly_locked)

    def locks(self, ino: int) -> None:
        """The job requests a lock on a file."""
        if len(self._locked) >= REMEMBERED_MAX:
            self._locked.clear()
        if ino not in self._locked:
            self._locked.add(ino)
            self._newly_locked.add(ino)

    def maps_with_others(self, ino: int) -> None:
        """The next change of a file is a store into a mapping, which another program may have made."""
        self._mapped_by_others.add(ino)

    def appends_to(self, ino: int, now_ns: int) -> None:
        """The job has a file open for appending, so its claims leave that file out while it is idle."""
        self._appended.pop(ino, None)
        self._appended[ino] = now_ns
        if len(self._appended) > APPENDED_MAX:
            del self._appended[next(iter(self._appended))]

    def wants(self, ino: int, now_ns: int) -> None:
        """The job is about to change a file."""
        if ino in self._appended:
            self._appended[ino] = now_ns

    def noted(self, ino: int, mtime_ns: int) -> None:
        """An undo record has a file's mtime, so a rollback keeps the writes up to that time."""
        if ino not in self._known_ns:
            self._know(ino, mtime_ns)

    def tag_for(self, ino: int, found_ns: int) -> int | None:
        """Return the tag for the job's write to a file with this mtime; None if the tag could hide another program's write."""
        return self._tag if ino not in self._after_others and self._is_known(ino, found_ns) else None

    def _is_known(self, ino: int, mtime_ns: int) -> bool:
        return mtime_ns in (0, self._known_ns.get(ino)) or has_tag(mtime_ns, self._tag)

    def _know(self, ino: int, mtime_ns: int) -> None:
        if len(self._known_ns) >= REMEMBERED_MAX:
            self._known_ns.clear()
        self._known_ns[ino] = mtime_ns

    def changed(self, ino: int, found_ns: int, left_ns: int, *, is_set: bool = False) -> None:
        """The job has changed a file's mtime from `found_ns` to `left_ns`. `is_set`: to a time of its choice, as utimensat(2) does."""
        run = self._latest.get(ino)
        if run is not None and not is_set and found_ns == run.last_ns <= left_ns:
            run = Run(ino, run.found_ns, run.first_ns, left_ns)
        elif is_set or not found_ns:
            run = Run(ino, found_ns, left_ns, left_ns)
        else:  # a crash in `fdatasync` may leave the file with the interim time
            run = Run(ino, found_ns, interim(found_ns, left_ns) or left_ns, left_ns)
        if len(self._latest) >= REMEMBERED_MAX:
            self._latest.clear()
        self._unrecorded[ino, run.first_ns] = run
        if not self._is_known(ino, found_ns):
            self._after_others[ino] = run.first_ns
        self._know(ino, left_ns)
        if is_set:  # a run from that time to the next write would cover the writes of others
            self._latest.pop(ino, None)
        else:
            self._latest[ino] = run

    def loses_sight_of(self, ino: int) -> None:
        """The job can change a file without the mount's knowledge, so all changes of it count as the job's."""
        self._unrecorded[ino, 0] = Run(ino, 0, 0, FOREVER_NS)

    def record(self, now_ns: int, until_ns: int) -> Activity:
        """Return the next record."""
        idle = tuple(ino for ino, wanted_ns in self._appended.items() if until_ns and now_ns - wanted_ns >= IDLE_NS)
        runs = tuple(self._unrecorded.values())
        return Activity(self._name, now_ns, until_ns, runs, idle, tuple(self._newly_locked), tuple(self._mapped_by_others))

    def recorded(self, activity: Activity) -> None:
        """That record is on the disks."""
        self._newly_locked.difference_update(activity.locked)
        self._mapped_by_others.difference_update(activity.mapped_by_others)
        for run in activity.runs:
            if self._after_others.get(run.ino) == run.first_ns:
                del self._after_others[run.ino]
            if self._unrecorded.get((run.ino, run.first_ns)) is run:
                del self._unrecorded[run.ino, run.first_ns]


class Authorship:
    """What the records since a moment say together. Their order does not matter."""

    def __init__(self) -> None:
        self._runs: dict[int, dict[int, Run]] = {}
        self._claims: dict[str, tuple[int, int, tuple[int, ...]]] = {}
        """The latest (from, until, idle) of each tracker."""
        self.locked: set[int] = set()
        """The files on which the job has requested locks."""
        self.mapped_by_others: set[int] = set()
        """See `Activity.mapped_by_others`."""

    def add(self, activity: Activity) -> None:
        """Take a record."""
        self.locked.update(activity.locked)
        self.mapped_by_others.update(activity.mapped_by_others)
        claim = activity.from_ns, activity.until_ns, activity.idle
        self._claims[activity.tracker] = max(self._claims.get(activity.tracker, claim), claim)
        for run in activity.runs:
            runs = self._runs.setdefault(run.ino, {})
            if run.first_ns not in runs or runs[run.first_ns].last_ns < run.last_ns:
                runs[run.first_ns] = run

    @property
    def claimed_until_ns(self) -> int:
        """When the last open claim ends; 0 if none is open."""
        return max((until_ns for _from_ns, until_ns, _idle in self._claims.values()), default=0)

    def summary(self) -> list[Activity]:
        """Return few records that say the same."""
        runs = tuple(run for its in self._runs.values() for run in its.values())
        claims = [Activity(name, from_ns, until_ns, idle=idle) for name, (from_ns, until_ns, idle) in self._claims.items()]
        facts = {"runs": runs, "locked": tuple(self.locked), "mapped_by_others": tuple(self.mapped_by_others)}
        return [msgspec.structs.replace(first, **facts) for first in claims[:1]] + claims[1:]

    def has_changed(self, ino: int) -> bool:
        """Tell whether the job is known to have created or changed an inode."""
        return ino in self._runs

    def is_only_claimed(self, ino: int, mtime_ns: int) -> bool:
        """Tell whether a file's mtime counts as the job's only because of an open claim."""
        if any(run.first_ns <= mtime_ns <= run.last_ns for run in self._runs.get(ino, {}).values()):
            return False
        return any(from_ns <= mtime_ns <= until_ns and ino not in idle for from_ns, until_ns, idle in self._claims.values())

    def is_shared(self, ino: int, mtime_ns: int, noted_ns: Iterable[int] = (), *, claims: bool = True) -> bool:
        """Tell whether another program has written to a file whose mtime is now `mtime_ns`. `noted_ns`: the mtimes to which it would go back.

        Without `claims` only runs count, since later records may withdraw a claim.
        """
        runs = self._runs.get(ino, {}).values()
        spans = [(run.first_ns, run.last_ns) for run in runs] + [(one, one) for one in (0, *noted_ns)]
        spans += [
            (from_ns, until_ns) for from_ns, until_ns, idle in self._claims.values() if claims and until_ns and ino not in idle
        ]
        starts, ends = _merged(spans)

        def is_own(time_ns: int) -> bool:
            if datemarks.encodes_time(time_ns):
                return any(datemarks.stands_for(time_ns, *span) for span in spans)
            return bool(at := bisect.bisect_right(starts, time_ns)) and time_ns <= ends[at - 1]

        return not all(map(is_own, (mtime_ns, *(run.found_ns for run in runs))))


def _merged(spans: list[tuple[int, int]]) -> tuple[list[int], list[int]]:
    """Return the first and the last values of disjoint ascending spans that cover the same."""
    starts: list[int] = []
    ends: list[int] = []
    for first, last in sorted(spans):
        if ends and first <= ends[-1]:
            ends[-1] = max(ends[-1], last)
        else:
            starts.append(first)
            ends.append(last)
    return starts, ends
