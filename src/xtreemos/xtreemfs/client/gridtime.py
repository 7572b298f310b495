"""The time by which a mount process judges tickets and capabilities: the grid's, as the servers do.

Both last minutes, so on a machine whose own clock is wrong they would seem to have ended when they arrive.
"""

from __future__ import annotations

import time
from collections.abc import Callable

_source: Callable[[], float] | None = None


def follow(source: Callable[[], float]) -> None:
    """Take the time from `source` for the rest of this process, which serves one VO."""
    global _source
    _source = source


def now() -> float:
    """Return seconds since 1970."""
    return time.time() if _source is None else _source()
