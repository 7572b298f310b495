"""Finds the databases of a synchronized folder, and sets the grid's version of one aside. It also runs in a far end.

Unison merges file by file, so it would put one side's log beside the other side's main file; see `transfer/databases.py`.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shutil
import stat
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from xtreemos.remotefs import settling
from xtreemos.transfer import databases, guard
from xtreemos.transfer.copies import tree
from xtreemos.transfer.wire import Frame


def logs_in(root: str, ignored: str) -> set[str]:
    """Return the logs, even the ignored ones, outside the ignored folders."""
    entries = settling.walk(os.path.realpath(root), re.compile(ignored).fullmatch)
    return {path for path, status in entries if stat.S_ISREG(status.st_mode) and databases.main_of(path) != path}


def can_conflict(root: str, main: str, ignored: str) -> bool:
    """Tell whether Unison would merge a database member by member. A folder that only one side has is one item for Unison."""
    guard.steps(main, ())
    place = Path(os.path.realpath(root), main)
    is_reached = os.path.isdir(place.parent) and os.path.realpath(place.parent) == str(place.parent)
    return is_reached and not os.path.isdir(place) and not any(re.fullmatch(ignored, one) for one in tree.lineage(main))


def _logs(_data: bytes, root: str, ignored: str) -> Iterator[Frame]:
    return (Frame({"path": path}) for path in logs_in(root, ignored))


def _can_conflict(_data: bytes, root: str, mains: list[str], ignored: str) -> Frame:
    return Frame({}, bytes(can_conflict(root, main, ignored) for main in mains))


def _set_aside(_data: bytes, root: str, main: str, ignored: str) -> Frame:
    """Move a database to a conflict's name, with the descriptors of running jobs.

    Copies stay under the old names until Unison replaces them: after a kill, the next merge would take a gap for a deletion.
    """
    stem, extension = os.path.splitext(main)
    names = (f"{stem} (conflict{f' #{n}' * (n > 0)}_on_{time.strftime('%Y-%m-%d')}){extension}" for n in itertools.count())
    with contextlib.closing(guard.Folder(root, ())) as folder:
        new, found = next(name for name in names if databases.is_free(folder, name)), databases.present(folder, main)
        part = f"{guard.PART_PREFIX}{os.urandom(8).hex()}"
        try:
            for suffix in found:
                shutil.copy2(Path(root, main + suffix), Path(root, part))
                with Path(root, part).open("rb") as file:
                    os.fsync(file.fileno())
                try:
                    os.link(Path(root, main + suffix), Path(root, new + suffix))
                except PermissionError:  # the file is another user's
                    folder.rename(part, new + suffix)
                else:
                    folder.rename(part, main + suffix)
        finally:
            folder.remove(part)
        for suffix in found:
            if re.fullmatch(ignored, main + suffix):
                folder.remove(main + suffix)
    return Frame({"name": new + min(found) if found else ""})


OPERATIONS: Final = {"sync.logs": _logs, "sync.can_conflict": _can_conflict, "sync.set_aside": _set_aside}
MODULES: Final = (*settling.MODULES, __name__)
