"""Values of jobd: what is asked of it, what it says about a job. Checked once here, frozen after. No I/O."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Any, TypeVar

import msgspec

from xtreemos.errors import NotFound, TryLater, UsageError, XosError
from xtreemos.foundation.jobd.reasons import REASON_NO_FOLDER, REASON_NO_INPUT
from xtreemos.foundation.linux.cgroup_paths import Account, parse_path
from xtreemos.foundation.linux.cgroups import Limits

JOB_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")
STDIN, STDOUT, STDERR = 0, 1, 2
# What jobd and a bundle must agree on (sandbox.write_bundle makes these):
FIFO_NAME = "events"  # in the folder `fifo` of the job's folder
CORES_MAX = 1 << 16
FDS_FROM = 3  # stdio=fds: the caller's descriptors come as 3, 4, 5; crun would change the owner of what it gets as 0, 1, 2
PARK_NAME = "park"  # beside it: the socket at which the init of a spare sandbox waits
SPARES = "spares"  # in RUN: their folders
ORDER_BYTES_MAX = 128 * 1024
EXEC_PID_NAME = "exec.pid"  # in a job's folder, while an `exec` call runs a program
SAVED_NAME = "jobd.saved"  # among CRIU's images: `Saved` as MessagePack
RESTORE_CONFIG = "restore.json"  # in the bundle: see `criu.bundle`
RESTORE_FOLDER = "/run/xos/restore"  # in the sandbox, during a restore
SYSTEM = (
    "/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/etc", "/opt", "/nix", "/gnu", "/snap",
    "/var/lib", "/var/cache",
)  # fmt: skip
"""The folders of the machine that jobs see read-only."""
SOFTWARE = ("/usr", "/opt", "/nix", "/gnu")
"""Sandboxes show these with all that is mounted below, as a site's programs may have a disk of their own. Not /var/lib: container engines mount their guests' files there."""
RESTORE_SOCKET, RESTORE_LOG = "restore", "restore.log"  # beside the FIFO, during a restore
LINKS_NAME, RESET_NAME = "other-links", "reset-sockets"  # in a job's folder: the notes of `native/preload/criu.c`
UNSENT = "unsent"
"""An exit record has this key while output of a program that has exited by itself is only in jobd's memory."""
ENOENT = 2
T = TypeVar("T")


class BadRequest(UsageError):
    """A call to jobd is malformed; nothing was done."""

    code = "bad-request"


class JobExists(XosError):
    """A job of that name is known already; nothing was started."""

    fault = "caller"
    code = "job-exists"


class NoSuchJob(NotFound):
    """jobd does not know the job (any more)."""

    code = "no-such-job"


class JobRuns(XosError):
    """The job has not ended, so it cannot be forgotten."""

    fault = "caller"
    code = "job-runs"


class StartFailed(TryLater):
    """The container could not be made; certainly nothing of the job ran. The text has the runtime's own words."""

    code = "start-failed"


class NoSpare(TryLater):
    """The spare sandbox that was named does not wait any more; certainly nothing of the job ran."""

    code = "no-spare"


class OffsetGone(XosError):
    """An attachment asked for output that was acknowledged and dropped, or that does not exist yet."""

    fault = "caller"
    code = "offset-gone"


class TakenOver(XosError):
    """Another attachment took the job's streams (`steal`)."""

    fault = "environment"
    code = "taken-over"


class Busy(TryLater):
    """Another client is attached to the job's streams, and the request did not ask to take them over."""

    code = "attached"


class NotSaved(TryLater):
    """The job's state could not be written down; the text says why. The job keeps running."""

    code = "not-saved"


class Stdio(StrEnum):
    """Where a job's streams go: to an attachment (pipes, pty), to given descriptors, or to files with a cap.

    `tasks`: it has none; it is the container in which the tasks of one array run (see `task`).
    """

    PIPES = "pipes"
    PTY = "pty"
    FDS = "fds"
    SPOOL = "spool"
    TASKS = "tasks"


class State(StrEnum):
    """Life of a job. `starting` ends with an answer to `start`. `held`: it was restored, and has not run here."""

    STARTING = "starting"
    HELD = "held"
    RUNNING = "running"
    STOPPED = "stopped"
    EXITED = "exited"


@dataclass(frozen=True, slots=True)
class ExitRecord:
    """How a job ended. Exactly one of `code` and `signal` is set, or neither when nobody could see (`reason` says why).

    The CPU times and `rss_bytes_max` are the job's `Used`, with that before its checkpoint; times are Unix seconds.
    `stdin_consumed`: bytes of standard input that were taken out of the pipe; None with a terminal, or if it is not known.
    `moved`: where it goes on, as the caller of `hold` said it. `errno`: why its working folder or its input was out of reach.
    `threads_max`: its limit of threads and processes, if it has reached that limit.
    """

    code: int | None
    signal: int | None
    core: bool
    user_s: float
    system_s: float
    rss_bytes_max: int
    started_at: float
    ended_at: float
    reason: str | None
    stdin_consumed: int | None = None
    moved: dict[str, Any] | None = None
    errno: int = 0
    threads_max: int = 0

    def to_wire(self) -> dict[str, Any]:
        """Return the map of frames and of `exit.json`."""
        names = [name for name in self.__slots__ if name not in ("moved", "errno", "threads_max") or getattr(self, name)]
        return {name: getattr(self, name) for name in names}  # all values are plain: `asdict` would copy each of them


def with_checksum(record: dict[str, Any]) -> dict[str, Any]:
    """Return an exit record for the disk. Its checksum is a remainder by a prime, because jobd does not load zlib."""
    return {**record, "check": int.from_bytes(msgspec.json.encode(record)) % 4_294_967_291}


def verified(stored: Any) -> dict[str, Any] | None:
    """Return the exit record that `with_checksum` has stored; None if it is damaged. Those of release 0.5 have no checksum."""
    if not isinstance(stored, dict):
        return None
    record = {name: value for name, value in stored.items() if name != "check"}
    return record if "check" not in stored or with_checksum(record) == stored else None


class Restore(msgspec.Struct, frozen=True):
    """Of a job that is not started but made again from `images`, by its bundle's `RESTORE_CONFIG`. `uid`: of its user here."""

    images: str
    uid: int
    precopy_s: float | None = None
    """If set, `images` is filled only while the restore runs, which may take this much longer."""


class Seen(msgspec.Struct, frozen=True):
    """The job had an attempt that was lost, and its follower numbers signals anew. It skips output that it has; with `anew` it wants none from before the checkpoint."""

    anew: bool = False


def _take(params: dict[str, Any], name: str, kind: type | tuple[type, ...], default: Any = None) -> Any:
    value = params.get(name, default)
    if value is None and default is None and name in params:
        return None
    if not isinstance(value, kind) or (isinstance(value, bool) and bool not in (kind if isinstance(kind, tuple) else (kind,))):
        raise BadRequest(f"start: {name} is missing or of the wrong type")
    return value


@dataclass(frozen=True, slots=True)
class StartRequest:
    """A checked `start` call. `bundle` is `FOLDER/bundle` as `sandbox.write_bundle` makes it.

    `merged`: with pipes, standard error goes into the pipe of standard output, so that their order is kept; there is no stream 2.
    `stderr_apart`: beside a terminal there is a stream 2 all the same: the caller's standard error is not the terminal.
    `spare`: it runs in that sandbox, whose init is sent `order`; there is no bundle then.
    `backlog_bytes_max`: how much of each output is taken from a terminal or pipe while nobody is attached; a window at least.
    """

    job: str
    bundle: str
    stdio: Stdio
    merged: bool = False
    stderr_apart: bool = False
    rows: int = 24
    cols: int = 80
    spool_dir: str | None = None
    spool_bytes_max: int = 64 * 1024 * 1024
    wall_s: float | None = None
    limits: Limits = field(default_factory=Limits)
    account: Account | None = None
    meta: Any = None
    restore: Restore | None = None
    seen: Seen | None = None
    spare: str = ""
    order: bytes = field(default=b"", repr=False)
    backlog_bytes_max: int = 0

    @property
    def container(self) -> str:
        """The name of its container and its control group."""
        return self.spare or self.job

    @property
    def with_stderr_pipe(self) -> bool:
        """A pipe for standard error goes beside the terminal."""
        return self.stderr_apart and self.stdio is Stdio.PTY

    @classmethod
    def from_params(cls, params: Any) -> StartRequest:
        """Check the parameters of a call; raise BadRequest naming what is off."""
        if not isinstance(params, dict):
            raise BadRequest("start: parameters are no map")
        job = check_name(params)
        bundle = _take(params, "bundle", str, "")
        if not bundle.startswith("/") or not bundle.endswith("/bundle"):
            raise BadRequest("start: bundle must be an absolute path FOLDER/bundle")
        try:
            stdio = Stdio(params.get("stdio", "pipes"))
        except ValueError:
            raise BadRequest("start: stdio is none of pipes, pty, fds, spool, tasks") from None
        spool_dir = _take(params, "spool_dir", str) if params.get("spool_dir") is not None else None
        if (stdio is Stdio.SPOOL) != (spool_dir is not None):
            raise BadRequest("start: spool_dir goes with stdio spool")
        wall_s = params.get("wall_s")
        if wall_s is not None and (not isinstance(wall_s, int | float) or not wall_s > 0):
            raise BadRequest("start: wall_s must be more than 0")
        return cls(
            job=job,
            bundle=bundle,
            stdio=stdio,
            merged=_take(params, "merged", bool, False),
            stderr_apart=_take(params, "stderr_apart", bool, False),
            rows=_size(params, "rows", 24),
            cols=_size(params, "cols", 80),
            spool_dir=spool_dir,
            spool_bytes_max=max(0, _take(params, "spool_bytes_max", int, 64 * 1024 * 1024)),
            wall_s=wall_s,
            limits=_limits(params.get("cgroup"), _cores(params.get("cores"))),
            account=_account(params.get("cgroup_path"), job),
            meta=params.get("meta"),
            restore=checked(params["restore"], Restore) if params.get("restore") is not None else None,
            seen=checked(params["seen"], Seen) if params.get("seen") is not None else None,
            spare=_take(params, "spare", str, ""),
            order=_take(params, "order", bytes, b""),
            backlog_bytes_max=min(1 << 30, _take(params, "backlog_bytes_max", int, 0)),
        )


def checked(value: Any, kind: type[T]) -> T:
    """Return a part of a call's parameters as `kind`; raise BadRequest naming what is off."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise BadRequest(f"{kind.__name__}: {error}") from error


@dataclass(frozen=True, slots=True)
class TaskRequest:
    """One checked entry of a `tasks` call. `env`: what the task's environment has beside its container's."""

    job: str
    env: tuple[tuple[str, str], ...]
    spool_dir: str
    spool_bytes_max: int = 64 * 1024 * 1024
    wall_s: float | None = None
    meta: Any = None

    @classmethod
    def from_params(cls, params: Any) -> TaskRequest:
        """Check an entry; raise BadRequest naming what is off."""
        if not isinstance(params, dict):
            raise BadRequest("tasks: an entry is no map")
        env = _take(params, "env", dict, {})
        if any(not isinstance(word, str) or "\0" in word for row in env.items() for word in row):
            raise BadRequest("tasks: env must map names to values without NUL")
        wall_s = params.get("wall_s")
        if wall_s is not None and (not isinstance(wall_s, int | float) or not wall_s > 0):
            raise BadRequest("tasks: wall_s must be more than 0")
        return cls(
            job=check_name(params),
            env=tuple(env.items()),
            spool_dir=_take(params, "spool_dir", str),
            spool_bytes_max=max(0, _take(params, "spool_bytes_max", int, 64 * 1024 * 1024)),
            wall_s=wall_s,
            meta=params.get("meta"),
        )


def _size(params: dict[str, Any], name: str, default: int) -> int:
    value = params.get(name)
    value = default if value is None else value
    if not isinstance(value, int) or not 0 <= value <= 0xFFFF:
        raise BadRequest(f"{name} must be 0 to 65535")
    return value


def window_size(params: dict[str, Any]) -> tuple[int, int]:
    """Return (rows, cols) of a winsize event."""
    return _size(params, "rows", 24), _size(params, "cols", 80)


def _account(path: Any, job: str) -> Account | None:
    if path is None:
        return None
    parts = parse_path(path) if isinstance(path, str) else None
    if parts is None or parts.job != job:
        raise BadRequest("start: cgroup_path is not the path of this job's control group")
    return parts.account


def _cores(value: Any) -> tuple[int, ...]:
    if value is None:
        return ()
    if not isinstance(value, list | tuple) or not all(isinstance(core, int) and 0 <= core < CORES_MAX for core in value):
        raise BadRequest(f"start: cores must be a list of numbers below {CORES_MAX}")
    return tuple(value)


def _limits(value: Any, cores: tuple[int, ...]) -> Limits:
    if value is None:
        return Limits(cores=cores)
    if not isinstance(value, dict) or set(value) - {"cpus", "memory_bytes", "pids_max"}:
        raise BadRequest("start: cgroup has only cpus, memory_bytes and pids_max")
    for name, number in value.items():
        if number is not None and (not isinstance(number, int | float) or not number > 0):
            raise BadRequest(f"start: {name} must be more than 0")
    whole = {name: None if value.get(name) is None else int(value[name]) for name in ("memory_bytes", "pids_max")}
    return Limits(cpus=value.get("cpus"), cores=cores, **whole)


def check_name(params: Any) -> str:
    """Return the checked `job` of a call's parameters: it becomes a file name and a cgroup."""
    job = params.get("job") if isinstance(params, dict) else None
    if not isinstance(job, str) or not JOB_NAME.fullmatch(job):
        raise BadRequest("job must be 1 to 64 of a-z, 0-9, ., _ and -")
    return job


# What container init says. The job itself can write to the same FIFO, so this is its own word about itself.


@dataclass(frozen=True, slots=True)
class SaidStarted:
    """The program was executed; from here on signals reach it."""


@dataclass(frozen=True, slots=True)
class SaidStopped:
    """The main process was stopped by `signal`."""

    signal: int


@dataclass(frozen=True, slots=True)
class SaidContinued:
    """The main process runs again."""


@dataclass(frozen=True, slots=True)
class SaidNoExec:
    """The program could not be executed."""

    errno: int


@dataclass(frozen=True, slots=True)
class SaidNoFolder:
    """The program was not executed: its working folder or its input file was out of reach, or init did not get that far in time."""

    errno: int
    reason: str = REASON_NO_FOLDER


@dataclass(frozen=True, slots=True)
class SaidUnwell:
    """Its health check has failed, and init ends the program."""


@dataclass(frozen=True, slots=True)
class SaidEnded:
    """The main process ended; init still has to bury the rest."""

    code: int | None
    signal: int | None
    core: bool
    user_s: float
    system_s: float
    rss_bytes_max: int


@dataclass(frozen=True, slots=True)
class Used:
    """The CPU time and the peak memory of all processes of a job, as far as one source knows them. Each is a lower bound."""

    user_s: float = 0.0
    system_s: float = 0.0
    rss_bytes_max: int = 0

    def or_more(self, other: Used) -> Used:
        """Return the better bounds of two sources."""
        busier = other if other.user_s + other.system_s > self.user_s + self.system_s else self
        return Used(busier.user_s, busier.system_s, max(self.rss_bytes_max, other.rss_bytes_max))

    def after(self, past: Past) -> Used:
        """Return this use since a restore, together with that before the checkpoint."""
        return Used(past.user_s + self.user_s, past.system_s + self.system_s, max(past.rss_bytes_max, self.rss_bytes_max))


@dataclass(frozen=True, slots=True)
class SaidLeft:
    """The program has ended, and these processes that it left keep the job going; or, `ended`, do not and are being ended.

    `names`: those of the first of them, as `ps -o comm` has them; `count`: how many they are.
    """

    count: int
    names: tuple[str, ...]
    ended: bool


InitLine = SaidStarted | SaidStopped | SaidContinued | SaidNoExec | SaidNoFolder | SaidUnwell | SaidEnded | SaidLeft | Used


SAVED_BYTES_MAX = 16 << 20
_Seconds = Annotated[float, msgspec.Meta(ge=-1e12, le=1e12)]  # a clock may have been set back
_Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
_Buffered = Annotated[bytes, msgspec.Meta(max_length=2 << 20)]  # `carried.RING_BYTES`


class Past(msgspec.Struct, frozen=True):
    """What a job had behind it when it was saved, on all its nodes together: times in seconds, and what its init had said."""

    ran_s: _Seconds = 0.0
    user_s: _Seconds = 0.0
    system_s: _Seconds = 0.0
    stop_signal: Annotated[int, msgspec.Meta(gt=0, lt=65)] | None = None
    ended: SaidEnded | None = None
    left: tuple[str, ...] = ()
    suspended_s: _Seconds = 0.0
    rss_bytes_max: _Count = 0


class SuspendedFor(StrEnum):
    """A reason to keep a job frozen. The job continues when no reason is left."""

    OWNER = "owner"
    """The machine is not lent."""
    LEASE = "lease"
    """The job's lease has expired. Another attempt may run, so no signal thaws this one."""


class Suspension(msgspec.Struct, frozen=True):
    """Why a job is frozen, and for how long it has been."""

    since_at: float | None = None
    """When the present suspension began; None if there is none."""
    ended_s: float = 0.0
    """The sum of this attempt's suspensions that are over, and of its credited waits."""
    earlier_s: float = 0.0
    """The same for the attempts from which it was restored."""
    reasons: frozenset[SuspendedFor] = frozenset()

    def is_for(self, reason: SuspendedFor) -> bool:
        """Tell whether a reason holds. A jobd of release 0.3 names none, and freezes only for the owner."""
        return self.since_at is not None and reason in (self.reasons or {SuspendedFor.OWNER})

    def here_s(self, now_at: float) -> float:
        """Return the time for which this attempt has been suspended."""
        return self.ended_s + (0.0 if self.since_at is None else max(0.0, now_at - self.since_at))

    def total_s(self, now_at: float) -> float:
        """Return the time for which the job has been suspended, on any node."""
        return self.earlier_s + self.here_s(now_at)


class Saved(msgspec.Struct, frozen=True):
    """What jobd knows of a job beside its processes, at the moment in which these were saved.

    `pipes`: the inodes of the pipes that were its 0, 1 and 2, by which CRIU's images know them. `written`: bytes of standard input that
    it was given, of which it had not read the last ones, `unread`. `outputs`: by stream, what was not acknowledged, behind its offset.
    `signals`: the number of the last one that it got. `foreground`: the process group that had its terminal, by its number in the job.
    Another node has written it, so its values are bounded.
    """

    past: Past = Past()
    pipes: Annotated[dict[int, int], msgspec.Meta(max_length=3)] = {}
    written: _Count = 0
    unread: _Buffered = b""
    outputs: dict[int, tuple[_Count, _Buffered]] = {}
    signals: _Count = 0
    foreground: int = 0
    program: int = 0
    """Its main process, by its number in the job; 0 before release 0.4."""


def _parse_left(word: str, rest: list[str]) -> SaidLeft | None:
    count, *names = rest
    if not 0 < int(count) < 1 << 22 or not names or not all(name.isprintable() for name in names):
        return None
    return SaidLeft(int(count), tuple(names), ended=word == "ended")


def parse_init_line(line: bytes) -> InitLine | None:
    """Return what a line of init means; None for anything that is not one of its sentences."""
    try:
        word, *rest = line.decode("ascii").split(" ")
        if word in ("left", "ended"):
            return _parse_left(word, rest)
        numbers = [int(text) for text in rest]
    except (UnicodeDecodeError, ValueError):
        return None
    if any(not 0 <= number < 1 << 53 for number in numbers):
        return None
    match word, numbers:
        case "started", []:
            return SaidStarted()
        case "stopped", [signal] if 0 < signal < 65:
            return SaidStopped(signal)
        case "continued", []:
            return SaidContinued()
        case "unwell", []:
            return SaidUnwell()
        case "used", [user, system, rss]:
            return Used(user / 1e6, system / 1e6, rss * 1024)
        case "noexec", [errno]:
            return SaidNoExec(errno)
        case "nofolder", [errno]:
            return SaidNoFolder(errno)
        case "noinput", [errno]:
            return SaidNoFolder(errno, REASON_NO_INPUT)
        case "exit", [code, user, system, rss] if code < 256:
            return SaidEnded(code, None, core=False, user_s=user / 1e6, system_s=system / 1e6, rss_bytes_max=rss * 1024)
        case "signal", [signal, core, user, system, rss] if 0 < signal < 65:
            return SaidEnded(None, signal, core=bool(core), user_s=user / 1e6, system_s=system / 1e6, rss_bytes_max=rss * 1024)
    return None
