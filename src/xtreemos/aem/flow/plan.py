"""What of a flow has to run, and how far it is. Pure: the manager's rows and a look at the files come in.

A task is done if its latest job ended well, was told to do what the file says today, came after the tasks that it needs, its
inputs have not changed since (see `survey`), and its outputs are still there. What a step gets (memory, time, node) is no part of
what it does: raise it, and only the tasks that failed run again.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from xtreemos.aem import end_message
from xtreemos.aem.flow.file import Flow, Step
from xtreemos.aem.flow.makers import Part
from xtreemos.aem.status import JobStatus
from xtreemos.names import task_index
from xtreemos.transfer.copies.tree import TICK_NS

Tasks = dict[str, dict[int, JobStatus]]
"""Step -> number of the task -> row of its latest job."""
STATES = ("running", "waiting", "failed", "skipped", "due", "done")
"""Of the tasks of one step the first of these counts. `skipped`: a step that it needs failed; `due`: the next `xos flow` submits it."""
DIGEST_FORMAT = "2:"
"""Digests without this beginning are those of `released`."""


class Change(NamedTuple):
    """When a file was changed, by the clock of its volume."""

    at_ns: int = 0
    name: str = ""


class Mark(NamedTuple):
    """The mtime and ctime of a task's mark: when the task began, and when it ended if it has outputs."""

    began_ns: int
    ended_ns: int


@dataclass(frozen=True, slots=True)
class Inputs:
    """What was seen of the inputs that the tasks of a step share, or of those of one task."""

    sources: str = ""
    """A hash of the files that no step makes; empty if there are none."""
    newest: Change = field(default_factory=Change)
    """The source that was written last."""
    missing: tuple[str, ...] = ()
    """Names in `reads` that do not exist and that no step makes."""
    lost: tuple[str, ...] = ()
    """Names in `reads` that do not exist although a step makes them."""
    makers: frozenset[Part] = frozenset()
    written: Mapping[frozenset[Part], Change] = field(default_factory=dict)
    """Of the other inputs: for each set of makers, the latest mtime."""
    changed: Mapping[frozenset[Part], Change] = field(default_factory=dict)
    """The same for the ctime, which also moves when a file is replaced by an older one, or removed from a folder."""
    unsent: str = ""
    """An input that the user has written since the flow's copy was updated."""

    def unseen(self) -> Inputs:
        """Return what remains true if this machine lacks the step's folder."""
        return Inputs(makers=self.makers)


@dataclass(frozen=True, slots=True)
class Files:
    """What was seen of one step's files."""

    common: Inputs = field(default_factory=Inputs)
    own: Sequence[Inputs] = ()
    """For each task, the inputs whose names have its index; empty if there are no such names."""
    variables: tuple[tuple[str, str], ...] = ()
    """The variables that the step's script mentions, with their values."""
    unmade: frozenset[int] = frozenset()
    """The tasks of which an output is missing, or was overwritten by an older job."""
    marks: Mapping[int, Mark] = field(default_factory=dict)
    is_seen: bool = True
    """Whether the step's files could be looked at."""
    released: frozenset[str] = frozenset()
    """The digests from `released` that stand for the step as it is now."""
    kept: Mapping[int | None, str] = field(default_factory=dict)
    """For a task, or None for all, an existing output that is a directory or pattern and no input. A step may resume from its
    files, so those of a failed attempt are not set aside."""

    def of_task(self, index: int) -> tuple[Inputs, ...]:
        """Return all inputs of a task."""
        return (self.common, *self.own[index : index + 1])


@dataclass(frozen=True, slots=True)
class Shown:
    """How far one step is; `jobs` are its tasks' latest ones, `note` is a few words for people."""

    name: str
    needs: tuple[str, ...]
    state: str
    note: str
    jobs: tuple[str, ...]


def by_step(flow: Flow, rows: Iterable[JobStatus]) -> Tasks:
    """Sort the manager's rows; those of steps and tasks that the file has no more are left out."""
    counts = {step.name: step.chosen.count for step in flow.steps}
    tasks: Tasks = {name: {} for name in counts}
    for row in rows:
        if row.step is not None and task_index(row.job) < counts.get(row.step.name, 0):
            tasks[row.step.name][task_index(row.job)] = row
    return tasks


class Plan:
    """The decisions about one flow, whose steps are in order."""

    def __init__(self, flow: Flow, tasks: Tasks, files: Mapping[str, Files]) -> None:
        self._flow, self._tasks, self._files = flow, tasks, files
        self._counts = {step.name: step.chosen.count for step in flow.steps}
        self._digests: dict[tuple[str, range | None], str] = {}
        self._ends: dict[Part, float] = {}
        self._latest: dict[int, tuple[Change, Change]] = {}

    def indexes(self, part: Part) -> Sequence[int]:
        """Return the tasks that a part stands for."""
        return range(self._counts[part[0]]) if part[1] is None else [part[1]]

    def needed(self, step: Step, indexes: Iterable[int] | None) -> set[Part]:
        """Return what all tasks of a step wait for; or with `indexes`, what these tasks wait for in addition."""
        files = self._files[step.name]
        inputs = [files.common] if indexes is None else [one for index in indexes for one in files.own[index : index + 1]]
        named = {(need, None) for need in step.named} if indexes is None else set[Part]()
        return named | {part for one in inputs for part in one.makers if part[0] in step.needs}

    def digest(self, step: Step, indexes: range) -> str:
        """Return a word that changes with what these tasks do: one task, or an array.

        The tasks of an array share a digest. If it covers sources of single tasks, it ends with their number, and can so be checked
        after `count` was raised.
        """
        files, chosen = self._files[step.name], step.chosen
        if (step.name, None) not in self._digests:
            needs = sorted((need, self._counts[need]) for need in step.named)
            does = [step.run, step.shell, chosen.env, chosen.cwd, chosen.nodes, needs, files.variables, files.common.sources]
            does += ["each"] * chosen.each
            image = chosen.image_ref  # a machine's software is no input of a step, whether it is captured or not
            self._digests[step.name, None] = _hashed([*does, image.digest] if image and not image.stamp else does)
        if (step.name, indexes) not in self._digests:
            own = [(index, files.own[index].sources) for index in indexes if files.own and files.own[index].sources]
            size = f":{len(indexes)}" if own and len(indexes) > 1 else ""
            self._digests[step.name, indexes] = DIGEST_FORMAT + _hashed([self._digests[step.name, None], own]) + size
        return self._digests[step.name, indexes]

    def due(self, *, failed: bool, everything: bool = False) -> dict[str, list[int]]:
        """Return the tasks of each step that have to be submitted; with `failed` also those that did not end well."""

        def is_due(step: Step, index: int) -> bool:
            row, files = self._tasks[step.name].get(index), self._files[step.name]
            if everything or row is None or not self._is_same(step, index, row):
                return True
            if not row.has_ended or row.has_failed:
                return failed and row.has_failed
            if not files.is_seen:
                return bool(step.reads)
            began_ns, ended_ns = self._span(step.name, index)
            return index in files.unmade or any(
                one.lost
                or self._by_others(one)[0].at_ns > began_ns
                or self._by_others(one)[1].at_ns > ended_ns
                or (_is_released(row) and one.newest.at_ns > began_ns)
                for one in files.of_task(index)
            )

        return self._with_followers(is_due)

    def overtaken(self, before: Mapping[str, Files]) -> tuple[dict[str, list[int]], dict[str, str]]:
        """Return the tasks whose inputs were written after their start, with all that follow them, and such a file for each step.

        `before` is an earlier look at the files. Files that are gone do not count: a last step may tidy up.
        """
        culprits: dict[str, str] = {}

        def is_overtaken(step: Step, index: int) -> bool:
            row = self._tasks[step.name].get(index)
            if row is None or not row.has_ended or row.has_failed:
                return False
            inputs, earlier = self._files[step.name].of_task(index), [one.newest for one in before[step.name].of_task(index)]
            change = max(
                [*(self._by_others(one)[0] for one in inputs), *(one.newest for one in inputs if one.newest not in earlier)]
            )
            unsent = max(one.unsent for one in inputs)
            if unsent or change.at_ns > self._span(step.name, index)[0]:
                culprits.setdefault(step.name, unsent or change.name)
                return True
            return False

        return self._with_followers(is_overtaken), culprits

    def _with_followers(self, is_due: Callable[[Step, int], bool]) -> dict[str, list[int]]:
        """Return the tasks that `is_due` chooses, and those that need a task which is due or was submitted after them."""
        found: dict[str, list[int]] = {}
        seqs: dict[Part, float] = {}  # the latest submission; a task that is due has yet to be submitted
        for step in self._flow.steps:
            rows, found[step.name] = self._tasks[step.name], []
            common = max(map(seqs.__getitem__, self.needed(step, None)), default=0)
            for index in range(step.chosen.count):
                seq = rows[index].seq if index in rows else 0
                if is_due(step, index) or seq < max([common, *map(seqs.__getitem__, self.needed(step, [index]))]):
                    found[step.name].append(index)
                seqs[step.name, index] = math.inf if found[step.name][-1:] == [index] else seq
            seqs[step.name, None] = max(seqs[step.name, index] for index in range(step.chosen.count))
        return found

    def _is_same(self, step: Step, index: int, row: JobStatus) -> bool:
        told = row.step.digest if row.step else ""
        if _is_released(row):
            return told in self._files[step.name].released
        size = told.removeprefix(DIGEST_FORMAT).partition(":")[2]
        is_array = size.isdecimal() and index < int(size) <= step.chosen.count
        return told == self.digest(step, range(int(size)) if is_array else range(index, index + 1))

    def _span(self, step: str, index: int) -> tuple[float, float]:
        """Return when a task began and ended: by its mark, or without one by the clock of its node."""
        row = self._tasks[step].get(index)
        if row is None or not row.has_ended:
            return (0, 0) if row is None else (math.inf, math.inf)
        mark, took_ns = self._files[step].marks.get(index), int(1e9 * (row.elapsed_s(0) or 0))
        if mark is None or _is_released(row):
            began_ns = int(1e9 * (row.started_at or row.submitted_at or 0))
            return began_ns, began_ns + took_ns
        return mark.began_ns, mark.ended_ns if mark.ended_ns > mark.began_ns else mark.began_ns + took_ns + TICK_NS

    def _by_others(self, inputs: Inputs) -> tuple[Change, Change]:
        """Return the latest write and the latest change of any kind that came after the end of the file's makers."""

        def latest(changes: Mapping[frozenset[Part], Change]) -> Change:
            late = (change for makers, change in changes.items() if all(change.at_ns > self._end(part) for part in makers))
            return max(late, default=Change())

        if id(inputs) not in self._latest:
            self._latest[id(inputs)] = latest(inputs.written), latest(inputs.changed)
        return self._latest[id(inputs)]

    def _end(self, part: Part) -> float:
        if part not in self._ends:
            self._ends[part] = max(self._span(part[0], index)[1] for index in self.indexes(part))
        return self._ends[part]


def _hashed(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16]


def _is_released(row: JobStatus) -> bool:
    return row.step is not None and not row.step.digest.startswith(DIGEST_FORMAT)


def released_count(rows: Mapping[int, JobStatus]) -> int:
    """Return how many tasks a step had when an earlier release submitted it; 0 if no such job is its latest."""
    return max((index + 1 for index, row in rows.items() if _is_released(row)), default=0)


def state_of(row: JobStatus) -> str:
    """Return one of STATES."""
    if not row.has_ended:
        return "waiting" if row.state == "queued" else "running"
    if not row.has_failed:
        return "done"
    return "skipped" if row.was_skipped else "failed"


def shown(flow: Flow, tasks: Tasks, stale: Mapping[str, list[int]], now_at: float) -> list[Shown]:
    """Say how far each step is; `stale`: tasks whose end counts no more (see `Plan.due`)."""
    steps = []
    for step in flow.steps:
        rows, void = tasks[step.name], set(stale.get(step.name, ()))
        states = [
            "due" if at not in rows or (at in void and state_of(rows[at]) == "done") else state_of(rows[at])
            for at in range(step.chosen.count)
        ]
        count = Counter(states)
        state = next(one for one in STATES if count[one])
        note = (
            ", ".join(f"{count[one]} {one}" for one in STATES if count[one])
            if len(states) > 1
            else _note(rows.get(0), state, now_at)
        )
        steps.append(Shown(step.name, tuple(step.needs), state, note, tuple(row.job for _, row in sorted(rows.items()))))
    return steps


def _note(row: JobStatus | None, state: str, now_at: float) -> str:
    if row is None or state in ("due", "skipped"):
        return ""
    if state == "waiting" or row.state == "away":
        return "" if row.awaits_turn else row.reason.removeprefix("waiting: ")
    took_s = row.elapsed_s(now_at)
    took = "" if took_s is None else f"{int(took_s) // 60}:{int(took_s) % 60:02d}"
    return " ".join(filter(None, (row.node, took, end_message.judge(row)[0] if state == "failed" else "")))
