"""The record of a run, which is all that the checker sees. Times are seconds since the stream began."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from instruments.jobfaults.kinds import Order


class Action(StrEnum):
    """The kinds of fault. STOP and KILL strike one daemon, MIGRATE one job, and the others whole machines."""

    POWER = "power cut"
    CUT = "network cut"
    FREEZE = "freeze"
    THROTTLE = "CPU quota"
    STOP = "SIGSTOP"
    KILL = "SIGKILL"
    MIGRATE = "migration"


class Event(StrEnum):
    """The moments that can trigger a fault."""

    START = "a start"  # a sandbox has appeared
    RESTORE = "a restore"  # a known program has appeared as a new process
    EXIT = "an exit"  # a program is gone
    SUCCESS = "a success"  # `xos wait` has returned 0


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that has happened. `target` is a daemon, or the submission whose job was to migrate."""

    action: Action
    nodes: tuple[str, ...]
    began_s: float
    ended_s: float
    target: str = ""
    trigger: Event | None = None
    error: str = ""
    """The message of a migration or boot that failed."""


@dataclass(frozen=True, slots=True)
class Process:
    """One process of `work.pl`, as the witness saw it. A restored process has the `nonce` of its original."""

    name: str
    task: str
    nonce: str
    node: str
    appeared_s: float
    seen_s: float
    step: int
    stepped_before_s: float | None = None
    """The process certainly took a step before this time."""
    stepped_after_s: float | None = None
    """The process certainly took a step after this time."""


@dataclass(frozen=True, slots=True)
class Job:
    """A job's row in `xos ps -a` after the run."""

    job: str
    node: str
    attempt: int = 1
    started_s: float | None = None
    has_failed: bool = False


@dataclass(frozen=True, slots=True)
class Submission:
    """One order as its user experienced it. An array, a chain or a flow is one submission."""

    order: Order
    submitted_s: float
    ids: tuple[str, ...] = ()
    """The jobs that the grid acknowledged; none for a foreground command."""
    ended_s: float | None = None
    has_succeeded: bool = False
    reason: str = ""
    jobs: tuple[Job, ...] = ()
    """Its jobs and their descendants."""
    results: dict[str, str] = field(default_factory=dict)
    marked: tuple[str, ...] = ()
    """The results in a copied folder that are dated as possibly unfinished."""
    messages: str = ""
    """The standard error of its command, with the notices about each attempt of a foreground job. It is evidence, and is not judged."""


@dataclass(frozen=True, slots=True)
class Group:
    """A control group of jobs. The path is relative to the node's root group."""

    path: str
    process_count: int
    is_frozen: bool


@dataclass(frozen=True, slots=True)
class NodeState:
    """A node's resources when all submissions are over."""

    node: str
    groups: tuple[Group, ...] = ()
    containers: tuple[str, ...] = ()
    new_mounts: tuple[str, ...] = ()
    booked: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Aftermath:
    """The grid when all faults and submissions are over."""

    nodes: tuple[NodeState, ...] = ()
    unfinished: tuple[str, ...] = ()
    health_problems: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class History:
    """A whole run."""

    submissions: tuple[Submission, ...]
    faults: tuple[Fault, ...]
    processes: tuple[Process, ...]
    aftermath: Aftermath
