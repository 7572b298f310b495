"""Decides whether the machine is lent now, and which jobs are frozen. Pure: times and the owner's activity come in."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Annotated, Final, Literal

import msgspec

from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling import lookahead, overlap
from xtreemos.foundation.clocks import span
from xtreemos.node.lending.hours import Hours, LocalTime, day_name, parse

Guests = Literal["yield", "freeze", "leave"]

IDLE_S: Final = 900.0
IDLE_S_MIN: Final = 10.0
"""The kernel updates the times of a terminal only every 8 s."""
IDLE_S_MAX: Final = 7 * 86400.0
LEAVE_S: Final = 20.0
"""Jobs that are to leave run on for this long: a frozen job cannot finish a connection that keeps it from migrating."""
LOCK_S: Final = 60.0
"""A job that holds a lock on a file of the grid has this long to release it before it is frozen."""
FINISH_S: Final = 300.0
"""A job that starts jobs runs on if its `--time` ends this soon after the machine has ceased to be lent. Frozen, it may lose its credentials."""
KEEP_S: Final = 3600.0
"""The longest interval between checkpoints that a node chooses for `--keep`."""


class Terms(msgspec.Struct, frozen=True, kw_only=True):
    """The owner's settings. The machine is lent when both the hours and the idle rule allow it."""

    hours: str = ""
    """As the owner typed them; "" means always."""
    when_idle: bool = False
    idle_s: Annotated[float, msgspec.Meta(ge=IDLE_S_MIN, le=IDLE_S_MAX)] = IDLE_S
    guests: Guests = "yield"

    @property
    def restricts(self) -> bool:
        """Whether there are times at which the machine is not lent."""
        return bool(self.hours) or self.when_idle

    def text(self) -> str:
        """Return the settings as a sentence for the owner."""
        if not self.restricts:
            return "this machine is lent at all times"
        when = [parse(self.hours).text()] if self.hours else []
        when += [f"when you have been idle for {span(self.idle_s)}"] if self.when_idle else []
        action = {"yield": "get only spare processor time", "freeze": "are frozen", "leave": "migrate, or else are frozen"}
        return f"this machine is lent {', '.join(when)}; at other times running jobs {action[self.guests]}"


@dataclass(frozen=True, slots=True)
class Guest:
    """What the decision needs to know of a running job."""

    is_frozen: bool = False
    holds_lock: bool = False
    may_freeze: bool = True
    """False if the job would lose its files by standing still any longer."""
    credentials_s: float = math.inf
    """Seconds until the credentials expire with which the job starts jobs; negative if they have expired."""


def may_restart(spec: JobSpec, attempt: int, *, unsaved_s: float | None) -> bool:
    """Tell whether a detached job's user has agreed to lose what a restart loses. `unsaved_s`: its work since its checkpoint, if any.

    The node does not know how many retries are left, but each one that was used has raised the number of the attempt.
    """
    is_repeated = attempt <= spec.retry or bool(spec.course and spec.course.always)
    is_saved = spec.keep_s is None or (unsaved_s is not None and unsaved_s <= (spec.keep_s or KEEP_S))
    return is_repeated and is_saved and spec.node is None


class LendingMachine:
    """The state of one set of terms. Raises UsageError if their hours cannot be read."""

    def __init__(self, terms: Terms, local_time: LocalTime) -> None:
        self.terms = terms
        self.withheld = ""
        """Why the machine is not lent, and until when, as the words that follow the node's name; "" while it is lent."""
        self._hours: Hours | None = parse(terms.hours) if terms.hours else None
        self._longest_s = self._hours.longest_s() if self._hours else 0
        self.outlook: dict[str, int | str] = {}
        """The facts of `scheduling.lookahead`."""
        self._local_time = local_time
        self._withheld_s = 0.0
        self._since_s = math.inf
        self._outside: tuple[float, str] = (math.nan, "")
        """The minute for which the hours were last judged, and the result."""

    def on(self, *, now_at: float, now_s: float, idle_s: float) -> None:
        """Take the time of day, a monotonic clock, and how long the owner has been idle."""
        if self._outside[0] != now_at // 60:
            self._outside = now_at // 60, self._judge_hours(now_at)
            self.outlook = self._look_ahead(now_at)
        is_in_use = self.terms.when_idle and idle_s < self.terms.idle_s
        self.withheld = self._outside[1] or (f"is not lent until its owner has been idle for {span(self.terms.idle_s)}" * is_in_use)
        self._since_s = min(self._since_s, now_s) if self.withheld else math.inf
        self._withheld_s = now_s - self._since_s

    def _judge_hours(self, at: float) -> str:
        if self._hours is None or self._hours.covers(self._local_time(at)):
            return ""
        local = self._local_time(self._hours.next_change(at, self._local_time) or at)
        return f"is outside its owner's hours until {day_name(local.tm_wday)} {local.tm_hour}:{local.tm_min:02d} {local.tm_zone}"

    def _look_ahead(self, at: float) -> dict[str, int | str]:
        if self._hours is None or (change_at := self._hours.next_change(at, self._local_time)) is None:
            return {}
        left = {} if self._outside[1] else {lookahead.LEFT: 60 * int(change_at // 60 - at // 60 - 1)}
        yields = {lookahead.YIELDS: True} if self.terms.guests == "yield" else {}
        week = overlap.week_text(self._hours.periods(), self._local_time(at).tm_gmtoff or 0)
        return {lookahead.LONGEST: self._longest_s, lookahead.WEEK: week, **left, **yields}

    def lends_throughout(self, begins_at: float, ends_at: float) -> bool:
        """Tell whether the hours cover a whole period. Nobody knows in advance when the owner is idle."""
        if self._hours is None:
            return True
        is_lent = self._hours.covers(self._local_time(begins_at))
        return is_lent and ends_at <= (self._hours.next_change(begins_at, self._local_time) or math.inf)

    @property
    def evicts(self) -> bool:
        """Whether running jobs are to migrate now."""
        return bool(self.withheld) and self.terms.guests == "leave"

    def freezes(self, guest: Guest) -> bool:
        """Tell whether a job is to be frozen now. A restart of the daemon does not give a frozen job its delay again."""
        if not self.withheld or self.terms.guests == "yield" or not guest.may_freeze:
            return False
        finishes = 0 < self._withheld_s + guest.credentials_s <= FINISH_S
        return guest.is_frozen or self._withheld_s >= max(LEAVE_S * self.evicts, LOCK_S * guest.holds_lock, FINISH_S * finishes)
