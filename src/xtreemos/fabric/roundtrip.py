"""The measured round trip of this process's network, by which its timeouts grow. Pure: samples come in.

Timeouts in this code base are chosen for a LAN. A process on a machine that is no node reaches the whole grid over one uplink, so
it keeps one estimate for all its connections (RFC 6298, section 2). Nodes keep none: their fencing rests on fixed times.
"""

from __future__ import annotations

from typing import Final

FIRST_S: Final = 1.0
TRIP_S_MIN: Final = 0.5
"""Also on a fast link: TCP needs that long to repair a loss."""
TRIP_S_MAX: Final = 5.0
CALL_TRIPS: Final = 4
"""Allowed for a question and its answer, either of which may be lost a few times."""
CONNECT_TRIPS: Final = 12


class RoundTrip:
    """An estimate that changes no timeout until `follow` is called."""

    def __init__(self) -> None:
        self._is_followed = False
        self._mean_s: float | None = None
        self._spread_s = 0.0

    def follow(self) -> None:
        """Let timeouts grow from now on. Earlier samples are forgotten: they may be of another network."""
        self._is_followed, self._mean_s = True, None

    def note(self, sample_s: float) -> None:
        """Take the time between a ping and its answer."""
        sample_s = min(sample_s, TRIP_S_MAX)
        if self._mean_s is None:
            self._mean_s, self._spread_s = sample_s, sample_s / 2
        else:
            self._spread_s += (abs(sample_s - self._mean_s) - self._spread_s) / 4
            self._mean_s += (sample_s - self._mean_s) / 8

    def allow(self, lan_s: float, trips: float = CALL_TRIPS) -> float:
        """Return the timeout for something that gets `lan_s` in a LAN, and may take so many round trips."""
        if not self._is_followed:
            return lan_s
        trip_s = FIRST_S if self._mean_s is None else self._mean_s + 4 * self._spread_s
        return lan_s + trips * min(TRIP_S_MAX, max(TRIP_S_MIN, trip_s))


UPLINK: Final = RoundTrip()
