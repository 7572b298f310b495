"""The packets for a part to which there is no link at present. Pure.

In an outage, TCP in the job backs off to one retransmission in two minutes. If the latest one is delivered as soon as the link is
back, its acknowledgement restarts the connection at once.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from xtreemos.node.parts.packets import HEADER_BYTES

PACKETS_MAX: Final = 256
BYTES_MAX: Final = 1 << 20
AGE_S_MAX: Final = 140.0
"""A live connection has sent the packet again by then."""


class Backlog:
    """A bounded queue that drops its oldest packets. A retransmission replaces the original."""

    def __init__(self) -> None:
        self._packets: dict[tuple[bytes, int], tuple[float, bytes]] = {}
        """(ports and sequence number, length) -> (arrival, packet)."""

    def add(self, packets: Iterable[bytes], now_s: float) -> None:
        """Append packets."""
        for packet in packets:
            key = packet[HEADER_BYTES : HEADER_BYTES + 8], len(packet)
            self._packets.pop(key, None)
            self._packets[key] = now_s, packet
        total_bytes = sum(size for _start, size in self._packets)
        while len(self._packets) > PACKETS_MAX or total_bytes > BYTES_MAX:
            _added_s, oldest = self._packets.pop(next(iter(self._packets)))
            total_bytes -= len(oldest)

    def at(self, now_s: float) -> list[bytes]:
        """Return the packets that have not expired, the oldest first."""
        return [packet for added_s, packet in self._packets.values() if now_s - added_s <= AGE_S_MAX]
