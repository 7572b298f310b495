"""Which folders of a distant metadata server are listed before a program asks for them. No I/O, no clock.

A program that enters a folder probably enters its few subfolders, and one that has entered two subfolders probably enters all.
Guesses are paid with credit: each entered folder earns one round trip, and each listing costs its CPU time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

FAR_S: Final = 0.002
"""From this round trip on, listing an ordinary folder costs less than a second look-up."""
ENTRY_S: Final = 0.00005
LISTING_S: Final = 0.001
"""CPU time of client and server, for each entry and for each call."""
CREDIT_S_MAX: Final = 0.25
PAGE_ENTRIES_MAX: Final = 1000
FEW: Final = 24  # subfolders; more are listed only when the second of them is entered
DEPTH: Final = 2
FLYING_MAX: Final = 32
WAITING_MAX: Final = 1024


def page_entries(trip_s: float) -> int:
    """Return how many entries take about as long as one round trip."""
    return min(PAGE_ENTRIES_MAX, round(trip_s / ENTRY_S))


class Guess(NamedTuple):
    """A folder to list, and how many levels are wanted, its own included."""

    ino: int
    depth: int


class Frontier:
    """The guesses for one user at one metadata server."""

    def __init__(self) -> None:
        self._credit_s = 0.0
        self._flying = 0
        self._waiting = deque[Guess](maxlen=WAITING_MAX)

    def enter(self, trip_s: float, subfolders: Sequence[int], siblings: Sequence[int] = ()) -> None:
        """Note that a program has entered a folder. `siblings` are given if it has entered one of them before."""
        self._credit_s = min(self._credit_s + trip_s, CREDIT_S_MAX)
        near = [*(subfolders if len(subfolders) <= FEW else ()), *siblings]
        self._waiting.extendleft(Guess(ino, DEPTH) for ino in reversed(near))

    def descend(self, guess: Guess, subfolders: Sequence[int]) -> None:
        """Note the subfolders of a guessed folder."""
        if guess.depth > 1 and len(subfolders) <= min(FEW, WAITING_MAX - len(self._waiting)):
            self._waiting.extend(Guess(ino, guess.depth - 1) for ino in subfolders)

    def take(self) -> Guess | None:
        """Return the next guess, if one is affordable."""
        return self._waiting.popleft() if self._waiting and self._credit_s > 0 and self._flying < FLYING_MAX else None

    def begin(self) -> None:
        """Note that a guessed folder is being listed."""
        self._flying += 1
        self._credit_s -= LISTING_S

    def end(self, entries: int) -> None:
        """Note the end of such a listing."""
        self._flying -= 1
        self._credit_s -= entries * ENTRY_S

    def stop(self) -> None:
        """Drop the guesses that wait, and the credit."""
        self._waiting.clear()
        self._credit_s = min(self._credit_s, 0.0)
