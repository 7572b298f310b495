"""Standard input on its way to a job that may change its node: what is sent when, and what is kept for an attempt that needs it again. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from xtreemos.foundation.frames import CHUNK_BYTES, WINDOW_BYTES
from xtreemos.foundation.window import StreamBroken


class Feed:
    """Offsets count from the beginning of the stream: first <= acked <= end, and sent <= end.

    What is not acknowledged is always kept. What is, stays from `needed` on, where the next attempt would begin to read, while that is
    no more than `replay_bytes_max`.
    """

    def __init__(self, replay_bytes_max: int = 0) -> None:
        self.acked = 0
        self.sent = 0
        self.ended = False
        self._first = 0
        self._kept = bytearray()
        self._needed = 0
        self._replay_bytes_max = replay_bytes_max
        self._end_sent = False

    @property
    def end(self) -> int:
        """How much was put."""
        return self._first + len(self._kept)

    @property
    def waits(self) -> bool:
        """Something was put that is not sent."""
        return self.sent < self.end

    @property
    def can_replay(self) -> bool:
        """All is there that the next attempt would read."""
        return self._first <= self._needed

    def put(self, data: bytes) -> None:
        """Add bytes."""
        self._kept += data
        self._drop()

    def close(self) -> None:
        """Nothing more is put."""
        self.ended = True

    def take(self) -> Iterator[tuple[int, bytes]]:
        """Yield (offset, bytes) of what may be sent now, and count it as sent."""
        while (count := min(CHUNK_BYTES, self.end - self.sent, self.acked + WINDOW_BYTES - self.sent)) > 0:
            at, self.sent = self.sent, self.sent + count
            yield at, bytes(self._kept[at - self._first : self.sent - self._first])

    def take_end(self) -> int | None:
        """Return the final offset once, when all is sent."""
        if not self.ended or self.waits or self._end_sent:
            return None
        self._end_sent = True
        return self.end

    def on_ack(self, offset: int) -> None:
        """The job was given all below `offset`. Raises StreamBroken: more than was sent."""
        if offset > self.sent:
            raise StreamBroken(f"byte {offset} was acknowledged, but only {self.sent} were sent")
        self.acked = max(self.acked, offset)
        self._drop()

    def on_saved(self, offset: int) -> None:
        """The job has a checkpoint in which it was given so much."""
        self._needed = max(self._needed, offset)
        self._drop()

    def go_on(self, accepted: int, written: int) -> None:
        """There is a new line to the job: its node has `accepted` bytes, and has given it `written`. One that has ended says 0."""
        self.acked = max(self.acked, min(written, self.end))
        self.sent, self._end_sent = max(self.acked, min(accepted, self.end)), False
        self._drop()

    def go_back(self, offset: int) -> None:
        """A new attempt reads from `offset`. Raises StreamBroken: that is not kept."""
        if not self._first <= offset <= self.end:
            raise StreamBroken("the program cannot go on: its standard input is used up")
        self.acked = self.sent = offset
        self._end_sent = False

    def begin_at(self, offset: int) -> None:
        """The job has read `offset` bytes, no matter which: it gets what was not sent yet as the next ones."""
        del self._kept[: self.sent - self._first]
        self._first = self._needed = self.acked = self.sent = offset
        self._end_sent = False

    def _drop(self) -> None:
        is_wanted = self.can_replay and self.end - self._needed <= self._replay_bytes_max
        first = min(self.acked, self._needed) if is_wanted else self.acked
        del self._kept[: first - self._first]
        self._first = first
