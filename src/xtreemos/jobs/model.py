"""A job as programs see it, made of a row of `xos ps --json`. No I/O, no clock.

The one table of states: every interface (Slurm, PBS, Grid Engine, PSI/J, DRMAA) maps `State` and nothing else.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from xtreemos.aem.definition import wrappers
from xtreemos.aem.definition.labels import ARRAY_CHARS_MAX, LABEL_NOTE, Label, numbers_of, ranges, task_number
from xtreemos.foundation.jobd.reasons import REASON_MEMORY, REASON_NODE_MEMORY, REASON_TIME
from xtreemos.names import job_number, short_number, task_id, task_index

__all__ = [
    "ARRAY_CHARS_MAX", "EVALUATE", "LABEL_NOTE", "SCRIPT_VARIABLE", "Ahead", "Cap", "Job", "Label", "State", "chosen", "job_of",
    "pause_at_of", "ranges", "state_of", "task_number",
]  # fmt: skip


class State(StrEnum):
    """The state of a job.

    A live job is WAITING, RUNNING, SUSPENDED, or AWAY while its node is unreachable. An ended job is DONE, FAILED,
    CANCELLED, TIME_LIMIT, MEMORY_LIMIT, LOST with its node, or REFUSED because no node may run it.
    """

    WAITING = "waiting"
    RUNNING = "running"
    SUSPENDED = "suspended"
    AWAY = "away"  # its node is silent: it may run
    DONE = "done"
    FAILED = "failed"
    CANCELLED = "cancelled"
    TIME_LIMIT = "time-limit"
    MEMORY_LIMIT = "memory-limit"
    LOST = "lost"  # with its node; nobody knows how far it was
    REFUSED = "refused"  # no node may run it

    @property
    def is_end(self) -> bool:
        """Whether nothing changes any more."""
        return self not in _LIVE.values()


_LIVE = {
    "queued": State.WAITING,
    "placed": State.WAITING,
    "starting": State.WAITING,
    "running": State.RUNNING,
    "stopped": State.SUSPENDED,
    "away": State.AWAY,
}
_REASONS = {REASON_TIME: State.TIME_LIMIT, REASON_MEMORY: State.MEMORY_LIMIT, REASON_NODE_MEMORY: State.MEMORY_LIMIT}
_OUTCOMES = {"killed": State.CANCELLED, "lost": State.LOST, "rejected": State.REFUSED}
_CANCELLING = frozenset({1, 2, 9, 15})
"""Signals by which people and programs end jobs; by any other a program ends itself."""
SCRIPT_VARIABLE = wrappers.SCRIPT_VARIABLE
EVALUATE = wrappers.EVALUATE
"""How the shell of a foreground job gets its script: its standard input belongs to the program."""


def state_of(row: Mapping[str, Any]) -> State:
    """Return the state of a row of `xos ps --json`."""
    if row["state"] in _LIVE:
        return _LIVE[row["state"]]
    record = row.get("exit") or {}
    if record.get("reason") in _REASONS:
        return _REASONS[record["reason"]]
    if record.get("cancelled"):
        return State.CANCELLED
    if record.get("code") is not None:
        return State.DONE if record["code"] == 0 else State.FAILED
    if record.get("signal"):
        return State.CANCELLED if record["signal"] in _CANCELLING else State.FAILED
    return _OUTCOMES.get(row.get("outcome") or "", State.LOST)


@dataclass(frozen=True, slots=True)
class Job:
    """One job, or one task of an array. Times are seconds since 1970; `code` and `signal` say how it ended, `reason` why it waits or ended."""

    id: str
    state: State
    label: Label
    user: str = ""
    node: str = ""
    reason: str = ""
    code: int | None = None
    signal: int | None = None
    submitted_at: float | None = None
    started_at: float | None = None
    ended_at: float | None = None
    elapsed_s: float = 0.0
    cpu_s: float = 0.0
    memory_bytes: int = 0
    notes: Mapping[str, str] = field(default_factory=dict, hash=False)
    """What it was submitted with as `Wanted.notes`."""
    part: int | None = None
    """Its number, if it is a part of a parallel job."""
    started_by: str | None = None
    """The id of the job that started it."""
    paused_s: float = 0.0
    """How much of a live job's `elapsed_s` does not count against its time limit."""
    is_notification: bool = False
    """It is the extra job of `--notify`."""
    expected_start_at: float | None = None
    """When a waiting job will have room at the latest; None if that is unknown."""
    is_held: bool = False
    """It waits until its user releases it. Its state is WAITING."""
    priority: int = 0
    limits: Mapping[str, float] = field(default_factory=dict, hash=False)
    """Of a detached job, those that it has of `wall_s`, `nodes`, and `cpus`, `memory_bytes` and `gpus` on each node."""
    numbers: range = range(0)
    """The short numbers of a batch job's submission, one for each task. Other jobs have none."""
    user_s: float | None = None
    """The part of an ended job's `cpu_s` that was spent in user mode; None if that is unknown."""
    system_s: float | None = None
    """The same for the time in the kernel."""
    part_of: tuple[str, ...] = ()
    """Of a part: the id of its part 0, and that of the job which started the parts, if any."""
    checkpoint_at: float | None = None
    """When the last periodic checkpoint of a running job was made; None if it has none."""
    checkpoint_trouble: str = ""
    """Why a job with periodic checkpoints has none, or no newer one."""
    gpu_use: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """The use of its cards, as `gpu_use` in `xos stat --json` has it; empty if it has none, or its node has not reported it."""

    @property
    def name(self) -> str:
        """What its user calls it."""
        return self.label.name

    @property
    def number(self) -> int:
        """Its short number, or else its id as digits. An array's first task has the number of the array."""
        return short_number(self.id, self.numbers) or job_number(self.id)

    @property
    def array_number(self) -> int:
        """The number of its array; of a single job its own."""
        if short_number(self.id, self.numbers):
            return self.numbers[0]
        return job_number(task_id(self.id, 0)) if self.label.tasks else self.number

    @property
    def task(self) -> int | None:
        """Its number in its array, as the user counts."""
        return task_number(self.label.tasks, task_index(self.id)) if self.label.tasks else None


@dataclass(frozen=True, slots=True)
class Ahead:
    """The VO's detached jobs that run, and those that wait before some job, each with the cores that they book."""

    running_jobs: int
    running_cpus: float
    waiting_jobs: int
    waiting_cpus: float


@dataclass(frozen=True, slots=True)
class Cap:
    """What a member, or the members of a group together, may use at once. None is no limit."""

    holder: str = ""
    cores: int | None = None
    gpus: int | None = None
    jobs: int | None = None
    each: bool = False
    """The cap is for each member of the group, or without a holder for each member of the VO."""


def job_of(row: Mapping[str, Any]) -> Job:
    """Return the job of a row of `xos ps --json`."""
    record = row.get("exit") or {}
    state = state_of(row)
    notes = row.get("notes") or {}
    label, part = Label.of(notes, row.get("wrapper") or "", row.get("command") or ""), record.get("part", row.get("part"))
    if label.kind not in ("", "srun") and row.get("detached") is False:  # a part has the label of its job, but an id of its own
        label = Label(label.kind, label.name)
        part = 0 if part is None and state.is_end else part  # nodes of an earlier release do not record the numbers of parts
    started_by = (row.get("ancestors") or [None])[-1]
    return Job(
        id=row["job"],
        state=state,
        label=label,
        user=row.get("user") or "",
        node=row.get("node") or "",
        reason=(record.get("reason") if state.is_end else row.get("reason")) or "",
        code=record.get("code"),
        signal=record.get("signal"),
        submitted_at=row.get("submitted_at"),
        started_at=row.get("started_at"),
        ended_at=record.get("ended_at"),
        elapsed_s=row.get("elapsed_s") or 0.0,
        cpu_s=row.get("cpu_s") or 0.0,
        user_s=record.get("user_s"),
        system_s=record.get("system_s"),
        memory_bytes=row.get("memory_bytes") or 0,
        gpu_use=use if isinstance(use := row.get("gpu_use") or record.get("gpu_use"), dict) else {},
        notes=notes,
        part=part,
        paused_s=row.get("paused_s") or 0.0,
        expected_start_at=row.get("expected_start_at"),
        is_notification=(row.get("command"), row.get("wrapper")) == (wrappers.NOTIFICATION_SHOWN, " ".join(wrappers.NOTIFICATION)),
        is_held=bool(row.get("held")) and row["state"] == "queued",
        priority=row.get("priority") or 0,
        limits={name: value for name, value in (row.get("limits") or {}).items() if value},
        started_by=started_by,
        checkpoint_at=row.get("checkpoint_at"),
        checkpoint_trouble=row.get("checkpoint_trouble") or "",
        part_of=tuple(filter(None, (row["part_of"], started_by or record.get("started_by")))) if row.get("part_of") else (),
        numbers=range(0) if part else numbers_of(notes, row.get("wrapper") or row.get("command") or ""),
    )


def pause_at_of(row: Mapping[str, Any]) -> float | None:
    """Return the time of the announced maintenance in a row of `xos nodes --json`. A node can report any value."""
    at = row.get("pause_at")
    return at if isinstance(at, int) and 0 < at < 1 << 35 else None


def chosen(jobs: Iterable[Job], number: int, task: int | None = None) -> list[Job]:
    """Return the jobs that a number means: one job, a whole array, or with `task` one task of it."""
    return [job for job in jobs if number in (job.number, job.array_number) and task in (None, job.task)]
