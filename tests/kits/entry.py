"""Runs `xos lab exec` without starting Python for each command, which costs more than most commands of a test.

Each process of pytest keeps one fork server for each checkout. The server has imported that checkout's `xtreemos.lab.enter`, and forks
for each request. It holds no state of a lab, so it outlives power cuts and labs. It ends when its socket closes.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import functools
import json
import os
import select
import selectors
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence

READ_BYTES = 1 << 16
PIDFD_OPEN = 434  # conda-forge's `os` lacks it, and the server may have a release without `foundation.portable`


def run(
    words: Sequence[str], *, env: Mapping[str, str], stdin: bytes | int = b"", timeout_s: float
) -> subprocess.CompletedProcess[bytes]:
    """Do what `subprocess.run` with `capture_output` does for the words of `Grid.inside`. `stdin` is data or a descriptor."""
    python, _, _, *arguments = words
    with contextlib.ExitStack() as ours:
        with contextlib.ExitStack() as theirs:
            (source, feed), *outputs = (os.pipe() for _ in range(4))  # the outputs are stdout, stderr and the exit code
            writer = ours.enter_context(open(feed, "wb", buffering=0))
            theirs.callback(os.close, source)
            for reading, writing in outputs:
                ours.callback(os.close, reading)
                theirs.callback(os.close, writing)
            request = theirs.enter_context(tempfile.TemporaryFile("w+"))
            json.dump([arguments, dict(env)], request)
            request.seek(0)
            if stdin == subprocess.DEVNULL:
                stdin = theirs.enter_context(open(os.devnull, "r+b")).fileno()
            descriptors = [stdin if isinstance(stdin, int) else source, *(writing for _, writing in outputs), request.fileno()]
            socket.send_fds(_server(python, env["PYTHONPATH"]), [b"."], descriptors)
        received = {reading: bytearray() for reading, _ in outputs}
        has_ended = _communicate(writer, b"" if isinstance(stdin, int) else stdin, received, time.monotonic() + timeout_s)
    stdout, stderr, code = map(bytes, received.values())
    if not has_ended:
        raise subprocess.TimeoutExpired(words, timeout_s, stdout, stderr)
    return subprocess.CompletedProcess(words, int(code), stdout, stderr)


def _communicate(writer, data: bytes, received: dict[int, bytearray], deadline: float) -> bool:
    """Write `data` and read each pipe to its end. Return False if the deadline comes first."""
    unsent = memoryview(data)
    os.set_blocking(writer.fileno(), False)
    with selectors.PollSelector() as pipes:
        pipes.register(writer, selectors.EVENT_WRITE)
        for descriptor in received:
            pipes.register(descriptor, selectors.EVENT_READ)
        while pipes.get_map() and (left_s := deadline - time.monotonic()) > 0:
            for key, _ in pipes.select(left_s):
                if key.fileobj is writer:
                    try:
                        unsent = unsent[writer.write(unsent) or 0 :]
                    except BrokenPipeError:  # the command does not read all its input
                        unsent = unsent[:0]
                    if not unsent:
                        pipes.unregister(writer)
                        writer.close()
                elif chunk := os.read(key.fd, READ_BYTES):
                    received[key.fd] += chunk
                else:
                    pipes.unregister(key.fd)
        return not pipes.get_map()


@functools.cache
def _server(python: str, modules: str) -> socket.socket:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        process = subprocess.Popen([python, "-P", __file__], stdin=theirs.fileno(), env={"PYTHONPATH": modules}, cwd="/")
    atexit.register(process.wait)
    atexit.register(ours.shutdown, socket.SHUT_RDWR)
    return ours


def _serve() -> None:
    from xtreemos.lab import enter

    signal.signal(signal.SIGINT, lambda *_: None)  # fixtures still run commands after Ctrl-C
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    requests = socket.socket(fileno=os.dup(0))
    while descriptors := socket.recv_fds(requests, 1, 5)[1]:
        if os.fork() == 0:
            requests.close()
            _supervise(enter.main, *descriptors)
            os._exit(0)
        for descriptor in descriptors:
            os.close(descriptor)


def _supervise(enter, stdin: int, stdout: int, stderr: int, result: int, request: int) -> None:
    """Call `enter` in a child and report its exit code. Kill the child if the caller gives up first."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number, descriptor in enumerate((stdin, stdout, stderr)):
        os.dup2(descriptor, number)
        os.close(descriptor)
    with open(request) as file:
        arguments, env = json.load(file)
    os.environ.clear()
    os.environ.update(env)
    if (pid := os.fork()) == 0:
        os.close(result)
        enter(arguments)
    ended = ctypes.CDLL(None).syscall(PIDFD_OPEN, pid, 0)
    if result in select.select([ended, result], [], [])[0]:  # a pipe without a reader counts as readable
        os.kill(pid, signal.SIGKILL)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with contextlib.suppress(BrokenPipeError):
        os.write(result, b"%d" % code)


if __name__ == "__main__":
    _serve()
