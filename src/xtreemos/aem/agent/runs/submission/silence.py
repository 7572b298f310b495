"""What to tell a user who waits for jobs whose nodes are silent, and how often. Pure: no clock, no I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

SAY_EVERY_S = 60.0
NODES_MAX = 5
"""So many are told of at a time."""


class Silence:
    """One wait. It is given rows of the manager (see `Machine.silent`) whenever some come."""

    def __init__(self) -> None:
        self._said_s = -math.inf

    def lines(self, silent: Sequence[dict[str, Any]], now_s: float) -> list[str]:
        """Return what the user should read now: one line for each silent node, once in SAY_EVERY_S."""
        if not silent or now_s - self._said_s < SAY_EVERY_S:
            return []
        self._said_s = now_s
        return [f"{_jobs(row)}: {row['reason']}" for row in silent[:NODES_MAX]]


def _jobs(row: dict[str, Any]) -> str:
    return f"job {row['job']}" + (f" and {row['count'] - 1} more" if row["count"] > 1 else "")
