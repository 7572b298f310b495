"""Methods about sessions and leases: `mrc.session`, `claims`, `renew`, `bye`, `act`, `acquire`, `executing`, `release`, `releases`, `update`, `updates`, `forget`."""

from __future__ import annotations

import asyncio
import errno
import re
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar, cast

import msgspec

from xtreemos.errors import PermissionRefused
from xtreemos.fabric.rpc import Handler, Peer, ServerCall
from xtreemos.names import member_of
from xtreemos.xtreemfs.errors import FsError, HostileRequest
from xtreemos.xtreemfs.lease import locks
from xtreemos.xtreemfs.lease import table_model as table
from xtreemos.xtreemfs.lease.model import FORGET_MAX, LEASE_S, SESSIONS_MAX, SESSIONS_PER_NODE_MAX, Claim, Give, Given, How, Need
from xtreemos.xtreemfs.model import Level, SessionToken, volume_of
from xtreemos.xtreemfs.mrc.actors import Audit
from xtreemos.xtreemfs.mrc.executed import FILES_MAX
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import rights as machine_rights
from xtreemos.xtreemfs.mrc.machine import schema, views
from xtreemos.xtreemfs.mrc.machine.model import LOST, READ, SEARCH, WRITE, Cred, Inode
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.moving.arrival import Arrivals
from xtreemos.xtreemfs.mrc.reply_queue import Allowed, Plan
from xtreemos.xtreemfs.protocol import calls
from xtreemos.xtreemfs.protocol import messages as p
from xtreemos.xtreemfs.protocol.messages import Executing

T = TypeVar("T")
SESSIONS_PER_MEMBER_MAX: Final = 320  # of all personal nodes of one member, who may have 256
CLAIMS_MAX: Final = 250_000  # what one client may say it has: more than LEASES_PER_CLIENT_MAX, for older ones have more
ENDED_MAX: Final = 10_000  # in one record of the log
ENDED_S: Final = 1.0
LOCKS_MAX: Final = locks.ROWS_PER_CLIENT_MAX  # of one client that comes back: it was given no more
STEP_CLAIMS: Final = 1_000  # looked at before others are served
FORGOT_S: Final = 60.0
"""So long after a start a client is believed that it opened something: who did that was in our memory only."""
BOOT_CHARS_MAX: Final = 64
_CLIENT_ID: Final = re.compile(r"[0-9a-f]{32}")


@dataclass(slots=True)
class _Claimed:
    """The claims of a returning client, as far as they were checked against the store."""

    node: str
    count: int = 0
    there: dict[int, Claim] = field(default_factory=dict)
    gone: list[int] = field(default_factory=list)
    """Inodes that do not exist any more, of which it claims a lease."""


class Opening:
    """The methods; `handlers` is their table."""

    def __init__(
        self,
        core: Core,
        audit: Audit,
        reclaim: Callable[[locks.Reclaim], tuple[p.LockRow, ...]],
        wait_known: Callable[[bytes], Awaitable[None]],
        arrivals: Arrivals,
    ) -> None:
        """`wait_known`: returns when it can be judged whose a ticket is."""
        self._began_s = self._flushed_s = time.monotonic()
        self._core = core
        self._audit = audit
        self._reclaim = reclaim
        self._wait_known = wait_known
        self._arrivals = arrivals
        self.nodes = core.nodes
        self._turns: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        """Node -> its sessions are opened one after the other: what a client claims takes up to 30 MiB here until that is done."""
        self._said: dict[str, tuple[list[p.LockRow], p.OpenSession]] = {}
        """Of sessions that are being opened: locks they say they have, then those of them that they have not; and the message."""
        self.ended: set[tuple[int, str]] = set()
        """(inode, client) that gave the right to write back; noted in the store now and then."""
        self._claimed: dict[Peer, _Claimed] = {}
        """What was claimed on a connection whose session is not opened yet."""
        self._interrupted: dict[int, str] = {}
        """Open file -> the client that lost its WRITE lease by a take-over, until the next one is granted: see `Grant.resumed`."""

    def handlers(self) -> dict[str, Handler]:
        """Return method -> handler."""
        return {
            "mrc.session": self.session, "mrc.renew": self.renew, "mrc.bye": self.bye, "mrc.act": self.act,
            "mrc.acquire": self.acquire, "mrc.executing": self.executing, "mrc.release": self.release,
            "mrc.releases": self.releases, "mrc.update": self.update,
            "mrc.updates": self.updates, "mrc.forget": self.forget, "mrc.claims": self.claims,
        }  # fmt: skip

    # -- sessions --------------------------------------------------------------------------------------------------------

    async def session(self, call: ServerCall) -> None:
        """Stays open: `Welcome`, then recalls, until the connection ends or another one takes the session over."""
        node = self._core.node_of(call)
        async with self._turns[_party(node)]:
            client, ended, layouts = await self._open(call, node)
        try:
            await self._recall_moved(layouts)
            await ended
        finally:
            self._core.leasing.detach(call, client)

    async def claims(self, call: ServerCall) -> None:
        """A piece of what a returning client holds."""
        m, node = calls.message_of(call.params, p.Claims), self._core.node_of(call)
        if call.peer not in self._claimed:
            call.peer.lost.add_done_callback(lambda _lost, peer=call.peer: self._claimed.pop(peer, None))  # type: ignore[misc]  # no type for a default
        if m.first or call.peer not in self._claimed:
            self._claimed[call.peer] = _Claimed(node)
        if sum(row.count for row in self._claimed.values() if _party(row.node) == _party(node)) > 2 * CLAIMS_MAX:
            raise FsError(errno.ENOBUFS, f"the mounts of node {node} claim too much at once")
        self._take_claims(self._claimed[call.peer], m.held)

    def _take_claims(self, claimed: _Claimed, held: Sequence[p.Held]) -> None:
        claimed.count += len(held)
        if claimed.count > CLAIMS_MAX:
            raise HostileRequest("too much is claimed")
        kv = self._core.state.kv
        for row in held:
            if row.ino in claimed.there:
                raise HostileRequest("an inode is claimed twice")
            if kv.get(schema.inode_key(row.ino)) is not None:
                through = self._through(claimed.node, row)
                claimed.there[row.ino] = Claim(row.ino, Level(row.level), row.epoch, row.pin, through, Level(row.shared))
            elif row.level or row.shared:
                claimed.gone.append(row.ino)

    async def _open(self, call: ServerCall, node: str) -> tuple[str, asyncio.Future[None], list[Claim]]:
        """Open the session that a call asks for.

        Returns its client, what is done when another connection takes it over, and the READ leases that name a layout.
        """
        core = self._core
        m = calls.message_of(call.params, p.OpenSession)
        if not _CLIENT_ID.fullmatch(m.client) or len(m.held) > CLAIMS_MAX or len({row.ino for row in m.held}) < len(m.held):
            raise HostileRequest("that is no session id, or too much is claimed")
        self._check_node(call, m.client, node)
        for client in m.dead:
            if client != m.client and self.nodes.get(client) == node:  # a machine that was another node before names its sessions too
                core.leasing.feed(table.Close(client))
        if m.client not in self.nodes:
            self._make_way(node)
        self.nodes[m.client], core.takes_since[m.client], core.takes_copies[m.client] = node, m.since, m.copies
        core.moving.followers[m.client], core.moving.boots[m.client] = m.moves is not None, m.boot[:BOOT_CHARS_MAX]
        (core.keys.takers.add if m.encrypts else core.keys.takers.discard)(m.client)
        in_pieces = call.peer in self._claimed
        claimed = self._claimed.pop(call.peer, None) or _Claimed(node)
        async for rows in _in_steps(m.held):
            self._take_claims(claimed, rows)
        claims = tuple(claimed.there.values())
        locked = list(m.locks[:LOCKS_MAX])
        self._said[m.client] = locked, m
        if m.anew:
            self._note_interrupted(m.client, claims)
        core.evictions.keep_only(m.client, claimed.there)
        try:
            heard = (before := core.state.session(m.client)) is None or before.life == m.life
            opening = table.Open(m.client, claims, m.anew, heard, self._believed_pins(m, claims))
            ended, opened = await core.leasing.attach(call, opening, m.sent_ms)
        finally:
            del self._said[m.client]
        try:
            self._arrivals.note_arrived(m.client, m.moves or ())
            lost = (*opened.lost, *claimed.gone)
            if in_pieces:
                for start in range(0, len(lost), p.CLAIMS_PIECE):
                    call.send_event(p.Lost(lost[start : start + p.CLAIMS_PIECE]))
                lost = ()
            life = session.life if (session := core.state.session(m.client)) is not None else 0
            lost_locks = (*locked, *m.locks[LOCKS_MAX:])
            call.send_event(p.Welcome(int(LEASE_S * 1000), lost, lost_locks, life, core.journal.store.seq, takes_written=True, replays=True))
        except BaseException:
            core.leasing.detach(call, m.client)
            raise
        return m.client, ended, [row for row in claims if row.level == Level.READ and row.epoch]

    def _brought(self, m: p.OpenSession) -> frozenset[int]:
        """Return the ids of the volumes and snapshots that have moved here, and wait for this client."""
        return frozenset(number for row in self._arrivals.awaiting(m.client, m.moves or ()) for number in row.record.ids)

    def _believed_pins(self, m: p.OpenSession, claims: Sequence[Claim]) -> frozenset[int]:
        core, brought = self._core, self._brought(m)
        rights, pins = core.rights.get(m.client, {}), (row.ino for row in claims if row.pin)
        return frozenset(ino for ino in pins if ino in rights or core.evictions.writer_of(ino) == m.client or volume_of(ino) in brought)

    async def _recall_moved(self, claims: list[Claim]) -> None:
        """Recall the files whose replicas have changed while their client was away, or whose server died before its recall.

        This reads a layout for each file, so it is done when the session stands. It empties the list, which the session's call outlives.
        """
        async for rows in _in_steps(claims):
            if moved := tuple(row.ino for row in rows if self._has_moved(row)):
                self._core.leasing.feed(table.Moved(moved))
        claims.clear()

    def _note_interrupted(self, client: str, held: Sequence[Claim]) -> None:
        """Remember which open files a killed mount process could still write: its kernel may have changed pages of them."""
        leases = self._core.leasing.table
        self._interrupted |= {row.ino: client for row in held if row.pin and leases.held(client, row.ino).level == Level.WRITE}
        for ino in list(self._interrupted)[:-CLAIMS_MAX]:
            del self._interrupted[ino]

    def _has_moved(self, row: Claim) -> bool:
        """Whether a client reads a file by an older layout than it has."""
        layout = self._core.state.cold(row.ino).layout
        return layout is not None and layout.version >= row.epoch

    def _through(self, node: str, said: p.Held | p.Release) -> Level:
        """Return what is believed of a kernel's direct use of an OSD's file: only that of its own node can have lent it."""
        if not said.through:
            return Level.NONE
        layout = self._core.state.cold(said.ino).layout
        if layout is None or not any(row.osds == (node,) for row in layout.replicas):
            return Level.NONE
        return Level(said.through) if len(layout.replicas) == 1 else min(Level(said.through), Level.READ)

    def is_same_process(self, client: str) -> bool:
        """Tell whether a session is being opened by the process that had it before. Another one numbers its changes from 1 again."""
        return not self._said[client][1].anew

    def reclaim(self, client: str) -> None:
        """The table has opened the session: its locks are taken back; of what it brought, those stay that are lost. Its programs are believed."""
        rows, m = self._said[client]
        executed = m.executed[:FILES_MAX]
        if m.anew:  # the unsent bytes have died with the process
            self._core.evictions.keep_only(client, ())
        rows[:] = self._reclaim(locks.Reclaim(client, tuple(rows), self._brought(m)))
        inodes = (self._core.state.find_inode(ino) for ino in executed if self._core.leasing.table.has(client, ino))
        self._core.executed.opened(
            client, (inode.ino for inode in inodes if inode is not None and inode.is_file and inode.mode & 0o111)
        )

    def _make_way(self, node: str) -> None:
        """Forget the sessions of a node that have expired, the oldest first, if it has too many for one more. FsError(EAGAIN): none has."""
        theirs = [client for client, held_by in self.nodes.items() if _party(held_by) == _party(node)]
        if len(theirs) < (SESSIONS_PER_MEMBER_MAX if member_of(node) else SESSIONS_PER_NODE_MAX):
            if len(self.nodes) >= SESSIONS_MAX and (oldest := self._core.leasing.table.longest_absent()):
                self._core.leasing.feed(table.Close(oldest))
            return
        self._core.leasing.tick()  # some may have expired just now
        spent = next(filter(self._core.leasing.table.is_spent, theirs), None)
        if spent is None:
            raise FsError(
                errno.EAGAIN,
                f"node {node} has {len(theirs)} sessions here",
                "end some of its mounts; those of dead ones expire in 10 s",
            )
        self._core.leasing.feed(table.Close(spent))
        self.nodes.pop(spent, None)

    def _check_node(self, call: ServerCall, client: str, node: str) -> None:
        held = self.nodes.get(client, node)
        if held != node:
            self._audit(str(call.caller), "mrc.session", f"a session of node {held} was asked for: {client[:8]}")
            raise PermissionRefused("that session was opened by another node", "make a new session id")

    async def renew(self, call: ServerCall) -> p.Renewed:
        """A new session token."""
        m = calls.message_of(call.params, p.Renew)
        client = self._core.leasing.client_of(call.peer)
        if m.client != client:
            raise HostileRequest("that is not the session of this connection")
        await self._core.leasing.renew(client)
        return p.Renewed(self._token(client, self._core.node_of(call)), time.time_ns())

    def _token(self, client: str, node: str) -> bytes:
        core = self._core
        ends_ms = int((core.directory.now() + LEASE_S) * 1000)
        return core.signer.session(SessionToken(core.vo, core.group, client, node, ends_ms))

    async def bye(self, call: ServerCall) -> None:
        """Everything of the session ends."""
        m, client = self._core.opened(call, p.Bye)
        if m.client != client:
            raise HostileRequest("that is not the session of this connection")
        self._core.leasing.feed(table.Close(client))
        await self._core.leasing.ordered(None, call)

    async def act(self, call: ServerCall) -> p.Acting:
        """An actor for a ticket."""
        m = calls.message_of(call.params, p.Act)
        await self._wait_known(m.ticket)
        actors, node = self._core.actors, self._core.node_of(call)
        acting = actors.act(call.peer, node, m, await actors.prepare(call.peer, node, m))
        return await self._core.leasing.ordered(acting, call)

    # -- leases ----------------------------------------------------------------------------------------------------------

    async def acquire(self, call: ServerCall) -> p.Grant:
        """A lease, and the opening of a file by the rights asked for."""
        core = self._core
        m, client = core.opened(call, p.Acquire)
        node = core.node_of(call)
        if m.proof:
            core.reopen(client, node, m.ino, m.proof)
        cred, inode = core.cred(call, m.who, m.ino), core.state.inode(m.ino)
        rights = self._check_open(call, client, cred, inode, m)
        if inode.is_dir:
            return await core.folder(call, client, cred, m.ino)
        alone = m.level >= Level.WRITE and inode.is_file
        self._check_resumption(client, m)
        await core.restore.before_use(m.ino)
        if (m.mode or m.truncate) and core.state.inode(m.ino).flags & LOST:
            raise FsError(errno.EIO, "the file's data was deleted or moved after the backup of its metadata", "see `xos fs fsck`")
        if alone:
            await core.wait_unpaused(client, m.ino)
        if alone and m.mode:
            await core.executed.wait_over(client, m.ino)
        if alone and m.end:
            await core.make_room(m.ino, m.end)

        def execute(allowed: Allowed) -> Plan:
            nonlocal rights  # a user who opened it may have been withdrawn meanwhile
            if alone and m.mode:
                core.executed.refuse_elsewhere(client, m.ino)
            self._check_resumption(client, m)
            found = core.state.inode(m.ino)
            rights = self._check_open(call, client, cred, found, m)
            core.allow_user(client, cred, found, rights)
            rights |= core.held(call.peer, client, cred, found)
            resumed = alone and (bool(m.resumes) or self._interrupted.get(m.ino) == client)
            give = self.give(client, allowed[m.ino], alone=alone)
            abandoned = alone and core.evictions.abandoned.grant(m.ino, found.mtime_ns, resumes=bool(m.resumes))
            if m.truncate:
                command = do.SetAttr(cred, m.ino, time.time_ns(), size=0, held=True)
                found = core.execute(command, volume_of(m.ino))
            if alone:
                core.promise(found, m.end)
            layout = core.layout_for(client, m.ino, writes=alone)

            def finish(given: tuple[Given, ...]) -> p.Grant:
                if found.is_file:
                    grant = core.open_grant(client, node, found, given[0], layout, rights, is_empty=alone and m.is_empty)
                    return msgspec.structs.replace(grant, resumed=resumed, abandoned=abandoned)
                return core.grant(found, given[0], link=core.state.cold(m.ino).link)

            brief = alone and core.executed.is_elsewhere(
                client, m.ino
            )  # a client that writes on with what it has open asks when it opens it again
            return Plan((give,), finish, (table.Withdraw((m.ino,)),) if brief else ())

        need = Need(m.ino, How.ALONE if alone else How.READ)
        return await core.leasing.ask(client, lambda: (need,), execute, first=bool(m.resumes))  # type: ignore[no-any-return]

    def _check_resumption(self, client: str, m: p.Acquire) -> None:
        """Raise FsError(ESTALE) if a client wants to resume a WRITE lease that it neither holds nor was the last to hold."""
        if not m.resumes or self._core.evictions.may_resume(client, m.ino, m.resumes):
            return
        held = self._core.leasing.table.held(client, m.ino)
        if (held.level, held.epoch) != (Level.WRITE, m.resumes):
            raise FsError(errno.ESTALE, "the file was given to another writer")

    async def executing(self, call: ServerCall) -> None:
        """A file is executed at the client, or no more. A user who may not execute it could keep its owner from writing it."""
        core = self._core
        m, client = core.opened(call, Executing)
        if m.over:
            core.executed.end(client, m.ino)
        else:
            machine_rights.require(core.state.inode(m.ino), core.cred(call, m.who, m.ino), SEARCH)
            core.executed.begin(client, m.ino)
            if Level.WRITE in core.leasing.table.others(client, m.ino):  # else a client that has it asks nobody when it opens the file
                core.leasing.feed(table.Withdraw((m.ino,)))
        await core.leasing.ordered(None, call)

    def _check_open(self, call: ServerCall, client: str, cred: Cred, inode: Inode, m: p.Acquire) -> int:
        """Check the rights asked for; return what the client may do with the data from now on."""
        if inode.is_dir and (m.level >= Level.WRITE or "w" in m.mode or m.truncate):
            raise FsError(errno.EISDIR)
        wanted = views.wanted_bits(m.mode) | (WRITE if m.truncate else 0)
        held = self._core.held(call.peer, client, cred, inode)
        if wanted:
            needs_more = (
                m.level >= Level.WRITE and not (wanted | held) & WRITE
            )  # a client that only reads may not set sizes by a lease either
            machine_rights.require(inode, cred, wanted | (WRITE if needs_more else 0))
            return READ if wanted & SEARCH else wanted
        owns = machine_rights.owns(inode, cred)  # as with NFS: the user who could change the mode need not, to go on with what he has open
        if m.level >= Level.WRITE and not held & WRITE:
            if not owns and not machine_rights.may(inode, cred, WRITE):
                if self._core.rights.get(client, {}).get(inode.ino, 0) & WRITE:
                    self._audit(str(call.caller), call.method, "who opened the file for writing acts there no more")
                raise FsError(errno.EACCES)
            return held | WRITE
        if not held and (owns or machine_rights.may_load(inode, cred)):
            return READ
        return held

    def give(self, client: str, allowed: table.Allowed, *, alone: bool = True) -> Give:
        """Return what an operation grants of an inode; with `alone` its client may write it, which is noted in the store."""
        core, ino = self._core, allowed.ino
        level = Level.WRITE if alone else Level.READ
        epoch = allowed.epoch
        if alone and allowed.fresh:
            epoch = core.leasing.new_epoch()
            core.execute(do.Writer(client, ino, epoch))
        elif alone and allowed.shared:
            core.execute(do.Writer(client, ino, epoch))
        if alone:
            self.ended.discard((ino, client))
            self._interrupted.pop(ino, None)
            core.evictions.granted(client, ino)
        return Give(ino, shared=level, epoch=epoch) if allowed.shared else Give(ino, level, epoch if alone else 0)

    async def release(self, call: ServerCall) -> None:
        """Give back, with the writer's last word; or declare passthrough."""
        m, client = self._core.opened(call, p.Release)
        refused = self._release(client, self._core.node_of(call), m)
        await self._core.leasing.ordered(None, call)
        if refused is not None:
            raise refused

    async def releases(self, call: ServerCall) -> list[int]:
        """Many that no recall asked for apart, one after the other."""
        m, client = self._core.opened(call, p.Releases)
        refusals = [self._release(client, self._core.node_of(call), one) for one in m.releases]
        answer = [0 if refused is None else refused.errno for refused in refusals]
        return await self._core.leasing.ordered(answer, call)

    def _refusal(self, client: str, node: str, m: p.Release) -> FsError | None:
        """Return why a file does not stay open at a client, or directly used by its kernel, though it says so."""
        if not (m.pin or m.through):
            return None
        core = self._core
        if core.state.find_inode(m.ino) is None:
            return FsError(errno.ESTALE, "what is not there cannot be open")
        rights = core.rights.get(client, {}).get(m.ino, 0)
        forgot = time.monotonic() < self._began_s + FORGOT_S
        if not (rights or forgot or core.leasing.table.has(client, m.ino)):
            return FsError(errno.EACCES, "it was not opened")
        if m.through == Level.WRITE and not rights & WRITE:
            return FsError(errno.EACCES, "it was not opened for writing")
        if m.through != self._through(node, m):
            return FsError(errno.EACCES, "it is not in an OSD of that node")
        return None

    def _release(self, client: str, node: str, m: p.Release) -> FsError | None:
        core, leases = self._core, self._core.leasing.table
        core.leasing.require_live(client)  # the client repeats the release when it has resumed the lease
        refused = self._refusal(client, node, m)
        if refused is not None:  # the rest is done all the same: it will not say again what it wrote
            m = msgspec.structs.replace(m, through=Level.NONE)
            m = msgspec.structs.replace(m, pin=m.pin and self._refusal(client, node, m) is None)
        held = leases.held(client, m.ino)
        writes = Level.WRITE in (held.level, held.shared)
        if m.update is not None:
            try:
                self.apply(client, m.update)
            except FsError as error:  # evicted meanwhile: what it holds ends all the same
                refused = error
        if m.through == Level.WRITE and held.epoch and writes:
            core.execute(do.Writer(client, m.ino, held.epoch, m.through))
        if m.void and leases.has(client, m.ino) and not (leases.others(client, m.ino) or leases.in_grace):
            core.execute(do.Free((m.ino,)))  # a program that waits for it is told that it is gone, which it was when it asked
        core.leasing.feed(table.Release(client, m.ino, Level(m.level), m.seq, m.pin, Level(m.through), m.unsure))
        if not m.unsure:  # one that gave up writes stays a writer on record until it is fenced
            self._note_end(client, m.ino, wrote=writes)
        if writes:
            core.evictions.end(m.ino)  # a client releases nothing that it still wants to resume
        if m.level == Level.NONE and not m.pin and not m.through:
            core.disallow(client, m.ino)
        return refused

    def _note_end(self, client: str, ino: int, *, wrote: bool) -> None:
        if not wrote:
            return
        now = self._core.leasing.table.held(client, ino)
        if Level.WRITE not in (now.level, now.shared):
            if self._core.state.find_promise(ino) is not None:
                self._core.execute(do.WritersDone(((ino, client),)))  # at once: others may wait for what it was promised
            else:
                self.ended.add((ino, client))

    async def update(self, call: ServerCall) -> Any:
        """What a writer changed by itself; it keeps its lease (fsync)."""
        m, client = self._core.opened(call, p.Update)
        inode = self.apply(client, m)
        return await self._core.leasing.ordered(inode.attr(), call)

    async def updates(self, call: ServerCall) -> list[int]:
        """What a writer changed of many files that nobody waits for."""
        m, client = self._core.opened(call, p.Updates)
        return await self._core.leasing.ordered(self.apply_each(client, m.updates), call)

    def apply_each(self, client: str, updates: Sequence[p.Update]) -> list[int]:
        """Apply updates in their order; return 0 or an errno for each."""
        answer = []
        for update in updates:
            try:
                self.apply(client, update)
                answer.append(0)
            except FsError as refused:
                answer.append(refused.errno)
        return answer

    def apply(self, client: str, m: p.Update) -> Inode:
        """Refuses (ESTALE) a client that does not hold WRITE under that epoch."""
        core = self._core
        held = core.leasing.table.held(client, m.ino)
        if not m.epoch and m == p.Update(m.ino, 0, atime_ns=m.atime_ns):
            self._check_read(client, m.ino)
        elif Level.WRITE not in (held.level, held.shared) or held.epoch != m.epoch:
            raise FsError(errno.ESTALE, "the file was given to another client")
        command = do.Update(m.ino, m.size, m.blocks, m.mtime_ns, m.ctime_ns, m.atime_ns, m.mode, m.done, m.written)
        if command == do.Update(m.ino):
            return core.state.inode(m.ino)
        return cast("Inode", core.execute(command, volume_of(m.ino)))

    def _check_read(self, client: str, ino: int) -> None:
        """Whether a client may say when a file was read last: it has it open, or had, and nobody else would have to hear of it. FsError(ESTALE)."""
        leases, rights = self._core.leasing.table, self._core.rights.get(client, {})
        if not (rights.get(ino) and leases.held(client, ino).level == Level.READ) or any(leases.others(client, ino)):
            raise FsError(errno.ESTALE, "the file is not that client's alone")

    async def forget(self, call: ServerCall) -> None:
        """READ leases that fell out of the client's cache."""
        m, client = self._core.opened(call, p.Forget)
        if len(m.inos) > FORGET_MAX:
            raise HostileRequest(f"more than {FORGET_MAX} inodes in one message")
        self._core.leasing.feed(table.Forget(client, m.inos))
        for ino in m.inos:
            if not self._core.leasing.table.held(client, ino).level:
                self._core.disallow(client, ino)
        await self._core.leasing.ordered(None, call)

    def flush_ended_if_due(self) -> None:
        """As `flush_ended`, after ENDED_S: on a busy server `mrc.tell` does it before, without a sync of its own."""
        if not self.ended:
            self._flushed_s = time.monotonic()
        elif time.monotonic() >= self._flushed_s + ENDED_S:
            self.flush_ended()

    def flush_ended(self) -> None:
        """Note in the store who writes no more (those that have not begun again)."""
        self._flushed_s = time.monotonic()
        rows = sorted(self.ended)
        for at in range(0, len(rows), ENDED_MAX):
            self._core.execute(do.WritersDone(tuple(rows[at : at + ENDED_MAX])))
        self.ended.clear()


def _party(node: str) -> str:
    """Return whose sessions and claims count together. A member's pilots come and go under ever new names."""
    return f"_{member}" if (member := member_of(node)) else node


async def _in_steps(rows: Sequence[T]) -> AsyncIterator[Sequence[T]]:
    """Yield claims some at a time, and serve others in between."""
    for start in range(0, len(rows), STEP_CLAIMS):
        yield rows[start : start + STEP_CLAIMS]
        await asyncio.sleep(0)
