"""The limits of a copy, what becomes of each result, and the lines that tell the user. Pure."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Final

from xtreemos.transfer.errors import CopyTooLarge
from xtreemos.transfer.wire import shown

LIMIT_VARIABLE: Final = "XOS_COPY_MAX"
SENT_BYTES_MAX: Final = 1 << 30
FILES_PER_GIB: Final = 10_000
RESULTS_FACTOR: Final = 10
NAMES_SHOWN: Final = 4


class Fate(enum.Enum):
    """What happens to the local entry when a job has changed or removed its copy."""

    UNTOUCHED = enum.auto()
    REPLACED = enum.auto()
    BACKED_UP = enum.auto()
    """It is replaced or removed, and the old version is kept."""
    CONFLICT = enum.auto()
    """It stays, and the result gets another name."""


def fate(*, agreed: str, local: str, result: str, was_result: bool) -> Fate:
    """Decide by three signatures, of which "" stands for no entry."""
    if local == result:
        return Fate.UNTOUCHED
    if local and local != agreed:
        return Fate.CONFLICT if result else Fate.UNTOUCHED
    return Fate.BACKED_UP if local and not (was_result and result) else Fate.REPLACED


def check_size(what: str, count: int, size_bytes: int, bytes_max: int) -> None:
    """Raise CopyTooLarge beyond a limit. The number of files grows with the limit of bytes."""
    count_max = max(FILES_PER_GIB, FILES_PER_GIB * bytes_max >> 30)
    if count > count_max or size_bytes > bytes_max:
        raise CopyTooLarge(
            f"{what} exceed the limit of {count_max:,} files and {size_text(bytes_max)}",
            f"leave some out in .xosignore, or raise both limits, as in {LIMIT_VARIABLE}=20G",
        )


def size_text(size_bytes: int) -> str:
    """Return a size as `--memory` takes it."""
    unit = min(4, max(1, (size_bytes.bit_length() - 1) // 10))
    return f"{max(size_bytes / 1024**unit, 0.1 if size_bytes else 0):.1f}{' KMGT'[unit]}"


def files_text(count: int, size_bytes: int) -> str:
    """Return for example `2 files (1.5M)`."""
    return f"{count:,} file{'s' * (count != 1)} ({size_text(size_bytes)})"


def names_text(paths: Sequence[str]) -> str:
    """Return the first few paths, safe for a terminal, and how many more there are."""
    more = len(paths) - NAMES_SHOWN
    return ", ".join(shown(path, 100) for path in paths[:NAMES_SHOWN]) + (f" and {more:,} more" if more > 0 else "")


def rivals_text(earlier: str, later: str) -> str:
    """Return the title for the files that two jobs have both written; "" stands for a foreground job."""
    first, second = (f"job {job}" if job else "`xos run`" for job in (earlier, later))
    return f"{first} and the later {second} wrote the same files; the earlier result is in"


def stale_text(job: str, awaited: Sequence[str], paths: Sequence[str]) -> str:
    """Return the warning for a job that has not seen the results for which it waited."""
    return (
        f"warning: the results of job {job} may be stale: it ran without the changes of {names_text(paths)} in the copy of "
        f"{names_text(awaited)}; if it reads those files, fetch them with `xos wait` and submit it anew"
    )


def retried_text(jobs: Sequence[str]) -> str:
    """Return the warning for jobs that were started again in the same copy."""
    return f"warning: job {names_text(jobs)} was repeated, and may have taken a lost attempt's unfinished files for complete"


def suspect_text(paths: Sequence[str]) -> str:
    """Return the warning for the results of a job that could not clean up."""
    return (
        f"warning: possibly incomplete, because a job was killed or lost: {names_text(paths)}; "
        "these files are dated 1980, so that make builds them again; `touch` those that are complete"
    )


def in_progress_text(paths: Sequence[str]) -> str:
    """Return the warning for the files of a job that has not ended."""
    return f"warning: possibly incomplete, and dated 1980 until they are fetched after their job's end: {names_text(paths)}"


def line(first: str, lists: dict[str, Sequence[str]]) -> str:
    """Join a statement and the lists that are not empty."""
    return "; ".join(filter(None, (first, *(f"{title} {names_text(paths)}" for title, paths in lists.items() if paths))))
