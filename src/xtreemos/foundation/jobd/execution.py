"""jobd's `exec` call: runs one short program in a job's sandbox, with the job's user, filters and control groups.

The programs of one job run one after the other, also if their caller has gone. So the answer to a later call shows the effect of every
earlier one. A program starts only while its job runs, and its timeout counts only that time, because a frozen job freezes the program too.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable
from pathlib import Path

import msgspec

from xtreemos.errors import XosError
from xtreemos.foundation.ipc.frames import Frame, Kind
from xtreemos.foundation.jobd.connection import Connection
from xtreemos.foundation.jobd.container import Runtime
from xtreemos.foundation.jobd.job import Job
from xtreemos.foundation.jobd.loop import Loop
from xtreemos.foundation.jobd.model import EXEC_PID_NAME, NoSuchJob, StartFailed, State
from xtreemos.foundation.linux.cgroups import Cgroups

LOOK_S = 0.02
TICK_S = 1.0
OUTPUT_BYTES_MAX = 4096


class Wanted(msgspec.Struct, frozen=True):
    """The parameters of the call. The program gets `env` in place of the job's variables."""

    job: str
    argv: list[str]
    env: list[str]
    timeout_s: float


class Execution:
    """The channel of one such call. Its result is `{code, output}`; the code is None after the timeout."""

    def __init__(
        self, loop: Loop, runtime: Runtime, cgroups: Cgroups, *, job: Job, wanted: Wanted, line: tuple[Connection, int]
    ) -> None:
        self._loop = loop
        self._runtime = runtime
        self._cgroups = cgroups
        self._job = job
        self._wanted = wanted
        self._connection, self._channel = line
        self._left_s = wanted.timeout_s
        self._pid_file = job.folder / EXEC_PID_NAME
        self._is_wanted = True
        self._is_over = False

    def begin(self, running: set[str]) -> None:
        """Start the program when it is its turn. `running` names the jobs in which a program runs."""
        self._connection.channels[self._channel] = self
        self._await_turn(running)

    def _is_job_running(self) -> bool:
        return self._job.machine.state is State.RUNNING and not self._cgroups.is_to_freeze(self._job.group)

    def _await_turn(self, running: set[str]) -> None:
        name = self._wanted.job
        if not self._is_wanted:
            return
        if self._job.ended:
            self._connection.send_error(self._channel, NoSuchJob(f"job {name} has ended"))
        elif name in running or not self._is_job_running():
            self._loop.call_later(LOOK_S if self._is_job_running() else TICK_S / 4, lambda: self._await_turn(running))
        else:
            running.add(name)
            self._start(lambda: running.discard(name))

    def _start(self, done: Callable[[], None]) -> None:
        output, writer = os.pipe2(os.O_CLOEXEC)
        nothing, closed = os.pipe2(os.O_CLOEXEC)  # crun changes the owner of its streams, so it must not get /dev/null
        try:
            argv = self._runtime.exec_argv(self._job.request, self._write_process(), self._pid_file, self._job.group.join_folders)
            child = self._runtime.spawn(argv, [nothing, writer, writer])
        except (OSError, XosError) as error:
            os.close(output)
            done()
            self._connection.send_error(self._channel, StartFailed(f"no program can start in job {self._wanted.job}: {error}"))
            return
        finally:
            for fd in writer, nothing, closed:
                os.close(fd)
        self._loop.call_later(TICK_S, lambda: self._tick(child))
        self._loop.on_child(child, lambda status: self._on_ended(status, output, done))

    def _write_process(self) -> Path:
        """Describe the program by the bundle of a new job: the configuration of a restored one has a capability."""
        process = msgspec.json.decode(Path(self._job.request.bundle, "config.json").read_bytes())["process"]
        path = self._job.folder / "exec.json"
        path.write_bytes(msgspec.json.encode(process | {"args": self._wanted.argv, "env": self._wanted.env, "terminal": False}))
        return path

    def _tick(self, child: int) -> None:
        if self._is_over:
            return
        if not self._job.ended and self._is_job_running():
            self._left_s -= TICK_S
        if self._left_s > 0:
            self._loop.call_later(TICK_S, lambda: self._tick(child))
            return
        with contextlib.suppress(ProcessLookupError):  # the program has just ended
            if (pid := self._job.executed()) in self._cgroups.pids(self._job.group):
                os.kill(pid, signal.SIGKILL)
        os.kill(child, signal.SIGKILL)

    def _on_ended(self, status: int, output: int, done: Callable[[], None]) -> None:
        self._is_over = True
        self._pid_file.unlink(missing_ok=True)
        done()
        os.set_blocking(output, False)
        with open(output, "rb", buffering=0) as pipe:
            text = (pipe.read(OUTPUT_BYTES_MAX) or b"").decode(errors="replace")
        if self._is_wanted:
            code = os.waitstatus_to_exitcode(status) if self._left_s > 0 else None
            self._connection.send(Kind.RESULT, self._channel, {"code": code, "output": text})

    def on_frame(self, frame: Frame) -> None:
        """The caller has nothing to send."""

    def on_writable(self) -> None:
        """Nothing is streamed."""

    def on_gone(self) -> None:
        """The caller has gone. A program that has started runs to its end."""
        self._is_wanted = False
