"""How far a copy is (see `copying.copier`): written by its many threads, read by the process that shows it."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field

PROBLEMS_MAX = 1000  # remembered; more are counted


@dataclass
class Tally:
    """What was done so far."""

    files: int = 0
    files_total: int = 0
    bytes: int = 0
    bytes_total: int = 0
    good: int = 0
    """Files that are now as in the source, `skipped` of them without doing anything."""
    moved: int = 0
    """Bytes really written, holes and what was there already not counted."""
    skipped: int = 0
    compared: int = 0
    problem_count: int = 0
    problems: list[str] = field(default_factory=list)
    """One line each: path and reason."""
    unkept: dict[str, int] = field(default_factory=dict)
    """What could not be kept, and of how many files."""
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False)

    def count(self, **more: int) -> None:
        """Add to the numbers of these names."""
        with self._lock:
            for name, count in more.items():
                setattr(self, name, getattr(self, name) + count)

    def leave_out(self, what: str) -> None:
        """Note that something could not be kept."""
        with self._lock:
            self.unkept[what] = self.unkept.get(what, 0) + 1

    def fail(self, path: str, reason: str) -> None:
        """Note what could not be copied."""
        with self._lock:
            self.problem_count += 1
            if len(self.problems) < PROBLEMS_MAX:
                self.problems.append(f"{path}: {reason}")
