"""Matches the client's reports of killed and retried jobs (`Record.killed`) with the attempts that nodes have recorded. Pure.

A report causes marks only if no node has recorded the attempt: nodes of release 0.4 and older record none.
Its key is `JOB SEQ ATTEMPT` for a detached job. That of a foreground job begins with the job's id, and names no attempt.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from xtreemos.transfer.copies.attempts import Attempt


def is_about(key: str, attempt: Attempt, *, is_retry: bool = False) -> bool:
    """Tell whether a report is about an attempt. The report of a retry names the attempt that came afterwards."""
    job, *rest = key.split()
    if job != attempt.job:
        return job in (attempt.whole, attempt.run)
    if len(rest) < 2 or not rest[1].isdigit():
        return True
    return attempt.number < int(rest[1]) if is_retry else attempt.number == int(rest[1])


def unrecorded(keys: Iterable[str], retried: Collection[str], recorded: Collection[Attempt]) -> list[str]:
    """Return the reports about attempts that no node has recorded."""
    return [key for key in keys if not any(is_about(key, one, is_retry=key in retried) for one in recorded)]
