"""Carries out what `machine.Foreman` decides: one thread that owns all workers of an executor, their pipes, and the calls under way.

Other threads only leave calls in `_inbox` and ring. Arguments are pickled here, when a worker has room for them: a million waiting calls cost no more
than their objects. Results are unpickled here as well, so callbacks of futures run in this thread.
"""

from __future__ import annotations

import atexit
import codecs
import contextlib
import json
import logging
import os
import re
import selectors
import signal
import subprocess
import sys
import threading
import time
import types
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import IO, Any

from xtreemos.errors import InternalError, XosError
from xtreemos.foundation.signals import signal_name
from xtreemos.futures import culprit, machine, worker
from xtreemos.futures.errors import CallLost, CannotSend, FarTraceback, NoWorker
from xtreemos.futures.places import Terms
from xtreemos.names import ENV_EXCLUDE, FAIL_FAST

log = logging.getLogger("xtreemos.futures")

READ_BYTES = WRITE_BYTES = 1 << 20
FULL_BYTES = 1 << 18
"""With as much on its way to a worker, nothing more is made ready for it."""
KEPT_MAX, KEPT_BYTES_MAX = 64, 1 << 20
"""Functions that a worker keeps for further calls, and the size of one; larger ones come with each call."""
LAST_WORDS_BYTES = 2000
XOS_LINE = re.compile(rb"^xos: ([^\n]*)\n", re.MULTILINE)
"""What `xos run` itself says: the same for all workers on a node, so it is said once."""
JOB = re.compile(r"job j[a-z2-7]{12}")


class Function:
    """A function to be called, made into bytes when it is first sent."""

    __slots__ = ("data", "function", "kept")

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function
        self.data: bytes | None = None
        self.kept = isinstance(function, types.FunctionType)
        """Objects that can be called may change when they are: each call gets a new one, so they are not kept."""


@dataclass(slots=True)
class Task:
    """One call."""

    function: Function
    args: tuple[Any, ...]
    named: dict[str, Any]
    future: Future[Any]


@dataclass(eq=False)
class Held:
    """A call that waits for the futures among its arguments. `complete` returns the call with their results."""

    future: Future[Any]
    needs: list[Future[Any]]
    complete: Callable[[], Task]


class Crew:
    """The workers of one executor."""

    def __init__(self, terms: Terms, foreman: machine.Foreman) -> None:
        self._terms = terms
        self._foreman = foreman
        self._inbox: deque[Callable[[], None] | Task | Held] = deque()
        self._bell = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._rung = False
        self._over = False
        self._lock = threading.RLock()
        """Of `_inbox` and what belongs to it: nothing is put in when the thread has ended. Reentrant, for the garbage collector may call `close` anywhere."""
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._bell, selectors.EVENT_READ, self._hear)
        self._tasks: dict[int, Task] = {}
        self._task_count = 0
        self._held: dict[Held, int] = {}
        """How many futures each of these calls still waits for."""
        self._closes_later = False
        """`close` was called while calls were held: workers stay for them."""
        self._far: dict[int, Far] = {}
        self._unsent: set[Far] = set()
        self._asking: subprocess.Popen[bytes] | None = None
        self._said: set[str] = set()
        self._refusals: list[str] = []
        self._out = {1: Voice("stdout"), 2: Voice("stderr")}
        self.broken: XosError | None = None
        """Why there will never be a worker, if so."""
        self.thread = threading.Thread(target=self._run, name="xos-futures", daemon=True)
        self.thread.start()
        _crews.add(self)

    # For other threads.

    def submit(self, task: Task | Held) -> None:
        """Take a call.

        Raises:
            XosError: there will never be a worker for it (a `BrokenExecutor`).
        """
        if self.broken or not self._tell(task):
            raise self.broken or CallLost("the workers have ended")

    def close(self, *, cancel: bool = False) -> None:
        """End when all calls are done, or those that have begun."""
        self._tell(lambda: self._close(cancel=cancel))

    def kill(self, reason: str) -> None:
        """End at once."""
        self._tell(lambda: self._kill(CallLost(reason)))

    def join(self) -> None:
        """Wait until no worker is left; from a callback, which runs in the crew's own thread, return at once."""
        if threading.current_thread() is not self.thread:
            self.thread.join()

    def _tell(self, what: Callable[[], None] | Task | Held) -> bool:
        with self._lock:
            if self._over:
                return False
            self._inbox.append(what)
            if not self._rung:
                self._rung = True
                os.eventfd_write(self._bell, 1)
            return True

    # The thread.

    def _run(self) -> None:
        try:
            while not self._foreman.done:
                for key, _ in self._selector.select(self._foreman.wake_s(time.monotonic())):
                    key.data()
                while steps := self._foreman.plan(time.monotonic()):
                    for step in steps:
                        self._do(step)
                while self._unsent:
                    self._unsent.pop().write()
        except BaseException as error:
            log.exception("the thread that leads the workers failed")
            self.broken = InternalError(f"the workers are led no longer: {error!r}")
        finally:
            self._end()

    def _end(self) -> None:
        """Leave nothing behind: no process, and nobody who waits for a call."""
        with self._lock:
            self._over = True
            os.close(self._bell)
        if self._asking:
            self._asking.kill()
            self._asking.communicate()
        for far in self._far.values():
            far.kill()
        self._selector.close()
        untaken = [what for what in self._inbox if isinstance(what, Task | Held)]
        tasks: list[Task | Held] = [*self._tasks.values(), *self._held, *untaken]
        for task in tasks:
            if task.future.running() or task.future.set_running_or_notify_cancel():
                task.future.set_exception(self.broken or CallLost("the workers have ended"))

    def _hear(self) -> None:
        with self._lock:
            os.eventfd_read(self._bell)
            self._rung = False
            news, self._inbox = self._inbox, deque()
        for what in news:
            if isinstance(what, Task):
                self._take(what)
            elif isinstance(what, Held):
                self._hold(what)
            else:
                what()

    def _take(self, task: Task) -> None:
        self._task_count += 1
        self._tasks[self._task_count] = task
        self._foreman.submitted(self._task_count)

    def _hold(self, held: Held) -> None:
        self._held[held] = len(held.needs)
        reference = weakref.ref(held)  # a future keeps its callbacks, and must not keep the arguments of other calls

        def ended(future: Future[Any]) -> None:
            self._tell(lambda: self._release(reference(), future))

        for future in (*held.needs, held.future):  # the call's own future ends early if it is cancelled
            future.add_done_callback(ended)

    def _release(self, held: Held | None, ended: Future[Any]) -> None:
        """Go on with a held call after one of its futures has ended. It fails or is cancelled as soon as one of them is."""
        if held is None or held not in self._held:
            return
        self._held[held] -= 1
        if ended.cancelled():
            held.future.cancel()
            self._drop(held, CallLost("the call was cancelled"))
        elif (error := ended.exception()) is not None:
            self._drop(held, error)
        elif not self._held[held]:
            del self._held[held]
            self._take(held.complete())
        if self._closes_later and not self._held:
            self._close(cancel=False)

    def _drop(self, held: Held, error: BaseException) -> None:
        del self._held[held]
        if held.future.set_running_or_notify_cancel():
            held.future.set_exception(error)

    def _do(self, step: machine.Step) -> None:
        match step:
            case machine.Send(number, call):
                self._send(self._far[number], call)
            case machine.Start(number, node):
                self._far[number] = Far(self._terms, number, node, self)
            case machine.Finish(number):
                self._far[number].finish()
            case machine.Recall(number):
                self._far[number].send(worker.RECALL)
            case machine.Fail(calls, error):
                self._fail(calls, error)
            case machine.Ask():
                self._ask()

    def _send(self, far: Far, call: int) -> None:
        task = self._tasks[call]
        if not task.future.running() and not task.future.set_running_or_notify_cancel():
            del self._tasks[call]
            self._foreman.dropped(far.number, call)
            return
        try:
            far.call(call, task)
        except Exception as error:  # noqa: BLE001  # whatever pickling raises is this call's failure
            del self._tasks[call]
            self._foreman.dropped(far.number, call)
            task.future.set_exception(culprit.explain(error, task.function.function, task.args, task.named))

    def _fail(self, calls: tuple[int, ...], error: XosError) -> None:
        for call in calls:
            task = self._tasks.pop(call, None)  # None: its answer came in this very moment
            if task is None:
                continue
            if task.future.running() or task.future.set_running_or_notify_cancel():
                task.future.set_exception(error)

    def _close(self, *, cancel: bool) -> None:
        for held in list(self._held) if cancel else ():
            held.future.cancel()
            self._drop(held, CallLost("the call was cancelled"))
        self._closes_later = bool(self._held)
        if not self._closes_later:
            self._foreman.close()
        for call in self._foreman.withdraw():
            future = self._tasks[call].future
            if cancel:
                future.cancel()
            if future.cancelled():  # by us, or before: no worker is started to find that out
                future.set_running_or_notify_cancel()
                del self._tasks[call]
            else:
                self._foreman.submitted(call)

    def _kill(self, reason: XosError) -> None:
        for held in list(self._held):
            self._drop(held, reason)
        self._foreman.abandon(reason)
        for far in self._far.values():
            far.kill()

    # Nodes.

    def _ask(self) -> None:
        asking = subprocess.Popen(self._terms.nodes_words(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        assert asking.stdout is not None
        self._asking = asking
        answer = bytearray()

        def hear() -> None:
            assert asking.stdout is not None
            if data := os.read(asking.stdout.fileno(), READ_BYTES):
                answer.extend(data)
                return
            self._selector.unregister(asking.stdout)
            asking.stdout.close()
            self._asking = None
            self._offer(asking.wait(), bytes(answer))

        self._selector.register(asking.stdout, selectors.EVENT_READ, hear)

    def _offer(self, code: int, answer: bytes) -> None:
        if code:
            self._foreman.unanswered(answer.decode(errors="replace").strip().removeprefix("xos: "), time.monotonic())
            return
        self._foreman.offered((machine.Place.of(row) for row in json.loads(answer) if not row.get("excluded")), time.monotonic())
        if not self._far and (why := self._foreman.why_full()):
            self.say(f"all nodes are full; waiting for one ({why})")

    # Workers.

    def say(self, text: str) -> None:
        """Tell the user something, once."""
        if text not in self._said:
            self._said.add(text)
            log.warning("xos: %s", text)

    def _tell_refusals(self) -> None:
        """Say which nodes took no worker, if there are others: else it is why calls fail, and stands there."""
        if any(far.ready for far in self._far.values()):
            for text in self._refusals:
                self.say(text)
            self._refusals.clear()

    def watch(self, file: IO[bytes], events: int, hear: Callable[[], None]) -> None:
        """Call `hear` whenever one of `events` is there; none: no longer."""
        if file in self._selector.get_map():
            if events:
                self._selector.modify(file, events, hear)
            else:
                self._selector.unregister(file)
        elif events:
            self._selector.register(file, events, hear)

    def frame(self, far: Far, kind: int, extra: int, number: int, data: memoryview) -> None:
        """Take what a worker says."""
        if kind in {worker.DONE, worker.FAILED} and number:
            self._foreman.answered(far.number, number, extra / 1e6, time.monotonic())
            if task := self._tasks.pop(number, None):
                _settle(task.future, kind, data, far.node)
        elif kind == worker.OUTPUT:
            self._out[1].write(bytes(data))
        elif kind == worker.READY:
            far.ready = True
            self._foreman.ready(far.number, time.monotonic())
            self._tell_refusals()
        elif kind == worker.RETURNED:
            self._foreman.returned(far.number, [number for (number,) in worker.NUMBERS.iter_unpack(data)])
        elif kind == worker.FAILED:
            error, text = worker.load(data)
            self.broken = NoWorker(f"the initializer failed on {far.node}")
            self.broken.__cause__ = _exception(error, text)
            self._kill(self.broken)

    def error_output(self, far: Far, data: bytes) -> None:
        """Pass on what a worker writes to standard error; before it has begun, that is why it could not."""
        if not far.ready:
            for line in XOS_LINE.findall(data):
                if ENV_EXCLUDE.encode() in line:  # this warning comes only once
                    self.say(line.decode(errors="replace"))
            return
        for line in XOS_LINE.findall(data):
            self.say(JOB.sub("a worker", line.decode(errors="replace").partition("; use ")[0]))
        if rest := XOS_LINE.sub(b"", data):
            self._out[2].write(rest)

    def unsent(self, far: Far) -> None:
        """Let a worker's `write` be called when all that is to be sent to it just now has been said."""
        self._unsent.add(far)

    def full(self, far: Far, full: bool) -> None:
        """Pass on whether a worker has room."""
        self._foreman.full(far.number, full)

    def ended(self, far: Far, code: int, last_words: str) -> None:
        """Take a worker that is gone from the list, and say so if it had something to do."""
        del self._far[far.number]
        by_grid = last_words.startswith("xos: ") and code >= 0
        reason = last_words.removeprefix("xos: ") if by_grid or (last_words and not far.ready) else _how(code)
        if far.ready and not far.ending and not by_grid and code != -signal.SIGINT:
            self.say(f"the worker on {far.node} ended: {reason}")
        elif not far.ready and not far.ending:
            self._refusals.append(f"no worker on {far.node}: {reason}")
            self._tell_refusals()
        self._foreman.ended(far.number, code, reason)


class Far:
    """One worker as it is seen from here: its `xos run`, what is on its way to it, and what has come."""

    def __init__(self, terms: Terms, number: int, node: str, crew: Crew) -> None:
        self.number = number
        self.node = node
        self.ready = False
        self.ending = False
        self._crew = crew
        self._kept: dict[bytes, int] = {}
        self._out = bytearray(terms.code)
        self._in = bytearray()
        self._words = b""
        self._full = False
        self._process = subprocess.Popen(
            terms.run_words(node),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=terms.folder,
            env=FAIL_FAST | os.environ,
            bufsize=0,
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        assert self._process.stderr is not None
        self._to, self._from, self._errors = self._process.stdin, self._process.stdout, self._process.stderr
        os.set_blocking(self._to.fileno(), False)
        self._open = 2
        crew.watch(self._from, selectors.EVENT_READ, self._hear)
        crew.watch(self._errors, selectors.EVENT_READ, self._hear_errors)
        self.send(worker.SETUP, data=terms.setup)

    def call(self, number: int, task: Task) -> None:
        """Send a call, and its function if the worker does not have it."""
        function = task.function
        if not function.kept:
            self.send(worker.CALL, worker.INLINE, number, worker.dump((function.function, task.args, task.named)))
            return
        if function.data is None:
            function.data = worker.dump(function.function)
        data = worker.dump((task.args, task.named))
        place = self._kept.get(function.data)
        if place is None:
            if len(function.data) > KEPT_BYTES_MAX:
                self.send(worker.CALL, worker.INLINE, number, worker.dump((function.function, task.args, task.named)))
                return
            place = len(self._kept) if len(self._kept) < KEPT_MAX else self._kept.pop(next(iter(self._kept)))  # that of the oldest
            self._kept[function.data] = place
            self.send(worker.KEEP, place, 0, function.data)
        self.send(worker.CALL, place, number, data)

    def send(self, kind: int, extra: int = 0, number: int = 0, data: bytes = b"") -> None:
        """Send one frame as soon as there is room for it."""
        self._out += worker.HEAD.pack(kind, extra, number, len(data))
        self._out += data
        self._crew.unsent(self)
        self._tell_full()

    def finish(self) -> None:
        """Let it end; if it has not begun, at once."""
        self.ending = True
        if self.ready:
            self.send(worker.END)
        else:
            self.kill()

    def kill(self) -> None:
        """End it at once."""
        self.ending = True
        self._process.kill()

    def write(self) -> None:
        """Send what there is room for; the rest when there is more."""
        if self._to.closed:
            return
        try:
            with memoryview(self._out) as out:
                sent = os.write(self._to.fileno(), out[:WRITE_BYTES])
            del self._out[:sent]
        except BlockingIOError:
            pass  # it is full: the selector tells when it is not
        except BrokenPipeError:
            self._out.clear()  # it has ended, and that is told by its other pipes
        self._crew.watch(self._to, selectors.EVENT_WRITE if self._out else 0, self.write)
        self._tell_full()

    def _tell_full(self) -> None:
        if self._full != (full := len(self._out) > FULL_BYTES):
            self._full = full
            self._crew.full(self, full)

    def _hear(self) -> None:
        data = os.read(self._from.fileno(), READ_BYTES)
        if not data:
            self._close(self._from)
            return
        self._in += data
        size, at = worker.HEAD.size, 0
        with memoryview(self._in) as view:
            while len(self._in) >= at + size:
                kind, extra, number, length = worker.HEAD.unpack_from(view, at)
                if len(self._in) < at + size + length:
                    break
                with view[at + size : at + size + length] as body:
                    self._crew.frame(self, kind, extra, number, body)
                at += size + length
        del self._in[:at]

    def _hear_errors(self) -> None:
        data = os.read(self._errors.fileno(), READ_BYTES)
        if not data:
            self._close(self._errors)
            return
        self._words = (self._words + data)[-LAST_WORDS_BYTES:]
        self._crew.error_output(self, data)

    def _close(self, file: IO[bytes]) -> None:
        self._crew.watch(file, 0, self._hear)
        file.close()
        self._open -= 1
        if self._open:
            return
        self._crew.watch(self._to, 0, self.write)
        self._to.close()
        code = self._process.wait()
        lines = self._words.decode(errors="replace").strip().splitlines()
        self._crew.ended(self, code, lines[-1] if lines else "")


class Voice:
    """One of this program's own streams, for what functions print. It is looked up each time: programs replace it."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def write(self, data: bytes) -> None:
        """Print it. If this program's stream is closed, there is nobody to read it."""
        stream = getattr(sys, self._name)
        with contextlib.suppress(AttributeError, OSError, ValueError):
            if hasattr(stream, "buffer"):
                stream.flush()
                stream.buffer.write(data)
            else:
                stream.write(self._decoder.decode(data))
            stream.flush()


def _settle(future: Future[Any], kind: int, data: memoryview, node: str) -> None:
    """Give a future its result or its exception."""
    try:
        value = worker.load(data)
    except Exception as error:  # noqa: BLE001  # whatever a class raises when it is made again
        trouble = CannotSend(f"the result from {node} cannot be read here: {error}")
        trouble.__cause__ = error
        future.set_exception(trouble)
        return
    if kind == worker.DONE:
        future.set_result(value)
    else:
        future.set_exception(_exception(*value))


def _exception(data: bytes, text: str) -> BaseException:
    try:
        error = worker.load(data)
    except Exception as trouble:  # noqa: BLE001  # its class is not here, or fails: the text says what happened
        error = CannotSend(f"the exception from there cannot be read here: {trouble}")
    assert isinstance(error, BaseException)
    error.__cause__ = FarTraceback(text)
    return error


def _how(code: int) -> str:
    return f"killed by {signal_name(-code)}" if code < 0 else f"exit code {code}"


_crews: weakref.WeakSet[Crew] = weakref.WeakSet()


@atexit.register
def _end_all() -> None:
    """Do at the program's end what the standard library's executors do: wait for calls that were submitted."""
    crews = list(_crews)
    for crew in crews:
        crew.close()
    for crew in crews:
        crew.join()
