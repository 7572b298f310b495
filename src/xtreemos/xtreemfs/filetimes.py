"""Times of files: those of a volume all come from one clock, its MRC's, whatever the clocks of the nodes say.

A client makes most of them itself: for a write it asks nobody. So it follows the MRC's clock by the answers to its renewals. Each says what time it was
there between two readings of this machine's boot clock, which nobody sets. What that allows is kept, so on the MRC's own node the two clocks stay one; else
the nearest time that it allows is taken. So the error is half a round trip, if both ways take as long, and never more than the shortest since a clock was set.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

CLOCK_SKEW_NS: Final = 60 * 10**9
"""Clocks may differ by so much. What is further ahead of one was set by a clock that was wrong."""
CORRECTION_NS: Final = 10**9
"""If the MRC's clock is found to be behind by less, times wait until it has come so far; by more, it was set back, and is followed."""
READINGS_NS: Final = 10**7  # may lie between two of clocks on a busy machine; one that has moved by more was set
TAGS: Final = 4096
"""A time can carry one of so many tags as its remainder. That delays it by less than a write takes."""


def after(last_ns: int, now_ns: int, skew_ns: int = CLOCK_SKEW_NS) -> int:
    """Return the time of what happens now: later than `last_ns`, unless that is more than `skew_ns` ahead."""
    return last_ns + 1 if now_ns <= last_ns <= now_ns + skew_ns else now_ns


def interim(before_ns: int, mtime_ns: int) -> int:
    """Return the time that stands for a write while its bytes are under way: neither the one before nor its own. 0 if there is none."""
    return mtime_ns - 1 if before_ns < mtime_ns - 1 else 0


def tagged(time_ns: int, tag: int) -> int:
    """Return the first time from `time_ns` on that has a tag."""
    return time_ns + (tag - time_ns) % TAGS


def has_tag(time_ns: int, tag: int) -> bool:
    """Tell whether a time has a tag, or is the `interim` time of one that has."""
    return tagged(time_ns, tag) - time_ns <= 1


class MrcClock:
    """An MRC's clock, as a client of it knows it.

    `own_ns`: this machine's clock, nanoseconds since 1970, by which we go until the MRC was heard. `boot_s`: seconds since it was started.
    """

    def __init__(self, own_ns: Callable[[], int], boot_s: Callable[[], float]) -> None:
        self._own_ns, self._boot_s = own_ns, boot_s
        self._own_lead_ns = self._lead_ns = self._measure()
        """How far this machine's clock, and the MRC's, are ahead of the boot clock."""
        self._last_ns = 0

    def _measure(self) -> int:
        return max(self._own_ns() - int(self._boot_s() * 1e9) for _try in range(3))  # the least time was between those two readings

    def learn(self, told_ns: int, sent_s: float) -> None:
        """The MRC has just answered that it was `told_ns` there; it was asked at `sent_s` of the boot clock."""
        least, most = told_ns - int(self._boot_s() * 1e9), told_ns - int(sent_s * 1e9)
        own = self._measure()
        if abs(own - self._own_lead_ns) > READINGS_NS:
            self._own_lead_ns = own
        nearest = min(max(self._lead_ns, least), most)
        was_set = abs(nearest - self._lead_ns) > READINGS_NS
        self._lead_ns = self._own_lead_ns if was_set and least <= self._own_lead_ns <= most else nearest

    def now_ns(self, *changed_ns: int) -> int:
        """Return the time of a change: later than all before it, and than `changed_ns`, the ctimes of what is changed."""
        now_ns = self._last_ns = after(self._last_ns, int(self._boot_s() * 1e9) + self._lead_ns, CORRECTION_NS)
        for last_ns in changed_ns:
            now_ns = after(last_ns, now_ns)
        return now_ns

    def of_own(self, time_ns: int) -> int:
        """Return what the MRC's clock said when this machine's said `time_ns`."""
        return time_ns + self._lead_ns - self._own_lead_ns
