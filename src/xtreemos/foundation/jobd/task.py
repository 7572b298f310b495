"""Tasks of one array that share a container: their line to its init, their streams, their journal. The container itself is a `Job`.

Init (`native/init.c --serve`) starts a task for each order and tells of its life on the same socket, one packet a word. To whom
asks jobd a task is a job like any other: it is listed, watched, signalled and forgotten by its own name. Differences: its output
goes to files only, it cannot be attached to, and its record goes into a journal of the container, where the records of tasks that
end together share one fsync. If the container dies, so do its tasks: they end by signal 9.
"""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from xtreemos.errors import XosError
from xtreemos.foundation.jobd.loop import READ, Loop
from xtreemos.foundation.jobd.machine import (
    Announce,
    Arm,
    ContainerEnded,
    Effects,
    Event,
    Extended,
    JobMachine,
    Ordered,
    OutputLost,
    Persist,
    Resumed,
    SignalProgram,
    SignalTree,
    Started,
    Suspended,
    Waited,
)
from xtreemos.foundation.jobd.model import (
    BadRequest,
    SaidEnded,
    SaidStarted,
    StartFailed,
    State,
    SuspendedFor,
    TaskRequest,
    parse_init_line,
    verified,
    with_checksum,
)
from xtreemos.foundation.jobd.reach import Reach, each, find_program, signal_program
from xtreemos.foundation.jobd.spool import MemberSpools, Reader, SpoolStream
from xtreemos.foundation.linux.cgroups import Cgroups, Group, resident_bytes
from xtreemos.foundation.linux.proctree import pids_below

JOURNAL = "tasks.log"
PACKET_BYTES_MAX = 65_000
RECEIVE_BYTES = 512
CREDENTIALS_ROOM = socket.CMSG_SPACE(12)  # pid, uid, gid
PACKETS_PER_TURN = 256
WRITE_RETRY_S = 1.0
GATHER_S = 0.01
SIGKILL = 9
OUTPUTS = ("stdout", "stderr")


@dataclass(frozen=True, slots=True)
class Noted:
    """What a journal says of one task. `record` None: it was started, its end was not seen."""

    job: str
    meta: Any
    started_at: float
    record: dict[str, Any] | None


class Journal:
    """The journal of one container: lines of JSON. Ends that come together are made durable by one fsync."""

    def __init__(self, path: Path, loop: Loop) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        self._loop = loop
        self._waiting: list[tuple[bytes, Callable[[], None]]] = []
        self._is_due = False

    def note(self, **line: Any) -> None:
        """Add a line that need not be durable. Raises OSError."""
        os.write(self._fd, json.dumps(line).encode() + b"\n")

    def settle(self, job: str, record: dict[str, Any], then: Callable[[], None], *, running_count: int) -> None:
        """Add the end of a task; `then` is called when it is on the disk.

        While more tasks run than have ended, it waits up to GATHER_S for further ends. They then share xosd's commit and messages, too.
        """
        self._waiting.append((json.dumps({"job": job, "exit": with_checksum(record)}).encode() + b"\n", then))
        if len(self._waiting) >= running_count and not self._is_due:
            self._is_due = True
            self._loop.call_later(0, self._write)
        elif len(self._waiting) == 1:
            self._loop.call_later(GATHER_S, partial(self._end_gathering, self._waiting))

    def _end_gathering(self, gathered: object) -> None:
        if gathered is self._waiting and not self._is_due:
            self._is_due = True
            self._write()

    def _write(self) -> None:
        try:
            # a line cut short by an earlier failure must not swallow the next one
            os.write(self._fd, b"\n" + b"".join(line for line, _ in self._waiting))
            os.fsync(self._fd)
        except OSError as error:  # a full disk: nobody may hear of the ends before they are safe, so they wait
            print(f"jobd: ends of tasks are not written yet: {error}", flush=True)
            self._loop.call_later(WRITE_RETRY_S, self._write)
            return
        done, self._waiting, self._is_due = self._waiting, [], False
        for _, then in done:
            then()

    def close(self) -> None:
        """Close the file; who still notes something gets an OSError."""
        fd, self._fd = self._fd, -1
        os.close(fd)


def read_journal(path: Path) -> Iterator[Noted]:
    """Yield what a journal says of each task that was not forgotten; lines that are not whole say nothing."""
    found: dict[str, Noted] = {}
    if not path.exists():
        return
    for line in path.read_bytes().splitlines():
        try:
            said = json.loads(line) if line else {}
        except ValueError:
            continue
        job = said.get("job", "")
        if "forget" in said:
            found.pop(said["forget"], None)
        elif "exit" in said and job in found:
            found[job] = Noted(job, found[job].meta, found[job].started_at, verified(said["exit"]))
        elif "meta" in said:
            found[job] = Noted(job, said["meta"], float(said["at"]), None)
    yield from found.values()


class Tasks:
    """The tasks of one container, and the socket to its init. `add` and `signal` send orders; init's words go to the tasks."""

    def __init__(
        self,
        loop: Loop,
        folder: Path,
        name: str,
        pids: Callable[[], list[int]],
        cgroups: Cgroups,
        group: Group,
        member: MemberSpools,
    ) -> None:
        """Make the socket; its end `inner` is for the container's init, and the caller's to close. `pids`: all processes of the container, which are in `group`. Raises OSError."""
        self.name = name
        self.loop = loop
        self.member = member
        self.pids = pids
        self.held_bytes = partial(cgroups.held_bytes, group)
        self.oom_kills = partial(cgroups.oom_kills, group)
        self.limit_hits = lambda: (cgroups.oom_kills(group), cgroups.thread_refusals(group))
        self.reached_threads_max = partial(cgroups.reached_threads_max, group)
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)  # the kernel tells who speaks, with its process id as it is here
        self.inner = theirs.detach()
        self._socket = ours
        self._socket.setblocking(False)
        self.journal = Journal(folder / JOURNAL, loop)
        self._running: dict[int, Task] = {}
        self._count = 0
        self._open = True

    def listen(self) -> None:
        """Hear init from now on."""
        self.loop.register(self._socket.fileno(), READ, self._on_packets)

    def send(self, order: bytes, fds: tuple[int, ...] = ()) -> None:
        """Send an order. Raises StartFailed: certainly not sent."""
        try:
            socket.send_fds(self._socket, [order], fds)
        except OSError as cause:
            raise StartFailed(f"the container of {self.name} takes no task: {cause.strerror}") from cause

    def number(self, task: Task) -> int:
        """Give a task its number in this container."""
        self._count += 1
        self._running[self._count] = task
        return self._count

    def running(self) -> list[Task]:
        """Return the tasks that have not ended."""
        return list(self._running.values())

    def drop(self, number: int) -> None:
        """A task is over, or was never started."""
        self._running.pop(number, None)

    def hear(self) -> None:
        """Take all that was said by now."""
        while self._take_packet():
            continue

    def _on_packets(self, _events: int) -> None:
        for _ in range(PACKETS_PER_TURN):
            if not self._take_packet():
                return

    def _take_packet(self) -> bool:
        """Take one word of init or of a keeper; False if there is none now."""
        if not self._open:
            return False
        try:
            packet, told, _, _ = self._socket.recvmsg(RECEIVE_BYTES, CREDENTIALS_ROOM)
        except BlockingIOError:
            return False
        except OSError:
            packet, told = b"", []
        if not packet:
            self.loop.unregister(self._socket.fileno())  # init is gone; that of the container's process is told next
            return False
        number, _, line = packet.rstrip(b"\n").partition(b" ")
        task = self._running.get(int(number)) if number.isdigit() else None
        if task is not None:
            if line == b"started":
                task.keeper = _sender(told)
            task.on_said(line)
        return True

    def ended(self) -> None:
        """The container is gone: hear its last words, then end what they do not speak of."""
        self.hear()
        for task in list(self._running.values()):
            task.on_said(b"signal %d 0 0 0 0" % SIGKILL)
            task.on_said(b"gone")
        self.close()

    def close(self) -> None:
        """Close the socket: init ends, and with it every task that still runs."""
        if self._open:
            self._open = False
            self.loop.unregister(self._socket.fileno())
            self._socket.close()

    def release(self) -> None:
        """Let go of everything; the container has ended."""
        self.close()
        self.journal.close()


def _sender(ancillary: list[tuple[int, int, bytes]]) -> int:
    """Return the process that sent a packet, by the kernel's word and with the number that it has here; 0 if it is not told."""
    return next((int.from_bytes(data[:4], "little") for _, kind, data in ancillary if kind == socket.SCM_CREDENTIALS), 0)


class Task:
    """A task from its start to `forget`; to the driver what `Job` is. `announce(task)` is called at every change of state."""

    def __init__(self, tasks: Tasks, request: TaskRequest, announce: Callable[[Task], None]) -> None:
        self.request = request
        self.machine = JobMachine(request.wall_s, time.time())
        self._tasks = tasks
        self._announce = announce
        self.keeper = 0
        """The process that init has forked for it: those below it are the task's. 0: it has not spoken yet."""
        self._number = 0
        self._settled = False
        self._oom_kills_before = self._refusals_before = 0
        self._has_failed = False
        self._is_killed = False
        self.was_ordered_killed = False
        self._readers: list[Reader] = []
        self._when_started: Callable[[XosError | None], None] | None = None

    def start(self, done: Callable[[XosError | None], None], limit_hits: Callable[[], tuple[int, int]]) -> None:
        """Order it; `done(None)` once it runs, `done(error)` when certainly nothing of it does."""
        inner: list[int] = []
        try:
            self._tasks.journal.note(job=self.request.job, meta=self.request.meta, at=time.time())
            for name in OUTPUTS:
                inner.append(self._open_output(name))  # noqa: PERF401  # what was opened before a failure must be closed
            self._oom_kills_before, self._refusals_before = limit_hits()
            self._number = self._tasks.number(self)
            self._tasks.send(self._order(), tuple(inner))  # last: an error above means that it certainly does not run
        except (OSError, XosError) as cause:
            self._tasks.drop(self._number)
            self._release()
            done(cause if isinstance(cause, XosError) else StartFailed(f"task {self.request.job}: {cause}"))
            return
        finally:
            for fd in inner:
                os.close(fd)
        self._when_started = done

    def _open_output(self, name: str) -> int:
        """Open one output file and the pipe into it; return the task's end."""
        stream = SpoolStream(f"{self.request.spool_dir}/{name}", self.request.spool_bytes_max, self._tasks.member)
        outer, inner = os.pipe2(os.O_CLOEXEC)
        self._readers.append(Reader(outer, stream, lambda: None))
        return inner

    def _order(self) -> bytes:
        words = [b"run %d" % self._number, *(os.fsencode(f"{name}={value}") for name, value in self.request.env)]
        order = b"\0".join(words) + b"\0"
        if len(order) > PACKET_BYTES_MAX:
            raise BadRequest(f"the environment of task {self.request.job} is too large")
        return order

    def on_said(self, line: bytes) -> None:
        """Take a word of init."""
        if line == b"gone":
            self._on_gone()
            return
        said = parse_init_line(line)
        if said is None:
            return
        done, self._when_started = self._when_started, None
        if done:
            self._apply(Started())
            done(None)
        if isinstance(said, SaidEnded):
            self._is_killed = said.signal == SIGKILL or said.code == 128 + SIGKILL
            self._has_failed = said.code != 0
        if not isinstance(said, SaidStarted):
            self._apply(said)

    def sample(self) -> None:
        """Note the memory that its processes hold now. The container's control group counts for all tasks together."""
        if self.keeper:
            self.machine.note_memory(min(resident_bytes(pids_below(self.keeper)), self._tasks.held_bytes()))

    @property
    def ended(self) -> bool:
        """It has ended, and its record is on the disk."""
        return self._settled

    def _on_gone(self) -> None:
        self._tasks.drop(self._number)
        for reader in self._readers:
            reader.force_end()  # whoever hears of the end finds the files whole
            if reader.stream.failure:
                self._apply(OutputLost(reader.stream.failure))
        # The kernel counts for the whole container, which has no memory limit of its own. So only a killed task is taken for a victim.
        kills = self._tasks.oom_kills() - self._oom_kills_before if self._is_killed and not self.was_ordered_killed else 0
        threads_max = (
            self._tasks.reached_threads_max(self._refusals_before) if self._has_failed and not self.was_ordered_killed else 0
        )
        self._apply(ContainerEnded(SIGKILL, kills, is_node_full=True, threads_max=threads_max))

    def _apply(self, event: Event) -> None:
        self._carry_out(self.machine.on(event, time.time()))

    def _carry_out(self, effects: Effects) -> None:
        for done, effect in enumerate(effects):
            match effect:
                case Announce():
                    self._announce(self)
                case Persist(record):
                    then = partial(self._on_settled, effects[done + 1 :])
                    self._tasks.journal.settle(self.request.job, record.to_wire(), then, running_count=len(self._tasks.running()))
                    return
                case SignalTree(number):
                    self._signal_tree(number)
                case SignalProgram(number, group):
                    self._signal_program(number, group=group)
                case Arm(after_s) as timer:
                    fire = partial(self._on_timer, timer, time.monotonic())
                    self._tasks.loop.call_later(after_s, fire, lambda: self.machine.state is State.EXITED)

    def _on_timer(self, timer: Arm, armed_s: float) -> None:
        self._apply(timer.fired(time.monotonic() - armed_s))

    def _on_settled(self, rest: Effects) -> None:
        self._settled = True
        self._carry_out(rest)

    def signal(self, number: int, reach: Reach) -> None:
        """Send a signal to as much of the task as `reach` says; to all that is left of one whose program has ended."""
        self.was_ordered_killed |= number == SIGKILL
        self._apply(Ordered(number, reach))

    @property
    def container(self) -> str:
        """The name of the job in whose container it runs."""
        return self._tasks.name

    def credit(self, waited_s: float) -> None:
        """Extend the wall time."""
        self._apply(Waited(waited_s))

    def extend(self, wall_s: float, meta: Any) -> None:
        """Raise the time limit, and replace what xosd has noted of the job."""
        self.request = replace(self.request, meta=meta)
        self._apply(Extended(wall_s))

    def suspend(self, reason: SuspendedFor, *, on: bool) -> None:
        """Stop or continue its wall time, because its container is frozen or thawed."""
        self._apply(Suspended(reason) if on else Resumed(reason))

    def _signal_program(self, number: int, *, group: bool) -> None:
        def is_over() -> bool:
            self._tasks.hear()
            return self.machine.program_is_over

        if not signal_program(self.keeper, find_program(self.keeper), number, self._tasks.pids if group else None, is_over=is_over):
            self._apply(Ordered(number, Reach.TREE))

    def _signal_tree(self, number: int) -> None:
        """Send a signal to all processes of the task; one that is gone does not mind."""
        if number == SIGKILL and self.machine.is_fenced and self.keeper:  # init is frozen, and the task would thaw with it
            each(lambda: pids_below(self.keeper), lambda pid: os.kill(pid, number), spared=None)
        try:
            self._tasks.send(b"signal %d %d" % (self._number, number))
        except StartFailed:
            return  # its container is gone, which ends it

    def describe(self) -> dict[str, Any]:
        """Return the row of `list` and `watch`."""
        settled = self.machine.exit if self._settled else None
        unsettled = self.machine.state is State.EXITED and not settled  # nobody may hear of an end that is not on the disk
        return {
            "job": self.request.job,
            "state": str(State.RUNNING if unsettled else self.machine.state),
            "signal": self.machine.stop_signal,
            "pid": self.keeper or None,
            "stdio": "spool",
            "started_at": self.machine.started_at,
            "attached": False,
            "exit": settled.to_wire() if settled else None,
            "left": self.machine.left,
            "suspension": msgspec.to_builtins(self.machine.suspension),
            "meta": self.request.meta,
        }

    def forget(self) -> None:
        """Let go of it; it has ended."""
        self._release()
        try:
            self._tasks.journal.note(forget=self.request.job)
        except OSError:
            return  # a full disk, or its container was forgotten before: it may be told of again, and is forgotten again

    def _release(self) -> None:
        for reader in self._readers:
            reader.end()
            reader.stream.release()
        self._readers = []
