"""One job of jobd: carries out what its machine decides, and owns its descriptors, its container and its one attachment."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import signal as signals
import struct
import sys
import termios
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from xtreemos.errors import XosError
from xtreemos.foundation.ipc.frames import BadFrame, Frame, Kind
from xtreemos.foundation.ipc.untrusted_sockets import discard
from xtreemos.foundation.jobd import checkpoint_stdin
from xtreemos.foundation.jobd.attachment import Attachment
from xtreemos.foundation.jobd.carried import OUTPUTS, Carried, Stream
from xtreemos.foundation.jobd.carrier import Carrier
from xtreemos.foundation.jobd.checkpoint_restore import Restorer
from xtreemos.foundation.jobd.container import (
    Console,
    Runtime,
    complaint,
    job_folder,
    pinned,
    plumbing,
    plumbing_of_spare,
    read_pid,
)
from xtreemos.foundation.jobd.loop import READ, Loop
from xtreemos.foundation.jobd.machine import (
    Announce,
    Arm,
    CallOff,
    ContainerEnded,
    Effects,
    Event,
    Extended,
    Frozen,
    HangUp,
    JobMachine,
    Moved,
    Ordered,
    OutputLost,
    Persist,
    Restored,
    Resumed,
    SetFreezer,
    Signalled,
    SignalProgram,
    SignalTree,
    Started,
    StartRefused,
    Suspended,
    TellLeft,
    Thawed,
    Waited,
)
from xtreemos.foundation.jobd.model import (
    EXEC_PID_NAME,
    FIFO_NAME,
    SAVED_BYTES_MAX,
    SAVED_NAME,
    STDERR,
    STDIN,
    UNSENT,
    BadRequest,
    Busy,
    NoSpare,
    Restore,
    SaidNoFolder,
    SaidStarted,
    Saved,
    StartFailed,
    StartRequest,
    State,
    Stdio,
    SuspendedFor,
    TakenOver,
    Used,
    parse_init_line,
    verified,
    window_size,
    with_checksum,
)
from xtreemos.foundation.jobd.reach import Reach, each, find_program, signal_program
from xtreemos.foundation.jobd.reasons import REASON_SLOW_START
from xtreemos.foundation.jobd.spare import Spare
from xtreemos.foundation.jobd.spool import SPOOL_NAMES, Reader, Spools, SpoolStream, send_spooled
from xtreemos.foundation.jobd.task import Tasks
from xtreemos.foundation.linux.cgroups import Cgroups, Group
from xtreemos.foundation.linux.proctree import pid_inside, pids_below

START_TIMEOUT_S = 30.0
START_GRACE_S = 10.0
RESTORE_TIMEOUT_S = 1800.0  # a terabyte from a fast disk
DRAIN_TIMEOUT_S = 1.0
REMOVE_RETRY_S = 0.05
PERSIST_RETRY_S = 1.0
EMPTIED_LOOK_S = (0.001, 0.25)  # the kernel does not tell that a pipe was read: first and longest pause between looks


def persist(folder: Path, name: str, value: Any, *, durable: bool = True) -> None:
    """Write JSON so that it survives a power cut once this returns; if not `durable`, the end of this process only.

    One fsync, after the rename: it forces the journal (log, log tree) in which the rename stands as well. A file cut short by a
    loss of power before it reads as no file (`read_record`); nobody was told of it yet.
    """
    fresh = f"{folder}/.{name}.new"
    fd = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        os.write(fd, json.dumps(value).encode())
        os.rename(fresh, f"{folder}/{name}")
        if durable:
            os.fsync(fd)
    finally:
        os.close(fd)


def _close_streams(inner: list[int], stdio: Stdio) -> None:
    """Close our copies of a job's streams. Only with FDS are they the user's, and may wait."""
    if stdio is Stdio.FDS:
        discard(inner)
        return
    for fd in inner:
        os.close(fd)


def read_record(folder: Path) -> dict[str, Any] | None:
    """Return the job's exit record; None if there is none that is whole."""
    try:
        record = json.loads((folder / "exit.json").read_text())
    except (FileNotFoundError, ValueError):
        return None
    return verified(record)


def _set_size(terminal: int, rows: int, cols: int) -> None:
    if terminal >= 0:
        fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", rows, cols, 0, 0))


class Job:
    """A job from its `start` to `forget`. `announce(job)` is called at every change of state."""

    def __init__(
        self,
        loop: Loop,
        runtime: Runtime,
        cgroups: Cgroups,
        carrier: Carrier,
        spools: Spools,
        request: StartRequest,
        announce: Callable[[Job], None],
    ) -> None:
        self.request = request
        self.folder = job_folder(request)
        self._marker = self.folder / "jobd.json"
        self.machine = JobMachine(request.wall_s, time.time())
        self.pid: int | None = None
        self._loop = loop
        self._runtime = runtime
        self._cgroups = cgroups
        self._carrier = carrier
        self._member = spools.of(request.account)
        self._announce = announce
        self._group: Group | None = None
        self._fifo = -1
        self._line = b""
        self._spools: dict[int, Reader] = {}
        self._carried: Carried | None = None
        self._when_started: Callable[[XosError | None], None] | None = None
        self._settled = False  # the exit record is on disk
        self._unsent: dict[str, bool] = {}  # see `UNSENT`
        self._attachment: Attachment | None = None
        self._told_closed: Attachment | None = None  # it has heard that the job reads no more
        self._looked_for: Attachment | None = None  # it hears, or has heard, that the job has read its first input
        self.tasks: Tasks | None = None
        self._signals = 0  # number of the last signal taken from an attachment that numbers them
        self._saved = Saved()  # what it was restored from
        self._restorer: Restorer | None = None
        self._pipes: dict[int, int] = {}  # see `Saved`
        self._call_off: Callable[[], None] = lambda: None
        self._used_before_s = (0.0, 0.0)  # in its group, by the jobs of a spare sandbox

    # --- start -------------------------------------------------------------------------------------------------------------

    def start(self, given_fds: list[int], done: Callable[[XosError | None], None]) -> None:
        """Start the container; `done(None)` once it runs, or is held if it was restored; `done(error)` when nothing of it does. Takes `given_fds` over."""
        console: Console | None = None
        inner, outer = list(given_fds), list[int]()
        try:
            self._group = self._cgroups.create(self.request.job, self.request.limits, self.request.account)
            self._note_start(self.folder / "fifo" / FIFO_NAME)
            if self.request.stdio is Stdio.PTY:
                console = Console(self._runtime.state_dir.parent / f"console-{os.getpid()}-{id(self):x}")
            if self.request.stdio is Stdio.TASKS:
                self.tasks = Tasks(self._loop, self.folder, self.request.job, self._pids, self._cgroups, self.group, self._member)
                inner = [self.tasks.inner]
            inner, outer = plumbing(self.request, inner)
            argv = self._runtime.argv(self.request, join=self._group.join_folders, console=console.path if console else None)
            if self.request.restore:
                self._prepare_restore(self.request.restore, inner, outer)
            with pinned(self.request.limits.cores):
                child = self._runtime.spawn(argv, inner, is_new=True)
        except (OSError, XosError, msgspec.MsgspecError) as cause:
            error = cause if isinstance(cause, XosError) else StartFailed(f"job {self.request.job}: {cause}")
            self._abort(outer, console)
            done(error)
            return
        finally:
            _close_streams(inner, self.request.stdio)
        timeout_s = RESTORE_TIMEOUT_S + (self.request.restore.precopy_s or 0) if self.request.restore else START_TIMEOUT_S
        self._loop.call_later(timeout_s, lambda: self._give_up_start(child))
        self._loop.on_child(child, lambda status: self._on_runtime_ended(status, outer, console, done))

    def start_in(self, spare: Spare, given_fds: list[int], done: Callable[[XosError | None], None]) -> None:
        """As `start`, in a sandbox that waits."""
        inner, outer = list(given_fds), list[int]()
        try:
            terminal = spare.open_terminal() if self.request.stdio is Stdio.PTY else None
            inner, outer = plumbing_of_spare(self.request, inner, terminal, spare.uid)
            self._note_start(spare.fifo)
            spare.run(self.request.order, inner, self._on_container_ended)
        except (OSError, XosError) as cause:
            self._abort(outer, None)
            done(NoSpare(f"job {self.request.job}: {cause}"))
            return
        finally:
            _close_streams(inner, self.request.stdio)
        self.pid, self._group, self._used_before_s, self._when_started = spare.pid, spare.group, spare.used_s, done
        self._loop.call_later(START_TIMEOUT_S, lambda: self._give_up_start(spare.pid))
        self._connect(outer)

    def _note_start(self, fifo: Path) -> None:
        if self.request.stdio in (Stdio.PIPES, Stdio.PTY):
            self._carrier.ensure()
        with open(self._marker, "wb") as marker:
            marker.write(json.dumps({"job": self.request.job, "meta": self.request.meta}).encode())
        self._fifo = os.open(fifo, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)

    def _prepare_restore(self, restore: Restore, inner: list[int], outer: list[int]) -> None:
        """Make the new pipes what the old ones were."""
        for fd in inner:
            os.fchown(fd, restore.uid, restore.uid)  # as a start does: else /dev/stdout could not be opened
        if restore.precopy_s is None:
            self._load_saved(restore, outer)
        self._restorer = Restorer(self._loop, self._cgroups, self.group, self.folder, restore.uid)

    def _load_saved(self, restore: Restore, outer: list[int]) -> None:
        with Path(restore.images, SAVED_NAME).open("rb") as file:
            self._saved = msgspec.msgpack.decode(file.read(SAVED_BYTES_MAX), type=Saved)
        if self.request.stdio is Stdio.PIPES:
            checkpoint_stdin.fill_pipe(outer[0], self._saved.unread)

    @property
    def group(self) -> Group:
        """Its control groups, from its start on."""
        assert self._group is not None
        return self._group

    def _give_up_start(self, child: int) -> None:
        """The timeout may have passed while jobd or the machine stood still, so the container gets time to report its start."""
        if self.machine.state is State.STARTING:
            self._loop.call_later(START_GRACE_S, partial(self._kill_starting, child))

    def _kill_starting(self, child: int) -> None:
        """A program that init has forked may have run, so init's report is awaited. Without one, the start costs no retry."""
        if self.machine.state is not State.STARTING:  # otherwise one of the two is our child yet, and nobody else has its number
            return
        if self.pid and self._when_started:
            if pids_below(self.pid):
                return
            self._begin()
            self._apply(SaidNoFolder(errno.ETIMEDOUT, REASON_SLOW_START))
        os.kill(self.pid or child, signals.SIGKILL)

    def _abort(self, outer: list[int], console: Console | None) -> None:
        self._apply(StartRefused())
        for fd in outer:
            os.close(fd)
        if self.tasks:
            self.tasks.release()
        if console:
            console.close()
        if self._restorer:
            self._restorer.close()
        if self._group:
            self._cgroups.kill(self._group)
        self._bury()
        self._marker.unlink(missing_ok=True)

    def _on_runtime_ended(
        self, status: int, outer: list[int], console: Console | None, done: Callable[[XosError | None], None]
    ) -> None:
        try:
            if status:
                why = (self._restorer and self._restorer.why) or complaint(outer[-1], status)  # a kill also ends the runtime
                raise StartFailed(f"the container of {self.request.job} did not start: {why}")
            self.pid = read_pid(self.folder)
            child = self._runtime.follow(self.request, self.pid)
            if console:
                outer = [console.receive(), *outer]
                console.close()
        except (OSError, ValueError, StartFailed) as cause:
            self._abort(outer, console)
            done(cause if isinstance(cause, XosError) else StartFailed(f"job {self.request.job}: {cause}"))
            return
        if self.request.stdio not in (Stdio.PIPES, Stdio.SPOOL) and not self.request.with_stderr_pipe:
            os.close(outer.pop())  # the runtime had nothing to complain about
        if self._restorer:
            self._restorer.follow(self.pid, lambda why: self._on_restored(why, outer, done))
            return
        self._connect(outer)
        if self.tasks:
            self.tasks.listen()
        self._when_started = done
        self._loop.on_child(child, self._on_container_ended)

    def _on_restored(self, why: str, outer: list[int], done: Callable[[XosError | None], None]) -> None:
        assert self.pid is not None
        if not why and (restore := self.request.restore) and restore.precopy_s is not None:
            try:
                self._load_saved(restore, outer)
            except (OSError, msgspec.MsgspecError) as error:
                why = f"its streams cannot be restored: {error}"
        if why:
            self._abort(outer, None)
            done(StartFailed(why))
            return
        self._connect(outer)
        self._apply(Restored(self._saved.past))  # a restored init does not say `started`
        done(None)
        self._loop.on_child(self.pid, self._on_container_ended)

    def _begin(self) -> None:
        """Init has forked the job and spoken (or died): only now would a signal find the job, so only now `start` is answered."""
        done, self._when_started = self._when_started, None
        if done:
            self._apply(Started())
            done(None)

    def _connect(self, outer: list[int]) -> None:
        self._loop.register(self._fifo, READ, self._on_fifo)
        self._signals = self._saved.signals if self.request.seen is None else 0
        fds = dict(enumerate(outer))
        if self.request.stdio is Stdio.PTY:
            fds = dict(enumerate([outer[0], *outer]))
            if self.request.restore is None:
                _set_size(outer[0], self.request.rows, self.request.cols)
            os.set_blocking(outer[0], False)  # a forged image may have more input than a terminal takes
            checkpoint_stdin.type_ahead(outer[0], self._saved.unread)
        self._pipes = {number: os.fstat(fd).st_ino for number, fd in fds.items() if self.request.stdio is not Stdio.PTY or number == STDERR}
        if self.request.stdio is Stdio.SPOOL:
            os.close(fds.pop(STDIN))
            for number, fd in fds.items():
                stream = SpoolStream(Path(self.request.spool_dir or "", SPOOL_NAMES[number]), self.request.spool_bytes_max, self._member)
                self._spools[number] = Reader(fd, stream, self._on_streams)
        elif fds:
            is_anew = self.request.seen is not None and self.request.seen.anew
            saved = msgspec.structs.replace(self._saved, outputs={}) if is_anew else self._saved
            self._carried = Carried(self._loop, self._carrier, fds, saved, self._on_streams, self.request.backlog_bytes_max)

    # --- saving (see `hold`) -------------------------------------------------------------------------------------------------

    def begin_saving(self, call_off: Callable[[], None]) -> None:
        """From now on until `go_on` or `leave`, whatever would change the job calls `call_off` instead."""
        self._call_off = call_off
        self.sample()
        self._apply(Frozen())

    def is_ending(self) -> bool:
        """As `JobMachine.is_ending`, for a frozen job. A process may have died that its parent has not noticed yet."""
        self._on_fifo(READ)
        self.machine.note_oom_kills(self._cgroups.oom_kills(self.group), time.time())
        has_died = not self.machine.program_is_over and self._program() not in (0, *self._pids())  # a zombie
        return has_died or self.machine.is_ending(time.time())

    def saved(self) -> Saved:
        """Return what is ours to know of the job, whose processes stand still. It gets no more input."""
        self._on_fifo(READ)
        for reader in self._spools.values():
            reader.take_all()
        used = self._used_here()
        return msgspec.structs.replace(
            self._carried.hold() if self._carried else Saved(),
            past=self.machine.past(time.time(), used.user_s, used.system_s),
            pipes=self._pipes,
            signals=self._signals,
            program=pid_inside(self._program()),
            foreground=int(Path(f"/proc/{self.pid}/root/proc/1/stat").read_bytes().rpartition(b")")[2].split()[5]),
        )

    def go_on(self) -> None:
        """Let the job run here: one that was being saved, or one that is held."""
        if self.ended:
            return
        self._set_freezer()
        if self._carried:
            self._carried.go_on()
        self._apply(Started() if self.machine.state is State.HELD else Thawed())

    def leave(self, to: dict[str, Any], *, is_early: bool = False) -> None:
        """End the job here, which was saved and has not run since. Its streams do not end: they go on at `to`.

        `is_early`: report the end before the kernel has freed the memory and closed the files. A killed job never runs again.
        """
        self._apply(Moved(to))
        if self._carried:
            self._carried.cut_off()
        self._let_go_of_streams()
        self._cgroups.kill(self.group)
        if is_early and not self.request.spare:
            self._apply(ContainerEnded(signals.SIGKILL, self._cgroups.oom_kills(self.group), used=self._used_here()))

    # --- suspension --------------------------------------------------------------------------------------------------------

    def credit(self, waited_s: float) -> None:
        """Extend the wall time."""
        self._apply(Waited(waited_s))

    def extend(self, wall_s: float, meta: Any) -> None:
        """Raise the time limit, and replace what xosd has noted of the job."""
        self.request = replace(self.request, meta=meta)
        self._apply(Extended(wall_s))

    def suspend(self, reason: SuspendedFor, *, on: bool) -> None:
        """Freeze the job, with its tasks, until further notice; or withdraw that reason."""
        self._apply(Suspended(reason) if on else Resumed(reason))
        for task in self.tasks.running() if self.tasks else ():
            task.suspend(reason, on=self.machine.suspension.is_for(reason))

    def notice_signal(self, number: int) -> None:
        """Let a suspended job act on a signal that it or one of its tasks gets."""
        self._apply(Signalled(number))

    def _set_freezer(self) -> None:
        if self.machine.stands_still:
            self._cgroups.freeze(self.group)
        else:
            self._cgroups.thaw(self.group)

    # --- life --------------------------------------------------------------------------------------------------------------

    def _apply(self, event: Event) -> None:
        self._carry_out(self.machine.on(event, time.time()))

    def _carry_out(self, effects: Effects) -> None:
        for done, effect in enumerate(effects):
            match effect:
                case Announce():
                    self._announce(self)
                    self._tell_state()
                case Persist(record):
                    if record.code is not None and not record.reason and self._carried and self._carried.has_unsent_output():
                        self._unsent = {UNSENT: True}
                    try:
                        stored = with_checksum(record.to_wire() | self._unsent)
                        persist(self.folder, "exit.json", stored, durable=self.request.stdio is Stdio.SPOOL)
                    except OSError as error:  # a full disk: nobody may hear of the end before it is safe, so it waits
                        print(f"jobd: exit of {self.request.job} is not written yet: {error}", file=sys.stderr, flush=True)
                        self._loop.call_later(PERSIST_RETRY_S, partial(self._carry_out, effects[done:]))
                        return
                    self._settled = True
                    self._on_streams()
                case SignalTree(number):
                    self._signal_tree(number)
                case SignalProgram(number, group):
                    self._signal_program(number, group=group)
                case HangUp():
                    self._signal_program(signals.SIGHUP, group=self.request.stdio is Stdio.PTY, else_tree=False)
                case TellLeft(left):
                    if self._attachment:
                        self._attachment.event(type="left", count=left.count, names=left.names, ended=left.ended)
                case SetFreezer():
                    self._set_freezer()
                case CallOff():
                    self._call_off()
                case Arm(after_s) as timer:
                    fire = partial(self._on_timer, timer, time.monotonic())
                    self._loop.call_later(after_s, fire, lambda: self.machine.state is State.EXITED)

    def _on_timer(self, timer: Arm, armed_s: float) -> None:
        self._apply(timer.fired(time.monotonic() - armed_s))

    def _on_fifo(self, _events: int) -> None:
        try:
            data = os.read(self._fifo, 65536)  # all that fits: the last line must not be missed
        except BlockingIOError:
            return
        *lines, self._line = (self._line + data).split(b"\n")
        self._line = self._line[:256]  # longer is none of init's sentences
        for line in lines:
            said = parse_init_line(line)
            if said is not None:
                self._begin()
            if said is not None and not isinstance(said, SaidStarted):
                self._apply(said)

    def _on_container_ended(self, status: int) -> None:
        if self.ended and self.machine.has_moved:  # `leave` has reported it
            self._bury()
            return
        self._on_fifo(READ)  # init spoke before it died
        self._begin()
        if self.tasks:
            self.tasks.ended()
        for reader in self._spools.values():
            reader.force_end()  # whoever hears of the end finds the file whole
            if reader.stream.failure:
                self._apply(OutputLost(reader.stream.failure))
        if self._carried:
            self._carried.ended()
            self._loop.call_later(DRAIN_TIMEOUT_S, self._carried.force_end)
        kills = self._cgroups.oom_kills(self.group)
        is_node_full = kills > 0 and not self._cgroups.has_reached_memory_limit(self.group)
        self._loop.call_later(0, self._bury)  # whoever waits for the end hears of it first
        consumed = self._carried.read_by_job() if self._carried else None
        if kills and not is_node_full:  # the last sample was taken before it got there
            self.machine.note_memory(self.request.limits.memory_bytes or 0)
        threads_max = self._cgroups.reached_threads_max(self.group)
        self._apply(ContainerEnded(status, kills, consumed, is_node_full, threads_max, self._used_here()))

    def _used_here(self) -> Used:
        user_s, system_s = self._cgroups.cpu_times_s(self.group)
        return Used(max(0.0, user_s - self._used_before_s[0]), max(0.0, system_s - self._used_before_s[1]))

    def sample(self) -> None:
        """Note the memory that its processes hold now."""
        self.machine.note_memory(self._cgroups.held_bytes(self.group))

    def _bury(self) -> None:
        if self._fifo >= 0:
            self._loop.unregister(self._fifo)
            os.close(self._fifo)
            self._fifo = -1
        if not self.request.spare:
            self._runtime.bury(self.request.job)
            self._remove_group()

    def _remove_group(self) -> None:
        if self._group and not self._cgroups.remove(self._group):
            self._loop.call_later(REMOVE_RETRY_S, self._remove_group)  # the kernel is still burying its last process

    def signal(self, number: int, reach: Reach) -> None:
        """Send a signal to as much of the job as `reach` says; to all that is left of one whose program has ended."""
        if self.machine.state is State.HELD and number == signals.SIGKILL:
            self._cgroups.kill(self.group)  # init, too: it stands still
        elif self._restorer and self.machine.state is State.STARTING and number == signals.SIGKILL:
            self._restorer.fail("it was killed during its restore")
        self.notice_signal(number)
        self._apply(Ordered(number, reach))

    def _program(self) -> int:
        assert self.pid is not None
        return find_program(self.pid, restorer=self._restorer.pid if self._restorer else 0, saved=self._saved.program)

    def _signal_program(self, number: int, *, group: bool, else_tree: bool = True) -> None:
        assert self.pid is not None

        def is_over() -> bool:
            self._on_fifo(READ)
            return self.machine.program_is_over

        if not signal_program(self.pid, self._program(), number, self._pids if group else None, is_over=is_over) and else_tree:
            self._apply(Ordered(number, Reach.TREE))

    def _signal_tree(self, number: int) -> None:
        """Send a signal to the whole tree but init; KILL ends the container of an array, which without tasks is init alone."""
        if self.tasks and number == signals.SIGKILL:
            self.tasks.close()
        each(self._pids if number == signals.SIGKILL else self._own_pids, lambda pid: os.kill(pid, number), spared=self.pid)

    def executed(self) -> int:
        """Return the program that an `exec` call runs in the sandbox; 0 if there is none."""
        try:
            return int((self.folder / EXEC_PID_NAME).read_text() or 0)
        except FileNotFoundError:
            return 0

    def _own_pids(self) -> list[int]:
        """A signal that the job handles must not end an executed program."""
        pids, executed = self._pids(), self.executed()
        return [pid for pid in pids if pid != executed]

    def _pids(self) -> list[int]:
        return [] if self.ended else self._cgroups.pids(self.group)  # a spare sandbox may have its next job

    def renice(self, nice: int) -> None:
        """Give the whole tree a niceness of 0 to 19; what belongs to a user alone is not raised above others."""
        each(self._pids, lambda pid: os.setpriority(os.PRIO_PROCESS, pid, min(19, max(0, nice))), spared=self.pid)

    @property
    def ended(self) -> bool:
        """It has ended, so it may be forgotten."""
        return self.machine.state is State.EXITED

    # --- attachment ----------------------------------------------------------------------------------------------------------

    def attach(self, attachment: Attachment, offsets: dict[int, int], *, steal: bool) -> None:
        """Give the streams to `attachment`. Raises Busy (not stolen) or OffsetGone; nothing changed then."""
        if self._attachment and not steal:
            raise Busy(f"job {self.request.job} is attached elsewhere", "attach with --steal to take it over")
        for number, reader in self._spools.items():
            reader.stream.check(offsets.get(number))
        if self._carried:
            self._carried.check(offsets)
        self._detach(Kind.ERROR, TakenOver("another terminal took this job over").to_wire())
        for number, reader in self._spools.items():
            reader.stream.seek(offsets.get(number))
        given = self._carried.route(*attachment.open_way(self._loop, self._carrier, self.on_gone), offsets) if self._carried else Stream()
        self._attachment = attachment
        attachment.connection.channels[attachment.channel] = self
        fields = {"type": "attached", "stdin": given.end, "written": given.base, "signals": self._signals, "tells_emptied": self.request.stdio is Stdio.PIPES}
        attachment.connection.send(Kind.EVENT, attachment.channel, fields)  # before any bytes
        if self.machine.state is not State.EXITED or not self._is_drained():
            self._tell_state()
        self._on_streams()

    def _detach(self, kind: Kind | None = None, body: Any = None) -> None:
        attachment, self._attachment = self._attachment, None
        if attachment:
            attachment.end(kind, body)

    def _tell_state(self) -> None:
        if self._attachment:
            fields: dict[str, object] = {"type": "state", "state": str(self.machine.state)}
            if self.machine.stop_signal is not None:
                fields["signal"] = self.machine.stop_signal
                fields["written"] = self._carried.written() if self._carried else [0, 0]  # its last words come another way
            self._attachment.event(**fields)

    def _is_drained(self) -> bool:
        return self._carried.is_drained if self._carried else all(one.stream.drained and one.stream.eof_sent for one in self._spools.values())

    def _on_streams(self) -> None:
        """Tell who is attached what is news of the streams; and the job's end, when it has all output."""
        attachment = self._attachment
        if attachment is None:
            return
        send_spooled(self._spools, attachment.connection, attachment.channel)
        given = self._carried.streams()[STDIN] if self._carried else Stream(is_dropped=True)
        if given.is_dropped and self._told_closed is not attachment and not self.machine.has_moved:
            self._told_closed = attachment
            attachment.event(type="stdin-closed", read=self._carried.read_by_job() if self._carried else None)
        if given.base and self._looked_for is not attachment and self.request.stdio is Stdio.PIPES:
            self._looked_for = attachment
            self._tell_if_emptied(attachment, EMPTIED_LOOK_S[0])
        if self._settled and self.machine.exit and (self.machine.has_moved or self._is_drained()):
            self._unsent = {}
            self._detach(Kind.RESULT, {"exit": self.machine.exit.to_wire()})

    def _tell_if_emptied(self, attachment: Attachment, pause_s: float) -> None:
        """Have each attachment told once that the job has read all input that it was given: until then its sender has only lent it."""
        if attachment is not self._attachment or not self._carried or (given := self._carried.streams()[STDIN]).is_dropped or self.ended:
            return
        if (self._carried.read_by_job() or 0) >= given.end:
            attachment.event(type="stdin-emptied")
        else:
            self._loop.call_later(pause_s, partial(self._tell_if_emptied, attachment, min(1.5 * pause_s, EMPTIED_LOOK_S[1])))

    def on_writable(self) -> None:
        """The attachment's connection takes more."""
        if self._spools:
            self._on_streams()

    def on_gone(self) -> None:
        """The attachment went away; the job goes on, and its output waits."""
        self._detach()
        if self._carried:
            self._carried.unroute()

    def on_frame(self, frame: Frame) -> None:
        """A frame of the attachment."""
        if frame.kind is Kind.EVENT:
            self._on_event(frame.body)
        elif frame.kind is Kind.ACK and frame.stream in self._spools:
            self._spools[frame.stream].stream.ack(frame.offset)
            self._on_streams()
        elif self._attachment and frame.kind in (Kind.DATA, Kind.ACK, Kind.EOF):
            self._attachment.pass_on(frame)

    def _is_news(self, number: Any) -> bool:
        """Tell whether a signal was not taken before: after a broken line its sender sends again what it is not sure of."""
        if not isinstance(number, int):
            return True  # it does not count them
        news, self._signals = number > self._signals, max(number, self._signals)
        return news

    def _on_event(self, body: Any) -> None:
        kind = body.get("type") if isinstance(body, dict) else None
        if kind == "winsize":
            try:
                _set_size(self._carried.terminal if self._carried else -1, *window_size(body))
            except BadRequest as cause:
                raise BadFrame("a window size out of range") from cause
        elif kind == "signal" and isinstance(body.get("signal"), int) and 0 < body["signal"] < 65:
            if self._is_news(body.get("number")):
                self.signal(body["signal"], Reach.asked(body))
        elif kind == "renice" and isinstance(body.get("nice"), int):
            self.renice(body["nice"])
        elif kind == "broken":
            if body.get("stream") in self._spools:
                self._spools[body["stream"]].abandon()
            elif body.get("stream") in OUTPUTS and self._carried:
                self._carried.abandon(body["stream"])
        else:
            raise BadFrame("an event of no known type")

    # --- what is told of it -------------------------------------------------------------------------------------------------

    def describe(self) -> dict[str, Any]:
        """Return the row of `list` and `watch`."""
        return {
            "job": self.request.job,
            "state": str(self.machine.state),
            "signal": self.machine.stop_signal,
            "pid": self.pid,
            "stdio": str(self.request.stdio),
            "started_at": self.machine.started_at,
            "attached": self._attachment is not None,
            "exit": self.machine.exit.to_wire() | self._unsent if self.machine.exit else None,
            "left": self.machine.left,
            "program_exit": self.machine.program_exit,
            "suspension": msgspec.to_builtins(self.machine.suspension),
            "meta": self.request.meta,
        }

    def forget(self) -> None:
        """Let go of everything; the job has ended."""
        self._let_go_of_streams()
        self._on_streams()
        if self.tasks:
            self.tasks.release()
        self._marker.unlink(missing_ok=True)

    def _let_go_of_streams(self) -> None:
        spools, carried, self._spools, self._carried = self._spools, self._carried, {}, None  # a timer may hold this job for a while
        for reader in spools.values():
            reader.abandon()
            reader.stream.release()
        if carried:
            carried.release()
