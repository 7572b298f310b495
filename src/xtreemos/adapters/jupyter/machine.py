"""Many connections over one line: what is sent for them, and how much. Pure, and of the standard library alone, for it is sent to the node as it is.

Each connection has a window: so many of its bytes may be on their way, or wait at the other end for a program that does not read. So a kernel that prints
without end stops for a slow browser, and an interrupt passes it all the same.

A frame is HEAD (kind, channel, a number) and, of DATA and TELL, as many bytes as the number says.
"""

from __future__ import annotations

import json
import struct
from typing import Any

HEAD = struct.Struct(">B3xII")
OPEN, DATA, CLOSE, MORE, TELL = range(1, 6)
"""A connection to the port of that number; bytes; its end; so many bytes may follow; a word of the two ends to each other, as JSON."""
WINDOW_BYTES = 1 << 20
FRAME_BYTES_MAX = 1 << 18
TOLD_BYTES_MAX = 1 << 22
"""A word may hold the kernel's command line."""

Event = tuple[int, int, Any]
"""(kind, channel, what): the port of OPEN, the bytes of DATA, none of CLOSE, what was said by TELL."""


class Mux:
    """One end of the line. `out` is what has to be written to it."""

    def __init__(self) -> None:
        self.out = bytearray()
        self._in = bytearray()
        self._last = 0
        self._rooms: dict[int, int] = {}
        """Channels that are open, and how much may be sent on each."""
        self._owed: dict[int, int] = {}
        """Bytes that a program has taken, of which the other end has not been told; what else of the window is missing is on its way."""
        self._held: dict[int, int] = {}

    def begin_with(self, code: bytes) -> None:
        """Send the program of the other end, which is read there before any frame."""
        assert not self.out
        self.out += code

    def open(self, port: int) -> int:
        """Begin a connection to a port at the other end; return its channel."""
        self._last += 1
        self._begin(self._last)
        self._put(OPEN, self._last, port)
        return self._last

    def room(self, channel: int) -> int:
        """Tell how many bytes may be sent on a channel now; 0 if it has ended."""
        return self._rooms.get(channel, 0)

    def send(self, channel: int, data: bytes) -> None:
        """Send what was read for a channel, no more than there is room for."""
        assert len(data) <= self._rooms[channel]
        self._rooms[channel] -= len(data)
        for at in range(0, len(data), FRAME_BYTES_MAX):
            part = data[at : at + FRAME_BYTES_MAX]
            self._put(DATA, channel, len(part), part)

    def taken(self, channel: int, size: int) -> None:
        """Note that a program has taken so much of what came for a channel."""
        if channel not in self._rooms:
            return
        self._held[channel] -= size
        self._owed[channel] += size
        if self._owed[channel] >= WINDOW_BYTES // 4:
            self._put(MORE, channel, self._owed[channel])
            self._owed[channel] = 0

    def close(self, channel: int) -> None:
        """End a connection. What was sent before still arrives; nothing comes any more. May be repeated."""
        if channel in self._rooms:
            self._end(channel)
            self._put(CLOSE, channel, 0)

    def tell(self, **said: Any) -> None:
        """Say something to the other end itself."""
        data = json.dumps(said).encode()
        self._put(TELL, 0, len(data), data)

    def take(self, data: bytes) -> list[Event]:
        """Understand what came over the line.

        Raises:
            ValueError: it is not what this machine sends, or more than was allowed.
        """
        self._in += data
        found, at = [], 0
        while len(self._in) >= at + HEAD.size:
            kind, channel, number = HEAD.unpack_from(self._in, at)
            size = number if kind in {DATA, TELL} else 0
            if size > (FRAME_BYTES_MAX if kind == DATA else TOLD_BYTES_MAX):
                raise ValueError(f"a frame of {size} bytes")
            end = at + HEAD.size + size
            if len(self._in) < end:
                break
            event = self._on(kind, channel, number, bytes(self._in[at + HEAD.size : end]))
            found += [event] if event else []
            at = end
        del self._in[:at]
        return found

    def _on(self, kind: int, channel: int, number: int, data: bytes) -> Event | None:
        if kind == TELL:
            return kind, 0, json.loads(data)
        if kind == OPEN and channel == self._last + 1:
            self._last = channel
            self._begin(channel)
            return kind, channel, number
        if kind not in {DATA, CLOSE, MORE} or not 0 < channel <= self._last:
            raise ValueError(f"a frame of kind {kind} for channel {channel}")
        if channel not in self._rooms:
            return None  # it was under way when we closed the channel
        if kind == DATA:
            self._held[channel] += number
            if self._held[channel] + self._owed[channel] > WINDOW_BYTES:
                raise ValueError("more bytes than the window allows")
            return kind, channel, data
        if kind == MORE:
            self._rooms[channel] += number
            if self._rooms[channel] > WINDOW_BYTES:
                raise ValueError("more room than the window has")
            return None
        self._end(channel)
        return kind, channel, b""

    def _begin(self, channel: int) -> None:
        self._rooms[channel], self._owed[channel], self._held[channel] = WINDOW_BYTES, 0, 0

    def _end(self, channel: int) -> None:
        del self._rooms[channel], self._owed[channel], self._held[channel]

    def _put(self, kind: int, channel: int, number: int, data: bytes = b"") -> None:
        self.out += HEAD.pack(kind, channel, number)
        self.out += data
