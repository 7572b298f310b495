"""Runs the tasks of one step of `srun` inside a job: processes, files, signals and time limits. `steps.py` has the decisions.

Every task is a child process: the program itself, or the remote shell to another part of a parallel job. This process opens the
files of all tasks. Steps find each other in the job's folder, where `steps/PID` lists the CPUs and GPUs of each living step; the timer of
`sbatch --signal` reads the same names.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import queue
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Final, NoReturn

from xtreemos.adapters.batch import steps
from xtreemos.adapters.batch.steps import Allocation, Claim, Step, Task
from xtreemos.errors import EXIT_OUTPUT, UsageError
from xtreemos.foundation.signals import STEP_PIDS, SUPERVISOR
from xtreemos.foundation.stdout import confirm

LOOK_S: Final = 0.2
GRACE_S: Final = 5.0
PIECE_BYTES: Final = 65536
FORWARDED: Final = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGURG, signal.SIGXCPU)  # fmt: skip
_REMOTE: Final = """\
import json, os, signal, sys
size, data = int(sys.argv[1]), b""
while len(data) < size:
    data += os.read(0, size - len(data)) or sys.exit(1)
argv, env, cwd, pid_file, seen = json.loads(data)
env.update((name, os.environ[name]) for name in ("XOS_JOB", "XOS_NODE", "XOS_PART", "XOS_GPUS") if name in os.environ)
cards = "CUDA_VISIBLE_DEVICES"
if seen is not None and cards in os.environ:  # this host may have other names for the job's cards
    env[cards] = env["SLURM_STEP_GPUS"] = ",".join(os.environ[cards].split(",")[at] for at in seen)
elif "GPU-" in env.get(cards, "GPU-"):  # UUIDs mean cards of the host of srun
    env.pop(cards, None)
    env.update({cards: os.environ[cards]} if cards in os.environ else {})
with open(pid_file, "w") as file:
    file.write(str(os.getpid()))
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
try:
    os.chdir(cwd)
    os.execvpe(argv[0], argv, env)
except OSError as error:
    print("srun: error:", cwd if error.filename == cwd else argv[0] + ":", error.strerror, file=sys.stderr)
    sys.exit(127 if error.errno == 2 else 126)
"""
"""Becomes a task in another part. The task's description precedes its input, which keeps variables out of command lines."""


def _told_by_node(suffix: str, default: str) -> list[int]:
    try:
        text = Path(steps.PAUSED_FOLDER, (os.environ.get("XOS_JOB") or "-") + suffix).read_text()
    except FileNotFoundError:
        text = default
    return [int(word) for word in text.split()]


def paused_s() -> int:
    """Return for how long the clock of this job has stopped."""
    return _told_by_node("", "0")[0] - _told_by_node(".limit", "0 0")[0]


def changed_limit_s() -> int:
    """Return the time limit of this job if it was changed after the submission; otherwise 0."""
    return _told_by_node(".limit", "0 0")[1]


def _job_clock_s() -> float:
    return time.monotonic() - paused_s()


def claim(folder: Path, step: Step, job: Allocation, *, is_quiet: bool) -> tuple[int, list[Claim]]:
    """Wait until the step may start, and register it under this process's id. Return the step's number and its claims."""
    (folder / "steps").mkdir(parents=True, exist_ok=True)
    tells = step.gpus is not None and step.gpus.waits and not is_quiet
    while True:
        with (folder / "step-count").open("a", encoding="ascii") as counter:
            fcntl.flock(counter, fcntl.LOCK_EX)
            if (claims := steps.place(step, job, others := _claimed(folder, len(job.hosts)))) is not None:
                if steps.shares_cards(step, claims, others) and not is_quiet and "SLURM_STEP_ID" not in os.environ:
                    print("srun: the step shares a GPU with another step; with --exact it would wait", file=sys.stderr, flush=True)
                (folder / "steps" / str(os.getpid())).write_text(json.dumps(claims), encoding="ascii")
                counter.write(".")
                return os.fstat(counter.fileno()).st_size, claims
        if tells:
            print("srun: waiting for other steps of the job; --overlap shares their GPUs", file=sys.stderr, flush=True)
            tells = False
        time.sleep(LOOK_S)


def _claimed(folder: Path, host_count: int) -> list[Claim]:
    """Return what the living steps use, and forget the steps that have ended."""
    claims = []
    for entry in (folder / "steps").iterdir():
        try:
            is_alive = Path(f"/proc/{entry.name}/stat").read_bytes().rpartition(b") ")[2][:1] != b"Z"
        except (FileNotFoundError, ProcessLookupError):
            is_alive = False
        if not is_alive:
            entry.unlink()
            continue
        claims += [Claim(host % host_count, *rest) for host, *rest in json.loads(entry.read_text(encoding="ascii") or "[]")]
    return claims


class Launch:
    """One step that has its hosts. `commands` has the program of each task."""

    def __init__(
        self, step: Step, job: Allocation, tasks: Sequence[Task], commands: Sequence[list[str]], env: Mapping[str, str]
    ) -> None:
        self._step, self._job, self._tasks, self._commands = step, job, tasks, commands
        self._rsh = env.get("XOS_RSH", "")
        self._cwd = os.path.abspath(step.cwd)
        self._outputs: dict[str, int] = {}
        self._children: dict[int, subprocess.Popen[bytes]] = {}
        self._copiers: list[threading.Thread] = []
        self._failures: list[OSError] = []
        self._listeners: list[IO[bytes]] = []
        self._events: queue.SimpleQueue[tuple[int | None, int]] = queue.SimpleQueue()
        """(rank, exit code) of a task that has ended, or (None, signal) for a signal to forward, negated if it is from the node."""

    def run(self) -> int:
        """Run all tasks to their end, and return the largest exit code. Raises UsageError if a file or folder is missing."""
        step = self._step
        if not os.path.isdir(self._cwd):
            raise UsageError(f"there is no folder {self._cwd}")
        streams = [(self._input(task), self._output(task, 1), self._output(task, 2)) for task in self._tasks]
        if len(self._tasks) == 1 and self._tasks[0].host == self._job.here and not (step.label or step.wall_s):
            self._become(streams[0])
        signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED)
        threading.Thread(target=self._hear_signals, daemon=True).start()
        Path("/proc/self/comm").write_text(SUPERVISOR, encoding="ascii")
        for task, files in zip(self._tasks, streams, strict=True):
            self._start(task, *files)
        if self._listeners:
            threading.Thread(target=_copy_input, args=(os.dup(0), self._listeners), daemon=True).start()
        code = self._supervise()
        for copier in self._copiers:
            copier.join(GRACE_S if code else None)
        for target in {target for files in streams for target in files[1:]}:
            try:
                confirm(target)
            except OSError as error:
                self._failures.append(error)
        if not self._failures:
            return code
        print(f"srun: error: writing the output failed: {self._failures[0].strerror}", file=sys.stderr)
        return EXIT_OUTPUT if code in (0, 128 + signal.SIGPIPE) else code

    def _hear_signals(self) -> None:
        """A sender outside the job's PID namespace is the node, whose signals have no process id."""
        while True:
            heard = signal.sigwaitinfo(FORWARDED)
            self._events.put((None, heard.si_signo if heard.si_pid else -heard.si_signo))

    def _copy_lines(self, source: IO[bytes], target: int, label: bytes) -> None:
        """Copy a task's output with a label before each line. If that fails, the task gets SIGPIPE."""
        try:
            with source, open(source.fileno(), "rb", closefd=False) as lines, contextlib.suppress(BrokenPipeError):
                while line := lines.readline(PIECE_BYTES):
                    _write(target, label + line.removesuffix(b"\n") + b"\n")
        except OSError as error:
            self._failures.append(error)

    def _input(self, task: Task) -> int:
        """Return the descriptor that a task reads; 0 stands for a copy of our own input."""
        source = self._step.stdin
        if source.lower() == "all" or source == str(task.rank):
            return 0
        return self._open(os.devnull if source.isdigit() else task.file(source), os.O_RDONLY)

    def _output(self, task: Task, stream: int) -> int:
        pattern = (self._step.stderr if stream == 2 else "") or self._step.stdout
        if pattern.lower() in ("", "all", str(task.rank)):
            return stream
        name = os.devnull if pattern.isdigit() and int(pattern) < len(self._tasks) else task.file(pattern)
        if name not in self._outputs:
            self._outputs[name] = self._open(
                name, os.O_WRONLY | os.O_CREAT | os.O_APPEND | (0 if self._step.append else os.O_TRUNC)
            )
        return self._outputs[name]

    def _open(self, name: str, flags: int) -> int:
        path = os.path.join(self._cwd, name)
        try:
            if flags & os.O_CREAT:
                os.makedirs(os.path.dirname(path), exist_ok=True)
            return os.open(path, flags, 0o666)
        except OSError as error:
            raise UsageError(f"cannot open {name}: {error.strerror}") from error

    def _become(self, streams: Sequence[int]) -> NoReturn:
        """A single task on this host needs no supervisor."""
        for target, source in enumerate(streams):
            os.dup2(source, target)
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
        os.chdir(self._cwd)
        argv = self._commands[0]
        try:
            os.execvpe(argv[0], argv, self._tasks[0].env)  # noqa: S606  # the user's own program
        except (OSError, ValueError) as error:
            sys.exit(_not_started(argv[0], error))

    def _start(self, task: Task, stdin: int, stdout: int, stderr: int) -> None:
        argv, env, preface = self._commands[task.rank], task.env, b""
        if task.host != self._job.here:
            preface = json.dumps([argv, env, self._cwd, self._pid_file(task), task.cards]).encode()
            command = f"PATH=/usr/bin:$PATH exec python3 -I -S -c {shlex.quote(_REMOTE)} {len(preface)}"
            argv = [self._rsh, self._job.hosts[task.host], command]
        piped = subprocess.PIPE if self._step.label else None
        try:
            child = self._children[task.rank] = subprocess.Popen(
                argv,
                env=env,
                cwd=self._cwd,
                stdin=subprocess.PIPE if preface or stdin == 0 else stdin,
                stdout=piped or stdout,
                stderr=piped or stderr,
                bufsize=0,
                preexec_fn=_ignore_forwarded if preface else _obey_forwarded,  # noqa: PLW1509  # it takes no lock
            )
        except OSError as error:
            self._events.put((task.rank, _not_started(argv[0], error)))
            return
        if child.stdin is not None:
            with contextlib.suppress(BrokenPipeError):  # the remote shell has failed, and says why
                _write(child.stdin.fileno(), preface)
            if stdin == 0:
                self._listeners.append(child.stdin)
            else:
                threading.Thread(target=_copy_input, args=(stdin, [child.stdin]), daemon=True).start()
        label = f"{task.rank:{len(str(len(self._tasks) - 1))}}: ".encode()
        for source, target in ((child.stdout, stdout), (child.stderr, stderr)):
            if source is not None:
                self._copiers.append(threading.Thread(target=self._copy_lines, args=(source, target, label), daemon=True))
                self._copiers[-1].start()
        threading.Thread(target=lambda: self._events.put((task.rank, child.wait())), daemon=True).start()

    def _pid_file(self, task: Task) -> str:
        return f"/dev/shm/srun-{self._job.here}-{os.getpid()}-{task.rank}"  # noqa: S108  # each part has its own

    def _supervise(self) -> int:
        """Forward signals and apply the time limits until every task has ended."""
        step, left, worst = self._step, len(self._tasks), 0
        end_s = _job_clock_s() + step.wall_s if step.wall_s else None
        next_signal, why = signal.SIGTERM, "its time limit"
        while left:
            try:
                rank, value = self._events.get(timeout=None if end_s is None else max(0.0, end_s - _job_clock_s()))
            except queue.Empty:
                if end_s is not None and _job_clock_s() < end_s:
                    continue
                if next_signal == signal.SIGTERM:
                    print(f"srun: error: the step is cancelled because of {why}", file=sys.stderr)
                self._signal(next_signal)
                end_s, next_signal = _job_clock_s() + GRACE_S, signal.SIGKILL
                continue
            if rank is None:
                self._signal(abs(value), to_all=value > 0)
                continue
            left, code = left - 1, 128 - value if value < 0 else value
            worst = max(worst, code)
            self._children.pop(rank, None)
            if code:
                print(
                    f"srun: error: {self._job.hosts[self._tasks[rank].host]}: task {rank}: Exited with exit code {code}",
                    file=sys.stderr,
                )
            patience_s = 0.0 if code and step.kills_on_failure else step.straggle_s
            if patience_s is not None and next_signal == signal.SIGTERM and (end_s is None or _job_clock_s() + patience_s < end_s):
                end_s, why = _job_clock_s() + patience_s, f"the end of task {rank}"
        return worst

    def _signal(self, number: int, *, to_all: bool = True) -> None:
        """Signal all processes of the tasks. Without `to_all`, spare the descendants on this host, which the node signals itself."""
        pids: dict[int, list[str]] = {}
        for rank, child in self._children.items():
            if (
                task := self._tasks[rank]
            ).host != self._job.here:  # one that is still starting has no file, and gets the later SIGKILL
                pids.setdefault(task.host, []).append(f"$(cat {self._pid_file(task)})")
            elif not to_all:
                child.send_signal(number)
            elif child.returncode is None:
                pids.setdefault(task.host, []).append(str(child.pid))
        for host, words in pids.items():
            command = f"exec 2>/dev/null; {STEP_PIDS}; kill -{int(number)} $(for f in {' '.join(words)}; do _pids $f; done)"
            shell = ["/bin/sh", "-c"] if host == self._job.here else [self._rsh, "-n", self._job.hosts[host]]
            subprocess.run([*shell, command], check=False)


def _obey_forwarded() -> None:
    """A task must not inherit the mask of its supervisor, nor what a shell ignores for a background command."""
    for number in FORWARDED:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED)


def _ignore_forwarded() -> None:
    """A remote shell must survive signals to the whole job, or the end of its task would be lost."""
    for number in FORWARDED:
        signal.signal(number, signal.SIG_IGN)


def _not_started(program: str, error: Exception) -> int:
    print(f"srun: error: {program}: {getattr(error, 'strerror', error)}", file=sys.stderr)
    return 127 if isinstance(error, FileNotFoundError) else 126


def _write(target: int, data: bytes) -> None:
    while data:
        data = data[os.write(target, data) :]


def _copy_input(source: int, targets: list[IO[bytes]]) -> None:
    """Give every target a copy of the input, until the input ends or no target reads any more."""
    while targets and (data := os.read(source, PIECE_BYTES)):
        for target in list(targets):
            try:
                _write(target.fileno(), data)
            except BrokenPipeError:
                targets.remove(target)
    for target in targets:
        target.close()
