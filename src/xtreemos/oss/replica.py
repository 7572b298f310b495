"""This process's copy of a space, kept level by a thread, and how transactions get into the space's log. Standard library alone."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from xtreemos.groups.calls import Caller
from xtreemos.groups.copies import Copy
from xtreemos.groups.log import GroupLog
from xtreemos.infra.log import names
from xtreemos.infra.log.machine import FORGOTTEN
from xtreemos.oss.machine import BAD, BUSY, VOID, Changes, Objects

LEVEL_S = 60.0
"""A copy that is not level after so long is an error."""
TURN_S = 2.0
"""Who has had the turn for so long while we waited is passed over."""
LOCK_S = 10.0
"""The holder of a lock who gives no sign for so long is passed over. Longer than a log stands still when a core node dies."""


class Replica:
    """One for each space in a process."""

    def __init__(self, group: str) -> None:
        """Returns when the copy is level. Raises ValueError, PermissionError, ConnectionError."""
        self.group = names.check_group(group)
        self.objects = Objects()
        self._news = threading.Condition()
        self._is_level = False
        self._judging = threading.Lock()
        self._flying: dict[str, threading.Lock] = {}
        """What transactions of this process write that are on their way, and a lock that each holds to its end: an Event costs ten times as much."""
        self._error: Exception | None = None
        self._calling = threading.Lock()
        self._caller = Caller(GroupLog(group))
        threading.Thread(target=self._follow, name=f"space {group}", daemon=True).start()
        self._wait(lambda: self._is_level, LEVEL_S, "its objects cannot be read")

    @property
    def is_over(self) -> bool:
        """Whether the copy is level no more, for good."""
        return self._error is not None

    def _follow(self) -> None:
        try:
            for _log, ledger, done in Copy(self.group, Objects).follow():
                with self._news:
                    # A copy that begins anew is shown when it is level: nobody sees again what was before.
                    is_level = done is None or (self._is_level and ledger.state is self.objects)
                    if is_level and isinstance(ledger.state, Objects):
                        self.objects = ledger.state
                    self._is_level = is_level  # last: `_do` reads it without the lock
                    self._news.notify_all()
                if done is not None:  # after it is known whether our copy has what the answer is about
                    caller = self._caller
                    caller.take([(one.number, one.answer) for one in done if one.client == caller.client])
        except Exception as error:  # noqa: BLE001  # whoever waits in another thread gets it
            with self._news:
                self._error = error
                self._news.notify_all()
            with self._calling:
                self._caller.give_up(error)

    def _wait(self, condition: Callable[[], bool], timeout_s: float, what: str = "") -> bool:
        """Wait until the log has made it true. False after `timeout_s`, or ConnectionError if `what` is given."""
        with self._news:
            is_true = self._news.wait_for(lambda: condition() or self._error is not None, timeout_s)
        if self._error is not None:
            raise self._error
        if what and not is_true:
            raise ConnectionError(f"{self.group}: {what}; try again")
        return is_true

    # ---- what transactions need

    def write(self, read: dict[str, int], written: dict[str, str | None], turn: int) -> str:
        """Have a transaction judged; returns its fate, a word of `machine`, when our copy has what it wrote.

        One that is bound to be void is not even sent: of the threads of a process each waits for the one before.
        """
        written_by_us = threading.Lock()
        written_by_us.acquire()
        with self._judging:
            before = None if turn else next((self._flying[name] for name in read if name in self._flying), None)
            if before is None:
                if not turn and any(self.objects.version_of(name) != version for name, version in read.items()):
                    return VOID
                self._flying.update(dict.fromkeys(written, written_by_us))
        if before is not None:
            if before.acquire(timeout=TURN_S):
                before.release()
            return VOID
        try:
            return str(self._do(["write", read, written, turn]))
        finally:
            with self._judging:
                for name in written:
                    if self._flying.get(name) is written_by_us:
                        del self._flying[name]
            written_by_us.release()

    def take_turn(self) -> int:
        """Wait until nobody else changes the space; returns the number of our turn."""
        turn = self._do(["turn"])
        if not isinstance(turn, int):
            raise ConnectionError(f"{self.group}: too many programs wait for their turn; try again")
        self.wait_turns(turn)
        return turn

    def end_turn(self, turn: int) -> None:
        """Let others change the space again."""
        self._do(["over", turn])

    def wait_turns(self, turn: int = 0) -> None:
        """Wait until nobody has a turn, or `turn` has come. Whoever has one for too long is passed over."""
        while turns := self.objects.turns[:1]:
            if turn in turns:
                return
            first = turns[0]
            if not self._wait(lambda: self.objects.turns[:1] != [first], TURN_S):  # noqa: B023  # called at once
                self._do(["over", first])

    # ---- what the weaker models need

    def set(self, changes: Changes, lock: str = "", ticket: int = 0) -> str:
        """Set attributes whatever they were, and give up a lock by that; returns the fate when our copy has them."""
        while (fate := str(self._do(["set", changes, lock, ticket]))) == BUSY:
            self.wait_turns()
        return fate

    def acquire(self, lock: str) -> int:
        """Wait for a lock; returns our ticket, when our copy has all that was set under it before."""
        while True:
            ticket = self._do(["lock", lock])
            if not isinstance(ticket, int):
                raise ConnectionError(f"{self.group}: too many programs wait for locks; try again")
            while ticket in self.objects.locks.get(lock, ()):  # else we were passed over while we were paused
                seen = self._holder(lock)
                if seen[0] == ticket:
                    return ticket
                if not self._wait(lambda: self._holder(lock) != seen, LOCK_S):  # noqa: B023  # called at once
                    self._do(["set", {}, "", 0])  # our copy may be what stood still: now it is level
                    if self._holder(lock) == seen:
                        self.unlock(lock, seen[0])

    def _holder(self, lock: str) -> tuple[int, int]:
        return self.objects.holder(lock), self.objects.signs.get(lock, 0)

    def show_alive(self, lock: str, ticket: int) -> None:
        """Say that a lock is still needed."""
        self._do(["alive", lock, ticket])

    def unlock(self, lock: str, ticket: int) -> None:
        """Give up a lock without setting anything."""
        self._do(["unlock", lock, ticket])

    def _do(self, body: list[object]) -> object:
        """Have the log say something; returns the answer when our copy has come there."""
        while True:
            with self._calling:
                if self._error is not None:
                    raise self._error
                if self._caller.is_over:
                    self._caller = Caller(GroupLog(self.group))
                caller = self._caller
            is_good, answer = found = caller.call(body)
            if found != FORGOTTEN:
                if not self._is_level or self.is_over:
                    self._wait(lambda: self._is_level, LEVEL_S, "its objects cannot be read")
                return answer if is_good else BAD


_replicas: dict[str, Replica] = {}
_finding = threading.Lock()


def replica_of(group: str) -> Replica:
    """Return this process's copy of a space, made when it is needed first, and again when it has failed for good."""
    found = _replicas.get(group)
    if found is not None and not found.is_over:  # for each attribute that is read: threads would queue at the lock
        return found
    with _finding:
        if group not in _replicas or _replicas[group].is_over:
            _replicas[group] = Replica(group)
        return _replicas[group]


def _forget() -> None:
    """A forked child has copies of its own."""
    _replicas.clear()


os.register_at_fork(after_in_child=_forget)
