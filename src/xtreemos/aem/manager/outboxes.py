"""Keeps the latest job of each outbox (`xos sub --later`) from being forgotten. Pure.

An outbox sends one job at a time, so only its latest can be in doubt. While that job has a row, a repetition of it counts for nothing.
"""

from __future__ import annotations

from typing import Final

from xtreemos.aem.manager.model import Row

OUTBOXES_MAX: Final = 64
"""For each user. Beyond that, the outbox that has sent nothing for the longest time loses its row."""


class Outboxes:
    """Derived from the rows, so a new manager has it, too."""

    def __init__(self) -> None:
        self._latest: dict[str, dict[str, tuple[int, str]]] = {}
        """By user and outbox: the rank and the id of a job."""

    def add(self, row: Row) -> None:
        """Take a new or restored row, in any order."""
        if not row.outbox:
            return
        latest = self._latest.setdefault(row.user, {})
        latest[row.outbox] = max(latest.get(row.outbox, (0, "")), (row.rank, row.job))
        if len(latest) > OUTBOXES_MAX:
            del latest[min(latest, key=latest.__getitem__)]

    def needs(self, row: Row) -> bool:
        """Tell whether an outbox may still ask about this job."""
        return self._latest.get(row.user, {}).get(row.outbox) == (row.rank, row.job)
