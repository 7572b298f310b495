"""The file that marks an attempt as evicted. Xosd restarts when its machine joins again, possibly before the program has ended."""

from __future__ import annotations

import logging
from pathlib import Path

from xtreemos.node.jobs.running_attempt import RunningAttempt

log = logging.getLogger(__name__)

_FILE = "evicted"  # in the attempt's folder; it holds the reason


def write(folders: Path, running: RunningAttempt) -> None:
    """Store the reason of an eviction. A full disk must not keep the job alive, so a failure is only logged."""
    if running.eviction and running.exit is None:
        try:
            (folders / running.key / _FILE).write_text(running.eviction)
        except OSError as error:
            log.warning("the eviction of %s is not noted on disk: %s", running.key, error)


def read(folders: Path, key: str) -> str:
    """Return why an earlier xosd has evicted an attempt; "" if none has."""
    try:
        return (folders / key / _FILE).read_text(errors="replace")
    except FileNotFoundError:
        return ""
