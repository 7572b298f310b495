"""Tells a damaged SQLite file from one that is busy or on a full disk, and removes it. Keeps checksums of rows."""

from __future__ import annotations

import sqlite3
import zlib
from pathlib import Path
from typing import Final, NamedTuple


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


class Summed(NamedTuple):
    """A table whose rows have checksums, in the table NAME_sum. `key` and `values` are names of columns.

    Triggers in the file drop the checksum of a row that is written, and triggers of our connection then store the new one.
    So a row that an earlier release has written merely has none.
    """

    name: str
    key: tuple[str, ...]
    values: tuple[str, ...]

    def key_of(self, row: str) -> str:
        return " || ' ' || ".join(f"CAST({row}.{column} AS TEXT)" for column in self.key)

    def sum_of(self, row: str) -> str:
        """A time counts in whole milliseconds, because versions of SQLite print fractions differently."""
        milliseconds = "CASE WHEN typeof({0}) IN ('text', 'blob') THEN {0} ELSE CAST({0} * 1000 AS INTEGER) END"
        columns = (f"{row}.{one}" for one in (*self.key, *self.values))
        parts = (milliseconds.format(one) if one.endswith("_at") else one for one in columns)
        return "crc32(CAST(" + " || ',' || ".join(f"quote({part})" for part in parts) + " AS BLOB))"

    def schema(self) -> dict[str, str]:
        """Return the statements that create the table of checksums and the file's triggers, by their names."""
        name, sums = self.name, f"{self.name}_sum"
        found = {sums: f"CREATE TABLE {sums} (key TEXT PRIMARY KEY, crc32 INTEGER NOT NULL) WITHOUT ROWID"}
        for event, row in (("insert", "NEW"), ("update", "OLD"), ("delete", "OLD")):
            drop = f"DELETE FROM {sums} WHERE key = {self.key_of(row)}"  # noqa: S608  # our own text
            found[f"{sums}_{event}"] = f"CREATE TRIGGER {sums}_{event} BEFORE {event} ON {name} BEGIN {drop}; END"
        return found


def _stored_schema(db: sqlite3.Connection, table: Summed) -> dict[str, str]:
    return dict(db.execute("SELECT name, sql FROM sqlite_master WHERE name LIKE ?", (f"{table.name}_sum%",)))


def keep_sums(db: sqlite3.Connection, table: Summed) -> None:
    """Have this connection store the checksum of each row that it writes. Call it in a transaction. Raises sqlite3.Error."""
    name = table.name
    db.create_function("crc32", 1, zlib.crc32, deterministic=True)
    if not _stored_schema(db, table):
        for statement in table.schema().values():
            db.execute(statement)
    for event in ("insert", "update"):
        store = f"INSERT OR REPLACE INTO {name}_sum VALUES ({table.key_of('NEW')}, {table.sum_of('NEW')})"  # noqa: S608  # our own text
        db.execute(f"CREATE TEMP TRIGGER {name}_after_{event} AFTER {event} ON main.{name} BEGIN {store}; END")


def changed_rows(db: sqlite3.Connection, table: Summed) -> set[str]:
    """Return the keys of the rows that differ from their checksums, or are gone. Raises one of ERRORS."""
    if not (stored := _stored_schema(db, table)):
        return set()
    if stored != table.schema():
        raise DamagedError(f"the schema of the checksums of {table.name} has changed")
    db.create_function("crc32", 1, zlib.crc32, deterministic=True)
    actual = f"SELECT {table.key_of('one')}, {table.sum_of('one')} FROM {table.name} AS one"  # noqa: S608  # our own text
    return {key for key, _crc32 in db.execute(f"SELECT key, crc32 FROM {table.name}_sum EXCEPT {actual}")}  # noqa: S608


def remove(path: Path) -> None:
    """Delete a database that nobody has open, and the files that SQLite keeps beside it."""
    for ending in ("", "-wal", "-shm", "-journal"):
        path.with_name(path.name + ending).unlink(missing_ok=True)
