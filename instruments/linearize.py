"""Is a history of concurrent operations linearizable? For simulated and real systems alike.

A history is rows of who did what from when to when with what result; the question is whether every operation can be given one moment
between its invocation and its return, so that done one after the other at these moments they have these results.

Source: G. Lowe, "Testing for linearizability" (2017), the just-in-time algorithm: forward in time, with all states in which the object can be.
Worst case exponential in the number of operations that run at once; keep registers apart by `key`.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

UNKNOWN: Any = type("Unknown", (), {"__repr__": lambda _self: "UNKNOWN"})()
"""Result of an operation of which nobody knows what it answered."""


@dataclass(frozen=True, slots=True)
class Row:
    """One operation.

    Times are of one clock. `returned_at` None: it may take effect at any time after its invocation, or never. `optional`: it may also
    never have taken effect; if it did, before `returned_at` (what a program was told EIO about, or lost unsynced).
    """

    process: str
    op: Hashable
    invoked_at: float
    returned_at: float | None
    result: Any = UNKNOWN
    optional: bool = False


@dataclass(frozen=True, slots=True)
class Model:
    """What one register (file, directory, counter, ...) does by itself.

    `step(state, op, result)` returns the states that it may be in afterwards, none if `op` cannot have that result in `state`; with UNKNOWN it always can.
    States are hashable. `key(op)`: operations with different keys have nothing to do with each other. `looks(op, result)`: with that result it
    changes nothing in whatever state; to know that saves most of the work.
    """

    initial: Hashable
    step: Callable[[Any, Any, Any], Iterable[Hashable]]
    key: Callable[[Any], Hashable] = lambda _op: 0
    looks: Callable[[Any, Any], bool] = lambda _op, _result: False


@dataclass(frozen=True, slots=True)
class Violation:
    """The shortest beginning of the history (of one key) that cannot be; `row` is the one whose return made it impossible."""

    key: Hashable
    row: Row
    rows: tuple[Row, ...]

    def __str__(self) -> str:
        lines = [f"no order of these explains {self.row.op!r} -> {self.row.result!r} of {self.row.process} (key {self.key!r}):"]
        for row in self.rows:
            end = "        -" if row.returned_at is None else f"{row.returned_at:9.3f}"
            mark = "?" if row.optional else " "
            lines.append(f"  {row.invoked_at:9.3f} {end}{mark} {row.process:12} {row.op!r} -> {row.result!r}")
        return "\n".join(lines)


def check(history: Iterable[Row], model: Model) -> Violation | None:
    """Return None if the history is linearizable, else its shortest impossible beginning."""
    parts: dict[Hashable, list[Row]] = defaultdict(list)
    for row in history:
        parts[model.key(row.op)].append(row)
    for key, rows in parts.items():
        rows.sort(key=lambda row: row.invoked_at)
        wrong = _Search(rows, model).first_impossible()
        if wrong is not None:
            return Violation(key, wrong, tuple(_until(rows, wrong.returned_at)))
    return None


def _until(rows: Sequence[Row], time: float | None) -> list[Row]:
    """The history as it looked at a time: what had not returned then has no result."""
    assert time is not None
    return [
        row if row.returned_at is not None and row.returned_at <= time else replace(row, returned_at=None, result=UNKNOWN)
        for row in rows
        if row.invoked_at <= time
    ]


class _Search:
    """Where the object can be, as time goes on. Sets of rows are integers, a bit for each row."""

    def __init__(self, rows: Sequence[Row], model: Model) -> None:
        self.rows = rows
        self.step = model.step
        self.unsure = sum(1 << at for at, row in enumerate(rows) if row.optional or row.returned_at is None)
        self.looks = sum(1 << at for at, row in enumerate(rows) if model.looks(row.op, row.result)) & ~self.unsure
        self.begun = 0
        """Rows that may take effect now: invoked, and not returned."""
        self.places: list[tuple[Hashable, int]] = [(model.initial, 0)]
        """All ways to explain the answers until now: (state, which of `begun` have taken effect in it)."""

    def first_impossible(self) -> Row | None:
        """Return the row whose return cannot be explained."""
        moments = [(row.invoked_at, False, at) for at, row in enumerate(self.rows)]
        moments += [(row.returned_at, True, at) for at, row in enumerate(self.rows) if row.returned_at is not None]
        for _time, returns, at in sorted(moments):
            bit = 1 << at
            if not returns:
                self.begun |= bit
                continue
            without = self.places if self.unsure & bit else []
            self.places = self._having_done(bit) + without
            if not self.places:
                return self.rows[at]
            self.begun &= ~bit
            self.places = [(state, done & ~bit) for state, done in self.places]
        return None

    def _having_done(self, wanted: int) -> list[tuple[Hashable, int]]:
        """The places in which a row has taken effect, and before it no more than had to.

        Of two places that differ only in unsure rows the one that needed fewer can become whatever the other can. So those that need fewer come first, and
        others that say the same with more of them are left. And a program that only looks does so as soon as there is to be seen what it saw.
        """
        found: list[tuple[Hashable, int]] = []
        best: dict[tuple[Hashable, int], list[int]] = defaultdict(list)
        ahead = deque(sorted(self.places, key=lambda place: (place[1] & self.unsure).bit_count()))
        while ahead:
            state, done = ahead.popleft()
            for bit, row in self._members(self.begun & self.looks & ~done):
                if any(True for _ in self.step(state, row.op, row.result)):
                    done |= bit
            needed = done & self.unsure
            others = best[state, done & ~self.unsure]
            if any(other & ~needed == 0 for other in others):
                continue
            others.append(needed)
            if done & wanted:
                found.append((state, done))
                continue
            for bit, row in self._members(self.begun & ~self.looks & ~done):
                add = ahead.append if bit & self.unsure else ahead.appendleft
                for after in self.step(state, row.op, row.result):
                    add((after, done | bit))
        return found

    def _members(self, some: int) -> Iterator[tuple[int, Row]]:
        while some:
            bit = some & -some
            some ^= bit
            yield bit, self.rows[bit.bit_length() - 1]
