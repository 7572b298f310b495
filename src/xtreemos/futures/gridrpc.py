"""The client of GridRPC (GFD.52), for `adapters.gridrpc` and `saga.rpc`.

Each pending call has a worker to itself, so that it can be cancelled while it runs. Workers are reused.
"""

from __future__ import annotations

import itertools
import pkgutil
import re
import threading
from collections.abc import Callable, Iterable
from concurrent import futures
from dataclasses import dataclass
from typing import Any, Self

from xtreemos.errors import NotFound, TryLater, UsageError
from xtreemos.futures import Grid

SESSIONS_MAX = 256
"""Calls that nobody has waited for. For more of them there is `Grid.map`."""


@dataclass(frozen=True, slots=True)
class FunctionHandle:
    """A function on a server: `name` is `module.function` as the server finds it, `server` a machine, or "" for any."""

    name: str
    server: str = ""

    def __post_init__(self) -> None:
        if "." not in self.name or not all(word.isidentifier() for word in self.name.split(".")):
            raise UsageError(f"{self.name!r} names no function", "write MODULE.FUNCTION, as math.sqrt")
        if not re.fullmatch(r"[\w.+-]*", self.server or "", re.ASCII):
            raise UsageError(f"{self.server!r} is no name")


@dataclass(frozen=True, slots=True)
class _Session:
    handle: FunctionHandle
    worker: Grid
    future: futures.Future[Any]


class Client:
    """All between `grpc_initialize` and `grpc_finalize`; safe for several threads. A session is a number, good until it was waited for or cancelled."""

    def __init__(self, **options: Any) -> None:
        """`options`: those of `Grid`, for each worker, but `workers` and `where`. A call is not repeated unless `retries` says so."""
        self._options: dict[str, Any] = {"retries": 0, **options}
        self._lock = threading.Lock()
        self._numbers = itertools.count(1)
        self._sessions: dict[int, _Session] = {}
        self._idle: dict[str, list[Grid]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.finalize()

    def finalize(self) -> None:
        """Cancel all sessions, and end all workers."""
        self.cancel_all()
        with self._lock:
            idle, self._idle = self._idle, {}
        for worker in itertools.chain(*idle.values()):
            worker.shutdown()

    def function_handle(self, name: str, server: str = "") -> FunctionHandle:
        """Return a handle; whether function and server are there, the first call tells."""
        return FunctionHandle(name, server)

    def get_handle(self, session: int) -> FunctionHandle:
        """Return what a session calls."""
        return self._session(session).handle

    def call(self, handle: FunctionHandle, *arguments: Any) -> Any:
        """Call, wait, and return the result."""
        return self.wait(self.call_async(handle, *arguments))

    def call_async(self, handle: FunctionHandle, *arguments: Any) -> int:
        """Begin a call; return its session. Raises TryLater: there are SESSIONS_MAX."""
        with self._lock:
            if len(self._sessions) >= SESSIONS_MAX:
                raise TryLater(f"{SESSIONS_MAX} calls are on their way", "wait for one of them first")
            idle = self._idle.get(handle.server)
            servers = f"node=={handle.server}" if handle.server else None
            worker = idle.pop() if idle else Grid(1, where=servers, **self._options)
            number = next(self._numbers)
            self._sessions[number] = _Session(handle, worker, worker.submit(_by_name(handle.name), *arguments))
        return number

    def probe(self, session: int) -> bool:
        """Tell whether a call has ended."""
        return self._session(session).future.done()

    def probe_or(self, sessions: Iterable[int]) -> int | None:
        """Return one of these sessions whose call has ended, if there is one."""
        return next((one for one in sessions if self.probe(one)), None)

    def get_error(self, session: int) -> BaseException | None:
        """Return what a call has raised; None if nothing, or not yet."""
        future = self._session(session).future
        return future.exception() if future.done() else None

    def get_failed_sessionid(self) -> int | None:
        """Return the oldest session whose call has failed, if there is one."""
        with self._lock:
            return next((number for number, one in self._sessions.items() if one.future.done() and one.future.exception()), None)

    def wait(self, session: int) -> Any:
        """Wait for a call; return its result, or raise what it raised. Either ends the session."""
        found = self._session(session)
        found.future.exception()
        with self._lock:
            if self._sessions.pop(session, None) is not None:
                self._idle.setdefault(found.handle.server, []).append(found.worker)
        return found.future.result()

    def wait_and(self, sessions: Iterable[int]) -> dict[int, Any]:
        """Wait for these calls; return their results by session. If one has failed, that is raised, and all sessions stay to be looked at."""
        found = {one: self._session(one).future for one in sessions}
        for error in [future.exception() for future in found.values()]:
            if error is not None:
                raise error
        return {one: self.wait(one) for one in found}

    def wait_or(self, sessions: Iterable[int]) -> tuple[int, Any]:
        """Wait for the first of these calls to end; return its session and result. If it has failed, that is raised, and it stays to be looked at."""
        found = {self._session(one).future: one for one in sessions}
        if not found:
            raise UsageError("there is no call to wait for")
        first = found[next(futures.as_completed(found))]
        return first, self.wait_and([first])[first]

    def wait_all(self) -> dict[int, Any]:
        """As `wait_and`, for all sessions."""
        return self.wait_and(list(self._sessions))

    def wait_any(self) -> tuple[int, Any]:
        """As `wait_or`, for all sessions."""
        return self.wait_or(list(self._sessions))

    def cancel(self, session: int) -> None:
        """End a call, also in the midst of it, and its session."""
        with self._lock:
            worker = self._session(session).worker
            del self._sessions[session]
        worker.kill_workers()

    def cancel_all(self) -> None:
        """Cancel all sessions."""
        with self._lock:
            sessions, self._sessions = self._sessions, {}
        for one in sessions.values():
            one.worker.kill_workers()

    def _session(self, session: int) -> _Session:
        found = self._sessions.get(session)
        if found is None:
            raise NotFound(f"there is no session {session}", "a session ends when it is waited for or cancelled")
        return found


def _by_name(name: str) -> Callable[..., Any]:
    """Make what calls a function of the server's. It is made here, in another, for such a one is sent whole: nodes do not have this module."""

    def call(*arguments: Any) -> Any:
        return pkgutil.resolve_name(name)(*arguments)

    call.__name__ = call.__qualname__ = name
    return call
