"""When a mount in a large VO stops renewing a session that it does not use. Pure.

The session then lapses like that of a node that is cut off, and its next use opens it again. The connection stays, so recalls are
answered until the lapse, and no other client waits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

IDLE_RENEWALS: Final = 240  # ten minutes
LARGE_OSDS: Final = 100
"""With fewer object servers, renewals cost the metadata server less than reopened sessions cost their users."""


class Dormancy:
    """Counts the renewals since a session was last used."""

    def __init__(self, osd_count: Callable[[], int]) -> None:
        self._osd_count = osd_count
        self._unused = 0
        self.is_dormant = False

    def use(self) -> bool:
        """Note a use of the session; return whether it was dormant."""
        was_dormant, self.is_dormant, self._unused = self.is_dormant, False, 0
        return was_dormant

    def skips_renewal(self, may_lapse: Callable[[], bool]) -> bool:
        """Tell whether the renewal that is due is left out. `may_lapse` is costly, and asked once in IDLE_RENEWALS."""
        self._unused += 1
        if self._unused >= IDLE_RENEWALS:
            self._unused, self.is_dormant = 0, self._osd_count() > LARGE_OSDS and may_lapse()
        return self.is_dormant
