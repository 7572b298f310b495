"""Notices that the owner uses the machine: an input device has events, or one of the owner's terminals has had input.

No event is ever read. A device that is ready is closed and opened again, which makes the kernel drop its events. logind's `IdleHint`
is not used, because many desktops never set it.
"""

from __future__ import annotations

import contextlib
import os
import select
from collections.abc import Callable
from pathlib import Path

EV_KEY, EV_REL = 1 << 1, 1 << 2


class Presence:
    """Watches the devices below `dev`. All methods block."""

    def __init__(self, is_guest: Callable[[int], bool], dev: Path = Path("/dev"), sys: Path = Path("/sys")) -> None:
        self._is_guest = is_guest
        self._dev = dev
        self._sys = sys
        self._open: dict[Path, int] = {}
        self._owners_terminals: set[Path] | None = None

    def last_input_at(self, now_at: float) -> float:
        """Return the time of the latest input that this look finds; 0 if it finds none."""
        return max(now_at if self._has_events() else 0.0, self._typed_at(now_at))

    def close(self) -> None:
        """Stop watching; the next look starts again."""
        while self._open:
            os.close(self._open.popitem()[1])
        self._owners_terminals = None

    def _has_events(self) -> bool:
        poll = select.poll()
        for fd in self._open.values():
            poll.register(fd, select.POLLIN)
        ready = dict(poll.poll(0))  # also the devices that were unplugged
        for path in [path for path, fd in self._open.items() if fd in ready]:
            os.close(self._open.pop(path))
        for path in self._dev.glob("input/event*"):
            if path not in self._open and self._is_for_people(path.name):
                with contextlib.suppress(OSError):  # unplugged just now, or closed to this container
                    self._open[path] = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        return any(events & select.POLLIN for events in ready.values())

    def _is_for_people(self, name: str) -> bool:
        """Tell whether a device has keys or moves a pointer. Accelerometers and the jacks of sound cards report by themselves."""
        try:
            return bool(int((self._sys / "class/input" / name / "device/capabilities/ev").read_text(), 16) & (EV_KEY | EV_REL))
        except (OSError, ValueError):
            return True

    def _typed_at(self, now_at: float) -> float:
        """Return the latest access time of the owner's terminals. Output changes only the modification time, so `top` is no activity."""
        times: dict[Path, float] = {}
        for path in (*self._dev.glob("pts/[0-9]*"), *self._dev.glob("tty[0-9]*")):
            with contextlib.suppress(FileNotFoundError):
                if not self._is_guest((found := path.stat()).st_uid):
                    times[path] = found.st_atime
        # A guest's new terminal belongs to root for a moment, so a terminal counts from the second look on.
        known, self._owners_terminals = self._owners_terminals, set(times)
        return max((at for path, at in times.items() if (known is None or path in known) and at <= now_at + 1), default=0.0)
