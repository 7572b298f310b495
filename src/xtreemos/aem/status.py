"""The state of a job: the one record that nodes report, the agent combines, and commands and the console show. Pure.

A node and the VO's manager each know only some fields. `reported` names the fields that the sources have supplied, so that
`updated_by` does not overwrite a known value with a default, and `to_wire` yields exactly the keys that `--json` promises.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Mapping
from signal import SIGKILL, SIGTERM
from typing import Annotated, Any, Final

import msgspec

from xtreemos.aem import gpu_use, released_texts
from xtreemos.aem.detached_options import Change, FlowStep
from xtreemos.aem.gpu_use import GpuUse
from xtreemos.aem.jobspec import Ancestor, parents_in
from xtreemos.errors import EXIT_TRY_LATER
from xtreemos.foundation.clocks import span
from xtreemos.foundation.filescope import Scope
from xtreemos.foundation.jobd.reasons import REASON_MEMORY, REASON_NODE_MEMORY, REASON_TIME
from xtreemos.names import ARRAY_TASKS_MAX

EDITS_LISTED = "edits_listed"
"""In an exit record: the log of the job's copied folder lists all files that the job has written."""
ExitRecord = dict[str, Any]
"""How an attempt ended, as jobd wrote it: `code`, `signal`, `reason`, times and usage. It is passed on unchanged."""

UNSAVED: Final = "cannot be saved: "
"""The beginning of `stays` for a job whose checkpoints fail, although it may be able to migrate."""
NOT_DUE: Final = "its first checkpoint is still to come"
"""The `checkpoint_trouble` of a job to which nothing has happened."""
RESUMES_ONLY: Final = "can resume only on "
"""The beginning of a `stays` that only limits the choice of nodes."""

# fmt: off
OF_NODE: Final = (
    "job", "attempt", "user", "vo", "node", "state", "command", "started_at", "tty", "detached", "exit", "cpu_s", "memory_bytes",
    "pids",
)
"""The fields that a node reports of every job."""
OF_MANAGER: Final = (
    "job", "user", "node", "state", "command", "reason", "submitted_at", "started_at", "attempt", "moves", "always", "restarts",
    "before", "among", "ancestors", "detached", "tty", "exit", "outcome", "cpu_s", "memory_bytes", "label", "wrapper",
    "notes", "held", "priority", "limits",
)
"""The fields that the VO's manager reports of every detached job."""
# fmt: on
OF_LISTING: Final = (*OF_MANAGER, "array", "index", "parent")
"""The same in a listing. The last three are None for most jobs, whose statuses thus need no copy to say so."""


NOT_RESTORED = "no node can restore its checkpoint"
"""Begins the manager's reason for such an end, in every release."""
_LIMIT_CODES: Final = {REASON_TIME: 124, REASON_MEMORY: 137, REASON_NODE_MEMORY: 137}
"""The exit status of a program that a limit has cut short and that still exits with 0: those of timeout(1) and of SIGKILL."""
_CANCELLED_CODE: Final = 143
"""The same for a batch job that was cancelled: that of SIGTERM."""
_SHELL_SIGNAL_CODES: Final = range(129, 193)


def task_bitmap(mask: int) -> bytes:
    """Return the `TaskBitmap` of a mask in which bit N stands for task N."""
    return mask.to_bytes((mask.bit_length() + 7) // 8, "little")


def is_success(record: ExitRecord) -> bool:
    """Tell whether a program ran to its end and exited with 0. After a time limit or a memory kill its result may be partial."""
    return record.get("code") == 0 and not limit_code(record)


def limit_code(record: ExitRecord) -> int:
    """Return the exit status that stands in for the 0 of a program that a limit or a cancellation has cut short; else 0."""
    if record.get("code") != 0:
        return 0
    return _LIMIT_CODES.get(str(record.get("reason")), _CANCELLED_CODE if record.get("cancelled") else 0)


def with_lost_data(record: ExitRecord, reason: str) -> ExitRecord:
    """Return the record of an attempt whose written data or output was lost, or that its node has evicted. Earlier releases see a failure in its exit code."""
    return record | {"code": EXIT_TRY_LATER, "signal": None, "reason": reason, "data_lost": True}


def has_lost_data(record: ExitRecord) -> bool:
    """Tell whether `with_lost_data` has made a record. Such an attempt is retried like one whose node has failed."""
    return bool(record.get("data_lost"))


def was_cut_off(record: ExitRecord) -> bool:
    """Tell whether a job may have left unfinished files: a signal has ended it or its shell's command, or it has lost data."""
    if record.get("lost") or has_lost_data(record):
        return True
    return (code := record.get("code")) is None or code in _SHELL_SIGNAL_CODES


OTHER_PARTS: Final = "other_parts"


class OtherParts(msgspec.Struct, frozen=True):
    """The field OTHER_PARTS in the exit record of a first part that has succeeded, while `count` parts run the program."""

    count: int
    may_fail: bool
    may_be_gone: bool
    """The job was restored, so some parts may have ended before its checkpoint."""


class EarlierAttempt(msgspec.Struct, frozen=True):
    """The node of an earlier attempt of a job, and what happened to that attempt."""

    node: str
    what: str


LIMIT_MAX: Final = 10**18
"""A larger limit is listed as none: a submission can state an infinite one, which JSON cannot."""
_Amount = Annotated[float, msgspec.Meta(ge=0, le=LIMIT_MAX)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=LIMIT_MAX)]


class JobLimits(msgspec.Struct, frozen=True, gc=False):
    """The limits of a detached job, on each of its `nodes`. None: it has no such limit."""

    wall_s: _Amount | None = None
    cpus: _Amount | None = None
    memory_bytes: _Count | None = None
    gpus: _Count = 0
    nodes: _Count = 1


TaskBitmap = Annotated[bytes, msgspec.Meta(max_length=(ARRAY_TASKS_MAX + 7) // 8)]
"""Some tasks of one array, as `names.without_tasks` reads them."""
MOMENT_MAX: Final = 1e11
_Moment = Annotated[float, msgspec.Meta(ge=0, le=MOMENT_MAX)]


class Fold(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The sums over tasks of one submission that have all succeeded, have all failed, or all wait for their first attempt."""

    count: Annotated[int, msgspec.Meta(ge=1, le=ARRAY_TASKS_MAX)]
    tasks: TaskBitmap = b""
    nodes: tuple[str, ...] = ()
    cpu_s: _Amount = 0.0
    memory_bytes: int = 0
    """The most that one task had."""
    started_at: _Moment | None = None
    """The earliest start."""
    ended_at: _Moment = 0.0
    """The latest end that a node saw."""
    last_at: _Moment = 0.0
    """The greatest `JobStatus.last_at`."""


class JobStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The state of one job, or of one task of an array. Times are seconds since 1970."""

    job: str
    user: str = ""
    vo: str = ""
    node: str = ""
    """Empty while the job is not placed."""
    state: str = ""
    """queued, starting, running, stopped, away (its node is unreachable), or ended; a node says exited of a foreground job."""
    command: str = ""
    """The user's command."""
    wrapper: str = ""
    """The command line that really runs, if that is not `command`."""
    label: str = ""
    notes: dict[str, str] = {}
    reason: str = ""
    """Why the job waits, or another remark on a live job. See also `exit_reason`."""
    frozen: bool = False
    """Whether the job is stopped because its node is not lent now."""
    waits_for: str = ""
    """The server, node or frozen job that holds the job up, or the delivery of its data, in words."""
    paused_s: float = 0.0
    """How much of a live job's elapsed time does not count against its `--time`."""
    attempt: int = 0
    detached: bool = False
    tty: bool = False
    submitted_at: float | None = None
    started_at: Annotated[float, msgspec.Meta(ge=0, le=1e11)] | None = None
    exit: ExitRecord | None = None
    outcome: str | None = None
    """The manager's judgement of the end: exited, killed, lost or rejected."""
    was_skipped: bool = False
    """Whether the job never started because a job that it depends on failed."""
    awaits_turn: bool = False
    """Whether the job waits only for the jobs that it depends on, or for the manager's first look at it."""
    expected_start_at: Annotated[float, msgspec.Meta(ge=0, le=1e11)] | None = None
    """When a queued job will have room at the latest, if the time limits of the jobs in its way tell that."""
    held: bool = False
    """Whether its user keeps it from starting, or from starting again."""
    priority: int = 0
    limits: JobLimits | None = None
    """None if the job has none, or has ended. Only the manager reports them."""
    change: Change | None = None
    """What has become of its amendments. Listings leave it out."""
    cpu_s: float = 0.0
    memory_bytes: int = 0
    gpu_use: GpuUse | None = None
    """Of a live job with cards, or as a sum over parts. Read `gpus_used`, which also knows that of an ended job."""
    pids: int = 0
    moves: int = 0
    always: bool = False
    restarts: int = 0
    losses: int = 0
    """How many attempts were lost and repeated. Only the manager knows it, and listings leave it out."""
    before: tuple[EarlierAttempt, ...] = ()
    among: int | None = None
    """How many nodes fitted when the manager placed the job; 0 if the user named the node."""
    won_by: tuple[str, str] | None = None
    """The scorer that decided among them, "" for a tie, and the second node. Listings leave it out."""
    preemption: str = ""
    """For whom the job was last preempted, or whose jobs it has preempted, in words. Listings leave it out."""
    ancestors: tuple[Ancestor, ...] = ()
    """The eldest first. Nodes of the first release report none."""
    volumes: Scope | None = None
    part: int | None = None
    part_of: str | None = None
    """The id of the parallel job, if this job is its part number `part`."""
    movable: bool | None = None
    stays: str = ""
    """Why the job cannot migrate."""
    checkpoint_at: _Moment | None = None
    """When the last periodic checkpoint of a running job was made. Only jobs that are to have them report this and the next."""
    checkpoint_trouble: str = ""
    """Why it has none, or no newer one; "" if all is well."""
    step: FlowStep | None = None
    seq: int = 0
    """The position of the job's latest submission among those of the VO."""
    first_seq: int = 0
    """The same for its first submission, which differs after `xos sub --again`."""
    parts: int = 0
    """How many parts it has, if it is the driver of a detached parallel job."""
    array: str | None = None
    index: int | None = None
    parent: str | None = None
    claimed_by: tuple[str, ...] = ()
    """The nodes that all claim to run the job, if there are several."""
    proof: bytes = b""
    """The `JobSpec.proof` that its node has shown. It is never `reported`."""
    is_unproven: bool = False
    """Whether its node has shown no proof, although the VO requires one."""
    is_open: bool = False
    """Whether the interactive session that has asked may see it (`interactive.is_open`). It is never `reported`."""
    fold: Fold | None = None
    """In a folded listing: the tasks for which this one stands. It is the first of them in the listing's order. Never `reported`."""
    reported: tuple[str, ...] = ()
    """The names of the fields that are known, in the order of `to_wire`."""
    newer: dict[str, Any] = {}
    """Fields from a node of a later version, which are passed on."""

    @classmethod
    def from_wire(cls, row: Mapping[str, Any]) -> JobStatus:
        """Decode a row of a node's `job.list`. Raises msgspec.ValidationError."""
        if _FIELDS.issuperset(row):
            return msgspec.convert({**row, "reported": tuple(row)}, cls)
        known = {name: value for name, value in row.items() if name in _FIELDS}
        newer = {name: value for name, value in row.items() if name not in _FIELDS}
        return msgspec.convert({**known, "reported": tuple(row), "newer": newer}, cls)

    @classmethod
    def from_manager(cls, view: Mapping[str, Any], reported: tuple[str, ...] = OF_MANAGER) -> JobStatus:
        """Decode the manager's view of a detached job (`Listings.view`). A job that ended without a program gets an exit record."""
        state, record = view.get("state", "queued"), view.get("exit") or None
        if record and view.keys() == _OF_PLAIN_END:
            cpu_s, memory_bytes = usage_of(record)
            return cls(
                job=view["job"],
                user=view["user"],
                node=view["node"],
                state=state,
                command=view["name"],
                submitted_at=view["submitted_at"],
                started_at=view["started_at"] or record.get("started_at"),
                detached=True,
                exit=record,
                outcome=view["outcome"],
                cpu_s=cpu_s,
                memory_bytes=memory_bytes,
                seq=view["seq"],
                first_seq=view["seq"],
                reported=reported,
            )
        if record is None and state == "ended":
            record = {"code": None, "signal": None, "reason": view.get("reason") or view.get("outcome")}
        cpu_s, memory_bytes = usage_of(record) if record else (0.0, 0)
        reason = view.get("reason") or ""
        before, won_by, ancestors = view.get("before", ()), view.get("won_by"), view.get("ancestors", [])
        return cls(
            job=view["job"],
            user=view.get("user", ""),
            node=view.get("node", ""),
            state=state,
            command=view.get("command") or view.get("name", ""),
            wrapper=view.get("name", "") if view.get("command") else "",
            label=view.get("label", ""),
            notes=view.get("notes") or {},
            reason="" if state == "ended" else reason,
            submitted_at=view.get("submitted_at"),
            started_at=view.get("started_at") or (record or {}).get("started_at"),
            attempt=view.get("attempt", 0),
            moves=view.get("moves", 0),
            always=view.get("always", False),
            restarts=view.get("restarts", 0),
            losses=view.get("losses", 0),
            before=tuple(EarlierAttempt(node, what) for node, what in before) if before else (),
            among=view.get("among"),
            preemption=str(view.get("preemption", "")),
            won_by=None if won_by is None else msgspec.convert(won_by, tuple[str, str]),
            ancestors=() if ancestors == [] else msgspec.convert(ancestors, tuple[Ancestor, ...]),
            detached=True,
            exit=record,
            outcome=view.get("outcome"),
            was_skipped=view.get("skipped") or released_texts.says_skipped(reason),  # also for a row that an earlier manager stored
            awaits_turn=view["awaits_turn"] if "awaits_turn" in view else released_texts.says_awaiting_turn(reason),
            held=view.get("is_held", False),
            priority=view.get("priority", 0),
            limits=msgspec.convert(view["limits"], JobLimits) if view.get("limits") else None,
            change=msgspec.convert(view["change"], Change) if view.get("change") else None,
            cpu_s=cpu_s,
            memory_bytes=memory_bytes,
            step=msgspec.convert(view["step"], FlowStep) if view.get("step") else None,
            seq=view.get("seq", 0),
            first_seq=view.get("first_seq") or view.get("seq", 0),
            parts=view.get("parts", 0),
            is_open=view.get("is_open") is True,
            fold=msgspec.convert(view["fold"], Fold) if "fold" in view else None,
            expected_start_at=view.get("expected_start_at"),
            reported=(*reported, "expected_start_at") if "expected_start_at" in view else reported,
        )

    def to_wire(self) -> dict[str, Any]:
        """Return the known fields as plain values, for `job.list` and `--json`."""
        row = {name: getattr(self, name) if name in _FIELDS else self.newer[name] for name in self.reported}
        for name in _NESTED:
            if name in row:
                row[name] = msgspec.to_builtins(row[name])
        if row.get("ancestors"):  # scripts may unpack the three values of earlier releases
            row["ancestors"] = [one if one[3] else one[:3] for one in row["ancestors"]]
        return row

    def hindrance(self, cannot_move: str) -> str:
        """Return `stays` as a predicate; "" if nothing hinders the job. A job that lacks its checkpoint can resume nowhere."""
        if self.stays.startswith(RESUMES_ONLY) and self.checkpoint_trouble and not self.checkpoint_at:
            return ""
        return f"{cannot_move}: {self.stays}" if self.stays and not self.stays.startswith((UNSAVED, RESUMES_ONLY)) else self.stays

    def protection(self, now_at: float) -> str:
        """Say how old the last periodic checkpoint of a live job is, or why it has none; "" if it is not to have any."""
        if self.has_ended or not (self.checkpoint_at or self.checkpoint_trouble):
            return ""
        if not self.checkpoint_at:
            return "no checkpoint yet" if self.checkpoint_trouble == NOT_DUE else f"no checkpoint: {self.checkpoint_trouble}"
        age = f"checkpoint {span(max(0.0, now_at - self.checkpoint_at))} ago"
        return f"{age}, and no newer one: {self.checkpoint_trouble}" if self.checkpoint_trouble else age

    @property
    def gpus_used(self) -> GpuUse | None:
        """The use of the job's cards; None if it has none, has not started, or has ended without a record of them."""
        if self.has_ended:
            use = gpu_use.decoded((self.exit or {}).get(gpu_use.FIELD)) if self.gpu_use is None else self.gpu_use
            return use and use.ended()
        if self.gpu_use is None and self.started_at and self.state != "queued" and self.limits and self.limits.gpus:
            return GpuUse(self.limits.gpus * self.limits.nodes)  # its node is of an earlier release, or does not answer
        return self.gpu_use

    def having(self, **fields: Any) -> JobStatus:
        """Return a copy in which these fields are known, with these values."""
        return msgspec.structs.replace(self, reported=_union(self.reported, tuple(fields)), **fields)

    def updated_by(self, other: JobStatus) -> JobStatus:
        """Return a copy with all the fields that another report of the same job has."""
        fields = {name: getattr(other, name) for name in _known(other.reported)}
        fields["won_by"] = other.won_by or self.won_by
        fields["preemption"] = other.preemption or self.preemption
        if self.wrapper and not other.wrapper:  # a node may know only the wrapper
            fields.pop("command", None)
        reported = _union(self.reported, other.reported)
        return msgspec.structs.replace(self, reported=reported, newer=self.newer | other.newer, **fields)

    def completed_by(self, other: JobStatus) -> JobStatus:
        """Return a copy with those fields of another report of the same job that this one lacks."""
        fields = {name: getattr(other, name) for name in _known(other.reported, self.reported)}
        fields["won_by"] = self.won_by or other.won_by
        fields["preemption"] = self.preemption or other.preemption
        reported = _union(self.reported, other.reported)
        return msgspec.structs.replace(self, reported=reported, newer=other.newer | self.newer, **fields)

    # -- its end ---------------------------------------------------------------------------------------------------------

    @property
    def has_failed_alone(self) -> bool:
        """Whether a part has failed in another way than by the signals with which the end of its job stops it."""
        return self.has_failed and bool(self.exit_reason or self.signal not in (SIGTERM, SIGKILL))

    @property
    def record_seq(self) -> int:
        """The position of the record that describes the job now: its amendment, or else its submission."""
        return (self.change and self.change.seq) or self.seq

    @property
    def has_ended(self) -> bool:
        """Whether the job is over."""
        return self.state in ("exited", "ended")

    @property
    def has_failed(self) -> bool:
        """Whether the job has ended in any other way than with success."""
        return self.has_ended and not is_success(self.exit or {})

    @property
    def lacks_use_of_parts(self) -> bool:
        """Whether it is a detached parallel job that ended before its driver could report the parts' use, as after SIGKILL."""
        return bool(self.parts) and self.has_ended and "parts" not in (self.exit or {})

    @property
    def was_killed(self) -> bool:
        """Whether a job that has neither an exit code nor a signal was killed on request or skipped, and not lost."""
        if self.outcome is not None:
            return self.outcome == "killed"
        return (self.exit or {}).get("cause") == "killed" or released_texts.says_killed(self.exit_reason)

    @property
    def code(self) -> int | None:
        """The program's exit code; None if a signal ended it, or if it has not ended by itself."""
        return (self.exit or {}).get("code")

    @property
    def signal(self) -> int | None:
        """The signal that ended the program."""
        return (self.exit or {}).get("signal")

    @property
    def was_not_restored(self) -> bool:
        """Whether the job has ended because all nodes have refused its checkpoint."""
        return self.outcome == "rejected" and (self.exit_reason or self.reason).startswith(NOT_RESTORED)

    @property
    def exit_reason(self) -> str:
        """Why the grid ended the job, or lost it; empty otherwise."""
        return str((self.exit or {}).get("reason") or "")

    @property
    def ended_at(self) -> float | None:
        """When the job ended, if a node saw that."""
        return (self.exit or {}).get("ended_at")

    @property
    def last_at(self) -> float:
        """The time of its end, or else of its start, or else of its submission."""
        return self.ended_at or self.started_at or self.submitted_at or 0.0

    @property
    def shell_code(self) -> int:
        """The exit status that a shell would show for the ended job."""
        if self.code is not None:
            return limit_code(self.exit or {}) or int(self.code)
        return 128 + int(self.signal) if self.signal else EXIT_TRY_LATER

    def elapsed_s(self, now_at: float) -> float | None:
        """Return how long the job ran, or has run so far; None if it did not start, or if no node saw its end."""
        start = self.started_at or (self.exit or {}).get("started_at")
        end = self.ended_at or (None if self.has_ended else now_at)
        return max(0.0, end - start) if start and end else None

    # -- its ancestors ---------------------------------------------------------------------------------------------------

    @property
    def started_by(self) -> str | None:
        """The job that started this job; None if a log-in did."""
        return self.ancestors[-1].job if self.ancestors else None

    def descends_from(self, jobs: Collection[str]) -> bool:
        """Tell whether one of `jobs` is an ancestor."""
        return any(one.job in jobs for one in self.ancestors)

    def works_for(self, job: str) -> bool:
        """Tell whether this job descends from `job` without an independent submission between them."""
        return any(one.job == job for one in parents_in(self.ancestors))

    def is_left_over(self, job: str, attempt: int) -> bool:
        """Tell whether this job is part of the work of an attempt of `job` before `attempt`."""
        return any(one.job == job and one.attempt < attempt for one in parents_in(self.ancestors))

    def parent_among(self, living: Collection[str]) -> str | None:
        """Return the present parent: the job that started this job, or after its end the nearest living ancestor that adopts."""
        if not (line := parents_in(self.ancestors)):
            return None
        return next((one.job for one in reversed(line) if one.job in living and (one.adopts or one is line[-1])), None)


_FIELDS: Final = frozenset(JobStatus.__struct_fields__) - {"reported", "newer", "fold"}
_OF_PLAIN_END: Final = frozenset({"job", "user", "name", "state", "node", "submitted_at", "started_at", "outcome", "exit", "seq"})
"""The keys of most views in a folded listing. They are decoded by a short way."""
_NESTED: Final = ("before", "ancestors", "step", "limits", "gpu_use")


@functools.lru_cache(64)  # all jobs of a listing share a few sets of fields
def _union(first: tuple[str, ...], second: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(first + second))


@functools.lru_cache(64)
def _known(names: tuple[str, ...], without: tuple[str, ...] = ()) -> tuple[str, ...]:
    """Return the names that are fields, as the class's own strings: msgspec finds those much faster than decoded ones."""
    return tuple(name for name in _FIELDS if name in names and name not in without)


def usage_of(record: ExitRecord) -> tuple[float, int]:
    """Return the CPU seconds of an ended attempt, and its peak memory. Nodes before 0.5 report those of its main process."""
    return float(record.get("user_s") or 0) + float(record.get("system_s") or 0), int(record.get("rss_bytes_max") or 0)


class Guest(msgspec.Struct, frozen=True):
    """A job as the owners of its node see it: with its limits, and without its arguments."""

    job: str
    user: str
    program: str
    state: str
    started_at: Annotated[float, msgspec.Meta(ge=0, le=1e11)]
    cpus: float | None = None
    memory_bytes: int | None = None
    gpus: int = 0


def gpu_use_of_parts(parts: Collection[JobStatus]) -> dict[str, GpuUse]:
    """Return the field on the cards of a whole parallel job; none if it has no cards."""
    use = gpu_use.combined(one.gpus_used for one in parts)
    return {gpu_use.FIELD: use} if use else {}


def protection_of_parts(parts: Collection[JobStatus]) -> dict[str, Any]:
    """Return the fields on checkpoints of a whole parallel job; none if it is not to have any. The part saved earliest counts."""
    if not (kept := [one for one in parts if "checkpoint_at" in one.reported and not one.has_ended]):
        return {}
    made_at = min(one.checkpoint_at or 0.0 for one in kept) or None
    troubles = (f"p{one.part}: {one.checkpoint_trouble}" for one in kept if one.checkpoint_trouble not in ("", NOT_DUE))
    return {"checkpoint_at": made_at, "checkpoint_trouble": next(troubles, "" if made_at else NOT_DUE)}
