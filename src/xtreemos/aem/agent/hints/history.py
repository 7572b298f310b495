"""What one user's programs have used in their latest runs, and the booking that follows from it. Pure.

Only programs with a large run are remembered, so a session that starts small programs changes nothing here.
"""

from __future__ import annotations

import math
import posixpath
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final, TypeVar

import msgspec

from xtreemos.aem.jobspec import CPUS_MAX, EXPECTED_BYTES_MAX, SMALL_BYTES, Expected
from xtreemos.aem.status import is_success

RUNS_MAX: Final = 8
PROGRAMS_MAX: Final = 500
AWAITED_MAX: Final = 200
HEADROOM: Final = 1.25
CORES_FROM_S: Final = 5.0
"""The cores of a shorter run are not counted."""
SAMPLED_FROM_S: Final = 10.0
"""The node's samples may have missed the peak of a shorter run."""
_T = TypeVar("_T")


class Run(msgspec.Struct, frozen=True):
    """The mean number of busy cores and the largest memory of one run."""

    cpus: Annotated[float, msgspec.Meta(ge=0, le=CPUS_MAX)] = 0.0
    memory_bytes: Annotated[int, msgspec.Meta(ge=0, le=EXPECTED_BYTES_MAX)] = 0

    @property
    def booked_cpus(self) -> float:
        """The nearest whole number; 0 if that is one core or less, for which the job's slot stands."""
        return float(cores) if (cores := round(self.cpus)) > 1 else 0.0

    @property
    def booked_bytes(self) -> int:
        """The memory with its headroom, rounded up by less than a quarter so that similar jobs share a line of the queue; 0 if it is small."""
        if self.memory_bytes < SMALL_BYTES:
            return 0
        wanted = math.ceil(HEADROOM * self.memory_bytes)
        step = 1 << (wanted.bit_length() - 3)
        return min(math.ceil(wanted / step) * step, EXPECTED_BYTES_MAX)

    @property
    def is_large(self) -> bool:
        """Whether it causes a booking."""
        return bool(self.booked_cpus or self.booked_bytes)


def _figure(record: Mapping[str, Any], name: str) -> float:
    value = record.get(name)
    return float(value) if isinstance(value, int | float) and 0 <= value < 1e19 else 0.0


def run_of(record: Mapping[str, Any]) -> Run:
    """Return the use in a node's exit record, within bounds whatever the node has written."""
    wall_s = _figure(record, "ended_at") - _figure(record, "started_at")
    cpus = (_figure(record, "user_s") + _figure(record, "system_s")) / wall_s if wall_s >= CORES_FROM_S else 0.0
    sampled, with_mapped_files = _figure(record, "anonymous_bytes_max"), _figure(record, "rss_bytes_max")
    memory_bytes = sampled if sampled and wall_s >= SAMPLED_FROM_S else max(sampled, with_mapped_files)
    return Run(round(min(cpus, CPUS_MAX), 2), int(min(memory_bytes, EXPECTED_BYTES_MAX)))


def larger(first: Expected, second: Expected) -> Expected:
    """Return the larger cores and the larger memory of two expectations, each with its source; of equal ones the first."""
    cpus, memory = max(first, second, key=lambda one: one.cpus), max(first, second, key=lambda one: one.memory_bytes)
    return Expected(cpus.cpus, memory.memory_bytes, cpus.cpus_source, memory.memory_source)


def _merged(ours: dict[str, _T], base: Mapping[str, _T], theirs: Mapping[str, _T]) -> dict[str, _T]:
    changed = {key: value for key, value in ours.items() if base.get(key) != value}
    return {key: value for key, value in theirs.items() if key not in changed and (key in ours or key not in base)} | changed


class History(msgspec.Struct):
    """The content of a user's file of needs. The methods that change it tell whether they did."""

    is_on: bool = True
    programs: dict[str, list[Run]] = {}
    """By `Program.key`. The latest run, and the program that has run last, come last."""
    awaited: dict[str, str] = {}
    """The detached jobs whose ends are not known yet, with the keys of their programs."""

    def expected(self, key: str) -> Expected:
        """Return the booking for the next run of a program."""
        runs = self.programs.get(key, ())
        source = "learned", f"{len(runs)} earlier run{'s' * (len(runs) != 1)}"
        cpus, memory_bytes = max((one.booked_cpus for one in runs), default=0.0), max((one.booked_bytes for one in runs), default=0)
        return Expected(cpus, memory_bytes, source, source)

    def learn(self, key: str, record: Mapping[str, Any]) -> bool:
        """Take the exit record of a run. A small run that failed is ignored: it may have ended before its work began."""
        run = run_of(record)
        if not self.is_on or not (run.is_large or (key in self.programs and is_success(dict(record)))):
            return False
        runs = [*self.programs.pop(key, ()), run][-RUNS_MAX:]
        if any(one.is_large for one in runs):
            self.programs[key] = runs
        for old in list(self.programs)[:-PROGRAMS_MAX]:
            del self.programs[old]
        return True

    def await_jobs(self, key: str, jobs: Sequence[str]) -> None:
        """Note submitted jobs. RUNS_MAX of one program are awaited: tasks from all over an array, and of many jobs the first and the last."""
        self.awaited |= dict.fromkeys(jobs[:: math.ceil(len(jobs) / RUNS_MAX)], key)
        same = [job for job, other in self.awaited.items() if other == key]
        for job in same[RUNS_MAX // 2 : -RUNS_MAX // 2]:
            del self.awaited[job]
        for job in list(self.awaited)[:-AWAITED_MAX]:
            del self.awaited[job]

    def ended(self, job: str, record: Mapping[str, Any]) -> bool:
        """Take the end of a detached job, if it is awaited. The record is empty for a job that the manager has forgotten."""
        if (key := self.awaited.pop(job, None)) is None:
            return False
        self.learn(key, record)
        return True

    def forget(self, word: str | None, cwd: str = "/") -> list[str]:
        """Forget all programs, or those whose key is `word` or has it as a word, a file's name or a path from `cwd`; return their keys."""
        path = posixpath.normpath(posixpath.join(cwd, word or ""))

        def is_meant(key: str) -> bool:
            if word in (None, key) or f" {key}".endswith((f" {path}", f"/{word}")):
                return True
            return any(word in (part, part.rpartition("/")[2]) for part in key.split())

        keys = [key for key in self.programs if is_meant(key)]
        self.programs = {key: runs for key, runs in self.programs.items() if not is_meant(key)}
        self.awaited = {job: key for job, key in self.awaited.items() if not is_meant(key)}
        return keys

    def merge(self, base: History, theirs: History) -> None:
        """Take what another session has changed since `base`. Where both have changed an entry, this one's stays."""
        self.is_on = theirs.is_on if self.is_on == base.is_on else self.is_on
        self.programs = _merged(self.programs, base.programs, theirs.programs)
        self.awaited = _merged(self.awaited, base.awaited, theirs.awaited)

    def switch(self, *, is_on: bool) -> None:
        """Switch learning and booking on or off. What has been learned stays."""
        self.is_on = is_on
