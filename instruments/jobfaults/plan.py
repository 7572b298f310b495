"""The faults that a seed gives. Pure."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass

from instruments.jobfaults.history import Action, Event

VICTIMS = ("n1", "n2", "n3")
"""The nodes that get faults. They include all core nodes, and store all replicas."""
DAEMONS = ("xosd", "jobd", "mount", "osd")
CORE_DAEMONS = ("mrc", "nats-server")
DURATIONS_S = (4, 8, 18, 35, 35, 65)  # each is just beyond a timeout of the product: 3, 5, 15, 30 and 60 s
OFF_S = (1, 5, 30)
BURST_STARTS = (0, 3, 6)  # positions in a round
GAP_S = 3.0  # the mean within a burst

# Rows of (action, trigger, number of nodes).
_BLACKOUT = (Action.POWER, Event.SUCCESS, len(VICTIMS))
_OTHERS = (
    (Action.POWER, Event.EXIT, 1),
    (Action.CUT, None, 1),
    (Action.FREEZE, None, 1),
    (Action.THROTTLE, None, 1),
    (Action.STOP, Event.START, 1),
    (Action.KILL, None, 1),
    (None, Event.START, 1),
    (None, Event.RESTORE, 1),
    (None, None, 2),
)
_ANY = tuple(action for action in Action if action is not Action.MIGRATE)


@dataclass(frozen=True, slots=True)
class Planned:
    """A fault that is due `gap_s` after the previous one. With a trigger it waits for that event, and a single fault strikes its node."""

    gap_s: float
    action: Action
    nodes: tuple[str, ...]
    duration_s: float
    daemon: str = ""
    trigger: Event | None = None
    starts_burst: bool = False
    """The gap begins only when the grid works again. A grid that is always down would start and end few jobs."""


def faults(seed: int, *, core_count: int, calm_s: float) -> Iterator[Planned]:
    """Yield faults without end, in shuffled rounds that have each action and each trigger."""
    chance = random.Random(f"faults {seed}")
    while True:
        rows = chance.sample(_OTHERS, len(_OTHERS))
        rows.insert(chance.randrange(BURST_STARTS[-1]), _BLACKOUT)  # early enough for a short run
        for index, (fixed, trigger, count) in enumerate(rows):
            action = fixed or chance.choice(_ANY)
            nodes = tuple(sorted(chance.sample(VICTIMS, count)))
            is_core = set(VICTIMS if trigger else nodes) <= set(VICTIMS[:core_count])
            daemon = chance.choice(DAEMONS + CORE_DAEMONS * is_core) if action in {Action.STOP, Action.KILL} else ""
            durations_s = {Action.KILL: (0,), Action.POWER: OFF_S if count == 1 else OFF_S[:1]}.get(action, DURATIONS_S)
            starts_burst = index in BURST_STARTS
            gap_s = (calm_s if starts_burst else GAP_S) * chance.uniform(0.5, 1.5)
            yield Planned(gap_s, action, nodes, chance.choice(durations_s), daemon, trigger, starts_burst)
