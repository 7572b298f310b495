"""Repairs a node's own damaged files, and keeps a note of each repair until the owner deletes it: the disk may be failing.

Small files come back from `spares`, and the table of uids from its own spare. The job store is begun anew, so the job managers
take its attempts for lost. So is the usage store. The file system's servers repair their files themselves,
and leave a note of that.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sqlite3
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from xtreemos.foundation.identity import accounts
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util import databases
from xtreemos.node import spares
from xtreemos.node.jobs import attempt_store
from xtreemos.node.usage import store as usage_store
from xtreemos.xtreemfs.model import DAMAGE_NOTE

log = logging.getLogger(__name__)

LOOK_S: Final = 5.0
NOTES_BYTES_MAX: Final = 1 << 20
_UNSPARED: Final = ("jobs.sqlite", usage_store.FILE)
"""These stores have no copy. Their spare is an empty file, which shows that the store has existed."""
_SERVER_LINES: Final = {
    **dict.fromkeys(spares.SERVERS, "the metadata in {folder} was damaged, and is copied anew from the primary: {reason}"),
    "fs/*/osd": "{reason}: the object server has rebuilt its table. Lost files are copied from other replicas; `xos fs fsck` lists the rest",
}
"""Folders of servers, and the line for a note that is found there."""


def notes_of(paths: NodePaths) -> Path:
    """Return the file that has a line for each repair."""
    return paths.private / "repairs"


def repair_files(paths: NodePaths, moment: spares.Moment) -> list[str]:
    """Examine the small files, and return a line for each repair. Blocks."""
    _mark_stores(paths)
    return _noted(paths, [*spares.examine(paths, moment), *_take_server_notes(paths)])


def _mark_stores(paths: NodePaths) -> None:
    for path in (paths.private / name for name in _UNSPARED):
        if path.exists() and not spares.spare_of(path).exists():
            with contextlib.suppress(OSError):  # a full disk; the next look tries again
                spares.spare_of(path).touch(0o600)


def _take_server_notes(paths: NodePaths) -> Iterator[str]:
    for server, line in _SERVER_LINES.items():
        for note in paths.private.glob(f"{server}/{DAMAGE_NOTE}"):
            with contextlib.suppress(OSError):  # `xos up` and xosd may both have found it
                reason = note.read_text(errors="replace")
                note.unlink()
                yield line.format(folder=note.parent, reason=reason)


def _notice_deletion(path: Path) -> str:
    if path.name not in _UNSPARED or path.exists() or not spares.spare_of(path).exists():
        return ""
    databases.remove(path)
    spares.spare_of(path).unlink()
    return f"{path} was missing, and is begun anew"


def repair_databases(paths: NodePaths) -> None:
    """Examine the table of uids, the job store and the usage store, which nobody may have open. Blocks. Raises NewerFormat."""
    for name, repair in (
        ("accounts.sqlite", accounts.repair),
        ("jobs.sqlite", _repair_jobs),
        (usage_store.FILE, usage_store.repair),
    ):
        try:
            _log(_noted(paths, filter(None, [_notice_deletion(paths.private / name) or repair(paths.private / name)])))
        except (OSError, sqlite3.Error) as error:  # such as a full disk; the file's user reports it if it cannot go on
            log.warning("%s cannot be examined: %s", paths.private / name, error)


def _repair_jobs(path: Path) -> str:
    try:
        if path.exists() and (count := attempt_store.check(path)):
            return f"{path} was damaged: the node has forgotten {count} of its ended attempts"
    except databases.ERRORS as error:
        if not databases.is_damage(error):
            raise
        databases.remove(path)  # a kept copy would escape erasures and purges
        return f"{path} was damaged, and is begun anew: the node has forgotten its jobs"
    return ""


async def watch(paths: NodePaths) -> None:
    """Examine the small files for ever."""
    while True:
        await asyncio.sleep(LOOK_S)
        _log(await asyncio.to_thread(repair_files, paths, spares.Moment.RUNNING))


def _log(lines: Iterable[str]) -> None:
    for line in lines:
        log.warning("%s", line)


def _noted(paths: NodePaths, found: Iterable[str]) -> list[str]:
    if lines := list(found):
        when = time.strftime("%Y-%m-%d %H:%M:%S")
        with contextlib.suppress(OSError), notes_of(paths).open("a") as notes:  # the caller prints or logs the lines, too
            if notes.tell() < NOTES_BYTES_MAX:
                notes.writelines(f"{when} {line}\n" for line in lines)
    return lines
