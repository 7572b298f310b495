"""A token bucket for each caller. Some sites are in very many tables, and one caller must not use up their heads."""

from __future__ import annotations

from typing import Final

from xtreemos.errors import TryLater

BURST_S: Final = 5.0


class Allowance:
    """Allows each caller `per_s` calls a second, and those of BURST_S at once."""

    def __init__(self, per_s: float) -> None:
        self._per_s = per_s
        self._full_s: dict[str, float] = {}
        """By caller: when its bucket is full again."""
        self._swept_s = 0.0

    def spend(self, caller: str, now_s: float) -> None:
        """Count a call. Raises TryLater."""
        if now_s - self._swept_s > BURST_S:
            self._swept_s, self._full_s = now_s, {one: full_s for one, full_s in self._full_s.items() if full_s > now_s}
        full_s = max(now_s, self._full_s.get(caller, now_s))
        if full_s - now_s >= BURST_S:
            raise TryLater(f"{caller} makes more than {self._per_s:g} such calls a second", "try again in a moment")
        self._full_s[caller] = full_s + 1 / self._per_s
