"""One job on a node, as the agent holds it: its call, a line for its ghost, and what to do when the node is gone.

The agent is the job's manager: it alone decides that a node is lost, and starts the program again (`--retry`) only after the node
must have fenced the first attempt itself. A broken connection is not a lost node: the agent waits (`away.py`), and the streams go on where they stopped.

A job that moves ends its attempt with the word where its copy waits. That is followed as a broken connection is, to another node. A job with `--keep`
that is lost goes back to a checkpoint: its input is sent again from there, and what it writes a second time is left out, except on a terminal.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from signal import SIGINT, SIGKILL
from typing import Any

import msgspec

from xtreemos.aem import keep
from xtreemos.aem.agent.ghost.ports import (
    Continued,
    Ended,
    Ending,
    Handed,
    How,
    InputEmptied,
    InputRefused,
    InputSaved,
    Line,
    Message,
    Owned,
    RunEvent,
    Stopped,
    TerminalAway,
)
from xtreemos.aem.agent.runs.foreground.away import PASSING, Away
from xtreemos.aem.agent.runs.foreground.lines import STREAM_KINDS, LongWay
from xtreemos.aem.agent.runs.foreground.outage import LOST_S, Timeouts
from xtreemos.aem.agent.runs.foreground.placing import Placing
from xtreemos.aem.definition.restart import Decision, decide
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.manager.model import moved_to
from xtreemos.aem.status import JobStatus, has_lost_data, limit_code
from xtreemos.aem.waits import RemoteClock, Report, Wait
from xtreemos.errors import EXIT_TRY_LATER, RemoteError, TryLater, Unreachable, XosError
from xtreemos.fabric.roundtrip import CONNECT_TRIPS, UPLINK
from xtreemos.fabric.rpc import ClientCall
from xtreemos.foundation.clocks import boot_clock_s, span
from xtreemos.foundation.frames import WINDOW_BYTES, Frame, Kind
from xtreemos.foundation.jobd.model import Seen
from xtreemos.foundation.jobd.reasons import (
    HUNG_UP,
    REASON_FENCED,
    REASON_JOBD,
    REASON_NO_FOLDER,
    REASON_NOT_EXECUTABLE,
    REASON_NOT_FOUND,
    REASON_ORPHANED,
)
from xtreemos.foundation.words import readable
from xtreemos.images.model import remark_on_missing_program
from xtreemos.names import login_node_of

log = logging.getLogger(__name__)

RECONNECT_EVERY_S = 0.5
SAY_AFTER_S = 1.5  # the user reads what is going on after so long without contact
REPLAY_BYTES_MAX = WINDOW_BYTES  # standard input kept for another attempt: what fits one window
KEPT_BYTES_MAX = 64 << 20  # the same since the last checkpoint
EVENTS_MAX = 64
SIGNALS_MAX = 64
ANSWER_S = 5.0
MISSED_NEWS_S = 100.0  # after such an outage a part may have missed the move of another; see `parallel.TELL_FOR_S`
UNWANTED_S = 8.0  # a signal still reaches its program if only xosd restarts; less than LOST_S, so that no retry begins
SAID_ALREADY = frozenset(
    {REASON_NO_FOLDER, REASON_NOT_FOUND, REASON_NOT_EXECUTABLE}
)  # by the far side on standard error, as a shell would
ENDING_SIGNALS = frozenset({1, 2, 3, 6, 9, 13, 14, 15})


class NodeDied(TryLater):
    """The node that ran the program is gone; whether the program ended there is not known."""

    code = "node-died"
    definite = False

    def __init__(self, message: str, hint: str = "", *, given_up: str = "", is_unplaced: bool = False) -> None:
        """`given_up`: the node of a start that was given up when its lease was over, so that another attempt may follow.

        `is_unplaced`: no node has got the next attempt.
        """
        super().__init__(message, hint)
        self.given_up = given_up
        self.is_unplaced = is_unplaced


class _Moved(Exception):
    """The job's line has ended, and a new one is to be opened to where `placement` says."""


@dataclass(frozen=True, slots=True)
class Placement:
    """Where an attempt runs: the open call that started it. `first`: what was received on it already. `arrives`: see `manager.model.Row`.

    `has_descriptors`: it was given the ghost's own.
    """

    node: str
    call: ClientCall
    attempt: int
    first: Frame | None = None
    arrives: str = ""
    has_descriptors: bool = False
    placed_at: float = field(default_factory=time.time)


Place = Callable[[JobSpec, int, frozenset[str], Any], Awaitable[Placement]]
Reattach = Callable[[str, dict[str, Any]], Awaitable[ClientCall]]
Introduce = Callable[[str, str, str], None]
"""(job, its node, another node): the job is about to move; get ready, and tell its node."""
Stranded = Callable[[str, str], Awaitable[int]]
"""(node to ask, lost node) -> how many files in the user's volumes have their only copy on the lost node; 0 if that is not known."""


class RemoteRun:
    """A job of this session. `read` gives its events; the other methods act on it (see aem/agent/ghost/ports.py, Run).

    Without `placement` it first finds a node: what happens meanwhile are events too, and a signal then ends it unstarted.
    """

    retried_at = 0.0
    """When the job was last started again without a rollback of its files; 0 if never."""

    awaited_until_s = -math.inf
    """After the loss of the job's node: see `Away.awaited_until_s`."""

    def __init__(
        self,
        spec: JobSpec,
        placement: Placement | None,
        *,
        place: Place,
        reattach: Reattach,
        unwanted: Callable[[ClientCall, JobSpec, str], None],
        retryable: bool,
        away: Away,
        stranded: Stranded | None = None,
        introduce: Introduce = lambda _job, _node, _other: None,
        vouch: Callable[[JobSpec, Placement], None] = lambda _spec, _placement: None,
        arrived: Callable[[JobSpec], None] = lambda _spec: None,
        claim: Callable[[ClientCall], Owned | None] = lambda _call: None,
        joined: bool = False,
        resumed: bool = False,
        no_stdin: bool = False,
        times: bool = False,
    ) -> None:
        """`arrived`: it runs on the node that it has moved to, or its node is back after a long outage. `claim`: see `Lines`. `joined`: attached to a job that ran before; with `resumed` by the ghost that it had. `no_stdin`: nothing is to be read for it. `times`: say how long it ran."""
        self._absence = away
        self.spec = spec
        self.placing = Placing()
        self.token = spec.job
        self.was_joined = joined
        self.wants_tty = spec.tty is not None and not no_stdin  # else keys are for this terminal: Ctrl-C, what is typed ahead
        self.reads_input = not no_stdin
        self.exit: dict[str, Any] = {}
        self.refusal: XosError | None = None
        """Why the program has certainly started nowhere."""
        self._exit_hooks: list[Callable[[], Any]] = []
        self.program_words = 0 if joined or spec.resume else len(spec.argv)
        self._placement = placement
        self._placed = asyncio.Event()
        if placement is not None and not joined:
            self._placed.set()
        self._place = place
        self._reattach = reattach
        self._unwanted = unwanted
        self._stranded = stranded
        self._introduce = introduce
        self._vouch = vouch
        self._arrived = arrived
        self._claim = claim
        self._losses = 0
        self._checkpoint = spec.resume if spec.keep_s is not None else ""
        """The one from which the user can go on if the job fails."""
        self._times = times
        self._began, self._attempt_began_at = time.monotonic(), time.time()
        self._retryable = retryable and spec.retry > 0
        self._events: asyncio.Queue[RunEvent] = asyncio.Queue(EVENTS_MAX)
        self._winsize = spec.tty
        self.replay_bytes_max = 0 if not self._retryable else REPLAY_BYTES_MAX if spec.keep_s is None else KEPT_BYTES_MAX
        self._can_replay = True
        self._how = How.ANEW | How.INPUT_BEGINS if (joined and not resumed) or spec.resume else How(0)
        """Of the next line."""
        self._long_way: LongWay | None = None
        self._broken: set[int] = set()
        self._killed_by: int | None = None
        self._away = self._told_left = self._node_stops = self._is_placing = False
        self.outage = ""
        """What the job waits for, once its user has been told that its node is unreachable."""
        self.clock = RemoteClock()
        self._ending_signal = 0, -math.inf  # the latest signal that ends programs, and when it was sent
        self._end: dict[str, Any] | None = None
        self._signals: deque[dict[str, Any]] = deque(maxlen=SIGNALS_MAX)  # events, numbered, that jobd may not have yet
        self._signal_count = 0
        self._task = asyncio.create_task(self._follow(), name=f"follow {spec.job}")
        self.on_done(self._leave_long_way)

    @property
    def placement(self) -> Placement:
        """Where it runs; only after it was placed."""
        assert self._placement is not None, "not placed yet"
        return self._placement

    @property
    def node(self) -> str:
        """The node's name, or "" while it is not placed."""
        return self._placement.node if self._placement else ""

    @property
    def is_waiting(self) -> bool:
        """Whether no node has taken the job so far, and the search goes on."""
        return bool(self.placing.reason) and self._placement is None and not self._task.done()

    @property
    def current_wait(self) -> Wait | None:
        """The wait of a part or a child, as its node reports it; or the wait for that node."""
        if self.outage:
            return Wait(f"node {self.node}", max(0.0, boot_clock_s() - self.placement.call.peer.heard_s))
        return self.clock.wait.at(time.monotonic())

    def status_in_outage(self) -> JobStatus:
        """Return the row that the job's unreachable node cannot report."""
        status = self.placing.status(self.spec).having(
            state="away", reason=self.outage, node=self.node, attempt=self.placement.attempt, started_at=self._attempt_began_at
        )
        return status.having(part=part.index, part_of=part.of) if (part := self.spec.part) else status

    async def wait_placed(self) -> None:
        """Wait until it runs, or never will."""
        await self._placed.wait()

    async def wait_end(self) -> dict[str, Any] | None:
        """Wait until the job is not followed any more; return its exit record, or None if it may run on for another ghost."""
        await asyncio.wait([self._task])
        return self.exit or self._end

    def on_exit(self, hook: Callable[[], Any]) -> None:
        """Call `hook` when `exit` is known, before the ghost hears it."""
        self._exit_hooks.append(hook)

    def on_done(self, hook: Callable[[], Any]) -> None:
        """Call `hook` when the job has ended here or was detached."""
        self._task.add_done_callback(lambda _task: hook())

    # -- what the ghost side calls ---------------------------------------------------------------------------------------

    async def read(self) -> RunEvent:
        """Return the next event."""
        return await self._events.get()

    def input_kept(self, is_kept: bool) -> None:
        """Whether the ghost could give another attempt its input."""
        self._can_replay = is_kept

    async def signal(self, number: int, *, group: bool = False, keeps_data: bool = False) -> None:
        """Send a signal to the program, or to its whole process group; before it runs, a signal that ends programs calls it off.

        With `keeps_data`, the node still waits for the job's written data, and the node of a required part is awaited in an outage.
        """
        if self._placement is None or self._is_placing:
            if number in ENDING_SIGNALS:
                self._killed_by = number
                self._task.cancel()
            return
        if number in ENDING_SIGNALS and not (keeps_data and self.spec.part and not self.spec.part.lose_part):
            self._ending_signal = number, time.monotonic()
            if self.outage:
                self._give_up(number)
                return
        self._signal_count += 1
        event = {"type": "signal", "signal": number, "number": self._signal_count, "tree": False, "group": group}
        if keeps_data:
            event["keeps_data"] = True
        self._signals.append(event)
        if not self._away:
            self.placement.call.send_event(event)

    def _give_up(self, number: int) -> None:
        """End the wait for an unreachable node as if this signal had ended the program."""
        self._killed_by, self.outage = number, ""
        self._task.cancel()
        if number == SIGINT and self._may_return:
            self.say(f"xos: gave up waiting; if the program still runs, return to it with: xos attach {self.spec.job}")
            return
        self._end = {"code": None, "signal": number, "core": False}
        self._end_later()
        line = f"xos: gave up waiting; job {self.spec.job} will be ended when its node can be reached"
        self.say(line, for_person=self._absence.notice is not None)  # see `_tell`
        if self._checkpoint:
            self.say(f"xos: {keep.how_to_go_on(self._checkpoint)}")

    @property
    def _may_return(self) -> bool:
        """Whether the job is the terminal of a machine that is often away, and so worth keeping for `xos attach`."""
        return self._absence.roams and self.wants_tty and self.spec.stands_alone

    def _end_later(self) -> None:
        self._absence.end_later(self.spec, self.node, self.placement.attempt)

    def _send_signals_again(self, taken: int) -> None:
        """Send what was on its way when the line broke; jobd has those up to `taken`."""
        while self._signals and self._signals[0]["number"] <= taken:
            self._signals.popleft()
        for event in self._signals:
            self.placement.call.send_event(event)

    async def winsize(self, rows: int, cols: int) -> None:
        """The terminal has a new size."""
        if self._winsize is not None:
            self._winsize = type(self._winsize)(rows, cols)
        if self._placement is not None:
            self.placement.call.send_event({"type": "winsize", "rows": rows, "cols": cols})

    async def renice(self, nice: int) -> None:
        """The program runs at another niceness from now on."""
        if self._placement is not None:
            self.placement.call.send_event({"type": "renice", "nice": nice})

    async def output_broken(self, stream: int) -> None:
        """Nobody reads this output any more: the program gets SIGPIPE when it writes."""
        self._broken.add(stream)
        if self._placement is not None:
            self.placement.call.send_event({"type": "broken", "stream": stream})

    def detach(self) -> None:
        """Leave the job running and forget it here. One that was killed is seen to its end: a closed line could take the signal back."""
        ended = self._task.done()
        self._task.cancel()
        if self._placement is not None:
            if not ended and any(event["signal"] == SIGKILL for event in self._signals):
                self._unwanted(self._placement.call, self.spec, self.node)
            else:
                self._placement.call.close()

    # -- following the node ----------------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        try:
            if self._placement is None:
                self._placement = await self._place_from(self.spec, 1, frozenset())
                self._on_placed()
            while True:
                try:
                    await self._follow_call()
                    return
                except RemoteError as error:
                    if error.code == "taken-over":
                        await self._end_with(EXIT_TRY_LATER, f"xos: job {self.spec.job} was attached from elsewhere")
                        return
                    if error.code in PASSING:
                        if not await self._recover():
                            return
                        continue
                    await self._end_with(error.exit_code, f"xos: {error.line()}")
                    return
                except (Unreachable, _Moved):
                    if not await self._recover():
                        return
        except XosError as error:
            if self._placement is None and error.definite:
                self.refusal = error
            await self._end_with(error.exit_code, f"xos: {error.line()}")
        except asyncio.CancelledError:
            if self._killed_by is None:
                raise
            record = {"code": None, "signal": self._killed_by, "core": False}
            self._events.put_nowait(Ended(record, is_given_up=self._placement is not None))
        except Exception:
            log.exception("following %s failed", self.spec.job)
            await self._end_with(1, f"xos: job {self.spec.job}: the agent had an internal error; see its log")

    async def _place_from(self, spec: JobSpec, attempt: int, avoid: frozenset[str]) -> Placement:
        """Start an attempt. If its node is lost during the start, that uses up a retry, and the next attempt is started."""
        self._is_placing = True
        try:
            return await self._place(spec, attempt, avoid, self.say)
        except NodeDied as error:
            if not (error.given_up and self.has_retry):
                raise
            self._losses += 1
            self.say(f"xos: {error.message}; trying another node")
            return await self._place_from(spec, attempt + 1, avoid | {error.given_up})
        finally:
            self._is_placing = False

    def _on_placed(self) -> None:
        """Tell the node what was said while it was looked for."""
        self._placed.set()
        self._attempt_began_at = time.time()
        self._tell_again(always_size=bool(self.spec.resume))

    def _tell_again(self, *, always_size: bool = True) -> None:
        call = self.placement.call
        for stream in self._broken:
            call.send_event({"type": "broken", "stream": stream})
        if self._winsize is not None and (always_size or self._winsize != self.spec.tty):
            call.send_event({"type": "winsize", "rows": self._winsize.rows, "cols": self._winsize.cols})

    async def _follow_call(self) -> None:
        """Follow the job until it has ended, from attempt to attempt."""
        placement = None
        while placement is not self.placement:
            placement = self.placement
            frame = placement.first
            while not await self._on_frame(frame or await placement.call.receive()):
                frame = None

    async def _on_frame(self, frame: Frame) -> bool:
        if frame.kind in STREAM_KINDS and self._long_way is not None:
            self._long_way.pass_down(frame)
        elif frame.kind is Kind.EVENT:
            await self._on_event(frame.body)
        elif frame.kind is Kind.RESULT:
            return await self._on_result(frame.body)
        return False

    async def _on_event(self, body: dict[str, Any]) -> None:
        kind = body.get("type")
        if kind == "state" and body.get("state") == "stopped":
            await self._events.put(Stopped(int(body.get("signal") or 19), tuple(body.get("written") or (0, 0))))
        elif kind == "state" and body.get("state") == "running":
            await self._events.put(Continued())
        elif kind == "state" and body.get("state") == "exited":
            await self._events.put(Ending())
        elif kind == "attached":
            await self._on_attached(body)
        elif kind == "moving":
            self._introduce(self.spec.job, self.node, str(body.get("node")))
        elif kind == "vouch":
            self._vouch(self.spec, self.placement)
        elif kind == "kept":
            self._checkpoint = self.spec.job
            await self._events.put(InputSaved(int(body.get("stdin", 0))))
        elif kind == "stdin-emptied":
            await self._events.put(InputEmptied())
        elif kind == "stdin-closed":
            await self._events.put(InputRefused(int(body.get("read") or 0)))
        elif kind == "left" and (body.get("ended") or not self._told_left):
            self._told_left = True  # what is left may change with each process that a build starts
            await self._events.put(Message(left_line(body), for_person=True))
        elif kind == "waits":
            self.clock.note(msgspec.convert(body, Report), self.placement.attempt, time.monotonic())
        elif kind == "node-stops":
            self._node_stops = True
        elif kind == "message":
            await self._events.put(Message(f"xos: {body.get('text', '')}"))

    async def _on_attached(self, said: dict[str, Any]) -> None:
        self._signal_count = max(self._signal_count, int(said.get("signals", 0)))
        if not self._placed.is_set():  # it was joined
            self._on_placed()
        if self.placement.arrives:
            self._arrived(self.spec)
        if self.placement.has_descriptors:
            await self._events.put(Handed())
            return
        self._leave_long_way()
        if (end := self._claim(self.placement.call)) is None:
            self._long_way, end = await LongWay.open(self.placement.call)
        how, self._how = self._how if self._retryable else self._how | How.OUTPUT_ENDS, How(0)
        await self._events.put(Line(end, how, int(said.get("stdin", 0))))
        if not said.get("tells_emptied"):
            await self._events.put(InputEmptied())

    def _leave_long_way(self) -> None:
        if self._long_way is not None:
            self._long_way.close()
            self._long_way = None

    async def _on_result(self, body: dict[str, Any]) -> bool:
        """Take the end of an attempt. If there is another one, it is the placement afterwards."""
        record = body.get("exit") or {}
        if (to := moved_to(record)) is not None:
            self._placement = Placement(to.node, self.placement.call, self.placement.attempt + 1, arrives=to.arrives)
            self.spec = msgspec.structs.replace(self.spec, node=None)
            raise _Moved
        if (
            (lost := record.get("reason")) in (REASON_JOBD, REASON_FENCED)
            or has_lost_data(record)
            or (self.spec.part and str(lost).startswith((HUNG_UP, REASON_ORPHANED)))
        ):
            await self._start_again(f"node {self.placement.node} lost the job ({lost})")
            return True
        if self._absence.roams and self.placement.first is not None and self.placement.first.kind is Kind.RESULT:
            await self._events.put(
                Message(f"xos: job {self.spec.job} ended while this machine was away; its last output may be missing")
            )
        self.exit = record
        for hook in self._exit_hooks:
            hook()
        if record.get("reason") and record["reason"] not in SAID_ALREADY:
            await self._events.put(Message(f"xos: job {self.spec.job}: {record['reason']}"))
        if record.get("reason") == REASON_NOT_FOUND and (image := self.spec.image):
            await self._events.put(Message(f"xos: {remark_on_missing_program(image.name, self.placement.node)}"))
        if self._checkpoint and not keep.ended_well(record):
            await self._events.put(Message(f"xos: {keep.how_to_go_on(self._checkpoint)}"))
        if self._times:
            for line in times_lines(time.monotonic() - self._began, record):
                await self._events.put(Message(line))
        code = limit_code(record) if self.spec.tty is None else 0  # an interactive shell outlives the commands that it loses
        await self._events.put(Ended(record | {"code": code} if code else record))
        return True

    # -- a node that does not answer -------------------------------------------------------------------------------------

    async def _recover(self) -> bool:
        """Find the job again on its node, or start it elsewhere, or end it; return whether to go on following."""
        began_s, ran_s = time.monotonic(), time.time() - self._attempt_began_at
        self.awaited_until_s = self._absence.awaited_until_s(self.spec)
        timeouts = self._absence.timeouts(self.spec, self.node, ran_s=ran_s, can_repeat=self.has_retry and self._has_input)
        if self._node_stops:
            timeouts, self._node_stops = Timeouts(LOST_S), False
        self._away, is_down = True, True
        telling = asyncio.create_task(self._tell_away(timeouts), name=f"tell that {self.spec.job} is away")
        try:
            why = await self._absence.wait_for(self.spec, self.node, timeouts, attach=self._attach_again, say=self._tell_wait)
            if not why or (self.awaited_until_s > -math.inf and await self._absence.is_removed(self.node)):
                self.awaited_until_s = -math.inf
        except RemoteError as error:
            if error.code != "job-not-here":
                self._end_later()
                raise
            why, is_down = f"node {self.node} died", False  # it has come back without the job
        finally:
            telling.cancel()
            was_told, self._away, self.outage = bool(self.outage), False, ""
        if was_told and self.wants_tty:
            await self._events.put(TerminalAway(False))
        if not why:
            if time.monotonic() - began_s > MISSED_NEWS_S:
                self._arrived(self.spec)
            if was_told:
                await self._tell("connected again" if self._absence.roams else f"node {self.node} is back")
            return True
        if is_down and self._may_return:
            text = f"xos: {why}; if the program still runs, return to it with: xos attach {self.spec.job}"
            await self._end_with(EXIT_TRY_LATER, text, lost=True)
            return False
        if is_down:
            self._end_later()
        return await self._start_again(why, is_down=is_down)

    async def _tell_away(self, timeouts: Timeouts) -> None:
        """Tell the user of the wait. If the job was told to end before the outage was noticed, end the wait soon."""
        await asyncio.sleep(SAY_AFTER_S)
        number, sent_s = self._ending_signal
        is_unwanted = number == SIGKILL or time.monotonic() - sent_s < LOST_S
        guess = ", perhaps because Slurm has ended that pilot" if login_node_of(self.node) else ""
        if self.wants_tty:
            await self._events.put(TerminalAway(True))
        if self._absence.roams:
            await self._tell_wait(f"the connection to node {self.node} is away{guess}; waiting")
        else:
            await self._tell_wait(f"no contact with node {self.node}{guess}; waiting up to {span(timeouts.first_s)}")
        if is_unwanted:
            await asyncio.sleep(UNWANTED_S)
            self._give_up(number)

    async def _tell_wait(self, text: str) -> None:
        self.outage = text
        await self._tell(text, " (Ctrl-C gives up)")

    async def _tell(self, text: str, hint: str = "") -> None:
        """Report an outage. The standard error of a calling job is a part of its result, so that job gets a notice instead."""
        notice = self._absence.notice
        await self._events.put(Message(f"xos: {text}{hint}", for_person=notice is not None))
        if notice is not None:
            await notice(text)

    @property
    def has_retry(self) -> bool:
        """Whether the job may lose one more attempt."""
        return decide(self.spec.retry, self._losses).starts_again

    @property
    def _is_typed(self) -> bool:
        """Whether a restored job would go on without its input since the checkpoint, which is not typed again."""
        return self.spec.keep_s is not None and self.spec.tty is not None

    @property
    def _has_input(self) -> bool:
        return self._retryable and (self._is_typed or self._can_replay)

    async def _attach_again(self) -> None:
        """Open the streams again; only the node's first answer counts as contact, a connection alone may yet be refused."""
        params = {
            "job": self.spec.job,
            "attempt": self.placement.attempt,
            "offsets": {},
            "steal": True,
            "arrives": self.placement.arrives,
        }
        call = await self._reattach(self.placement.node, params)
        try:
            async with asyncio.timeout(UPLINK.allow(ANSWER_S, CONNECT_TRIPS)):
                first = await call.receive()
        except TimeoutError:
            call.close()
            raise Unreachable(f"node {self.placement.node} does not answer") from None
        self._placement = replace(self.placement, call=call, first=first)
        self._tell_again()
        self._send_signals_again(int(first.body.get("signals", 0)) if isinstance(first.body, dict) else 0)

    async def _start_again(self, why: str, *, is_down: bool = False) -> bool:
        """`is_down`: the node still does not answer, so neither does its object server."""
        spec, lost, attempt = self.spec, self.placement.node, self.placement.attempt + 1
        is_kept, is_typed = spec.keep_s is not None, self._is_typed
        decision = decide(spec.retry, self._losses, has_input=self._has_input)
        self._losses += 1
        if decision is Decision.NO_RETRY or spec.part is not None:  # parts start again only together
            hint = "use --retry to have it started again elsewhere" if spec.retry == 0 else f"that was attempt {self._losses}"
            what = f"job {spec.job}; {hint}" if spec.part is None else f"part p{spec.part.index}"
            await self._end_with(EXIT_TRY_LATER, f"xos: {why} while it ran {what}", lost=True)
            return False
        if decision is Decision.NO_INPUT:
            await self._end_with(
                EXIT_TRY_LATER,
                f"xos: {why}; the program cannot start again: its standard input is {'used up' if self._retryable else 'not known here'}",
            )
            return False
        name = readable(spec.argv[0])
        await self._events.put(
            Message(
                f"xos: {why}; {name} resumes elsewhere"
                if is_kept
                else f"xos: {why}; starting {name} again elsewhere (attempt {self._losses + 1})"
            )
        )
        self._how = How.ANEW | How.INPUT_BEGINS if is_typed else How.INPUT_GOES_BACK if is_kept else How.ANEW | How.INPUT_GOES_BACK
        if is_kept:
            spec = msgspec.structs.replace(spec, seen=Seen(anew=is_typed))
        else:
            self.retried_at = time.time()
        self._placement = await self._place_after_loss(spec, attempt, lost)  # no await from here to the last send
        self._attempt_began_at = time.time()
        self._signals.clear()
        self._signal_count = 0
        self._tell_again()
        note = stranded_note(await self._stranded(self.placement.node, lost), lost) if is_down and self._stranded else ""
        await self._events.put(Message(f"xos: {'resumed' if is_kept else 'started again'} on node {self.placement.node}{note}"))
        return True

    async def _place_after_loss(self, spec: JobSpec, attempt: int, lost: str) -> Placement:
        """Start the next attempt. If no node takes it, try once more when the lost node is back."""
        losses, until_s = self._losses, self.awaited_until_s
        try:
            return await self._place_from(spec, attempt, frozenset({lost}))
        except XosError as error:
            is_unplaced = error.is_unplaced if isinstance(error, NodeDied) else error.definite
            left_s = until_s - asyncio.get_running_loop().time()
            if not is_unplaced or error.code in keep.NO_NODE_HELPS or left_s <= 0:
                raise
            self._is_placing = True
            try:
                await self._tell_wait(
                    f"no other node takes the job ({error.message}); waiting up to {span(left_s)} for node {lost}"
                )
                if not await self._absence.wait_back(lost, until_s):
                    raise
            finally:
                self._is_placing, self.outage = False, ""
        return await self._place_from(spec, attempt + 1 + self._losses - losses, frozenset({lost}))  # a node takes a number once

    def say(self, text: str, *, for_person: bool = False) -> None:
        with contextlib.suppress(asyncio.QueueFull):
            self._events.put_nowait(Message(text, for_person))

    async def _end_with(self, code: int, text: str, *, lost: bool = False) -> None:
        self._placed.set()
        if lost or self._losses:
            self._end = {"code": None, "signal": None, "reason": text.removeprefix("xos: ")}
        await self._events.put(Message(text))
        if self._checkpoint and self._losses:
            await self._events.put(Message(f"xos: {keep.how_to_go_on(self._checkpoint)}"))
        await self._events.put(Ended({"code": code, "signal": None, "core": False} | ({"lost": True} if lost else {})))


def stranded_note(count: int, node: str) -> str:
    """Return the warning about files whose only copy is on a lost node, to be appended to a message; "" if there are none."""
    if not count:
        return ""
    files = "1 file" if count == 1 else f"{count:,} files"
    return f"; {files} in your volumes, whose only copy is on {node}, cannot be read until {node} is back"


def left_line(event: dict[str, Any]) -> str:
    """Say what became of the processes that a program left in the background."""
    count, names = int(event["count"]), ", ".join(map(str, event["names"]))
    names += ", ..." if count > len(event["names"]) else ""
    if event["ended"]:
        return f"xos: ended {count} {'process' if count == 1 else 'processes'} that the program left behind: {names}"
    return f"xos: the program has ended; waiting for what it left behind, which still has its output: {names} (Ctrl-C ends it)"


def times_lines(real_s: float, record: dict[str, Any]) -> list[str]:
    """Return what `time -p` would print had the program run here: CPU times are the program's, real time is the user's."""
    rows = {"real": real_s, "user": record.get("user_s"), "sys": record.get("system_s")}
    return [f"{name} {float(value or 0):.2f}" for name, value in rows.items()]
