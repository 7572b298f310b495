"""SAGA's package `stream`: connections between programs, by TCP. A program in a job can connect to others; to itself only programs of the same job can."""

from __future__ import annotations

import contextlib
import select
import socket
from enum import IntEnum, IntFlag
from typing import Self

from xtreemos.saga.arguments import without_session
from xtreemos.saga.attributes import SagaObject
from xtreemos.saga.errors import IncorrectState, IncorrectURL, Timeout, of_files
from xtreemos.saga.session import Session
from xtreemos.saga.task import FOREVER
from xtreemos.saga.url import Url

__all__ = ["Activity", "Service", "Stream", "StreamState"]

ANY_PORT = "tcp://127.0.0.1:0"


class StreamState(IntEnum):
    """Where a stream is."""

    NEW = 1
    OPEN = 2
    CLOSED = 3
    DROPPED = 4
    ERROR = 5


class Activity(IntFlag):
    """What a stream can be waited for."""

    READ = 1
    WRITE = 2
    EXCEPTION = 4


class Stream(SagaObject):
    """One connection to `tcp://HOST:PORT`."""

    def __init__(
        self, url: str | Url | Session, session: Session | str | Url | None = None, *, accepted: socket.socket | None = None
    ) -> None:
        self.session, urls = without_session(url, session)
        self.url = Url(urls[0] if urls else "")
        self._place = _place(self.url)
        self._socket = accepted
        self.state = StreamState.OPEN if accepted else StreamState.NEW

    def connect(self, timeout: float = FOREVER) -> Self:
        """Connect. Raises Timeout, NoSuccess."""
        if self.state != StreamState.NEW:
            raise IncorrectState("the stream was connected already")
        try:
            self._socket = socket.create_connection(self._place, None if timeout < 0 else timeout)
        except OSError as error:
            self.state = StreamState.ERROR
            raise of_files(error) from error
        self._socket.settimeout(None)
        self.state = StreamState.OPEN
        return self

    def wait(self, what: Activity = Activity.READ, timeout: float = FOREVER) -> Activity:
        """Wait until one of these is possible; return which are, none after `timeout` seconds."""
        one = [self._open()]
        reads, writes, fails = (one if what & kind else [] for kind in (Activity.READ, Activity.WRITE, Activity.EXCEPTION))
        found = select.select(reads, writes, fails, None if timeout < 0 else timeout)
        return Activity(sum(kind for kind, ready in zip((1, 2, 4), found, strict=True) if ready))

    def read(self, size: int = 1 << 16) -> bytes:
        """Return what has come, at most so many bytes; b"" when the other side has ended."""
        try:
            data = self._open().recv(size)
        except OSError as error:
            self._drop()
            raise of_files(error) from error
        if not data:
            self._drop()
        return data

    def write(self, data: bytes) -> int:
        """Send all of it; return how many bytes that were."""
        try:
            self._open().sendall(data)
        except OSError as error:
            self._drop()
            raise of_files(error) from error
        return len(data)

    def close(self, timeout: float = 0.0) -> None:
        """End it, and the calls that wait on it. May be repeated."""
        del timeout
        self.state = StreamState.CLOSED
        if self._socket is not None:
            _close(self._socket)

    def _drop(self) -> None:
        if self.state == StreamState.OPEN:
            self.state = StreamState.DROPPED

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def _open(self) -> socket.socket:
        if self.state != StreamState.OPEN or self._socket is None:
            raise IncorrectState(f"the stream is {self.state.name.lower()}")
        return self._socket


class Service(SagaObject):
    """Takes connections at `tcp://ADDRESS:PORT`; port 0 takes a free one, which `url` has then."""

    def __init__(self, url: str | Url | Session = ANY_PORT, session: Session | str | Url | None = None) -> None:
        self.session, urls = without_session(url, session)
        try:
            self._listener = socket.create_server(_place(Url(urls[0] if urls else ANY_PORT)))
        except OSError as error:
            raise of_files(error) from error
        host, port = self._listener.getsockname()[:2]
        self.url = Url(f"tcp://{host}:{port}")

    def serve(self, timeout: float = FOREVER) -> Stream:
        """Wait for somebody, and return the stream to him. Raises Timeout."""
        self._listener.settimeout(None if timeout < 0 else timeout)
        try:
            accepted, _ = self._listener.accept()
        except (TimeoutError, BlockingIOError):
            raise Timeout(f"nobody connected within {timeout:g} s") from None
        except OSError as error:
            raise of_files(error) from error
        accepted.settimeout(None)
        return Stream("tcp://{}:{}".format(*accepted.getpeername()[:2]), self.session, accepted=accepted)

    def close(self, timeout: float = 0.0) -> None:
        """Take no more. May be repeated."""
        del timeout
        _close(self._listener)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


def _close(connection: socket.socket) -> None:
    """Close a socket. Only the shutdown wakes the threads that wait on it."""
    with connection, contextlib.suppress(OSError):  # it is closed or disconnected already
        connection.shutdown(socket.SHUT_RDWR)


def _place(url: Url) -> tuple[str, int]:
    if url.scheme not in {"tcp", "any", ""} or not url.host or url.port < 0:
        raise IncorrectURL(f"{url} is no address of a stream", "write tcp://HOST:PORT")
    return url.host, url.port
