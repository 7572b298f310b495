"""What a job is: the frozen description that travels from the agent to a node.

Checked once, here, when it is built or decoded; everything behind this module may trust it. Knows no I/O.
"""

from __future__ import annotations

import itertools
import re
import resource
from collections.abc import Sequence
from typing import Annotated, Any

import msgspec

from xtreemos.aem.detached_options import LABEL_CHARS_MAX, DetachedOptions
from xtreemos.aem.folders import FOLDERS_MAX, is_plain
from xtreemos.errors import UsageError
from xtreemos.foundation import filescope, gpus, query
from xtreemos.foundation.jobd.model import Seen
from xtreemos.foundation.paths import GRID_FILES
from xtreemos.foundation.paths import is_everywhere as is_everywhere  # noqa: PLC0414  # others import it from here
from xtreemos.foundation.signals import SIGNAL_MAX, WARNING_S_MAX, WarningSignal
from xtreemos.foundation.util.argument_encoding import bytes_of
from xtreemos.images.model import VO_VOLUME, ImageRef, volume_of
from xtreemos.names import (
    ARRAY_TASKS_MAX,
    DEPTH_MAX,
    KEEP_S_MIN,
    LINK_MARK,
    LOST_AFTER_S,
    ROOTS_KEPT,
    check_checkpoint,
    check_job,
    check_node,
    check_reservation,
    check_service,
    check_user,
    check_vo,
    check_within,
    task_id,
    task_index,
)
from xtreemos.names import CPUS_MAX as CPUS_MAX  # noqa: PLC0414  # for importers
from xtreemos.names import PARTS_MAX as PARTS_MAX  # noqa: PLC0414
from xtreemos.names import RETRY_MAX as RETRY_MAX  # noqa: PLC0414

COPY_NOTE = "copy"
"""In a detached job's notes: the key of its copy."""
_IN_COPY = re.compile(r"/\.xos-copies/([a-z]+-[0-9a-f]{16})/")
REPEATS_NOTE = "repeats"
"""In a detached job's notes: the job for which it stands under a new id."""
ARGV_BYTES_MAX = 128 * 1024
ENV_BYTES_MAX = 256 * 1024
NOTES_BYTES_MAX = 400
PROOF_BYTES_MAX = 16 * 1024
DRIVER_VARIABLE = "XOS_DRIVER"
"""Tells the parts of a detached parallel job the id under which it was submitted; of an array that of the first task."""
RESTARTS_VARIABLE = "XOS_RESTARTS"
"""Tells a job with a `requeue_signal` how often it has been started anew. It is not set at the first start."""
EXPECTED_BYTES_MAX = 1 << 46
SMALL_BYTES = 256 << 20
"""Less memory than this is not booked as `Expected`."""
SOURCE_CHARS_MAX = 300
PLACES_MAX = 16
PREDECESSORS_MAX = 100
DISPLAY = "localhost:63.0"
DISPLAY_PORT = 6063
NARROW_PARTS_MAX = 254
"""The limit of earlier releases. A job that starts with more parts is *wide*, and runs only on nodes with WIDE_FACT."""
WIDE_FACT = "wide_parallel"
INFINITY = 2**63 - 1

# What a job must not inherit: loader and interpreter hooks of another machine, and the session's own handles.
ENV_DROPPED = frozenset({
    "LD_PRELOAD", "LD_LIBRARY_PATH", "LD_AUDIT", "LD_DEBUG", "SSH_AUTH_SOCK", "SSH_AGENT_PID", "SSH_CONNECTION", "SSH_CLIENT", "SSH_TTY",
    "DBUS_SESSION_BUS_ADDRESS", "XDG_RUNTIME_DIR", "XDG_SESSION_ID", "XOS_AGENT_DIR", "XOS_GRID", "KRB5CCNAME", "GPG_AGENT_INFO",
    "NOTIFY_SOCKET", "LISTEN_FDS", "LISTEN_PID", "INVOCATION_ID", "MAIL", "TMUX", "TMUX_PANE", "TMUX_TMPDIR", "STY", "WINDOWID", "XAUTHORITY",
    "TMPDIR", "OLDPWD", "_", "XOS_CWD", "XOS_IMAGE", "XOS_JSON_ERRORS", "XOS_ENV_EXCLUDE", "XOS_LOST_AFTER",
    *gpus.CHOOSING, "NVIDIA_VISIBLE_DEVICES", "XOS_GPUS",
})  # fmt: skip
# The far side's own, unless the user names one with --env: the identity belongs to the VO, not to the local account.
ENV_OURS = frozenset({"HOME", "USER", "LOGNAME", "SHELL", "PATH"})
# What the node tells a program of itself: nobody else may say it.
ENV_TOLD = frozenset({"XOS_JOB", "XOS_NODE", "XOS_VO"})


class BadSpec(UsageError):
    """A job description that cannot be run anywhere; nothing was started."""

    code = "bad-spec"


class Winsize(msgspec.Struct, frozen=True):
    """Size of a terminal in character cells."""

    rows: int
    cols: int


class Input(msgspec.Struct, frozen=True):
    """What a detached program reads from its beginning: the file `path` from `offset` on, which its node opens, or else `data`."""

    path: str = ""
    offset: int = 0
    data: bytes = b""


class Part(msgspec.Struct, frozen=True):
    """One of `count` parts of a parallel job, whose name is that of its part 0, `of`. `each`: all run the program, not only the first.

    `is_late`: it was added to the running job, and ends with part 0. `is_pinned`: its user has named its node, and not the agent.
    `lose_part`: the job goes on when another part than 0 fails. `keep_s`: as `JobSpec.keep_s`, but the agent saves all parts together.
    `is_charged`: a job has started it, and the manager does not count it among the parts of a detached job; so its node reports it.
    """

    of: str
    index: int
    count: int
    each: bool = False
    is_late: bool = False
    is_pinned: bool = False
    lose_part: bool = False
    keep_s: float | None = None
    is_charged: bool = False
    series: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """Tells the checkpoints of this parallel job from those of its parent's other ones (`checkpoint_rules.checkpoints_of`)."""
    leader: int = 0
    """The lowest part in the checkpoint from which the job was restored. It has the id `of`, and rolls the files of all back."""
    has_pinned_driver: bool = False
    """It belongs to a detached parallel job for which the scheduler looks ahead (`Request.is_pinned`)."""
    baseline: str = ""
    """The name of a checkpoint without an image, to which the job's files are rolled back until the parts have been saved."""

    def __post_init__(self) -> None:
        check_job(self.of)
        if self.baseline:
            check_checkpoint(self.baseline)
        if not 0 <= self.index < self.count <= PARTS_MAX:
            raise BadSpec(f"a job has 1 to {PARTS_MAX} parts")

    @property
    def is_wide(self) -> bool:
        """Whether its job is wide. That holds for added parts, too: a narrow job never grows beyond NARROW_PARTS_MAX."""
        return self.count > NARROW_PARTS_MAX

    @property
    def is_expendable(self) -> bool:
        """Whether its job goes on when this part fails."""
        return self.index > 0 and (self.lose_part or self.is_late)


def parallel_fact(count: int) -> str:
    """Return the attribute of the nodes that can run a part of a job with `count` parts."""
    return WIDE_FACT if count > NARROW_PARTS_MAX else "parallel"


def merged(known: Sequence[str], told: Sequence[str]) -> list[str]:
    """Return what two lists of the nodes of a job's parts say together of which ones there are. Moves: see `roster`."""
    return [*(ours and theirs and ours for ours, theirs in zip(known, told, strict=False)), *known[len(told) :], *told[len(known) :]]


class Ancestor(msgspec.Struct, frozen=True, array_like=True):
    """The attempt of a job that another one descends from. `adopts`: it wants the orphans below it.

    `is_submitter`: the next job in the line is independent, so this ancestor only sees and controls it.
    """

    job: str
    attempt: int
    adopts: bool = False
    is_submitter: bool = False


def parents_in(ancestors: Sequence[Ancestor]) -> Sequence[Ancestor]:
    """Return the ancestors whose work a job is part of: those below the last submitter. They may wait for it, and lend it their room."""
    return ancestors[max((at + 1 for at, one in enumerate(ancestors) if one.is_submitter), default=0) :] if ancestors else ()


def links_in(ancestors: Sequence[Ancestor]) -> set[str]:
    """Return the ids of the independent jobs among ancestors."""
    return {one.job for above, one in itertools.pairwise(ancestors) if above.is_submitter}


def lines_of(job: str, ancestors: Sequence[Ancestor]) -> list[tuple[str, ...]]:
    """Return each `Limits.marked_line` that a job can have, the whole one first. A line begins anew at a job that a log-in has repeated."""
    lines = []
    for above in (ancestors[at:] for at in range(len(ancestors) + 1)):
        links = links_in((*above, Ancestor(job, 0)))
        kept = above[:ROOTS_KEPT] if job in links else above
        lines.append(tuple(LINK_MARK + name if name in links else name for name in (*(one.job for one in kept), job)))
    return lines


class Anchor(msgspec.Struct, frozen=True, array_like=True):
    """The attempt of a detached job with which a foreground descendant ends. `is_leased`: another attempt may follow it."""

    job: str
    attempt: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
    is_leased: bool = False

    def __post_init__(self) -> None:
        check_job(self.job)


_Words = Annotated[str, msgspec.Meta(max_length=SOURCE_CHARS_MAX)]
Source = tuple[_Words, _Words]
"""Who has stated a need: `Need.source` and `Need.said_by` of `scheduling.explanation`."""


class Expected(msgspec.Struct, frozen=True):
    """The cores and memory that a job will probably use, by earlier runs or a catalogue; 0: none worth a booking. They are never a limit."""

    cpus: Annotated[float, msgspec.Meta(ge=0, le=CPUS_MAX)] = 0.0
    memory_bytes: Annotated[int, msgspec.Meta(ge=0, le=EXPECTED_BYTES_MAX)] = 0
    cpus_source: Source = ("", "")
    memory_source: Source = ("", "")


class Data(msgspec.Struct, frozen=True):
    """The sites and the nodes that store most of the large files which a job names."""

    sites: Annotated[tuple[_Words, ...], msgspec.Meta(max_length=PLACES_MAX)] = ()
    nodes: Annotated[tuple[_Words, ...], msgspec.Meta(max_length=PLACES_MAX)] = ()


class Pipes(msgspec.Struct, frozen=True, array_like=True):
    """The inode numbers of the pipes on a foreground job's standard input and output; 0: no pipe."""

    input: int = 0
    output: int = 0
    may_share: bool = False
    """No node had room for the job, so it may share the cores of its pipeline's other jobs, which may be waiting for it."""

    def joins(self, other: Pipes) -> bool:
        """Tell whether one of two jobs reads what the other writes."""
        return 0 != self.input == other.output or 0 != self.output == other.input


class JobSpec(msgspec.Struct, frozen=True, kw_only=True):
    """One program to run. `argv`, `env` and `cwd` are texts of `foundation.util.argument_encoding`.

    Units: cpus in cores (fractions allowed, None = no limit), memory_bytes, wall_s seconds. `env` is the whole environment
    but for what the node sets itself, and PATH in it the caller's, of which the node takes what it has, too; the variables in `env_named` hold as they
    are, whatever the node thinks of them; `merged`: one pipe for both outputs; `stderr_apart`: standard error is none of the terminal;
    `count` above 1: an array of so many tasks, `job` is its first task's id (`names.task_id`), `task` makes the spec of each;
    `cwd` None is the home; `own_folder`: start in a new, empty folder below the home (an older node takes `cwd`, which is /tmp then: there it is
    empty and the job's own); `rlimits` maps a name without RLIMIT_ to (soft, hard), -1 = infinity.
    """

    job: str
    vo: str
    user: str
    argv: list[str]
    env: dict[str, str] = {}
    env_named: list[str] = []
    cwd: str | None = None
    own_folder: bool = False
    umask: int = 0o022
    nice: int = 0
    rlimits: dict[str, tuple[int, int]] = {}
    cpus: float | None = None
    memory_bytes: int | None = None
    wall_s: float | None = None
    where: str | None = None
    node: str | None = None
    tty: Winsize | None = None
    detached: bool = False
    retry: int = 0
    ignored_signals: list[int] = []
    merged: bool = False
    stderr_apart: bool = False
    shown: tuple[int, ...] = (1, 2)
    """Which of 1 and 2 the caller has on a terminal, also if the program has a pipe there: what it leaves behind may not go on for them.
    An older caller does not say, and expects that nothing goes on."""
    submitted_at: float = 0.0
    count: int = 1
    input: Input | None = None
    files: bytes = b""
    """A detached job's ticket for the user's files (`xtreemfs.auth.ticket`)."""
    mandate: bytes = b""
    """It lets the heads of a detached job's origin certify the job while no core node answers (`vo.pki.proxy_certificates`)."""
    proof: Annotated[bytes, msgspec.Meta(max_length=PROOF_BYTES_MAX)] = b""
    """With it the node shows that it was given this foreground job (`runs.control.proofs`). The node stores it apart from the job."""
    volumes: filescope.Scope | None = None
    """The only volumes that it may use (`--files`); None: all that its user can reach. With a scope, `where` asks for `filescope.FACT`."""
    lost_after_s: float | None = None
    """The job is lost, or repeated, when its node was silent for so long; None: the VO's limit. Foreground children inherit it."""
    keep_s: float | None = None
    """It is saved so often, and a later attempt goes on from there; 0: its node chooses how often. Such a job has `retry`, and `where` asks for `checkpoints`."""
    drop_connections: bool = False
    """It may be saved and moved though it has connections to others, which end then."""
    display: bool = False
    """Its X11 display is its agent's, see `node.sandbox.x11`."""
    part: Part | None = None
    service: str = ""
    """The name under which it is reached, see `vo.model.Service`."""
    course: DetachedOptions | None = None
    """Of a detached job that waits for others, is kept alive, or is a step of a flow."""
    resume: str = ""
    """The checkpoint from which it goes on, in place of a start. A driver starts as usual, and restores its parts from it."""
    seen: Seen | None = None
    """Of a foreground job that goes on from a checkpoint."""
    ancestors: tuple[Ancestor, ...] = ()
    """The job that has started it, last, and those above that one (see `family`)."""
    anchor: Anchor | None = None
    """Of a part or a foreground child, its nearest detached ancestor. Nodes of earlier releases ignore it."""
    subleased: bool = False
    """It is a foreground child that is frozen unless its parent's agent renews its lease. Nodes of earlier releases ignore it."""
    adopts: bool = False
    into: str = ""
    """The job beside whose processes it runs."""
    reservation: str = ""
    """In which it runs; `where` asks for its nodes (`holds.query`)."""
    label: str = ""
    """The user's name for a detached job, by which `xos ps --label` selects it. Many jobs may have the same one."""
    command: str = ""
    """What listings show for a detached job whose `argv` is a wrapper. A manager of an earlier release shows `argv`."""
    notes: dict[str, str] = {}
    """What a program wants to find again in listings of a detached job. A manager of an earlier release drops them."""
    requeue_signal: int = 0
    """The manager queues a detached job again when this signal has ended it; 0: none. A manager of an earlier release never does."""
    within: str = ""
    """The temporary VO in which it runs, as NAME.ID. `where` then asks for `TEMPORARY_FACT`: earlier releases ignore this field."""
    expected: Expected | None = None
    """Booked where the job has no `cpus` or no `memory_bytes`. Nodes and managers of earlier releases ignore it."""
    data: Data | None = None
    """Only ranks the nodes that fit. Managers of earlier releases ignore it."""
    stated_in: Source | None = None
    """Where the limits and the query of a detached job come from, for `xos ps --why`."""
    defaulted: tuple[str, ...] = ()
    """The limits that come from the defaults of the VO or a group instead."""
    pipes: Pipes | None = None
    """Nodes of earlier releases ignore it."""
    image: ImageRef | None = None
    """The software that it sees in place of the node's. `where` then has `ImageRef.query`: earlier releases ignore this field."""
    gpus: int | None = None
    """How many cards it books; read `gpu_count`. `where` asks for them, too. A child inherits no card."""
    gpu_query: str = ""
    """What each card must match (`foundation.gpus`)."""
    away_s: Annotated[float, msgspec.Meta(ge=0, le=LOST_AFTER_S[1])] = 0.0
    """How long its node should keep a foreground job whose agent is away. Release 0.3 does so only if the job `stands_alone`."""
    outbox: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """The outbox that has sent it, see `state.history.Outboxes`. Managers of earlier releases ignore it."""
    origin: Annotated[str, msgspec.Meta(max_length=64)] = "core"
    """The site at which a detached job was submitted. Other sites accept the job only from that site's heads."""
    spreads: bool = False
    """It runs in a grid shell. `where` then asks for `spread.FACT`: earlier releases ignore this field."""
    forced: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """The checkpoint whose rollback may undo the work of other programs (`xos restart --force`). Nodes of earlier releases ignore it."""
    generation: Annotated[int, msgspec.Meta(ge=0, lt=10**9)] = 0
    """Its number among the jobs that `xos restart` has restored (`node.checkpoint.rollback.last_restore`). Nodes of earlier releases ignore it."""
    local_shm: bool = False
    """It spreads, but has no volume for shared memory."""
    repeatable_children: bool = True
    """A restore may run its child jobs again. Earlier releases promised that, and their clients do not send this field."""
    no_smt: bool = False
    """Its booked cores lie on separate physical cores. `where` then excludes earlier releases, which ignore this field."""
    file_timeouts: bool = False
    """Its file calls time out when a server is unreachable. On nodes of earlier releases they always do."""
    folders: Annotated[tuple[str, ...], msgspec.Meta(max_length=FOLDERS_MAX)] = ()
    """The owner's folders that it needs. `where` then asks for them: earlier releases ignore this field."""
    predecessors: Annotated[tuple[str, ...], msgspec.Meta(max_length=PREDECESSORS_MAX)] = ()
    """Its ids before `xos restart`. Its agent shows it their ended descendants; no server gives it a right for them."""
    first_submitted_at: float = 0.0
    """After `xos restart`: the `submitted_at` of the original job, which has read its inputs from then on."""
    added_s: Annotated[float, msgspec.Meta(ge=-1e11, le=1e11)] = 0.0
    """By how much amendments have changed `wall_s`. The timers of a running batch script follow it (`node.monitoring.job_clocks`)."""
    is_last: bool = False
    """Of one attempt: no other follows unless its node reports its end. Nodes of earlier releases ignore it."""
    after_loss: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    """Of one attempt of a detached job that has been lost before: what has ended the previous attempt."""
    error_files: tuple[str, ...] = ()
    """Only in the copy that a driver's agent gets from its node, which lacks the script: `outputs.error_files_of`."""
    independent: bool = False
    """It has its own cores, memory and time, although a job has submitted it (see `family`)."""
    chain_ends_at: Annotated[float, msgspec.Meta(ge=0, le=1e11)] = 0.0
    """Of an independent job and its descendants: when the manager ends it, in seconds since 1970. 0: it is in no chain."""
    anew: str = ""
    """Of one attempt: why the job's checkpoint cannot be used. The attempt discards it, and starts on the files as they are."""
    has_run: bool = False
    """Of one attempt of a detached job or its parts: an earlier one has run, so a missing checkpoint is an error. Earlier releases ignore it."""
    warning: WarningSignal | None = None
    """Its node sends that before the time limit, a preemption or a departure. `where` then excludes earlier releases."""

    def __post_init__(self) -> None:
        check_job(self.job)
        check_vo(self.vo)
        check_user(self.user)
        self._check_family()
        self._check_names()
        self._check_gpus()
        if self.node is not None:
            check_node(self.node)
        if not self.argv or not self.argv[0]:
            raise BadSpec("no program given", "write: xos run -- PROGRAM ARGUMENTS")
        if b"\0" in bytes_of(" ".join((*self.argv, *self.env, *self.env.values()))) or "=" in "".join(self.env):
            raise BadSpec("an argument or environment variable holds a NUL byte or a broken name")
        if sum(map(len, self.argv)) > ARGV_BYTES_MAX:
            raise BadSpec(f"the arguments are longer than {ARGV_BYTES_MAX} bytes", "pass them in a file or by standard input")
        if sum(map(len, self.env)) + sum(map(len, self.env.values())) > ENV_BYTES_MAX:
            raise BadSpec(f"the environment is larger than {ENV_BYTES_MAX} bytes", "unset what the program does not need")
        if self.cpus is not None and not 0.01 <= self.cpus <= CPUS_MAX:
            raise BadSpec(f"--cpus {self.cpus} is not between 0.01 and {CPUS_MAX:g}")
        if self.memory_bytes is not None and self.memory_bytes < 1 << 20:
            raise BadSpec("--memory is below 1M", "write for example --memory 2G")
        if self.wall_s is not None and self.wall_s <= 0:
            raise BadSpec("--time must be above zero", "write for example --time 90s, 10m or 2h")
        if self.warning and not (0 < self.warning.number <= SIGNAL_MAX and 0 <= self.warning.before_s <= WARNING_S_MAX):
            raise BadSpec(f"--signal takes a signal, and a time of at most {WARNING_S_MAX / 3600:g}h")
        if not 0 <= self.umask <= 0o777:
            raise BadSpec("the umask is not between 0 and 0777")
        if not 0 <= self.retry <= RETRY_MAX:
            raise BadSpec(f"--retry is not between 0 and {RETRY_MAX}")
        if self.lost_after_s is not None and not LOST_AFTER_S[0] <= self.lost_after_s <= LOST_AFTER_S[1]:
            raise BadSpec("--lost-after is not between 30s and 30d", "write for example --lost-after 2h")
        if self.keep_s and not self.keep_s >= KEEP_S_MIN:
            raise BadSpec(f"--checkpoint-every is below {KEEP_S_MIN:g}s", "write for example --checkpoint-every 10m")
        if self.course and not (self.detached and (self.retry or not self.course.always)):
            raise BadSpec("only a detached job waits for others, and only one with retry is kept alive")
        if self.volumes is not None:
            filescope.check(self.volumes)
        if self.service:
            check_service(self.service)
        if self.reservation:
            check_reservation(self.reservation)
        if self.resume:
            check_checkpoint(self.resume)
        if not 1 <= self.count <= ARRAY_TASKS_MAX:
            raise BadSpec(f"--count {self.count} is not between 1 and {ARRAY_TASKS_MAX}")
        if self.count > 1 and (task_index(self.job) != 0 or not self.detached):
            raise BadSpec("an array is detached, and its id is that of its first task")

    def _check_names(self) -> None:
        if self.notes and len(repr(self.notes).encode()) > NOTES_BYTES_MAX:
            raise BadSpec(f"the notes of a job have at most {NOTES_BYTES_MAX} bytes")
        if self.folders and (len(self.folders) > FOLDERS_MAX or not all(map(is_plain, self.folders))):
            raise BadSpec(f"a job names at most {FOLDERS_MAX} folders, each by an absolute path")
        if self.within:
            check_within(self.within)
        if self.label:
            check_label(self.label)
        if len(self.command) > 2 * ARGV_BYTES_MAX:
            raise BadSpec(f"the displayed command is longer than {2 * ARGV_BYTES_MAX} characters")

    def _check_gpus(self) -> None:
        if not 0 <= (self.gpus or 0) <= gpus.GPUS_MAX or len(self.gpu_query) > gpus.QUERY_CHARS_MAX:
            raise BadSpec(f"a job has 0 to {gpus.GPUS_MAX} GPUs, and a condition on them at most {gpus.QUERY_CHARS_MAX} characters")
        try:
            query.parse(self.gpu_query)
        except query.BadQuery as error:
            raise BadSpec(f"--gpus: {error.message}") from error

    @property
    def always(self) -> bool:
        """Whether it starts again whenever it ends."""
        return self.course is not None and self.course.always

    @property
    def may_share_sandbox(self) -> bool:
        """Whether its options let a task of an array run in the array's sandbox."""
        if self.gpu_count or self.spreads or self.service or self.drives_parts or self.always:
            return False
        return self.cpus is None and self.memory_bytes is None and self.keep_s is None

    @property
    def gpu_count(self) -> int:
        """How many cards it books. An agent of an earlier release says that in `where`, also for the driver of a parallel job."""
        if self.into:
            return 0
        if self.gpus is not None:
            return self.gpus
        try:
            return 0 if self.detached and DRIVER_VARIABLE in self.env else gpus.count_in(self.where)
        except query.BadQuery:
            return 0  # no node matches such a query

    def _check_family(self) -> None:
        for job in (*(one.job for one in self.ancestors), *([self.into] if self.into else ())):
            check_job(job)
        if len(self.ancestors) > DEPTH_MAX:
            raise BadSpec(f"a job has at most {DEPTH_MAX} ancestors")
        if self.into and (self.detached or self.retry):
            raise BadSpec("a program beside a job runs in the foreground, and once")

    @property
    def stands_alone(self) -> bool:
        """Whether it is a foreground job that nobody would start a second time, and on which no other job depends."""
        return not (self.retry or self.detached or self.part or self.ancestors)

    @property
    def names_shared_files(self) -> bool:
        """Whether its `--files`, folder, input or arguments name grid files outside its user's home."""
        home = filescope.home_of(self.user)
        if self.volumes is not None:
            return any(name != home for name in self.volumes)
        words = "/ ".join((self.cwd or "", self.input.path if self.input else "", *self.argv, ""))
        grid = f"{GRID_FILES}/{self.vo}/"
        return grid in words.replace(f"{grid}{home}/", "")

    @property
    def copy(self) -> str:
        """The name of the copied folder in which it starts and may write (`transfer.copies`); "" if there is none."""
        if not self.cwd or (found := _IN_COPY.search(self.cwd)) is None:
            return ""
        home = filescope.home_of(self.user)
        may_write = self.volumes is None or self.volumes.get(home) == "rw"
        return found[1] if may_write and volume_at(self.cwd, self.user, self.vo) == home else ""

    @property
    def drives_parts(self) -> bool:
        """Whether it is the driver of a detached parallel job, and the manager knows that."""
        return self.course is not None and self.course.parts is not None

    @property
    def baseline(self) -> str:
        """`Part.baseline` of a part that starts from its beginning; otherwise ""."""
        return self.part.baseline if self.part and not self.resume else ""

    @property
    def whole_job(self) -> str:
        """The id that outlasts its attempts: for a part that of the parallel job, or of its driver; otherwise its own."""
        if self.part is None:
            return self.job
        return self.anchor.job if self.anchor and not self.part.is_charged else self.part.of

    @property
    def parent(self) -> str:
        """The job that has started it; "" if a log-in has."""
        return self.ancestors[-1].job if self.ancestors else ""

    @property
    def depth(self) -> int:
        """The number of its `parents_in`."""
        return len(parents_in(self.ancestors))

    @property
    def named_node(self) -> str | None:
        """The node that its user has asked for."""
        return self.node if self.part is None or self.part.is_pinned else None

    def tasks(self) -> list[str]:
        """Return the job ids that this describes: one, or one for each task of the array, in order."""
        return [self.job] if self.count == 1 else [task_id(self.job, index) for index in range(self.count)]

    def task(self, job: str) -> JobSpec:
        """Return what one job of this is.

        Raises:
            BadSpec: `job` is none of `tasks`.
        """
        if self.count == 1 and job == self.job:
            return self
        index = task_index(check_job(job))
        if self.count == 1 or index >= self.count or task_id(self.job, index) != job:
            raise BadSpec(f"the submission of {self.job} does not speak of job {job}")
        return msgspec.structs.replace(self, job=job, count=1, env={**self.env, "XOS_INDEX": str(index)})


def check_label(label: str) -> str:
    """Return a label unchanged, or raise BadSpec."""
    if not 0 < len(label) <= LABEL_CHARS_MAX or not label.isprintable():
        raise BadSpec(f"a label has 1 to {LABEL_CHARS_MAX} printable characters")
    return label


def to_wire(spec: JobSpec) -> dict[str, Any]:
    """Return the plain map of `spec` for a CALL's params."""
    return msgspec.to_builtins(spec)  # type: ignore[no-any-return]


def from_wire(wire: Any) -> JobSpec:
    """Check and build a spec out of a received map.

    Raises:
        BadSpec: a field is missing, of the wrong type, or out of bounds. Caller's fault; definite.
    """
    try:
        return msgspec.convert(wire, JobSpec)
    except msgspec.ValidationError as error:
        raise BadSpec(f"the job description is not valid: {error}") from error


def both(where: str | None, more: str) -> str:
    """Return the query for nodes that match `where`, if there is any, and `more`."""
    return f"({where}) and {more}" if where else more


def isolated_scope(volume: str, user: str) -> filescope.Scope:
    """Return the most that a job of an isolated temporary VO gets: that VO's volume, and images, which it cannot write."""
    return {volume: "rw", VO_VOLUME: "ro", volume_of(user): "ro"}


def volume_at(path: str, user: str, vo: str) -> str:
    """Return the name of the VO's volume that a path lies in; "" if it lies in none."""
    if not is_everywhere(path, user, vo):
        return ""
    return filescope.home_of(user) if path.startswith("/home/") else path.removeprefix(f"{GRID_FILES}/{vo}").lstrip("/").partition("/")[0]


NUMA_RANKS = {
    "OMPI_MCA_rmaps_base_mapping_policy": "numa",
    "PRTE_MCA_hwloc_default_binding_policy": "none",
    "HYDRA_BINDING": "numa",
}
"""By its own defaults, Open MPI would confine each of two ranks to one core, with all its threads. It binds to what it maps by;
a default binding would make it refuse `--map-by socket:PE=4`. Intel MPI binds by itself.

Open MPI 5 ignores a default binding while it may oversubscribe. Without that permission it refuses even `mpirun --oversubscribe`, and with
a default binding to NUMA nodes also `--map-by core` (seen with 5.0.11). So it binds only on request.
"""
UNBOUND_RANKS = {"OMPI_MCA_hwloc_base_binding_policy": "none", "PRTE_MCA_hwloc_default_binding_policy": "none"}
"""Without these variables, Open MPI binds the ranks of every job to the node's first cores."""
WORKERS = "PET_NPROC_PER_NODE"
"""The default of torchrun's --nproc-per-node."""


def core_variables(count: str) -> dict[str, str]:
    """Return the variables that tell a program its number of cores.

    Open MPI ignores its affinity: it would count the node's cores as slots. An explicit `mpirun -n` may exceed the slots.
    """
    counts = ("XOS_CPUS", "OMP_NUM_THREADS", "OMPI_MCA_orte_set_default_slots", "PRTE_MCA_prte_set_default_slots")
    return dict.fromkeys(counts, count) | {
        "OMPI_MCA_rmaps_base_oversubscribe": "1",
        "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    }


def card_variables(cards: int, cores: int) -> dict[str, str]:
    """Return the variables by which torchrun starts one worker for each card, and the workers share the booked cores, if any."""
    if not cards:
        return {}
    return {WORKERS: str(cards)} | ({"OMP_NUM_THREADS": str(max(1, cores // cards))} if cores else {})


def carried_env(env: dict[str, str]) -> dict[str, str]:
    """Return the part of a caller's environment that goes with the job by itself, exported shell functions included.

    What a node has told a calling job about its cores and cards does not apply to the new job.
    """
    told = dict(((core_variables(env["XOS_CPUS"]) | UNBOUND_RANKS).items() | NUMA_RANKS.items()) & env.items()) if "XOS_CPUS" in env else {}
    if booked := env.get("XOS_GPUS"):
        cores = int(count) if (count := env.get("XOS_CPUS", "")[:9]).isdecimal() else 0
        told |= dict(card_variables(booked.count(",") + 1, cores).items() & env.items())
        told[WORKERS] = ""  # whatever its value, because srun gives each task its own
    return {
        k: "C.UTF-8" if k == "LC_CTYPE" and v == "UTF-8" else v  # a locale of macOS that Linux lacks
        for k, v in env.items()
        if k not in ENV_DROPPED and k not in told and k not in ENV_OURS and not k.startswith(("LD_", "GIT_ASKPASS"))
    }


def carried_limits(rlimits: tuple[tuple[int, int], ...]) -> dict[str, tuple[int, int]]:
    """Return the limits that go with a job: those that are not infinite, or not so by default. Locked memory and process counts are the node's affair.

    `rlimits`: (soft, hard) per resource number, as in Hello; -1 in the result is infinity.
    """
    kept = {}
    for name in ("CPU", "FSIZE", "DATA", "STACK", "CORE", "NOFILE", "AS"):
        number = getattr(resource, f"RLIMIT_{name}")
        if number >= len(rlimits):
            continue
        soft, hard = rlimits[number]
        soft, hard = -1 if soft >= INFINITY else soft, -1 if hard >= INFINITY else hard
        if (soft, hard) != (-1, -1) or name in ("CORE", "STACK"):
            kept[name] = (soft, hard)
    return kept
