"""What writers compare to know whether bytes that they have not synced may be lost: the machine's boot, and how many syncs have failed in it.

The kernel tells of a failed write-back once, and then takes the bytes for written. So we must know of it for as long as the machine is up,
whoever ends this process: a file says it, with the boot that it is about.
"""

from __future__ import annotations

import contextlib
import logging
from pathlib import Path

log = logging.getLogger(__name__)


class Boot:
    """`machine`: the kernel's boot id. `file` belongs on no disk of the OSD; None: what failed is forgotten with this process."""

    def __init__(self, machine: str, file: Path | None = None) -> None:
        self._machine = machine
        self._file = file
        self._failures = 0
        if file is not None:
            with contextlib.suppress(OSError):  # nothing has failed
                about, _space, count = file.read_text(errors="replace").partition(" ")
                self._failures = int(count) if about == machine and count.isdigit() else 0

    @property
    def name(self) -> str:
        """Another one after each failure."""
        return f"{self._machine}.{self._failures}" if self._failures else self._machine

    def sync_failed(self) -> None:
        """To be called before anybody is told of it."""
        self._failures += 1
        if self._file is None:
            return
        try:
            half = self._file.with_suffix(".half")
            half.write_text(f"{self._machine} {self._failures}")  # not synced: a machine that goes down has another boot
            half.replace(self._file)
        except OSError as error:
            log.warning("that a disk has failed will be forgotten with this process: %s", error)
