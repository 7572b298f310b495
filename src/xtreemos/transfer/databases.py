"""Files that are only valid together: a database and its logs. Standard library only.

SQLite applies `NAME-wal` or `NAME-journal` to any file that has the name `NAME`, and DuckDB does so with `NAME.wal`. A log beside
another version of its database destroys commits. So these files, the *members* of a database, conflict and move as one. Only names
identify them, because an encrypted or removed database has no header to read.

The main file leaves first and arrives last, so that a kill never leaves it without its logs.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterable, Mapping
from typing import Final

from xtreemos.transfer import guard
from xtreemos.transfer.errors import PathRefused

LOGS: Final = ("-journal", "-shm", "-wal", ".wal")
"""The suffixes of the logs and of their index. That of the main file is ""."""


def main_of(path: str) -> str:
    """Return the main file of a log, and any other path as it is."""
    main = next((path.removesuffix(suffix) for suffix in LOGS if path.endswith(suffix)), path)
    return path if main.endswith(LOGS) or os.path.basename(main) in ("", ".", "..") else main


def mains(paths: Iterable[str]) -> set[str]:
    """Return the main files of the logs among some paths."""
    return {main for path in paths if path.endswith(LOGS) and (main := main_of(path)) != path}


def members(main: str) -> dict[str, str]:
    """Return the possible paths of a database's members by suffix, in their order of arrival."""
    return {suffix: main + suffix for suffix in (*LOGS, "") if not (suffix and main.endswith(LOGS))}


def _stat(folder: guard.Folder, path: str) -> os.stat_result | None:
    try:
        return folder.stat(path)
    except (PathRefused, OSError) as error:
        if isinstance(error, OSError) and error.errno != errno.ENAMETOOLONG:
            raise
        return None  # no entry can have this path


def present(folder: guard.Folder, main: str) -> dict[str, os.stat_result]:
    """Return the members that are regular files, by suffix."""
    found = {suffix: _stat(folder, path) for suffix, path in members(main).items()}
    return {suffix: status for suffix, status in found.items() if status and stat.S_ISREG(status.st_mode)}


def is_free(folder: guard.Folder, main: str) -> bool:
    """Tell whether a file can take a name without meeting the logs of another."""
    return not any(_stat(folder, path) for path in members(main).values())


def signature(signatures: Mapping[str, str]) -> str:
    """Join the signatures of the members, by suffix. Without logs, the result is the signature of the main file."""
    return "".join(suffix + signatures[suffix] for suffix in sorted(signatures))
