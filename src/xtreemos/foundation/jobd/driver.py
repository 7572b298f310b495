"""jobd's socket and methods: `hello, spare, start, tasks, close, carry, attach, signal, suspend, exec, hold, restore, go, list, watch, forget` (see README.md)."""

from __future__ import annotations

import math
import os
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

from xtreemos import __version__
from xtreemos.errors import ConnectionLost, InternalError, TryLater, XosError
from xtreemos.foundation.ipc.carrier_protocol import KEY_BYTES
from xtreemos.foundation.ipc.frames import Frame, Kind
from xtreemos.foundation.ipc.peer_credentials import peer_ids
from xtreemos.foundation.ipc.socketpaths import bind_path
from xtreemos.foundation.ipc.untrusted_sockets import discard
from xtreemos.foundation.jobd import execution
from xtreemos.foundation.jobd.attachment import Attachment, Link
from xtreemos.foundation.jobd.carrier import Carrier
from xtreemos.foundation.jobd.checkpoint_and_migration import Hold, Wanted
from xtreemos.foundation.jobd.connection import Connection
from xtreemos.foundation.jobd.container import Runtime
from xtreemos.foundation.jobd.job import Job
from xtreemos.foundation.jobd.loop import READ, Loop
from xtreemos.foundation.jobd.model import (
    SPARES,
    BadRequest,
    JobExists,
    JobRuns,
    NoSpare,
    NoSuchJob,
    NotSaved,
    StartRequest,
    State,
    Stdio,
    SuspendedFor,
    TaskRequest,
    check_name,
    checked,
)
from xtreemos.foundation.jobd.reach import Reach
from xtreemos.foundation.jobd.sampler import Sampler
from xtreemos.foundation.jobd.spare import Spare
from xtreemos.foundation.jobd.spool import Spools, free_bytes_of
from xtreemos.foundation.jobd.store import FormerJob, end_groups, recover, remove_spares
from xtreemos.foundation.jobd.task import Task, Tasks
from xtreemos.foundation.linux.cgroups import Cgroups

CONNECTIONS_MAX = max(4096, 32 * (os.cpu_count() or 1))  # one per attached job, of which a node takes 16 for each core
JOBS_MAX = 2 * CONNECTIONS_MAX  # ended ones count until xosd has dealt with them


class Watch:
    """A `watch` call: it hears of every change until it is closed."""

    def __init__(self, jobd: Jobd, connection: Connection, channel: int, *, is_brief: bool) -> None:
        self._is_brief = is_brief
        self._jobd = jobd
        self._connection = connection
        self._channel = channel

    def tell(self, row: dict[str, Any]) -> None:
        """Send one job's row."""
        event = {"type": "job", **row}
        if self._is_brief:
            del event["meta"]
        self._connection.send(Kind.EVENT, self._channel, event)

    def synced(self) -> None:
        """All jobs of the start have been told."""
        self._connection.send(Kind.EVENT, self._channel, {"type": "synced"})

    def on_frame(self, frame: Frame) -> None:
        """A watcher has nothing to say."""

    def on_writable(self) -> None:
        """Events are queued, not pulled."""

    def on_gone(self) -> None:
        """The watcher left."""
        self._jobd.watches.discard(self)


class Jobd:
    """The parent of jobs. `serve` returns at SIGTERM; running jobs are then killed, and end as `jobd died`."""

    def __init__(self, socket_path: Path, jobs_dir: Path, runtime: Runtime, cgroups: Cgroups) -> None:
        self._loop = Loop()
        self._runtime = runtime
        self._cgroups = cgroups
        self._started_at = time.time()
        self._connections: set[Connection] = set()
        self.watches: set[Watch] = set()
        self._jobs: dict[str, Job | Task | FormerJob] = {}
        self._sampler = Sampler(self._loop)
        self._carrier = Carrier(self._loop, runtime.init.with_name("node-carrier"))
        self._spools = Spools(self._loop, partial(free_bytes_of, jobs_dir))
        self._links: dict[int, Link] = {}
        self._spares: dict[str, Spare] = {}
        self._executing: set[str] = set()
        self._jobs_dir = jobs_dir
        self._spares_dir = socket_path.with_name(SPARES)
        self._jobs.update(self._end_all())
        self._listener = _listen(socket_path)
        self._loop.register(self._listener.fileno(), READ, self._on_connect)
        self._methods: dict[str, Callable[[Connection, Frame, Any], None]] = {
            "hello": self._hello,
            "spare": self._spare,
            "start": self._start,
            "tasks": self._tasks,
            "close": self._close,
            "carry": self._carry,
            "attach": self._attach,
            "signal": self._signal,
            "suspend": self._suspend,
            "credit": self._credit,
            "extend": self._extend,
            "exec": self._exec,
            "hold": self._hold,
            "restore": self._start,  # a name of its own: a jobd that does not know `restore` among the parameters would run the program anew
            "go": self._go,
            "list": self._list,
            "watch": self._watch,
            "forget": self._forget,
        }

    def serve(self) -> None:
        """Serve until told to stop. No job outlives that: jobs are outside of the node's systemd unit, so nobody else would end them."""
        self._loop.run()
        self._end_all()

    def _end_all(self) -> dict[str, FormerJob]:
        """Kill all jobs and spare sandboxes of this node, and return the jobs with their exit records."""
        end_groups(self._cgroups)
        remove_spares(self._spares_dir)
        return recover(self._jobs_dir, self._runtime)

    def _on_connect(self, _events: int) -> None:
        sock, _ = self._listener.accept()
        if peer_ids(sock)[1] != os.geteuid() or len(self._connections) >= CONNECTIONS_MAX:
            sock.close()
            return
        self._connections.add(Connection(self._loop, sock, self._on_call, self._connections.discard))

    def _on_call(self, connection: Connection, frame: Frame) -> None:
        body = frame.body if isinstance(frame.body, dict) else {}
        method = self._methods.get(str(body.get("method")))
        try:
            if method is None:
                raise BadRequest(f"jobd has no method {str(body.get('method'))[:40]!r}")
            method(connection, frame, body.get("params"))
        except XosError as error:
            connection.send_error(frame.channel, error)
        except Exception:  # noqa: BLE001
            # a bug in one call must not end every job of the node: keep the evidence, refuse the call, go on
            traceback.print_exc(file=sys.stderr)
            connection.send_error(frame.channel, InternalError("jobd stumbled over this call", "see its log"))

    def _find(self, params: Any) -> Job | Task | FormerJob:
        job = self._jobs.get(check_name(params))
        if job is None:
            raise NoSuchJob(f"job {params['job']} is not known here")
        return job

    def _hello(self, connection: Connection, frame: Frame, _params: Any) -> None:
        answer = {"pid": os.getpid(), "version": __version__, "started_at": self._started_at, "saves": True, "restores": True, "spares": True, "carries": True, "nests": True, "suspends": True}
        connection.send(Kind.RESULT, frame.channel, answer | {"fences": True, "lingers": True, "precopies": True, "extends": True, "executes": True})

    def _spare(self, connection: Connection, frame: Frame, params: Any) -> None:
        request = StartRequest.from_params(params)
        if request.job in self._spares or request.job in self._jobs:
            raise JobExists(f"{request.job} is there already")
        spare = self._spares[request.job] = Spare(self._loop, self._runtime, self._cgroups, request, (connection, frame.channel), self._spares.pop)
        spare.begin()

    def _start(self, connection: Connection, frame: Frame, params: Any) -> None:
        fds = connection.take_fds(3) if isinstance(params, dict) and params.get("stdio") == Stdio.FDS else []
        if fds is None:
            raise BadRequest("start: stdio fds needs three descriptors with the call")
        try:
            request = StartRequest.from_params(params)
            if request.job in self._jobs:
                raise JobExists(f"job {request.job} was started before")
            if len(self._jobs) >= JOBS_MAX:
                raise TryLater(f"{JOBS_MAX} jobs are known here", "forget ended ones")
            if request.spare and request.spare not in self._spares:
                raise NoSpare(f"{request.spare} has ended")
        except XosError:
            discard(fds)
            raise
        job = Job(self._loop, self._runtime, self._cgroups, self._carrier, self._spools, request, self._announce)
        self._jobs[request.job] = job

        def done(error: XosError | None) -> None:
            if error is not None:
                del self._jobs[request.job]
                connection.send_error(frame.channel, error)
                return
            self._sampler.add(job)
            if params.get("attach") is not True:
                connection.send(Kind.RESULT, frame.channel, {"pid": job.pid})
            elif connection.open:
                connection.send(Kind.EVENT, frame.channel, {"type": "started", "pid": job.pid})
                try:
                    job.attach(self._attachment(connection, frame, params), {}, steal=False)
                except XosError as refusal:
                    connection.send_error(frame.channel, refusal)

        if request.spare:
            job.start_in(self._spares[request.spare], fds, done)
        else:
            job.start(fds, done)

    def _tasks(self, connection: Connection, frame: Frame, params: Any) -> None:
        """Start tasks in the container of an array; answered when each of them runs or certainly does not."""
        runner = self._find(params)
        entries = params.get("tasks")
        if not isinstance(runner, Job) or runner.tasks is None or runner.machine.state is not State.RUNNING:
            raise NoSuchJob(f"{params['job']} is no container for tasks now", "start one")
        if not isinstance(entries, list):
            raise BadRequest("tasks: no list of tasks")
        answers: list[dict[str, Any] | None] = [None] * len(entries)
        left = len(entries)

        def answer(place: int, name: str, error: XosError | None) -> None:
            nonlocal left
            left -= 1
            answers[place] = {"job": name, "error": error.to_wire() if error else None}
            if not left:
                connection.send(Kind.RESULT, frame.channel, answers)

        limit_hits = cache(runner.tasks.limit_hits)  # one reading serves all
        for place, entry in enumerate(entries):
            self._start_task(runner.tasks, entry, partial(answer, place), limit_hits)
        if not entries:
            connection.send(Kind.RESULT, frame.channel, [])

    def _start_task(self, tasks: Tasks, entry: Any, answer: Callable[[str, XosError | None], None], limit_hits: Callable[[], tuple[int, int]]) -> None:
        name = str(entry.get("job")) if isinstance(entry, dict) else ""
        try:
            request = TaskRequest.from_params(entry)
            if name in self._jobs:
                raise JobExists(f"job {name} was started before")
            if len(self._jobs) >= JOBS_MAX:
                raise TryLater(f"{JOBS_MAX} jobs are known here", "forget ended ones")
        except XosError as error:
            answer(name, error)
            return
        task = self._jobs[name] = Task(tasks, request, self._announce)

        def done(error: XosError | None) -> None:
            if error is not None:
                del self._jobs[name]
            else:
                self._sampler.add(task)
            answer(name, error)

        task.start(done, limit_hits)

    def _close(self, connection: Connection, frame: Frame, params: Any) -> None:
        """End the container of an array, and with it what still runs in it."""
        runner = self._find(params)
        if isinstance(runner, Job) and runner.tasks is not None:
            runner.notice_signal(signal.SIGKILL)  # a frozen init would not see that its socket is closed
            runner.tasks.close()
        connection.send(Kind.RESULT, frame.channel, {})

    def _carry(self, connection: Connection, frame: Frame, params: Any) -> None:
        fds, key = connection.take_fds(1) or [], params.get("key") if isinstance(params, dict) else None
        try:
            if not fds or not isinstance(key, bytes) or len(key) not in (0, KEY_BYTES):
                raise BadRequest("carry: a connection and its key are due")
            Link(self._carrier, (connection, frame.channel), fds[0], key, self._links)
        finally:
            for fd in fds:
                os.close(fd)

    def _attachment(self, connection: Connection, frame: Frame, params: dict[str, Any]) -> Attachment:
        if params.get("carry") is None:
            return Attachment(connection, frame.channel)
        link, channel = checked(params["carry"], tuple[int, int])
        if link not in self._links:
            raise ConnectionLost("the carrier's link has ended", "attach again")
        return Attachment(connection, frame.channel, (self._links[link], channel & 0xFFFFFFFF))

    def _attach(self, connection: Connection, frame: Frame, params: Any) -> None:
        job = self._find(params)
        attachment = self._attachment(connection, frame, params)
        if isinstance(job, FormerJob):
            attachment.event(type="attached", stdin=0)
            connection.send(Kind.RESULT, frame.channel, {"exit": job.record})
            return
        if isinstance(job, Task):
            raise BadRequest("a task of an array cannot be attached to", "read its output files")
        if job.machine.state is State.STARTING:
            raise TryLater(f"job {params['job']} is just starting", "wait for the answer to start")
        job.attach(attachment, _offsets(params.get("offsets")), steal=params.get("steal") is True)

    def _signal(self, connection: Connection, frame: Frame, params: Any) -> None:
        job = self._find(params)
        number = params.get("signal")
        if not isinstance(number, int) or not 0 < number < 65:
            raise BadRequest("signal must be 1 to 64")
        runner = self._jobs.get(job.container) if isinstance(job, Task) and not job.ended else None
        if isinstance(runner, Job):
            runner.notice_signal(number)
        job.signal(number, Reach.asked(params))
        if isinstance(runner, Job) and runner.machine.is_fenced and runner.tasks and all(one.was_ordered_killed for one in runner.tasks.running()):
            runner.suspend(SuspendedFor.LEASE, on=False)  # only init is left, which has to report the ends
        connection.send(Kind.RESULT, frame.channel, {})

    def _suspend(self, connection: Connection, frame: Frame, params: Any) -> None:
        job = self._find(params)
        if isinstance(job, Task) or not isinstance(params.get("on"), bool):
            raise BadRequest("suspend: `on` must be true or false, and a task is suspended only with its container")
        if (reason := params.get("reason", SuspendedFor.OWNER)) not in list(SuspendedFor):
            raise BadRequest(f"suspend: `reason` must be {' or '.join(SuspendedFor)}")
        if isinstance(job, Job):
            job.suspend(SuspendedFor(reason), on=params["on"])
        connection.send(Kind.RESULT, frame.channel, job.describe())

    def _credit(self, connection: Connection, frame: Frame, params: Any) -> None:
        job = self._find(params)
        waited_s = checked(params.get("seconds"), float)
        if not 0 <= waited_s < math.inf:
            raise BadRequest("credit: `seconds` must be a number from 0")
        if not isinstance(job, FormerJob):
            job.credit(waited_s)
        connection.send(Kind.RESULT, frame.channel, job.describe())

    def _extend(self, connection: Connection, frame: Frame, params: Any) -> None:
        job = self._find(params)
        if not 0 < (wall_s := checked(params.get("wall_s"), float)) < math.inf:
            raise BadRequest("extend: `wall_s` must be more than 0")
        if isinstance(job, FormerJob) or not job.machine.may_be_extended:
            raise TryLater("the job is being saved, or is ending")
        job.extend(wall_s, params.get("meta"))
        connection.send(Kind.RESULT, frame.channel, {})

    def _exec(self, connection: Connection, frame: Frame, params: Any) -> None:
        job = self._find(params)
        if not isinstance(job, Job) or job.request.spare:
            raise BadRequest("exec: the job has no sandbox of its own")
        wanted, line = checked(params, execution.Wanted), (connection, frame.channel)
        execution.Execution(self._loop, self._runtime, self._cgroups, job=job, wanted=wanted, line=line).begin(self._executing)

    def _hold(self, connection: Connection, frame: Frame, params: Any) -> None:
        job = self._find(params)
        if not isinstance(job, Job) or job.request.stdio in (Stdio.FDS, Stdio.TASKS):
            raise NotSaved("its streams are not jobd's")
        if not job.machine.may_be_saved:
            raise NotSaved("it is just starting, ending or being saved")
        Hold(self._loop, self._runtime, self._cgroups, job, checked(params, Wanted), (connection, frame.channel)).begin()

    def _go(self, connection: Connection, frame: Frame, params: Any) -> None:
        """Let a restored job run; one that does already is fine."""
        job = self._find(params)
        if isinstance(job, Job) and job.machine.state is State.HELD:
            job.go_on()
        connection.send(Kind.RESULT, frame.channel, job.describe())

    def _list(self, connection: Connection, frame: Frame, _params: Any) -> None:
        connection.send(Kind.RESULT, frame.channel, [job.describe() for job in self._jobs.values()])

    def _watch(self, connection: Connection, frame: Frame, params: Any) -> None:
        for ability, reason in (("suspends", SuspendedFor.OWNER), ("fences", SuspendedFor.LEASE)):
            if not (isinstance(params, dict) and params.get(ability)):  # after a downgrade, xosd would never thaw a job
                for job in self._jobs.values():
                    if isinstance(job, Job):
                        job.suspend(reason, on=False)
        if isinstance(params, dict):
            self._spools.reserve(checked(params.get("disk_reserve_bytes", 0), int))
        watch = Watch(self, connection, frame.channel, is_brief=isinstance(params, dict) and params.get("brief") is True)
        connection.channels[frame.channel] = watch
        self.watches.add(watch)
        for job in self._jobs.values():
            watch.tell(job.describe())
        watch.synced()

    def _forget(self, connection: Connection, frame: Frame, params: Any) -> None:
        names = params.get("jobs") if isinstance(params, dict) else None
        if isinstance(names, list):  # many at once: those that run stay, those that are not known are forgotten already
            for name in [name for name in names if isinstance(name, str) and name in self._jobs and self._jobs[name].ended]:
                self._jobs.pop(name).forget()
        else:
            job = self._find(params)
            if not job.ended:
                raise JobRuns(f"job {params['job']} has not ended", "signal it first")
            job.forget()
            del self._jobs[params["job"]]
        connection.send(Kind.RESULT, frame.channel, {})

    def _announce(self, job: Job | Task) -> None:
        row = job.describe()
        for watch in list(self.watches):
            watch.tell(row)


def _offsets(value: Any) -> dict[int, int]:
    """Check the `offsets` of attach; keys may be numbers or their text."""
    if value is None:
        return {}
    try:
        offsets = {int(stream): offset for stream, offset in value.items()}
    except (AttributeError, TypeError, ValueError):
        raise BadRequest("offsets must map streams to offsets") from None
    if not all(isinstance(offset, int) and offset >= 0 for offset in offsets.values()):
        raise BadRequest("an offset must be a number from 0")
    return offsets


def _listen(path: Path) -> socket.socket:
    """Listen on `path`, root's alone, replacing the socket of an earlier life."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    before = os.umask(0o177)
    try:
        bind_path(listener, path)
    finally:
        os.umask(before)
    listener.listen(64)
    listener.setblocking(False)
    return listener
