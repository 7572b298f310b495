"""What runs in the job: starts the kernel, and connects the line to its ports. It is sent there, and needs nothing but the node's Python.

The line is this process's standard input and output; the kernel's own output goes to standard error. When the line ends, so does the kernel, and the other
way round. `xos kill -2 JOB` interrupts it, as Jupyter does.
"""

from __future__ import annotations

import json
import os
import selectors
import signal
import socket
import subprocess
import sys
import tempfile
import time
from typing import Any

from xtreemos.adapters.jupyter.machine import OPEN, Event
from xtreemos.adapters.jupyter.pump import Pump
from xtreemos.foundation.portable import pidfd_open

PORTS = ("shell_port", "iopub_port", "stdin_port", "control_port", "hb_port")
"""Of a connection file. The line calls them by their place here."""
AGAIN_S = 0.03
"""A kernel that begins tells nobody when its ports answer."""
LAST_BYTES_S = 1.0
"""What a kernel has said reaches Jupyter if it takes no longer."""


class Far:
    """The kernel, as it is seen from its job."""

    def __init__(self) -> None:
        self._line = Pump(0, os.dup(1), self._hear)
        os.dup2(2, 1)
        self._kernel: subprocess.Popen[bytes] | None = None
        self._code = 0
        """Of a kernel that could not be started."""
        self._file = ""
        self._ports: list[int] = []
        self._silent: list[int] = []
        """Ports that do not answer yet."""

    def run(self) -> int:
        """Serve until the kernel or the line has ended; return the kernel's exit code."""
        signal.signal(signal.SIGINT, lambda number, _frame: self._signal(number))
        self._line.mux.tell(node=os.environ.get("XOS_NODE", ""))
        try:
            while not self._line.over and not self._code and (self._kernel is None or self._kernel.poll() is None):
                self._line.turn(AGAIN_S if self._silent else None)
                self._look()
            end_s = time.monotonic() + LAST_BYTES_S
            while (self._line.programs or self._line.mux.out) and not self._line.over and time.monotonic() < end_s:
                self._line.turn(AGAIN_S)
        finally:
            self._signal(signal.SIGKILL)
            if self._file:
                os.unlink(self._file)
        code = self._kernel.wait() if self._kernel else self._code
        return code if code >= 0 else 128 - code

    def _hear(self, event: Event) -> None:
        kind, channel, what = event
        if kind == OPEN:
            self._connect(channel, self._ports[what])
        elif "signal" in what:
            self._signal(what["signal"])
        else:
            self._start(**what)

    def _start(self, command: list[str], file: str, connection: dict[str, Any]) -> None:
        """Start the kernel; `file` in its command is the name of the connection file there."""
        held = [socket.create_server(("127.0.0.1", 0)) for _ in PORTS]
        self._ports = [one.getsockname()[1] for one in held]
        for one in held:
            one.close()
        self._silent = [*self._ports]
        descriptor, self._file = tempfile.mkstemp(".json", "kernel-")
        with open(descriptor, "w") as out:
            json.dump({**connection, "transport": "tcp", "ip": "127.0.0.1", **dict(zip(PORTS, self._ports))}, out)  # noqa: B905  # both are five
        words = [os.path.expanduser(word.replace(file, self._file)) for word in command]
        try:
            self._kernel = subprocess.Popen(
                words, stdin=subprocess.DEVNULL, start_new_session=True, env={**os.environ, "JPY_PARENT_PID": str(os.getpid())}
            )
        except OSError as error:
            print(f"{words[0]}: {error.strerror}", file=sys.stderr, flush=True)
            self._code, self._silent = 127, []
            return
        end = pidfd_open(self._kernel.pid)
        self._line.watch(end, selectors.EVENT_READ, lambda _events: self._line.watch(end, 0, lambda _events: None))

    def _look(self) -> None:
        """Find out whether the kernel's ports answer; tell when all do."""
        if not self._silent:
            return
        try:
            while self._silent:
                socket.create_connection(("127.0.0.1", self._silent[0])).close()
                del self._silent[0]
        except ConnectionRefusedError:
            return
        self._line.mux.tell(ready=True)

    def _connect(self, channel: int, port: int) -> None:
        try:
            self._line.add(socket.create_connection(("127.0.0.1", port)), channel)
        except OSError:  # the kernel is ending
            self._line.mux.close(channel)

    def _signal(self, number: int) -> None:
        """Send a signal to all processes of the kernel, as Jupyter does."""
        if self._kernel is not None and self._kernel.poll() is None:
            os.killpg(self._kernel.pid, number)


def main() -> None:
    """Be what Jupyter's side has started."""
    sys.exit(Far().run())
