"""The process that Jupyter takes for the kernel. It listens on the ports that Jupyter chose, and runs `far.py` as a job that has the kernel.

    python -m xtreemos.adapters.jupyter.near CONNECTION-FILE [OPTIONS OF xos run] -- KERNEL'S COMMAND

It needs nothing of Jupyter, so that every program that starts kernels can start it. A signal to it is one to the kernel. It ends when the kernel does, with
its exit code, and when Jupyter is gone. If its standard input is a socket, a line of JSON there tells when the kernel answers, or why there is none.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import selectors
import signal
import socket
import stat
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from xtreemos.adapters.jupyter import far, machine, pump
from xtreemos.errors import TryLater, UsageError, XosError
from xtreemos.foundation import platform, portable, signals
from xtreemos.foundation.exits import exit_descriptor
from xtreemos.foundation.tools import ToolMissing, xos_path

START_S: Final = 120.0
"""A kernel that does not answer by then is given up: Jupyter's window shows nothing as long as it waits."""
PROGRAMS_MAX: Final = 500
"""Connections at a time; each window of Jupyter has five."""
LAST_WORDS_BYTES: Final = 2000
LAST_BYTES_S: Final = 1.0
FORWARDED: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP)
SECRET: Final = ("JUPYTERHUB_", "JUPYTER_TOKEN", "JPY_API_TOKEN")
"""Beginnings of variables by which a notebook's server is known. A kernel on a machine of somebody else has no use for them."""

_BOOT: Final = (
    "'Jupyter kernel';import json,os,sys,types\n"
    "t=b''\n"
    "while len(t)<{size}:t+=os.read(0,{size}-len(t)) or sys.exit(1)\n"
    "for n,s in json.loads(t):m=sys.modules[n]=types.ModuleType(n);exec(compile(s,n,'exec'),m.__dict__)\n"
    "m.main()"
)


class NoKernel(TryLater):
    """The kernel did not start; the text says on which machine, and why. Nothing runs."""

    code = "no-kernel"


class Near:
    """The kernel, as Jupyter sees it."""

    def __init__(self, file: str, options: Sequence[str], command: Sequence[str], tell: socket.socket | None) -> None:
        """Start the job.

        Raises:
            UsageError: `file` is no connection file. ToolMissing: there is no `xos` here. OSError: a port is taken.
        """
        connection = _connection(file)
        xos = xos_path()
        if xos is None:
            raise ToolMissing("there is no command xos here", "put it on your PATH")
        listeners = [_listen(connection, connection[name]) for name in far.PORTS]
        code = json.dumps(
            [
                (module.__name__, Path(str(module.__file__)).read_text(encoding="utf-8"))
                for module in (platform, portable, machine, pump, far)
            ]
        ).encode()
        self._job = subprocess.Popen(
            [xos, "run", *options, "--", "python3", "-c", _BOOT.format(size=len(code))],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0, env=_environment(),
            start_new_session=True,  # signals to us go to the kernel by the line, and only there
        )  # fmt: skip
        assert self._job.stdin is not None
        assert self._job.stdout is not None
        assert self._job.stderr is not None
        self._errors = self._job.stderr.fileno()
        self._line = pump.Pump(self._job.stdout.fileno(), self._job.stdin.fileno(), self._hear)
        self._line.mux.begin_with(code)
        self._line.mux.tell(command=[*command], file=file, connection=connection)
        self._line.watch(self._errors, selectors.EVENT_READ, self._hear_errors)
        self._listeners = listeners
        self._tell = tell
        self._node = ""
        self._words = b""
        self._ready = False
        self._is_wanted = True

    def run(self) -> int:
        """Serve until the kernel has ended or Jupyter is gone; return the kernel's exit code.

        Raises:
            NoKernel: it did not start.
        """
        self._watch_signals()
        self._watch_parent()
        end_s = time.monotonic() + START_S
        while self._is_wanted and not self._line.over:
            self._line.turn(None if self._ready else max(0.0, end_s - time.monotonic()))
            if not self._ready and time.monotonic() >= end_s:
                raise NoKernel(self._why(f"no answer within {START_S:.0f} s"))
        end_s = time.monotonic() + LAST_BYTES_S
        while self._is_wanted and any(one.waiting for one in self._line.programs.values()) and time.monotonic() < end_s:
            self._line.turn(end_s - time.monotonic())
        if not self._is_wanted:
            return 1  # the job ends when it has no input any more
        while data := os.read(self._errors, machine.FRAME_BYTES_MAX):
            self._note(data)
        code = self._job.wait()
        if not self._ready:
            raise NoKernel(self._why(f"it ended with exit code {code}"))
        return code if code >= 0 else 128 - code

    def _hear(self, event: machine.Event) -> None:
        """Take what the other end says."""
        kind, _, said = event
        if kind != machine.TELL or not isinstance(said, dict):
            raise ValueError("the job wants a connection")
        self._node = str(said.get("node", self._node))
        if said.get("ready") and not self._ready:
            self._ready = True
            for port, listener in enumerate(self._listeners):
                self._line.watch(listener, selectors.EVENT_READ, functools.partial(self._accept, port, listener))
            self.tell(node=self._node)

    def _accept(self, port: int, listener: socket.socket, _events: int) -> None:
        program, _ = listener.accept()
        if len(self._line.programs) >= PROGRAMS_MAX:
            program.close()
        else:
            self._line.add(program, self._line.mux.open(port))

    def _hear_errors(self, _events: int) -> None:
        data = os.read(self._errors, machine.FRAME_BYTES_MAX)
        if data:
            self._note(data)
        else:
            self._line.watch(self._errors, 0, self._hear_errors)

    def _note(self, data: bytes) -> None:
        """Pass on what the kernel and `xos run` write: Jupyter has it in its log."""
        self._words = b"" if self._ready else (self._words + data)[-LAST_WORDS_BYTES:]
        with contextlib.suppress(OSError):  # nobody reads it
            os.write(2, data)

    def _why(self, otherwise: str) -> str:
        last = self._words.decode(errors="replace").strip().rpartition("\n")[2].removeprefix("xos: ") or otherwise
        hint = "; install it in a venv in your home" if "No module named" in last else ""
        return f"no kernel{self._node and ' on ' + self._node}: {last}{hint}"

    def tell(self, **said: str) -> None:
        """Say it to who started us, if he wants to know."""
        if self._tell is not None:
            with contextlib.suppress(OSError):  # he did not wait
                self._tell.sendall(json.dumps(said).encode() + b"\n")
            self._tell.close()
            self._tell = None

    def _watch_signals(self) -> None:
        rung, bell = socket.socketpair()
        bell.setblocking(False)
        signal.set_wakeup_fd(bell.detach())
        for number in FORWARDED:
            signal.signal(number, lambda *_: None)

        def hear(_events: int) -> None:
            for number in rung.recv(64):
                if self._ready:
                    self._line.mux.tell(signal=signals.FROM_LOCAL[number])
                elif number != signal.SIGINT:
                    self._is_wanted = False

        self._line.watch(rung, selectors.EVENT_READ, hear)

    def _watch_parent(self) -> None:
        """End with the program that wants the kernel. It names itself in the environment; for who wants it to go on, it does not."""
        parent = os.environ.get("JPY_PARENT_PID", "")
        if not parent.isdecimal() or int(parent) <= 1:
            return
        try:
            end = exit_descriptor(int(parent))
        except ProcessLookupError:
            self._is_wanted = False
            return

        def ended(_events: int) -> None:
            self._is_wanted = False

        self._line.watch(end, selectors.EVENT_READ, ended)


def _connection(file: str) -> dict[str, Any]:
    try:
        found = json.loads(Path(file).read_text(encoding="utf-8"))
        assert all(isinstance(found[name], int) for name in far.PORTS)
        assert isinstance(found["ip"], str)
    except (OSError, ValueError, LookupError, TypeError, AssertionError) as error:
        raise UsageError(f"{file} is no connection file of Jupyter") from error
    return dict(found)


def _listen(connection: dict[str, Any], port: int) -> socket.socket:
    """Listen where Jupyter will connect to: as ZeroMQ does, on a port of this machine or on a Unix socket."""
    if connection.get("transport") != "ipc":
        return socket.create_server((connection["ip"], port))
    path = f"{connection['ip']}-{port}"
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)  # of the kernel before this one
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    os.chmod(path, 0o600)
    listener.listen()
    return listener


def _environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith(SECRET)}


def main() -> int:
    """Entry point of the process."""
    words = sys.argv[1:]
    tell = socket.socket(fileno=os.dup(0)) if stat.S_ISSOCK(os.fstat(0).st_mode) else None
    near = None
    try:
        if "--" not in words[1:-1]:
            raise UsageError("what to run is missing", "write: CONNECTION-FILE [OPTIONS OF xos run] -- COMMAND")
        at = words.index("--", 1)
        near = Near(words[0], words[1:at], words[at + 1 :], tell)
        return near.run()
    except (XosError, OSError, ValueError) as error:  # the last one: what the job says makes no sense
        line = error.line() if isinstance(error, XosError) else f"no kernel: {error}"
        print(f"xos: {line}", file=sys.stderr)
        if tell is not None and tell.fileno() >= 0:
            tell.sendall(json.dumps({"error": line}).encode() + b"\n")
        return error.exit_code if isinstance(error, XosError) else 1


if __name__ == "__main__":
    sys.exit(main())
