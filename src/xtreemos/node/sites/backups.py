"""Backups of a site's queue, which each head keeps beside the site's keys.

The bucket `pub` is left out, and copied from the core again after a recovery. An old one would admit revoked members, name former
heads, and give the site's volumes back to a metadata server whose place was taken.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, Never

from xtreemos.errors import TryLater
from xtreemos.fabric import subjects
from xtreemos.fabric.kv import ensure_bucket
from xtreemos.fabric.store import damage
from xtreemos.node.vo import backups
from xtreemos.node.vo.head_files import HeadFiles
from xtreemos.node.vo.runtime import VoRuntime

COPIED: Final = (subjects.kv_stream(subjects.PUBLIC_BUCKET),)


async def back_up(runtime: VoRuntime, day: str, check: backups.Check) -> Path:
    """Make the backup of a day. Raises XosError."""
    if not runtime.synced.is_set():  # a recovery may be unfinished
        raise TryLater(f"head {runtime.node} does not serve its site now", "see `xos status`")
    return await backups.back_up(runtime.fabric, HeadFiles(runtime.folder).backups, day, COPIED, check=check)


async def back_up_for_ever(runtime: VoRuntime, check: backups.Check) -> Never:
    """Make a backup each day."""
    await backups.back_up_for_ever(runtime.fabric, HeadFiles(runtime.folder).backups, COPIED, check=check)


async def recover(runtime: VoRuntime, day: str | None) -> str:
    """Restore the streams that the site's fabric lacks, and return the day of the backup. Raises XosError."""
    assert runtime.entry.site is not None
    copies = runtime.entry.site.size
    files = HeadFiles(runtime.folder)
    with damage.restoring(files.folder) as lost:  # a head's server stores only the account of its site
        day = await backups.recover(runtime.fabric, files.backups, day, copies, lost=lost)
        await ensure_bucket(runtime.fabric, subjects.PUBLIC_BUCKET, copies=copies)  # last: the heads begin to serve when it exists
    return day


def newest_at(runtime: VoRuntime) -> float:
    """Return when this head made its newest backup, or without one when it stored the site's keys."""
    files = HeadFiles(runtime.folder)
    return backups.newest_at(files.backups) or files.saved_at()
