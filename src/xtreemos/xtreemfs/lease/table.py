"""The MRC's side of coherence: who holds what of which inode, who waits for whom, and what to ask back from whom.

One machine for all volumes of one MRC, in memory. It knows no files, names' meanings, messages, disks or clocks. Operations have one
total order (arrival); see docs/protocols/leases.md, "Who has what", for why nothing can wait in a circle. It is one class
because each event may touch everything: sessions (their lives, their return, the grace after a restart), then operations and what
they wait for, then recalls that no operation needs. What is "in the way" is decided in `table_state`.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from xtreemos.xtreemfs.lease.model import (
    EVICT_S,
    LAPSED_S,
    LEASE_S,
    LEASES_PER_CLIENT_MAX,
    MARGIN_S,
    OPS_PER_CLIENT_MAX,
    RECALL_ANSWER_S,
    RENEW_S,
    SESSIONS_MAX,
    SHRINK_BATCH,
    Give,
    Given,
    How,
    Need,
)
from xtreemos.xtreemfs.lease.table_model import (
    Again,
    Answer,
    Ask,
    Born,
    Close,
    Cut,
    Done,
    Doubt,
    Drop,
    Effect,
    Event,
    Fence,
    Fenced,
    Forget,
    Forgotten,
    GraceOver,
    Lapsed,
    Moved,
    NoSession,
    Open,
    Opened,
    Orphan,
    Proceed,
    Refuse,
    Release,
    Renew,
    Renewed,
    SendRecall,
    Statistics,
    ThroughGone,
    Tick,
    Unused,
    Vacate,
    Withdraw,
    Writer,
)
from xtreemos.xtreemfs.lease.table_state import (
    EVERY_EPOCH,
    LOOKED_S,
    NONE,
    READ,
    WRITE,
    Asked,
    Holding,
    Inode,
    Op,
    Session,
    allowed,
    blocked,
    covered,
    dequeue,
    enqueue,
    in_the_way,
    is_asked,
    is_shared,
    is_watched,
    may_read,
    merged,
    others_wait_for_name,
    others_wait_to_change,
    turn_of,
)
from xtreemos.xtreemfs.model import Level, volume_of

_LOOK_S = 1.0
"""While a recall is out, or a client has too many leases, the table is looked at so often."""
_HEAD_START = 1 << 62
"""Turns by which an operation with `Ask.first` is ahead."""


class Table:
    """See the module.

    Args:
        started_s: now.
        sessions: ids of clients that were known before a restart. While one is not back, up to LEASE_S, it is a time of grace.
        lapsed: ids of clients whose sessions had expired: they may come back, and are not believed what they have.
        writers: who may have written what before the restart.
        doubted: those of `sessions` before whose return the store was repaired: what they have to READ is not believed, so they look again.
        absent_s: for how long those of `lapsed` have been expired, as far as that is known.
    """

    def __init__(
        self,
        started_s: float,
        *,
        sessions: Iterable[str] = (),
        lapsed: Collection[str] = (),
        writers: Iterable[Writer] = (),
        doubted: Collection[str] = (),
        absent_s: Mapping[str, float] | None = None,
    ) -> None:
        self._inodes: dict[int, Inode] = {}
        self._ops: dict[int, Op] = {}
        self._turns = itertools.count(1)
        self._seqs = itertools.count(1)
        self._out: list[Effect] = []
        self._lingering: set[int] = set()
        """Orphans that only clients that looked them up may still ask for."""
        self._withdrawn: set[int] = set()
        """Inodes that are being fenced, and that no operation waits for, only the caller that recalled them (`Withdraw`)."""
        self._now_s = started_s
        self._doubted = doubted
        self._sessions = {client: Session(client, started_s + LEASE_S, connected=False) for client in sessions}
        self._missing = set(self._sessions)
        self._unheard = {*self._sessions, *lapsed}
        """Known before our restart, and not back yet: only they know what they have open."""
        self._graced = bool(self._missing)
        for client in lapsed:
            self._add_lapsed(client).forget_s -= (absent_s or {}).get(client, 0.0)
        self._wake_s = started_s
        for row in writers:
            self._restore(row)
        self._handlers: dict[type[Event], Callable[[Any], None]] = {
            Open: self._on_open, Cut: self._on_cut, Close: self._on_close, Renew: self._on_renew, Ask: self._on_ask, Again: self._on_again,
            Done: self._on_done, Drop: self._on_drop, Release: self._on_release, Forget: self._on_forget, Fenced: self._on_fenced,
            ThroughGone: self._on_through_gone, Orphan: self._on_orphan, Withdraw: self._on_withdraw,
            Doubt: self._on_doubt, Moved: self._on_moved, Born: self._on_born, Tick: self._on_tick, Vacate: self._on_vacate,
        }  # fmt: skip

    def on(self, event: Event, now_s: float) -> list[Effect]:
        """Take one event; return what is to be done, in order."""
        self._now_s = now_s
        self._handlers[type(event)](event)
        out, self._out = self._out, []
        return out

    @property
    def in_grace(self) -> bool:
        """Whether clients from before a restart are still waited for."""
        return self._graced

    def is_settled(self, client: str, ino: int) -> bool:
        """Tell whether the store says all of a directory: nobody but `client` makes names in it asynchronously, and nobody who did is being evicted."""
        inode = self._inodes.get(ino)
        return inode is None or not (
            inode.fencing or any(holding.level == WRITE for name, holding in inode.holders.items() if name != client)
        )

    def is_spent(self, client: str) -> bool:
        """Tell whether a session has expired, and no kernel can go on using an OSD's file by it: nobody misses it."""
        session = self._sessions.get(client)
        return session is None or not (session.live or any(self._inodes[ino].holders[client].through for ino in session.inos))

    def longest_absent(self) -> str:
        """Return the spent session that expired first, or ""."""
        return min(filter(self.is_spent, self._sessions), key=lambda client: self._sessions[client].forget_s, default="")

    def waiting(self, ino: int) -> dict[int, str]:
        """Return the operations that wait for an inode, with their clients."""
        inode = self._inodes.get(ino)
        return {op.number: op.client for op in inode.ops if not op.proceeding} if inode is not None else {}

    def lingers(self, volume: int) -> bool:
        """Tell whether an inode of a volume has no name and is there only for clients that may be about to open it."""
        return any(volume_of(ino) == volume for ino in self._lingering)

    def in_use(self, ino: int) -> bool:
        """Tell whether somebody may have the inode open, waits for it, or may be about to ask for it: it must live on without a name."""
        inode = self._inodes.get(ino)
        if inode is None:
            return False
        return bool(inode.holders) or any(not op.proceeding for op in inode.ops) or self._now_s < inode.looked_s + LOOKED_S

    def others(self, client: str, ino: int) -> list[Level]:
        """Tell the leases of all others that have anything of an inode: NONE of a client that only has it open."""
        inode = self._inodes.get(ino)
        return [holding.level for name, holding in inode.holders.items() if name != client] if inode is not None else []

    def is_uncontended(self, client: str, ino: int) -> bool:
        """Tell whether a client may change an inode without a recall: no other client has a lease of it or waits for it."""
        inode = self._inodes.get(ino)
        return not self._graced and (inode is None or not (inode.fencing or inode.queue or inode.holders.keys() - {client}))

    def direct_users(self, ino: int) -> list[str]:
        """Tell the clients that are heard of and whose kernels use an OSD's file of it by themselves."""
        inode = self._inodes.get(ino)
        return [name for name, one in inode.holders.items() if one.through and self.is_live(name)] if inode is not None else []

    def has(self, client: str, ino: int) -> bool:
        """Tell whether a client has a lease of an inode, or has it open."""
        inode = self._inodes.get(ino)
        return inode is not None and client in inode.holders

    def has_open(self, client: str) -> bool:
        """Tell whether a client may have a file open that has no name, or that could lose its name and live on."""
        session = self._sessions.get(client)
        inodes = (self._inodes[ino] for ino in (session.inos if session is not None else ()))
        return any(inode.orphan or inode.holders[client].pin for inode in inodes)

    def is_live(self, client: str) -> bool:
        """Tell whether a client's session has not expired."""
        session = self._sessions.get(client)
        return session is not None and session.live

    def is_anybody_late(self, now_s: float) -> bool:
        """Tell whether a session stands whose client is away, or has missed a renewal: others may be waiting for its end."""
        return any(row.live and (not row.connected or row.expires_s < now_s + LEASE_S - RENEW_S - MARGIN_S) for row in self._sessions.values())

    def is_closed(self, client: str, ino: int) -> bool:
        """Tell whether nobody but `client` is known to have an inode open, waits for it, or is away: of others are there at most leases that they would give back at once."""
        inode = self._inodes.get(ino)
        if inode is None:
            return True
        others = [(self._sessions[name], holding) for name, holding in inode.holders.items() if name != client]
        free = all(session.connected and not (holding.pin or holding.shared or holding.through) for session, holding in others)
        return free and not (inode.queue or inode.fencing or inode.orphan)

    def next_wake(self) -> float:
        """Tell when Tick is due (no harm if it comes earlier)."""
        return self._wake_s

    def statistics(self) -> Statistics:
        """Count what there is."""
        sessions = self._sessions.values()
        leases, recalls = sum(len(row.inos) for row in sessions), sum(len(row.recalls) for row in sessions)
        return Statistics(len(sessions), len(self._inodes), leases, len(self._ops), recalls)

    def _add_lapsed(self, client: str) -> Session:
        self._sessions[client] = Session(client, self._now_s, live=False, connected=False, forget_s=self._now_s + LAPSED_S)
        return self._sessions[client]

    def _restore(self, row: Writer) -> None:
        inode = self._inodes.setdefault(row.ino, Inode())
        session = self._sessions.get(row.client)
        if session is None and row.through:  # its kernel may still use the OSD's file: nobody may cache
            session = self._add_lapsed(row.client)
        if session is None or not session.live:  # being fenced when we went down, or it had lapsed: it cannot come back for it
            inode.fencing += 1
            self._out.append(Fence(row.ino, row.client, row.epoch, bool(row.through)))
            if session is not None:
                self._holding(session, row.ino, inode).through = row.through
            return
        holding = self._holding(session, row.ino, inode)
        holding.level, holding.epoch, holding.through, holding.restored = WRITE, row.epoch, row.through, True
        inode.unsized |= row.through == WRITE

    def _on_born(self, event: Born) -> None:
        session = self._sessions.get(event.client)
        if session is None:
            return
        inode = self._inodes.setdefault(event.ino, Inode())
        assert inode.holders.keys() <= {event.client}, f"inode {event.ino} is new, and others have it"
        holding = self._holding(session, event.ino, inode)
        if holding.level < event.level:
            holding.level, holding.epoch = event.level, event.epoch

    # --------------------------------------------------------------------------------------------------- coming and going

    def _on_open(self, event: Open) -> None:
        session = self._sessions.get(event.client)
        new = session is None
        if session is None:
            if len(self._sessions) >= SESSIONS_MAX:
                self._out.append(NoSession(event.client))
                return
            session = self._sessions[event.client] = Session(event.client, self._now_s + LEASE_S)
        self._expire(session)
        self._disconnect(session)
        new = new or not session.live
        if session.condemned:
            self._out.append(NoSession(event.client))
            return
        trusted = event.heard and session.client in self._missing and session.client not in self._doubted
        unheard = session.client in self._unheard
        self._unheard.discard(session.client)
        self._missing.discard(session.client)
        session.live, session.connected = True, True
        session.expires_s, session.evict_s, session.forget_s = self._now_s + LEASE_S, math.inf, math.inf
        touched = list(session.inos)
        if event.anew:
            for ino in touched:
                self._evict(session, ino)
        lost = self._reclaim(session, event, trusted=trusted, unheard=unheard)
        self._wake_s = min(self._wake_s, session.expires_s)
        self._out.append(Opened(event.client, new or event.anew, lost))
        self._pump(touched)
        self._grace_may_end()

    def _reclaim(self, session: Session, event: Open, *, trusted: bool, unheard: bool) -> tuple[int, ...]:
        """Bring what we know and what the client says it has together: both must say it. Returns what the client has no more.

        What was in our memory only before a restart is believed: what it has open, if it is `unheard` since; what it has to READ, if `trusted`.
        """
        lost = []
        claimed = {claim.ino: claim for claim in event.held}
        for ino in list(session.inos):
            holding = self._inodes[ino].holders[session.client]
            restored = holding.restored
            if not holding.agree(claimed.pop(ino, None)):
                lost.append(ino)
            # Maybe it wrote shared, maybe its last word was not kept.
            self._inodes[ino].unsized |= restored and holding.level < WRITE
            self._ask_size(ino, self._inodes[ino])
            self._settle(session, ino)
        for claim in claimed.values():
            believed = trusted and claim.level <= READ and claim.shared <= READ and not self.is_written(claim.ino)
            if not believed and (claim.level or claim.shared):
                lost.append(claim.ino)
            wrote = unheard and WRITE in (claim.level, claim.shared)
            pin = claim.pin and (unheard or claim.ino in event.opened)
            if not (believed or wrote or claim.through or pin):
                continue
            inode = self._inodes.setdefault(claim.ino, Inode())
            inode.unsized |= wrote  # the store was put back from a copy: only the OSDs know how much
            holding = self._holding(session, claim.ino, inode)
            holding.pin, holding.through = pin, claim.through
            inode.unsized |= claim.through == WRITE
            if claim.through:
                self._recall_unaware(claim.ino, inode, session.client)
            if believed:
                holding.level, holding.shared = claim.level, claim.shared
            self._ask_size(claim.ino, inode)
            self._settle(session, claim.ino)
        return tuple(lost)

    def _recall_unaware(self, ino: int, inode: Inode, client: str) -> None:
        """A kernel has an OSD's file and we had forgotten that (a restart while its node was cut off): writers must come to know."""
        for name, holding in inode.holders.items():
            session = self._sessions[name]
            if name != client and holding.level == WRITE and session.live and session.connected:
                self._recall(session, ino, holding, NONE, None)

    def _on_cut(self, event: Cut) -> None:
        session = self._sessions.get(event.client)
        if session is not None:
            self._disconnect(session)

    def _disconnect(self, session: Session) -> None:
        """Nothing reaches the client for now: what it asked is dropped, what it was asked will be asked again when it is back."""
        session.connected = False
        for ino, _sent_s in session.recalls.values():
            self._inodes[ino].holders[session.client].recalls.clear()
        session.recalls.clear()
        self._remove(*[self._ops[number] for number in session.ops])

    def _on_close(self, event: Close) -> None:
        session = self._sessions.get(event.client)
        if session is None:
            return
        self._disconnect(session)
        if session.live:
            self._lapse(session)
        self._evict_all(session, through=True)

    def _evict_all(self, session: Session, *, through: bool) -> None:
        """Take everything from a session that is over, and forget it. Direct use of OSDs' files ends only with `through`."""
        touched = list(session.inos)
        for ino in touched:
            holding = self._inodes[ino].holders[session.client]
            self._evict(session, ino)
            holding.pin = False
            if through:
                holding.through = NONE
            self._ask_size(ino, self._inodes[ino])
            self._settle(session, ino)
        if not session.inos:  # else somebody's kernel still has files: that must be remembered
            del self._sessions[session.client]
            self._out.append(Forgotten(session.client))
        self._pump(touched)

    # ---------------------------------------------------------------------------------------------------------------- time

    def _on_renew(self, event: Renew) -> None:
        session = self._sessions.get(event.client)
        if session is not None and self._usable(session) and not session.condemned:
            session.expires_s = self._now_s + LEASE_S
            self._out.append(Renewed(event.client))
        else:
            self._out.append(NoSession(event.client))

    def _on_orphan(self, event: Orphan) -> None:
        inode = self._inodes.setdefault(event.ino, Inode())
        inode.orphan = True
        self._tidy(event.ino, inode)

    def _on_tick(self, _event: Tick) -> None:
        self._wake_s = math.inf
        lingering, self._lingering = self._lingering, set()
        for ino in sorted(lingering & self._inodes.keys()):
            self._tidy(ino, self._inodes[ino])
        for session in list(self._sessions.values()):
            self._expire(session)
            if session.live:
                self._judge(session)
                self._shrink(session)
            elif self._now_s >= session.forget_s:
                session.forget_s = self._now_s + LAPSED_S
                self._evict_all(session, through=False)
            elif self._now_s >= session.evict_s:
                session.evict_s = math.inf
                for ino in list(session.inos):
                    self._evict(session, ino)
                    self._settle(session, ino)
            due_s = session.expires_s if session.live else min(session.evict_s, session.forget_s)
            if session.recalls or len(session.inos) > LEASES_PER_CLIENT_MAX:
                due_s = min(due_s, self._now_s + _LOOK_S)
            self._wake_s = min(self._wake_s, due_s)

    def _usable(self, session: Session) -> bool:
        self._expire(session)
        return session.live and session.connected

    def _expire(self, session: Session) -> None:
        if session.live and self._now_s >= session.expires_s:
            self._lapse(session)

    def _lapse(self, session: Session) -> None:
        session.live, session.condemned = False, False
        session.evict_s, session.forget_s = self._now_s + EVICT_S, self._now_s + LAPSED_S
        self._wake_s = min(self._wake_s, session.evict_s)
        self._out.append(Lapsed(session.client))
        touched = list(session.inos)  # before its own operations go: whoever waited for them takes from it at once, and the others would not be looked at
        self._disconnect(session)
        self._missing.discard(session.client)
        self._pump(touched)
        self._grace_may_end()

    def _grace_may_end(self) -> None:
        if self._graced and not self._missing:
            self._graced = False
            self._out.append(GraceOver())
            self._pump(list(self._inodes))

    def _judge(self, session: Session) -> None:
        """Give up on a client that renews but does not answer: without renewal it will stop by itself, which nothing else can assure."""
        oldest = next(iter(session.recalls.values()), None)
        if oldest is not None and self._now_s - oldest[1] >= RECALL_ANSWER_S:
            session.condemned = True

    def _shrink(self, session: Session) -> None:
        """Ask the oldest leases back from a client that has too many."""
        excess = len(session.inos) - LEASES_PER_CLIENT_MAX
        if excess <= 0 or not session.connected or len(session.recalls) >= SHRINK_BATCH:
            return
        for ino in list(itertools.islice(session.inos, min(excess, SHRINK_BATCH))):
            holding = self._inodes[ino].holders[session.client]
            session.inos[ino] = session.inos.pop(ino)  # the next look is at others: files that are open without a lease may be in front
            if holding.level and not holding.recalls:
                self._recall(session, ino, holding, NONE, None)

    # ------------------------------------------------------------------------------------------------------- questions

    def held(self, client: str, ino: int) -> Given:
        """Tell what a client holds. Grants nothing."""
        inode = self._inodes.get(ino)
        if inode is None:
            return Given(ino, NONE)
        cache = not others_wait_to_change(inode, client)
        holding = inode.holders.get(client)
        if holding is None:
            return Given(ino, NONE, 0, cache)
        return Given(ino, holding.level, holding.epoch, cache, holding.shared, holding.level == WRITE and is_watched(inode, client))

    def glance(self, client: str, ino: int, now_s: float) -> Given:
        """Grant READ if nobody has to be asked and nobody is kept waiting by it; else tell what is held. Never waits."""
        self._now_s = now_s
        session = self._sessions.get(client)
        if session is None or not self._usable(session):
            return Given(ino, NONE, 0, cache=False)
        inode = self._inodes.setdefault(ino, Inode())
        if may_read(inode, client):
            holding = self._holding(session, ino, inode)
            holding.level = max(holding.level, READ)
        elif inode.queue:
            inode.looked_s = now_s
        given = self.held(client, ino)
        self._settle(session, ino)
        return given

    def wanted(self) -> Iterator[int]:
        """Yield the inodes that somebody waits for."""
        yield from self._withdrawn
        yield from (ino for op in self._ops.values() if not op.proceeding for ino in op.needs)

    def name_free(self, client: str, ino: int, name: bytes) -> bool:
        """Tell whether a name of a directory that `client` holds may be remembered: nobody else waits to change it."""
        inode = self._inodes.get(ino)
        return inode is None or not others_wait_for_name(inode, ino, client, name)

    # ------------------------------------------------------------------------------------------------------ operations

    def _on_ask(self, event: Ask) -> None:
        session = self._sessions.get(event.client)
        if session is None or not self._usable(session):
            self._out.append(NoSession(event.client, event.op))
        else:
            op = Op(event.op, event.client, merged(event.needs), next(self._turns) - event.first * _HEAD_START)
            self._ops[op.number] = op
            session.ops.add(op.number)
            self._enqueue(op)
            self._try(op)
            if not op.proceeding and len(session.ops) > OPS_PER_CLIENT_MAX:  # what need not wait is done however many do
                self._remove(op)
                self._out.append(Refuse(event.op))

    def _on_again(self, event: Again) -> None:
        op = self._ops.get(event.op)
        if op is None:
            return
        assert op.proceeding, f"operation {op.number} is told Again without Proceed"
        freed = self._dequeue(op)
        op.needs, op.proceeding, op.allowed = merged(event.needs), False, {}
        self._enqueue(op)
        self._try_all([op, *freed])

    def _on_done(self, event: Done) -> None:
        op = self._ops.get(event.op)
        if op is None:
            return
        assert op.proceeding, f"operation {op.number} is told Done without Proceed"
        session = self._sessions[op.client]
        for give in event.gives:
            self._grant(session, op, give)
        given = tuple(self.held(op.client, give.ino) for give in event.gives)
        for give in event.gives:
            self._settle(session, give.ino)
        self._out.append(Answer(op.number, given))
        self._remove(op)
        inos = {give.ino for give in event.gives if give.level}
        self._try_all(own for number in session.ops if (own := self._ops[number]).needs.keys() & inos)  # its new lease may cover them

    def _grant(self, session: Session, op: Op, give: Give) -> None:
        """Give what an executed operation may give. What the needs do not cover is given only where nobody has to be asked."""
        if not (give.level or give.shared):
            return
        inode = self._inodes.setdefault(give.ino, Inode())
        allow = op.allowed.get(give.ino)
        own = inode.holders.get(op.client)
        if give.shared:
            assert allow, f"sharing of inode {give.ino} was not asked for"
            assert allow.shared, f"sharing of inode {give.ino} was not allowed"
            holding = self._holding(session, give.ino, inode)
            holding.shared = max(holding.shared, give.shared)
            if give.shared == WRITE:
                holding.epoch, inode.unsized = give.epoch, True
            return
        if give.level == READ and not (own and own.level):
            leased = allow is not None and not allow.shared and op.needs[give.ino].how != How.NAMES
            if not leased and not may_read(inode, op.client):
                return
        elif give.level == WRITE and not (own and own.level == WRITE):
            fresh = allow is None and not inode.holders and not inode.queue
            assert fresh or (allow is not None and allow.level == WRITE), f"WRITE of inode {give.ino} was not allowed"
            known = max((holding.epoch for holding in inode.holders.values()), default=0)
            assert give.epoch > known, f"epoch {give.epoch} of inode {give.ino} is not above {known}"
        holding = self._holding(session, give.ino, inode)
        if give.level == WRITE and holding.level < WRITE:
            holding.epoch = give.epoch
        holding.level, holding.shared = max(holding.level, give.level), NONE

    def _on_drop(self, event: Drop) -> None:
        op = self._ops.get(event.op)
        if op is not None:
            assert not op.proceeding, f"operation {op.number} is dropped while it is executed"
            self._remove(op)

    def _remove(self, *ops: Op) -> None:
        """End operations; those that only they kept waiting are looked at when all are gone."""
        freed: list[Op] = []
        for op in ops:
            del self._ops[op.number]
            self._sessions[op.client].ops.discard(op.number)
            freed += self._dequeue(op)
        self._try_all(freed)

    def _enqueue(self, op: Op) -> None:
        for need in op.needs.values():
            enqueue(self._inodes.setdefault(need.ino, Inode()), op, need.how)

    def _dequeue(self, op: Op) -> list[Op]:
        freed: list[Op] = []
        for need in op.needs.values():
            inode = self._inodes[need.ino]
            freed += dequeue(inode, op, need.how)
            self._tidy(need.ino, inode)
        return freed

    def _pump(self, inos: Iterable[int]) -> None:
        """Look again at everything that waits for these inodes, the earliest first."""
        self._try_all(op for ino in inos if (inode := self._inodes.get(ino)) for op in inode.ops)

    def _try_all(self, ops: Iterable[Op]) -> None:
        for op in sorted({op for op in ops if op.number in self._ops}, key=turn_of):
            self._try(op)

    def _try(self, op: Op) -> None:
        """Let an operation proceed, or ask back what is in its way, or leave it waiting for an earlier one."""
        if op.proceeding:
            return
        for need in op.needs.values():
            if blocked(self._inodes[need.ino], op, need):
                return
        waits = False
        for need in op.needs.values():
            inode = self._inodes[need.ino]
            if covered(inode, op.client, need.how):
                continue
            shared = need.how != How.NAMES and is_shared(inode, op.client)
            for client, holding, stays in list(in_the_way(inode, op, need, shared)):
                waits |= not self._take(self._sessions[client], need, holding, stays, op)
            waits |= inode.fencing > 0 or (self._graced and need.how != How.READ)
        if not waits:
            op.proceeding = True
            op.allowed = {need.ino: allowed(self._inodes[need.ino], op, need) for need in op.needs.values()}
            self._out.append(Proceed(op.number, tuple(op.allowed.values())))

    def _take(self, session: Session, need: Need, holding: Holding, stays: Level, op: Op) -> bool:
        """Make a client's holding shrink. Returns whether that is done at once."""
        if not session.live:
            self._evict(session, need.ino)
            self._settle(session, need.ino)
        elif session.connected:
            names = op if need.how == How.NAMES else None
            if not is_asked(holding, NONE if names else stays) and op.recalled.get((need.ino, session.client)) not in holding.recalls:
                self._recall(session, need.ino, holding, stays, names)
        return not session.live

    def _recall(self, session: Session, ino: int, holding: Holding, level: Level, op: Op | None) -> None:
        seq = next(self._seqs)
        holding.recalls[seq] = Asked(level, op)
        holding.recalled[level] = seq
        if op is not None:
            op.recalled[ino, session.client] = seq
        session.recalls[seq] = (ino, self._now_s)
        self._out.append(SendRecall(session.client, seq, ino, level, op.needs[ino].names if op else ()))

    # -------------------------------------------------------------------------------------------------------- holdings

    def _holding(self, session: Session, ino: int, inode: Inode) -> Holding:
        """The client's holding, as the one granted last; a new empty one if it has none."""
        session.inos.pop(ino, None)
        session.inos[ino] = None
        holding = inode.holders.get(session.client)
        if holding is None:
            holding = inode.holders[session.client] = Holding()
        return holding

    def _settle(self, session: Session, ino: int) -> None:
        """After a change: forget what is empty."""
        inode = self._inodes.get(ino)
        if inode is None:
            return
        holding = inode.holders.get(session.client)
        if holding is not None and holding.empty:
            for seq in holding.recalls:
                session.recalls.pop(seq, None)
            del inode.holders[session.client]
            session.inos.pop(ino, None)
        self._tidy(ino, inode)

    def _tidy(self, ino: int, inode: Inode) -> None:
        """An orphan that nobody has open, waits for or may be about to ask for is not needed any more."""
        if inode.orphan and not (inode.holders or inode.queue):
            if self._now_s < inode.looked_s + LOOKED_S:
                self._lingering.add(ino)
                self._wake_s = min(self._wake_s, inode.looked_s + LOOKED_S)
            else:
                inode.orphan = False
                self._out.append(Unused(ino))
        if inode.idle:
            del self._inodes[ino]

    def _evict(self, session: Session, ino: int) -> None:
        """Take a lease from a client whose session is over: at once, or with a fence if it could write."""
        inode = self._inodes[ino]
        holding = inode.holders[session.client]
        if holding.writes:
            inode.fencing += 1
            self._out.append(Fence(ino, session.client, holding.epoch, bool(holding.through)))
            for other in inode.holders.values():
                other.epoch = 0 if other.shared else other.epoch  # fenced with it: a client that writes shared needs a new epoch too
        holding.pin |= inode.orphan and not session.live  # a client reports an open file only when it gives the lease back
        holding.level, holding.shared, holding.restored = NONE, NONE, False
        self._ask_size(ino, inode)

    def _on_release(self, event: Release) -> None:
        session = self._sessions.get(event.client)
        if session is None or not self._usable(session):
            self._out.append(NoSession(event.client))
            return
        inode = self._inodes.get(event.ino)
        if not (inode and event.client in inode.holders) and not (event.pin or event.through):
            return  # nothing is left of it
        inode = self._inodes.setdefault(event.ino, Inode())
        holding = self._holding(session, event.ino, inode)
        level, before = event.level, (holding.level, holding.shared, holding.through)
        acked: list[Op] = []
        if event.unsure and holding.writes:
            self._evict(session, event.ino)
        for seq in list(itertools.takewhile(event.seq.__ge__, holding.recalls)):
            asked = holding.recalls.pop(seq)
            session.recalls.pop(seq, None)
            level = min(level, asked.level)
            if asked.op is not None:
                asked.op.acked.add((event.ino, event.client))
                acked.append(asked.op)
            elif asked.level == NONE:
                holding.shared = NONE
        holding.level = min(holding.level, level)
        if holding.level == NONE and event.seq == 0 and event.through == NONE:
            holding.shared = NONE
        holding.pin, holding.through = event.pin, event.through
        if event.seq and holding.level == NONE and not event.pin:
            inode.looked_s = self._now_s  # until now it told its programs by itself what the names stand for
        inode.unsized |= event.through == WRITE
        self._ask_size(event.ino, inode)
        self._settle(session, event.ino)
        changed = (holding.level, holding.shared, holding.through) != before
        self._try_all(inode.ops if changed else acked)

    def _ask_size(self, ino: int, inode: Inode) -> None:
        """When nobody writes without a lease any more: a fence that evicts nobody tells how long the file is."""
        if inode.unsized and not any(holding.writes or holding.through == WRITE for holding in inode.holders.values()):
            inode.unsized = False
            inode.fencing += 1
            self._out.append(Fence(ino, "", 0, through=False))

    def _on_forget(self, event: Forget) -> None:
        session = self._sessions.get(event.client)
        if session is None or not self._usable(session):
            return
        for ino in event.inos:
            holding = self._inodes[ino].holders[event.client] if ino in session.inos else None
            if holding is None or holding.level != READ or holding.pin or holding.through:
                continue
            holding.level = NONE
            self._settle(session, ino)
        self._pump(event.inos)

    def _on_fenced(self, event: Fenced) -> None:
        inode = self._inodes.get(event.ino)
        if inode is None or not inode.fencing:
            return
        inode.fencing -= 1
        if not inode.fencing:
            self._withdrawn.discard(event.ino)
        if inode.idle:
            del self._inodes[event.ino]
        self._pump((event.ino,))

    def _on_through_gone(self, event: ThroughGone) -> None:
        session = self._sessions.get(event.client)
        if session is None or event.ino not in session.inos:
            return
        inode = self._inodes[event.ino]
        inode.holders[event.client].through = NONE
        self._ask_size(event.ino, inode)
        self._settle(session, event.ino)
        self._pump((event.ino,))

    # ---------------------------------------------------------------- leases that are recalled without an operation

    def is_written(self, ino: int, epoch: int = EVERY_EPOCH, *, away: bool = True) -> bool:
        """Tell whether an epoch up to this one may still be written with, or is being fenced. `away`: also by clients that are."""
        inode = self._inodes.get(ino)
        if inode is None:
            return False
        writers = (client for client, holding in inode.holders.items() if holding.writes and holding.epoch <= epoch)
        return inode.fencing > 0 or any(away or self._sessions[client].connected for client in writers)

    def has_connected_writer(self, ino: int) -> bool:
        """Tell whether a client that is connected may write an inode."""
        holders = self._inodes[ino].holders.items() if ino in self._inodes else ()
        return any(holding.writes and self._sessions[client].connected for client, holding in holders)

    def is_held_away(self, ino: int) -> bool:
        """Tell whether a client that is away, and may come back, has a lease of an inode: it has not heard that it is asked back."""
        inode = self._inodes.get(ino)
        rows = [(self._sessions[client], holding) for client, holding in inode.holders.items()] if inode is not None else []
        return any(session.live and not session.connected and (holding.level or holding.shared) for session, holding in rows)

    def _on_withdraw(self, event: Withdraw) -> None:
        for ino in event.inos:
            inode = self._inodes.get(ino)
            for client, holding in [row for row in inode.holders.items() if row[1].writes] if inode is not None else ():
                session = self._sessions[client]
                stays = READ if holding.level == WRITE else NONE
                if not session.live and event.needed:
                    self._evict(session, ino)
                    self._settle(session, ino)
                elif session.connected and not is_asked(holding, stays):
                    self._recall(session, ino, holding, stays, None)
            if inode is not None and inode.fencing and event.needed:
                self._withdrawn.add(ino)

    def _on_moved(self, event: Moved) -> None:
        for ino in event.inos:
            inode = self._inodes.get(ino)
            for client, holding in list(inode.holders.items()) if inode is not None else ():
                session = self._sessions[client]
                if session.connected and holding.level == READ and not is_asked(holding, NONE):
                    self._recall(session, ino, holding, NONE, None)

    def _on_doubt(self, event: Doubt) -> None:
        for ino in event.inos:
            inode = self._inodes.setdefault(ino, Inode())
            inode.unsized |= not inode.fencing  # else it is asked already
            self._take_all(ino, inode)
            self._ask_size(ino, inode)

    def _on_vacate(self, event: Vacate) -> None:
        for ino in event.inos:
            if (inode := self._inodes.get(ino)) is not None:
                self._take_all(ino, inode)

    def _take_all(self, ino: int, inode: Inode) -> None:
        for client, holding in list(inode.holders.items()):
            session = self._sessions[client]
            if not session.live:
                self._evict(session, ino)
                self._settle(session, ino)
            elif session.connected and (holding.level or holding.shared) and not is_asked(holding, NONE):
                self._recall(session, ino, holding, NONE, None)

    def leased(self, volumes: Collection[int]) -> tuple[int, ...]:
        """Return the inodes of these volumes that are leased, waited for, being fenced, or of unknown length."""
        return tuple(
            ino
            for ino, inode in self._inodes.items()
            if volume_of(ino) in volumes
            and (inode.queue or inode.fencing or inode.unsized or any(one.level or one.shared for one in inode.holders.values()))
        )

    def users(self, volumes: Collection[int], *, leases_only: bool = False) -> set[str]:
        """Return the clients that write files of these volumes or have some open; or else those with any lease there."""
        return {
            client
            for ino, inode in self._inodes.items()
            if volume_of(ino) in volumes
            for client, one in inode.holders.items()
            if ((one.level or one.shared) if leases_only else (one.writes or one.pin or one.through))
        }
