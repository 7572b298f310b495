"""Uids of grid users and gids of their VOs' groups on this node: one per (name, VO), durable, never given twice.

A number is a local matter: the grid's file system stores VO identity. It is never reused, because files, keyrings or processes of its
former owner may still be here. A user's own group has the user's number; groups of a VO have numbers out of the same range. Only members are entered, and only by whoever decides
membership: a *lookup* of a name must never make an account (else guessing names would). SQLite, one writer per node.

A lost, damaged or older table would give a number to a second owner. So each change is also written to a spare copy with a
checksum, and `repair` compares the two before the table is opened.
"""

from __future__ import annotations

import logging
import sqlite3
import zlib
from collections.abc import Container, Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import msgspec

from xtreemos import names
from xtreemos.errors import XosError
from xtreemos.foundation.util import databases, formats
from xtreemos.foundation.util.atomic_files import sync_path, write_atomically

log = logging.getLogger(__name__)

PASSWD = Path("/etc/passwd")
GROUP = Path("/etc/group")
DIRECTORY_BLOCK = 200_000
"""The size and alignment of the block of ids that SSSD and FreeIPA give a domain."""
FORMAT = 1
FORMAT_QUERY = "PRAGMA user_version"
"""Of a version that did not write its format: 0."""
SCHEMA = """
CREATE TABLE IF NOT EXISTS account (
    uid  INTEGER PRIMARY KEY,  -- also the gid; rows are never deleted, so max(uid) + 1 is always fresh
    user TEXT NOT NULL,        -- name in the VO
    vo   TEXT NOT NULL,        -- '': the VO was purged from this machine, and `user` is the uid
    UNIQUE (user, vo)
) STRICT;
CREATE TABLE IF NOT EXISTS team (
    gid  INTEGER PRIMARY KEY,  -- never a uid of the other table: users' own groups have those numbers
    name TEXT NOT NULL,        -- of a group of the VO
    vo   TEXT NOT NULL,
    UNIQUE (name, vo)
) STRICT;
"""
MAPPINGS = """
CREATE TABLE IF NOT EXISTS mapping (   -- made with the first offer; earlier releases ignore it
    user     TEXT NOT NULL,
    vo       TEXT NOT NULL,
    account  TEXT NOT NULL,            -- the name of a local account
    uid      INTEGER NOT NULL UNIQUE,  -- its uid at the time of the offer
    accepted INTEGER NOT NULL,         -- 1: the member has this uid in place of the one in `account`
    PRIMARY KEY (user, vo)
) STRICT
"""
_NEW_ACCOUNT = "INSERT INTO account (uid, user, vo) VALUES (?, ?, ?)"


class NameTaken(XosError):
    """A local account of this machine has that name or number, and the grid never shadows it; or a user has the name of a group."""

    fault = "environment"
    code = "name-taken"


class UidsUsedUp(XosError):
    """The whole range of uids is used up on this node."""

    fault = "environment"
    code = "uids-used-up"


@dataclass(frozen=True, slots=True)
class Account:
    """A grid user on this node."""

    user: str
    vo: str
    uid: int
    is_mapped: bool = field(default=False, compare=False)
    """The uid is that of a local account."""

    @property
    def unix_name(self) -> str:
        """The long one of the account's names (see `userdb_calls.py`): always theirs."""
        return names.unix_name(self.user, self.vo)


@dataclass(frozen=True, slots=True)
class Team:
    """A group of a VO on this node. `members`: users in it, sorted."""

    name: str
    vo: str
    gid: int
    members: tuple[str, ...]


class AccountMapping(NamedTuple):
    """A local account that the node's owner has offered to a member."""

    user: str
    vo: str
    account: str
    uid: int
    accepted: bool = False


class Accounts:
    """The node's table of numbers, in `path` (SQLite). Not for several threads."""

    def __init__(self, path: Path, *, passwd: Path = PASSWD, group: Path = GROUP, directory: Container[int] = ()) -> None:
        """`directory` has the numbers of the machine's directory service."""
        self._path = path
        self._directory = directory
        self._files = (passwd, group)
        self._db = sqlite3.connect(path, isolation_level=None)
        with ExitStack() as opened:
            opened.callback(self._db.close)
            written = self._db.execute(FORMAT_QUERY).fetchone()[0]
            formats.refuse_newer(path, written, FORMAT)
            self._db.execute("PRAGMA journal_mode=WAL")
            self._db.execute("PRAGMA synchronous=FULL")  # an answered uid owns files at once: it must survive a power cut
            if written != FORMAT:  # a full disk takes nothing, and the node has to start all the same
                self._db.executescript(f"{SCHEMA}PRAGMA user_version = {FORMAT};")
            has_mappings = self._db.execute("SELECT 1 FROM sqlite_master WHERE name = 'mapping'").fetchone()
            rows = self._db.execute("SELECT user, vo, account, uid, accepted FROM mapping") if has_mappings else ()
            self._mappings = {(user, vo): AccountMapping(user, vo, name, uid, bool(is_on)) for user, vo, name, uid, is_on in rows}
            opened.pop_all()
        self._uids: dict[tuple[str, str], int] = {}  # of those asked for: a number is given once and for ever

    def uid_for(self, user: str, vo: str) -> int:
        """Return the uid of a member, entering it the first time. The caller knows that it is a member.

        Raises:
            NameTaken: /etc/passwd or /etc/group has that name. UidsUsedUp: none is left. Nothing was entered.
        """
        names.check_user(user)
        names.check_vo(vo)
        found = self.find(user, vo)
        return self._enter(_NEW_ACCOUNT, user, vo) if found is None else found

    def gid_for(self, group: str, vo: str) -> int:
        """Return the gid of a group of a VO, entering it the first time. The caller knows that it has members.

        Raises:
            NameTaken: /etc/passwd or /etc/group has that name, or a user of the VO. UidsUsedUp: none is left. Nothing was entered.
        """
        names.check_user(group)
        names.check_vo(vo)
        if self.find(group, vo) is not None:  # the user's own group has that name
            raise NameTaken(f"group {group} has the name of a user of VO {vo}", "its administrator should choose another name")
        row = self._db.execute("SELECT gid FROM team WHERE name = ? AND vo = ?", (group, vo)).fetchone()
        return int(row[0]) if row else self._enter("INSERT INTO team (gid, name, vo) VALUES (?, ?, ?)", group, vo)

    def enter_all(self, users: Iterable[str], vo: str) -> None:
        """Give uids to many members in one transaction. Names that `uid_for` refuses with NameTaken are left out."""
        if new := [names.check_user(user) for user in users if self.find(user, names.check_vo(vo)) is None]:
            local_names, local_ids = local_accounts(*self._files)
            self._insert(_NEW_ACCOUNT, [user for user in new if names.unix_name(user, vo) not in local_names], vo, local_ids)

    def _enter(self, insert: str, name: str, vo: str) -> int:
        local_names, local_ids = local_accounts(*self._files)
        if names.unix_name(name, vo) in local_names:
            raise NameTaken(f"this machine has a local account {names.unix_name(name, vo)}", "its owner must rename it")
        return self._insert(insert, [name], vo, local_ids)[0]

    def _insert(self, insert: str, new: list[str], vo: str, local_ids: set[int]) -> list[int]:
        numbers, local_ids = [], local_ids | {one.uid for one in self.mappings()}
        self._db.execute("BEGIN IMMEDIATE")
        try:
            for name in new:
                numbers.append(self._next(local_ids))
                self._db.execute(insert, (numbers[-1], name, vo))
            self._db.execute("COMMIT")
        except BaseException:
            self._db.rollback()  # on a full disk SQLite has done so itself, and the statement would hide that error
            raise
        _write_spare(self._path, _rows_of(self._db))
        return numbers

    def _next(self, local_ids: set[int]) -> int:
        (last,) = self._db.execute(
            "SELECT max(number) FROM (SELECT max(uid) AS number FROM account UNION ALL SELECT max(gid) FROM team)"
        ).fetchone()
        number = names.FIRST_GRID_UID if last is None else last + 1
        while number <= names.LAST_GRID_UID:
            if number in local_ids:
                number += 1
            elif number in self._directory:  # its later accounts will get the rest of the block
                number += DIRECTORY_BLOCK - number % DIRECTORY_BLOCK
            else:
                return int(number)
        raise UidsUsedUp("no uid is left for grid users on this machine", "found the node anew on an empty machine")

    def has_given(self, number: int) -> bool:
        """Tell whether a member or a group of a VO has ever got this number."""
        query = "SELECT 1 FROM account WHERE uid = :number UNION ALL SELECT 1 FROM team WHERE gid = :number"
        return self._db.execute(query, {"number": number}).fetchone() is not None

    def find(self, user: str, vo: str) -> int | None:
        """Return the uid of a user who was entered before, else None."""
        mapping = self.mapping(user, vo)
        return mapping.uid if mapping is not None and mapping.accepted else self.grid_uid(user, vo)

    def grid_uid(self, user: str, vo: str) -> int | None:
        """As `find`, but never the uid of a local account. Whoever kills processes by their uid must use this."""
        if (user, vo) not in self._uids:
            row = self._db.execute("SELECT uid FROM account WHERE user = ? AND vo = ?", (user, vo)).fetchone()
            if row is None:
                return None
            self._uids[user, vo] = row[0]
        return self._uids[user, vo]

    def by_uid(self, uid: int) -> Account | None:
        """Return whose uid this is, None if nobody's."""
        row = self._db.execute("SELECT user, vo, uid FROM account WHERE uid = ?", (uid,)).fetchone()
        row = row or next(((one.user, one.vo, uid, True) for one in self.mappings() if one.accepted and one.uid == uid), None)
        return Account(*row) if row else None

    def mapping(self, user: str, vo: str) -> AccountMapping | None:
        """Return the local account that is offered to a member."""
        return self._mappings.get((user, vo))

    def mappings(self) -> list[AccountMapping]:
        """Return all offers, accepted or not."""
        return list(self._mappings.values())

    def set_mapping(self, mapping: AccountMapping) -> None:
        """Store an offer or a change of consent. The caller knows that no other member has that uid."""
        self._db.execute(MAPPINGS)
        self._db.execute("INSERT OR REPLACE INTO mapping VALUES (?, ?, ?, ?, ?)", mapping)
        self._mappings[mapping.user, mapping.vo] = mapping
        _write_spare(self._path, _rows_of(self._db))

    def remove_mapping(self, user: str, vo: str) -> None:
        """Remove an existing offer."""
        self._db.execute("DELETE FROM mapping WHERE user = ? AND vo = ?", (user, vo))
        del self._mappings[user, vo]
        _write_spare(self._path, _rows_of(self._db))

    def all(self) -> list[Account]:
        """Everybody ever entered, by grid uid. Local uids are never listed: a purge kills the processes of these numbers."""
        return [Account(*row) for row in self._db.execute("SELECT user, vo, uid FROM account ORDER BY uid")]

    def teams(self, vo: str) -> list[str]:
        """Names of all groups of a VO ever entered."""
        return [row[0] for row in self._db.execute("SELECT name FROM team WHERE vo = ?", (vo,))]

    def retire(self, vo: str) -> None:
        """Erase the names of a VO's users and groups. Their numbers stay taken, so a later VO of that name gets new ones."""
        self._db.execute("PRAGMA secure_delete = ON")
        for mapping in [one for one in self.mappings() if one.vo == vo]:
            self.remove_mapping(mapping.user, vo)
        self._db.execute("UPDATE team SET name = gid, vo = '' WHERE vo = ?", (vo,))
        self._db.execute("UPDATE account SET user = uid, vo = '' WHERE vo = ?", (vo,))
        self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        self._uids.clear()
        _write_spare(self._path, _rows_of(self._db))

    def close(self) -> None:
        """Close the file."""
        self._db.close()


class _Rows(msgspec.Struct, frozen=True):
    """The rows of the tables of these names."""

    account: list[tuple[int, str, str]]
    team: list[tuple[int, str, str]]
    mapping: list[tuple[str, str, str, int, int]]

    def has_numbers_of(self, spare: _Rows) -> bool:
        """Tell whether each number of the spare has the same owner here, or is retired. The table is written first."""
        for own, others in ((set(self.account), spare.account), (set(self.team), spare.team)):
            if not all(row in own or (row[0], str(row[0]), "") in own for row in others):
                return False
        return True


class _Spare(msgspec.Struct, frozen=True):
    rows: _Rows
    crc32: int


def _spare_of(path: Path) -> Path:
    return path.with_name(f"{path.name}.spare")


def _rows_of(db: sqlite3.Connection) -> _Rows:
    has_mappings = db.execute("SELECT 1 FROM sqlite_master WHERE name = 'mapping'").fetchone()
    return _Rows(
        db.execute("SELECT uid, user, vo FROM account").fetchall(),
        db.execute("SELECT gid, name, vo FROM team").fetchall(),
        db.execute("SELECT user, vo, account, uid, accepted FROM mapping").fetchall() if has_mappings else [],
    )


def _write_spare(path: Path, rows: _Rows) -> None:
    try:
        write_atomically(_spare_of(path), formats.to_json(_Spare(rows, zlib.crc32(msgspec.msgpack.encode(rows)))))
    except OSError as error:  # the table has the change, and the next `repair` copies it
        log.warning("the spare copy of %s is not up to date: %s", path, error)


def _read_spare(path: Path) -> _Rows | None:
    with suppress(FileNotFoundError, ValueError, formats.NewerFormat):
        spare = formats.from_json(_spare_of(path), _spare_of(path).read_bytes(), _Spare)
        return spare.rows if spare.crc32 == zlib.crc32(msgspec.msgpack.encode(spare.rows)) else None
    return None


def _read_table(path: Path) -> _Rows | None:
    """Return None if the file is missing, empty or damaged."""
    if not path.exists():
        return None
    try:
        databases.check_header(path)
        with closing(sqlite3.connect(path)) as db:
            databases.check(db)
            formats.refuse_newer(path, db.execute(FORMAT_QUERY).fetchone()[0], FORMAT)
            return _rows_of(db)
    except databases.ERRORS as error:
        if not databases.is_damage(error):
            raise
        return None


def repair(path: Path) -> str:
    """Rebuild a table that nobody has open from its spare copy if need be, and say so; "" if it was sound.

    Raises:
        OSError, sqlite3.Error: such as a full disk. NewerFormat.
    """
    spare, held = _read_spare(path), _read_table(path)
    if spare is not None and (held is None or not held.has_numbers_of(spare)):
        _rebuild(path, spare)
        return f"{path} was missing, damaged or out of date, and was rebuilt from its spare copy"
    said = ""
    if spare is not None and held is not None and set(held.mapping) - set(spare.mapping):  # an offer opens a local account
        held = msgspec.structs.replace(held, mapping=[row for row in held.mapping if row in spare.mapping])
        _rebuild(path, held)
        said = f"{path} had offers of local accounts that its spare copy lacks; they are withdrawn"
    if held is not None and held != spare:
        _write_spare(path, held)
    return said


def _rebuild(path: Path, rows: _Rows) -> None:
    """An interruption leaves a file that the next `repair` rebuilds again."""
    databases.remove(path)
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.executescript(f"BEGIN;{SCHEMA}{MAPPINGS};PRAGMA user_version = {FORMAT};")
        db.executemany("INSERT INTO account VALUES (?, ?, ?)", rows.account)
        db.executemany("INSERT INTO team VALUES (?, ?, ?)", rows.team)
        db.executemany("INSERT INTO mapping VALUES (?, ?, ?, ?, ?)", rows.mapping)
        db.execute("COMMIT")
    sync_path(path.parent)


def local_accounts(passwd: Path = PASSWD, group: Path = GROUP) -> tuple[set[str], set[int]]:
    """Return names and numbers of the machine's own users and groups."""
    found_names: set[str] = set()
    numbers: set[int] = set()
    for path in (passwd, group):
        if not path.exists():
            continue
        for line in path.read_text(errors="replace").splitlines():
            fields = line.split(":")
            found_names.add(fields[0])
            if len(fields) > 2 and fields[2].isdigit():
                numbers.add(int(fields[2]))
    return found_names, numbers


def write_snapshot(
    path: Path,
    accounts: Iterable[Account],
    teams: Iterable[Team] = (),
    *,
    shell: str = "/bin/bash",
    sandbox_shell: str = "/bin/bash",
) -> None:
    """Write what `userdb` answers from, replaced atomically; it notices by itself.

    Form: JSON `{"users": [{"user", "vo", "uid", "home", "sandbox_home", "shell", "sandbox_shell"}], "groups": [{"group", "vo", "gid",
    "members"}]}`. Only a mapped member has a "gid".
    """
    users = [
        {
            "user": account.user,
            "vo": account.vo,
            "uid": account.uid,
            **({"gid": names.NOGROUP} if account.is_mapped else {}),
            "home": f"/home/{account.unix_name}",  # never /home/NAME: that may be a local person's
            "sandbox_home": f"/home/{account.unix_name}",  # the same path inside and outside
            "shell": shell,  # what sshd starts outside of any sandbox
            "sandbox_shell": sandbox_shell,
        }
        for account in accounts
    ]
    groups = [{"group": team.name, "vo": team.vo, "gid": team.gid, "members": list(team.members)} for team in teams]
    write_atomically(path, msgspec.json.encode({"users": users, "groups": groups}), 0o644)  # public, as /etc/passwd is
