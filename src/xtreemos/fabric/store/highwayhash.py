"""HighwayHash with 64 bits, the checksum of nats-server's files. Pure.

PyPI has no maintained package with wheels for it. This version hashes a few megabytes a second, so `survey` hashes each record only once.
Source: Alakuijala, Cox and Wassenberg, "Fast keyed hash/pseudo-random function using SIMD multiply and permute", 2016.
"""

from __future__ import annotations

import operator
import struct
from collections.abc import Iterable, Sequence
from typing import Final

_ALL: Final = (1 << 64) - 1
_LOW: Final = (1 << 32) - 1
_LANES: Final = struct.Struct("<4Q")
_MUL0: Final = (0xDBE6D5D5FE4CCE2F, 0xA4093822299F31D0, 0x13198A2E03707344, 0x243F6A8885A308D3)
_MUL1: Final = (0x3BD39E10CB0EF593, 0xC0ACF169B5F18A8C, 0xBE5466CF34E90C6C, 0x452821E638D01377)
_ZIPPER: Final = operator.itemgetter(
    *(half + at for half in (0, 16) for at in (3, 12, 2, 5, 14, 1, 15, 0, 11, 4, 10, 13, 9, 6, 8, 7))
)


def digest(key: bytes, data: bytes) -> bytes:
    """Return the 8 bytes of the hash of `data` under a key of 32 bytes."""
    state, whole = _State(key), len(data) & ~31
    state.update(_LANES.iter_unpack(data[:whole]))
    if whole < len(data):
        state.update_with_rest(data[whole:])
    for _ in range(4):
        state.update([[_swapped(state.v0[lane]) for lane in (2, 3, 0, 1)]])
    return struct.pack("<Q", (state.v0[0] + state.v1[0] + state.mul0[0] + state.mul1[0]) & _ALL)


def _swapped(lane: int) -> int:
    return lane >> 32 | (lane & _LOW) << 32


def _rotated(half: int, count: int) -> int:
    return (half << count | half >> (32 - count)) & _LOW


def _plus_zipped(lanes: Sequence[int], others: Sequence[int]) -> list[int]:
    a, b, c, d = _LANES.unpack(bytes(_ZIPPER(_LANES.pack(*others))))
    return [(lanes[0] + a) & _ALL, (lanes[1] + b) & _ALL, (lanes[2] + c) & _ALL, (lanes[3] + d) & _ALL]


class _State:
    def __init__(self, key: bytes) -> None:
        lanes = _LANES.unpack(key)
        self.mul0, self.mul1 = list(_MUL0), list(_MUL1)
        self.v0 = [mul ^ lane for mul, lane in zip(_MUL0, lanes, strict=True)]
        self.v1 = [mul ^ _swapped(lane) for mul, lane in zip(_MUL1, lanes, strict=True)]

    def update(self, packets: Iterable[Sequence[int]]) -> None:
        v0, v1, mul0, mul1 = self.v0, self.v1, self.mul0, self.mul1
        for packet in packets:
            for lane in (0, 1, 2, 3):
                v1[lane] = one = (v1[lane] + mul0[lane] + packet[lane]) & _ALL
                mul0[lane] ^= (one & _LOW) * (v0[lane] >> 32)
                v0[lane] = zero = (v0[lane] + mul1[lane]) & _ALL
                mul1[lane] ^= (zero & _LOW) * (one >> 32)
            v0 = _plus_zipped(v0, v1)
            v1 = _plus_zipped(v1, v0)
        self.v0, self.v1 = v0, v1

    def update_with_rest(self, rest: bytes) -> None:
        """Take the last 1 to 31 bytes."""
        size, words = len(rest), len(rest) & ~3
        self.v0 = [(lane + (size << 32) + size) & _ALL for lane in self.v0]
        self.v1 = [_rotated(lane >> 32, size) << 32 | _rotated(lane & _LOW, size) for lane in self.v1]
        packet = bytearray(rest[:words].ljust(32, b"\0"))
        if size & 16:
            packet[28:] = rest[-4:]
        elif odd := rest[words:]:
            packet[16:19] = odd[0], odd[len(odd) >> 1], odd[-1]
        self.update([_LANES.unpack(packet)])
