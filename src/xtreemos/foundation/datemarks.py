"""The mtime by which a file in a copied folder is marked as possibly incomplete. Pure, and standard library only.

A mark lies in 1980, so make builds the file again. It is the original mtime modulo PERIOD_NS, so a rollback, which identifies a file's
last writer by the mtime, can still do that.
"""

from __future__ import annotations

from typing import Final

PERIOD_NS: Final = 360 * 86400 * 10**9
FIRST_NS: Final = 315_748_800 * 10**9
"""3 January 1980 is before any source, and FAT and ZIP can still store it."""
ENCODED_NS: Final = FIRST_NS + 3600 * 10**9
"""The marks before this one come from a client's folder, and encode no time."""


def mark_of(mtime_ns: int) -> int:
    """Return the mark for a file with this mtime. A mark is its own mark."""
    return mtime_ns if is_mark(mtime_ns) else ENCODED_NS + (mtime_ns - ENCODED_NS) % PERIOD_NS


def is_mark(mtime_ns: int) -> bool:
    """Tell whether a file with this mtime is marked."""
    return FIRST_NS <= mtime_ns < ENCODED_NS + PERIOD_NS


def encodes_time(mtime_ns: int) -> bool:
    """Tell whether an mtime is the `mark_of` an earlier one."""
    return ENCODED_NS <= mtime_ns < ENCODED_NS + PERIOD_NS


def stands_for(mtime_ns: int, first_ns: int, last_ns: int) -> bool:
    """Tell whether an mtime is the mark of a time in a closed interval."""
    return encodes_time(mtime_ns) and (mtime_ns - first_ns) % PERIOD_NS <= last_ns - first_ns


def original_of(mark_ns: int, marked_ns: int) -> int:
    """Return the mtime that a file had before it got a mark at the time `marked_ns`."""
    return marked_ns - (marked_ns - mark_ns) % PERIOD_NS
