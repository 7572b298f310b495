"""The agent's side of ghosts: takes their connections, and carries out what GhostMachine decides.

One task per ghost, children of `GhostServer.serve`. Messages to the ghost are one queue in order. A program's bytes are not among them, only what commands print.

Must not know: nodes, VOs, options of commands. Decisions are in ghostmachine.py, messages in ghostwire.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import logging
import os
import signal
import socket
import stat
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from xtreemos.aem.agent.ghost import ghostmachine as gm
from xtreemos.aem.agent.ghost import ghostwire as wire
from xtreemos.aem.agent.ghost.ports import (
    Chooser,
    Done,
    Ended,
    GoTo,
    Hello,
    InputEmptied,
    Launcher,
    NotMine,
    Output,
    Owned,
    Resumer,
    Run,
    RunEvent,
    Terminal,
)
from xtreemos.errors import NotFound, XosError
from xtreemos.foundation import platform, portable, signals
from xtreemos.foundation.ipc.packets import Packets, packet_socket
from xtreemos.foundation.ipc.peer_credentials import peer_ids
from xtreemos.foundation.linux import terminal_settings
from xtreemos.foundation.terminal_text import safe_bytes, safe_text
from xtreemos.foundation.util.async_tasks import Tasks, cancel_all
from xtreemos.foundation.util.atomic_files import unlink_own

log = logging.getLogger(__name__)

GHOSTS_MAX = 4096
SENT_ENDS_MAX = 16
WATCH_EVERY_S = 0.2
LOAN_END_S = 3.0  # a ghost that is stopped does not answer
LAST_CALLS_S = 5.0  # to hand the last signals to a run that is being left
_NULL = os.stat(os.devnull).st_rdev


class AlreadyServed(XosError):
    """Another agent listens on that socket."""

    code = "already-served"


class GhostServer:
    """Serves ghosts on one socket. `chooser` may send a ghost elsewhere, `resumer` takes up ghosts of an agent that died."""

    def __init__(self, chooser: Chooser | None = None, resumer: Resumer | None = None) -> None:
        self.chooser = chooser
        self.resumer = resumer
        self.launcher: Launcher
        self.ghosts: set[_Ghost] = set()
        self._beside = Tasks()
        self._listener: socket.socket | None = None
        self._watcher: asyncio.Task[None] | None = None
        self._path = Path()
        self._inode = 0

    async def serve(self, socket_path: str | Path, launcher: Launcher) -> None:
        """Serve until cancelled; then ghosts lose their connection (and wait for a successor), programs go on.

        Raises:
            AlreadyServed: a living agent listens there. OSError: the folder is not writable.
        """
        self.start(socket_path, launcher)
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            await self.close()

    def start(self, socket_path: str | Path, launcher: Launcher) -> None:
        """Listen on `socket_path` from now on; the other half of `close`."""
        self.launcher = launcher
        self._path = Path(socket_path)
        _remove_if_dead(self._path)
        listener = packet_socket()
        listener.setblocking(False)
        listener.bind(str(self._path))
        self._inode = self._path.lstat().st_ino
        self._path.chmod(0o600)
        listener.listen(1024)  # a `make -j` or a long pipeline connects at once
        self._listener = listener
        asyncio.get_running_loop().add_reader(listener.fileno(), self._accept)

    async def close(self) -> None:
        """Stop listening and let go of all ghosts without ending their programs."""
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener.fileno())
            self._listener.close()
            self._listener = None
            unlink_own(self._path, self._inode)
        await self._beside.close()

    def pids(self) -> dict[str, int]:
        """Return the process of each ghost by the token of its run."""
        return dict(filter(None, (ghost.standing_for() for ghost in self.ghosts)))

    def _accept(self) -> None:
        assert self._listener is not None
        while True:
            try:
                connection, _ = self._listener.accept()
            except BlockingIOError:
                return
            except OSError as error:  # out of descriptors: the ghost waits in the queue, tried again on the next event
                log.warning("cannot accept a ghost: %s", error)
                return
            connection.setblocking(False)
            pid, uid = peer_ids(connection)
            if uid != os.getuid() or len(self.ghosts) >= GHOSTS_MAX:
                log.warning("refused a ghost of uid %d (pid %d)", uid, pid)
                connection.close()
                continue
            ghost = _Ghost(self, connection, pid)
            self._beside.start(self._attend(ghost), f"ghost {pid}")

    def adopt(self, connection: socket.socket, launcher: Launcher) -> None:
        """Serve a ghost that somebody else has accepted and judged."""
        self.launcher = launcher
        connection.setblocking(False)
        pid, _uid = peer_ids(connection)
        self._beside.start(self._attend(_Ghost(self, connection, pid)), f"ghost {pid}")

    async def _attend(self, ghost: _Ghost) -> None:
        self.ghosts.add(ghost)
        if self._watcher is None or self._watcher.done():
            self._watcher = self._beside.start(self._watch(), "ghost watcher")
        try:
            await ghost.live()
        except wire.BadMessage as error:
            log.warning("%s", error)
        finally:
            self.ghosts.discard(ghost)

    async def _watch(self) -> None:
        """Look at each ghost's state as long as there are any: SIGSTOP can be seen in no other way than by asking (notes, section 2)."""
        while self.ghosts:
            await asyncio.sleep(WATCH_EVERY_S)
            for ghost in tuple(self.ghosts):
                ghost.look()


def _remove_if_dead(path: Path) -> None:
    with packet_socket() as probe:
        try:
            probe.connect(str(path))
        except FileNotFoundError:
            return
        except ConnectionRefusedError:
            path.unlink(missing_ok=True)
            return
    raise AlreadyServed(f"an agent already listens on {path}", "log out first")


def _pipe_number(status: os.stat_result | None) -> int:
    return status.st_ino if status is not None and stat.S_ISFIFO(status.st_mode) else 0


def _same_file(one: int, two: int) -> bool:
    """Tell whether two descriptors are one pipe, socket or device, or one opening of a file (same offset and flags)."""
    a, b = os.fstat(one), os.fstat(two)
    if (a.st_dev, a.st_ino, a.st_rdev) != (b.st_dev, b.st_ino, b.st_rdev):
        return False
    return not stat.S_ISREG(a.st_mode) or _opening(one) == _opening(two)


def _opening(fd: int) -> tuple[object, ...]:
    """Return offset and flags. /proc is preferred, since lseek(2) waits for a write that hangs."""
    if platform.HAS_PROC:
        return tuple(Path(f"/proc/self/fdinfo/{fd}").read_bytes().splitlines()[:2])
    return os.lseek(fd, 0, os.SEEK_CUR), fcntl.fcntl(fd, fcntl.F_GETFL)


class _Answered:
    """The whole answer of a command, in the shape of a run that already ended."""

    token = ""
    program_words = 0
    wants_tty = False
    reads_input = False
    replay_bytes_max = 0

    def __init__(self, done: Done) -> None:
        parts: list[RunEvent] = [
            Output(stream, data[at : at + wire.OUTPUT_BYTES_MAX])
            for stream, data in ((1, done.out), (2, safe_bytes(done.err)))
            for at in range(0, len(data), wire.OUTPUT_BYTES_MAX)
        ]
        self._events = deque([*parts, Ended({"code": done.code})])

    async def read(self) -> RunEvent:
        return self._events.popleft()

    def input_kept(self, is_kept: bool) -> None: ...
    async def signal(self, number: int, *, group: bool = False) -> None: ...
    async def winsize(self, rows: int, cols: int) -> None: ...
    async def renice(self, nice: int) -> None: ...
    async def output_broken(self, stream: int) -> None: ...
    def detach(self) -> None: ...


class _Ghost:
    """One connection. `live` is its whole life."""

    def __init__(self, server: GhostServer, connection: socket.socket, pid: int) -> None:
        self._server = server
        self._socket = Packets(connection, wire.MESSAGE_BYTES_MAX + 16, wire.FDS_MAX)
        self._sent_ends: deque[Owned] = deque(maxlen=SENT_ENDS_MAX)
        self._machine = gm.GhostMachine()
        self._pid = pid
        self._pidfd = -1
        self._stat_fd = -1
        self._nice: int | None = None
        self._hello = Hello(argv=(b"xos",))
        self._run: Run | None = None
        self._given: list[int] = []  # its descriptors, until it is launched
        self.pipe: tuple[int, int] | None = None
        """Device and inode of its standard input, if that is a pipe."""
        self._terminal_fd = -1
        self._settings = wire.TerminalSettings(b"", b"")
        self._outbox: deque[tuple[bytes, Owned | None]] = deque()
        self._lends_nothing = asyncio.Event()
        self._all_told = asyncio.Event()
        self._all_told.set()
        self._calls: deque[gm.Effect] = deque()
        self._calling: asyncio.Task[None] | None = None
        self._children: set[asyncio.Task[None]] = set()
        self._launching: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()
        self._gone = asyncio.Event()
        self._greeted = asyncio.Event()
        self._first: wire.FromGhost | None = None
        self._first_fds: list[int] = []
        self._parts = bytearray()

    # -- life ------------------------------------------------------------------------------------------------------------

    async def live(self) -> None:
        """From hello to the end of the connection. Cancelled: the program is let go, not ended."""
        try:
            self._open_process()
            asyncio.get_running_loop().add_reader(self._socket.fileno(), self._on_readable)
            launch = await self._greet()
            if launch is not None:
                self._launching = self._child(self._launch(launch))
                await self._closing.wait()
                await self._leave_run()
                await self._gone.wait()
        finally:
            await self._clean_up()

    def _open_process(self) -> None:
        if self._pid <= 0:
            return  # in another pid namespace: lives without being watched
        with contextlib.suppress(OSError):  # died already; the socket's end will tell
            self._pidfd = portable.pidfd_open(self._pid)
        with contextlib.suppress(OSError):  # a client may have either without the other
            self._stat_fd = os.open(f"/proc/{self._pid}/stat", os.O_RDONLY | os.O_CLOEXEC)

    async def _greet(self) -> Callable[[], Coroutine[Any, Any, Run | Done]] | None:
        """Receive the first words; return how to get the run, or None if the ghost was sent elsewhere or is gone."""
        first, fds = await self._receive_first()
        if first is None:
            return None
        self._take_descriptors(first, fds)
        if isinstance(first, str):
            return partial(self._resume, first)
        choice = self._server.chooser(self._hello) if self._server.chooser else None
        if isinstance(choice, Awaitable):
            choice = await choice
        if isinstance(choice, GoTo):
            self._tell(wire.go_to(choice.vo))
        elif isinstance(choice, NotMine):
            self._tell(wire.not_mine())
        else:
            self._tell(wire.accepted())
            return partial(self._ask_launcher)
        await self._gone.wait()  # the ghost reads, then closes
        return None

    async def _ask_launcher(self) -> Run | Done:
        try:
            return await self._server.launcher(self._hello)
        finally:
            self._close_given()

    def _close_given(self) -> None:
        while self._given:
            try:
                os.close(self._given.pop())
            except OSError as error:  # it is closed all the same, and the agent has written nothing to it
                log.info("ghost %d: closing one of its files reports an earlier failure: %s", self._pid, error)

    async def _resume(self, token: str) -> Run:
        if self._server.resumer is None:
            raise NotFound("this agent knows nothing of that program", "look at `xos ps`")
        self._close_given()
        self._tell(wire.accepted(token))
        return await self._server.resumer(token, self._hello)

    async def _receive_first(self) -> tuple[Hello | str | None, list[int]]:
        """Return the hello, or the token of a ghost that resumes, and the descriptors with it; None at the end of the connection."""
        await self._greeted.wait()
        if self._first is None:
            for fd in self._first_fds:
                os.close(fd)
            return None, []
        if isinstance(self._first, wire.Resume):
            tty = Terminal(0, 0, self._first.raw_allowed) if any(self._first.isatty) else None
            self._hello = Hello(argv=(b"xos",), isatty=self._first.isatty, tty=tty)
            return self._first.token, self._first_fds
        try:
            if not isinstance(self._first, wire.HelloPart) or len(self._parts) > wire.HELLO_BYTES_MAX:
                raise wire.BadMessage(f"ghost {self._pid} did not begin with a hello, or with one too long")
            self._hello = wire.decode_hello(bytes(self._parts))
        except wire.BadMessage:
            for fd in self._first_fds:
                os.close(fd)
            raise
        self._parts.clear()
        return self._hello, self._first_fds

    def _on_first(self, value: wire.FromGhost, fds: list[int]) -> None:
        """Collect the parts of a hello; `_first` is what completes the greeting, right or wrong."""
        self._first_fds += fds
        if isinstance(value, wire.HelloPart):
            self._parts += value.data
            if not value.last and len(self._parts) <= wire.HELLO_BYTES_MAX:
                return
        self._first = value
        self._greeted.set()

    def _receive(self) -> tuple[bytes, list[int]]:
        try:
            return self._socket.receive()
        except ConnectionResetError:
            return b"", []

    def _take_descriptors(self, first: Hello | str, fds: list[int]) -> None:
        hello = self._hello
        raw_allowed = hello.tty is not None and hello.tty.raw_allowed
        given = [number for number in range(3) if not hello.isatty[number]]
        if len(fds) != len(given) + raw_allowed:
            for fd in fds:
                os.close(fd)
            raise wire.BadMessage(f"ghost {self._pid} sent {len(fds)} descriptors, {len(given) + raw_allowed} were due")
        named = dict(zip(given, fds, strict=False))
        if raw_allowed:
            self._terminal_fd = fds[-1]
        self._given = list(named.values())
        of_input = os.fstat(named[0]) if 0 in named else None
        if of_input is not None and stat.S_ISFIFO(of_input.st_mode):
            self.pipe = of_input.st_dev, of_input.st_ino
        if isinstance(first, Hello):
            merged = _same_file(named[1], named[2]) if 1 in named and 2 in named else hello.isatty[1] and hello.isatty[2]
            self._hello = replace(
                hello,
                merged=merged,
                pid=self._pid or hello.pid,  # in a job it knows itself by another number
                pipes=(_pipe_number(of_input), _pipe_number(os.fstat(named[1]) if 1 in named else None)),
                stdin=None if of_input is None or of_input.st_rdev == _NULL else named[0],
                descriptors=(named[0], named[1], named[2]) if len(named) == 3 else None,
            )

    async def _leave_run(self) -> None:
        """Hand over the last signals, then let go of the run and of everything that served it."""
        if self._calling is not None:
            await asyncio.wait([self._calling], timeout=LAST_CALLS_S)
        await self._stop_children()
        self._close_given()
        if self._run is not None:
            self._run.detach()
            self._run = None

    async def _clean_up(self) -> None:
        loop = asyncio.get_running_loop()
        if self._socket.fileno() >= 0:
            loop.remove_reader(self._socket.fileno())
            loop.remove_writer(self._socket.fileno())
        await self._stop_children()
        self._close_given()
        if self._run is not None:
            self._run.detach()
        self._socket.close()
        self._sent_ends.clear()
        for fd in (self._terminal_fd, self._pidfd, self._stat_fd):
            if fd >= 0:
                os.close(fd)
        self._pidfd = self._stat_fd = self._terminal_fd = -1

    async def _stop_children(self) -> None:
        children = [child for child in self._children if child is not asyncio.current_task()]
        await cancel_all(child for child in children if not child.done())
        for child in children:
            if not child.cancelled() and (error := child.exception()) is not None:
                log.error("a task of ghost %d failed", self._pid, exc_info=error)

    def _child(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(self._guarded(work), name=f"{getattr(work, '__name__', 'part')} of ghost {self._pid}")
        self._children.add(task)
        task.add_done_callback(self._children.discard)
        task.add_done_callback(lambda _: work.close())  # a task cancelled before its first step never came to it
        return task

    async def _guarded(self, work: Coroutine[Any, Any, None]) -> None:
        """No failure of a part may leave the user with a ghost that waits for ever."""
        try:
            await work
        except XosError as error:
            self._on(gm.Failed(error.exit_code, f"xos: {error.line()}"))
        except Exception:
            log.exception("ghost %d: had an internal error", self._pid)
            self._on(gm.Failed(1, "xos: the session's agent had an internal error; see its log"))

    # -- the run ---------------------------------------------------------------------------------------------------------

    async def _launch(self, get_run: Callable[[], Coroutine[Any, Any, Run | Done]]) -> None:
        result = await get_run()
        if isinstance(result, Done) and result.runs_near:  # not as a run, whose launch would close the ghost's input
            if result.err:
                self._tell(wire.output(2, result.err[: wire.OUTPUT_BYTES_MAX]))
            self._on(Ended(runs_near=True))
            return
        run: Run = _Answered(result) if isinstance(result, Done) else result
        if self._machine.state is not gm.State.LAUNCHING:  # interrupted while the launcher was past giving up
            await run.signal(signal.SIGKILL)
            run.detach()
            return
        self._run = run
        others = self._other_readers() if run.reads_input else []
        self._on(gm.Launched(run.token, run.wants_tty, run.reads_input, run.replay_bytes_max, is_input_shared=bool(others)))
        if others:
            self._child(self._end_loans(others))
        if run.program_words:
            self._tell(wire.program(run.program_words))
        await self._follow(run)

    async def _follow(self, run: Run) -> None:
        while self._machine.state is gm.State.RUNNING:
            event = await run.read()
            if isinstance(event, Output):
                self._tell(wire.output(event.stream, event.data))
                await self._all_told.wait()
            else:
                self._on(event)

    def _other_readers(self) -> list[_Ghost]:
        return [other for other in self._server.ghosts if self.pipe is not None and other.pipe == self.pipe and other.reads_input]

    async def _end_loans(self, others: list[_Ghost]) -> None:
        """A byte that another ghost has only lent of the pipe would be read by this one, too: it reads when they have taken theirs."""
        await asyncio.gather(*(other.end_loan() for other in others))
        self._on(gm.InputFree())

    @property
    def reads_input(self) -> bool:
        """Its program may still want some."""
        return self._machine.reads_input

    async def end_loan(self) -> None:
        """Have it take what it reads of its pipe, and wait until it says so."""
        self._on(InputEmptied())
        try:
            async with asyncio.timeout(LOAN_END_S):
                await self._lends_nothing.wait()
        except TimeoutError:
            log.info("ghost %d does not say that it lends no input; another one reads its pipe all the same", self._pid)
            self._lends_nothing.set()

    async def _make_calls(self, run: Run) -> None:
        """Carry out calls on the run one after the other: the order of signals is kept."""
        while self._calls:
            call = self._calls.popleft()
            if isinstance(call, gm.SignalProgram):
                await run.signal(call.signal, group=call.group)
            elif isinstance(call, gm.ResizeProgram):
                await run.winsize(call.rows, call.cols)
            elif isinstance(call, gm.ReniceProgram):
                await run.renice(call.nice)
            elif isinstance(call, gm.BreakOutput):
                await run.output_broken(call.stream)
        self._calling = None

    # -- the machine -----------------------------------------------------------------------------------------------------

    def _on(self, event: gm.Event) -> None:
        for effect in self._machine.on(event):
            self._do(effect)

    def _do(self, effect: gm.Effect) -> None:
        match effect:
            case gm.Tell(message, end):
                self._tell(message, end)
            case gm.Say(text, for_person):
                if self._hello.isatty[2] or not for_person:
                    self._tell(
                        wire.line(safe_text(text))
                        if self._hello.isatty[2]
                        else wire.output(2, safe_text(text).encode("utf-8", "replace")[: wire.OUTPUT_BYTES_MAX] + b"\n")
                    )
            case gm.SignalProgram() | gm.ResizeProgram() | gm.ReniceProgram() | gm.BreakOutput():
                self._call(effect)
            case gm.NoteInput(is_kept):
                if self._run is not None:
                    self._run.input_kept(is_kept)
            case gm.WakeGhost():
                self._wake()
            case gm.RestoreTerminal():
                self._restore_terminal()
            case gm.CancelLaunch():
                if self._launching is not None:
                    self._launching.cancel()
            case gm.Close():
                self._closing.set()

    def _call(self, call: gm.Effect) -> None:
        """Queue a call on the run. A signal that is already pending is not queued again, as in the kernel; STOP and CONT keep their order."""
        if self._run is None:
            return
        ordered = {signals.STOP, signals.CONT, signals.TSTP}
        if isinstance(call, gm.SignalProgram) and call.signal not in ordered and call in self._calls:
            return
        if self._calls and self._calls[-1] == call:
            return
        if isinstance(call, gm.ResizeProgram | gm.ReniceProgram):
            self._calls = deque(other for other in self._calls if type(other) is not type(call))
        self._calls.append(call)
        if self._calling is None:
            self._calling = self._child(self._make_calls(self._run))

    # -- the ghost's socket ----------------------------------------------------------------------------------------------

    def _on_readable(self) -> None:
        """Take one message: there is mostly one, and the loop comes again at once if there are more."""
        try:
            message, fds = self._receive()
        except BlockingIOError:
            return
        if not message:
            asyncio.get_running_loop().remove_reader(self._socket.fileno())
            self._on(gm.GhostGone())
            self._greeted.set()
            self._lends_nothing.set()
            self._closing.set()
            self._gone.set()
            return
        value: wire.FromGhost | None
        try:
            value = wire.decode(message)
        except wire.BadMessage as error:
            log.warning("%s", error)
            value = None
        if value is not None and not self._greeted.is_set():
            self._on_first(value, fds)
            return
        for fd in fds:  # none is due any more
            os.close(fd)
        if value is None:
            self._greeted.set()  # who begins with nonsense gets no second try
            return
        if isinstance(value, wire.TerminalSettings):
            self._settings = value
        elif isinstance(value, wire.LoanOver):
            self._lends_nothing.set()
        self._on(value)

    def _tell(self, message: bytes, end: Owned | None = None) -> None:
        self._outbox.append((message, end))
        if self._all_told.is_set():
            self._flush()

    def _flush(self) -> None:
        while self._outbox:
            message, end = self._outbox[0]
            try:
                self._socket.send(message, () if end is None else [end.fd])
                if end is not None and self._socket.is_stream:
                    self._sent_ends.append(end)  # macOS may collect a socket whose only reference is on its way
            except BlockingIOError:
                if self._all_told.is_set():
                    self._all_told.clear()
                    asyncio.get_running_loop().add_writer(self._socket.fileno(), self._flush)
                return
            except OSError:
                pass  # the ghost is gone; its end of file follows and decides
            self._outbox.popleft()
        if not self._all_told.is_set():
            self._all_told.set()
            asyncio.get_running_loop().remove_writer(self._socket.fileno())

    # -- the ghost's process and terminal --------------------------------------------------------------------------------

    def standing_for(self) -> tuple[str, int] | None:
        """Return the token of its run and its process, if it has both."""
        return (self._run.token, self._pid) if self._run is not None and self._run.token and self._pid > 0 else None

    def look(self) -> None:
        """Read the ghost's state and niceness from the kernel and tell the machine."""
        if self._stat_fd < 0:
            return
        try:
            fields = os.pread(self._stat_fd, 1024, 0).rpartition(b") ")[2].split()
        except ProcessLookupError:
            return  # the socket's end is on its way
        if not fields:
            return
        self._on(gm.Watched(fields[0] == b"T"))
        if self._machine.state is gm.State.RUNNING:
            nice = int(fields[16])
            if nice != (self._hello.nice if self._nice is None else self._nice):
                self._on(gm.Reniced(nice))
            self._nice = nice

    def _wake(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            if self._pidfd >= 0:
                portable.pidfd_send_signal(self._pidfd, signal.SIGCONT)
            elif not platform.HAS_LINUX_CALLS and self._pid > 0 and not self._gone.is_set():
                os.kill(self._pid, signal.SIGCONT)

    def _restore_terminal(self) -> None:
        """Put back the settings if they are still exactly those the ghost made; a shell that was quicker keeps its own."""
        before, raw = self._settings.before, self._settings.raw
        if self._terminal_fd < 0 or not raw:
            return
        # Were it our own controlling terminal (an agent started by hand), the call would stop us with SIGTTOU.
        old = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        try:
            if terminal_settings.read(self._terminal_fd, len(raw)) == raw:
                terminal_settings.write(self._terminal_fd, before)
        except OSError as error:
            log.debug("terminal of ghost %d is gone: %s", self._pid, error)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, old)
