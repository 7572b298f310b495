"""A node's usage in SQLite: the totals of each VO, user and day, and the meter's mark. xosd is the only writer."""

from __future__ import annotations

import contextlib
import logging
import secrets
import sqlite3
import time
from pathlib import Path
from typing import Final

import msgspec

from xtreemos.aem.usage.machine import Mark, Step
from xtreemos.aem.usage.model import KEPT_DAYS, REPORT_ROWS_MAX, Period, Report, Row, Size, Totals
from xtreemos.foundation.linux.cgroup_paths import Account
from xtreemos.foundation.util import databases, formats

log = logging.getLogger(__name__)

FILE: Final = "usage.sqlite"
FORMAT: Final = 1
FORMAT_QUERY: Final = "PRAGMA user_version"
SCHEMA: Final = f"""
BEGIN;
CREATE TABLE IF NOT EXISTS meter (
    one        INTEGER PRIMARY KEY CHECK (one = 1),
    store      TEXT NOT NULL,     -- random; a VO adds up the totals of different stores
    created_at REAL NOT NULL,     -- seconds since 1970
    serial     INTEGER NOT NULL,  -- of the latest change in `total`
    mark       BLOB               -- `machine.Mark` as MessagePack; NULL before the first reading
) STRICT;
CREATE TABLE IF NOT EXISTS total (
    day    INTEGER NOT NULL,      -- UTC, from 1970-01-01
    vo     TEXT NOT NULL,
    user   TEXT NOT NULL,
    totals BLOB NOT NULL,         -- `model.Totals` as MessagePack; each amount only grows
    serial INTEGER NOT NULL,      -- of this row's latest change; no two rows have the same
    PRIMARY KEY (day, vo, user)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS total_by_serial ON total (vo, serial);
PRAGMA user_version = {FORMAT};
COMMIT;
"""
_PRUNE: Final = "DELETE FROM total WHERE day < (SELECT DISTINCT day FROM total ORDER BY day DESC LIMIT 1 OFFSET ?)"
"""Counts days with use, so that a clock that is briefly years ahead deletes nothing."""


_SUMMED: Final = (
    databases.Summed("meter", ("one",), ("store", "created_at", "serial", "mark")),
    databases.Summed("total", ("day", "vo", "user"), ("totals", "serial")),
)


def repair(path: Path) -> str:
    """Examine a store that nobody has open, and return a line if it was damaged. Raises sqlite3.Error, OSError, NewerFormat."""
    if not path.exists():
        return ""
    with contextlib.closing(UsageStore(path)) as store:
        return f"{path} was damaged, and is begun anew; its VOs keep the usage that was reported" if store.was_damaged else ""


def _totals(blob: bytes) -> Totals:
    return msgspec.msgpack.decode(blob, type=Totals)


class UsageStore:
    """All methods block, and raise sqlite3.Error, or msgspec.DecodeError for a damaged value. Call them from one thread at a time."""

    def __init__(self, path: Path) -> None:
        """Open or create a store. A damaged file is renamed to NAME.damaged, and a new store takes its place."""
        self.was_damaged = False
        try:
            self._open(path)
        except databases.ERRORS as error:
            if not databases.is_damage(error):
                raise
            log.warning("%s is damaged (%s); usage is counted in a new file", path, error)
            self.was_damaged = True
            path.replace(path.with_name(f"{path.name}.damaged"))
            self._open(path)

    def _open(self, path: Path) -> None:
        path.touch(0o600)
        databases.check_header(path)
        with contextlib.ExitStack() as failed:
            self._db = failed.enter_context(contextlib.closing(sqlite3.connect(path, check_same_thread=False)))
            formats.refuse_newer(path, self._db.execute(FORMAT_QUERY).fetchone()[0], FORMAT)
            # A total that a VO has heard of must survive a power cut: the VO would ignore later use until the total is reached again.
            self._db.execute("PRAGMA synchronous = EXTRA")
            self._db.executescript(SCHEMA)
            databases.check(self._db)
            if any(databases.changed_rows(self._db, table) for table in _SUMMED):
                raise databases.DamagedError("a value has changed")
            with self._db as db:
                db.execute("BEGIN")
                for table in _SUMMED:
                    databases.keep_sums(db, table)
                    has_no_sum = f"{table.key_of(table.name)} NOT IN (SELECT key FROM {table.name}_sum)"  # noqa: S608  # our own text
                    db.execute(f"UPDATE {table.name} SET serial = serial WHERE {has_no_sum}")  # noqa: S608
                if not db.execute("SELECT 1 FROM meter").fetchone():
                    db.execute("INSERT INTO meter VALUES (1, ?, ?, 0, NULL)", (secrets.token_hex(8), time.time()))
            self._check()
            failed.pop_all()

    def _check(self) -> None:
        """Raise now for damage that would fail every later call. Rows of earlier releases have no checksums, so the values are decoded too."""
        self.mark()
        for (blob,) in self._db.execute("SELECT totals FROM total").fetchall():
            _totals(blob)

    def close(self) -> None:
        self._db.close()

    def mark(self) -> Mark | None:
        (blob,) = self._db.execute("SELECT mark FROM meter").fetchone()
        return None if blob is None else msgspec.msgpack.decode(blob, type=Mark)

    def commit(self, step: Step) -> None:
        """Store a step of the meter in one transaction, and drop the days that have become too old."""
        with self._db as db:
            (serial,) = db.execute("SELECT serial FROM meter").fetchone()
            has_new_row = False
            for (account, day), addition in step.additions.items():
                serial += 1
                key = (day, account.vo, account.user)
                held = db.execute("SELECT totals FROM total WHERE (day, vo, user) = (?, ?, ?)", key).fetchone()
                totals = addition + _totals(held[0]) if held else addition
                has_new_row |= not held
                db.execute("INSERT OR REPLACE INTO total VALUES (?, ?, ?, ?, ?)", (*key, msgspec.msgpack.encode(totals), serial))
            db.execute("UPDATE meter SET serial = ?, mark = ?", (serial, msgspec.msgpack.encode(step.mark)))
            if has_new_row:
                db.execute(_PRUNE, (KEPT_DAYS,))

    def forget_vo(self, vo: str) -> None:
        """Erase a VO's totals, and the counters of its users' control groups in the mark."""
        mark = self.mark()
        with self._db as db:
            db.execute("DELETE FROM total WHERE vo = ?", (vo,))
            if mark is not None:
                others = {name: cpu_s for name, cpu_s in mark.cpu_s.items() if f"@{vo}/" not in name}
                db.execute("UPDATE meter SET mark = ?", (msgspec.msgpack.encode(msgspec.structs.replace(mark, cpu_s=others)),))
        self._db.execute("VACUUM")

    def report(self, vo: str, after: int | None, size: Size) -> Report:
        """Return the next report for a VO that has the changes up to `after`.

        If that is not known (None), the report is empty and assumes that the VO has all. The VO's answer says what it really has.
        """
        store, created_at, serial = self._db.execute("SELECT store, created_at, serial FROM meter").fetchone()
        if after is None:
            after = serial
        elif after > serial:  # this disk was restored from a copy
            after = 0
        query = "SELECT day, user, totals, serial FROM total WHERE vo = ? AND serial > ? ORDER BY serial LIMIT ?"
        found = self._db.execute(query, (vo, after, REPORT_ROWS_MAX)).fetchall()
        is_last = len(found) < REPORT_ROWS_MAX
        rows = tuple(Row(day, user, _totals(blob)) for day, user, blob, _serial in found)
        return Report(store, created_at, size, after, serial if is_last else found[-1][3], rows, is_last)


def read_period(path: Path, period: Period) -> tuple[float, list[tuple[int, Account, Totals]]]:
    """Return when a store was created, and its rows of (day, account, totals) in a period. xosd may be running or not.

    Raises:
        sqlite3.Error, msgspec.DecodeError, NewerFormat: the file cannot be read.
    """
    with contextlib.closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", uri=True)) as db:  # it may need a rollback
        formats.refuse_newer(path, db.execute(FORMAT_QUERY).fetchone()[0], FORMAT)
        (created_at,) = db.execute("SELECT created_at FROM meter").fetchone()
        found = db.execute("SELECT day, vo, user, totals FROM total WHERE day BETWEEN ? AND ?", period).fetchall()
    return created_at, [(day, Account(vo, user), _totals(blob)) for day, vo, user, blob in found]
