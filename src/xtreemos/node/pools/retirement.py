"""Which machines of a pool are asked to leave the VO. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from xtreemos.aem.manager.scheduling.pool_demand import Use

STUCK_S: Final = 300.0
"""A machine is reported if it is asked to leave, and still there after it has been idle for this time."""


class Retirement:
    """A machine is asked to leave when it has been idle or dispensable for `idle_s`, and until jobs wait for a further machine.

    An idle machine that takes no jobs is of no use to those jobs, so it leaves anyway.
    """

    def __init__(self, *, idle_s: float, machines_max: int) -> None:
        self._idle_s, self._machines_max = idle_s, machines_max
        self._spare_s: dict[str, float] = {}
        self._empty_s: dict[str, float] = {}
        self.leaving: list[str] = []
        self.stuck: list[str] = []

    def look(self, uses: Mapping[str, Use], wanted: int, now_s: float) -> None:
        """Take a survey. The machines beyond the largest number are asked at once, and whether jobs wait or not."""
        by_use = sorted(uses, key=lambda name: (name not in self.leaving, uses[name].jobs, name))
        excess = by_use[: max(0, len(uses) - self._machines_max)]
        spare = [
            name
            for name, use in uses.items()
            if ((use.is_idle and use.is_closed) if wanted else (use.is_idle or use.is_dispensable))
        ]
        self._spare_s = {name: self._spare_s.get(name, now_s) for name in spare}
        due = [name for name, since_s in self._spare_s.items() if now_s - since_s >= self._idle_s]
        if any(uses[name].is_idle and name not in self.leaving for name in spare):  # jobs could move there, and would move twice
            due = [name for name in due if uses[name].is_idle]
        asked = [name for name in self.leaving if name in uses and not wanted]
        self.leaving = list(dict.fromkeys([*asked, *excess, *due]))
        self._empty_s = {name: self._empty_s.get(name, now_s) for name in self.leaving if uses[name].is_idle}
        self.stuck = [name for name, since_s in self._empty_s.items() if now_s - since_s >= STUCK_S]
