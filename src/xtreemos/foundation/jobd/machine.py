"""What a job of jobd does when something happens: one table, no I/O, no clock.

    starting --Started--> running <--SaidStopped/SaidContinued--> stopped
    running|stopped --ContainerEnded--> exited          starting --StartRefused--> exited (never announced as a job)
    starting --Restored--> held --Started--> running|stopped

Init's `SaidEnded` is kept until the container is really gone: only then is there an exit record, it is persisted before anybody
hears of it, and streams may still hold bytes (whoever is attached drains them first).

Between the two the program is over and init waits for what it left, or buries that. A signal then means all that is left, and
whoever wanted the program to end wants that to end, too.

While a job is being saved (`Frozen` until `Thawed`) a signal would reach only the processes here, not their image. So it calls the saving off, and
is carried out afterwards.

A job that is `Suspended` stays frozen until it is `Resumed`, also after it was saved, and its wall time stands still. A frozen process cannot
act on a signal, and a frozen init cannot report an end. So a signal that asks the job to end thaws it for a moment (`Signalled`).
A job whose lease has expired must not run even for a moment: signals stay pending, and KILL thaws it only after its processes are killed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import msgspec

from xtreemos.foundation.jobd.model import (
    ENOENT,
    ExitRecord,
    Past,
    SaidContinued,
    SaidEnded,
    SaidLeft,
    SaidNoExec,
    SaidNoFolder,
    SaidStopped,
    SaidUnwell,
    State,
    SuspendedFor,
    Suspension,
    Used,
)
from xtreemos.foundation.jobd.reach import Reach
from xtreemos.foundation.jobd.reasons import (
    REASON_MEMORY,
    REASON_MOVED,
    REASON_NODE_MEMORY,
    REASON_NOT_EXECUTABLE,
    REASON_NOT_FOUND,
    REASON_TIME,
    REASON_UNWELL,
)

TERM_GRACE_S = 5.0
LATE_S = 2.0
"""A timer that fires later than this shows that the machine has stood still."""
CREDIT_WAIT_S = 10.0
"""xosd then has this time to credit the pause."""
REPRIEVES_MAX = 3
"""How often a suspended job is thawed for a signal that it may ignore."""
REST_GRACE_S = 0.2  # as init gives it
SIGHUP, SIGINT, SIGQUIT, SIGKILL, SIGTERM, SIGCONT, SIGSTOP = 1, 2, 3, 9, 15, 18, 19
ENDING = frozenset({SIGINT, SIGQUIT, SIGTERM})
CLEAN_UP_S = 60.0
"""A program that still runs so long after one of these signals, or after the loss of a process, has survived it."""
STOPPING = frozenset({SIGSTOP, 20, 21, 22})
NOTHING_USED = Used()


@dataclass(frozen=True, slots=True)
class Started:
    """The container runs."""


@dataclass(frozen=True, slots=True)
class StartRefused:
    """The runtime gave up; nothing ran."""


@dataclass(frozen=True, slots=True)
class ContainerEnded:
    """PID 1 of the container is gone, so everything in it is. `status` is its wait status, for when init could not speak."""

    status: int
    oom_kills: int
    stdin_consumed: int | None = None
    is_node_full: bool = False
    """The kills were for the memory of the node, not for the job's own limit."""
    threads_max: int = 0
    """See `ExitRecord`."""
    used: Used = NOTHING_USED
    """What its control group has counted on this node."""


@dataclass(frozen=True, slots=True)
class WallTimeOver:
    """The job used up its wall time, unless it was suspended again after the timer was armed."""

    suspensions: int = 0
    late_s: float = 0.0


@dataclass(frozen=True, slots=True)
class GraceOver:
    """TERM has had its time."""


@dataclass(frozen=True, slots=True)
class OutputLost:
    """The spool could not take the job's output; `why` is one line."""

    why: str


@dataclass(frozen=True, slots=True)
class Ordered:
    """Somebody sends the job a signal."""

    signal: int
    reach: Reach


@dataclass(frozen=True, slots=True)
class Restored:
    """The container was made again from images, and stands still."""

    past: Past


@dataclass(frozen=True, slots=True)
class Frozen:
    """The job is being saved."""


@dataclass(frozen=True, slots=True)
class Thawed:
    """It goes on here."""


@dataclass(frozen=True, slots=True)
class Moved:
    """It goes on elsewhere, and is being killed here without having run again."""

    to: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Suspended:
    """The job is to be frozen."""

    reason: SuspendedFor = SuspendedFor.OWNER


@dataclass(frozen=True, slots=True)
class Resumed:
    """One reason to keep the job frozen has ended."""

    reason: SuspendedFor = SuspendedFor.OWNER


@dataclass(frozen=True, slots=True)
class Waited:
    """The job has waited so long while it was not suspended, which does not count as wall time."""

    seconds: float


@dataclass(frozen=True, slots=True)
class Extended:
    """The job's time limit is now this, which is at least the former one."""

    wall_s: float


@dataclass(frozen=True, slots=True)
class Signalled:
    """A process in the container gets a signal: the job itself, or one of its tasks."""

    signal: int


@dataclass(frozen=True, slots=True)
class ReprieveOver:
    """A suspended job has had its time to act on a signal."""


Event = (
    Ordered
    | Suspended
    | Resumed
    | Waited
    | Extended
    | Signalled
    | ReprieveOver
    | Restored
    | Used
    | Frozen
    | Thawed
    | Moved
    | OutputLost
    | Started
    | StartRefused
    | ContainerEnded
    | WallTimeOver
    | GraceOver
    | SaidStopped
    | SaidContinued
    | SaidNoExec
    | SaidNoFolder
    | SaidUnwell
    | SaidEnded
    | SaidLeft
)


@dataclass(frozen=True, slots=True)
class Announce:
    """Tell watchers and attachments the present state."""


@dataclass(frozen=True, slots=True)
class Persist:
    """Write the exit record before the next effect."""

    record: ExitRecord


@dataclass(frozen=True, slots=True)
class SignalTree:
    """Send `signal` to every process of the job but init."""

    signal: int


@dataclass(frozen=True, slots=True)
class SignalProgram:
    """Send `signal` to the program, or with `group` to all of its process group.

    Should the program turn out to be over, which the machine hears of in that moment, this is to be `Ordered` again.
    """

    signal: int
    group: bool


@dataclass(frozen=True, slots=True)
class HangUp:
    """Send SIGHUP as far as `Reach.HANGUP` says."""


@dataclass(frozen=True, slots=True)
class TellLeft:
    """Tell who is attached what the program left behind."""

    left: SaidLeft


@dataclass(frozen=True, slots=True)
class Arm:
    """Bring `event` after `after_s` seconds."""

    after_s: float
    event: WallTimeOver | GraceOver | ReprieveOver

    def fired(self, elapsed_s: float) -> Event:
        """Return the event of a timer that has fired after `elapsed_s`."""
        return replace(self.event, late_s=elapsed_s - self.after_s) if isinstance(self.event, WallTimeOver) else self.event


@dataclass(frozen=True, slots=True)
class CallOff:
    """Give up saving the job, and say `Thawed` when it can run again."""


@dataclass(frozen=True, slots=True)
class SetFreezer:
    """Freeze or thaw the container, as `stands_still` says."""


Effect = Announce | Persist | SignalTree | SignalProgram | HangUp | TellLeft | Arm | CallOff | SetFreezer
Effects = tuple[Effect, ...]


class JobMachine:
    """State of one job. `on(event, now_s)` is the only way to change it; effects are to be carried out in order."""

    def __init__(self, wall_s: float | None, now_s: float) -> None:
        self.state = State.STARTING
        self.stop_signal: int | None = None
        self.exit: ExitRecord | None = None
        self.started_at = now_s
        self.left: tuple[str, ...] = ()
        """Names of what keeps the job going though its program has ended."""
        self._wall_s = wall_s
        self._said: SaidEnded | None = None
        self._not_run: str | None = None
        self._errno = 0
        self._out_of_time = False
        self._unwell = False
        self._told_to_end_s: float | None = None
        self._grace_ends_s: float | None = None
        """After a SIGTERM to all processes, they may handle it until then, even if the program exits sooner."""
        self._oom_kills = 0
        self._losing_since_s: float | None = None
        """Since this time, each `note_oom_kills` has found new ones."""
        self._lost: str | None = None
        self._past = Past()
        self._used = NOTHING_USED
        """By the samples and by init's sum, which a checkpoint carries along. So the past is never added to it."""
        self._put_off: list[Event] | None = None
        """While it is being saved: what waits for the end of that."""
        self._moved: dict[str, Any] | None = None
        self.suspension = Suspension()
        self._suspensions = 0
        self._credit_s = 0.0
        """The sum of the waits and extensions since the timer of the wall time was armed, less the time by which it is overdue."""
        self._reprieves_left = 0
        self._reprieves_running = 0
        self._is_killed = False

    @property
    def stands_still(self) -> bool:
        """Whether the container is to be frozen, apart from any saving."""
        is_reprieved = self._reprieves_running and not self.is_fenced
        return self.suspension.since_at is not None and not (is_reprieved or self._is_killed)

    @property
    def is_fenced(self) -> bool:
        """Whether the job is suspended because its lease has expired."""
        return self.suspension.is_for(SuspendedFor.LEASE)

    @property
    def has_moved(self) -> bool:
        """It goes on elsewhere."""
        return self._moved is not None

    @property
    def may_be_saved(self) -> bool:
        """It runs, is not being saved, has time left, and has not been killed."""
        return self.state in (State.RUNNING, State.STOPPED) and self._put_off is None and not (self._out_of_time or self._is_killed)

    @property
    def may_be_extended(self) -> bool:
        """It runs, has a time limit, and has not reached it."""
        return self._wall_s is not None and self.may_be_saved

    def note_oom_kills(self, count: int, now_s: float) -> None:
        """Take the number of its processes that the kernel has killed so far, for `is_ending`."""
        if count <= self._oom_kills:
            self._losing_since_s = None
        elif self._losing_since_s is None:
            self._losing_since_s = now_s
        self._oom_kills = count

    def is_ending(self, now_s: float) -> bool:
        """Tell whether the job is probably on its way to a failure, which a restore of its present state would only repeat."""
        has_failed = self._said is not None and self._said.code != 0 and not self.left
        is_hit = any(at_s is not None and abs(now_s - at_s) < CLEAN_UP_S for at_s in (self._told_to_end_s, self._losing_since_s))
        return has_failed or self._unwell or is_hit

    @property
    def is_to_be_sampled(self) -> bool:
        """Whether the memory in its group is the job's own, and not also that of a save or a restore."""
        return self.state in (State.RUNNING, State.STOPPED) and self._put_off is None

    def note_memory(self, memory_bytes: int) -> None:
        """Take a sample of what all its processes hold together."""
        self._used = self._used.or_more(Used(rss_bytes_max=memory_bytes))

    def past(self, now_s: float, user_s: float, system_s: float) -> Past:
        """Return all that it has behind it, if it has used so much of the processors here."""
        used = Used(user_s, system_s, self._used.rss_bytes_max).after(self._past)
        ran_s, suspended_s = self._ran_s(now_s), self.suspension.total_s(now_s)
        return Past(ran_s, used.user_s, used.system_s, self.stop_signal, self._said, self.left, suspended_s, used.rss_bytes_max)

    def _ran_s(self, now_s: float) -> float:
        return now_s - self.started_at - self.suspension.here_s(now_s)

    @property
    def program_is_over(self) -> bool:
        """The program has ended; something that it left may run on."""
        return self._said is not None

    @property
    def program_exit(self) -> dict[str, int | None] | None:
        """The exit code or signal of a program whose remaining processes keep the job running."""
        return {"code": self._said.code, "signal": self._said.signal} if self._said and self.left else None

    def on(self, event: Event, now_s: float) -> Effects:
        """Take what happened; return what to do. Events that mean nothing in this state change nothing."""
        if isinstance(event, WallTimeOver) and event.suspensions != self._suspensions:
            return ()
        if isinstance(event, WallTimeOver) and self.state is not State.EXITED:
            late_s, more_s = (event.late_s, CREDIT_WAIT_S) if event.late_s > LATE_S else (0.0, self._credit_s)
            if more_s > 0:
                self._credit_s -= late_s + more_s
                return (Arm(more_s, WallTimeOver(event.suspensions)),)
        if self._put_off is not None and isinstance(event, Signalled | Ordered | WallTimeOver | GraceOver):
            self._put_off.append(event)
            return (CallOff(),)
        handler = self._TABLE.get((self.state, type(event)))
        return handler(self, event, now_s) if handler else ()

    def _on_started(self, _event: Started, now_s: float) -> Effects:
        self.state = State.RUNNING if self.stop_signal is None else State.STOPPED
        self.started_at = now_s - self._past.ran_s
        arm = (Arm(max(0.0, self._wall_s - self._past.ran_s), WallTimeOver()),) if self._wall_s is not None else ()
        return (*arm, Announce())

    def _on_restored(self, event: Restored, _now_s: float) -> Effects:
        self.state = State.HELD
        past = msgspec.structs.replace(event.past, ran_s=max(0.0, event.past.ran_s))  # another node has written it
        self._past, self.stop_signal, self._said, self.left = past, event.past.stop_signal, event.past.ended, event.past.left
        self.suspension = Suspension(earlier_s=max(0.0, past.suspended_s))
        return ()

    def _on_frozen(self, _event: Frozen, _now_s: float) -> Effects:
        self._put_off = []
        return ()

    def _on_thawed(self, _event: Thawed, now_s: float) -> Effects:
        waiting, self._put_off = self._put_off or [], None
        return tuple(effect for event in waiting for effect in self.on(event, now_s))

    def _on_suspended(self, event: Suspended, now_s: float) -> Effects:
        if self.suspension.is_for(event.reason) or self._out_of_time:
            return ()
        if self.suspension.since_at is None:
            self.suspension = msgspec.structs.replace(self.suspension, since_at=now_s)
            self._suspensions += 1
            self._reprieves_left = REPRIEVES_MAX
        self.suspension = msgspec.structs.replace(self.suspension, reasons=self.suspension.reasons | {event.reason})
        return (*self._set_freezer(), Announce())

    def _on_resumed(self, event: Resumed, now_s: float) -> Effects:
        if not self.suspension.is_for(event.reason):
            return ()
        self.suspension = msgspec.structs.replace(self.suspension, reasons=self.suspension.reasons - {event.reason})
        if self.suspension.reasons:
            return (*self._set_freezer(), Announce())
        self.suspension = msgspec.structs.replace(self.suspension, since_at=None, ended_s=self.suspension.here_s(now_s))
        self._credit_s = 0.0
        left_s = None if self._wall_s is None else max(0.0, self._wall_s - self._ran_s(now_s))
        arm = () if left_s is None else (Arm(left_s, WallTimeOver(self._suspensions)),)
        return (*self._set_freezer(), *arm, Announce())

    def _on_waited(self, event: Waited, _now_s: float) -> Effects:
        self.suspension = msgspec.structs.replace(self.suspension, ended_s=self.suspension.ended_s + event.seconds)
        self._credit_s += event.seconds
        return ()

    def _on_extended(self, event: Extended, _now_s: float) -> Effects:
        if self._wall_s is not None and self.may_be_extended and event.wall_s > self._wall_s:
            self._credit_s += event.wall_s - self._wall_s
            self._wall_s = event.wall_s
        return ()

    def _on_signalled(self, event: Signalled, _now_s: float) -> Effects:
        may_ignore = event.signal != SIGKILL
        if self.suspension.since_at is None or (may_ignore and not (event.signal in {SIGHUP, *ENDING} and self._reprieves_left)):
            return ()
        self._reprieves_left -= may_ignore
        self._reprieves_running += 1
        return (*self._set_freezer(), Arm(TERM_GRACE_S, ReprieveOver()))

    def _on_reprieve_over(self, _event: ReprieveOver, _now_s: float) -> Effects:
        self._reprieves_running -= 1
        return self._set_freezer()

    def _set_freezer(self) -> Effects:
        """While the job is being saved, CRIU has the freezer; the driver sets it afterwards."""
        return (SetFreezer(),) if self._put_off is None else ()

    def _on_moved(self, event: Moved, _now_s: float) -> Effects:
        self._moved = event.to
        return ()

    def _on_refused(self, _event: StartRefused, _now_s: float) -> Effects:
        self.state = State.EXITED
        return ()

    def _on_stopped(self, event: SaidStopped, _now_s: float) -> Effects:
        self.state = State.STOPPED
        self.stop_signal = event.signal
        return (Announce(),)

    def _on_continued(self, _event: SaidContinued, _now_s: float) -> Effects:
        self.state = State.RUNNING
        self.stop_signal = None
        return (Announce(),)

    def _on_no_exec(self, event: SaidNoExec, _now_s: float) -> Effects:
        self._not_run = REASON_NOT_FOUND if event.errno == ENOENT else REASON_NOT_EXECUTABLE
        return ()

    def _on_no_folder(self, event: SaidNoFolder, _now_s: float) -> Effects:
        self._not_run, self._errno = event.reason, event.errno
        return ()

    def _on_unwell(self, _event: SaidUnwell, _now_s: float) -> Effects:
        self._unwell = True
        return ()

    def _on_said_ended(self, event: SaidEnded, now_s: float) -> Effects:
        self._said = event
        if self._told_to_end_s is None or event.signal is not None:  # of a program that was killed init ends the rest itself
            return ()
        if self._grace_ends_s is not None and (left_s := self._grace_ends_s - now_s) > REST_GRACE_S:
            return (Arm(left_s, GraceOver()),)
        return self._end_the_rest()

    def _end_the_rest(self) -> Effects:
        return (SignalTree(SIGHUP), SignalTree(SIGCONT), Arm(REST_GRACE_S, GraceOver()))

    def _on_left(self, event: SaidLeft, _now_s: float) -> Effects:
        if not self.program_is_over:
            return ()
        self.left = () if event.ended else event.names
        return (TellLeft(event), Announce())

    def _on_ordered(self, event: Ordered, now_s: float) -> Effects:
        number = event.signal
        if event.reach is Reach.HANGUP:
            return () if self.program_is_over else (HangUp(),)
        self._is_killed |= number == SIGKILL
        if number == SIGKILL and self.is_fenced:
            return (SignalTree(SIGKILL), *self._set_freezer())
        if self.program_is_over:
            return self._on_ordered_to_the_rest(number, now_s)
        if number in ENDING:
            self._told_to_end_s = now_s
            self._grace_ends_s = now_s + TERM_GRACE_S if (number, event.reach) == (SIGTERM, Reach.TREE) else None
        if (number, event.reach, self.state) == (SIGTERM, Reach.TREE, State.STOPPED):
            return (SignalTree(SIGTERM), SignalTree(SIGCONT))  # a stopped job would not see TERM
        if event.reach is Reach.TREE or number == SIGKILL:
            return (SignalTree(number),)
        # a shell stops and continues whole groups, and a ghost cannot tell that from a stop of the ghost alone
        return (SignalProgram(number, group=event.reach is Reach.GROUP or number in STOPPING or number == SIGCONT),)

    def _on_ordered_to_the_rest(self, number: int, now_s: float) -> Effects:
        if number in STOPPING:  # init sees only the program stop
            return (SignalTree(SIGSTOP), *self._on_stopped(SaidStopped(number), now_s))
        if number == SIGCONT:
            return (SignalTree(SIGCONT), *self._on_continued(SaidContinued(), now_s))
        # what a shell has put into the background ignores Ctrl-C
        return (SignalTree(number), *(self._end_the_rest() if number in ENDING else ()))

    def _on_output_lost(self, event: OutputLost, _now_s: float) -> Effects:
        self._lost = event.why
        return ()

    def _on_wall_time(self, _event: WallTimeOver, _now_s: float) -> Effects:
        self._out_of_time = True
        # a stopped job would not see TERM
        return (SignalTree(SIGTERM), SignalTree(SIGCONT), Arm(TERM_GRACE_S, GraceOver()))

    def _on_grace(self, _event: GraceOver, _now_s: float) -> Effects:
        was_still, self._is_killed = self.stands_still, True
        return (SignalTree(SIGKILL), *(self._set_freezer() if was_still else ()))

    def _on_used(self, event: Used, _now_s: float) -> Effects:
        self._used = self._used.or_more(event)
        return ()

    def _on_ended(self, event: ContainerEnded, now_s: float) -> Effects:
        said = self._said or _from_status(event.status)
        of_program = Used(said.user_s, said.system_s, said.rss_bytes_max)
        if said is not self._past.ended:  # the kernel counts from the restore on
            of_program = of_program.after(self._past)
        used = of_program.or_more(event.used.after(self._past)).or_more(self._used)
        if self._moved is not None:
            said = replace(said, code=None, signal=None)
        self.state, self._put_off = State.EXITED, None
        self.stop_signal = None
        self.exit = ExitRecord(
            code=said.code,
            signal=said.signal,
            core=said.core,
            user_s=used.user_s,
            system_s=used.system_s,
            rss_bytes_max=used.rss_bytes_max,
            started_at=self.started_at,
            ended_at=now_s,
            reason=self._reason(event),
            stdin_consumed=event.stdin_consumed,
            moved=self._moved,
            errno=self._errno,
            threads_max=event.threads_max,
        )
        return (Persist(self.exit), Announce())

    def _reason(self, event: ContainerEnded) -> str | None:
        if self._moved is not None:
            return REASON_MOVED
        if self._not_run is not None:
            return self._not_run
        if self._out_of_time:
            return REASON_TIME
        if self._unwell:
            return REASON_UNWELL
        if event.oom_kills:
            return REASON_NODE_MEMORY if event.is_node_full else REASON_MEMORY
        return self._lost

    # A short job speaks before the runtime is back: the driver reads init's lines only after Started.
    _TABLE: ClassVar[dict[tuple[State, type], Callable[[JobMachine, Any, float], Effects]]] = {
        (State.STARTING, Started): _on_started,
        (State.STARTING, StartRefused): _on_refused,
        (State.STARTING, Restored): _on_restored,
        (State.HELD, Started): _on_started,
        (State.HELD, Suspended): _on_suspended,
        (State.HELD, ContainerEnded): _on_ended,
        (State.RUNNING, Frozen): _on_frozen,
        (State.STOPPED, Frozen): _on_frozen,
        (State.RUNNING, Thawed): _on_thawed,
        (State.STOPPED, Thawed): _on_thawed,
        (State.RUNNING, Suspended): _on_suspended,
        (State.STOPPED, Suspended): _on_suspended,
        (State.RUNNING, Resumed): _on_resumed,
        (State.STOPPED, Resumed): _on_resumed,
        (State.RUNNING, Waited): _on_waited,
        (State.STOPPED, Waited): _on_waited,
        (State.RUNNING, Extended): _on_extended,
        (State.STOPPED, Extended): _on_extended,
        (State.RUNNING, Signalled): _on_signalled,
        (State.STOPPED, Signalled): _on_signalled,
        (State.RUNNING, ReprieveOver): _on_reprieve_over,
        (State.STOPPED, ReprieveOver): _on_reprieve_over,
        (State.RUNNING, Moved): _on_moved,
        (State.STOPPED, Moved): _on_moved,
        (State.RUNNING, SaidStopped): _on_stopped,
        (State.STOPPED, SaidStopped): _on_stopped,
        (State.STOPPED, SaidContinued): _on_continued,
        (State.RUNNING, SaidNoExec): _on_no_exec,
        (State.RUNNING, SaidNoFolder): _on_no_folder,
        (State.RUNNING, SaidUnwell): _on_unwell,
        (State.STOPPED, SaidUnwell): _on_unwell,
        (State.RUNNING, SaidEnded): _on_said_ended,
        (State.STOPPED, SaidEnded): _on_said_ended,
        (State.RUNNING, Used): _on_used,
        (State.STOPPED, Used): _on_used,
        (State.RUNNING, SaidLeft): _on_left,
        (State.STOPPED, SaidLeft): _on_left,
        (State.RUNNING, Ordered): _on_ordered,
        (State.STOPPED, Ordered): _on_ordered,
        (State.RUNNING, OutputLost): _on_output_lost,
        (State.STOPPED, OutputLost): _on_output_lost,
        (State.RUNNING, WallTimeOver): _on_wall_time,
        (State.STOPPED, WallTimeOver): _on_wall_time,
        (State.RUNNING, GraceOver): _on_grace,
        (State.STOPPED, GraceOver): _on_grace,
        (State.RUNNING, ContainerEnded): _on_ended,
        (State.STOPPED, ContainerEnded): _on_ended,
    }


def _from_status(status: int) -> SaidEnded:
    """What init's own wait status tells, when it did not speak: init exits as its job did, or was killed with everything."""
    signal = status & 0x7F
    code = None if signal else (status >> 8) & 0xFF
    return SaidEnded(code, signal or None, core=False, user_s=0.0, system_s=0.0, rss_bytes_max=0)
