"""Which files repair takes next, and when it tries a file again. Pure; the index is read through a function.

Each placement that needs work is read from front to back, a window at a time, so the work is linear in the number of its files.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from xtreemos.xtreemfs.mrc.machine.placements import Placement

PASS_S: Final = 1.0
PASS_S_MAX: Final = 60.0
"""A placement that still has files after a pass is read again after PASS_S, then at twice the distance each time."""
LATER_S: Final = 5.0
LATER_S_MAX: Final = 3600.0
BUSY_S_MAX: Final = 60.0
BUSY_TRIES: Final = 5
"""A file whose writers have kept it from being copied so often counts as failing."""
RETRIES_MAX: Final = 100_000
"""Files whose failure is remembered. Further ones are tried again in each pass."""


@dataclass(slots=True)
class _Pass:
    after: int = 0
    not_before_s: float = 0.0
    wait_s: float = PASS_S


class Retry(NamedTuple):
    """A file that could not be repaired: when it is tried again, how often it was tried, and the last reason."""

    at_s: float
    tries: int
    reason: str
    is_failing: bool
    is_busy: bool
    since_s: float
    """The time of the first of the latest failures that all have this `is_busy`."""


class Backlog:
    """The passes over placements, and the files that wait for another attempt."""

    def __init__(self, read: Callable[[Placement, int, int], list[int]]) -> None:
        """`read(placement, after, limit)` returns files of the index, ascending."""
        self._read = read
        self._passes: dict[bytes, _Pass] = {}
        self._due: deque[Placement] = deque()
        self.retries: dict[int, Retry] = {}

    def plan(self, work: Iterable[tuple[int, Placement]], now_s: float) -> None:
        """Take the placements that need work now; those with the fewest reachable replicas come first."""
        ordered = [placement for _left, placement in sorted(work, key=lambda row: row[0])]
        self._passes = {placement.key: self._passes.get(placement.key) or _Pass() for placement in ordered}
        self._due = deque(placement for placement in ordered if self._passes[placement.key].not_before_s <= now_s)

    def hurry(self) -> None:
        """Start all passes and retries at once: the machines or a volume's policy have changed."""
        self._passes.clear()
        self._due.clear()
        self.hurry_files(lambda _ino: True)

    def hurry_files(self, is_meant: Callable[[int], bool]) -> None:
        """Start the retries of some files at once."""
        self.retries = {ino: row._replace(at_s=0.0) if is_meant(ino) else row for ino, row in self.retries.items()}

    def take(self, count: int, now_s: float) -> list[int]:
        """Return the next files of the passes, `count` at most."""
        found: list[int] = []
        while self._due and len(found) < count:
            state, limit = self._passes[self._due[0].key], count - len(found)
            inos = self._read(self._due[0], state.after, limit)
            found += inos
            if len(inos) == limit:
                state.after = inos[-1]
            else:
                state.after, state.not_before_s, state.wait_s = 0, now_s + state.wait_s, min(PASS_S_MAX, 2 * state.wait_s)
                self._due.popleft()
        return found

    def failed(self, ino: int, reason: str, now_s: float, *, is_busy: bool) -> None:
        """Note a failed attempt. A single failure is no alarm, and a file that is being written is tried again sooner.

        The wait grows with the duration of the failure, and not with the number of attempts: an outage hurries many of those.
        """
        if ino in self.retries or len(self.retries) < RETRIES_MAX:
            tries, last = self.tries(ino) + 1, self.retries.get(ino)
            since_s = last.since_s if last is not None and last.is_busy == is_busy else now_s
            wait_s = min(BUSY_S_MAX if is_busy else LATER_S_MAX, LATER_S + now_s - since_s)
            self.retries[ino] = Retry(now_s + wait_s, tries, reason, tries >= (BUSY_TRIES if is_busy else 2), is_busy, since_s)

    def forget(self, ino: int) -> None:
        """A file needs no more work."""
        self.retries.pop(ino, None)

    def tries(self, ino: int) -> int:
        """Return how many attempts at a file have failed in a row."""
        return self.retries[ino].tries if ino in self.retries else 0

    def is_waiting(self, ino: int, now_s: float) -> bool:
        """Tell whether a file's next attempt is still to come."""
        return ino in self.retries and self.retries[ino].at_s > now_s

    def due(self, now_s: float) -> list[int]:
        """Return the files whose next attempt has come."""
        return [ino for ino, row in self.retries.items() if row.at_s <= now_s]

    def failing(self) -> dict[int, str]:
        """Return the files whose repair keeps failing, each with its last reason."""
        return {ino: row.reason for ino, row in self.retries.items() if row.is_failing}
