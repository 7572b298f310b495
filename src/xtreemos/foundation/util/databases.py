"""Tells a damaged SQLite file from one that is busy or on a full disk, and removes it."""

from __future__ import annotations

import sqlite3
from pathlib import Path
from typing import Final


class DamagedError(Exception):
    """A check has found a fault in a database."""


ERRORS: Final = (sqlite3.DatabaseError, ValueError, DamagedError)
"""What reading a damaged file can raise. SQLite has no checksums, so a value may fail only when it is decoded."""
_OF_DAMAGE: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
"""The last one is for a table or column whose name has changed."""


def is_damage(error: Exception) -> bool:
    """Tell whether one of ERRORS is caused by the file's contents."""
    if isinstance(error, sqlite3.Error):  # the module's own errors have no code; it raises one for text that is not UTF-8
        return getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT) & 0xFF in _OF_DAMAGE
    return True


def check_header(path: Path) -> None:
    """Raise DamagedError for damage that SQLite takes for a newer format. This process must not have the file open: it would lose its locks."""
    with path.open("rb") as file:
        header = file.read(64)
    write_version, high_bytes_of_user_version = header[18:19], header[60:63]
    if write_version > b"\2" or any(high_bytes_of_user_version):
        raise DamagedError("the header has an impossible version")


def check(db: sqlite3.Connection) -> None:
    """Run SQLite's own check. Raises one of ERRORS."""
    if (verdict := db.execute("PRAGMA integrity_check(1)").fetchone()[0]) != "ok":
        raise DamagedError(verdict)


def remove(path: Path) -> None:
    """Delete a database that nobody has open, and the files that SQLite keeps beside it."""
    for ending in ("", "-wal", "-shm", "-journal"):
        path.with_name(path.name + ending).unlink(missing_ok=True)
