"""The bridge's process: it keeps one program's objects under handles, and answers each request in a thread of its own.

Only the program that has started it can call it, through its standard streams, and it has no rights but those of that program.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import itertools
import math
import os
import signal
import threading
import traceback
from collections.abc import Callable, Sequence
from typing import Any, BinaryIO, Final, NoReturn

from xtreemos import saga
from xtreemos.adapters.bridge import wire
from xtreemos.adapters.bridge.methods import CLASSES, METHODS, Call, Method
from xtreemos.aem.definition.wrappers import DRIVER
from xtreemos.errors import UsageError, XosError
from xtreemos.foundation.tools import xos_path
from xtreemos.saga.errors import NotThere, of_files, of_grid

ERRORS: Final[dict[str, type[saga.SagaException]]] = {
    "NotImplemented": NotThere,
    "IncorrectURL": saga.IncorrectURL,
    "BadParameter": saga.BadParameter,
    "AlreadyExists": saga.AlreadyExists,
    "DoesNotExist": saga.DoesNotExist,
    "IncorrectState": saga.IncorrectState,
    "PermissionDenied": saga.PermissionDenied,
    "AuthenticationFailed": saga.AuthenticationFailed,
    "Timeout": saga.Timeout,
    "NoSuccess": saga.SagaException,
}
FREE, TASK = "object.free", "bridge.task"
"""The two methods that are about the bridge's own state, and therefore no rows of the table."""
_WITHOUT_HANDLE: Final = ("new", "bridge")
_TIMEOUT_S_MAX: Final = 24 * 24 * 3600.0  # poll() counts milliseconds in 31 bits


def _real(text: str) -> float:
    if math.isnan(value := float(text)):
        raise ValueError(text)
    return -1.0 if value > _TIMEOUT_S_MAX else value


def _flags(text: str) -> saga.Flags:
    if int(text) < 0:
        raise ValueError(text)
    return saga.Flags(int(text))


_PARSERS: Final[dict[str, Callable[[str], Any]]] = {
    "text": str,
    "int": int,
    "real": _real,
    "flags": _flags,
    "bool": {"0": False, "1": True}.__getitem__,
}


class Handles:
    """The objects that the client holds. An object has one handle, which counts how often it was given out and not freed."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._numbers = itertools.count(1)
        self._held: dict[bytes, tuple[object, int]] = {}
        self._by_identity: dict[int, bytes] = {}

    def give(self, thing: object) -> bytes:
        """Return the handle of an object."""
        with self._lock:
            handle = self._by_identity.setdefault(id(thing), b"%d" % next(self._numbers))
            self._held[handle] = thing, self._held.get(handle, (thing, 0))[1] + 1
            return handle

    def get(self, handle: bytes, kind: str) -> object:
        """Return the object of a handle. Raises IncorrectState, or BadParameter if it is not of that class."""
        with self._lock:
            thing, _ = self._find(handle)
        if not isinstance(thing, CLASSES[kind]):
            raise saga.BadParameter(f"the object is no {kind}")
        return thing

    def free(self, handle: bytes) -> None:
        """Take a handle back once. Raises IncorrectState."""
        with self._lock:
            thing, count = self._find(handle)  # `thing` outlives the lock, because closing a file may wait
            if count > 1:
                self._held[handle] = thing, count - 1
            else:
                del self._held[handle], self._by_identity[id(thing)]

    def _find(self, handle: bytes) -> tuple[object, int]:
        if handle not in self._held:
            raise saga.IncorrectState(f"there is no object {wire.text_of(handle[:20])!r}", "it may have been freed")
        return self._held[handle]


class Bridge:
    """Turns requests into calls of the table. `answer` may run in many threads at once."""

    def __init__(self) -> None:
        self._handles = Handles()

    def answer(self, request: Sequence[bytes]) -> list[bytes]:
        """Return the answer to `id, handle, method, arguments...`. Every request gets one."""
        number, handle, name, *fields = request
        try:
            return [number, b"", b"", *self._values(handle, wire.text_of(name), fields)]
        except Exception as error:  # noqa: BLE001  # the client raises it
            return failure(number, error)

    def _values(self, handle: bytes, name: str, fields: list[bytes]) -> list[bytes]:
        if name == FREE:
            self._handles.free(handle)
            return []
        if name == TASK:
            method, call = self._bound(handle, wire.text_of(b"".join(fields[:1])), fields[1:])
            return [self._handles.give(Call(call, method.gives))]
        method, call = self._bound(handle, name, fields)
        return self._encoded(method.gives, call())

    def _bound(self, handle: bytes, name: str, fields: list[bytes]) -> tuple[Method, Callable[[], Any]]:
        if (method := METHODS.get(name)) is None:
            raise NotThere(f"the bridge has no method {name[:60]!r}", "the library may be newer than the command xos")
        owner = name.partition(".")[0]
        values = [] if owner in _WITHOUT_HANDLE else [self._handles.get(handle, owner)]
        takes = [one.partition(":")[::2] for one in method.takes.split()]
        has_list = method.takes.endswith("*")
        if len(fields) < len(takes) - has_list or (len(fields) > len(takes) and not has_list):
            raise saga.BadParameter(f"{name} takes ({', '.join(one for one, _ in takes)}), not {len(fields)} arguments")
        for at, (parameter, kind) in enumerate(takes):
            if kind.endswith("*"):
                values.append([self._decoded(parameter, kind[:-1], field) for field in fields[at:]])
            else:
                values.append(self._decoded(parameter, kind, fields[at]))
        return method, functools.partial(method.function, *values)

    def _decoded(self, parameter: str, kind: str, field: bytes) -> object:
        if kind == "bytes":
            return field
        if kind not in _PARSERS:
            return None if kind.endswith("?") and not field else self._handles.get(field, kind.rstrip("?"))
        if b"\0" in field:
            raise saga.BadParameter(f"{parameter} contains a NUL character")
        try:
            return _PARSERS[kind](wire.text_of(field))
        except (KeyError, ValueError):
            raise saga.BadParameter(f"{wire.text_of(field[:60])!r} cannot be {parameter}") from None

    def _encoded(self, kind: str, value: Any) -> list[bytes]:
        if not kind:
            return []
        if kind == "result":
            return self._encoded(value.gives, value.result)
        if kind.endswith("*"):
            return [field for one in value for field in self._encoded(kind[:-1], one)]
        if kind in CLASSES:
            return [self._handles.give(value)]
        if kind == "bytes":
            return [value]
        return [wire.field_of("" if value is None else str(int(value) if kind == "bool" else value))]


def failure(number: bytes, error: Exception) -> list[bytes]:
    """Return the answer that reports an exception as one of the standard's errors."""
    if isinstance(error, XosError):
        known = of_grid(error)
    elif isinstance(error, OSError):
        known = of_files(error)
    elif isinstance(error, ValueError | OverflowError):
        known = saga.BadParameter(str(error))
    else:
        traceback.print_exception(error)
        known = saga.NoSuccess(f"internal error of the bridge: {error!r}")
    name = next(name for name, kind in ERRORS.items() if isinstance(known, kind))
    return [number, name.encode(), known.line().encode(errors="backslashreplace")]


def serve(source: BinaryIO, target: BinaryIO) -> None:
    """Answer requests until the input ends; calls may still run then. Raises UsageError if a message is no request."""
    bridge, writing = Bridge(), threading.Lock()

    def send(answer: list[bytes]) -> None:
        with writing, contextlib.suppress(ConnectionError):  # the client is gone, and the input ends as well
            wire.write(target, answer)

    with contextlib.suppress(ConnectionError):  # how a socket ends whose last answers were not read
        while (request := wire.read(source)) is not None:
            if len(request) < 3:
                raise UsageError("a request begins with an id, a handle and a method")
            try:
                threading.Thread(target=lambda one: send(bridge.answer(one)), args=[request], daemon=True).start()
            except RuntimeError as error:
                send(failure(request[0], saga.NoSuccess(f"too many calls at once: {error}")))


def _take_streams() -> tuple[BinaryIO, BinaryIO]:
    """Return input and output, and hide them from the commands that we start: the client learns of our death by their end."""
    for name in os.listdir("/dev/fd"):  # the program's other files; we would keep its pipes from ending
        if int(name) > 2:
            os.closerange(int(name), int(name) + 1)
    source, target = (fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 3) for fd in (0, 1))
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, 0)
    os.dup2(null, 1)
    return os.fdopen(source, "rb"), os.fdopen(target, "wb")


def main() -> NoReturn:
    """Serve the standard streams, and end with them."""
    source, target = _take_streams()
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    for number in (signal.SIGCHLD, signal.SIGTERM):  # if the program ignores the first, every command would seem to succeed
        signal.signal(number, signal.SIG_DFL)
    if xos_path() is None:  # in a job whose PATH lacks it
        os.environ["PATH"] = os.pathsep.join([*os.get_exec_path(), os.path.dirname(DRIVER)])
    if is_alone := os.getpgrp() != os.getpid():  # otherwise a shell has made the group, and others may be in it
        os.setsid()  # Ctrl-C is the program's
    code = 0
    try:
        serve(source, target)
    except UsageError as error:
        os.write(2, f"bridge: error: {error.line()}\n".encode())
        code = error.exit_code
    if is_alone:  # commands that still wait on behalf of the program
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        os.killpg(os.getpid(), signal.SIGTERM)
    os._exit(code)  # other threads may be in the middle of a call
