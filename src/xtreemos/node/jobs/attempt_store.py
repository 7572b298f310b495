"""A node's durable store of job attempts: the accepted ones, their results, and an outbox of unacknowledged results.

An accepted attempt must end exactly once in the VO's records, although xosd, jobd or the whole node may die at any moment. So
each (job, attempt) is accepted at most once. Refusals are stored too, so a duplicate or late start message gets the same answer.
Results stay in the outbox until the manager has them in its log. Every change is on disk before it is reported (WAL,
synchronous=FULL; concurrent changes share one fsync, see `GroupCommit`).

Foreground jobs (`xos run`) use the same table with origin `run`. They have no outbox, because their agent is connected to the
node, and their starts and ends do not wait for the disk. All VOs of the node share the table. Every look-up names its VO, so a
VO's manager and users never see rows of another one.

The store uses no network, clock or process; times are passed in. Calls block for one fsync: use `GroupCommit` on an event loop.
"""

from __future__ import annotations

import os
import sqlite3
import threading
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, Literal

import msgspec

from xtreemos.aem.detached.model import Answer, Cause, Ended, Said
from xtreemos.aem.interactive import Confinement
from xtreemos.aem.jobspec import Ancestor, JobSpec
from xtreemos.aem.manager.signed import peek_spec
from xtreemos.errors import XosError
from xtreemos.foundation.util import databases, formats
from xtreemos.names import LINK_MARK, without_tasks

SCHEMA_VERSION = 2
VERSION_QUERY = "SELECT value FROM meta WHERE key = 'version'"
KEEP_ENDED_S = 7 * 24 * 3600.0
KEEP_ENDED_MAX = 50_000
PRUNE_ROWS_MAX = 500
"""Of one transaction. Its pages then fit into the space that the write-ahead log has anyway."""
KEEP_REFUSED_S = 3600.0
"""Refusals need to be remembered only as long as an old start message may still be on its way (`LEASE_S` and some)."""

SCHEMA = """
CREATE TABLE meta (
    key   TEXT PRIMARY KEY,   -- 'version', 'store' (random name of this store, given once), 'fence.VO' (highest token of that VO's managers seen)
    value TEXT NOT NULL       -- as text; numbers in decimal
);
CREATE TABLE attempt (
    job         TEXT NOT NULL,              -- job id, j + 12 characters
    attempt     INTEGER NOT NULL,           -- number of the placement, from 1; jobd knows JOB.ATTEMPT
    origin      TEXT NOT NULL,              -- 'run': an agent holds the line; 'sub': a manager, told through the outbox
    vo          TEXT NOT NULL DEFAULT '',   -- the VO it runs in; '': of a version that did not note it, so nobody may ask for it
    user        TEXT NOT NULL,              -- who it runs for (name in the VO)
    name        TEXT NOT NULL,              -- command line for listings, bounded
    state       TEXT NOT NULL,              -- accepted: not given to jobd for certain | starting: may be or is running | ended | refused
    record      BLOB NOT NULL,              -- signed submission (sub) or MessagePack spec (run); emptied when ended
    leased      INTEGER NOT NULL,           -- 1: somebody may start the job again elsewhere, so it is frozen if the manager is not heard of
    life        TEXT NOT NULL DEFAULT '',   -- the life of jobd it was given to; another life does not know it any more
    fenced      INTEGER NOT NULL DEFAULT 0, -- 1: its lease ended and we kill it: whatever its exit says, its result is void. 2: its user has cancelled it here
    accepted_at REAL NOT NULL,              -- seconds since 1970, for people
    started_at  REAL,                       -- the same; NULL: not known to run; may be lost with a power cut
    ended_at    REAL,                       -- the same; NULL: not ended
    cause       TEXT,                       -- exited | killed | lost | refused (of Said, if state is refused); NULL: not ended
    reason      TEXT NOT NULL DEFAULT '',   -- one line for people, if there is more to say than the exit
    exit        BLOB,                       -- jobd's exit record as MessagePack, for cause exited
    outbox      INTEGER NOT NULL DEFAULT 0, -- 1: the manager has not confirmed that this end is in its log
    ancestors   TEXT,                       -- ids of the jobs that it descends from, with blanks between and a + behind a submitter; NULL: of a version that did not note them
    manager     TEXT NOT NULL DEFAULT '',   -- id of the site whose manager placed it (its fence is 'fence.VO@ID'); '': the core's
    proof       BLOB,                       -- the JobSpec.proof of a foreground job, kept after its end; NULL or empty: none
    confinement BLOB,                       -- its `interactive.Confinement` as MessagePack, kept after its end; NULL: not noted
    UNIQUE (job, attempt)                   -- what makes a start idempotent
);
CREATE INDEX attempt_live   ON attempt (state)  WHERE state IN ('accepted', 'starting');
CREATE INDEX attempt_outbox ON attempt (outbox) WHERE outbox = 1;
CREATE INDEX attempt_ended  ON attempt (ended_at) WHERE state IN ('ended', 'refused');
"""

Origin = Literal["run", "sub"]


class StoreBroken(XosError):
    """The node's job store cannot be used; see the disk. Running jobs continue, and new ones are refused."""

    fault = "environment"
    code = "job-store-broken"


class AttemptState(StrEnum):
    """See the column `state`."""

    ACCEPTED = "accepted"
    STARTING = "starting"
    ENDED = "ended"
    REFUSED = "refused"


@dataclass(frozen=True, slots=True)
class Offer:
    """An attempt that somebody wants started here; `refusal` = (full or refused, why) if the node does not take it."""

    job: str
    attempt: int
    vo: str
    user: str
    name: str
    record: bytes
    origin: Origin = "sub"
    leased: bool = False
    refusal: tuple[Said, str] | None = None
    ancestors: tuple[Ancestor, ...] = ()
    manager: str = ""
    proof: bytes = b""
    confinement: Confinement | None = None


@dataclass(frozen=True, slots=True)
class Attempt:
    """One row, see the columns."""

    job: str
    attempt: int
    origin: Origin
    vo: str
    user: str
    name: str
    state: AttemptState
    record: bytes
    leased: bool
    life: str
    fenced: bool
    accepted_at: float
    started_at: float | None
    ended_at: float | None
    cause: str | None
    reason: str
    exit: dict[str, Any] | None
    outbox: bool
    started_by: str = ""
    """The last of its ancestors, if it has any."""

    @property
    def key(self) -> tuple[str, int]:
        """(job, attempt)."""
        return self.job, self.attempt


_COLUMNS = "job, attempt, origin, vo, user, name, state, record, leased, life, fenced, accepted_at, started_at, ended_at, cause, reason, exit, outbox, ancestors"


def _attempt(row: Sequence[Any]) -> Attempt:
    (
        job, number, origin, vo, user, name, state, record, leased, life, fenced, accepted, started, ended, cause, reason, exit_, outbox,
        ancestors,
    ) = row  # fmt: skip
    decoded = None if exit_ is None else msgspec.msgpack.decode(exit_)
    return Attempt(
        job, number, origin, vo, user, name, AttemptState(state), record, bool(leased), life, bool(fenced),
        accepted, started, ended, cause, reason, decoded, bool(outbox), (ancestors or "").rpartition(" ")[2].removesuffix(LINK_MARK),
    )  # fmt: skip


_SUMMED_META = databases.Summed("meta", ("key",), ("value",))
_SUMMED_ATTEMPTS = databases.Summed("attempt", ("job", "attempt"), (*_COLUMNS.split(", ")[2:], "manager", "proof", "confinement"))


def _drop_changed(db: sqlite3.Connection) -> int:
    """Delete the changed rows, and return their number. Raises DamagedError if the node or a manager may still need one."""
    if databases.changed_rows(db, _SUMMED_META):
        raise databases.DamagedError("a value in the table meta has changed")
    changed = databases.changed_rows(db, _SUMMED_ATTEMPTS)
    settled = "DELETE FROM attempt WHERE job = ? AND attempt = ? AND state IN ('ended', 'refused') AND outbox = 0"
    with db:
        for key in changed:
            if not db.execute(settled, str(key).partition(" ")[::2]).rowcount:
                raise databases.DamagedError(f"the row of attempt {key} has changed")
    return len(changed)


def check(path: Path) -> int:
    """Delete the settled attempts whose rows have changed on the disk, and return their number.

    Raises one of `databases.ERRORS` for other damage, and NewerFormat.
    """
    databases.check_header(path)
    with closing(sqlite3.connect(path)) as db:
        databases.check(db)
        if not db.execute("SELECT 1 FROM sqlite_master").fetchone():
            return 0
        meta = dict(db.execute("SELECT key, value FROM meta").fetchall())
        if not {"version", "store"} <= meta.keys() or not all(str(meta[key]).isdigit() for key in meta.keys() - {"store"}):
            raise databases.DamagedError("the table meta is incomplete")
        formats.refuse_newer(path, int(meta["version"]), SCHEMA_VERSION)
        for (state,) in db.execute("SELECT DISTINCT state FROM attempt"):
            AttemptState(state)
        names = {name for (name,) in db.execute("SELECT name FROM pragma_table_info('attempt')")}
        if not all(map(str.islower, names)) or ("vo" in names) == (meta["version"] == "1"):
            raise databases.DamagedError("the columns are not those of the store's version")
        columns = _COLUMNS.replace(" vo,", " '',").replace("ancestors", "NULL")  # an older store lacks these
        for row in db.execute(f"SELECT {columns} FROM attempt WHERE state IN ('accepted', 'starting') OR outbox = 1"):  # noqa: S608
            _attempt(row)
        return _drop_changed(db)


def fence_name(vo: str, manager: str) -> str:
    """Return what `fence` and `raise_fence` take for a manager: each site counts its own tokens."""
    return f"{vo}@{manager}" if manager else vo


class NodeStore:
    """The table of attempts in one SQLite file. Safe to call from several threads; each call is one transaction."""

    def __init__(self, path: str | os.PathLike[str], vos: Sequence[str] = ()) -> None:
        """Open or create the store at `path` (":memory:" for tests); raises StoreBroken, NewerFormat.

        `vos`: the VOs of this node, for rows of a version that did not note them: if there is one VO, they are its.
        """
        self._lock = threading.RLock()
        self._depth = 0
        self._is_durable = True
        with ExitStack() as opened:
            try:
                self._db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
                opened.callback(self._db.close)
                self._db.execute("PRAGMA journal_mode=WAL")
                self._db.execute("PRAGMA synchronous=FULL")
                with self._writing():
                    self._create(path, vos)
                    databases.keep_sums(self._db, _SUMMED_META)
                    databases.keep_sums(self._db, _SUMMED_ATTEMPTS)
                    self._db.execute("UPDATE meta SET value = value WHERE key NOT IN (SELECT key FROM meta_sum)")
            except sqlite3.Error as error:
                raise StoreBroken(f"the job store {path} cannot be opened", "look at the disk, then restart the node") from error
            opened.pop_all()
        self.store_id = self._meta("store")
        self._fences = {
            str(key).partition(".")[2]: int(value)
            for key, value in self._db.execute("SELECT key, value FROM meta WHERE key LIKE 'fence.%'")
        }

    def _create(self, path: str | os.PathLike[str], vos: Sequence[str]) -> None:
        known = self._db.execute("SELECT count(*) FROM sqlite_master WHERE name = 'attempt'").fetchone()[0]
        if not known:
            for statement in SCHEMA.split(";\n")[:-1]:
                self._db.execute(statement)
            values = [("version", str(SCHEMA_VERSION)), ("store", os.urandom(8).hex())]
            self._db.executemany("INSERT INTO meta VALUES (?, ?)", values)
            return
        formats.refuse_newer(Path(path), int(self._meta("version")), SCHEMA_VERSION)
        if self._meta("version") == "1":
            self._note_vos(vos)
        if not self._db.execute("SELECT 1 FROM pragma_table_info('attempt') WHERE name = 'ancestors'").fetchone():
            self._db.execute("ALTER TABLE attempt ADD COLUMN ancestors TEXT")  # no new format: older versions name their columns
        if not self._db.execute("SELECT 1 FROM pragma_table_info('attempt') WHERE name = 'manager'").fetchone():
            self._db.execute("ALTER TABLE attempt ADD COLUMN manager TEXT NOT NULL DEFAULT ''")
        if not self._db.execute("SELECT 1 FROM pragma_table_info('attempt') WHERE name = 'proof'").fetchone():
            self._db.execute("ALTER TABLE attempt ADD COLUMN proof BLOB")
        if not self._db.execute("SELECT 1 FROM pragma_table_info('attempt') WHERE name = 'confinement'").fetchone():
            self._db.execute("ALTER TABLE attempt ADD COLUMN confinement BLOB")

    def _note_vos(self, vos: Sequence[str]) -> None:
        """Bring version 1, which did not know VOs, to 2.

        On a node of one VO everything is its. On others only what has not ended still says whose it is; nobody may ask for the
        rest, and no token of a manager is known: one of the last seconds' orders would have to be of a deposed manager to matter.
        """
        self._db.execute("ALTER TABLE attempt ADD COLUMN vo TEXT NOT NULL DEFAULT ''")
        if len(vos) == 1:
            self._db.execute("UPDATE attempt SET vo = ?", (vos[0],))
            self._db.execute("UPDATE meta SET key = ? WHERE key = 'fence'", (f"fence.{vos[0]}",))
        else:
            for rowid, origin, record in self._db.execute(
                "SELECT rowid, origin, record FROM attempt WHERE record != x''"
            ).fetchall():
                self._db.execute("UPDATE attempt SET vo = ? WHERE rowid = ?", (_vo_of(origin, record), rowid))
            self._db.execute("DELETE FROM meta WHERE key = 'fence'")
        self._db.execute("UPDATE meta SET value = '2' WHERE key = 'version'")

    def _meta(self, key: str) -> str:
        return str(self._db.execute("SELECT value FROM meta WHERE key = ?", (key,)).fetchone()[0])

    def close(self) -> None:
        """Close the file; nothing is pending, every call committed."""
        with self._lock:
            self._db.close()

    @contextmanager
    def batch(self, *, durable: bool = True) -> Iterator[None]:
        """Make all calls inside one transaction, one fsync; inside another batch, a savepoint that fails alone.

        A transaction that is not `durable` has no fsync: the next one that has it takes this along.
        """
        with self._lock:
            if self._depth == 0:
                self._set_durable(durable)
            begin, end, undo = ("BEGIN IMMEDIATE", "COMMIT", "ROLLBACK") if self._depth == 0 else (
                f"SAVEPOINT s{self._depth}", f"RELEASE s{self._depth}", f"ROLLBACK TO s{self._depth}")  # fmt: skip
            self._db.execute(begin)
            self._depth += 1
            try:
                yield
            except BaseException:
                self._depth -= 1
                if self._db.in_transaction:  # on a full disk SQLite has rolled back, and `undo` would hide that error
                    self._db.execute(undo)
                raise
            self._depth -= 1
            self._db.execute(end)

    def _set_durable(self, durable: bool) -> None:
        if durable != self._is_durable:
            self._db.execute("PRAGMA synchronous=FULL" if durable else "PRAGMA synchronous=NORMAL")
            self._is_durable = durable

    def _writing(self) -> AbstractContextManager[object]:
        """Join this thread's batch, or begin one. A savepoint would copy every page that is changed."""
        with self._lock:
            return self._lock if self._depth else self.batch()

    def fence(self, vo: str) -> int:
        """Return the highest token of a manager of `vo` ever obeyed, 0 at first; orders with a lower one are void."""
        return self._fences.get(vo, 0)

    def raise_fence(self, vo: str, fence: int) -> bool:
        """Return whether orders of `vo` under `fence` are to be obeyed, and remember it if it is news (durably)."""
        if fence < self.fence(vo):
            return False
        if fence > self.fence(vo):
            with self._writing():
                self._db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (f"fence.{vo}", str(fence)))
            self._fences[vo] = fence
        return True

    def managers(self, vo: str) -> set[str]:
        """Return the managers of a VO that this node has obeyed and not yet taken leave of."""
        with self._lock:
            return {name.partition("@")[2] for name in list(self._fences) if name.partition("@")[0] == vo}

    def forget_manager(self, vo: str, manager: str) -> None:
        """Drop the fence and the outbox of a manager that has nothing on this node any more."""
        with self._writing():
            self._db.execute("UPDATE attempt SET outbox = 0 WHERE outbox = 1 AND vo = ? AND manager = ?", (vo, manager))
            self._db.execute("DELETE FROM meta WHERE key = ?", (f"fence.{fence_name(vo, manager)}",))
        self._fences.pop(fence_name(vo, manager), None)

    def accept(self, offers: Sequence[Offer], now_at: float) -> list[Answer]:
        """Take attempts, or remember their refusal; answers in order of `offers`. Asked again, it answers the same."""
        with self._writing():
            return [self._accept(offer, now_at) for offer in offers]

    def _accept(self, offer: Offer, now_at: float) -> Answer:
        known = self._db.execute(
            "SELECT attempt, state, cause, reason, vo, user, origin, manager FROM attempt WHERE job = ? ORDER BY attempt DESC LIMIT 1",
            (offer.job,),
        ).fetchone()
        if known and _is_of_another(offer, *known[4:7]):
            return Answer(offer.job, offer.attempt, Said.REFUSED, "the job's name is taken on this node")
        if known and known[7] != offer.manager and known[0] >= offer.attempt:  # each manager counts from 1; its next try may fit
            return Answer(offer.job, offer.attempt, Said.FULL, "another manager has used the number of this attempt here")
        if known and known[0] > offer.attempt:
            return Answer(offer.job, offer.attempt, Said.REFUSED, "a later attempt of it is known here", known[0])
        if known and known[0] == offer.attempt:
            if known[1] == AttemptState.ENDED and offer.origin == "sub":  # a log that was restored from a backup has lost this end
                self._db.execute("UPDATE attempt SET outbox = 1 WHERE job = ? AND attempt = ?", (offer.job, offer.attempt))
            return _same_answer(offer, known[1], known[2], known[3])
        state = AttemptState.REFUSED if offer.refusal else AttemptState.ACCEPTED
        said, reason = offer.refusal or (Said.ACCEPTED, "")
        self._db.execute(
            "INSERT INTO attempt (job, attempt, origin, vo, user, name, state, record, leased, accepted_at, ended_at, cause, reason, ancestors, manager, proof, confinement)"
            " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (
                offer.job, offer.attempt, offer.origin, offer.vo, offer.user, offer.name, state, b"" if offer.refusal else offer.record,
                offer.leased, now_at, now_at if offer.refusal else None, said if offer.refusal else None, reason,
                " ".join(one.job + LINK_MARK * one.is_submitter for one in offer.ancestors), offer.manager, offer.proof,
                offer.confinement and msgspec.msgpack.encode(offer.confinement),
            ),
        )  # fmt: skip
        return Answer(offer.job, offer.attempt, said, reason)

    def hand_over(self, keys: Iterable[tuple[str, int]], life: str) -> list[tuple[str, int]]:
        """Note that accepted attempts are given to jobd in its life `life`, *before* they are; return those still wanted."""
        wanted = []
        with self._writing():
            for job, attempt in keys:
                done = self._db.execute(
                    "UPDATE attempt SET state = 'starting', life = ? WHERE job = ? AND attempt = ? AND state IN ('accepted', 'starting')",
                    (life, job, attempt),
                )
                if done.rowcount:
                    wanted.append((job, attempt))
        return wanted

    def replace_record(self, vo: str, job: str, attempt: int, record: bytes) -> None:
        """Store the amended submission of a detached attempt that has not ended."""
        with self._writing():
            self._db.execute(
                "UPDATE attempt SET record = ? WHERE vo = ? AND job = ? AND attempt = ? AND origin = 'sub' AND state = 'starting'",
                (record, vo, job, attempt),
            )

    def started(self, job: str, attempt: int, started_at: float) -> None:
        """Note when it started; only for listings, so losing it would not matter."""
        with self._writing():
            self._db.execute(
                "UPDATE attempt SET started_at = ? WHERE job = ? AND attempt = ? AND state = 'starting'", (started_at, job, attempt)
            )

    def ended(self, ends: Sequence[Ended], now_at: float) -> list[tuple[str, int]]:
        """Note how attempts ended, once each; return those for which this was news. The end of a fenced attempt is `lost`."""
        news = []
        with self._writing():
            for end in ends:
                # Setting the rowid reinserts the row. SQLite does not merge pages whose rows shrink, so each row would keep 4 KiB.
                done = self._db.execute(
                    "UPDATE attempt SET rowid = rowid, state = 'ended', record = x'', ended_at = ?, exit = ?, outbox = (origin = 'sub'),"
                    " cause = CASE fenced WHEN 2 THEN 'killed' WHEN 1 THEN 'lost' ELSE ? END,"
                    " reason = CASE WHEN fenced THEN reason ELSE ? END"
                    " WHERE job = ? AND attempt = ? AND state IN ('accepted', 'starting')",
                    (
                        now_at, None if end.exit is None else msgspec.msgpack.encode(end.exit),
                        end.cause, end.reason, end.job, end.attempt,
                    ),
                )  # fmt: skip
                if done.rowcount:
                    news.append((end.job, end.attempt))
        return news

    def withdraw(self, vo: str, user: str, job: str, attempt: int) -> None:
        """Take back the record of a user's foreground attempt that certainly does not run and never will."""
        with self._writing():
            self._db.execute(
                "DELETE FROM attempt WHERE vo = ? AND user = ? AND job = ? AND attempt = ? AND origin = 'run'",
                (vo, user, job, attempt),
            )

    def call_off(self, vo: str, job: str, attempt: int, now_at: float, manager: str = "") -> bool:
        """Make sure that a detached attempt never starts here; return True if it may be running, so that it must be signalled.

        One that is not known at all is recorded as killed: a start that comes later finds it ended. One that is not this VO's or
        not detached is left alone.
        """
        with self._writing():
            row = self._db.execute(
                "SELECT state, vo, origin, manager FROM attempt WHERE job = ? AND attempt = ?", (job, attempt)
            ).fetchone()
            if row is not None and row[1:] != (vo, "sub", manager):
                return False
            if row is None:
                self._db.execute(
                    "INSERT INTO attempt"
                    " (job, attempt, origin, vo, user, name, state, record, leased, accepted_at, ended_at, cause, reason, outbox, manager)"
                    " VALUES (?, ?, 'sub', ?, '', '', 'ended', x'', 0, ?, ?, 'killed', 'killed before it started', 1, ?)",
                    (job, attempt, vo, now_at, now_at, manager),
                )
            elif row[0] == AttemptState.ACCEPTED:
                self.ended([Ended(job, attempt, Cause.KILLED, "killed before it started")], now_at)
            elif row[0] == AttemptState.REFUSED:  # the manager never heard of the refusal, or it would not ask
                self._db.execute(
                    "UPDATE attempt SET state = 'ended', cause = 'killed', outbox = 1 WHERE job = ? AND attempt = ?", (job, attempt)
                )
            elif row[0] == AttemptState.ENDED:  # a manager whose log has lost this end would keep the booking for ever
                self._db.execute("UPDATE attempt SET outbox = 1 WHERE job = ? AND attempt = ?", (job, attempt))
            return row is not None and row[0] == AttemptState.STARTING

    def mark_fenced(
        self, keys: Iterable[tuple[str, int]], reason: str, now_at: float, by_user: bool = False
    ) -> list[tuple[str, int]]:
        """Void attempts whose lease ended, or that their user has cancelled; return those that may be running and must be killed now."""
        running = []
        with self._writing():
            for job, attempt in keys:
                self._db.execute(
                    "UPDATE attempt SET fenced = ?, reason = ?"
                    " WHERE job = ? AND attempt = ? AND state IN ('accepted', 'starting') AND fenced != 2",
                    (2 if by_user else 1, reason, job, attempt),
                )
                row = self._db.execute("SELECT state FROM attempt WHERE job = ? AND attempt = ?", (job, attempt)).fetchone()
                if row and row[0] == AttemptState.STARTING:
                    running.append((job, attempt))
                elif row and row[0] == AttemptState.ACCEPTED:
                    self.ended([Ended(job, attempt, Cause.LOST, reason)], now_at)
        return running

    def outbox(self, vo: str, limit: int, manager: str = "") -> list[Ended]:
        """Return up to `limit` ends that the VO's manager has not confirmed, oldest first."""
        with self._lock:
            rows = self._db.execute(
                "SELECT job, attempt, cause, reason, exit, fenced FROM attempt WHERE outbox = 1 AND vo = ? AND manager = ?"
                " ORDER BY ended_at, rowid LIMIT ?",
                (vo, manager, limit),
            ).fetchall()
        return [
            Ended(j, a, Cause(cause), why, None if e is None else msgspec.msgpack.decode(e), by_user=fenced == 2)
            for j, a, cause, why, e, fenced in rows
        ]

    def acknowledge(self, vo: str, keys: Iterable[tuple[str, int]]) -> None:
        """Take a VO's ends off its outbox: they are in its manager's log.

        May itself be lost with a crash: the manager is then told again and confirms again.
        """
        with self._writing():
            self._db.executemany(
                "UPDATE attempt SET outbox = 0 WHERE vo = ? AND job = ? AND attempt = ? AND state = 'ended'",
                [(vo, job, attempt) for job, attempt in keys],
            )

    def live(self, origin: Origin | None = None, vo: str | None = None, manager: str | None = None) -> list[Attempt]:
        """Return attempts that did not end (None: of every origin, VO or manager), in order of acceptance."""
        where = "state IN ('accepted', 'starting') AND (?1 IS NULL OR origin = ?1) AND (?2 IS NULL OR vo = ?2)"
        return self._select(f"{where} AND (?3 IS NULL OR manager = ?3) ORDER BY rowid", (origin, vo, manager))

    def get(self, vo: str, job: str, user: str | None = None) -> list[Attempt]:
        """Return all attempts of a VO's job that this node knows (with `user`: that are this user's), by number."""
        return self._select("job = ?1 AND vo = ?2 AND (?3 IS NULL OR user = ?3) ORDER BY attempt", (job, vo, user))

    def proof(self, vo: str, user: str, job: str, attempt: int) -> bytes:
        """Return the proof that came with an attempt; empty if there is none."""
        with self._lock:
            asked = "SELECT proof FROM attempt WHERE job = ? AND attempt = ? AND vo = ? AND user = ?"
            return next((proof or b"" for (proof,) in self._db.execute(asked, (job, attempt, vo, user))), b"")

    def confinement(self, vo: str, user: str, job: str) -> Confinement | None:
        """Return the confinement of the last attempt of a user's job that was taken here; None if there is none, or it was not noted."""
        with self._lock:
            asked = (
                "SELECT confinement FROM attempt WHERE job = ? AND vo = ? AND user = ? AND state != 'refused' ORDER BY attempt DESC"
            )
            found = self._db.execute(asked, (job, vo, user)).fetchone()
        return msgspec.msgpack.decode(found[0], type=Confinement) if found and found[0] else None

    def ancestors(self, vo: str, job: str) -> list[list[Ancestor]]:
        """Return a job's ancestors, without their attempts, for each of its attempts that was taken here, as far as they were noted."""
        with self._lock:
            asked = "SELECT ancestors FROM attempt WHERE job = ? AND vo = ? AND state != 'refused' AND ancestors IS NOT NULL"
            lines = [text.split() for (text,) in self._db.execute(asked, (job, vo))]
        return [[Ancestor(one.removesuffix(LINK_MARK), 0, is_submitter=one.endswith(LINK_MARK)) for one in line] for line in lines]

    def history(
        self,
        vo: str,
        user: str | None,
        since_at: float,
        limit: int,
        known: Collection[str] = (),
        tasks: Mapping[str, bytes] | None = None,
    ) -> tuple[list[Attempt], bool]:
        """Return the latest attempts of a VO (with `user`: that are this user's) that ended since then, newest first.

        Not those that certainly never ran here: their job was started elsewhere, or its caller was told.
        Those of `known` jobs and `tasks` (see `without_tasks`) count against `limit` but are left out, unread.
        The second result tells whether `limit` was reached.
        """
        where = (  # the first term is that of the index, word for word: else SQLite reads the whole table
            "state IN ('ended', 'refused') AND state = 'ended' AND ended_at >= ?3 AND vo = ?1 AND (?2 IS NULL OR user = ?2)"
            " AND cause != 'refused' ORDER BY ended_at DESC LIMIT ?4"
        )
        query = f"SELECT group_concat(job), group_concat(rowid) FROM (SELECT job, rowid FROM attempt WHERE {where})"  # noqa: S608  # our own text
        with self._lock:  # two texts cost much less than thousands of rows
            jobs, rowids = (
                text.split(",") if text else [] for text in self._db.execute(query, (vo, user, since_at, limit)).fetchone()
            )
            wanted = set(without_tasks(set(jobs).difference(known), tasks or {}))
            chosen = ",".join([rowid for job, rowid in zip(jobs, rowids, strict=True) if job in wanted])
            return self._select(f"rowid IN ({chosen}) ORDER BY ended_at DESC, rowid DESC", ()), len(jobs) == limit

    def last_ends(self, vo: str) -> dict[str, float]:
        """Return when the last attempt of each user of a VO has ended."""
        query = "SELECT user, MAX(ended_at) FROM attempt WHERE vo = ? AND state = 'ended' AND ended_at IS NOT NULL GROUP BY user"
        with self._lock:
            return dict(self._db.execute(query, (vo,)))

    def _select(self, where: str, values: tuple[Any, ...]) -> list[Attempt]:
        with self._lock:
            return [_attempt(row) for row in self._db.execute(f"SELECT {_COLUMNS} FROM attempt WHERE {where}", values)]  # noqa: S608  # our own text

    def owners(self) -> dict[str, tuple[str, str]]:
        """Return the VO and the user of each JOB.ATTEMPT."""
        with self._lock:
            rows = self._db.execute("SELECT job, attempt, vo, user FROM attempt")
            return {f"{job}.{attempt}": (vo, user) for job, attempt, vo, user in rows}

    def keys_of(self, vo: str) -> list[tuple[str, int]]:
        """Return (job, attempt) of all rows of a VO."""
        with self._lock:
            return list(self._db.execute("SELECT job, attempt FROM attempt WHERE vo = ?", (vo,)))

    def settled_of(self, vo: str, users: Collection[str]) -> list[tuple[str, tuple[str, int], bool]]:
        """Return (user, (job, attempt), whether it has ended and its manager knows that) of all rows of these users."""
        query = "SELECT user, job, attempt, state IN ('ended', 'refused') AND NOT outbox FROM attempt WHERE vo = ?"
        with self._lock:
            return [
                (user, (job, attempt), bool(done)) for user, job, attempt, done in self._db.execute(query, (vo,)) if user in users
            ]

    def forget(self, keys: Iterable[tuple[str, int]]) -> None:
        """Delete attempts, and overwrite their bytes in the file."""
        with self._writing():
            [before] = self._db.execute("PRAGMA secure_delete").fetchone()
            self._db.execute("PRAGMA secure_delete = ON")
            self._db.executemany("DELETE FROM attempt WHERE job = ? AND attempt = ?", keys)
            self._db.execute(f"PRAGMA secure_delete = {'FAST' if before > 1 else before}")

    def empty_log(self) -> None:
        """Empty the write-ahead log, which holds earlier versions of rows."""
        with self._lock:
            self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def forget_vo(self, vo: str) -> None:
        """Erase a VO's attempts and the token of its manager: a later VO of that name counts its tokens from the beginning."""
        with self._lock:
            with self._writing():
                self._db.execute("DELETE FROM attempt WHERE vo = ?", (vo,))
                for manager in self.managers(vo):
                    self.forget_manager(vo, manager)
            self._db.execute("VACUUM")  # free pages still hold command lines
            self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def prune(self, now_at: float, *, keep_s: float = KEEP_ENDED_S, keep_max: int = KEEP_ENDED_MAX) -> int:
        """Drop up to PRUNE_ROWS_MAX old ended attempts (never one in the outbox) and old refusals; return how many."""
        rows = "SELECT rowid FROM attempt WHERE state IN ('ended', 'refused') AND state = ? AND outbox = 0"  # see `history`
        old, beyond = f"{rows} AND ended_at < ?2 LIMIT ?3", f"{rows} ORDER BY ended_at DESC LIMIT ?3 OFFSET ?2"
        rules = (old, "refused", now_at - KEEP_REFUSED_S), (old, "ended", now_at - keep_s), (beyond, "ended", keep_max)
        dropped = 0
        with self._writing():
            for query, state, bound in rules:
                found = self._db.execute(query, (state, bound, PRUNE_ROWS_MAX - dropped)).fetchall()
                self._db.executemany("DELETE FROM attempt WHERE rowid = ?", found)
                dropped += len(found)
        return dropped


def _vo_of(origin: Origin, record: bytes) -> str:
    """Read whose attempt that did not end it is; "" if its record cannot be read."""
    try:
        return peek_spec(record).vo if origin == "sub" else msgspec.msgpack.decode(record, type=JobSpec).vo
    except (XosError, msgspec.MsgspecError):
        return ""


def _is_of_another(offer: Offer, vo: str, user: str, origin: str) -> bool:
    """Tell whether a known attempt of the same name is not the offered one's owner's.

    A manager's orders are of the job's user as the log has it: an offer that could not be verified (again) names none.
    """
    return vo not in (offer.vo, "") or origin != offer.origin or (origin == "run" and user != offer.user)


def _same_answer(offer: Offer, state: str, cause: str | None, reason: str) -> Answer:
    if state == AttemptState.REFUSED:
        return Answer(offer.job, offer.attempt, Said(cause or Said.REFUSED), reason)
    return Answer(offer.job, offer.attempt, Said.ENDED if state == AttemptState.ENDED else Said.ACCEPTED)


@dataclass(frozen=True, slots=True)
class Recovery:
    """What a restarted daemon does with attempts that did not end: `launch` them (again), keep (`alive`), report as `lost`."""

    launch: tuple[Attempt, ...]
    alive: tuple[Attempt, ...]
    lost: tuple[Attempt, ...]


def plan_recovery(live: Iterable[Attempt], known_to_jobd: Iterable[tuple[str, int]], life: str) -> Recovery:
    """Compare the store with jobd, whose life is `life` and which knows `known_to_jobd` (running or exited, not forgotten).

    `accepted` was never given to any jobd. `starting`, unknown to the same jobd: the daemon died between its note and the
    call, and the caller is gone, so it certainly did not start. Unknown to another life of jobd: nobody can say.
    """
    known = set(known_to_jobd)
    launch: list[Attempt] = []
    alive: list[Attempt] = []
    lost: list[Attempt] = []
    for attempt in live:
        if attempt.key in known:
            alive.append(attempt)
        elif attempt.state == AttemptState.ACCEPTED or attempt.life == life:
            (launch if attempt.origin == "sub" else lost).append(attempt)
        else:
            lost.append(attempt)
    return Recovery(tuple(launch), tuple(alive), tuple(lost))
