"""The leases of volatile volumes: one that its owner has not renewed for LEASE_S is removed. Pure.

Leases are kept in memory, so a server that starts or takes over gives each volume a whole new one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from xtreemos.xtreemfs.model import VolumeRecord

LEASE_S: Final = 300.0
LOOK_S: Final = 30.0


class VolatileLeases:
    """Of one metadata server. Time is counted in looks, so a server that was frozen removes nothing early."""

    def __init__(self) -> None:
        self._looks: dict[int, int] = {}
        """By volume: the looks since its last renewal."""

    def renew(self, volume: int) -> None:
        self._looks.pop(volume, None)

    def look(self, records: Iterable[VolumeRecord]) -> list[int]:
        """Return the ids of the volumes whose leases have expired. Call it every LOOK_S."""
        self._looks = {one.id: self._looks.get(one.id, 0) + 1 for one in records if one.policy.volatile and not one.removed}
        return [volume for volume, count in self._looks.items() if count * LOOK_S > LEASE_S]
