"""The objects of a space, as everybody works them out from the log: which transactions count, and whose turn it is. Pure; standard library alone.

A transaction says which versions it has read, and what it writes. If all of these are still the newest where it stands in the log, it counts; else it is void, for
everybody alike. So transactions that count are serialisable in the order of the log, whoever is late, frozen or cut off.

Who cannot repeat a transaction (the block of a `with` runs once) takes a turn first: until it is over, others' transactions are void. A turn is only a
courtesy: it is skipped when somebody says that it lasts too long, and what is written in it is checked as everything else. So no clock decides what is right.

The weaker models *set* single attributes without asking what was read: of two that set the same one the later in the log wins. A *lock* is a queue like that of
the turns, under a name. What is set in its name counts only if it is still held, and gives it up.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from xtreemos.infra.log import wire
from xtreemos.infra.log.machine import Answer

IN_MESSAGE_BITS: Final = 12
"""Versions are places in the log: of the message, and in it."""
TURNS_MAX: Final = 1000
NAMES: Final = ""
"""Stands for which objects there are, among what was read."""
VOID, BUSY, COUNTS, BAD = "void", "busy", "counts", "bad"
"""What becomes of a transaction: another one changed what it had read; it is somebody else's turn; it has happened; it is none."""


Changes = Mapping[str, Mapping[str, str | None]]
"""By object and attribute the new value as text, or None to remove the attribute."""


def changed(text: str | None, fields: Mapping[str, str | None]) -> str | None:
    """Return an object's text with some attributes changed; None if it has none. Raises ValueError and TypeError for nonsense."""
    found = dict(wire.load_text(text)) if text is not None else {}
    for field, value in fields.items():
        if value is None:
            found.pop(field, None)
        else:
            found[field] = wire.load_text(value)
    return wire.dump_text(found) if found else None


class Held(NamedTuple):
    """An object as it is: the transaction that wrote it last, and its fields as text, which nobody can change by mistake."""

    version: int
    text: str


class Objects:
    """See the module. It is read by other threads while one carries out the log: `version` moves last, so whoever finds no version above the one with which it
    began has seen one moment.
    """

    def __init__(self, seq: int = 0) -> None:
        """An empty space, whose log begins after message `seq`. One that was thrown away goes on with later versions, so that nothing of before counts."""
        self.version = seq << IN_MESSAGE_BITS
        """Of the last transaction that counted."""
        self.names_version = self.version
        """Of the last one that made or removed an object."""
        self.objects: dict[str, Held] = {}
        self.turns: list[int] = []
        """Who waits for a turn; the first has it."""
        self.locks: dict[str, list[int]] = {}
        """Who waits for each lock; the first has it."""
        self.signs: dict[str, int] = {}
        """Where the holder of a lock said last that it lives."""
        self._place = 0

    def carry_out(self, body: Any, seq: int) -> Answer:
        """Do what a record says; the answer is one of the words above, or the number of a turn."""
        self._place = max(self._place + 1, seq << IN_MESSAGE_BITS)
        try:
            match body:
                case ["write", {} as read, {} as written, int() as turn]:
                    return True, self._write(read, written, turn)
                case ["turn"] if len(self.turns) < TURNS_MAX:
                    self.turns.append(self._place)
                    return True, self._place
                case ["over", int() as turn]:
                    self._end(turn)
                    return True, COUNTS
                case ["set", {} as changes, str() as lock, int() as ticket]:
                    return True, self._set(changes, lock, ticket)
                case ["lock", str() as lock] if lock and sum(map(len, self.locks.values())) < TURNS_MAX:
                    self.locks[lock] = [*self.locks.get(lock, ()), self._place]
                    return True, self._place
                case ["alive", str() as lock, int() as ticket] if self.holder(lock) == ticket != 0:
                    self.signs[lock] = self._place
                    return True, COUNTS
                case ["unlock", str() as lock, int() as ticket]:
                    self._unlock(lock, ticket)
                    return True, COUNTS
        except (TypeError, ValueError, AttributeError):
            pass  # versions that are no numbers, attributes that are no text: somebody's nonsense
        return True, BAD

    def holder(self, lock: str) -> int:
        """Return the ticket of who has a lock, 0 if it is free."""
        return self.locks.get(lock, [0])[0]

    def _set(self, changes: Changes, lock: str, ticket: int) -> str:
        """`lock`: which is given up by this, "" if none."""
        if lock and self.holder(lock) != ticket:
            return VOID
        texts = {name: changed(self.objects[name].text if name in self.objects else None, fields) for name, fields in changes.items()}
        fate = self._write({}, texts, 0) if texts else COUNTS
        if lock and fate != BUSY:
            self._unlock(lock, ticket)
        return fate

    def _unlock(self, lock: str, ticket: int) -> None:
        if self.holder(lock) == ticket:
            self.signs.pop(lock, None)
        if left := [one for one in self.locks.get(lock, ()) if one != ticket]:
            self.locks[lock] = left
        else:
            self.locks.pop(lock, None)

    def _write(self, read: Mapping[str, int], written: Mapping[str, str | None], turn: int) -> str:
        """`turn`: in which this is written, 0 if in none. It ends by this, whatever becomes of it."""
        is_ours = not self.turns or self.turns[0] == turn
        self._end(turn)
        if not is_ours:
            return BUSY
        if any(self.version_of(name) != version for name, version in read.items()):
            return VOID
        if not all(type(name) is str and name and (text is None or type(text) is str) for name, text in written.items()):
            return BAD
        for name, text in written.items():
            if (text is None) == (name in self.objects):
                self.names_version = self._place
            if text is None:
                self.objects.pop(name, None)
            else:
                self.objects[name] = Held(self._place, text)
        self.version = self._place
        return COUNTS

    def version_of(self, name: str) -> int:
        """Return the version of an object, 0 if there is none; of NAMES, that of which there are."""
        if name == NAMES:
            return self.names_version
        held = self.objects.get(name)
        return held.version if held is not None else 0

    def _end(self, turn: int) -> None:
        if turn in self.turns:
            self.turns.remove(turn)

    def dump(self) -> Any:
        """Return all of it."""
        objects = {name: list(held) for name, held in self.objects.items()}
        return [self.version, self.names_version, self._place, self.turns, objects, self.locks, self.signs]

    def load(self, kept: Any) -> None:
        """Become what `dump` returned, for readers in one moment."""
        version, self.names_version, self._place, self.turns, objects, *locking = kept
        self.locks, self.signs = locking or ({}, {})
        self.objects = {name: Held(*held) for name, held in objects.items()}
        self.version = version
