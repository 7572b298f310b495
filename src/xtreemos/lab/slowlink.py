"""Delays and drops the packets of a lab: `python -I slowlink.py`, in the network namespace of the switch. It needs no netem.

The switch diverts a machine's packets into a tap device, and this process writes them back to the same device when they are due.
A tap without loss takes TCP segments of up to 64 KiB in one piece, which is why Python is fast enough. For a tap with loss the
kernel splits them first, so that single packets are lost, as on a real link.

Standard input has JSON: {TAP: {DESTINATION: [DELAY_MS, LOSS_PERCENT]}}. The process prints one line when the taps exist.
Source: Documentation/networking/tuntap.rst.
"""

from __future__ import annotations

import errno
import fcntl
import heapq
import itertools
import json
import os
import random
import select
import socket
import struct
import sys
import time

READY = "ready"
HELD_BYTES_MAX = 256 << 20  # beyond this, packets are dropped as by a router whose queue is full
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0
_TAP_WITH_OFFLOAD_HEADER = 0x0002 | 0x1000 | 0x4000  # IFF_TAP, IFF_NO_PI, IFF_VNET_HDR
_CHECKSUMS_AND_TSO4 = 0x01 | 0x02
_DESTINATION = slice(40, 44)  # after 10 bytes of offload header, 14 of Ethernet and 16 of IPv4
_FRAME_BYTES_MAX = 66000

Ways = dict[bytes, tuple[float, float]]
"""For each destination address: the delay in seconds and the probability of loss."""


def _open_tap(name: str, ways: Ways) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_WITH_OFFLOAD_HEADER))
    fcntl.ioctl(tap, _TUNSETOFFLOAD, 0 if any(loss for _, loss in ways.values()) else _CHECKSUMS_AND_TSO4)
    return tap


def _carry(taps: dict[int, Ways]) -> None:
    held: list[tuple[float, int, int, bytes]] = []
    held_bytes, order = 0, itertools.count()
    while True:
        for tap in select.select(taps, [], [], max(0.0, held[0][0] - time.monotonic()) if held else None)[0]:
            frame = os.read(tap, _FRAME_BYTES_MAX)
            delay_s, loss = taps[tap].get(frame[_DESTINATION], (0.0, 1.0))  # others are the tap's own announcements
            if held_bytes < HELD_BYTES_MAX and random.random() >= loss:  # no secret
                heapq.heappush(held, (time.monotonic() + delay_s, next(order), tap, frame))
                held_bytes += len(frame)
        while held and held[0][0] <= time.monotonic():
            _, _, tap, frame = heapq.heappop(held)
            held_bytes -= len(frame)
            try:
                os.write(tap, frame)
            except OSError as error:
                if error.errno not in {errno.ENOBUFS, errno.ENOMEM}:  # these are one more lost packet
                    raise


def main() -> None:
    """Make the taps, and carry packets until the process is killed."""
    taps = {}
    for name, told in json.load(sys.stdin).items():
        ways = {socket.inet_aton(address): (delay_ms / 1000, percent / 100) for address, (delay_ms, percent) in told.items()}
        taps[_open_tap(name, ways)] = ways
    os.write(1, f"{READY}\n".encode())
    os.dup2(2, 1)  # the starter reads until the end
    _carry(taps)


if __name__ == "__main__":
    main()
