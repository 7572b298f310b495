"""Who works in a passive group, which calls wait, and the state as it was saved last: what every member works out from the log. Pure.

The *primary* carries out the calls that wait, and appends their answers together with what has changed in the state. Only that record makes them
true: nobody is answered before. It names the primary's *epoch*, the place in the log where it took over, and is void in any other. So whoever takes
over, rightly or because it heard nothing, has all that was ever answered, and one that was paused writes nothing. No clock decides what is right.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from xtreemos.infra.log import wire
from xtreemos.infra.log.machine import Answer, Answered
from xtreemos.infra.log.wire import Record

WAITING_MAX: Final = 10_000
PIECE_CHARS: Final = 200_000
"""Of one record of a save; written as JSON once more it still fits a message."""
STATE_CHARS_MAX: Final = 8 << 20
WHOLE: Final = ""
"""The only part of a state that is no map of attributes."""
FULL: Final[Answer] = (False, wire.dump_text(["BlockingIOError", "too many calls wait; is a member running?"]))

Parts = Mapping[str, str]
"""A state as text, by attribute: what a call has not touched need not be sent."""


class Passive:
    """See the module (`infra.log.machine.Deferring`). Maps are orders of members, answered by True if they count; all else is a call."""

    def __init__(self) -> None:
        self.epoch = 0
        self.primary = ""
        self.parts: Parts | None = None
        """None before the first save. Replaced, never changed: other threads may hold it."""
        self.waiting: list[tuple[str, int, Any]] = []
        """Client, number and body of each call, in order."""
        self._pieces: list[str] = []

    def take(self, record: Record, seq: int) -> list[Answered]:
        """Do what a record says; returns who is answered by it."""
        answered: list[Answered] | None
        match record.body:
            case {"lead": str() as member, "after": epoch} if epoch == self.epoch:
                self.epoch, self.primary, self._pieces, answered = seq, member, [], []
            case {"epoch": epoch, "piece": str() as piece, "last": is_last} if epoch == self.epoch:
                self._pieces.append(piece)
                answered = self._save() if is_last else []
            case {}:
                answered = None
            case _ if len(self.waiting) >= WAITING_MAX:
                return [(record.client, record.number, FULL)]
            case call:
                self.waiting.append((record.client, record.number, call))
                return []
        return [*(answered or ()), (record.client, record.number, (True, answered is not None))]

    def _save(self) -> list[Answered] | None:
        text, self._pieces = "".join(self._pieces), []
        try:
            answers, edits = wire.load_text(text)
            parts = edited(self.parts or {}, edits)
            calls = self.waiting[: len(answers)]
            answered = [
                (client, number, (bool(good), str(said))) for (client, number, _), (good, said) in zip(calls, answers, strict=True)
            ]
        except (ValueError, TypeError, AttributeError):
            return None  # somebody's nonsense
        self.parts = parts
        del self.waiting[: len(answered)]
        return answered

    def dump(self) -> Any:
        """Return all of it."""
        return {"passive": [self.epoch, self.primary, self.parts, self.waiting, self._pieces]}

    def load(self, kept: Any) -> None:
        """Become what `dump` returned."""
        if not isinstance(kept, dict) or "passive" not in kept:
            raise ValueError("this group is of the kind active; drop it, or take another name")
        self.epoch, self.primary, self.parts, self.waiting, self._pieces = kept["passive"]


def lead(member: str, after: int) -> dict[str, Any]:
    """Return the order by which a member takes over, unless somebody else has since epoch `after`."""
    return {"lead": member, "after": after}


def save(epoch: int, answers: Iterable[Answer], before: Parts | None, after: Parts) -> list[dict[str, Any]]:
    """Return the orders, to be given one after the other, by which the first calls that wait are answered and the state becomes `after`."""
    text = wire.dump_text(
        [[list(one) for one in answers], {name: _edit((before or {}).get(name, ""), new) for name, new in after.items()}]
    )
    return [
        {"epoch": epoch, "piece": text[at : at + PIECE_CHARS], "last": at + PIECE_CHARS >= len(text)}
        for at in range(0, len(text), PIECE_CHARS)
    ]


def split(state: Any) -> Parts:
    """Return a state in parts. TypeError: it is not plain. ValueError: it is too large."""
    is_map = type(state) is dict and all(type(name) is str and name for name in state)
    parts = {name: wire.dump_text(value) for name, value in state.items()} if is_map else {WHOLE: wire.dump_text(state)}
    if sum(map(len, parts.values())) > STATE_CHARS_MAX:
        raise ValueError(f"the object would have more than {STATE_CHARS_MAX} characters as JSON; keep large things in files")
    return parts


def join(parts: Parts) -> Any:
    """Return the state that `split` was given."""
    return wire.load_text(parts[WHOLE]) if WHOLE in parts else {name: wire.load_text(text) for name, text in parts.items()}


def edited(before: Parts, edits: Mapping[str, Any]) -> Parts:
    """Return the parts after edits: of each, how much of its beginning and of its end stays, and what is between."""
    found = {}
    for name, (head, middle, tail) in edits.items():
        old = before.get(name, "")
        found[name] = old[:head] + middle + old[len(old) - tail :]
    return found


def _edit(old: str, new: str) -> list[Any]:
    head = _common(old, new)
    tail = _common(old[head:][::-1], new[head:][::-1])
    return [head, new[head : len(new) - tail], tail]


def _common(one: str, other: str) -> int:
    """Count the characters with which both begin."""
    low, high = 0, min(len(one), len(other))
    while low < high:
        middle = (low + high + 1) // 2
        low, high = (middle, high) if one[low:middle] == other[low:middle] else (low, middle - 1)
    return low
