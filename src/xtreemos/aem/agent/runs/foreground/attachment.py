"""The streams and signals of a job's present attempt, as its agent holds them.

A broken connection is not a lost node: the agent waits (`node_outage.py`), and the streams continue where they stopped. A job that migrates
ends its attempt with the place where its copy waits. That is followed as a broken connection is, to another node.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from signal import SIGINT, SIGKILL
from typing import Any, Protocol

import msgspec

from xtreemos.aem import checkpoint_rules
from xtreemos.aem.agent.ghost.ports import (
    Continued,
    Ending,
    Handed,
    How,
    InputEmptied,
    InputRefused,
    InputSaved,
    Line,
    Message,
    RunEvent,
    Stopped,
    TerminalAway,
)
from xtreemos.aem.agent.runs.foreground.carrier_links import STREAM_KINDS, CarrierLinks, LongWay
from xtreemos.aem.agent.runs.foreground.node_outage import AGAIN_S, NodeOutages
from xtreemos.aem.agent.runs.foreground.start_anew import FirstInput
from xtreemos.aem.detached.migration import moved_to
from xtreemos.aem.discovery.nodes import NodePool
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.recovery import ends
from xtreemos.aem.recovery.machine import Lost
from xtreemos.aem.recovery.outage import Timeouts
from xtreemos.aem.recovery.timeouts import LOST_S, SAY_AFTER_S, UNWANTED_S
from xtreemos.aem.waits import RemoteClock, Report
from xtreemos.errors import RemoteError, TryLater, Unreachable, XosError
from xtreemos.fabric.roundtrip import CONNECT_TRIPS, UPLINK
from xtreemos.fabric.rpc import ClientCall
from xtreemos.foundation.clocks import span
from xtreemos.foundation.ipc.frames import Frame, Kind
from xtreemos.names import login_node_of

CLOSED_INPUT_S = 2.0
"""A program that still runs so long after its input was closed has closed that input itself."""
EVENTS_MAX = 64
SIGNALS_MAX = 64
ANSWER_S = 5.0
MISSED_NEWS_S = 100.0  # after such an outage a part may have missed the move of another; see `parts/membership.py`
ENDING_SIGNALS = frozenset({1, 2, 3, 6, 9, 13, 14, 15})


@dataclass(frozen=True, slots=True)
class Placement:
    """Where an attempt runs: the open call that started it. `first`: what was received on it already. `arrives`: see `detached.model.Row`.

    `has_descriptors`: it was given the ghost's own.
    """

    node: str
    call: ClientCall
    attempt: int
    first: Frame | None = None
    arrives: str = ""
    has_descriptors: bool = False
    placed_at: float = field(default_factory=time.time)


class Agent(Protocol):
    """The services of an agent for the attempts that it starts and follows; see `AgentCore`."""

    away: NodeOutages
    lines: CarrierLinks
    pool: NodePool

    async def open_start(self, spec: JobSpec, node: str, params: dict[str, Any]) -> ClientCall: ...
    async def reattach(self, node: str, params: dict[str, Any]) -> ClientCall: ...
    def unwanted(self, call: ClientCall, spec: JobSpec, node: str) -> None: ...
    def introduce(self, job: str, node: str, other: str) -> None: ...
    def vouch_for(self, spec: JobSpec, placement: Placement) -> None: ...
    def arrived(self, spec: JobSpec) -> None: ...
    async def stranded(self, node: str, lost: str) -> int: ...


class Attachment:
    """The ghost's side of a job on a node (see aem/agent/ghost/ports.py, Run). `RemoteRun` adds the sequence of attempts."""

    _task: asyncio.Task[None]
    """Follows the job. Cancelling it ends a wait."""

    def __init__(self, spec: JobSpec, placement: Placement | None, agent: Agent, *, retryable: bool, no_stdin: bool) -> None:
        self._agent = agent
        self._absence = agent.away
        self.spec = spec
        self.wants_tty = spec.tty is not None and not no_stdin  # else keys are for this terminal: Ctrl-C, what is typed ahead
        self._placement = placement
        self._placed = asyncio.Event()
        self._checkpoint = spec.resume if spec.keep_s is not None else ""
        """The one from which the user can go on if the job fails."""
        self._first_input = FirstInput(spec)
        self._attempt_began_at = time.time()
        self._retryable = retryable and spec.retry > 0
        self._events: asyncio.Queue[RunEvent] = asyncio.Queue(EVENTS_MAX)
        self._winsize = spec.tty
        self._how = How(0)
        """Of the next line."""
        self._long_way: LongWay | None = None
        self._broken: set[int] = set()
        self._killed_by: int | None = None
        self._away = self._told_left = self._node_stops = self._is_down = False
        self.is_placing = placement is None
        self._outage = ""
        """What the job waits for, once its user has been told that its node is unreachable."""
        self.fenced_s = -math.inf
        """In an outage: when the attempt's lease has certainly expired."""
        self.clock = RemoteClock()
        self.save_wanted = asyncio.Event()
        """Set when the departing node of a part asks for a checkpoint of the whole job."""
        self._ending_signal = 0, -math.inf  # the latest signal that ends programs, and when it was sent
        self._end: dict[str, Any] | None = None
        self._signals: deque[dict[str, Any]] = deque(maxlen=SIGNALS_MAX)  # events, numbered, that jobd may not have yet
        self._signal_count = 0
        self._has_exited = False
        self._refusal: asyncio.TimerHandle | None = None

    @property
    def placement(self) -> Placement:
        """Where it runs; only after it was placed."""
        assert self._placement is not None, "not placed yet"
        return self._placement

    @property
    def node(self) -> str:
        """The node's name, or "" while it is not placed."""
        return self._placement.node if self._placement else ""

    # -- what the ghost side calls ---------------------------------------------------------------------------------------

    async def read(self) -> RunEvent:
        """Return the next event."""
        return await self._events.get()

    async def signal(self, number: int, *, group: bool = False, keeps_data: bool = False) -> None:
        """Send a signal to the program, or to its whole process group; before it runs, a signal that ends programs calls it off.

        With `keeps_data`, the node still waits for the job's written data, and the node of a required part is awaited in an outage.
        """
        if self.is_placing:
            if number in ENDING_SIGNALS:
                self._killed_by = number
                self._task.cancel()
            return
        if number in ENDING_SIGNALS and not (keeps_data and self.spec.part and not self.spec.part.lose_part):
            self._ending_signal = number, time.monotonic()
            if self._outage:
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
        self._killed_by, self._outage = number, ""
        self._task.cancel()
        if number == SIGINT and self._may_return:
            self.say(f"xos: gave up waiting; if the program still runs, return to it with: xos attach {self.spec.job}")
            return
        self._end = {"code": None, "signal": number, "core": False}
        self._end_later()
        line = f"xos: gave up waiting; job {self.spec.job} will be ended when its node can be reached"
        self.say(line, for_person=self._absence.notice is not None)  # see `_tell`
        if self._checkpoint:
            self.say(f"xos: {checkpoint_rules.how_to_go_on(self._checkpoint)}")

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
                self._agent.unwanted(self._placement.call, self.spec, self.node)
            else:
                self._placement.call.close()

    # -- following the node ----------------------------------------------------------------------------------------------

    async def _follow_attempt(self, can_repeat: Callable[[], bool]) -> dict[str, Any] | Lost:
        """Follow the attempt through outages and migrations, and return its exit record or its loss. Raises a node's denial."""
        while True:
            try:
                record = await self._read_frames()
            except XosError as error:
                if ends.of_error(error) is ends.Break.TAKEN_OVER:
                    raise TryLater(f"job {self.spec.job} was attached from elsewhere") from error
                if ends.of_error(error) is ends.Break.DENIED:
                    raise
                if not error.retry:  # a faulty node may accept each attachment, and fail it at once
                    await asyncio.sleep(AGAIN_S)
            else:
                end = ends.of_record(record, is_part=self.spec.part is not None)
                if end is ends.End.LOST or (end is ends.End.REFUSED and self._retryable):
                    reason = str(record.get("reason"))
                    why = reason if ends.is_planned(reason) else f"node {self.node} lost the job ({reason})"
                    return Lost(
                        why, frozenset({self.node}), time.monotonic(), is_failed_start=end is ends.End.REFUSED, reason=reason
                    )
                if (to := moved_to(record)) is None:
                    return record
                self._placement = Placement(to.node, self.placement.call, self.placement.attempt + 1, arrives=to.arrives)
                self.spec = msgspec.structs.replace(self.spec, node=None)
            if (lost := await self._reconnect(can_repeat=can_repeat())) is not None:
                return lost

    def _on_placed(self) -> None:
        """Tell the node what was said while it was looked for."""
        self._tell_again(always_size=bool(self.spec.resume) or self._placed.is_set())
        self._placed.set()
        self._attempt_began_at = time.time()

    def _tell_again(self, *, always_size: bool = True) -> None:
        call = self.placement.call
        for stream in self._broken:
            call.send_event({"type": "broken", "stream": stream})
        if self._winsize is not None and (always_size or self._winsize != self.spec.tty):
            call.send_event({"type": "winsize", "rows": self._winsize.rows, "cols": self._winsize.cols})

    async def _read_frames(self) -> dict[str, Any]:
        """Pass the frames of the present call on, and return its exit record."""
        call = self.placement.call
        frame = self.placement.first or await call.receive()
        self._has_exited = False
        try:
            while frame.kind is not Kind.RESULT:
                if frame.kind in STREAM_KINDS and self._long_way is not None:
                    self._long_way.pass_down(frame)
                elif frame.kind is Kind.EVENT:
                    await self._on_event(frame.body)
                frame = await call.receive()
        finally:
            self._withdraw_refusal()
        return frame.body.get("exit") or {}

    async def _on_input_closed(self, refused: InputRefused) -> None:
        """The end of an attempt closes its input too. A ghost that was told so would send nothing to the next attempt."""

        def tell() -> None:
            with contextlib.suppress(asyncio.QueueFull):  # the node then drops the further input
                self._events.put_nowait(refused)

        if not self._retryable:
            await self._events.put(refused)
        elif not self._has_exited:
            self._withdraw_refusal()
            self._refusal = asyncio.get_running_loop().call_later(CLOSED_INPUT_S, tell)

    def _withdraw_refusal(self) -> None:
        if self._refusal is not None:
            self._refusal.cancel()

    async def _on_event(self, body: dict[str, Any]) -> None:
        kind = body.get("type")
        if kind == "state" and body.get("state") == "stopped":
            await self._events.put(Stopped(int(body.get("signal") or 19), tuple(body.get("written") or (0, 0))))
        elif kind == "state" and body.get("state") == "running":
            await self._events.put(Continued())
        elif kind == "state" and body.get("state") == "exited":
            self._has_exited = True
            self._withdraw_refusal()
            await self._events.put(Ending())
        elif kind == "attached":
            await self._on_attached(body)
        elif kind == "moving":
            self._agent.introduce(self.spec.job, self.node, str(body.get("node")))
        elif kind == "vouch":
            self._agent.vouch_for(self.spec, self.placement)
        elif kind == "kept":
            self._checkpoint = self.spec.job
            if self._first_input.is_released_at(offset := int(body.get("stdin", 0))):
                await self._events.put(InputSaved(offset))
        elif kind == "stdin-emptied":
            await self._events.put(InputEmptied())
        elif kind == "stdin-closed":
            await self._on_input_closed(InputRefused(int(body.get("read") or 0)))
        elif kind == "left" and (body.get("ended") or not self._told_left):
            self._told_left = True  # what is left may change with each process that a build starts
            await self._events.put(Message(left_line(body), for_person=True))
        elif kind == "waits":
            self.clock.note(msgspec.convert(body, Report), self.placement.attempt, time.monotonic())
        elif kind == "save":
            self.save_wanted.set()
        elif kind == "node-stops":
            self._node_stops = True
        elif kind == "message":
            await self._events.put(Message(f"xos: {body.get('text', '')}"))

    async def _on_attached(self, said: dict[str, Any]) -> None:
        self._signal_count = max(self._signal_count, int(said.get("signals", 0)))
        if not self._placed.is_set():  # it was joined
            self._on_placed()
        if self.placement.arrives:
            self._agent.arrived(self.spec)
        if self.placement.has_descriptors:
            await self._events.put(Handed())
            return
        self._leave_long_way()
        if (end := self._agent.lines.claim(self.placement.call)) is None:
            self._long_way, end = await LongWay.open(self.placement.call)
        how, self._how = self._how if self._retryable else self._how | How.OUTPUT_ENDS, How(0)
        await self._events.put(Line(end, how, int(said.get("stdin", 0))))
        if not said.get("tells_emptied"):
            await self._events.put(InputEmptied())

    def _leave_long_way(self) -> None:
        if self._long_way is not None:
            self._long_way.close()
            self._long_way = None

    # -- a node that does not answer -------------------------------------------------------------------------------------

    async def _reconnect(self, *, can_repeat: bool) -> Lost | None:
        """Wait until the attempt is attached again, or return its loss."""
        began_s, ran_s = time.monotonic(), time.time() - self._attempt_began_at
        timeouts = self._absence.timeouts(self.spec, self.node, ran_s=ran_s, can_repeat=can_repeat)
        if self._node_stops:
            timeouts, self._node_stops = Timeouts(LOST_S), False
        self._away, self.fenced_s = True, began_s + LOST_S
        telling = asyncio.create_task(self._tell_away(timeouts), name=f"tell that {self.spec.job} is away")
        try:
            why = await self._absence.wait_for(self.spec, self.node, timeouts, attach=self._attach_again, say=self._tell_wait)
            self._is_down = bool(why)
        except RemoteError as error:
            if ends.of_error(error) is not ends.Break.GONE:
                self._end_later()
                raise
            why = f"node {self.node} died"  # it has come back without the job
        finally:
            telling.cancel()
            was_told, self._away, self._outage = bool(self._outage), False, ""
        if not self._is_down:
            self.fenced_s = -math.inf
        if was_told and self.wants_tty:
            await self._events.put(TerminalAway(False))
        if why:
            return Lost(why, frozenset({self.node}), began_s)
        if time.monotonic() - began_s > MISSED_NEWS_S:
            self._agent.arrived(self.spec)
        if was_told:
            await self._tell("connected again" if self._absence.roams else f"node {self.node} is back")
        return None

    def _told_to_end(self, at_s: float) -> int:
        """Return the signal by which the user wanted the job to end at that time; 0 if there is none, or the job has outlived it."""
        number, sent_s = self._ending_signal
        return number if number == SIGKILL or at_s - sent_s < LOST_S else 0

    async def _tell_away(self, timeouts: Timeouts) -> None:
        """Tell the user of the wait. If the job was told to end before the outage was noticed, end the wait soon."""
        await asyncio.sleep(SAY_AFTER_S)
        number = self._told_to_end(time.monotonic())
        guess = ", perhaps because Slurm has ended that pilot" if login_node_of(self.node) else ""
        if self.wants_tty:
            await self._events.put(TerminalAway(True))
        if self._absence.roams:
            await self._tell_wait(f"the connection to node {self.node} is away{guess}; waiting")
        else:
            await self._tell_wait(f"no contact with node {self.node}{guess}; waiting up to {span(timeouts.first_s)}")
        if number:
            await asyncio.sleep(UNWANTED_S)
            self._give_up(number)

    async def _tell_wait(self, text: str) -> None:
        self._outage = text
        await self._tell(text, " (Ctrl-C gives up)")

    async def _tell(self, text: str, hint: str = "") -> None:
        """Report an outage. The standard error of a calling job is a part of its result, so that job gets a notice instead."""
        notice = self._absence.notice
        await self._events.put(Message(f"xos: {text}{hint}", for_person=notice is not None))
        if notice is not None:
            await notice(text)

    async def _attach_again(self) -> None:
        """Open the streams again; only the node's first answer counts as contact, a connection alone may yet be refused."""
        params = {
            "job": self.spec.job,
            "attempt": self.placement.attempt,
            "offsets": {},
            "steal": True,
            "arrives": self.placement.arrives,
        }
        call = await self._agent.reattach(self.placement.node, params)
        try:
            async with asyncio.timeout(UPLINK.allow(ANSWER_S, CONNECT_TRIPS)):
                first = await call.receive()
        except TimeoutError:
            call.close()
            raise Unreachable(f"node {self.placement.node} does not answer") from None
        finally:
            self.fenced_s = time.monotonic() + LOST_S  # the request may have renewed the lease
        self._placement = replace(self.placement, call=call, first=first)
        self._tell_again()
        self._send_signals_again(int(first.body.get("signals", 0)) if isinstance(first.body, dict) else 0)

    def say(self, text: str, *, for_person: bool = False) -> None:
        with contextlib.suppress(asyncio.QueueFull):
            self._events.put_nowait(Message(text, for_person))


def left_line(event: dict[str, Any]) -> str:
    """Say what became of the processes that a program left in the background."""
    count, names = int(event["count"]), ", ".join(map(str, event["names"]))
    names += ", ..." if count > len(event["names"]) else ""
    if event["ended"]:
        return f"xos: ended {count} {'process' if count == 1 else 'processes'} that the program left behind: {names}"
    return f"xos: the program has ended; waiting for what it left behind, which still has its output: {names} (Ctrl-C ends it)"
