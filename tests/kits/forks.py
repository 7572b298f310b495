"""Starts the servers and mounts of an `FsGrid` from a process that has imported them already. The imports are most of a start.

The fork server is their parent, and reaps one only when the test asks for its exit code, as `subprocess.Popen` does.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import IO, Any

MODULES = ("xtreemos.xtreemfs.mrc", "xtreemos.xtreemfs.osd", "xtreemos.xtreemfs.client")
MESSAGE_BYTES = 1 << 16
POLL_S = 0.005


def _settings(env: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in env.items() if name != "PYTEST_CURRENT_TEST"}


class ForkServer:
    """The test's end of a fork server, which starts at its first use."""

    def __init__(self) -> None:
        self._env = _settings(os.environ)
        self._lock = threading.Lock()
        self._socket, self._theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._process: subprocess.Popen[bytes] | None = None

    def can_start(self, python: str, module: str) -> bool:
        """Tell whether a fork equals a new process. A test that has changed the environment needs a new one."""
        return python == sys.executable and module in MODULES and _settings(os.environ) == self._env

    def start(self, words: Sequence[str], stderr: IO[bytes]) -> Forked:
        """Run a module with its arguments in a session of its own."""
        reading, writing = os.pipe()
        try:
            pid = self.ask(list(words), writing, stderr.fileno())
        finally:
            os.close(writing)
        return Forked(self, pid, os.fdopen(reading, "rb"))

    def ask(self, request: list[str] | int, *descriptors: int) -> Any:
        """Send the words of a process to get its id, or an id to get its exit code or None."""
        with self._lock:
            if self._process is None:
                with self._theirs:
                    words = [sys.executable, "-P", __file__]
                    self._process = subprocess.Popen(words, stdin=self._theirs.fileno(), cwd="/", start_new_session=True)
            serial = time.monotonic_ns()
            socket.send_fds(self._socket, [json.dumps([serial, request]).encode()], descriptors)
            while (answer := json.loads(self._socket.recv(MESSAGE_BYTES)))[0] != serial:
                pass  # a test's timeout has interrupted an earlier request
            return answer[1]

    def close(self) -> None:
        """End the server. Its children go on."""
        self._theirs.close()
        self._socket.close()
        if self._process is not None:
            self._process.wait()


class Forked:
    """The part of `subprocess.Popen` that `instruments.fsgrid` uses."""

    def __init__(self, server: ForkServer, pid: int, stdout: IO[bytes]) -> None:
        self._server, self.pid, self.stdout = server, pid, stdout
        self._code: int | None = None

    def poll(self) -> int | None:
        if self._code is None:
            self._code = self._server.ask(self.pid)
        return self._code

    def wait(self, timeout: float) -> int:
        end_s = time.monotonic() + timeout
        while (code := self.poll()) is None:
            if time.monotonic() > end_s:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(POLL_S)
        return code


def _become(main: Callable[[list[str]], int], arguments: list[str], stdout: int, stderr: int) -> None:
    os.setsid()
    for number, descriptor in enumerate((os.open(os.devnull, os.O_RDWR), stdout, stderr)):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.exit(main(arguments))


def _serve() -> None:
    mains = {module: importlib.import_module(f"{module}.__main__").main for module in MODULES}
    gc.freeze()  # a child's collection would copy every page
    codes: dict[int, int] = {}
    with socket.socket(fileno=os.dup(0)) as requests:
        while (received := socket.recv_fds(requests, MESSAGE_BYTES, 2))[0]:
            (serial, request), descriptors = json.loads(received[0]), received[1]
            if isinstance(request, int):
                if request not in codes and (ended := os.waitpid(request, os.WNOHANG))[0]:
                    codes[request] = os.waitstatus_to_exitcode(ended[1])
                answer = codes.get(request)
            elif answer := os.fork():
                codes.pop(answer, None)
            else:
                requests.close()
                _become(mains[request[0]], request[1:], *descriptors)
            for descriptor in descriptors:
                os.close(descriptor)
            requests.send(json.dumps([serial, answer]).encode())


if __name__ == "__main__":
    _serve()
