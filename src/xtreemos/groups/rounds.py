"""When the wishes of a busy process are sent: in rounds, so that few messages carry them. Standard library alone.

A message costs the servers a sync of their disks, and everybody on its way a wake-up: several times what a wish in it costs. Sent as
they come, the wishes of many threads go almost singly, since they queue on their way back and not here. So while many are open, a
round is sent when the one before has been answered. Those of few threads are sent at once.

Only wishes that are answered as soon as they stand in the log count: a slow method of a replicated object must hold up nobody else.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable

CROWD = 8
"""With so many wishes open, they go in rounds."""
ROUND_S = 0.1
"""The longest that a log which stands still holds up the next round."""
IDLE_S = 1.0

Take = Callable[[], tuple[bytes, list[Hashable]]]
"""Returns what one group has to send, as lines for the connection, and the wishes in it."""


class Rounds:
    """Of one connection, over all its groups. A wish is known by any key."""

    def __init__(self, write: Callable[[bytes], object]) -> None:
        """`write` does not raise: who hears no answer asks again."""
        self._write = write
        self._lock = threading.Lock()
        self._news = threading.Condition(self._lock)
        self._open: set[Hashable] = set()
        self._sent: set[Hashable] = set()
        """What is open of the last round."""
        self._wanted: dict[Take, None] = {}
        self._is_running = False

    def begin(self, wish: Hashable) -> None:
        """Note that a thread waits for an answer."""
        with self._lock:
            self._open.add(wish)

    def end(self, wish: Hashable) -> None:
        """Note that it waits no more."""
        with self._lock:
            self._open.discard(wish)
            if wish in self._sent:
                self._sent.remove(wish)
                if not self._sent:
                    self._news.notify()

    def send(self, take: Take, *, at_once: bool = False) -> None:
        """Send what `take` returns: at once, or with the next round."""
        with self._lock:
            if not at_once and (len(self._open) >= CROWD or self._wanted or self._sent):
                if not self._wanted and not self._sent:
                    self._news.notify()
                self._wanted[take] = None
                if not self._is_running:
                    self._is_running = True
                    threading.Thread(target=self._run, name="rounds of wishes", daemon=True).start()
                return
        if lines := take()[0]:
            self._write(lines)

    def _run(self) -> None:
        while True:
            with self._lock:
                self._news.wait_for(lambda: not self._sent, ROUND_S)
                self._sent.clear()
                if not self._news.wait_for(lambda: self._wanted, IDLE_S):
                    self._is_running = False
                    return
                wanted, self._wanted = self._wanted, {}
            taken = [take() for take in wanted]
            with self._lock:
                if len(self._open) >= CROWD:  # else the crowd has gone, and the next wishes need not wait
                    self._sent = {wish for _lines, wishes in taken for wish in wishes} & self._open
            if lines := b"".join(lines for lines, _wishes in taken):
                self._write(lines)
