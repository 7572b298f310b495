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
from xtreemos.node.pools.supply import Look, Remove, Removed, Report, Submit, Submitted, Supply
from xtreemos.node.slurm.model import Listed

POLL_S: Final = 60.0
SUBMIT_S: Final = 5.0
"""Between two submissions, and from a submission to the next poll."""


@dataclass(frozen=True, slots=True)
class Polled:
    """The result of `Poll`, and the reports as of after it."""

    queue: Mapping[str, Listed]
    reports: Mapping[str, Report]
    trouble: str = ""


@dataclass(frozen=True, slots=True)
class Poll:
    """Ask Slurm for all pilots."""


Event = Look | Submitted | Polled | Removed
Effect = Submit | Poll | Remove


class Machine(Supply):
    """The pilots of one cluster. `keys`: those that an earlier daemon has left. A `Look` wants at most one pilot."""

    def __init__(self, *, pilots_max: int, idle_s: float, keys: Iterable[str] = ()) -> None:
        super().__init__(workers_max=pilots_max, submit_s=SUBMIT_S, keys=keys)
        self._idle_s = idle_s
        self._queue: Mapping[str, Listed] = {}
        self._poll_s, self._poll_trouble = -math.inf, ""

    def _name(self, submitted: Submitted) -> str:
        return f"Slurm job {submitted.job}" if submitted.job else "a Slurm job"

    def on(self, event: Event, now_s: float) -> list[Effect]:
        """Take one event; the only way to change state. Only a `Look` has effects."""
        match event:
            case Look():
                return self._on_look(event, now_s)
            case Submitted():
                self.submitted(event, now_s)
                self._poll_s = max(self._poll_s, now_s + SUBMIT_S)
            case Polled():
                self._on_polled(event, now_s)
            case Removed():
                self.removed(event)
        return []

    def _listed(self, key: str) -> Listed:
        return self._queue.get(key, Listed(""))

    def _is_pending(self, key: str) -> bool:
        return self._workers[key].report is None and self._listed(key).state == "PENDING"

    def _on_look(self, event: Look, now_s: float) -> list[Effect]:
        self._hear(event, now_s)
        if self._wanted == 0 and now_s - self._since_s >= self._idle_s:
            for key in filter(self._is_pending, self.keys):
                self._remove(key, now_s, cancel=True)
        polls = [Poll()] if self._workers and now_s >= self._poll_s else []
        return [*self._due_removals(now_s), *polls, *self._due_submissions(now_s)]

    def _on_polled(self, event: Polled, now_s: float) -> None:
        self._poll_s, self._poll_trouble = now_s + POLL_S, event.trouble
        self._take(event.reports, now_s)
        if event.trouble:
            return
        self._queue = event.queue
        for key in self.keys:
            if key in event.queue:
                self._rename(Submitted(key, event.queue[key].job))
            else:
                self._ended(key, now_s)

    def state(self) -> str:
        """Return what a waiting job waits for. The text changes only with the state, since a terminal shows each new one."""
        key = next((key for key, one in self._workers.items() if not one.has_worked), None)
        if key is not None and self._is_pending(key):
            why = self._poll_trouble or self._listed(key).reason
            return f"{self._workers[key].name} is pending" + (f" ({why})" if why else "")
        if key is not None:
            return f"{self._workers[key].name} has started"
        if self.trouble:
            return f"submissions pause for {span(self.pause_s)} after this: {self.trouble}"
        if len(self._workers) >= self._workers_max:
            return f"the limit of --pilots {self._workers_max} is reached"
        return "a Slurm job is submitted when jobs wait"
