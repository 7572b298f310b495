"""Who may answer, and when: the machines of a primary and of a standby. Pure; times are seconds of the caller's own clock, which goes on while the machine sleeps.

A primary answers what all its standbys have on their disks, and only while each of them has said lately that it hears it. A standby promises by that
to take its place not before TAKE_S have passed; the primary counts RIGHT_S from before it asked. So there are never two who answer, and the directory is needed only to change who
the standbys are: by compare-and-set, so that of a primary that gives a standby up, and a standby that gives the primary up, one wins.

Beside standbys there may be copies that follow the log. The primary waits for them, too, so that what it answered is on two disks; but it goes on without one that falls silent, and
none of them takes its place by itself.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from xtreemos.xtreemfs.mrc.group.model import (
    RIGHT_S,
    SILENT_S,
    SPARE,
    STEADY_S,
    STILL_S,
    STUCK_S,
    TAKE_S,
    TRY_S,
    Effect,
    Event,
    HangUp,
    Joined,
    Left,
    Reached,
    Record,
    Recorded,
    Tick,
    Unrecorded,
)

BEATS_MAX = 1024  # whose times are remembered; far more than are under way


@dataclass(slots=True)
class _Copy:
    """A server that follows, or a standby that should."""

    heard_s: float
    joined: bool = False
    have: int = 0
    moved_s: float = 0.0
    """When it had more on its disk than before, or all there was."""
    whole_s: float = math.inf
    """Since when answers wait for it: it had all that there was when it was asked last. Under load there is more by the time it answers."""
    beat: int = 0
    asked: int = 0
    """The last command when the question was asked that it has answered last."""
    right_s: float = -math.inf
    """When the last question was asked that it has answered."""
    fit: bool = False


class Primary:
    """See the module. `heard` is called for each word of a copy; all else are events."""

    def __init__(self, standbys: Iterable[str], last: int, now_s: float) -> None:
        """`standbys`: who may be one by what is known; `last`: the last command."""
        self.last = last
        """Number of the last command that was executed."""
        self._standbys: frozenset[str] = frozenset()
        self._maybe = frozenset(standbys)
        """Those who are standbys if the directory has taken, or will take, what it did not answer."""
        self._asked: frozenset[str] | None = None
        """What the directory is being told."""
        self._copies = {node: _Copy(now_s) for node in self._maybe}
        self._beats: deque[tuple[float, int]] = deque(maxlen=BEATS_MAX)
        """When the last questions were asked, and the last command then."""
        self._beat = 0

    def executed(self, seq: int) -> None:
        """The commands up to this one have been executed."""
        self.last = seq

    # -- questions -------------------------------------------------------------------------------------------------------

    @property
    def standbys(self) -> frozenset[str]:
        """Who may take our place, for all we know."""
        return self._standbys | self._maybe | (self._asked or frozenset())

    @property
    def copies(self) -> dict[str, bool]:
        """Who follows, and whether it has everything."""
        return {node: copy.whole_s < math.inf for node, copy in self._copies.items() if copy.joined}

    def safe(self, durable: int) -> int:
        """Return up to which command everything is on all disks that count; `durable`: on our own."""
        for node, copy in self._copies.items():
            if copy.have < durable and (copy.whole_s < math.inf or node in self.standbys):
                durable = copy.have
        return durable

    def may_answer(self, now_s: float) -> bool:
        """Tell whether no standby can have taken our place."""
        return all(now_s < self._copies[node].right_s + RIGHT_S for node in self.standbys)

    def heard_all(self, beat: int) -> bool:
        """Tell whether all standbys have answered this question, or a later one."""
        return all(self._copies[node].beat >= beat for node in self.standbys)

    # -- what happens ----------------------------------------------------------------------------------------------------

    def ask(self, now_s: float) -> int:
        """Return the number of a new question, which goes out now."""
        self._beats.append((now_s, self.last))
        self._beat += 1
        return self._beat

    @property
    def beat(self) -> int:
        """Number of the last question."""
        return self._beat

    def heard(self, node: str, have: int, beat: int, now_s: float) -> None:
        """A copy says what is on its disk, and which question it has heard last."""
        copy = self._copies.get(node)
        if copy is None or not copy.joined:
            return
        copy.heard_s = now_s
        if have > copy.have or have >= self.last:
            copy.have, copy.moved_s = max(have, copy.have), now_s
        if copy.beat < beat <= self._beat:
            copy.beat = beat
            if self._beat - beat < len(self._beats):
                copy.right_s, copy.asked = self._beats[beat - self._beat - 1]
        if copy.beat and have >= copy.asked and copy.whole_s == math.inf:
            copy.whole_s = now_s

    def on(self, event: Event, now_s: float) -> list[Effect]:
        """Take an event; return what is to be done, in order."""
        match event:
            case Joined(node, have):
                fit = node in self._copies and self._copies[node].fit
                self._copies[node] = _Copy(now_s, joined=True, have=have, moved_s=now_s, fit=fit)
            case Left(node):
                self._lose(node)
            case Reached(node, fit):
                if node in self._copies:
                    self._copies[node].fit = fit
            case Recorded(standbys):
                self._standbys, self._maybe, self._asked = standbys, frozenset(), None
                for node in standbys:
                    self._copies.setdefault(node, _Copy(now_s))
                for node in [node for node, copy in self._copies.items() if not copy.joined and node not in standbys]:
                    del self._copies[node]
            case Unrecorded(definite):
                self._maybe, self._asked = self._maybe | (frozenset() if definite else self._asked or frozenset()), None
            case Tick():
                return self._look(now_s)
        return self._change(now_s)

    def _lose(self, node: str) -> None:
        copy = self._copies.get(node)
        if copy is not None and node in self.standbys:
            copy.joined, copy.whole_s = False, math.inf  # until the directory says that it is none, it has to agree
        elif copy is not None:
            del self._copies[node]

    def _look(self, now_s: float) -> list[Effect]:
        """Give up a copy that is silent, or stuck."""
        effects: list[Effect] = []
        for node, copy in list(self._copies.items()):
            silent = now_s - copy.heard_s > SILENT_S
            stuck = copy.whole_s < math.inf and copy.have < self.last and now_s - copy.moved_s > STUCK_S
            if copy.joined and (silent or stuck):
                effects.append(HangUp(node, "does not answer" if silent else "brings nothing to its disk"))
                self._lose(node)
        return effects + self._change(now_s)

    def _change(self, now_s: float) -> list[Effect]:
        """Have the directory say who the standbys are, if that is to be others. One that has only just gone may be back in a moment, but nobody is answered until then."""
        if self._asked is not None:
            return []
        fit = frozenset(
            node
            for node, copy in self._copies.items()
            if copy.joined and (node in self.standbys or (copy.fit and copy.whole_s + STEADY_S <= now_s))
        )
        wanted = fit if len(fit) >= SPARE else frozenset()
        starting = any(not copy.joined and now_s - copy.heard_s <= SILENT_S and not copy.beat for copy in self._copies.values())
        if (wanted == self._standbys and not self._maybe) or starting:
            return []
        self._asked = wanted
        return [Record(wanted)]


class Follower:
    """Tells a copy when to take its primary's place. `hear` is called for each question of the primary, before it is answered."""

    def __init__(self, now_s: float) -> None:
        self.heard_s = now_s
        """When the primary was heard last; from the start on, since what was promised before it is not known. Sessions are counted from then."""
        self._quiet_s = now_s
        """Since when we have listened and heard nothing."""
        self._seen_s = now_s
        self._again_s = -math.inf
        self._released = False

    def hear(self, now_s: float) -> None:
        """The primary asks, or has answered."""
        self.heard_s = self._quiet_s = self._seen_s = now_s
        self._released = False

    def release(self) -> None:
        """The primary has ended its work, and says so."""
        self._released = True

    def tried(self, now_s: float) -> None:
        """A try to take its place has failed. However long that took, we did not stand still: the silence before it counts on."""
        self._seen_s, self._again_s = now_s, now_s + TRY_S

    def is_due(self, node: str, standbys: Collection[str], now_s: float) -> bool:
        """Tell whether to take the primary's place. Called some times a second. Of several standbys the first by name is the first to try."""
        if now_s - self._seen_s > STILL_S:
            self._quiet_s = now_s
        self._seen_s = now_s
        if node not in standbys or now_s < self._again_s:
            return False
        turn = sorted(standbys).index(node) * SILENT_S / 4
        return self._released or now_s >= self._quiet_s + TAKE_S + turn
