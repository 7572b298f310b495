"""A real SQLite database in WAL mode, with one table of numbers."""

import contextlib
import sqlite3
from pathlib import Path


def commit(path: Path, number: int, *, is_killed: bool = False) -> None:
    """Add a row. `is_killed` leaves the files as they were before the connection was closed, so that only the log has the row."""
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.executescript("pragma synchronous=off; pragma journal_mode=wal; create table if not exists t(i)")
        connection.execute("insert into t values(?)", [number])
        files = [path.with_name(path.name + suffix) for suffix in ("", "-wal", "-shm") if is_killed]
        contents = {file: file.read_bytes() for file in files}
    for file, content in contents.items():
        file.write_bytes(content)


def rows(path: Path) -> list[int]:
    with contextlib.closing(sqlite3.connect(path)) as connection:
        return [number for (number,) in connection.execute("select i from t")]
