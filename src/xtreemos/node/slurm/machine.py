"""When a login node submits, looks at and gives up pilots. Pure.

The controller is spared as HyperQueue spares it: one pilot at a time waits in the queue, the queue is read once a minute and only
while there are pilots, and failures lead to growing pauses. The driver carries out each effect before it sends the next `Look`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from xtreemos.foundation.clocks import span
from xtreemos.node.slurm.model import Listed, Report

POLL_S: Final = 60.0
SETTLE_S: Final = 2.0
"""Jobs must have waited so long, also after a pilot has begun to work: the manager's word is up to a second old."""
SUBMIT_S: Final = 5.0
"""Between two submissions, and from a submission to the next poll."""
TRIES: Final = 3
RETRY_S: Final = 15.0
PAUSE_S: Final = 600.0
PAUSE_S_MAX: Final = 4 * 3600.0


@dataclass(frozen=True, slots=True)
class Look:
    """Time has passed. `is_wanted`: jobs wait for the cluster; None while the manager is away."""

    is_wanted: bool | None
    reports: Mapping[str, Report]


@dataclass(frozen=True, slots=True)
class Submitted:
    """The result of `Submit`. With `trouble`, a `key` means that Slurm may have the job all the same."""

    key: str
    job: str = ""
    trouble: str = ""


@dataclass(frozen=True, slots=True)
class Polled:
    """The result of `Poll`, and the reports as of after it."""

    queue: Mapping[str, Listed]
    reports: Mapping[str, Report]
    trouble: str = ""


@dataclass(frozen=True, slots=True)
class Removed:
    """A `Remove` has succeeded."""

    key: str


@dataclass(frozen=True, slots=True)
class Submit:
    """Submit a pilot."""


@dataclass(frozen=True, slots=True)
class Poll:
    """Ask Slurm for all pilots."""


@dataclass(frozen=True, slots=True)
class Remove:
    """Take a pilot's node or token out of the VO, and with `cancel` its job out of Slurm's queue."""

    key: str
    cancel: bool


Event = Look | Submitted | Polled | Removed
Effect = Submit | Poll | Remove


@dataclass(slots=True)
class _Pilot:
    listed: Listed
    report: Report | None = None

    @property
    def has_worked(self) -> bool:
        return self.report is not None and self.report.has_worked

    @property
    def is_pending(self) -> bool:
        return self.report is None and self.listed.state == "PENDING"

    @property
    def name(self) -> str:
        return f"Slurm job {self.listed.job}" if self.listed.job else "a Slurm job"


class Machine:
    """The pilots of one cluster. `keys`: those that an earlier daemon has left."""

    def __init__(self, *, pilots_max: int, idle_s: float, keys: Iterable[str] = ()) -> None:
        self._pilots_max, self._idle_s = pilots_max, idle_s
        self._pilots = {key: _Pilot(Listed("")) for key in keys}
        self._removals: dict[str, tuple[float, Remove]] = {}
        self._is_wanted: bool | None = None
        self._since_s = self._submit_s = self._poll_s = -math.inf
        self._failures = 0
        self._trouble = self._poll_trouble = ""

    @property
    def keys(self) -> list[str]:
        """The pilots that have not ended."""
        return list(self._pilots)

    def on(self, event: Event, now_s: float) -> list[Effect]:
        """Take one event; the only way to change state. Only a `Look` has effects."""
        match event:
            case Look():
                return self._on_look(event, now_s)
            case Submitted():
                self._on_submitted(event, now_s)
            case Polled():
                self._on_polled(event, now_s)
            case Removed():
                del self._removals[event.key]
        return []

    def _on_look(self, event: Look, now_s: float) -> list[Effect]:
        if event.is_wanted != self._is_wanted:
            self._is_wanted, self._since_s = event.is_wanted, now_s
        self._take(event.reports, now_s)
        if self._is_wanted is False and now_s - self._since_s >= self._idle_s:
            for key in [key for key, pilot in self._pilots.items() if pilot.is_pending]:
                self._remove(key, now_s, cancel=True)
        removals = [removal for due_s, removal in self._removals.values() if due_s <= now_s]
        self._removals |= {one.key: (now_s + POLL_S, one) for one in removals}
        polls = [Poll()] if self._pilots and now_s >= self._poll_s else []
        return [*removals, *polls, *([Submit()] if self._needs_pilot(now_s) else [])]

    def _needs_pilot(self, now_s: float) -> bool:
        is_due = bool(self._is_wanted) and now_s >= max(self._since_s + SETTLE_S, self._submit_s)
        return is_due and len(self._pilots) < self._pilots_max and all(one.has_worked for one in self._pilots.values())

    def _take(self, reports: Mapping[str, Report], now_s: float) -> None:
        for key in sorted(reports.keys() & self._pilots.keys()):
            pilot, report = self._pilots[key], reports[key]
            if report.has_worked and not pilot.has_worked:
                self._failures, self._trouble, self._submit_s = 0, "", max(self._submit_s, now_s + SETTLE_S)
            pilot.report = report
            if report.phase == "ended":
                self._ended(key, now_s)

    def _on_submitted(self, event: Submitted, now_s: float) -> None:
        if event.key:
            self._pilots[event.key] = _Pilot(Listed(event.job))
        self._submit_s, self._poll_s = now_s + SUBMIT_S, max(self._poll_s, now_s + SUBMIT_S)
        if event.trouble:
            self._fail(event.trouble, now_s)
        if event.trouble and event.key:
            self._remove(event.key, now_s, cancel=True)

    def _on_polled(self, event: Polled, now_s: float) -> None:
        self._poll_s, self._poll_trouble = now_s + POLL_S, event.trouble
        self._take(event.reports, now_s)
        for key in () if event.trouble else self.keys:
            if key in event.queue:
                self._pilots[key].listed = event.queue[key]
            else:
                self._ended(key, now_s)

    def _ended(self, key: str, now_s: float) -> None:
        pilot = self._pilots[key]
        if pilot.has_worked:  # its place is free again, under a limit such as MaxSubmitJobs or that of personal nodes
            self._failures, self._trouble, self._submit_s = 0, "", min(self._submit_s, now_s + SUBMIT_S)
        elif self._is_wanted:
            trouble = pilot.report and pilot.report.trouble
            self._fail(f"{pilot.name} has failed: {trouble}" if trouble else f"{pilot.name} ended without running a job", now_s)
        self._remove(key, now_s, cancel=False)

    def _remove(self, key: str, now_s: float, *, cancel: bool) -> None:
        del self._pilots[key]
        self._removals[key] = now_s, Remove(key, cancel)

    def _fail(self, trouble: str, now_s: float) -> None:
        self._failures, self._trouble = self._failures + 1, trouble
        self._submit_s = now_s + self._pause_s()

    def _pause_s(self) -> float:
        return RETRY_S if self._failures < TRIES else min(PAUSE_S_MAX, PAUSE_S * (1 << min(16, self._failures - TRIES)))

    def state(self) -> str:
        """Return what a waiting job waits for. The text changes only with the state, since a terminal shows each new one."""
        coming = next((one for one in self._pilots.values() if not one.has_worked), None)
        if coming is not None and coming.is_pending:
            why = self._poll_trouble or coming.listed.reason
            return f"{coming.name} is pending" + (f" ({why})" if why else "")
        if coming is not None:
            return f"{coming.name} has started"
        if self._trouble:
            return f"submissions pause for {span(self._pause_s())} after this: {self._trouble}"
        if len(self._pilots) >= self._pilots_max:
            return f"the limit of --pilots {self._pilots_max} is reached"
        return "a Slurm job is submitted when jobs wait"
