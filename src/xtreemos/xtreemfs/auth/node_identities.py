"""The user identities that a grid node's mount process knows: local ids of the VO's members and groups, and their tickets.

The ids come from the snapshot that xosd writes for `userdb` (RUN/userdb.json), so names and numbers are those that programs see.
Tickets are kept in memory and in a root-only folder of the run directory, so a restarted mount process continues to serve every
active user. An expired ticket is kept until others need its place: the clock may have been ahead for a moment, and nobody delivers
a detached job's ticket again.

Members of other VOs that this machine serves are guests (`bob@other`) in the volumes that are shared with them. A guest's login
ticket is read from the folder of the mount process of the guest's own VO, which removes the ticket when it is revoked.
"""

from __future__ import annotations

import json
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Literal

from xtreemos.errors import XosError
from xtreemos.fabric.caller import Caller
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.names import check_user, check_vo
from xtreemos.vo.model import AWAY_S_MAX, SKEW_S
from xtreemos.vo.pki.revocation import RevocationSet
from xtreemos.xtreemfs.auth.ticket import Ticket, is_confined, is_for_children, peek_ticket, session_behind
from xtreemos.xtreemfs.model import NOBODY

log = logging.getLogger(__name__)

AWAITED = "awaited"  # the folder of `node.files.awaited`, beside that of the tickets
USER_TICKETS_MAX = 64  # of one user at a time: those of log-ins, and of detached jobs


class NodeIdentities:
    """The `Identities` of a grid node (see `client.actors`). `clock` gives seconds since 1970."""

    plain = False

    def __init__(self, snapshot: Path, folder: Path, *, vo: str, clock: Callable[[], float] = time.time) -> None:
        self._snapshot = snapshot
        self._folder = folder
        self._vo = vo
        self._clock = clock
        self._seen_ns = 0
        self.mapped: set[int] = set()
        """The local accounts as which members run."""
        self._remapped: set[int] = set()
        self.changes = 0
        """How many snapshots were read: numbers may differ from one to the next."""
        self._numbers: dict[tuple[Literal["u", "g"], str], int] = {}
        self._former: dict[tuple[Literal["u", "g"], str], int] = {}
        """Numbers from earlier snapshots; a node never gives one to anybody else."""
        self._vos: dict[int, str] = {}
        """Uid -> the VO of a guest, also of one who was removed from it: programs that they left behind are no strangers."""
        self._names: dict[tuple[Literal["u", "g"], int], str] = {}
        self._tickets: dict[str, list[tuple[Ticket, bytes]]] = {}
        self._guests: dict[str, tuple[int, list[tuple[Ticket, bytes]]]] = {}
        """Guest -> when the file of their tickets was changed, and what is in it."""
        self._appended: dict[str, int] = {}
        """User -> tickets added to their file since this process wrote it whole; only to such a file may be added."""
        self._outdated: dict[str, bool] = {}
        """Users of whose tickets the file has some that were withdrawn; whether the log says so."""
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._load()

    def delegate(self, record: bytes) -> str:
        """Take a ticket that xosd has got from its user; return whose it is. The MRC judges it. TicketRefused if it is none."""
        ticket = peek_ticket(record)
        check_user(ticket.user)
        self._add(ticket, record)
        appended = self._appended.pop(ticket.user, USER_TICKETS_MAX)  # a failed append may leave half a record
        if ticket.job and appended < USER_TICKETS_MAX:  # each job brings one: not all others are written again for it
            with (self._folder / ticket.user).open("ab") as file:
                file.write(_framed(record))
            self._appended[ticket.user] = appended + 1
        else:
            self._write(ticket.user)
        return ticket.user

    def _add(self, ticket: Ticket, record: bytes) -> None:
        """Keep a ticket, the best last. It replaces those of its origin that end no later: all jobs below one log-in share a session."""
        now, whose = self._clock(), _origin(ticket, record)
        known = self._tickets.get(ticket.user, [])
        rows = [row for row in known if row[0].expires_at > ticket.expires_at or _origin(*row) != whose]
        rows = sorted([*rows, (ticket, record)], key=lambda row: _rank(row[0], now))
        if len(rows) > USER_TICKETS_MAX:
            del rows[_least_needed(rows, now)]
        self._tickets[ticket.user] = rows

    def _load(self) -> None:
        for path in self._folder.iterdir():
            self._tickets.setdefault(path.name, [])
            for ticket, record in read_tickets(path):
                self._add(ticket, record)

    def withdraw(self, revoked: RevocationSet) -> list[str]:
        """Drop tickets whose session or user was revoked; return the users who have no good one left and await none, sorted."""
        now = self._clock()
        for user, rows in list(self._tickets.items()):
            good = [row for row in rows if row[0].expires_at + AWAY_S_MAX <= now or not _is_revoked(*row, revoked)]
            if len(good) == len(rows):
                continue
            log.info("%d tickets of %s are withdrawn, %d are left", len(rows) - len(good), user, len(good))
            self._tickets[user] = good
            self._outdated.setdefault(user, False)
        self._write_outdated()
        without = (user for user, rows in self._tickets.items() if all(row[0].expires_at <= now for row in rows))
        return sorted(user for user in without if not self._awaits(user))

    def awaits_ticket(self, uid: int) -> bool:
        """See `Identities`."""
        return self._awaits(self.name_of("u", uid) or "")

    def _awaits(self, user: str) -> bool:
        ends = [ticket.expires_at for ticket, _record in self._tickets.get(user, []) if not (ticket.job or ticket.admin)]
        # The server's clock may be ahead. The grid's time is only extrapolated during an outage, so the machine's counts too.
        has_lapsed = bool(ends) and any(-SKEW_S < now - max(ends) < AWAY_S_MAX for now in (self._clock(), time.time()))
        return has_lapsed and (self._folder.with_name(AWAITED) / user).exists()

    def is_last(self, user: str, sid: str) -> bool:
        """Whether a session of a user is all that lets this node act for them; `sid` "" stands for all that does."""
        now = self._clock()
        return not sid or all(row[0].expires_at <= now or _origin(*row)[:2] == ("", sid) for row in self._tickets.get(user, []))

    def drop(self, user: str, sid: str) -> None:
        """Forget the ticket of a session that ends; `sid` "": all tickets of the user."""
        rows = self._tickets.get(user, [])
        self._tickets[user] = [row for row in rows if sid and _origin(*row)[:2] != ("", sid)]
        self._outdated.setdefault(user, False)
        self._write_outdated()

    def _write_outdated(self) -> None:
        """Write the files of whose tickets were withdrawn. One that cannot be written holds up nothing, and is tried again the next time."""
        for user, was_told in list(self._outdated.items()):
            try:
                self._write(user)
            except OSError as error:
                self._outdated[user] = True
                if not was_told:
                    log.warning("withdrawn tickets of %s are still on the disk: %s", user, error)

    def _write(self, user: str) -> None:
        write_atomically(self._folder / user, b"".join(_framed(record) for _ticket, record in self._tickets[user]))
        self._appended[user] = 0
        self._outdated.pop(user, None)

    async def tickets(self, uid: int) -> Sequence[bytes]:
        """Return the tickets of whoever works here as `uid`: see `_rank`, the best first."""
        user = self.name_of("u", uid) or ""
        now = self._clock()
        held = self._tickets.get(user, []) if "@" not in user else self._of_guest(user)
        return [record for ticket, record in reversed(held) if ticket.expires_at > now]

    def at_work(self) -> Iterable[int]:
        """See `client.actors.Identities`."""
        return [uid for user in self._tickets if (uid := self.local_id("u", user)) != NOBODY]

    def guest_of(self, uid: int) -> str:
        """Return which other VO a local uid is a member of; "" for anybody else."""
        if not uid:
            return ""
        found = self._vos.get(uid)
        return found if found is not None else (self.name_of("u", uid) or "").partition("@")[2]

    def guest_tickets(self, uid: int) -> list[Ticket]:
        """Return the tickets of a guest's log-ins that have not ended."""
        now = self._clock()
        name = self.name_of("u", uid)
        return [ticket for ticket, _record in self._of_guest(name) if ticket.expires_at > now] if name is not None else []

    def _of_guest(self, name: str) -> list[tuple[Ticket, bytes]]:
        """Return what the mount process of a guest's own VO holds of them for log-ins: a detached job's ticket is good there only."""
        user, _at, vo = name.partition("@")
        path = self._folder.parent.parent / check_vo(vo) / self._folder.name / check_user(user)
        try:
            changed_ns = path.stat().st_mtime_ns
            seen, rows = self._guests.get(name, (0, []))
            if seen != changed_ns:
                rows = [row for row in read_tickets(path) if not row[0].job and row[0].volumes is None]
                self._guests[name] = (changed_ns, rows)
        except FileNotFoundError:
            return []
        return rows

    def local_id(self, kind: Literal["u", "g"], name: str) -> int:
        """Return the uid of a member or the gid of a group on this node, NOBODY if there is none."""
        if (kind, name) not in self._numbers:
            self.look()
        return self._numbers.get((kind, name), NOBODY)

    def last_id(self, kind: Literal["u", "g"], name: str) -> int:
        """As `local_id`, also of a user who has no account here any more: programs that they left behind still carry the number."""
        found = self.local_id(kind, name)
        return self._former.get((kind, name), NOBODY) if found == NOBODY else found

    def name_of(self, kind: Literal["u", "g"], number: int) -> str | None:
        """Return which member's uid or group's gid a number is in this VO, None if nobody's."""
        if (kind, number) not in self._names:
            self.look()
        return self._names.get((kind, number))

    def take_remapped(self) -> set[int]:
        """Return the local accounts whose mapping has begun or ended since the last call."""
        taken, self._remapped = self._remapped, set()
        return taken

    def look(self) -> None:
        """Read the snapshot again if it is a new one."""
        try:
            changed_ns = self._snapshot.stat().st_mtime_ns
        except FileNotFoundError:
            return
        if changed_ns == self._seen_ns:
            return
        found = json.loads(self._snapshot.read_text())
        rows: list[tuple[Literal["u", "g"], str, int]] = [
            ("u", row["user"] if row["vo"] == self._vo else f"{row['user']}@{row['vo']}", row["uid"]) for row in found["users"]
        ]
        rows += [("g", row["group"], row["gid"]) for row in found.get("groups", []) if row["vo"] == self._vo]
        mapped = {row["uid"] for row in found["users"] if "gid" in row}
        self._remapped |= mapped ^ self.mapped
        self._former |= self._numbers
        self.mapped = mapped
        self._numbers = {(kind, name): number for kind, name, number in rows}
        self._names = {(kind, number): name for kind, name, number in rows}
        self._vos |= {number: name.partition("@")[2] for kind, name, number in rows if kind == "u"}
        self._seen_ns = changed_ns
        self.changes += 1


class OwnerRoot:
    """The `Identities` of a mount that acts as root of a volume by its owner's ticket: ids are plain numbers, but for members' accounts and groups."""

    plain = True

    def __init__(self, people: NodeIdentities, owner: str) -> None:
        self._people = people
        self._owner = owner

    def delegate(self, record: bytes) -> str:
        """Take a ticket of the owner; those of others are of no use here and are not kept. Returns whose it is."""
        user = peek_ticket(record).user
        return self._people.delegate(record) if user == self._owner else user

    def withdraw(self, revoked: RevocationSet) -> list[str]:
        """Drop tickets that were revoked; return the owner if there is none left that is good now."""
        return [user for user in self._people.withdraw(revoked) if user == self._owner]

    def is_last(self, user: str, sid: str) -> bool:
        """See `NodeIdentities`."""
        return user == self._owner and self._people.is_last(user, sid)

    def drop(self, user: str, sid: str) -> None:
        """See `NodeIdentities`."""
        if user == self._owner:
            self._people.drop(user, sid)

    def last_id(self, kind: Literal["u", "g"], name: str) -> int:
        """See `NodeIdentities`."""
        return self._people.last_id(kind, name)

    async def tickets(self, uid: int) -> Sequence[bytes]:  # noqa: ARG002  # whoever works here does so by the owner's leave
        """Return the owner's tickets; none if there is none (any more)."""
        return await self._people.tickets(self._people.local_id("u", self._owner))

    def awaits_ticket(self, uid: int) -> bool:  # noqa: ARG002  # the interface
        """No job uses such a mount."""
        return False

    def at_work(self) -> Iterable[int]:
        """Nobody acts but the volume's root."""
        return ()

    def local_id(self, kind: Literal["u", "g"], name: str) -> int:
        """See `NodeIdentities`."""
        return self._people.local_id(kind, name)

    def name_of(self, kind: Literal["u", "g"], number: int) -> str | None:
        """See `NodeIdentities`."""
        return self._people.name_of(kind, number)


def _framed(record: bytes) -> bytes:
    return len(record).to_bytes(4, "big") + record


def read_tickets(path: Path) -> list[tuple[Ticket, bytes]]:
    """Read a user's file of tickets; what is none is left out and logged."""
    data, rows = path.read_bytes(), []
    while data:
        size = int.from_bytes(data[:4], "big")
        record, data = data[4 : 4 + size], data[4 + size :]
        try:
            ticket = peek_ticket(record)
            _origin(ticket, record)
            rows.append((ticket, record))
        except XosError as error:
            log.warning("the ticket in %s is dropped: %s", path, error)
    return rows


def _rank(ticket: Ticket, now: float) -> tuple[bool, bool, bool, bool, int]:
    """Order tickets, the best last: those of jobs, of log-ins for some volumes, for all volumes, of administrators; each by its end."""
    return ticket.expires_at > now, ticket.admin, not ticket.job, ticket.volumes is None, ticket.expires_at


def _least_needed(rows: list[tuple[Ticket, bytes]], now: float) -> int:
    """Return the place of the ranked ticket that gives way: one that is over, else the worst of the most numerous sort.

    The sorts are those of sessions, of each site's detached jobs and of foreground children. None can stand in for another.
    """
    if rows[0][0].expires_at <= now:
        return 0
    sorts = [
        (bool(ticket.job), is_for_children(ticket, record), ticket.origin and (ticket.origin, ticket.purpose, is_confined(record)))
        for ticket, record in rows
    ]
    return sorts.index(Counter(sorts).most_common(1)[0][0])


def _origin(ticket: Ticket, record: bytes) -> tuple[str, str, str]:
    """Return the job, or the session, and the purpose that a ticket is for. Raises TicketRefused if that cannot be read."""
    if is_for_children(ticket, record):
        return ticket.job, "", f"children {ticket.purpose}"
    if ticket.job:
        return ticket.job, "", ""
    return "", session_behind(record)[0], f"confined {ticket.purpose}" if is_confined(record) else ticket.purpose


def _is_revoked(ticket: Ticket, record: bytes, revoked: RevocationSet) -> bool:
    """Tell whether a ticket's user or session was revoked; a log-out leaves those of detached jobs."""
    try:
        sid, serial, issued_at = session_behind(record)
    except XosError:
        return True  # nobody would take it
    caller = Caller("user", vo=ticket.vo, name=ticket.user, sid=sid, serial=serial)
    return revoked.is_job_revoked(caller, issued_at) if ticket.job else revoked.covers(caller, issued_at)
