"""The far end's main loop. It runs in a job with the node's own Python, 3.10 or later, and only the standard library.

A module adds operations by a table `OPERATIONS: dict[str, Operation]`. An operation is called as `function(data, **args)`. It
returns a `Frame` or None, or is a generator of `Frame`s, the parts of a long answer. OSError and XosError fail only that request.
"""

from __future__ import annotations

import errno
import importlib
import json
import os
import signal
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

from xtreemos.errors import XosError
from xtreemos.transfer import wire
from xtreemos.transfer.wire import Frame

Operation = Callable[..., Any]
HOME_VARIABLE: Final = "XOS_HOME_VOLUME"
READ_BYTES: Final = 1 << 18
PR_SET_DUMPABLE: Final = 4


def on_this_node(path: str) -> str:
    """Return where a far end finds a grid path. In a personal grid, its working folder stands for the volume in HOME_VARIABLE."""
    volume = os.environ.get(HOME_VARIABLE)
    return os.getcwd() + path[len(volume) :] if volume and f"{path}/".startswith(f"{volume}/") else path


def _hello(_data: bytes) -> Frame:
    return Frame({"home": os.getcwd(), "node": os.environ.get("XOS_NODE", "")})


def answers(operation: Operation, args: dict[str, Any], data: bytes) -> Iterator[bytes]:
    """Carry out one request, and yield the frames of its answer."""
    try:
        result = operation(data, **args)
        if isinstance(result, Frame):
            yield wire.encode({"done": result.head}, result.data)
            return
        for part in result or ():
            yield wire.encode({"part": part.head}, part.data)
        yield wire.encode({"done": {}})
    except OSError as error:
        text = f"{error.filename}: {error.strerror}" if error.filename else error.strerror or str(error)
        yield wire.encode({"error": {"text": text, "errno": errno.errorcode.get(error.errno or 0, "")}})
    except XosError as error:
        yield wire.encode({"error": {"text": error.line()}})


def _read(count: int, idle_s: int) -> bytes:
    """Read exactly so much, or end the process: at the end of the input, or after `idle_s` without any."""
    pieces = []
    while count:
        signal.alarm(idle_s)
        pieces.append(sys.stdin.buffer.read(min(count, READ_BYTES)))
        if not pieces[-1]:
            sys.exit(0)
        count -= len(pieces[-1])
    signal.alarm(0)
    return b"".join(pieces)


def main_sealed() -> None:
    """Serve the modules that the client has announced (see `sealed`), and discard the source that it sends."""
    import ctypes

    from xtreemos.names import ENV_FAR_END  # a far end that runs the client's source may lack this module

    if ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 0, 0, 0, 0):  # else a write to /proc/self/mem could replace the program
        sys.exit("the job that copies files cannot protect its memory")
    _digest, idle_s, *modules = os.environ[ENV_FAR_END].split()
    signal.alarm(int(idle_s))
    sys.stdin.buffer.readline()
    main(modules, int(idle_s))


def main(modules: list[str], idle_s: int) -> None:
    """Answer requests. The far end of a sleeping laptop ends by itself, and so frees its job slot."""
    operations: dict[str, Operation] = {"hello": _hello}
    for name in modules:
        operations.update(getattr(importlib.import_module(name), "OPERATIONS", {}))
    signal.signal(signal.SIGALRM, lambda *_: os._exit(0))
    while True:
        head_bytes, data_bytes = wire.lengths(_read(wire.LENGTHS.size, idle_s))
        head = json.loads(_read(head_bytes, idle_s))
        for frame in answers(operations[head["op"]], head["args"], _read(data_bytes, idle_s)):
            signal.alarm(idle_s)
            sys.stdout.buffer.write(frame)
            sys.stdout.buffer.flush()
            signal.alarm(0)
