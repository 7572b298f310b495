"""`.xos/old`, where a folder keeps the files that a fetch or a merge has replaced or removed. Standard library only."""

from __future__ import annotations

import os
import shutil
import stat
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from xtreemos.transfer import guard

OWN: Final = ".xos"
OLD: Final = f"{OWN}/old"
KEPT_DAYS: Final = 30
_CLOCK_SKEW_NS: Final = 86400 * 10**9


def new_name() -> str:
    """Return a name for the backups of one fetch or merge."""
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{int.from_bytes(os.urandom(3), 'big'):08}"


def prepare(folder: guard.Folder) -> None:
    """Create `.xos`, and hide it from Git."""
    if folder.stat(f"{OWN}/.gitignore") is None:
        folder.write(f"{OWN}/.gitignore", b"*\n")


def prune(folder: guard.Folder, is_protected: Callable[[str], object]) -> None:
    """Remove the expired backups, except those of the other users of a shared folder, and those that hold a protected name.

    The far end of a merge cannot remove such a name, but it can move the folder above the name into the backups.
    Backups that were written to also stay: a program that had a replaced file open has put its only results there.
    """
    if (status := folder.stat(OLD)) is not None and stat.S_ISDIR(status.st_mode):
        for entry in list(os.scandir(f"{folder.root}/{OLD}")):
            is_ours = entry.is_dir(follow_symlinks=False) and os.access(entry, os.W_OK)
            if is_ours and time.time() - entry.stat().st_mtime > KEPT_DAYS * 86400 and not _must_stay(Path(entry), is_protected):
                remove_tree(Path(entry))


def _must_stay(top: Path, is_protected: Callable[[str], object]) -> bool:
    errors: list[OSError] = []
    made_ns = top.stat().st_ctime_ns
    for above, folders, files in os.walk(top, onerror=errors.append):
        if any(map(is_protected, (*folders, *files))) or any(_is_newer(f"{above}/{name}", made_ns) for name in files):
            return True
    return bool(errors)


def _is_newer(path: str, than_ns: int) -> bool:
    try:
        status = os.lstat(path)
    except PermissionError:  # its folder cannot be entered, so the file may be newer
        return True
    return than_ns < status.st_mtime_ns <= status.st_ctime_ns + _CLOCK_SKEW_NS  # a write sets both; a later mtime was set by hand


def remove_tree(top: Path) -> None:
    """Remove a folder with all its entries, even if some subfolders are read-only."""
    for above, names, _files in os.walk(top):
        for place in (above, *(f"{above}/{name}" for name in names)):
            if not os.path.islink(place) and not os.access(place, os.R_OK | os.W_OK | os.X_OK):
                os.chmod(place, 0o700)
    shutil.rmtree(top)
