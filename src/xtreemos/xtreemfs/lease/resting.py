"""WRITE leases that nobody uses any more: looked at in turn, some at a time, so that they go back to READ by themselves. Pure.

Else whatever a node wrote last could be read by others only when its session has ended, however long ago it was written.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import islice
from typing import Final

LOOK_S: Final = 3.0
"""After it was given, and after each look, a lease is looked at so late. `updates.TELL_S` is longer: a file's last word goes with its release then."""
IDLE_S: Final = 2.0
"""It goes if it was not used for so long: a client that goes on writing asks the MRC for nothing."""
AT_ONCE: Final = 256
PAUSE_S: Final = 0.05
"""So many are looked at in one step, and the next ones so much later: thousands may have been written at the same time."""
GATHER_S: Final = 0.5
"""After a step that found fewer, the next one comes so much later: each step is a message that costs the MRC a sync."""
TREE_IDLE_S: Final = 15.0
TREE_S: Final = 600.0
"""New folders keep their leases until no name in their tree was changed for the first time span, and at most for the second."""


class NewTree:
    """Folders that one client has made inside each other. They keep their WRITE leases while the tree is being filled.

    An installer or a build returns to each folder much later. The time counts from the last change anywhere in the tree, so a slow
    program keeps its leases like a fast one. Older folders are excluded, because other nodes wait for the leases of a dead client.
    """

    __slots__ = ("_ends_s", "_idle_s")

    def __init__(self, now_s: float) -> None:
        self._ends_s, self._idle_s = now_s + TREE_S, now_s + TREE_IDLE_S

    def is_growing(self, now_s: float) -> bool:
        """Tell whether its folders keep their leases."""
        return now_s < min(self._ends_s, self._idle_s)

    def note_change(self, now_s: float) -> None:
        """Note that a name in one of its folders was changed."""
        if self.is_growing(now_s):
            self._idle_s = now_s + TREE_IDLE_S

    def end(self) -> None:
        """Note that another node wants one of its folders: that node would have to recall the others one by one."""
        self._ends_s = -math.inf


class Resting:
    """Of one client."""

    def __init__(self) -> None:
        self._due: dict[int, float] = {}
        """Inode -> when to look, the next one first."""
        self._next_s = -math.inf
        self._first_s = math.inf
        """The first value of `_due`. The holder asks for it after each event."""

    def add(self, ino: int, now_s: float) -> None:
        """It was given to WRITE."""
        if not self._due:
            self._first_s = now_s + LOOK_S
        self._due.setdefault(ino, now_s + LOOK_S)

    def next_look(self) -> float:
        """Tell when `look` is due."""
        return max(self._next_s, self._first_s)

    def look(self, now_s: float, used_s: Callable[[int], float | None]) -> tuple[int, ...]:
        """Return those that have not been used for IDLE_S. `used_s`: when WRITE of an inode was used last; None if it is not held any more."""
        if now_s < self.next_look():
            return ()
        self._next_s = now_s + PAUSE_S
        idle = []
        for ino, due_s in list(islice(self._due.items(), AT_ONCE)):
            if due_s > now_s:
                break
            del self._due[ino]
            used = used_s(ino)
            if used is not None:
                self._due[ino] = now_s + LOOK_S
                if used <= now_s - IDLE_S:
                    idle.append(ino)
        self._first_s = next(iter(self._due.values()), math.inf)
        if self._first_s > now_s:
            self._next_s = now_s + GATHER_S
        return tuple(idle)
