"""What the weaker models do beside the program: send assignments that wait for nobody, and keep a lock alive. Standard library alone."""

from __future__ import annotations

import atexit
import contextlib
import os
import threading
from collections.abc import Callable, Iterator, Mapping

from xtreemos.groups.copies import say
from xtreemos.oss.machine import Changes, changed
from xtreemos.oss.replica import Replica, replica_of

SIGN_S = 1.0
TOGETHER_CHARS = 100_000
"""Of assignments in one record; a larger one goes alone."""
UNSENT_MAX = 100_000
"""Attributes that wait to be sent; then the next assignment waits."""


class Outbox:
    """What this process has assigned in one space and its copy does not show yet. An attribute that is assigned again meanwhile is sent once."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._news = threading.Condition()
        self._unsent: dict[str, dict[str, str | None]] = {}
        self._count = 0
        """Of attributes in `_unsent`."""
        self._flying: Changes = {}
        self._is_sending = False
        self._rounds = 0
        """Counts how often all that was unsent has been taken."""
        self._error: Exception | None = None

    def put(self, name: str, fields: Mapping[str, str | None]) -> None:
        """Have attributes of an object set soon. Raises why earlier ones were not."""
        with self._news:
            self._news.wait_for(lambda: self._count < UNSENT_MAX)
            self._raise()
            unsent = self._unsent.setdefault(name, {})
            self._count += len(fields.keys() - unsent.keys())
            unsent.update(fields)
            if not self._is_sending:
                self._is_sending = True
                threading.Thread(target=self._send, name=f"outbox {self._group}", daemon=True).start()

    def flush(self) -> None:
        """Wait until our copy has what was assigned so far. Raises why it has not."""
        with self._news:
            wanted = self._rounds + 2  # then the round that takes what is unsent now is over
            self._news.wait_for(lambda: not self._is_sending or self._rounds >= wanted)
            self._raise()

    def text_of(self, name: str, replica: Replica) -> str | None:
        """Return an object as this process sees it."""
        with self._news:  # before the copy is read: what leaves here is there already
            ours = {**self._flying.get(name, {}), **self._unsent.get(name, {})}
        held = replica.objects.objects.get(name)
        text = held.text if held is not None else None
        return changed(text, ours) if ours else text

    def names(self, replica: Replica) -> set[str]:
        """Return which objects this process sees."""
        with self._news:
            touched = {*self._flying, *self._unsent}
        return set(replica.objects.objects) - touched | {name for name in touched if self.text_of(name, replica) is not None}

    def _raise(self) -> None:
        error, self._error = self._error, None
        if error is not None:
            raise error

    def _send(self) -> None:
        while True:
            with self._news:
                self._flying, self._unsent, self._count, self._rounds = self._unsent, {}, 0, self._rounds + 1
                self._is_sending = bool(self._flying)
                self._news.notify_all()
                if not self._is_sending:
                    return
            try:
                for changes in _in_records(self._flying):
                    replica_of(self._group).set(changes)
            except (OSError, ValueError) as error:
                self._error = error


def _in_records(changes: Changes) -> Iterator[Changes]:
    together: dict[str, dict[str, str | None]] = {}
    size = 0
    for name, fields in changes.items():
        for field, text in fields.items():
            more = len(name) + len(field) + len(text or "") + 16
            if together and size + more > TOGETHER_CHARS:
                yield together
                together, size = {}, 0
            together.setdefault(name, {})[field] = text
            size += more
    yield together


_outboxes: dict[str, Outbox] = {}


def outbox_of(group: str) -> Outbox:
    """Return this process's outbox for a space."""
    return _outboxes.get(group) or _outboxes.setdefault(group, Outbox(group))


@atexit.register
def _flush_all() -> None:
    for group, outbox in list(_outboxes.items()):
        try:
            outbox.flush()
        except (OSError, ValueError) as error:
            say(f"{group}: some assignments may be lost: {error}")


os.register_at_fork(after_in_child=_outboxes.clear)


@contextlib.contextmanager
def holding(replica: Replica, lock: str) -> Iterator[Callable[[Changes], str]]:
    """Hold a lock; yields what gives it up with changes, and tells their fate. Without that it is given up with none."""
    ticket, over = replica.acquire(lock), threading.Event()

    def show_alive() -> None:
        while not over.wait(SIGN_S):
            with contextlib.suppress(OSError):  # whether the lock was lost by that is told at its end
                replica.show_alive(lock, ticket)

    def release(changes: Changes) -> str:
        fate = replica.set(changes, lock, ticket)
        over.set()
        return fate

    threading.Thread(target=show_alive, name=f"lock {lock}", daemon=True).start()
    try:
        yield release
    finally:
        if not over.is_set():
            over.set()
            replica.unlock(lock, ticket)
