"""On whose behalf requests are made: tickets become actors of one connection, and actors become principals for the machine.

It decides who somebody is and which volumes their tickets reach, never what they may do there. Who is in which group comes from the VO's registry, as it is at each request: neither a
ticket nor the node that asks has a say in it. Every refusal is told to the audit.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Container, Iterator
from typing import Final

import msgspec

from xtreemos.errors import PermissionRefused, XosError
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.rpc import Peer
from xtreemos.foundation import filescope
from xtreemos.foundation.filescope import Mode, Scope
from xtreemos.foundation.values.placement_check import Claim, Grant
from xtreemos.xtreemfs.auth.ticket import Holder, job_behind, peek_ticket
from xtreemos.xtreemfs.directory.guest_vos import home_of
from xtreemos.xtreemfs.errors import ActorUnknown, FsError, TicketRefused
from xtreemos.xtreemfs.model import NOBODY, Share, volume_of
from xtreemos.xtreemfs.mrc.machine.model import READ, WRITE, Cred
from xtreemos.xtreemfs.mrc.placements import Placements
from xtreemos.xtreemfs.protocol.backup import CORE_TICKET
from xtreemos.xtreemfs.protocol.messages import Act, Acting, Who

ACTORS_MAX: Final = 4096  # of one connection; the oldest goes
LOCAL_PREFIX: Final = b"local:"
LOCAL_LIFE_S: Final = 24 * 3600  # of an actor made without a ticket
ADMIN_ROLE: Final = "admin"
_ALL: Final = Grant()


VerifyTicket = Callable[[bytes, str], Holder]
"""(ticket, node that shows it) -> what it says; raises XosError if it is not good."""
Audit = Callable[[str, str, str], None]
"""(who, what, why): a refusal is written down."""


class Actor(msgspec.Struct, frozen=True):
    """One actor. `user` is "" for nobody and for a local root without a name; `root_of`: acts as root of this volume.

    `groups`: of the VO, as they were when `cred` was made. `volumes` and `claim`: of its ticket; `Actors.scope` says what counts.
    """

    user: str
    roles: frozenset[str]
    cred: Cred
    root_of: int
    expires_at: int
    node: str
    sid: str = ""
    ticket: bytes = b""
    groups: tuple[str, ...] = ()
    volumes: Scope | None = None
    claim: Claim | None = None

    @property
    def is_admin(self) -> bool:
        """Whether it administers the VO."""
        return ADMIN_ROLE in self.roles and not self.guest_of

    @property
    def is_job(self) -> bool:
        """Whether its ticket was made for a detached job, or by a job."""
        is_signed = self.ticket not in (b"", CORE_TICKET) and not self.ticket.startswith(LOCAL_PREFIX)
        return is_signed and bool(peek_ticket(self.ticket).job or job_behind(self.ticket))

    @property
    def guest_of(self) -> str:
        """The other VO that it comes from; "" for a member."""
        return home_of(self.user)


def is_core(caller: Caller) -> bool:
    """Tell whether a caller is root of a core node: of this one, or of another."""
    return (caller.kind == "local" and caller.uid == 0) or (caller.kind == "node" and caller.has_role("core"))


class Actors:
    """The actors of all connections of one MRC."""

    def __init__(
        self,
        *,
        verify: VerifyTicket | None,
        numbers: Callable[[tuple[tuple[str, str], ...]], list[int]],
        owner_of: Callable[[int], str | None],
        roles_of: Callable[[str], frozenset[str]],
        groups_of: Callable[[str], tuple[str, ...]],
        share: Callable[[str, int], Share | None],
        audit: Audit,
        clock: Callable[[], float],
        name_of: Callable[[int], str] = lambda _volume: "",
        placements: Placements | None = None,
    ) -> None:
        """Make the table.

        Args:
            verify: judge of tickets; None: there are none here (standalone), and the local root names who it acts for.
            numbers: gives principals (kind, name) their numbers.
            owner_of: volume id -> its owner's name, None if there is no such volume.
            roles_of: user -> roles, for a server without tickets.
            groups_of: user -> groups of the VO they are in now.
            share: (other VO, volume id) -> the agreement that is in force now, None if there is none.
            audit: takes refusals.
            clock: seconds since 1970.
            name_of: id of a volume or of one of its snapshots -> the volume's name, "" if there is none.
            placements: where jobs' tickets count; None: there is no grid, and so no manager to ask.
        """
        self._verify = verify
        self._numbers = numbers
        self._owner_of = owner_of
        self._roles_of = roles_of
        self._groups_of = groups_of
        self.share = share
        self._audit = audit
        self._clock = clock
        self._name_of = name_of
        self._placements = placements
        self._newest: dict[Peer, dict[str, dict[Claim | str, int]]] = {}
        """Connection -> user -> the newest actor for each claim and each scope."""
        self._tables: dict[Peer, dict[int, Actor]] = {}
        self._next = 0
        self._withdrawals = 0

    async def prepare(self, peer: Peer, node: str, m: Act) -> Holder:
        """Check a ticket, and ask the manager if it is a job's; the result is for `act`. Raises as `act`, and as `Placements.confirm`."""
        while True:
            withdrawals = self._withdrawals
            with self._audited(peer):
                held = self._judge(peer, node, m.ticket)
            if held.claim is not None and self._placements is not None:
                await self._placements.confirm(held.claim)
            if withdrawals == self._withdrawals:  # else this very ticket may have been withdrawn meanwhile
                return held

    def act(self, peer: Peer, node: str, m: Act, held: Holder | None = None) -> Acting:
        """Make an actor for a connection from `node`. `held`: what `prepare` has just returned for this request.

        Raises:
            TicketRefused, PermissionRefused, or what the judge raises: audited.
        """
        with self._audited(peer):
            held = held or self._judge(peer, node, m.ticket)
            grant = self._grant(held)
            if grant is None:
                raise TicketRefused(
                    f"no job of {held.user} is placed on node {node}", "a job's ticket is good only where the job runs"
                )
            if m.root_of:
                self._check_root(held, m.root_of, grant.volumes)
        groups = self._groups_of(held.user)
        cred = self._cred(held.user, groups, root=bool(m.root_of))
        actor = Actor(
            held.user, held.roles, cred, m.root_of, held.expires_at, node, held.sid, m.ticket, groups, held.volumes, held.claim
        )
        return Acting(self._enter(peer, actor), cred.uid, cred.gid, cred.groups, actor.expires_at)

    @contextlib.contextmanager
    def _audited(self, peer: Peer) -> Iterator[None]:
        try:
            yield
        except XosError as error:
            self._audit(str(peer.caller), "mrc.act", error.message)
            raise

    def _enter(self, peer: Peer, actor: Actor) -> int:
        table = self._tables.get(peer)
        if table is None:
            table, self._newest[peer] = self._tables.setdefault(peer, {}), {}
            peer.lost.add_done_callback(lambda _done: (self._tables.pop(peer, None), self._newest.pop(peer, None)))
        self._next += 1
        table[self._next] = actor
        while len(table) > ACTORS_MAX:
            del table[next(iter(table))]
        if not actor.is_admin:
            newest = {key: number for key, number in self._newest[peer].get(actor.user, {}).items() if number in table}
            scope = "" if actor.volumes is None else filescope.text_of(actor.volumes)
            newest[f"{actor.claim} {scope}" if actor.claim and actor.claim.origin else actor.claim or scope] = self._next
            self._newest[peer][actor.user] = newest
        return self._next

    def _judge(self, peer: Peer, node: str, ticket: bytes) -> Holder:
        life = int(self._clock()) + LOCAL_LIFE_S
        if ticket == CORE_TICKET:
            if not is_core(peer.caller):
                raise TicketRefused("only a core node acts without a user's ticket")
            return Holder("", "", frozenset({ADMIN_ROLE}), life, "")
        if self._verify is None:
            if peer.caller.kind != "local" or peer.caller.uid != 0:
                raise TicketRefused("this metadata server knows no tickets, and you are not its machine's root")
            if ticket.startswith(LOCAL_PREFIX):
                user = ticket.removeprefix(LOCAL_PREFIX).decode(errors="replace")
                return Holder(user, "", self._roles_of(user), life, "")
            if ticket:
                raise TicketRefused("this metadata server knows no tickets")
        elif ticket:
            return self._verify(ticket, node)
        return Holder("", "", frozenset(), life, "")

    def _check_root(self, held: Holder, volume: int, scope: Scope | None) -> None:
        owner = self._owner_of(volume)
        if owner is None:
            raise FsError(errno.ENOENT, "there is no such volume here")
        if not held.user and (self._verify is None or ADMIN_ROLE in held.roles):
            return  # root of a core node, or of the machine of a server without a grid
        if not held.user or home_of(held.user) or (held.user != owner and ADMIN_ROLE not in held.roles):
            who = held.user or "nobody"
            raise PermissionRefused(f"{who} does not own the volume", "only its owner or an administrator may act as its root")
        if filescope.mode_in(scope, self._name_of(volume)) != "rw":
            raise PermissionRefused(f"the ticket of {held.user} is not for writing to volume {self._name_of(volume)}")

    def _grant(self, held: Holder | Actor) -> Grant | None:
        """Return the volumes that one ticket reaches now; None: it is a job's, and the manager has no job of its user on that node."""
        if held.claim is None or self._placements is None:
            return _ALL if held.volumes is None else Grant(held.volumes)
        grant = self._placements.find(held.claim)
        if grant is not None and held.claim.origin:  # a head is believed only within what the user has signed
            return Grant(filescope.common(grant.volumes, held.volumes))
        return Grant(held.volumes) if grant is not None and grant.by_ticket else grant

    def _current(self, actor: Actor | None) -> Grant | None:
        """As `_grant`; None also for an actor that has ended."""
        return self._grant(actor) if actor is not None and self._clock() < actor.expires_at else None

    def scope(self, peer: Peer, actor: Actor) -> Scope | None:
        """Return the volumes that an actor reaches; None: all.

        A mount has one actor for all programs of a user, and shows a ticket for each scope. So the user's tickets on one connection add up.
        An administrator's ticket stands alone.
        """
        if actor.volumes is None and actor.claim is None:
            return None
        own = self._grant(actor) or Grant({})
        if own.volumes is None or actor.is_admin:
            return own.volumes
        table = self._tables.get(peer, {})
        others = (self._current(table.get(number)) for number in self._newest.get(peer, {}).get(actor.user, {}).values())
        return filescope.union(grant.volumes for grant in (own, *others) if grant is not None)

    def require(self, peer: Peer, actor: Actor, name: str, mode: Mode = "ro") -> Mode:
        """Return how an actor may use the volume `name`, which is at least `mode`. FsError(EACCES), audited."""
        found = filescope.mode_in(self.scope(peer, actor), name)
        if found is None or found not in (mode, "rw"):
            why = f"the ticket of {actor.user} is not for {'writing to ' if found else ''}volume {name[:64]}"
            self._audit(str(peer.caller), "mrc.scope", why)
            raise FsError(errno.EACCES, why, "name the volume in --files")
        return found

    def has_job_of(self, user: str) -> bool:
        """Tell whether a connection acts for a job of a member."""
        actors = (actor for table in self._tables.values() for actor in table.values())
        return any(actor.user == user and actor.is_job and actor.expires_at > self._clock() for actor in actors)

    def may_write(self, peer: Peer, actor: Actor, volume: int) -> bool:
        """Tell whether an actor's tickets allow changes in a volume."""
        return filescope.mode_in(self.scope(peer, actor), self._name_of(volume)) == "rw"

    def _cred(self, user: str, groups: tuple[str, ...], *, root: bool) -> Cred:
        if not user:
            return Cred(0, 0, (), root=True) if root else Cred(NOBODY, NOBODY)
        own, *numbers = self._numbers((("u", user), *(("g", group) for group in groups)))
        return Cred(own, own, tuple(numbers), root=root)

    def get(self, peer: Peer, who: Who) -> Actor:
        """Return an actor of a connection; ActorUnknown: it is none, its ticket has ended or was withdrawn (`mrc.act` makes a new one)."""
        table = self._tables.get(peer, {})
        actor = table.get(who.actor)
        if actor is None or self._current(actor) is None:
            raise ActorUnknown("that actor is unknown here or its ticket has ended", "show the ticket again")
        groups = self._groups_of(actor.user)
        if groups != actor.groups:
            cred = self._cred(actor.user, groups, root=bool(actor.root_of))
            actor = table[who.actor] = msgspec.structs.replace(actor, groups=groups, cred=cred)
        return actor

    def rights_of(self, peer: Peer, uid: int, volume: int) -> int:
        """Return what is left of the rights (READ, WRITE) with which a member opened files of a volume, by the tickets on a connection.

        The root of the volume stands for every member.
        """
        for row in reversed(self._tables.get(peer, {}).values()):
            if not row.guest_of and (row.cred.uid == uid or row.root_of == volume) and self._current(row) is not None:
                mode = filescope.mode_in(self.scope(peer, row), self._name_of(volume))
                if mode is not None or not row.is_admin:
                    return 0 if mode is None else READ | WRITE if mode == "rw" else READ
        return 0

    def _guest_cred(self, peer: Peer, actor: Actor, volume: int) -> Cred:
        share = self.share(actor.guest_of, volume)
        if share is None:
            self._audit(str(peer.caller), "mrc.guest", f"volume {volume} is not shared with VO {actor.guest_of}, of {actor.user}")
            raise FsError(errno.EACCES, "the volume is not shared with your VO")
        return actor.cred if share.write else msgspec.structs.replace(actor.cred, reader=True)

    def end_roots(self, volumes: Container[int]) -> None:
        """End the actors that are root of these volumes as their owner. Whoever still may be shows the ticket again."""
        for table in self._tables.values():
            for number in [
                number for number, actor in table.items() if actor.root_of in volumes and actor.user and not actor.is_admin
            ]:
                del table[number]

    def judge_again(self, kind: str, name: str) -> None:
        """Something was withdrawn: judge the tickets of its actors again, and end those whose ticket is good no more (audited).

        Args:
            kind: "user", "sid" or "node".
            name: which.
        """
        self._withdrawals += 1
        for peer, table in self._tables.items():
            for number, actor in list(table.items()):
                hit = {"user": actor.user, "sid": actor.sid, "node": actor.node}.get(kind) == name
                if not hit or not actor.ticket or self._verify is None:
                    continue
                try:
                    self._verify(actor.ticket, actor.node)
                except XosError as error:
                    del table[number]
                    self._audit(str(peer.caller), "mrc.actor", f"{actor.user} acts no more: {error.message}")

    def cred(self, peer: Peer, who: Who, ino: int) -> Cred:
        """Return the principals to act as on an inode; raises as `get`, and FsError(EACCES) outside the volumes of its tickets, or of a root (audited)."""
        actor = self.get(peer, who)
        if actor.guest_of:
            return self._guest_cred(peer, actor, volume_of(ino))
        is_limited = actor.volumes is not None or actor.claim is not None
        reader = is_limited and self.require(peer, actor, self._name_of(volume_of(ino))) == "ro"
        if not actor.root_of:
            return msgspec.structs.replace(actor.cred, reader=True) if reader else actor.cred
        if volume_of(ino) != actor.root_of:
            self._audit(str(peer.caller), "mrc.root", f"root of volume {actor.root_of} asked for volume {volume_of(ino)}")
            raise FsError(errno.EACCES, "root of one volume is nobody in another")
        uid, gid = max(who.uid, 0), max(who.gid, 0)
        return Cred(uid, gid, who.groups, root=uid == 0, reader=reader)
