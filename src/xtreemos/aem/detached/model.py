"""The data model of detached jobs: rows of the job log, and the messages between manager, nodes and clients. No I/O, no clock.

Theory. A VO's job state is the fold of one log, JOBLOG, whose records are *absolute* rows (last one wins), so folding twice or
compacting by writing rows again is harmless. Only one manager writes: every append names the sequence it must follow, so a deposed
manager's append fails by itself. An attempt is (job, number); every placement takes a new number, and nodes never accept the same
one twice.

Times named `_s` are seconds on somebody's monotonic clock; `_at` are seconds since 1970, for people to read.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any, Literal, TypeVar

import msgspec

from xtreemos.aem.detached.migration import MovedTo
from xtreemos.aem.detached_options import Change, FlowStep, Priority
from xtreemos.aem.gpu_use import GpuUse
from xtreemos.aem.interactive import Confinement
from xtreemos.aem.jobspec import Ancestor, JobSpec
from xtreemos.aem.scheduling.fairshare import SavedUse
from xtreemos.aem.scheduling.holds import Book
from xtreemos.aem.scheduling.model import ONE_SLOT, Resources
from xtreemos.aem.scheduling.wire import DEPTHS, Amount, Count, Demand, ReportedLedger, is_bounded, is_one_job
from xtreemos.aem.status import is_success
from xtreemos.errors import NotFound, TryLater, XosError
from xtreemos.foundation import gpus
from xtreemos.foundation.util.argument_encoding import readable
from xtreemos.names import ARRAY_TASKS_MAX, JOB_PATTERN, NAME_PATTERN

_NodeName = Annotated[str, msgspec.Meta(max_length=255)]

BEAT_S = 1.0
"""A node that holds attempts reports at least this often."""
IDLE_BEAT_S = 2.0
"""One that holds none does so; AWAY_S is two of them and some."""
AWAY_S = 5.0
"""A node that was not heard of for so long gets no new jobs and its jobs show as away."""
LEASE_S = 15.0
"""A node cut off for so long freezes its attempts that may be started again elsewhere."""
LEASE_MARGIN_S = 8.0
"""What the manager waits on top: clock rates, the node's next look at its clock, a daemon restart, the file calls under way."""
GONE_S = 3600.0
"""After this the attempts of a silent node are reported lost, although they may still run there; a job may say otherwise (`lost_after_s`)."""
ANCHORS_MAX = 4096
RESEND_S = 2.0
"""An order that was not confirmed is sent again after this."""
TURN_WAIT_S = 0.5
"""The question `turn` is answered when it is the job's turn, or else soon after this time."""
TURN_REFUSALS_MAX = 64
ENDS_MAX = 64
CHARGED_USERS_MAX = 256
"""A node reports the foreground jobs of this many users, those with the most."""
FULL_BACKOFF_S = 1.0
"""A node that said «full» is not asked again for the same job before this."""
REFUSED_BACKOFF_S = 30.0
"""The same for a node whose owner refused: his policy may change."""
GENTLE_S = 5.0
"""A signal that calls off a job whose start is under way has so long to find it; after that it is SIGKILL."""
KEEP_ENDED_S = 30 * 24 * 3600.0
KEEP_ENDED_MAX = 20_000
"""Ended jobs are known this long: the latest so many, and a fair share of older ones (`aem/manager/state/history.py`)."""
USAGE_SAVED_S = 300.0
"""While jobs run, the users' decayed use is written to the log this often. A failover forgets at most so much of it."""
LISTED_S = 24 * 3600.0
"""A listing has the jobs that ended within this time, unless it asks for older ones."""
KEEP_STEPS_S = 30 * 24 * 3600.0
KEEP_STEPS_MAX = 20_000
"""The same for the steps of flows, which count apart: a flow goes on from them."""
REST_S_MAX = 60.0
"""A job that is kept alive starts again at once, then after 1 s, 2 s and so on up to this; anew when it has run for so long."""
PILOT_RESTARTS_MAX = 10
"""So often a job starts again because its pilot has ended or its node has interrupted it. The job itself may be the cause."""
BEFORE_MAX = 3
BEFORE_CHARS_MAX = 80
MESSAGE_BYTES_MAX = 900_000
"""Below the 1 MiB that the message servers take."""
LIVE_JOBS_MAX = 200_000
WAITING_JOBS_MAX = 50_000
"""Of one user, so that nobody can fill LIVE_JOBS_MAX alone. It is five arrays of the largest size."""
USER_JOBS_MAX = LIVE_JOBS_MAX // 2
"""Of one user, waiting or running: a large grid has more slots than LIVE_JOBS_MAX."""
NAME_CHARS_MAX = 160
REASON_CHARS_MAX = 1000
EXIT_BYTES_MAX = 8192
NESTING_MAX = 16
UNREADABLE_END = "its node has reported an end that cannot be read"
REPORT_ENDED_MAX = 500
LIST_ROWS_MAX = 1000
NOTED_ROWS_MAX = 500
"""So many rows fit into one message even if all have the longest notes."""
FLOW_ROWS_MAX = 500

AGAIN_IN_PLACE = "--again in place"
PARTS = "queued parallel jobs"
OUTBOXES = "outboxes"
KEPT_SERVICES = "--always with --keep"
AFTER_ACROSS = "--after across sites"
CONTROL = "--hold or --priority"
AMENDMENTS = "xos change"
AFTER_NAMES = "dependencies by name"
FEATURES = (
    "--begin", "--after JOB:started|failed|each", "--at-once", "--label", AGAIN_IN_PLACE, PARTS, OUTBOXES, KEPT_SERVICES,
    AFTER_ACROSS, CONTROL, AMENDMENTS, AFTER_NAMES,
)  # fmt: skip
"""What this manager obeys and managers of earlier releases would ignore. Agents ask before they submit (`features_needed`)."""

AMENDED = b"xos-amended-v1|"
"""Begins the record of a submission that has an amendment, see `signed`."""

SYSTEM = "system"
"""The name under which nodes ask the manager. No member can have it (`names.RESERVED_USERS`)."""

SIGKILL = 9
SIGTERM = 15
ENDING_SIGNALS = frozenset({1, 2, 3, 6, 9, 14, 15})
"""Signals by which a job that did not start yet is called off."""
STOPPING_SIGNALS = frozenset({2, 3, 9, 15})
"""Signals after which a job that is kept alive is not started again. Not HUP: servers read their settings by it."""


@dataclass(frozen=True, slots=True)
class Revocations:
    """What the manager asks about revoked signers. `changes()` grows whenever `covers(record, submitted_at)` may hold for more submissions."""

    changes: Callable[[], int] = int
    covers: Callable[[bytes, float], bool] = lambda _record, _submitted_at: False
    why: Callable[[bytes, float], str] = lambda _record, _submitted_at: ""
    """The reason for a covered submission, if it is not a revocation."""
    is_valid: Callable[[bytes, float], bool] = lambda _record, _submitted_at: False
    """Whether the signers' certificates verify and are not revoked. One that cannot be verified is neither valid nor covered."""


NO_REVOCATIONS = Revocations()


class NoProcess(TryLater):
    """A signal found no process of the job on its node. The job is ending, or it is migrating."""

    code = "no-process"


class JobUnknown(NotFound):
    """No such job of yours; take its id from `xos ps`."""

    code = "no-such-job"


class NoManager(TryLater):
    """The VO's job manager does not answer; jobs already submitted are safe and keep running. Try again in some seconds."""

    code = "no-job-manager"
    definite = False


class NotChanged(XosError):
    """The job keeps its limits. The text says who has refused the change, or why the job's state does not allow it."""

    fault = "caller"
    code = "not-changed"


class TooManyWaiting(TryLater):
    """You have as many waiting jobs as one user may have; nothing was submitted. Submit again when some have started."""

    code = "too-many-waiting"


def why_too_many(count: int, room: int) -> str:
    """Return why a user who may have `room` more waiting jobs cannot submit `count`; "" if that is possible."""
    if count <= room:
        return ""
    return f"a user may have {WAITING_JOBS_MAX} waiting jobs, which leaves room for {max(0, room)} more, not {count}"


class Deposed(XosError):
    """Another manager leads the VO's jobs now; this one stands by."""

    code = "deposed"
    retry = True


class BadSubmission(XosError):
    """A submission is not what its user signed; it is not run."""

    fault = "caller"
    code = "bad-submission"


class BadMessage(XosError):
    """Bytes of another process are no message of ours; nothing was done with them."""

    fault = "peer"
    code = "bad-message"


class State(StrEnum):
    """Where a job is, as the log knows it."""

    QUEUED = "queued"
    PLACED = "placed"
    HANDED = "handed"
    """Another site has it. A manager of an earlier release cannot decode this, so it cannot start the job a second time."""
    ENDED = "ended"


class Outcome(StrEnum):
    """How a job ended: it `exited` (the exit record says how), was `killed` before it started, was `lost`, or was `rejected`."""

    EXITED = "exited"
    KILLED = "killed"
    LOST = "lost"
    REJECTED = "rejected"


class Cause(StrEnum):
    """How an attempt ended, in a node's words.

    `refused` = certainly not started, another node may take it; `lost` = it ran or may have run and its result is not known.
    """

    EXITED = "exited"
    KILLED = "killed"
    LOST = "lost"
    REFUSED = "refused"


class Said(StrEnum):
    """A node's answer to one start: a repeated start gets the same answer for ever."""

    ACCEPTED = "accepted"
    ENDED = "ended"
    REFUSED = "refused"
    FULL = "full"
    EXPIRED = "expired"


class Handover(msgspec.Struct, frozen=True, array_like=True):
    """The origin's record of the latest time that it gave a job to another site. `number` counts these times."""

    site: str
    number: int
    lease_s: float
    is_taken: bool = False
    """The host has confirmed the job."""
    signal: int = 0
    """The user has called the job off with this signal."""
    arrival: MovedTo | None = None


class Guest(msgspec.Struct, frozen=True, array_like=True):
    """The host's record of a `Handover` from `site`."""

    site: str
    number: int
    lease_s: float
    until_at: float
    """The lease lasts at least until then."""
    ends: str = ""
    """See `Start`."""
    end: str = ""
    """If the end of the row is not the end of the job: the final state of `sites.wire.Update`."""
    is_released: bool = False


class Row(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """All that the log knows of one job. `seq` = place of its submission; `losses` = attempts lost so far (<= retry).

    `store` names the node's job store by which the attempt was accepted: a node set up anew has another one and knows nothing.
    `cancelled`: its user called it off, so it is never started again. It is killed until it has ended, unless `signalled`: the gentler
    signal that he sent has reached it, and what it makes of that is its own affair.
    `arrives`: this attempt is no start: the one before has left a copy of the job on its node, under this word. `moves`: how often that was so.
    `restarts`: how often it was started again to keep it alive. `before`: (node, what happened) of its last attempts that are over.
    `among`: how many nodes could have taken this attempt; 0: its user named the node; None: not known.
    `skipped`: it never started because a job that it depends on failed. Managers of earlier releases do not store this field.
    `label`, `command`, `notes`: see `JobSpec`; `name` is always the command line that runs. Earlier releases store none of them.
    `first_seq`, `attempts_before`: of a job that `--again` has revived, its first submission and its attempts before the latest; else 0.
    `parts`: how many a parallel job has; 0 for other jobs.
    `won_by`: if `among` is above 1, the scorer that put its node first ("" if none did), and the second node.
    `ended_by`: the administrator who has asked to end this job of another user.
    `outbox`: of the first job of a submission, `JobSpec.outbox`.
    `placed_at`: when the present attempt was given to a node. `left_on`: the silent node on which a queued job's last attempt may be frozen.
    """

    job: str
    user: str
    seq: int
    name: str
    retry: int = 0
    submitted_at: float = 0.0
    state: State = State.QUEUED
    attempt: int = 0
    losses: int = 0
    node: str = ""
    store: str = ""
    cancelled: bool = False
    outcome: Outcome | None = None
    reason: str = ""
    exit: dict[str, Any] | None = None
    signalled: bool = False
    arrives: str = ""
    moves: int = 0
    restarts: int = 0
    before: tuple[tuple[str, str], ...] = ()
    among: int | None = None
    step: FlowStep | None = None
    ancestors: tuple[Ancestor, ...] = ()
    skipped: bool = False
    label: str = ""
    command: str = ""
    notes: dict[str, str] = {}
    first_seq: int = 0
    attempts_before: int = 0
    parts: int = 0
    won_by: tuple[str, str] | None = None
    ended_by: str = ""
    outbox: str = ""
    handover: Handover | None = None
    guest: Guest | None = None
    placed_at: float = 0.0
    left_on: str = ""
    run_from: int = 0
    """Read `Job.run_from`. Managers of earlier releases drop this field."""
    yields_to: tuple[int, str] = (0, "")
    """The latest attempt whose node was asked to preempt it, and for which user."""
    preempted_on: str = ""
    """The node that has saved a preempted job, until the job runs again."""
    preemption: str = ""
    """For `xos why`: the job's part in its latest preemption."""
    fills: bool = False
    """The attempt has taken room that was kept for a large job, and leaves it in time (`aem/manager/scheduling/checkpoint_gap_filling.py`)."""
    is_held: bool = False
    """Its user keeps it from starting. A running job is affected only if it returns to the queue."""
    priority: int = 0
    change: Change | None = None
    confinement: Confinement | None = None
    """None if it is too long, or if a manager of an earlier release has written the row."""
    is_void: bool = False
    """`xos cancel` has ended it, so it does not count as a success whatever its exit code is. Earlier releases drop this field."""
    anew: str = ""
    """`JobSpec.anew` of its next attempt. Earlier releases drop this field."""
    ran: int = 0
    """Of a job with checkpoints: an earlier attempt whose program is known to have started. Earlier releases drop this field."""

    @property
    def record_seq(self) -> int:
        """The place of the record that describes it now: its amendment, or else its submission."""
        return (self.change and self.change.seq) or self.seq

    @property
    def pending_seq(self) -> int:
        """The place of an amendment that its node has yet to judge; 0: there is none."""
        return self.change.asked_seq if self.change and self.change.is_pending else 0

    @property
    def rank(self) -> int:
        """Its place in the order of dependencies: a job waits only for jobs of a lower rank."""
        return self.first_seq or self.seq


def features_needed(spec: JobSpec) -> list[str]:
    """Return the FEATURES that a job uses."""
    used = {
        "--at-once": spec.course and spec.course.at_once,
        "--label": spec.label,
        AGAIN_IN_PLACE: spec.course and spec.course.replaces,
        CONTROL: spec.course and (spec.course.is_held or spec.course.priority),
        AFTER_NAMES: spec.course and spec.course.names,
        KEPT_SERVICES: spec.always and spec.keep_s is not None,
    }
    if spec.course is not None:
        used |= {"--begin": spec.course.begin_at > 0, FEATURES[1]: bool(spec.course.conditions or spec.course.paired)}
    return [name for name, value in used.items() if value]


def has_failed(row: Row) -> bool:
    """Tell whether a job has ended, and not well."""
    return row.state is State.ENDED and not is_success(row.exit or {})


_Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e11)]
_Size = Annotated[int, msgspec.Meta(ge=0)]
_Depth = Annotated[int, msgspec.Meta(ge=0, le=DEPTHS)]


class _Exit(msgspec.Struct):
    """The fields of an exit record with which the manager and its clients compute."""

    code: int | None = None
    signal: Annotated[int, msgspec.Meta(ge=0, le=64)] | None = None
    user_s: _Seconds | None = None
    system_s: _Seconds | None = None
    rss_bytes_max: _Size | None = None
    started_at: _Seconds | None = None
    ended_at: _Seconds | None = None


_SCALARS = frozenset({str, bytes, int, float, bool, type(None)})


def is_shallow(value: object, depth: int = NESTING_MAX) -> bool:
    """A value that could just be decoded may be too deep to be compared or encoded again."""
    if not isinstance(value, dict | list | tuple):
        return True
    inner = [*value, *value.values()] if isinstance(value, dict) else value
    return depth > 0 and all(is_shallow(one, depth - 1) for one in inner if type(one) not in _SCALARS)


def checked_exit(record: dict[str, Any] | None) -> dict[str, Any] | None:
    """Return a node's exit record with a reason of bounded length; in place of a malformed or oversized one, a record that says so."""
    if record is None:
        return None
    if isinstance(reason := record.get("reason"), str) and len(reason) > REASON_CHARS_MAX:
        record = record | {"reason": reason[:REASON_CHARS_MAX]}
    try:
        msgspec.convert(record, _Exit)
    except msgspec.ValidationError:
        return {"reason": UNREADABLE_END}
    return record if is_shallow(record) and len(msgspec.msgpack.encode(record)) <= EXIT_BYTES_MAX else {"reason": UNREADABLE_END}


class PartsEnd(msgspec.Struct, frozen=True, kw_only=True):
    """What the agent of a parallel job's driver reports before and after the start of the parts, and when no part is left.

    `how`: the parts have `started` or `ended`; they found `no-room` or were `refused`, and none ran; or a part was `lost` with its node.
    `starting` only asks which nodes are booked for the parts.
    `where` lists the parts' nodes, and the usage is that of all parts. `code`: the exit code of a lasting refusal, else 0.
    """

    job: str
    attempt: int
    how: Literal["starting", "started", "ended", "no-room", "refused", "lost"]
    reason: str = ""
    where: str = ""
    user_s: _Seconds = 0.0
    system_s: _Seconds = 0.0
    rss_bytes_max: _Size = 0
    gpu_use: GpuUse | None = None
    code: Annotated[int, msgspec.Meta(ge=0, le=255)] = 0


class Usage(msgspec.Struct, frozen=True, array_like=True):
    """The decayed use of each user at a time of day, from which the next manager continues the order of service."""

    at: float
    by_user: dict[str, SavedUse]
    gpus_by_user: dict[str, float] = {}


class Batch(msgspec.Struct, frozen=True, array_like=True):
    """One message of JOBLOG: `number` counts up within an `epoch` (the fence of the writer's orders).

    `seq`: every submission up to here is in the log or was forgotten on purpose.
    """

    epoch: int
    number: int
    seq: int
    rows: list[Row] = []
    forget: list[str] = []
    usage: Usage | None = None
    """The last one wins. Managers of earlier releases skip it."""
    guest_records: dict[int, bytes] = {}
    """The submissions of other sites' jobs by their `Row.seq`. Each precedes the first row that needs it."""
    token: int = 0
    """The token of the writer's lease. It equals `epoch` unless the fabric was restored from a backup."""
    next_number: int = 0
    """The counter of `history.Numbering`; 0 if no number was given out, and from a manager of an earlier release."""
    needed_from: int = 0
    """The sequence of JOBLOG from which on a reader needs every batch; 0 if the writer does not know it."""


class Live(msgspec.Struct, frozen=True, array_like=True):
    """An attempt that a node holds and that has not ended."""

    job: str
    attempt: int
    started_at: float | None = None
    frozen_s: float = 0.0
    """For how long the job has been frozen."""
    save_s: _Seconds | None = None
    """The node offers to preempt the job, and expects its checkpoint to take so long."""


class Ended(msgspec.Struct, frozen=True, array_like=True):
    """An attempt that ended on a node. `exit` is jobd's exit record for cause `exited`; for `refused` it may name the error's code as `refused`."""

    job: str
    attempt: int
    cause: Cause
    reason: str = ""
    exit: dict[str, Any] | None = None
    by_user: bool = False
    """The job's user has killed it on the node, without the manager."""


class TurnRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The request `turn`: a foreground job waits for capacity (`aem/manager/scheduling/foreground_queue.py`).

    `is_over`: the job has started or given up, and the request needs no other field.
    """

    job: Annotated[str, msgspec.Meta(max_length=64)]
    is_over: bool = False
    resources: Resources = ONE_SLOT
    where: Annotated[str, msgspec.Meta(max_length=8192)] | None = None
    node: _NodeName | None = None
    depth: _Depth = 0
    wall_s: Amount | None = None
    refused_by: Annotated[tuple[_NodeName, ...], msgspec.Meta(max_length=TURN_REFUSALS_MAX)] = ()
    """Nodes that have refused it for another reason than lack of room."""
    gpu_query: Annotated[str, msgspec.Meta(max_length=gpus.QUERY_CHARS_MAX)] = ""
    parts: Count = 0
    """A parallel job wants `resources` on this many nodes at once. A manager of an earlier release keeps room on one."""
    is_pinned: bool = False
    """As in `Request`."""


class Control(msgspec.Struct, frozen=True, kw_only=True):
    """The question `control`: hold or release jobs, or set their priority. None leaves a value as it is."""

    jobs: Annotated[list[str], msgspec.Meta(max_length=ARRAY_TASKS_MAX)]
    is_held: bool | None = None
    priority: Priority | None = None


class Turn(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to `turn`."""

    node: str = ""
    """It is the job's turn, and room is kept for it on this node."""
    is_queued: bool = True
    """False: the manager knows no node that the job could wait for, so it will give it no turn."""
    why: str = ""
    """Whose turn it is, as the end of a reason for waiting."""
    held: tuple[str, ...] = ()
    """In the turn of a parallel job, whose agent chooses the nodes: those on which its parts must leave the room to other jobs."""
    booked: tuple[str, ...] = ()
    """In the turn of a parallel job: the nodes that are booked for its parts."""


class Capacity(msgspec.Struct, frozen=True, array_like=True):
    """What a node gives to detached jobs of this VO: `slots` at once in all, cores and bytes they may ask for in all."""

    slots: Count = 0
    cpus: Amount = 0.0
    memory_bytes: Count = 0
    drivers: Annotated[tuple[Count, ...], msgspec.Meta(max_length=DEPTHS)] = ()
    """Jobs there that start jobs, by depth: they lend their slots (`family.lent_to`)."""
    ledger: ReportedLedger | None = None
    """The sums over all other jobs of the node. A node of an earlier version sends none; a manager of one reads only the fields above."""
    ahead: Count = 0
    """How many of `slots` are only places in the node's own line (`scheduling.prefetch`). A node of an earlier version does not tell."""
    foreground: Annotated[dict[str, Resources], msgspec.Meta(max_length=CHARGED_USERS_MAX)] = {}
    """What the foreground jobs of the VO's users hold there, for their accounts."""
    ends: Annotated[tuple[tuple[_Seconds, Resources], ...], msgspec.Meta(max_length=ENDS_MAX)] = ()
    """Rows of (time of day, limits): when the jobs in `ledger` reach their time limits, the earliest first."""
    depths: Annotated[dict[str, tuple[_Depth, _Depth]], msgspec.Meta(max_length=CHARGED_USERS_MAX)] = {}
    """The `caps.Depths` of the jobs in `foreground`, for the users who have children among them."""

    def __post_init__(self) -> None:
        if self.ends and not all(is_bounded(amount) for _at, amount in self.ends):
            raise ValueError("an amount that ends is negative, too large or not finite")


class FactChanges(msgspec.Struct, frozen=True, array_like=True):
    """How a node's facts differ from those with the number `base_id`; see `aem/manager/state/node_facts.py`."""

    base_id: int
    changed: dict[str, Any]
    gone: list[str]


class Report(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A node's heartbeat and outbox. `clock_s` is the node's own clock when sent, good only with `clock_id` (= its boot)."""

    node: str
    store: str
    clock_id: str
    clock_s: float
    capacity: Capacity
    draining: bool = False
    facts_id: int = 0
    facts: dict[str, Any] | None = None
    live: list[Live] = []
    ended: list[Ended] = []
    ahead: tuple[int, float] | None = None
    """The fence of a manager, and by how many seconds the node's clock was ahead of that manager's; None: not compared yet."""
    book: Book | None = None
    """If it has reservations."""
    changes: FactChanges | None = None
    fence: int = 0
    """The highest epoch that the node has obeyed."""
    freezes: bool = False
    """The node freezes an attempt at the end of its lease. Other nodes kill it."""
    anchors: list[tuple[str, int]] = []
    """The attempts from which the node's foreground jobs and parts descend (`JobSpec.anchor`), at most ANCHORS_MAX."""


_User = Annotated[str, msgspec.Meta(pattern=rf"\A{NAME_PATTERN}\Z")]


class ReportReply(msgspec.Struct, frozen=True, array_like=True):
    """The manager's answer, sent after `acks` are safe in the log: the node may forget them.

    `now_at`: the time by the manager's own clock when it was sent, 0 from an earlier version; `ahead_s`: by how much the clocks of most nodes are
    ahead of that, None as long as most have not compared theirs. `moves`: it knows that an attempt which has moved is no end of its job.
    """

    fence: int
    acks: list[tuple[str, int]] = []
    want_facts: bool = False
    now_at: float = 0.0
    ahead_s: float | None = None
    moves: bool = False
    wanted: Demand = ()
    """The waiting jobs that the node could run, for its choice between VOs (`scheduling.tenants`)."""
    credits_freezes: bool = False
    """It adds `Live.frozen_s` to the time for which a job with `--time` has its files."""
    knows_programs: bool = False
    """It understands the refusals `cannot-execute` and `program-missing`."""
    is_large: bool = False
    """Askers find the node through the manager's table, which wants `Report.changes`."""
    superseded: list[tuple[str, int]] | None = None
    """The attempts in `Report.live` that must not be thawed. None: a manager of an earlier release, which confirms no attempt."""
    anchors: list[float | None] = []
    """For each of `Report.anchors`, the seconds since its node's last report; None if that attempt is over."""
    preempt: list[tuple[str, int]] = []
    """The attempts that the node is to save and end. The request holds only as long as the replies repeat it."""
    held: Annotated[dict[_User, Resources], msgspec.Meta(max_length=1)] = {}
    """By user, the room that stays empty on the node for a waiting job. The node charges it like an unused reservation."""
    failing: Count = 0
    """The number of members whose jobs fail at once on the node, and run elsewhere (`aem/manager/scheduling/node_blocklist.py`)."""
    leave: bool = False
    """The node's pool asks it to leave the VO. Only a transient node obeys, for as long as the replies repeat the request."""

    def __post_init__(self) -> None:
        if not all(is_one_job(one.resources) and one.jobs > 0 for one in self.wanted):
            raise ValueError("a wanted amount is not that of a job")
        if self.held and not all(map(is_bounded, self.held.values())):  # the node would store a usage that it can never report
            raise ValueError("a held amount is negative, too large or not finite")


_JobId = Annotated[str, msgspec.Meta(pattern=rf"\A{JOB_PATTERN}\Z")]
"""A node stores this id and makes a path of it. Orders with a malformed id or number cannot be decoded, so nothing of them is stored."""
_Attempt = Annotated[int, msgspec.Meta(ge=1, lt=1 << 31)]


class Start(msgspec.Struct, frozen=True, array_like=True):
    """Start this attempt of the signed submission `record`; empty: that of the start before it (tasks of one array share one). `arrives`: see `Row`.

    `ends`: for a job whose course has `told`. `restarts`: how often a job with a `requeue_signal` was queued again after it had run.
    """

    job: _JobId
    attempt: _Attempt
    record: bytes
    arrives: str = ""
    ends: str = ""
    restarts: int = 0
    run_from: int = 0
    """See `Job.run_from`; 0 from a manager of an earlier release."""
    resumes: bool = False
    """The job was preempted, so a missing checkpoint is an error."""
    is_last: bool = False
    """See `JobSpec.is_last`."""
    anew: str = ""
    has_run: bool = False
    """These two are as in `JobSpec`."""
    after_loss: str = ""
    """See `JobSpec.after_loss`."""


class Kill(msgspec.Struct, frozen=True, array_like=True):
    """Send `signal` to an attempt's program, or with `tree` to all its processes, as SIGKILL always is; SIGKILL for one that the node does not know makes sure that it never starts there."""

    job: _JobId
    attempt: _Attempt
    signal: Annotated[int, msgspec.Meta(ge=1, le=64)] = SIGKILL
    tree: bool = False
    is_unknown: bool = False
    """The reason is that the manager has no record of the job. Releases up to 0.5 ignore this field."""


class Extension(msgspec.Struct, frozen=True, array_like=True):
    """Give a running attempt the time limit of the amended submission `record`. It is repeated until the node answers."""

    job: _JobId
    attempt: _Attempt
    record: bytes


class Orders(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """What the manager wants of a node. Void if `fence` is older than one seen, or if the store or boot is another.

    `seen_s` = `clock_s` of the node's last report: starts are void LEASE_S after it, so that a message that was long on its way
    does not start what meanwhile runs elsewhere.
    """

    fence: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
    store: str
    clock_id: str
    seen_s: float
    starts: list[Start] = []
    kills: list[Kill] = []
    extensions: list[Extension] = []


class Answer(msgspec.Struct, frozen=True, array_like=True):
    """What the node said to one start, durable on the node before it is sent."""

    job: str
    attempt: int
    said: Said
    reason: str = ""
    later_attempt: Annotated[int, msgspec.Meta(ge=0, lt=1 << 30)] = 0
    """The start was refused because the node has had this later attempt, which a log restored from a backup does not know."""


class OrdersReply(msgspec.Struct, frozen=True, array_like=True):
    """`fence` = highest that the node has seen: if above ours, we are deposed or restored. `valid` = False: wrong store or boot.

    `missed`: attempts whose signal found nothing to send it to.
    """

    fence: int
    valid: bool
    answers: list[Answer] = []
    missed: list[tuple[str, int]] = []
    extensions: list[Answer] = []
    """The extensions that were accepted or refused. The node cannot judge the others yet."""


class Query(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A client's question. `after_seq`: answer only when submissions up to here are taken (a client sees what it submitted)."""

    method: str
    params: dict[str, Any] = {}
    after_seq: int = 0
    role: bytes = b""
    """A log-in's statement, see `role`. An older manager skips it."""


class QueryReply(msgspec.Struct, frozen=True, array_like=True):
    """Either a result or an error's wire map."""

    result: Any = None
    error: dict[str, Any] | None = None
    has_sites: bool = False
    """The VO has other sites, whose managers may have further jobs of the user."""
    seq: int | None = None
    """The last submission that the manager has taken."""


T = TypeVar("T")


def encode(message: msgspec.Struct) -> bytes:
    """Write any message of this module as MessagePack."""
    return msgspec.msgpack.encode(message)


def decode(raw: bytes, kind: type[T]) -> T:
    """Read a message of `kind`; raises BadMessage."""
    try:
        return msgspec.msgpack.decode(raw, type=kind)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadMessage(f"a {kind.__name__} message cannot be read") from error


def short_name(argv: Sequence[str]) -> str:
    """Return a command line for listings: printable, one line, bounded."""
    text = readable(" ".join(argv))[:NAME_CHARS_MAX]
    return text if text.isprintable() else "".join(c if c.isprintable() else "?" for c in text)
