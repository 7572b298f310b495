"""What is left of ended jobs on a node's disk, and how long: a folder per attempt, JOBS/JOB.ATTEMPT.

A foreground job's folder goes as soon as its agent has everything; a detached job's output stays for `xos logs`, KEEP_S long and
for the KEEP_MAX latest, or UNSAVED_MAX if it has no copy yet. Output that is older than SURE_S stays only within OLD_BYTES_MAX. What a crash left behind goes after STRAY_S. A folder that jobd or xosd still knows is never touched.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
from collections.abc import Container, Iterable
from dataclasses import dataclass
from pathlib import Path

KEEP_S = 7 * 24 * 3600.0
SURE_S = 24 * 3600.0
OLD_BYTES_MAX = 1 << 30
KEEP_MAX = 2000
UNSAVED_MAX = 20_000
DISK_PART = 10
"""On a small disk, OLD_BYTES_MAX and UNSAVED_MAX shrink to this fraction of its size."""
FOLDER_BYTES = 16 << 10  # the blocks of a folder with one line of output
STRAY_S = 600.0
MARKER = "jobd.json"  # there as long as jobd knows the job
UNSAVED = "unsaved"  # there until the output has a copy in its user's home


@dataclass(frozen=True, slots=True)
class Folder:
    """One attempt's folder: `key` is JOB.ATTEMPT, `at` when it was last written to, `spooled` whether `xos logs` may ask for it."""

    key: str
    at: float
    spooled: bool
    size_bytes: int = 0
    is_unsaved: bool = False


def superfluous(
    folders: Iterable[Folder], now_at: float, *, keep_s: float = KEEP_S, keep_max: int = KEEP_MAX, disk_bytes: float = math.inf
) -> list[str]:
    """Return the keys of folders that nobody needs any more."""
    newest = sorted(folders, key=lambda one: -one.at)
    spooled = [one for one in newest if one.spooled]
    gone = [one.key for one in newest if not one.spooled and now_at - one.at > STRAY_S]
    unsaved_max = max(keep_max, min(UNSAVED_MAX, disk_bytes / DISK_PART / FOLDER_BYTES))
    old_bytes, old_bytes_max = 0, min(OLD_BYTES_MAX, disk_bytes / DISK_PART)
    for place, one in enumerate(spooled):
        needs_bytes = one.size_bytes if now_at - one.at > SURE_S else 0
        if (
            place >= (unsaved_max if one.is_unsaved else keep_max)
            or now_at - one.at > keep_s
            or old_bytes + needs_bytes > old_bytes_max
        ):
            gone.append(one.key)
        else:
            old_bytes += needs_bytes
    return gone


def scan(jobs: Path, known: Container[str]) -> list[Folder]:
    """Return the folders that neither jobd nor the caller (`known` keys) knows. Blocks: for a thread."""
    found = []
    with os.scandir(jobs) as entries:
        for entry in entries:
            marker, spool = Path(entry.path, MARKER), Path(entry.path, "spool", "stdout")
            with contextlib.suppress(FileNotFoundError):  # it went while we looked
                if entry.name not in known and entry.is_dir(follow_symlinks=False) and not marker.exists():
                    size_bytes = sum(one.stat().st_size for one in spool.parent.iterdir()) if spool.exists() else 0
                    at, is_unsaved = entry.stat(follow_symlinks=False).st_mtime, Path(entry.path, UNSAVED).exists()
                    found.append(Folder(entry.name, at, spool.exists(), size_bytes, is_unsaved))
    return found


def remove_if_bare(jobs: Path, key: str) -> bool:
    """Delete a folder that holds only an exit record, and tell whether it did. This is cheaper than handing it to a thread."""
    try:
        os.unlink(f"{jobs}/{key}/exit.json")
        os.rmdir(f"{jobs}/{key}")
    except OSError:
        return False
    return True


def remove(jobs: Path, keys: Iterable[str]) -> None:
    """Delete folders; one that is gone is fine. Blocks: for a thread."""
    for key in keys:
        shutil.rmtree(jobs / key, ignore_errors=True)  # what stays for a full or broken disk goes at the next sweep
