"""Times and bounds of a group, the events and effects of its two machines, and how two logs are compared. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal

from xtreemos.xtreemfs.model import Era

BEAT_S: Final = 0.5
"""Between questions of a primary whether its standbys hear it."""
TAKE_S: Final = 3.0
"""After so long a silence of the primary, on its own clock, a standby takes its place."""
RIGHT_S: Final = 2.5
"""After so long a silence of one of its standbys a primary answers nobody, counted from before it asked. Clocks may differ by 5 % each way."""
SILENT_S: Final = 2.0
"""A standby that is silent for so long is given up. Less than RIGHT_S: there is time to write that down before the primary has to stop."""
STUCK_S: Final = 8.0
"""So is one that answers, and has brought nothing to its disk for so long. A slow disk is not a dead one."""
STEADY_S: Final = 2.0
"""A copy is whole for so long before it becomes a standby."""
STILL_S: Final = 1.0
"""A standby that did nothing for so long stood still itself: what it then takes for silence may wait in its sockets."""
TRY_S: Final = 1.0
"""Between a try to take the primary's place that has failed and the next: meanwhile it may be followed again, if it is there after all."""
SPARE: Final = 2
"""There are standbys only if there are so many of them. Else the grid has lost a core node, and could not agree on anything if it lost another one: nobody
could take the primary's place, and the primary could not give a dead standby up."""


@dataclass(frozen=True, slots=True)
class Joined:
    """A copy follows: it has commands up to `have`."""

    node: str
    have: int


@dataclass(frozen=True, slots=True)
class Left:
    """Its connection has ended."""

    node: str


@dataclass(frozen=True, slots=True)
class Reached:
    """Whether clients would reach the server of that node, if it took our place."""

    node: str
    fit: bool


@dataclass(frozen=True, slots=True)
class Recorded:
    """The directory has these standbys."""

    standbys: frozenset[str]


@dataclass(frozen=True, slots=True)
class Unrecorded:
    """The directory has not taken what `Record` said. Unless that is `definite` it may have all the same, or take it yet."""

    definite: bool = False


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed."""


Event = Joined | Left | Reached | Recorded | Unrecorded | Tick


@dataclass(frozen=True, slots=True)
class Record:
    """Have the directory say that these are the standbys; answer by `Recorded` or `Unrecorded`."""

    standbys: frozenset[str]


@dataclass(frozen=True, slots=True)
class HangUp:
    """End the connection of a copy."""

    node: str
    why: str


Effect = Record | HangUp


@dataclass(frozen=True, slots=True)
class Verdict:
    """How somebody can follow a log: from after command `after` on, which both have, or (`copy`) with a copy of the store first.

    lost: it has for good what this log lacks, and no other server has taken this one's place: this one has lost it.
    """

    kind: Literal["log", "copy", "lost"]
    after: int = 0


def shared(ours: Sequence[Era], last: int, theirs: Sequence[Era], their_last: int) -> int | None:
    """Return up to which command two logs are the same; None if nothing says that they have anything in common."""
    if not their_last:
        return 0
    known = {era: at for at, era in enumerate(theirs)}
    for at in reversed(range(len(ours))):
        if ours[at] in known:
            after, their_after = ours[at + 1 :], theirs[known[ours[at]] + 1 :]
            return min(after[0].first - 1 if after else last, their_after[0].first - 1 if their_after else their_last)
    return None


def judge(ours: Sequence[Era], last: int, theirs: Sequence[Era], their_last: int, held: int) -> Verdict:
    """Tell how a copy can follow. `held`: it has brought commands up to this into its store and cannot take them back."""
    same = shared(ours, last, theirs, their_last)
    if same is not None and same >= held:
        return Verdict("log", same)
    term = ours[-1].term if ours else 0
    return Verdict("copy" if term > max((era.term for era in theirs), default=-1) else "lost")
