"""A member of a passive group: it follows the log, takes over when the primary is silent, and then works. What counts is decided in `machine`."""

from __future__ import annotations

import contextlib
import secrets
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol, cast

from xtreemos import topics
from xtreemos.groups.bus import bus
from xtreemos.groups.calls import Caller, answer_callers
from xtreemos.groups.copies import Copy, say
from xtreemos.groups.log import GroupLog
from xtreemos.groups.passive import machine
from xtreemos.groups.passive.machine import Parts, Passive
from xtreemos.groups.refusals import Unstorable
from xtreemos.infra.log import names, wire
from xtreemos.infra.log.machine import Answer

BEAT_S = 0.5
BEATS_MISSED_MAX = 6
"""Counted, not timed: a member that was paused itself takes nothing over for that."""
TOGETHER_MAX = 100
"""Calls that one save answers."""


class Worker(Protocol):
    """The object, in the primary."""

    def carry_out(self, body: Any, seq: int) -> Answer:
        """Carry out a call."""
        ...

    def step(self) -> bool:
        """Work a little unasked; False: there is nothing to do until a call has come."""
        ...

    def state(self) -> Any:
        """Return what is to be saved."""
        ...


Begin = Callable[[int, Parts | None], Worker]
"""(epoch, the state that was saved last, if any) -> the object."""


class View(NamedTuple):
    """What the thread that follows the log shows to the one that works."""

    epoch: int
    primary: str
    parts: Parts | None
    calls: list[Any]


class Member:
    """See the module. `save_s`: how often what `step` has done is saved."""

    def __init__(self, group: str, begin: Begin, save_s: float) -> None:
        self._group = group
        self._begin = begin
        self._save_s = save_s
        self._caller = Caller(GroupLog(group))
        self._news = threading.Condition()
        self._view: View | None = None
        """None while our copy is not level."""
        self._error: Exception | None = None
        self._working = 0
        """The epoch in which we work, 0 if we stand by."""
        self._has_saved = False
        """Whether this member is the primary and has shown that it can store the object."""
        self._heard = 0
        """The epoch that the last beat named; 0 when we begin to wait for the next."""
        self._beats: topics.Topic | None = None
        self._ended = threading.Event()

    def serve_for_ever(self) -> None:
        """Raises PermissionError, NewerLog, and what `step` raises."""
        for work in (self._follow, self._beat, self._hear_beats):
            threading.Thread(target=self._beside, args=(work,), name=f"{work.__name__} {self._group}", daemon=True).start()
        try:
            self._serve()
        finally:
            self._ended.set()
            if self._beats is not None:
                self._beats.close()

    def _serve(self) -> None:
        while True:
            name = secrets.token_hex(8)  # a new one each time: after an order of unknown fate we go on from the log alone
            if self._order(machine.lead(name, self._stand_by())) and (view := self._look()).primary == name:
                say(f"{self._group}: this member works")
                self._working = view.epoch
                try:
                    self._work(view.epoch, view.parts)
                finally:
                    self._working, self._has_saved = 0, False
                say(f"{self._group}: this member stands by, and forgets what it had not saved")

    def _stand_by(self) -> int:
        """Return the epoch whose primary is silent."""
        epoch, missed = 0, 0
        while (view := self._look()).epoch and missed < BEATS_MISSED_MAX:
            if not epoch:
                say(f"{self._group}: this member waits until the primary is unreachable")
            epoch, self._heard = view.epoch, 0
            with self._news:
                is_new = self._news.wait_for(lambda: self._view is None or self._view.epoch != epoch, BEAT_S)  # noqa: B023  # called at once
            missed = 0 if is_new or self._heard == epoch else missed + 1
        return epoch if view.epoch else 0

    def _work(self, epoch: int, saved: Parts | None) -> None:
        """Be the primary, until a save does not count or somebody else is."""
        worker, has_work, due_at, singly = self._begin(epoch, saved), True, 0.0, 0
        while (view := self._look(lambda view: has_work or bool(view.calls) or view.epoch != epoch)).epoch == epoch:  # noqa: B023  # called at once
            calls = [] if saved is None else view.calls[:1] if singly else view.calls  # a new object is saved first
            answers = [worker.carry_out(call, 0) for call in calls]
            has_work = worker.step()
            if not calls and has_work and time.monotonic() < due_at:
                continue
            try:
                parts = machine.split(worker.state())
            except (TypeError, ValueError) as error:
                if saved is None or not calls:
                    raise Unstorable(f"{self._group} cannot be saved: {error}") from error
                worker, parts, has_work = self._begin(epoch, saved), saved, True
                if len(calls) > 1:  # which of them it was is found out one by one
                    singly = len(calls)
                    continue
                answers = [(False, wire.dump_text([type(error).__name__, f"the call was undone: {error}"]))]
            self._has_saved = True
            if not all(self._order(one) for one in machine.save(epoch, answers, saved, parts)):
                return
            saved, due_at, singly = parts, time.monotonic() + self._save_s, max(0, singly - 1)

    def _order(self, body: Any) -> bool:
        """Have the log say something; True if it certainly counts, when our view shows that."""
        try:
            if self._caller.is_over:
                self._caller = Caller(GroupLog(self._group))
            return self._caller.call(body) == (True, True)
        except (TimeoutError, ConnectionError) as error:
            say(f"{error}; this member keeps trying")
            return False

    def _look(self, condition: Callable[[View], bool] = lambda _view: True) -> View:
        """Wait until our copy is level and as wanted."""
        with self._news:
            while self._error is None:
                if self._view is not None and condition(self._view):
                    return self._view
                self._news.wait()
            raise self._error

    # ---- other threads

    def _beside(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:  # noqa: BLE001  # the thread that works raises it
            with self._news:
                self._error = error
                self._news.notify_all()

    def _follow(self) -> None:
        level: object = None
        copy = Copy(self._group, lambda _seq: Passive())
        for log, ledger, done in copy.follow():
            state = cast("Passive", ledger.state)
            level = state if done is None else level
            with self._news:
                calls = [call for _client, _number, call in state.waiting[:TOGETHER_MAX]]
                self._view = View(state.epoch, state.primary, state.parts, calls) if level is state else None
                self._news.notify_all()
            if self._has_saved and level is state:
                copy.withdraw_refusal(log)
            if done is not None and level is state:
                self._caller.take((one.number, one.answer) for one in done if one.client == self._caller.client)
                # Answers to orders are not sent: each member must find them in its own copy.
                answer_callers(log, (one for one in done if isinstance(one.answer[1], str)))

    def _beat(self) -> None:
        while self._error is None and not self._ended.is_set():
            if self._working:
                with contextlib.suppress(ConnectionError):  # then others are right to take over
                    bus().send(names.beat_topic(self._group), b"%d" % self._working)
            time.sleep(BEAT_S / 2)

    def _hear_beats(self) -> None:
        while not self._ended.is_set():
            with (
                contextlib.suppress(ConnectionError),
                topics.topic(names.beat_topic(self._group)) as beats,
            ):  # the copy says so, too
                self._beats = beats
                if self._ended.is_set():
                    return
                for beat in beats:
                    if self._view is not None and beat.data == b"%d" % self._view.epoch:
                        self._heard = self._view.epoch
            time.sleep(BEAT_S)
