"""A FUSE connection on the event loop: reads requests, calls handlers, sends answers. Dull: the protocol is in `wire` and `replies`.

A request whose handler answers at once is answered before the next is read; others become tasks, which an interrupt cancels. Nothing a
handler does ends the session: errors become errnos, bugs become EIO and one log line. It ends when the kernel says so (unmounted,
aborted) or `close` is called. One thread, but for notifications.

The kernel has one queue for all users. So while several users are active, or one has used up their share of the outstanding
requests, the requests are read into a queue for each user, and each turn of the loop starts one of each. Requests with uid 0 never
wait there: they include the kernel's own releases and write-backs, which later requests rely on.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import logging
import os
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol

from xtreemos.foundation.util.shares import Shares, Turns
from xtreemos.xtreemfs.fuse import constants as c
from xtreemos.xtreemfs.fuse import device, replies, wire
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.constants import Op
from xtreemos.xtreemfs.fuse.contained import Contained
from xtreemos.xtreemfs.fuse.errors import ELSEWHERE, ELSEWHERE_S, FuseError, ProtocolError, SessionEnded
from xtreemos.xtreemfs.fuse.inbox import Inbox
from xtreemos.xtreemfs.fuse.notifications import Notifications
from xtreemos.xtreemfs.fuse.notify import Notifier
from xtreemos.xtreemfs.fuse.options import MountOptions, Negotiated
from xtreemos.xtreemfs.fuse.slots import Slots
from xtreemos.xtreemfs.fuse.slow import OVERDUE, SlowRequest, Verdict
from xtreemos.xtreemfs.fuse.statistics import Statistics, operation_name

log = logging.getLogger(__name__)

DRAIN_MAX = 16  # requests answered before the event loop gets a turn
CONTENDED_S = 0.1  # users take turns for so long after two consecutive requests came from different users
FULL_BYTES = 1 << 62  # more than ever wait
STANDSTILL_S = 0.1  # without all answers as the session finishes; then it reads on until they are there
LOOK_AGAIN_S = 0.5  # after a signal that did not end the caller: another may
SWEEP_S = 0.1  # a request is slow after so long
JUDGE_AGAIN_S = 1.0  # between two verdicts on one request
VERDICTS_PER_S = 50  # if more requests wait, the old ones are judged less often
CANCEL_AGAIN_S = 2.0  # at the end of the session, a cancelled handler has so long to clean up
IOV_MAX = 1000  # parts of one writev; the system's limit is 1024
ERRNO_END = 512  # the kernel takes smaller ones only
_WITHOUT_CALLER = frozenset({Op.RELEASE, Op.RELEASEDIR, Op.FORGET})


class FileSystem(Protocol):
    """What a session calls by name; the other methods it finds by `replies.ROUTES`. `handlers.Handlers` has them all."""

    def init(self, session: Session) -> None:
        """The mount is there."""

    def destroy(self) -> None:
        """The mount has ended."""

    def forget(self, request: m.Forget) -> Awaitable[None] | None:
        """The kernel gives lookup counts back."""


@dataclass(slots=True)
class _Waiting:
    """A request whose handler has not answered. Without `encode` nothing is sent."""

    task: asyncio.Future[Any]
    opcode: int
    pid: int
    encode: replies.Encoder | None
    request: m.Request | None
    payload_bytes: int
    nodeid: int
    has_caller: bool
    since_s: float
    judge_s: float
    """Loop time of the next verdict."""
    uid: int
    table: Shares[int]
    """In which it counts."""
    failure: int = 0
    """The errno for which its handler was cancelled."""

    def as_slow(self, now_s: float) -> SlowRequest:
        name = self.request.name if isinstance(self.request, m.Lookup) else b""
        return SlowRequest(self.opcode, self.pid, self.nodeid, name, self.has_caller, now_s - self.since_s, self.uid)

    def move(self, table: Shares[int]) -> None:
        """Let it count in another table."""
        self.table.remove(self.uid)
        self.table = table
        table.add(self.uid)

    def cancel(self, number: int, now_s: float, message: str | None = None) -> None:
        """Cancel the handler. Its time begins anew, because it may wait again while it cleans up."""
        self.failure, self.since_s, self.judge_s = number, now_s, now_s + JUDGE_AGAIN_S
        self.task.cancel(message)


def _payload_bytes(request: m.Request) -> int:
    return len(request.data) if isinstance(request, m.Write) else 0


class Session(Notifications):
    """One connection on descriptor `fd`, which it owns. With `negotiated` (of a cloned descriptor) it does not expect INIT."""

    def __init__(self, fd: int, handlers: FileSystem, options: MountOptions, *, negotiated: Negotiated | None = None) -> None:
        self.fd = fd
        self.options = options
        self.handlers = handlers
        self.stray_interrupt: Callable[[int], None] | None = None  # called with the unique of a request that is not ours: of a clone's
        self._loop = asyncio.get_running_loop()
        self.slots = Slots(max(c.READ_BUFFER_BYTES_MIN, options.max_write_bytes + c.PAGE_BYTES))
        """What programs write arrives in them."""
        self._inbox = Inbox(self.slots)
        super().__init__(
            Notifier(fd, threads=options.notify_threads, slots=options.notify_queue_max),
            Notifier(fd, threads=options.notify_threads, slots=options.notify_queue_max),
        )
        self._decoders: dict[int, wire.Decoder] = dict(wire.DECODERS)
        self._routes: dict[int, tuple[Callable[[Any], Any], replies.Encoder]] = {}
        self._waiting: dict[int, _Waiting] = {}  # by unique
        self._outstanding = Shares[int](options.outstanding_max)  # by uid, as the next two; each of _waiting counts in one of them
        self._stalled = Shares[int](options.stalled_max)
        self._lock_waits = Shares[int](options.lock_waits_max)
        self._stalled_bytes = 0
        self._sweeping: asyncio.TimerHandle | None = None
        self._turns = Turns[int, tuple[int, m.Request]]()  # by uid; with the opcode
        self._queued: dict[int, int] = {}  # unique -> thread, of the requests in _turns
        self._next_round: asyncio.Handle | None = None
        self._last_uid = 0
        self._contended_until_s = 0.0
        self._payload_bytes = 0
        self._paused = False
        self._ready: asyncio.Future[None] = self._loop.create_future()
        self._ended = asyncio.Event()
        self._requests: Counter[int] = Counter()
        self._deferred: Counter[int] = Counter()
        self._errors: Counter[int] = Counter()
        self._bugs = 0
        self._destroyed = False
        self._gone = False  # the kernel has ended it: nobody waits for answers
        if negotiated is not None:
            self._agree(negotiated)

    # life

    def start(self) -> None:
        """Begin to read. The descriptor must be mounted, or a clone of one that is."""
        os.set_blocking(self.fd, False)
        self._loop.add_reader(self.fd, self._on_readable)

    async def wait_ready(self) -> None:
        """Return when the negotiation is done.

        Raises:
            ProtocolError: the kernel is too old.
            SessionEnded: the mount ended before.
        """
        ended = asyncio.ensure_future(self._ended.wait())
        try:
            waits: list[asyncio.Future[Any]] = [self._ready, ended]
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            ended.cancel()
        if not self._ready.done():
            raise SessionEnded("the file system was unmounted before the kernel opened it")
        self._ready.result()

    async def wait_ended(self) -> None:
        """Return when the kernel has ended the connection: unmounted or aborted."""
        await self._ended.wait()

    @property
    def has_ended(self) -> bool:
        """Tell whether the kernel has ended the connection, or `close` was called."""
        return self._ended.is_set()

    async def finish(self) -> None:
        """Read no more; return when all that was read is answered, but for a program that waits for a lock."""
        self._count(FULL_BYTES)
        self.start_all_requests()
        while busy := [row.task for row in self._waiting.values() if row.table is not self._lock_waits]:
            if stuck := (await asyncio.wait(busy, timeout=STANDSTILL_S))[1]:
                self._count(-FULL_BYTES)  # they may wait for the kernel, and that for pages to be written back
                try:
                    await asyncio.wait(stuck)
                finally:
                    self._count(FULL_BYTES)
                    self.start_all_requests()

    async def close(self) -> None:
        """Stop reading, cancel what is not answered (its callers get EIO), close the descriptor.

        If it was the last one and the file system is still mounted, its users see ENOTCONN from then on.
        """
        self._stop()
        for _opcode, request in self._turns.take_out(lambda _item: True):
            self._send_error(request.unique, errno.EIO)
        while self._waiting:
            for waiting in list(self._waiting.values()):
                waiting.task.cancel()
            await asyncio.wait([waiting.task for waiting in self._waiting.values()], timeout=CANCEL_AGAIN_S)
            await asyncio.sleep(0)  # their callbacks run in the next turn
        self._destroy()
        self.slots.close()
        await asyncio.gather(self._notifier.close(), self._names.close())
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1

    def _stop(self) -> None:
        if not self._ended.is_set():
            self._loop.remove_reader(self.fd)
            self._ended.set()
            self._end_retrieving()

    def _destroy(self) -> None:
        if not self._destroyed:
            self._destroyed = True
            try:
                self.handlers.destroy()
            except BaseException:  # noqa: BLE001  # a file system's bug must not end the mount; _bug logs it
                self._bug(Op.DESTROY, 0)

    # reading

    def _on_readable(self) -> None:
        for _ in range(DRAIN_MAX):
            try:
                length = self._inbox.read(self.fd)
            except BlockingIOError:
                break
            except OSError as failed:
                # ENOENT: the request was called off while it was read.
                if failed.errno not in {errno.ENOENT, errno.EINTR, errno.ENODEV, errno.ECONNABORTED}:
                    log.error("reading the FUSE device failed: %s", failed)  # noqa: TRY400  # no stack tells more
                if failed.errno in device.READ_ENDS:
                    self._on_ended()
                    break
                continue
            if length == 0:  # the device never does this; a socket in a test that was closed does
                self._on_ended()
                break
            self._on_message(length)
            if self._paused or self._ended.is_set():
                break

    def _on_ended(self) -> None:
        self._gone = True
        self._stop()
        for waiting in list(self._waiting.values()):
            waiting.task.cancel()

    def _on_message(self, length: int) -> None:
        if length < c.HEADER_IN_BYTES:
            log.error("the kernel sent %d bytes, which is no request", length)
            return
        said, opcode, unique, nodeid, uid, gid, pid, extensions = wire.HEADER_IN.unpack_from(self._inbox.head)
        self._requests[opcode] += 1
        try:
            if said != length:
                raise ProtocolError(f"a message of {length} bytes says {said}")  # answered like a handler's error
            who = unique, nodeid, uid or (gid if gid in self.options.stand_ins else 0), gid, pid
            if opcode not in self._routes:
                message = memoryview(self._inbox.message(length))[:length]
                self._on_control(wire.decode_body(opcode, who, message, (said, length, extensions), self._decoders))
                return
            if opcode == Op.WRITE and length >= wire.WRITE_HEAD_BYTES:
                request: m.Request = wire.write(who, self._inbox.head, self._inbox.written(length))
            else:
                request = self._decoders[opcode](who, self._inbox.message(length), length - 8 * extensions, length)
        except FuseError as error:
            self._send_error(unique, error.errno)
        except BaseException:  # noqa: BLE001  # a file system's bug must not end the mount; _bug logs it
            self._bug(opcode, unique)
        else:
            if request.uid and self._must_queue(request.uid):
                self._queue(opcode, request)
            else:
                self._start(opcode, request)

    def _start(self, opcode: int, request: m.Request) -> None:
        handler, encode = self._routes[opcode]
        try:
            if opcode == Op.SETLKW and not self._lock_waits.has_room(request.uid):
                raise FuseError(errno.ENOLCK)
            answer = handler(request)
            if hasattr(answer, "__await__"):
                self._spawn(opcode, request, answer, encode)
                return
            body = encode(answer, request)
        except FuseError as error:
            self._send_error(request.unique, error.errno)
        except BaseException:  # noqa: BLE001  # a file system's bug must not end the mount; _bug logs it
            self._bug(opcode, request.unique)
        else:
            self._send(request.unique, body)

    def _on_control(self, request: m.Request) -> None:
        """Deal with what no handler answers."""
        match request:
            case m.Forget():
                answer = self.handlers.forget(request)
                if answer is not None:
                    self._spawn(Op.FORGET, request, answer, None)
            case m.Interrupt():
                if not self.interrupt(request.target) and self.stray_interrupt is not None:
                    self.stray_interrupt(request.target)
            case m.Init():
                self._on_init(request)
            case m.NotifyReply():
                self._retrieved(request)
            case m.Destroy():
                self._destroy()
                self._send(request.unique, b"")
            case _:
                self._send_error(request.unique, errno.ENOSYS)

    def _on_init(self, init: m.Init) -> None:
        try:
            agreed, body = replies.negotiate(init, self.options)
        except ProtocolError as refused:
            self._send_error(init.unique, errno.EPROTO)
            if not self._ready.done():
                self._ready.set_exception(refused)
            return
        self._send(init.unique, body)
        if agreed is not None:
            self._agree(agreed)

    def _agree(self, agreed: Negotiated) -> None:
        self._negotiated = agreed
        self._decoders = wire.decoders(agreed.flags)
        self._routes = {op: (getattr(self.handlers, name), encode) for op, (name, encode) in replies.ROUTES.items()}
        try:
            self.handlers.init(self)
        except BaseException:  # noqa: BLE001  # a file system's bug must not end the mount; _bug logs it
            self._bug(Op.INIT, 0)
        if not self._ready.done():
            self._ready.set_result(None)

    def interrupt(self, unique: int) -> bool:
        """Cancel the handler of request `unique`, or see later whether to (`MountOptions.gives_up`); tell whether it was there.

        The kernel gives an interrupt to whoever reads next, so with clones it may be another's: `stray_interrupt` hears of that.
        """
        waiting = self._waiting.get(unique)
        if unique in self._queued:  # its handler runs in any case, because a close has to release locks
            self._loop.call_later(LOOK_AGAIN_S, self.interrupt, unique)
            return True
        if waiting is None:
            return False  # answered meanwhile, or a clone's: one reader reads in order, so it is not still to come
        if waiting.opcode != Op.SETLKW and not self.options.gives_up(waiting.pid):
            self._loop.call_later(LOOK_AGAIN_S, self.interrupt, unique)  # the kernel tells of the first signal only
            return True
        waiting.cancel(errno.EINTR, self._loop.time())
        return True

    def abort(self, is_wanted: Callable[[SlowRequest], bool], number: int) -> list[asyncio.Future[Any]]:
        """Cancel the handlers of some requests without grace, for the errno `number`. Return their tasks."""
        self.start_all_requests()
        now_s = self._loop.time()
        found = [waiting for waiting in self._waiting.values() if is_wanted(waiting.as_slow(now_s))]
        for waiting in found:
            waiting.cancel(number, now_s, OVERDUE)
        return [waiting.task for waiting in found]

    # users in turn

    def _must_queue(self, uid: int) -> bool:
        if uid != self._last_uid:
            self._contended_until_s = self._loop.time() + CONTENDED_S if self._last_uid else 0.0
            self._last_uid = uid
        return bool(self._queued) or self._loop.time() < self._contended_until_s or not self._outstanding.has_room(uid)

    def _queue(self, opcode: int, request: m.Request) -> None:
        self._turns.add(request.uid, (opcode, request))
        self._queued[request.unique] = request.pid
        self._count(_payload_bytes(request))

    def _round(self) -> None:
        self._next_round = None
        if not self._ended.is_set():
            for opcode, request in self._turns.round(self._outstanding.has_room):
                self._dequeue(opcode, request)

    def _dequeue(self, opcode: int, request: m.Request) -> None:
        del self._queued[request.unique]
        self._start(opcode, request)
        self._count(-_payload_bytes(request))

    def _start_queued(self, is_wanted: Callable[[m.Request], bool]) -> None:
        for opcode, request in self._turns.take_out(lambda item: is_wanted(item[1])):
            self._dequeue(opcode, request)

    def start_all_requests(self) -> None:
        """Call the handlers of all requests that wait for their user's turn, so that fencing overlooks none."""
        self._start_queued(lambda _request: True)

    def start_requests_of(self, nodeid: int) -> None:
        """Call the handlers of an inode's requests that have been read, and wait for their user's turn."""
        self._start_queued(lambda request: request.nodeid == nodeid)

    # handlers that take their time

    def _spawn(self, opcode: int, request: m.Request, answer: Awaitable[Any], encode: replies.Encoder | None) -> None:
        task = asyncio.ensure_future(Contained(answer) if asyncio.iscoroutine(answer) else answer, loop=self._loop)
        self._deferred[opcode] += 1
        payload = _payload_bytes(request)
        is_write_back = isinstance(request, m.Write) and request.write_flags & c.WRITE_CACHE
        has_caller, now_s = not is_write_back and opcode not in _WITHOUT_CALLER, self._loop.time()
        kept = None if payload else request  # a write's request holds its slot, and its encoder does not look at it
        table = self._lock_waits if opcode == Op.SETLKW else self._outstanding
        table.add(request.uid)
        self._waiting[request.unique] = _Waiting(
            task, opcode, request.pid, encode, kept, payload, request.nodeid, has_caller, now_s, now_s + SWEEP_S, request.uid, table
        )
        if self._sweeping is None and self.options.verdict is not None:
            self._sweeping = self._loop.call_later(SWEEP_S, self._sweep, self.options.verdict)
        task.add_done_callback(functools.partial(self._on_done, request.unique))
        self._count(payload)

    def _sweep(self, verdict: Verdict) -> None:
        """End the slow requests that the file system gives up, and keep the others from filling the bounds."""
        self._sweeping = self._loop.call_later(SWEEP_S, self._sweep, verdict) if self._waiting else None
        now_s = self._loop.time()
        for waiting in [row for row in self._waiting.values() if row.judge_s <= now_s]:
            waiting.judge_s = now_s + max(JUDGE_AGAIN_S, min(now_s - waiting.since_s, len(self._waiting) / VERDICTS_PER_S))
            if number := verdict(waiting.as_slow(now_s)):
                waiting.cancel(number, now_s, OVERDUE)
            elif now_s - waiting.since_s >= JUDGE_AGAIN_S and waiting.table is self._outstanding and self._stalled.has_room(waiting.uid):
                waiting.move(self._stalled)
                self._stalled_bytes += waiting.payload_bytes
        self._count(0)

    def _count(self, payload_bytes: int) -> None:
        """Requests wait, or no longer, with so many bytes more: read, and start queued ones, as long as there is room."""
        self._payload_bytes += payload_bytes
        options = self.options
        if self._queued and self._next_round is None and any(map(self._outstanding.has_room, self._turns.members())):
            self._next_round = self._loop.call_soon(self._round)
        counted_bytes = self._payload_bytes - min(self._stalled_bytes, options.stalled_bytes_max)
        is_full = self._outstanding.total >= options.outstanding_max or counted_bytes >= options.payload_bytes_max
        if is_full != self._paused and not self._ended.is_set():
            self._paused = is_full
            if is_full:
                self._loop.remove_reader(self.fd)
            else:
                self._loop.add_reader(self.fd, self._on_readable)

    def _on_done(self, unique: int, task: asyncio.Future[Any]) -> None:
        waiting = self._waiting.pop(unique)
        waiting.table.remove(waiting.uid)
        if waiting.table is self._stalled:
            self._stalled_bytes -= waiting.payload_bytes
        self._answer(unique, waiting, task)  # after the end it only looks at the result
        self._count(-waiting.payload_bytes)

    def _answer(self, unique: int, waiting: _Waiting, task: asyncio.Future[Any]) -> None:
        try:
            answer = task.result()
            body = waiting.encode(answer, waiting.request) if waiting.encode is not None else None
        except asyncio.CancelledError:
            if not waiting.failure and not self._ended.is_set():
                log.error("%s (unique %d): its handler was cancelled by somebody else", operation_name(waiting.opcode), unique)  # noqa: TRY400  # no stack tells more
            self._send_error(unique, waiting.failure or errno.EIO, reply=waiting.encode is not None)
        except FuseError as error:
            if error.errno != ELSEWHERE:
                self._send_error(unique, error.errno, reply=waiting.encode is not None)
            elif waiting.request is None or waiting.failure or self._ended.is_set():
                self._send_error(unique, waiting.failure or errno.EIO, reply=waiting.encode is not None)
            else:
                self._spawn(waiting.opcode, waiting.request, self._repeat(waiting.opcode, waiting.request), waiting.encode)
        except BaseException:  # noqa: BLE001  # a file system's bug must not end the mount; _bug logs it
            self._bug(waiting.opcode, unique, reply=waiting.encode is not None)
        else:
            if body is not None:
                self._send(unique, body)

    async def _repeat(self, opcode: int, request: m.Request) -> Any:
        await asyncio.sleep(ELSEWHERE_S)
        answer = self._routes[opcode][0](request)
        return await answer if hasattr(answer, "__await__") else answer

    # answering

    def _send(self, unique: int, body: replies.Encoded) -> None:
        if self._gone:
            return
        try:
            if isinstance(body, list):
                parts = body if len(body) <= IOV_MAX else [b"".join(body)]
                os.writev(self.fd, [replies.header(unique, sum(map(len, parts))), *parts])
            else:
                os.write(self.fd, replies.header(unique, len(body)) + body)
        except OSError as failed:
            self._on_send_failed(unique, failed)

    def _on_send_failed(self, unique: int, failed: OSError) -> None:
        if failed.errno == errno.EINVAL:
            # The kernel cannot read our answer. For some faults it has told the program EIO already, for others it still waits.
            log.error("unique %d: the kernel refuses our answer", unique)
            self._bugs += 1
            self._send_error(unique, errno.EIO)
        elif failed.errno not in {errno.ENOENT, *device.GONE}:  # ENOENT: the request was given up; the others: the reader will see it
            log.error("unique %d: answering failed: %s", unique, failed)

    def _send_error(self, unique: int, number: int, *, reply: bool = True) -> None:
        self._errors[number] += 1
        if not reply or self._gone:
            return
        try:
            os.write(self.fd, replies.header(unique, 0, number if 0 < number < ERRNO_END else errno.EIO))
        except OSError as failed:
            if failed.errno not in {errno.ENOENT, *device.GONE}:
                log.error("unique %d: answering %d failed: %s", unique, number, failed)  # noqa: TRY400  # no stack tells more

    def _bug(self, opcode: int, unique: int, *, reply: bool = True) -> None:
        """Log the exception that is being handled, and answer EIO. A KeyboardInterrupt goes on: it is a signal's, no handler's."""
        if isinstance(sys.exception(), KeyboardInterrupt):
            raise  # noqa: PLE0704  # it is being handled
        self._bugs += 1
        log.exception("%s (unique %d) failed with what is no FuseError; the program is told EIO", operation_name(opcode), unique)  # noqa: LOG004  # it is being handled
        self._send_error(unique, errno.EIO, reply=reply and unique != 0)

    # for root, for other processes, for people

    def backing_open(self, fd: int) -> int:
        """Register open file `fd` for passthrough and return its id; `fd` may be closed then. OSError as the kernel says (EPERM: not root)."""
        return device.backing_open(self.fd, fd)

    def backing_close(self, backing_id: int) -> None:
        """Forget a registered file; opens that use it go on."""
        device.backing_close(self.fd, backing_id)

    def clone(self) -> int:
        """Return a further descriptor of this mount, to be read by another process; each request goes to one of them."""
        return device.clone(self.fd)

    def unanswered(self) -> frozenset[int]:
        """Return the uniques of the requests that wait for their handlers."""
        return frozenset(self._waiting)

    def slow_requests(self) -> list[SlowRequest]:
        """Return the requests that wait for their handlers, with their ages."""
        now_s = self._loop.time()
        return [waiting.as_slow(now_s) for waiting in self._waiting.values()]

    def statistics(self) -> Statistics:
        """Return what happened so far."""
        return Statistics(
            requests={operation_name(op): count for op, count in sorted(self._requests.items())},
            deferred={operation_name(op): count for op, count in sorted(self._deferred.items())},
            errors={errno.errorcode.get(number, str(number)): count for number, count in sorted(self._errors.items())},
            bugs=self._bugs,
            outstanding=self._outstanding.total + self._stalled.total + len(self._queued),
            lock_waits=self._lock_waits.total,
            askers=tuple(sorted({*self._queued.values(), *(row.pid for row in self._waiting.values())})),
            payload_bytes=self._payload_bytes,
            paused=self._paused,
            extra_slots=self.slots.extra,
            notifications=self._notifier.sent + self._names.sent,
        )
