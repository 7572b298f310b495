"""The time of a node's last contact with its VO's job manager. The record survives a restart of xosd, but not a reboot."""

from __future__ import annotations

import math
import os
from pathlib import Path
from typing import Protocol

from xtreemos.foundation.util.atomic_files import lacks_space


class Contact(Protocol):
    """Keeps over a restart of the daemon (not of the machine) when the manager was last heard of."""

    def load(self) -> float:
        """Return it, -inf if not known."""

    def save(self, clock_s: float) -> None:
        """Remember it."""


class ContactFile:
    """`Contact` in a small file of the run folder, which must not outlive a reboot; `clock_id` guards against that anyway."""

    def __init__(self, path: Path, clock_id: str) -> None:
        self._path = path
        self._clock_id = clock_id

    def load(self) -> float:
        try:
            clock_id, text = self._path.read_text().split()
            return float(text) if clock_id == self._clock_id else -math.inf
        except (FileNotFoundError, ValueError):
            return -math.inf

    def save(self, clock_s: float) -> None:
        """On a full disk the earlier time stays. The next daemon then freezes jobs too early, which is the safe side."""
        new = self._path.with_suffix(".new")
        try:
            new.write_text(f"{self._clock_id} {clock_s!r}")
            os.replace(new, self._path)
        except OSError as error:
            if not lacks_space(error):
                raise
