"""Files of which a copy is being made, seen from those who want to write them: a client that begins to write ends the round, or waits for its end."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

STRUCK_MAX: Final = 100_000


class Round:
    """One look at a file, from end to end. `is_still`: nobody has begun to write it since."""

    def __init__(self) -> None:
        self.is_still = True
        self.over = asyncio.Event()

    def start(self, *, is_alone: bool) -> None:
        """The copying starts: earlier writers do not count, unless one still has the file."""
        self.is_still = is_alone


class Rounds:
    """All of one MRC."""

    def __init__(self) -> None:
        self._rounds: dict[int, Round] = {}
        self._held: dict[int, asyncio.Event] = {}
        self.struck: set[int] = set()
        """Files that have lost a copy since somebody looked here last, or some of them."""

    def __contains__(self, ino: int) -> bool:
        return ino in self._rounds

    def begin(self, ino: int, held_s: float) -> Round:
        """Begin a round. A client that wants to write waits for its end, but no longer than `held_s`; 0: nobody waits."""
        found = self._rounds[ino] = Round()
        if held_s:
            self._held[ino] = found.over
            asyncio.get_running_loop().call_later(held_s, self._let_go, ino, found)
        return found

    def end(self, ino: int, found: Round) -> None:
        """End a round."""
        self._let_go(ino, found)
        if self._rounds.get(ino) is found:
            del self._rounds[ino]

    def _let_go(self, ino: int, found: Round) -> None:
        found.over.set()
        if self._held.get(ino) is found.over:
            del self._held[ino]

    def held(self, ino: int) -> asyncio.Event | None:
        """Return what a client has to wait for before it begins to write a file; None: nothing."""
        return self._held.get(ino)

    def wrote(self, ino: int) -> None:
        """Somebody may write a file from now on."""
        if (found := self._rounds.get(ino)) is not None:
            found.is_still = False

    def take_struck(self) -> set[int]:
        """Return `struck`, and begin it anew."""
        found, self.struck = self.struck, set()
        return found

    def lost(self, inos: Iterable[int]) -> None:
        """These files may lack a copy. What does not fit here is found by the next survey of the index."""
        if len(self.struck) < STRUCK_MAX:
            self.struck.update(inos)
