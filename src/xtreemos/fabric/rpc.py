"""Calls between two of our processes, over a Unix socket or TLS: many at a time on one connection, each with events and byte streams.

A `Peer` is one connection; both ends may call. A `Call` is one open call on either side. Back-pressure: a reader that does not
read fills its bounded queue and then the connection's reading pauses, so nobody's memory grows. This module knows no method names,
no VO rules and no job: who the caller is comes from `identify`, what a method does from the handler table. Calls and their peer
share one account of memory and are therefore one module.
"""

# ruff: noqa: SLF001  # Peer, Call and the links of `rpcsockets` are one unit; nobody else touches their underscores

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import resource
import socket
import ssl
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec

from xtreemos.errors import ConnectionLost as ConnectionLost  # noqa: PLC0414  # callers find it here
from xtreemos.errors import InternalError, NotFound, RemoteError, TryLater, Unreachable, UsageError, XosError
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.roundtrip import CONNECT_TRIPS, UPLINK
from xtreemos.fabric.rpclink import Buffer, Link
from xtreemos.fabric.rpcsockets import FDS_MAX, StreamLink, UnixLink, first_byte, reached, secured
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.ipc import frames
from xtreemos.foundation.ipc.frames import Frame, Kind
from xtreemos.foundation.ipc.listener import accept_each
from xtreemos.foundation.ipc.peer_credentials import peer_ids
from xtreemos.foundation.ipc.socketpaths import address_of, bind_path
from xtreemos.foundation.ipc.untrusted_sockets import GuestSocket, discard
from xtreemos.foundation.util.atomic_files import lacks_space, unlink_own

log = logging.getLogger(__name__)

T = TypeVar("T")

CALLS_MAX = 4096  # open calls on one connection
HANDSHAKE_S = 10.0
HANDSHAKES_EACH_MAX = 256  # of one address that have not ended; more connections are closed at once
KEPT_BYTES_MAX = 64 * 1024 * 1024
"""What came with calls that are being served, and on them: beyond it the connection reads no more until the call that went beyond has ended or read."""
KEPT_EACH_MAX = 256 * 1024 * 1024
"""The same over all connections of one caller; KEPT_LITTLE_BYTES each are not looked at."""
KEPT_LITTLE_BYTES = 1024 * 1024
UNSENT_BYTES_MAX = 64 * 1024 * 1024
"""Answers that a peer has not taken: beyond it the connection reads no more requests until it has. Who never reads is cut by TCP after 10 s."""
UNSENT_EACH_MAX = 256 * 1024 * 1024
"""The same over all connections of one caller, which can have asked for much before: beyond it that with the most ends."""
UNSENT_LOOK_S = 0.1
CONNECTIONS_EACH_MAX = 256
CONNECTIONS_NODE_MAX = 64
"""Of one caller at one listener, and of a node. Root of this machine and who runs this process may have more; all its others together take at most half of the
descriptors that this process may have (one of them can have thousands of uids)."""
STRANGER_BYTES_MAX = 64 * 1024  # of a frame from a stranger: to decode one takes up to 50 ms
STRANGER_CALLS_MAX = 256
REFUSED_S = 10.0  # so long who was refused may ask why
INBOX_FRAMES_MAX = 256  # frames waiting for one call's reader before its connection stops reading
FRAME_BYTES = 256  # of memory for a frame beside its body
JOINED_BYTES_MAX = 8 * 1024  # above, a second write costs less than a copy
ENDING = (Kind.RESULT, Kind.ERROR)

Handler = Callable[["ServerCall"], Awaitable[Any]]
Identify = Callable[[ssl.SSLObject | ssl.SSLSocket, str], Caller]


@dataclass(frozen=True, slots=True)
class Attached:
    """What a handler returns to send bytes (`tail`, not copied: leave them alone) or descriptors (closed when sent) beside its value."""

    value: Any
    tail: Buffer = b""
    fds: tuple[int, ...] = ()


class Prompt(NamedTuple):
    """A handler without a task: `begin` is called in the step in which its call arrives (but after all calls before it), and must not wait.

    `ServerCall.answer` or `refuse` ends the call, then or later. What `begin` raises is its refusal. It takes no descriptors.
    """

    begin: Callable[[ServerCall], None]


Method = Handler | Prompt


class NoConnection(Unreachable):
    """There is no connection to the other side, so nothing was asked of it; it is down, away, or not who it should be."""

    code = "no-connection"
    definite = True


class NoSuchMethod(NotFound):
    """The peer does not offer this method (to this caller)."""

    code = "no-such-method"


class TooManyCalls(XosError):
    """One connection has more than CALLS_MAX open calls. Nothing was started."""

    fault = "caller"
    code = "too-many-calls"


class TooManyConnections(XosError):
    """This caller has as many connections as one may have. Nothing was done; end some."""

    fault = "caller"
    code = "too-many-connections"


class Call:
    """One open call, seen from either side. Frames arrive in order through `receive`."""

    def __init__(self, peer: Peer, channel: int) -> None:
        self.peer = peer
        self.channel = channel
        self._inbox: deque[Frame] = deque()
        self._waiter: asyncio.Future[None] | None = None
        self._lost: Exception | None = None
        self._sink: Call | None = None

    def forward_to(self, sink: Call | None) -> None:
        """Let frames go to `sink` as they arrive, without waking who waits in `receive`; those come as ever that end the call,
        or that arrive while `sink` takes no more or while earlier ones wait here. None: no longer.
        """
        self._sink = sink

    async def receive(self) -> Frame:
        """Return the next frame; on the calling side RESULT ends the call and ERROR is raised.

        Raises:
            RemoteError: the peer refused or failed. ConnectionLost: the connection ended.
        Cancelling leaves the call open with nothing lost.
        """
        while not self._inbox:
            if self._lost:
                raise self._lost
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        frame = self._inbox.popleft()
        if len(self._inbox) < INBOX_FRAMES_MAX // 2:
            self.peer._resume(self)
        try:
            frame = frames.opened(frame)
        except frames.BadFrame as error:
            self.peer._end_bad(error)
            raise ConnectionLost(f"{self.peer.label} sent what cannot be read", "is it another version?") from error
        if frame.kind is Kind.ERROR:
            refusal = RemoteError(frame.body if isinstance(frame.body, dict) else {})
            if refusal.code in self.peer._fatal_codes:
                self.peer.close()
                raise ConnectionLost(f"{self.peer.label} serves no longer: {refusal.message}", "try again") from refusal
            raise refusal
        return frame

    def send_event(self, body: Any) -> None:
        """Send an EVENT with any MessagePack value."""
        self.peer._send(Frame(Kind.EVENT, self.channel, body))

    def send_data(self, stream: int, offset: int, data: bytes, acks: Iterable[tuple[int, int]] = ()) -> None:
        """Send stream bytes at `offset`; the caller keeps to WINDOW_BYTES and keeps the bytes until they are acknowledged.

        `acks`: pairs as for `send_ack`, told before it in the same piece.
        """
        head = frames.data_head(self.channel, stream, offset, len(data))
        for number, safe in acks:
            head = frames.encode(Frame(Kind.ACK, self.channel, None, number, safe)) + head
        if len(data) <= JOINED_BYTES_MAX:
            self.peer._write(head + data)  # one record, one packet, and the other side wakes once
            return
        self.peer._write(head)
        self.peer._write(data)

    def send_ack(self, stream: int, offset: int) -> None:
        """Tell that all bytes of `stream` below `offset` are safe here."""
        self.peer._send(Frame(Kind.ACK, self.channel, None, stream, offset))

    def send_eof(self, stream: int, offset: int) -> None:
        """Tell that `stream` ends at `offset`."""
        self.peer._send(Frame(Kind.EOF, self.channel, None, stream, offset))

    def forward(self, frame: Frame) -> None:
        """Send a frame received on another call, on this call's channel."""
        if frame.kind is Kind.DATA:
            self.send_data(frame.stream, frame.offset, frame.body)
        else:
            self.peer._send(Frame(frame.kind, self.channel, frame.body, frame.stream, frame.offset))

    def close(self) -> None:
        """Abandon the call; the peer is told."""
        if self.peer._forget(self):
            self._given_up()
            self.peer._send(Frame(Kind.CLOSE, self.channel))

    def _given_up(self) -> None:
        """It is closed before it has ended."""

    def _put(self, frame: Frame) -> None:
        sink = self._sink
        if sink is not None and not self._inbox and frame.kind not in ENDING and sink.peer.takes_more:
            try:
                sink.forward(frames.opened(frame))
            except frames.BadFrame as error:
                self.peer._end_bad(error)
            return
        self._inbox.append(frame)
        if len(self._inbox) >= INBOX_FRAMES_MAX:
            self.peer._pause(self)
        if self._waiter and not self._waiter.done():
            self._waiter.set_result(None)

    def _lose(self, error: Exception) -> None:
        self._lost = error
        if self._waiter and not self._waiter.done():
            self._waiter.set_result(None)


class ClientCall(Call):
    """A call that we made. `tail` and `fds` came with the RESULT; whoever asked for descriptors owns them."""

    def __init__(self, peer: Peer, channel: int, shown: Sequence[Buffer] = ()) -> None:
        super().__init__(peer, channel)
        self._shown = shown
        self.tail: bytes | memoryview = b""
        self.fds: list[int] = []
        self._unclaimed: list[int] = []

    def fail(self, error: Exception) -> None:
        """Have this raised where the result is waited for, unless that has come."""
        self._lose(error)

    async def result(self) -> Any:
        """Return the RESULT's value; events and data in between are dropped."""
        while True:
            frame = await self.receive()
            if frame.kind is Kind.RESULT:
                self.tail = frame.tail
                self.fds, self._unclaimed = self._unclaimed, []
                return frame.body

    async def events(self) -> AsyncIterator[Any]:
        """Yield the value of each EVENT until the RESULT comes. Raises as `receive`."""
        while (frame := await self.receive()).kind is not Kind.RESULT:
            yield frame.body

    def _given_up(self) -> None:
        if self._shown:  # the other side may still be looking
            self.peer.lost.add_done_callback(functools.partial(_let_go, list(self._shown)))

    def close(self) -> None:
        """See `Call`; descriptors of a result that nobody took are closed."""
        super().close()
        for fd in self._unclaimed:
            os.close(fd)
        self._unclaimed = []


class ServerCall(Call):
    """A call that the peer made. `fds` are descriptors that came with it; the handler owns them. `tail`: bytes that came beside `params`."""

    def __init__(self, peer: Peer, channel: int, asked: frames.Asked, fds: list[int], tail: bytes | memoryview = b"") -> None:
        super().__init__(peer, channel)
        self.method = asked.method
        self.raw = asked.params
        """`params` as they came: a server that expects certain messages decodes them by their types, with `decode`."""
        self.tail = tail
        self.kept_bytes = asked.size + len(tail)
        """How much its connection keeps for it: what came with it, and the frames that nobody has received yet."""
        self._unread_bytes = self.kept_bytes
        self._inbox_sizes: deque[int] = deque()
        self.fds = fds
        self.task: asyncio.Task[None] | None = None
        self.given_up: Callable[[], object] | None = None
        """Of a `Prompt`: is called, in a step of its own, if nobody waits for the answer any more."""

    @functools.cached_property
    def params(self) -> dict[str, Any]:
        """What the caller sent with it, decoded when it is first looked at; raises BadFrame."""
        found = frames.value_of(self.raw)
        return found if isinstance(found, dict) else {}

    def decode(self, decoder: Callable[[Any], dict[str, Any]]) -> None:
        """Make `params` of `raw` with the server's own decoder. Raises what that raises."""
        self.params = decoder(self.raw)

    def on_given_up(self, hear: Callable[[], object]) -> None:
        """Set `given_up`."""
        self.given_up = hear

    async def receive(self) -> Frame:
        """See `Call`. Who waits for frames has read what came with the call, which may be open for days."""
        if self._unread_bytes:
            self.peer._keep(self, -self._unread_bytes)
            self._unread_bytes = 0
            if not self._inbox:
                self.peer._resume(self)
        frame = await super().receive()
        if self._inbox_sizes:
            self.peer._keep(self, -self._inbox_sizes.popleft())
        return frame

    def _put(self, frame: Frame) -> None:
        super()._put(frame)
        if self._inbox:
            size = FRAME_BYTES + (memoryview(frame.body).nbytes if frame.body is not None else 0)
            self._inbox_sizes.append(size)
            self.peer._keep(self, size)

    def answer(self, result: Any) -> None:
        """End the call of a `Prompt` with its result."""
        try:
            self.peer._answer(self, result)
        except Exception as error:  # noqa: BLE001  # it cannot be sent: a bug in one handler must not end the connection of all others
            self.refuse(error)

    def refuse(self, error: Exception) -> None:
        """End the call of a `Prompt` with an error; one that is no XosError is a bug, and logged."""
        self.peer._refuse(self, error)

    def _abandon(self) -> None:
        if self.task is not None:
            self.task.cancel()
        elif self.given_up is not None:
            asyncio.get_running_loop().call_soon(self.given_up)

    @property
    def caller(self) -> Caller:
        """Who made the call, as the connection proved."""
        return self.peer.caller


def _let_go(_memory: list[Buffer], _lost: asyncio.Future[None]) -> None:
    """The connection is gone: until now this was a reason to keep the memory."""


class Peer:
    """One connection. Made by `serve_*` and `connect_*` below."""

    def __init__(
        self, handlers: Mapping[str, Method], *, caller: Caller, ours_odd: bool, label: str, is_stranger: bool = False
    ) -> None:
        """Make it. A stranger, who may be anybody, sends small frames and has few calls open."""
        self.handlers = handlers
        self.caller = caller
        self.label = label
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.heard_s = self._read_s = boot_clock_s()
        """When bytes came from the other side, not counting the last: they may have waited here while this process stood still."""
        self._next_channel = 1 if ours_odd else 2
        most = STRANGER_BYTES_MAX if is_stranger else frames.FRAME_BYTES_MAX
        self._decoder = frames.Decoder(frames.asked, frames.value_of if ours_odd else msgspec.Raw, most)
        self._accepted = not ours_odd
        self._calls_max = STRANGER_CALLS_MAX if is_stranger else CALLS_MAX
        self._calls: dict[int, Call] = {}
        self._full: set[object] = set()
        """Why nothing is read: calls with full inboxes, the link if it is full."""
        self._kept_bytes = 0
        self._looks = False
        self.kin: set[Peer] = {self}
        """All connections that its caller has here."""
        self._unbegun: ServerCall | None = None
        """The last call that has a task, until that runs."""
        self._link: Link | None = None
        self._fds: deque[int] = deque()
        self._fatal_codes: frozenset[str] = frozenset()

    # -- calling ---------------------------------------------------------------------------------------------------------

    def offer(self, handlers: Mapping[str, Method]) -> None:
        """Let the other end call these methods from now on."""
        self.handlers = handlers

    def end_on(self, codes: frozenset[str]) -> None:
        """Treat errors with these codes as the end of the connection: they are about the server, and answer no call."""
        self._fatal_codes = codes

    @property
    def trip_s(self) -> float:
        """The network's round trip, which busy processes do not lengthen; 0 on a Unix socket and on macOS."""
        return self._link.trip_s if isinstance(self._link, StreamLink) else 0.0

    @property
    def next_channel(self) -> int:
        """That of the call which is opened next."""
        return self._next_channel

    def open(self, method: str, params: Any = None, fds: Iterable[int] = (), tail: Buffer = b"", shown: Sequence[Buffer] = ()) -> ClientCall:
        """Start a call and return it open; raises NoConnection if the connection has ended.

        `tail`: bytes for the handler, which are not copied; leave them alone until the call has ended. `shown`: memory that the other side looks into; it is kept until the answer, or if nobody waits for that as long as the connection.
        """
        if self.is_lost:
            raise NoConnection(f"the connection to {self.label} has ended", "try again")
        channel = self._next_channel
        self._next_channel += 2
        call = ClientCall(self, channel, shown)
        self._calls[channel] = call
        descriptors = list(fds)
        body = {"method": method, "params": params or {}}
        if descriptors:
            body["fds"] = len(descriptors)
        assert self._link is not None
        if tail:
            self._link.write(frames.attached_head(Kind.CALL, channel, body, len(tail)), descriptors, tail)
        else:
            self._link.write(frames.encode(Frame(Kind.CALL, channel, body)), descriptors)
        return call

    async def call(self, method: str, params: Any = None, *, timeout_s: float | None = None, fds: Iterable[int] = ()) -> Any:
        """Make a call and return its result.

        Raises:
            RemoteError: the peer refused or failed. Unreachable: no answer within `timeout_s` (it may have happened).
        """
        call = self.open(method, params, fds)
        timeout_s = timeout_s and UPLINK.allow(timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                return await call.result()
        except TimeoutError:
            raise Unreachable(f"{self.label} did not answer {method} within {timeout_s:.4g} s", "try again; it may have been done") from None
        finally:
            call.close()

    async def has_read_all(self) -> bool:
        """Tell whether the other end has read all that was sent so far. No release offers this method; the refusal is the proof."""
        try:
            with contextlib.suppress(RemoteError):
                await self.call("receipt")
        except Unreachable:
            return False
        return True

    @property
    def takes_more(self) -> bool:
        """Whether `drain` would return at once."""
        return self._link is not None and not self.is_lost and self._link.takes_more

    @property
    def is_lost(self) -> bool:
        """Whether the connection has ended."""
        return self.lost.done()

    @property
    def unsent_bytes(self) -> int:
        """What waits here until the peer takes more."""
        return self._link.unsent_bytes if self._link is not None and not self.is_lost else 0

    @property
    def call_count(self) -> int:
        """How many calls are open, in both directions."""
        return len(self._calls)

    def probe_seldom(self, seldom: bool) -> None:
        """See `rpcsockets.keep_alive`."""
        if isinstance(self._link, StreamLink):
            self._link.probe_seldom(seldom)

    async def drain(self) -> None:
        """Wait until little is left to be written."""
        if self._link is not None and not self.is_lost:
            await self._link.drain()

    def close(self) -> None:
        """End the connection; open calls end with ConnectionLost."""
        if self._link is not None:
            self._link.close()

    def close_after(self, method: str) -> None:
        """As `close`. If the only open call is one of `method`, it is answered first, and no further call is served."""
        call = next(iter(self._calls.values()), None)
        if len(self._calls) == 1 and isinstance(call, ServerCall) and call.method == method and call.task is not None:
            self.handlers = {}
            call.task.add_done_callback(lambda _task: self.close())
        else:
            self.close()

    # -- frames in -------------------------------------------------------------------------------------------------------

    def _space(self) -> memoryview:
        return self._decoder.space()

    def _received(self, count: int, fds: list[int]) -> None:
        self.heard_s, self._read_s = self._read_s, boot_clock_s()
        self._fds.extend(fds)
        try:
            arrived = self._decoder.took(count)
        except frames.BadFrame as error:
            self._end_bad(error)
            return
        for frame in arrived:
            if frame.kind is Kind.CALL:
                self._serve(frame)
                continue
            call = self._calls.get(frame.channel)
            if call is None:  # a frame for a call that has ended here: late, harmless
                self._close_fds(self._take_fds(frame.fds))
                continue
            if frame.kind is Kind.CLOSE:
                self._forget(call)
                if isinstance(call, ServerCall):
                    call._abandon()
                continue
            if frame.kind in ENDING:
                self._forget(call)
                if frame.fds and isinstance(call, ClientCall):
                    call._unclaimed = self._take_fds(frame.fds)
            call._put(frame)
        if len(self._fds) > FDS_MAX:  # what is left belongs to one frame that is not whole yet
            self._end_bad(frames.BadFrame("descriptors came that belong to no call"))

    def _end_bad(self, error: frames.BadFrame) -> None:
        log.warning("%s: %s; connection ended", self.label, error)
        self.close()

    def _close_fds(self, fds: list[int]) -> None:
        if fds and self._accepted and self.caller.uid not in (0, os.geteuid()):
            discard(fds, self.caller.uid)
            return
        for fd in fds:
            with contextlib.suppress(OSError):
                os.close(fd)

    def _take_fds(self, wanted: int) -> list[int]:
        return [self._fds.popleft() for _ in range(min(wanted, FDS_MAX, len(self._fds)))]

    def _serve(self, frame: Frame) -> None:
        call = ServerCall(self, frame.channel, frame.body, self._take_fds(frame.body.fds), frame.tail)
        if frame.channel in self._calls or len(self._calls) >= self._calls_max:
            self._close_fds(call.fds)
            self._answer_error(call, TooManyCalls(f"more than {self._calls_max} calls are open on this connection", "wait for some to end"))
            return
        self._calls[frame.channel] = call
        self._kept_bytes += call.kept_bytes
        if self._kept_bytes > KEPT_LITTLE_BYTES:
            self._check_kept(call)
        handler = self.handlers.get(call.method)
        if isinstance(handler, Prompt):
            self._close_fds(call.fds)
            if self._unbegun is None:
                self._begin(call, handler)
            else:
                asyncio.get_running_loop().call_soon(self._begin, call, handler)
        else:
            self._unbegun = call
            call.task = asyncio.create_task(self._run_handler(call, handler), name=f"rpc {call.method}")

    def _begin(self, call: ServerCall, handler: Prompt) -> None:
        try:
            handler.begin(call)
        except Exception as error:  # noqa: BLE001  # it is answered, and logged if it is a bug
            self._refuse(call, error)

    async def _run_handler(self, call: ServerCall, handler: Handler | None) -> None:
        if self._unbegun is call:
            self._unbegun = None
        try:
            if handler is None:
                raise NoSuchMethod(f"{call.method[:64]!r} is not offered here", "is the other side an older version?")
            self._answer(call, await handler(call))
        except asyncio.CancelledError:
            self._forget(call)
            raise
        except Exception as error:  # noqa: BLE001  # it is answered, and logged if it is a bug
            self._refuse(call, error)
        finally:
            self._close_fds(call.fds)

    def _refuse(self, call: ServerCall, error: Exception) -> None:
        """Answer an error. A bug in one handler must not end the connection of all others."""
        if not isinstance(error, XosError) and lacks_space(error):
            log.warning("%s: %s failed: %s", self.label, call.method, error)
            error = TryLater(f"a disk of the machine that was asked for {call.method} is full", "try again when there is room")
        elif not isinstance(error, XosError):
            log.error("%s: %s failed", self.label, call.method, exc_info=error)
            error = InternalError(f"{call.method} had an internal error: {type(error).__name__}", "please report it with the node's log")
        self._answer_error(call, error)

    def _answer(self, call: Call, result: Any) -> None:
        wanted = self._forget(call)
        if not isinstance(result, Attached):
            if wanted:
                self._send(Frame(Kind.RESULT, call.channel, result))
            return
        try:
            if wanted and self._link is not None and not self.is_lost:
                head = frames.attached_head(Kind.RESULT, call.channel, result.value, len(result.tail), len(result.fds))
                self._link.write(head, list(result.fds), result.tail)
        finally:
            for fd in result.fds:
                os.close(fd)

    def _answer_error(self, call: Call, error: XosError) -> None:
        self._forget(call)
        self._send(Frame(Kind.ERROR, call.channel, error.to_wire()))

    def _forget(self, call: Call) -> bool:
        self._resume(call)
        if self._calls.get(call.channel) is not call:
            return False
        del self._calls[call.channel]
        if isinstance(call, ServerCall):
            self._kept_bytes -= call.kept_bytes
        return True

    # -- frames out ------------------------------------------------------------------------------------------------------

    def _send(self, frame: Frame) -> None:
        if frame.kind in ENDING:  # somebody waits for it
            self._write(frames.encode(frame))
        elif self._link is not None and not self.is_lost:
            self._link.write_soon(frames.encode(frame))

    def _write(self, data: bytes | memoryview) -> None:
        if self._link is not None and not self.is_lost:
            self._link.write(data)

    # -- back-pressure ---------------------------------------------------------------------------------------------------

    def _keep(self, call: ServerCall, count: int) -> None:
        """Count bytes that are kept for a call, or (below 0) are not any more."""
        if self._calls.get(call.channel) is call:
            call.kept_bytes += count
            self._kept_bytes += count
            if count > 0 and self._kept_bytes > KEPT_LITTLE_BYTES:
                self._check_kept(call)

    def _check_kept(self, call: ServerCall) -> None:
        if self._kept_bytes > KEPT_BYTES_MAX or sum(peer._kept_bytes for peer in self.kin) > KEPT_EACH_MAX:
            self._pause(call)

    def _begins_to_wait(self) -> None:
        """The peer takes less than it is sent. Who accepted the connection looks after that; the other end always reads, or both could wait for ever."""
        if self._accepted and not self._looks:
            self._looks = True
            self._look_at_unsent()

    def _look_at_unsent(self) -> None:
        link = self._link
        if link is None or link.takes_more:
            self._looks = False
            self._resume(link)
            return
        owed = [peer.unsent_bytes for peer in self.kin]
        if sum(owed) > UNSENT_EACH_MAX and link.unsent_bytes == max(owed):
            log.warning("%s does not take its answers; connection ended", self.label)
            link.abort()
        elif link.unsent_bytes > UNSENT_BYTES_MAX:
            self._pause(link)
        else:
            self._resume(link)
        asyncio.get_running_loop().call_later(UNSENT_LOOK_S, self._look_at_unsent)

    def _pause(self, why: object) -> None:
        self._full.add(why)
        if self._link is not None:
            self._link.pause_reading()

    def _resume(self, why: object) -> None:
        if why in self._full:
            self._full.discard(why)
            if not self._full and self._link is not None:
                self._link.resume_reading()

    # -- life ------------------------------------------------------------------------------------------------------------

    def _attached(self, link: Link) -> None:
        self._link = link

    def _ended(self) -> None:
        if self.lost.done():
            return
        self.lost.set_result(None)
        self._close_fds(list(self._fds))
        self._fds.clear()
        calls = list(self._calls.values())
        self._calls.clear()
        for call in calls:
            call._lose(ConnectionLost(f"the connection to {self.label} ended", "try again"))
            if isinstance(call, ServerCall):
                call._abandon()
        self._link, self.kin = None, set()  # in no circle, our buffers go at once: on an idle node the collector comes after hours


class Server:
    """A listening socket and the peers connected to it."""

    def __init__(self) -> None:
        self.peers: set[Peer] = set()
        self._kin: dict[tuple[object, ...], set[Peer]] = {}
        self._close: Callable[[], None] = lambda: None
        self.take: Callable[[socket.socket, str], None] = lambda sock, _address: sock.close()
        """Of TLS: serves a connection that came another way, from that address."""

    def _check_room(self, caller: Caller) -> None:
        """TooManyConnections, unless the caller may have another connection."""
        if caller.kind == "local" and caller.uid in (0, os.getuid()):
            return
        most = CONNECTIONS_NODE_MAX if caller.kind in ("node", "personal") else CONNECTIONS_EACH_MAX
        if len(self._kin.get(_who(caller), ())) >= most:
            raise TooManyConnections(f"{caller} has {most} connections here already", "end some")
        if caller.kind == "local" and len(self.peers) >= resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2:
            raise TooManyConnections("all users of this machine have too many connections here", "try again later")

    def _joined(self, peer: Peer) -> None:
        key = _who(peer.caller)
        kin = peer.kin = self._kin.setdefault(key, set())

        def left(_future: object) -> None:
            self.peers.discard(peer)
            kin.discard(peer)
            if not kin:
                self._kin.pop(key, None)

        self.peers.add(peer)
        kin.add(peer)
        peer.lost.add_done_callback(left)

    async def close(self) -> None:
        """Stop listening and end every connection."""
        self._close()
        for peer in list(self.peers):
            peer.close()


def params_as(call: ServerCall, kind: type[T]) -> T:
    """Return the parameters of a call as a `kind`. Raises UsageError."""
    try:
        return msgspec.convert(call.params, kind)
    except msgspec.ValidationError as error:
        raise UsageError(f"bad parameters: {error}") from error


def _who(caller: Caller) -> tuple[object, ...]:
    """Return whose connections count together. A user's jobs cannot keep the user out."""
    return caller.kind, caller.vo, caller.name, caller.uid, bool(caller.job), caller.address if caller.kind == "anonymous" else ""


async def serve_unix(
    path: Path,
    handlers: Mapping[str, Method],
    *,
    mode: int = 0o600,
    allowed_uid: int | None = None,
    strangers: bool = False,
) -> Server:
    """Listen on a Unix socket; callers are `local` with the uid the kernel tells.

    `allowed_uid` refuses every other uid (root included unless it is the one) before a byte is read. `strangers`: anybody may come (see `Peer`).
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(FileNotFoundError):
        path.unlink()
    listener = (GuestSocket if mode & 0o077 else socket.socket)(socket.AF_UNIX, socket.SOCK_STREAM)
    bind_path(listener, path)
    inode = path.lstat().st_ino
    path.chmod(mode)
    listener.listen(512)
    server = Server()

    def taken(sock: socket.socket, _address: object) -> None:
        _pid, uid = peer_ids(sock)
        if allowed_uid is not None and uid != allowed_uid:
            sock.close()
            return
        caller = Caller(kind="local", uid=uid)
        try:
            server._check_room(caller)
        except TooManyConnections as error:
            with contextlib.suppress(OSError):
                sock.send(frames.encode(Frame(Kind.ERROR, 1, error.to_wire())))  # to the first call, which it is making
            sock.close()
            return
        peer = Peer(handlers, caller=caller, ours_odd=False, label=str(caller), is_stranger=strangers and uid != 0)
        UnixLink(sock, peer)
        server._joined(peer)

    stop = accept_each(listener, taken)

    def close() -> None:
        stop()
        unlink_own(path, inode)

    server._close = close
    return server


async def connect_unix(path: Path, handlers: Mapping[str, Method] | None = None) -> Peer:
    """Connect to a Unix socket.

    Raises:
        NoConnection: nobody listens there. Environment's fault; definite.
    """
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.setblocking(False)
    try:
        with address_of(path) as address:
            await asyncio.get_running_loop().sock_connect(sock, address)
    except OSError as error:
        sock.close()
        raise NoConnection(f"nothing listens on {path}", "is the node up? try `xos status`") from error
    return over_unix(sock, handlers or {}, ours_odd=True, label=str(path))


def over_unix(sock: socket.socket, handlers: Mapping[str, Method], *, ours_odd: bool, label: str) -> Peer:
    """Return our end of a connected Unix socket; of the two ends one is `ours_odd`."""
    _pid, uid = peer_ids(sock)
    peer = Peer(handlers, caller=Caller(kind="local", uid=uid), ours_odd=ours_odd, label=label)
    UnixLink(sock, peer)
    return peer


class _Refusing(dict[str, Handler]):
    """A handler table that answers every method by one error."""

    def __init__(self, error: XosError) -> None:
        super().__init__()
        self._error = error

    def get(self, _key: object, _default: object = None) -> Handler:
        async def refuse(_call: ServerCall) -> None:
            raise self._error

        return refuse


async def serve_tls(
    host: str,
    port: int,
    context: ssl.SSLContext,
    handlers: Mapping[str, Method],
    identify: Identify,
    failed: Callable[[ssl.SSLError, str], None],
    others: Mapping[bytes, Callable[[socket.socket], Awaitable[None]]] | None = None,
) -> Server:
    """Listen with TLS; `identify(ssl_object, peer_address)` returns the caller or raises to refuse the connection.

    `failed(error, peer_address)` hears of handshakes that OpenSSL refused by itself. `others` get the connections that begin with a certain byte.
    """
    server = Server()
    loop = asyncio.get_running_loop()
    greeting: dict[asyncio.Task[None], str] = {}

    def make_peer(address: str, transport: asyncio.Transport) -> Peer:
        try:
            caller = identify(transport.get_extra_info("ssl_object"), address)
            server._check_room(caller)
        except XosError as error:
            # TLS is done, so the client is told why: every call it makes is answered by the refusal, nothing else is served.
            log.info("connection from %s refused: %s", address, error)
            refused = Caller("anonymous", address=address)
            peer = Peer(_Refusing(error), caller=refused, ours_odd=False, label=f"refused {address}", is_stranger=True)
            loop.call_later(REFUSED_S, peer.close)
            return peer
        is_stranger = caller.kind == "anonymous"
        peer = Peer(handlers, caller=caller, ours_odd=False, label=f"{caller.kind} {caller.name or address}", is_stranger=is_stranger)
        server._joined(peer)
        return peer

    async def greet(sock: socket.socket, address: str) -> None:
        try:
            if not (others and await _give_away(sock, others)):
                link = functools.partial(StreamLink, functools.partial(make_peer, address))
                await loop.connect_accepted_socket(link, sock, ssl=context, ssl_handshake_timeout=HANDSHAKE_S)
        except ssl.SSLError as error:
            failed(error, address)
        except OSError as error:
            log.info("connection from %s ended during its handshake: %r", address, error)

    def taken(sock: socket.socket, address: str) -> None:
        if sum(host == address for host in greeting.values()) >= HANDSHAKES_EACH_MAX:
            sock.close()
            return
        task = loop.create_task(greet(sock, address), name=f"handshake with {address}")
        greeting[task] = address
        task.add_done_callback(greeting.pop)

    stop = accept_each(socket.create_server((host, port), backlog=512), lambda sock, address: taken(sock, address[0]))

    def close() -> None:
        stop()
        for task in greeting:
            task.cancel()

    server._close, server.take = close, taken
    return server


async def _give_away(sock: socket.socket, others: Mapping[bytes, Callable[[socket.socket], Awaitable[None]]]) -> bool:
    """Hand a connection to the one that its first byte names, if any. It is closed if that fails."""
    try:
        sock.setblocking(False)
        async with asyncio.timeout(HANDSHAKE_S):
            if (other := others.get(await first_byte(sock))) is not None:
                await other(sock)
    except BaseException:
        sock.close()
        raise
    return other is not None


async def connect_tls(
    host: str,
    port: int,
    context: ssl.SSLContext,
    server_hostname: str,
    *,
    identify: Identify,
    handlers: Mapping[str, Method] | None = None,
    timeout_s: float = 5.0,
    reach_s: float = 5.0,
    who: str = "",
    way: Callable[[], Awaitable[socket.socket]] | None = None,
) -> Peer:
    """Connect with TLS. `identify` checks the server's certificate (after OpenSSL did) and names it. `who`: as errors call it; else by address.
    `way` makes the connection in place of TCP to that address.

    Raises:
        NoConnection: no connection within `timeout_s`, or by TCP alone within `reach_s`; or the other side is not who it should be. Definite.
    """
    where = who or f"{host}:{port}"

    def make_peer(transport: asyncio.Transport) -> Peer:
        caller = identify(transport.get_extra_info("ssl_object"), host)
        return Peer(handlers or {}, caller=caller, ours_odd=True, label=f"{caller.name or where}")

    try:
        async with asyncio.timeout(UPLINK.allow(timeout_s, CONNECT_TRIPS)):
            sock = await (way() if way else reached(host, port, UPLINK.allow(reach_s, 6)))
            protocol = StreamLink(make_peer)
            await secured(sock, protocol, context=context, name=server_hostname)
            return await protocol.ready
    except ssl.SSLError as error:
        raise NoConnection(f"{where} could not prove who it is ({error.reason or 'TLS failed'})", "ask the VO's administrator") from error
    except (TimeoutError, OSError) as error:
        raise NoConnection(f"{where} does not answer", "is that node up? try `xos nodes`") from error
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise
        raise NoConnection(f"{where} refused the connection", "is your log-in still valid? try `xos whoami`") from None
